//! The engine that carries out transactions in one worker: the clock, the ids, the connections, and the tasks that outlive their sessions.

use std::cell::{Cell, RefCell};
use std::collections::HashSet;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use futures::future::{join_all, try_join_all};
use tokio::task::{JoinSet, yield_now};

use crate::config::{Config, Current, TransactionConfig};
use crate::metrics::{Counter, WorkerMetrics};
use crate::node_addr::NodeAddr;
use crate::resp::{Limits, Proto, Request};
use crate::route::{Place, Routed};
use crate::topology::{ShardId, Topology};
use crate::txn::coordinator::Parts;
use crate::txn::coordinator::anchor::NAMED_MAX;
use crate::txn::coordinator::early_ack::PendingAcks;
use crate::txn::group::{self, Groups};
use crate::txn::one_phase;
use crate::txn::outcome::ExecError;
use crate::txn::protocol::part::{self, Part, divide};
use crate::txn::protocol::path::{Batcher, Duty, InFlight, Path};
use crate::txn::protocol::{Batch, LockKeys, Participant, Script, Terms, TxnId, TxnIds, denial};
use crate::txn::recovery::Forgettable;
use crate::txn::shards::durable::Confirmation;
use crate::txn::shards::target::{Attempt, Redirect};
use crate::txn::wait::latch::Latches;
use crate::txn::wait::permits::Permits;
use crate::txn::watch::Watch;
use crate::txn::watch::expiry::without_revivals;
use crate::txn::watch::lot::Lots;
use crate::txn::watch::parking::Thinking;
use crate::upstream::{Node, UpstreamError, Upstreams};

/// Carries out transactions, and the commands that must respect them.
pub struct Engine {
    /// Itself, for tasks that outlive the session that started them.
    pub(super) this: Weak<Self>,
    pub(super) upstreams: Rc<Upstreams>,
    pub(super) topology: Topology,
    pub(super) config: Current<TransactionConfig>,
    pub(super) counts: Arc<WorkerMetrics>,
    pub(super) ids: RefCell<TxnIds>,
    /// Tasks that finish transactions although no client waits for them, and those that forget committed records.
    pub(super) tasks: RefCell<JoinSet<()>>,
    /// Transactions of other proxies that this worker is resolving.
    pub(super) resolving: RefCell<HashSet<TxnId>>,
    /// Shared by all workers.
    pub(super) latches: Arc<Latches>,
    /// Limits how many transactions over the same shards run at once.
    pub(super) permits: Permits,
    /// Groups of transactions that wait together for a group commit.
    pub(super) groups: Groups,
    pub(super) recent: RefCell<group::Recent>,
    /// The watches that may be parked, and the connections that parked ones share.
    pub(super) thinking: Thinking,
    pub(super) lots: Lots,
    /// Committed transactions whose records will be deleted.
    pub(super) forgettable: RefCell<Forgettable>,
    /// The nodes whose replicas confirmed everything when the node was last asked.
    pub(super) confirming: RefCell<HashSet<NodeAddr>>,
    /// When the next flush may begin.
    pub(super) next_flush: Cell<tokio::time::Instant>,
    /// What clients may send.
    pub limits: Limits,
    /// Permits for the connections that computations over several participants may hold, and their total number.
    pub(super) computing: tokio::sync::Semaphore,
    pub(super) computing_max: usize,
    now: Cell<Instant>,
}

/// The result of an EXEC that was carried out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Executed {
    /// The reply frame of each command, in order.
    Replies(Vec<Bytes>),
    /// A watched key has changed: nothing was applied.
    WatchBroken,
}

impl Engine {
    /// The engine of a worker. `ids` name its transactions, `counts` are its counters, `upstreams` has its connections. All workers share
    /// `latches`.
    pub fn new(
        upstreams: Rc<Upstreams>,
        topology: Topology,
        config: &'static Config,
        ids: TxnIds,
        counts: Arc<WorkerMetrics>,
        latches: Arc<Latches>,
    ) -> Rc<Self> {
        // The other half stays for all other commands.
        let computing_max = config.upstream.leased_connections_max.div_ceil(2);
        Rc::new_cyclic(|this| Self {
            this: Weak::clone(this),
            upstreams,
            topology,
            config: Current::new(&config.transactions),
            counts,
            ids: RefCell::new(ids),
            tasks: RefCell::new(JoinSet::new()),
            resolving: RefCell::default(),
            latches,
            permits: Permits::default(),
            groups: RefCell::default(),
            recent: RefCell::default(),
            thinking: Thinking::default(),
            lots: Lots::default(),
            forgettable: RefCell::default(),
            confirming: RefCell::default(),
            next_flush: Cell::new(tokio::time::Instant::now()),
            limits: Limits {
                bulk_bytes_max: u32::try_from(config.limits.bulk_bytes_max).unwrap_or(u32::MAX),
                inline_bytes_max: u32::try_from(config.limits.inline_bytes_max).unwrap_or(u32::MAX),
                ..Limits::default()
            },
            computing: tokio::sync::Semaphore::new(computing_max),
            computing_max,
            now: Cell::new(Instant::now()),
        })
    }

    /// Goes on with changed settings.
    pub fn configure(&self, config: &'static TransactionConfig) {
        self.config.set(config);
    }

    /// The time of the last tick.
    pub fn now(&self) -> Instant {
        self.now.get()
    }

    /// Sets the time. To be called a few times a second.
    pub fn tick(&self, now: Instant) {
        self.now.set(now);
        self.park_due(now);
        self.recent.take();
        let mut tasks = self.tasks.borrow_mut();
        while tasks.try_join_next().is_some() {}
    }

    /// Waits for unfinished transactions, for as long as a client would.
    pub async fn finish(&self) {
        let mut tasks = self.tasks.take();
        // Other proxies finish the rest.
        let _ = tokio::time::timeout(self.config.patience, async { while tasks.join_next().await.is_some() {} }).await;
    }

    /// Carries out one command at its participant, respecting locks if `strict`. Users' scripts always respect them: they need a connection
    /// of their own anyway, and an error that a script makes up must not be taken for a redirect.
    ///
    /// # Errors
    /// See [`ExecError`].
    pub async fn single(&self, command: Routed, proto: Proto, strict: bool) -> Result<Bytes, ExecError> {
        let write = command.writes();
        let duty = if strict { Duty::Strict } else { Duty::Relaxed };
        let path = Path::choose([&command].into_iter(), duty, proto, InFlight::default(), &mut Batcher(|| false));
        if !matches!(path, Some(Path::Plain | Path::Checked)) {
            return self.batch(&[command], proto).await.map(|mut replies| replies.pop().unwrap_or_default());
        }
        let batch = self.batch_of(command.place, std::iter::once(&command), &[], proto)?;
        if path == Some(Path::Checked) {
            // Check the key's lock and its group's lock one by one, then read the key. While a slot moves key by key, the three may be on
            // different nodes, and no node answers for several. A transaction that takes a lock after its check prepares after the read
            // began. So the read may stand before it in the order.
            for exists in LockKeys::against(&batch).each() {
                self.persist(&batch, async |target| one_phase::check(&target, proto, &exists).await).await?;
            }
        }
        self.persist(&batch, async |target| one_phase::unguarded(&target, proto, &command.request, write).await).await
    }

    /// Carries out `commands`, at least one and all at one participant, in one atomic step.
    ///
    /// # Errors
    /// See [`ExecError`].
    pub async fn batch(&self, commands: &[Routed], proto: Proto) -> Result<Vec<Bytes>, ExecError> {
        self.batch_at(commands, proto, false).await.map(|(replies, _)| replies)
    }

    /// Like [`batch`](Self::batch), with the node that carried it out, if the caller `confirms` the commands there.
    async fn batch_at(&self, commands: &[Routed], proto: Proto, confirms: bool) -> Result<(Vec<Bytes>, Option<Rc<Node>>), ExecError> {
        let Some(first) = commands.first() else { return Ok((Vec::new(), None)) };
        let batch = self.batch_of(first.place, commands.iter(), &[], proto)?;
        // In a slot that moves, a second command may find its key elsewhere after the first has run.
        let may_migrate = commands.len() == 1 && !confirms;
        self.persist(&batch, async |target| {
            let choose = |may_batch: bool| {
                let mut batcher = Batcher(|| may_batch && target.armed(proto).is_some_and(|batcher| batcher.is_ready()));
                Path::choose(commands.iter(), Duty::Atomic, proto, InFlight::default(), &mut batcher)
            };
            let done = |attempt: Attempt<_>| attempt.map(|replies| (replies, Some(Rc::clone(target.node()))));
            let path = match choose(true) {
                Some(Path::Batched) if let Some(attempt) = one_phase::armed(&target, proto, &batch).await => return done(attempt),
                Some(Path::Batched) => choose(false),
                path => path,
            };
            let attempt = match path {
                Some(Path::Atomic) => one_phase::read(&target, proto, &batch, self.config.lock_wait_timeout).await,
                Some(Path::Scripted) => match one_phase::scripted(&target, proto, &batch).await {
                    Attempt::Redirected(Redirect::TryAgain | Redirect::Ask(_)) if may_migrate => {
                        Box::pin(self.write_migrating(first, &batch, proto)).await
                    }
                    attempt => attempt,
                },
                // Rare: boxed, so that not every transaction reserves room for it.
                _ => Box::pin(one_phase::native(&target, proto, &batch, self.config.lock_wait_timeout)).await,
            };
            done(attempt)
        })
        .await
    }

    /// Carries out EXEC: `commands` on all their participants or on none. A `client` that checks locks may be answered before commit.
    ///
    /// # Errors
    /// See [`ExecError`].
    pub async fn exec(
        self: &Rc<Self>,
        commands: Vec<Routed>,
        proto: Proto,
        client: Option<&Rc<PendingAcks>>,
    ) -> Result<Executed, ExecError> {
        let same = commands.windows(2).all(|pair| pair[0].place == pair[1].place);
        if !same && commands.len() > COMMANDS_AT_ONCE {
            yield_now().await;
        }
        // Boxed, so that a transaction over shards reserves no room for the other kinds.
        match () {
            () if same => self.counted(Box::pin(self.exec_at_one(&commands, proto)).await),
            () if !commands.iter().any(Routed::writes) => {
                let scripts: Vec<usize> = (0..commands.len()).filter(|position| commands[*position].is_script()).collect();
                undenied(Box::pin(self.snapshot(commands, proto)).await?, &scripts).map(Executed::Replies)
            }
            () => group::exec(self, divide(commands), proto, client).await,
        }
    }

    /// Asks `shard` whether it would queue `commands` after MULTI. They have no keys, and run after the others of their transaction.
    ///
    /// # Errors
    /// [`ExecError::Refused`] if it would not. A shard that does not tell gives its error to the command itself.
    pub async fn vet(&self, shard: ShardId, commands: &[&Request]) -> Result<(), ExecError> {
        let request = denial::request(commands);
        let ask = async |request| self.one_shard(shard, request, 0, Proto::Resp2).await.unwrap_or_default();
        let (mut reply, load) = (ask(&request).await, Script::Vet.load());
        if reply.starts_with(b"-NOSCRIPT") {
            ask(&load).await;
            reply = ask(&request).await;
        }
        if denial::is_denial(&reply) { Err(ExecError::Refused(reply)) } else { Ok(()) }
    }

    /// Like [`exec`](Self::exec), if no key of `watch` has changed.
    ///
    /// # Errors
    /// See [`ExecError`].
    pub async fn exec_watching(
        self: &Rc<Self>,
        mut commands: Vec<Routed>,
        watch: Watch,
        proto: Proto,
        client: Option<&Rc<PendingAcks>>,
    ) -> Result<Executed, ExecError> {
        let mut revived = 0;
        // Rare: boxed, so that not every EXEC reserves room for it.
        if self.expires_soon(&watch) {
            let Some(revivals) = Box::pin(self.revivals(&commands, &watch)).await? else { return self.counted(Ok(self.watch_lost())) };
            revived = revivals.len();
            commands.splice(..0, revivals);
        }
        let executed = self.exec_if_unchanged(commands, watch, proto, client).await?;
        Ok(if revived > 0 { Box::pin(without_revivals(executed, revived)).await } else { executed })
    }

    /// Chooses the way of an EXEC after WATCH.
    async fn exec_if_unchanged(
        self: &Rc<Self>,
        commands: Vec<Routed>,
        mut watch: Watch,
        proto: Proto,
        client: Option<&Rc<PendingAcks>>,
    ) -> Result<Executed, ExecError> {
        // Keep the ticket until the end: the next client in the WATCH queue is admitted then.
        let ticket = watch.take_ticket();
        ticket.iter().for_each(|ticket| ticket.prolong(self.config.lease));
        if watch.is_lost(&self.upstreams) {
            return self.counted(Ok(self.watch_lost()));
        }
        let path = Path::choose(commands.iter(), Duty::Watched, proto, InFlight::default(), &mut Batcher(|| false));
        let mut parts = divide(commands);
        for (place, keys) in watch.places() {
            parts.entry(*place).or_default().watched.extend(keys.iter().cloned());
        }
        if let Some((place, part)) = parts.first_key_value().filter(|_| path == Some(Path::Scripted) && parts.len() == 1)
            && let Some(watching) = watch.take_apart(*place)
        {
            let batch = self.batch_of_part(*place, part, proto)?;
            let node = part.commands.iter().any(|(_, command)| command.writes()).then(|| self.upstreams.primary(place.shard)).flatten();
            if node.is_some() {
                self.refuse_unconfirmable(std::iter::once(place)).await?;
            }
            let executed = Box::pin(watching.exec(self, &batch, proto)).await;
            return self.counted(self.confirmed(executed, node, &batch.participant).await);
        }
        // Anchors prepare last, so the watch of an anchor would be left over when another participant refuses.
        if parts.len() <= NAMED_MAX
            && watch.is_apart()
            && let Some(executed) = self.exec_at_once(&parts, &mut watch, proto, client).await?
        {
            return Ok(executed);
        }
        // Rare: boxed, so that not every EXEC reserves room for it.
        Box::pin(self.exec_holding(parts, watch, proto, client)).await
    }

    /// Carries out EXEC by taking all locks first.
    async fn exec_holding(
        self: &Rc<Self>,
        parts: Parts,
        watch: Watch,
        proto: Proto,
        client: Option<&Rc<PendingAcks>>,
    ) -> Result<Executed, ExecError> {
        let keys = parts.iter().map(|(place, part)| Ok((*place, self.batch_of_part(*place, part, proto)?.keys)));
        let keys = keys.collect::<Result<Vec<_>, ExecError>>()?;
        let hold = self.hold(keys, tokio::time::Instant::now() + self.config.lock_wait_timeout).await?;
        let mut commands: Vec<_> = parts.into_values().flat_map(|part| part.commands).collect();
        commands.sort_unstable_by_key(|(position, _)| *position);
        let commands = commands.into_iter().map(|(_, command)| command).collect();
        let executed = hold.exec(commands, Some(watch), proto, client).await?;
        Ok(executed.unwrap_or_else(|| self.watch_lost()))
    }

    /// Carries out EXEC where one participant has all keys and nothing is watched.
    async fn exec_at_one(&self, commands: &[Routed], proto: Proto) -> Result<Executed, ExecError> {
        let writes = commands.iter().any(Routed::writes);
        let Some(place) = commands.first().map(|command| command.place).filter(|_| writes) else {
            return self.batch(commands, proto).await.map(Executed::Replies);
        };
        self.refuse_unconfirmable(std::iter::once(&place)).await?;
        let participant = part::participant(&self.upstreams.map(), place).ok_or(ExecError::Unreachable)?;
        let (replies, node) = self.batch_at(commands, proto, !self.config.wait.is_off()).await?;
        self.confirmed(Ok(Executed::Replies(replies)), node, &participant).await
    }

    /// Holds `executed` back until replicas of the node that carried it out have confirmed it.
    async fn confirmed(
        &self,
        executed: Result<Executed, ExecError>,
        node: Option<Rc<Node>>,
        participant: &Participant,
    ) -> Result<Executed, ExecError> {
        let (Ok(Executed::Replies(_)), Some(node)) = (&executed, node) else { return executed };
        match self.confirm(&node, participant).await {
            Confirmation::Enough => executed,
            Confirmation::TooFew => Err(ExecError::Unconfirmed),
            // The node's successor may not have it.
            Confirmation::Lost => Err(ExecError::OutcomeUnknown),
        }
    }

    /// Counts the result of an EXEC that one participant could carry out.
    fn counted(&self, executed: Result<Executed, ExecError>) -> Result<Executed, ExecError> {
        self.counts.count(match &executed {
            Ok(Executed::Replies(_)) | Err(ExecError::Unconfirmed) => Counter::OnePhaseCommitted,
            Ok(Executed::WatchBroken) => Counter::OnePhaseWatch,
            Err(ExecError::OutcomeUnknown) => Counter::OnePhaseUnknown,
            Err(_) => Counter::OnePhaseRefused,
        });
        executed
    }

    /// Carries out `commands` if none of the keys `absent`, each with its place, exists; `None` if one does.
    ///
    /// # Errors
    /// See [`ExecError`].
    pub async fn exec_if_absent(
        self: &Rc<Self>,
        commands: Vec<Routed>,
        absent: Vec<(Place, Bytes)>,
        proto: Proto,
    ) -> Result<Option<Vec<Bytes>>, ExecError> {
        let mut parts = divide(commands);
        absent.into_iter().for_each(|(place, key)| parts.entry(place).or_default().absent.push(key));
        match group::exec(self, parts, proto, None).await? {
            Executed::Replies(replies) => Ok(Some(replies)),
            Executed::WatchBroken => Ok(None),
        }
    }

    /// Whether transactions may keep locks at `places`: a shard might evict them.
    pub fn may_lock<'a>(&self, places: impl Iterator<Item = &'a Place>) -> bool {
        self.refuse_eviction(places).is_ok()
    }

    /// Sends each command to its participant, all at once, without atomicity between them.
    ///
    /// # Errors
    /// See [`ExecError`]; what other participants did stays done.
    pub async fn scatter(&self, commands: Vec<Routed>, proto: Proto) -> Result<Vec<Bytes>, ExecError> {
        try_join_all(commands.into_iter().map(|command| self.single(command, proto, true))).await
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
        Ok(part.batch(participant, map.affinity(), proto))
    }

    /// Sends `request` to any shard.
    ///
    /// # Errors
    /// [`ExecError::Unreachable`] when no shard answers.
    pub async fn any_shard(&self, request: &Request, proto: Proto) -> Result<Bytes, ExecError> {
        for node in self.upstreams.primaries() {
            if let Ok(mut replies) = crate::upstream::call(&node.shared(0, proto), std::slice::from_ref(request)).await {
                return replies.pop().ok_or(ExecError::Unreachable);
            }
        }
        Err(ExecError::Unreachable)
    }

    /// Sends `request` to every shard, database `db`.
    ///
    /// # Errors
    /// [`ExecError::Unreachable`] when one does not answer; the others may have carried it out.
    pub async fn every_shard(&self, request: &Request, db: u32, proto: Proto) -> Result<Vec<Bytes>, ExecError> {
        // Wait for all replies, so that nothing of this happens after the client's next command.
        join_all(self.upstreams.map().ids().map(|shard| self.one_shard(shard, request, db, proto))).await.into_iter().collect()
    }

    /// Loads weft's own scripts at every shard, after a client has flushed all scripts. A shard that does not answer gets them when it is
    /// next connected to.
    pub async fn load_scripts(&self) {
        let loads = Script::ALL.map(Script::load);
        join_all(loads.iter().map(|load| self.every_shard(load, 0, Proto::Resp2))).await;
    }

    /// Sends `request` to `shard`, database `db`.
    ///
    /// # Errors
    /// [`ExecError::Unreachable`] when it does not answer; it may have carried it out.
    pub async fn one_shard(&self, shard: ShardId, request: &Request, db: u32, proto: Proto) -> Result<Bytes, ExecError> {
        loop {
            let node = self.upstreams.primary(shard).ok_or(ExecError::Unreachable)?;
            match crate::upstream::call(&node.shared(db, proto), std::slice::from_ref(request)).await {
                Ok(mut replies) => return replies.pop().ok_or(ExecError::Unreachable),
                // The shard has another server.
                Err(UpstreamError::NotSent) if node.is_closed() => {}
                Err(_) => return Err(ExecError::Unreachable),
            }
        }
    }

    /// The terms of a transaction that begins now and has no record yet.
    pub(super) fn terms(&self, proto: Proto) -> Terms {
        let tid = self.ids.borrow_mut().next(self.unix_ms());
        let lease_ms = u32::try_from(self.config.lease.as_millis()).unwrap_or(u32::MAX);
        Terms { tid, participants: Bytes::new(), lease_ms, proto, kept_reply_bytes_max: 0 }
    }

    /// The time of day in milliseconds since 1970.
    pub(super) fn unix_ms(&self) -> u64 {
        SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO).as_millis() as u64
    }
}

/// The `replies` of a snapshot, unless a server has refused one of its commands. Those at the positions `scripts` may reply anything.
fn undenied(replies: Vec<Bytes>, scripts: &[usize]) -> Result<Vec<Bytes>, ExecError> {
    match replies.iter().enumerate().find(|(position, reply)| denial::is_denied(reply) && scripts.binary_search(position).is_err()) {
        Some((_, denial)) => Err(ExecError::Refused(denial.clone())),
        None => Ok(replies),
    }
}

/// A transaction of more commands lets the worker serve its other clients before each of its longer loops.
pub(super) const COMMANDS_AT_ONCE: usize = 512;
