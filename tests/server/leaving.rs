//! Clients that close without waiting for their replies: what they have sent runs, also at a stop.

use rustix::process::Signal;

use crate::support::{
    Administered, Client, Fault, FaultProxy, Flavor, Mode, PATIENCE, Reply, Setup, Shards, Way, Weft, encode, eventually,
};

#[test]
fn requests_of_each_kind_run_after_a_reset_behind_a_lock() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        let weft = patient(&shards).set("workers", 2).env("WEFT_ROVING", "1").start();
        let [locked, free] = [0, 1].map(|shard| shards.key_on(shard, "k"));
        let mut watcher = weft.client();
        for writes in [
            format!("INCR {locked}\r\nINCR {locked}\r\n"),
            format!("MULTI\r\nINCRBY {locked} 2\r\nEXEC\r\n"),
            format!("WATCH {free}\r\nMULTI\r\nINCRBY {locked} 2\r\nGET {free}\r\nEXEC\r\n"),
            format!("EVAL \"redis.call('GET', KEYS[2]) redis.call('INCRBY', KEYS[1], 2)\" 2 {locked} {free}\r\n"),
            format!("MSET {locked} 2 {free} 0\r\n"),
        ] {
            watcher.must_ok(&format!("MSET {locked} 0 {free} 0"));
            shards.lock(&locked, OWNER, FOR_EVER);
            // DBSIZE waits for the requests before it.
            send_and_reset(&weft, &format!("{writes}DBSIZE\r\nINCR {free}\r\nQUIT\r\nINCR {free}\r\n"));
            shards.unlock(&locked, OWNER);
            until_left(&mut watcher);
            assert_eq!(watcher.call(&["MGET", &locked, &free]), Reply::array(["2", "1"]), "{mode:?} {writes}");
        }
    }
}

#[test]
fn a_write_runs_whose_client_closes_while_its_host_subscribes() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let wire = FaultProxy::start(shards.servers()[0].address());
    let weft = patient(&shards).through(&wire, &shards.servers()[0]).start();
    let mut subscriber = weft.client();
    subscriber.call("SUBSCRIBE first");
    wire.set(Way::Requests, "second", Fault::Hold);
    subscriber.send("SUBSCRIBE second");
    wire.must_spring();
    let mut writer = weft.client();
    writer.send("INCR k");
    writer.finish_sending();
    writer.must_receive(":1\r\n");
}

#[test]
fn what_a_client_leaves_in_a_pause_is_shed_counted_and_logged() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let mut admin = Administered::with(patient(&shards));
    let mut operator = admin.weft.client();
    operator.must_int("RPUSH jobs one", 1);
    operator.must_ok("CLIENT PAUSE 600000 WRITE");
    send_and_reset(&admin.weft, "INCR k\r\nINCR k\r\n");
    send_and_reset(&admin.weft, "BLPOP jobs 0\r\nINCR behind\r\n");
    eventually(PATIENCE, "all four are shed", || admin.metric(SHED) == 4.0);
    operator.must_ok("CLIENT UNPAUSE");
    until_left(&mut operator);
    operator.must_reply("MGET k behind", Reply::Array(vec![Reply::Nil, Reply::Nil]));
    operator.must_int("LLEN jobs", 1);
    eventually(PATIENCE, "it is logged", || admin.weft.process().log().contains("requests were shed"));
}

#[test]
fn a_pop_takes_nothing_that_was_pushed_after_its_client_had_left() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = patient(&shards).start();
    let [locked, jobs] = [0, 1].map(|shard| shards.key_on(shard, "k"));
    let mut watcher = weft.client();
    send_and_reset(&weft, &format!("INCR {locked}\r\nBLPOP {jobs} 0\r\nINCR {locked}\r\n"));
    until_left(&mut watcher);
    shards.lock(&locked, OWNER, FOR_EVER);
    send_and_reset(&weft, &format!("INCR {locked}\r\nBLPOP {jobs} 0\r\n"));
    eventually(PATIENCE, "it has waited", || leavers(&mut watcher).iter().any(|line| !line.contains(" idle=0 ")));
    watcher.must_int(&format!("RPUSH {jobs} one"), 1);
    shards.unlock(&locked, OWNER);
    until_left(&mut watcher);
    watcher.must_bulk(&format!("GET {locked}"), "2");
    watcher.must_int(&format!("LLEN {jobs}"), 1);
}

#[test]
fn a_pop_takes_nothing_if_its_client_has_left_while_reads_were_retried_together() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let wire = FaultProxy::start(shards.servers()[0].address());
    let weft = patient(&shards).through(&wire, &shards.servers()[0]).start();
    let [locked, jobs] = [0, 1].map(|shard| shards.key_on(shard, "k"));
    let mut watcher = weft.client();
    let mut leaver = weft.client();
    leaver.must_ok("CLIENT SETNAME leaver");
    shards.lock(&locked, OWNER, FOR_EVER);
    leaver.send_raw(format!("GET {locked}\r\nGET {locked}\r\nBITCOUNT {locked}\r\n"));
    eventually(PATIENCE, "all have met the lock", || shards.servers()[0].calls("bitcount") > 0);
    wire.set(Way::Requests, "BITCOUNT", Fault::Hold);
    shards.unlock(&locked, OWNER);
    wire.must_spring();
    leaver.send(&format!("BLPOP {jobs} 0"));
    leaver.finish_sending();
    eventually(PATIENCE, "it has waited", || leavers(&mut watcher).iter().any(|line| !line.contains(" idle=0 ")));
    watcher.must_int(&format!("RPUSH {jobs} one"), 1);
    wire.release();
    until_left(&mut watcher);
    watcher.must_int(&format!("LLEN {jobs}"), 1);
}

#[test]
fn a_write_before_quit_is_retried_although_its_client_does_not_read() {
    let shards = Shards::cluster(Flavor::main(), 2);
    let weft = patient(&shards).set("workers", 1).start();
    let [large, locked] = [0, 1].map(|shard| shards.key_on(shard, "k"));
    let mut watcher = weft.client();
    // More than the buffers of a connection hold.
    watcher.must_int(&format!("SETRANGE {large} 15999999 x"), 16_000_000);
    watcher.must_int(&format!("DEL {locked}"), 0);
    shards.lock(&locked, OWNER, FOR_EVER);
    let mut quitter = weft.client();
    quitter.send_raw(format!("GET {large}\r\nINCR {locked}\r\nQUIT\r\n"));
    quitter.must_receive("$16000000\r\n");
    shards.unlock(&locked, OWNER);
    eventually(PATIENCE, "the write is applied", || watcher.call(&["EXISTS", &locked]) == 1.into());
}

#[test]
fn the_requests_of_a_killed_client_are_counted() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let admin = Administered::with(patient(&shards));
    let mut operator = admin.weft.client();
    operator.must_ok("CLIENT PAUSE 600000 WRITE");
    let mut killed = admin.weft.client();
    killed.send_raw("PING\r\nINCR k\r\nINCR k\r\nINCR k\r\n");
    killed.must_receive("+PONG\r\n");
    operator.call("CLIENT KILL TYPE normal");
    eventually(PATIENCE, "they are counted", || admin.metric(SHED) == 3.0);
    operator.must_ok("CLIENT UNPAUSE");
    operator.must_nil("GET k");
}

#[test]
fn a_stop_outlasts_its_patience_for_requests_that_were_sent_and_not_for_clients() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let mut weft = patient(&shards).set("transactions.patience_ms", 100).start();
    let mut undecided = weft.client();
    undecided.must_ok("MULTI");
    shards.lock("k", OWNER, FOR_EVER);
    let mut job = weft.client();
    // More than weft reads at once.
    job.send_raw(format!("PING\r\nCLIENT REPLY OFF\r\n{}", format!("APPEND k {}\r\n", "x".repeat(100)).repeat(1000)));
    job.must_receive("+PONG\r\n");
    drop(job);
    weft.process().signal(Signal::TERM);
    undecided.must_be_closed();
    shards.unlock("k", OWNER);
    assert_eq!(weft.process().must_exit().code(), Some(0));
    shards.servers()[0].client().must_int("STRLEN k", 100 * 1000);
}

#[test]
fn a_stop_does_not_wait_for_one_time_out_after_the_other() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let mut weft = Weft::setup(&shards).set("transactions.patience_ms", 100).set("transactions.lock_wait_timeout_ms", 500).start();
    shards.lock("k", OWNER, FOR_EVER);
    send_and_reset(&weft, &format!("CLIENT REPLY OFF\r\n{}", "INCR k\r\n".repeat(2000)));
    assert_eq!(weft.terminate().code(), Some(1));
    assert!(weft.process().log().contains("had not ended"));
}

#[test]
fn a_stop_is_clean_that_disconnects_a_paused_client_which_waits_for_its_reply() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let mut weft = Weft::setup(&shards).set("transactions.patience_ms", 100).set("transactions.lock_wait_timeout_ms", 100).start();
    let mut client = weft.client();
    client.send_raw("CLIENT PAUSE 600000 WRITE\r\nINCR k\r\n");
    client.must_receive("+OK\r\n");
    assert_eq!(weft.terminate().code(), Some(0));
    client.must_be_closed();
    shards.servers()[0].client().must_nil("GET k");
}

#[test]
fn departed_clients_of_a_frozen_shard_take_bounded_memory_and_cost_other_shards_nothing() {
    for mode in Mode::ALL {
        let mut shards = Shards::start_with(mode, Flavor::main(), 2, &["--cluster-node-timeout", "600000"]);
        let setup = patient(&shards).set("limits.clients_bytes_max", 16 << 20).set("upstream.reply_timeout_ms", 600_000);
        let mut weft = setup.set("workers", 1).start();
        let [frozen, healthy] = [1, 0].map(|shard| shards.key_on(shard, "k"));
        let value = "x".repeat(12_000);
        let push = encode(&["RPUSH", &frozen, &value]);
        let mut other = weft.client();
        other.must_int(&["LLEN", &frozen], 0);
        shards.server(1).process().pause();
        send_and_close(&weft, &encode(&["RPUSH", &frozen, "first"]));
        for _ in 0..300 {
            send_and_close(&weft, &push.repeat(4));
        }
        eventually(PATIENCE, "requests for the frozen shard fail at once", || {
            other.must_ok("MULTI");
            let reply = other.call(&["LLEN", &frozen]);
            other.must_ok("DISCARD");
            matches!(reply, Reply::Error(text) if text.starts_with("UNAVAILABLE"))
        });

        let before = weft.process().memory();
        let requests = [
            push.clone(),
            [encode("MULTI"), push, encode("EXEC")].concat(),
            encode(&["EVAL", "return redis.call('RPUSH', KEYS[1], ARGV[1])", "1", &frozen, &value]),
            encode(&["MSET", &frozen, &value, &healthy, "0"]),
        ];
        for _ in 0..200 {
            for request in &requests {
                send_and_close(&weft, &request.repeat(4));
            }
            send_and_close(&weft, &encode(&["INCR", &healthy]));
        }
        eventually(PATIENCE, "the healthy shard has got every write", || other.call(&["GET", &healthy]) == "200".into());
        let growth = weft.process().memory().saturating_sub(before);
        assert!(growth < 16 << 20, "{mode:?}: {growth} bytes more after 38 MB of requests");

        shards.server(1).process().resume();
        eventually(PATIENCE, "the oldest request has run", || matches!(other.call(&["LPOS", &frozen, "first"]), Reply::Integer(_)));
    }
}

#[test]
fn departed_writers_of_a_paused_shard_count_with_their_memory_and_stop_no_read() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        let setup = patient(&shards).set("limits.clients_bytes_max", 16 << 20).set("upstream.reply_timeout_ms", 600_000);
        let admin = Administered::with(setup.set("workers", 1));
        let [key, log] = ["k", "log"].map(|name| shards.key_on(1, name));
        let healthy = shards.key_on(0, "k");
        let mut reader = admin.weft.client();
        reader.must_ok(&["SET", &key, "value"]);
        let refuses_writes = |client: &mut Client| {
            client.must_ok("MULTI");
            let reply = client.call(&["RPUSH", &log, "x"]);
            client.must_ok("DISCARD");
            matches!(reply, Reply::Error(text) if text.starts_with("UNAVAILABLE"))
        };

        shards.servers()[1].client().must_ok("CLIENT PAUSE 600000 WRITE");
        for _ in 0..700 {
            send_and_close(&admin.weft, &encode(&["RPUSH", &log, &"x".repeat(100)]));
        }
        eventually(PATIENCE, "weft finds the shard stalled", || admin.has_problem("unhealthy"));
        assert!(!refuses_writes(&mut reader), "{mode:?}: 700 small writes fit in 8 MiB");

        eventually(PATIENCE, "large writes use up the budget", || {
            send_and_close(&admin.weft, &encode(&["RPUSH", &log, &"x".repeat(12_000)]).repeat(4));
            refuses_writes(&mut reader)
        });
        reader.must_bulk(&["GET", &key], "value");
        reader.must_int(&["EXISTS", &key, &healthy], 1);
        reader.must_bulk(&["EVAL_RO", "return redis.call('GET', KEYS[1])", "1", &key], "value");
        reader.must_ok("MULTI");
        reader.must_queue(&["GET", &key]);
        reader.must_reply("EXEC", Reply::array(["value"]));
    }
}

#[test]
fn behind_a_lock_only_the_departed_clients_beyond_the_budget_are_shed() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let admin = Administered::with(patient(&shards).set("limits.clients_bytes_max", 16 << 20).set("workers", 1));
    let mut watcher = admin.weft.client();
    shards.lock("k", OWNER, FOR_EVER);
    // With replies off, closing does not count as giving up, so the lock's queue sheds nothing by itself.
    let requests = [encode("CLIENT REPLY OFF"), encode(&["RPUSH", "k", &"x".repeat(48_000)])].concat();
    for _ in 0..300 {
        send_and_close(&admin.weft, &requests);
    }
    eventually(PATIENCE, "most requests are shed", || admin.metric(SHED) >= 200.0);
    shards.unlock("k", OWNER);
    eventually(PATIENCE, "every request has run or is counted", || {
        watcher.call("LLEN k") == Reply::Integer(300 - admin.metric(SHED) as i64)
    });
    assert!(admin.metric(SHED) <= 250.0, "8 MiB hold more than 50 of these clients");
}

#[test]
fn departed_clients_leave_their_places_to_others() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = patient(&shards).set("limits.clients_max", 40).set("workers", 1).start();
    shards.lock("k", OWNER, FOR_EVER);
    for _ in 0..100 {
        send_and_close(&weft, b"CLIENT REPLY OFF\r\nINCR k\r\n");
    }
    let mut client = weft.client();
    shards.unlock("k", OWNER);
    eventually(PATIENCE, "all requests have run", || client.call("GET k") == "100".into());
}

/// Waits until weft serves a new client, sends `requests`, and closes.
fn send_and_close(weft: &Weft, requests: &[u8]) {
    let mut client = weft.client();
    client.must_reply("PING", Reply::Simple("PONG".into()));
    client.send_raw(requests);
}

fn patient(shards: &Shards) -> Setup {
    Weft::setup(shards).set("transactions.lock_wait_timeout_ms", 600_000)
}

/// Sends `requests` in one piece, and closes when weft has read them. A reply is unread then, so the kernel resets the connection.
fn send_and_reset(weft: &Weft, requests: &str) {
    let mut client = weft.client();
    client.send_raw(format!("CLIENT SETNAME leaver\r\n{requests}"));
    eventually(PATIENCE, "a reply arrives", || client.stream().peek(&mut [0]).is_ok());
}

/// The lines of CLIENT LIST for the clients of [`send_and_reset`].
fn leavers(watcher: &mut Client) -> Vec<String> {
    let list = watcher.call("CLIENT LIST").text().unwrap();
    list.lines().filter(|line| line.contains(" name=leaver ")).map(str::to_owned).collect()
}

#[track_caller]
fn until_left(watcher: &mut Client) {
    eventually(PATIENCE, "the sessions have ended", || leavers(watcher).is_empty());
}

const OWNER: &str = "1-1-1-1";
const FOR_EVER: u64 = 99_999_999_999_999;
const SHED: &str = "weft_requests_shed_total";
