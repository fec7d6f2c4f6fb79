//! The counters and list lengths that a transaction has changed, with their values before and after it.
//!
//! The replies of commands that add tell both. So a repair can see whether anything has changed these keys since.

use std::collections::BTreeMap;

use bytes::Bytes;
use weft_redis::command::{Touch, ValueType, Writes};
use weft_redis::resp::{Request, Value};

use crate::protocol::Command;

/// One counter, or the length of one list.
pub(crate) struct Tally {
    /// The command that reads it.
    pub(crate) read: Request,
    pub(crate) before: i64,
    pub(crate) after: i64,
}

/// The tallies of `commands`, which have answered `replies`; `None` unless each command adds to one.
pub(crate) fn of(commands: &[Command], replies: &[i64]) -> Option<Vec<Tally>> {
    let mut tallies: BTreeMap<Bytes, Tally> = BTreeMap::new();
    for (index, Command { request, .. }) in commands.iter().enumerate() {
        let ((read, added), after) = (addition(request)?, *replies.get(index)?);
        let before = after.checked_sub(added)?;
        tallies.entry(read.bytes().clone()).or_insert(Tally { read, before, after }).after = after;
    }
    Some(tallies.into_values().collect())
}

/// The value in the `reply` to a tally's command. Commands that add take a missing key for zero.
pub(crate) fn value(reply: &Bytes) -> Option<i64> {
    match Value::parse(reply).ok()? {
        Value::Null => Some(0),
        Value::Integer(length) => Some(length),
        Value::Bulk(digits) => number(&digits),
        _ => None,
    }
}

/// The command that reads what `request` adds to, and how much it adds.
fn addition(request: &Request) -> Option<(Request, i64)> {
    let words: Vec<&[u8]> = request.args_from(1).collect();
    let get = |key: &[u8]| Request::new(&[b"GET", key]);
    let Touch { kind, writes: Writes::Total(sign), .. } = Touch::of(&request.arg(0).to_ascii_lowercase()) else { return None };
    Some(match (kind, &words[..]) {
        (ValueType::String, [key]) => (get(key), sign),
        (ValueType::String, [key, by]) => (get(key), number(by)?.checked_mul(sign)?),
        (ValueType::Hash, [key, field, by]) => (Request::new(&[&b"HGET"[..], key, field]), number(by)?),
        (ValueType::List, [key, elements @ ..]) => (Request::new(&[&b"LLEN"[..], key]), elements.len().try_into().ok()?),
        _ => return None,
    })
}

fn number(digits: &[u8]) -> Option<i64> {
    std::str::from_utf8(digits).ok()?.parse().ok()
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use crate::protocol::Kind;

    #[test]
    fn a_tally_spans_all_commands_on_its_key() {
        let command = |text: &str| Command { request: Request::new(&Vec::from_iter(text.split(' '))), kind: Kind::Plain };
        let commands = ["incrby a 5", "HINCRBY h f -2", "DECR a", "RPUSH l x y"].map(command);
        let tallies = of(&commands, &[15, 1, 14, 2]).unwrap();
        assert_eq!(Vec::from_iter(tallies.iter().map(|tally| (tally.before, tally.after))), [(10, 14), (0, 2), (3, 1)]);
        assert!(of(&commands, &[15]).is_none() && of(&[command("SET a 1")], &[1]).is_none());
    }
}
