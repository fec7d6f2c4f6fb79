//! A question to the shards whose answer all open pages share.
//!
//! It is asked only while a page is open, and takes one moment in [`SHARE`]. A page gets the last answer with its age.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio::time::timeout;
use weft_settings::threshold::Threshold;

/// The last answer to one question.
pub(super) struct Look<T>(Arc<Mutex<State<T>>>);

struct State<T> {
    is_running: bool,
    /// When the last look ended, how long it took, and what it found.
    last: Option<(Instant, Duration, Arc<T>)>,
}

impl<T> Default for Look<T> {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(State { is_running: false, last: None })))
    }
}

impl<T: Send + Sync + 'static> Look<T> {
    /// Runs `question`, if it is time for that, and returns the last answer and its age. It waits only for a short time, so a slow
    /// answer comes with a later call. However long a look has taken, the next one follows within `pause_max`.
    pub(super) async fn renew(
        &self,
        pause_max: Duration,
        question: impl Future<Output = Option<T>> + Send + 'static,
    ) -> Option<(Duration, Arc<T>)> {
        if self.begin(pause_max) {
            let this = Self(Arc::clone(&self.0));
            let looking = tokio::spawn(async move {
                let begun = Instant::now();
                let last = question.await.map(|answer| (Instant::now(), begun.elapsed(), Arc::new(answer)));
                *this.lock() = State { is_running: false, last };
            });
            let _ = timeout(WAIT.duration(), looking).await;
        }
        let state = self.lock();
        let (ended, _, answer) = state.last.as_ref().filter(|(ended, ..)| ended.elapsed() < AGE_MAX)?;
        Some((ended.elapsed(), Arc::clone(answer)))
    }

    /// Makes the next call ask again.
    pub(super) fn forget(&self) {
        self.lock().last = None;
    }

    /// Whether a look is due. If so, it counts as running.
    fn begin(&self, pause_max: Duration) -> bool {
        let mut state = self.lock();
        let is_recent = state.last.as_ref().is_some_and(|(ended, took, _)| ended.elapsed() < (*took * SHARE).max(PAUSE_MIN).min(pause_max));
        let is_due = !state.is_running && !is_recent;
        state.is_running |= is_due;
        is_due
    }

    fn lock(&self) -> MutexGuard<'_, State<T>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// One part in so many of the time is spent on looking.
const SHARE: u32 = 20;
const PAUSE_MIN: Duration = Duration::from_secs(2);

/// An older answer is from the last time that a page was open.
const AGE_MAX: Duration = Duration::from_secs(30);

/// How long a page's request waits for a new answer.
const WAIT: Threshold = Threshold::from_millis(500);
