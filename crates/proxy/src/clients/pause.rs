//! CLIENT PAUSE: makes commands of this process's clients wait until the pause ends or is cancelled.
//!
//! An operator uses it to move something behind weft. Other proxies before the same shards are not told: each has to be paused itself.
//! Commands that were admitted before still run, and so does weft's own work. In particular, a transaction that has begun is finished.
//! Otherwise its locks would stop the other proxies.
//!
//! Hot path: while nothing is paused, a command pays for one relaxed read of a flag.
//!
//! CLIENT PAUSE WRITE lets reads through, and scripts with the flag `no-writes`. It does not stop keys from expiring.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};

use tokio::sync::watch;
use tokio::time::Instant;
use weft_redis::command::{CommandSpec, Flags};

/// Whether clients are paused, and until when.
#[derive(Debug)]
pub(crate) struct Pause {
    is_on: AtomicBool,
    now: watch::Sender<Option<InForce>>,
    waiting: AtomicUsize,
    number: AtomicU32,
}

/// Which commands wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PauseMode {
    /// Those that may change something, or publish.
    Writes,
    /// All.
    All,
}

#[derive(Clone, Copy, Debug)]
struct InForce {
    mode: PauseMode,
    end: Instant,
}

impl InForce {
    fn holds(self, writes: bool) -> bool {
        writes || self.mode == PauseMode::All
    }
}

impl Default for Pause {
    fn default() -> Self {
        Self { is_on: AtomicBool::new(false), now: watch::Sender::new(None), waiting: AtomicUsize::new(0), number: AtomicU32::new(0) }
    }
}

impl Pause {
    /// Pauses clients until `end`. As in Redis, a pause in force is only made longer or stricter.
    pub(crate) fn begin(&self, mode: PauseMode, end: Instant) {
        self.now.send_modify(|now| {
            let longer = now.filter(|now| now.end > Instant::now());
            *now = Some(longer.map_or(InForce { mode, end }, |now| InForce { mode: now.mode.max(mode), end: now.end.max(end) }));
            self.number.fetch_add(1, Ordering::Relaxed);
            self.is_on.store(true, Ordering::Relaxed);
        });
    }

    /// Ends the pause.
    pub(crate) fn end(&self) {
        self.now.send_modify(|now| {
            *now = None;
            self.is_on.store(false, Ordering::Relaxed);
        });
    }

    /// Whether a command may have to wait.
    pub(crate) fn is_on(&self) -> bool {
        self.is_on.load(Ordering::Relaxed)
    }

    /// Changes with each CLIENT PAUSE.
    pub(crate) fn number(&self) -> u32 {
        self.number.load(Ordering::Relaxed)
    }

    /// Whether a command has to wait. `writes` says whether it writes.
    pub(crate) fn holds(&self, writes: bool) -> bool {
        self.now.borrow().is_some_and(|now| now.holds(writes))
    }

    /// Returns when the command may go on. `writes` says whether it writes.
    pub(crate) async fn over(&self, writes: bool) {
        let mut changes = self.now.subscribe();
        let _waiting = Waiting::new(&self.waiting);
        loop {
            let now = *changes.borrow_and_update();
            let Some(InForce { end, .. }) = now.filter(|now| now.holds(writes)) else { return };
            tokio::select! {
                // This cannot fail, because `self` holds the sender.
                _ = changes.changed() => {}
                () = tokio::time::sleep_until(end) => self.expire(),
            }
        }
    }

    /// How many clients wait.
    pub(crate) fn waiting(&self) -> usize {
        self.waiting.load(Ordering::Relaxed)
    }

    fn expire(&self) {
        self.now.send_if_modified(|now| {
            let expires = now.is_some_and(|now| now.end <= Instant::now());
            if expires {
                *now = None;
                self.is_on.store(false, Ordering::Relaxed);
            }
            expires
        });
    }
}

/// Counts a client that waits, until it is dropped.
struct Waiting<'a>(&'a AtomicUsize);

impl<'a> Waiting<'a> {
    fn new(count: &'a AtomicUsize) -> Self {
        count.fetch_add(1, Ordering::Relaxed);
        Self(count)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Whether `spec`, which is not EXEC, waits during a pause of writes. Commands do that may reach replicas (`is_may_replicate_command` in
/// Redis's server.c).
pub(crate) fn may_replicate(spec: &CommandSpec) -> bool {
    spec.flags.contains(Flags::WRITE) || MAY_REPLICATE.contains(&spec.name)
}

const MAY_REPLICATE: [&str; 6] = ["eval", "evalsha", "fcall", "pfcount", "publish", "spublish"];

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::FutureExt as _;

    use super::*;

    const LONG: Duration = Duration::from_secs(1000);

    #[tokio::test]
    async fn it_ends_by_itself() {
        let pause = Pause::default();
        assert!(!pause.is_on());
        let end = Instant::now() + Duration::from_millis(5);
        pause.begin(PauseMode::Writes, end);
        assert!(pause.is_on());
        assert_eq!(pause.over(false).now_or_never(), Some(()));
        pause.over(true).await;
        assert!(Instant::now() >= end);
        assert!(!pause.is_on());
    }

    #[tokio::test]
    async fn it_is_only_made_longer_and_stricter() {
        let pause = Pause::default();
        let end = Instant::now() + LONG;
        pause.begin(PauseMode::Writes, end);
        pause.begin(PauseMode::All, end - LONG / 2);
        pause.begin(PauseMode::Writes, end - LONG / 2);
        assert_eq!(pause.now.borrow().map(|now| (now.mode, now.end)), Some((PauseMode::All, end)));
    }

    #[tokio::test]
    async fn whoever_waits_goes_on_when_it_is_taken_back() {
        let pause = Pause::default();
        pause.begin(PauseMode::All, Instant::now() + LONG);
        let mut waits = std::pin::pin!(pause.over(true));
        assert!(waits.as_mut().now_or_never().is_none());
        assert_eq!(pause.waiting(), 1);
        pause.end();
        assert_eq!(waits.now_or_never(), Some(()));
        assert_eq!(pause.waiting(), 0);
    }
}
