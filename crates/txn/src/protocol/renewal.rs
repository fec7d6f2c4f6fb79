//! Watches keys again after an EXEC has consumed the watch and its transaction has failed (protocol §6). The engine and the isolation model
//! drive this machine.
//!
//! Locks protect the keys until the connection watches them again. A participant that has prepared keeps its locks until abort. Where the
//! step has not happened, [`protect`] has taken shared locks on the watched keys and their groups, in the same EXEC.
//!
//! One thing can still write a watched key under a shared lock: a transaction that already had an exclusive one. The script's answer names
//! that owner. If the owner still has its lock when the keys are watched again, the watch notices its write. That is nearly always so
//! ([`Safeguard`](super::watch::Safeguard)). If it has ended in between, its record tells whether it was committed, and that counts as a
//! write. The record stays for some seconds after the commit, so its evidence counts only within that time.

use std::time::Duration;

use bytes::Bytes;
use weft_redis::resp::{Pieces, Request};
use weft_settings::affinity::Affinity;

use super::lock::named;
use super::watch::Fate;
use super::{Batch, Script, State, TxnId, fence, hold, internal_keys, lock_set, protect, unlock};

/// The next round trip at one participant, or the result.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Renewal {
    /// The transaction is prepared. Watches the keys, then checks that it still is.
    Prepared,
    /// It has shared locks, beside the exclusive ones of these owners. Watches the keys, then reads all these locks.
    Shared(Vec<TxnId>),
    /// Reads the record of the last of these owners, which have released their locks.
    Inspect(Vec<TxnId>),
    /// Releases the shared locks.
    Release(Fate),
    /// The keys are watched again if they are unchanged.
    Over(Fate),
}

/// What a step sends.
pub enum Call {
    /// Requests for the connection that is to watch the keys.
    Watching(Vec<Request>),
    /// A script call for any connection.
    Script(Script, Pieces),
}

impl Renewal {
    /// What this step sends. `tid` has locks on the keys `watched`, which are among those of `batch`.
    pub fn call(&self, tid: TxnId, batch: &Batch, watched: &[Bytes], affinity: &Affinity) -> Option<Call> {
        let (at, watch) = (&batch.participant, || named(b"WATCH", watched.iter()));
        Some(match self {
            Self::Prepared => Call::Watching(vec![watch(), Request::new(&[&b"GETRANGE"[..], &internal_keys::record(at, tid), b"0", b"1"])]),
            Self::Shared(_) => {
                let (name, locked) = (tid.name(), protect::names(affinity, watched.iter()));
                let shares =
                    locked.iter().map(|key| Request::new(&[&b"HEXISTS"[..], &internal_keys::shared_lock(at, key), name.as_bytes()]));
                let locks = locked.iter().map(|key| Request::new(&[&b"GET"[..], &internal_keys::exclusive_lock(at, key)]));
                Call::Watching([watch(), lock_set::names(at, tid)].into_iter().chain(shares).chain(locks).collect())
            }
            Self::Inspect(owners) => Call::Script(Script::Inspect, fence::inspect(*owners.last()?, at).into()),
            Self::Release(_) => Call::Script(Script::Unlock, unlock::request(tid, at, &batch.keys)),
            Self::Over(_) => return None,
        })
    }

    /// What follows from the `replies` to this step; there are none if the call failed. The shared locks were taken `age` ago.
    pub fn next(self, replies: &[Bytes], age: Duration) -> Self {
        match self {
            Self::Prepared => Self::Over(if replies == ["+OK\r\n", "$2\r\n2p\r\n"] { Fate::Unchanged } else { Fate::Lost }),
            Self::Shared(owners) => released(replies, owners).map_or(Self::Release(Fate::Lost), Self::inspect),
            Self::Inspect(mut owners) => match replies.first().and_then(|reply| fence::answer(reply).ok()).map(|record| record.state) {
                Some(State::Committed(_)) => Self::Release(Fate::Changed),
                Some(_) if age < RECORDS_STAY => {
                    owners.pop();
                    Self::inspect(owners)
                }
                _ => Self::Release(Fate::Lost),
            },
            Self::Release(fate) | Self::Over(fate) => Self::Over(fate),
        }
    }

    fn inspect(owners: Vec<TxnId>) -> Self {
        if owners.is_empty() { Self::Release(Fate::Unchanged) } else { Self::Inspect(owners) }
    }
}

/// Those of `owners` that have released their exclusive locks. The others have written nothing yet, and the watch notices if they do.
/// `None`: the shared locks have not protected all keys until now.
fn released(replies: &[Bytes], mut owners: Vec<TxnId>) -> Option<Vec<TxnId>> {
    let [watched, in_lock_set, locks @ ..] = replies else { return None };
    let (shares, locks) = locks.split_at(locks.len() / 2);
    if watched != "+OK\r\n" || in_lock_set != ":1\r\n" || shares.iter().any(|shared| shared != ":1\r\n") {
        return None;
    }
    owners.retain(|owner| !locks.iter().any(|lock| hold::is_lock_of(*owner, lock)));
    Some(owners)
}

/// How long a missing record proves that there was no commit. Coordinators keep a committed record for five seconds.
const RECORDS_STAY: Duration = Duration::from_secs(4);
