//! The rules for streams. An excerpt has the last ID, the entries that the calls touch, and if they need it the groups with their deliveries.

use bytes::Bytes;

use super::call::{Call, HUGE, Hint};
use super::digits;
use super::trace::{Trace, plain};
use crate::resp::{Request, Value};
use crate::txn::compute::copy::image::Words;

pub(super) fn rule(trace: &mut Trace<'_>, call: &Call) -> Option<Hint> {
    if call.name.starts_with("xgroup") || call.is_among("xack xautoclaim xclaim xpending xreadgroup") {
        trace.wanted.groups();
    }
    match call.name {
        "xlen" => return plain(),
        _ if trace.may_ask(call) => return None,
        "xadd" | "xtrim" => return add_and_trim(trace, call),
        "xread" | "xreadgroup" => return read(trace, call),
        "xclaim" | "xautoclaim" => return claim(trace, call),
        "xrange" | "xrevrange" => {
            let count = if call.argc() == 4 { HUGE } else { call.count(5)? };
            trace.wanted.range(&[call.arg(0), call.arg(2), call.arg(3), b"COUNT"], count + trace.removed, &[]);
            return plain();
        }
        "xpending" => {
            match call.argc() {
                6 | 7 => want_deliveries(trace, [call.arg(2), call.arg(3), call.arg(4)], call.integer(5)?, call.args(6).next()),
                _ => want_deliveries(trace, [call.arg(2), b"-", b"+"], HUGE, None),
            }
            return plain();
        }
        "xdel" => {
            want_ids(trace, call.args(2))?;
            trace.remove(call.counted());
        }
        "xack" => trace.handled += want_ids(trace, call.args(3))?,
        "xgroup|create" | "xgroup|setid" if call.behind(5, "mkstream") == call.argc() => trace.has_moved_group |= call.has_result(),
        "xgroup|createconsumer" => trace.wanted.range(&[b"consumers", call.arg(3)], 0, &[]),
        "xgroup|delconsumer" => {
            want_deliveries(trace, [call.arg(3), b"-", b"+"], HUGE, Some(call.arg(4)));
            trace.handled += call.counted();
        }
        "xgroup|destroy" => {}
        _ => return None,
    }
    trace.repeat(call);
    plain()
}

/// XADD commits with the ID that it has answered, and a trim with the exact length that it has left.
///
/// With `~` a server trims whole nodes. An excerpt has other nodes, so weft trims in steps of the stream's average node.
fn add_and_trim(trace: &mut Trace<'_>, call: &Call) -> Option<Hint> {
    let adds = call.name == "xadd";
    let strategy = if adds { call.behind(2, "nomkstream") } else { 2 };
    let (is_rough, threshold) = (call.is(strategy + 1, "~"), strategy + 1 + usize::from(call.is(strategy + 1, "~ =")));
    let (end, limit) = match call.is(strategy, "maxlen minid") {
        true if is_rough && call.is(threshold + 1, "limit") => (threshold + 3, call.integer(threshold + 2).filter(|limit| *limit >= 0)?),
        true => (threshold + 1, if is_rough { 100 * NODE_ENTRIES } else { 0 }),
        false => (strategy, 0),
    };
    if if adds { !matches!(call.arg(end), b"*" | [b'0'..=b'9', ..]) } else { end != call.argc() } {
        return None;
    }
    let (length, limit, mut hint) = (trace.length() + i64::from(adds), if limit > 0 { limit } else { HUGE }, Hint::default());
    let excess = match end > strategy {
        true if call.is(strategy, "maxlen") => (length - call.integer(threshold).filter(|most| *most >= 0)?).max(0),
        true => older(trace, call, id(call.arg(threshold))?, limit, &mut hint)?,
        false => 0,
    };
    // The last node is not full.
    let (trimmed, node) = (excess.min(limit), (trace.excerpt.length / (trace.excerpt.nodes - 1).max(1)).clamp(1, NODE_ENTRIES));
    let trimmed = if is_rough && trimmed < length { trimmed - trimmed % node } else { trimmed };
    let exactly = |length: i64| Words::from([call.request.arg_bytes(0), "MAXLEN".into(), digits(length.max(0))]);
    if trimmed > 0 {
        trace.wanted.range(&[b"XRANGE", b"-", b"+", b"COUNT"], trace.removed + trimmed, &[]);
    }
    // Otherwise the call itself trims nothing from the excerpt.
    if trimmed > 0 || excess > if hint.look.is_some() { 0 } else { trace.excerpt.omitted } {
        hint.head = Some((exactly(length - trimmed - trace.excerpt.omitted), end));
    }
    if call.reply.error().is_none() {
        let mut effect = exactly(length - trimmed);
        effect.truncate(if adds && trimmed == 0 { 1 } else { 3 });
        effect.extend(call.reply.text().cloned().into_iter().chain((end + 1..call.argc()).map(|at| call.request.arg_bytes(at))));
        trace.record(call, &effect);
        trace.added += i64::from(adds);
        trace.remove(trimmed);
    }
    Some(hint)
}

/// How many entries have an ID below `least`, with the one that `call` adds. The excerpt gets `limit` of them or all, and a look counts them.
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

/// The rule for XREAD and XREADGROUP. Under the key's lock, the latter delivers the same entries at commit.
fn read(trace: &mut Trace<'_>, call: &Call) -> Option<Hint> {
    let delivers = call.name == "xreadgroup";
    let (mut at, mut count) = (if delivers { call.is(1, "group").then_some(4)? } else { 1 }, HUGE);
    let mut effect = Vec::from_iter(call.args(0).take(at));
    while !call.is(at, "streams") {
        let width = if call.is(at, "noack") { 1 } else { call.is(at, "block count").then_some(2)? };
        if call.is(at, "count") {
            count = Some(call.integer(at + 1)?).filter(|count| *count > 0).unwrap_or(HUGE);
        }
        effect.extend(call.args(at).take(width).filter(|_| !call.is(at, "block")));
        at += width;
    }
    let [key] = call.keys.iter().filter(|at| trace.is_at(call, **at)).collect::<Vec<_>>()[..] else { return None };
    let after = call.arg(key + call.keys.len());
    match id(after).map(|(time, sequence)| format!("({time}-{sequence}")) {
        Some(start) if delivers => want_deliveries(trace, [call.arg(2), start.as_bytes(), b"+"], count, Some(call.arg(3))),
        Some(start) => trace.wanted.range(&[b"XRANGE", start.as_bytes(), b"+", b"COUNT"], count + trace.removed, &[]),
        None if delivers && after == b">" && !trace.has_moved_group => {
            trace.handled = (trace.handled + count).min(HUGE);
            trace.wanted.range(&[b">", call.arg(2)], trace.handled + trace.removed, &[]);
        }
        None => return None,
    }
    if delivers && call.reply.error().is_none() {
        effect.extend([b"STREAMS", call.arg(*key), after]);
        trace.effects.commands.push(Request::new(&effect));
    }
    plain()
}

/// What a claim takes depends on the time. So it commits as an XCLAIM of the entries that it has taken, however long they were idle.
fn claim(trace: &mut Trace<'_>, call: &Call) -> Option<Hint> {
    let ids = |list: &Value| {
        let own = |entry: &Value| entry.items().and_then(<[Value]>::first).unwrap_or(entry).text().cloned();
        Words::from_iter(list.items().unwrap_or_default().iter().filter_map(own))
    };
    let options = if call.name == "xclaim" { "force idle justid retrycount time" } else { "justid" };
    let end = (6..call.argc()).find(|at| call.is(*at, options)).unwrap_or(call.argc());
    if !(end..call.argc()).all(|at| call.is(at, options) || call.integer(at).is_some()) {
        return None;
    }
    let taken = if call.name == "xclaim" {
        trace.handled += want_ids(trace, call.args(5).take(end - 5))?;
        // It also ends the deliveries of deleted entries, which its reply leaves out.
        if call.integer(4)? > 0 && (trace.removed > 0 || trace.item.copy.as_ref()?.arguments("XTRIM").next().is_some()) {
            return None;
        }
        if call.integer(4)? > 0 { ids(&call.reply) } else { (5..end).map(|at| call.request.arg_bytes(at)).collect() }
    } else {
        let count = if end == 6 { 100 } else { call.integer(7).filter(|count| end == 8 && (1..=CLAIMED_MAX).contains(count))? };
        // It looks at ten deliveries for each that it may take, and answers the next one's ID.
        want_deliveries(trace, [call.arg(2), call.arg(5), b"+"], 10 * count + 1, None);
        trace.handled += count;
        call.reply.items().unwrap_or_default().iter().skip(1).flat_map(ids).collect()
    };
    // No entry has the ID 0-0. Later servers make the consumer even if it takes nothing.
    let head = [b"XCLAIM", call.arg(2), call.arg(3), b"0", b"0-0"];
    trace.record(call, &Vec::from_iter(head.into_iter().chain(taken.iter().map(Bytes::as_ref)).chain(call.args(end))));
    plain()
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
