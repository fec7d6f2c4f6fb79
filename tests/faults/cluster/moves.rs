//! Slots that move while weft still uses an old slot map. weft follows redirects, breaks watches, and does nothing twice.

use weft_redis::slot::Slot;
use weft_txn::{Script, internal_keys};

use super::*;
use crate::faults::wire::Wire;
use crate::support::{Args as _, Fault, FaultProxy, Move, PATIENCE, Way, eventually, slot_move::id};

/// Moves the slot of `key` from the second node to the third.
fn move_away(shards: &Shards, key: &str) {
    let moving = Move::begin(shards, key, 1, 2);
    moving.move_keys();
    moving.finish();
}

/// A cluster, and keys on two of its nodes. The weft asks for a new slot map only after a redirect.
fn settled() -> (Shards, Weft, Vec<String>) {
    let shards = Shards::start(Mode::Cluster, Flavor::main(), 3);
    let (weft, keys) = (short_lease(&shards).believing_its_map().start(), keys(&shards, 2, "k"));
    (shards, weft, keys)
}

#[test]
fn a_redirect_is_followed_by_plain_commands_and_by_transactions() {
    let (shards, weft, keys) = settled();
    let mut client = weft.client();
    client.must_ok(&format!("SET {} 1", keys[1]));

    let moving = Move::begin(&shards, &keys[1], 1, 2);
    moving.move_keys();
    // ASK: the key is already on the target, the slot is not.
    client.must_bulk(&format!("GET {}", keys[1]), "1");
    moving.finish();

    // MOVED, for each command of a pipeline.
    let key = &keys[1];
    client.send_raw(format!("GET {key}\r\nINCR {key}\r\nINCR {key}\r\nGET {key}\r\n"));
    let replies: Vec<Reply> = (0..4).map(|_| client.receive()).collect();
    assert_eq!(replies, ["1".into(), Reply::Integer(2), Reply::Integer(3), "3".into()]);
    send_transaction(&mut client, increments(&keys));
    assert_eq!(client.receive(), integers([1, 4]));
    must_have_no_locks(&shards);
}

/// Before the read, weft checks two locks: that of the key and that of its hash tag. If one request named both and neither existed, the
/// slot's new node would answer TRYAGAIN.
#[test]
fn a_key_with_a_hash_tag_is_read_while_its_slot_is_on_its_way() {
    let (shards, weft, keys) = settled();
    let (mut client, key) = (weft.client(), format!("{{{}}}x", keys[1]));
    client.must_ok(&format!("SET {key} 1"));
    let moving = Move::begin(&shards, &key, 1, 2);
    client.must_bulk(&format!("GET {key}"), "1");
    moving.move_keys();
    client.must_bulk(&format!("GET {key}"), "1");
    moving.finish();
    client.must_bulk(&format!("GET {key}"), "1");
}

#[test]
fn a_transaction_over_a_slot_that_has_moved_since_is_carried_out_once() {
    let (shards, weft, keys) = settled();
    let mut client = weft.client();
    client.must_ok(&format!("SET {} 1", keys[1]));
    move_away(&shards, &keys[1]);
    send_transaction(&mut client, increments(&keys));
    assert_eq!(client.receive(), integers([1, 2]));
    must_have_no_locks(&shards);
}

#[test]
fn what_meets_a_slot_half_way_waits_until_it_has_moved() {
    let (shards, weft, keys) = settled();
    let mut clients = [weft.client(), weft.client()];
    clients[0].must_ok(&format!("MSET {} 1 {} 1", keys[0], keys[1]));

    // The key is still on the source, but its locks would have to be on the target.
    let moving = Move::begin(&shards, &keys[1], 1, 2);
    clients[0].send(&format!("MGET {} {}", keys[0], keys[1]));
    clients[0].must_stay_silent(Duration::from_millis(200));
    send_transaction(&mut clients[1], increments(&keys));
    clients[1].must_stay_silent(Duration::from_millis(200));
    moving.move_keys();
    moving.finish();
    let seen = clients[0].receive();
    assert!(seen == Reply::array(["1", "1"]) || seen == Reply::array(["2", "2"]), "{seen:?}");
    assert_eq!(clients[1].receive(), integers([2, 2]));
    must_have_no_locks(&shards);
}

/// A node with only some keys of a slot would fail the script in the middle, because the other keys are elsewhere.
#[test]
fn a_script_runs_when_its_slot_is_all_in_one_place() {
    const RAISE_BOTH: &str = "redis.call('INCR', KEYS[1]) return redis.call('INCR', KEYS[1] .. ':undeclared')";
    let mut shards = Shards::start(Mode::Cluster, Flavor::main(), 3);
    let proxies: Vec<FaultProxy> = shards.servers().iter().map(|server| FaultProxy::start(server.address())).collect();
    shards.announce(&proxies);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    let [other, one, two] = ["other", "one", "two"].map(|name| shards.key_on(usize::from(name != "other"), name));
    // The move begins after the script's locks are checked or, in a transaction over several shards, after the transaction is prepared.
    for (alone, tag) in [(true, one), (false, two)] {
        let (key, undeclared) = (format!("{{{tag}}}"), format!("{{{tag}}}:undeclared"));
        client.must_int(&["EVAL", RAISE_BOTH, "1", &key], 1);
        let commands = [format!("INCR {other}").args(), ["EVAL", RAISE_BOTH, "1", &key].args()];
        if !alone {
            client.must_ok("MULTI");
            commands.iter().for_each(|command| client.must_queue(command.as_slice()));
        }
        proxies[1].set(Way::Requests, if alone { "EVALSHA\r\n" } else { "MULTI\r\n" }, Fault::Hold);
        let last = if alone { commands[1].clone() } else { "EXEC".args() };
        client.send(last.as_slice());
        proxies[1].must_spring();
        let moving = Move::begin(&shards, &key, 1, 2);
        moving.move_key(&undeclared);
        proxies[1].release();
        client.must_stay_silent(Duration::from_millis(200));
        moving.move_keys();
        moving.finish();
        assert_eq!(client.receive(), if alone { Reply::Integer(2) } else { Reply::array([1, 2]) });
        client.must_reply(&format!("MGET {key} {undeclared}"), Reply::array(["2", "2"]));
    }
    must_have_no_locks(&shards);
}

#[test]
fn a_script_over_shards_whose_slot_begins_to_move_waits_until_it_has_moved() {
    const RAISE_BOTH: &str = "redis.call('INCR', KEYS[1]) return redis.call('INCR', KEYS[2])";
    let mut shards = Shards::start(Mode::Cluster, Flavor::main(), 3);
    let proxies: Vec<FaultProxy> = shards.servers().iter().map(|server| FaultProxy::start(server.address())).collect();
    shards.announce(&proxies);
    let weft = Weft::start(&shards);
    let (mut client, keys) = (weft.client(), keys(&shards, 2, "k"));
    client.must_ok(&format!("MSET {} 1 {} 1", keys[0], keys[1]));
    // The script's transaction already holds its keys.
    proxies[1].set(Way::Requests, Script::PrepareFull.sha1(), Fault::Hold);
    client.send(&["EVAL", RAISE_BOTH, "2", &keys[0], &keys[1]]);
    proxies[1].must_spring();
    let moving = Move::begin(&shards, &keys[1], 1, 2);
    proxies[1].release();
    client.must_stay_silent(Duration::from_millis(200));
    moving.move_keys();
    moving.finish();
    assert_eq!(client.receive(), Reply::Integer(2));
    client.must_reply(&format!("MGET {} {}", keys[0], keys[1]), Reply::array(["2", "2"]));
    must_have_no_locks(&shards);
}

#[test]
fn a_watch_outlasts_the_move_of_a_slot_that_is_written_but_not_watched() {
    for (computes, is_changed) in [(true, false), (true, true), (false, false), (false, true)] {
        let wire = Wire::with(Mode::Cluster, |setup| setup.set("upstream.reply_timeout_ms", 20_000));
        let (shards, keys, mut client) = (&wire.shards, &wire.keys, wire.weft.client());
        client.must_ok(&format!("MSET {} 1 {} 1", keys[0], keys[1]));
        // With two watched slots on one connection, EXEC holds its keys first.
        let beside = shards.key_on(0, "beside");
        client.must_ok(&["WATCH", &keys[0], if computes { &keys[0] } else { &beside }]);
        wire.proxy.set(Way::Requests, if computes { Script::PrepareFull } else { Script::Prepare }.sha1(), Fault::Hold);
        let script = format!("EVAL redis.call('incr',KEYS[1])return(redis.call('incr',KEYS[2])) 2 {} {}", keys[0], keys[1]);
        send_transaction(&mut client, if computes { vec![script] } else { keys[..2].iter().map(|key| format!("INCR {key}")).collect() });
        wire.proxy.must_spring();
        let moving = Move::begin(shards, &keys[1], 1, 0);
        wire.proxy.release();
        client.must_stay_silent(Duration::from_millis(200));
        if is_changed {
            // Directly, because the transaction holds the key again while it waits.
            shards.servers()[0].client().must_ok(&["SET", &keys[0], "1"]);
        }
        moving.move_keys();
        moving.finish();
        let applied = Reply::array(vec![2; if computes { 1 } else { 2 }]);
        assert_eq!(client.receive(), if is_changed { Reply::NilArray } else { applied });
        client.must_reply(&["MGET", &keys[0], &keys[1]], Reply::array([if is_changed { "1" } else { "2" }; 2]));
        assert!(client.call("INFO weft").text().is_some_and(|info| info.contains("watches_lost:0\r\n")));
    }
}

#[test]
fn a_flush_reaches_a_node_whose_first_slot_has_moved_since() {
    let wire = Wire::with(Mode::Cluster, |setup| setup.believing_its_map().set("upstream.reply_timeout_ms", 20_000));
    let (shards, mut client) = (&wire.shards, wire.weft.client());
    (0..3).for_each(|shard| client.must_ok(&["SET", &shards.key_on(shard, "k"), "1"]));
    let first = (0..).map(|number| format!("k{number}")).find(|key| Slot::of(key.as_bytes()).index() == shards.slots(2).start).unwrap();
    Move::begin(shards, &first, 2, 0).finish();
    wire.proxy.set(Way::Requests, Script::Close.sha1(), Fault::Hold);
    client.send("FLUSHDB");
    wire.proxy.must_spring();
    // The redirect gives weft the new map in the middle of the flush.
    wire.weft.client().must_nil(&["GET", &first]);
    wire.proxy.release();
    assert_eq!(client.receive(), Reply::ok());
    assert_eq!(shards.client_keys(), []);
}

#[test]
fn a_watch_on_a_slot_that_has_moved_is_broken() {
    let (shards, weft, keys) = settled();
    let mut client = weft.client();
    // The second key does not exist, so its server breaks no watch when the slot leaves.
    client.must_ok(&format!("WATCH {} {}", keys[0], keys[1]));
    move_away(&shards, &keys[1]);
    send_transaction(&mut client, increments(&keys));
    assert_eq!(client.receive(), Reply::NilArray);
    client.must_reply(&format!("MGET {} {}", keys[0], keys[1]), Reply::Array(vec![Reply::Nil, Reply::Nil]));
    must_have_no_locks(&shards);
}

#[test]
fn a_watch_whose_slot_has_left_and_come_back_counts_as_lost() {
    let (shards, weft, _) = settled();
    let (mut other, [absent, present]) = (weft.client(), ["absent", "present"].map(|name| shards.key_on(1, name)));
    other.must_ok(&format!("SET {present} 1"));
    let computed = format!("SUNION {} {}", shards.key_on(0, "set"), shards.key_on(2, "set"));
    for ((key, command), lost) in [&absent, &present].into_iter().flat_map(|key| [(key, "PING"), (key, &computed)]).zip(1..) {
        let (mut client, passing) = (weft.client(), format!("{{{key}}}passing"));
        client.must_ok(&format!("WATCH {key}"));
        for (from, to) in [(1, 0), (0, 1)] {
            let moving = Move::begin(&shards, key, from, to);
            moving.move_keys();
            moving.finish();
            // Every worker has followed when its commands need no redirect.
            eventually(PATIENCE, "the weft has followed", || {
                let redirects = || shards.servers()[from].client().call("INFO errorstats");
                let before = redirects();
                [&mut other, &mut client].into_iter().for_each(|client| client.must_nil(&format!("GET {passing}")));
                redirects() == before
            });
            if to == 0 && *key == absent {
                other.must_ok(&format!("SET {key} 5"));
                other.must_int(&format!("DEL {key}"), 1);
            }
        }
        send_transaction(&mut client, [format!("INCR {key}"), command.to_owned()]);
        assert_eq!(client.receive(), Reply::NilArray);
        assert_eq!(crate::faults::replication::semi_sync::counted(&weft, "watches_lost"), lost);
    }
}

/// Two slots of one node are watched, and only the one that stays has a command. So the node does not redirect EXEC, but breaks the watch.
#[test]
fn a_watch_that_is_broken_by_a_move_counts_as_lost() {
    let (shards, weft, keys) = settled();
    let (mut client, moved) = (weft.client(), shards.key_on(1, "moved"));
    client.must_ok(&format!("SET {moved} 1"));
    client.must_ok(&format!("WATCH {} {moved}", keys[1]));
    move_away(&shards, &moved);
    send_transaction(&mut client, increments(&keys[1..]));
    assert_eq!(client.receive(), Reply::NilArray);
    assert!(client.call("INFO weft").text().is_some_and(|info| info.contains("watches_lost:1\r\n")));
    must_have_no_locks(&shards);
}

#[test]
fn a_watch_whose_key_has_moved_ahead_of_its_slot_counts_as_lost() {
    let shards = Shards::cluster(Flavor::Valkey, 2);
    let (weft, keys) = (Weft::start(&shards), keys(&shards, 2, "k"));
    weft.client().must_ok(&format!("SET {} 1", keys[0]));
    let mut clients = [weft.client(), weft.client()];
    clients.iter_mut().for_each(|client| client.must_ok(&format!("WATCH {}", keys[0])));
    Move::begin(&shards, &keys[0], 0, 1).move_keys();
    for (client, participants) in clients.iter_mut().zip(1..) {
        send_transaction(client, increments(&keys[..participants]));
        assert_eq!(client.receive(), Reply::NilArray);
        assert_eq!(crate::faults::replication::semi_sync::counted(&weft, "watches_lost"), participants as u64);
    }
}

#[test]
fn a_transaction_that_is_prepared_moves_with_its_slot_when_that_moves_in_one_piece() {
    let shards = Shards::start(Mode::Cluster, Flavor::Valkey, 3);
    let keys = keys(&shards, 2, "k");
    let weft = short_lease(&shards).start();
    let mut doomed = short_lease(&shards).env("WEFT_FAILPOINT", "before-commit").start();
    send_transaction(&mut doomed.client(), increments(&keys));
    doomed.process().must_exit();
    let (slot, servers) = (Slot::of(keys[1].as_bytes()).index(), shards.servers());
    servers[1].client().must_ok(&format!("CLUSTER MIGRATESLOTS SLOTSRANGE {slot} {slot} NODE {}", id(&servers[2])));
    let mut client = weft.client();
    client.must_int(&format!("INCR {}", keys[0]), 2);
    client.must_int(&format!("INCR {}", keys[1]), 2);
    let mut target = servers[2].client();
    eventually(PATIENCE, "the slot has moved", || target.call(&format!("GET {}", keys[1])) == Reply::from("2"));
    // A transaction that begins afterwards succeeds too.
    send_transaction(&mut client, increments(&keys));
    assert_eq!(client.receive(), integers([3, 3]));
    must_have_no_locks(&shards);
}

#[test]
fn single_writes_go_on_while_their_slot_moves() {
    for flavor in [Flavor::Redis7, Flavor::Redis8, Flavor::Valkey] {
        let shards = Shards::cluster(flavor, 2);
        let weft = Weft::start(&shards);
        let (mut client, key) = (weft.client(), shards.key_on(0, "k"));
        client.must_ok(&format!("SET {key} 9007199254740992"));
        let moving = Move::begin(&shards, &key, 0, 1);
        client.must_int(&format!("INCR {key}"), 9_007_199_254_740_993);
        client.must_ok(&format!("SET {{{key}}}new a"));
        moving.move_keys();
        client.must_int(&format!("INCR {key}"), 9_007_199_254_740_994);
        client.must_err(&format!("LPUSH {key} a"), "WRONGTYPE");
        shards.servers()[1].client().must_ok("ACL SETUSER default -append");
        client.must_err(&format!("APPEND {key} a"), "NOPERM");
        moving.finish();
        shards.servers()[1].client().must_reply(&format!("MGET {key} {{{key}}}new"), Reply::array(["9007199254740994", "a"]));
    }
}

#[test]
fn a_write_to_a_moving_slot_respects_a_lock_on_the_other_node_that_was_taken_after_its_check() {
    let wire = crate::faults::wire::Wire::start(Mode::Cluster);
    let (mut client, shards, key) = (wire.weft.client(), &wire.shards, &wire.keys[1]);
    client.must_ok(&format!("SET {key} 1"));
    let moving = Move::begin(shards, key, 1, 2);
    // The write itself is held up. Meanwhile the move is called off, a transaction locks the key, and a new move takes the lock away.
    wire.proxy.set(Way::Requests, ",usec=", Fault::Hold);
    client.send(&format!("INCR {key}"));
    wire.proxy.must_spring();
    moving.source.client().must_ok(&format!("CLUSTER SETSLOT {} STABLE", moving.slot));
    shards.lock(key, "1-1-1-1", 9_999_999_999_999);
    Move::begin(shards, key, 1, 2).move_key(&shards.lock_of(key));
    wire.proxy.release();
    client.must_stay_silent(Duration::from_millis(300));
    moving.source.client().must_bulk(&format!("GET {key}"), "1");
    let mut target = moving.target.client();
    target.must_ok("ASKING");
    target.must_int(&format!("DEL {}", shards.lock_of(key)), 1);
    assert_eq!(client.receive(), Reply::Integer(2));
}

#[test]
fn a_slot_that_moves_between_two_queued_commands_gets_both() {
    let (shards, weft, keys) = settled();
    let (other, tag) = (&keys[0], &keys[1]);
    let ends = [None, Some(format!("SET {other} 1")), Some(format!("INCR {other}")), Some(format!("COPY {other} {{{tag}}}copy"))];
    let mut clients: Vec<Client> = ends.iter().map(|_| weft.client()).collect();
    for (number, client) in clients.iter_mut().enumerate() {
        client.must_ok("MULTI");
        client.must_queue(&format!("SET {{{tag}}}before{number} 1"));
    }
    move_away(&shards, tag);
    // The redirect brings the new map.
    weft.client().must_nil(&format!("GET {tag}"));
    for (number, (client, end)) in clients.iter_mut().zip(&ends).enumerate() {
        client.must_queue(&format!("SET {{{tag}}}after{number} 2"));
        end.iter().for_each(|command| client.must_queue(command));
        assert_eq!(client.call("EXEC").items().unwrap()[..2], [Reply::ok(), Reply::ok()]);
        client.must_reply(&format!("MGET {{{tag}}}before{number} {{{tag}}}after{number}"), Reply::array(["1", "2"]));
    }
}

/// The old node hears nothing of a key that did not exist there, and this weft's map is old.
#[test]
fn a_write_to_an_absent_watched_key_whose_slot_has_moved_is_not_overwritten() {
    let shards = Shards::cluster(Flavor::main(), 3);
    let other = Weft::start(&shards);
    let script = "EVAL redis.call('set',KEYS[1],'mine')return(redis.call('incr',KEYS[2])) 2";
    let ways = ["SET X mine; SET Y 1", "SET Y 1; SET X mine", "SET Y 1", "SET Z 1", &format!("{script} X Z"), &format!("{script} Y Z")];
    for (index, commands) in ways.into_iter().enumerate() {
        // Either of the two slots of the node may come first in the order of participants.
        for is_first in [true, false] {
            let weft = Weft::setup(&shards).believing_its_map().start();
            let mut pair = ["x", "y"].map(|name| shards.key_on(1, &format!("{name}{index}{is_first}:")));
            pair.sort_by_key(|key| Slot::of(key.as_bytes()));
            pair.rotate_left(usize::from(!is_first));
            let ([moved, stays], elsewhere, mut client) = (pair, shards.key_on(0, "z"), weft.client());
            client.must_ok(&["WATCH", &moved, &stays]);
            move_away(&shards, &moved);
            other.client().must_ok(&["SET", &moved, "theirs"]);
            let commands = commands.replace(" X", &format!(" {moved}")).replace(" Y", &format!(" {stays}"));
            send_transaction(&mut client, commands.replace(" Z", &format!(" {elsewhere}")).split(';').map(str::to_owned));
            assert_eq!(client.receive(), Reply::NilArray, "{commands}");
            client.must_reply(&["MGET", &moved, &stays, &elsewhere], Reply::Array(vec!["theirs".into(), Reply::Nil, Reply::Nil]));
        }
    }
}

#[test]
fn a_lost_watch_beside_a_script_leaves_its_node_usable() {
    let (shards, weft, keys) = settled();
    let (mut client, moved, third) = (weft.client(), shards.key_on(1, "moved"), shards.key_on(2, "k"));
    client.must_ok(&["WATCH", &moved, &keys[0]]);
    move_away(&shards, &moved);
    let script = format!("EVAL return(redis.call('incr',KEYS[1])+redis.call('incr',KEYS[2])) 2 {} {third}", keys[0]);
    send_transaction(&mut client, [script]);
    assert_eq!(client.receive(), Reply::NilArray);
    client.must_ok(&["SET", &keys[1], "1"]);
    client.must_int(&["EXISTS", &keys[0], &third], 0);
}

/// Leaves a record index at the second node, and holds a transaction of `commands` there at the bytes `pattern`.
fn held_beside_a_record_index(commands: impl FnOnce(&[String]) -> Vec<String>, way: Way, pattern: &str) -> (Wire, Client, String) {
    let wire = Wire::with(Mode::Cluster, |setup| setup.set("upstream.reply_timeout_ms", 20_000));
    let mut client = wire.weft.client();
    wire.keys.iter().for_each(|key| client.must_ok(&["SET", key, "1"]));
    let record_index = String::from_utf8(internal_keys::record_index(&wire.shards.participant(&wire.keys[1])).to_vec()).unwrap();
    wire.shards.servers()[1].client().must_int(&["SADD", &record_index, "1-1-1-1"], 1);
    wire.proxy.set(way, pattern, Fault::Hold);
    send_transaction(&mut client, commands(&wire.keys));
    wire.proxy.must_spring();
    (wire, client, record_index)
}

#[test]
fn a_commit_at_the_importing_node_does_not_stop_the_move() {
    let (wire, mut client, record_index) = held_beside_a_record_index(|keys| increments(keys).collect(), Way::Replies, "prepared");
    let moving = Move::begin(&wire.shards, &wire.keys[1], 1, 2);
    let own = wire.shards.internal_keys().into_iter().filter(|(shard, name)| *shard == 1 && *name != record_index);
    own.map(|(_, name)| name).chain([wire.keys[1].clone()]).for_each(|name| moving.move_key(&name));
    wire.proxy.release();
    assert_eq!(client.receive(), integers([2, 2]));
    moving.move_keys();
    moving.finish();
    client.must_bulk(&["GET", &wire.keys[1]], "2");
}

#[test]
fn a_fence_at_the_importing_node_does_not_stop_the_move() {
    let (wire, mut client, _) = held_beside_a_record_index(|keys| increments(keys).collect(), Way::Requests, "INCR");
    let moving = Move::begin(&wire.shards, &wire.keys[1], 1, 2);
    wire.proxy.cut_all();
    eventually(PATIENCE, "the tombstone is at the target", || left(&wire.shards, &[]).contains(&(2, 't')));
    moving.move_keys();
    moving.finish();
    assert_eq!(client.receive(), integers([2, 2]));
}

/// The source would take the DEL, and then refuse the command for a key that it lacks.
#[test]
fn a_key_that_is_deleted_and_made_again_by_a_commit_survives_the_move_of_its_slot() {
    let commands = |keys: &[String]| vec![format!("INCR {}", keys[0]), format!("DEL {}", keys[1]), format!("RPUSH {} a", keys[1])];
    let (wire, mut client, _) = held_beside_a_record_index(commands, Way::Replies, "prepared");
    let moving = Move::begin(&wire.shards, &wire.keys[1], 1, 2);
    wire.proxy.release();
    client.must_stay_silent(Duration::from_millis(200));
    moving.move_keys();
    moving.finish();
    assert_eq!(client.receive(), integers([2, 1, 1]));
    client.must_reply(&["LRANGE", &wire.keys[1], "0", "-1"], Reply::array(["a"]));
}

#[test]
fn a_read_meets_a_lock_that_its_slot_has_brought_back_from_another_node() {
    for (flavor, in_one_piece) in [(Flavor::Redis7, false), (Flavor::Redis8, false), (Flavor::Valkey, false), (Flavor::Valkey, true)] {
        let shards = Shards::cluster(flavor, 2);
        let weft = Weft::setup(&shards).believing_its_map().set("transactions.lock_wait_timeout_ms", 500).start();
        let mut client = weft.client();
        let key = shards.key_on(0, "k");
        let (slot, node) = (Slot::of(key.as_bytes()), |index: usize| shards.servers()[index].client());
        let move_slot = |source, target| {
            if in_one_piece {
                let id = node(target).call("CLUSTER MYID").text().unwrap();
                node(source).must_ok(&format!("CLUSTER MIGRATESLOTS SLOTSRANGE {slot} {slot} NODE {id}"));
            } else {
                let moving = Move::begin(&shards, &key, source, target);
                moving.move_keys();
                moving.finish();
            }
            let has_it = |index| node(index).call(&["STRLEN", &key]) == Reply::Integer(0);
            eventually(PATIENCE, "the slot has moved", || has_it(target) && !has_it(source));
        };
        client.must_nil(&["GET", &key]);
        move_slot(0, 1);
        node(1).must_int(&[&b"SADD"[..], &weft_txn::lock_set::of_slot(slot), &b"1-1-1-1"[..]], 1);
        node(1).must_ok(&["SET", &shards.lock_of(&key), "1-1-1-1 9999999999999"]);
        move_slot(1, 0);
        client.must_err(&["GET", &key], "LOCKWAIT");
    }
}
