//! The rules for lists. An excerpt has the first and the last elements.

use super::call::{Call, Hint};
use super::digits;
use super::trace::{Trace, plain};
use super::wanted::{End, generous};
use crate::resp::Value;

pub(super) fn rule(trace: &mut Trace<'_>, call: &Call) -> Option<Hint> {
    let mut hint = Hint::default();
    match call.name {
        "llen" => return plain(),
        "lpop" | "rpop" | "blpop" | "brpop" | "lmpop" | "blmpop" => return trace.pop(call, ["LPOP", "RPOP"]),
        "rpoplpush" | "brpoplpush" => return transfer(trace, call, true, false),
        "lmove" | "blmove" => return transfer(trace, call, call.is(3, "right"), call.is(4, "right")),
        "lindex" => return trace.by_index(call, 1, End::First, |_| true),
        "lrange" => return trace.by_index(call, 2, End::First, |ends| ends != [End::First, End::Last]),
        "lpush" | "lpushx" | "rpush" | "rpushx" => trace.added += if call.reply.error().is_some() { 0 } else { call.argc() as i64 - 2 },
        // Some servers cut a larger index to 32 bits.
        "lset" if i32::try_from(call.integer(2)?).is_ok() => hint = trace.by_index(call, 1, End::First, |_| true)?,
        "ltrim" => {
            hint = trace.by_index(call, 2, End::First, |ends| ends == [End::First, End::Last])?;
            let length = trace.length();
            let [start, stop] = [call.integer(2)?, call.integer(3)?].map(|index| if index < 0 { length + index } else { index });
            trace.remove(if call.reply.error().is_some() { 0 } else { start.max(0) + (length - 1 - stop).max(0) });
        }
        "lrem" => {
            want_equal(trace, call.arg(3), call.integer(2)?)?;
            trace.remove(call.counted());
        }
        "linsert" => {
            want_equal(trace, call.arg(3), 1)?;
            trace.added += call.counted().min(1);
        }
        _ => return None,
    }
    trace.repeat(call);
    Some(hint)
}

fn transfer(trace: &mut Trace<'_>, call: &Call, from_last: bool, to_last: bool) -> Option<Hint> {
    if trace.is_at(call, 1) {
        trace.want_end(End::First.flipped(from_last), 1);
    }
    let Some(element) = call.reply.text() else { return plain() };
    if trace.is_at(call, 1) {
        trace.remove(1);
        trace.record(call, &[if from_last { "RPOP" } else { "LPOP" }]);
    }
    if trace.is_at(call, 2) {
        trace.added += 1;
        trace.record(call, &[if to_last { b"RPUSH" } else { b"LPUSH" }, &element[..]]);
    }
    plain()
}

/// Wants the elements that are equal to `element`, and all between them and the nearer end. `count` is that of LREM.
fn want_equal(trace: &mut Trace<'_>, element: &[u8], count: i64) -> Option<()> {
    // Each earlier write may have removed or overwritten some of them.
    let most = if count == 0 { 0 } else { generous(count.abs() + trace.removed + trace.effects.commands.len() as i64) };
    let found = trace.original(&[b"LPOS", element, b"RANK", if count < 0 { b"-1" } else { b"1" }, b"COUNT", &digits(most)]);
    for position in found.items().unwrap_or_default().iter().filter_map(Value::integer) {
        let (before, after) = (position + 1, trace.excerpt.length - position);
        trace.wanted.end(End::First.flipped(after < before), before.min(after));
    }
    found.error().is_none().then_some(())
}
