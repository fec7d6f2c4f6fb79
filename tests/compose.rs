//! Tests that need the whole cluster of `docker-compose.yml` and two wefts before it. `make test-compose` runs them one after the other.
//!
//! `guarantees` tests what clients of the two wefts may rely on. `faults` stops containers and moves slots. Each test leaves all containers
//! running, and none depends on which node of a shard is the primary.

mod faults;
mod guarantees;

use weft_redis::slot::{SLOT_COUNT, Slot};

use crate::support::{Client, Reply, compose};

/// A client of each weft.
fn clients() -> [Client; 2] {
    [1, 2].map(|number| compose::log_in(compose::weft(number)))
}

/// A key on each of the three shards.
fn keys(prefix: &str) -> [String; 3] {
    let shard_of = |key: &String| Slot::of(key.as_bytes()).index() * 3 / usize::from(SLOT_COUNT);
    [0, 1, 2].map(|shard| (0..).map(|number| format!("{prefix}:{number}")).find(|key| shard_of(key) == shard).unwrap())
}

/// Queues an INCR of each key, and sends EXEC without reading its reply.
#[track_caller]
fn send_increments(client: &mut Client, keys: &[String; 3]) {
    client.must_ok("MULTI");
    keys.iter().for_each(|key| client.must_queue(&["INCR", key]));
    client.send("EXEC");
}

/// Increments all keys in one transaction. Each must then have the value `count`.
#[track_caller]
fn must_count(client: &mut Client, keys: &[String; 3], count: i64) {
    send_increments(client, keys);
    assert_eq!(client.receive(), Reply::array([count; 3]));
}

/// Whether the reply to `command` contains `text`.
fn says(client: &mut Client, command: &str, text: &str) -> bool {
    client.call(command).text().is_some_and(|reply| reply.contains(text))
}

/// The container of a node, with a direct connection.
struct Node {
    service: String,
    client: Client,
}

impl Node {
    fn of(service: &str) -> Self {
        Self { service: service.to_owned(), client: Client::connect(compose::node(service)) }
    }

    /// The present primary of a shard, and its replica.
    fn pair(shard: usize) -> [Self; 2] {
        let [mut first, second] = ["redis", "replica"].map(|name| Self::of(&format!("{name}-{}", shard + 1)));
        if says(&mut first.client, "INFO replication", "role:master") { [first, second] } else { [second, first] }
    }
}
