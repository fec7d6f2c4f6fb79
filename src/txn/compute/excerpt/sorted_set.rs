//! The rules for sorted sets. An excerpt has the first and the last members, those that the calls name, and those in their ranges.

use super::call::{Call, HUGE, Hint};
use super::trace::{Trace, plain};
use super::wanted::End;
use crate::resp::Value;

pub(super) fn rule(trace: &mut Trace<'_>, call: &Call) -> Option<Hint> {
    let written = match call.name {
        "geohash" | "geopos" | "zcard" | "zmscore" | "zscore" => return trace.want(call.args(2)).and(plain()),
        "geodist" => return trace.want(call.args(2).take(2)).and(plain()),
        "zpopmin" | "zpopmax" | "bzpopmin" | "bzpopmax" | "zmpop" | "bzmpop" => return trace.pop(call, ["ZPOPMIN", "ZPOPMAX"]),
        "zrange" | "zrangebylex" | "zrangebyscore" | "zrangestore" | "zrevrange" | "zrevrangebylex" | "zrevrangebyscore" => {
            return range(trace, call);
        }
        "zremrangebylex" | "zremrangebyrank" | "zremrangebyscore" => {
            let hint = range(trace, call)?;
            trace.remove(call.counted());
            trace.repeat(call);
            return Some(hint);
        }
        "zcount" | "zrank" | "zrevrank" if trace.may_ask(call) => return None,
        "zcount" => return Some(Hint { more: Some(omitted_between(trace, call.arg(2), call.arg(3))?), ..Hint::default() }),
        "zrank" | "zrevrank" if call.argc() == 3 => return rank(trace, call),
        "zrem" => trace.want(call.args(2))?,
        "zincrby" => trace.want(call.args(3))?,
        "zadd" | "geoadd" => {
            let (first, width) = (call.behind(2, "nx xx gt lt ch incr"), if call.name == "zadd" { 2 } else { 3 });
            score(call.arg(first))?;
            trace.want(call.args(first + width - 1).step_by(width))?
        }
        _ => return trace.combine(call),
    };
    trace.added += written;
    trace.remove(written);
    trace.repeat(call);
    plain()
}

/// The rule for ZRANGE and its like, by rank, score or name.
fn range(trace: &mut Trace<'_>, call: &Call) -> Option<Hint> {
    let first = if call.name == "zrangestore" { 3 } else { 2 };
    let (mut by, mut is_reversed) = (["byscore", "bylex"].into_iter().find(|by| call.name.ends_with(by)), call.name.starts_with("zrev"));
    let (mut at, mut most) = (first + 2, HUGE);
    while at < call.argc() {
        match &call.arg(at).to_ascii_lowercase()[..] {
            b"byscore" => by = Some("byscore"),
            b"bylex" => by = Some("bylex"),
            b"rev" => is_reversed = true,
            b"withscores" => {}
            b"limit" => {
                let (offset, count) = (call.integer(at + 1).filter(|offset| *offset >= 0)?, call.integer(at + 2)?);
                if offset > 0 && trace.may_ask(call) {
                    return None;
                }
                (at, most) = (at + 2, if count < 0 { HUGE } else { offset + count + trace.removed });
            }
            _ => return None,
        }
        at += 1;
    }
    let from = End::First.flipped(is_reversed);
    match by {
        Some(by) => {
            let words: [&[u8]; 6] = [b"ZRANGE", call.arg(first), call.arg(first + 1), by.as_bytes(), b"LIMIT", b"0"];
            trace.wanted.range(&words, most, if is_reversed { &[b"REV"] } else { &[] });
        }
        None if first == 2 => return trace.by_index(call, 2, from, |ends| ends != [from, from.flipped(true)]),
        None => match (call.integer(first)?, call.integer(first + 1)?) {
            (0.., stop @ 0..) => trace.want_end(from, stop + 1),
            (start @ ..0, ..0) => trace.want_end(from.flipped(true), -start),
            _ => return None,
        },
    }
    plain()
}

/// A rank is that in the excerpt, which has all members of the same score, and the number of omitted members before that score.
fn rank(trace: &mut Trace<'_>, call: &Call) -> Option<Hint> {
    trace.want(call.args(2))?;
    let hint = Hint { look: Some((trace.item.key.clone(), vec!["ZSCORE".into(), call.request.arg_bytes(2)])), ..Hint::default() };
    let own = match &call.look {
        Value::Null => return Some(hint),
        Value::Double(score) => format!("{score:e}").into(),
        other => other.text()?.clone(),
    };
    trace.wanted.range(&[b"ZRANGE", &own, &own, b"BYSCORE", b"LIMIT", b"0"], HUGE, &[]);
    let more = if call.name == "zrank" { omitted_between(trace, b"-inf", &own) } else { omitted_between(trace, &own, b"+inf") };
    Some(Hint { more: Some(more?), ..hint })
}

/// How many omitted members have a score between two bounds, as ZCOUNT takes them.
fn omitted_between(trace: &mut Trace<'_>, min: &[u8], max: &[u8]) -> Option<i64> {
    let bound = |text: &[u8]| Some((score(text.strip_prefix(b"(").unwrap_or(text))?, !text.starts_with(b"(")));
    let ((low, with_low), (high, with_high)) = (bound(min)?, bound(max)?);
    let scores = trace.item.copy.as_ref()?.arguments("ZADD").flat_map(|pairs| pairs.iter().step_by(2)).filter_map(|text| score(text));
    let present = scores.filter(|score| (low < *score || with_low && low == *score) && (*score < high || with_high && *score == high));
    let present = present.count() as i64;
    match trace.original(&[b"ZCOUNT", min, max]) {
        Value::Null => Some(0),
        all => Some(all.integer()? - present),
    }
}

fn score(text: &[u8]) -> Option<f64> {
    std::str::from_utf8(text).ok()?.parse().ok()
}
