//! The commands that MULTI queues.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::future::try_join_all;
use weft_metrics::Limit;
use weft_redis::command::{self, CommandSpec, Handling};
use weft_redis::resp::{Proto, Request, error_reply, is_option};
use weft_redis::slot::Slot;
use weft_routing::plan::{Pending, Plan};
use weft_routing::route::{self, Place, Routed};
use weft_routing::slot_map::{ShardId, SlotMap};
use weft_settings::config::TransactionConfig;
use weft_txn::{Condition, ExecError, Shards, internal_keys};

use crate::clients::budget::FREE_BYTES;
use crate::clients::pause;
use crate::clients::slow_log::{Words, cut};
use crate::weight::Weight;

/// What was queued since MULTI.
pub(crate) struct Queue {
    /// One for each command.
    pub(crate) plans: Vec<Plan>,
    /// How many plans, counted from the first, no longer share the read buffer's memory.
    detached: usize,
    /// The size of the requests, for the limit.
    pub(crate) bytes: usize,
    /// What EXEC will need for the commands, beside their bytes. The first light commands are not weighed.
    pub(crate) weight: Weight,
    /// A command was refused, so EXEC will fail.
    pub(crate) is_aborted: bool,
    /// The database for the next queued command.
    pub(crate) db: u32,
    /// The protocol version for the next command's reply.
    pub(crate) proto: Proto,
    /// The [placement](weft_routing::slot_map::Moves::placement) at MULTI.
    pub(crate) placement: u64,
    /// The name of a queued FLUSHDB or FLUSHALL.
    pub(crate) flush: Option<&'static str>,
    /// A command needs steps of its own before or after the transaction: it has no keys, or it has a cursor.
    pub(crate) has_side_steps: bool,
    /// What was queued while a client monitored.
    pub(crate) shown: Vec<Shown>,
    /// The EXEC, once it has come with conditions.
    pub(crate) conditional: Option<Box<Request>>,
}

/// A queued command for MONITOR, and the database that it is for.
pub(crate) type Shown = (u32, Request);

impl Queue {
    /// Whether CLIENT PAUSE counts one of the commands as a write.
    pub(crate) fn may_replicate(&self) -> bool {
        self.plans.iter().any(|plan| match plan.placed() {
            Some(command) => command.writes(),
            None => plan.request().is_some_and(|(spec, _)| pause::may_replicate(spec)),
        })
    }

    #[inline]
    pub(crate) fn new(db: u32, proto: Proto, placement: u64) -> Self {
        Self {
            plans: Vec::with_capacity(4),
            detached: 0,
            bytes: 0,
            weight: Weight::default(),
            is_aborted: false,
            db,
            proto,
            placement,
            flush: None,
            has_side_steps: false,
            shown: Vec::new(),
            conditional: None,
        }
    }

    /// Notes the conditions of `exec`.
    pub(crate) fn close(&mut self, exec: &Request) {
        self.conditional = (exec.argc() > 1).then(|| Box::new(exec.clone()));
    }

    /// The commands that EXEC would run.
    pub(crate) fn commands(&self) -> impl Iterator<Item = (&'static CommandSpec, &Request)> {
        self.plans.iter().filter_map(Plan::request)
    }

    /// What the client has sent from MULTI to EXEC.
    pub(crate) fn words(&self) -> Words {
        let (multi, exec) = (Request::new(&["MULTI"]), Request::new(&["EXEC"]));
        let queued = Vec::from_iter(self.commands().map(|(_, request)| request.clone()));
        Words::Transaction { args: cut([&multi].into_iter().chain(&queued).chain([&exec])), queued }
    }

    /// The commands without keys that weft passes on to shards.
    pub(crate) fn keyless(&self) -> impl Iterator<Item = &Pending> {
        self.plans.iter().filter_map(|plan| match plan {
            Plan::AnyShard(pending) | Plan::AllShards(pending) => Some(pending),
            _ => plan.message(),
        })
    }

    /// Whether a script or a function follows a PUBLISH or an SPUBLISH.
    pub(crate) fn has_script_after_message(&self) -> bool {
        let rest = self.plans.iter().skip_while(|plan| plan.message().is_none());
        rest.filter_map(Plan::request).any(|(spec, _)| spec.handling == Handling::Script)
    }

    /// Routes its messages to `place`, so that they run in that server's MULTI. Returns them.
    pub(crate) fn route_messages_to(&mut self, place: Place) -> Vec<Request> {
        let mut messages = Vec::new();
        for plan in &mut self.plans {
            if let Some(Pending { spec, request }) = plan.message() {
                messages.push(request.clone());
                *plan = Plan::OneShard(Routed::new(spec, request.clone(), place, command::Keys::new()));
            }
        }
        messages
    }

    /// Whether any of the commands has keys.
    pub(crate) fn names_keys(&self) -> bool {
        self.plans.iter().any(|plan| plan.db().is_some())
    }

    /// The conditions of its EXEC. Their keys are in database `db`, whatever SELECT is queued. The error says why EXEC is refused.
    pub(crate) fn conditions(&self, db: u32, map: &SlotMap, limits: &TransactionConfig) -> Result<Vec<Condition>, String> {
        let Some(exec) = &self.conditional else { return Ok(Vec::new()) };
        let tests = command::conditions(exec).ok_or(error_reply::CONDITION_SYNTAX)?;
        if let Some(flush) = self.flush {
            return Err(error_reply::flush_beside_others(flush));
        }
        if tests.len() > limits.watch_keys_max {
            Limit::WatchKeys.log();
            return Err(error_reply::watch_limit("watch_keys_max", limits.watch_keys_max));
        }
        if self.bytes + exec.bytes().len() > limits.queue_bytes_max {
            Limit::QueueBytes.log();
            return Err(error_reply::queue_limit("queue_bytes_max", limits.queue_bytes_max));
        }
        let placed = |((key, test), number)| {
            let key = Some(exec.arg_bytes(key)).filter(|key| !route::is_internal(key)).ok_or(error_reply::INTERNAL_KEY)?;
            Ok(Condition { place: Place::of(map, db, &key).ok_or(error_reply::CLUSTERDOWN_SLOT)?, key, test, number, revival: None })
        };
        let mut conditions = tests.into_iter().zip(0..).map(placed).collect::<Result<Vec<_>, String>>()?;
        if let Some(first) = conditions.first().filter(|_| map.is_one_server()) {
            // This one always holds. Its lock keeps scripts from writing the others' keys undeclared.
            conditions.push(Condition::absent(first.place, Bytes::from_static(internal_keys::WILDCARD)));
        }
        Ok(conditions)
    }

    /// The commands whose keys are at one participant each.
    pub(crate) fn singles(&self) -> impl Iterator<Item = &Routed> + Clone {
        self.plans.iter().filter_map(Plan::routed)
    }

    /// The participant that has all keys. `None` unless the transaction consists only of commands for it.
    pub(crate) fn only_place(&self) -> Option<Place> {
        let first = self.singles().next()?.place;
        let is_plain = |plan: &Plan| matches!(plan, Plan::OneShard(routed) if routed.place == first);
        (!self.is_aborted && !self.has_side_steps && self.plans.iter().all(is_plain)).then_some(first)
    }

    /// The length of the replies to MULTI and to all queued commands together.
    pub(crate) fn answers_len(&self) -> usize {
        "+OK\r\n".len() + "+QUEUED\r\n".len() * self.plans.len()
    }

    /// Notes that `shown` is to be shown to clients that monitor, once it has run.
    pub(crate) fn note(&mut self, shown: Shown) {
        self.shown.push(shown);
    }

    /// How much memory the queue takes until EXEC has ended.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes + self.weight.total()
    }

    /// Whether each further command has to claim its weight.
    #[inline]
    pub(crate) fn is_heavy(&self) -> bool {
        self.plans.len() >= LIGHT_COMMANDS || self.bytes > FREE_BYTES
    }

    /// Frees the commands of a transaction that is too large to run.
    pub(crate) fn forget(&mut self) {
        *self = Self { is_aborted: true, ..Self::new(self.db, self.proto, self.placement) };
    }

    /// Copies the requests out of the read buffer. EXEC has not come yet, so they may stay for long.
    pub(crate) fn detach(&mut self) {
        self.plans.iter_mut().skip(self.detached).for_each(Plan::detach);
        self.detached = self.plans.len();
    }

    /// Makes EXEC fail.
    pub(crate) fn flag_aborted(&mut self) {
        self.is_aborted = true;
    }
}

/// Whether the command takes effect at once even between MULTI and EXEC.
pub(crate) fn acts_at_once(name: &str) -> bool {
    matches!(name, "exec" | "discard" | "multi" | "watch" | "quit" | "reset")
}

/// So many commands at the start of a queue are weighed only if they have many arguments.
const LIGHT_COMMANDS: usize = 32;

/// Fails if a shard would refuse one of the queued commands that are `keyless`, or if the shard of a message cannot be reached. These
/// commands run when the others have been applied.
pub(crate) async fn vet(shards: &Shards, keyless: impl Iterator<Item = &Pending>) -> Result<(), ExecError> {
    let (map, mut asked) = (shards.upstreams.map(), BTreeMap::<ShardId, Vec<&Request>>::new());
    for Pending { spec, request } in keyless {
        let targets: Vec<ShardId> = match spec.name {
            "publish" => map.owner(Slot::FIRST).into_iter().collect(),
            "spublish" => map.owner(Slot::of(request.arg(1))).into_iter().collect(),
            _ if spec.handling == Handling::AnyShard => shards.by_health().into_iter().take(1).collect(),
            _ => map.ids().collect(),
        };
        targets.into_iter().for_each(|shard| asked.entry(shard).or_default().push(request));
    }
    let is_message = |request: &&Request| is_option(request.arg(0), "PUBLISH") || is_option(request.arg(0), "SPUBLISH");
    let verdicts = asked.iter().map(async |(shard, commands)| match shards.vet(*shard, commands).await {
        Err(ExecError::Unreachable) if !commands.iter().any(is_message) => Ok(()),
        verdict => verdict,
    });
    try_join_all(verdicts).await.map(drop)
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use bytes::BytesMut;
    use weft_redis::resp::{Limits, RequestDecoder};

    use super::*;

    /// Where the bytes of each queued request are in memory.
    fn places(queue: &Queue) -> Vec<*const u8> {
        queue.commands().map(|(_, request)| request.bytes().as_ptr()).collect()
    }

    #[test]
    fn what_waits_for_exec_leaves_the_buffer_it_was_read_into_once() {
        let mut read = BytesMut::from("*1\r\n$4\r\nPING\r\n*1\r\n$4\r\nPING\r\n");
        let mut queue = Queue::new(0, Proto::Resp2, 0);
        let mut enqueue = |queue: &mut Queue| {
            let request = RequestDecoder::new().decode(&mut read, &Limits::UNAUTHENTICATED).unwrap().unwrap();
            queue.plans.push(Plan::Proxy(Pending { spec: command::lookup(&request).unwrap(), request }));
        };
        enqueue(&mut queue);
        let read_into = places(&queue);
        queue.detach();
        let own = places(&queue);
        assert_ne!(own, read_into);
        enqueue(&mut queue);
        queue.detach();
        assert_eq!(places(&queue)[..1], own);
    }
}
