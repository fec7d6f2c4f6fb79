//! WEFT EXPLAIN: where the keys of a command are, and how it would run. Nothing runs.
//!
//! The command is routed as if it were queued, so places and refusals are those of a real call. Round trips are those that the client waits
//! for when nothing is locked, values are small, and no replica has to confirm. `tests/txn/explain.rs` compares them with counted ones.

use std::collections::BTreeSet;

use weft_redis::command::{self, CommandSpec, Handling, KeyError, KeyRef, Scope, Sort, SplitKind};
use weft_redis::resp::{ReplyWriter, Request, error_reply};
use weft_scripts::CrossShardCommand;
use weft_shards::config::MultiKey;
use weft_shards::route::{self, Located, Place, RouteError, Routed};
use weft_shards::topology::SlotMap;
use weft_txn::path::{Batcher, Duty, InFlight, Path};
use weft_txn::{NAMED_MAX, part};

use super::sight::Sight;
use super::{field, field_or_null, integer_or_null};
use crate::commands::local;
use crate::execute::Executor;
use crate::execute::cross_shard::streams;
use crate::queue::{Element, Pending};
use crate::scripts::is_function;
use crate::session::Session;
use crate::{catalogue, errors};

/// How a command would run.
struct Explanation {
    way: Way,
    /// `None` if they depend on the data, or on the state of the connection.
    round_trips: Option<i64>,
    keys: Vec<(KeyRef, Place)>,
}

/// The ways of `docs/reference/commands.md`.
#[derive(Clone, Copy)]
enum Way {
    OneShard,
    Split,
    Snapshot,
    TwoPhase,
    LockFirst,
    Copies,
    Blocking,
    AllShards,
    Proxy,
}

impl Session {
    /// Answers `request`, which is a WEFT EXPLAIN.
    pub(crate) async fn explain(&self, request: &Request, sight: &Sight) {
        if request.argc() > ARGS_MAX || request.bytes().len() > BYTES_MAX {
            return self.reply(|reply| reply.error(error_reply::EXPLAIN_TOO_LARGE));
        }
        let request = Request::new(&Vec::from_iter(request.args_from(2)));
        if let Err(error) = command::lookup(&request) {
            catalogue::learn_all(&self.context.engine.shards, command::question(&request, error)).await;
        }
        let spec = match command::lookup(&request) {
            Ok(spec) => spec,
            Err(error) => return self.reply(|reply| errors::lookup(reply, &error, &request)),
        };
        let is_visible = |(key, place): &(KeyRef, Place)| sight.has_key(request.arg(key.index as usize), Some(place.db));
        let explained = self.explanation(spec, &request);
        self.reply(|reply| match &explained {
            Ok(explanation) if explanation.keys.iter().all(is_visible) => explanation.write(reply, &request, &self.context.upstreams.map()),
            Ok(_) => reply.error(error_reply::acl::NOPERM_KEY),
            Err(text) => reply.error(text),
        });
    }

    fn explanation(&self, spec: &'static CommandSpec, request: &Request) -> Result<Explanation, String> {
        match spec.handling {
            Handling::Keyed
            | Handling::Split(_)
            | Handling::Move
            | Handling::Blocking
            | Handling::Script
            | Handling::Learnt(Scope::Keys) => with_keys(&self.executor(), spec, request),
            Handling::Transaction if spec.name == "watch" => with_keys(&self.executor(), spec, request),
            Handling::Transaction => Err(error_reply::EXPLAIN_TRANSACTION.to_owned()),
            Handling::AnyShard => Ok(Way::OneShard.taking(1)),
            Handling::Everywhere | Handling::Keyspace(_) | Handling::Learnt(Scope::Index | Scope::Shard) => Ok(Way::AllShards.varying()),
            Handling::Local | Handling::PubSub => Ok(Way::Proxy.varying()),
            Handling::Disabled(_) if local::cluster::answers(&self.client, spec.name) => Ok(Way::Proxy.varying()),
            Handling::Disabled(text) => Err(text.to_owned()),
            Handling::Later(_) => Err(error_reply::not_supported(spec.name)),
            Handling::Refused(reason) => Err(error_reply::refused(spec.name, reason)),
        }
    }
}

fn with_keys(executor: &Executor, spec: &'static CommandSpec, request: &Request) -> Result<Explanation, String> {
    let context = &executor.context;
    let keys: Vec<(KeyRef, Place)> = match route::locate(&context.upstreams.map(), executor.db, spec, request) {
        Ok(Located::One(place, keys)) => keys.iter().map(|key| (*key, place)).collect(),
        Ok(Located::Several(keys)) => keys.to_vec(),
        Err(RouteError::Keys(KeyError::OtherDatabase)) => context.spread_over_databases(spec, request, executor.db)?.keys,
        Err(RouteError::Keys(KeyError::Pattern | KeyError::Get)) => return sort_with_patterns(executor, spec, request),
        Err(RouteError::Keys(_)) => return Err(error_reply::INVALID_ARGUMENTS.to_owned()),
        Err(error) => return Err(errors::route(&error, spec)),
    };
    let participants = participants(&keys);
    let explanation = if spec.name == "watch" {
        let way = if participants > 1 { Way::Split } else { Way::OneShard };
        way.taking(1)
    } else if matches!(spec.handling, Handling::Blocking | Handling::Keyed) && command::may_wait(spec, request) {
        Way::Blocking.varying()
    } else {
        match context.routed_element(Pending { spec, request: request.clone() }, executor.db)? {
            Element::Single(routed) => at_one(executor, &routed),
            Element::Split(plan) => in_parts(executor, spec, &plan.commands, participants)?,
            Element::CrossShardCommand(_) if matches!(spec.name, "xread" | "xreadgroup") && command::reads_each_stream_alone(request) => {
                let parts = streams::divide(spec, request, &keys).ok_or(error_reply::SYNTAX)?;
                in_parts(executor, spec, &parts, participants)?
            }
            Element::CrossShardCommand(command) => as_whole(executor, &command, participants),
            Element::Wrong(text) => return Err(text),
            _ => Way::Proxy.varying(),
        }
    };
    Ok(Explanation { keys, ..explanation })
}

/// A command whose keys are at one participant.
fn at_one(executor: &Executor, routed: &Routed) -> Explanation {
    let context = &executor.context;
    if routed.is_script() {
        let fetches_text = is_function(routed.spec) && context.scripts.cache.needs_text(&routed.request, executor.caller.is_some());
        return if executor.begins_on_copies(routed) { Way::Copies.varying() } else { Way::OneShard.taking(1 + i64::from(fetches_text)) };
    }
    let duty = if context.is_strict() { Duty::Strict } else { Duty::Relaxed };
    Way::OneShard.taking(one_phase(executor, routed, duty))
}

/// A command like MGET or MSET, of which each participant runs some `parts`.
fn in_parts(executor: &Executor, spec: &CommandSpec, parts: &[Routed], participants: usize) -> Result<Explanation, String> {
    let explanation = match executor.context.multi_key(spec) {
        MultiKey::Reject => return Err(error_reply::CROSSSLOT.to_owned()),
        MultiKey::Split => Way::Split.taking(parts.iter().map(|one| one_phase(executor, one, Duty::Strict)).max().unwrap_or(1)),
        MultiKey::Atomic if !spec.is_write() => Way::Snapshot.taking(SNAPSHOT),
        MultiKey::Atomic => {
            // A native commit first watches the record.
            let is_native = !parts.iter().all(|one| part::reply_survives_lua(one, executor.proto));
            let write = commit(participants) + i64::from(is_native);
            if spec.name == "xreadgroup" { Way::LockFirst.taking(LOCKED_READ + write) } else { Way::TwoPhase.taking(write) }
        }
    };
    Ok(explanation)
}

/// Any other command over several participants.
fn as_whole(executor: &Executor, command: &CrossShardCommand, participants: usize) -> Explanation {
    let spec = command.spec;
    if spec.split() == Some(SplitKind::PairsIfAbsent) {
        return Way::TwoPhase.taking(commit(participants));
    }
    if spec.handling == Handling::Move {
        // It locks only when it has seen an element. That look checks the source's lock, then that of its group, and then reads.
        let source = command.request.arg(1);
        let has_group = executor.context.upstreams.map().affinity().group(source).is_some_and(|group| group != source);
        let look = 2 + i64::from(has_group);
        return Way::LockFirst.taking(look + LOCKED_READ + commit(participants));
    }
    // The text of a function comes from a shard.
    let run = 1 + i64::from(is_function(spec));
    let written = BTreeSet::from_iter(command.written().map(|(place, _)| *place));
    Way::Copies.taking(if command.writes() { LOCKED_READ + run + commit(written.len()) } else { SNAPSHOT + run })
}

/// The elements decide which further keys it reads.
fn sort_with_patterns(executor: &Executor, spec: &'static CommandSpec, request: &Request) -> Result<Explanation, String> {
    let context = &executor.context;
    let keys = context.spread_sort(spec, request, executor.db)?.keys;
    let sort = Sort::parse(spec, request).map_err(str::to_owned)?;
    let explanation = match context.computations.route_sort(&sort, spec, request, executor.db) {
        Ok(Some(_)) => Way::OneShard.taking(1),
        _ if sort.destination().is_some() => Way::LockFirst.varying(),
        _ => Way::Snapshot.varying(),
    };
    Ok(Explanation { keys, ..explanation })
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
        reply.map(4);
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
    }
}

impl Way {
    fn taking(self, round_trips: i64) -> Explanation {
        Explanation { way: self, round_trips: Some(round_trips), keys: Vec::new() }
    }

    fn varying(self) -> Explanation {
        Explanation { way: self, round_trips: None, keys: Vec::new() }
    }

    fn name(self) -> &'static str {
        match self {
            Self::OneShard => "one-shard",
            Self::Split => "split",
            Self::Snapshot => "snapshot",
            Self::TwoPhase => "two-phase",
            Self::LockFirst => "lock-first",
            Self::Copies => "copies",
            Self::Blocking => "blocking",
            Self::AllShards => "all-shards",
            Self::Proxy => "proxy",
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
