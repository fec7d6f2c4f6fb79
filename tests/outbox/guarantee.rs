//! A committed row applies once, atomically and in order, whatever happens to relays, connections and shards.

use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};

use weft_redis::slot::Slot;

use super::postgres::{Sql, pairs};
use super::{Lists, Outbox, usual};
use crate::ops::reshard::must_reshard;
use crate::support::{Client, Fault, FaultProxy, Flavor, Mode, PATIENCE, Reply, Server, Shards, Way, Weft, eventually, think};

#[test]
fn only_committed_rows_apply_also_if_a_lower_id_commits_later() {
    let (_shards, weft, outbox, lists) = usual();
    let _relay = outbox.relay("");
    let slow = Sql::connect(&outbox.database);
    let undone = Sql::connect(&outbox.database);
    slow.run("BEGIN");
    lists.insert(&slow, 1201..=1202);
    undone.run("BEGIN");
    lists.insert(&undone, 0..=0);
    lists.insert(&outbox.sql, 1..=1200);
    outbox.must_drain();
    lists.must_hold(&mut weft.client(), 1..=1200);
    undone.run("ROLLBACK");
    slow.run("COMMIT");
    outbox.must_drain();
    lists.must_hold(&mut weft.client(), 1..=1202);
}

#[test]
fn a_relay_may_die_stall_or_lose_the_answer_at_each_step() {
    let (_shards, weft, outbox, lists) = usual();
    must_survive_each_step(&outbox, weft.address(), &lists, &["MULTI", "IFEQ"]);
}

#[test]
fn the_same_holds_on_a_single_server() {
    let server = Server::start(Flavor::main(), &[]);
    let outbox = Outbox::before(server.address());
    must_survive_each_step(&outbox, server.address(), &Lists(["a", "b"].map(str::to_owned)), &["WATCH", "RPUSH"]);
}

/// `redis_steps` are words of the requests to Redis.
fn must_survive_each_step(outbox: &Outbox, redis: SocketAddr, lists: &Lists, redis_steps: &[&str]) {
    let mut count = 0;
    for step in ["weft_outbox_number", "weft_outbox_is_unicode", "weft_outbox_note"].iter().chain(redis_steps) {
        for fate in ["dies before", "dies after", "stalls", "loses the answer"] {
            let to_database = FaultProxy::start(outbox.postgres.address());
            let to_redis = FaultProxy::start(redis);
            let wire = if redis_steps.contains(step) { &to_redis } else { &to_database };
            let mut relay =
                outbox.relay(&format!("--database postgres://test@{}/postgres --redis {}", to_database.address(), to_redis.address()));
            relay.must_log("the relay is running");
            wire.set(Way::Requests, step, if fate == "loses the answer" { Fault::CutAnswer } else { Fault::Hold });
            lists.insert(&outbox.sql, count + 1..=count + 3);
            wire.must_spring();
            match fate {
                "dies before" => {
                    relay.process.kill();
                    wire.cut_all();
                }
                "dies after" => {
                    relay.process.kill();
                    wire.release();
                }
                _ => {}
            }
            let mut other = (fate != "loses the answer").then(|| outbox.relay(""));
            outbox.must_drain();
            // A stalled relay's request arrives now, and that relay has to apply the next row.
            if fate == "stalls" {
                other.take();
            }
            wire.release();
            count += 4;
            lists.insert(&outbox.sql, count..=count);
            outbox.must_drain();
            lists.must_hold(&mut Client::connect(redis), 1..=count);
            assert!(!relay.process.log().contains("has stopped"), "{step}, {fate}: {}", relay.process.log());
        }
    }
}

/// Commits rows until `event` is over, with two relays. Returns their number when all are applied.
fn during(outbox: &Outbox, lists: &Lists, event: impl FnOnce()) -> usize {
    let relays = [outbox.relay(""), outbox.relay("")];
    let is_over = AtomicBool::new(false);
    let database = &outbox.database;
    let count = std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let sql = Sql::connect(database);
            let mut count = 0;
            while !is_over.load(Ordering::Relaxed) {
                lists.insert(&sql, count + 1..=count + 2);
                count += 2;
                think();
            }
            lists.insert(&sql, count + 1..=count + 1);
            count + 1
        });
        let ended = catch_unwind(AssertUnwindSafe(|| {
            outbox.sql.must_become("SELECT applied > 10 FROM weft_outbox_state", "t");
            event();
        }));
        is_over.store(true, Ordering::Relaxed);
        ended.unwrap();
        writer.join().unwrap()
    });
    outbox.must_drain();
    for relay in relays {
        assert!(!relay.process.log().contains("has stopped"), "{}", relay.process.log());
    }
    count
}

#[test]
fn a_failover_of_the_cursors_shard_changes_nothing() {
    let shards = Shards::start(Mode::Cluster, Flavor::main(), 3);
    let weft = Weft::start(&shards);
    let outbox = Outbox::before(weft.address());
    let lists = Lists::on(&shards);
    let replica = shards.replica_of(shards.shard_of(&outbox.cursor_key()), Flavor::main());
    let count = during(&outbox, &lists, || {
        replica.begin_failover();
        let mut client = replica.client();
        eventually(PATIENCE, "the replica takes over", || client.call("INFO replication").text().unwrap().contains("role:master"));
    });
    lists.must_hold(&mut weft.client(), 1..=count);
}

#[test]
fn a_reshard_takes_the_cursor_along() {
    let (_shards, weft, outbox, lists) = usual();
    // The third shard gets these slots.
    let mut names = (0..u32::MAX).map(|number| format!("00000000-0000-0000-0000-{number:012}"));
    let is_moving = |name: &String| (5500..7500).contains(&Slot::of(format!("weft-outbox:{name}").as_bytes()).index());
    outbox.sql.run(&format!("UPDATE weft_outbox_state SET name = '{}'", names.find(is_moving).unwrap()));
    let new = Server::start(Flavor::main(), &[]);
    let count = during(&outbox, &lists, || drop(must_reshard(&weft, &format!("--add new={}", new.address()))));
    lists.must_hold(&mut weft.client(), 1..=count);
    new.client().must_int(&["EXISTS", &outbox.cursor_key()], 1);
}

#[test]
fn relays_work_through_pgbouncer_and_at_any_isolation_level() {
    let (_shards, weft, mut outbox, lists) = usual();
    outbox.sql.run("ALTER ROLE test SET default_transaction_isolation = serializable");
    let (_pooler, address, _reservation) = outbox.postgres.pooler();
    outbox.database = pairs(address, "postgres");
    let count = during(&outbox, &lists, || outbox.sql.must_become("SELECT applied > 100 FROM weft_outbox_state", "t"));
    lists.must_hold(&mut weft.client(), 1..=count);
    assert!(outbox.must_run("status").contains("in order"));
}

#[test]
fn a_crash_of_the_database_loses_no_position_that_redis_has_seen() {
    let (_shards, weft, mut outbox, lists) = usual();
    outbox.sql.run("ALTER SYSTEM SET synchronous_commit = off");
    outbox.sql.run("ALTER SYSTEM SET wal_writer_delay = '10s'");
    outbox.sql.run("SELECT pg_reload_conf()");
    outbox.sql.must_become("SHOW synchronous_commit", "off");
    let relay = outbox.relay("");
    lists.insert(&outbox.sql, 1..=5);
    eventually(PATIENCE, "the rows apply", || weft.client().call(&["LLEN", &lists.0[0]]) == Reply::from(5));
    outbox.postgres.crash();
    relay.must_answer("/readyz", 503, "waiting: database");
    outbox.postgres.restart();
    outbox.sql = Sql::connect(&outbox.database);
    lists.insert(&outbox.sql, 6..=7);
    outbox.must_drain();
    lists.must_hold(&mut weft.client(), 1..=7);
}
