//! The guarantees under faults. A transaction is applied on all its shards or on none, whichever process dies at whichever step. Its locks
//! do not stay: later clients get through.
//!
//! Every test runs real servers and at least one weft. Most run a second weft, which has to deal with what the first one left.
//! `WEFT_FAILPOINT` chooses the step at which a weft dies, a `FaultProxy` causes faults on the wire, and a `Clock` runs wrong.
//! `faults/matrix.rs` lists the reply for each fault in each phase.

#[cfg(feature = "all-tests")]
mod cluster;
#[cfg(feature = "all-tests")]
mod matrix;
#[cfg(feature = "all-tests")]
mod network;
#[cfg(feature = "all-tests")]
mod overload;
mod proxies;
#[cfg(feature = "all-tests")]
pub(crate) mod replication;
#[cfg(feature = "all-tests")]
pub(crate) mod servers;
#[cfg(feature = "all-tests")]
mod time;
#[cfg(feature = "all-tests")]
mod versions;
mod wire;

use std::time::Duration;

use crate::support::{Client, Flavor, Mode, Reply, Setup, Shards, Weft};

/// Short, so that tests need not wait long for its end. Long enough that it does not expire between two steps on a busy machine.
const LEASE: Duration = Duration::from_millis(500);

/// A weft before `shards` whose lease is [`LEASE`], for a test in which a lease has to end.
fn short_lease(shards: &Shards) -> Setup {
    Weft::setup(shards).set("transactions.lease_ms", LEASE.as_millis()).set("transactions.lock_wait_timeout_ms", 10_000)
}

/// Two or three static shards.
fn static_shards(count: usize) -> Shards {
    Shards::start(Mode::Static, Flavor::main(), count)
}

/// A key on each of the first `count` shards.
fn keys(shards: &Shards, count: usize, prefix: &str) -> Vec<String> {
    (0..count).map(|index| shards.key_on(index, prefix)).collect()
}

/// Queues `commands` and sends EXEC without reading its reply.
#[track_caller]
fn send_transaction(client: &mut Client, commands: impl IntoIterator<Item = String>) {
    client.must_ok("MULTI");
    for command in commands {
        client.must_queue(&command);
    }
    client.send("EXEC");
}

/// `INCR` of each key.
fn increments(keys: &[String]) -> impl Iterator<Item = String> {
    keys.iter().map(|key| format!("INCR {key}"))
}

/// An array of integers.
fn integers(numbers: impl IntoIterator<Item = i64>) -> Reply {
    Reply::array(numbers)
}

/// The new internal keys that are not among `before`, as shard and kind: `(0, 'x')`. Lock sets are left out, since each prepared record has
/// one.
fn left(shards: &Shards, before: &[(usize, String)]) -> Vec<(usize, char)> {
    let new = shards.internal_keys().into_iter().filter(|key| !before.contains(key));
    let mut kinds: Vec<_> = new.map(|(shard, name)| (shard, kind(&name))).filter(|(_, kind)| *kind != 'g').collect();
    kinds.sort_unstable();
    kinds
}

/// `x`, `s`, `t`, `g` or `r`: the letter of an internal key after its prefix and an optional tag.
fn kind(name: &str) -> char {
    let rest = name.strip_prefix("__weft:").unwrap();
    let rest = rest.strip_prefix('{').map_or(rest, |tagged| tagged.split_once('}').unwrap().1);
    rest.chars().next().unwrap()
}

/// Checks that there is no lock and no lock set on any shard.
#[track_caller]
fn must_have_no_locks(shards: &Shards) {
    let locks: Vec<_> = shards.internal_keys().into_iter().filter(|(_, name)| kind(name) != 't').collect();
    assert!(locks.is_empty(), "{locks:?}");
}
