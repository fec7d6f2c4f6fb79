//! Whether buffered requests wait for more before they are sent.
//!
//! A connection with requests to send may first yield, so that the worker polls its other sockets. That costs up to a fifth of a GET. With
//! many clients it saves several times as much; with a single client it saves nothing. After many waits that brought no further request,
//! the connection waits rarely.

use std::pin::pin;
use std::task::{Context, Poll};

use tokio::task::yield_now;

/// What waiting has brought recently.
pub(in crate::upstream) struct FlushDelay {
    /// How many requests were buffered at the last yield.
    before: Option<usize>,
    /// How many more fruitless waits in a row are allowed. Below zero: how many more sends skip the wait.
    patience: i32,
}

impl FlushDelay {
    pub(in crate::upstream) fn new() -> Self {
        Self { before: None, patience: PATIENCE }
    }

    /// Ready when the `gathered` requests may be sent. Otherwise the task of `cx` yields and runs again.
    pub(in crate::upstream) fn poll_leave(&mut self, gathered: usize, cx: &mut Context<'_>) -> Poll<()> {
        if self.is_awaited(gathered) { pin!(yield_now()).poll(cx) } else { Poll::Ready(()) }
    }

    /// Whether to yield before `gathered` requests are sent: once, and again as long as that brings more.
    fn is_awaited(&mut self, gathered: usize) -> bool {
        let before = self.before.take();
        let has_grown = before.is_some_and(|before| gathered > before);
        if has_grown {
            self.patience = PATIENCE;
        }
        let awaited = (1..ENOUGH).contains(&gathered) && (has_grown || (before.is_none() && self.is_patient()));
        self.before = awaited.then_some(gathered);
        awaited
    }

    /// Whether to wait. The wait counts as fruitless until another request comes.
    fn is_patient(&mut self) -> bool {
        let waits = self.patience >= 0;
        self.patience = match self.patience {
            ..0 => self.patience + 1,
            0 | 1 => -PAUSE,
            2.. => self.patience - 1,
        };
        waits
    }
}

/// With this many requests there is no wait: it would save little, and the shard should begin.
const ENOUGH: usize = 64;

/// How many fruitless waits in a row are allowed, and how many sends then skip the wait.
const PATIENCE: i32 = 16;
const PAUSE: i32 = 64;

#[cfg(test)]
mod tests {
    use super::*;

    /// How many of `sends` sends of one request wait, if each wait brings `others` more.
    fn waits(flush_delay: &mut FlushDelay, sends: usize, others: usize) -> usize {
        let mut waits = || {
            let waits = flush_delay.is_awaited(1);
            while waits && flush_delay.is_awaited(1 + others) {}
            waits
        };
        (0..sends).filter(|_| waits()).count()
    }

    #[test]
    fn who_waits_in_vain_soon_does_so_rarely_until_somebody_comes() {
        let mut flush_delay = FlushDelay::new();
        assert_eq!(waits(&mut flush_delay, 100, 1), 100);
        assert_eq!(waits(&mut flush_delay, 16 + 65 * 10, 0), 16 + 10);
        assert_eq!(waits(&mut flush_delay, 64, 1), 0);
        assert_eq!(waits(&mut flush_delay, 100, 1), 100);
    }

    #[test]
    fn who_waits_does_so_as_long_as_others_come() {
        let mut flush_delay = FlushDelay::new();
        assert_eq!([1, 2, 9, 9, 1, ENOUGH].map(|gathered| flush_delay.is_awaited(gathered)), [true, true, true, false, true, false]);
    }

    #[test]
    fn nobody_waits_who_is_many_or_none() {
        let mut flush_delay = FlushDelay::new();
        assert!(!flush_delay.is_awaited(0));
        assert!(!flush_delay.is_awaited(ENOUGH));
        assert!(flush_delay.is_awaited(ENOUGH - 1));
    }
}
