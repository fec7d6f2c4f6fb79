//! Conditions: what a transaction demands of keys before its first command (protocol §4).
//!
//! A script checks them in the step that finds the keys unlocked (`lua/lib/conditions.lua`). No record keeps them: a participant that has
//! prepared has met its conditions. Where no script runs, weft reads [`probes`] together with the commands' keys, and judges them itself.

use bytes::Bytes;

use super::fields::Fields;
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

    /// The string that it compares with.
    pub fn value(&self) -> Option<&Bytes> {
        if let Test::Equal(value) | Test::Unequal(value) = &self.test { Some(value) } else { None }
    }
}

/// The reads that show whether `conditions` hold. They fetch at most one byte more of a string than is compared.
pub fn probes(conditions: &[Condition]) -> impl Iterator<Item = Routed> {
    conditions.iter().flat_map(|condition| {
        let head =
            condition.value().map(|value| Request::new(&[&b"GETRANGE"[..], &condition.key, b"0", value.len().to_string().as_bytes()]));
        [Request::new(&[&b"EXISTS"[..], &condition.key])].into_iter().chain(head).map(|request| {
            let Ok(spec) = command::lookup(&request) else { unreachable!("the table has both commands") };
            Routed::new(spec, request, condition.place, Keys::from_slice(&[KeyRef { index: 1, access: Access::Read }]))
        })
    })
}

/// Takes the replies to all [`probes`] of `conditions`, and returns the first that is unmet. The error is a server's refusal of a probe.
pub fn first_unmet(conditions: &[Condition], replies: &mut impl Iterator<Item = Bytes>) -> Result<Option<Unmet>, Bytes> {
    let mut next = || match replies.next().unwrap_or_default() {
        refusal if refusal.starts_with(b"-") && !refusal.starts_with(b"-WRONGTYPE") => Err(refusal),
        reply => Ok(reply),
    };
    let mut first = None;
    for condition in conditions {
        let (exists, head) = (next()? == ":1\r\n", condition.value().map(|_| next()).transpose()?.unwrap_or_default());
        let is_equal = |value: &Bytes| exists && matches!(Value::parse(&head), Ok(Value::Bulk(found)) if found == value);
        let holds = match &condition.test {
            Test::Absent => !exists,
            Test::Present => exists,
            Test::Equal(value) => is_equal(value),
            Test::Unequal(value) => !is_equal(value),
        };
        let is_wrong_type = head.starts_with(b"-");
        first = first.or((is_wrong_type || !holds).then_some(Unmet { number: condition.number, is_wrong_type }));
    }
    Ok(first)
}

impl Fields {
    /// Adds `conditions` as the list that `lua/lib/conditions.lua` reads, or false if there are none.
    pub(super) fn conditions(&mut self, conditions: &[Condition]) -> &mut Self {
        if conditions.is_empty() {
            return self.flag(false);
        }
        self.list(4 * conditions.len());
        for condition in conditions {
            self.number(2 * u64::from(condition.number)).text(&condition.key);
            match condition.value() {
                Some(value) => self.text(value),
                None => self.flag(false),
            };
            match condition.revival {
                Some(limits) => self.list(3).number(limits.soon_ms).number(limits.very_soon_ms).number(limits.bytes_max),
                None => self.flag(matches!(condition.test, Test::Present | Test::Equal(_))),
            };
        }
        self
    }
}
