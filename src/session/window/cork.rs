//! Hot path: writes the replies to one pipeline together, although several shards answer it.
//!
//! A *burst* is the requests that a session has sent between two rests. Its first replies wait for the others, which saves system calls and
//! runs of the session's task. One server answers a pipeline in one write, too.
//!
//! The wait ends after some milliseconds, so that a slow shard does not hold back the replies of the others. It also ends when the client
//! sends more: such a client may wait for each reply by itself.

use std::cell::RefCell;
use std::rc::Weak;
use std::time::Duration;

use super::{Inner, Window};
use crate::metrics::Counter;
use crate::ways::Optimization;

/// What a window knows of its last burst.
pub(super) struct Cork {
    window: Weak<Window>,
    /// The number of the entry behind the burst.
    end: u64,
    wait: Wait,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Wait {
    NotBegun,
    /// The window is in [`CORKED`].
    Listed,
    /// Later replies of the burst do not wait.
    Over,
}

/// A window, and the end of the burst whose replies it holds back.
type Listed = (Weak<Window>, u64);

thread_local! {
    /// The windows that have begun to hold replies back since the last look. `None`: no task looks.
    static CORKED: RefCell<Option<Vec<Listed>>> = const { RefCell::new(None) };
}

impl Cork {
    pub(super) fn new(window: Weak<Window>) -> Self {
        Self { window, end: 0, wait: Wait::NotBegun }
    }
}

impl Inner {
    /// Notes that the session rests. The requests in flight are a burst, unless an earlier one is among them.
    #[inline]
    pub(super) fn end_burst(&mut self) {
        if self.base >= self.cork.end {
            (self.cork.end, self.cork.wait) = (self.base + self.entries.len() as u64, Wait::NotBegun);
        }
    }

    /// Whether the replies that have come wait for those that have not. The session's task has nothing to do then.
    #[inline]
    pub(super) fn is_corked(&mut self) -> bool {
        if self.open == 0 || !self.resting || self.again || self.out.len() + self.buffered > BYTES_MAX {
            return false;
        }
        if self.out.is_empty() {
            return true;
        }
        if self.base + self.entries.len() as u64 != self.cork.end {
            return false;
        }
        if self.cork.wait == Wait::NotBegun && Optimization::Corking.is_allowed() {
            self.counts.count(Counter::WayCorking);
            self.cork.wait = Wait::Listed;
            list(Weak::clone(&self.cork.window), self.cork.end);
        }
        self.cork.wait == Wait::Listed
    }
}

fn list(window: Weak<Window>, end: u64) {
    CORKED.with_borrow_mut(|corked| {
        if corked.is_none() {
            tokio::task::spawn_local(uncork());
        }
        corked.get_or_insert_default().push((window, end));
    });
}

/// Wakes the sessions whose replies have waited from one look to the next, until no window is listed.
async fn uncork() {
    while let Some(due) = CORKED.take().filter(|due| !due.is_empty()) {
        CORKED.set(Some(Vec::new()));
        tokio::time::sleep(LOOK).await;
        for (window, end) in due {
            let Some(window) = window.upgrade() else { continue };
            let mut inner = window.inner.borrow_mut();
            if inner.cork.end == end {
                inner.cork.wait = Wait::Over;
                if !inner.out.is_empty() {
                    inner.wake();
                }
            }
        }
    }
}

/// More is worth a write of its own, and has to count in the clients' budget.
const BYTES_MAX: usize = 16 * 1024;

/// Replies wait for one or two of these.
const LOOK: Duration = Duration::from_millis(2);
