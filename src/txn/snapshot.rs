//! Reads over several participants as one snapshot, without a write on any shard (protocol §8).
//!
//! Leased connections, at least one for each shard, work in parallel: WATCH the keys *and* their locks, then check the locks, then read.
//! When all answers are in, each participant is asked whether a watched key has changed. That takes a check with keys and an empty `MULTI,
//! EXEC`, which answers nil after a change. Without changes, every value existed at the barrier, at the same moment. The order of the three
//! steps matters, and so does watching the locks. Otherwise a transaction could prepare after the check and commit elsewhere before the
//! read, and the snapshot would show a part of it. After two failures the third try reads under locks.
//!
//! A watch does not notice what consumers do to a stream: XREADGROUP, XACK, XCLAIM, XAUTOCLAIM, XGROUP and XSETID. Commands that show this
//! state read under locks at once. So does a DUMP, as soon as its value turns out to be a stream.
//!
//! A server compares each key of a WATCH with all that the connection watches already. So that many keys do not block it for other clients,
//! they are divided among several connections. If they are too many for that, the snapshot reads under locks at once.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::future::join_all;
use tokio::time::Instant;

use super::attempt::{Attempt, Redirect};
use super::coordinator;
use super::engine::{Engine, Executed};
use super::error::ExecError;
use super::one_phase::refused;
use super::protocol::part::{Part, divide};
use super::protocol::{Batch, LockKeys};
use super::state::Order;
use crate::resp::{EXEC, MULTI, Proto, Value};
use crate::route::{Place, Routed};
use crate::topology::ShardId;
use crate::upstream::{Leased, give_way, give_way_after, reply_room};

impl Engine {
    /// Carries out `commands`, none of which writes, at one moment on all their participants.
    ///
    /// # Errors
    /// See [`ExecError`].
    pub async fn snapshot(self: &std::rc::Rc<Self>, commands: Vec<Routed>, proto: Proto) -> Result<Vec<Bytes>, ExecError> {
        let count = commands.len();
        let (is_blind, dumps) = (commands.iter().any(tells_of_consumers), positions(&commands, "dump"));
        let deadline = Instant::now() + self.config.lock_wait_timeout;
        let mut latched = None;
        give_way_after(count).await;
        let parts = divide(commands);
        give_way_after(count).await;
        let fits = by_shard(&parts).into_values().all(|keys| keys <= self.computing_max * KEYS_PER_CONNECTION_MAX);
        let tries_without_locks = if is_blind || !fits { 0 } else { OPTIMISTIC_TRIES };
        let shares = by_connection(&parts, self.computing_max);
        let most = shares.values().map(Vec::len).max().unwrap_or(0);
        let _turn = if fits && most > 1 { Some(self.turn_among_computing(most).await?) } else { None };
        let shares: Vec<Share<'_>> = shares.into_values().flatten().collect();
        let wanted = self.latches.wanted(&parts);
        give_way_after(count).await;
        for tries in 0..tries_without_locks {
            if tries > 0 {
                reply_room::start_over();
            }
            if tries > 0 && latched.is_none() {
                // A transaction was in the way. With the latches, no other one of this process will be.
                latched = Some(self.turn(&wanted, deadline).await?);
            }
            let reads = join_all(shares.iter().map(|share| self.begin(share, tries == 0, proto))).await;
            // The barrier: every participant has answered.
            let mut open = Vec::with_capacity(reads.len());
            for read in reads {
                match read? {
                    Begun::Read(read) => open.push(read),
                    Begun::Locked(batch) if latched.is_some() => {
                        self.wait_for_lock(&batch, None, tries).await;
                        break;
                    }
                    Begun::Locked(_) | Begun::Again => break,
                }
            }
            if open.len() < shares.len() {
                continue;
            }
            let clean = join_all(open.iter_mut().map(|read| read.is_unchanged())).await;
            if clean.into_iter().all(|clean| clean) {
                let replies = in_order(count, open.into_iter().flat_map(|read| read.replies));
                give_way_after(count).await;
                if dumps.iter().all(|dump| is_watchable(&replies[*dump])) {
                    return Ok(replies);
                }
                break;
            }
        }
        self.refuse_eviction(parts.keys())?;
        let latched = match latched {
            Some(latched) => latched,
            None => self.turn(&wanted, deadline).await?,
        };
        match coordinator::exec(self, &parts, proto, latched.into(), &mut Order::Parallel, Some(deadline), None).await? {
            Executed::Replies(replies) => Ok(replies),
            Executed::WatchBroken => Err(ExecError::LockWait),
        }
    }

    /// Watches, checks and reads at the participants of one share. With `lightly`, any transaction there may break the watch.
    async fn begin(&self, share: &Share<'_>, lightly: bool, proto: Proto) -> Result<Begun, ExecError> {
        give_way().await;
        // All shares are under way at once, so each keeps only its requests.
        let batch = |place, commands: &[(usize, Routed)]| self.batch_of(place, commands.iter().map(|(_, command)| command), &[], proto);
        let Some((place, _)) = share.first() else { return Err(ExecError::Unreachable) };
        let Some(node) = self.upstreams.primary(place.shard) else { return Err(ExecError::Unreachable) };
        let mut leased = match node.lease(place.db, proto, self.config.lock_wait_timeout).await {
            Ok(leased) => leased,
            // The shard has another server.
            Err(_) if node.is_closed() => return Ok(Begun::Again),
            Err(_) => return Err(ExecError::Unreachable),
        };
        leased.set_watching(true);
        let mut requests = Vec::with_capacity(share.iter().map(|(_, commands)| 2 + commands.len()).sum());
        let mut checks = Vec::with_capacity(share.len() + 2);
        for (place, commands) in share {
            let batch = batch(*place, commands)?;
            let locks = if lightly { LockKeys::lightly(&batch) } else { LockKeys::against(&batch) };
            let check = locks.exists().into_bytes();
            requests.extend([locks.watch_with_data().into_bytes(), check.clone()]);
            requests.extend(batch.commands.into_iter().map(|command| command.request.into_bytes()));
            checks.push(check);
        }
        let Ok(replies) = leased.call(&requests).await else { return Ok(Begun::Again) };
        give_way().await;
        if let Some(redirect) = replies.iter().find_map(|reply| Redirect::parse(reply)) {
            self.follow(redirect, 0).await;
            return Ok(Begun::Again);
        }
        let (mut frames, mut read) = (replies.into_iter(), Vec::new());
        for (place, commands) in share {
            let (watched, found) = (frames.next().unwrap_or_default(), frames.next().unwrap_or_default());
            if watched.first() == Some(&b'-') {
                return match refused::<()>(watched) {
                    Attempt::Failed(error) => Err(error),
                    _ => Ok(Begun::Again),
                };
            }
            if found.as_ref() != b":0\r\n" {
                return batch(*place, commands).map(Begun::Locked);
            }
            read.extend(commands.iter().map(|(position, _)| *position).zip(frames.by_ref()));
        }
        Ok(Begun::Read(Box::new(Open { leased, checks, replies: read })))
    }
}

/// The reads of one connection: commands with their positions, by participant. In a cluster one command may name a thousand slots.
type Share<'a> = Vec<(Place, &'a [(usize, Routed)])>;

/// How many keys `parts` read at each shard and database.
fn by_shard(parts: &BTreeMap<Place, Part>) -> BTreeMap<(ShardId, u32), usize> {
    let mut keys = BTreeMap::new();
    for (place, part) in parts {
        *keys.entry((place.shard, place.db)).or_default() += part.commands.iter().map(|(_, command)| command.keys.len()).sum::<usize>();
    }
    keys
}

/// Divides `parts` by shard and database, and then among at most `connections_max` connections each.
fn by_connection(parts: &BTreeMap<Place, Part>, connections_max: usize) -> BTreeMap<(ShardId, u32), Vec<Share<'_>>> {
    let keys = by_shard(parts);
    let mut shares: BTreeMap<_, (Vec<Share<'_>>, usize)> = BTreeMap::new();
    for (place, part) in parts {
        let shard = (place.shard, place.db);
        for (at, command) in part.commands.iter().enumerate() {
            let (shares, room) = shares.entry(shard).or_default();
            if *room == 0 || shares.is_empty() {
                shares.push(Vec::new());
                *room = keys[&shard].div_ceil(connections_max).max(KEYS_PER_CONNECTION);
            }
            *room = room.saturating_sub(command.1.keys.len());
            let Some(share) = shares.last_mut() else { continue };
            match share.last_mut() {
                Some((last, commands)) if last == place => *commands = &part.commands[at - commands.len()..=at],
                _ => share.push((*place, std::slice::from_ref(command))),
            }
        }
    }
    shares.into_iter().map(|(shard, (shares, _))| (shard, shares)).collect()
}

/// The result of reading one share.
enum Begun {
    Read(Box<Open>),
    Locked(Batch),
    /// The connection broke or the slot is moving.
    Again,
}

/// A connection that has read its share and still watches what it read.
struct Open {
    leased: Leased,
    /// The lock check of each participant.
    checks: Vec<Bytes>,
    /// The replies, each with the position of its command.
    replies: Vec<(usize, Bytes)>,
}

impl Open {
    /// Whether no key that was read, and no lock on it, has changed until now. The checks name keys, so that a slot that has moved away
    /// answers with a redirect. They stand before MULTI, because a server that is out of memory accepts no command after it.
    async fn is_unchanged(&mut self) -> bool {
        give_way().await;
        let mut requests = std::mem::take(&mut self.checks);
        requests.extend([MULTI.clone(), EXEC.clone()]);
        let replies = self.leased.call(&requests).await.unwrap_or_default();
        self.leased.set_watching(false);
        let [checks @ .., _, executed] = &replies[..] else { return false };
        executed.as_ref() == b"*0\r\n" && checks.iter().all(|check| check.as_ref() == b":0\r\n")
    }
}

/// Whether the reply to `command` may change without breaking a watch of its key.
fn tells_of_consumers(command: &Routed) -> bool {
    command.spec.name == "xpending" || command.spec.name.starts_with("xinfo|")
}

fn positions(commands: &[Routed], name: &str) -> Vec<usize> {
    commands.iter().enumerate().filter(|(_, command)| command.spec.name == name).map(|(position, _)| position).collect()
}

/// Whether a watch notices every change of the value in `dump`, a reply to DUMP. The payload's first byte tells the type. Strings, lists,
/// sets, sorted sets and hashes qualify, in each form that servers write. Streams, values of modules, and types of future servers do not.
fn is_watchable(dump: &Bytes) -> bool {
    match Value::parse(dump) {
        Ok(Value::Bulk(payload)) => payload.first().is_some_and(|kind| matches!(kind, 0..=5 | 9..=14 | 16..=18 | 20 | 22..=25)),
        _ => true,
    }
}

/// Replies in the order of their commands.
pub(super) fn in_order(count: usize, replies: impl Iterator<Item = (usize, Bytes)>) -> Vec<Bytes> {
    let mut ordered = vec![Bytes::new(); count];
    replies.for_each(|(position, reply)| ordered[position] = reply);
    ordered
}

/// How often a snapshot is tried before it takes locks.
const OPTIMISTIC_TRIES: u32 = 2;

/// How many keys one connection watches while there are others. The cost in a Redis 7.0 grows with their square. At this number it equals
/// the cost of a further connection, a tenth of a millisecond.
pub const KEYS_PER_CONNECTION: usize = 128;

/// With more keys for each connection, locks are cheaper.
const KEYS_PER_CONNECTION_MAX: usize = 1024;

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use crate::command::{Access, KeyRef, Keys, lookup};
    use crate::resp::Request;
    use crate::route::Reach;

    #[test]
    fn many_keys_are_divided_among_connections_and_each_is_read_once() {
        let place = |shard| Place { slot: None, shard: ShardId::new(shard), db: 0 };
        let command = |number: usize| {
            let request = Request::new(&["GET", &number.to_string()]);
            let keys = Keys::from_slice(&[KeyRef { index: 1, access: Access::Read }]);
            Routed {
                spec: lookup(&request).unwrap(),
                request,
                place: place(u16::from(number.is_multiple_of(10))),
                keys,
                reach: Reach::Keys,
            }
        };
        let parts = divide((0..3 * KEYS_PER_CONNECTION).map(command).collect());
        let shares = by_connection(&parts, 4);
        let connections: Vec<usize> = shares.values().map(Vec::len).collect();
        assert_eq!(connections, [3, 1]);
        let mut positions: Vec<usize> =
            shares.values().flatten().flatten().flat_map(|(_, commands)| commands.iter().map(|(at, _)| *at)).collect();
        positions.sort_unstable();
        assert!(positions.into_iter().eq(0..3 * KEYS_PER_CONNECTION));
        // With fewer connections allowed, each of them has more keys.
        let connections: Vec<usize> = by_connection(&parts, 2).values().map(Vec::len).collect();
        assert_eq!(connections, [2, 1]);
    }
}
