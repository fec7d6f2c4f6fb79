//! Chooses the ways of a transaction. Each way has the same effect as the plain one, or none; then the plain one follows.
//!
//! | a participant prepares | if |
//! |---|---|
//! | [`Watched`](Prepare::Watched) | its client watches keys there |
//! | [`HeldWatched`](Prepare::HeldWatched) | the same, and the transaction holds the keys |
//! | [`Bundled`](Prepare::Bundled) | it fits a bundle |
//! | [`Held`](Prepare::Held) | the transaction holds the keys |
//! | [`Plain`](Prepare::Plain) | its commands are a few SETs, the keys are probably free, and there is no deadline |
//! | [`Script`](Prepare::Script) | otherwise |
//!
//! | it commits | if |
//! |---|---|
//! | [`Native`](Commit::Native) | no script can run its commands |
//! | [`Bundled`](Commit::Bundled) | it fits a bundle |
//! | [`Plain`](Commit::Plain) | it has prepared that way |
//! | [`Script`](Commit::Script) | otherwise |
//!
//! | an EXEC after WATCH begins | if |
//! |---|---|
//! | [`AtOne`](AfterWatch::AtOne) | one participant has everything, and a script can run the commands |
//! | [`AtOnce`](AfterWatch::AtOnce) | each connection watches one participant, and no anchors are needed |
//! | [`Holding`](AfterWatch::Holding) | otherwise, and after `AtOnce` has met a lock |
//!
//! The first row that applies is used. Load enters only through [`Policy`](super::policy::Policy), as one of the facts.

/// What a transaction has at a participant before prepare.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Footing {
    /// Nothing, and the keys are probably free.
    Free,
    /// Nothing, and another transaction may well have the keys.
    Contended,
    /// Its client's watch.
    Watched,
    /// The locks.
    Held,
    /// The locks and its client's watch.
    HeldWatched,
}

/// Which ways the commands of a participant allow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Facts {
    /// One MSET at a static shard does all that they do.
    pub(super) fits_plain: bool,
    /// They are small, at one of many slots.
    pub(super) fits_bundle: bool,
    /// No script can run them.
    pub(super) is_native: bool,
}

/// A way to prepare.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Prepare {
    /// The script takes the locks and stores the commands.
    Script,
    /// One MSETNX does that.
    Plain,
    /// One script does that for many slots.
    Bundled,
    /// The script runs inside `MULTI … EXEC` on the watching connection. A refusal leaves shared locks in place of the watch.
    Watched,
    /// The script checks that the transaction still has the locks.
    Held,
    /// The same inside `MULTI … EXEC` on the watching connection.
    HeldWatched,
}

/// A way to commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Commit {
    /// The script runs the stored commands.
    Script,
    /// A MULTI runs them on the connection that has watched the record since prepare.
    Plain,
    /// One script runs them for many slots.
    Bundled,
    /// A MULTI runs them as they are, on a connection of its own.
    Native,
}

/// The ways of one participant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Plan {
    pub(super) prepare: Prepare,
    pub(super) commit: Commit,
    /// Whether abort joins a bundle. After [`Prepare::Watched`] it first has to renew the watch.
    pub(super) bundles_abort: bool,
}

impl Plan {
    /// The cheapest ways that `facts` allow.
    pub(super) fn choose(footing: Footing, facts: Facts) -> Self {
        let prepare = match footing {
            Footing::Watched => Prepare::Watched,
            Footing::HeldWatched => Prepare::HeldWatched,
            _ if facts.fits_bundle => Prepare::Bundled,
            Footing::Held => Prepare::Held,
            Footing::Free if facts.fits_plain => Prepare::Plain,
            Footing::Free | Footing::Contended => Prepare::Script,
        };
        let commit = match prepare {
            _ if facts.is_native => Commit::Native,
            _ if facts.fits_bundle => Commit::Bundled,
            Prepare::Plain => Commit::Plain,
            _ => Commit::Script,
        };
        Self { prepare, commit, bundles_abort: facts.fits_bundle && prepare != Prepare::Watched }
    }
}

/// A way to begin an EXEC after WATCH.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AfterWatch {
    /// One step on the watching connection.
    AtOne,
    /// All participants prepare at once, each under its watch.
    AtOnce,
    /// The transaction takes all locks first, and then asks the watches.
    Holding,
}

/// The connections that watch a client's keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Watchers {
    /// There is none: WATCH has failed.
    None,
    /// Each watches one participant.
    Apart,
    /// One watches several slots of its node.
    Mixed,
}

impl AfterWatch {
    /// The way for so many `participants`, whose commands may `fit_script`.
    pub(super) fn choose(participants: usize, fit_script: bool, watchers: Watchers) -> Self {
        match (participants, watchers) {
            (1, Watchers::Apart) if fit_script => Self::AtOne,
            // Anchors prepare last, so the watch of an anchor would be left over when another participant refuses.
            (..=NAMED_MAX, Watchers::Apart | Watchers::None) => Self::AtOnce,
            _ => Self::Holding,
        }
    }
}

/// Up to this many participants, every record names all. A larger transaction has anchors.
pub(super) const NAMED_MAX: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_footing_and_kind_of_commands_has_its_ways() {
        use {Commit as C, Prepare as P};
        let any = Facts::default();
        let (sets, slot) = (Facts { fits_plain: true, ..any }, Facts { fits_bundle: true, ..any });
        let native = Facts { is_native: true, ..any };
        let native_slot = Facts { is_native: true, ..slot };
        let cases = [
            (Footing::Free, any, P::Script, C::Script, false),
            (Footing::Free, sets, P::Plain, C::Plain, false),
            (Footing::Free, native, P::Script, C::Native, false),
            (Footing::Free, slot, P::Bundled, C::Bundled, true),
            (Footing::Free, native_slot, P::Bundled, C::Native, true),
            (Footing::Contended, any, P::Script, C::Script, false),
            (Footing::Contended, sets, P::Script, C::Script, false),
            (Footing::Contended, slot, P::Bundled, C::Bundled, true),
            (Footing::Watched, any, P::Watched, C::Script, false),
            (Footing::Watched, sets, P::Watched, C::Script, false),
            (Footing::Watched, native, P::Watched, C::Native, false),
            (Footing::Watched, slot, P::Watched, C::Bundled, false),
            (Footing::Held, any, P::Held, C::Script, false),
            (Footing::Held, sets, P::Held, C::Script, false),
            (Footing::Held, native, P::Held, C::Native, false),
            (Footing::Held, slot, P::Bundled, C::Bundled, true),
            (Footing::HeldWatched, sets, P::HeldWatched, C::Script, false),
            (Footing::HeldWatched, slot, P::HeldWatched, C::Bundled, true),
        ];
        for (footing, facts, prepare, commit, bundles_abort) in cases {
            assert_eq!(Plan::choose(footing, facts), Plan { prepare, commit, bundles_abort }, "{footing:?} {facts:?}");
        }
    }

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
