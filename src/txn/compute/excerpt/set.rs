//! The rules for sets. An excerpt has the members that the calls name, and some that the key's shard has drawn at random.

use bytes::Bytes;

use super::call::{Call, Hint};
use super::trace::{Trace, plain};
use crate::resp::ReplyWriter;
use crate::txn::compute::copy::image::Words;

pub(super) fn rule(trace: &mut Trace<'_>, call: &Call) -> Option<Hint> {
    match call.name {
        "scard" | "sismember" | "smismember" => _ = trace.want(call.args(2))?,
        "sadd" | "srem" => {
            trace.want(call.args(2))?;
            trace.gone.extend(call.args(2).filter(|_| call.name == "srem").map(Bytes::copy_from_slice));
            trace.repeat(call);
        }
        "smove" => {
            trace.want(call.args(3))?;
            trace.gone.insert(call.request.arg_bytes(3));
            trace.record(call, &[if trace.is_at(call, 1) { b"SREM" } else { b"SADD" }, call.arg(3)]);
        }
        "spop" | "srandmember" => return draw(trace, call),
        _ => return trace.combine(call),
    }
    plain()
}

/// The home would pick among the few members of the excerpt. So the call gets the next ones that were drawn from the whole set.
fn draw(trace: &mut Trace<'_>, call: &Call) -> Option<Hint> {
    let count = usize::try_from(call.count(2)?).ok().filter(|count| *count <= DRAWN_MAX)?;
    let mut members = Words::new();
    while let Some(member) = trace.wanted.drawn.get(trace.draws).filter(|_| members.len() < count) {
        members.extend((!trace.gone.contains(member)).then(|| member.clone()));
        trace.draws += 1;
    }
    if members.len() < count {
        trace.draws += count - members.len();
        trace.wanted.draw(2 * trace.draws as i64);
        // A set that has no more to draw comes whole.
        return plain().filter(|_| !trace.is_fetched());
    }
    let mut answer = Vec::new();
    let mut writer = ReplyWriter::new(&mut answer, call.proto);
    match call.name {
        _ if call.argc() == 2 => {}
        "spop" => writer.set(count),
        _ => writer.array(count),
    }
    members.iter().for_each(|member| writer.bulk(member));
    let removal = (call.name == "spop" && count > 0).then(|| [vec!["SREM".into()], members].concat());
    removal.iter().for_each(|words| trace.record(call, words));
    Some(Hint { head: removal.map(|words| (words, call.argc())), answer: Some(answer.into()), ..Hint::default() })
}

/// Lua passes on some 8,000 arguments.
const DRAWN_MAX: usize = 7_000;
