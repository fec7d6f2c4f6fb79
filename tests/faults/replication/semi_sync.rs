//! `wait_replicas: auto`, the default: which replicas a transaction waits for, and what it does without them.

use super::durable::must_have_a_replica;
use super::*;
use crate::support::{Administered, Fault, FaultProxy, Lag, Lagging, PATIENCE, Server, Way, eventually};

/// The counter `name` in INFO.
pub(in crate::faults) fn counted(weft: &Weft, name: &str) -> u64 {
    let info = weft.client().call("INFO weft").text().unwrap();
    info.lines().find_map(|line| line.strip_prefix(&format!("{name}:"))).unwrap().parse().unwrap()
}

/// The keys of each torn transaction.
pub(super) fn torn_keys(weft: &Weft) -> Vec<Vec<String>> {
    let list = weft.client().call("WEFT TXN LIST TORN COUNT 10000");
    let keys = |listed: &Reply| listed.items().unwrap()[13].items().unwrap().iter().filter_map(Reply::text).collect();
    list.items().unwrap()[3].items().unwrap().iter().map(keys).collect()
}

const FOR_EVER: Duration = Duration::from_secs(600);

fn is_unprotected(admin: &Administered) -> bool {
    admin.metric("weft_shard_unprotected{shard=\"s0\"}") == 1.0
}

#[track_caller]
pub(super) fn transfer(client: &mut Client, keys: &[String]) {
    send_transaction(client, increments(keys));
    let reply = client.receive();
    assert!(matches!(reply, Reply::Array(_)), "{reply:?}");
}

/// A transaction over `keys` is answered only when `lag` lets the replica have it.
#[track_caller]
pub(super) fn must_wait_for(lag: &Lag, client: &mut Client, keys: &[String]) {
    lag.set(FOR_EVER);
    send_transaction(client, increments(keys));
    client.must_stay_silent(Duration::from_millis(300));
    lag.set(Duration::ZERO);
    assert!(matches!(client.receive(), Reply::Array(_)));
}

/// A replica of the first static shard, behind a relay of its own.
pub(super) fn replica(shards: &Shards, options: &[&str]) -> (Lag, Server) {
    let primary = &shards.servers()[0];
    let (lag, mut direct) = (Lag::start(primary.address()), primary.client());
    let before = direct.call("ROLE").items().unwrap()[2].items().unwrap().len();
    let replica = Server::start(Flavor::main(), &[&["--replicaof", "127.0.0.1", &lag.address().port().to_string()], options].concat());
    must_have_a_replica(primary);
    eventually(PATIENCE, "the replica gets the stream", || {
        direct.call("INCR joined");
        direct.call(&format!("WAIT {} 100", before + 1)) == Reply::Integer(before as i64 + 1)
    });
    (lag, replica)
}

pub(super) fn unreplicated() -> Shards {
    Shards::fixed_with(Flavor::main(), 2, &["--repl-diskless-sync-delay", "0"])
}

/// No replica falls behind during a test.
pub(crate) fn patient(setup: Setup) -> Setup {
    setup.set("transactions.wait_lag_ms", 20_000).set("upstream.reply_timeout_ms", 40_000)
}

#[test]
fn only_transactions_over_shards_wait() {
    for (mode, flavor) in [(Mode::Static, Flavor::Redis8), (Mode::Cluster, Flavor::Valkey)] {
        let servers = Lagging::start(mode, flavor);
        let weft = patient(servers.setup()).start();
        let (keys, mut client) = (keys(&servers.shards, 3, "k"), weft.client());
        servers.lag.set(FOR_EVER);
        client.must_int(&format!("INCR {}", keys[0]), 1);
        transfer(&mut client, &keys[..1]);
        transfer(&mut client, &keys[1..]);
        assert_eq!(counted(&weft, "replica_waits"), 0);
        must_wait_for(&servers.lag, &mut client, &keys);
        client.must_ok(&format!("WATCH {}", keys[0]));
        must_wait_for(&servers.lag, &mut client, &keys);
    }
}

#[test]
fn waits_and_watched_steps_need_no_delimiters() {
    let shards = unreplicated();
    let _replica = replica(&shards, &[]);
    let weft = patient(Weft::setup(&shards)).start();
    let (keys, mut client, mut monitor) = (keys(&shards, 2, "k"), weft.client(), shards.servers()[0].client());
    monitor.must_ok("MONITOR");
    client.must_ok(&format!("WATCH {}", keys[0]));
    transfer(&mut client, &keys);
    let mut lines = std::iter::repeat_with(|| monitor.receive().text().unwrap()).take_while(|line| !line.contains("\"WAIT\""));
    assert_eq!(lines.find(|line| line.contains("\"ECHO\" \"__weft:")), None);
    let errors = || shards.servers()[0].client().call("INFO errorstats").text().unwrap();
    let count = |text: String| text.lines().find_map(|line| line.strip_prefix("errorstat_ERR:count=")?.parse().ok()).unwrap_or(0);
    (0..200).for_each(|_| transfer(&mut client, &keys));
    // A sweep has a few delimiters of its own.
    assert!(count(errors()) < 100, "{}", errors());
}

#[test]
fn a_replica_that_has_just_joined_is_waited_for() {
    let shards = unreplicated();
    let weft = patient(Weft::setup(&shards)).start();
    let (keys, mut client) = (keys(&shards, 2, "k"), weft.client());
    let (first, _first) = replica(&shards, &[]);
    // The manual's bound for the first replica. A server may start and get its copy in less time.
    std::thread::sleep(Duration::from_millis(100));
    must_wait_for(&first, &mut client, &keys);
    let (second, _second) = replica(&shards, &[]);
    [&second, &first].into_iter().for_each(|lag| must_wait_for(lag, &mut client, &keys));
}

#[test]
fn a_replica_that_dies_as_soon_as_weft_serves_is_known_to_be_dead() {
    let shards = unreplicated();
    let (_lag, mut replica) = replica(&shards, &[]);
    let weft = Weft::start(&shards);
    replica.process().kill();
    transfer(&mut weft.client(), &keys(&shards, 2, "k"));
}

#[test]
fn a_replica_that_was_loading_when_weft_first_asked_it_is_known_to_be_dead() {
    let shards = unreplicated();
    let (primary, keys) = (&shards.servers()[0], keys(&shards, 2, "k"));
    let filler = "for n = 1, 5000 do redis.call('SET', '{' .. ARGV[1] .. '}' .. n, string.rep('x', 1024)) end";
    primary.client().must_ok("CONFIG SET rdbcompression no");
    primary.client().must_nil(&["EVAL", filler, "0", &keys[0]]);
    let weft = Weft::start(&shards);
    let slow = ["--key-load-delay", "20000", "--loading-process-events-interval-bytes", "1024"];
    let mut replica = Server::start(Flavor::main(), &slow);
    let mut direct = replica.client();
    direct.must_ok(&format!("REPLICAOF 127.0.0.1 {}", primary.address().port()));
    // The count of INFO is itself read by INFO.
    let mut own_calls = 0;
    let mut await_questions = |count: usize| {
        eventually(PATIENCE, "weft has asked the replica", || {
            weft.client().must_ok(&["SET", &keys[0], "0"]);
            let questions = replica.calls("info") - own_calls;
            own_calls += 1;
            questions >= count
        });
    };
    await_questions(1);
    direct.must_ok("CONFIG SET key-load-delay 0");
    eventually(PATIENCE, "the replica has a write", || {
        let mut writer = primary.client();
        writer.call(&["INCR", &keys[0]]);
        writer.call("WAIT 1 100") == 1.into()
    });
    await_questions(2);
    // The server has counted the question, and may not have sent its answer yet.
    direct.call("PING");
    replica.process().kill();
    transfer(&mut weft.client(), &keys);
}

#[test]
fn a_dead_replica_is_left_out_until_it_has_caught_up() {
    let shards = unreplicated();
    let (lag, mut replica) = replica(&shards, &[]);
    let mut admin = Administered::with(Weft::setup(&shards).set("transactions.wait_lag_ms", 1000));
    let (keys, mut client) = (keys(&shards, 2, "k"), admin.weft.client());
    assert!(!is_unprotected(&admin));
    replica.process().kill();
    transfer(&mut client, &keys);
    assert!(is_unprotected(&admin));
    let waits = counted(&admin.weft, "replica_waits");
    (0..200).for_each(|_| transfer(&mut client, &keys));
    assert_eq!(counted(&admin.weft, "replica_waits"), waits);
    replica.restart();
    eventually(PATIENCE, "the replica is in sync again", || !is_unprotected(&admin));
    must_wait_for(&lag, &mut client, &keys);
    let log = admin.weft.process().log();
    assert!(log.contains("the shard is unprotected") && log.contains("the shard is protected again"), "{log}");
}

/// Sends a transaction that must not be confirmed, and waits until `weft` refuses others. Returns the connection of the first.
#[track_caller]
fn must_come_to_refuse(weft: &mut Weft, shards: &Shards) -> Client {
    let mut first = weft.client();
    send_transaction(&mut first, increments(&keys(shards, 2, "k")));
    eventually(PATIENCE, "the shard refuses", || weft.process().log().contains("the shard refuses transactions"));
    let mset = format!("MSET {} 1", keys(shards, 2, "other").join(" 1 "));
    for refused in [&mset, "FLUSHALL"] {
        let reply = weft.client().call(refused);
        assert!(matches!(&reply, Reply::Error(text) if text.starts_with("NOREPLICAS") && text.contains("wait_replicas")), "{reply:?}");
    }
    first
}

#[test]
fn a_failover_behind_an_address_to_a_silent_replica_tears_nothing() {
    let mut shards = unreplicated();
    let (lag, replica) = replica(&shards, &[]);
    let address = FaultProxy::start(shards.servers()[0].address());
    // One transaction waits from the silence of the replica until after the failover.
    let setup = Weft::setup(&shards).through(&address, &shards.servers()[0]).set("transactions.patience_ms", 15_000);
    let (mut weft, keys) = (setup.clone().start(), keys(&shards, 2, "k"));
    transfer(&mut weft.client(), &keys);
    lag.set(FOR_EVER);
    let mut first = must_come_to_refuse(&mut weft, &shards);
    transfer(&mut setup.set("transactions.wait_replicas", 0).start().client(), &self::keys(&shards, 2, "unsafe"));

    shards.server(0).process().kill();
    replica.client().must_ok("REPLICAOF NO ONE");
    address.lead_to(replica.address());
    let is_applied = matches!(first.receive(), Reply::Array(_));
    weft.client().must_reply(&["MGET", &keys[0], &keys[1]], Reply::array([if is_applied { "2" } else { "1" }; 2]));
    transfer(&mut weft.client(), &keys);
}

#[test]
fn a_replica_that_is_never_promoted_is_not_waited_for_and_stands_in_for_none() {
    let shards = unreplicated();
    let ((far, _far), (near, _near)) = (replica(&shards, &["--replica-priority", "0"]), replica(&shards, &[]));
    let weft = patient(Weft::setup(&shards)).start();
    let (keys, mut client) = (keys(&shards, 2, "k"), weft.client());
    eventually(PATIENCE, "weft waits for one replica", || {
        let mut monitor = shards.servers()[0].client();
        monitor.must_ok("MONITOR");
        transfer(&mut client, &keys);
        std::iter::repeat_with(|| monitor.receive().text().unwrap())
            .find(|line| line.contains("\"WAIT\""))
            .unwrap()
            .contains("\"WAIT\" \"1\"")
    });
    must_wait_for(&near, &mut client, &keys);
    far.set(FOR_EVER);
    transfer(&mut client, &keys);
    assert_eq!(counted(&weft, "replica_wait_timeouts"), 0);
}

#[test]
fn a_replica_that_is_detached_counts_as_a_successor_until_it_is_stopped() {
    let shards = unreplicated();
    let (_lag, mut replica) = replica(&shards, &[]);
    let mut weft = Weft::start(&shards);
    replica.client().must_ok("REPLICAOF NO ONE");
    let mut first = must_come_to_refuse(&mut weft, &shards);
    replica.process().kill();
    assert_eq!(first.receive(), integers([1, 1]));
    weft.client().must_ok("FLUSHALL");
}

#[test]
fn a_server_with_replicas_and_without_wait_takes_no_part_in_transactions_across_shards() {
    let shards = unreplicated();
    let _replica = replica(&shards, &[]);
    shards.servers()[0].client().must_ok("ACL SETUSER default -wait");
    let weft = Weft::start(&shards);
    let keys = keys(&shards, 2, "k");
    let mset = ["MSET", &keys[0], "1", &keys[1], "1"];
    let error = weft.client().must_err(&mset, "NOPERM");
    assert!(error.contains("+wait") && error.contains("wait_replicas"), "{error}");
    weft.client().must_int(&["EXISTS", &keys[0], &keys[1]], 0);
    weft.client().must_ok(&["SET", &keys[0], "1"]);
    let careless = Weft::setup(&shards).set("transactions.wait_replicas", 0).start();
    careless.client().must_ok(&mset);
}

#[test]
fn records_stay_for_as_long_as_a_replica_lacks_the_commit() {
    let mut servers = Lagging::start(Mode::Static, Flavor::main());
    let weft = servers.setup().start();
    let (keys, mut client) = (keys(&servers.shards, 3, "k"), weft.client());
    servers.lag.set(FOR_EVER);
    transfer(&mut client, &keys[..2]);
    transfer(&mut client, &[1, 2].map(|shard| servers.shards.key_on(shard, "later")));
    let records = |shard: usize| servers.shards.servers()[shard].client().call("KEYS __weft:t:*").items().unwrap().len();
    eventually(PATIENCE, "the later transaction is forgotten", || records(2) == 0 && records(1) < 2);
    assert_eq!([records(0), records(1)], [1, 1]);
    servers.primary().kill();
    servers.fail_over();
    eventually(PATIENCE, "the lost part is back", || client.call(&format!("GET {}", keys[0])) == Reply::from("1"));
    client.must_bulk(&format!("GET {}", keys[1]), "1");
}

#[test]
fn a_part_that_rests_on_a_watch_overwrites_no_later_write() {
    let mut shards = static_shards(2);
    let keys = keys(&shards, 2, "k");
    let wire = FaultProxy::start(shards.servers()[0].address());
    let weft = Weft::setup(&shards).through(&wire, &shards.servers()[0]).start();
    let mut client = weft.client();
    client.must_ok(&format!("WATCH {} {}", keys[0], keys[1]));
    wire.set(Way::Requests, crate::faults::wire::call_of(weft_txn::Script::Commit), Fault::Hold);
    send_transaction(&mut client, keys.iter().map(|key| format!("SET {key} computed EX 100")));
    wire.must_spring();
    let mut direct = shards.server(0).client();
    shards.servers()[0].lose_keys();
    direct.must_ok(&format!("SET {} later", keys[0]));
    wire.release();
    assert!(matches!(client.receive(), Reply::Error(text) if text.starts_with("TXNTORN ")));
    client.must_bulk(&format!("GET {}", keys[0]), "later");
    assert_eq!((torn_keys(&weft), counted(&weft, "txn_torn")), (vec![keys], 1));
}

/// A weft that does not wait, after `commands` have committed while the first shard's replica got nothing.
fn unreplicated_commit(servers: &Lagging, commands: [String; 2]) -> Weft {
    let weft = servers.setup().set("transactions.wait_replicas", 0).start();
    servers.lag.set(FOR_EVER);
    let mut client = weft.client();
    send_transaction(&mut client, commands);
    assert!(matches!(client.receive(), Reply::Array(_)));
    weft
}

#[test]
fn a_lost_increment_is_not_applied_to_a_key_that_was_reset_since() {
    let mut servers = Lagging::start(Mode::Cluster, Flavor::main());
    let keys = keys(&servers.shards, 2, "k");
    let weft = unreplicated_commit(&servers, [0, 1].map(|at| format!("INCRBY {} 5", keys[at])));
    servers.primary().kill();
    servers.fail_over();
    let mut client = weft.client();
    eventually(PATIENCE, "the keys are reset", || client.call(&format!("MSET {} 0 {} 0", keys[0], keys[1])) == Reply::ok());
    eventually(PATIENCE, "it is checked", || counted(&weft, "txn_reapplied") + counted(&weft, "txn_torn") > 0);
    client.must_reply(&format!("MGET {} {}", keys[0], keys[1]), Reply::array(["0", "0"]));
}

#[test]
fn a_lost_part_that_only_read_is_no_loss() {
    let mut servers = Lagging::start(Mode::Cluster, Flavor::main());
    let keys = keys(&servers.shards, 2, "k");
    let weft = unreplicated_commit(&servers, [format!("GET {}", keys[0]), format!("INCR {}", keys[1])]);
    servers.primary().kill();
    servers.fail_over();
    eventually(PATIENCE, "it is checked", || counted(&weft, "txn_reapplied") + counted(&weft, "txn_torn") > 0);
    assert_eq!(counted(&weft, "txn_torn"), 0);
}

#[test]
fn a_flush_is_answered_when_the_replicas_have_it() {
    let shards = unreplicated();
    let (lag, replica) = replica(&shards, &[]);
    let weft = patient(Weft::setup(&shards)).start();
    let mut client = weft.client();
    transfer(&mut client, &keys(&shards, 2, "k"));
    lag.set(FOR_EVER);
    client.send("FLUSHALL");
    client.must_stay_silent(Duration::from_millis(300));
    lag.set(Duration::ZERO);
    assert_eq!(client.receive(), Reply::ok());
    replica.client().must_reply("KEYS k*", Reply::Array(Vec::new()));
}
