//! Reads over several participants as one snapshot, without a write on any shard (protocol §8).
//!
//! Leased connections, at least one for each shard, make the [two round trips](crate::protocol::snapshot) in parallel. After two failures
//! the third try reads under locks. Only that one waits for the locks of other proxies.
//!
//! A watch does not notice what consumers do to a stream: XREADGROUP, XACK, XCLAIM, XAUTOCLAIM, XGROUP and XSETID. Commands that show this
//! state read under locks at once. So does a DUMP, as soon as its value turns out to be a stream.
//!
//! A server compares each key of a WATCH with all that the connection watches already. So that many keys do not block it for other clients,
//! they are divided among several connections. If they are too many for that, the snapshot reads under locks at once.
//!
//! A try needs all of its connections at the same time. It takes its latches, then its turn among the large snapshots, and then
//! [the connections](lease_several), so no two snapshots wait for each other.

mod sharing;

use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use futures::future::join_all;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;
use weft_redis::resp::{Proto, Request, Value};
use weft_shards::route::{Place, Routed, Site};
use weft_shards::upstream::{Leased, Pool, Wanted, give_way, give_way_after, lease_several, reply_room};

use crate::coordinator::Attempts;
use crate::outcome::{ExecError, Executed};
use crate::protocol::Batch;
use crate::protocol::part::{Part, divide, in_order};
use crate::protocol::snapshot::{Found, Snapshot};
use crate::shards::Shards;
use crate::shards::health::Need;
use crate::shards::target::Redirect;
use crate::wait::Waits;

/// A worker's snapshots.
pub struct Snapshots {
    shards: Rc<Shards>,
    waits: Rc<Waits>,
    /// Permits for the connections that large snapshots may hold at one shard, and their total number.
    connections: Semaphore,
    connections_max: usize,
    readers: sharing::Readers,
}

/// How far a snapshot goes when keys change under it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Effort {
    OneTry,
    WithoutLocks,
    WithLocks,
}

impl Snapshots {
    /// Large snapshots take half of a shard's `leased_max` connections at most. The other half stays for all other commands.
    pub(super) fn new(waits: Rc<Waits>, leased_max: usize) -> Self {
        let connections_max = leased_max.div_ceil(2);
        Self {
            shards: Rc::clone(&waits.shards),
            waits,
            connections: Semaphore::new(connections_max),
            connections_max,
            readers: Default::default(),
        }
    }

    /// Carries out `commands`, none of which writes, at one moment on all their participants.
    ///
    /// # Errors
    /// See [`ExecError`].
    pub async fn read(&self, commands: Vec<Routed>, proto: Proto) -> Result<Vec<Bytes>, ExecError> {
        self.read_or_lock(commands, proto, Effort::WithLocks).await?.ok_or(ExecError::LockWait)
    }

    /// Like [`read`](Self::read), but `None` where that would take locks.
    ///
    /// # Errors
    /// See [`ExecError`].
    pub async fn try_read(&self, commands: Vec<Routed>, proto: Proto) -> Result<Option<Vec<Bytes>>, ExecError> {
        self.read_or_lock(commands, proto, Effort::WithoutLocks).await
    }

    async fn read_or_lock(&self, commands: Vec<Routed>, proto: Proto, effort: Effort) -> Result<Option<Vec<Bytes>>, ExecError> {
        let count = commands.len();
        let (is_blind, dumps) = (commands.iter().any(tells_of_consumers), positions(&commands, "dump"));
        let mut deadline = Instant::now() + self.shards.config.lock_wait_timeout;
        let mut latched = None;
        give_way_after(count).await;
        let parts = divide(commands);
        give_way_after(count).await;
        let is_apart = self.shards.abilities().keep_to_one_slot();
        let shares = by_connection(&parts, self.connections_max, is_apart);
        let most = most_at_one_shard(&shares);
        let fits = by_shard(&parts).into_values().all(|keys| keys <= self.connections_max * KEYS_PER_CONNECTION_MAX)
            && most <= self.connections_max
            && (!is_apart || most <= SLOTS_APART_MAX);
        let tries_without_locks = match effort {
            _ if is_blind || !fits => 0,
            Effort::OneTry => 1,
            Effort::WithoutLocks | Effort::WithLocks => OPTIMISTIC_TRIES,
        };
        // A read that waits for a silent shard would keep connections of the healthy ones from other clients.
        if self.shards.is_ill(parts.keys(), Need::Replies) {
            Box::pin(self.reach(&parts, proto)).await?;
            deadline = Instant::now() + self.shards.config.lock_wait_timeout;
        }
        let shares: Vec<Share<'_>> = shares.into_values().flatten().collect();
        let latch = async |need, deadline: &mut Instant| {
            Box::pin(self.waits.turn(parts.keys(), need, &self.waits.latches.wanted(&parts), &parts, deadline)).await
        };
        give_way_after(count).await;
        for tries in 0..tries_without_locks {
            if tries > 0 {
                reply_room::start_over();
            }
            if tries > 0 && latched.is_none() {
                // A transaction was in the way. With the latches, no other one of this process will be.
                latched = Some(latch(Need::Replies, &mut deadline).await?);
            }
            let turn = if most > 1 { Box::pin(self.large_turn(most)).await? } else { None };
            let Some(conns) = self.lease(&shares, proto).await? else { continue };
            let reads = join_all(shares.iter().zip(conns).map(|(share, leased)| self.begin(share, leased, proto))).await;
            // The barrier: every participant has answered.
            let reads = reads.into_iter().collect::<Result<Vec<_>, _>>()?;
            let Some(mut open) = reads.into_iter().collect::<Option<Vec<_>>>() else { continue };
            let found = join_all(open.iter_mut().map(Open::look_again)).await;
            let positions = shares.iter().flatten().flat_map(|(_, commands)| commands.iter().map(|(position, _)| *position));
            let replies = in_order(count, positions.zip(open.into_iter().flat_map(|read| read.values)));
            drop(turn);
            give_way_after(count).await;
            match found.into_iter().find(|found| *found != Found::Unchanged) {
                None if dumps.iter().all(|dump| is_watchable_reply(&replies[*dump])) => return Ok(Some(replies)),
                None => break,
                Some(Found::Moved(redirect)) => self.follow_or_fail(redirect).await?,
                Some(_) => {}
            }
        }
        if effort != Effort::WithLocks {
            return Ok(None);
        }
        self.shards.refuse_unfit(parts.keys(), || false)?;
        let latched = match latched.filter(|_| self.shards.admits(parts.keys(), Need::Votes)) {
            Some(latched) => latched,
            None => latch(Need::Votes, &mut deadline).await?,
        };
        match Attempts::new(&self.waits, &parts, proto, latched.into(), deadline).run().await? {
            Executed::Replies(replies) => Ok(Some(replies)),
            Executed::WatchBroken => Err(ExecError::LockWait),
        }
    }

    /// Returns when the stalled shards of `parts` answer on a leased connection, as they do while only their writes are paused.
    async fn reach(&self, parts: &BTreeMap<Place, Part>, proto: Proto) -> Result<(), ExecError> {
        for (shard, db) in by_shard(parts).into_keys() {
            let Some(node) = self.shards.upstreams.primary(shard).filter(|node| node.is_stalled()) else { continue };
            let ping = async { node.lease(db, proto, self.shards.config.lock_wait_timeout).await?.call(&[Request::new(&["PING"])]).await };
            if ping.await.is_err() && node.is_stalled() && !node.is_closed() {
                return Err(ExecError::Unreachable);
            }
        }
        Ok(())
    }

    /// Waits for permission to hold `connections` at one shard. The client that [exceeds the budget](reply_room::is_beyond) needs none.
    async fn large_turn(&self, connections: usize) -> Result<Option<SemaphorePermit<'_>>, ExecError> {
        if reply_room::is_beyond() {
            return Ok(None);
        }
        let turn = self.connections.acquire_many(u32::try_from(connections).unwrap_or(u32::MAX));
        match tokio::time::timeout(self.shards.config.lock_wait_timeout, turn).await {
            Ok(Ok(turn)) => Ok(Some(turn)),
            Ok(Err(_)) | Err(_) => Err(ExecError::LockWait),
        }
    }

    /// A connection for each of `shares`. `None`: a shard has got another server meanwhile.
    async fn lease(&self, shares: &[Share<'_>], proto: Proto) -> Result<Option<Vec<Leased>>, ExecError> {
        let mut wanted = Vec::with_capacity(shares.len());
        for share in shares {
            let (place, _) = share.first().ok_or(ExecError::Unreachable)?;
            wanted.push(Wanted { node: self.shards.upstreams.primary(place.shard).ok_or(ExecError::Unreachable)?, db: place.db });
        }
        match lease_several(&wanted, Pool::Leases, proto, self.shards.config.lock_wait_timeout).await {
            Ok(conns) => Ok(Some(conns)),
            Err(_) if wanted.iter().any(|wanted| wanted.node.is_closed()) => Ok(None),
            Err(_) => Err(ExecError::Unreachable),
        }
    }

    /// Watches and reads at the participants of one share. `None`: the connection broke, or a slot is moving.
    async fn begin(&self, share: &Share<'_>, mut leased: Leased, proto: Proto) -> Result<Option<Open>, ExecError> {
        give_way().await;
        leased.set_watching(true);
        let (mut snapshot, mut requests) = (Snapshot::default(), Vec::with_capacity(2 * share.len()));
        for reads in share {
            snapshot.add(&self.batch_to_read(reads, proto)?, &mut requests);
        }
        let Ok(replies) = leased.call(&requests).await else { return Ok(None) };
        give_way().await;
        match snapshot.values(replies) {
            Ok(values) => Ok(Some(Open { leased, snapshot, values })),
            Err(error) => self.follow_or_fail(error).await.map(|()| None),
        }
    }

    fn batch_to_read(&self, (place, commands): &(Place, &[(usize, Routed)]), proto: Proto) -> Result<Batch, ExecError> {
        self.shards.batch_of(*place, commands.iter().map(|(_, command)| command), &[], proto)
    }

    /// Follows `error` if it is a redirect.
    async fn follow_or_fail(&self, error: Bytes) -> Result<(), ExecError> {
        self.shards.follow(Redirect::parse(&error).ok_or(ExecError::Refused(error))?, 0).await;
        Ok(())
    }
}

/// The reads of one connection: commands with their positions, by participant. In a cluster one command may name a thousand slots.
type Share<'a> = Vec<(Place, &'a [(usize, Routed)])>;

/// How many keys `parts` read at each shard and database.
fn by_shard(parts: &BTreeMap<Place, Part>) -> BTreeMap<Site, usize> {
    let mut keys = BTreeMap::new();
    for (place, part) in parts {
        *keys.entry(place.site()).or_default() += part.commands.iter().map(|(_, command)| command.keys.len()).sum::<usize>();
    }
    keys
}

/// Divides `parts` by shard and database, and then among at most `connections_max` connections each. Slots that are kept `apart` may take more.
fn by_connection(parts: &BTreeMap<Place, Part>, connections_max: usize, apart: bool) -> BTreeMap<Site, Vec<Share<'_>>> {
    let keys = by_shard(parts);
    let mut shares: BTreeMap<_, (Vec<Share<'_>>, usize)> = BTreeMap::new();
    for (place, part) in parts {
        let shard = place.site();
        for (at, command) in part.commands.iter().enumerate() {
            let (shares, room) = shares.entry(shard).or_default();
            if *room == 0 || shares.is_empty() || apart && at == 0 {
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

/// The most connections that `shares` need at one shard, in all of its databases.
fn most_at_one_shard(shares: &BTreeMap<Site, Vec<Share<'_>>>) -> usize {
    let at_shard = |shard| shares.range((shard, 0)..=(shard, u32::MAX)).map(|(_, shares)| shares.len()).sum();
    shares.keys().map(|(shard, _)| at_shard(*shard)).max().unwrap_or(0)
}

/// A connection that has read its share and still watches what it read.
struct Open {
    leased: Leased,
    snapshot: Snapshot,
    values: Vec<Bytes>,
}

impl Open {
    async fn look_again(&mut self) -> Found {
        give_way().await;
        let replies = self.leased.call(&self.snapshot.last_look()).await.unwrap_or_default();
        self.leased.set_watching(false);
        Found::of(&replies)
    }
}

/// Whether the reply to `command` may change without breaking a watch of its key.
fn tells_of_consumers(command: &Routed) -> bool {
    command.spec.name == "xpending" || command.spec.name.starts_with("xinfo|")
}

fn positions(commands: &[Routed], name: &str) -> Vec<usize> {
    commands.iter().enumerate().filter(|(_, command)| command.spec.name == name).map(|(position, _)| position).collect()
}

/// Whether a watch notices every change of the value in the `payload` of a DUMP. Its first byte tells the type. Strings, lists,
/// sets, sorted sets and hashes qualify, in each form that servers write. Streams, values of modules, and types of future servers do not.
pub fn is_watchable(payload: &[u8]) -> bool {
    payload.first().is_some_and(|kind| matches!(kind, 0..=5 | 9..=14 | 16..=18 | 20 | 22..=25))
}

fn is_watchable_reply(dump: &Bytes) -> bool {
    !dump.starts_with(b"$") || Value::parse(dump).ok().as_ref().and_then(Value::text).is_none_or(|payload| is_watchable(payload))
}

/// How often a snapshot is tried before it takes locks.
const OPTIMISTIC_TRIES: u32 = 2;

/// How many keys one connection watches while there are others. The cost in a Redis 7.0 grows with their square. At this number it equals
/// the cost of a further connection, a tenth of a millisecond.
pub const KEYS_PER_CONNECTION: usize = weft_shards::plan::PART_KEYS_MAX;

/// With more keys for each connection, locks are cheaper.
const KEYS_PER_CONNECTION_MAX: usize = 1024;

/// Where each slot needs a connection of its own, a snapshot of more slots takes locks.
const SLOTS_APART_MAX: usize = 16;

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use weft_redis::command::{Access, KeyRef, Keys, lookup};
    use weft_shards::route::Reach;
    use weft_shards::topology::ShardId;

    use super::*;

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
        let shares = by_connection(&parts, 4, false);
        let connections: Vec<usize> = shares.values().map(Vec::len).collect();
        assert_eq!(connections, [3, 1]);
        let mut positions: Vec<usize> =
            shares.values().flatten().flatten().flat_map(|(_, commands)| commands.iter().map(|(at, _)| *at)).collect();
        positions.sort_unstable();
        assert!(positions.into_iter().eq(0..3 * KEYS_PER_CONNECTION));
        // With fewer connections allowed, each of them has more keys.
        let connections: Vec<usize> = by_connection(&parts, 2, false).values().map(Vec::len).collect();
        assert_eq!(connections, [2, 1]);
    }
}
