//! Counts the commands that weft would refuse, or run otherwise than one server. Every line counts here, because one refusal can matter.

use std::collections::BTreeMap;

use serde::Serialize;
use weft_redis::command::{CommandSpec, Handling};
use weft_shards::route::is_internal;
use weft_shards::topology::Mode;

use crate::call::{keys_of, printable};
use crate::line::Line;

/// For each effect, the calls of each command that has it.
#[derive(Default)]
pub(super) struct Differences(BTreeMap<Effect, BTreeMap<String, u64>>);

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
        let Some(spec) = spec else {
            let name = printable(line.request.arg(0));
            let effect = if name.starts_with("ft.") {
                Effect::Refused("an index covers one shard, unless a cluster's nodes search together")
            } else {
                Effect::Differs("weft learns it from the shards; this forecast does not know its keys")
            };
            return self.count(effect, &name);
        };
        if let Some(effect) = effect(spec, line) {
            self.count(effect, spec.name);
        }
    }

    pub(super) fn has_databases(&self) -> bool {
        self.0.contains_key(&Effect::OtherDatabase)
    }

    /// Refusals come first.
    pub(super) fn list(&self, mode: Mode) -> Vec<Difference> {
        let mut list = Vec::new();
        for (effect, calls) in &self.0 {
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

    fn count(&mut self, effect: Effect, command: &str) {
        let calls = self.0.entry(effect).or_default();
        if let Some(count) = calls.get_mut(command) {
            *count += 1;
        } else {
            let name = if calls.len() < COMMANDS_MAX { command } else { "other commands" };
            *calls.entry(name.to_owned()).or_default() += 1;
        }
    }
}

/// A command's name as the manual spells it. A description stays as it is.
pub(super) fn spelt(name: &str) -> String {
    if name.contains(' ') { name.to_owned() } else { name.to_uppercase().replace('|', " ") }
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
        (_, "swapdb") => Effect::Refused("several shards cannot swap at one instant"),
        (Handling::Keyspace(_), _) => Effect::Differs("visits the shards one by one, and can see half of a transaction"),
        (_, "flushall" | "flushdb") => Effect::Differs("a plain command can find one shard empty and the next still full"),
        (_, "publish") => Effect::Differs("all messages go through one shard; SPUBLISH spreads them"),
        (_, "wait" | "waitaof") => Effect::Differs("answers with the lowest count among the shards"),
        (_, "client|list" | "client|kill" | "client|pause" | "client|unblock") => Effect::Differs("knows only the clients of one weft"),
        (_, "client|tracking") => Effect::Differs("each weft then hears of every write, which this forecast leaves out"),
        (Handling::Blocking, _) => Effect::Differs("waiting clients are served in order only within one weft"),
        _ => return None,
    })
}

const COMMANDS_MAX: usize = 12;
