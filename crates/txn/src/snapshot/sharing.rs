//! Small reads that begin together are one snapshot, so that they share its connections and round trips.
//!
//! All of them were requested before it begins, and none is answered before it ends. So its moment lies within each of them. It is tried
//! once. If a key changes, a shard is slow or the values are large, each reader takes a snapshot of its own.
//!
//! Waiting for other readers costs a task and a turn of the event loop. So a worker stops doing that while its reads do not overlap.

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use bytes::Bytes;
use tokio::sync::{Notify, oneshot};
use tokio::task::yield_now;
use tokio::time::timeout;
use weft_metrics::Counter;
use weft_redis::resp::Proto;
use weft_routing::route::Routed;
use weft_settings::threshold::Threshold;
use weft_settings::ways::Optimization;
use weft_shards::upstream::reply_room::{self, ReplyRoom};

use super::{Effort, Snapshots, tells_of_consumers};
use crate::outcome::ExecError;
use crate::policy::Sharing;

/// The reads of a worker that wait for the end of its turn.
pub(super) struct Readers {
    waiting: RefCell<Vec<Reader>>,
    sharing: Cell<Sharing>,
    /// Each running read holds a clone.
    running: Rc<()>,
    /// How many reads in a row have begun while no other was running.
    lone_reads: Cell<u8>,
}

struct Reader {
    commands: Rc<Vec<Routed>>,
    proto: Proto,
    /// Dropping it lets the reader go on alone.
    answer: oneshot::Sender<Vec<Bytes>>,
}

impl Default for Readers {
    fn default() -> Self {
        Self { waiting: RefCell::default(), sharing: Cell::new(Sharing::FULL), running: Rc::default(), lone_reads: Cell::new(0) }
    }
}

impl Readers {
    /// Counts a read as running, until the caller drops the result.
    fn begin(&self) -> Rc<()> {
        let is_alone = Rc::strong_count(&self.running) == 1;
        self.lone_reads.update(|count| if is_alone { count.saturating_add(1) } else { 0 });
        Rc::clone(&self.running)
    }

    fn should_share(&self) -> bool {
        self.sharing.get().readers() > 1 && Optimization::SharedSnapshots.is_taken(self.lone_reads.get() <= LONE_READS_MAX)
    }
}

impl Snapshots {
    /// Like [`read`](Self::read), for the parts of an MGET or the like.
    pub async fn read_with_others(self: &Rc<Self>, commands: Vec<Routed>, proto: Proto) -> Result<Vec<Bytes>, ExecError> {
        self.read_shared(commands, proto, Effort::WithLocks).await?.ok_or(ExecError::LockWait)
    }

    /// Like [`read_with_others`](Self::read_with_others), but `None` where that would take locks.
    pub async fn try_read(self: &Rc<Self>, commands: Vec<Routed>, proto: Proto) -> Result<Option<Vec<Bytes>>, ExecError> {
        self.read_shared(commands, proto, Effort::WithoutLocks).await
    }

    /// Like [`try_read`](Self::try_read), for a reader that has a better way than a second try.
    pub async fn try_read_once(self: &Rc<Self>, commands: Vec<Routed>, proto: Proto) -> Result<Option<Vec<Bytes>>, ExecError> {
        self.read_shared(commands, proto, Effort::OneTry).await
    }

    async fn read_shared(self: &Rc<Self>, commands: Vec<Routed>, proto: Proto, effort: Effort) -> Result<Option<Vec<Bytes>>, ExecError> {
        let is_small = commands.iter().map(|command| command.keys.len()).sum::<usize>() <= KEYS_MAX
            && commands.iter().map(|command| command.request.bytes().len()).sum::<usize>() <= REQUEST_BYTES_MAX;
        if !is_small || commands.iter().any(tells_of_consumers) {
            return self.read_or_lock(commands, proto, effort).await;
        }
        let _running = self.readers.begin();
        let shared = if self.readers.should_share() { self.share(commands, proto).await } else { Err(commands) };
        let replies = match shared {
            Ok(replies) => Some(replies),
            Err(commands) => self.read_or_lock(commands, proto, effort).await?,
        };
        if let Some(replies) = &replies {
            self.readers.sharing.update(|sharing| sharing.after_read(replies.iter().map(Bytes::len).sum()));
        }
        Ok(replies)
    }

    /// Returns the replies from a shared snapshot, or gives `commands` back if the reader has to go on alone.
    async fn share(self: &Rc<Self>, commands: Vec<Routed>, proto: Proto) -> Result<Vec<Bytes>, Vec<Routed>> {
        if self.readers.waiting.borrow().is_empty() {
            self.shards.spawn(Rc::clone(self).gather());
        }
        let commands = Rc::new(commands);
        let (answer, answered) = oneshot::channel();
        self.readers.waiting.borrow_mut().push(Reader { commands: Rc::clone(&commands), proto, answer });
        answered.await.map_err(|_| Rc::unwrap_or_clone(commands))
    }

    /// Divides the readers among snapshots, when the worker has read what its other clients have sent.
    async fn gather(self: Rc<Self>) {
        yield_now().await;
        let mut waiting = self.readers.waiting.take();
        while let Some(proto) = waiting.first().map(|first| first.proto) {
            let size = waiting.len().div_ceil(waiting.len().div_ceil(self.readers.sharing.get().readers()));
            let readers = Vec::from_iter(waiting.extract_if(.., |reader| reader.proto == proto).take(size));
            if readers.len() > 1 {
                self.shards.spawn(Rc::clone(&self).read_for(readers, proto));
            }
        }
    }

    async fn read_for(self: Rc<Self>, readers: Vec<Reader>, proto: Proto) {
        let commands = Vec::from_iter(readers.iter().flat_map(|reader| reader.commands.iter().cloned()));
        assert!(!commands.iter().any(Routed::writes), "what shares a snapshot can be repeated alone");
        let room = Rc::new(SmallRoom::default());
        let mut snapshot = pin!(async {
            tokio::select! {
                read = reply_room::within(Rc::<SmallRoom>::clone(&room), self.read_or_lock(commands, proto, Effort::OneTry)) => read.ok()?,
                () = room.exceeded.notified() => None,
            }
        });
        match timeout(WAIT_MAX.duration(), &mut snapshot).await {
            Ok(Some(replies)) => {
                self.shards.counts.count(Counter::WaySharedSnapshot);
                let mut replies = replies.into_iter();
                readers.into_iter().for_each(|reader| drop(reader.answer.send(replies.by_ref().take(reader.commands.len()).collect())));
            }
            failed => {
                self.readers.sharing.update(|sharing| sharing.after_failure(readers.len()));
                drop(readers);
                if failed.is_err() {
                    // Otherwise a slow shard would also have to replace the connections.
                    snapshot.await;
                }
            }
        }
    }
}

/// The memory for the replies of a shared snapshot. Larger ones have to count against the clients that ask for them.
#[derive(Default)]
struct SmallRoom {
    taken: Cell<usize>,
    exceeded: Notify,
}

impl ReplyRoom for SmallRoom {
    fn take(&self, bytes: usize) -> bool {
        self.taken.update(|taken| taken.saturating_add(bytes));
        let fits = self.taken.get() <= REPLY_BYTES_MAX;
        if !fits {
            self.exceeded.notify_one();
        }
        fits
    }

    fn take_anyway(&self, bytes: usize) -> bool {
        self.take(bytes)
    }

    fn poll_take(&self, bytes: usize, _cx: &Context<'_>) -> Poll<bool> {
        if self.take(bytes) { Poll::Ready(true) } else { Poll::Pending }
    }

    fn poll_reserve(&self, bytes: usize, cx: &Context<'_>) -> Poll<bool> {
        self.poll_take(bytes, cx)
    }

    fn is_for_reads(&self) -> bool {
        true
    }

    fn has_arrived(&self, _bytes: usize) {}

    fn give_back(&self, _bytes: usize) {}

    fn start_over(&self) {}
}

/// A larger read fills its connections by itself.
const KEYS_MAX: usize = 64;
const REQUEST_BYTES_MAX: usize = 16 * 1024;

/// After so many reads that overlapped with no other, the next one does not wait for others.
const LONE_READS_MAX: u8 = 8;

const REPLY_BYTES_MAX: usize = 512 * 1024;

/// How long a reader waits for shards that may only have the keys of others.
const WAIT_MAX: Threshold = Threshold::from_millis(100);
