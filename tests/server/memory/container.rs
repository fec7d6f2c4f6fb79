//! A weft that may have as much memory as the container of `deploy/kubernetes/sidecar.yaml`, and clients that ask for more. An allocation
//! beyond the limit ends the process.

use std::io::ErrorKind;
use std::net::TcpStream;
use std::thread;
use std::time::Instant;

use super::MIB;
use crate::support::{Client, Flavor, Mode, PATIENCE, Reply, Shards, Weft, encode, eventually, read_some};

/// The limit in `deploy/kubernetes/sidecar.yaml`.
const CONTAINER: u64 = 256 * MIB;

/// Three shards, and a weft of limited memory before them.
struct Scene {
    shards: Shards,
    weft: Weft,
}

impl Scene {
    fn new(mode: Mode) -> Self {
        let shards = Shards::start(mode, Flavor::main(), 3);
        // A shard on a busy machine is silent for long while it builds gigabytes of replies.
        let setup = Weft::setup(&shards).set("upstream.reply_timeout_ms", PATIENCE.as_millis());
        let setup = setup.set("transactions.lock_wait_timeout_ms", PATIENCE.as_millis());
        // As in the image.
        let weft = setup.within(CONTAINER).env("MALLOC_MMAP_THRESHOLD_", "1048576").env("MALLOC_TRIM_THRESHOLD_", "4194304").start();
        Self { shards, weft }
    }

    /// Stores a value of `size` bytes on each shard. Returns the keys, and the reply to an MGET of them.
    fn store(&self, size: usize) -> ([String; 3], Vec<u8>) {
        let (keys, mut all) = ([0, 1, 2].map(|shard| self.shards.key_on(shard, "k")), b"*3\r\n".to_vec());
        for (key, letter) in keys.iter().zip(b'a'..) {
            let value = vec![letter; size];
            assert_eq!(self.weft.client().call(&[b"SET", key.as_bytes(), &value]), Reply::ok());
            all.extend_from_slice(&encode(&[&value])[b"*1\r\n".len()..]);
        }
        (keys, all)
    }

    /// `count` clients that have sent `command`.
    fn ask(&self, count: usize, command: &str) -> Vec<Client> {
        let mut clients: Vec<Client> = (0..count).map(|_| self.weft.client()).collect();
        clients.iter_mut().for_each(|client| client.send(command));
        clients
    }

    /// Checks that weft serves other clients at both of its workers, and that it has never ended.
    fn must_live(&mut self) {
        for _ in 0..2 {
            let mut other = self.weft.client();
            other.set_patience(3 * PATIENCE);
            other.must_reply("PING", Reply::Simple("PONG".into()));
            for shard in 0..3 {
                let key = self.shards.key_on(shard, "small");
                other.must_ok(&format!("SET {key} v"));
                other.must_bulk(&format!("GET {key}"), "v");
            }
        }
        println!("at most {} MiB", self.weft.process().memory_peak() / MIB);
        assert_eq!(self.weft.process().exit_status(), None);
    }
}

/// Reads from `stream` what has arrived, and checks that it continues `expected` at `at`. False if nothing has arrived.
fn read_on(stream: &TcpStream, expected: &[u8], at: &mut usize) -> bool {
    let mut chunk = vec![0; (256 << 10).min(expected.len() - *at)];
    match read_some(stream, &mut chunk) {
        Ok(0) => panic!("disconnected after {at} of {} bytes", expected.len()),
        Ok(count) => {
            assert!(chunk[..count] == expected[*at..*at + count], "another reply at byte {at}: {:?}", &chunk[..count.min(100)]);
            *at += count;
            true
        }
        Err(error) if error.kind() == ErrorKind::WouldBlock => false,
        Err(error) => panic!("{error} after {at} of {} bytes", expected.len()),
    }
}

/// Every client reads `expected` as fast as it can.
fn all_read(clients: &mut [Client], expected: &[u8]) {
    thread::scope(|scope| {
        for client in clients {
            client.set_patience(3 * PATIENCE);
            scope.spawn(|| must_read(client, expected));
        }
    });
}

/// One thread reads `expected` for all clients, a little for each in turn.
fn all_read_slowly(clients: &[Client], expected: &[u8]) {
    clients.iter().for_each(|client| client.stream().set_nonblocking(true).unwrap());
    let mut read = vec![0; clients.len()];
    eventually(3 * PATIENCE, "all have read everything", || {
        for (client, at) in clients.iter().zip(&mut read).filter(|(_, at)| **at < expected.len()) {
            read_on(client.stream(), expected, at);
        }
        read.iter().all(|at| *at == expected.len())
    });
}

#[test]
fn large_replies_of_several_shards_wait_for_each_other() {
    for mode in Mode::ALL {
        let mut scene = Scene::new(mode);
        let (keys, all) = scene.store(10 << 20);
        let mget = format!("MGET {}", keys.join(" "));
        all_read(&mut scene.ask(10, &mget), &all);
        all_read_slowly(&scene.ask(10, &mget), &all);
        scene.must_live();
    }
}

#[test]
fn large_replies_that_are_not_read_leave_room_for_others() {
    let mut scene = Scene::new(Mode::Static);
    scene.weft.client().must_int(&format!("SETRANGE k {} v", (80 << 20) - 1), 80 << 20);
    let _silent = scene.ask(20, "GET k");
    scene.must_live();
}

impl Scene {
    /// Pushes `count` large jobs to the list `key`. Returns the reply to a pop of one.
    fn push_jobs(&self, key: &str, count: usize) -> Vec<u8> {
        let push = "local job = string.rep(string.rep('x', 1000), 3000) for _ = 1, ARGV[1] do redis.call('RPUSH', KEYS[1], job) end";
        self.shards.servers()[self.shards.shard_of(key)].client().must_nil(&["EVAL", push, "1", key, &count.to_string()]);
        format!("$3000000\r\n{}\r\n", "x".repeat(3_000_000)).into_bytes()
    }

    /// A client whose pops have had small replies so far, so that weft sends many at once.
    fn trusted_client(&self) -> Client {
        let mut client = self.weft.client();
        client.send_raw(encode("LPOP jobs").repeat(100));
        client.must_receive("$-1\r\n".repeat(100));
        client
    }
}

#[test]
fn pipelined_pops_of_more_than_the_memory_lose_nothing() {
    for mode in Mode::ALL {
        let mut scene = Scene::new(mode);
        let mut client = scene.trusted_client();
        let job = scene.push_jobs("jobs", 64);
        let round = ["LPOP jobs", "SET {jobs}a 1", "SET {jobs}b 2", "INCR {jobs}n"].map(encode).concat();
        client.send_raw(round.repeat(4));
        client.send_raw(encode("LPOP jobs").repeat(60));
        for number in 1..=64 {
            must_read(&client, &job);
            if number <= 4 {
                must_read(&client, format!("+OK\r\n+OK\r\n:{number}\r\n").as_bytes());
            }
        }
        client.must_int("LLEN jobs", 0);
        scene.must_live();
    }
}

#[test]
fn pipelined_writes_among_large_reads_are_answered() {
    for mode in Mode::ALL {
        let mut scene = Scene::new(mode);
        let job = scene.push_jobs("jobs", 1);
        let mut client = scene.weft.client();
        client.send_raw(["INCR {jobs}n", "LINDEX jobs 0"].map(encode).concat().repeat(64));
        for number in 1..=64 {
            must_read(&client, format!(":{number}\r\n").as_bytes());
            must_read(&client, &job);
        }
        scene.must_live();
    }
}

#[test]
fn pipelined_pops_that_are_not_read_cost_no_other_client_a_job() {
    for mode in Mode::ALL {
        let mut scene = Scene::new(mode);
        let mut silent = scene.trusted_client();
        let job = scene.push_jobs("jobs", 72);
        silent.send_raw(encode("LPOP jobs").repeat(64));
        let mut others = scene.ask(4, "MULTI");
        for other in &mut others {
            other.must_receive("+OK\r\n");
            other.must_queue("LPOP jobs");
            other.must_queue("LPOP jobs");
        }
        others.iter_mut().for_each(|other| other.send("EXEC"));
        all_read(&mut others, &[&b"*2\r\n"[..], &job[..], &job[..]].concat());
        scene.must_live();
    }
}

#[test]
fn many_values_of_several_shards_are_in_memory_once() {
    let mut scene = Scene::new(Mode::Static);
    let (names, value) = ((0..3000).map(|number| format!("k{number}")).collect::<Vec<_>>(), vec![b'v'; 10_000]);
    let mset: Vec<&[u8]> = names.iter().flat_map(|name| [name.as_bytes(), &value]).collect();
    for pairs in mset.chunks(200) {
        assert_eq!(scene.weft.client().call(&[&[&b"MSET"[..]], pairs].concat()[..]), Reply::ok());
    }
    let expected = [b"*3000\r\n", &encode(&[&value])[b"*1\r\n".len()..].repeat(3000)[..]].concat();
    all_read(&mut scene.ask(10, &format!("MGET {}", names.join(" "))), &expected);
    scene.must_live();
}

#[test]
fn what_the_memory_cannot_hold_is_refused() {
    const SIZE: usize = 200 << 20;
    let mut scene = Scene::new(Mode::Static);
    let mut client = scene.weft.client();
    client.must_int(&format!("SETRANGE k {} v", SIZE - 1), SIZE as i64);
    client.must_err("GET k", "ERR the reply needs more memory than weft may use for one client; give weft more memory");
    client.must_int("STRLEN k", SIZE as i64);
    client.send_raw(format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n${SIZE}\r\nv"));
    assert!(matches!(client.receive(), Reply::Error(text) if text.starts_with("OOM")));
    client.must_be_closed();
    scene.must_live();
}

#[test]
fn no_setting_lets_clients_take_more_than_the_process_has() {
    let shards = Shards::fixed(Flavor::main(), 1);
    for setting in [CONTAINER / 4 * 3, 4 * CONTAINER] {
        let mut weft = Weft::setup(&shards).set("limits.clients_bytes_max", setting).within(CONTAINER).start();
        let warning = format!("limits.clients_bytes_max is {setting}, but weft uses {}", CONTAINER / 4);
        assert!(weft.process().log().contains(&warning));
        let mut client = weft.client();
        client.send_raw(format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n${}\r\nv", setting.min(300 * MIB) - MIB));
        assert!(matches!(client.receive(), Reply::Error(text) if text.ends_with("give weft more memory")));
        client.must_be_closed();
        weft.client().must_ok("SET k v");
    }
}

#[test]
fn large_values_are_written_one_after_the_other() {
    let mut scene = Scene::new(Mode::Static);
    let set = encode(&[&b"SET"[..], b"k", &vec![b'v'; 30 << 20]]);
    thread::scope(|scope| {
        for _ in 0..10 {
            let mut client = scene.weft.client();
            client.set_patience(3 * PATIENCE);
            scope.spawn(|| {
                let mut client = client;
                client.send_raw(&set);
                assert_eq!(client.receive(), Reply::ok());
            });
        }
    });
    scene.must_live();
}

#[test]
fn a_subscriber_that_reads_outlasts_those_that_fill_the_memory() {
    let mut scene = Scene::new(Mode::Static);
    let mut subscribers = scene.ask(21, "SUBSCRIBE news");
    subscribers.iter_mut().for_each(|client| assert!(matches!(client.receive(), Reply::Array(_))));
    let (mut publisher, text) = (scene.weft.client(), "m".repeat(1 << 20));
    let message = Reply::Array(vec!["message".into(), "news".into(), text.as_str().into()]);
    for _ in 0..200 {
        let receivers = publisher.call(&["PUBLISH", "news", &text]);
        assert!(subscribers[0].receive() == message);
        if receivers == Reply::Integer(1) {
            return scene.must_live();
        }
    }
    panic!("a silent subscriber has got 200 MiB");
}

/// One shard, and a weft with one worker that has a quarter of the container's memory. So fewer clients make a crowd.
fn crowded() -> (Shards, Weft) {
    let shards = Shards::fixed(Flavor::main(), 1);
    let weft = Weft::setup(&shards).set("workers", 1).within(CONTAINER / 4).env("MALLOC_MMAP_THRESHOLD_", "1048576").start();
    (shards, weft)
}

/// So many copies of 150 KB would take more than the 24 MiB that [`crowded`] has for messages.
const CROWD: usize = 200;

#[test]
fn a_crowd_of_subscribers_gets_a_large_message_and_a_burst_of_small_ones() {
    let (_shards, weft) = crowded();
    let mut crowd = Vec::new();
    for number in 0..CROWD {
        let mut client = if number % 2 == 0 { weft.client() } else { weft.client_resp3() };
        client.call(["SUBSCRIBE news", "PSUBSCRIBE news", "PSUBSCRIBE n*"][number % 3]);
        crowd.push(client);
    }
    let mut publisher = weft.client();
    for (count, size) in [(1, 150_000), (40, 5000), (300, 500)] {
        let texts: Vec<String> = (0..count).map(|number| format!("{number:03}{}", "m".repeat(size))).collect();
        publisher.send_raw(texts.iter().flat_map(|text| encode(&["PUBLISH", "news", text])).collect::<Vec<u8>>());
        for _ in 0..count {
            assert_eq!(publisher.receive(), Reply::Integer(CROWD as i64));
        }
        for (number, client) in crowd.iter_mut().enumerate() {
            let mut expected = Vec::new();
            for text in &texts {
                let head = [&["message"][..], &["pmessage", "news"], &["pmessage", "n*"]][number % 3];
                let mut frame = encode(&[head, &["news", text]].concat()[..]);
                frame[0] = b"*>"[number % 2];
                expected.append(&mut frame);
            }
            must_read(client, &expected);
        }
    }
}

#[test]
fn a_crowd_of_monitors_and_one_of_caches_get_a_large_message() {
    let (_shards, weft) = crowded();
    let key = "k".repeat(150_000);
    let mut writer = weft.client();
    for command in ["MONITOR", "CLIENT TRACKING ON BCAST"] {
        let mut crowd: Vec<Client> = (0..CROWD).map(|_| weft.client_resp3()).collect();
        for client in &mut crowd {
            client.must_ok(command);
        }
        writer.must_ok(&["SET", &key, "v"]);
        for client in &mut crowd {
            assert!(client.receive_frame().len() > key.len(), "{command}");
        }
    }
}

fn must_read(client: &Client, expected: &[u8]) {
    let mut at = 0;
    while at < expected.len() {
        assert!(read_on(client.stream(), expected, &mut at), "nothing more after {at} bytes");
    }
}

#[test]
fn messages_for_silent_subscribers_do_not_fill_the_memory() {
    for (subscribers, kib) in [(1, 1000), (8, 256), (64, 256), (100, 4000)] {
        let mut scene = Scene::new(Mode::Static);
        let mut silent = scene.ask(subscribers, "SUBSCRIBE news");
        silent.iter_mut().for_each(|client| assert_eq!(client.receive(), Reply::Array(vec!["subscribe".into(), "news".into(), 1.into()])));
        let (mut publisher, message) = (scene.weft.client(), encode(&["PUBLISH", "news", &"m".repeat(kib * 1024)]));
        let deadline = Instant::now() + 3 * PATIENCE;
        loop {
            publisher.send_raw(&message);
            if publisher.receive() == Reply::Integer(0) {
                break;
            }
            assert!(Instant::now() < deadline, "those that hold most are not sent away");
        }
        scene.must_live();
    }
}
