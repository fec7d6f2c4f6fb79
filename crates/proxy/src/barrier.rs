//! Holds a worker's commands back while keys change their shard, and tells when the running ones have ended.
//!
//! Hot path: otherwise a command pays for one read of a flag. What is in flight is not counted; a drain looks at all windows instead.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use weft_redis::command::{self, CommandSpec, Handling};
use weft_routing::slot_map::{Hold, Moves};

use crate::window::Window;

/// The barrier of one worker.
#[derive(Default)]
pub(crate) struct Barrier {
    moves: Cell<Moves>,
    /// Each command that runs outside a window has a clone.
    running: Running,
    /// A window outlives its session until its last reply has come.
    windows: RefCell<Vec<Weak<Window>>>,
    wakers: RefCell<Vec<Waker>>,
}

/// Keys keep their shards as long as this exists.
pub(crate) type Running = Rc<()>;

impl Barrier {
    /// Opens or closes as the worker's new map says.
    pub(crate) fn follow(&self, moves: Moves) {
        self.moves.set(moves);
        self.wakers.take().into_iter().for_each(Waker::wake);
    }

    /// See [`Moves::placement`].
    pub(crate) fn placement(&self) -> u64 {
        self.moves.get().placement
    }

    /// Returns when no command runs.
    pub(crate) async fn drained(&self) {
        let is_in_flight = || self.windows.borrow().iter().filter_map(Weak::upgrade).any(|window| !window.is_settled());
        while Rc::strong_count(&self.running) > 1 || is_in_flight() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// A number that changes when a request leaves one of the windows.
    pub(crate) fn answered(&self) -> u64 {
        self.windows.borrow().iter().filter_map(Weak::upgrade).fold(0, |sum, window| sum.wrapping_add(window.head()))
    }

    pub(crate) fn add(&self, window: &Rc<Window>) {
        let mut windows = self.windows.borrow_mut();
        if windows.len() == windows.capacity() {
            windows.retain(|window| window.strong_count() > 0);
            let live = windows.len();
            windows.reserve(live);
        }
        windows.push(Rc::downgrade(window));
    }

    /// For a command of `spec` that was not held back just now.
    pub(crate) fn pass(&self, spec: &CommandSpec) -> Option<Running> {
        is_routed(spec).then(|| Rc::clone(&self.running))
    }

    /// For a command that is tried again.
    pub(crate) async fn enter(&self) -> Running {
        poll_fn(|cx| self.poll_enter(cx)).await
    }

    /// For commands that were admitted earlier.
    pub(crate) fn poll_enter(&self, cx: &Context<'_>) -> Poll<Running> {
        if self.holds(false, cx) { Poll::Pending } else { Poll::Ready(Rc::clone(&self.running)) }
    }

    fn holds(&self, is_new: bool, cx: &Context<'_>) -> bool {
        let holds = self.moves.get().hold.is_some_and(|hold| is_new || hold == Hold::All);
        if holds {
            self.wakers.borrow_mut().push(cx.waker().clone());
        }
        holds
    }

    /// Whether a command of `spec` has to wait. It `is_new` unless its client watches keys. The task is woken when that may have changed.
    #[inline]
    pub(crate) fn holds_back(&self, spec: &CommandSpec, is_new: impl FnOnce() -> bool, cx: &Context<'_>) -> bool {
        self.moves.get().hold.is_some() && is_routed(spec) && self.holds(is_new(), cx)
    }
}

/// Whether a command relies on where keys are. A running script may need SCRIPT KILL to end.
fn is_routed(spec: &CommandSpec) -> bool {
    spec.name.is_empty() || !(spec.handling == Handling::Local || command::waits_for_servers(spec) || spec.name.ends_with("|kill"))
}
