//! An unhealthy shard holds up no request that needs none of its keys.

use super::{increments, integers, keys, must_have_no_locks, send_transaction, static_shards};
use crate::support::{Administered, Client, Fault, FaultProxy, Flavor, Mode, PATIENCE, Reply, Setup, Shards, Way, Weft, eventually};

const BOTH: &str = "redis.call('INCR', KEYS[1]) return redis.call('INCR', KEYS[2])";

/// No time-out of this weft ends before the client's, so a request that waits for the unhealthy shard fails its test.
fn patient(shards: &Shards) -> Setup {
    let limits = ["upstream.reply_timeout_ms", "transactions.patience_ms", "transactions.lock_wait_timeout_ms"];
    limits.into_iter().fold(Weft::setup(shards).set("workers", 1), |setup, limit| setup.set(limit, 60_000))
}

/// Three shards. A cluster does not give a frozen node up.
fn three(mode: Mode) -> Shards {
    let shards = Shards::start(mode, Flavor::main(), 3);
    shards.servers().iter().for_each(|server| server.client().must_ok("CONFIG SET cluster-node-timeout 120000"));
    shards
}

#[track_caller]
fn must_find(admin: &Administered, state: &str, count: usize) {
    eventually(PATIENCE, state, || admin.answer("GET /metrics").1.matches(&format!(",state=\"{state}\"}} 1")).count() == count);
}

/// Freezes shard `at`, and waits until weft has noticed.
fn silence(shards: &mut Shards, at: usize, admin: &Administered) {
    shards.server(at).process().pause();
    admin.weft.client().send(&format!("GET {}", shards.key_on(at, "unanswered")));
    must_find(admin, "silent", 1);
}

#[test]
fn what_waits_for_a_silent_shard_holds_nothing_and_succeeds_when_that_is_back() {
    for mode in Mode::ALL {
        let mut shards = three(mode);
        let (admin, keys) = (Administered::with(patient(&shards)), keys(&shards, 3, "k"));
        let ([mut exec, mut script, mut watcher, mut other], watched) = ([(); 4].map(|()| admin.weft.client()), shards.key_on(1, "w"));
        watcher.must_ok(&format!("WATCH {watched}"));
        silence(&mut shards, 2, &admin);
        assert!(admin.answer("GET /readyz").1.contains(&format!("{} is silent", shards.servers()[2].address())));
        script.send(&["EVAL", BOTH, "2", &keys[1], &keys[2]]);
        [&mut exec, &mut watcher].into_iter().for_each(|client| send_transaction(client, increments(&keys[1..])));
        for count in 1..=5 {
            send_transaction(&mut other, increments(&keys[..2]));
            assert_eq!(other.receive(), integers([count, count]));
            other.must_bulk(&format!("GET {}", keys[1]), &count.to_string());
        }
        shards.server(2).process().resume();
        assert!(matches!([exec.receive(), watcher.receive(), script.receive()], [Reply::Array(_), Reply::Array(_), Reply::Integer(_)]));
        other.must_reply(&format!("MGET {}", keys.join(" ")), Reply::array(["5", "8", "3"]));
        must_find(&admin, "healthy", 3);
    }
}

#[test]
fn a_producer_does_not_wait_for_a_consumer_that_needs_a_silent_shard() {
    let mut shards = static_shards(2);
    let proxy = FaultProxy::start(shards.servers()[0].address());
    let admin = Administered::with(patient(&shards).through(&proxy, &shards.servers()[0]));
    let [lists, streams] = ["l", "s"].map(|name| keys(&shards, 2, name));
    let [mut producer, mut popper, mut consumer] = [(); 3].map(|()| admin.weft.client());
    streams.iter().for_each(|stream| producer.must_ok(&format!("XGROUP CREATE {stream} g $ MKSTREAM")));
    // The pop is under way when the shard falls silent, so it cannot be given up.
    proxy.set(Way::Requests, "\r\nLPOP\r\n", Fault::Hold);
    popper.send(&format!("BLPOP {} 0", lists.join(" ")));
    proxy.must_spring();
    silence(&mut shards, 0, &admin);
    consumer.send(&format!("XREADGROUP GROUP g c COUNT 1 BLOCK 0 STREAMS {} > >", streams.join(" ")));
    // A write would wait for a second, so these outlast the patience.
    let mut ids = 1..=30;
    eventually(PATIENCE, "all is written", || {
        let Some(id) = ids.next() else { return true };
        producer.must_int(&format!("RPUSH {} {id}", lists[1]), id);
        producer.must_bulk(&format!("XADD {} {id} f v", streams[1]), &format!("{id}-0"));
        false
    });
    assert_eq!(consumer.receive().items().unwrap()[0].items().unwrap()[0], streams[1].as_str().into());
    shards.server(0).process().resume();
    proxy.disarm();
    proxy.release();
    assert_eq!(popper.receive(), Reply::array([lists[1].as_str(), "1"]));
}

#[test]
fn a_flush_takes_no_flush_lock_beside_a_silent_shard_and_a_transaction_is_refused_in_the_end() {
    let mut shards = static_shards(3);
    let (admin, keys) =
        (Administered::with(Weft::setup(&shards).set("workers", 1).set("transactions.patience_ms", 500)), keys(&shards, 3, "k"));
    let [mut flusher, mut client] = [(); 2].map(|()| admin.weft.client());
    silence(&mut shards, 2, &admin);
    flusher.send("FLUSHALL");
    let error = client.must_err(&format!("MSET {} 1 {} 1", keys[1], keys[2]), "UNAVAILABLE");
    assert!(error.ends_with("nothing was applied (failing: s2)"), "{error}");
    shards.servers()[..2].iter().for_each(|server| server.client().must_reply("KEYS __weft:[xt]:*", Reply::Array(Vec::new())));
    shards.server(2).process().resume();
    assert_eq!(flusher.receive(), Reply::ok());
}

#[test]
fn a_transaction_waits_out_a_pause_of_writes_that_is_longer_than_a_reply_may_take() {
    let shards = static_shards(2);
    let setup = Weft::setup(&shards).set("workers", 1).set("upstream.reply_timeout_ms", 3000).set("transactions.patience_ms", 60_000);
    let (admin, keys, mut direct) = (Administered::with(setup), keys(&shards, 2, "k"), shards.servers()[1].client());
    let [mut writer, mut client] = [(); 2].map(|()| admin.weft.client());
    direct.must_ok("CLIENT PAUSE 60000 WRITE");
    writer.send(&format!("INCR {}", shards.key_on(1, "held")));
    must_find(&admin, "unable", 1);
    send_transaction(&mut client, increments(&keys));
    assert!(matches!(writer.receive(), Reply::Error(error) if error.starts_with("UNKNOWN")));
    client.must_stay_silent(std::time::Duration::from_millis(300));
    must_have_no_locks(&shards);
    direct.must_ok("CLIENT UNPAUSE");
    assert_eq!(client.receive(), integers([1, 1]));
}

#[test]
fn a_shard_in_doubt_is_prepared_first() {
    let mut shards = static_shards(2);
    let (admin, keys) = (Administered::with(patient(&shards)), keys(&shards, 2, "k"));
    let ([mut client, mut other], mut direct) = ([(); 2].map(|()| admin.weft.client()), shards.servers()[1].client());
    direct.must_ok("CONFIG SET min-replicas-to-write 1");
    eventually(PATIENCE, "a refused transaction has not reached the healthy shard", || {
        let before = (shards.servers()[0].calls("sadd"), admin.metric("weft_doubted_first_total"));
        send_transaction(&mut client, increments(&keys));
        assert!(matches!(client.receive(), Reply::Error(error) if error.contains("NOREPLICAS")));
        other.must_nil(&format!("GET {}", keys[0]));
        (shards.servers()[0].calls("sadd"), admin.metric("weft_doubted_first_total") - 1.0) == before
    });
    must_find(&admin, "unable", 1);
    direct.must_ok("CONFIG SET min-replicas-to-write 0");
    send_transaction(&mut client, increments(&keys));
    assert_eq!(client.receive(), integers([1, 1]));
    must_have_no_locks(&shards);

    shards.servers()[1].save();
    shards.server(1).process().kill();
    must_find(&admin, "refused", 1);
    let before = shards.servers()[0].calls("sadd");
    client.must_err(&["EVAL", BOTH, "2", &keys[0], &keys[1]], "UNAVAILABLE");
    client.must_err(&format!("DEL {}", keys.join(" ")), "UNAVAILABLE");
    assert_eq!(shards.servers()[0].calls("sadd"), before, "no lock was taken");
    shards.server(1).restart();
    must_find(&admin, "healthy", 2);
}

#[test]
fn the_first_unmet_condition_decides_although_a_shard_in_doubt_is_asked_first() {
    let shards = static_shards(2);
    let (admin, mut direct) = (Administered::with(patient(&shards)), shards.servers()[1].client());
    let (mut client, [counts, lists, absent]) = (admin.weft.client(), ["n", "l", "a"].map(|name| keys(&shards, 2, name)));
    lists.iter().for_each(|list| client.must_int(&["RPUSH", list, "v"], 1));
    direct.must_ok("CONFIG SET min-replicas-to-write 1");
    client.must_err(&format!("MSET {} 1 {} 1", counts[0], counts[1]), "NOREPLICAS");
    direct.must_ok("CONFIG SET min-replicas-to-write 0");
    let mut exec = |conditions: String| {
        client.must_ok("MULTI");
        client.must_queue(&["INCR", &counts[1]]);
        client.call(&format!("EXEC {conditions}"))
    };
    assert_eq!(exec(format!("XX {} IFEQ {} v", absent[0], lists[1])), Reply::NilArray);
    let reply = exec(format!("IFEQ {} v XX {}", lists[0], absent[1]));
    assert!(matches!(&reply, Reply::Error(error) if error.contains("WRONGTYPE")), "{reply:?}");
}

#[test]
fn a_transaction_in_doubt_blocks_only_its_own_keys() {
    let mut shards = static_shards(3);
    let (admin, stuck, free) = (Administered::with(patient(&shards)), keys(&shards, 3, "stuck"), keys(&shards, 2, "free"));
    let mut dying = Weft::setup(&shards).set("transactions.lease_ms", 100).env("WEFT_FAILPOINT", "before-commit:1").start();
    send_transaction(&mut dying.client(), increments(&stuck[1..]));
    dying.process().must_exit();
    silence(&mut shards, 2, &admin);
    let [mut exec, mut script, mut reader, mut single, mut other] = [(); 5].map(|()| admin.weft.client());
    send_transaction(&mut exec, increments(&[free[0].clone(), stuck[1].clone()]));
    script.send(&["EVAL", BOTH, "2", &free[0], &stuck[1]]);
    reader.send(&format!("MGET {} {}", free[0], stuck[1]));
    send_transaction(&mut single, increments(&[free[1].clone(), stuck[1].clone()]));
    for count in 1..=50 {
        send_transaction(&mut other, increments(&free));
        assert_eq!(other.receive(), integers([count, count]));
    }
    shards.server(2).process().resume();
    [exec, script, reader, single]
        .iter_mut()
        .map(Client::receive)
        .for_each(|reply| assert!(!matches!(reply, Reply::Error(_)), "{reply:?}"));
    other.must_reply(&format!("MGET {} {} {}", free.join(" "), stuck[1], stuck[2]), Reply::array(["52", "51", "4", "1"]));
}

#[test]
fn a_client_connects_and_runs_scripts_while_the_first_shard_is_silent() {
    for mode in Mode::ALL {
        let mut shards = three(mode);
        let (admin, other, keys) = (Administered::with(patient(&shards)), Weft::start(&shards), keys(&shards, 3, "k"));
        let foreign = other.client().call(&["SCRIPT", "LOAD", "return 1"]).text().unwrap();
        silence(&mut shards, 0, &admin);
        let mut client = admin.weft.client();
        assert!(client.call("INFO").text().unwrap().contains("role:master"));
        client.must_err("CLIENT MAINT_NOTIFICATIONS ON", "ERR unknown subcommand");
        assert!(matches!(client.call("COMMAND COUNT"), Reply::Integer(200..)));
        client.must_reply("CONFIG GET maxmemory-policy", Reply::array(["maxmemory-policy", "noeviction"]));
        client.must_int(&["EVAL", "return 7", "0"], 7);
        client.must_err(&["EVALSHA", &foreign, "1", &keys[1]], "NOSCRIPT");
        let digest = client.call(&["SCRIPT", "LOAD", BOTH]).text().unwrap();
        client.must_reply(&["SCRIPT", "EXISTS", &digest, &foreign], integers([1, 0]));
        client.must_int(&["EVALSHA", &digest, "2", &keys[1], &keys[2]], 1);
        shards.server(0).process().resume();
        eventually(PATIENCE, "the other weft finds the script", || other.client().call(&["SCRIPT", "EXISTS", &digest]) == integers([1]));
        other.client().must_int(&["EVALSHA", &digest, "2", &keys[0], &keys[0]], 2);
    }
}

#[test]
fn a_queue_sheds_the_requests_of_clients_that_have_given_up() {
    let shards = static_shards(2);
    let mut admin = Administered::with(patient(&shards));
    let keys = keys(&shards, 2, "k");
    let (call, owner) = (["EVAL", BOTH, "2", &keys[0], &keys[1]], "1-1-1-1");
    let queue = |count| {
        let mut clients = Vec::from_iter((0..count).map(|_| admin.weft.client()));
        clients.iter_mut().for_each(|client| client.send(&call));
        // The worker polls the lock at most once a millisecond, so each of these has queued beyond its first look.
        let polls = admin.metric("weft_lock_waits_total");
        eventually(PATIENCE, "the first client polls the lock", || admin.metric("weft_lock_waits_total") > polls + 40.0);
        clients
    };
    // One client that half-closes is no overload.
    for (leaving, applied) in [(1, 3), (8, 5)] {
        shards.lock(&keys[0], owner, 99_999_999_999_999);
        let (mut served, mut impatient) = (queue(2), queue(leaving));
        impatient.iter_mut().for_each(Client::finish_sending);
        if leaving == 1 {
            served.append(&mut impatient);
            queue(0);
        }
        for client in &mut impatient {
            assert!(
                matches!(client.receive(), Reply::Error(error) if error.starts_with("LOCKWAIT") && error.ends_with("nothing was applied"))
            );
        }
        shards.unlock(&keys[0], owner);
        served.iter_mut().for_each(|client| assert!(matches!(client.receive(), Reply::Integer(_))));
        admin.weft.client().must_bulk(&format!("GET {}", keys[1]), &applied.to_string());
    }
    assert_eq!(admin.metric("weft_requests_shed_total"), 8.0);
    assert!(admin.weft.process().log().contains("a queue is overloaded"));
}
