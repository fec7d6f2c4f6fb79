//! Admits fewer calls of a script to groups for a while, after groups of them have failed.
//!
//! Each failure wastes a run. Without a back-off, groups could cost the shards more than calls that run alone. The back-off only saves
//! work: each group [checks its own limits](weft_scripts::plan::Ungrouped), whatever earlier ones have shown.
//!
//! | After | what follows |
//! |---|---|
//! | a call that had to leave its group | the next calls of its client run alone, so that other clients keep their groups |
//! | more such calls than the shared commits have paid for, as from clients that connect for each call | all run alone, until the waste has drained |
//! | a group that had too many calls | groups have room for half that number fewer, and regain one place with [`CALLS_PER_PLACE`] calls |

use foldhash::HashMap;
use weft_scripts::plan::Ungrouped;

/// The most calls in a group.
pub(crate) const CALLS_MAX: usize = 64;

/// The back-off of one script.
#[derive(Clone, Debug, Default)]
pub(crate) struct GroupBackoff {
    /// For each client whose call had to leave, how many more of its calls run alone.
    slow_clients: HashMap<u64, u32>,
    /// A leaky bucket. Each call that leaves adds [`SLOW_CALL_WASTE`]. Each call takes one, and each commit that a group has saved takes
    /// [`COMMIT_SAVING`].
    waste: u32,
    /// How many calls have to end until groups have their full size again.
    debt: usize,
    /// Why the last group has failed.
    reason: Option<Ungrouped>,
    /// Why the latest call that could not join a group could not. `None` if all could.
    pub(super) latest_obstacle: Option<Ungrouped>,
}

impl GroupBackoff {
    /// Why the next call of `client` has to run alone. `None` if it may join a group.
    pub(crate) fn obstacle(&self, client: u64) -> Option<Ungrouped> {
        let is_barred = self.waste > WASTE_ALLOWED || self.slow_clients.contains_key(&client) || self.calls_max() == 1;
        self.reason.filter(|_| is_barred)
    }

    /// The size of a group that a call may still join.
    pub(crate) fn calls_max(&self) -> usize {
        CALLS_MAX - self.debt.div_ceil(CALLS_PER_PLACE)
    }

    /// Whether a call of `client` may join a group, if its plan has this `obstacle`. Counts that call.
    pub(crate) fn admit(&mut self, client: u64, obstacle: Option<Ungrouped>) -> bool {
        let obstacle = obstacle.or(self.obstacle(client));
        self.note_call(client);
        self.latest_obstacle = obstacle.or(self.latest_obstacle);
        obstacle.is_none()
    }

    fn note_call(&mut self, client: u64) {
        self.waste = self.waste.saturating_sub(1);
        let Some(left) = self.slow_clients.get_mut(&client) else { return };
        *left -= 1;
        if *left == 0 {
            self.slow_clients.remove(&client);
        }
    }

    /// Notes that a call had to leave its group for this `reason`. The next calls of its `client` run alone.
    pub(crate) fn note_unfit(&mut self, client: Option<u64>, reason: Ungrouped) {
        self.reason = Some(reason);
        self.latest_obstacle = Some(reason);
        self.waste = (self.waste + SLOW_CALL_WASTE).min(WASTE_CAP);
        let Some(client) = client else { return };
        // This also drops the entries of clients that have left.
        if self.slow_clients.len() >= SLOW_CLIENTS_MAX {
            self.slow_clients.clear();
        }
        self.slow_clients.insert(client, SLOW_CLIENT_CALLS);
    }

    /// Notes that a group has saved so many `commits`.
    pub(crate) fn note_saving(&mut self, commits: u32) {
        self.waste = self.waste.saturating_sub(commits * COMMIT_SAVING);
    }

    /// Notes that a group with so many `calls` of the script had too many, for this `reason`.
    pub(crate) fn note_excess(&mut self, calls: usize, reason: Ungrouped) {
        self.reason = Some(reason);
        self.latest_obstacle = Some(reason);
        self.debt = (self.debt + calls * CALLS_PER_PLACE / 2).min((CALLS_MAX - 1) * CALLS_PER_PLACE);
    }

    /// Notes that a call has ended, in a group or alone.
    pub(super) fn note_end(&mut self) {
        self.debt = self.debt.saturating_sub(1);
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

/// If not even two calls fit into a group, one run is wasted among so many calls.
const CALLS_PER_PLACE: usize = 16;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_shrink_until_calls_run_alone_and_grow_with_the_calls_that_end() {
        let mut backoff = GroupBackoff::default();
        for size in [32, 16, 8, 4, 2, 1] {
            backoff.note_excess(backoff.calls_max(), Ungrouped::Heavy);
            assert_eq!(backoff.calls_max(), size);
        }
        assert_eq!(backoff.obstacle(1), Some(Ungrouped::Heavy));
        (0..CALLS_PER_PLACE).for_each(|_| backoff.note_end());
        assert_eq!((backoff.calls_max(), backoff.obstacle(1)), (2, None));
    }

    #[test]
    fn a_client_that_is_always_slow_keeps_no_other_out_of_groups() {
        let mut backoff = GroupBackoff::default();
        for _ in 0..100 {
            backoff.note_unfit(Some(1), Ungrouped::Slow);
            for _ in 0..SLOW_CLIENT_CALLS {
                assert_eq!([1, 2].map(|client| backoff.obstacle(client)), [Some(Ungrouped::Slow), None]);
                backoff.note_call(1);
                backoff.note_saving(1);
            }
            assert_eq!(backoff.obstacle(1), None);
        }
    }

    #[test]
    fn saved_commits_pay_for_a_few_slow_calls_but_not_for_many() {
        for (slow, obstacle) in [(3, None), (12, Some(Ungrouped::Slow))] {
            let mut backoff = GroupBackoff::default();
            for _ in 0..10 {
                (0..slow).for_each(|_| backoff.note_unfit(None, Ungrouped::Slow));
                backoff.note_saving(63 - slow);
                assert_eq!(backoff.obstacle(1), obstacle);
            }
        }
    }

    #[test]
    fn slow_calls_of_new_clients_waste_runs_only_at_the_allowed_rate() {
        let mut backoff = GroupBackoff::default();
        let mut wasted = 0;
        for client in 0..1000 * u64::from(SLOW_CALL_WASTE) {
            let joins = backoff.obstacle(client).is_none();
            backoff.note_call(client);
            if joins {
                backoff.note_unfit(Some(client), Ungrouped::Slow);
                wasted += 1;
            }
        }
        assert!((1000..=1003).contains(&wasted), "{wasted}");
        assert!(backoff.slow_clients.len() <= SLOW_CLIENTS_MAX);
    }
}
