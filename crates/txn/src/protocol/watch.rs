//! WATCH on one connection, and the script call that consumes it (protocol §6). The engine and the isolation model drive both.
//!
//! The locks are checked first. A transaction that takes a lock after that check has begun after this WATCH, and what it writes is a change.
//! If the connection already watches other keys, their watch must survive whatever the check finds. Then WATCH waits for its answer.

use bytes::Bytes;
use smallvec::SmallVec;
use weft_redis::resp::{EXEC, Frame, MULTI, Pieces, Request, ServerError, elements, is_error};
use weft_routing::route::Place;
use weft_settings::affinity::Affinity;

use super::denial::is_denial;
use super::lock::{named, write_exists};
use super::protect::{self, After};
use super::{Participant, Terms, TxnId};

/// The result of a watch. Of the results at several shards, the greatest counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Fate {
    /// No watched key was written.
    #[default]
    Unchanged,
    /// The watch is gone, so the keys may have changed.
    Lost,
    /// A watched key was written, or has expired.
    Changed,
}

impl Fate {
    /// Reads the replies to `MULTI, EXEC` on the watching connection.
    pub fn asked(replies: &[Bytes]) -> Self {
        match replies.last().map(|executed| &executed[..]) {
            Some(b"*0\r\n") => Self::Unchanged,
            Some(b"*-1\r\n" | b"_\r\n") => Self::Changed,
            _ => Self::Lost,
        }
    }

    /// The fate of a watch that was asked under locks. An unchanged key may change at any time unless the transaction `has_all` of them.
    pub fn under_locks(self, has_all: bool) -> Self {
        if has_all { self } else { self.max(Self::Lost) }
    }
}

/// What has become of a script call that may run only if no watched key has changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Conditional {
    /// No watched key had changed, and this is the call's reply.
    Ran(Bytes),
    /// No watched key had changed, and the call has refused with this reply. Shared locks [`protect`] the keys now. These owners of
    /// exclusive locks may have written them unseen.
    Protected(Bytes, Vec<TxnId>),
    /// A watched key has changed.
    Changed,
    /// The call did not run, and the watch is lost with its connection or its slot.
    Lost,
    /// The server refused the call with this error.
    Refused(Bytes),
    /// The call may have run.
    Unknown,
    /// The server refused MULTI alone. So the call may have run although a watched key has changed.
    Unwatched,
}

/// What keeps a watch through an EXEC whose call may meet a lock.
///
/// Shared locks keep new writers out. A transaction that has locked a watched key before may write it or not, and only a watch can tell.
/// So WATCH follows EXEC in the same write, and then a count of the exclusive locks. If none has gone, the new watch has missed nothing.
pub struct Safeguard {
    protect: Pieces,
    behind: SmallVec<Bytes, 4>,
}

impl Safeguard {
    /// For the watched `keys`, all `at` one participant, `after` a step of the transaction with these `terms`.
    pub fn new(terms: &Terms, at: &Participant, after: After, affinity: &Affinity, keys: &[(Place, Vec<Bytes>)]) -> Self {
        let protect = protect::request(terms, at, after, &protect::names(affinity, keys.iter().flat_map(|(_, names)| names)));
        let mut behind = WatchStep::Watch.requests(affinity, keys);
        behind.extend(WatchStep::Look.requests(affinity, keys));
        Self { protect, behind }
    }
}

/// Whether the `replies` behind EXEC show that the keys were watched again while all `owners` still had their locks.
fn is_seamless(replies: &[Bytes], owners: &[TxnId]) -> bool {
    let (watches, counts) = replies.split_at(replies.len() / 2);
    let count = |reply: &Bytes| str::from_utf8(reply.strip_prefix(b":")?).ok()?.trim_end().parse::<u32>().ok().map(u64::from);
    watches.iter().all(|reply| reply == "+OK\r\n") && counts.iter().map(count).sum::<Option<u64>>() == Some(owners.len() as u64)
}

impl Conditional {
    /// What to send on the watching connection. Unless the transaction holds the keys, the `call` needs a `safeguard`.
    pub fn requests<'a>(call: &'a dyn Frame, safeguard: Option<&'a Safeguard>) -> SmallVec<&'a dyn Frame, 6> {
        let mut requests = SmallVec::from_iter([&MULTI as &dyn Frame, call]);
        requests.extend(safeguard.map(|safeguard| &safeguard.protect as &dyn Frame));
        requests.push(&EXEC as &dyn Frame);
        requests.extend(safeguard.iter().flat_map(|safeguard| &safeguard.behind).map(|request| request as &dyn Frame));
        requests
    }

    /// Reads the replies to [`requests`](Self::requests).
    pub fn read(replies: &[Bytes]) -> Self {
        // Without a safeguard, there is neither protect nor anything behind EXEC.
        let (replies, behind) = replies.split_at(replies.len().min(4));
        let [multi, queued, .., executed] = replies else { return Self::Unknown };
        // The scripts ask for the right to MULTI themselves. Then the call has changed nothing, but protect has run behind it.
        if is_denial(multi) && (is_denial(queued) || ServerError::NoScript.matches(queued)) {
            return if behind.is_empty() { Self::Refused(multi.clone()) } else { Self::Protected(multi.clone(), Vec::new()) };
        }
        if ran_without_multi(multi, queued) {
            return Self::Unwatched;
        }
        match replies[1..].iter().find(|reply| is_error(reply)) {
            Some(error) if ServerError::of(error).is_some_and(ServerError::is_redirect) => Self::Lost,
            Some(error) => Self::Refused(error.clone()),
            None => match elements(executed) {
                Ok(None) => Self::Changed,
                Ok(Some(mut inner)) if inner.len() + 2 == replies.len() => match inner.get(1).and_then(protect::answer) {
                    Some(owners) if is_seamless(behind, &owners) => Self::Protected(inner.swap_remove(0), Vec::new()),
                    Some(owners) => Self::Protected(inner.swap_remove(0), owners),
                    None => Self::Ran(inner.swap_remove(0)),
                },
                _ => Self::Unknown,
            },
        }
    }
}

/// Whether a command with the reply `queued` may have run by itself, because the MULTI before it was refused. A server that refuses every
/// command gives both the same error.
pub(crate) fn ran_without_multi(multi: &Bytes, queued: &Bytes) -> bool {
    is_error(multi) && multi != queued
}

/// The next round trip, or the result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum WatchStep {
    /// Checks the locks of the keys, and watches them.
    LookAndWatch,
    /// Only checks the locks.
    Look,
    /// Only watches the keys.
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
    pub fn first(watches_others: bool) -> Self {
        if watches_others { Self::Look } else { Self::LookAndWatch }
    }

    /// Whether this step sends WATCH.
    pub(crate) fn watches(self) -> bool {
        matches!(self, Self::LookAndWatch | Self::Watch)
    }

    /// What this step sends for `keys`, which are grouped by participant.
    pub fn requests(self, affinity: &Affinity, keys: &[(Place, Vec<Bytes>)]) -> SmallVec<Bytes, 4> {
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
    pub fn next(self, replies: &[Bytes]) -> Self {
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

#[cfg(test)]
mod tests {
    use super::Conditional::{self, *};
    use super::*;

    #[test]
    fn a_call_counts_as_refused_only_if_it_cannot_have_run() {
        let (ok, queued, aborted, alone) = ("+OK\r\n", "+QUEUED\r\n", "-EXECABORT\r\n", "-ERR EXEC without MULTI\r\n");
        for (replies, expected) in [
            ([ok, queued, "*1\r\n-NOSCRIPT\r\n"], Ran("-NOSCRIPT\r\n".into())),
            ([ok, queued, "*-1\r\n"], Changed),
            ([ok, queued, "_\r\n"], Changed),
            ([ok, "-MOVED 1 a:1\r\n", aborted], Lost),
            ([ok, queued, "-ASK 1 a:1\r\n"], Lost),
            ([ok, "-OOM\r\n", aborted], Refused("-OOM\r\n".into())),
            ([ok, queued, aborted], Refused(aborted.into())),
            (["-BUSY\r\n", "-BUSY\r\n", aborted], Refused("-BUSY\r\n".into())),
            (["-NOPERM\r\n", ":1\r\n", alone], Unwatched),
            (["-NOPERM\r\n", "-ERR half way\r\n", alone], Unwatched),
            ([ok, queued, "*0\r\n"], Unknown),
            ([ok, queued, ok], Unknown),
        ] {
            assert_eq!(Conditional::read(&replies.map(Bytes::from)), expected, "{replies:?}");
        }
    }

    #[test]
    fn an_owner_may_have_written_unseen_unless_its_lock_has_outlasted_the_new_watch() {
        let (ok, queued, executed) = ("+OK\r\n", "+QUEUED\r\n", "*2\r\n-WEFTLOCKED\r\n*2\r\n$-1\r\n$9\r\n1-1-1-1 5\r\n");
        for (watched, counted, owners) in [(ok, ":1\r\n", 0), (ok, ":0\r\n", 1), (ok, "-ASK 1 a:1\r\n", 1), ("-BUSY\r\n", ":1\r\n", 1)] {
            let read = Conditional::read(&[ok, queued, queued, executed, watched, counted].map(Bytes::from));
            assert!(matches!(&read, Protected(_, unseen) if unseen.len() == owners), "{watched:?} {counted:?}: {read:?}");
        }
    }
}
