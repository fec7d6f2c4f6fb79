//! What a copy costs the servers and their clients, and the settings that it has to live with.

use rustix::process::Signal;

use super::*;

#[test]
fn a_large_busy_key_is_read_once_or_is_named_before_any_client_is_held() {
    let source = Shards::fixed(Flavor::main(), 1);
    let (operator, server) = (Operator::of(&source), &source.servers()[0]);
    repeat(server, 300_000, "'ZADD', 'board', i, 'player:' .. i");
    let mut client = server.client();
    let mut backup = operator.begin(&format!("{BACKUP} b"));
    during(&mut backup, || run(&mut client, "ZINCRBY board 1 player:1"));
    assert!(backup.must_exit().success() && server.calls("dump") == 0 && backup.log().contains("kept busy for over"), "{}", backup.log());
    let mut backup = operator.begin("backup --to c --hold-ms 10 --read scan");
    while backup.exit_status().is_none() {
        run(&mut client, "ZINCRBY board 1 player:1");
    }
    assert!(backup.log().contains("would hold clients") && backup.log().contains("Clients keep changing `board`"), "{}", backup.log());
}

#[test]
fn a_backup_evicts_no_key_and_touches_none() {
    let source = Shards::fixed_with(Flavor::Redis8, 1, &["--maxmemory-policy", "volatile-lru"]);
    let (operator, server) = (Operator::of(&source), &source.servers()[0]);
    let mut client = server.client();
    for head in ["'RPUSH', 'list'", "'SADD', 'set'", "'HSET', 'hash', i", "'ZADD', 'sorted', i / 7", "'APPEND', 'text'"] {
        repeat(server, 4000, &format!("{head}, string.rep(redis.sha1hex(i), 25)"));
    }
    repeat(server, 500, "'RESTORE', 'login:' .. i, 9000000, redis.call('SET', 'x', i) and redis.call('DUMP', 'x'), 'IDLETIME', 5000");
    client.must_ok(&format!("CONFIG SET rdbcompression no maxmemory {}", figure(server, "used_memory") + 3_000_000));
    for (way, folder) in WAYS.into_iter().zip(["b", "c"]) {
        let mut backup = operator.begin(&format!("{BACKUP} {folder} {way}"));
        during(&mut backup, || client.must_ok("SET x 1"));
        backup.must_succeed(PATIENCE);
        assert_eq!(figure(server, "evicted_keys"), 0);
        assert!(matches!(client.call("OBJECT IDLETIME login:7"), Reply::Integer(4990..)));
        let target = Shards::fixed(Flavor::main(), 1);
        let weft = restored(&operator.path(folder), &target);
        for read in "LLEN list,LINDEX list 3333,SCARD set,HLEN hash,HGET hash 77,ZRANGE sorted 3333 3333,BITCOUNT text".split(',') {
            weft.client().must_reply(read, client.call(read));
        }
    }
}

#[test]
fn a_first_pass_ends_while_clients_change_keys_faster_than_it_reads() {
    let source = Shards::fixed(Flavor::main(), 1);
    let (operator, server) = (Operator::of(&source), &source.servers()[0]);
    repeat(server, 500, "'SET', i, i");
    let mut backup = operator.until("backup --to b --hold-ms 60000 --read scan --rate 1000", "reading ");
    // Each pass over these makes more changed keys than the copier leaves for later.
    let mut passes = 0;
    during(&mut backup, || {
        if server.calls("scan") > passes {
            passes = server.calls("scan");
            repeat(server, 101_000, "'SET', -i, i) redis.call('DEL', -i");
        }
    });
    backup.must_succeed(PATIENCE);
    assert!(server.calls("exists") < 4 * 101_000 / 128, "{}", server.calls("exists"));
}

#[test]
fn a_write_costs_the_same_however_many_databases_have_keys() {
    for way in WAYS {
        let [source, target] = [(); 2].map(|()| Shards::fixed(Flavor::main(), 1));
        let (operator, server, copy) = (Operator::of(&source), &source.servers()[0], &target.servers()[0]);
        repeat(server, 15, "'SELECT', i) redis.call('SET', 'one', 1");
        let _mover = operator.until(&format!("{} {way}", to(&target)), FOLLOWS);
        repeat(server, 3000, "'SET', i, i");
        operator.must_run(&format!("{SWITCH} --accept writers"));
        assert!(server.calls("dump") < 4000 && copy.calls("unlink") < 1000);
        copy.client().must_bulk("GET 3000", "3000");
    }
}

#[test]
fn servers_may_close_idle_clients_and_large_ones() {
    let options = ["--timeout", "2", "--maxmemory-clients", "8mb", "--rdbcompression", "no"];
    let [source, added, target] = [Flavor::Redis8, Flavor::Redis8, Flavor::Valkey].map(|flavor| Shards::fixed_with(flavor, 1, &options));
    let operator = Operator::of(&source);
    repeat(&source.servers()[0], 400, "'SET', i, i) redis.call('HSET', 'foo', i, string.rep('x', 30000)");
    let reshard = format!("reshard --add s1={} --weights s0=2 --rate 40 --hold-ms 5000", added.servers()[0].address());
    let told = operator.must_run(&reshard) + &operator.until(&format!("{} --read scan --rate 100", to(&target)), FOLLOWS).log();
    assert!(!told.contains(" again"), "{told}");
}

#[test]
fn a_backup_waits_for_a_move_that_its_pause_would_cancel() {
    let shards = Shards::cluster_with(Flavor::Redis8, 2, &["--rdb-key-save-delay", "3000"]);
    let key = shards.key_on(0, "k");
    repeat(&shards.servers()[0], 600, &format!("'SET', '{{{key}}}' .. i, i"));
    let (slot, mut importer) = (weft_redis::slot::Slot::of(key.as_bytes()).index(), shards.servers()[1].client());
    run(&mut importer, &format!("CLUSTER MIGRATION IMPORT {slot} {slot}"));
    Operator::of(&shards).must_run(&format!("{BACKUP} b"));
    importer.must_bulk(&format!("GET {{{key}}}7"), "7");
}

#[test]
fn valkey_does_not_wait_for_the_reader_to_move_a_slot() {
    let shards = Shards::cluster(Flavor::Valkey, 1);
    let _replica = shards.replica_of(0, Flavor::Valkey);
    let server = &shards.servers()[0];
    let mut client = server.client();
    // Only a reader that tells its version gets a snapshot with this hash.
    client.must_int("HSETEX {a}h EX 900 FIELDS 1 f v", 1);
    repeat(server, 100, "'SET', '{a}' .. i, i");
    let operator = Operator::of(&shards);
    let backup = operator.until(&format!("{BACKUP} b --read stream --rate 1"), "reading the replication stream");
    for continued in [0, 1] {
        eventually(PATIENCE, "the reader is online", || figure(server, "sync_partial_ok") == continued && has_reader(server));
        client.must_ok("CLUSTER SETSLOT 77 STABLE TIMEOUT 15000");
        let list = client.call("CLIENT LIST TYPE replica").text().unwrap();
        let reader = list.lines().find(|line| line.contains("name=weft-reader")).unwrap();
        client.must_int(&format!("CLIENT KILL ID {}", &reader.split(' ').next().unwrap()["id=".len()..]), 1);
    }
    assert_eq!(figure(server, "sync_full"), 2, "{}", backup.log());
}

fn has_reader(server: &Server) -> bool {
    server.client().call("INFO replication").text().unwrap().contains("port=0,state=online")
}

#[test]
fn a_server_does_not_wait_for_the_reader_to_shut_down() {
    for (flavor, delay) in [(Flavor::Redis7, "0"), (Flavor::Valkey, "0"), (Flavor::Redis8, "600")] {
        let mut shards = Shards::fixed_with(flavor, 1, &["--shutdown-timeout", "600", "--repl-diskless-sync-delay", delay]);
        repeat(&shards.servers()[0], 100, "'SET', i, i");
        let operator = Operator::of(&shards);
        let _backup = operator.begin(&format!("{BACKUP} b --read stream --rate 1"));
        let server = shards.server(0);
        // With a delay, the reader still waits for its snapshot.
        eventually(PATIENCE, "the reader is there", || has_reader(server) || delay != "0" && figure(server, "connected_slaves") == 1);
        server.client().must_ok("SET k v");
        server.process().signal(Signal::TERM);
        server.process().must_succeed(PATIENCE);
    }
}
