//! Bounds what clients leave behind when they close before their requests have run.
//!
//! Such a *departed* client's session lasts until its backlog has run. Nothing slows these clients down, because they wait for no reply. So
//! while a shard is frozen or a key stays locked, their sessions would pile up until the process runs out of memory or descriptors.
//!
//! All departed clients of the process therefore share one budget. Within it they lose nothing, and do not count against `clients_max`.
//! When it is used up, two things keep it from growing:
//!
//! - New requests for a shard that does not answer are [refused](Departed::refuses). That applies to all clients, because any of them may
//!   close next, and a request cannot be taken back from the buffer of a shared connection. A shard that only pauses its writes still
//!   gets the reads of connected clients, on other connections.
//! - The newest departed clients whose backlog has stopped moving are shed.
//!
//! Neither affects a client whose shards answer and whose keys are free.
//!
//! A session that waits does not read its socket, so it would not notice that its client has closed. Each worker checks its sessions
//! periodically instead, and more often while many clients connect.
//!
//! The budget is half of `limits.clients_bytes_max` but at least 8 MiB, and a quarter of the file descriptors for clients. Each client is
//! charged twice the size of its requests, and its session.

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Instant;

use weft_metrics::{Counter, WorkerMetrics};
use weft_routing::slot_map::ShardId;
use weft_settings::threshold::Threshold;
use weft_shards::upstream::{Node, Upstreams};

use crate::clients::budget::Claim;
use crate::clients::registry::SlowAdmission;
use crate::clients::{Budget, ClientRegistry};
use crate::window::Window;

/// One worker's share in the budget of departed clients.
pub(crate) struct Departed {
    registry: Arc<ClientRegistry>,
    budget: Arc<Budget>,
    /// All sessions of the worker, oldest first.
    sessions: RefCell<Vec<Entry>>,
    /// How many sessions have begun since the last check.
    arrivals: Cell<usize>,
    /// The number of commands and rejected connections at the last tick.
    activity: Cell<u64>,
    /// What this worker has charged to the budget.
    charged: Cell<usize>,
    /// Set while the budget is used up, so that sessions ask [`refuses`](Self::refuses).
    exhausted: RefCell<Option<SlowAdmission>>,
}

struct Entry {
    /// Requests in flight keep the window, and so their memory, after the session has ended.
    window: Weak<Window>,
    claim: Weak<Claim>,
    /// `None` while the client is connected.
    backlog: Option<Backlog>,
}

struct Backlog {
    /// The memory that is charged for it.
    bytes: usize,
    progress: Progress,
    /// When `progress` has last changed.
    since: Instant,
}

/// Changes whenever a request of the session is dispatched or answered, or a reply is written.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Progress {
    undispatched: usize,
    answered: u64,
    written: u32,
}

impl Departed {
    /// For a worker that has no sessions yet.
    pub(crate) fn new(registry: &Arc<ClientRegistry>, budget: &Arc<Budget>) -> Self {
        Self {
            registry: Arc::clone(registry),
            budget: Arc::clone(budget),
            sessions: RefCell::default(),
            arrivals: Cell::new(0),
            activity: Cell::new(0),
            charged: Cell::new(0),
            exhausted: RefCell::default(),
        }
    }

    /// Adds a session that begins.
    pub(crate) fn add(&self, window: &Rc<Window>, claim: &Rc<Claim>) {
        self.arrivals.update(|count| count + 1);
        // The interval grows with the number of sessions, so the checks cost a constant amount for each new one.
        if self.arrivals.get() > self.sessions.borrow().len() / SESSIONS_PER_ARRIVAL {
            self.check(Instant::now());
        }
        self.sessions.borrow_mut().push(Entry { window: Rc::downgrade(window), claim: Rc::downgrade(claim), backlog: None });
    }

    /// Checks the sessions, unless the worker is idle. Call it periodically.
    pub(crate) fn tick(&self, counts: &WorkerMetrics, now: Instant) {
        let activity = counts.get(Counter::Commands) + counts.get(Counter::RejectedByLimit);
        if self.activity.replace(activity) != activity || self.budget.departed() > 0 || self.is_exhausted() {
            self.check(now);
        }
    }

    /// Whether the budget was used up at the last check.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.exhausted.borrow().is_some()
    }

    /// Whether a new request for `shard` must fail at once, now that the budget [is used up](Self::is_exhausted).
    pub(crate) fn refuses(&self, upstreams: &Upstreams, shard: ShardId) -> bool {
        if upstreams.with_primary(shard, Node::is_stalled) == Some(true) {
            return true;
        }
        // A breaker needs a second to find a shard stalled, in which a flood could fill the memory. Until then a late reply suffices.
        self.budget.departed() >= 2 * self.budget.departed_max()
            && upstreams.with_primary(shard, Node::is_late) == Some(true)
            && !upstreams.primaries().iter().any(|node| node.is_stalled())
    }

    fn check(&self, now: Instant) {
        self.arrivals.set(0);
        let mut sessions = self.sessions.borrow_mut();
        sessions.retain(|entry| entry.window.strong_count() > 0);
        let mut charged = 0;
        for entry in sessions.iter_mut() {
            self.measure(entry, now);
            charged += entry.backlog.as_ref().map_or(0, |backlog| backlog.bytes);
        }
        self.budget.charge_departed(self.charged.replace(charged), charged);

        let Some(excess) = self.budget.departed().checked_sub(self.budget.departed_max()) else {
            self.exhausted.take();
            return;
        };
        if !self.is_exhausted() {
            self.exhausted.replace(Some(self.registry.slow_admission()));
            tracing::warn!("clients have closed and left too many requests behind: requests for a shard that does not answer fail at once");
        }
        shed_newest(&sessions, excess, now);
    }

    /// Updates the backlog of `entry`, if its client has closed or its session has ended.
    fn measure(&self, entry: &mut Entry, now: Instant) {
        let Some(window) = entry.window.upgrade() else { return };
        let claim = entry.claim.upgrade();
        if entry.backlog.is_none()
            && let Some(claim) = &claim
        {
            if window.awaits_input() || !window.writer().is_closed_by_client() {
                return;
            }
            self.registry.note_departed(claim.client_id(), self.clients_max());
        }
        let undispatched = claim.map_or(0, |claim| claim.undispatched());
        let progress = Progress { undispatched, answered: window.head(), written: window.writer().flow.taken() };
        if entry.backlog.as_ref().is_some_and(|backlog| backlog.progress == progress) {
            return;
        }
        // A request is copied into the buffer of its connection.
        let mut bytes = SESSION_BYTES + 2 * (undispatched + window.unanswered_bytes()) + window.buffered();
        let is_all_forwarded = undispatched == 0 && !window.is_settled() && !window.has_retries();
        if !is_all_forwarded && entry.claim.strong_count() > 0 {
            bytes += FUTURE_BYTES;
        }
        // The lower bound limits the number of sessions. The upper one keeps a single large request from using up the budget.
        let bytes_max = self.budget.departed_max();
        let bytes = bytes.max(bytes_max / self.clients_max()).min(bytes_max / 4);
        entry.backlog = Some(Backlog { bytes, progress, since: now });
    }

    /// How many departed clients the budget holds at most. Each keeps a descriptor.
    fn clients_max(&self) -> usize {
        (self.registry.clients_possible() / 4).min(self.budget.departed_max() / SESSION_BYTES).max(1)
    }
}

/// Sheds the newest of `sessions` that are stuck, as far as they lie wholly within the `excess` over the budget.
fn shed_newest(sessions: &[Entry], mut excess: usize, now: Instant) {
    for entry in sessions.iter().rev() {
        let Some(backlog) = &entry.backlog else { continue };
        if backlog.bytes > excess {
            return;
        }
        excess -= backlog.bytes;
        if now.saturating_duration_since(backlog.since) >= STUCK.duration()
            && let Some(claim) = entry.claim.upgrade()
        {
            claim.shed();
        }
    }
}

/// The resident memory of a session whose requests are all on the direct route.
const SESSION_BYTES: usize = 5 * 1024;

/// What a request adds that runs outside the direct route. A script's future is the largest.
const FUTURE_BYTES: usize = 14 * 1024;

/// How many sessions are checked for each one that begins.
const SESSIONS_PER_ARRIVAL: usize = 16;

/// At a shard that works, a backlog moves far more often.
const STUCK: Threshold = Threshold::from_millis(500);
