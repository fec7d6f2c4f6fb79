//! Memory for large replies while they arrive.
//!
//! All clients together may take only so much memory. The sessions keep that account, and connections see it as a [`ReplyRoom`]. A large
//! reply takes room as soon as its length is known, and before any more of it is read.
//!
//! Without room, it depends on the connection what happens:
//!
//! - A leased connection has one user. It reads on when there is room, and the shard keeps the rest of the reply meanwhile.
//! - A shared connection must read on, because other clients wait for the replies behind. If the request only reads, the connection drops
//!   the reply, and the request is repeated when there is room. Any other reply is kept, and others wait for it. If the process would run
//!   out of memory, the connection waits a few seconds for clients to read. Only then is the reply dropped. Its client gets an error, which
//!   says that the command was applied.

mod capped;

use std::cell::RefCell;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll};

use futures::FutureExt as _;

use weft_metrics::Limit;

pub use self::capped::capped;
use super::error::UpstreamError;

/// Where the memory of one client's replies is counted.
pub trait ReplyRoom {
    /// Takes `bytes` more. Returns false if there is no room for them.
    fn take(&self, bytes: usize) -> bool;

    /// Takes `bytes` more for a reply that cannot be repeated. Returns false if the process has no memory for them.
    fn take_anyway(&self, bytes: usize) -> bool;

    /// Notes that such a reply waits for `bytes`, so that clients which do not read have to go. Returns false if waiting cannot help.
    fn demand(&self, _bytes: usize) -> bool {
        false
    }

    /// Takes `bytes` more if they fit into the budget itself. Only the room [for others](for_others) does.
    fn take_spare(&self, _bytes: usize) -> bool {
        false
    }

    /// Takes `bytes` more when there is room for them. False if there never will be.
    fn poll_take(&self, bytes: usize, cx: &Context<'_>) -> Poll<bool>;

    /// Ready when there is room for `bytes` more, which the next replies [take](Self::take). False if there never will be.
    fn poll_reserve(&self, bytes: usize, cx: &Context<'_>) -> Poll<bool>;

    /// Ready when the running request has room for `bytes` in all, its replies included, and for all that it has asked for before. False if
    /// it never will.
    fn poll_afford(&self, _bytes: usize, _cx: &Context<'_>) -> Poll<bool> {
        Poll::Ready(true)
    }

    /// Whether the requests that the running task sends change nothing, so that they can be repeated.
    fn is_for_reads(&self) -> bool;

    /// Whether this is the one client that may exceed the budget. All that wait for room wait for it, so it must wait for none of them.
    fn is_beyond(&self) -> bool {
        false
    }

    /// Notes that a reply has arrived for which `bytes` were taken. The client keeps them, and counts them as it counts its other data.
    fn has_arrived(&self, bytes: usize);

    /// Gives back `bytes` that were taken for a reply of which nothing is kept.
    fn give_back(&self, bytes: usize);

    /// Gives back all that the replies to the running request have taken.
    fn start_over(&self);
}

/// The room of one client, used for a frame with the replies of several. Each of them counts its part when it gets it.
pub(super) struct CommonFrame(pub(super) Rc<dyn ReplyRoom>);

impl ReplyRoom for CommonFrame {
    fn take(&self, bytes: usize) -> bool {
        self.0.take(bytes)
    }

    fn take_anyway(&self, bytes: usize) -> bool {
        self.0.take_anyway(bytes)
    }

    fn demand(&self, bytes: usize) -> bool {
        self.0.demand(bytes)
    }

    fn poll_take(&self, bytes: usize, cx: &Context<'_>) -> Poll<bool> {
        self.0.poll_take(bytes, cx)
    }

    fn poll_reserve(&self, bytes: usize, cx: &Context<'_>) -> Poll<bool> {
        self.0.poll_reserve(bytes, cx)
    }

    fn is_for_reads(&self) -> bool {
        false
    }

    fn has_arrived(&self, bytes: usize) {
        self.0.give_back(bytes);
    }

    fn give_back(&self, bytes: usize) {
        self.0.give_back(bytes);
    }

    fn start_over(&self) {}
}

tokio::task_local! {
    static ROOM: Rc<dyn ReplyRoom>;
}

thread_local! {
    static OTHERS: RefCell<Option<Rc<dyn ReplyRoom>>> = const { RefCell::new(None) };
}

/// Sets the room of this thread's tasks that run for several clients, or for none.
pub fn set_for_others(room: Rc<dyn ReplyRoom>) {
    OTHERS.set(Some(room));
}

/// Runs `task`. The large replies that it waits for take their room from `room`.
pub fn within<F: Future>(room: Rc<dyn ReplyRoom>, task: F) -> impl Future<Output = F::Output> {
    ROOM.scope(room, task)
}

/// Runs `task`, which several clients wait for, in the room for others. The `bytes` that it builds count there until it ends,
/// unless the budget is used up already. It cannot wait for room, which those clients may hold. So the caller limits the number of such tasks.
pub async fn for_others<F: Future>(bytes: usize, task: F) -> F::Output {
    let Some(room) = OTHERS.with_borrow(Clone::clone) else { return task.await };
    let _taken = (bytes > 0 && room.take_spare(bytes)).then(|| Taken(bytes));
    within(room, task).await
}

/// So many bytes of the room for others. They are given back when this is dropped.
#[derive(Default)]
pub(super) struct Taken(usize);

impl Taken {
    /// Takes `bytes` more. False if there is no room for them.
    pub(super) fn grow(&mut self, bytes: usize) -> bool {
        let fits = OTHERS.with_borrow(|room| room.as_ref().is_none_or(|room| room.take(bytes)));
        self.0 += if fits { bytes } else { 0 };
        fits
    }
}

impl Drop for Taken {
    fn drop(&mut self) {
        // The thread may be ending.
        if let Ok(Some(room)) = OTHERS.try_with(|room| room.borrow().clone()) {
            room.give_back(self.0);
        }
    }
}

/// Waits until the running task [has room](ReplyRoom::poll_afford) for `bytes`.
pub fn afford(bytes: usize) -> impl Future<Output = bool> {
    poll_fn(move |cx| current().map_or(Poll::Ready(true), |room| room.poll_afford(bytes, cx)))
}

/// Like [`afford`], without waiting. If this returns false, the task must call that next.
pub fn can_afford(bytes: usize) -> bool {
    afford(bytes).now_or_never() == Some(true)
}

/// Notes that the running task has dropped all replies that it has received.
pub fn start_over() {
    current().iter().for_each(|room| room.start_over());
}

/// Whether the running task's client [exceeds the budget](ReplyRoom::is_beyond).
pub fn is_beyond() -> bool {
    current().is_some_and(|room| room.is_beyond())
}

/// The room of the running task. `None` if nothing limits it.
pub(super) fn current() -> Option<Rc<dyn ReplyRoom>> {
    ROOM.try_with(Rc::clone).ok().or_else(|| OTHERS.with_borrow(Clone::clone))
}

/// The error for a reply for which there can be no room.
pub(super) fn refuse() -> UpstreamError {
    Limit::ReplyMemory.log();
    UpstreamError::MaybeApplied
}
