//! The rules for streams. A partial copy has the last ID, the entries that the calls touch, and if they need it the groups with their
//! deliveries.

use weft_redis::command::Part;
use weft_redis::resp::Value;

use super::hint::Hint;
use super::trace::{Trace, plain};
use crate::call::{Call, HUGE};
use crate::copy::image::{Words, digits};

pub(super) fn rule(trace: &mut Trace<'_>, call: &Call) -> Option<Hint> {
    trace.wanted.has_groups |= matches!(call.touch.part, Part::Ack | Part::Claim | Part::ConsumerGroup) || call.name == "xreadgroup";
    match (call.touch.part, call.name) {
        _ if trace.may_ask(call) => return None,
        (Part::Trim, _) => return add_and_trim(trace, call),
        (Part::Read, _) => read(trace, call)?,
        (Part::Claim, _) => claim(trace, call)?,
        (Part::Range, _) => {
            let count = if call.argc() == 4 { HUGE } else { call.count(5)? };
            trace.wanted.range(&[call.arg(0), call.arg(2), call.arg(3), b"COUNT"], count + trace.removed, &[]);
        }
        (Part::Named(..), _) => want_ids(trace, call.elements()?).map(|_| trace.remove(call.counted()))?,
        (Part::Ack, _) => trace.handled += want_ids(trace, call.elements()?)?,
        (_, "xpending") => match call.argc() {
            6 | 7 => want_deliveries(trace, [call.arg(2), call.arg(3), call.arg(4)], call.integer(5)?, call.args(6).next()),
            _ => want_deliveries(trace, [call.arg(2), b"-", b"+"], HUGE, None),
        },
        (_, "xgroup|create" | "xgroup|setid") if call.behind(5, "mkstream") == call.argc() => trace.has_moved_group |= call.has_result(),
        (_, "xgroup|createconsumer") => trace.wanted.range(&[b"consumers", call.arg(3)], 0, &[]),
        (_, "xgroup|delconsumer") => {
            want_deliveries(trace, [call.arg(3), b"-", b"+"], HUGE, Some(call.arg(4)));
            trace.handled += call.counted();
        }
        (_, "xgroup|destroy") => {}
        _ => return None,
    }
    plain()
}

/// With `~` a server trims whole nodes. A partial copy has other nodes, so weft trims in steps of the stream's average node.
fn add_and_trim(trace: &mut Trace<'_>, call: &Call) -> Option<Hint> {
    let ([strategy, threshold, end], adds) = (call.trim()?, call.name == "xadd");
    let is_rough = call.is(strategy + 1, "~");
    let limit =
        if end > threshold + 1 { call.integer(end - 1).filter(|limit| *limit >= 0)? } else { i64::from(is_rough) * 100 * NODE_ENTRIES };
    let (length, limit, mut hint) = (trace.length() + i64::from(adds), if limit > 0 { limit } else { HUGE }, Hint::default());
    let excess = match end > strategy {
        true if call.is(strategy, "maxlen") => (length - call.integer(threshold).filter(|most| *most >= 0)?).max(0),
        true => older(trace, call, id(call.arg(threshold))?, limit, &mut hint)?,
        false => 0,
    };
    // The last node is not full.
    let (trimmed, node) = (excess.min(limit), (trace.partial_copy.length / (trace.partial_copy.nodes - 1).max(1)).clamp(1, NODE_ENTRIES));
    let trimmed = if is_rough && trimmed < length { trimmed - trimmed % node } else { trimmed };
    let exactly = |length: i64| Words::from([call.request.arg_bytes(0), "MAXLEN".into(), digits(length.max(0))]);
    if trimmed > 0 {
        trace.wanted.range(&[b"XRANGE", b"-", b"+", b"COUNT"], trace.removed + trimmed, &[]);
    }
    // Otherwise the call itself trims nothing from the partial copy.
    if trimmed > 0 || excess > if hint.look.is_some() { 0 } else { trace.partial_copy.omitted } {
        hint.head = Some((exactly(length - trimmed - trace.partial_copy.omitted), end));
    }
    if call.reply.error().is_none() {
        trace.effects.trims_to.insert(call.id.clone(), length - trimmed);
        trace.added += i64::from(adds);
        trace.remove(trimmed);
    }
    Some(hint)
}

/// How many entries have an ID below `least`, with the one that `call` adds. The partial copy gets `limit` of them or all, and a look
/// counts them.
fn older(trace: &mut Trace<'_>, call: &Call, least: Id, limit: i64, hint: &mut Hint) -> Option<i64> {
    if least <= (0, 1) {
        return Some(0);
    }
    let below = Words::from(["XRANGE".into(), "-".into(), format!("({}-{}", least.0, least.1).into()]);
    trace.wanted.range(&[&below[0], &below[1], &below[2], b"COUNT"], limit + trace.removed, &[]);
    hint.look = Some((trace.item.key.clone(), below));
    let is_own_older = call.reply.text().and_then(|own| id(own)).is_some_and(|own| own < least);
    call.look.error().is_none().then(|| call.look.items().map_or(0, <[Value]>::len) as i64 + i64::from(is_own_older))
}

fn read(trace: &mut Trace<'_>, call: &Call) -> Option<()> {
    let (count, words) = call.read(&trace.item.key)?;
    let (after, delivers) = (*words.last()?, call.name == "xreadgroup");
    match id(after).map(|(time, sequence)| format!("({time}-{sequence}")) {
        Some(start) if delivers => want_deliveries(trace, [call.arg(2), start.as_bytes(), b"+"], count, Some(call.arg(3))),
        Some(start) => trace.wanted.range(&[b"XRANGE", start.as_bytes(), b"+", b"COUNT"], count + trace.removed, &[]),
        None if delivers && after == b">" && !trace.has_moved_group => {
            trace.handled = (trace.handled + count).min(HUGE);
            trace.wanted.range(&[b">", call.arg(2)], trace.handled + trace.removed, &[]);
        }
        None => return None,
    }
    Some(())
}

fn claim(trace: &mut Trace<'_>, call: &Call) -> Option<()> {
    let end = call.claim()?;
    if call.name == "xclaim" {
        trace.handled += want_ids(trace, call.args(5).take(end - 5))?;
        // It also ends the deliveries of deleted entries, which its reply leaves out.
        return (call.integer(4)? <= 0 || trace.removed == 0 && trace.item.copy.as_ref()?.arguments("XTRIM").next().is_none())
            .then_some(());
    }
    let count = if end == 6 { 100 } else { call.integer(7).filter(|count| end == 8 && (1..=CLAIMED_MAX).contains(count))? };
    // It looks at ten deliveries for each that it may take, and answers the next one's ID.
    want_deliveries(trace, [call.arg(2), call.arg(5), b"+"], 10 * count + 1, None);
    trace.handled += count;
    Some(())
}

/// Wants the first `count` deliveries of a group between two IDs, perhaps of one `consumer`.
fn want_deliveries(trace: &mut Trace<'_>, [group, start, end]: [&[u8]; 3], count: i64, consumer: Option<&[u8]>) {
    trace.wanted.range(&[b"XPENDING", group, start, end], trace.handled + count, consumer.as_slice());
}

/// Wants the entries of `ids`, and their deliveries. Returns their number.
fn want_ids<'a>(trace: &mut Trace<'_>, ids: impl Iterator<Item = &'a [u8]>) -> Option<i64> {
    let ids = ids.map(|text| id(text).map(|(time, sequence)| format!("{time}-{sequence}"))).collect::<Option<Vec<_>>>()?;
    trace.want(ids.iter().map(String::as_bytes))
}

type Id = (u64, u64);

fn id(text: &[u8]) -> Option<Id> {
    let text = std::str::from_utf8(text).ok()?;
    let (time, sequence) = text.split_once('-').unwrap_or((text, "0"));
    time.parse().ok().zip(sequence.parse().ok())
}

/// The default of `stream-node-max-entries`.
const NODE_ENTRIES: i64 = 100;

/// Lua passes on some 8,000 arguments.
const CLAIMED_MAX: i64 = 7_000;
