//! Clusters that form before a test asks for them.
//!
//! A node of a cluster refuses commands for its first two seconds, and no option changes that. Hundreds of tests would wait for it. So a
//! test takes the oldest spare cluster, and starts another for a later test. Each cluster still serves one test only.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use super::Server;

/// The spare clusters by their number of nodes, the oldest first.
#[derive(Default)]
pub(super) struct Spares(Mutex<BTreeMap<usize, VecDeque<Vec<Server>>>>);

impl Spares {
    /// The spares of all running tests. They end with their last holder; a static would let them outlive the test program.
    pub(super) fn shared() -> Arc<Self> {
        static SPARES: Mutex<Weak<Spares>> = Mutex::new(Weak::new());
        let mut shared = SPARES.lock().unwrap_or_else(PoisonError::into_inner);
        shared.upgrade().unwrap_or_else(|| {
            let spares = Arc::default();
            *shared = Arc::downgrade(&spares);
            spares
        })
    }

    /// The oldest cluster of `count` nodes, which may still be forming. `start` makes its replacement, and one more while spares are few.
    pub(super) fn take(&self, count: usize, start: impl Fn() -> Vec<Server>) -> Vec<Server> {
        if self.with(count, |spares| spares.len()) < SPARES_MAX {
            let added = start();
            self.with(count, |spares| spares.push_back(added));
        }
        let replacement = start();
        self.with(count, |spares| {
            spares.push_back(replacement);
            spares.pop_front().expect("one was just added")
        })
    }

    fn with<T>(&self, count: usize, act: impl FnOnce(&mut VecDeque<Vec<Server>>) -> T) -> T {
        act(self.0.lock().unwrap_or_else(PoisonError::into_inner).entry(count).or_default())
    }
}

/// About as many clusters of one size as the tests ask for in two seconds.
const SPARES_MAX: usize = 3;
