//! Limits how often a repeated event is logged.

use std::cell::Cell;
use std::time::{Duration, Instant};

/// Decides when to log an event: the first time, and then more and more seldom while it goes on.
#[derive(Debug)]
pub struct Seldom {
    told: Cell<Option<Instant>>,
    last: Cell<Option<Instant>>,
    /// From the last log line to the next.
    pause: Cell<Duration>,
    times: Cell<u64>,
}

impl Default for Seldom {
    fn default() -> Self {
        Self { told: Cell::default(), last: Cell::default(), pause: Cell::new(PAUSE), times: Cell::default() }
    }
}

impl Seldom {
    /// Notes that the event happened at `now`. If it should be logged, returns how often it has happened since the last log line.
    pub fn due(&self, now: Instant) -> Option<u64> {
        self.times.set(self.times.get() + 1);
        let since = |then: Option<Instant>| then.map(|then| now.saturating_duration_since(then));
        let goes_on = since(self.last.replace(Some(now))).is_some_and(|quiet| quiet < QUIET);
        if goes_on && since(self.told.get()).is_some_and(|age| age < self.pause.get()) {
            return None;
        }
        self.told.set(Some(now));
        self.pause.set(if goes_on { PAUSE_MAX.min(self.pause.get() * 2) } else { PAUSE });
        Some(self.times.take())
    }
}

const PAUSE: Duration = Duration::from_secs(10);
const PAUSE_MAX: Duration = Duration::from_secs(3600);

/// After so long without the event, the next one is news.
const QUIET: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_happens_often_is_told_once_in_a_while_with_its_number() {
        let (seldom, start) = (Seldom::default(), Instant::now());
        assert_eq!(seldom.due(start), Some(1));
        assert_eq!((0..5).find_map(|_| seldom.due(start)), None);
        assert_eq!(seldom.due(start + PAUSE), Some(6));
    }

    #[test]
    fn what_goes_on_is_told_more_and_more_seldom() {
        let (seldom, start) = (Seldom::default(), Instant::now());
        let told = |from: u64, to: u64| (from..to).filter(|second| seldom.due(start + Duration::from_secs(*second)).is_some()).count();
        assert_eq!((told(0, 10), told(10, 30), told(30, 70), told(70, 7270)), (1, 1, 1, 7));
        // It has ended, and begins again.
        assert_eq!((told(7400, 7410), told(7410, 7430)), (1, 1));
    }
}
