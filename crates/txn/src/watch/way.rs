//! Chooses how an EXEC after WATCH runs.

use weft_settings::ways::Optimization;

use crate::protocol::NAMED_MAX;

/// A way to run an EXEC after WATCH.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WatchWay {
    /// The commands run as one script on the watching connection.
    OnePhase,
    /// All participants prepare in parallel, each on its watching connection.
    TwoPhase,
    /// The transaction holds all keys, then checks the watches, and then prepares. That always works, but takes another round trip.
    LockFirst,
}

/// What the choice depends on.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Situation {
    pub(super) participants: usize,
    /// A script can run the commands, and a watching connection can carry it.
    pub(super) fits_script: bool,
    /// A connection watches several slots of its node.
    pub(super) shares_connection: bool,
    /// Some of the shards may not answer.
    pub(super) has_suspect_shard: bool,
    /// A watched key, or a field of it, may expire before all participants have prepared.
    pub(super) may_expire: bool,
    /// An attempt in the way `TwoPhase` was aborted, and the keys are watched again.
    pub(super) was_aborted: bool,
}

impl Situation {
    /// The first row that matches decides.
    pub(super) fn way(self) -> WatchWay {
        match self {
            Self { participants: 1, fits_script: true, .. } => WatchWay::OnePhase,
            // Each prepare consumes its watch, so only a hold can wait for a lock.
            Self { was_aborted: true, .. } => WatchWay::LockFirst,
            // The prepare of one slot would consume the watches of the others.
            Self { shares_connection: true, .. } => WatchWay::LockFirst,
            // Suspect shards prepare first, and anchors last. After a refusal, the watches of the later participants would be left over.
            Self { has_suspect_shard: true, .. } => WatchWay::LockFirst,
            Self { participants, .. } if participants > NAMED_MAX => WatchWay::LockFirst,
            // A watch covers its keys until its own prepare, but they must outlive all the others.
            Self { participants: 2.., may_expire: true, .. } => WatchWay::LockFirst,
            _ if Optimization::WatchAtOnce.is_allowed() => WatchWay::TwoPhase,
            _ => WatchWay::LockFirst,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exec_after_watch_holds_its_keys_unless_each_watch_guards_one_prepare() {
        let at = |participants| Situation { participants, fits_script: true, ..Situation::default() };
        let cases = [
            (at(1), WatchWay::OnePhase),
            (Situation { fits_script: false, may_expire: true, ..at(1) }, WatchWay::TwoPhase),
            (at(2), WatchWay::TwoPhase),
            (at(NAMED_MAX), WatchWay::TwoPhase),
            (at(NAMED_MAX + 1), WatchWay::LockFirst),
            (Situation { shares_connection: true, ..at(2) }, WatchWay::LockFirst),
            (Situation { has_suspect_shard: true, ..at(2) }, WatchWay::LockFirst),
            (Situation { may_expire: true, ..at(2) }, WatchWay::LockFirst),
            (Situation { was_aborted: true, ..at(2) }, WatchWay::LockFirst),
        ];
        for (situation, way) in cases {
            assert_eq!(situation.way(), way, "{situation:?}");
        }
    }
}
