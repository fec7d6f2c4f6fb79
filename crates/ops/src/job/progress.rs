//! Prints how far a job is, and keeps it to its rate.
//!
//! A job makes several passes over keys. Each gets a [`Share`] of the job, so the percentage and the time left are those of all passes.

use std::cell::Cell;
use std::fmt::{self, Display, Formatter};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use super::terminal::{self, say};

/// A part of a job, as fractions of all its work.
pub(crate) struct Share {
    range: Range<f64>,
    clock: Rc<Clock>,
}

/// What the passes of a job have in common.
struct Clock {
    /// Since when its speed is measured, and the fraction that was done then.
    origin: Cell<Option<(Instant, f64)>>,
    /// The fraction that is done. `None` before the first pass.
    reached: Cell<Option<f64>>,
    next_report: Cell<Instant>,
}

impl Share {
    /// All of a new job.
    pub(crate) fn whole() -> Self {
        let next_report = Cell::new(Instant::now() + report_interval());
        let clock = Clock { origin: Cell::new(None), reached: Cell::new(None), next_report };
        Self { range: 0.0..1.0, clock: Rc::new(clock) }
    }

    /// The part between two fractions of this share.
    pub(crate) fn part(&self, range: Range<f64>) -> Self {
        Self { range: self.at(range.start)..self.at(range.end), clock: Rc::clone(&self.clock) }
    }

    /// Consecutive parts, in proportion to their `costs`.
    pub(crate) fn split<const N: usize>(&self, costs: [f64; N]) -> [Self; N] {
        let total = costs.iter().sum::<f64>().max(f64::MIN_POSITIVE);
        let mut end = 0.0;
        costs.map(|cost| {
            let start = end;
            end += cost / total;
            self.part(start..end)
        })
    }

    /// The fraction of the whole job that its passes have done. `None` before the first one.
    pub(crate) fn reached(&self) -> Option<f64> {
        self.clock.reached.get()
    }

    /// Forgets the job's speed so far, because it says nothing about the rest.
    pub(crate) fn forget_speed(&self) {
        self.clock.origin.set(None);
    }

    /// Begins the pass that does this share. It is over about `total` of `what`, and treats at most `rate` keys in a second.
    pub(crate) fn pass(self, what: &str, total: u64, rate: Option<u64>) -> Progress {
        let start = Instant::now();
        self.clock.origin.update(|origin| origin.or(Some((start, self.range.start))));
        self.clock.reached.set(Some(self.range.start));
        let rate = rate.filter(|rate| *rate > 0);
        Progress { share: self, is_separate: false, what: what.to_owned(), total, done: Cell::new(0), rate, start, due: Cell::new(start) }
    }

    fn at(&self, fraction: f64) -> f64 {
        self.range.start + fraction * (self.range.end - self.range.start)
    }
}

/// About how long it takes to treat a key at `rate`, as a multiple of the time to list one.
pub(crate) fn key_cost(rate: Option<u64>) -> f64 {
    let treated = rate.filter(|rate| *rate > 0).map_or(TREATED_PER_SECOND, |rate| TREATED_PER_SECOND.min(rate as f64));
    LISTED_PER_SECOND / treated
}

/// How far one pass is. It prints that now and then, and keeps the pass to its rate.
pub(crate) struct Progress {
    share: Share,
    /// Whether it is outside the job's estimate.
    is_separate: bool,
    /// What is counted, such as `keys copied`.
    what: String,
    total: u64,
    done: Cell<u64>,
    rate: Option<u64>,
    start: Instant,
    /// When the rate allows the next key.
    due: Cell<Instant>,
}

impl Progress {
    /// A [pass](Share::pass) outside the job's estimate: a check before the work is known, or a repair that nobody could foresee.
    pub(crate) fn new(what: &str, total: u64, rate: Option<u64>) -> Self {
        let mut this = Share::whole().pass(what, total, rate);
        this.is_separate = true;
        this
    }

    /// How many keys to take at once.
    pub(crate) fn page(&self) -> u64 {
        self.rate.map_or(PAGE, |rate| rate.div_ceil(10).min(PAGE))
    }

    /// Notes that so many are `passed`, and waits until the rate allows for the `treated` keys among them.
    pub(crate) async fn advance(&self, passed: usize, treated: usize) {
        self.done.update(|done| done + passed as u64);
        self.share.clock.reached.set(Some(self.fraction()));
        if let Some(rate) = self.rate {
            self.due.update(|due| (due + Duration::from_secs_f64(treated as f64 / rate as f64)).max(Instant::now() - BURST));
            sleep_until(self.due.get()).await;
        }
        if Instant::now() >= self.share.clock.next_report.get() {
            self.share.clock.next_report.set(Instant::now() + report_interval());
            if terminal::can_draw() { terminal::draw_bar(self.percent(), self.details()) } else { say(&self.to_string()) }
        }
    }

    /// How much of the job is done.
    fn fraction(&self) -> f64 {
        let of_pass = self.done.get() as f64 / self.total.max(1) as f64;
        self.share.at(of_pass.min(1.0))
    }

    fn percent(&self) -> u64 {
        (self.fraction() * 100.0) as u64
    }

    /// What follows the percentage.
    fn details(&self) -> String {
        let done = self.done.get();
        let rate = done as f64 / self.start.elapsed().as_secs_f64();
        let speed = if done == 0 { String::new() } else { format!(", {rate:.0} a second") };
        let pass = format!("{done} of {} {}{speed}", self.total.max(done), self.what);
        match self.time_left() {
            None if self.is_separate => pass,
            Some(left) if self.is_separate => format!("{pass}; this pass ends in {left}"),
            None => format!("done ({pass})"),
            Some(left) => format!("done, {left} left ({pass})"),
        }
    }

    fn time_left(&self) -> Option<String> {
        let (since, first) = self.share.clock.origin.get()?;
        let fraction = self.fraction();
        // A first pass that is a tiny part of the job says little about the rest.
        if fraction <= first || self.share.range.end - first < 0.01 * (1.0 - first) {
            return None;
        }
        let seconds = (since.elapsed().as_secs_f64() * (1.0 - fraction) / (fraction - first)).ceil() as u64;
        Some(if seconds < 120 { format!("{seconds} s") } else { format!("{} min", seconds.div_ceil(60)) })
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        terminal::erase_bar();
    }
}

impl Display for Progress {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        if !self.is_separate {
            write!(f, "{}% ", self.percent())?;
        }
        f.write_str(&self.details())
    }
}

fn report_interval() -> Duration {
    Duration::from_millis(if terminal::can_draw() { 100 } else { 2000 })
}

// Rough speeds without a rate. They only divide a job among its passes; the time left is measured.
const LISTED_PER_SECOND: f64 = 500_000.0;
const TREATED_PER_SECOND: f64 = 100_000.0;

/// Listing so many keys keeps a server from its clients for about half a millisecond.
const PAGE: u64 = 500;

/// How far the work may catch up with its rate.
const BURST: Duration = Duration::from_millis(50);
