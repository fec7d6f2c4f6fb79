//! The random operations of the clients: their kinds, keys and order.

use fastrand::Rng;

use super::keys::{Keys, read};
use crate::swarm::histories::history::{Key, Step};

/// A kind of operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    /// APPEND, RPUSH, XADD, HINCRBY or ZINCRBY.
    Append,
    /// GET, LRANGE, XRANGE, HGETALL or ZRANGE.
    Read,
    /// SETs of new keys over shards. Two are an MSET; more are MULTI ... EXEC.
    Set,
    /// Several appends and reads of one key, in one write. Each step is an operation.
    Pipeline,
    /// MGET over shards.
    Snapshot,
    /// XREAD over shards.
    StreamSnapshot,
    /// EVAL that appends to two keys of a slot and reads one.
    Script,
    /// The same script on keys of different groups, mostly over shards.
    WideScript,
    /// MULTI ... EXEC on two keys of a slot.
    OneSlot,
    /// MULTI ... EXEC over shards.
    Transaction,
    /// The same with reads only.
    ReadTransaction,
    /// WATCH, reads of the watched keys, MULTI ... EXEC.
    WatchLoop,
    /// Puts elements into queues over shards, and sometimes takes one from another queue in the same transaction.
    Put,
    /// BLPOP, BZPOPMIN and the like, of two queues.
    Pop,
    /// XREADGROUP BLOCK of two streams.
    GroupRead,
    /// XACK, mostly in a transaction that puts an element into another queue.
    Acknowledge,
    /// XREADGROUP of the pending entries.
    PendingRead,
    /// Sets a pair of keys with a time to live, in a transaction.
    SetPair,
    /// Reads such a pair, or one key of it.
    GetPair,
    /// FLUSHDB.
    Flush,
}

impl Kind {
    /// Whether it counts as a transaction.
    pub(super) fn is_transaction(self) -> bool {
        matches!(self, Self::Set | Self::OneSlot | Self::Transaction | Self::ReadTransaction | Self::WatchLoop)
    }
}

/// A planned operation.
#[derive(Clone, Debug)]
pub(super) struct Plan {
    pub(super) kind: Kind,
    /// For a WATCH loop: first the reads of the watched keys, then the queued steps. Empty if the client chooses for itself.
    pub(super) steps: Vec<Step>,
}

/// The next operation of a client.
pub(super) fn next(rng: &mut Rng, keys: &Keys) -> Plan {
    let kind = pick_kind(rng);
    let steps = match kind {
        Kind::Append => on(keys, &keys.pick(rng, 1), |_| true),
        Kind::Read => {
            let one = if rng.bool() { keys.pick(rng, 1) } else { keys.newest_strings(1) };
            on(keys, &one, |_| false)
        }
        Kind::Set => {
            let count = rng.usize(2..4);
            on(keys, &keys.new_strings(count), |_| true)
        }
        Kind::Pipeline => {
            let key = keys.pick(rng, 1)[0];
            let steps = vec![key; rng.usize(2..6)];
            on(keys, &steps, |_| rng.bool())
        }
        Kind::Snapshot => {
            let count = rng.usize(2..6);
            let some = if rng.bool() { keys.pick_strings(rng, count) } else { keys.newest_strings(count) };
            on(keys, &some, |_| false)
        }
        Kind::StreamSnapshot => {
            let count = rng.usize(2..4);
            on(keys, &keys.pick_streams(rng, count), |_| false)
        }
        Kind::Script | Kind::WideScript => {
            let some = if kind == Kind::Script { keys.pick_both(rng) } else { keys.pick(rng, 2) };
            vec![keys.append(some[0]), keys.append(some[1]), read(some[0])]
        }
        Kind::OneSlot => {
            let both = keys.pick_both(rng);
            let steps: Vec<Key> = (0..rng.usize(2..5)).map(|_| both[rng.usize(..2)]).collect();
            on(keys, &steps, |_| rng.bool())
        }
        Kind::Transaction => {
            let count = rng.usize(2..5);
            let mut some = keys.pick(rng, count);
            // In half of the cases, one key occurs twice.
            if rng.bool() {
                some.push(some[0]);
            }
            // At least one step is an append; transactions that only read are a kind of their own.
            let append = rng.usize(..some.len());
            on(keys, &some, |place| place == append || rng.bool())
        }
        Kind::ReadTransaction => {
            let count = rng.usize(2..5);
            on(keys, &keys.pick(rng, count), |_| false)
        }
        Kind::WatchLoop => {
            let count = rng.usize(1..4);
            let watched = keys.pick(rng, count);
            let mut written = watched.clone();
            // In half of the cases, the watched keys decide about a write to another key. This could cause a write skew.
            if rng.bool() {
                written.truncate(1);
                written.extend(keys.pick(rng, 1));
            }
            [on(keys, &watched, |_| false), on(keys, &written, |_| true)].concat()
        }
        Kind::Put | Kind::Pop | Kind::GroupRead | Kind::Acknowledge | Kind::PendingRead | Kind::SetPair | Kind::GetPair | Kind::Flush => {
            Vec::new()
        }
    };
    Plan { kind, steps }
}

/// One step on each of `some` keys. `is_append` decides by the step's place whether it is an append.
fn on(keys: &Keys, some: &[Key], mut is_append: impl FnMut(usize) -> bool) -> Vec<Step> {
    some.iter().enumerate().map(|(place, key)| if is_append(place) { keys.append(*key) } else { read(*key) }).collect()
}

fn pick_kind(rng: &mut Rng) -> Kind {
    let ticket = rng.u32(..OFTEN.iter().map(|(_, weight)| weight).sum::<u32>());
    let mut passed = 0;
    let chosen = OFTEN.iter().find(|(_, weight)| {
        passed += weight;
        ticket < passed
    });
    chosen.expect("the ticket is below the sum of the weights").0
}

/// The relative frequency of each kind.
pub(crate) const OFTEN: [(Kind, u32); 19] = [
    (Kind::Append, 11),
    (Kind::Read, 11),
    (Kind::Set, 6),
    (Kind::Pipeline, 8),
    (Kind::Snapshot, 8),
    (Kind::StreamSnapshot, 5),
    (Kind::Script, 5),
    (Kind::WideScript, 6),
    (Kind::OneSlot, 5),
    (Kind::Transaction, 14),
    (Kind::ReadTransaction, 6),
    (Kind::WatchLoop, 14),
    (Kind::Put, 9),
    (Kind::Pop, 6),
    (Kind::GroupRead, 6),
    (Kind::Acknowledge, 7),
    (Kind::PendingRead, 3),
    (Kind::SetPair, 6),
    (Kind::GetPair, 10),
];
