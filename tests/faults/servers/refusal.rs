//! Shards that refuse a step. weft repeats a decided transaction until it is applied, and gives up an undecided one with nothing applied.

use weft_txn::Script;

use super::*;
use crate::faults::wire::Wire;
use crate::support::{Fault, FaultProxy, PATIENCE, Server, Way, encode, eventually};

/// A way for the second shard to refuse: the code of its error, the modes in which it exists, and how it begins.
struct Refusal {
    code: &'static str,
    modes: &'static [Mode],
    /// Whether the shard still answers reads.
    reads: bool,
    begin: fn(&Shards) -> Relent,
}

/// Ends the refusal.
type Relent = Box<dyn FnOnce(&Shards)>;

static REFUSALS: &[Refusal] = &[
    Refusal {
        code: "READONLY",
        modes: &[Mode::Static],
        reads: true,
        begin: |shards| between(shards, "REPLICAOF 127.0.0.1 1", "REPLICAOF NO ONE"),
    },
    Refusal {
        code: "NOREPLICAS",
        modes: &Mode::ALL,
        reads: true,
        begin: |shards| between(shards, "CONFIG SET min-replicas-to-write 1", "CONFIG SET min-replicas-to-write 0"),
    },
    Refusal {
        code: "NOPERM",
        modes: &Mode::ALL,
        reads: true,
        begin: |shards| between(shards, "ACL SETUSER default -evalsha", "ACL SETUSER default +evalsha"),
    },
    Refusal { code: "MISCONF", modes: &Mode::ALL, reads: true, begin: cannot_save },
    Refusal { code: "BUSY", modes: &Mode::ALL, reads: false, begin: is_busy },
    Refusal { code: "CLUSTERDOWN", modes: &[Mode::Cluster], reads: false, begin: is_down },
];

/// Only prepare meets this refusal, and no later step.
static FULL: Refusal = Refusal {
    code: "OOM",
    modes: &Mode::ALL,
    reads: true,
    begin: |shards| between(shards, "CONFIG SET maxmemory 1", "CONFIG SET maxmemory 0"),
};

/// Every refusal that exists in `mode`.
fn refusals(mode: Mode) -> impl Iterator<Item = &'static Refusal> {
    REFUSALS.iter().filter(move |refusal| refusal.modes.contains(&mode))
}

/// A refusal that the command `begin` starts and `end` ends.
fn between(shards: &Shards, begin: &'static str, end: &'static str) -> Relent {
    second(shards).must_ok(begin);
    Box::new(move |shards| second(shards).must_ok(end))
}

/// Snapshots fail, because a folder has the name of their file.
fn cannot_save(shards: &Shards) -> Relent {
    let mut shard = second(shards);
    let reply = shard.call("CONFIG GET dir");
    let folder = reply.items().unwrap()[1].text().unwrap();
    std::fs::create_dir(std::path::Path::new(&folder).join("dump.rdb")).unwrap();
    shard.must_ok(&["CONFIG", "SET", "save", "3600 1"]);
    shard.call("BGSAVE");
    eventually(PATIENCE, "the snapshot has failed", || {
        shard.call("INFO persistence").text().unwrap().contains("rdb_last_bgsave_status:err")
    });
    Box::new(|shards| second(shards).must_ok("CONFIG SET stop-writes-on-bgsave-error no"))
}

/// An endless script runs until it is killed.
fn is_busy(shards: &Shards) -> Relent {
    let (mut endless, mut other) = (second(shards), second(shards));
    other.must_ok("CONFIG SET busy-reply-threshold 10");
    endless.send(&["EVAL", "while true do end", "0"]);
    eventually(PATIENCE, "the script is slow", || matches!(other.call("PING"), Reply::Error(text) if text.starts_with("BUSY")));
    Box::new(move |shards| {
        second(shards).must_ok("SCRIPT KILL");
        endless.receive();
    })
}

/// The cluster does not cover all slots.
fn is_down(shards: &Shards) -> Relent {
    let slot = shards.slots(1).end - 1;
    let mut shard = second(shards);
    shard.must_ok(&format!("CLUSTER DELSLOTS {slot}"));
    must_become(&mut shard, "cluster_state:fail");
    Box::new(move |shards| {
        let mut shard = second(shards);
        shard.must_ok(&format!("CLUSTER ADDSLOTS {slot}"));
        must_become(&mut shard, "cluster_state:ok");
    })
}

fn must_become(shard: &mut Client, state: &str) {
    eventually(PATIENCE, state, || shard.call("CLUSTER INFO").text().unwrap().contains(state));
}

fn second(shards: &Shards) -> Client {
    shards.servers()[1].client()
}

/// A transaction over two shards whose call of `script` is held before the second shard.
fn held_at(mode: Mode, script: Script, change: impl FnOnce(Setup) -> Setup) -> (Wire, Client) {
    let wire = Wire::with(mode, change);
    let mut client = wire.weft.client();
    wire.proxy.set(Way::Requests, script.sha1(), Fault::Hold);
    send_transaction(&mut client, increments(&wire.keys));
    wire.proxy.must_spring();
    (wire, client)
}

#[test]
fn a_commit_that_is_refused_is_sent_again_until_it_is_applied() {
    refused_at_commit(Mode::Static);
}

#[test]
fn a_commit_that_is_refused_in_a_cluster_is_sent_again_until_it_is_applied() {
    refused_at_commit(Mode::Cluster);
}

fn refused_at_commit(mode: Mode) {
    for Refusal { code, reads, begin, .. } in refusals(mode) {
        let (wire, mut client) = held_at(mode, Script::Commit, |setup| setup);
        let relent = begin(&wire.shards);
        wire.proxy.release();
        // The first shard has already committed. A reader of the second waits until that has committed too.
        client.must_stay_silent(Duration::from_millis(100));
        let mut reader = wire.weft.client();
        reader.must_bulk(&format!("GET {}", wire.keys[0]), "1");
        if *reads {
            reader.send(&format!("GET {}", wire.keys[1]));
            reader.must_stay_silent(Duration::from_millis(100));
        }
        relent(&wire.shards);
        assert_eq!(client.receive(), integers([1, 1]), "{code}");
        if *reads {
            assert_eq!(reader.receive(), Reply::from("1"), "{code}");
        }
        reader.must_int(&format!("INCR {}", wire.keys[1]), 2);
        must_have_no_locks(&wire.shards);
    }
}

#[test]
fn a_commit_that_is_refused_for_longer_than_the_clients_patience_is_pending_and_applied_once() {
    for Refusal { code, begin, .. } in refusals(Mode::Static) {
        let (wire, mut client) = held_at(Mode::Static, Script::Commit, |setup| setup.set("transactions.patience_ms", 300));
        let relent = begin(&wire.shards);
        wire.proxy.release();
        assert!(matches!(client.receive(), Reply::Error(text) if text.starts_with("TXNPENDING committed")), "{code}");
        relent(&wire.shards);
        client.must_int(&format!("INCR {}", wire.keys[1]), 2);
        client.must_int(&format!("INCR {}", wire.keys[0]), 2);
        must_have_no_locks(&wire.shards);
    }
}

#[test]
fn a_shard_that_loads_its_data_gets_the_commit_when_it_has() {
    let slow = ["--key-load-delay", "150", "--loading-process-events-interval-bytes", "1024"];
    let options = [&["--appendonly", "yes", "--appendfsync", "always"][..], &slow].concat();
    let mut wire = Wire::before(Shards::fixed_with(Flavor::main(), 2, &options), |setup| setup);
    let mut shard = second(&wire.shards);
    let filler: Vec<u8> = (0..5000).flat_map(|number| encode(&format!("SET filler:{number} x"))).collect();
    shard.send_raw(filler);
    (0..5000).for_each(|_| assert_eq!(shard.receive(), Reply::ok()));
    let mut client = wire.weft.client();
    wire.proxy.set(Way::Requests, Script::Commit.sha1(), Fault::Cut);
    wire.proxy.set(Way::Requests, Script::Commit.sha1(), Fault::Hold);
    send_transaction(&mut client, increments(&wire.keys));
    wire.proxy.must_spring();
    wire.shards.server(1).process().kill();
    wire.proxy.cut_all();
    wire.shards.server(1).restart();
    assert_eq!(client.receive(), integers([1, 1]));
    let stats = second(&wire.shards).call("INFO errorstats").text().unwrap();
    assert!(stats.contains("errorstat_LOADING"), "{stats}");
    assert_eq!(wire.on_shards(), ["1".into(), "1".into()]);
    must_have_no_locks(&wire.shards);
}

#[test]
fn a_prepare_that_is_refused_has_applied_nothing() {
    refused_at_prepare(Mode::Static);
}

#[test]
fn a_prepare_that_is_refused_in_a_cluster_has_applied_nothing() {
    refused_at_prepare(Mode::Cluster);
}

fn refused_at_prepare(mode: Mode) {
    for Refusal { code, begin, .. } in refusals(mode).chain([&FULL]) {
        let (wire, mut client) = held_at(mode, Script::Prepare, |setup| setup);
        let relent = begin(&wire.shards);
        wire.proxy.release();
        // A replica is no primary: the transaction waits for one, in vain.
        let code = if *code == "READONLY" { "UNAVAILABLE" } else { code };
        let aborted = format!("EXECABORT Transaction discarded because of: {code}");
        let reply = client.receive();
        assert!(matches!(&reply, Reply::Error(text) if text.starts_with(&aborted)), "{code}: {reply:?}");
        relent(&wire.shards);
        wire.keys.iter().for_each(|key| client.must_nil(&format!("GET {key}")));
        must_have_no_locks(&wire.shards);
    }
}

#[test]
fn no_lock_is_taken_at_a_shard_without_scripts() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        shards.servers()[1].client().must_ok("ACL SETUSER default -@scripting");
        let (weft, keys) = (Weft::start(&shards), keys(&shards, 2, "k"));
        let (mut client, mset) = (weft.client(), format!("MSET {} 1 {} 2", keys[0], keys[1]));
        assert!(client.must_err(&mset, "TXNREFUSED").contains("runs no scripts"));
        assert_eq!((shards.internal_keys(), shards.client_keys()), (vec![], vec![]));
        shards.servers()[1].client().must_ok("ACL SETUSER default +@all");
        eventually(PATIENCE, "weft has tried again", || client.call(&mset) == Reply::ok());
        client.must_bulk(&["GET", &keys[1]], "2");
    }
}

#[test]
fn no_lock_is_taken_at_a_shard_that_forbids_del() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        shards.servers()[1].client().must_ok("ACL SETUSER default -del");
        let weft = Weft::start(&shards);
        let keys = keys(&shards, 2, "k");
        let mut client = weft.client();
        client.must_ok(&["SET", &keys[0], "1"]);
        client.must_ok(&["SET", &keys[1], "2"]);

        let mset = format!("MSET {} 3 {} 4", keys[0], keys[1]);
        assert!(client.must_err(&mset, "TXNREFUSED").contains("does not let weft run DEL"));
        client.must_err(&["RENAME", &keys[0], &keys[1]], "TXNREFUSED");
        client.must_ok(&["WATCH", &keys[0], &keys[1]]);
        send_transaction(&mut client, increments(&keys));
        assert!(matches!(client.receive(), Reply::Error(text) if text.starts_with("TXNREFUSED")));
        assert_eq!(shards.internal_keys(), []);
        client.must_reply(&["MGET", &keys[0], &keys[1]], Reply::array(["1", "2"]));

        shards.servers()[1].client().must_ok("ACL SETUSER default +del");
        eventually(PATIENCE, "weft has tried again", || client.call(&mset) == Reply::ok());
        client.must_bulk(&["GET", &keys[1]], "4");
    }
}

#[test]
fn a_read_is_not_refused_for_an_eviction_policy() {
    for mode in Mode::ALL {
        let shards = Shards::start_with(mode, Flavor::main(), 2, &["--maxmemory-policy", "allkeys-lru"]);
        let (weft, keys) = (Weft::start(&shards), keys(&shards, 2, "k"));
        let mut client = weft.client();
        keys.iter().for_each(|key| client.must_ok(&["XGROUP", "CREATE", key, "g", "0", "MKSTREAM"]));
        // These read under locks at once, as an MGET does beside a writer.
        for is_watched in [false, true] {
            keys.iter().filter(|_| is_watched).for_each(|key| client.must_ok(&["WATCH", key]));
            send_transaction(&mut client, keys.iter().map(|key| format!("XPENDING {key} g - + 1")));
            assert_eq!(client.receive(), Reply::Array(vec![Reply::Array(vec![]); 2]));
        }
        assert!(client.must_err(&format!("RENAME {}", keys.join(" ")), "TXNREFUSED").contains("multi_key"));
    }
}

#[test]
fn shards_that_may_evict_records_get_no_transaction_with_others() {
    let shards = static_shards(2);
    let keys = keys(&shards, 2, "k");
    shards.servers()[1].client().must_ok("CONFIG SET maxmemory-policy allkeys-lru");
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    send_transaction(&mut client, increments(&keys));
    assert!(matches!(client.receive(), Reply::Error(text) if text.contains("allkeys-lru") && text.contains("allow_eviction")));
    // A transaction on a single shard leaves no record.
    send_transaction(&mut client, increments(&keys[1..]));
    assert_eq!(client.receive(), integers([1]));
    let daring = Weft::setup(&shards).set("transactions.allow_eviction", true).start();
    let mut client = daring.client();
    send_transaction(&mut client, increments(&keys));
    assert_eq!(client.receive(), integers([1, 2]));
}

#[test]
fn a_commit_runs_although_the_memory_is_full() {
    for mode in Mode::ALL {
        let (wire, mut client) = held_at(mode, Script::Commit, |setup| setup);
        second(&wire.shards).must_ok("CONFIG SET maxmemory 1");
        wire.proxy.release();
        assert_eq!(client.receive(), integers([1, 1]));
        must_have_no_locks(&wire.shards);
    }
}

#[test]
fn blocking_pops_commit_although_the_memory_has_filled_since_prepare() {
    const FILLING: &str = "RPUSH Kl a b c d e f; ZADD Kz 1 a 2.5 b 3 c";
    const POPS: &str = "BLPOP K0 Kl 1; BRPOP Kl 0; BZPOPMIN Kz 1; BZPOPMAX K0 Kz 0.5; BLMOVE Kl Km LEFT RIGHT 1; BRPOPLPUSH Kl Km 1; \
        BLMOVE Kl Km LEFT LEFT -1; BRPOPLPUSH Kz Km 1; BRPOPLPUSH K0 Km 1; BLMOVE K0 Km UP LEFT 1; XREAD BLOCK 01 STREAMS K0 0; \
        LRANGE Kl 0 -1; LRANGE Km 0 -1; ZRANGE Kz 0 -1";
    for (flavor, protocol) in [Flavor::Redis7, Flavor::Redis8, Flavor::Valkey].into_iter().flat_map(|flavor| [(flavor, 2), (flavor, 3)]) {
        let (shards, alone) = (Shards::fixed(flavor, 2), Server::start(flavor, &[]));
        let (keys, proxy) = (keys(&shards, 2, "k"), FaultProxy::start(shards.servers()[1].address()));
        let weft = Weft::setup(&shards).through(&proxy, &shards.servers()[1]).start();
        let named = |commands: &str| Vec::from_iter(commands.split(';').map(|one| one.trim().replace(" K", &format!(" {{{}}}", keys[1]))));
        let [mut client, mut control] = [weft.client(), alone.client()].map(|mut client| {
            client.call(&format!("HELLO {protocol}"));
            named(FILLING).iter().for_each(|command| drop(client.call(command)));
            client.must_ok("MULTI");
            named(POPS).iter().chain([&format!("INCR {}", keys[0])]).for_each(|command| client.must_queue(command));
            client
        });
        // The closing step of the native commit.
        proxy.set(Way::Requests, "\r\nSREM\r\n", Fault::Hold);
        client.send("EXEC");
        proxy.must_spring();
        second(&shards).must_ok("CONFIG SET maxmemory 1");
        proxy.release();
        // Redis 7.0 has other words for a BLOCK that a script calls.
        let codes = |reply: Reply| {
            let code = |item: &Reply| if let Reply::Error(text) = item { text.split(' ').next().unwrap().into() } else { item.clone() };
            Vec::from_iter(reply.items().unwrap_or_else(|| panic!("{reply:?}")).iter().map(code))
        };
        assert_eq!(codes(client.receive()), codes(control.call("EXEC")), "{flavor:?}, RESP{protocol}");
        must_have_no_locks(&shards);
    }
}

#[test]
fn a_blocking_pop_waits_for_memory_if_the_shard_forbids_its_stand_in() {
    let pops = [("BLPOP K 1", "blmpop"), ("BRPOPLPUSH K K 1", "rpoplpush"), ("BLMOVE K K LEFT LEFT 1", "bzmpop")];
    for (pop, stand_in) in pops {
        // Only Redis 7.0 needs the stand-in: when it is full, it refuses every command in MULTI, and its scripts may not call these pops.
        let shards = Shards::fixed(Flavor::Redis7, 2);
        let (keys, proxy) = (keys(&shards, 2, "k"), FaultProxy::start(shards.servers()[1].address()));
        second(&shards).must_ok(&format!("ACL SETUSER default -{stand_in}"));
        let weft = Weft::setup(&shards).through(&proxy, &shards.servers()[1]).start();
        let (mut client, pop) = (weft.client(), pop.replace(" K", &format!(" {}", keys[1])));
        let send = |client: &mut Client, other: &str| {
            client.must_ok("MULTI");
            client.must_queue(&pop);
            client.must_queue(other);
            client.send("EXEC");
        };
        client.must_int(&format!("RPUSH {} a a a", keys[1]), 3);
        // The closing step of the native commit.
        proxy.set(Way::Requests, "\r\nSREM\r\n", Fault::Hold);
        send(&mut client, &format!("INCR {}", keys[0]));
        proxy.must_spring();
        second(&shards).must_ok("CONFIG SET maxmemory 1");
        let scripts = shards.servers()[1].calls("evalsha");
        proxy.release();
        eventually(PATIENCE, "the commit was tried by a script", || shards.servers()[1].calls("evalsha") > scripts);
        second(&shards).must_ok("CONFIG SET maxmemory 0");
        let popped = if stand_in == "blmpop" { Reply::array([keys[1].as_str(), "a"]) } else { "a".into() };
        assert_eq!(client.receive(), Reply::array([popped, Reply::Integer(1)]), "{pop}");

        second(&shards).must_ok("CONFIG SET maxmemory 1");
        send(&mut client, &format!("DEL {}", keys[1]));
        assert!(matches!(client.receive(), Reply::Error(text) if text.contains("OOM ")), "{pop}");
        client.must_int(&format!("EXISTS {}", keys[1]), 1);
    }
}

#[test]
fn a_decided_transaction_whose_shard_stays_away_is_pending_and_applied_when_it_is_back() {
    let shards = static_shards(2);
    let keys = keys(&shards, 2, "k");
    let proxy = FaultProxy::start(shards.servers()[1].address());
    let weft = Weft::setup(&shards).through(&proxy, &shards.servers()[1]).set("transactions.patience_ms", 400).start();
    let mut client = weft.client();
    proxy.set(Way::Requests, Script::Commit.sha1(), Fault::Hold);
    send_transaction(&mut client, increments(&keys));
    assert!(matches!(client.receive(), Reply::Error(text) if text.starts_with("TXNPENDING committed")));
    proxy.release();
    client.must_bulk(&format!("GET {}", keys[1]), "1");
    client.must_bulk(&format!("GET {}", keys[0]), "1");
    must_have_no_locks(&shards);
}

#[test]
fn an_undecided_transaction_whose_shard_stays_away_is_unknown_and_settled_when_it_is_back() {
    let shards = static_shards(2);
    let keys = keys(&shards, 2, "k");
    let proxy = FaultProxy::start(shards.servers()[1].address());
    let weft = Weft::setup(&shards).through(&proxy, &shards.servers()[1]).set("transactions.patience_ms", 400).start();
    let mut client = weft.client();
    proxy.set(Way::Requests, Script::Prepare.sha1(), Fault::Hold);
    send_transaction(&mut client, increments(&keys));
    assert!(matches!(client.receive(), Reply::Error(text) if text.starts_with("TXNUNKNOWN")));
    proxy.release();
    // If all shards have prepared in the end, it is committed; otherwise it is aborted.
    let values: Vec<Reply> = keys.iter().map(|key| client.call(&format!("GET {key}"))).collect();
    assert!(values == [Reply::Nil, Reply::Nil] || values == ["1".into(), "1".into()], "{values:?}");
    must_have_no_locks(&shards);
}

#[test]
fn a_slot_that_moves_key_by_key_holds_a_commit_back_until_it_has_moved() {
    let shards = Shards::start(Mode::Cluster, Flavor::main(), 3);
    let keys = keys(&shards, 2, "k");
    // The transaction is prepared and abandoned; no proxy has committed it yet.
    let mut doomed = short_lease(&shards).env("WEFT_FAILPOINT", "before-commit").start();
    send_transaction(&mut doomed.client(), increments(&keys));
    doomed.process().must_exit();

    let moving = crate::support::Move::begin(&shards, &keys[1], 1, 2);

    let survivor = short_lease(&shards).start();
    let mut reader = survivor.client();
    // The decided transaction does not block readers on a shard that can apply it.
    reader.must_bulk(&format!("GET {}", keys[0]), "1");
    reader.send(&format!("GET {}", keys[1]));
    reader.must_stay_silent(LEASE + Duration::from_millis(300));

    // The slot moves with its records and locks.
    moving.move_keys();
    moving.finish();
    assert_eq!(reader.receive(), Reply::from("1"));
    reader.must_bulk(&format!("GET {}", keys[1]), "1");
    eventually(PATIENCE, "no lock is left", || shards.internal_keys().iter().all(|(_, name)| kind(name) == 't'));
}

#[test]
fn a_denial_that_arrives_after_a_lock_elsewhere_is_no_lost_watch() {
    let wire = crate::faults::wire::Wire::start(Mode::Static);
    let (mut client, mut direct) = (wire.weft.client(), wire.shards.servers()[0].client());
    wire.shards.servers()[1].client().must_ok("ACL SETUSER default -incr");
    direct.must_ok(&["SET", &format!("__weft:x:{}", wire.keys[0]), "1-1-1-1 9999999999999"]);
    direct.must_int("SADD __weft:g 1-1-1-1", 1);
    client.must_ok(&["WATCH", &wire.keys[1]]);
    wire.proxy.set(Way::Replies, "NOPERM", Fault::Hold);
    send_transaction(&mut client, increments(&wire.keys));
    let mut observer = wire.weft.client();
    eventually(PATIENCE, "the lock has aborted the attempt", || {
        observer.call("INFO weft").text().unwrap().contains("txn_two_phase_aborted:1")
    });
    wire.proxy.must_spring();
    wire.proxy.release();
    let reply = client.receive();
    assert!(matches!(&reply, Reply::Error(text) if text.starts_with("EXECABORT") && text.contains("NOPERM")), "{reply:?}");
}
