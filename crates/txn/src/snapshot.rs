//! Reads over several participants as one snapshot, without a write on any shard (protocol §8).
//!
//! Leased connections, at least one for each shard, make the [two round trips](crate::protocol::snapshot) in parallel. After two failures
//! the third try reads under locks. Only that one waits for the locks of other proxies.
//!
//! A watch does not notice what consumers do to a stream: XREADGROUP, XACK, XCLAIM, XAUTOCLAIM, XGROUP and XSETID. Commands that show this
//! state read under locks at once. So does a DUMP, as soon as its value turns out to be a stream.
//!
//! A try needs all of its connections at the same time. It takes its latches, then its turn among the large snapshots, and then
//! [the connections](lease_several), so no two snapshots wait for each other.

mod shares;
mod sharing;

use std::collections::BTreeSet;
use std::rc::Rc;

use bytes::Bytes;
use futures::future::join_all;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;
use weft_redis::resp::{Proto, Request, Value};
use weft_routing::route::Routed;
use weft_shards::upstream::{Leased, Pool, Wanted, give_way_after, lease_several, reply_room};

pub use self::shares::KEYS_PER_CONNECTION;
use self::shares::{Read, Shares, key_count};
use crate::coordinator::Attempts;
use crate::outcome::{ExecError, Executed};
use crate::protocol::part::{Parts, divide};
use crate::protocol::snapshot::{Found, Snapshot};
use crate::shards::Shards;
use crate::shards::health::Need;
use crate::shards::target::Redirect;
use crate::wait::Waits;
use crate::wait::latch::LatchGuard;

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
    pub async fn read(&self, commands: Vec<Routed>, proto: Proto) -> Result<Vec<Bytes>, ExecError> {
        self.read_or_lock(commands, proto, Effort::WithLocks).await?.ok_or(ExecError::LockWait)
    }

    async fn read_or_lock(&self, commands: Vec<Routed>, proto: Proto, effort: Effort) -> Result<Option<Vec<Bytes>>, ExecError> {
        // A read that waits for a silent shard would keep connections of the healthy ones from other clients.
        if self.shards.is_unhealthy(commands.iter().map(|command| &command.place), Need::Replies) {
            Box::pin(self.reach(&commands, proto)).await?;
        }
        let mut deadline = Instant::now() + self.shards.config.lock_wait_timeout;
        let mut latched = None;
        give_way_after(commands.len()).await;
        let reads = shares::sorted(&commands);
        give_way_after(commands.len()).await;
        if !commands.iter().any(tells_of_consumers)
            && let Some(shares) = Shares::of(&reads, self.connections_max, self.shards.abilities().keep_to_one_slot())
        {
            let mut replies = self.attempt(&shares, proto).await?;
            if replies.is_none() && effort != Effort::OneTry {
                reply_room::start_over();
                // A transaction was in the way. With the latches, no other one of this process will be.
                latched = Some(Box::pin(self.latch(&divide(commands.clone()), Need::Replies, &mut deadline)).await?);
                replies = self.attempt(&shares, proto).await?;
            }
            if let Some(replies) = replies
                && commands.iter().zip(&replies).all(|(command, reply)| command.spec.name != "dump" || is_watchable_reply(reply))
            {
                return Ok(Some(replies));
            }
        }
        if effort != Effort::WithLocks {
            return Ok(None);
        }
        drop(reads);
        Box::pin(self.read_under_locks(commands, proto, latched, deadline)).await.map(Some)
    }

    /// Makes the two round trips. Returns `None` if a key has changed, is locked or has moved, or if a connection broke.
    async fn attempt(&self, shares: &Shares<'_>, proto: Proto) -> Result<Option<Vec<Bytes>>, ExecError> {
        let turn = if shares.most_at_one_shard > 1 { Box::pin(self.large_turn(shares.most_at_one_shard)).await? } else { None };
        let Some(mut conns) = self.lease(shares, proto).await? else { return Ok(None) };
        let begun = join_all(shares.each.iter().zip(&mut conns).map(|(share, leased)| self.begin(share, leased))).await;

        // The barrier: every participant has answered.
        let mut replies = vec![Bytes::new(); shares.each.iter().map(|share| share.len()).sum()];
        let mut snapshots = Vec::with_capacity(conns.len());
        for (share, result) in shares.each.iter().zip(begun) {
            let Some((snapshot, values)) = result? else { continue };
            for ((position, _), value) in share.iter().zip(values) {
                replies[*position] = value;
            }
            snapshots.push(snapshot);
        }
        if snapshots.len() < conns.len() {
            return Ok(None);
        }

        for locks in snapshots.iter().flat_map(Snapshot::lock_counts) {
            self.shards.counts.count_lock_check(locks);
        }
        let found = join_all(snapshots.iter().zip(&mut conns).map(|(snapshot, leased)| validate(snapshot, leased))).await;
        drop(conns);
        drop(turn);
        give_way_after(replies.len()).await;
        match found.into_iter().find(|found| *found != Found::Unchanged) {
            None => Ok(Some(replies)),
            Some(Found::Moved(redirect)) => self.follow_or_fail(redirect).await.map(|()| None),
            Some(_) => Ok(None),
        }
    }

    /// Runs `commands` as a transaction that takes shared locks.
    async fn read_under_locks(
        &self,
        commands: Vec<Routed>,
        proto: Proto,
        latched: Option<LatchGuard>,
        mut deadline: Instant,
    ) -> Result<Vec<Bytes>, ExecError> {
        let count = commands.len();
        let parts = divide(commands);
        give_way_after(count).await;
        self.shards.refuse_unfit(parts.keys(), || false)?;
        let latched = match latched.filter(|_| self.shards.admits(parts.keys(), Need::Votes)) {
            Some(latched) => latched,
            None => self.latch(&parts, Need::Votes, &mut deadline).await?,
        };
        match Attempts::new(&self.waits, &parts, proto, latched.into(), deadline).run().await? {
            Executed::Replies(replies) => Ok(replies),
            Executed::WatchBroken => Err(ExecError::LockWait),
        }
    }

    async fn latch(&self, parts: &Parts, need: Need, deadline: &mut Instant) -> Result<LatchGuard, ExecError> {
        self.waits.turn(parts.keys(), need, &self.waits.latches.wanted(parts), parts, deadline).await
    }

    /// Returns when the stalled shards of `commands` answer on a leased connection, as they do while only their writes are paused.
    async fn reach(&self, commands: &[Routed], proto: Proto) -> Result<(), ExecError> {
        for (shard, db) in BTreeSet::from_iter(commands.iter().map(|command| command.place.site())) {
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
    async fn lease(&self, shares: &Shares<'_>, proto: Proto) -> Result<Option<Vec<Leased>>, ExecError> {
        let mut wanted = Vec::with_capacity(shares.each.len());
        for share in &shares.each {
            let place = share[0].1.place;
            wanted.push(Wanted { node: self.shards.upstreams.primary(place.shard).ok_or(ExecError::Unreachable)?, db: place.db });
        }
        match lease_several(&wanted, Pool::Leases, proto, self.shards.config.lock_wait_timeout).await {
            Ok(conns) => Ok(Some(conns)),
            Err(_) if wanted.iter().any(|wanted| wanted.node.is_closed()) => Ok(None),
            Err(_) => Err(ExecError::Unreachable),
        }
    }

    /// Watches and reads at the participants of one share. `None`: the connection broke, or a slot is moving.
    async fn begin(&self, share: &[Read<'_>], leased: &mut Leased) -> Result<Option<(Snapshot, Vec<Bytes>)>, ExecError> {
        give_way_after(key_count(share)).await;
        let map = self.shards.upstreams.map();
        let mut snapshot = Snapshot::default();
        let mut requests = Vec::with_capacity(2 * share.len());
        for reads in share.chunk_by(|(_, one), (_, next)| one.place == next.place) {
            snapshot.add_commands(reads[0].1.place, map.affinity(), reads.iter().map(|(_, command)| *command), &mut requests);
        }
        leased.set_watching(true);
        let Ok(replies) = leased.call(&requests).await else { return Ok(None) };
        give_way_after(replies.len()).await;
        match snapshot.values(replies) {
            Ok(values) => Ok(Some((snapshot, values))),
            Err(error) => self.follow_or_fail(error).await.map(|()| None),
        }
    }

    /// Follows `error` if it is a redirect.
    async fn follow_or_fail(&self, error: Bytes) -> Result<(), ExecError> {
        self.shards.follow(Redirect::parse(&error).ok_or(ExecError::Refused(error))?, 0).await;
        Ok(())
    }
}

/// Makes the second round trip of `snapshot`, which ends the watch of its connection.
async fn validate(snapshot: &Snapshot, leased: &mut Leased) -> Found {
    let requests = snapshot.last_look();
    give_way_after(requests.len()).await;
    let replies = leased.call(&requests).await.unwrap_or_default();
    leased.set_watching(false);
    Found::of(&replies)
}

/// Whether the reply to `command` may change without breaking a watch of its key.
fn tells_of_consumers(command: &Routed) -> bool {
    command.spec.name == "xpending" || command.spec.name.starts_with("xinfo|")
}

/// Whether a watch notices every change of the value in the `payload` of a DUMP. Its first byte tells the type. Strings, lists,
/// sets, sorted sets and hashes qualify, in each form that servers write. Streams, values of modules, and types of future servers do not.
pub fn is_watchable(payload: &[u8]) -> bool {
    payload.first().is_some_and(|kind| matches!(kind, 0..=5 | 9..=14 | 16..=18 | 20 | 22..=25))
}

fn is_watchable_reply(dump: &Bytes) -> bool {
    !dump.starts_with(b"$") || Value::parse(dump).ok().as_ref().and_then(Value::text).is_none_or(|payload| is_watchable(payload))
}
