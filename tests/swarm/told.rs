//! What an error tells a client about its operation: the errors of `docs/use/errors.md`, as the checkers use them.

use crate::swarm::histories::history::Outcome;
use crate::swarm::world::Event::FullMemory;
use crate::swarm::world::Feature::{Eviction, Mixed, NewCommands, TinyLimits, With};
use crate::swarm::world::World;

/// The outcome of an operation whose error `text` comes from a fault or a time-out. `None` for any other error.
pub(crate) fn outcome(text: &str) -> Option<Outcome> {
    TOLD.iter().find(|(known, _)| *known == code(text)).map(|(_, outcome)| *outcome)
}

/// Whether `text` refuses a command because of a setting of `world` that a plain server lacks. Then nothing was applied.
pub(crate) fn is_refusal(text: &str, world: &World) -> bool {
    match code(text) {
        "OOM" => world.has_any(&[With(FullMemory), TinyLimits]),
        "TXNREFUSED" => world.has(Eviction),
        // Redis 7.0 cannot hold a hash whose fields expire.
        _ if text.ends_with("has another version or other modules; nothing was applied") => world.has(Mixed) && world.has(NewCommands),
        // A shard has refused one of the commands, which is one of the cases here or in `TOLD`.
        "EXECABORT" => !world.is_calm(),
        "ERR" if text.contains("_max") || text.contains("patience_ms") => !world.is_calm(),
        _ => false,
    }
}

/// The first word of an error.
pub(crate) fn code(text: &str) -> &str {
    text.split(' ').next().unwrap_or_default()
}

const TOLD: [(&str, Outcome); 9] = [
    ("LOCKWAIT", Outcome::Failed),
    // A flush is the exception, and its checkers know that.
    ("UNAVAILABLE", Outcome::Failed),
    ("NOREPLICAS", Outcome::Failed),
    ("UNKNOWN", Outcome::Unknown),
    ("TXNUNKNOWN", Outcome::Unknown),
    ("TXNPENDING", Outcome::Committed),
    ("TXNUNCONFIRMED", Outcome::Committed),
    // The shard reads its append-only file.
    ("LOADING", Outcome::Failed),
    // The node has lost contact with the others, or has just restarted.
    ("CLUSTERDOWN", Outcome::Failed),
];
