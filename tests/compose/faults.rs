//! Containers are killed, restarted and added. Transactions over three shards stay whole, and each is applied once.

use weft_redis::slot::Slot;

use super::{Node, clients, keys, must_count, says, send_increments};
use crate::support::{Client, PATIENCE, Reply, compose, eventually};

#[test]
#[ignore = "make test-compose"]
fn a_replica_takes_over_from_a_killed_primary_which_returns_as_a_replica() {
    let ([mut one, mut watching], keys, [primary, mut replica]) = (clients(), keys("failover"), Node::pair(1));
    must_count(&mut one, &keys, 1);
    replica.must_have(&keys[1], "1");
    watching.must_ok(&["WATCH", &keys[1]]);

    compose::run(&format!("kill {}", primary.service));
    // If an election fails, the next one comes after four node time-outs.
    eventually(3 * PATIENCE, "the replica takes over", || says(&mut replica.client, "INFO replication", "role:master"));
    must_serve_again(&keys, "1");
    must_count(&mut one, &keys, 2);
    send_increments(&mut watching, &keys);
    assert_eq!(watching.receive(), Reply::NilArray, "the watched key was written on the new primary");
    must_count(&mut watching, &keys, 3);

    compose::run(&format!("restart --no-deps {}", primary.service));
    let mut returned = Node::of(&primary.service);
    returned.must_have(&keys[1], "3");
    assert!(says(&mut returned.client, "INFO replication", "role:slave"));
    must_be_settled(&keys, "3");
}

#[test]
#[ignore = "make test-compose"]
fn a_restarted_primary_keeps_its_data_and_gets_its_scripts_again() {
    let ([mut one, mut other], keys, [mut primary, _]) = (clients(), keys("restart"), Node::pair(0));
    let sha = one.call(&["SCRIPT", "LOAD", "return redis.call('GET', KEYS[1])"]).text().unwrap();
    must_count(&mut one, &keys, 1);
    primary.must_have(&keys[0], "1");
    compose::run(&format!("restart --no-deps {}", primary.service));
    must_serve_again(&keys, "1");
    must_count(&mut other, &keys, 2);
    one.must_bulk(&["EVALSHA", &sha, "1", &keys[0]], "2");
    must_be_settled(&keys, "2");
}

#[test]
#[ignore = "make test-compose"]
fn a_transaction_of_a_killed_weft_is_aborted_by_the_next_one() {
    let ([mut client, _], keys) = (clients(), keys("killed"));
    let ([mut first, _], [mut last, _]) = (Node::pair(0), Node::pair(2));
    must_count(&mut client, &keys, 1);
    must_be_settled(&keys, "1");
    last.client.must_ok("CLIENT PAUSE 60000 WRITE");
    send_increments(&mut client, &keys);
    eventually(PATIENCE, "the first shard is prepared", || first.has_locked(&keys[0]));

    compose::run("kill weft");
    client.must_be_closed();
    assert!(first.has_locked(&keys[0]));
    // The prepare that waits at the last shard ends with its connection.
    last.client.call("CLIENT KILL TYPE normal");
    last.client.must_ok("CLIENT UNPAUSE");
    compose::run("restart --no-deps weft");
    must_count(&mut clients()[1], &keys, 2);
    must_be_settled(&keys, "2");
}

#[test]
#[ignore = "make test-compose"]
fn a_restart_of_weft_waits_for_an_open_transaction() {
    let (weft, keys) = (compose::weft(1), keys("drained"));
    let [mut idle, mut busy] = [weft; 2].map(compose::log_in);
    busy.must_ok("MULTI");
    std::thread::scope(|scope| {
        scope.spawn(|| compose::run("restart --no-deps weft"));
        idle.must_be_closed();
        keys.iter().for_each(|key| busy.must_queue(&["INCR", key]));
        busy.must_reply("EXEC", Reply::array([1; 3]));
        busy.must_be_closed();
        drop((idle, busy));
    });
    must_count(&mut clients()[0], &keys, 2);
    must_be_settled(&keys, "2");
}

#[test]
#[ignore = "make test-compose"]
fn a_slot_moves_to_a_new_node_while_transactions_use_it() {
    let (mut clients, keys) = (clients(), keys("moved"));
    compose::run("up --detach --no-deps --scale spare=1 spare");
    let (mut new, mut primaries) = (Node::of("spare"), [0, 1, 2].map(Node::pair).map(|[primary, _]| primary));
    let id = new.id();
    primaries.iter_mut().for_each(|primary| new.client.must_ok(&["CLUSTER", "MEET", &primary.ip(), "6379"]));
    eventually(PATIENCE, "the node has joined", || {
        says(&mut new.client, "CLUSTER INFO", "cluster_state:ok")
            && primaries.iter_mut().all(|primary| says(&mut primary.client, "CLUSTER NODES", &id))
    });

    let mut count = 0;
    let mut must_go_on = || {
        for client in &mut clients {
            count += 1;
            must_count(client, &keys, count);
        }
    };
    must_go_on();
    std::thread::scope(|scope| {
        let moving = scope.spawn(|| primaries[2].give(&keys[2], &mut new));
        while !moving.is_finished() {
            must_go_on();
        }
    });
    must_go_on();
    new.must_have(&keys[2], &count.to_string());
    primaries[2].client.must_err(&["GET", &keys[2]], "MOVED");
}

impl Node {
    fn id(&mut self) -> String {
        self.client.call("CLUSTER MYID").text().unwrap()
    }

    /// Its address in the containers' network.
    fn ip(&mut self) -> String {
        let info = self.client.call("CLIENT INFO").text().unwrap();
        info.split(' ').find_map(|field| field.strip_circumfix("laddr=", ":6379")).unwrap().to_owned()
    }

    fn has_locked(&mut self, key: &str) -> bool {
        self.client.call(&format!("KEYS __weft:*{key}")) != Reply::Array(Vec::new())
    }

    /// Waits until `key` has `value` and no lock here.
    #[track_caller]
    fn must_have(&mut self, key: &str, value: &str) {
        self.client.must_ok("READONLY");
        let what = format!("{key} is {value} and not locked on {}", self.service);
        eventually(PATIENCE, &what, || self.client.call(&["GET", key]) == value.into() && !self.has_locked(key));
    }

    /// Moves the slot of `key` to `target`, in the steps of `redis-cli --cluster reshard`.
    fn give(&mut self, key: &str, target: &mut Self) {
        let (slot, from, to, ip) = (Slot::of(key.as_bytes()).index(), self.id(), target.id(), target.ip());
        target.client.must_ok(&format!("CLUSTER SETSLOT {slot} IMPORTING {from}"));
        self.client.must_ok(&format!("CLUSTER SETSLOT {slot} MIGRATING {to}"));
        eventually(PATIENCE, "all keys have moved", || {
            let left = self.client.call(&format!("CLUSTER GETKEYSINSLOT {slot} 10"));
            for name in left.items().unwrap().iter().filter_map(Reply::text) {
                let reply = self.client.call(&["MIGRATE", &ip, "6379", &name, "0", "20000"]);
                assert!(matches!(reply, Reply::Simple(_)), "{name}: {reply:?}");
            }
            left == Reply::Array(Vec::new())
        });
        for node in [target, self] {
            node.client.must_ok(&format!("CLUSTER SETSLOT {slot} NODE {to}"));
        }
    }
}

/// Waits until both wefts read `keys` again. Until then they may answer errors, but no other value than `value`.
#[track_caller]
fn must_serve_again(keys: &[String; 3], value: &str) {
    let reads = |client: &mut Client| {
        let reply = client.call(&format!("MGET {}", keys.join(" ")));
        let is_read = reply == Reply::array([value; 3]);
        assert!(is_read || matches!(reply, Reply::Error(_)), "{reply:?}");
        is_read
    };
    let mut clients = clients();
    eventually(2 * PATIENCE, "both wefts serve all shards", || clients.iter_mut().all(reads));
}

/// Waits until both nodes of each shard have `value` in its key, and no lock.
#[track_caller]
fn must_be_settled(keys: &[String; 3], value: &str) {
    for (shard, key) in keys.iter().enumerate() {
        Node::pair(shard).iter_mut().for_each(|node| node.must_have(key, value));
    }
}
