//! Prints how far a job is, and keeps it to its rate.

use std::cell::Cell;
use std::fmt::{self, Display, Formatter};
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use super::terminal::{self, say};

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

/// Listing so many keys keeps a server from its clients for about half a millisecond.
const PAGE: u64 = 500;

/// How far the work may catch up with its rate.
const BURST: Duration = Duration::from_millis(50);
