//! Conditions: what a transaction demands of keys before its first command (protocol §4).
//!
//! A script checks them in the step that finds the keys unlocked (`lua/lib/conditions.lua`). No record keeps them: a participant that has
//! prepared has met its conditions. Where no script runs, weft reads [`probes`] together with the commands' keys, and judges them itself.
//!
//! All conditions must hold at one moment, at which the transaction has all of its locks. Under a lock, only an expiry changes a key. So NX
//! and IFNE stay true once they were found so, and XX and IFEQ were true all along. Participants check at different moments. Either a
//! [`Deadline`] ensures that the keys outlive the last of these, or the transaction holds its keys, reads the probes, and then prepares.
//!
//! The deadline is an eighth of the lease after the attempt's start, on the shard's clock, whose difference weft measures every minute. A
//! key must have a quarter of the lease left: the second eighth is the margin for a clock that has been set back. A hash whose fields may
//! expire counts as too short-lived. XX is exempt from that if the commands rely on its key: under that exclusive lock, no client sees a
//! field go.
//!
//! For watched keys, WATCH has shown the time left already, so weft begins no attempt that must be refused. A pipeline that holds its keys,
//! and writes nothing outside its commit, tries a deadline before it reads the probes. A transaction that only reads compares each PTTL
//! with the time that the read took, and checks again if that leaves a doubt.

use std::time::Duration;

use bytes::Bytes;
use weft_redis::command::{self, Access, KeyRef, Keys, Test};
use weft_redis::resp::{Request, ServerError, Value, is_error};
use weft_routing::route::{Place, Routed};

use super::fields::Fields;

/// One condition of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Condition {
    /// Where the key is.
    pub place: Place,
    /// The key.
    pub key: Bytes,
    /// What it demands.
    pub test: Test,
    /// Its position among the client's conditions. The first one that is unmet decides the reply.
    pub number: u32,
    /// Set in a batch whose commands rely on the key's existence. Prepare then stages a revival if the key expires soon.
    pub revival: Option<RevivalLimits>,
}

/// Which keys are copied against their expiry; see `watch/expiry.rs`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct RevivalLimits {
    /// A small key is copied if it has less time left.
    pub soon_ms: u64,
    /// A large key is copied if it has less time left.
    pub very_soon_ms: u64,
    /// The size of all copies.
    pub bytes_max: u64,
}

/// Limits the prepares of an attempt that depends on a key's life.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Deadline {
    /// When the participant must have prepared, in milliseconds since 1970 on its own clock.
    pub due_ms: u64,
    /// How long a key that XX or IFEQ finds must still live: well beyond the deadline.
    pub life_ms: u64,
}

/// A condition does not hold.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Unmet {
    /// Its [number](Condition::number).
    pub number: u32,
    /// It compares a key that is no string.
    pub is_wrong_type: bool,
}

impl Unmet {
    /// Reads the answer of a script, which is an integer only if a condition is unmet.
    pub(super) fn of(frame: &[u8]) -> Option<Self> {
        let code: u32 = str::from_utf8(frame.strip_prefix(b":")?).ok()?.trim_end().parse().ok()?;
        Some(Self { number: code / 2, is_wrong_type: code % 2 == 1 })
    }
}

impl Condition {
    /// The condition that `key` does not exist, as MSETNX and blocking pops have it.
    pub fn absent(place: Place, key: Bytes) -> Self {
        Self { place, key, test: Test::Absent, number: 0, revival: None }
    }

    /// Whether it needs its key to exist. An expiry can break such a condition, and can meet any other.
    pub fn needs_key(&self) -> bool {
        matches!(self.test, Test::Present | Test::Equal(_))
    }

    /// The string that it compares with.
    pub fn value(&self) -> Option<&Bytes> {
        if let Test::Equal(value) | Test::Unequal(value) = &self.test { Some(value) } else { None }
    }
}

/// Whether keys that expire can break one of `conditions` and meet another.
pub fn are_opposed<'a>(mut conditions: impl Iterator<Item = &'a Condition>) -> bool {
    conditions.next().is_some_and(|first| conditions.any(|other| other.needs_key() != first.needs_key()))
}

/// The reads that show whether `conditions` hold. They fetch at most one byte more of a string than is compared.
pub fn probes(conditions: &[Condition]) -> impl Iterator<Item = Routed> {
    conditions.iter().flat_map(|condition| {
        let head = match condition.value() {
            Some(value) => Some(Request::new(&[&b"GETRANGE"[..], &condition.key, b"0", value.len().to_string().as_bytes()])),
            None => condition.needs_key().then(|| Request::new(&[&b"TYPE"[..], &condition.key])),
        };
        let existence = if condition.needs_key() { &b"PTTL"[..] } else { b"EXISTS" };
        [Request::new(&[existence, &condition.key])].into_iter().chain(head).map(|request| {
            let Ok(spec) = command::lookup(&request) else { unreachable!("the table has these commands") };
            Routed::new(spec, request, condition.place, Keys::inline([KeyRef { index: 1, access: Access::Read }]))
        })
    })
}

/// Takes the replies to all [`probes`] of `conditions`, and returns the unmet one with the lowest number.
/// The error is a server's refusal of a probe.
pub fn first_unmet(conditions: &[Condition], replies: &mut impl Iterator<Item = Bytes>) -> Result<Option<Unmet>, Bytes> {
    let mut next = || match replies.next().unwrap_or_default() {
        refusal if is_error(&refusal) && !ServerError::WrongType.matches(&refusal) => Err(refusal),
        reply => Ok(reply),
    };
    let mut first = None;
    for condition in conditions {
        let absent = if condition.needs_key() { ":-2\r\n" } else { ":0\r\n" };
        let (exists, head) = (next()? != absent, (condition.test != Test::Absent).then(&mut next).transpose()?.unwrap_or_default());
        let is_equal = |value: &Bytes| exists && matches!(Value::parse(&head), Ok(Value::Bulk(found)) if found == value);
        let holds = match &condition.test {
            Test::Absent => !exists,
            Test::Present => exists,
            Test::Equal(value) => is_equal(value),
            Test::Unequal(value) => !is_equal(value),
        };
        let is_wrong_type = is_error(&head);
        first = first.into_iter().chain((is_wrong_type || !holds).then_some(Unmet { number: condition.number, is_wrong_type })).min();
    }
    Ok(first)
}

/// Whether one of the `conditions` may have ended before another began to hold, if the `replies` to their [`probes`] took so long a `time`.
/// Where `fields_expire`, a hash may end at any moment.
pub fn may_be_apart(conditions: &[Condition], replies: &[Bytes], time: Duration, fields_expire: bool) -> bool {
    are_opposed(conditions.iter()) && may_end_within(conditions, replies, time, fields_expire)
}

/// Whether a key that one of the `conditions` needs may expire within `time`, by the `replies` to their [`probes`].
pub fn may_end_within(conditions: &[Condition], replies: &[Bytes], time: Duration, fields_expire: bool) -> bool {
    let left = |reply| u128::try_from(Value::parse(reply).ok()?.integer()?).ok();
    let is_short = |(probe, reply): (Routed, _)| match probe.spec.name {
        "pttl" => left(reply).is_some_and(|left| left <= time.as_millis() + 1),
        _ => fields_expire && reply == "+hash\r\n",
    };
    probes(conditions).zip(replies).any(is_short)
}

impl Fields {
    /// Adds the `deadline` as `lua/prepare.lua` reads it, or false.
    pub(super) fn deadline(&mut self, deadline: Option<Deadline>) -> &mut Self {
        let Some(deadline) = deadline else { return self.flag(false) };
        self.table(2);
        self.text(b"due").number(deadline.due_ms);
        self.text(b"life").number(deadline.life_ms)
    }

    /// Adds the `conditions` as `lua/lib/conditions.lua` reads them, or false if there are none.
    pub(super) fn conditions(&mut self, conditions: &[Condition]) -> &mut Self {
        if conditions.is_empty() {
            return self.flag(false);
        }
        self.list(conditions.len());
        for condition in conditions {
            self.table(3 + u8::from(condition.value().is_some()) + u8::from(condition.revival.is_some()));
            self.text(b"number").number(condition.number.into());
            self.text(b"key").text(&condition.key);
            self.text(b"needs_key").flag(condition.needs_key());
            if let Some(value) = condition.value() {
                self.text(b"value").text(value);
            }
            if let Some(limits) = condition.revival {
                self.text(b"revival").table(3);
                self.text(b"soon").number(limits.soon_ms);
                self.text(b"very_soon").number(limits.very_soon_ms);
                self.text(b"bytes_max").number(limits.bytes_max);
            }
        }
        self
    }
}
