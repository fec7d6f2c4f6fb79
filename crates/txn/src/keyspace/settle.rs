//! Waits until prepared transactions are finished, for commands that read whole shards.
//!
//! KEYS, DBSIZE and similar commands respect no locks. A client may know of a transaction that is not applied everywhere yet: from a
//! read, or from `TXNPENDING`. But then it is prepared at every participant, so their
//! [lock sets](crate::protocol::lock_set) contain its name. A command that reads all keys therefore reads the names first, and runs when
//! those transactions are finished. It does not wait for a lock set to be empty: under load it never is. A later transaction was not
//! answered when the command began, so it may stand after the command.
//!
//! A transaction that only [holds](crate::hold) its keys has no record and has written nothing, so this does not wait for it. A transaction
//! whose lease is over is resolved.
//!
//! A static shard has a lock set for each database. A node of a cluster has one for each of its slots in each database, which are some
//! thousands. One script checks all of them, without declared keys. If the node has few keys, the script lists their names instead. A slot
//! that is moving to another node, or has arrived there, is asked for separately.
//!
//! Commands that wait together [share](crate::shards::questions) these scripts.

use std::rc::Rc;

use bytes::Bytes;
use futures::future::try_join_all;
use tokio::time::Instant;
use weft_metrics::Counter;
use weft_redis::resp::{Info, Proto, Request, Value, elements, is_error};
use weft_routing::route::is_hidden;
use weft_routing::slot_map::ShardId;

use super::by_slot::Filter;
use super::listing::names_in;
use super::owners::slots_move;
use super::{ByDatabase, Keyspace};
use crate::one_phase;
use crate::outcome::ExecError;
use crate::protocol::{Batch, Participant, Script, State, TxnId, internal_keys, lock_set};
use crate::shards::ground::{Ground, Standing};
use crate::shards::target::Attempt;

/// What a shard has counted in one step.
#[derive(Default)]
pub(super) struct Count {
    /// INFO's keyspace section, without internal keys.
    text: String,
    /// The keys that were [locked and absent](super::listing).
    absent: Vec<Bytes>,
}

/// A shard's count, and the transactions that were prepared there.
type Counted = (Count, Vec<Standing>);

impl Count {
    fn present(&self, db: u32) -> i64 {
        Info::new(&self.text).databases().find(|(other, _)| *other == db).map_or(0, |(_, size)| size)
    }
}

impl Keyspace {
    /// Waits until every transaction is finished that is prepared now in database `db`, or anywhere if `db` is `None`.
    ///
    /// # Errors
    /// [`ExecError::LockWait`] if that takes too long, or the error of a shard that does not answer.
    pub async fn settle(&self, db: Option<u32>) -> Result<(), ExecError> {
        let settled = self.together(&self.settlings, db, |deadline| self.settle_by(db, deadline)).await;
        if settled == Err(ExecError::LockWait) {
            self.shards.counts.count(Counter::LockTimeouts);
        }
        settled
    }

    async fn settle_by(&self, db: Option<u32>, deadline: Instant) -> Result<(), ExecError> {
        let looks = self.shards.upstreams.map().ids().map(async |shard| {
            let Some(ground) = self.shards.ground(shard, db) else { return Ok(Vec::new()) };
            let reply = self.shards.call_ground(&ground, Script::Standing, &[]).await?;
            self.standing(&ground, &reply).await
        });
        let standing: Vec<Vec<Standing>> = try_join_all(looks).await?;
        self.outlast(standing.concat(), deadline).await
    }

    /// INFO's keyspace section of each shard, without internal keys, for database `db` or for all. Transactions that were prepared before
    /// are finished by then. While slots move, it is an [estimate](Self::estimate).
    ///
    /// # Errors
    /// As [`settle`](Self::settle).
    pub async fn keyspaces(&self, db: Option<u32>) -> Result<Rc<[String]>, ExecError> {
        Ok(self.estimated_counts(db).await?.iter().map(|count| count.text.clone()).collect())
    }

    /// How many keys each shard has in database `db`, likewise. It may wait at locks, so its caller must hold none.
    ///
    /// # Errors
    /// As [`settle`](Self::settle).
    pub async fn sizes(&self, db: u32) -> Result<Vec<i64>, ExecError> {
        let counts = self.estimated_counts(Some(db)).await?;
        try_join_all(counts.iter().map(|count| self.size_of(count, db))).await
    }

    /// The exact number of keys in database `db`. Unless its caller `holds_locks`, it waits for keys that are absent
    /// under a lock.
    ///
    /// # Errors
    /// As [`settle`](Self::settle). [`ExecError::Rejected`] if slots are moving, and there are too many keys to list them.
    pub async fn size(&self, db: u32, holds_locks: bool) -> Result<i64, ExecError> {
        let count = |deadline| self.counts_by(deadline, async move || self.while_still(|| self.count_each(Some(db))).await);
        let Some(counts) = self.together(&self.counts, Some(db), count).await? else {
            return Box::pin(self.size_by_slot(db)).await;
        };
        if holds_locks {
            return Ok(counts.iter().map(|count| count.present(db)).sum());
        }
        Ok(try_join_all(counts.iter().map(|count| self.size_of(count, db))).await?.into_iter().sum())
    }

    async fn size_by_slot(&self, db: u32) -> Result<i64, ExecError> {
        let stored = self.shards.every_shard(&Request::new(&["DBSIZE"]), db, Proto::Resp2).await?;
        let number = |reply: &Bytes| if let Ok(Value::Integer(size)) = Value::parse(reply) { size } else { 0 };
        if stored.iter().map(number).sum::<i64>() > COUNTED_BY_SLOT_MAX {
            return Err(slots_move());
        }
        self.settle(Some(db)).await?;
        let names = self.names_by_slot(Filter { db, pattern: b"*", kind: b"" }, async |_| Ok(())).await?;
        Ok(names.len() as i64)
    }

    async fn size_of(&self, count: &Count, db: u32) -> Result<i64, ExecError> {
        let returned = self.existing(db, &count.absent, None).await?;
        Ok(count.present(db).saturating_add(returned.len() as i64))
    }

    async fn estimated_counts(&self, db: Option<u32>) -> Result<Rc<[Count]>, ExecError> {
        let count = |deadline| async move {
            let counts = self.counts_by(deadline, async || self.estimate(|| self.count_each(db)).await.map(Some)).await?;
            Ok(counts.unwrap_or_default())
        };
        self.together(&self.estimates, db, count).await
    }

    /// The result of `ask` about `db`, or that of another caller. It gets the deadline for locks.
    async fn together<A: Clone, F: Future<Output = Result<A, ExecError>>>(
        &self,
        questions: &ByDatabase<A>,
        db: Option<u32>,
        ask: impl Fn(Instant) -> F,
    ) -> Result<A, ExecError> {
        let deadline = Instant::now() + self.shards.config.lock_wait_timeout;
        loop {
            match questions.answer(db, self.shards.ground_bytes(), || ask(deadline)).await {
                // The caller that has asked came earlier.
                Err(ExecError::LockWait) if Instant::now() < deadline => {}
                answer => return answer,
            }
        }
    }

    /// The counts that `ask` gets when the transactions are finished that its first call finds. `None` if it gets none.
    async fn counts_by(
        &self,
        deadline: Instant,
        ask: impl AsyncFn() -> Result<Option<Vec<Counted>>, ExecError>,
    ) -> Result<Option<Rc<[Count]>>, ExecError> {
        let mut counted = ask().await?;
        let standing = Vec::from_iter(counted.iter().flatten().flat_map(|(_, standing)| standing).cloned());
        if !standing.is_empty() {
            self.outlast(standing, deadline).await?;
            // Later transactions were not answered when this began.
            counted = ask().await?;
        }
        Ok(counted.map(|counted| counted.into_iter().map(|(count, _)| count).collect()))
    }

    async fn count_each(&self, db: Option<u32>) -> Result<Vec<Counted>, ExecError> {
        try_join_all(self.shards.upstreams.map().ids().map(|shard| self.keyspace(shard, db))).await
    }

    /// INFO's keyspace section of `shard`, and the transactions that are prepared there. The count of a large database includes locks
    /// that neither a record nor the list of holds names. While there may be any, this counts again for a short time.
    async fn keyspace(&self, shard: ShardId, db: Option<u32>) -> Result<Counted, ExecError> {
        let Some(ground) = self.shards.ground(shard, db) else { return Ok((Count::default(), Vec::new())) };
        let (end, mut tries) = (Instant::now() + self.shards.config.lease / COUNTINGS_PER_LEASE, 0);
        loop {
            let reply = self.shards.call_ground(&ground, Script::Keyspace, &[]).await?;
            let parts = elements(&reply).ok().flatten().unwrap_or_default();
            let [text, found, exact, absent] = &parts[..] else { return Err(ExecError::Unreachable) };
            if exact == ":1\r\n" || Instant::now() >= end {
                let text = Value::parse(text).ok().and_then(|text| text.text().cloned()).ok_or(ExecError::Unreachable)?;
                let mut text = String::from_utf8_lossy(&text).into_owned();
                if self.shards.upstreams.map().moves().has_copies {
                    text = Box::pin(self.without_copies(shard, &text)).await?;
                }
                return Ok((Count { text, absent: names_in(absent) }, self.standing(&ground, found).await?));
            }
            self.shards.pause(tries).await;
            tries += 1;
        }
    }

    /// The `keyspace` section of `shard` without the copies of a reshard, as far as a database is small enough to list its keys.
    async fn without_copies(&self, shard: ShardId, keyspace: &str) -> Result<String, ExecError> {
        let (map, mut text) = (self.shards.upstreams.map(), keyspace.to_owned());
        for (db, count) in Info::new(keyspace).databases().filter(|(_, count)| *count <= LISTED_MAX) {
            let names = Value::parse(&self.shards.one_shard(shard, &Request::new(&["KEYS", "*"]), db, Proto::Resp2).await?);
            let Ok(Value::Array(names)) = names else { continue };
            let own = names.iter().filter_map(Value::text).filter(|name| !is_hidden(&map, shard, name)).count();
            text = text.replace(&format!("db{db}:keys={count},"), &format!("db{db}:keys={own},"));
        }
        Ok(text)
    }

    /// The transactions that a script has found at the participants of `ground`. Participants that the server does not have are asked for
    /// at their own nodes.
    pub(crate) async fn standing(&self, ground: &Ground, reply: &Bytes) -> Result<Vec<Standing>, ExecError> {
        let (mut standing, elsewhere) = ground.found(reply)?;
        for lock_set in try_join_all(elsewhere.into_iter().map(|at| self.lock_set_members(at))).await? {
            standing.extend(lock_set);
        }
        Ok(standing)
    }

    /// The transactions in the lock set of `at`, wherever that participant is.
    async fn lock_set_members(&self, at: Participant) -> Result<Vec<Standing>, ExecError> {
        let reply = self.read_at(&at, &Request::new(&[&b"SMEMBERS"[..], &internal_keys::lock_set(&at)])).await?;
        let reply = Value::parse(&reply).map_err(|_| ExecError::Unreachable)?;
        let names = reply.items().unwrap_or_default().iter().filter_map(|name| std::str::from_utf8(name.text()?).ok()?.parse().ok());
        Ok(names.map(|tid| (at.clone(), tid)).collect())
    }

    /// Waits until all of `standing` are finished.
    ///
    /// # Errors
    /// [`ExecError::LockWait`] at the deadline, or the error of a shard that does not answer.
    pub(crate) async fn outlast(&self, standing: Vec<Standing>, deadline: Instant) -> Result<(), ExecError> {
        try_join_all(standing.iter().map(|(at, tid)| self.outlast_one(at, *tid, deadline))).await.map(drop)
    }

    async fn outlast_one(&self, at: &Participant, tid: TxnId, deadline: Instant) -> Result<(), ExecError> {
        let look = lock_set::names(at, tid);
        for tries in 0.. {
            if self.read_at(at, &look).await? != ":1\r\n" {
                return Ok(());
            }
            if Instant::now() >= deadline {
                break;
            }
            if tries % AGE_LOOKS == AGE_LOOKS - 1 && self.is_left(at, tid).await {
                let _ = tokio::time::timeout_at(deadline, self.waits.recovery.resolver.resolve(tid, at, Vec::new())).await;
            } else if tries > 0 {
                self.shards.pause(tries.min(PAUSE_DOUBLINGS_MAX)).await;
            }
        }
        Err(ExecError::LockWait)
    }

    /// Whether `tid` is prepared at `at` and its lease is over.
    async fn is_left(&self, at: &Participant, tid: TxnId) -> bool {
        let record = self.waits.recovery.inspector.inspect(tid, at).await.filter(|record| record.state == State::Prepared);
        record.is_some_and(|record| record.staged.is_some_and(|staged| record.age_ms >= staged.lease_ms as i64))
    }

    /// The reply to `request`, which reads at `at`.
    pub(crate) async fn read_at(&self, at: &Participant, request: &Request) -> Result<Bytes, ExecError> {
        let batch = Batch::new(at.clone(), Vec::new(), Vec::new());
        self.waits
            .persist(&batch, async |target| match one_phase::unguarded(&target, Proto::Resp2, request, false).await {
                Attempt::Done(error) if is_error(&error) => Attempt::Failed(ExecError::Refused(error)),
                attempt => attempt,
            })
            .await
    }
}

/// Listing more keys would block a server for too long.
const LISTED_MAX: i64 = 20_000;

/// While slots move, a count has to list the keys. More would take seconds.
const COUNTED_BY_SLOT_MAX: i64 = 200_000;

/// Counting again goes on for this part of a lease.
const COUNTINGS_PER_LEASE: u32 = 20;

/// One in so many checks also reads the record's age.
const AGE_LOOKS: u32 = 8;

/// As for locks: a live transaction is finished within a few round trips.
const PAUSE_DOUBLINGS_MAX: u32 = 3;
