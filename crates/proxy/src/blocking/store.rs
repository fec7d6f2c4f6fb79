//! Sends the requests of a blocked client to the shards.
//!
//! A read is cancelled when its shard stops answering. A pop is not, because it may have taken an element. So a pop goes only to a
//! server that has just answered a read or a [probe](Store::probe) of the same attempt. An older reply proves nothing: the server may have
//! frozen since, and the pop would then keep the client far beyond its timeout.
//!
//! A key that has [just delivered](super::deliveries) an element needs no probe. Every [`Pop`] has a deadline, so that a server that
//! freezes before it runs one takes nothing after weft has given it up.

use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use tokio::time::timeout;
use weft_metrics::Health;
use weft_redis::command;
use weft_redis::resp::{Proto, Request, ServerError, error_reply, is_error};
use weft_routing::plan::Pending;
use weft_routing::route::{self, Place, RouteError, Routed, Routing};
use weft_routing::slot_map::ShardId;
use weft_settings::config::Isolation;
use weft_shards::upstream::{Node, write_node};
use weft_txn::pop::{Pop, Popped};
use weft_txn::protocol::lock_set;
use weft_txn::{Condition, ExecError, Executed, Transaction, single};

use super::form::is_nothing;
use super::{Blocking, CrossShardRunner};
use crate::errors;
use crate::paused::or_detour;
use crate::weight::LOOKS_AT_ONCE;

/// One database, over all shards.
#[derive(Clone, Copy)]
pub(super) struct Store<'a> {
    blocking: &'a Blocking,
    db: u32,
}

impl<'a> Store<'a> {
    pub(super) fn new(blocking: &'a Blocking, db: u32) -> Self {
        Self { blocking, db }
    }

    /// Runs the non-blocking form of a command.
    pub(super) async fn run(self, request: &Request, proto: Proto, runner: &dyn CrossShardRunner) -> Result<Bytes, ExecError> {
        let spec = command::lookup(request).map_err(|_| ExecError::Unreachable)?;
        let route = route::route(&self.blocking.upstreams.map(), self.db, spec, request);
        if let Ok(Routing::Several(_)) = route {
            return runner.run_attempt(Pending { spec, request: request.clone() }).await;
        }
        let reply = self.run_at_one(request, proto, self.is_strict()).await?;
        self.blocking.counts.count_try(spec.name);
        Ok(reply)
    }

    /// Runs a pop or a move, on condition that the keys `absent` do not exist. `None` if that is not certain. At one participant, it fails
    /// with [`ExecError::Late`] unless the shard runs it in time.
    pub(super) async fn pop(
        self,
        request: &Request,
        absent: &[Bytes],
        proto: Proto,
        runner: &dyn CrossShardRunner,
    ) -> Result<Option<Popped>, ExecError> {
        let engine = &self.blocking.engine;
        let as_usual = async || self.run(request, proto, runner).await.map(|reply| Some(Popped { reply, expiry_ms: None }));
        let Ok(command) = self.route_to_one(request) else { return as_usual().await };
        let mut conditions = Vec::with_capacity(absent.len());
        for key in absent {
            conditions.push(Condition::absent(self.place(key).ok_or(ExecError::Unreachable)?, key.clone()));
        }
        if !absent.is_empty() && !engine.shards.may_lock(conditions.iter().map(|condition| &condition.place).chain([&command.place])) {
            conditions.clear();
        }
        let pop = Pop { command, conditions, proto };
        let result = match pop.run(&engine.waits, self.is_strict() || !absent.is_empty()).await {
            Ok(None) if pop.conditions.is_empty() => return as_usual().await,
            Ok(None) => Box::pin(self.pop_in_transaction(&pop)).await,
            result => result,
        };
        let popped = match result {
            Err(ExecError::Unmet(_)) => None,
            result => result?,
        };
        self.blocking.counts.count_try(pop.command.spec.name);
        if popped.as_ref().is_some_and(|popped| !is_nothing(&popped.reply)) {
            self.blocking.signal_key_ready(&pop.command);
        }
        Ok(popped)
    }

    /// Runs a pop with conditions whose shard cannot check a deadline.
    async fn pop_in_transaction(self, pop: &Pop) -> Result<Option<Popped>, ExecError> {
        let transaction = Transaction { commands: vec![pop.command.clone()], conditions: pop.conditions.clone(), watch: None };
        let Executed::Replies(mut replies) = self.blocking.engine.execute(transaction, pop.proto).await? else { return Ok(None) };
        Ok(replies.pop().map(|reply| Popped { reply, expiry_ms: None }))
    }

    /// Runs `push`, which undoes a pop from a key that had this expiry, and wakes the clients that wait for the key.
    pub(super) async fn give_back(self, push: &Request, expiry_ms: Option<u64>) -> Result<(), ExecError> {
        let routed = self.route_to_one(push)?;
        let reply = match Pop::give_back(&self.blocking.engine.waits, &routed, expiry_ms).await? {
            Some(reply) => reply,
            None => self.run_at_one(push, Proto::Resp2, true).await?,
        };
        if is_error(&reply) {
            return Err(ExecError::Refused(reply));
        }
        self.blocking.signal_key_ready(&routed);
        Ok(())
    }

    /// The reply to TYPE, if the shard answers. It has no lock check, which makes it cheap, but only a hint.
    pub(super) async fn type_hint(self, key: &Bytes) -> Option<Bytes> {
        self.read(key, &Request::new(&[b"TYPE", &key[..]]), false).await.ok()
    }

    /// The replies to TYPE for all `keys` at one instant.
    pub(super) async fn type_snapshot(self, keys: &[Bytes]) -> Result<Vec<Bytes>, ExecError> {
        let mut reads = Vec::with_capacity(keys.len());
        for key in keys {
            reads.push(self.route_to_one(&Request::new(&[b"TYPE", &key[..]]))?);
        }
        let snapshot = pin!(self.snapshot(reads));
        let types = self.unless_stalled(keys, snapshot).await?;
        match types.iter().find(|reply| is_error(reply)) {
            Some(error) => Err(ExecError::Refused(error.clone())),
            None => Ok(types),
        }
    }

    /// The replies to `requests` at one instant, also if one of their shards has paused writes. `None` if they do not come soon.
    pub(super) async fn read_despite_pause(self, requests: &[Request]) -> Option<Vec<Bytes>> {
        let reads: Vec<Routed> = requests.iter().map(|request| self.route_to_one(request).ok()).collect::<Option<_>>()?;
        let read = async {
            match self.blocking.detours.read(&reads, Proto::Resp2).await {
                Some(replies) => Some(replies),
                // The pause may have ended just now.
                None => self.snapshot(reads).await.ok(),
            }
        };
        timeout(DETOUR_MAX, read).await.ok()?
    }

    async fn snapshot(self, reads: Vec<Routed>) -> Result<Vec<Bytes>, ExecError> {
        let engine = &self.blocking.engine;
        if reads.windows(2).all(|pair| pair[0].place == pair[1].place) {
            single::batch(&engine.waits, &reads, Proto::Resp2).await
        } else if engine.shards.may_lock(reads.iter().map(|read| &read.place)) {
            engine.snapshots.read(reads, Proto::Resp2).await
        } else {
            // Without transactions over these shards, nothing can fill two keys at once.
            single::scatter(&engine.waits, reads, Proto::Resp2).await
        }
    }

    /// The last entry of the stream `key`, as XREVRANGE returns it.
    pub(super) async fn last_entry(self, key: &Bytes, checks_locks: bool) -> Result<Bytes, ExecError> {
        self.read(key, &last_entry_request(key), checks_locks).await
    }

    /// Like [`last_entry`](Self::last_entry), also if the stream's shard has paused writes.
    pub(super) async fn last_entry_despite_pause(self, key: &Bytes) -> Result<Bytes, ExecError> {
        let requests = [last_entry_request(key)];
        // Such a server holds its shared connections back, while it answers on others.
        if self.primary(key).is_some_and(|node| node.is_stalled() && node.health() == Health::Unable) {
            let replies = Box::pin(self.read_despite_pause(&requests)).await;
            return replies.and_then(|mut replies| replies.pop()).ok_or(ExecError::Unreachable);
        }
        let detour = async || self.blocking.detours.read(&[self.route_to_one(&requests[0]).ok()?], Proto::Resp2).await?.pop().map(Ok);
        or_detour(pin!(self.read(key, &requests[0], self.is_strict())), detour).await
    }

    async fn read(self, key: &Bytes, request: &Request, checks_locks: bool) -> Result<Bytes, ExecError> {
        let read = pin!(self.run_at_one(request, Proto::Resp2, checks_locks));
        self.unless_stalled(std::slice::from_ref(key), read).await
    }

    /// Runs a request whose keys are all at one participant.
    async fn run_at_one(self, request: &Request, proto: Proto, checks_locks: bool) -> Result<Bytes, ExecError> {
        let routed = self.route_to_one(request)?;
        let result = single::command(&self.blocking.engine.waits, routed.clone(), proto, checks_locks).await;
        if let Ok(reply) | Err(ExecError::Refused(reply)) = &result
            && let Some(error) = reply.strip_prefix(b"-")
        {
            self.blocking.upstreams.with_primary(routed.place.shard, |node| node.note_refusal(error));
        }
        if routed.writes() && result.as_ref().is_ok_and(|reply| !is_nothing(reply)) {
            self.blocking.signal_key_ready(&routed);
        }
        result
    }

    fn route_to_one(self, request: &Request) -> Result<Routed, ExecError> {
        let map = self.blocking.upstreams.map();
        let spec = command::lookup(request).map_err(|_| ExecError::Unreachable)?;
        match route::route(&map, self.db, spec, request) {
            Ok(Routing::One(routed)) => Ok(routed),
            Ok(Routing::Several(_)) => Err(ExecError::Rejected(error_reply::several_shards(spec.name))),
            Err(RouteError::Keys(error)) if errors::is_malformed(error) => {
                route::anywhere(&map, spec, request.clone()).ok_or(ExecError::Unreachable)
            }
            Err(error) => Err(ExecError::Rejected(error.text(spec))),
        }
    }

    /// Awaits `read`, which must change nothing. Cancels it when the server of one of `keys` stops answering.
    pub(super) async fn unless_stalled<T>(self, keys: &[Bytes], read: impl Future<Output = Result<T, ExecError>>) -> Result<T, ExecError> {
        let is_stalled = || keys.iter().any(|key| self.is_stalled(key));
        cancel_if(is_stalled, read).await.unwrap_or(Err(ExecError::Unreachable))
    }

    /// Waits for a fresh reply from the server of each of `keys`. Fails if one of them is stalled.
    ///
    /// The probe is a write that changes nothing, so it also detects a server that has paused writes. Its errors are ignored, because the
    /// pop that follows meets them too.
    pub(super) async fn probe(self, keys: &[Bytes]) -> Result<(), ExecError> {
        self.accepting_shards(keys).await.map(drop).ok_or(ExecError::Unreachable)
    }

    /// Whether `key` has just taken part in a successful pop or move, and its server checks deadlines and gives no reason for doubt.
    pub(super) fn has_just_delivered(self, key: &[u8]) -> bool {
        self.blocking.deliveries.is_recent(self.db, key)
            && !self.is_suspect(key)
            && self.place(key).is_some_and(|place| Pop::is_supported(&self.blocking.engine.shards, place))
    }

    /// Notes the `reply` of a pop or move with these `keys`. It is `None` if they were empty.
    pub(super) fn note_pop<'k>(self, keys: impl IntoIterator<Item = &'k Bytes>, reply: Option<&Bytes>) {
        let has_delivered = reply.is_some_and(|reply| !is_error(reply));
        for key in keys {
            self.blocking.deliveries.note(self.db, key, has_delivered);
        }
    }

    /// The shards of `keys` that count as unhealthy because of a recent refusal, but can serve a command now. If the command
    /// `is_read`, a shard need not accept writes for that.
    pub(super) async fn recovered_shards(self, keys: impl Iterator<Item = &Bytes>, is_read: bool) -> Vec<ShardId> {
        let has_refused = |node: Rc<Node>| node.health() == Health::Unable && !node.is_stalled();
        let doubtful = Vec::from_iter(keys.filter(|key| self.primary(key).is_some_and(has_refused)).cloned());
        if doubtful.is_empty() {
            return Vec::new();
        }
        if is_read {
            return Box::pin(self.readable_shards(&doubtful)).await;
        }
        Box::pin(self.accepting_shards(&doubtful)).await.unwrap_or_default()
    }

    /// Reads one of `keys` at each of their shards, and returns the shards that do not refuse that.
    async fn readable_shards(self, keys: &[Bytes]) -> Vec<ShardId> {
        let samples: BTreeMap<_, _> = keys.iter().filter_map(|key| Some((self.place(key)?.shard, key))).collect();
        let reads = samples.into_iter().map(async |(shard, key)| self.type_hint(key).await?.starts_with(b"+").then_some(shard));
        join_all(reads).await.into_iter().flatten().collect()
    }

    /// Probes the shards of `keys`, and returns those that accept the write. `None` if one of them is stalled.
    async fn accepting_shards(self, keys: &[Bytes]) -> Option<Vec<ShardId>> {
        let slots: BTreeMap<_, _> = keys.iter().filter_map(|key| self.place(key)).map(|place| (place.shard, place.slot)).collect();
        let probes = slots.into_iter().map(|(shard, slot)| async move {
            let node = self.blocking.upstreams.primary(shard)?;
            let reply = write_node(&node, 0, Proto::Resp2, &lock_set::empty_write(slot), &mut None).await.ok()?;
            if is_error(&reply) {
                return None;
            }
            self.blocking.counts.count_try("hdel");
            Some(shard)
        });
        let is_stalled = || keys.iter().any(|key| self.is_stalled(key));
        let accepted = cancel_if(is_stalled, join_all(probes)).await?;
        Some(accepted.into_iter().flatten().collect())
    }

    /// Waits until the server of each of `keys` has answered recently, or is known to be stalled.
    pub(super) async fn refresh_health(self, keys: impl Iterator<Item = &Bytes>) {
        let mut nodes: Vec<Rc<Node>> = Vec::new();
        for node in keys.filter_map(|key| self.primary(key)) {
            if !node.is_ready() && !nodes.iter().any(|other| Rc::ptr_eq(other, &node)) {
                nodes.push(node);
            }
        }
        join_all(nodes.iter().map(|node| cancel_if(move || node.is_stalled(), node.ready()))).await;
    }

    pub(super) fn is_healthy(self, key: &[u8]) -> bool {
        self.place(key).is_some_and(|place| self.blocking.engine.shards.is_well(place.shard))
    }

    /// Whether the server of `key` is known to leave requests unanswered.
    pub(super) fn is_stalled(self, key: &[u8]) -> bool {
        self.primary(key).is_some_and(|node| node.is_stalled())
    }

    /// Whether the server of `key` is late with a reply, or has refused a request recently.
    pub(super) fn is_suspect(self, key: &[u8]) -> bool {
        self.primary(key).is_some_and(|node| node.is_in_doubt())
    }

    /// Whether plain commands check the locks of transactions.
    pub(super) fn is_strict(self) -> bool {
        self.blocking.config.isolation == Isolation::Strict
    }

    pub(super) fn place(self, key: &[u8]) -> Option<Place> {
        Place::of(&self.blocking.upstreams.map(), self.db, key)
    }

    fn primary(self, key: &[u8]) -> Option<Rc<Node>> {
        self.blocking.upstreams.primary(self.place(key)?.shard)
    }
}

/// Runs `read` for each of `keys`, a limited number at a time. Returns the results before the first `None`.
pub(super) async fn read_each<T>(keys: &[Bytes], read: impl AsyncFn(&Bytes) -> Option<T>) -> Vec<T> {
    let mut results = Vec::with_capacity(keys.len());
    for chunk in keys.chunks(LOOKS_AT_ONCE) {
        for result in join_all(chunk.iter().map(|key| read(key))).await {
            let Some(result) = result else { return results };
            results.push(result);
        }
    }
    results
}

/// Whether `reply` is a server's error that goes away by itself.
pub(super) fn is_transient(reply: &[u8]) -> bool {
    ServerError::of(reply).is_some_and(ServerError::is_transient)
}

fn last_entry_request(key: &[u8]) -> Request {
    Request::new(&[&b"XREVRANGE"[..], key, b"+", b"-", b"COUNT", b"1"])
}

/// Returns the result of `work`, or `None` once `condition` holds.
async fn cancel_if<T>(condition: impl Fn() -> bool, work: impl Future<Output = T>) -> Option<T> {
    let cancelled = async {
        while !condition() {
            tokio::time::sleep(HEALTH_INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        () = cancelled => None,
        result = work => Some(result),
    }
}

/// The longest wait for a read from a shard that may be paused. It may as well be frozen.
const DETOUR_MAX: Duration = Duration::from_secs(1);

/// The worker updates the health of its servers at this interval.
const HEALTH_INTERVAL: Duration = Duration::from_millis(100);
