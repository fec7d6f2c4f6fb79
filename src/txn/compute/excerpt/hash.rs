//! The rules for hashes. An excerpt has the fields that the calls name.

use bytes::Bytes;

use super::call::{Call, Hint};
use super::trace::{Trace, plain};

pub(super) fn rule(trace: &mut Trace<'_>, call: &Call) -> Option<Hint> {
    let sets_expiry = call.is_among("hexpire hexpireat hgetex hpersist hpexpire hpexpireat hsetex");
    let fields: Vec<&[u8]> = match call.name {
        "hlen" => Vec::new(),
        "hexists" | "hget" | "hincrby" | "hincrbyfloat" | "hsetnx" | "hstrlen" => vec![call.arg(2)],
        "hdel" | "hmget" => call.args(2).collect(),
        "hmset" | "hset" => call.args(2).step_by(2).collect(),
        _ if sets_expiry || call.is_among("hexpiretime hgetdel hpexpiretime hpttl httl") => {
            let at = (2..call.argc()).find(|at| call.is(*at, "fields"))?;
            call.args(at + 2).step_by(if call.name == "hsetex" { 2 } else { 1 }).take(call.integer(at + 1)?.try_into().ok()?).collect()
        }
        _ => return None,
    };
    trace.want(fields.iter().copied())?;
    let (before, expiring) = (trace.effects.commands.len(), || trace.item.copy.iter().flat_map(|copy| copy.arguments("HPEXPIREAT")));
    let has_expiry = expiring().next().is_some();
    match call.name {
        // Its reply does not tell whether a field had a time to live.
        "hgetex" if call.is(2, "persist") => return None,
        "hgetex" if call.argc() == 4 + fields.len() => {}
        "hgetdel" => trace.record(call, &[&[&b"HDEL"[..]], &fields[..]].concat()),
        _ if sets_expiry || call.is_among("hdel hincrby hincrbyfloat hmset hset hsetnx") => trace.repeat(call),
        _ => {}
    }
    if trace.effects.commands.len() > before {
        trace.effects.fields.extend(fields.into_iter().map(Bytes::copy_from_slice));
        trace.effects.has_expiring_fields |= sets_expiry || has_expiry;
    }
    plain()
}
