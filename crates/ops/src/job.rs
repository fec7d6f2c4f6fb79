//! What the operator's long commands share: their runtime, their output, their pace, and when they give up.

mod progress;
mod terminal;

use std::cell::Cell;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Error, Result};
use tokio::runtime::{Builder, LocalOptions};
use tokio::time::{Instant, sleep};

pub(crate) use self::progress::{Progress, Share, key_cost};
pub(crate) use self::terminal::{counted, leave_stdout, say};

/// A failure that another attempt would meet too.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Lasting(pub(crate) String);

/// Runs `job` on this thread.
pub(crate) fn run(job: impl Future<Output = Result<()>>) -> Result<()> {
    Builder::new_current_thread().enable_all().build_local(LocalOptions::default())?.block_on(Box::pin(job))
}

/// The time of day in milliseconds since 1970.
pub(crate) fn unix_ms() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
}

/// A name for one attempt, never 0. Lua's numbers hold it.
pub(crate) fn new_attempt() -> u64 {
    getrandom::u64().unwrap_or_else(|_| fastrand::u64(..)) >> 16 | 1
}

/// Notes that the present attempt has copied so many more `keys`.
pub(crate) fn note_progress(keys: usize) {
    COPIED.set(COPIED.get() + keys);
}

thread_local! {
    static COPIED: Cell<usize> = const { Cell::new(0) };
}

/// The failures of a job that begins again by itself. They count from the last attempt that has got clearly further than all before.
#[derive(Default)]
pub(crate) struct Retries {
    since: Cell<Option<Instant>>,
    furthest: Cell<usize>,
}

impl Retries {
    /// Returns when the job may begin again after `error`.
    ///
    /// # Errors
    /// `error`, if it is [`Lasting`] or the job has been failing for long.
    pub(crate) async fn pause(&self, error: Error) -> Result<()> {
        let Some(since) = self.admit(&error) else { return Err(error) };
        say(&format!("{error:#}; beginning again"));
        sleep((since.elapsed() / 4).clamp(Duration::from_millis(200), Duration::from_secs(5))).await;
        Ok(())
    }

    /// Since when the job has been failing, if it may begin again after `error`.
    pub(crate) fn admit(&self, error: &Error) -> Option<Instant> {
        let copied = COPIED.take();
        if self.since.get().is_none() || copied > self.furthest.get() + self.furthest.get() / 10 {
            self.since.set(Some(Instant::now()));
            self.furthest.set(copied);
        }
        self.since.get().filter(|since| !error.is::<Lasting>() && since.elapsed() <= PATIENCE)
    }

    /// Notes that the job has got somewhere.
    pub(crate) fn reset(&self) {
        self.since.set(None);
        COPIED.set(0);
    }
}

/// How long a job is tried again. A restart or a failover takes less.
pub(crate) const PATIENCE: Duration = Duration::from_secs(300);
