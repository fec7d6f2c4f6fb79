//! What is torn is counted once and listed with all its keys. Where the records are gone, weft names the span of time.

use std::time::UNIX_EPOCH;

use super::semi_sync::{counted, torn_keys};
use super::*;
use crate::support::{Administered, FaultProxy, Lagging, Operator, PATIENCE, Server, eventually, eventually_some};

const FOR_EVER: Duration = Duration::from_secs(600);

fn unprotected(servers: &Lagging) -> Setup {
    servers.setup().set("transactions.wait_replicas", 0).set("transactions.lease_ms", LEASE.as_millis())
}

/// Commits a transaction that cannot be applied again.
fn pay(weft: &Weft, keys: &[String]) {
    let mut client = weft.client();
    send_transaction(&mut client, keys.iter().map(|key| format!("HSET {key} paid 1")));
    assert_eq!(client.receive(), integers(vec![1; keys.len()]));
}

fn await_forgetting(shards: &Shards, shard: usize) {
    eventually(PATIENCE, "the records are deleted", || {
        shards.servers()[shard].client().call("KEYS __weft:*t:*") == Reply::Array(Vec::new())
    });
}

fn lose_primary(servers: &mut Lagging) {
    servers.primary().kill();
    servers.fail_over();
}

#[track_caller]
fn must_be_listed_once(weft: &Weft, keys: &[String]) {
    let has_all = |listed: &Vec<String>| listed.len() == keys.len() && keys.iter().all(|key| listed.contains(key));
    eventually(2 * PATIENCE, "it is listed with all keys", || matches!(&torn_keys(weft)[..], [listed] if has_all(listed)));
    assert_eq!((counted(weft, "txn_torn"), spans(weft)), (1, None));
}

/// The ends of the spans that weft cannot vouch for.
fn spans(weft: &Weft) -> Option<Vec<[i64; 2]>> {
    let ends = |span: &Reply| match span.items().unwrap() {
        [_, _, _, Reply::Integer(from), _, Reply::Integer(until)] => [*from, *until],
        other => panic!("{other:?}"),
    };
    Some(weft.client().call("WEFT TXN LIST TORN").items()?.get(5)?.items()?.iter().map(ends).collect())
}

fn now_ms() -> i64 {
    UNIX_EPOCH.elapsed().unwrap().as_millis() as i64
}

#[test]
fn a_new_primary_that_refuses_writes_gets_the_note_later() {
    let mut servers = Lagging::start(Mode::Cluster, Flavor::main());
    let (mut weft, keys) = (unprotected(&servers).start(), keys(&servers.shards, 2, "k"));
    servers.replica.client().must_ok("CONFIG SET min-replicas-to-write 1");
    servers.lag.set(FOR_EVER);
    pay(&weft, &keys);
    lose_primary(&mut servers);
    eventually(PATIENCE, "the loss is logged", || weft.process().log().contains("for good"));
    eventually(PATIENCE, "the note is refused", || servers.replica.client().call("INFO errorstats").text().unwrap().contains("NOREPLICAS"));
    servers.replica.client().must_ok("CONFIG SET min-replicas-to-write 0");
    must_be_listed_once(&weft, &keys);
    weft.client().must_ok(&format!("ACL SETUSER default resetkeys ~{}", keys[1]));
    assert_eq!(torn_keys(&weft), [&keys[1..]]);
}

#[test]
fn a_resolver_names_the_keys_for_a_dead_coordinator() {
    let mut servers = Lagging::start(Mode::Cluster, Flavor::main());
    let (weft, keys) = (unprotected(&servers).start(), keys(&servers.shards, 2, "k"));
    let mut doomed = unprotected(&servers).env("WEFT_FAILPOINT", "before-commit").start();
    servers.lag.set(FOR_EVER);
    // Scripts commit natively, so their records have no replies.
    send_transaction(&mut doomed.client(), keys.iter().map(|key| format!("EVAL redis.call('SET',KEYS[1],1) 1 {key}")));
    doomed.process().must_exit();
    keys.iter().for_each(|key| weft.client().must_bulk(&format!("GET {key}"), "1"));
    lose_primary(&mut servers);
    must_be_listed_once(&weft, &keys);
}

#[test]
fn records_stay_for_a_replica_that_is_away() {
    let mut servers = Lagging::start(Mode::Cluster, Flavor::main());
    let (weft, keys) = (unprotected(&servers).start(), keys(&servers.shards, 2, "k"));
    let mut primary = servers.shards.servers()[0].client();
    primary.must_ok("ACL SETUSER default -psync -sync");
    primary.must_int("CLIENT KILL TYPE replica", 1);
    // By the first transaction, weft learns that the replica is away.
    let mut client = weft.client();
    send_transaction(&mut client, [format!("GET {}", keys[0]), format!("INCR {}", servers.shards.key_on(1, "first"))]);
    client.receive();
    pay(&weft, &keys);
    pay(&weft, &[1, 2].map(|shard| servers.shards.key_on(shard, "later")));
    await_forgetting(&servers.shards, 2);
    lose_primary(&mut servers);
    must_be_listed_once(&weft, &keys);
}

#[test]
fn further_losses_of_parts_and_notes_count_no_more() {
    let mut shards = static_shards(3);
    let (weft, keys) = (Weft::start(&shards), keys(&shards, 3, "k"));
    pay(&weft, &keys);
    for shard in [1, 0, 1] {
        shards.server(shard).process().kill();
        shards.server(shard).restart();
        shards.declare_lost(shard);
        must_be_listed_once(&weft, &keys);
    }
}

/// Of two forgotten transactions, the replica lacks the second. After `fail_over`, the listed span must cover only that one.
#[track_caller]
fn must_list_what_the_replica_lacks(fail_over: impl FnOnce(&mut Lagging)) {
    let mut servers = Lagging::start(Mode::Cluster, Flavor::main());
    let weft = unprotected(&servers).set("workers", 1).set("sweep.interval_ms", 200).set("sweep.committed_age_ms", 6_000).start();
    pay(&weft, &keys(&servers.shards, 2, "safe"));
    await_forgetting(&servers.shards, 1);
    servers.lag.set(FOR_EVER);
    let before = now_ms();
    pay(&weft, &keys(&servers.shards, 2, "lost"));
    let during = before..=now_ms();
    await_forgetting(&servers.shards, 1);
    fail_over(&mut servers);
    let spans = eventually_some(PATIENCE, "the span is listed", || spans(&weft));
    assert!(matches!(spans[..], [ends] if ends.iter().all(|end| during.contains(end))), "{spans:?}, {during:?}");
}

#[test]
fn a_span_begins_where_the_promoted_replica_ends() {
    must_list_what_the_replica_lacks(lose_primary);
}

#[test]
fn a_span_is_listed_once_while_two_nodes_have_its_note() {
    let mut shards = Shards::cluster(Flavor::main(), 2);
    let weft = Weft::setup(&shards).set("workers", 1).start();
    pay(&weft, &keys(&shards, 2, "k"));
    for shard in 0..2 {
        await_forgetting(&shards, shard);
    }
    shards.server(0).restart();
    let listed = eventually_some(PATIENCE, "the span is listed", || spans(&weft));

    let [mut owner, mut other] = [0, 1].map(|shard| shards.servers()[shard].client());
    let note = owner.call("KEYS __weft:*t:*").items().unwrap()[0].text().unwrap();
    let Reply::Integer(slot) = owner.call(&format!("CLUSTER KEYSLOT {note}")) else { panic!("{note} has no slot") };
    let id = owner.call("CLUSTER MYID").text().unwrap();
    other.must_ok(&format!("CLUSTER SETSLOT {slot} IMPORTING {id}"));
    owner.must_ok(&format!("MIGRATE 127.0.0.1 {} {note} 0 10000 COPY", shards.servers()[1].address().port()));
    assert_eq!(spans(&weft), Some(listed));
}

/// Restarts `node` as a primary that reports the cluster as down. That usually lasts two seconds. Here it lasts until the node is
/// replaced, because it knows no owner of one of its slots.
fn restart_while_down(node: &mut Server, options: &[&str]) {
    node.client().must_ok("CLUSTER DELSLOTS 1");
    node.client().must_ok("CLUSTER SAVECONFIG");
    node.restart_with(&[&["--slowlog-log-slower-than", "0", "--slowlog-max-len", "100000"], options].concat());
}

/// Returns when the slow log of `node` shows that weft has asked for the origin of its data.
fn await_question(node: &Server) {
    let question = Reply::array(["INFO", "server", "persistence", "replication"]);
    let is_question = |entry: &Reply| entry.items().is_some_and(|fields| fields.contains(&question));
    eventually(PATIENCE, "weft asks the restarted node", || node.client().call("SLOWLOG GET -1").items().unwrap().iter().any(is_question));
}

/// weft meets the restarted primary before it learns that the replica, which has not heard of the restart, is promoted.
fn restart_and_replace(servers: &mut Lagging, has_file: &str) {
    let port = servers.lag.address().port().to_string();
    restart_while_down(servers.shards.server(0), &["--cluster-announce-port", &port, "--appendonly", has_file]);
    await_question(&servers.shards.servers()[0]);
    servers.replica.client().must_ok("CLUSTER FAILOVER TAKEOVER");
}

#[test]
fn a_replaced_node_that_restarts_empty_does_not_widen_the_span() {
    must_list_what_the_replica_lacks(|servers| restart_and_replace(servers, "no"));
}

#[test]
fn a_replaced_node_that_restarts_with_a_file_does_not_widen_the_span() {
    must_list_what_the_replica_lacks(|servers| restart_and_replace(servers, "yes"));
}

#[test]
fn a_failover_that_follows_a_restart_while_the_cluster_is_down_leaves_no_span() {
    let mut shards = Shards::start_with(Mode::Cluster, Flavor::main(), 3, &["--appendonly", "yes", "--repl-diskless-sync-delay", "0"]);
    let replica = shards.replica_of(0, Flavor::main());
    let mut weft = Weft::setup(&shards).seeded_by_all(&shards).set("workers", 1).start();
    pay(&weft, &keys(&shards, 2, "k"));
    for shard in 0..2 {
        await_forgetting(&shards, shard);
    }

    restart_while_down(shards.server(0), &[]);
    let restarted = &shards.servers()[0];
    eventually(PATIENCE, "the replica has the new history", || {
        replication(&replica, "master_replid") == replication(restarted, "master_replid")
    });
    restarted.client().must_ok("SLOWLOG RESET");
    await_question(restarted);
    replica.client().must_ok("CLUSTER FAILOVER TAKEOVER");
    let set = format!("SET {} 1", shards.key_on(0, "later"));
    eventually(PATIENCE, "the replica serves", || weft.client().call(&set) == Reply::ok());

    // The span of a real loss shows that weft has judged all that came before.
    let emptied = shards.servers()[1].client().call("CLUSTER MYID").text().unwrap();
    shards.server(1).restart_with(&["--appendonly", "no"]);
    let is_reported = |line: &str| line.contains("cannot vouch") && line.contains(&emptied);
    eventually(PATIENCE, "the second shard's span is logged", || weft.process().log().lines().any(is_reported));
    assert_eq!(counted(&weft, "txn_unvouched_spans"), 1);
}

#[test]
fn the_file_of_a_promoted_replica_proves_nothing() {
    for mode in Mode::ALL {
        let mut servers = Lagging::start(mode, Flavor::main());
        if mode == Mode::Cluster {
            let knows = |node: &Server| node.client().call("CLUSTER NODES").text().unwrap().contains("slave");
            eventually(PATIENCE, "all nodes know the replica", || servers.shards.servers().iter().all(knows));
        }
        let mut weft = unprotected(&servers).set("sweep.interval_ms", 200).set("sweep.committed_age_ms", 6_000).start();
        servers.lag.set(FOR_EVER);
        pay(&weft, &keys(&servers.shards, 2, "lost"));
        await_forgetting(&servers.shards, 1);

        // weft meets the new primary only after a restart, when it no longer names the history that it has continued.
        weft.process().pause();
        lose_primary(&mut servers);
        let role: &[&str] = if mode == Mode::Static { &["--replicaof", "no", "one"] } else { &[] };
        servers.replica.restart_with(&[&["--appendonly", "yes"], role].concat());
        weft.process().resume();
        if mode == Mode::Static {
            eventually(PATIENCE, "weft has met the empty server", || weft.process().log().contains("declare-lost s0"));
            Operator::begin_in(weft.folder(), "declare-lost s0 --apply --config proxy.yaml").must_succeed(PATIENCE);
        }
        eventually(PATIENCE, "the span is listed", || spans(&weft).is_some());
    }
}

#[test]
fn a_file_that_is_turned_on_while_the_cluster_is_down_proves_nothing() {
    let mut shards = Shards::cluster(Flavor::main(), 2);
    let weft = Weft::setup(&shards).set("workers", 1).start();
    pay(&weft, &keys(&shards, 2, "k"));
    for shard in 0..2 {
        await_forgetting(&shards, shard);
    }
    restart_while_down(shards.server(0), &[]);
    await_question(&shards.servers()[0]);
    let mut restarted = shards.servers()[0].client();
    restarted.must_ok("CONFIG SET appendonly yes");
    restarted.must_ok("CLUSTER ADDSLOTS 1");
    eventually(PATIENCE, "the span is listed", || spans(&weft).is_some());
}

#[test]
fn a_span_is_listed_again_after_its_note_is_lost() {
    let mut shards = Shards::start(Mode::Static, Flavor::main(), 2);
    let weft = Weft::setup(&shards).set("workers", 1).start();
    pay(&weft, &keys(&shards, 2, "k"));
    for shard in 0..2 {
        await_forgetting(&shards, shard);
    }
    shards.server(0).restart();
    shards.declare_lost(0);
    let listed = eventually_some(PATIENCE, "the span is listed", || spans(&weft));
    shards.server(0).restart();
    shards.declare_lost(0);
    assert_eq!(eventually_some(PATIENCE, "the span is listed again", || spans(&weft)), listed);
}

#[test]
fn a_restart_and_a_failover_that_lose_nothing_leave_no_span() {
    let mut shards = Shards::fixed_with(Flavor::main(), 2, &["--appendonly", "yes", "--repl-diskless-sync-delay", "0"]);
    let address = FaultProxy::start(shards.servers()[0].address());
    let mut weft = Weft::setup(&shards).through(&address, &shards.servers()[0]).set("workers", 1).start();
    pay(&weft, &keys(&shards, 2, "k"));
    for shard in 0..2 {
        await_forgetting(&shards, shard);
    }

    // The server gets one replication ID by its restart, and another one for its first replica.
    shards.server(0).process().kill();
    shards.server(0).restart();
    let port = shards.servers()[0].address().port().to_string();
    let replica = Server::start(Flavor::main(), &["--replicaof", "127.0.0.1", &port]);
    let mut client = weft.client();
    let mset = format!("MSET {} 1", keys(&shards, 2, "later").join(" 1 "));
    eventually(PATIENCE, "weft waits for the replica", || client.call(&mset) == Reply::ok() && shards.servers()[0].calls("wait") > 0);
    client.must_ok(&mset);
    let mut primary = shards.servers()[0].client();
    primary.must_ok("SET last 1");
    primary.must_int("WAIT 1 20000", 1);

    shards.server(0).process().kill();
    replica.client().must_ok("REPLICAOF NO ONE");
    address.lead_to(replica.address());
    eventually(PATIENCE, "the replica serves", || client.call(&mset) == Reply::ok());

    // The span of a real loss shows that weft has judged all that came before.
    shards.server(1).process().kill();
    shards.server(1).restart_with(&["--appendonly", "no"]);
    Operator::with(&format!("topology: {}", shards.topology().replace(&port, &replica.address().port().to_string())))
        .must_run("declare-lost s1 --apply");
    let mut reported = Vec::new();
    eventually(PATIENCE, "the second shard's span is logged", || {
        client.call("DBSIZE");
        reported = weft.process().log().lines().filter(|line| line.contains("cannot vouch")).map(str::to_owned).collect();
        reported.iter().any(|line| line.contains("s1"))
    });
    assert_eq!(reported.len(), 1, "{reported:?}");
}

fn replication(server: &Server, field: &str) -> String {
    let info = server.client().call("INFO replication").text().unwrap();
    info.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':')).unwrap_or_default().to_owned()
}

/// Makes the node `new` the primary in place of `old`, without a loss.
fn hand_over(old: &Server, new: &Server) {
    eventually(PATIENCE, "the replica follows", || replication(new, "master_link_status") == "up");
    new.begin_failover();
    eventually(PATIENCE, "the former primary follows", || replication(old, "master_link_status") == "up");
}

#[test]
fn a_promoted_node_is_asked_for_its_replication_id_at_once() {
    let shards = Shards::cluster(Flavor::main(), 3);
    let replica = shards.replica_of(1, Flavor::main());
    let admin = Administered::with(Weft::setup(&shards).believing_its_map());
    hand_over(&shards.servers()[1], &replica);
    let promoted = format!(":{}@", replica.address().port());
    let is_promoted = |line: &str| line.contains(&promoted) && line.contains("master");
    let knows = |node: &Server| node.client().call("CLUSTER NODES").text().unwrap().lines().any(is_promoted);
    eventually(PATIENCE, "all nodes know the new primary", || shards.servers().iter().all(knows));
    // This makes weft ask for the map once, as its interval does. A redirected command would ask several times.
    admin.weft.client().must_ok("CONFIG SET maxmemory-samples 5");
    let replid = replication(&replica, "master_replid");
    eventually(PATIENCE, "weft knows the new history", || admin.answer("GET /metrics").1.contains(&replid));
}

#[test]
fn a_weft_that_has_missed_a_primary_does_not_vouch_for_its_successor() {
    let shards = Shards::cluster(Flavor::main(), 3);
    let (first, second) = (&shards.servers()[1], shards.replica_of(1, Flavor::main()));
    let mut weft = short_lease(&shards).start();
    let keys = keys(&shards, 2, "k");
    pay(&weft, &keys);
    for shard in 0..2 {
        await_forgetting(&shards, shard);
    }
    weft.process().pause();
    hand_over(first, &second);
    second.client().must_int("WAIT 1 20000", 1);
    first.client().must_ok("CLUSTER FAILOVER TAKEOVER");
    eventually(PATIENCE, "the second primary follows", || replication(&second, "master_link_status") == "up");
    weft.process().resume();
    eventually(PATIENCE, "the span is listed", || spans(&weft).is_some());
    assert_eq!(counted(&weft, "txn_torn"), 0);
    weft.client().must_bulk(&["HGET", &keys[1], "paid"], "1");
}

/// Of two shards that restart, one has no file. Returns them when the note of its span is there.
fn restart_after_forgetting() -> Shards {
    let mut shards = Shards::fixed_with(Flavor::main(), 2, &["--appendonly", "yes"]);
    let mut weft = short_lease(&shards).start();
    pay(&weft, &keys(&shards, 2, "k"));
    (0..2).for_each(|shard| await_forgetting(&shards, shard));
    for (shard, has_file) in ["yes", "no"].into_iter().enumerate() {
        shards.server(shard).process().kill();
        shards.server(shard).restart_with(&["--appendonly", has_file]);
        if has_file == "no" {
            shards.declare_lost(shard);
        }
        eventually(PATIENCE, "the shard serves", || matches!(weft.client().call("DBSIZE"), Reply::Integer(_)));
    }
    eventually(PATIENCE, "the span is listed", || spans(&weft).is_some());
    assert_eq!([counted(&weft, "txn_unvouched_spans"), counted(&weft, "txn_torn")], [1, 0]);
    assert!(weft.process().log().lines().any(|line| line.contains("cannot vouch") && line.contains("s1")));
    shards
}

#[test]
fn every_weft_lists_the_span_of_a_shard_that_has_restarted_empty() {
    let shards = restart_after_forgetting();
    let weft = Weft::start(&shards);
    assert_eq!((spans(&weft).unwrap().len(), torn_keys(&weft).len()), (1, 0));
    weft.client().must_int("DBSIZE", 1);
    weft.client().must_ok("FLUSHALL");
    assert_eq!(spans(&weft), None);
}

fn is_list_complete(weft: &Weft) -> bool {
    weft.client().call("WEFT TXN LIST TORN").items().unwrap()[1] == Reply::Integer(1)
}

/// A cluster in which a node has lost a forgotten transaction, its coordinator, and another weft. Neither has a reason to ask that node.
fn lose_unnoticed() -> (Shards, [Weft; 2]) {
    let mut shards = Shards::cluster(Flavor::main(), 2);
    let wefts = [(); 2].map(|()| short_lease(&shards).believing_its_map().start());
    pay(&wefts[0], &keys(&shards, 2, "k"));
    for shard in 0..2 {
        await_forgetting(&shards, shard);
    }
    assert!(wefts.iter().all(is_list_complete));
    shards.server(1).restart();
    eventually(PATIENCE, "the cluster is up again", || shards.agree());
    (shards, wefts)
}

#[test]
fn the_list_is_complete_only_when_a_loss_has_had_time_to_be_noted() {
    let (_shards, [coordinator, other]) = lose_unnoticed();
    assert!(!is_list_complete(&other));
    assert!(!is_list_complete(&coordinator));
    eventually(3 * PATIENCE, "the list is complete again", || is_list_complete(&other));
    assert_eq!(spans(&other).map(|spans| spans.len()), Some(1));
}

#[test]
fn a_weft_that_stops_reports_a_loss_that_it_has_not_noticed_yet() {
    let (_shards, [mut coordinator, other]) = lose_unnoticed();
    assert_eq!(coordinator.terminate().code(), Some(0));
    assert_eq!(spans(&other).map(|spans| spans.len()), Some(1));
}
