//! Conditions: what a transaction demands of keys before its first command (protocol §4).
//!
//! A script checks them in the step that finds the keys unlocked (`lua/lib/conditions.lua`). No record keeps them: a participant that has
//! prepared has met its conditions. Where no script runs, weft reads [`probes`] together with the commands' keys, and judges them itself.
//!
//! All conditions must hold at one moment, at which the transaction has all of its locks. Under a lock, only an expiry changes a key. So NX
//! and IFNE stay true once they were found so, and XX and IFEQ were true all along. Participants check at different moments. Either a
//! [`Deadline`] ensures that the keys outlive the last of these, or the transaction holds its keys, reads the probes, and then prepares.

use std::time::Duration;

use bytes::Bytes;

use super::fields::Fields;
use super::{Batch, KeyLock};
use crate::command::{self, Access, KeyRef, Keys, Test};
use crate::resp::{Request, Value};
use crate::route::{Place, Routed};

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

/// Which keys are copied against their expiry; see `txn/watch/expiry.rs`.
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
    /// How long a key that XX or IFEQ finds must still live: well beyond the deadline, or 0 if all other participants have prepared.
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
        integer(frame).map(Self::of_code)
    }

    pub(super) fn of_code(code: u32) -> Self {
        Self { number: code / 2, is_wrong_type: code % 2 == 1 }
    }
}

/// The number in `frame`, if it is one that a script can answer about conditions.
pub(super) fn integer(frame: &[u8]) -> Option<u32> {
    str::from_utf8(frame.strip_prefix(b":")?).ok()?.trim_end().parse().ok()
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

    /// Whether its key may be a hash that clients see run empty before the `deadline`. A field that lives longer is the witness against that.
    ///
    /// A key with a revival has an exclusive lock, under which no client can tell when its server has deleted a field.
    pub(super) fn needs_witness(&self, deadline: Option<Deadline>) -> bool {
        self.test == Test::Present && self.revival.is_none() && deadline.is_some_and(|deadline| deadline.life_ms > 0)
    }

    /// What a script answers if it is unmet.
    fn code(&self) -> u64 {
        2 * u64::from(self.number)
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
            Routed::new(spec, request, condition.place, Keys::from_slice(&[KeyRef { index: 1, access: Access::Read }]))
        })
    })
}

/// Takes the replies to all [`probes`] of `conditions`, and returns the unmet one with the lowest number.
/// The error is a server's refusal of a probe.
pub fn first_unmet(conditions: &[Condition], replies: &mut impl Iterator<Item = Bytes>) -> Result<Option<Unmet>, Bytes> {
    let mut next = || match replies.next().unwrap_or_default() {
        refusal if refusal.starts_with(b"-") && !refusal.starts_with(b"-WRONGTYPE") => Err(refusal),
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
        let is_wrong_type = head.starts_with(b"-");
        first = first.into_iter().chain((is_wrong_type || !holds).then_some(Unmet { number: condition.number, is_wrong_type })).min();
    }
    Ok(first)
}

/// Whether one of the `conditions` may have ended before another began to hold, if the `replies` to their [`probes`] took so long a `time`.
/// Where `fields_expire`, a hash may end at any moment.
pub fn may_be_apart(conditions: &[Condition], replies: &[Bytes], time: Duration, fields_expire: bool) -> bool {
    let left = |reply| u128::try_from(Value::parse(reply).ok()?.integer()?).ok();
    let is_short = |(probe, reply): (Routed, _)| match probe.spec.name {
        "pttl" => left(reply).is_some_and(|left| left <= time.as_millis() + 1),
        _ => fields_expire && reply == "+hash\r\n",
    };
    are_opposed(conditions.iter()) && probes(conditions).zip(replies).any(is_short)
}

impl Fields {
    /// Adds the time at which a prepare is due, if there is one. Only fields that need a deadline may follow.
    pub(super) fn due(&mut self, deadline: Option<Deadline>) -> &mut Self {
        deadline.into_iter().fold(self, |fields, deadline| fields.number(deadline.due_ms))
    }

    /// Adds the conditions of `batch` that need a witness, if there are any, as `steps.lock` takes them in `lua/lib/steps.lua`.
    pub(super) fn witnessed(&mut self, batch: &Batch, deadline: Option<Deadline>) -> &mut Self {
        let (mut all, mut others) = (batch.conditions.iter().filter(|condition| condition.needs_witness(deadline)), Self::default());
        let Some((first, deadline)) = all.next().zip(deadline) else { return self };
        let Some(at) = KeyLock::exclusive_first(&batch.keys).position(|lock| lock.key == first.key) else {
            unreachable!("a condition locks its key")
        };
        // The record and both locks of each key come first, and Lua counts from 1.
        self.number(deadline.life_ms).number(first.code()).number((2 + 2 * batch.keys.len() + at) as u64);
        all.for_each(|condition| _ = others.number(condition.code()).text(&condition.key));
        if others.bytes().is_empty() { self } else { self.text(others.bytes()) }
    }

    /// Adds the `conditions` that need no witness as the text that `lua/lib/conditions.lua` reads, or false if there are none.
    pub(super) fn conditions(&mut self, conditions: &[Condition], deadline: Option<Deadline>) -> &mut Self {
        let (mut checks, life_ms) = (Self::default(), deadline.map_or(0, |deadline| deadline.life_ms));
        for condition in conditions.iter().filter(|condition| !condition.needs_witness(deadline)) {
            checks.number(condition.code()).text(&condition.key);
            match condition.value() {
                Some(value) => checks.text(value),
                None => checks.flag(false),
            };
            if condition.needs_key() {
                checks.number(life_ms)
            } else {
                checks.flag(false)
            };
            match condition.revival {
                Some(limits) => {
                    checks.number(limits.soon_ms).text(Self::default().number(limits.very_soon_ms).number(limits.bytes_max).bytes())
                }
                None => checks.flag(false).flag(false),
            };
        }
        self.packed(&checks)
    }
}
