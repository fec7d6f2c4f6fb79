//! The keys of an unhealthy shard keep no other key from serving a client, but they are not known to be empty.

use super::until_blocked;
use crate::support::{FaultProxy, Flavor, Mode, Reply, Server, Shards, Weft};

/// A write, and a blocking command that it serves. `@` is a healthy key, and `*` stands for both keys.
const FORMS: [(&str, &str); 7] = [
    ("RPUSH @ job", "BLPOP * 0"),
    ("RPUSH @ job", "BRPOP * 0"),
    ("RPUSH @ job", "BLMPOP 0 2 * LEFT"),
    ("ZADD @ 1 job", "BZPOPMIN * 0"),
    ("ZADD @ 1 job", "BZMPOP 0 2 * MAX"),
    ("XADD @ 1 job 1", "XREAD BLOCK 0 STREAMS * 0 0"),
    ("XADD @ 1 job 1", "XREADGROUP GROUP g me BLOCK 0 STREAMS * > >"),
];

/// Stands for that error with any text.
const UNAVAILABLE: Reply = Reply::Error(String::new());

/// Checks that each of [`FORMS`] gets from the key `healthy` what that key's server would give.
fn must_be_served(shards: &Shards, weft: &Weft, healthy: &str, unhealthy: &str) {
    let mut direct = shards.servers()[0].client();
    let mut client = weft.client();
    for (write, command) in FORMS {
        let mut fill = || {
            direct.call(&format!("DEL {healthy}"));
            direct.call(&write.replace('@', healthy));
            direct.call(&format!("XGROUP CREATE {healthy} g 0"));
        };
        fill();
        let alone = command.replace("2 *", "1 *").replace("0 0", "0").replace("> >", ">").replace('*', healthy);
        let expected = shards.servers()[0].client().call(&alone);
        assert!(expected.items().is_some(), "{expected:?}");
        for keys in [format!("{unhealthy} {healthy}"), format!("{healthy} {unhealthy}")] {
            fill();
            assert_eq!(client.call(&command.replace('*', &keys)), expected, "{command} of {keys}");
        }
    }
    direct.must_int(&format!("DEL {healthy}"), 1);
}

#[test]
fn a_dead_shard_neither_hides_other_keys_nor_ends_the_wait() {
    for mode in Mode::ALL {
        let mut shards = Shards::start_with(mode, Flavor::main(), 3, &["--cluster-require-full-coverage", "no"]);
        let weft = Weft::start(&shards);
        let [healthy, unhealthy] = [0, 2].map(|shard| shards.key_on(shard, "k"));
        shards.server(2).process().kill();
        let mut client = weft.client();
        client.must_err(&format!("XREAD BLOCK 10 STREAMS {unhealthy} {healthy} $ $"), "UNAVAILABLE");
        must_be_served(&shards, &weft, &healthy, &unhealthy);
        client.must_err(&format!("BLPOP {unhealthy} 0.01"), "UNAVAILABLE");
        client.must_int(&format!("RPUSH {healthy} job"), 1);
        client.must_err(&format!("BLMOVE {healthy} {unhealthy} LEFT LEFT 0.01"), "UNAVAILABLE");
        client.must_int(&format!("LLEN {healthy}"), 1);
    }
}

#[test]
fn the_keys_of_a_frozen_shard_count_again_when_it_is_back() {
    let mut shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::setup(&shards).set("workers", 1).set("upstream.reply_timeout_ms", 60_000).start();
    let [healthy, unhealthy] = [0, 1].map(|shard| shards.key_on(shard, "k"));
    let mut client = weft.client();
    client.must_int(&format!("RPUSH {unhealthy} kept"), 1);
    shards.server(1).process().pause();
    client.must_err(&format!("BLPOP {healthy} {unhealthy} 0.01"), "UNAVAILABLE");
    must_be_served(&shards, &weft, &healthy, &unhealthy);
    client.send(&format!("BLPOP {unhealthy} {healthy} 0"));
    let mut writer = weft.client();
    until_blocked(&mut writer, 1);
    writer.must_int(&format!("RPUSH {healthy} job"), 1);
    assert_eq!(client.receive(), Reply::array([healthy.as_str(), "job"]));
    client.send(&format!("BLPOP {unhealthy} {healthy} 0"));
    until_blocked(&mut writer, 1);
    shards.server(1).process().resume();
    assert_eq!(client.receive(), Reply::array([unhealthy.as_str(), "kept"]));
}

#[test]
fn a_key_that_stays_locked_is_not_reported_as_empty() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::setup(&shards).set("transactions.lease_ms", 100).set("transactions.lock_wait_timeout_ms", 200).start();
    let (mut client, key) = (weft.client(), shards.key_on(0, "k"));
    let mut direct = shards.servers()[0].client();
    // The lock has to come before the timeout, also on a busy machine.
    for (write, command) in [("RPUSH @ job", "BLPOP @ 3"), ("XADD @ 1 job 1", "XREAD BLOCK 3000 STREAMS @ $")] {
        client.send(&command.replace('@', &key));
        until_blocked(&mut weft.client(), 1);
        shards.lock(&key, "1-1-1-1", 99_999_999_999_999);
        direct.call(&write.replace('@', &key));
        let reply = client.receive();
        assert!(matches!(&reply, Reply::Error(text) if text.starts_with("LOCKWAIT")), "{command}: {reply:?}");
        shards.unlock(&key, "1-1-1-1");
        direct.must_int(&format!("DEL {key}"), 1);
    }
}

#[test]
fn xread_skips_no_entry_that_was_added_while_its_shard_was_away() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let wire = FaultProxy::start(shards.servers()[1].address());
    let weft = Weft::setup(&shards).set("workers", 1).through(&wire, &shards.servers()[1]).start();
    let [filled, empty] = ["filled", "empty"].map(|name| shards.key_on(1, name));
    let address = shards.servers()[1].address();
    let mut nowhere = Server::start(Flavor::main(), &[]);
    nowhere.process().kill();
    wire.lead_to(nowhere.address());
    wire.cut_all();
    let mut readers = [&filled, &empty].map(|stream| {
        let mut reader = weft.client();
        reader.send(&format!("XREAD BLOCK 0 STREAMS {stream} $"));
        reader
    });
    until_blocked(&mut weft.client(), 2);
    let mut direct = shards.servers()[1].client();
    direct.must_bulk(&format!("XADD {filled} 1 job 1"), "1-0");
    wire.lead_to(address);
    let reply = readers[0].receive();
    assert!(matches!(&reply, Reply::Error(text) if text.contains("`$` has no position")), "{reply:?}");
    // A stream that is still empty has had no last entry.
    weft.client().must_reply(&format!("XREAD BLOCK 500 STREAMS {empty} $"), Reply::NilArray);
    direct.must_bulk(&format!("XADD {empty} 1 job 1"), "1-0");
    assert_eq!(readers[1].receive(), direct.call(&format!("XREAD STREAMS {empty} 0")));
}

#[test]
fn a_shard_that_refuses_writes_hides_no_other_keys() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let [healthy, unhealthy] = [0, 1].map(|shard| shards.key_on(shard, "k"));
    let mut client = weft.client();
    client.must_int(&format!("RPUSH {healthy} job"), 1);
    shards.servers()[1].client().must_ok("CONFIG SET min-replicas-to-write 1");
    client.must_reply(&format!("BLPOP {unhealthy} {healthy} 0"), Reply::array([healthy.as_str(), "job"]));
    client.must_err(&format!("BLPOP {unhealthy} 0"), "NOREPLICAS");
}

#[test]
fn xread_gets_the_entries_of_a_shard_that_refuses_only_writes() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let weft = Weft::setup(&shards).set("workers", 1).start();
        let [empty, stream] = [0, 1].map(|shard| shards.key_on(shard, "k"));
        let [mut client, mut direct] = [weft.client(), shards.servers()[1].client()];
        client.must_bulk(&format!("XADD {stream} 1 job 1"), "1-0");
        let entries = direct.call(&format!("XREAD STREAMS {stream} 0"));
        direct.must_ok("CONFIG SET min-replicas-to-write 1");
        for keys in [format!("{stream} {empty}"), format!("{empty} {stream}")] {
            client.must_err(&format!("BLPOP {} 0", shards.key_on(1, "queue")), "NOREPLICAS");
            client.must_reply(&format!("XREAD BLOCK 10 STREAMS {keys} 0 0"), entries.clone());
        }
    }
}

#[test]
fn the_keys_of_a_shard_count_as_soon_as_it_accepts_writes_again() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let weft = Weft::setup(&shards).set("workers", 1).start();
        let [empty, queue] = [0, 1].map(|shard| shards.key_on(shard, "k"));
        let [mut client, mut direct] = [weft.client(), shards.servers()[1].client()];
        for keys in [format!("{queue} {empty}"), format!("{empty} {queue}")] {
            direct.must_ok("CONFIG SET min-replicas-to-write 1");
            client.must_err(&format!("BLPOP {queue} 0"), "NOREPLICAS");
            direct.must_ok("CONFIG SET min-replicas-to-write 0");
            client.must_int(&format!("RPUSH {queue} job"), 1);
            client.must_reply(&format!("BLPOP {keys} 0.01"), Reply::array([queue.as_str(), "job"]));
        }
    }
}

#[test]
fn no_pop_goes_to_a_shard_that_has_frozen_a_moment_ago() {
    for mode in Mode::ALL {
        must_avoid_the_last_shard(mode, |server| server.process().pause(), |server| server.process().resume());
    }
}

#[test]
fn no_pop_goes_to_a_shard_that_has_paused_writes_a_moment_ago() {
    for mode in Mode::ALL {
        let pause = |server: &mut Server| server.client().must_ok("CLIENT PAUSE 600000 WRITE");
        must_avoid_the_last_shard(mode, pause, |server| server.client().must_ok("CLIENT UNPAUSE"));
    }
}

#[test]
fn idle_clients_get_nil_while_a_shard_has_paused_writes() {
    for mode in Mode::ALL {
        let shards = Shards::start_with(mode, Flavor::main(), 3, &["--cluster-node-timeout", "600000"]);
        let weft = Weft::setup(&shards).set("workers", 1).start();
        let [list, stream] = ["list", "stream"].map(|name| shards.key_on(2, name));
        let other = shards.key_on(0, "list");
        let mut writer = weft.client();
        writer.must_bulk(&format!("XADD {stream} 1 job 1"), "1-0");
        writer.must_ok(&format!("XGROUP CREATE {stream} behind 0"));
        writer.must_ok(&format!("XGROUP CREATE {stream} idle $"));
        let calls = [
            (format!("BLPOP {other} {list} 0.01"), true),
            (format!("BZPOPMIN {list} 0.01"), true),
            (format!("BLMOVE {other} {list} LEFT LEFT 0.01"), true),
            (format!("XREAD BLOCK 10 STREAMS {stream} $"), true),
            (format!("XREADGROUP GROUP idle me BLOCK 10 STREAMS {stream} >"), true),
            (format!("XREADGROUP GROUP behind me BLOCK 10 STREAMS {stream} >"), false),
            (format!("XREAD BLOCK 10 STREAMS {stream} 0"), false),
        ];
        let mut clients = calls.each_ref().map(|_| weft.client());
        shards.servers()[2].client().must_ok("CLIENT PAUSE 600000 WRITE");
        // The first round comes before weft knows of the pause.
        for _ in 0..2 {
            for (client, (command, _)) in clients.iter_mut().zip(&calls) {
                client.send(command);
            }
            for (client, (command, is_idle)) in clients.iter_mut().zip(&calls) {
                let reply = client.receive();
                assert_eq!(reply == Reply::NilArray, *is_idle, "{mode:?}: {command}: {reply:?}");
            }
        }
        shards.servers()[2].client().must_ok("CLIENT UNPAUSE");
    }
}

/// Sends each kind of blocking write right after `stop`, before weft can know of it. All are answered before `resume`, and take nothing
/// from the stopped shard.
fn must_avoid_the_last_shard(mode: Mode, stop: fn(&mut Server), resume: fn(&mut Server)) {
    let mut shards = Shards::start_with(mode, Flavor::main(), 3, &["--cluster-node-timeout", "600000"]);
    let weft = Weft::setup(&shards).set("workers", 1).set("upstream.reply_timeout_ms", 60_000).start();
    let [list, source, set, stream] = ["list", "source", "set", "stream"].map(|name| shards.key_on(0, name));
    let [far_list, far_alone, far_source, far_set, far_stream] =
        ["list", "alone", "source", "set", "stream"].map(|name| shards.key_on(2, name));
    let entries = Reply::array([Reply::Array(vec!["1-0".into(), Reply::array(["job", "1"])])]);
    let calls = [
        (format!("BLPOP {far_alone} 0.01"), UNAVAILABLE),
        (format!("BLPOP {far_list} {list} 0"), Reply::array([list.as_str(), "job"])),
        (format!("BZPOPMIN {far_set} {set} 0"), Reply::array([set.as_str(), "job", "1"])),
        (format!("BLMOVE {source} {far_list} LEFT LEFT 0.01"), UNAVAILABLE),
        (format!("BLMOVE {far_source} {source} LEFT LEFT 0.01"), UNAVAILABLE),
        (format!("XREADGROUP GROUP g me BLOCK 10 STREAMS {far_stream} >"), UNAVAILABLE),
        (
            format!("XREADGROUP GROUP g you BLOCK 0 STREAMS {far_stream} {stream} > >"),
            Reply::array([Reply::Array(vec![stream.as_str().into(), entries])]),
        ),
    ];
    let mut clients = calls.each_ref().map(|_| weft.client());
    let mut writer = weft.client();
    for key in [&list, &source, &far_list, &far_alone, &far_source] {
        writer.must_int(&format!("RPUSH {key} job"), 1);
    }
    for (set, stream) in [(&set, &stream), (&far_set, &far_stream)] {
        writer.must_int(&format!("ZADD {set} 1 job"), 1);
        writer.must_bulk(&format!("XADD {stream} 1 job 1"), "1-0");
        writer.must_ok(&format!("XGROUP CREATE {stream} g 0"));
    }

    stop(shards.server(2));
    for (client, (command, _)) in clients.iter_mut().zip(&calls) {
        client.send(command);
    }
    for (client, (command, expected)) in clients.iter_mut().zip(&calls) {
        let reply = match client.receive() {
            Reply::Error(text) if text.starts_with("UNAVAILABLE") => UNAVAILABLE,
            reply => reply,
        };
        assert_eq!(reply, *expected, "{mode:?}: {command}");
    }
    resume(shards.server(2));

    for key in [&source, &far_list, &far_alone, &far_source] {
        writer.must_int(&format!("LLEN {key}"), 1);
    }
    writer.must_int(&format!("ZCARD {far_set}"), 1);
    writer.must_reply(&format!("XPENDING {far_stream} g - + 1"), Reply::Array(Vec::new()));
}
