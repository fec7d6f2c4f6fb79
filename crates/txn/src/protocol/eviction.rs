//! Which transactions a cache can carry although it may evict their records and locks (protocol §4).
//!
//! The coordinator applies an evicted part again, and may do so twice. Another client may write in between. That harms no command whose
//! effect does not depend on the old value.
//!
//! `allkeys-random` evicts weft's keys most often. `allkeys-lru` and `allkeys-lfu` rarely pick them, unless a server replaces most of its
//! keys within seconds. A pipeline whose hold is evicted gets `LOCKWAIT` for some requests. With `allkeys-lfu`, weft needs DUMP and
//! RESTORE, and a key that a cross-shard command writes back whole counts as new.
//!
//! The model evicts any record or lock at any moment, but covers one attempt. An earlier attempt could commit late only if the network
//! delays all of its prepares, and all tombstones are evicted.

use weft_redis::command::is_harmless_write;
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
