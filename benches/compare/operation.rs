//! What a connection repeats: the requests of an operation, and how it draws their keys.

use serde::{Deserialize, Serialize};

/// An operation, and how many of them are in flight on a connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Operation {
    /// The requests of a hop leave together. The next hop waits for all their replies.
    pub(crate) hops: Vec<Vec<Step>>,
    /// Operations in flight on one connection (more than one only where the operation is a single hop).
    pub(crate) pipeline: usize,
    pub(crate) draw: Draw,
}

/// A request. Its number is the index of one of the operation's drawn keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Step {
    Get(usize),
    /// A GET inside MULTI.
    QueuedGet(usize),
    Set(usize),
    /// The two halves of a transfer, inside MULTI. Their keys must be absent or hold numbers.
    DecrBy(usize),
    IncrBy(usize),
    /// INCR of the one counter of all clients.
    Count,
    /// Commands of several keys. Their number says how many.
    MGet(usize),
    MSet(usize),
    /// A script that checks a balance, and transfers from the first key to the second. Both must hold numbers.
    Eval,
    /// A loaded script that counts a hit at its key, which must hold a number.
    EvalSha(usize),
    /// A loaded script that adds a job to the one queue of all clients.
    AddJob,
    /// A loaded script that notes the time at a job of that queue. weft cannot prove that it stays on its shard.
    StampJob,
    /// WATCH of the first two keys.
    WatchBoth,
    Multi,
    Exec,
    /// EXEC, unless the first key is 0 or the second is absent.
    ExecIfCovered,
}

/// The first key of an operation.
pub(crate) const A: usize = 0;
/// The second.
pub(crate) const B: usize = 1;

/// The hops of a transfer by DECRBY and INCRBY.
pub(crate) const TRANSFER: &[&[Step]] = &[&[Step::Multi, Step::DecrBy(A), Step::IncrBy(B), Step::Exec]];
/// The hops of a transfer with a condition at each key.
pub(crate) const CHECKED_TRANSFER: &[&[Step]] = &[&[Step::Multi, Step::DecrBy(A), Step::IncrBy(B), Step::ExecIfCovered]];
/// The hops of a transfer that reads both keys first.
pub(crate) const WATCH_LOOP: &[&[Step]] =
    &[&[Step::WatchBoth], &[Step::Get(A)], &[Step::Get(B)], &[Step::Multi, Step::Set(A), Step::Set(B), Step::Exec]];

/// How an operation's keys are chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Draw {
    /// Any two keys, on the one server that all targets share.
    OneServer,
    /// Two keys of one shard.
    SameShard,
    /// Two keys on two shards.
    TwoShards,
    /// Two keys on two shards. All connections share one of them.
    HotKey,
    /// Two keys on two shards. All connections share both.
    HotPair,
    /// Two keys on two shards, out of 200.
    FewKeys,
    /// Any keys, by Zipf's law: the tenth most popular one is drawn a tenth as often as the first.
    Popular,
    /// Any number of keys, dealt to this many shards in turn. They come from this connection's own part of the keyspace.
    Apart(usize),
}

impl Operation {
    /// An operation of which one is in flight.
    pub(crate) fn new(hops: &[&[Step]], draw: Draw) -> Self {
        Self { hops: hops.iter().map(|hop| hop.to_vec()).collect(), pipeline: 1, draw }
    }

    /// How many keys each operation draws; at least two.
    pub(crate) fn key_count(&self) -> usize {
        let keys = self.hops.iter().flatten().map(|step| match step {
            Step::Get(key) | Step::QueuedGet(key) | Step::Set(key) | Step::DecrBy(key) | Step::IncrBy(key) | Step::EvalSha(key) => key + 1,
            Step::MGet(count) | Step::MSet(count) => *count,
            Step::Count | Step::Eval | Step::AddJob | Step::StampJob | Step::WatchBoth | Step::Multi | Step::Exec | Step::ExecIfCovered => {
                0
            }
        });
        keys.max().unwrap_or(0).max(2)
    }

    /// The indexes of the keys that it sets.
    pub(crate) fn written(&self) -> impl Iterator<Item = usize> {
        self.hops.iter().flatten().flat_map(|step| match step {
            Step::Set(key) => *key..key + 1,
            Step::MSet(count) => 0..*count,
            Step::QueuedGet(_) | Step::MGet(_) | Step::Count | Step::Eval | Step::AddJob | Step::StampJob | Step::EvalSha(_) => 0..0,
            Step::Get(_) | Step::DecrBy(_) | Step::IncrBy(_) | Step::WatchBoth | Step::Multi | Step::Exec | Step::ExecIfCovered => 0..0,
        })
    }

    /// Whether EXEC may answer nil. The connection then retries, and the operation has not failed.
    pub(crate) fn watches(&self) -> bool {
        self.hops.iter().any(|hop| hop.contains(&Step::WatchBoth) || hop.contains(&Step::ExecIfCovered))
    }
}
