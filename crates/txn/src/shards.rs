//! The shards as one worker's transactions reach them: connections, settings, counters, ids, and tasks that outlive their sessions.
//!
//! Nothing here waits for a lock or knows a transaction's state. Every other part of [`txn`](super) sends through this one.

pub(super) mod durable;
pub(super) mod ground;
pub(super) mod health;
pub(super) mod questions;
mod replica_count;
pub(super) mod requesters;
mod semi_sync;
pub(super) mod target;

use std::cell::{Cell, LazyCell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use futures::future::join_all;
use tokio::task::{AbortHandle, JoinSet};
use weft_metrics::{Counter, Seldom, WorkerMetrics};
use weft_redis::resp::{Proto, Request, ServerError, Value, error_reply};
use weft_routing::route::{Place, Routed};
use weft_routing::slot_map::ShardId;
use weft_settings::config::{Current, TransactionConfig};
use weft_settings::threshold::Threshold;
use weft_shards::topology::layout::Side;
use weft_shards::topology::{Abilities, ServerFacts, Topology, rights};
use weft_shards::upstream::{Node, UpstreamError, Upstreams, by_text};

use self::questions::Questions;
use crate::outcome::{ExecError, Executed};
use crate::protocol::condition::{Condition, Deadline, RevivalLimits};
use crate::protocol::part::{self, Part, Parts};
use crate::protocol::{Batch, KeyLock, Participant, Script, Terms, TxnId, TxnIds, denial, internal_keys};

/// What all transactions of a worker need to send a request.
pub struct Shards {
    /// The worker's connections.
    pub upstreams: Rc<Upstreams>,
    /// The topology's control plane.
    pub topology: Topology,
    /// The settings for transactions.
    pub config: Current<TransactionConfig>,
    /// The worker's counters.
    pub counts: Arc<WorkerMetrics>,
    abilities: Cell<Abilities>,
    /// The [doubts](rights::doubts) about rights at the last tick.
    doubts: Cell<u64>,
    /// Commits that a missing right has delayed.
    delayed_commits: Seldom,
    ids: RefCell<TxnIds>,
    /// INFO, by its section.
    infos: Questions<&'static str, Rc<[String]>>,
    /// The loads of weft's scripts.
    loads: Questions<(), ()>,
    /// Tasks that finish transactions although no client waits for them.
    tasks: RefCell<JoinSet<()>>,
}

impl Shards {
    pub(super) fn new(
        upstreams: Rc<Upstreams>,
        topology: Topology,
        config: &'static TransactionConfig,
        ids: TxnIds,
        counts: Arc<WorkerMetrics>,
    ) -> Self {
        let (config, ids) = (Current::new(config), RefCell::new(ids));
        let abilities = Cell::new(Abilities::unproven(upstreams.map().mode()).after(&topology.facts()));
        Self {
            upstreams,
            topology,
            config,
            counts,
            abilities,
            doubts: Cell::new(rights::doubts()),
            delayed_commits: Seldom::default(),
            ids,
            infos: Questions::default(),
            loads: Questions::default(),
            tasks: RefCell::default(),
        }
    }

    /// Runs `task` until it ends, or the worker does.
    pub fn spawn(&self, task: impl Future<Output = ()> + 'static) -> AbortHandle {
        let mut tasks = self.tasks.borrow_mut();
        // Free a task that has ended, so that the allocator can hand its memory to the new one.
        tasks.try_join_next();
        tasks.spawn_local(task)
    }

    /// Which ways the servers allowed at the last tick.
    #[inline(always)]
    pub fn abilities(&self) -> Abilities {
        self.abilities.get()
    }

    /// Reads the servers' descriptions again, and frees the tasks that have ended.
    pub(super) fn tick(&self) {
        self.abilities.set(self.abilities().after(&self.topology.facts()));
        let doubts = rights::doubts();
        if self.doubts.replace(doubts) != doubts {
            self.topology.request_refresh();
        }
        let mut tasks = self.tasks.borrow_mut();
        while tasks.try_join_next().is_some() {}
    }

    /// The terms of a transaction that begins now and has no record yet.
    pub(super) fn terms(&self, proto: Proto) -> Terms {
        let tid = self.ids.borrow_mut().next(self.unix_ms());
        requesters::note_transaction(tid);
        let lease_ms = u32::try_from(self.config.lease.as_millis()).unwrap_or(u32::MAX);
        Terms {
            tid,
            participants: Bytes::new(),
            lease_ms,
            proto,
            kept_reply_bytes_max: 0,
            is_frequent: self.abilities().evicts_fresh_keys,
            deadline: None,
        }
    }

    /// The terms of an attempt that begins now, and takes the locks of `parts` in its prepares.
    pub(super) fn terms_of(&self, parts: &Parts, proto: Proto) -> Terms {
        let needs_keys = parts.len() > 1 && part::conditions(parts).any(Condition::needs_key);
        let deadline = needs_keys.then(|| self.deadline());
        Terms { deadline, ..self.terms(proto) }
    }

    /// The deadline of prepares that are sent now, on this machine's clock. Keys must live twice as long, because clocks drift.
    pub(super) fn deadline(&self) -> Deadline {
        let window = Threshold::new(self.config.lease / 8).duration();
        let window_ms = u64::from(u32::try_from(window.as_millis()).unwrap_or(u32::MAX));
        Deadline { due_ms: self.unix_ms() + window_ms, life_ms: 2 * window_ms }
    }

    /// What `read` takes from the facts of the server that has `participant`, if they are known.
    pub(super) fn fact_at<T>(&self, participant: &Participant, read: impl FnOnce(&ServerFacts) -> T) -> Option<T> {
        let map = self.upstreams.map();
        self.topology.facts().get(&map.shard(part::place(&map, participant)?.shard)?.address).map(read)
    }

    /// Whether the last probe has found the essential `right` missing at the server of `participant`.
    #[inline]
    pub(super) fn lacks(&self, participant: &Participant, right: &'static str) -> bool {
        self.abilities().lacks_essential_right && self.fact_at(participant, |facts| facts.probed.missing.contains(&right)) == Some(true)
    }

    /// The time of day in milliseconds since 1970.
    pub(super) fn unix_ms(&self) -> u64 {
        SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO).as_millis() as u64
    }

    /// That time on the clock of the shard of `place`, as far as weft has measured the difference.
    pub fn unix_ms_at(&self, place: Place) -> i64 {
        (self.unix_ms() as i64).saturating_add(self.clock_ahead_ms(place))
    }

    /// By how much the clock of the shard of `place` was ahead of weft's at its last probe.
    pub fn clock_ahead_ms(&self, place: Place) -> i64 {
        let participant = part::participant(&self.upstreams.map(), place);
        participant.and_then(|participant| self.fact_at(&participant, |facts| facts.probed.clock_ahead_ms)).unwrap_or(0)
    }

    /// The primary that has `participant` now.
    pub(super) fn primary_of(&self, participant: &Participant) -> Option<Rc<Node>> {
        self.upstreams.primary(part::place(&self.upstreams.map(), participant)?.shard)
    }

    /// Whether `tid` may have been prepared `age` ago.
    pub(super) fn is_older(&self, tid: TxnId, age: Duration) -> bool {
        self.unix_ms() >= tid.start_ms.saturating_add(age.as_millis() as u64)
    }

    /// The moment at which the clock showed `unix_ms`.
    pub(super) fn moment(&self, unix_ms: u64) -> Option<Instant> {
        Instant::now().checked_sub(Duration::from_millis(self.unix_ms().saturating_sub(unix_ms)))
    }

    /// Whether `participant` is of a static shard that has left the layout, or of the side that a migration has left.
    pub(super) fn is_removed(&self, participant: &Participant) -> bool {
        let Some(layout) = self.topology.register().map(|register| register.layout()) else { return false };
        match participant {
            Participant::Slot(..) => layout.cluster.is_none(),
            Participant::Shard { name, .. } => layout
                .removed
                .iter()
                .map(String::as_str)
                .chain(layout.standby().into_iter().flat_map(Side::keepers))
                .any(|left| *left == **name),
        }
    }

    /// The batch of `commands` and `watched` keys for the participant at `place`.
    pub(super) fn batch_of<'a>(
        &self,
        place: Place,
        commands: impl Iterator<Item = &'a Routed>,
        watched: &[Bytes],
        proto: Proto,
    ) -> Result<Batch, ExecError> {
        let map = self.upstreams.map();
        let participant: Participant = part::participant(&map, place).ok_or(ExecError::Unreachable)?;
        Ok(part::batch(participant, map.affinity(), commands, watched, proto))
    }

    /// The batch of `part` for the participant at `place`.
    pub(super) fn batch_of_part(&self, place: Place, part: &Part, proto: Proto) -> Result<Batch, ExecError> {
        let map = self.upstreams.map();
        let participant = part::participant(&map, place).ok_or(ExecError::Unreachable)?;
        Ok(part.batch(participant, map.affinity(), proto, || self.revival_limits()))
    }

    /// The locks that `parts` need.
    pub(super) fn locks_of(&self, parts: &Parts) -> Result<Vec<(Place, Vec<KeyLock>)>, ExecError> {
        parts.iter().map(|(place, part)| Ok((*place, self.batch_of_part(*place, part, Proto::Resp2)?.keys))).collect()
    }

    /// Which keys a transaction copies, because they may expire before its commit.
    pub(super) fn revival_limits(&self) -> RevivalLimits {
        let [soon_ms, very_soon_ms] = [self.config.latest_commit(), self.config.lease].map(|time| time.as_millis() as u64);
        RevivalLimits { soon_ms, very_soon_ms, bytes_max: self.config.compute_bytes_max as u64 }
    }

    /// Whether a transaction that writes may keep locks at `places`.
    pub fn may_lock<'a>(&self, places: impl Iterator<Item = &'a Place>) -> bool {
        self.refuse_unfit(places, || true).is_ok()
    }

    /// Refuses a transaction at a shard without scripts or without DEL, where no proxy could release its locks.
    ///
    /// Also refuses one that `needs_records` if a shard might [evict](crate::protocol::eviction) them.
    pub(super) fn refuse_unfit<'a>(
        &self,
        places: impl Iterator<Item = &'a Place>,
        needs_records: impl FnOnce() -> bool,
    ) -> Result<(), ExecError> {
        let (map, facts, needs_records) = (self.upstreams.map(), self.topology.facts(), LazyCell::new(needs_records));
        for shard in places.filter_map(|place| map.shard(place.shard)) {
            let Some(facts) = facts.get(&shard.address) else { continue };
            if let Some(refusal) = &facts.probed.script_refusal {
                return Err(ExecError::Rejected(error_reply::without_scripts(&shard.name, refusal)));
            }
            if facts.probed.would_keep_locks() {
                return Err(ExecError::Rejected(error_reply::without_del(&shard.name)));
            }
            if !self.config.allow_eviction && facts.may_evict_records() && *needs_records {
                return Err(ExecError::Rejected(error_reply::eviction(&shard.name, &facts.maxmemory_policy)));
            }
        }
        Ok(())
    }

    /// Refuses a MULTI that the server of `participant` would run command by command, or would never end.
    ///
    /// # Errors
    /// [`ExecError::Refused`] if the last probe has found MULTI or EXEC missing there.
    pub fn refuse_without_multi(&self, participant: &Participant) -> Result<(), ExecError> {
        match ["multi", "exec"].into_iter().find(|right| self.lacks(participant, right)) {
            Some(right) => Err(ExecError::Refused(denial::of(right))),
            None => Ok(()),
        }
    }

    /// Logs now and then that the server of `participant` has refused a commit with `error`, for a missing right.
    #[cold]
    pub(super) fn complain_of_right(&self, participant: &Participant, error: &[u8]) {
        if let Some(times) = self.delayed_commits.due(std::time::Instant::now()) {
            let shard = self.primary_of(participant).map(|node| node.address().to_string()).unwrap_or_default();
            let error = String::from_utf8_lossy(error);
            tracing::error!(%shard, %error, times, "a commit waits for a right that weft's user lacks; its keys stay locked until then");
        }
    }

    /// The result of an EXEC whose watch was lost.
    pub(super) fn watch_lost(&self) -> Executed {
        self.counts.count(Counter::WatchesLost);
        Executed::WatchBroken
    }

    /// Asks `shard` whether it would queue `commands` after MULTI. They have no keys, and run after the others of their transaction.
    ///
    /// # Errors
    /// [`ExecError::Refused`] if it would not, and [`ExecError::Unreachable`] without an answer. A shard that answers with another error
    /// gives that to the command itself.
    pub async fn vet(&self, shard: ShardId, commands: &[&Request]) -> Result<(), ExecError> {
        let request = denial::request(commands);
        let ask = async |request: &Request| self.one_shard(shard, request, 0, Proto::Resp2).await.map_err(|_| ExecError::Unreachable);
        let mut reply = ask(&request).await?;
        if ServerError::NoScript.matches(&reply) {
            reply = ask(&by_text(&request, Script::Vet.text().as_bytes())).await?;
        }
        if denial::is_denial(&reply) { Err(ExecError::Refused(reply)) } else { Ok(()) }
    }

    /// The first words of an EVAL of `text` at `shard`. The script uses no key, but an endpoint needs one.
    pub fn eval_at(&self, shard: ShardId, text: &'static str) -> Vec<Bytes> {
        match self.abilities().keep_to_one_slot().then(|| self.first_participant(shard)).flatten() {
            Some(at) => vec!["EVAL".into(), text.into(), "1".into(), internal_keys::lock_set(&at)],
            None => vec!["EVAL".into(), text.into(), "0".into()],
        }
    }

    /// Sends `request` to every shard, database `db`.
    ///
    /// # Errors
    /// [`ExecError::Unreachable`] when one does not answer; the others may have carried it out.
    pub async fn every_shard(&self, request: &Request, db: u32, proto: Proto) -> Result<Vec<Bytes>, ExecError> {
        // Wait for all replies, so that nothing of this happens after the client's next command.
        join_all(self.upstreams.map().ids().map(|shard| self.one_shard(shard, request, db, proto))).await.into_iter().collect()
    }

    /// Each shard's INFO with this `section`. Empty if one does not answer.
    pub async fn infos(&self, section: &'static str) -> Rc<[String]> {
        let ask = || async {
            let replies = self.every_shard(&Request::new(&["INFO", section]), 0, Proto::Resp2).await.unwrap_or_default();
            let text = |reply| Value::parse(reply).ok()?.text().map(|text| String::from_utf8_lossy(text).into_owned());
            replies.iter().filter_map(text).collect()
        };
        self.unless_outage(self.infos.answer(section, 0, ask)).await.unwrap_or_default()
    }

    /// Sends `request` to `shard`, database `db`.
    ///
    /// # Errors
    /// [`ExecError::Unreachable`] when it does not answer; it may have carried it out.
    pub async fn one_shard(&self, shard: ShardId, request: &Request, db: u32, proto: Proto) -> Result<Bytes, ExecError> {
        self.pipeline(shard, std::slice::from_ref(request), db, proto).await?.pop().ok_or(ExecError::Unreachable)
    }

    /// Like [`one_shard`](Self::one_shard), for several `requests` in one write.
    pub(super) async fn pipeline(&self, shard: ShardId, requests: &[Request], db: u32, proto: Proto) -> Result<Vec<Bytes>, ExecError> {
        let (deadline, mut tries) = (Instant::now() + self.config.lock_wait_timeout, 0);
        loop {
            let node = self.upstreams.primary(shard).ok_or(ExecError::Unreachable)?;
            match weft_shards::upstream::call_node(&node, db, proto, requests, &mut None).await {
                // A node that has become a replica redirects no command without keys.
                Ok(replies) if replies.iter().any(|reply| ServerError::ReadOnly.matches(reply)) && Instant::now() < deadline => {
                    self.follow(target::Redirect::Refresh, tries).await;
                    tries += 1;
                }
                Ok(replies) => return Ok(replies),
                // The shard has another server.
                Err(UpstreamError::NotSent) if node.is_closed() => {}
                Err(_) => return Err(ExecError::Unreachable),
            }
        }
    }

    /// Loads weft's own scripts at every shard, after a client has flushed all scripts. A shard that does not answer gets them when it is
    /// next connected to.
    pub async fn load_scripts(&self) {
        let load = || async {
            let loads = Script::ALL.map(Script::load);
            join_all(loads.iter().map(|load| self.every_shard(load, 0, Proto::Resp2))).await;
        };
        self.loads.answer((), 0, load).await;
    }

    /// Waits for unfinished transactions, for as long as a client would.
    pub async fn finish(&self) {
        let mut tasks = self.tasks.take();
        // Other proxies finish the rest.
        let _ = tokio::time::timeout(self.config.patience, async { while tasks.join_next().await.is_some() {} }).await;
    }
}
