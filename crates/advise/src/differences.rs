//! Counts the commands that weft or a plain cluster would refuse, or run otherwise than one server.
//!
//! Every line counts here, not only the sample, because one refusal can matter.

use std::collections::BTreeMap;

use serde::Serialize;
use weft_redis::command::{self, CommandSpec, Handling, KeyError, Keys, Scope};
use weft_redis::slot::hash_tag;
use weft_routing::route::is_internal;
use weft_routing::slot_map::Mode;

use crate::call::{keys_of, printable, spelt};
use crate::line::Line;

#[derive(Default)]
pub(super) struct Differences {
    /// For each effect, the calls of each command that has it.
    calls: BTreeMap<Effect, BTreeMap<String, u64>>,
    /// All commands that reach a shard, with those of scripts.
    commands: u64,
    /// The first feature in use that a plain cluster lacks.
    missing_in_cluster: Option<&'static str>,
}

/// The commands that have some effect.
pub(super) struct Commands {
    /// Separated by commas.
    pub(super) names: String,
    pub(super) calls: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Effect {
    Refused(&'static str),
    Differs(&'static str),
    OtherDatabase,
}

#[derive(Debug, Serialize)]
pub(super) struct Difference {
    pub(super) commands: Vec<String>,
    pub(super) calls: u64,
    pub(super) refused: bool,
    pub(super) reason: &'static str,
}

impl Differences {
    pub(super) fn note(&mut self, spec: Option<&CommandSpec>, line: &Line<'_>) {
        if line.db != 0 {
            self.count(Effect::OtherDatabase, "commands outside database 0");
        }
        if !spec.is_some_and(|spec| matches!(spec.handling, Handling::Local | Handling::Transaction)) {
            self.commands += 1;
        }
        let Some(spec) = spec else {
            let name = printable(line.request.arg(0));
            return self.count(if name.starts_with("ft.") { SEARCH } else { UNKNOWN }, &name);
        };
        if self.missing_in_cluster.is_none() {
            self.missing_in_cluster = missing_in_cluster(spec, line);
        }
        if let Some(effect) = effect(spec, line) {
            self.count(effect, spec.name);
        }
    }

    pub(super) fn has_databases(&self) -> bool {
        self.calls.contains_key(&Effect::OtherDatabase)
    }

    /// Whether the application uses a search index. Monitoring tools list the indexes of any server.
    pub(super) fn has_searches(&self) -> bool {
        self.calls.get(&SEARCH).is_some_and(|calls| calls.keys().any(|name| name != "ft._list"))
    }

    /// A feature in use that a plain cluster lacks, wherever the keys are.
    pub(super) fn missing_in_cluster(&self) -> Option<&'static str> {
        if self.has_databases() {
            Some(DATABASES)
        } else if self.has_searches() {
            Some("a search of all nodes, unless its search module has a coordinator")
        } else {
            self.missing_in_cluster
        }
    }

    /// The commands that weft refuses.
    pub(super) fn refused(&self) -> Option<Commands> {
        self.commands_with(|effect| matches!(effect, Effect::Refused(_)))
    }

    /// The commands whose keys are not known.
    pub(super) fn unknown(&self) -> Option<Commands> {
        self.commands_with(|effect| effect == UNKNOWN)
    }

    pub(super) fn publish_share(&self) -> f64 {
        self.share_of(&[PUBLISH])
    }

    /// The part of the commands that concern all keys, such as SCAN and FLUSHDB.
    pub(super) fn keyspace_share(&self) -> f64 {
        self.share_of(&[SURVEY, FLUSH])
    }

    /// Refusals come first.
    pub(super) fn list(&self, mode: Mode) -> Vec<Difference> {
        let mut list = Vec::new();
        for (effect, calls) in &self.calls {
            let reason = match effect {
                Effect::Refused(reason) | Effect::Differs(reason) => reason,
                Effect::OtherDatabase if mode == Mode::Cluster => "only a cluster of Valkey 9 has other databases",
                Effect::OtherDatabase => continue,
            };
            let commands = calls.keys().map(|name| spelt(name)).collect();
            list.push(Difference { commands, calls: calls.values().sum(), refused: matches!(effect, Effect::Refused(_)), reason });
        }
        list
    }

    fn commands_with(&self, is_wanted: impl Fn(Effect) -> bool) -> Option<Commands> {
        let mut names = Vec::new();
        let mut total = 0;
        for (_, calls) in self.calls.iter().filter(|(effect, _)| is_wanted(**effect)) {
            names.extend(calls.keys().map(|name| spelt(name)));
            total += calls.values().sum::<u64>();
        }
        (total > 0).then(|| Commands { names: names.join(", "), calls: total })
    }

    fn share_of(&self, effects: &[Effect]) -> f64 {
        let calls = self.commands_with(|effect| effects.contains(&effect)).map_or(0, |commands| commands.calls);
        calls as f64 / self.commands.max(1) as f64
    }

    fn count(&mut self, effect: Effect, command: &str) {
        let calls = self.calls.entry(effect).or_default();
        if let Some(count) = calls.get_mut(command) {
            *count += 1;
        } else {
            let name = if calls.len() < COMMANDS_MAX { command } else { "other commands" };
            *calls.entry(name.to_owned()).or_default() += 1;
        }
    }
}

fn effect(spec: &CommandSpec, line: &Line<'_>) -> Option<Effect> {
    if keys_of(spec, &line.request).iter().any(|key| is_internal(line.request.arg(key.index as usize))) {
        return Some(Effect::Refused("keys that begin with __weft: are weft's own; if this is a shard, listen to its weft"));
    }
    Some(match (spec.handling, spec.name) {
        (_, "flushall" | "select" | "move") if line.client == b"lua" => Effect::Differs("a script that crosses shards cannot call it"),
        (Handling::Refused(reason), _) => Effect::Refused(reason),
        (Handling::Later(_), _) => Effect::Refused("weft does not support it"),
        (Handling::Disabled(_), "readonly" | "readwrite") => return None,
        (Handling::Disabled(_), _) => Effect::Refused("weft answers like a server that has it switched off"),
        (Handling::Learnt(Scope::Index), _) => SEARCH,
        (_, "swapdb") => Effect::Refused("several shards cannot swap at one instant"),
        (Handling::Keyspace(_), _) => SURVEY,
        (_, "flushall" | "flushdb") => FLUSH,
        (_, "publish") => PUBLISH,
        (_, "wait" | "waitaof") => Effect::Differs("answers with the lowest count among the shards"),
        (_, "client|list" | "client|kill" | "client|pause" | "client|unblock") => Effect::Differs("knows only the clients of one weft"),
        (_, "client|tracking") => Effect::Differs("each weft then hears of every write, which this forecast leaves out"),
        (Handling::Blocking, _) => Effect::Differs("waiting clients are served in order only within one weft"),
        _ => return None,
    })
}

/// What a plain cluster lacks for this command. `verdict` checks the slots of its keys, since a cure changes those.
fn missing_in_cluster(spec: &CommandSpec, line: &Line<'_>) -> Option<&'static str> {
    let request = &line.request;
    match spec.name {
        "move" | "swapdb" => Some(DATABASES),
        "select" if request.arg(1) != b"0" => Some(DATABASES),
        "copy" | "sort" | "sort_ro" => match command::keys(spec, request, &mut Keys::new()) {
            Err(KeyError::OtherDatabase) => Some(DATABASES),
            Err(KeyError::Pattern | KeyError::Get) => Some("SORT with BY or GET"),
            _ => None,
        },
        "eval" | "eval_ro" | "script|load" if has_no_cluster_flag(request.arg(if spec.name == "script|load" { 2 } else { 1 })) => {
            Some("scripts with the flag no-cluster")
        }
        "ssubscribe" if request.args_from(2).any(|channel| hash_tag(channel) != hash_tag(request.arg(1))) => {
            Some("SSUBSCRIBE to channels of several slots")
        }
        "subscribe" | "psubscribe" if request.args_from(1).any(|channel| channel.starts_with(b"__key")) => {
            Some("one subscription to the keyspace events of all nodes")
        }
        _ if line.client == b"lua" && matches!(spec.handling, Handling::Keyspace(_)) => Some("scripts that look at the keys of all nodes"),
        _ => None,
    }
}

fn has_no_cluster_flag(script: &[u8]) -> bool {
    let shebang = script.strip_prefix(b"#!").and_then(|rest| rest.split(|byte| *byte == b'\n').next());
    shebang.is_some_and(|shebang| memchr::memmem::find(shebang, b"no-cluster").is_some())
}

const SEARCH: Effect = Effect::Refused("an index covers one shard, unless a cluster's nodes search together");
const UNKNOWN: Effect = Effect::Differs("weft learns it from the shards; this forecast does not know its keys");
const SURVEY: Effect = Effect::Differs("visits the shards one by one, and can see half of a transaction");
const FLUSH: Effect = Effect::Differs("a plain command can find one shard empty and the next still full");
const PUBLISH: Effect = Effect::Differs("all messages go through one shard; SPUBLISH spreads them");

const DATABASES: &str = "databases other than 0";

const COMMANDS_MAX: usize = 12;
