//! The server of a shard changes while clients work: by a failover behind a fixed address, by a name that moves, by Sentinel, in a cluster.
//!
//! In [`Work`], clients increment keys and read them back. So it proves that no acknowledged write is lost, none is applied twice, and no read is
//! older than the last write.

mod address;
mod majority;
mod name;
mod nodes;
mod numbers;
pub(crate) mod sentinel;

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use crate::support::{Client, PATIENCE, Reply, Server, Shards, Weft, encode, eventually};

/// The work of several clients until it is stopped.
#[derive(Default)]
struct Work {
    stop: AtomicBool,
    /// How many writes were acknowledged.
    writes: AtomicUsize,
}

/// What one client knows of its counter.
struct Counter {
    key: String,
    /// The last value that was acknowledged, and the highest that it may have.
    low: i64,
    high: i64,
    /// The longest time between two acknowledged writes.
    wait: Duration,
}

impl Work {
    /// Waits until `count` more writes are acknowledged.
    #[track_caller]
    fn must_go_on(&self, count: usize) {
        let goal = self.writes.load(Ordering::Relaxed) + count;
        eventually(PATIENCE, "the clients go on", || self.writes.load(Ordering::Relaxed) >= goal);
    }

    /// Increments `key`, alone and with `other` in a transaction, and reads it. With `confirmed`, only what a replica has counts as
    /// acknowledged.
    fn count(&self, weft: &Weft, key: String, other: &str, confirmed: bool) -> Counter {
        let (mut client, mut last) = (weft.client(), Instant::now());
        let mut counter = Counter { key, low: 0, high: 0, wait: Duration::ZERO };
        while !self.stop.load(Ordering::Relaxed) {
            let reply = if counter.high % 3 == 0 {
                ["MULTI".to_owned(), format!("INCR {}", counter.key), format!("INCR {other}")].iter().for_each(|command| {
                    client.call(command);
                });
                client.call("EXEC").items().map_or_else(|| Reply::Error("UNKNOWN".to_owned()), |replies| replies[0].clone())
            } else {
                client.call(&format!("INCR {}", counter.key))
            };
            if !counter.takes(&reply) || (confirmed && client.call("WAIT 1 400") != Reply::Integer(1)) {
                std::thread::sleep(Duration::from_millis(1));
                continue;
            }
            counter.low = counter.high;
            counter.wait = counter.wait.max(last.elapsed());
            last = Instant::now();
            self.writes.fetch_add(1, Ordering::Relaxed);
            counter.must_be_read(&mut client);
        }
        counter
    }

    /// Runs `counters` clients before `weft`, and `change` meanwhile. Checks each counter afterwards, and returns the longest wait.
    fn during(&self, weft: &Weft, keys: &[String], other: &str, confirmed: bool, change: impl FnOnce()) -> Duration {
        let counters: Vec<Counter> = std::thread::scope(|scope| {
            let clients: Vec<_> = keys.iter().map(|key| scope.spawn(move || self.count(weft, key.clone(), other, confirmed))).collect();
            let changed = std::panic::catch_unwind(std::panic::AssertUnwindSafe(change));
            self.stop.store(true, Ordering::Relaxed);
            let counters = clients.into_iter().map(|client| client.join().unwrap()).collect();
            changed.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            counters
        });
        let mut client = weft.client();
        counters.iter().for_each(|counter| counter.must_be_read(&mut client));
        counters.iter().map(|counter| counter.wait).max().unwrap()
    }
}

impl Counter {
    /// Takes in the reply to an increment. Returns whether it was acknowledged.
    fn takes(&mut self, reply: &Reply) -> bool {
        match reply {
            Reply::Integer(value) => {
                assert!(self.low < *value && *value <= self.high + 1, "{}: {value} after {} to {}", self.key, self.low, self.high);
                self.high = *value;
                true
            }
            Reply::Error(text) if ["UNAVAILABLE", "LOCKWAIT"].iter().any(|code| text.starts_with(code)) => false,
            Reply::Error(text) if ["UNKNOWN", "TXN"].iter().any(|code| text.starts_with(code)) => {
                self.high += 1;
                false
            }
            other => panic!("{}: {other:?}", self.key),
        }
    }

    fn must_be_read(&self, client: &mut Client) {
        match client.call(&format!("GET {}", self.key)) {
            Reply::Error(text) if text.starts_with("UNAVAILABLE") => {}
            reply => {
                let value: i64 = reply.text().map_or(0, |text| text.parse().unwrap());
                assert!(self.low <= value && value <= self.high, "{}: {value}, not {} to {}", self.key, self.low, self.high);
            }
        }
    }
}

/// `count` keys on shard `index`.
fn keys(shards: &Shards, index: usize, count: usize) -> Vec<String> {
    (0..count).map(|number| shards.key_on(index, &format!("key{number}-"))).collect()
}

/// Waits until `server` has a replica that has everything.
fn must_have_a_replica(server: &Server) {
    let has = || server.client().call("INFO replication").text().is_some_and(|text| text.contains("state=online"));
    eventually(PATIENCE, "the replica has everything", has);
}

/// Whether `server` says that it is a primary. A sentinel that promotes it closes all connections to it.
fn is_primary(server: &Server) -> bool {
    let mut client = server.client();
    let asked = client.try_send_raw(encode("INFO replication")).and_then(|()| client.try_receive());
    asked.is_ok_and(|reply| reply.text().is_some_and(|text| text.contains("role:master")))
}

/// How many connections weft has to `server` for its clients' commands.
fn connections(server: &Server) -> usize {
    server.client().call("CLIENT LIST").text().unwrap().matches(" name=weft-").count()
}
