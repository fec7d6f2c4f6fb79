//! FLUSHDB and FLUSHALL have a place in the order of transactions: each transaction is gone everywhere afterwards, or there everywhere.
//!
//! A flush deletes records and locks with everything else. In the middle of a transaction that would leave one shard's part of it. So a
//! flush has three steps:
//!
//! 1. **close**: a lock at every participant, the *flush lock*, prevents other transactions from preparing. prepare and hold check the
//!    flush lock in the same step as their keys' locks. A transaction that meets a flush lock releases its locks elsewhere and starts
//!    again, so it and the flush never wait for each other.
//! 2. **drain**: transactions that are already prepared are finished, as [`settle`](crate::keyspace::settle) describes. The flush also
//!    waits for transactions that [hold](crate::hold) keys, for half a lease at most. Then it closes again, and revokes the holds
//!    that may write, which start again. A hold ignores the flush lock, so it could otherwise prepare after the flush's last look.
//! 3. **flush**: if all shards still have their flush locks, each deletes all keys, the flush locks among them.
//!
//! A transaction that was answered before the flush began was prepared by then: it is applied, and then deleted. A transaction that
//! prepares anywhere after the flush of one shard waits for the flush locks of the others, and stays.
//!
//! | what goes wrong | then |
//! |---|---|
//! | another flush has taken a flush lock | this one waits, without a limit: every flush locks the first shard first, so no two wait for each other |
//! | clients of one worker flush at once | they [share](crate::shards::questions) the next flush |
//! | one flush follows another | between them the flush locks stay released long enough for waiting transactions to prepare |
//! | draining takes long | the flush locks get a new lease |
//! | a coordinator stalls, and its transaction is resolved | the flush keeps those records, so that the coordinator repairs nothing |
//! | this proxy dies | the flush locks do not count when their lease is over; the next prepare deletes them |
//! | a primary is cut off from its replica, which may replace it | the flush is refused before it takes a flush lock |
//! | a shard is unreachable, or refuses | the flush releases the flush locks of the others, and the client is told |
//! | a shard lacks its flush locks: it has restarted, or its cluster was down | no shard flushes, and the flush begins again |
//! | the lease was over when a shard was to flush | the flush repeats everything until all shards have flushed |
//! | a slot moves key by key, so that it cannot be closed | the flush waits for three seconds, and is then refused |
//! | the cluster serves without a failed node | the flush is refused |
//! | a slot has moved, before the flush or during it | the flush waits for the new map, or [repeats everything](Keyspace::again_after_moves) |
//!
//! Plain commands and snapshots check no flush lock: between the flushes of two shards they may see one of them empty and the other not. A
//! weft version that knows no flush locks prepares all the same. While such a proxy serves the shards, a flush may still delete a part of
//! its transactions.
//!
//! While it drains, a flush also waits for the shared locks that stand in for a watch.

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{join_all, try_join_all};
use tokio::time::Instant;
use weft_metrics::Counter;
use weft_redis::resp::{Proto, Request};
use weft_routing::route::Place;
use weft_shards::upstream::Confirmation;

use super::Keyspace;
use crate::failpoint::{self, Deed, Moment};
use crate::outcome::ExecError;
use crate::protocol::{Script, internal_keys};
use crate::shards::ground::{Ground, Standing};
use crate::shards::health::Need;

/// What a client has asked for. Equal orders that wait together are carried out once.
#[derive(PartialEq, Eq)]
pub(super) struct Order {
    db: Option<u32>,
    words: Vec<u8>,
}

impl Keyspace {
    /// Carries out `request`, a FLUSHDB of database `db`, or a FLUSHALL if `db` is `None`. Returns the reply of each shard.
    ///
    /// # Errors
    /// See [`ExecError`]. Unless it is [`ExecError::LockWait`] or [`ExecError::Rejected`], some shards may have carried it out.
    pub async fn flush(&self, request: &Request, db: Option<u32>) -> Result<Vec<Bytes>, ExecError> {
        let order = Order { db, words: request.bytes().to_ascii_uppercase() };
        self.flushes.answer(order, self.shards.ground_bytes(), || self.flush_once(request, db)).await
    }

    async fn flush_once(&self, request: &Request, db: Option<u32>) -> Result<Vec<Bytes>, ExecError> {
        // Leave the flush locks released for as long as the last flush held them.
        tokio::time::sleep_until(self.next_flush.get()).await;
        // Flush locks would stop the transactions of the healthy shards.
        let places = Vec::from_iter(self.shards.upstreams.map().ids().map(|shard| Place { slot: None, shard, db: 0 }));
        self.shards.admit(places.iter(), Need::Replies, &mut Instant::now()).await?;
        try_join_all(self.grounds(db).iter().map(|ground| self.shards.refuse_cut_off(ground.first()))).await?;
        let start = Instant::now();
        let tid = self.shards.terms(Proto::Resp2).tid.to_string();
        let has_flushed = Cell::new(false);
        let flushed = self.again_after_moves(|| self.flush_closed(db, tid.as_bytes(), request, &has_flushed)).await;
        if !matches!(&flushed, Ok(replies) if replies.iter().all(|reply| reply.first() == Some(&b'+'))) {
            // A shard that does not answer keeps its flush locks until their lease is over.
            let grounds = self.grounds(db);
            join_all(grounds.iter().map(async |ground| self.shards.call_ground(ground, Script::Open, &[tid.as_bytes()]).await)).await;
        }
        self.next_flush.set(Instant::now() + start.elapsed().min(COURTESY_MAX));
        flushed.map_err(|error| if has_flushed.get() { error.after_partial_write() } else { error })
    }

    /// The participants of each shard in database `db`, by the current slot map.
    fn grounds(&self, db: Option<u32>) -> Vec<Ground> {
        self.shards.upstreams.map().ids().filter_map(|shard| self.shards.ground(shard, db)).collect()
    }

    /// Sets `has_flushed` once a shard has flushed. After that, no error may say that nothing was applied.
    async fn flush_closed(
        &self,
        db: Option<u32>,
        tid: &[u8],
        request: &Request,
        has_flushed: &Cell<bool>,
    ) -> Result<Vec<Bytes>, ExecError> {
        let mut deadline = Instant::now() + self.shards.config.lock_wait_timeout;
        // Once a shard has lacked its flush locks, there is more time to finish.
        let mut extended = deadline + self.shards.config.patience;
        let mut with_holds = true;
        // At an endpoint, closing takes a request for each slot.
        let least = if self.shards.abilities().keep_to_one_slot() { 8 * FLUSH_LOCK_LEASE_MIN } else { FLUSH_LOCK_LEASE_MIN };
        let (config, lease, own) = (&self.shards.config, self.shards.config.lease.max(least), [tid]);
        while Instant::now() < deadline {
            // Slots may have moved since the last attempt.
            let (closing, grounds) = (Instant::now(), &self.grounds(db)[..]);
            let Some(standing) = self.close(grounds, tid, lease, with_holds).await? else {
                self.shards.counts.count(Counter::LockWaits);
                self.wait_for_flush(grounds, Instant::now() + CLOSING_INTERVAL).await?;
                // The other flush has its own deadline, and its flush locks have a lease.
                deadline += closing.elapsed();
                extended += closing.elapsed();
                continue;
            };
            let renewal = Instant::now() + config.lease / 2;
            let patience = if std::mem::take(&mut with_holds) { renewal } else { closing };
            failpoint::hit(Moment::After(Deed::Close));
            match self.outlast(standing, renewal.min(deadline)).await {
                Ok(()) => {}
                Err(ExecError::LockWait) => continue,
                Err(error) => return Err(error),
            }
            // Each repetition after a flush deletes what clients have written since.
            let looks = try_join_all(grounds.iter().map(|ground| self.shards.call_ground(ground, Script::Closed, &own)));
            if looks.await?.iter().any(|reply| reply == NOT_CLOSED) {
                deadline = extended;
                tokio::time::sleep(CLOSING_INTERVAL).await;
                continue;
            }
            let replies = join_all(grounds.iter().map(|ground| self.flush_ground(ground, tid, request, patience))).await;
            let replies: Vec<Bytes> = replies.into_iter().collect::<Result<_, _>>()?;
            if replies.iter().any(|reply| reply != NOT_CLOSED) {
                has_flushed.set(true);
            }
            if replies.iter().all(|reply| reply != NOT_CLOSED) {
                return try_join_all(grounds.iter().map(|ground| self.confirm(ground))).await.map(|_| replies);
            }
            deadline = extended;
        }
        self.shards.counts.count(Counter::LockTimeouts);
        Err(ExecError::LockWait)
    }

    /// Flushes one shard. Until `patience` it waits for shared locks, which an EXEC takes in place of its watch when it meets the flush
    /// lock.
    async fn flush_ground(&self, ground: &Ground, tid: &[u8], request: &Request, patience: Instant) -> Result<Bytes, ExecError> {
        loop {
            let waits = if Instant::now() < patience { b"1" } else { b"0" };
            let command: Vec<&[u8]> = [tid, waits].into_iter().chain(request.args_from(0)).collect();
            match self.shards.call_ground(ground, Script::Flush, &command).await? {
                reply if reply == ":0\r\n" => self.shards.pause(1).await,
                reply => return Ok(reply),
            }
        }
    }

    /// Waits for the replicas of a shard that has flushed. A failover would otherwise bring back its part of every transaction.
    async fn confirm(&self, ground: &Ground) -> Result<(), ExecError> {
        let Some(target) = self.shards.target(ground.first(), None) else { return Ok(()) };
        match self.shards.confirm(target.node(), ground.first()).await {
            Confirmation::Enough | Confirmation::TooFew => Ok(()),
            Confirmation::Lost => Err(ExecError::Unreachable),
        }
    }

    /// Waits until another flush is over, and until the transactions that waited for it have prepared.
    async fn wait_for_flush(&self, grounds: &[Ground], deadline: Instant) -> Result<(), ExecError> {
        let Some(at) = grounds.first().map(Ground::first) else { return Ok(()) };
        let look = Request::new(&[&b"EXISTS"[..], &internal_keys::flush_lock(at)]);
        for tries in 0.. {
            if self.read_at(at, &look).await? == ":0\r\n" || Instant::now() >= deadline {
                break;
            }
            self.shards.pause(tries).await;
        }
        tokio::time::sleep(COURTESY).await;
        Ok(())
    }

    /// Takes all flush locks, the first shard's before the others'. Returns the transactions that are prepared or hold keys behind them, or
    /// `None` if another flush has taken a flush lock.
    async fn close(&self, grounds: &[Ground], tid: &[u8], lease: Duration, with_holds: bool) -> Result<Option<Vec<Standing>>, ExecError> {
        let lease = lease.as_millis().to_string();
        let (first, others) = grounds.split_at(grounds.len().min(1));
        let mut standing = Vec::new();
        for grounds in [first, others] {
            let closed = join_all(grounds.iter().map(async |ground| {
                let reply =
                    self.shards.call_ground(ground, Script::Close, &[tid, lease.as_bytes(), if with_holds { b"1" } else { b"0" }]).await?;
                if reply == NOT_CLOSED { Ok(None) } else { self.standing(ground, &reply).await.map(Some) }
            }));
            for found in closed.await {
                let Some(found) = found? else { return Ok(None) };
                standing.extend(found);
            }
        }
        Ok(Some(standing))
    }
}

/// A short `lease_ms` does transactions no harm, because another proxy finishes them. Nobody finishes a flush: a flush lock that lapses
/// shows it half done. So flush locks last longer, though not as long as the transactions before them wait by default.
const FLUSH_LOCK_LEASE_MIN: Duration = Duration::from_secs(4);

/// A waiting flush tries again this often, because the first shard's flush lock may never be released. It may be a dead proxy's flush lock.
/// It may also be this flush's own, if the other flush was still at a later shard.
const CLOSING_INTERVAL: Duration = Duration::from_millis(250);

/// Longer than the pause between two tries of a transaction that has met a flush lock.
const COURTESY: Duration = Duration::from_millis(50);

/// After a flush the flush locks stay released for as long as they were held, but no longer than this.
const COURTESY_MAX: Duration = Duration::from_millis(500);

/// A script's answer if another flush has taken the flush lock, or this one has not.
const NOT_CLOSED: &str = "$-1\r\n";
