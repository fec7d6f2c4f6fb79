//! Which transactions a cache can carry although it may evict their records and locks (protocol §4).
//!
//! The coordinator applies an evicted part again, and may do so twice. Another client may write in between. That harms no command whose
//! effect does not depend on the old value.

use weft_redis::command::CommandSpec;
use weft_redis::resp::Request;
use weft_routing::route::Routed;

use super::part::Parts;

/// Whether `parts` only read, or only set, expire and delete, without a condition.
pub(crate) fn is_harmless(parts: &Parts) -> bool {
    let commands = || parts.values().flat_map(|part| &part.commands).map(|(_, command)| command);
    let has_condition = parts.values().any(|part| !part.watched.is_empty() || !part.conditions.is_empty());
    let is_safe =
        |command: &Routed| command.keys.is_empty() && !command.writes() || is_harmless_write(command.spec, &command.request, false);
    !commands().any(Routed::writes) || !has_condition && commands().all(is_safe)
}

/// Whether a lost lock cannot make the write `request` wrong. If it `rests_on_reads`, a script may have chosen it for values that another
/// client has changed since. Then only a deletion is harmless, because a cache may drop any key at any time.
pub fn is_harmless_write(spec: &CommandSpec, request: &Request, rests_on_reads: bool) -> bool {
    let is_about_expiry =
        |option: &[u8]| ["EX", "PX", "EXAT", "PXAT", "KEEPTTL"].iter().any(|name| option.eq_ignore_ascii_case(name.as_bytes()));
    match spec.name {
        "del" | "unlink" => true,
        _ if rests_on_reads => false,
        "mset" | "setex" | "psetex" | "expire" | "pexpire" | "expireat" | "pexpireat" | "persist" => true,
        // Only an MSETEX without a condition can be split.
        "msetex" => spec.split(request).is_some(),
        "set" => request.args_from(3).all(|word| is_about_expiry(word) || !word.first().is_some_and(u8::is_ascii_alphabetic)),
        _ => false,
    }
}
