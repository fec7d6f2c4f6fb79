//! The rules for sorted sets. A partial copy has the first and the last members, those that the calls name, and those in their ranges.

use weft_redis::command::Part;
use weft_redis::resp::{Value, c_string, parse_number};

use super::hint::Hint;
use super::trace::{Trace, plain};
use super::wanted::End;
use crate::call::{Call, HUGE};

pub(super) fn rule(trace: &mut Trace<'_>, call: &Call) -> Option<Hint> {
    match (call.touch.part, call.name) {
        (Part::Index, _) | (_, "zcount") if trace.may_ask(call) => None,
        (Part::Index, _) if call.argc() == 3 => rank(trace, call),
        (_, "zcount") => Some(Hint { more: Some(omitted_between(trace, call.arg(2), call.arg(3))?), ..Hint::default() }),
        (_, "zrangestore") => range(trace, call),
        (Part::Range, _) => range(trace, call).inspect(|_| trace.remove(call.counted())),
        _ => {
            let written = trace.want(call.elements()?)? * call.written.len() as i64;
            trace.added += written;
            trace.remove(written);
            plain()
        }
    }
}

/// The rule for ZRANGE and its like, by rank, score or name.
fn range(trace: &mut Trace<'_>, call: &Call) -> Option<Hint> {
    let first = if call.name == "zrangestore" { 3 } else { 2 };
    let (mut by, mut is_reversed) = (["byscore", "bylex"].into_iter().find(|by| call.name.ends_with(by)), call.name.starts_with("zrev"));
    let (mut at, mut most) = (first + 2, HUGE);
    while at < call.argc() {
        match &c_string(call.arg(at)).to_ascii_lowercase()[..] {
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

/// A rank is that in the partial copy, which has all members of the same score, and the number of omitted members before that score.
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
    let bound = |text: &[u8]| Some((parse_number::<f64>(text.strip_prefix(b"(").unwrap_or(text))?, !text.starts_with(b"(")));
    let ((low, with_low), (high, with_high)) = (bound(min)?, bound(max)?);
    let texts = trace.item.copy.as_ref()?.arguments("ZADD").flat_map(|pairs| pairs.iter().step_by(2));
    let scores = texts.filter_map(|text| parse_number::<f64>(text));
    let present = scores.filter(|score| (low < *score || with_low && low == *score) && (*score < high || with_high && *score == high));
    let present = present.count() as i64;
    match trace.original(&[b"ZCOUNT", min, max]) {
        Value::Null => Some(0),
        all => Some(all.integer()? - present),
    }
}
