//! Another server takes over behind an address that stays the same.

use super::*;
use crate::support::{Fault, FaultProxy, Flavor, Mode, Way};

/// The old primary lives on as a replica, and the address leads to it for a while. So connections to it would stay, and it would answer
/// reads.
#[test]
fn clients_follow_a_failover_behind_a_fixed_address() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 2);
    let old = &shards.servers()[1];
    let new = Server::start(Flavor::main(), &["--replicaof", "127.0.0.1", &old.address().port().to_string()]);
    must_have_a_replica(old);
    let address = FaultProxy::start(old.address());
    let weft = Weft::setup(&shards).through(&address, old).start();
    let (work, keys, marker) = (Work::default(), keys(&shards, 1, 4), shards.key_on(1, "marker"));
    let (mut reader, mut watcher) = (weft.client(), weft.client());
    reader.must_ok(&format!("SET {marker} old"));
    watcher.must_ok(&format!("WATCH {marker}"));
    let wait = work.during(&weft, &keys, &shards.key_on(0, "other"), false, || {
        work.must_go_on(200);
        old.client().must_ok("FAILOVER");
        eventually(PATIENCE, "the replica takes over", || is_primary(&new) && !is_primary(old));
        new.client().must_ok(&format!("SET {marker} new"));
        reader.send(&format!("GET {marker}"));
        eventually(PATIENCE, "every connection to the old primary ends", || connections(old) == 0);
        address.lead_to(new.address());
        assert_eq!(reader.receive(), Reply::from("new"));
        work.must_go_on(200);
    });
    eprintln!("the longest wait: {wait:?}");
    watcher.must_ok("MULTI");
    watcher.must_queue("PING");
    watcher.must_reply("EXEC", Reply::NilArray);
    assert_eq!(connections(old), 0);
}

#[test]
fn a_write_is_not_repeated_if_a_replica_became_the_primary_just_before_it() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 2);
    let (server, key) = (&shards.servers()[1], shards.key_on(1, "k"));
    let address = FaultProxy::start(server.address());
    let weft = Weft::setup(&shards).through(&address, server).start();
    let mut client = weft.client();
    // The check of the role is refused, and the MULTI behind it runs.
    address.mangle(|replies| match replies.strip_prefix(b":0\r\n") {
        Some(rest) if rest.starts_with(b"+OK\r\n+QUEUED") => [b"-READONLY a replica\r\n", rest].concat(),
        _ => replies.to_vec(),
    });
    client.must_ok("MULTI");
    client.must_queue(&format!("INCR {key}"));
    // A script makes the transaction run natively.
    client.must_queue(&["EVAL", "return 1", "1", &key]);
    client.must_err("EXEC", "UNKNOWN");
    server.client().must_bulk(&format!("GET {key}"), "1");
}

#[test]
fn a_transaction_that_a_replica_refuses_to_prepare_waits_for_the_next_primary() {
    let (shards, next) = (Shards::start(Mode::Static, Flavor::main(), 2), Server::start(Flavor::main(), &[]));
    let (address, keys) = (FaultProxy::start(shards.servers()[1].address()), [0, 1].map(|shard| shards.key_on(shard, "k")));
    let weft = Weft::setup(&shards).through(&address, &shards.servers()[1]).start();
    let mut client = weft.client();
    client.must_nil(&format!("GET {}", keys[1]));
    next.copy_layout(&shards.servers()[1]);
    shards.servers()[1].client().must_ok(&format!("REPLICAOF 127.0.0.1 {}", next.address().port()));
    address.lead_to(next.address());
    client.must_ok(&format!("MSET {} v {} v", keys[0], keys[1]));
    client.must_bulk(&format!("GET {}", keys[1]), "v");
}

#[test]
fn a_script_over_shards_is_answered_if_a_replica_refuses_to_try_its_values() {
    // Only a server of another version tries them.
    let (shards, next) = (Shards::mixed(Mode::Static, &[(Flavor::Redis8, &[]), (Flavor::Redis7, &[])]), Server::start(Flavor::Redis7, &[]));
    let (address, first) = (FaultProxy::start(shards.servers()[1].address()), shards.key_on(0, "k"));
    let [second, third] = ["a", "b"].map(|name| shards.key_on(1, name));
    let weft = Weft::setup(&shards).through(&address, &shards.servers()[1]).start();
    let mut client = weft.client();
    client.must_ok(&["SET", &first, "1"]);
    next.copy_layout(&shards.servers()[1]);
    // The two values for the second shard go in one call, and the replica refuses both.
    address.set(Way::Requests, "$7\r\nREPLACE\r\n$6\r\nABSTTL", Fault::Hold);
    client.send(&["EVAL", "for _, key in ipairs(KEYS) do redis.call('INCR', key) end return 1", "3", &first, &second, &third]);
    address.must_spring();
    shards.servers()[1].client().must_ok(&format!("REPLICAOF 127.0.0.1 {}", next.address().port()));
    address.release();
    address.lead_to(next.address());
    assert_eq!(client.receive(), Reply::Integer(1));
    client.must_reply(&["MGET", &first, &second, &third], Reply::array(["2", "1", "1"]));
}
