//! Pipelines: many commands in one write, to several shards, answered in order.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use weft_txn::TxnId;

use crate::support::{Fault, FaultProxy, Flavor, Mode, PATIENCE, Reply, Shards, Stage, Way, Weft, encode, eventually, on_each};

/// Pseudo-random numbers, the same in each run.
struct Numbers(u64);

impl Numbers {
    fn below(&mut self, end: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) as usize % end
    }
}

/// The commands of the pipelines: reads, writes, commands that weft answers itself, commands over several shards, errors of every origin.
const ANYTHING: &[&str] = &[
    "SET X 1",
    "SET Y 2",
    "SET Z text",
    "GET X",
    "GET Y",
    "GET Z",
    "INCR X",
    "INCR Y",
    "INCR Z",
    "APPEND Z more",
    "STRLEN Z",
    "GETDEL X",
    "PING",
    "PING word",
    "ECHO word",
    "MGET X Y Z",
    "MGET Z X",
    "MSET X 5 Y 6",
    "MSETNX X 1 Z 2",
    "DEL X Y",
    "EXISTS X Y Z",
    "LPUSH Y a",
    "RPUSH Z b",
    "LRANGE Y 0 -1",
    "LPOP Y 1",
    "TYPE X",
    "TYPE Y",
    "NOSUCH command",
    "GET",
    "GET X Y",
    "SET X 1 NX",
    "SETNX Z 1",
    "HSET X f v",
    "HGETALL X",
    "INCRBYFLOAT X 0.5",
    "GETSET Y 9",
    "EXPIRE X 100",
    "PERSIST X",
    "UNLINK Z",
    "TOUCH X Y",
    "CLIENT GETNAME",
    "SINTERCARD nonsense X",
    "SETRANGE Y 2 ab",
    "EVAL return 1 X",
    "BITCOUNT Z",
    "WATCH X Y",
    "UNWATCH",
    "COMMAND COUNT",
];

#[test]
fn two_hundred_commands_in_one_write_are_answered_in_order() {
    on_each(|stage| {
        let mut numbers = Numbers(7);
        for _ in 0..3 {
            let commands: Vec<&str> = (0..200).map(|_| ANYTHING[numbers.below(ANYTHING.len())]).collect();
            stage.must_agree(&commands.join("; "));
        }
    });
}

#[test]
fn transactions_in_a_pipeline_are_answered_in_order_with_what_surrounds_them() {
    on_each(|stage| {
        let mut numbers = Numbers(11);
        // weft cannot queue MSETNX over shards yet. Valkey's error for WATCH in a transaction differs from Redis's.
        let queueable: Vec<&str> = ANYTHING.iter().copied().filter(|command| !["MSETNX X 1 Z 2", "WATCH X Y"].contains(command)).collect();
        for _ in 0..3 {
            let mut commands = Vec::new();
            while commands.len() < 200 {
                commands.extend((0..numbers.below(6)).map(|_| ANYTHING[numbers.below(ANYTHING.len())]));
                commands.push("MULTI");
                commands.extend((0..numbers.below(6)).map(|_| queueable[numbers.below(queueable.len())]));
                commands.push(["EXEC", "EXEC", "EXEC", "DISCARD"][numbers.below(4)]);
            }
            stage.must_agree(&commands.join("; "));
        }
    });
}

#[test]
fn a_run_of_writes_longer_than_any_limit_keeps_its_order() {
    on_each(|stage| {
        let [x, y, z] = stage.keys();
        let mut client = stage.client();
        let pipeline: Vec<u8> = (0..3_000).flat_map(|n| encode(&format!("INCR {}", [&x, &y, &z][n % 3]))).collect();
        client.send_raw(pipeline);
        for n in 0..3_000 {
            client.must_receive(format!(":{}\r\n", n / 3 + 1));
        }
    });
}

#[test]
fn a_run_of_writes_keeps_its_order_when_a_transaction_has_come_and_gone() {
    on_each(|stage| {
        let [x, y, z] = stage.keys();
        let (mut writer, mut other) = (stage.client(), stage.client());
        for round in 0..20 {
            other.must_ok(&format!("MSET {{{x}}}2 1 {{{y}}}2 1 {{{z}}}2 1"));
            writer.send_raw((0..2_000).flat_map(|_| encode(&format!("INCR {x}"))).collect::<Vec<u8>>());
            for n in 1..=2_000 {
                writer.must_receive(format!(":{}\r\n", round * 2_000 + n));
            }
        }
    });
}

#[test]
fn a_pipeline_cut_into_single_bytes_is_answered_all_the_same() {
    on_each(|stage| {
        let [x, y, _] = stage.keys();
        let mut client = stage.client();
        let commands = [format!("SET {x} 1"), "MULTI".to_owned(), format!("INCR {x}"), format!("INCR {y}"), "EXEC".to_owned()];
        for byte in commands.iter().flat_map(encode) {
            client.send_raw([byte]);
        }
        client.must_receive("+OK\r\n+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n:2\r\n:1\r\n");
    });
}

#[test]
fn replies_keep_their_order_when_an_early_read_has_to_wait_for_a_lock() {
    on_each(|stage| {
        let [x, y, z] = stage.keys();
        let mut client = stage.client();
        client.must_ok(&format!("MSET {x} 1 {y} 2 {z} 3"));
        let lock = Lock::hold(stage, &y);
        let reads =
            [format!("GET {x}"), format!("GET {y}"), format!("GET {z}"), format!("EXISTS {y}"), "PING".to_owned(), format!("GET {x}")];
        client.send_raw(reads.iter().flat_map(encode).collect::<Vec<u8>>());
        client.must_receive("$1\r\n1\r\n");
        client.must_stay_silent(std::time::Duration::from_millis(50));
        lock.release();
        client.must_receive("$1\r\n2\r\n$1\r\n3\r\n:1\r\n+PONG\r\n$1\r\n1\r\n");
    });
}

#[test]
fn replies_keep_their_order_when_an_early_write_has_to_wait_for_a_lock() {
    on_each(|stage| {
        let [x, y, z] = stage.keys();
        let mut client = stage.client();
        let lock = Lock::hold(stage, &y);
        let commands =
            [format!("INCR {y}"), format!("INCR {x}"), format!("INCR {y}"), format!("INCR {z}"), format!("GET {y}"), "PING".to_owned()];
        client.send_raw(commands.iter().flat_map(encode).collect::<Vec<u8>>());
        client.must_stay_silent(std::time::Duration::from_millis(50));
        lock.release();
        client.must_receive(":1\r\n:1\r\n:2\r\n:1\r\n$1\r\n2\r\n+PONG\r\n");
    });
}

/// Another transaction's lock on a key, set directly at the shard.
struct Lock<'a> {
    shards: &'a Shards,
    key: &'a str,
    owner: String,
}

impl<'a> Lock<'a> {
    fn hold(stage: &'a Stage<'_>, key: &'a str) -> Self {
        // Other tests lock keys of the same shards. A sweeper removes transactions from the lock set that began more than a minute ago.
        static OWNERS: AtomicU64 = AtomicU64::new(1);
        let start_ms = SystemTime::now().duration_since(UNIX_EPOCH).expect("a date").as_millis() as u64;
        let owner = TxnId { proxy: 1, incarnation: 1, sequence: OWNERS.fetch_add(1, Ordering::Relaxed), start_ms }.to_string();
        stage.shards().lock(key, &owner, 99_999_999_999_999);
        Self { shards: stage.shards(), key, owner }
    }

    fn release(self) {
        self.shards.unlock(self.key, &self.owner);
    }
}

/// The writes exceed one batch, so weft opens further connections for writes.
#[test]
fn each_of_many_pipelines_is_carried_out_in_its_order() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 2);
    let weft = Weft::start(&shards);
    std::thread::scope(|scope| {
        for number in 0..8 {
            let (weft, key) = (&weft, format!("count:{number}"));
            scope.spawn(move || {
                let mut client = weft.client();
                let pipeline: Vec<u8> = (0..150).flat_map(|_| encode(&["INCR", &key])).collect();
                for round in 0..100 {
                    client.send_raw(&pipeline);
                    (1..=150).for_each(|step| assert_eq!(client.receive(), Reply::Integer(150 * round + step)));
                }
            });
        }
    });
}

#[test]
fn writes_take_another_connection_where_half_a_batch_waits_for_the_first_or_few_have_left_by_it() {
    // A batch is 128 writes. weft takes another connection when 64 writes wait, also if all of them fit in the next batch. Or the first
    // batch was small: eight writes or fewer.
    for writes in [[20, 192, 1], [1, 1, 1]] {
        let shards = Shards::start(Mode::Static, Flavor::main(), 1);
        let proxy = FaultProxy::start(shards.servers()[0].address());
        let weft = Weft::setup(&shards).through(&proxy, &shards.servers()[0]).set("workers", 1).start();
        let mut server = shards.servers()[0].client();
        // Each connection for writes ends a batch with a check of the lock set, which is an EXISTS.
        let mut connections = || server.call("CLIENT LIST").text().unwrap().lines().filter(|line| line.contains(" cmd=exists ")).count();
        let mut clients = ["first", "second", "third"].map(|name| {
            let mut client = weft.client();
            client.must_ok(&["CLIENT", "SETNAME", name]);
            (name, client)
        });
        // The first write does not use this connection, but makes weft open it. weft knows that it is ready when it has read a later reply.
        clients[0].1.must_ok("SET first 0");
        eventually(PATIENCE, "the first one is armed", || connections() == 1);
        clients[0].1.must_int("DBSIZE", 1);

        proxy.set(Way::Requests, "INCR", Fault::Hold);
        let mut looker = weft.client();
        for ((name, client), writes) in clients.iter_mut().zip(writes) {
            client.send_raw((0..writes).flat_map(|_| encode(&["INCR", name])).collect::<Vec<u8>>());
            // The first writes are under way, and the other clients' writes queue behind them.
            proxy.must_spring();
            let is_taken = |line: &str| line.contains(&format!(" name={name} ")) && line.contains(" cmd=incr ");
            eventually(PATIENCE, "it is taken", || looker.call("CLIENT LIST").text().unwrap().lines().any(is_taken));
        }
        proxy.release();
        for ((_, client), writes) in clients.iter_mut().zip(writes) {
            (1..=writes).for_each(|step| assert_eq!(client.receive(), Reply::Integer(step)));
        }
        eventually(PATIENCE, "the second one is there", || connections() == 2);
    }
}

#[test]
fn sets_that_leave_together_keep_their_place_and_share_an_error() {
    for isolation in ["strict", "relaxed"] {
        let mut shards = Shards::start(Mode::Static, Flavor::main(), 1);
        let weft = Weft::setup(&shards).set("isolation", isolation).start();
        let mut client = weft.client();
        let (ok, is) = (Reply::ok, |value: &str| Reply::from(value));
        let pipeline = [
            ("SET a 1", ok()),
            ("SET b 2", ok()),
            ("SET a 3", ok()),
            ("GET a", is("3")),
            ("SET a 4", ok()),
            ("INCR a", 5.into()),
            ("SET b 6", ok()),
            ("SET a 7", ok()),
            ("MGET a b", Reply::Array(vec![is("7"), is("6")])),
        ];
        for _ in 0..10 {
            client.send_raw(pipeline.iter().flat_map(|(command, _)| encode(*command)).collect::<Vec<u8>>());
            pipeline.iter().for_each(|(command, reply)| assert_eq!(client.receive(), *reply, "{command}, {isolation}"));
        }
        shards.server(0).client().must_ok("CONFIG SET maxmemory 1");
        client.send_raw(["SET a 8", "SET b 9", "SET c 10"].map(encode).concat());
        (0..3).for_each(|_| assert!(matches!(client.receive(), Reply::Error(text) if text.starts_with("OOM "))));
        client.must_reply("MGET a b c", Reply::Array(vec![is("7"), is("6"), Reply::Nil]));
    }
}

#[test]
fn a_shards_refusal_of_one_write_fails_no_other_of_its_batch() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 1);
        let weft = Weft::start(&shards);
        let mut direct = shards.servers()[0].client();
        let mut client = weft.client();
        for (cause, code) in [("CONFIG SET maxmemory 1", "OOM"), ("ACL SETUSER default -incr", "NOPERM")] {
            client.must_int("RPUSH {t}jobs a b", 2);
            direct.must_ok(cause);
            client.send_raw("LPOP {t}jobs\r\nINCR {t}n\r\nLLEN {t}jobs\r\nDEL {t}jobs\r\n");
            assert_eq!(client.receive(), Reply::from("a"));
            let refusal = client.receive();
            assert!(matches!(&refusal, Reply::Error(text) if text.starts_with(code)), "{refusal:?}");
            client.must_receive(":1\r\n:1\r\n");
            direct.must_ok("CONFIG SET maxmemory 0");
        }
    }
}
