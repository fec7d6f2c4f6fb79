//! What a node of a cluster says about its own slots. weft's map may be older, and does not know which slots move key by key.

use std::ops::RangeInclusive;

use bytes::Bytes;
use weft_redis::resp::Value;
use weft_redis::slot::SLOT_COUNT;
use weft_routing::slot_map::{ShardId, SlotMap};

/// The script whose reply [`Claim::parse`] reads.
pub(super) const SCRIPT: &str = include_str!("claim.lua");

/// A node's answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Claim {
    /// It is a replica, or it refuses reads because the cluster is down.
    Unfit,
    /// It forbids the script, or a command in it.
    Withheld,
    Told(Told),
}

/// The answer of a primary that serves.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Told {
    id: String,
    /// The server's run ID.
    pub(super) run: String,
    /// How many slots of the cluster have an owner. Unlike a map, this includes failed nodes without an address.
    assigned: usize,
    pub(super) slots: Vec<RangeInclusive<u16>>,
    /// The slots that it migrates key by key, each with the ID of its target.
    leaving: Vec<(u16, String)>,
    /// The slots that it imports key by key.
    arriving: Vec<u16>,
}

impl Claim {
    /// Reads the `reply` to [`SCRIPT`].
    pub(super) fn parse(reply: &Bytes) -> Self {
        if reply == ":0\r\n" {
            return Self::Unfit;
        }
        let told = Value::parse(reply).ok().and_then(|reply| Told::of(&reply));
        told.map_or(Self::Withheld, Self::Told)
    }

    pub(super) fn told(&self) -> Option<&Told> {
        if let Self::Told(told) = self { Some(told) } else { None }
    }

    /// Whether the node is fit, and `map` gives `shard` its slots. A node that does not tell is believed to agree.
    pub(super) fn agrees_with(&self, map: &SlotMap, shard: ShardId) -> bool {
        match self {
            Self::Unfit => false,
            Self::Withheld => true,
            Self::Told(told) => told.slots == map.ranges(shard),
        }
    }

    /// Whether `map` may lack a node that has slots.
    pub(super) fn exceeds(&self, map: &SlotMap) -> bool {
        match self {
            Self::Unfit => false,
            Self::Withheld => map.covered() < usize::from(SLOT_COUNT),
            Self::Told(told) => map.covered() < told.assigned,
        }
    }

    /// Whether the node takes part in a move key by key.
    pub(super) fn is_moving_keys(&self) -> bool {
        self.told().is_some_and(|told| !told.leaving.is_empty() || !told.arriving.is_empty())
    }
}

impl Told {
    /// Reads the first item of the script's `reply`. Its slots are written as in CLUSTER NODES.
    pub(super) fn of(reply: &Value) -> Option<Self> {
        let mut words = str::from_utf8(reply.items()?.first()?.text()?).ok()?.split_whitespace();
        let id = words.next()?.to_owned();
        let run = words.next()?.to_owned();
        let mut told = Self { id, run, assigned: words.next()?.parse().ok()?, ..Self::default() };
        for word in words.map(|word| word.trim_matches(['[', ']'])) {
            if let Some((slot, target)) = word.split_once("->-") {
                told.leaving.push((slot.parse().ok()?, target.to_owned()));
            } else if let Some((slot, _)) = word.split_once("-<-") {
                told.arriving.push(slot.parse().ok()?);
            } else {
                let (first, last) = word.split_once('-').unwrap_or((word, word));
                told.slots.push(first.parse().ok()?..=last.parse().ok()?);
            }
        }
        Some(told)
    }

    /// Whether the node has all keys of `slot`.
    pub(super) fn has_all_of(&self, slot: u16) -> bool {
        self.slots.iter().any(|range| range.contains(&slot)) && self.target_of(slot).is_none()
    }

    /// Whether the node has all keys of `slot` that have left its source.
    pub(super) fn has_rest_of(&self, slot: u16) -> bool {
        self.arriving.contains(&slot) || self.has_all_of(slot)
    }

    /// The ID of the node to which this one migrates `slot`.
    pub(super) fn target_of(&self, slot: u16) -> Option<&str> {
        self.leaving.iter().find(|(leaving, _)| *leaving == slot).map(|(_, target)| target.as_str())
    }
}
