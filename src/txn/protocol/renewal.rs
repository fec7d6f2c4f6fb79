//! Watches keys again after an EXEC has consumed the watch (protocol §6).

use bytes::Bytes;

use super::lock::named;
use super::{Participant, TxnId, gate, internal_keys};
use crate::resp::{Request, Value};

/// The requests that watch `keys` again at `at`, and then check that `tid` is still prepared there: so its locks have protected the keys
/// until now.
pub(in crate::txn) fn prepared<'a>(tid: TxnId, at: &Participant, keys: impl Iterator<Item = &'a Bytes>) -> [Request; 2] {
    [named(b"WATCH", keys), Request::new(&[&b"GETRANGE"[..], &internal_keys::record(at, tid), b"0", b"1"])]
}

/// The replies to [`prepared`] if the keys are watched again.
pub(in crate::txn) const RENEWED: [&str; 2] = ["+OK\r\n", "$2\r\n2p\r\n"];

/// The requests that watch the keys `watched` again at `at`, and then read whether `tid` is in the gate, its shared locks on the keys, and
/// their exclusive locks.
pub(in crate::txn) fn shared(tid: TxnId, at: &Participant, watched: &[Bytes]) -> Vec<Request> {
    let name = tid.to_string();
    let shares = watched.iter().map(|key| Request::new(&[&b"HEXISTS"[..], &internal_keys::shared_lock(at, key), name.as_bytes()]));
    let locks = watched.iter().map(|key| Request::new(&[&b"GET"[..], &internal_keys::exclusive_lock(at, key)]));
    [named(b"WATCH", watched.iter()), gate::names(at, tid)].into_iter().chain(shares).chain(locks).collect()
}

/// Those of `owners` that have released their exclusive locks, by the replies to [`shared`]. The others have written nothing yet, and the
/// watch notices if they do. `None`: the shared locks have not protected all keys until now.
pub(in crate::txn) fn released(replies: &[Bytes], owners: Vec<TxnId>) -> Option<Vec<TxnId>> {
    let [watched, in_gate, locks @ ..] = replies else { return None };
    let (shares, locks) = locks.split_at(locks.len() / 2);
    if watched != "+OK\r\n" || in_gate != ":1\r\n" || shares.iter().any(|shared| shared != ":1\r\n") {
        return None;
    }
    let holders: Vec<Bytes> = locks.iter().filter_map(|lock| Value::parse(lock).ok()?.text().cloned()).collect();
    let has_lock = |owner: &TxnId| {
        let name = owner.to_string();
        holders.iter().any(|lock| lock.split(|byte| *byte == b' ').next() == Some(name.as_bytes()))
    };
    Some(owners.into_iter().filter(|owner| !has_lock(owner)).collect())
}
