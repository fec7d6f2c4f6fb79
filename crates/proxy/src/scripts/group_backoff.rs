//! Keeps the calls of a script out of groups for a while, after calls of it had to leave one.
//!
//! Each such call wastes a run of its group. Without a back-off, groups could cost the shards more than calls that run alone.
//!
//! | After | these calls run alone |
//! |---|---|
//! | a slow call | the next ones of its client, so that other clients keep their groups |
//! | more slow calls than the shared commits have paid for, as from clients that connect for each call | all, until the waste has drained |
//! | a group that many calls had to leave, or errors that cannot be muted | all, for [`BAR_TIME`] and [`BAR_CALLS`] |

use std::time::{Duration, Instant};

use foldhash::HashMap;
use weft_scripts::Ungrouped;

/// The back-off of one script.
#[derive(Clone, Debug, Default)]
pub(super) struct GroupBackoff {
    /// For each client whose call was slow, how many more of its calls run alone.
    slow_clients: HashMap<u64, u32>,
    /// A leaky bucket. Each slow call adds [`SLOW_CALL_WASTE`]. Each call takes one, and each commit that a group has saved takes
    /// [`COMMIT_SAVING`].
    waste: u32,
    bar: Option<Bar>,
}

/// Keeps all calls out of groups until a time, and for so many more `calls`.
#[derive(Clone, Copy, Debug)]
struct Bar {
    reason: Ungrouped,
    until: Instant,
    calls: u32,
}

impl GroupBackoff {
    /// Why the next call of `client` has to run alone. `None` if it may join a group.
    pub(super) fn obstacle(&self, client: u64, now: Instant) -> Option<Ungrouped> {
        let bar = self.bar.filter(|bar| now < bar.until || bar.calls > 0);
        let is_slow = self.waste > WASTE_ALLOWED || self.slow_clients.contains_key(&client);
        bar.map(|bar| bar.reason).or(is_slow.then_some(Ungrouped::Slow))
    }

    /// Counts a call of `client`, whether or not it joins a group.
    pub(super) fn note_call(&mut self, client: u64) {
        self.waste = self.waste.saturating_sub(1);
        if let Some(bar) = &mut self.bar {
            bar.calls = bar.calls.saturating_sub(1);
        }
        let Some(left) = self.slow_clients.get_mut(&client) else { return };
        *left -= 1;
        if *left == 0 {
            self.slow_clients.remove(&client);
        }
    }

    /// Notes that a call was too slow for its group. The next calls of its `client` run alone.
    pub(super) fn note_slow(&mut self, client: Option<u64>) {
        self.waste = (self.waste + SLOW_CALL_WASTE).min(WASTE_CAP);
        let Some(client) = client else { return };
        // This also drops the entries of clients that have left.
        if self.slow_clients.len() >= SLOW_CLIENTS_MAX {
            self.slow_clients.clear();
        }
        self.slow_clients.insert(client, SLOW_CLIENT_CALLS);
    }

    /// Notes that a group has saved so many `commits`.
    pub(super) fn note_saving(&mut self, commits: u32) {
        self.waste = self.waste.saturating_sub(commits * COMMIT_SAVING);
    }

    /// Keeps all calls out of groups for a while.
    pub(super) fn bar(&mut self, reason: Ungrouped, now: Instant) {
        self.bar = Some(Bar { reason, until: now + BAR_TIME, calls: BAR_CALLS });
    }
}

/// If groups save nothing, one slow call among so many gets into one.
const SLOW_CALL_WASTE: u32 = 256;

/// So 16 saved commits pay for one slow call and the run that it wastes.
const COMMIT_SAVING: u32 = SLOW_CALL_WASTE / 16;

/// A slow call or two at the start of a burst must not take the groups from the clients that come behind them.
const WASTE_ALLOWED: u32 = 2 * SLOW_CALL_WASTE;

/// More than a full group can save, so a crowd with many slow calls does not pay its way back at once.
const WASTE_CAP: u32 = 8 * SLOW_CALL_WASTE;

const SLOW_CLIENT_CALLS: u32 = 64;
const SLOW_CLIENTS_MAX: usize = 256;

/// Without the count, each burst of a rarely called script would try a group in vain.
const BAR_TIME: Duration = Duration::from_secs(1);
const BAR_CALLS: u32 = 256;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_alone_does_not_bring_a_barred_script_back_into_groups() {
        let (mut backoff, now) = (GroupBackoff::default(), Instant::now());
        backoff.bar(Ungrouped::CountedErrors, now);
        assert_eq!(backoff.obstacle(1, now + BAR_TIME), Some(Ungrouped::CountedErrors));
        (0..BAR_CALLS).for_each(|_| backoff.note_call(1));
        assert_eq!(backoff.obstacle(1, now), Some(Ungrouped::CountedErrors));
        assert_eq!(backoff.obstacle(1, now + BAR_TIME), None);
    }

    #[test]
    fn a_client_that_is_always_slow_keeps_no_other_out_of_groups() {
        let (mut backoff, now) = (GroupBackoff::default(), Instant::now());
        for _ in 0..100 {
            backoff.note_slow(Some(1));
            for _ in 0..SLOW_CLIENT_CALLS {
                assert_eq!([1, 2].map(|client| backoff.obstacle(client, now)), [Some(Ungrouped::Slow), None]);
                backoff.note_call(1);
                backoff.note_saving(1);
            }
            assert_eq!(backoff.obstacle(1, now), None);
        }
    }

    #[test]
    fn saved_commits_pay_for_a_few_slow_calls_but_not_for_many() {
        for (slow, obstacle) in [(3, None), (12, Some(Ungrouped::Slow))] {
            let (mut backoff, now) = (GroupBackoff::default(), Instant::now());
            for _ in 0..10 {
                (0..slow).for_each(|_| backoff.note_slow(None));
                backoff.note_saving(63 - slow);
                assert_eq!(backoff.obstacle(1, now), obstacle);
            }
        }
    }

    #[test]
    fn slow_calls_of_new_clients_waste_runs_only_at_the_allowed_rate() {
        let (mut backoff, now) = (GroupBackoff::default(), Instant::now());
        let mut wasted = 0;
        for client in 0..1000 * u64::from(SLOW_CALL_WASTE) {
            let joins = backoff.obstacle(client, now).is_none();
            backoff.note_call(client);
            if joins {
                backoff.note_slow(Some(client));
                wasted += 1;
            }
        }
        assert!((1000..=1003).contains(&wasted), "{wasted}");
        assert!(backoff.slow_clients.len() <= SLOW_CLIENTS_MAX);
    }
}
