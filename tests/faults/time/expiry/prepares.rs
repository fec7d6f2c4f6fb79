//! A key expires between the checks of two shards. A transaction commits only if all that it demands has held under all of its locks.

use super::*;
use crate::support::{Administered, metric_at, reserved_port};

/// Two shards with one clock, which is `ahead` of weft's by so many seconds. weft reaches the second one through a fault proxy.
///
/// The function counts the transactions that have prepared at one shard before the other. They do after a request was held back for long.
fn start(mode: Mode, ahead: i64) -> (Wire, Clock, impl Fn() -> f64) {
    let (clock, (port, _reserved)) = (Clock::ahead_by(ahead), reserved_port());
    let wire = Wire::before(Shards::with_clocks(mode, [clock.clone(), clock.clone()]), |setup| unhurried(setup).set("admin", port));
    (wire, clock, move || metric_at(([127, 0, 0, 1], port).into(), "weft_doubted_first_total"))
}

/// Sends `commands`, which semicolons separate, in one write. `A` and `B` are the keys at the first shard and the second.
fn send(client: &mut Client, wire: &Wire, commands: &str) -> usize {
    let named = commands.replace(" A", &format!(" {}", wire.keys[0])).replace(" B", &format!(" {}", wire.keys[1]));
    client.send_raw(Vec::from_iter(named.split("; ").flat_map(encode)));
    named.split("; ").count()
}

fn last(client: &mut Client, count: usize) -> Reply {
    (0..count).map(|_| client.receive()).last().unwrap()
}

fn call(client: &mut Client, wire: &Wire, commands: &str) -> Reply {
    let count = send(client, wire, commands);
    last(client, count)
}

#[test]
fn no_write_follows_the_end_of_the_lease_that_guards_it() {
    for (mode, ahead) in [(Mode::Static, 0), (Mode::Cluster, 0), (Mode::Static, -100)] {
        let (wire, clock, serial) = start(mode, ahead);
        let mut client = wire.weft.client();
        for (first, exec) in [("UNWATCH", "EXEC IFEQ A mine"), ("UNWATCH", "EXEC xx A"), ("WATCH A", "EXEC")] {
            for write in ["SET B ~held~", "RPUSH B ~held~"] {
                clock.set(ahead);
                assert_eq!(call(&mut client, &wire, &format!("SET A mine EX 60; {first}")), Reply::ok());
                let (before, serials) = (wire.shards.internal_keys(), serial());
                wire.proxy.set(Way::Requests, "~held~", Fault::Hold);
                let count = send(&mut client, &wire, &format!("MULTI; {write}; {exec}"));
                wire.proxy.must_spring();
                let is_locked = || left(&wire.shards, &before).contains(&(0, 's'));
                eventually(PATIENCE, "the first shard has locked the lease, or comes second", || is_locked() || serial() > serials);
                clock.set(ahead + 70);
                assert_eq!(wire.on_shards(), [Reply::Nil, Reply::Nil], "the lease is over, and nothing was written under it");
                wire.proxy.release();
                assert_eq!(last(&mut client, count), Reply::NilArray, "{mode:?}, {ahead} s ahead: {first}; {write}; {exec}");
                assert_eq!(call(&mut client, &wire, "EXISTS B"), 0.into());
            }
        }
    }
}

#[test]
fn keys_that_expire_together_meet_no_opposite_conditions() {
    for mode in Mode::ALL {
        let (wire, clock, serial) = start(mode, 0);
        let (mut client, first) = (wire.weft.client(), &wire.shards.servers()[0]);
        let other = wire.shards.key_on(1, "other");
        // A key with three seconds is too short for the deadline, and one with a minute outlives it.
        for seconds in [3, 60] {
            for (watch, exec) in [("UNWATCH", "EXEC xx A NX B"), ("UNWATCH", "EXEC IFNE B 1 IFEQ A 1"), ("WATCH A", "EXEC NX B")] {
                clock.set(0);
                assert_eq!(call(&mut client, &wire, &format!("SET B 1 EX {seconds}; SET A 1 EX {seconds}; {watch}")), Reply::ok());
                let (scripts, serials) = (first.calls("evalsha"), serial());
                wire.proxy.set(Way::Requests, &other, Fault::Hold);
                let count = send(&mut client, &wire, &format!("MULTI; INCR {other}; {exec}"));
                wire.proxy.must_spring();
                eventually(PATIENCE, "the first shard has been asked, or comes second", || {
                    first.calls("evalsha") > scripts || serial() > serials
                });
                clock.set(seconds + 1);
                wire.proxy.release();
                assert_eq!(last(&mut client, count), Reply::NilArray, "{mode:?}, {seconds} s: {watch}; {exec}");
                client.must_nil(&["GET", &other]);
            }
        }
    }
}

#[test]
fn a_computation_does_not_take_an_expiry_between_two_reads_for_its_conditions() {
    let (wire, _clock, _) = start(Mode::Static, 0);
    let (mut client, first) = (wire.weft.client(), &wire.shards.servers()[0]);
    let [source, copy] = [0, 1].map(|shard| wire.shards.key_on(shard, "other"));
    assert_eq!(call(&mut client, &wire, &format!("SET {source} 1; SET B 1 PX 1000; SET A 1 PX 1000")), Reply::ok());
    wire.proxy.set(Way::Requests, encode(&["EXISTS", &wire.keys[1]]), Fault::Hold);
    let count = send(&mut client, &wire, &format!("MULTI; COPY {source} {copy}; EXEC xx A NX B"));
    wire.proxy.must_spring();
    eventually(PATIENCE, "the keys expire", || first.client().call(&["EXISTS", &wire.keys[0]]) == 0.into());
    wire.proxy.release();
    assert_eq!(last(&mut client, count), Reply::NilArray);
    client.must_nil(&["GET", &copy]);
}

#[test]
fn a_key_that_expires_soon_still_guards_transactions_and_pipelines() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        // Every key with less than 15 s left is too short for the deadline.
        let wire = Wire::before(shards, |setup| setup.set("workers", 1).set("transactions.lease_ms", 60_000));
        let mut client = wire.weft.client();
        let mut leased = |commands: &str| call(&mut client, &wire, &format!("SET A mine EX 14; {commands}"));
        let transfer = |id| format!("MULTI; INCR B; SET done{id} 1; EXEC IFEQ A mine NX done{id}");
        assert_eq!(leased(&transfer(1)), Reply::array([1.into(), Reply::ok()]));
        assert_eq!(leased(&transfer(1)), Reply::NilArray);
        assert_eq!(leased(&format!("WATCH A; {}", transfer(2))), Reply::array([2.into(), Reply::ok()]));
        assert_eq!(leased(&Vec::from_iter((1..=30).map(transfer)).join("; ")), Reply::array([30.into(), Reply::ok()]));
        assert_eq!(leased("MULTI; INCR B; EXEC IFEQ A yours"), Reply::NilArray);
        assert_eq!(leased("EXPIRE B 14; MULTI; INCR B; EXEC IFEQ A mine xx B"), integers([31]));
        assert_eq!(leased("WATCH A; SET A mine EX 14; MULTI; INCR B; EXEC IFEQ A mine NX nothing"), Reply::NilArray);
        eventually(PATIENCE, "no lock is left", || wire.shards.internal_keys().iter().all(|(_, name)| kind(name) == 't'));
    }
}

#[test]
fn a_key_with_time_left_costs_no_round_trip_although_the_clocks_differ() {
    for ahead in [0, 100, -100] {
        let (wire, _clock, _) = start(Mode::Static, ahead);
        let mut client = wire.weft.client();
        assert_eq!(call(&mut client, &wire, "SET A mine EX 60"), Reply::ok());
        let scripts = || wire.shards.servers().iter().map(|server| server.calls("evalsha")).sum::<usize>();
        // Chores of weft's own may fall into any try.
        eventually(PATIENCE, "prepare and commit are the only steps", || {
            let before = scripts();
            assert_eq!(call(&mut client, &wire, "MULTI; SADD B x; SCARD B; EXEC IFEQ A mine").items().unwrap()[1], 1.into());
            scripts() == before + 4
        });
    }
}

#[test]
fn a_transaction_on_a_key_that_expires_soon_checks_it_under_all_locks() {
    for mode in Mode::ALL {
        let (wire, clock, _) = start(mode, 0);
        let mut client = wire.weft.client();
        let written = wire.shards.key_on(0, "written");
        for (seconds, expected) in [(0, integers([1])), (5, Reply::NilArray)] {
            // Four seconds are too short for the deadline. So the first prepare is refused, and the second follows the hold.
            assert_eq!(call(&mut client, &wire, "SET B ~held~ EX 4"), Reply::ok());
            wire.proxy.set_after(1, Way::Requests, "~held~", Fault::Hold);
            let count = send(&mut client, &wire, &format!("MULTI; INCR {written}; EXEC IFEQ B ~held~"));
            wire.proxy.must_spring();
            let locks = Vec::from_iter(wire.shards.internal_keys().iter().map(|(shard, name)| (*shard, kind(name))));
            assert!(locks.contains(&(0, 'x')) && locks.contains(&(1, 's')), "{mode:?}: {locks:?}");
            clock.set(seconds);
            wire.proxy.release();
            assert_eq!(last(&mut client, count), expected, "{mode:?}, after {seconds} s");
            client.must_bulk(&["GET", &written], "1");
        }
    }
}

/// Servers whose fields can expire. A lease of a minute leaves a test 7.5 s to hold a prepare back.
fn with_fields(flavor: Flavor) -> Wire {
    Wire::before(Shards::fixed(flavor, 2), |setup| unhurried(setup).set("transactions.lease_ms", 60_000))
}

#[test]
fn no_write_follows_the_end_of_a_hash_whose_last_field_guards_it() {
    for flavor in [Flavor::Redis8, Flavor::Valkey] {
        let wire = with_fields(flavor);
        let (mut client, mut first) = (wire.weft.client(), wire.shards.servers()[0].client());
        for (watch, exec) in [("UNWATCH", "EXEC xx A"), ("WATCH A", "EXEC")] {
            assert_eq!(call(&mut client, &wire, &format!("HSET A f 1; HPEXPIRE A 1000 FIELDS 1 f; {watch}")), Reply::ok());
            wire.proxy.set(Way::Requests, "~held~", Fault::Hold);
            let count = send(&mut client, &wire, &format!("MULTI; SET B ~held~; {exec}"));
            wire.proxy.must_spring();
            eventually(PATIENCE, "the hash is gone", || first.call(&["EXISTS", &wire.keys[0]]) == 0.into());
            // Unless B is locked by now, a client can read it as it was.
            let is_locked = wire.shards.servers()[1].client().call(&["EXISTS", &wire.shards.lock_of(&wire.keys[1])]) == 1.into();
            wire.proxy.release();
            let reply = last(&mut client, count);
            assert!(is_locked || reply == Reply::NilArray, "{flavor:?}: {watch}; {exec} has got {reply:?}");
            call(&mut client, &wire, "DEL B");
        }
    }
}

#[test]
fn a_computation_does_not_take_a_hash_that_runs_empty_between_two_reads_for_its_condition() {
    let wire = with_fields(Flavor::Redis8);
    let (mut client, first) = (wire.weft.client(), &wire.shards.servers()[0]);
    let [source, copy] = [0, 1].map(|shard| wire.shards.key_on(shard, "other"));
    assert_eq!(call(&mut client, &wire, &format!("HSET A f 1; SET B 1 PX 1000; HPEXPIRE A 1000 FIELDS 1 f; SET {source} 1")), Reply::ok());
    wire.proxy.set(Way::Requests, encode(&["EXISTS", &wire.keys[1]]), Fault::Hold);
    let count = send(&mut client, &wire, &format!("MULTI; COPY {source} {copy}; EXEC xx A NX B"));
    wire.proxy.must_spring();
    eventually(PATIENCE, "the hash is gone", || first.client().call(&["EXISTS", &wire.keys[0]]) == 0.into());
    wire.proxy.release();
    assert_eq!(last(&mut client, count), Reply::NilArray);
    client.must_nil(&["GET", &copy]);
}

#[test]
fn a_hash_without_fields_that_expire_costs_no_round_trip() {
    for flavor in [Flavor::Redis8, Flavor::Valkey] {
        let wire = with_fields(flavor);
        let mut client = wire.weft.client();
        let scripts = || wire.shards.servers().iter().map(|server| server.calls("evalsha")).sum::<usize>();
        let long = "v".repeat(100);
        for made in ["HSET A f 1", &format!("HSET A f {long}"), &format!("SADD A {long}")] {
            call(&mut client, &wire, &format!("DEL A; {made}"));
            eventually(PATIENCE, "prepare and commit are the only steps", || {
                let before = scripts();
                assert_eq!(call(&mut client, &wire, "MULTI; SADD B x; SCARD B; EXEC xx A").items().unwrap()[1], 1.into());
                scripts() == before + 4
            });
        }
    }
}

#[test]
fn every_key_of_xx_is_checked_in_the_order_of_the_conditions_and_fields_that_expire_need_a_hold() {
    // Four more slots make the steps in a cluster travel in bundles.
    for (mode, more) in [(Mode::Static, 0), (Mode::Cluster, 0), (Mode::Cluster, 4)] {
        let shards = Shards::start(mode, Flavor::Redis8, 2);
        let admin = Administered::with(unhurried(Weft::setup(&shards)).set("transactions.lease_ms", 60_000));
        let (mut client, tag) = (admin.weft.client(), shards.key_on(0, "tag"));
        let keys = Vec::from_iter((0..=more).map(|number| shards.key_on(number % 2, &format!("more{number}"))));
        let (written, near) = (shards.key_on(1, "written"), |text: &str| text.replace('@', &format!("{{{tag}}}")));
        for made in ["SET @text 1", "HSET @hash f 1", "SADD @set 1"] {
            client.call(&near(made));
        }
        let mut commits = 0;
        for (conditions, expected, holds) in [
            ("xx @hash xx @set xx @text IFEQ @text 1", "replies", 0),
            ("xx @brief xx @hash", "replies", 1),
            ("xx @text xx @hash xx @brief", "replies", 1),
            ("xx @absent xx @hash", "nil", 0),
            ("xx @hash xx @brief xx @absent", "nil", 0),
            ("xx @brief NX @text", "nil", 0),
            ("xx @hash xx @absent IFEQ @set 1", "nil", 0),
            ("xx @hash IFEQ @set 1 xx @absent", "WRONGTYPE", 0),
        ] {
            let held = || admin.metric("weft_ways_total{way=\"watch_holding\"}");
            let (before, context) = (held(), format!("{mode:?}, {more}: {conditions}"));
            client.must_int(&near("HSETEX @brief EX 14 FIELDS 1 f 1"), 1);
            client.must_ok("MULTI");
            keys.iter().chain([&written, &near("@count")]).for_each(|key| client.must_queue(&format!("INCR {key}")));
            commits += i64::from(expected == "replies");
            match (client.call(&near(&format!("EXEC {conditions}"))), expected) {
                (reply, "replies") => assert_eq!(reply, Reply::Array(vec![commits.into(); more + 3]), "{context}"),
                (reply, "nil") => assert_eq!(reply, Reply::NilArray, "{context}"),
                (reply, error) => assert!(matches!(&reply, Reply::Error(text) if text.contains(error)), "{context}: {reply:?}"),
            }
            assert_eq!(held() - before, f64::from(holds), "{context}");
            client.must_bulk(&["GET", &written], &commits.to_string());
            // The next transaction would otherwise meet locks that are about to go.
            eventually(PATIENCE, "no lock is left", || shards.internal_keys().iter().all(|(_, name)| kind(name) == 't'));
        }
    }
}
