//! A client's WATCH and MULTI: the keys that it watches, the commands that it has queued, and what will make its EXEC fail.
//!
//! The queue holds what Redis would hold. A command over several participants is queued in parts, one for each participant, and the replies
//! are merged again. weft answers some commands itself (PING, SELECT, CLIENT …), or asks all shards (KEYS, DBSIZE …). These run when EXEC
//! comes, before or after the others, with their reply in its place.
//! A queued SELECT takes effect on the routing of the commands after it.
//! FLUSHDB and FLUSHALL are queued only in transactions that neither name nor watch keys: together they would not be atomic.
//!
//! EXEC gets a route like any other request. That route [takes the queue](Transaction::take_queue), and runs it.
//!
//! WATCH inside MULTI gets an error and leaves the transaction intact, as in Redis. That also holds in front of Valkey, which would abort
//! it.
//!
//! If a shard lacks or forbids a command, the client still gets QUEUED, and EXEC is refused with the shard's reason. In a transaction that
//! runs on copies, another shard may run the command instead.

use std::collections::BTreeMap;

use bytes::Bytes;
use weft_metrics::Limit;
use weft_redis::command::{self, CommandSpec, Flags, Handling, KeyRef, Scope};
use weft_redis::resp::{Request, error_reply};
use weft_routing::plan::{Pending, Placed, Plan, Planner};
use weft_routing::route::Place;
use weft_txn::ContentionHint;
use weft_txn::watch::Watch;

use super::client::Client;
use crate::clients::budget::Kept;
use crate::clients::pause;
use crate::clients::state::Queued;
use crate::commands::local;
use crate::queue::{Queue, acts_at_once};
use crate::weight;

/// The transaction that a client is putting together.
pub(super) struct Transaction {
    /// Set from MULTI to EXEC.
    queue: Option<Box<Queue>>,
    /// The keys that EXEC depends on.
    watch: Option<Watch>,
    /// The part of the memory budget that these keys take.
    watch_memory: Kept,
    /// What the last EXEC over watched keys tells about the next one.
    pub(super) contention_hint: ContentionHint,
}

impl Transaction {
    pub(super) fn new(client: &Client, contention_hint: ContentionHint) -> Self {
        Self { queue: None, watch: None, watch_memory: Kept::new(&client.context.clients.budget), contention_hint }
    }

    /// Whether the client is between MULTI and EXEC.
    pub(super) fn is_open(&self) -> bool {
        self.queue.is_some()
    }

    pub(super) fn is_watching(&self) -> bool {
        self.watch.is_some()
    }

    /// Whether the client has sent WATCH or MULTI, and has not ended them.
    pub(super) fn has_begun(&self) -> bool {
        self.is_open() || self.is_watching()
    }

    pub(super) fn queue(&self) -> Option<&Queue> {
        self.queue.as_deref()
    }

    pub(super) fn queue_mut(&mut self) -> Option<&mut Queue> {
        self.queue.as_deref_mut()
    }

    /// The queue, if `pending` is the EXEC that runs it.
    pub(super) fn queue_run_by(&self, pending: &Pending) -> Option<&Queue> {
        self.queue().filter(|_| pending.spec.name == "exec")
    }

    /// The memory of the queue.
    pub(super) fn buffered(&self) -> usize {
        self.queue().map_or(0, Queue::bytes)
    }

    /// Whether a command of `spec` is to be queued instead of run.
    #[inline(always)]
    pub(super) fn queues(&self, spec: &CommandSpec) -> bool {
        self.is_open() && !acts_at_once(spec.name)
    }

    /// The database of the client's next command, after the SELECTs that it has queued.
    pub(super) fn next_db(&self, client: &Client) -> u32 {
        self.queue().map_or(client.db(), |queue| queue.db)
    }

    /// Whether CLIENT PAUSE counts `pending` as a write. For EXEC, the queued commands decide.
    pub(super) fn may_replicate(&self, pending: &Pending) -> bool {
        match self.queue_run_by(pending) {
            Some(queue) => queue.may_replicate(),
            None => pause::may_replicate(pending.spec),
        }
    }

    /// Whether `pending` is a blocking command that runs now, and not in a transaction.
    pub(super) fn may_block(&self, pending: &Pending) -> bool {
        let is_keyed = matches!(pending.spec.handling, Handling::Blocking | Handling::Keyed);
        !self.is_open() && is_keyed && command::may_wait(pending.spec, &pending.request)
    }

    /// Answers MULTI, DISCARD and UNWATCH, and a misplaced EXEC or WATCH. These only concern the transaction, and so need no route.
    /// Returns false for any other command.
    pub(super) fn answer(&mut self, client: &mut Client, spec: &CommandSpec) -> bool {
        match (spec.name, self.is_open()) {
            ("multi", true) => client.reply_error(error_reply::NESTED_MULTI),
            ("watch", true) => client.reply_error(error_reply::WATCH_INSIDE_MULTI),
            ("discard", false) => client.reply_error(error_reply::DISCARD_WITHOUT_MULTI),
            ("exec", false) => client.reply_error(error_reply::EXEC_WITHOUT_MULTI),
            ("multi", false) => {
                self.queue = Some(Box::new(Queue::new(client.db(), client.proto(), client.context.barrier.placement())));
                client.state.profile.queued = Some(Queued { commands: 0, bytes: 0 });
                client.reply_ok();
            }
            ("discard", true) | ("unwatch", false) => {
                self.discard(client);
                client.reply_ok();
            }
            _ => return false,
        }
        true
    }

    /// Drops the queue, and ends the watch.
    pub(super) fn discard(&mut self, client: &mut Client) {
        self.take_queue(client);
        self.watch = None;
        self.watch_memory.set(0);
    }

    /// Ends the MULTI, and returns what was queued.
    pub(super) fn take_queue(&mut self, client: &mut Client) -> Option<Box<Queue>> {
        client.state.profile.queued = None;
        self.queue.take()
    }

    /// Takes the watch for an EXEC. Its memory counts until [`discard`](Self::discard).
    pub(super) fn take_watch(&mut self) -> Option<Watch> {
        self.watch.take()
    }

    /// Refuses a command with `text`, so that it is not queued. As in Redis, an EXEC that fails for any reason ends the transaction.
    pub(super) fn refuse(&mut self, client: &mut Client, spec: &CommandSpec, text: &str) {
        if spec.name == "exec" {
            self.discard(client);
            return client.refuse_outright(|reply| reply.error(&error_reply::exec_abort(text)));
        }
        self.flag_aborted();
        client.refuse_outright(|reply| reply.error(text));
    }

    /// Notes that a command was not queued, so that EXEC fails.
    pub(super) fn flag_aborted(&mut self) {
        if let Some(queue) = &mut self.queue {
            queue.flag_aborted();
        }
    }

    /// If `pending` is the EXEC, replaces each queued command that the client may no longer run by the error that it gets. Returns whether
    /// there is any.
    pub(super) fn deny_queued(&mut self, client: &Client, pending: &Pending) -> bool {
        let Some(queue) = &mut self.queue else { return false };
        if pending.spec.name != "exec" {
            return false;
        }
        let mut db = client.db();
        let mut has_denial = false;
        for plan in &mut queue.plans {
            let Some((spec, request)) = plan.request() else { continue };
            if spec.name == "select" {
                db = client.selected_by(request).unwrap_or(db);
            }
            let denial = client.denied_since(spec, request, db);
            if let Some(text) = denial.as_deref().or_else(|| client.denied_patterns(spec, request, db)) {
                *plan = Plan::error(text);
                has_denial = true;
            }
        }
        has_denial
    }

    /// Queues `pending`, or answers why not.
    pub(super) fn enqueue(&mut self, client: &mut Client, pending: Pending) {
        let Some(queue) = &mut self.queue else { return };
        match admit_to_queue(client, queue, pending, self.watch.is_some()) {
            Ok(plan) => {
                queue.plans.push(plan);
                client.state.profile.queued = Some(Queued { commands: queue.plans.len() as u32, bytes: queue.bytes });
                client.reply(|reply| reply.simple("QUEUED"));
            }
            Err(text) => {
                queue.flag_aborted();
                client.reply_error(&text);
            }
        }
    }

    /// WATCH. The session sends nothing else until every participant has answered. If the client disconnects while it waits in the keys'
    /// queue, that is noticed at its turn.
    pub(super) async fn watch(&mut self, client: &Client, Placed { spec, mut request, keys, .. }: Placed) {
        let context = &client.context;
        request.detach();
        let keys = by_place(&request, &keys);
        if keys.len() > 1 {
            context.counts.count_cross_shard(spec.name);
        }
        let watched = self.watch.as_ref().map_or(0, Watch::len);
        let limit = context.config.transactions.watch_keys_max;
        if watched + request.argc() - 1 > limit {
            client.log_limit(Limit::WatchKeys);
            return client.reply_error(&error_reply::watch_limit("watch_keys_max", limit));
        }
        let kept = self.watch_memory.bytes();
        if !self.watch_memory.try_set(kept + weight::of_watch(&request, keys.len())) {
            return client.reply_error(error_reply::TOO_MUCH_KEPT);
        }
        match context.engine.watches.watch(&mut self.watch, keys, &self.contention_hint, client.proto()).await {
            Ok(()) => client.reply_ok(),
            Err(error) => client.deliver(Err(error.of_read())),
        }
        let now_watched = self.watch.as_ref().map_or(0, Watch::len);
        if now_watched == watched {
            self.watch_memory.set(kept);
        }
    }
}

/// Checks that the transaction can take `pending`, and plans it.
fn admit_to_queue(client: &Client, queue: &mut Queue, pending: Pending, is_watching: bool) -> Result<Plan, String> {
    let Pending { spec, request } = &pending;
    let limits = &client.context.config.transactions;
    queue.bytes += request.bytes().len();
    if queue.plans.len() >= limits.queue_commands_max {
        client.log_limit(Limit::QueueCommands);
        return Err(error_reply::queue_limit("queue_commands_max", limits.queue_commands_max));
    }
    if queue.bytes > limits.queue_bytes_max {
        client.log_limit(Limit::QueueBytes);
        return Err(error_reply::queue_limit("queue_bytes_max", limits.queue_bytes_max));
    }
    if spec.flags.contains(Flags::NO_MULTI) {
        return Err(error_reply::NOT_IN_TRANSACTION.to_owned());
    }
    if let Some(text) = client.denied_patterns(spec, request, queue.db) {
        return Ok(Plan::error(text));
    }
    match spec.handling {
        Handling::Learnt(Scope::Keys) if spec.flags.contains(Flags::NOSCRIPT) => return Err(error_reply::learnt_in_multi(spec.name)),
        Handling::Cursor => queue.has_side_steps = true,
        _ => {}
    }
    let plan = plan_queued(client, pending, queue.db)?;
    if plan.db().is_none() {
        return admit_keyless(client, queue, plan, is_watching);
    }
    if let Some(flush) = queue.flush {
        return Err(error_reply::flush_beside_others(flush));
    }
    // The plan keeps its parts. Making them now, command by command, keeps a large EXEC from holding up the worker.
    let _parts = plan.commands();
    Ok(plan)
}

#[inline(always)]
fn plan_queued(client: &Client, pending: Pending, db: u32) -> Result<Plan, String> {
    let map = client.context.upstreams.map();
    Planner { db, is_queued: true, ..client.planner(&map) }.plan(pending).map_err(|refusal| refusal.text)
}

/// Checks that a command without keys can be part of the transaction, and notes what it changes for the commands after it.
fn admit_keyless(client: &Client, queue: &mut Queue, plan: Plan, is_watching: bool) -> Result<Plan, String> {
    let Some((spec, request)) = plan.request() else { return Ok(plan) };
    queue.has_side_steps = true;
    match spec.name {
        // By itself a flush is as atomic as outside of a transaction.
        "flushall" | "flushdb" if !is_watching && !queue.names_keys() => queue.flush = Some(spec.name),
        "flushall" | "flushdb" => return Err(error_reply::flush_beside_others(spec.name)),
        "select" => queue.db = client.selected_by(request).unwrap_or(queue.db),
        "hello" => {
            if let Some(proto) = local::greeted(request, &client.context.clients.users).filter(|proto| *proto != queue.proto) {
                queue.proto = proto;
                return Ok(Plan::Hello(plan.into()));
            }
        }
        // UNWATCH comes too late to change anything.
        "unwatch" => return Ok(Plan::Reply(Bytes::from_static(b"+OK\r\n"))),
        "monitor" => return Ok(Plan::error(error_reply::MONITOR_IN_TRANSACTION)),
        "ssubscribe" => return Ok(Plan::error(error_reply::SSUBSCRIBE_IN_TRANSACTION)),
        name => match spec.handling {
            Handling::Everywhere if spec.flags.contains(Flags::BLOCKING) => return Err(error_reply::NOT_IN_TRANSACTION.to_owned()),
            Handling::Everywhere if spec.is_write() => return Err(error_reply::everywhere_in_multi(name)),
            Handling::Learnt(_) if spec.is_write() => return Err(error_reply::learnt_without_keys(name)),
            _ => {}
        },
    }
    Ok(plan)
}

/// Plans the commands of `queue` again if keys have changed their shard since MULTI.
pub(super) fn replan(client: &Client, queue: &mut Queue) -> Result<(), String> {
    if queue.placement != client.context.barrier.placement() {
        for plan in &mut queue.plans {
            let Some(((spec, request), db)) = plan.request().zip(plan.db()) else { continue };
            *plan = plan_queued(client, Pending { spec, request: request.clone() }, db)?;
        }
    }
    Ok(())
}

/// The keys of a request, grouped by place.
fn by_place(request: &Request, keys: &[(KeyRef, Place)]) -> Vec<(Place, Vec<Bytes>)> {
    let mut places: BTreeMap<Place, Vec<Bytes>> = BTreeMap::new();
    for (key, place) in keys {
        places.entry(*place).or_default().push(request.arg_bytes(key.index as usize));
    }
    places.into_iter().collect()
}
