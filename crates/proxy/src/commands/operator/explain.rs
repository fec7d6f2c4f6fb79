//! WEFT EXPLAIN: shows the plan of a command, and counts its round trips. Nothing runs.
//!
//! Round trips are those that the client waits for when nothing is locked, values are small, and no replica has to confirm.
//! `tests/txn/explain.rs` compares them with counted ones.
//!
//! | `way` | The command | Usual round trips |
//! |---|---|---|
//! | `one-shard` | runs on one static shard, or in one slot | 1 |
//! | `split` | runs in independent parts, as with `multi_key: split` | 1 |
//! | `snapshot` | reads several shards at one moment, like MGET | 2 |
//! | `two-phase` | is a transaction, like MSET | 2 |
//! | `lock-first` | locks and reads its keys before it commits, like LMOVE | 5 to 7 |
//! | `copies` | runs on one shard with copies of the keys, like RENAME or a script | 5, or 3 if it cannot write |
//! | `blocking`, `all-shards`, `proxy` | waits, goes to every shard, or is handled by weft | nil: they vary |
//!
//! A script is judged by its declared and computed keys, and by whether its last call needed others.

use std::collections::BTreeSet;

use bytes::Bytes;
use weft_metrics::Limit;
use weft_redis::command::script::Unproven;
use weft_redis::command::{self, Handling, KeyRef};
use weft_redis::resp::{ReplyWriter, Request, error_reply};
use weft_routing::plan::{Pending, Placed, Plan, Planner, Way};
use weft_routing::route::{self, Located, Place, Reach, RouteError, Routed, Routing};
use weft_routing::slot_map::SlotMap;
use weft_scripts::plan::{Call, CallWay, Occasion};
use weft_txn::path::{Batcher, Duty, InFlight, Path};
use weft_txn::{NAMED_MAX, part};

use super::sight::Sight;
use super::{field, field_or_null, integer_or_null};
use crate::clients::ClientState;
use crate::execute::Executor;
use crate::execute::cross_shard::streams;
use crate::scripts::usage::write_proof;
use crate::scripts::{Scripts, is_function};
use crate::{catalogue, errors};

/// How a command would run.
struct Explanation {
    way: Way,
    /// `None` if they depend on the data, or on the state of the connection.
    round_trips: Option<i64>,
    keys: Vec<(KeyRef, Place)>,
    /// The proof of a script or function, or why it has none.
    proof: Option<Result<Reach, Unproven>>,
}

/// The reply to `request`, which is a WEFT EXPLAIN of `client`.
pub(crate) async fn explain(executor: &Executor, client: &ClientState, request: &Request) -> Bytes {
    let mut out = Vec::new();
    let mut reply = ReplyWriter::new(&mut out, executor.proto);
    if request.argc() > ARGS_MAX || request.bytes().len() > BYTES_MAX {
        client.shared().log_limit(Limit::Explain);
        reply.error(error_reply::EXPLAIN_TOO_LARGE);
        return out.into();
    }
    let request = Request::new(&Vec::from_iter(request.args_from(2)));
    if let Err(error) = command::lookup(&request) {
        catalogue::learn_all(&executor.services.engine.shards, command::question(&request, error)).await;
    }
    fetch_text(&executor.services.scripts, &request).await;
    let request = with_computed_keys(executor, &request).unwrap_or(request);
    let map = executor.services.upstreams.map();
    let planner = Planner { is_cluster_client: client.cluster.is_some(), ..executor.planner(&map) };
    let sight = Sight::of(client);
    let is_visible = |(key, place): &(KeyRef, Place)| sight.has_key(request.arg(key.index as usize), Some(place.db));
    match command::lookup(&request).map(|spec| explanation(executor, planner, Pending { spec, request: request.clone() })) {
        Ok(Ok(explanation)) if explanation.keys.iter().all(is_visible) => explanation.write(&mut reply, &request, &map),
        Ok(Ok(_)) => reply.error(error_reply::acl::NOPERM_KEY),
        Ok(Err(text)) => reply.error(&text),
        Err(error) => errors::lookup(&mut reply, &error, &request),
    }
    out.into()
}

/// Looks the script of `request` up in the store, if this process does not know it.
async fn fetch_text(scripts: &Scripts, request: &Request) {
    if command::lookup(request).is_ok_and(|spec| scripts.cache.lacks_text(spec, request)) {
        scripts.cannot_find(request.arg(1)).await;
    }
}

/// `request` as it would run, if it calls a script that would declare its computed keys.
fn with_computed_keys(executor: &Executor, request: &Request) -> Option<Request> {
    let spec = command::lookup(request).ok().filter(|spec| spec.handling == Handling::Script)?;
    let map = executor.services.upstreams.map();
    let Ok(Routing::One(call)) = route::route(&map, executor.db, spec, request) else { return None };
    Some(executor.call_planner(&map, Occasion::Alone).declare(&call)?.request)
}

fn explanation(executor: &Executor, planner: Planner<'_>, pending: Pending) -> Result<Explanation, String> {
    if matches!(pending.spec.name, "multi" | "exec" | "discard" | "unwatch") {
        return Err(error_reply::EXPLAIN_TRANSACTION.to_owned());
    }
    let Pending { spec, request } = pending.clone();
    let plan = planner.plan(pending).map_err(|refusal| refusal.text)?;
    let keys = match &plan {
        Plan::OneShard(routed) => Located::One(routed.place, routed.keys.clone()).into_keys(),
        // These plans have no keys. A blocking command is routed anew at each attempt.
        Plan::Blocking(Pending { spec, request }) | Plan::Malformed(Pending { spec, request }) => {
            match route::locate(planner.map, planner.db, spec, request) {
                Ok(located) => located.into_keys(),
                Err(RouteError::Keys(_)) => return Err(error_reply::INVALID_ARGUMENTS.to_owned()),
                Err(error) => return Err(error.text(spec)),
            }
        }
        _ => plan.placed().map(|placed| placed.keys.clone()).unwrap_or_default(),
    };
    let mut explanation =
        Explanation { way: plan.way(), round_trips: round_trips(executor, &plan, participants(&keys)), keys, proof: None };
    if spec.handling == Handling::Script {
        let is_spread = plan.way() == Way::Copies;
        let call = Call { spec, request: &request, db: executor.db, keys: explanation.keys.len(), hidden: 0, is_spread };
        let (_, call_plan) = executor.call_planner(planner.map, Occasion::Alone).look_up(&call);
        explanation.proof = Some(call_plan.proof);
        if call_plan.way == CallWay::OnCopies && !is_spread {
            explanation.way = Way::Copies;
            explanation.round_trips = None;
        }
    }
    Ok(explanation)
}

fn round_trips(executor: &Executor, plan: &Plan, participants: usize) -> Option<i64> {
    let services = &executor.services;
    Some(match plan {
        Plan::OneShard(call) if call.is_script() => {
            let fetches_text = is_function(call.spec) && services.scripts.cache.needs_text(&call.request, executor.caller.is_some());
            1 + i64::from(fetches_text)
        }
        Plan::OneShard(routed) => one_phase(executor, routed, if services.is_strict() { Duty::Strict } else { Duty::Relaxed }),
        Plan::Parts(way, parts) => of_parts(executor, *way, parts.commands(), participants),
        Plan::Copies(command) | Plan::Streams(Way::Copies, command) => on_copies(command),
        Plan::Streams(way, command) => {
            of_parts(executor, *way, &streams::divide(command.spec, &command.request, &command.keys)?, participants)
        }
        Plan::Move(command) => {
            // It locks only when it has seen an element. For that it checks the source's lock, then that of its group, and then reads.
            let source = command.request.arg(1);
            let has_group = services.upstreams.map().affinity().group(source).is_some_and(|group| group != source);
            2 + i64::from(has_group) + LOCKED_READ + commit(participants)
        }
        Plan::Sort(Way::OneShard, _) | Plan::Watch(_) | Plan::AnyShard(_) | Plan::Malformed(_) => 1,
        Plan::Sort(..) | Plan::Blocking(_) | Plan::AllShards(_) | Plan::Proxy(_) | Plan::Exec(_) | Plan::Hello(_) | Plan::Reply(_) => {
            return None;
        }
    })
}

/// The round trips of a command of which each participant runs some `parts`.
fn of_parts(executor: &Executor, way: Way, parts: &[Routed], participants: usize) -> i64 {
    // A commit outside Lua first watches the record.
    let is_native = !parts.iter().all(|part| part::reply_survives_lua(part, executor.proto));
    let write = commit(participants) + i64::from(is_native);
    match way {
        Way::Split => parts.iter().map(|part| one_phase(executor, part, Duty::Strict)).max().unwrap_or(1),
        Way::Snapshot => SNAPSHOT,
        Way::LockFirst => LOCKED_READ + write,
        _ => write,
    }
}

fn on_copies(command: &Placed) -> i64 {
    // The text of a function comes from a shard.
    let run = 1 + i64::from(is_function(command.spec));
    let written = BTreeSet::from_iter(command.written().map(|(place, _)| *place));
    if command.writes() { LOCKED_READ + run + commit(written.len()) } else { SNAPSHOT + run }
}

fn participants(keys: &[(KeyRef, Place)]) -> usize {
    BTreeSet::from_iter(keys.iter().map(|(_, place)| *place)).len()
}

/// The round trips of a plain command at one participant. The native path first watches the locks.
fn one_phase(executor: &Executor, routed: &Routed, duty: Duty) -> i64 {
    let path = Path::choose(std::iter::once(routed), duty, executor.proto, InFlight::default(), &mut Batcher(|| true));
    1 + i64::from(path == Some(Path::Native))
}

/// The round trips of prepare and commit. The anchors of a large transaction prepare between the two.
fn commit(participants: usize) -> i64 {
    2 + i64::from(participants > NAMED_MAX)
}

impl Explanation {
    fn write(&self, reply: &mut ReplyWriter<'_>, request: &Request, map: &SlotMap) {
        reply.map(if self.proof.is_some() { 6 } else { 4 });
        field(reply, "way", self.way.name());
        reply.bulk(b"round-trips");
        integer_or_null(reply, self.round_trips);
        reply.bulk(b"participants");
        reply.integer(participants(&self.keys) as i64);
        reply.bulk(b"keys");
        reply.array(self.keys.len());
        for (key, place) in &self.keys {
            let name = request.arg(key.index as usize);
            reply.map(4);
            reply.bulk(b"key");
            reply.bulk(name);
            field_or_null(reply, "group", map.affinity().group(name));
            reply.bulk(b"slot");
            integer_or_null(reply, map.locate(name).map(|(slot, _)| slot.index() as i64));
            field_or_null(reply, "shard", map.shard(place.shard).map(|shard| shard.name.as_bytes()));
        }
        if let Some(proof) = self.proof {
            write_proof(reply, proof.err());
        }
    }
}

/// The round trips to read under a watch, and to learn that nothing has changed.
const SNAPSHOT: i64 = 2;

/// The round trips to hold the keys, and to read them.
const LOCKED_READ: i64 = 2;

/// No client's budget covers the routed command, so it has to be small.
const ARGS_MAX: usize = 10_000;
const BYTES_MAX: usize = 1024 * 1024;
