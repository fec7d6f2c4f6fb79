//! What the operator's long commands share: their runtime, their output, their pace, and when they give up.

mod terminal;

use std::cell::Cell;
use std::fmt::{self, Display, Formatter};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Error, Result};
use tokio::runtime::{Builder, LocalOptions};
use tokio::time::{Instant, sleep, sleep_until};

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

/// How far one pass is. It prints that now and then, and keeps the pass to its rate.
pub(crate) struct Progress {
    /// What is counted, such as `keys copied`.
    what: String,
    total: u64,
    done: Cell<u64>,
    rate: Option<u64>,
    start: Instant,
    /// When the rate allows the next key, and when to print.
    due: Cell<Instant>,
    report: Cell<Instant>,
}

impl Progress {
    /// A pass over about `total` of `what`, which treats at most `rate` keys in a second.
    pub(crate) fn new(what: &str, total: u64, rate: Option<u64>) -> Self {
        let (start, rate) = (Instant::now(), rate.filter(|rate| *rate > 0));
        Self {
            what: what.to_owned(),
            total,
            done: Cell::new(0),
            rate,
            start,
            due: Cell::new(start),
            report: Cell::new(start + report_interval()),
        }
    }

    /// How many keys to take at once.
    pub(crate) fn page(&self) -> u64 {
        self.rate.map_or(PAGE, |rate| rate.div_ceil(10).min(PAGE))
    }

    /// Notes that so many are `passed`, and waits until the rate allows for the `treated` keys among them.
    pub(crate) async fn advance(&self, passed: usize, treated: usize) {
        self.done.update(|done| done + passed as u64);
        if let Some(rate) = self.rate {
            self.due.update(|due| (due + Duration::from_secs_f64(treated as f64 / rate as f64)).max(Instant::now() - BURST));
            sleep_until(self.due.get()).await;
        }
        if Instant::now() >= self.report.get() {
            self.report.set(Instant::now() + report_interval());
            let percent = (self.done.get() * 100 / self.total.max(1)).min(100);
            if terminal::can_draw() { terminal::draw_bar(percent as usize, &self.to_string()) } else { say(&self.to_string()) }
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        terminal::erase_bar();
    }
}

impl Display for Progress {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let (done, total) = (self.done.get(), self.total.max(self.done.get()));
        write!(f, "{done} of {total} {}", self.what)?;
        let rate = done as f64 / self.start.elapsed().as_secs_f64();
        match ((total - done) as f64 / rate).ceil() {
            _ if done == 0 => Ok(()),
            left @ ..120.0 => write!(f, ", {rate:.0} a second, {left} s left"),
            left => write!(f, ", {rate:.0} a second, {:.0} min left", left / 60.0),
        }
    }
}

fn report_interval() -> Duration {
    Duration::from_millis(if terminal::can_draw() { 100 } else { 2000 })
}

/// How long a job is tried again. A restart or a failover takes less.
pub(crate) const PATIENCE: Duration = Duration::from_secs(300);

/// Listing so many keys keeps a server from its clients for about half a millisecond.
const PAGE: u64 = 500;

/// How far the work may catch up with its rate.
const BURST: Duration = Duration::from_millis(50);
