//! Watched keys that expire while EXEC runs (protocol §6).
//!
//! A watch vouches for a key at prepare, and the commands run at commit. No lock stops an expiry in between. A client that has read a
//! counter would then make it again, without its time to live.
//!
//! WATCH learns when its first key expires. That stays true, since a new time to live breaks the watch. If it is soon, EXEC copies the keys
//! that its commands use, and puts a *revival* before them: a RESTORE without REPLACE. It fails while the key lives. Otherwise the key is
//! back for the commands, and expires again at once unless they give it more time.
//!
//! That copy is made before the key is locked, so only the watch tells that it is still right. But no watch notices what consumers do to a
//! stream, and a stale copy would undo their XACKs. So a stream gets the condition XX instead, and prepare copies it under its lock.
//!
//! Nor does a lock stop an expiry while it stands in for a watch. The renewed watch would take the key for one that was absent all along. So
//! weft then asks whether the keys that had a time to live still exist.
//!
//! A revival is a staged command like any other, so a resolver of any version runs it, however late. PERSIST at prepare would instead
//! break other clients' watches, and need an abort that undoes it. For the key of a condition, prepare stages the revival itself
//! (`protocol/lua/lib/expiry.lua`).
//!
//! | The key | Is copied if it expires within |
//! |---|---|
//! | up to 64 KiB | `lock_wait_timeout_ms` and `patience_ms` together, 15 s |
//! | larger | `lease_ms`, 2 s |
//! | above `compute_bytes_max`, or DUMP or RESTORE is forbidden | never; in its last 50 ms, EXEC answers nil |
//!
//! Subscribers see a revival as `expired` and `restore`. EXEC answers nil if the copy exceeds `proto-max-bulk-len`, or if it only reads
//! from a cache and the key expires meanwhile.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{join_all, try_join_all};
use tokio::time::{Instant, sleep};
use weft_redis::command::{self, Access, KeyRef, Keys, Test};
use weft_redis::dump::{self, Format};
use weft_redis::resp::{Proto, Request, Value, head_len, is_error, write_head};
use weft_routing::route::{Place, Routed};

use super::{Watch, Watches};
use crate::outcome::{ExecError, Executed};
use crate::protocol::{Condition, Script, part};
use crate::shards::target::Redirect;
use crate::watch::connection::{self, Watching};

/// The request for the time that `key` has left. It must follow the request that watches the key, on the same connection.
pub(super) fn question(key: &[u8]) -> Bytes {
    const NAME: &[u8] = b"*2\r\n$4\r\nPTTL\r\n";
    // With the exact size, `Bytes` needs no second allocation.
    let mut out = Vec::with_capacity(NAME.len() + head_len(key.len()) + key.len() + 2);
    out.extend_from_slice(NAME);
    write_head(&mut out, b'$', key.len());
    out.extend_from_slice(key);
    out.extend_from_slice(b"\r\n");
    out.into()
}

/// The request for the encoding of `key`, which follows like a [`question`].
pub(super) fn encoding(key: &[u8]) -> Bytes {
    Request::new(&[&b"OBJECT"[..], b"ENCODING", key]).into_bytes()
}

/// Whether a key may have fields that expire, by the `reply` to [`encoding`]. No command tells when its first field does.
pub(super) fn may_lose_fields(reply: &Bytes) -> bool {
    is_error(reply) || reply.ends_with(b"\nhashtable\r\n") || reply.ends_with(b"\nlistpackex\r\n")
}

/// [`time_left`] for a whole `reply`. Most keys do not expire.
pub(super) fn time_left_in(reply: &Bytes) -> Option<Duration> {
    if reply.starts_with(b":-") { None } else { time_left(Value::parse(reply).ok().and_then(|answer| answer.integer())) }
}

/// The time left by the `answer` to a [`question`]; `None` if the key does not expire. Without an answer, it may do so at any moment.
pub(super) fn time_left(answer: Option<i64>) -> Option<Duration> {
    u64::try_from(answer.unwrap_or(0)).ok().map(Duration::from_millis)
}

/// Those of `keys` that have a time to live, by the `replies` to a [`question`] for each.
pub(super) fn expiring(keys: &connection::Keys, replies: &[Bytes]) -> Vec<(Place, Bytes)> {
    let all = keys.iter().flat_map(|(place, names)| names.iter().map(move |name| (place, name))).zip(replies);
    all.filter(|(_, left)| matches!(left[..], [b':', b'0'..=b'9', ..])).map(|((place, name), _)| (*place, name.clone())).collect()
}

impl Watching {
    /// Whether one of the `expiring` keys is gone here. If the connection fails instead, so does its watch.
    pub(crate) async fn has_expired(&mut self, expiring: &[(Place, Bytes)]) -> bool {
        let keys = expiring.iter().filter(|(place, _)| self.is_at(*place));
        let questions = Vec::from_iter(keys.map(|(_, key)| Request::new(&[&b"EXISTS"[..], key])));
        !questions.is_empty() && self.leased.call(&questions).await.is_ok_and(|replies| replies.iter().any(|found| found == ":0\r\n"))
    }
}

impl Watch {
    /// Whether a key has expired before the watch was renewed.
    pub(crate) async fn has_expired(&mut self) -> bool {
        join_all(self.connections.iter_mut().map(|watching| watching.has_expired(&self.expiring))).await.contains(&true)
    }

    /// The time for which all of its keys live at least; `None` if none expires.
    #[inline]
    pub(crate) fn time_left(&self) -> Option<Duration> {
        self.expires.map(|expires| expires.saturating_duration_since(Instant::now()))
    }

    /// Notes that a key had so much time `left` at some moment after `asked`.
    #[inline]
    pub(super) fn note_expiry(&mut self, asked: Instant, left: Option<Duration>) {
        self.expires = self.expires.into_iter().chain(left.and_then(|left| asked.checked_add(left))).min();
    }
}

impl Watches {
    /// Whether a key of `watch` may expire before its client has stopped waiting for EXEC.
    #[inline]
    pub(crate) fn expires_soon(&self, watch: &Watch) -> bool {
        watch.time_left().is_some_and(|left| left < self.shards.config.latest_commit())
    }

    /// The revivals that `commands` need for the keys of `watch`. `None`: a slot moves, and the watch is lost.
    pub(crate) async fn revivals(&self, commands: &[Routed], watch: &Watch) -> Result<Option<Vec<Routed>>, ExecError> {
        let is_relied_on = part::relied_on(commands.iter());
        self.revivals_of(watch.keys().map(|(place, key)| (*place, key)).filter(|(place, key)| is_relied_on(*place, key))).await
    }

    /// The revivals of those `keys` that expire soon. `None`: a slot moves.
    pub async fn revivals_of(&self, keys: impl Iterator<Item = (Place, &[u8])>) -> Result<Option<Vec<Routed>>, ExecError> {
        let mut used: BTreeMap<Place, BTreeSet<&[u8]>> = BTreeMap::new();
        for (place, key) in keys {
            used.entry(place).or_default().insert(key);
        }
        let found = try_join_all(used.into_iter().map(|(place, keys)| self.revivals_at(place, Vec::from_iter(keys)))).await?;
        Ok(found.into_iter().collect::<Option<Vec<_>>>().map(|found| found.into_iter().flatten().collect()))
    }

    async fn revivals_at(&self, place: Place, keys: Vec<&[u8]>) -> Result<Option<Vec<Routed>>, ExecError> {
        let participant = part::participant(&self.shards.upstreams.map(), place).ok_or(ExecError::Unreachable)?;
        let target = self.shards.target(&participant, None).ok_or(ExecError::Unreachable)?;
        let limits = self.shards.revival_limits();
        let terms = [limits.soon_ms, limits.very_soon_ms, limits.bytes_max];
        let request = Script::Expiring.call(&keys, &terms.map(|term| term.to_string()));
        let reply = target.eval(Proto::Resp2, Script::Expiring, &request).await.map_err(|_| ExecError::Unreachable)?;
        if Redirect::parse(&reply).is_some() {
            return Ok(None);
        }
        let Ok(Value::Array(answers)) = Value::parse(&reply) else { return Err(ExecError::Refused(reply)) };
        // Without a copy, EXEC lets the key expire first, and answers nil.
        let near = answers.iter().filter_map(|answer| time_left(Some(answer.integer()?))).filter(|left| *left < WAITED_OUT);
        if let Some(left) = near.min() {
            sleep(left + TICK).await;
        }
        Ok(Some(keys.into_iter().zip(&answers).filter_map(|(key, answer)| Some(revival(place, key, answer.text()?))).collect()))
    }
}

/// Whether each write to the key of `revival` breaks a watch. That is not so for a stream, and not known for the value of a module.
pub(crate) fn is_guarded_by_watch(revival: &Routed) -> bool {
    dump::format(revival.request.arg(3)).is_some_and(Format::is_plain)
}

/// In place of a `revival`, the condition with this `number` that its key exists. If that is unmet, the watched key has expired.
pub(crate) fn life_condition(revival: &Routed, number: u32) -> Condition {
    Condition { place: revival.place, key: Bytes::copy_from_slice(revival.request.arg(1)), test: Test::Present, number, revival: None }
}

/// In place of a `revival`, asks behind the commands whether its key has outlived them. That serves only transactions that read.
pub(crate) fn life_check(revival: &Routed) -> Routed {
    let request = Request::new(&[b"EXISTS", revival.request.arg(1)]);
    let keys = Keys::from_iter([KeyRef { index: 1, access: Access::Read }]);
    Routed::new(command::lookup(&request).unwrap_or(revival.spec), request, revival.place, keys)
}

/// `executed` without the replies to its last commands, so many [`life_check`]s. If a key has expired, the watch counts as broken.
pub(crate) fn if_alive(executed: Executed, checks: usize) -> Executed {
    let Executed::Replies(mut replies) = executed else { return executed };
    let has_expired = replies.drain(replies.len().saturating_sub(checks)..).any(|found| found == ":0\r\n");
    if has_expired { Executed::WatchBroken } else { Executed::Replies(replies) }
}

fn revival(place: Place, key: &[u8], copy: &Bytes) -> Routed {
    let request = Request::new(&[b"RESTORE", key, REVIVED_MS.to_string().as_bytes(), copy]);
    Routed::new(&command::RESTORE_THOUGH_FULL, request, place, Keys::inline([KeyRef { index: 1, access: Access::Write }]))
}

/// `executed` without the replies to its first commands, so many `revivals`. It returns when the keys that came back have expired again.
pub async fn without_revivals(mut executed: Executed, revivals: usize) -> Executed {
    if let Executed::Replies(replies) = &mut executed
        && replies.drain(..revivals.min(replies.len())).any(|reply| reply == "+OK\r\n")
    {
        sleep(Duration::from_millis(REVIVED_MS) + TICK).await;
    }
    executed
}

/// A server's clock stands still inside a script or an EXEC. Redis 7.0 reads it anew for each script of an EXEC, and twice inside RESTORE.
/// So one millisecond is too little.
const REVIVED_MS: u64 = 2;

/// A server takes a key for expired only after its last millisecond.
const TICK: Duration = Duration::from_millis(2);

/// Many times what a commit takes, and too short for a client to give up.
const WAITED_OUT: Duration = Duration::from_millis(50);
