//! The rules for commands that take a key of any type, and touch none of its elements.

use super::Kind;
use super::call::{Call, Hint};
use super::trace::{Trace, plain};

pub(super) fn rule(trace: &mut Trace<'_>, call: &Call) -> Option<Hint> {
    let kind = trace.excerpt.kind;
    match call.name {
        "exists" | "expiretime" | "msetnx" | "pexpiretime" | "pttl" | "setnx" | "touch" | "ttl" => {}
        "type" if kind != Kind::Other => {}
        "mget" if !matches!(kind, Kind::String | Kind::Other) => {}
        "del" | "mset" | "psetex" | "setex" | "unlink" => trace.is_replaced = call.reply.error().is_none(),
        "set" if (3..call.argc()).all(|at| call.is(at, "nx xx ex px exat pxat keepttl") || call.integer(at).is_some()) => {
            trace.is_replaced = call.has_result();
        }
        "persist" | "expire" | "pexpire" | "expireat" | "pexpireat" if call.counted() == 0 => {}
        "persist" => trace.effects.sets_expiry = true,
        "expire" | "pexpire" | "expireat" | "pexpireat" => return expire(trace, call),
        _ if call.destination().is_some() && call.keys.iter().all(|at| Some(*at) == call.destination() || !trace.is_at(call, *at)) => {}
        // The excerpt has the type of the value.
        _ if call.keys.len() == 1 && call.frame.starts_with(b"-WRONGTYPE") && !matches!(kind, Kind::String | Kind::Other) => {}
        _ => return None,
    }
    plain()
}

fn expire(trace: &mut Trace<'_>, call: &Call) -> Option<Hint> {
    let time_ms = call.integer(2)? * if call.name.starts_with('p') { 1 } else { 1000 };
    trace.effects.sets_expiry = true;
    match time_ms {
        ..=0 => trace.is_replaced = true,
        _ if call.name.ends_with("at") => trace.expires_ms = trace.expires_ms.into_iter().chain([time_ms]).min(),
        // The excerpt could expire between two commands of the run.
        1..1000 => return None,
        _ => {}
    }
    plain()
}

/// Whether `call` has stored its result in the key.
pub(super) fn is_overwritten(trace: &Trace<'_>, call: &Call) -> bool {
    let has_stored = call.has_result() && (call.counted() > 0 || !call.is_among("copy renamenx"));
    has_stored && call.destination().is_some_and(|at| trace.is_at(call, at))
}
