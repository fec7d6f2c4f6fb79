//! Remembers whether any library of a single server may write another database.
//!
//! Such a function has to check locks in every database. That check, or a look at the library before each call, would double what other
//! functions cost their server. So the answer is kept for a short time, in which it misses a library that another weft or client loads.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// The latest answer, and when the server was asked.
#[derive(Debug, Default)]
pub(super) struct DatabaseUse(Mutex<Option<(Instant, bool)>>);

impl DatabaseUse {
    /// The latest answer, or that of `find_out` if it is too old. Other calls do not wait for that, and assume that it is possible.
    pub(super) async fn is_possible(&self, find_out: impl AsyncFnOnce() -> bool) -> bool {
        let now = Instant::now();
        {
            let mut latest = self.lock();
            match *latest {
                Some((asked, answer)) if now < asked + AGE_MAX => return answer,
                _ => *latest = Some((now, true)),
            }
        }
        let answer = Box::pin(find_out()).await;
        if let Some((_, latest)) = self.lock().as_mut().filter(|(asked, _)| *asked == now) {
            *latest = answer;
        }
        answer
    }

    /// Drops the answer, and one that is under way, because the libraries have changed.
    pub(super) fn forget(&self) {
        *self.lock() = None;
    }

    fn lock(&self) -> MutexGuard<'_, Option<(Instant, bool)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

const AGE_MAX: Duration = Duration::from_secs(1);
