//! Which transactions a cache can carry although it may evict their records and locks (protocol §4).
//!
//! The coordinator applies an evicted part again, and may do so twice. Another client may write in between. That harms no command whose
//! effect does not depend on the old value.

use weft_routing::route::Routed;

use super::part::Parts;

/// Whether `parts` only read, or only set, expire and delete, without a condition.
pub(crate) fn is_harmless(parts: &Parts) -> bool {
    let commands = || parts.values().flat_map(|part| &part.commands).map(|(_, command)| command);
    let has_condition = parts.values().any(|part| !part.watched.is_empty() || !part.conditions.is_empty());
    !commands().any(Routed::writes) || !has_condition && commands().all(overwrites)
}

fn overwrites(command: &Routed) -> bool {
    let is_about_expiry =
        |option: &[u8]| ["EX", "PX", "EXAT", "PXAT", "KEEPTTL"].iter().any(|name| option.eq_ignore_ascii_case(name.as_bytes()));
    match command.spec.name {
        "del" | "unlink" | "mset" | "setex" | "psetex" | "expire" | "pexpire" | "expireat" | "pexpireat" | "persist" => true,
        // Only an MSETEX without a condition can be split.
        "msetex" => command.spec.split(&command.request).is_some(),
        "set" => command.request.args_from(3).all(|word| is_about_expiry(word) || !word.first().is_some_and(u8::is_ascii_alphabetic)),
        _ => command.keys.is_empty() && !command.writes(),
    }
}
