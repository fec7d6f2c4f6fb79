//! Admits fewer calls of a script to groups for a while, after groups of them have failed.
//!
//! Each failure wastes a run. Without a back-off, groups could cost the shards more than calls that run alone. The back-off only saves
//! work: each group [checks its own limits](weft_scripts::plan::Ungrouped), whatever earlier ones have shown.
//!
//! | After | what follows |
//! |---|---|
//! | two groups in a row that had slow calls | the next [`CALLS_BARRED`] calls run alone |
//! | a group that had too many calls | groups have room for half that number fewer, and regain one place with [`CALLS_PER_PLACE`] calls |

use weft_scripts::plan::Ungrouped;

/// The most calls in a group.
pub(crate) const CALLS_MAX: usize = 64;

/// The back-off of one script.
#[derive(Clone, Debug, Default)]
pub(crate) struct GroupBackoff {
    /// Its last group has failed because of slow calls.
    was_slow: bool,
    /// How many more calls run alone because of slow ones.
    barred: usize,
    /// How many calls have to end until groups have their full size again.
    debt: usize,
    /// Why the last group has failed.
    reason: Option<Ungrouped>,
}

impl GroupBackoff {
    /// Why the next call has to run alone. `None` if it may join a group.
    pub(crate) fn obstacle(&self) -> Option<Ungrouped> {
        self.reason.filter(|_| self.calls_max() == 1)
    }

    /// The size of a group that a call may still join.
    pub(crate) fn calls_max(&self) -> usize {
        if self.barred > 0 { 1 } else { CALLS_MAX - self.debt.div_ceil(CALLS_PER_PLACE) }
    }

    /// Notes that slow calls had to leave their group.
    pub(crate) fn note_slow_group(&mut self) {
        self.reason = Some(Ungrouped::Slow);
        if self.was_slow {
            self.barred = CALLS_BARRED;
        }
        self.was_slow = true;
    }

    /// Notes that a group has committed.
    pub(crate) fn note_success(&mut self) {
        self.was_slow = false;
    }

    /// Notes that a group with so many `calls` of the script had too many, for this `reason`.
    pub(crate) fn note_excess(&mut self, calls: usize, reason: Ungrouped) {
        self.reason = Some(reason);
        self.debt = (self.debt + calls * CALLS_PER_PLACE / 2).min((CALLS_MAX - 1) * CALLS_PER_PLACE);
    }

    /// Notes that a call has ended, in a group or alone.
    pub(super) fn note_end(&mut self) {
        self.barred = self.barred.saturating_sub(1);
        self.debt = self.debt.saturating_sub(1);
    }
}

/// If all groups have slow calls, one full group is wasted among so many calls.
const CALLS_BARRED: usize = 1024;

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
        assert_eq!(backoff.obstacle(), Some(Ungrouped::Heavy));
        (0..CALLS_PER_PLACE).for_each(|_| backoff.note_end());
        assert_eq!((backoff.calls_max(), backoff.obstacle()), (2, None));
    }

    #[test]
    fn only_a_second_slow_group_in_a_row_bars_the_script_for_a_while() {
        let mut backoff = GroupBackoff::default();
        backoff.note_slow_group();
        backoff.note_success();
        backoff.note_slow_group();
        assert_eq!((backoff.calls_max(), backoff.obstacle()), (CALLS_MAX, None));
        backoff.note_slow_group();
        for _ in 0..CALLS_BARRED {
            assert_eq!(backoff.obstacle(), Some(Ungrouped::Slow));
            backoff.note_end();
        }
        assert_eq!((backoff.calls_max(), backoff.obstacle()), (CALLS_MAX, None));
    }
}
