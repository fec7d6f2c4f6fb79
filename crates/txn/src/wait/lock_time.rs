//! How long a command has waited for locks and latches, and for whose, for the slow log and for errors.
//!
//! A command may run in several tasks. They share one total, in which waits at the same time count several times.

use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use crate::protocol::TxnId;

tokio::task_local! {
    static WAITED: Rc<Waited>;
}

#[derive(Default)]
struct Waited {
    time: Cell<Duration>,
    owner: Cell<Option<TxnId>>,
}

/// Runs `command`, which [`lock_time`] then measures.
pub fn with_lock_time<F: Future>(command: F) -> impl Future<Output = F::Output> {
    WAITED.scope(Rc::default(), command)
}

/// How long the running command has waited for locks so far.
#[inline]
pub fn lock_time() -> Duration {
    WAITED.try_with(|waited| waited.time.get()).unwrap_or_default()
}

/// The transaction whose lock the running command has met last.
pub fn lock_owner() -> Option<TxnId> {
    WAITED.try_with(|waited| waited.owner.get()).ok()?
}

/// Notes that the running command has met a lock of `owner`.
pub(super) fn note_lock_owner(owner: TxnId) {
    let _ = WAITED.try_with(|waited| waited.owner.set(Some(owner)));
}

/// Prepares `part` of the running command for a task of its own.
pub(crate) fn part_of_command<F: Future>(part: F) -> impl Future<Output = F::Output> {
    WAITED.scope(WAITED.try_with(Rc::clone).unwrap_or_default(), part)
}

/// Notes that the running command has waited for locks for so long.
pub(crate) fn add_lock_time(time: Duration) {
    // Other tasks wait for no client.
    let _ = WAITED.try_with(|waited| waited.time.update(|total| total + time));
}

/// A wait for a lock, which ends when this is dropped.
pub(crate) struct LockWait(Instant);

impl LockWait {
    pub(crate) fn begin() -> Self {
        Self(Instant::now())
    }
}

impl Drop for LockWait {
    fn drop(&mut self) {
        add_lock_time(self.0.elapsed());
    }
}
