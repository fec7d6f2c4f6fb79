//! More clients come at once than a pool, the memory budget or a shard has room for. They wait for their turn, and none gets an error.

use crate::support::{Client, Fault, FaultProxy, Flavor, Mode, PATIENCE, Reply, Setup, Shards, Way, Weft, encode};

/// A weft of one worker, whose own time-outs end no wait.
fn patient(shards: &Shards) -> Setup {
    let waits = ["upstream.reply_timeout_ms", "transactions.lock_wait_timeout_ms", "transactions.patience_ms"];
    waits.into_iter().fold(Weft::setup(shards).set("workers", 1), |setup, key| setup.set(key, 3 * PATIENCE.as_millis()))
}

/// So many clients, whose `commands` weft finds all at once. Semicolons separate them.
fn crowd(weft: &mut Weft, count: usize, commands: &str) -> Vec<Client> {
    let mut clients = Vec::from_iter((0..count).map(|_| weft.client()));
    for client in &mut clients {
        assert!(client.answers());
    }
    let pipeline = Vec::from_iter(commands.split("; ").flat_map(encode));
    weft.process().pause();
    for client in &mut clients {
        client.send_raw(&pipeline);
    }
    weft.process().resume();
    clients
}

/// Gives a key at each of two shards this `value`. Returns an MGET that names both so many `times`, and its reply.
fn mget(shards: &Shards, weft: &Weft, value: &str, times: usize) -> (String, Reply) {
    let keys = [0, 1].map(|index| shards.key_on(index, "k"));
    for key in &keys {
        weft.client().must_ok(&["SET", key, value]);
    }
    (format!("MGET{}", format!(" {}", keys.join(" ")).repeat(times)), Reply::array(vec![value; 2 * times]))
}

#[test]
fn reads_across_shards_never_wait_for_each_others_connections() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let mut weft = patient(&shards).set("upstream.leased_connections_max", 1).start();
        // Unlike MGETs, transactions share no snapshot.
        let reads = [0, 1, 2, 0].map(|index| format!("GET {}", shards.key_on(index, "k"))).join("; ");
        for mut client in crowd(&mut weft, 400, &format!("MULTI; {reads}; EXEC")) {
            client.must_receive(format!("+OK\r\n{}", "+QUEUED\r\n".repeat(4)));
            assert_eq!(client.receive(), Reply::Array(vec![Reply::Nil; 4]));
        }
    }
}

#[test]
fn a_read_of_two_databases_does_not_wait_for_its_own_connection() {
    let shards = Shards::fixed(Flavor::main(), 1);
    let weft = patient(&shards).set("upstream.leased_connections_max", 1).start();
    let mut client = weft.client();
    client.must_ok("SET k v");
    client.must_ok("MULTI");
    for command in ["GET k", "SELECT 1", "GET k"] {
        client.must_queue(command);
    }
    client.must_reply("EXEC", Reply::Array(vec!["v".into(), Reply::ok(), Reply::Nil]));
}

#[test]
fn reads_with_memory_and_reads_with_connections_never_wait_for_each_other() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let mut weft = patient(&shards).set("upstream.leased_connections_max", 4).set("limits.clients_bytes_max", 1 << 20).start();
    // Each request claims memory for its keys before it has a connection, and more for its reply when it has one.
    for times in [100, 200] {
        let (command, reply) = mget(&shards, &weft, &"v".repeat(2_000), times);
        let clients = crowd(&mut weft, 24, &command);
        std::thread::scope(|scope| {
            for mut client in clients {
                let reply = &reply;
                scope.spawn(move || assert!(client.receive() == *reply));
            }
        });
    }
}

#[test]
fn reads_and_watches_across_full_shards_never_wait_for_each_other() {
    let shards = Shards::fixed_with(Flavor::main(), 2, &["--maxclients", "20"]);
    let mut weft = patient(&shards).start();
    let (command, reply) = mget(&shards, &weft, "v", 33);
    for mut client in crowd(&mut weft, 100, &command) {
        assert_eq!(client.receive(), reply);
    }
    let watch = format!("WATCH {} {}; UNWATCH", shards.key_on(0, "k"), shards.key_on(1, "k"));
    for mut client in crowd(&mut weft, 200, &watch) {
        client.must_receive("+OK\r\n+OK\r\n");
    }
}

#[test]
fn a_watch_that_fails_at_one_shard_still_guards_the_keys_of_the_others() {
    let mut shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::setup(&shards).set("transactions.lock_wait_timeout_ms", 500).start();
    let keys = [0, 1].map(|index| shards.key_on(index, "k"));
    shards.server(0).process().kill();
    let mut client = weft.client();
    client.must_err(&["WATCH", &keys[0], &keys[1]], "UNAVAILABLE");
    weft.client().must_ok(&["SET", &keys[1], "other"]);
    client.must_ok("MULTI");
    client.must_queue(&["SET", &keys[1], "mine"]);
    client.must_reply("EXEC", Reply::NilArray);
}

#[test]
fn a_crowd_asks_the_shards_about_all_keys_once() {
    let shards = Shards::cluster(Flavor::main(), 2);
    let mut weft = patient(&shards).start();
    weft.client().must_ok("SET k v");
    let server = &shards.servers()[0];
    let scripts = || server.calls("evalsha") + server.calls("eval");
    // Each page of a SCAN carries a small script of its own, which names no slots.
    for (command, sign, pages) in [("INFO", "db0:keys=1,", 0), ("DBSIZE", "1", 0), ("SCAN 0 COUNT 1000", "k", 200)] {
        let before = scripts();
        for mut client in crowd(&mut weft, 200, command) {
            let frame = String::from_utf8(client.receive_frame()).unwrap();
            assert!(!frame.starts_with('-') && frame.contains(sign), "{command}: {frame}");
        }
        let ran = scripts() - before - pages;
        assert!(ran < 100, "{command}: {ran} scripts");
    }
}

#[test]
fn no_client_gets_a_count_from_before_its_request() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let proxy = FaultProxy::start(shards.servers()[0].address());
    let weft = patient(&shards).through(&proxy, &shards.servers()[0]).start();
    let [mut first, mut second] = [(); 2].map(|()| weft.client());
    proxy.set(Way::Replies, "# Keyspace", Fault::Hold);
    first.send("DBSIZE");
    proxy.must_spring();
    shards.servers()[0].client().must_ok(&["SET", &shards.key_on(0, "k"), "v"]);
    second.send("DBSIZE");
    // The one worker has read the request before it answers a later client.
    assert!(weft.client().answers());
    proxy.release();
    assert!(matches!(first.receive(), Reply::Integer(0 | 1)));
    assert_eq!(second.receive(), 1.into());
}
