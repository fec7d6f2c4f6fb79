//! Chooses how an EXEC after WATCH begins. The first row that applies is used.
//!
//! | an EXEC after WATCH begins | if |
//! |---|---|
//! | [`AtOne`](AfterWatch::AtOne) | one participant has everything, and a script can run the commands |
//! | [`AtOnce`](AfterWatch::AtOnce) | each connection watches one participant, and no anchors are needed |
//! | [`Holding`](AfterWatch::Holding) | otherwise, and after `AtOnce` has met a lock |

use weft_settings::ways::Optimization;

use crate::protocol::NAMED_MAX;

/// A way to begin an EXEC after WATCH.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AfterWatch {
    /// One step on the watching connection.
    AtOne,
    /// All participants prepare at once, each under its watch.
    AtOnce,
    /// The transaction takes all locks first, and then asks the watches.
    Holding,
}

/// The connections that watch a client's keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Watchers {
    /// There is none: WATCH has failed.
    None,
    /// Each watches one participant.
    Apart,
    /// One watches several slots of its node.
    Mixed,
}

impl AfterWatch {
    /// The way for so many `participants`, whose commands may `fit_script`.
    pub(crate) fn choose(participants: usize, fit_script: bool, watchers: Watchers) -> Self {
        match (participants, watchers) {
            (1, Watchers::Apart) if fit_script => Self::AtOne,
            // Anchors prepare last, so the watch of an anchor would be left over when another participant refuses.
            (..=NAMED_MAX, Watchers::Apart | Watchers::None) if Optimization::WatchAtOnce.is_allowed() => Self::AtOnce,
            _ => Self::Holding,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exec_after_watch_holds_its_keys_unless_each_watch_guards_one_prepare() {
        let cases = [
            (1, true, Watchers::Apart, AfterWatch::AtOne),
            (1, false, Watchers::Apart, AfterWatch::AtOnce),
            (1, true, Watchers::None, AfterWatch::AtOnce),
            (2, true, Watchers::Apart, AfterWatch::AtOnce),
            (NAMED_MAX, true, Watchers::Apart, AfterWatch::AtOnce),
            (NAMED_MAX + 1, true, Watchers::Apart, AfterWatch::Holding),
            (2, true, Watchers::Mixed, AfterWatch::Holding),
        ];
        for (participants, fit_script, watchers, way) in cases {
            assert_eq!(AfterWatch::choose(participants, fit_script, watchers), way, "{participants} {fit_script} {watchers:?}");
        }
    }
}
