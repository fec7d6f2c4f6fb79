//! A queued command that a shard lacks, has renamed or forbids aborts its whole transaction, on every way that EXEC takes.

use weft_txn::Script;

use crate::support::{Client, Fault, FaultProxy, Flavor, Mode, PATIENCE, Reply, Server, Shards, Way, Weft, eventually};

/// All shards have renamed two commands. Each other command is forbidden at one shard alone.
fn start(mode: Mode, flavor: Flavor) -> (Shards, Weft) {
    let shards = Shards::start_with(mode, flavor, 3, &["--rename-command", "getex", "", "--rename-command", "keys", ""]);
    shards.servers()[1].client().must_ok("ACL SETUSER default -pfadd -hincrby -spublish -strlen");
    shards.servers()[0].client().must_ok("ACL SETUSER default -publish");
    let weft = Weft::setup(&shards).set("workers", 1).start();
    (shards, weft)
}

/// Checks that a transaction of `commands` is aborted for `reason`.
#[track_caller]
fn must_abort(client: &mut Client, commands: &[String], reason: &str) {
    client.must_ok("MULTI");
    commands.iter().for_each(|command| client.must_queue(command));
    let text = client.must_err("EXEC", "EXECABORT ");
    assert!(text.contains(reason), "{commands:?}: {text}");
}

fn must_abort_on_every_way(mode: Mode, flavor: Flavor) {
    let (shards, weft) = start(mode, flavor);
    let (other, key) = (shards.key_on(0, "a"), shards.key_on(1, "b"));
    let mut refused = vec![
        (format!("GETEX {key}"), "unknown command"),
        (format!("PFADD {key} x"), "NOPERM"),
        (format!("HINCRBY {key} f 1"), "NOPERM"),
        (format!("STRLEN {key}"), "NOPERM"),
        (format!("SPUBLISH {key} x"), "NOPERM"),
        ("PUBLISH news x".to_owned(), "NOPERM"),
        ("KEYS *".to_owned(), "unknown command"),
        (format!("SISMEMBER {key} m n"), ""),
    ];
    if flavor == Flavor::Redis7 {
        refused.push((format!("HEXPIRE {key} 10 FIELDS 1 f"), "unknown command"));
        refused.push((format!("ZRANK {key} m WITHSCORE"), "wrong number of arguments"));
    }
    let many = Vec::from_iter((0..40).map(|number| format!("many{number}")));
    let beside = [shards.key_on(1, "beside"), key.clone()].join(" ");
    for mut client in [weft.client(), weft.client_resp3()] {
        for (command, reason) in &refused {
            // Alone, in one participant, in two, and in bundles.
            for counters in [&[][..], &[format!("{{{key}}}2")], std::slice::from_ref(&other), &many] {
                // In a cluster, two watched slots of a node make EXEC hold its keys first.
                for watched in ["", &key, &beside] {
                    if !watched.is_empty() {
                        client.must_ok(&format!("WATCH {watched}"));
                    }
                    let increments = counters.iter().map(|counter| format!("INCR {counter}"));
                    must_abort(&mut client, &Vec::from_iter(increments.chain([command.clone()])), reason);
                }
            }
        }
        must_abort(&mut client, &[format!("GET {other}"), format!("STRLEN {key}")], "NOPERM");
    }
    // Neither a user's key, nor a lock, nor a tombstone.
    for server in shards.servers() {
        let layout = i64::from(mode == Mode::Static);
        eventually(PATIENCE, "nothing is left", || server.client().call("DBSIZE") == layout.into());
    }
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn on_static_shards() {
    [Flavor::Redis7, Flavor::Redis8].into_iter().for_each(|flavor| must_abort_on_every_way(Mode::Static, flavor));
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn in_a_cluster() {
    [Flavor::main(), Flavor::Valkey].into_iter().for_each(|flavor| must_abort_on_every_way(Mode::Cluster, flavor));
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn a_lone_command_over_shards_and_a_snapshot_are_aborted_too() {
    let shards = Shards::fixed(Flavor::Redis7, 2);
    let (weft, [a, b]) = (Weft::start(&shards), [0, 1].map(|index| shards.key_on(index, "k")));
    let (mut client, lone) = (weft.client(), format!("MSETEX 2 {a} 1 {b} 2 EX 100"));
    must_abort(&mut client, std::slice::from_ref(&lone), "unknown command 'MSETEX'");
    assert!(!client.must_err(&lone, "ERR unknown command 'MSETEX'").contains("__weft"));
    for command in [format!("ZRANK {b} m WITHSCORE"), format!("SISMEMBER {b} m XX")] {
        must_abort(&mut client, &[format!("GET {a}"), command], "wrong number of arguments");
    }
    client.must_ok(&["SET", &b, "1"]);
    client.must_ok("MULTI");
    client.must_queue(&["INCR", &a]);
    client.call(&["MOVE", &b, "1", "REPLACE"]);
    client.must_err("EXEC", "EXECABORT ");
    client.must_reply(&["MGET", &a, &b], Reply::array([Reply::Nil, "1".into()]));
}

#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn a_read_of_a_large_value_that_its_shard_refuses_is_no_error_within_a_computed_transaction() {
    let shards = Shards::mixed(Mode::Static, &[(Flavor::Redis8, &[]), (Flavor::Redis7, &[])]);
    shards.servers()[1].client().must_ok("ACL SETUSER default -hvals");
    let (weft, counter) = (Weft::start(&shards), shards.key_on(0, "counter"));
    let (mut client, [hash, list]) = (weft.client(), ["hash", "list"].map(|name| shards.key_on(1, name)));
    let pairs = String::from_iter((0..3000).map(|field| format!(" {field} value")));
    client.must_int(&format!("HSET {hash}{pairs}"), 3000);
    client.must_int(&format!("RPUSH {list}{pairs}"), 6000);
    let wrong_type = Reply::Error("WRONGTYPE Operation against a key holding the wrong kind of value".into());
    let reads = [(format!("HTTL {list} FIELDS 1 f"), wrong_type), (format!("HVALS {hash}"), Reply::array(["value"; 3000]))];
    for (count, (read, reply)) in (1..).zip(reads) {
        client.must_ok("MULTI");
        client.must_queue(&["EVAL", "return redis.call('INCR', KEYS[1])", "3", &counter, &hash, &list]);
        client.must_queue(&read);
        client.must_reply("EXEC", Reply::array([Reply::Integer(count), reply]));
    }
}

#[test]
fn a_right_counts_from_the_moment_at_which_it_changes() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let (weft, mut shard) = (Weft::start(&shards), shards.servers()[1].client());
    let (mut client, commands) = (weft.client(), [0, 1].map(|index| format!("INCR {}", shards.key_on(index, "k"))));
    for count in 1..=20 {
        client.must_ok("MULTI");
        commands.iter().for_each(|command| client.must_queue(command));
        client.must_reply("EXEC", Reply::array([count, count]));
        shard.must_ok("ACL SETUSER default -incr");
        must_abort(&mut client, &commands, "NOPERM");
        shard.must_ok("ACL SETUSER default +incr");
    }
}

/// `crates/txn/src/protocol/lua/lib/rights.lua` knows these two, because only Redis 8 checks the number of arguments for a script.
#[cfg_attr(not(feature = "all-tests"), ignore = "needs other servers")]
#[test]
fn the_servers_differ_in_the_number_of_arguments_of_two_commands_with_keys() {
    let arities = |flavor| {
        let all = Server::start(flavor, &[]).client().call("COMMAND");
        let rows = all.items().unwrap().iter().filter_map(Reply::items);
        std::collections::BTreeMap::from_iter(rows.map(|row| (row[0].text().unwrap(), row[1].clone())))
    };
    let [oldest, redis, valkey] = [Flavor::Redis7, Flavor::Redis8, Flavor::Valkey].map(arities);
    for (one, other, expected) in [(&oldest, &redis, &["zrank", "zrevrank"][..]), (&redis, &valkey, &[])] {
        let differing = one.iter().filter(|(name, arity)| other.get(*name).is_some_and(|other| other != *arity));
        assert_eq!(Vec::from_iter(differing.map(|(name, _)| name.as_str())), expected);
    }
}

#[test]
fn a_key_that_a_shard_forbids_aborts_sets() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    let mut shard = shards.servers()[1].client();
    shard.must_ok("ACL SETUSER default resetkeys ~__weft:*");
    let keys = [0, 1].map(|index| shards.key_on(index, "k"));
    must_abort(&mut client, &keys.each_ref().map(|key| format!("SET {key} 1")), "NOPERM");
    client.must_nil(&["GET", &keys[0]]);
}

#[test]
fn a_commit_that_a_missing_right_stops_runs_its_commands_once() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let mut shard = shards.servers()[1].client();
    for (name, replies) in [("lone", &[1, 1][..]), ("several", &[1, 1, 2, 2][..])] {
        shard.must_ok("ACL SETUSER default +@all");
        let proxy = FaultProxy::start(shards.servers()[1].address());
        let weft = Weft::setup(&shards).through(&proxy, &shards.servers()[1]).start();
        let mut client = weft.client();
        let keys = [0, 1].map(|index| shards.key_on(index, name));
        client.must_ok("MULTI");
        keys.iter().cycle().take(replies.len()).for_each(|key| client.must_queue(&["INCR", key]));
        proxy.set(Way::Requests, Script::Commit.sha1(), Fault::Hold);
        client.send("EXEC");
        proxy.must_spring();
        // Prepare has asked for these. Commit needs one of them behind the commands.
        shard.must_ok("ACL SETUSER default -smove -srem");
        proxy.release();
        assert_eq!(client.receive(), Reply::array(replies.to_vec()));
        shard.must_bulk(&["GET", &keys[1]], &(replies.len() / 2).to_string());
    }
}

#[test]
fn among_reads_at_a_full_shard() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let weft = Weft::start(&shards);
    ["ACL SETUSER default -strlen", "CONFIG SET maxmemory 1"].into_iter().for_each(|command| shards.servers()[0].client().must_ok(command));
    must_abort(&mut weft.client(), &["GET k".to_owned(), "STRLEN k".to_owned()], "NOPERM");
}
