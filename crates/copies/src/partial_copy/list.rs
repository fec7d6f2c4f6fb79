//! The rules for lists. A partial copy has the first and the last elements.

use weft_redis::command::Part;
use weft_redis::resp::Value;

use super::hint::Hint;
use super::trace::{Trace, plain};
use super::wanted::{End, generous};
use crate::call::Call;
use crate::copy::image::digits;

pub(super) fn rule(trace: &mut Trace<'_>, call: &Call) -> Option<Hint> {
    match call.touch.part {
        Part::Push => trace.added += if call.reply.error().is_some() { 0 } else { call.argc() as i64 - 2 },
        Part::Move => {
            if trace.is_at(call, 1) {
                trace.want_end(End::First.flipped(call.sides()[0]), 1);
                trace.remove(call.has_result().into());
            }
            trace.added += i64::from(trace.is_at(call, 2) && call.has_result());
        }
        // Some servers cut a larger index to 32 bits.
        Part::Index if i32::try_from(call.integer(2)?).is_ok() => return trace.by_index(call, 1, End::First, |_| true),
        Part::Range if call.written.is_empty() => return trace.by_index(call, 2, End::First, |ends| ends != [End::First, End::Last]),
        Part::Range => {
            let (hint, length) = (trace.by_index(call, 2, End::First, |ends| ends == [End::First, End::Last])?, trace.length());
            let [start, stop] = [call.integer(2)?, call.integer(3)?].map(|index| if index < 0 { length + index } else { index });
            trace.remove(if call.reply.error().is_some() { 0 } else { start.max(0) + (length - 1 - stop).max(0) });
            return Some(hint);
        }
        Part::Equal => want_equal(trace, call.arg(3), call.integer(2)?).map(|()| trace.remove(call.counted()))?,
        Part::Insert => want_equal(trace, call.arg(3), 1).map(|()| trace.added += call.counted().min(1))?,
        _ => return None,
    }
    plain()
}

/// Wants the elements that are equal to `element`, and all between them and the nearer end. `count` is that of LREM.
fn want_equal(trace: &mut Trace<'_>, element: &[u8], count: i64) -> Option<()> {
    // Each earlier write may have removed or overwritten some of them.
    let most = if count == 0 { 0 } else { generous(count.abs() + trace.removed + trace.effects.commands.len() as i64) };
    let found = trace.original(&[b"LPOS", element, b"RANK", if count < 0 { b"-1" } else { b"1" }, b"COUNT", &digits(most)]);
    for position in found.items().unwrap_or_default().iter().filter_map(Value::integer) {
        let (before, after) = (position + 1, trace.partial_copy.length - position);
        trace.wanted.end(End::First.flipped(after < before), before.min(after));
    }
    found.error().is_none().then_some(())
}
