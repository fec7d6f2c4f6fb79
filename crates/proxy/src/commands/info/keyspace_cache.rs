//! Reuses the `# Keyspace` section for a plain INFO that is asked many times a second.
//!
//! Some clients send INFO for each web page. An exact count of the keys waits for transactions and visits every database or slot, which
//! costs the shards far more than all other sections.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// One for all workers.
#[derive(Default)]
pub(crate) struct KeyspaceCache(Mutex<State>);

#[derive(Default)]
struct State {
    /// When the last two requests came, the older one first.
    asked: [Option<Instant>; 2],
    /// The last section, and when its count began.
    section: Option<(Instant, String)>,
}

impl KeyspaceCache {
    /// The section for a request at `now`. It comes from `count`, unless this is at least the third request within a second.
    pub(super) async fn get(&self, now: Instant, count: impl Future<Output = String>) -> String {
        let state = || self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(section) = state().reuse(now) {
            return section;
        }
        let section = count.await;
        state().section = Some((now, section.clone()));
        section
    }
}

impl State {
    fn reuse(&mut self, now: Instant) -> Option<String> {
        let is_recent = |time: Instant| now.saturating_duration_since(time) < AGE_MAX;
        let [older, newer] = self.asked;
        self.asked = [newer, Some(now)];
        let (counted, section) = self.section.as_ref()?;
        (is_recent(older?) && is_recent(*counted)).then(|| section.clone())
    }
}

const AGE_MAX: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_frequent_requests_reuse_a_count_and_only_for_a_second() {
        let cache = KeyspaceCache::default();
        let start = Instant::now();
        for (asked, counted) in [(0, 0), (10, 10), (20, 10), (900, 10), (1009, 10), (1010, 1010), (1020, 1010), (5000, 5000), (5001, 5001)]
        {
            let section = cache.get(start + Duration::from_millis(asked), async { asked.to_string() }).await;
            assert_eq!(section, counted.to_string());
        }
    }
}
