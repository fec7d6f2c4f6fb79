//! The rules for strings. A partial copy has the pages that the calls touch, and the last one, without the gaps between them.

use super::hint::Hint;
use super::trace::Trace;
use crate::call::Call;
use crate::copy::image::{Words, digits};

pub(super) fn rule(trace: &mut Trace<'_>, call: &Call) -> Option<Hint> {
    let mut head = Words::from([call.request.arg_bytes(0)]);
    match call.name {
        _ if trace.may_ask(call) => return None,
        "append" => {
            trace.effects.reach = Some(trace.effects.reach.unwrap_or(0).max(trace.partial_copy.length as usize) + call.arg(2).len())
        }
        "getbit" | "setbit" => head.push(digits(moved_bit(trace, call.integer(2)?, 1)?)),
        "setrange" => head.push(digits(moved_bit(trace, 8 * call.integer(2)?, 8 * call.arg(3).len() as i64)? / 8)),
        "bitcount" | "getrange" | "substr" if call.argc() == 4 => {
            let (start, end) = (call.integer(2)?, call.integer(3)?);
            let moved = moved_bit(trace, 8 * start, 8 * (end + 1 - start)).filter(|_| start <= end)? / 8;
            head.extend([moved, moved + end - start].map(digits));
        }
        "bitfield" | "bitfield_ro" => fields(trace, call, &mut head)?,
        _ => return None,
    }
    let (cut, more) = (head.len() + 1, (call.name == "setrange").then_some(trace.partial_copy.omitted));
    Some(Hint { head: (cut > 2).then_some((head, cut)), more, ..Hint::default() })
}

/// Appends the operations of BITFIELD to `head`, with their offsets in the partial copy.
fn fields(trace: &mut Trace<'_>, call: &Call, head: &mut Words) -> Option<()> {
    let number = |text: &[u8]| std::str::from_utf8(text).ok()?.parse::<u32>().ok().filter(|number| digits(number) == text).map(i64::from);
    head.extend((2..call.argc()).map(|at| call.request.arg_bytes(at)));
    let mut at = 2;
    while at < call.argc() {
        if call.is(at, "overflow") {
            at += 2;
            continue;
        }
        let width = number(call.arg(at + 1).get(1..)?).filter(|width| *width <= 64 && call.is(at, "get set incrby"))?;
        let offset = call.arg(at + 2).strip_prefix(b"#").map_or_else(|| number(call.arg(at + 2)), |index| Some(number(index)? * width))?;
        head[at + 1] = digits(moved_bit(trace, offset, width)?);
        at += if call.is(at, "get") { 3 } else { 4 };
    }
    Some(())
}

/// Wants so many `bits` from `offset` on. Returns that offset in the partial copy.
fn moved_bit(trace: &mut Trace<'_>, offset: i64, bits: i64) -> Option<i64> {
    if offset < 0 || bits < 0 || offset + bits > 8 * BYTES_MAX {
        return None;
    }
    trace.effects.reach = trace.effects.reach.max(Some(((offset + bits) as usize).div_ceil(8)));
    let (first, last) = (offset / PAGE_BITS, (8 * trace.partial_copy.length - 1) / PAGE_BITS);
    if first >= last {
        return Some(offset - 8 * trace.partial_copy.omitted);
    }
    let further = first + 1..((offset + bits - 1) / PAGE_BITS + 1).min(last);
    if further.end - first + trace.wanted.pages.len() as i64 > PAGES_MAX {
        return None;
    }
    further.for_each(|page| _ = trace.wanted.page(page));
    Some(offset - (first - trace.wanted.page(first) as i64) * PAGE_BITS)
}

/// As in `values.lua`.
const PAGE_BITS: i64 = 8 * 64;

/// Each page costs its shard a command.
const PAGES_MAX: i64 = 16 * 1024;

/// The default of `proto-max-bulk-len`.
const BYTES_MAX: i64 = 512 << 20;
