//! Decides whether two replies, or two states of a key, are the same.
//!
//! Two things count as equal only if all that is certain about them is. So a TTL may differ by the time between the two runs, but a script's
//! result that might depend on one is left unjudged.

use std::collections::BTreeSet;

use bytes::Bytes;
use serde::Serialize;
use weft_redis::command::Output;
use weft_redis::dump::Content;
use weft_redis::resp::Value;

use super::step::{Call, Doubt};

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Outcome {
    Equal,
    Different(Problem),
    Unjudged(Doubt),
}

/// What the target has done otherwise than the reference.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Problem {
    Reply,
    Error,
    Connection,
    Missing,
    Extra,
    Value,
    Expiry,
}

/// The state of a key on one side.
pub(super) struct State {
    /// As PTTL and DUMP answer.
    pub(super) ttl: Value,
    pub(super) dump: Value,
}

/// How far two correct servers can be apart.
#[derive(Clone, Copy)]
pub(super) struct Allowance {
    /// When the replay began, in milliseconds since 1970. Earlier stream IDs are data.
    pub(super) start_ms: u64,
    /// The longest time that has passed between a request's run on one side and on the other.
    pub(super) lag_ms: u64,
    /// Whether the reply is a script's that may contain those to HGETALL.
    pub(super) has_hashes: bool,
}

impl Allowance {
    /// Compares the replies to `call`. `ttls` are those that its keys had at the reference.
    pub(super) fn replies(self, call: &Call, expected: &Value, found: &Value, ttls: &[i64]) -> Outcome {
        match (expected.error(), found.error()) {
            (Some(error), _) if error == LOST || error.starts_with(b"ERR unknown ") => {
                return Outcome::Unjudged(Doubt::UnknownCommand);
            }
            // Few servers know the conditions of EXEC.
            (Some(error), _) if call.name() == "exec" && error.ends_with(b"arguments for 'exec' command") => {
                return Outcome::Unjudged(Doubt::UnknownCommand);
            }
            _ if self.is_same(expected, found, &[]) => return Outcome::Equal,
            (_, Some(error)) if error == LOST => return Outcome::Different(Problem::Connection),
            (Some(error), _) if error.starts_with(b"NOSCRIPT") => return Outcome::Unjudged(Doubt::NoScript),
            (Some(one), Some(other)) if code(one) == code(other) => return Outcome::Unjudged(Doubt::Wording),
            (_, Some(_)) => return Outcome::Different(Problem::Error),
            (Some(_), None) => return Outcome::Different(Problem::Reply),
            (None, None) => {}
        }
        let is_unordered = call.is_subscription() || call.spec.is_some_and(|spec| spec.tips.output == Output::NondeterministicOrder);
        let is_same = match call.name() {
            "hello" => protocol(expected) == protocol(found),
            "time" => seconds(expected).zip(seconds(found)).is_some_and(|(one, other)| self.is_near(one, other, 1000)),
            "hgetall" => sorted(expected, 2) == sorted(found, 2),
            "pubsub|channels" | "pubsub|shardchannels" => sorted(expected, 1) == sorted(found, 1),
            name if call.reads_expiry() => {
                self.are_near(expected, found, if name.trim_start_matches('h').starts_with('p') { 1 } else { 1000 })
            }
            _ if call.inner.iter().any(Call::reads_expiry) => self.is_same(expected, found, ttls),
            _ => is_unordered && sorted(expected, 1) == sorted(found, 1),
        };
        if is_same {
            return Outcome::Equal;
        }
        match call.varying_reply() {
            // Chance decides which elements these return, but not how many.
            Some(Doubt::Random) if leaves(expected).len() != leaves(found).len() => Outcome::Different(Problem::Reply),
            Some(doubt) => Outcome::Unjudged(doubt),
            None => Outcome::Different(Problem::Reply),
        }
    }

    /// Compares the states of a key. `self` must include the time that it took to read both.
    pub(super) fn states(self, expected: &State, found: &State) -> Outcome {
        let (Some(expected_ttl), Some(found_ttl)) = (expected.ttl.integer(), found.ttl.integer()) else {
            return Outcome::Unjudged(Doubt::Unreadable);
        };
        match (&expected.dump, &found.dump) {
            (Value::Null, Value::Null) => Outcome::Equal,
            (Value::Null, Value::Bulk(_)) | (Value::Bulk(_), Value::Null) if self.is_due(expected_ttl) => Outcome::Unjudged(Doubt::Expiry),
            (Value::Null, Value::Bulk(_)) => Outcome::Different(Problem::Extra),
            (Value::Bulk(_), Value::Null) => Outcome::Different(Problem::Missing),
            (Value::Bulk(one), Value::Bulk(other)) => match self.dumps(one, other) {
                Outcome::Equal if !self.is_near(expected_ttl, found_ttl, 1) => Outcome::Different(Problem::Expiry),
                outcome => outcome,
            },
            _ => Outcome::Unjudged(Doubt::Unreadable),
        }
    }

    /// Whether a key with so many milliseconds left at the reference may be gone at the target.
    pub(super) fn is_due(self, ttl: i64) -> bool {
        u64::try_from(ttl).is_ok_and(|ttl| ttl <= self.slack_ms())
    }

    /// Whether two values are the same, apart from new stream IDs, and from integers that are both near one of `ttls`.
    pub(super) fn is_same(self, one: &Value, other: &Value, ttls: &[i64]) -> bool {
        match (one, other) {
            (Value::Array(items), Value::Array(others))
                if self.has_hashes && may_be_hash(items) && may_be_hash(others) && sorted(one, 2) == sorted(other, 2) =>
            {
                true
            }
            (Value::Bulk(one), Value::Bulk(other)) => self.is_same_text(one, other),
            (Value::Integer(one), Value::Integer(other)) if one != other => {
                // A short TTL could pass for any small counter.
                let is_telling = |ttl: i64| ttl.unsigned_abs() > TELLING_TTL_FACTOR * self.slack_ms();
                ttls.iter().any(|ttl| is_telling(*ttl) && self.is_near(*ttl, *one, 1) && self.is_near(*ttl, *other, 1))
            }
            (Value::Array(one), Value::Array(other)) | (Value::Push(one), Value::Push(other)) => {
                one.len() == other.len() && one.iter().zip(other).all(|(one, other)| self.is_same(one, other, ttls))
            }
            (Value::Map(one), Value::Map(other)) => {
                let is_same_pair =
                    |(one, other): (&(Value, Value), &(Value, Value))| one.0 == other.0 && self.is_same(&one.1, &other.1, ttls);
                one.len() == other.len() && one.iter().zip(other).all(is_same_pair)
            }
            _ => one == other,
        }
    }

    fn dumps(self, one: &Bytes, other: &Bytes) -> Outcome {
        if one == other {
            return Outcome::Equal;
        }
        let (Some(one), Some(other)) = (spelt_out(one), spelt_out(other)) else { return Outcome::Unjudged(Doubt::Unreadable) };
        let is_same = one.len() == other.len() && one.iter().zip(&other).all(|(one, other)| self.is_same_text(one, other));
        if is_same { Outcome::Equal } else { Outcome::Different(Problem::Value) }
    }

    fn is_same_text(self, mut one: &[u8], mut other: &[u8]) -> bool {
        if one == other {
            return true;
        }
        loop {
            (one, other) = match (self.new_id(one), self.new_id(other), one, other) {
                (Some((time, one)), Some((other_time, other)), ..) if time.abs_diff(other_time) <= self.slack_ms() => (one, other),
                (.., [byte, one @ ..], [other_byte, other @ ..]) if byte == other_byte => (one, other),
                _ => return one.is_empty() && other.is_empty(),
            };
        }
    }

    /// If `text` begins with a stream ID from the time of the replay: its time, and what follows it.
    fn new_id(self, text: &[u8]) -> Option<(u64, &[u8])> {
        let (time, rest) = text.split_at_checked(UNIX_MS_DIGITS)?;
        let rest = rest.strip_prefix(b"-")?;
        let time: u64 = str::from_utf8(time).ok()?.parse().ok()?;
        let digits = rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
        (digits > 0 && time >= self.start_ms).then_some((time, &rest[digits..]))
    }

    fn are_near(self, one: &Value, other: &Value, unit_ms: u64) -> bool {
        match (one, other) {
            (Value::Integer(one), Value::Integer(other)) => self.is_near(*one, *other, unit_ms),
            (Value::Array(one), Value::Array(other)) => {
                one.len() == other.len() && one.iter().zip(other).all(|(one, other)| self.are_near(one, other, unit_ms))
            }
            _ => false,
        }
    }

    /// Negative numbers are codes, such as that for "no expiry".
    fn is_near(self, one: i64, other: i64, unit_ms: u64) -> bool {
        one == other || one.min(other) >= 0 && one.abs_diff(other) <= self.slack_ms().div_ceil(unit_ms)
    }

    /// A deadline is set with one lag, and read with another. Each clock also rounds.
    fn slack_ms(self) -> u64 {
        2 * (self.lag_ms + 1)
    }
}

/// The words of the commands that build the value in `dump`, whatever its encoding.
pub(super) fn spelt_out(dump: &Bytes) -> Option<Vec<Bytes>> {
    let commands = Content::read(dump).ok()?.comparable(0)?.commands(&Bytes::new()).ok()?;
    Some(commands.concat())
}

/// The strings and numbers in `value`, in their order.
pub(super) fn leaves(value: &Value) -> Vec<Bytes> {
    match value {
        Value::Null => Vec::new(),
        Value::Array(items) | Value::Set(items) | Value::Push(items) => items.iter().flat_map(leaves).collect(),
        Value::Map(pairs) => pairs.iter().flat_map(|(key, value)| [key, value]).flat_map(leaves).collect(),
        _ => vec![value.text().cloned().unwrap_or_else(|| format!("{value:?}").into())],
    }
}

/// The type of `value`, and its leaves in sorted groups of `width`.
fn sorted(value: &Value, width: usize) -> (std::mem::Discriminant<Value>, Vec<Vec<Bytes>>) {
    let mut groups = Vec::from_iter(leaves(value).chunks(width).map(<[Bytes]>::to_vec));
    groups.sort_unstable();
    (std::mem::discriminant(value), groups)
}

/// Whether `items` may be a reply to HGETALL: strings in pairs, with each field once.
fn may_be_hash(items: &[Value]) -> bool {
    let fields = BTreeSet::from_iter(items.iter().step_by(2).filter_map(Value::text));
    items.len() == 2 * fields.len() && items.iter().all(|item| matches!(item, Value::Bulk(_)))
}

/// The value of the field `name` in a map.
pub(super) fn field<'a>(map: &'a Value, name: &str) -> Option<&'a Value> {
    let (_, value) = map.pairs()?.into_iter().find(|(key, _)| key.text().is_some_and(|key| key == name))?;
    Some(value)
}

fn protocol(hello: &Value) -> Option<&Value> {
    field(hello, "proto")
}

fn seconds(time: &Value) -> Option<i64> {
    str::from_utf8(time.items()?.first()?.text()?).ok()?.parse().ok()
}

/// The first word of an error.
pub(super) fn code(error: &[u8]) -> &[u8] {
    error.split(|byte| *byte == b' ').next().unwrap_or_default()
}

/// Stands for a reply that has not come.
pub(super) const LOST: &[u8] = b"LOST the connection was closed, or no reply came";

const UNIX_MS_DIGITS: usize = 13;
const TELLING_TTL_FACTOR: u64 = 10;
