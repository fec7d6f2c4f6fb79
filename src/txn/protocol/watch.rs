//! WATCH on one connection (protocol §6). The engine and the isolation model drive it.
//!
//! The locks are checked first. A transaction that takes a lock after that check has begun after this WATCH, and what it writes is a change.
//! If the connection already watches other keys, their watch must survive whatever the check finds. Then WATCH waits for its answer.

use bytes::Bytes;
use smallvec::SmallVec;

use super::lock::{named, write_exists};
use crate::affinity::Affinity;
use crate::resp::Request;
use crate::route::Place;

/// The result of a watch. Of the results at several shards, the greatest counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(in crate::txn) enum Fate {
    #[default]
    Unchanged,
    /// The watch is gone, so the keys may have changed.
    Lost,
    /// A watched key was written, or has expired.
    Changed,
}

impl Fate {
    /// Reads the replies to `MULTI, EXEC` on the watching connection.
    pub(in crate::txn) fn asked(replies: &[Bytes]) -> Self {
        match replies.last().map(|executed| &executed[..]) {
            Some(b"*0\r\n") => Self::Unchanged,
            Some(b"*-1\r\n" | b"_\r\n") => Self::Changed,
            _ => Self::Lost,
        }
    }

    /// The fate of a watch that was asked under locks. An unchanged key may change at any time unless the transaction `has_all` of them.
    pub(in crate::txn) fn under_locks(self, has_all: bool) -> Self {
        if has_all { self } else { self.max(Self::Lost) }
    }
}

/// The next round trip, or the result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(in crate::txn) enum WatchStep {
    LookAndWatch,
    Look,
    Watch,
    /// Takes the watch back, because the keys of this number have a lock.
    Unwatch(usize),
    /// All keys are watched.
    Watched,
    /// None is, because the keys of this number have a lock.
    Locked(usize),
}

impl WatchStep {
    /// The first step on a connection.
    pub(in crate::txn) fn first(watches_others: bool) -> Self {
        if watches_others { Self::Look } else { Self::LookAndWatch }
    }

    /// What this step sends for `keys`, which are grouped by participant.
    pub(in crate::txn) fn requests(self, affinity: &Affinity, keys: &[(Place, Vec<Bytes>)]) -> SmallVec<[Bytes; 2]> {
        let looks = keys.iter().map(|(place, names)| {
            let mut look = Vec::with_capacity(LOOK_BYTES);
            write_exists(&mut look, place.slot, affinity, names.iter().map(|name| &name[..]));
            Bytes::from(look)
        });
        let watches = keys.iter().map(|(_, names)| named(b"WATCH", names.iter()).into_bytes());
        match self {
            Self::LookAndWatch => looks.chain(watches).collect(),
            Self::Look => looks.collect(),
            Self::Watch => watches.collect(),
            Self::Unwatch(_) => [Request::new(&["UNWATCH"]).into_bytes()].into_iter().collect(),
            Self::Watched | Self::Locked(_) => SmallVec::new(),
        }
    }

    /// What follows from the `replies` to this step, none of which is an error.
    pub(in crate::txn) fn next(self, replies: &[Bytes]) -> Self {
        match (self, replies.iter().position(|reply| reply.starts_with(b":") && reply != ":0\r\n")) {
            (Self::LookAndWatch, Some(at)) => Self::Unwatch(at),
            (Self::Look, None) => Self::Watch,
            (Self::Look, Some(at)) | (Self::Unwatch(at) | Self::Locked(at), _) => Self::Locked(at),
            (Self::LookAndWatch | Self::Watch | Self::Watched, _) => Self::Watched,
        }
    }
}

/// Room for the check of a few locks.
const LOOK_BYTES: usize = 128;
