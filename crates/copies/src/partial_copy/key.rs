//! The rules for commands that take a key of any type, and touch none of its elements.

use weft_redis::command::{Part, ValueType, Writes};
use weft_redis::resp::ServerError;

use super::hint::Hint;
use super::trace::{Trace, plain};
use crate::call::Call;

pub(super) fn rule(trace: &mut Trace<'_>, call: &Call) -> Option<Hint> {
    let kind = trace.partial_copy.kind;
    let is_option = |at| call.is(at, "nx xx ex px exat pxat keepttl") || call.integer(at).is_some();
    let (destination, is_collection) = (call.touch.destination(), !matches!(kind, ValueType::String | ValueType::Other));
    match call.touch.part {
        Part::Overwrite if call.name == "set" => trace.is_replaced = (3..call.argc()).all(is_option).then(|| call.has_result())?,
        Part::Delete | Part::Overwrite => trace.is_replaced = call.reply.error().is_none(),
        Part::Expiry if call.counted() > 0 && call.name != "persist" => return expire(trace, call),
        Part::Key | Part::Expiry => {}
        _ if call.name == "type" && kind != ValueType::Other || call.name == "mget" && is_collection => {}
        _ if destination.is_some() && call.keys.iter().all(|at| Some(*at) == destination || !trace.is_at(call, *at)) => {}
        // The partial copy has the type of the value.
        _ if call.keys.len() == 1 && ServerError::WrongType.matches(&call.frame) && is_collection => {}
        _ => return None,
    }
    plain()
}

fn expire(trace: &mut Trace<'_>, call: &Call) -> Option<Hint> {
    let time_ms = call.integer(2)? * if call.name.starts_with('p') { 1 } else { 1000 };
    match time_ms {
        ..=0 => trace.is_replaced = true,
        _ if call.name.ends_with("at") => trace.expires_ms = trace.expires_ms.into_iter().chain([time_ms]).min(),
        // The partial copy could expire between two commands of the run.
        1..1000 => return None,
        _ => {}
    }
    plain()
}

/// Whether `call` has stored its result in the key.
pub(super) fn is_overwritten(trace: &Trace<'_>, call: &Call) -> bool {
    let has_stored = call.has_result() && (call.counted() > 0 || call.touch.writes != Writes::IfAny);
    has_stored && call.touch.destination().is_some_and(|at| trace.is_at(call, at))
}
