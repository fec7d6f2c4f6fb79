//! The sweeper (protocol §4): resolves the records that no lock leads to, and deletes those that are no longer needed.
//!
//! Every proxy has one, because any proxy may be the last one alive. They [take turns](self::turn) at each shard. A round visits what the
//! lock sets and record indexes name. What these lack is rare, and only a scan finds it. So each round scans a stretch of the keys, in
//! small steps, from where the last one has ended. The sweeper handles:
//!
//! | what | at the age of | becomes |
//! |---|---|---|
//! | a prepared record | `prepared_age` | resolved: its coordinator has died or has lost track of it |
//! | a committed one | `committed_age` | deleted, unless a participant is still prepared: then that one is resolved first |
//! | one whose part a shard has lost with its history | at once | noted as [torn](crate::recovery::losses::torn) |
//! | an aborted one, a tombstone | `aborted_age` | deleted |
//! | a lock without a record | `prepared_age` | deleted ([`unlock`]); the age of a hold counts from the end of its lease |
//! | a flush lock | its lease | deleted |
//! | a transaction without a record in the lock set, the list of holds or the record index | `prepared_age` | removed |
//! | a closed record that is not in the record index | `prepared_age` | entered |
//! | a copy on which a server was to compute | `prepared_age` without use | deleted |
//!
//! Ages are by the shard's clock. A committed record tells a resolver that the other participants must commit too, so it must outlive every
//! prepared one. The sweeper checks that and does not assume it. Sweepers of several proxies may handle the same record; each step
//! tolerates it.

mod doubt;
mod turn;

use std::cell::Cell;
use std::pin::pin;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::join_all;
use weft_metrics::Counter;
use weft_redis::resp::{Proto, Request, Value};
use weft_routing::slot_map::ShardId;
use weft_settings::config::SweepConfig;
use weft_shards::topology::Need;
use weft_shards::upstream::{Confirmation, Node};

use self::turn::{Chore, Turn};
use super::inspector::{self, FoundKey, Position, Walk};
use super::{Inspector, LossDetector, Resolver};
use crate::protocol::fence::Record;
use crate::protocol::forget::{self, Age};
use crate::protocol::tear::Span;
use crate::protocol::{KeyLock, LockMode, Participant, Script, State, TxnId, hold, internal_keys, unlock};
use crate::recovery::losses::effects::{SEAL, seal_of};
use crate::recovery::losses::journal::FORGET_AFTER;
use crate::recovery::losses::torn::{Suspect, is_anchor_of};
use crate::shards::Shards;

/// Searches the shards periodically for what dead proxies have left.
pub struct Sweeper {
    pub(super) shards: Rc<Shards>,
    pub(super) inspector: Rc<Inspector>,
    pub(super) resolver: Rc<Resolver>,
    pub(super) losses: Rc<LossDetector>,
}

impl Sweeper {
    /// Sweeps round after round, for ever.
    pub async fn sweep(&self, config: &SweepConfig) {
        let mut breaks = self.shards.topology.replication().subscribe_to_breaks();
        let mut last_break: Option<Instant> = None;
        loop {
            // A new primary may refuse the note of a loss at first. So rounds follow a break closely, and then less and less so.
            let interval = last_break.map_or(config.interval, |at| (at.elapsed() / 2).max(REPAIR_TIME / 2).min(config.interval));
            // Random, so that proxies do not sweep in step. A turn is over before its holder comes again.
            let (pause, mut lasts) = (interval.mul_f64(0.5 + fastrand::f64()), interval / 2);
            if tokio::time::timeout(pause, breaks.changed()).await.is_ok() {
                tokio::time::sleep(REPAIR_TIME).await;
                (last_break, lasts) = (Some(Instant::now()), lasts.min(REPAIR_TIME / 2));
            }
            let chore =
                if last_break.is_some_and(|at| at.elapsed() < config.committed_age) { Chore::SweepAfterBreak } else { Chore::Sweep };
            let shards: Vec<ShardId> = self.shards.upstreams.map().ids().collect();
            join_all(shards.into_iter().map(|shard| self.sweep_in_turn(config, shard, chore, lasts))).await;
        }
    }

    /// One round at one primary, unless another proxy has the turn. If something cannot be read now, the next round tries again.
    async fn sweep_in_turn(&self, config: &SweepConfig, shard: ShardId, chore: Chore, lasts: Duration) -> Option<()> {
        let (claim, position) = match self.turn(shard, chore, lasts).await? {
            Turn::Own(claim, note) => (claim, Cell::new(Position::of(&note).unwrap_or_default())),
            Turn::Other(_) => return Some(()),
            Turn::Common => return self.scan(config, shard, &Cell::default(), usize::MAX).await,
        };
        let mut round = pin!(self.sweep_shard(config, shard, &position));
        loop {
            let is_over = tokio::time::timeout(lasts / 3, &mut round).await.is_ok();
            if !self.keep_turn(&claim, &position.get().note()).await || is_over {
                return Some(());
            }
        }
    }

    async fn sweep_shard(&self, config: &SweepConfig, shard: ShardId, position: &Cell<Position>) -> Option<()> {
        let lists = self.inspector.lists(shard).await;
        // If the server has refused the script, the scan has to find everything.
        let pages = if lists.is_some() { ROUND_PAGES } else { usize::MAX };
        self.visit(config, shard, lists.unwrap_or_default()).await;
        self.scan(config, shard, position, pages).await
    }

    async fn scan(&self, config: &SweepConfig, shard: ShardId, position: &Cell<Position>, mut pages: usize) -> Option<()> {
        let visit = async |met| {
            self.visit(config, shard, met).await;
            pages -= 1;
            if pages == 0 { Walk::Enough } else { Walk::On }
        };
        self.inspector.walk(shard, inspector::ANY, PAGE_PAUSE, position, visit).await
    }

    async fn visit(&self, config: &SweepConfig, shard: ShardId, met: Vec<FoundKey>) {
        let mut suspects = Vec::new();
        for FoundKey { key, at } in met {
            if let Some(tid) = internal_keys::tid_of(&key) {
                suspects.extend(self.examine(tid, &at).await);
                self.tend(config, tid, &at).await;
            } else if key == internal_keys::flush_lock(&at) {
                self.tend_flush_lock(shard, &key, &at).await;
            } else if let Some(lock) = internal_keys::locked_by(&key) {
                self.tend_lock(config, &key, lock, &at).await;
            } else if internal_keys::is_copy(&key) {
                self.tend_copy(config, &key, &at).await;
            } else if key == internal_keys::lock_set(&at) {
                self.tend_holders(config, [b"SMEMBERS", &key], &at).await;
            } else if key == internal_keys::holds(&at) {
                self.tend_holders(config, [b"HKEYS", &key], &at).await;
            } else if key == internal_keys::record_index(&at) || key == internal_keys::resolved(&at) {
                self.tend_index(config, shard, &key, &at, &mut suspects).await;
            } else if key == internal_keys::turns(&at) {
                self.tend_turns(shard, &at).await;
            }
        }
        self.losses.note_suspects(suspects).await;
    }

    /// The transaction `tid`, if it is committed at `at`, and another shard has lost its part since. Its coordinator has had time for that.
    async fn examine(&self, tid: TxnId, at: &Participant) -> Option<Suspect> {
        let has_settled =
            |node: Rc<Node>| self.shards.topology.replication().with(node.address(), |server| server.since.elapsed() >= REPAIR_TIME);
        // Sweepers delete old records one shard after the other.
        if !self.losses.is_from_break(tid) || self.shards.is_older(tid, self.losses.committed_age) {
            return None;
        }
        let record = self.inspector.inspect(tid, at).await.filter(|record| matches!(record.state, State::Committed(_)))?;
        let have_settled = record
            .staged
            .iter()
            .flat_map(|staged| &staged.participants)
            .all(|at| self.shards.primary_of(at).and_then(has_settled) != Some(false));
        have_settled.then_some(())?;
        self.losses.suspect(tid, at, &record).await
    }

    /// Resolves the owner of a lock that should be gone by now. That deletes the lock if the owner has no record.
    async fn tend_lock(&self, config: &SweepConfig, key: &Bytes, lock: KeyLock, at: &Participant) -> Option<()> {
        let question = match lock.mode {
            LockMode::Shared => Request::new(&[&b"HKEYS"[..], key]),
            LockMode::Exclusive | LockMode::ExclusiveAbsent => Request::new(&[&b"GET"[..], key]),
        };
        let reply = self.shards.target(at, None)?.call(Proto::Resp2, &[question]).await.ok()?.pop()?;
        let reply = Value::parse(&reply).ok()?;
        for holder in reply.items().unwrap_or(std::slice::from_ref(&reply)).iter().filter_map(Value::text) {
            let tid: Option<TxnId> = std::str::from_utf8(holder).ok()?.split(' ').next()?.parse().ok();
            if let Some(tid) = tid.filter(|tid| self.shards.is_older(*tid, config.prepared_age))
                && !self.is_recent_hold(config, tid, at).await?
            {
                self.resolver.resolve(tid, at, vec![lock.clone()]).await;
            }
        }
        Some(())
    }

    /// Deletes all flush locks at `shard` of the owner of `key`, if its lease is over.
    ///
    /// FLUSHALL has one in every database. This opens no connection there, which `weft migrate` would take for a sign of clients.
    async fn tend_flush_lock(&self, shard: ShardId, key: &[u8], at: &Participant) -> Option<()> {
        let (Participant::Slot(_, db) | Participant::Shard { db, .. }) = at;
        let owner = self.inspector.read_in(shard, *db, &["GET", std::str::from_utf8(key).ok()?]).await?;
        let (tid, deadline) = std::str::from_utf8(owner.text()?).ok()?.split_once(' ')?;
        let time = self.inspector.read_in(shard, 0, &["TIME"]).await?;
        let seconds: u64 = std::str::from_utf8(time.items()?.first()?.text()?).ok()?.parse().ok()?;
        if deadline.parse::<u64>().ok()? / 1000 < seconds {
            let ground = self.shards.ground(shard, None)?;
            self.shards.call_ground(&ground, Script::Open, &[tid.as_bytes()]).await.ok()?;
        }
        Some(())
    }

    /// Deletes the copy of a proxy that has died.
    async fn tend_copy(&self, config: &SweepConfig, copy: &Bytes, at: &Participant) -> Option<()> {
        // A server that evicts by frequency of use does not know the idle time.
        let idle = self.inspector.ask(at, &[&b"OBJECT"[..], b"IDLETIME", copy]).await?.integer()?;
        if u64::try_from(idle).ok()? >= config.prepared_age.as_secs() {
            self.inspector.ask(at, &[&b"UNLINK"[..], copy]).await?;
        }
        Some(())
    }

    /// Resolves or unlocks the old transactions that the command `list` names. A proxy may have died after a refused prepare, or in a hold.
    async fn tend_holders(&self, config: &SweepConfig, list: [&[u8]; 2], at: &Participant) -> Option<()> {
        for tid in tids(&self.inspector.ask(at, &list).await?).filter(|tid| self.shards.is_older(*tid, config.prepared_age)) {
            if self.is_recent_hold(config, tid, at).await? {
                continue;
            }
            self.tend(config, tid, at).await;
            self.shards.target(at, None)?.eval(Proto::Resp2, Script::Unlock, &unlock::request(tid, at, &[])).await.ok()?;
        }
        Some(())
    }

    /// Whether `tid` holds keys at `at`, and has had a lease within `prepared_age`. A pipeline of slow requests renews it for as long as
    /// they take. A renewal may be late behind their replies, which must not cost the pipeline keys that no client asks for.
    async fn is_recent_hold(&self, config: &SweepConfig, tid: TxnId, at: &Participant) -> Option<bool> {
        let check = hold::lease_check(tid, at, config.prepared_age);
        let reply = self.shards.target(at, None)?.eval(Proto::Resp2, Script::Leased, &check).await;
        Some(reply.is_ok_and(|reply| reply.as_ref() == b":1\r\n"))
    }

    /// Visits the records that the record index names, or the set of resolved transactions.
    async fn tend_index(
        &self,
        config: &SweepConfig,
        shard: ShardId,
        index: &Bytes,
        at: &Participant,
        suspects: &mut Vec<Suspect>,
    ) -> Option<()> {
        let mut cursor = Bytes::from_static(b"0");
        loop {
            let page = self.inspector.ask(at, &[&b"SSCAN"[..], index, &cursor, b"COUNT", b"500"]).await?;
            let [next, members] = page.items()? else { return None };
            // A cache may have evicted the turns themselves.
            if members.items()?.iter().filter_map(Value::text).any(|member| member == "u") {
                self.tend_turns(shard, at).await;
            }
            for tid in tids(members) {
                suspects.extend(self.examine(tid, at).await);
                if self.shards.is_older(tid, config.committed_age.min(config.aborted_age)) {
                    self.tend(config, tid, at).await;
                }
            }
            self.strike_gone(index, at, tids(members).filter(|tid| self.shards.is_older(*tid, config.prepared_age)).collect()).await?;
            cursor = next.text()?.clone();
            if cursor.as_ref() == b"0" {
                return Some(());
            }
            tokio::time::sleep(PAGE_PAUSE).await;
        }
    }

    /// Removes those of `tids` from `index` whose records are gone: an older weft has deleted them.
    async fn strike_gone(&self, index: &Bytes, at: &Participant, tids: Vec<TxnId>) -> Option<()> {
        let exists =
            Vec::from_iter([Bytes::from_static(b"EXISTS")].into_iter().chain(tids.iter().map(|tid| internal_keys::record(at, *tid))));
        if tids.is_empty() || self.inspector.ask(at, &exists).await?.integer() == Some(tids.len() as i64) {
            return Some(());
        }
        for tid in tids {
            if self.inspector.inspect(tid, at).await?.state == State::Gone {
                self.inspector.ask(at, &[&b"SREM"[..], index, tid.name().as_bytes(), seal_of(tid).as_bytes()]).await?;
            }
        }
        Some(())
    }

    /// Resolves or deletes the record of `tid` at `at`, if it is old enough.
    async fn tend(&self, config: &SweepConfig, tid: TxnId, at: &Participant) -> Option<()> {
        let least = config.prepared_age.min(config.committed_age).min(config.aborted_age);
        if !self.shards.is_older(tid, least) {
            return None;
        }
        let record = self.inspector.inspect(tid, at).await?;
        let age = Duration::from_millis(record.age_ms.try_into().ok()?);
        match &record.state {
            State::Prepared if age >= config.prepared_age => {
                self.resolver.resolve(tid, at, Vec::new()).await;
            }
            State::Committed(_) if age >= config.committed_age && self.is_over(tid, at, &record).await? => {
                let ended = self.shards.moment(tid.start_ms).map_or_else(Instant::now, |begun| begun + FORGET_AFTER);
                for other in record.staged.iter().flat_map(|staged| &staged.participants) {
                    self.losses.leave_trail(other, Span::of(tid), ended);
                }
                self.forget_old(tid, at, Age::OldCommitted(config.committed_age)).await;
            }
            State::Aborted if age >= config.aborted_age && (!record.is_torn() || age >= TORN_AGE) => {
                self.forget_old(tid, at, Age::OldTombstone(config.aborted_age)).await
            }
            // A weft version without a record index may have closed this record.
            State::Committed(_) | State::Aborted => self.losses.enlist(tid, at).await?,
            State::Prepared | State::Gone => {}
        }
        Some(())
    }

    /// Whether no participant of `tid`, which is committed at `home`, is still prepared. If one is, this resolves the transaction.
    async fn is_over(&self, tid: TxnId, home: &Participant, record: &Record) -> Option<bool> {
        // A shard has finished all of its transactions before it was removed.
        for participant in record.staged.as_ref()?.participants.iter().filter(|at| *at != home && !self.shards.is_removed(at)) {
            let other = self.inspector.inspect(tid, participant).await?;
            if other.state == State::Prepared {
                self.resolver.resolve(tid, home, Vec::new()).await;
                return Some(false);
            }
            // The records of a torn transaction name the rest of its keys.
            if other.is_torn() || is_anchor_of(&other, record) || !self.is_replicated(tid, participant).await? {
                return Some(false);
            }
        }
        Some(true)
    }

    /// Whether no failover can take `at` back to where `tid` was prepared.
    async fn is_replicated(&self, tid: TxnId, at: &Participant) -> Option<bool> {
        let (node, now) = (self.shards.primary_of(at)?, Instant::now());
        if self.shards.confirm(&node, at).await != Confirmation::Enough {
            return Some(false);
        }
        if !self.shards.config.wait.is_auto() {
            return Some(true);
        }
        self.shards.look_at(&node).await.then_some(())?;
        let begun = self.shards.moment(tid.start_ms).unwrap_or(now);
        self.shards.topology.replication().with(node.address(), |server| server.replicas.need(begun, now) < Need::Decision)
    }

    async fn forget_old(&self, tid: TxnId, at: &Participant, age: Age) {
        let Some(target) = self.shards.target(at, None) else { return };
        // The next round finds what is not deleted now.
        let reply = target.eval(Proto::Resp2, Script::Forget, &forget::request(&[(at.clone(), tid)], false, age)).await;
        let counter = if matches!(age, Age::OldTombstone(_)) { Counter::SweptAborted } else { Counter::SweptCommitted };
        self.shards.counts.add(counter, reply.ok().and_then(|reply| forget::answer(&reply).ok()).unwrap_or(0));
    }
}

/// The transactions among the `members` of a list.
pub(super) fn tids(members: &Value) -> impl Iterator<Item = TxnId> {
    members
        .items()
        .unwrap_or_default()
        .iter()
        .filter_map(|member| std::str::from_utf8(member.text()?).ok()?.trim_end_matches(SEAL).parse().ok())
}

/// How many steps of the scan a round takes.
const ROUND_PAGES: usize = 100;

/// The pause between two steps.
const PAGE_PAUSE: Duration = Duration::from_millis(100);

/// How long coordinators have to repair their transactions after a shard has got another replication ID.
const REPAIR_TIME: Duration = Duration::from_secs(8);

/// How long a torn transaction stays listed.
pub const TORN_AGE: Duration = Duration::from_secs(7 * 24 * 3600);
