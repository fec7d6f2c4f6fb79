//! Readers of other proxies keep a key locked without a gap. Its writers still get their turn. So does a request for several
//! keys whose writers overlap.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use weft_redis::resp::{Frame, Proto};
use weft_txn::protocol::{hold, unlock};
use weft_txn::{Batch, KeyLock, LockMode, Script, Terms, TxnId, TxnIds};

use super::{counted, must_have_no_locks, number, waits};
use crate::support::{
    Administered, Client, Fault, FaultProxy, Flavor, Mode, PATIENCE, Reply, Shards, Way, Weft, encode, eventually, eventually_some,
};

/// Takes shared locks on one key, with weft's own scripts.
struct Readers {
    shard: Client,
    batch: Batch,
    ids: TxnIds,
    /// How often the last one has left a key that no other could enter.
    stops: usize,
}

impl Readers {
    fn of(shards: &Shards, key: &str, proxy: u32) -> Self {
        let mut shard = shards.servers()[shards.shard_of(key)].client();
        for script in [Script::Hold, Script::Unlock] {
            shard.send_raw(script.load().bytes());
            shard.receive();
        }
        let keys = vec![KeyLock { key: key.to_owned().into(), mode: LockMode::Shared }];
        Self { shard, batch: Batch::new(shards.participant(key), keys, Vec::new()), ids: TxnIds::new(proxy.into(), 1), stops: 0 }
    }

    /// Takes exclusive locks instead.
    fn writing(mut self) -> Self {
        self.batch.keys[0].mode = LockMode::Exclusive;
        self
    }

    fn call(&mut self, request: &impl Frame) -> Vec<u8> {
        self.shard.send_raw(request.pieces().concat());
        self.shard.receive_frame()
    }

    /// A new reader, unless it has to wait.
    fn enter(&mut self, lease_ms: u32) -> Option<TxnId> {
        let tid = self.ids.next(SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64);
        let (participants, proto) = (Default::default(), Proto::Resp2);
        let terms = Terms { tid, participants, lease_ms, proto, kept_reply_bytes_max: 0, is_frequent: false, deadline: None };
        let reply = self.call(&hold::request(&terms, &self.batch, false));
        (hold::answer(&reply.into()).unwrap() == hold::Answer::Held).then_some(tid)
    }

    fn leave(&mut self, tid: TxnId) {
        self.call(&unlock::request(tid, &self.batch.participant, &self.batch.keys));
    }

    /// Lets each reader leave only when the next one has its lock or waits for it, until `work` is done.
    fn overlap<T>(&mut self, work: impl FnOnce() -> T) -> T {
        let (is_done, mut reader) = (AtomicBool::new(false), None);
        eventually(PATIENCE, "the first reader enters", || {
            reader = self.enter(60_000);
            reader.is_some()
        });
        let begun = std::time::Instant::now();
        thread::scope(|scope| {
            scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) && begun.elapsed() < PATIENCE {
                    if let Some(tid) = std::mem::replace(&mut reader, self.enter(60_000)) {
                        self.stops += usize::from(reader.is_none());
                        self.leave(tid);
                    }
                }
                reader.into_iter().for_each(|tid| self.leave(tid));
            });
            let result = work();
            is_done.store(true, Ordering::Relaxed);
            result
        })
    }
}

/// Sends `commands`, which semicolons separate, in one write. Returns the last reply.
fn pipeline(client: &mut Client, commands: &str) -> Reply {
    client.send_raw(Vec::from_iter(commands.split("; ").flat_map(encode)));
    commands.split("; ").map(|_| client.receive()).last().unwrap()
}

#[test]
fn every_kind_of_writer_passes_readers_that_overlap() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        let weft = Weft::start(&shards);
        let [key, other] = [0, 1].map(|shard| shards.key_on(shard, "k"));
        let (mut readers, mut client) = (Readers::of(&shards, &key, 1), weft.client());
        let writers = [
            "SET K V",
            "MULTI; DEL K; APPEND K V; EXEC",
            "EVAL return(redis.call('SET',KEYS[1],ARGV[1])) 1 K V",
            "EVAL return(redis.call('SET',KEYS[1],ARGV[1])) 2 K O V",
            "MSET K V O V",
            "MULTI; SET K V; EXEC NX nothing IFNE O none",
            "SET O V; RENAME O K",
            "WATCH K; MULTI; SET K V; EXEC",
            "WATCH K O; MULTI; SET K V; SET O V; EXEC",
        ];
        for (value, writer) in writers.into_iter().enumerate() {
            let commands = writer.replace(" K", &format!(" {key}")).replace(" O", &format!(" {other}")).replace(" V", &format!(" {value}"));
            let reply = readers.overlap(|| pipeline(&mut client, &commands));
            assert_eq!(client.call(&["GET", &key]).text(), Some(value.to_string()), "{mode:?}: {writer} has got {reply:?}");
        }
        must_have_no_locks(&shards);
    }
}

#[test]
fn the_writes_behind_a_writer_pass_with_it() {
    const WRITES: usize = 200;
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let (mut readers, mut clients) = (Readers::of(&shards, "k", 1), Vec::from_iter((0..WRITES).map(|_| weft.client())));
    let mut counts = readers.overlap(|| {
        clients.iter_mut().for_each(|client| client.send("INCR k"));
        Vec::from_iter(clients.iter_mut().map(|client| number(&client.receive())))
    });
    counts.sort_unstable();
    assert_eq!(counts, Vec::from_iter(1..=WRITES as i64));
    assert_eq!(readers.overlap(|| pipeline(&mut clients[0], &["INCR k"; WRITES].join("; "))), Reply::Integer(2 * WRITES as i64));
    assert!(readers.stops < WRITES * 3 / 4, "the readers have stopped {} times", readers.stops);
}

#[test]
fn a_queue_of_writes_takes_no_round_trip_for_each() {
    const WRITES: i64 = 300;
    let shards = Shards::fixed(Flavor::main(), 2);
    let server = &shards.servers()[shards.shard_of("k")];
    let proxy = FaultProxy::start(server.address());
    let setup = Weft::setup(&shards).through(&proxy, server).set("workers", 1);
    let admin = Administered::with(setup.set("transactions.lock_wait_timeout_ms", 15_000).set("transactions.lease_ms", 20_000));
    let (mut readers, mut clients) = (Readers::of(&shards, "k", 1), Vec::from_iter((0..WRITES).map(|_| admin.weft.client())));
    // The shard is far away, so one after the other the last writes would time out.
    proxy.mangle(|replies| {
        thread::sleep(Duration::from_millis(60));
        replies.to_vec()
    });
    let mut counts = readers.overlap(|| {
        clients.iter_mut().for_each(|client| client.send("INCR k"));
        Vec::from_iter(clients.iter_mut().map(|client| number(&client.receive())))
    });
    counts.sort_unstable();
    assert_eq!(counts, Vec::from_iter(1..=WRITES));
    assert!(["turnstile", "convoy"].iter().all(|way| admin.metric(&format!("weft_ways_total{{way=\"{way}\"}}")) > 0.0));
}

#[test]
fn after_a_convoy_has_met_a_reader_the_next_one_passes_whole() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let server = &shards.servers()[shards.shard_of("k")];
    let proxy = FaultProxy::start(server.address());
    let setup = Weft::setup(&shards).through(&proxy, server).set("workers", 1).set("upstream.reply_timeout_ms", 60_000);
    let weft = setup.set("transactions.lock_wait_timeout_ms", 60_000).set("transactions.lease_ms", 60_000).start();
    let (mut readers, [mut leader, mut follower, mut looker]) = (Readers::of(&shards, "k", 1), [0; 3].map(|_| weft.client()));
    // A script has a connection of its own, so holding it back delays nothing else.
    let script = "EVAL return(redis.call('SET',KEYS[1],ARGV[1])) 1 k ~last~";
    leader.must_ok(script);
    let first = readers.enter(60_000).unwrap();
    for (client, write) in [(&mut leader, "SET k first"), (&mut follower, "SET k ~held~")] {
        let before = waits(&mut looker);
        client.send(write);
        eventually(PATIENCE, "the leader has polled on the same connection meanwhile", || waits(&mut looker) > before + 20);
    }
    proxy.set(Way::Requests, "~held~", Fault::Hold);
    readers.leave(first);
    assert_eq!(leader.receive(), Reply::ok());
    proxy.must_spring();
    let second = readers.enter(60_000).expect("one reader is no reason to close");
    proxy.release();
    eventually(PATIENCE, "new readers have to wait", || readers.enter(60_000).map(|third| readers.leave(third)).is_none());
    // The follower leads the next convoy. Its own follower is held back for longer than a turnstile stays closed behind a write.
    let (before, begun) = (waits(&mut looker), std::time::Instant::now());
    leader.send(script);
    eventually(PATIENCE, "the new leader has polled meanwhile", || waits(&mut looker) > before + 60);
    proxy.set(Way::Requests, "~last~", Fault::Hold);
    readers.leave(second);
    assert_eq!(follower.receive(), Reply::ok());
    proxy.must_spring();
    let end = std::time::Instant::now() + 2 * begun.elapsed().min(Duration::from_secs(1));
    while std::time::Instant::now() < end {
        assert_eq!(readers.enter(60_000), None, "the convoy has not passed");
    }
    proxy.release();
    assert_eq!(leader.receive(), Reply::ok());
    leader.must_bulk("GET k", "~last~");
    must_have_no_locks(&shards);
}

#[test]
fn two_writers_that_read_each_others_key_both_pass() {
    let shards = Shards::fixed(Flavor::main(), 2);
    // Turnstiles that stopped each other would stay closed for longer than a writer waits.
    let wefts = [0, 1].map(|_| Weft::setup(&shards).set("transactions.lease_ms", 60_000).start());
    let [a, b, c, d] = [(0, "a"), (0, "b"), (1, "c"), (1, "d")].map(|(shard, name)| shards.key_on(shard, name));
    let write = |weft: &Weft, read: &str, written: &str, other: &str| {
        let (mut client, commands) = (weft.client(), format!("MULTI; INCR {written}; INCR {other}; EXEC IFNE {read} none"));
        (1..=20).for_each(|round| assert_eq!(pipeline(&mut client, &commands), Reply::array([round, round])));
    };
    let both = || thread::scope(|scope| drop((scope.spawn(|| write(&wefts[0], &a, &b, &c)), write(&wefts[1], &b, &a, &d))));
    Readers::of(&shards, &a, 1).overlap(|| Readers::of(&shards, &b, 2).overlap(both));
    must_have_no_locks(&shards);
}

#[test]
fn a_writer_behind_a_slow_reader_stops_no_other_reader() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::setup(&shards).set("transactions.lock_wait_timeout_ms", 300).start();
    let mut readers = Readers::of(&shards, "k", 1);
    let slow = readers.enter(60_000).unwrap();
    thread::scope(|scope| {
        let writer = scope.spawn(|| weft.client().must_err("SET k 1", "LOCKWAIT"));
        while !writer.is_finished() {
            let quick = readers.enter(60_000).expect("the turnstile is open");
            readers.leave(quick);
        }
    });
    readers.leave(slow);
    must_have_no_locks(&shards);
}

#[test]
fn no_reader_takes_the_turnstile_of_a_living_writer_away() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let server = &shards.servers()[shards.shard_of("k")];
    let proxy = FaultProxy::start(server.address());
    let setup = || Weft::setup(&shards).set("transactions.lock_wait_timeout_ms", 60_000).set("transactions.lease_ms", 16_000);
    let wefts = [setup().through(&proxy, server).set("upstream.reply_timeout_ms", 60_000).start(), setup().start()];
    let (mut readers, [mut writer, mut checker, mut looker]) = (Readers::of(&shards, "k", 1), [0, 1, 1].map(|at| wefts[at].client()));
    let mut slow = readers.enter(60_000).unwrap();
    writer.send("SET k 1");
    eventually(PATIENCE, "new readers have to wait", || {
        readers.enter(60_000).map(|next| readers.leave(std::mem::replace(&mut slow, next))).is_none()
    });
    // The last reader stays, so the turnstile stays closed for as long as it may. Then its unlock is late.
    proxy.set(Way::Requests, Script::Unlock.sha1(), Fault::Hold);
    proxy.must_spring();
    let commands = format!("MULTI; INCR {}; EXEC NX k", shards.key_on(1 - shards.shard_of("k"), "other"));
    thread::scope(|scope| {
        let checked = scope.spawn(|| pipeline(&mut checker, &commands));
        eventually(PATIENCE, "the checker has polled", || checked.is_finished() || waits(&mut looker) > 20);
        proxy.release();
        assert_eq!(checked.join().unwrap(), Reply::array([1]));
    });
    assert_eq!(counted(&mut looker, "locks_orphaned"), 0);
    readers.leave(slow);
    assert_eq!(writer.receive(), Reply::ok());
    must_have_no_locks(&shards);
}

#[test]
fn readers_hide_no_dead_one_from_a_writer() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::setup(&shards).set("sweep.interval_ms", 600_000).start();
    let mut readers = Readers::of(&shards, "k", 1);
    readers.enter(1).unwrap();
    readers.overlap(|| weft.client().must_ok("SET k 1"));
    must_have_no_locks(&shards);
}

#[test]
fn a_reader_opens_the_turnstile_of_a_dead_writer() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        let weft = Weft::setup(&shards).set("sweep.interval_ms", 600_000).start();
        let [key, other] = [0, 1].map(|shard| shards.key_on(shard, "k"));
        let mut writer = Readers::of(&shards, &key, 1);
        let name = weft_txn::internal_keys::shared_lock(&writer.batch.participant, key.as_bytes());
        writer.batch = Batch::new(shards.participant(&key), vec![KeyLock { key: name, mode: LockMode::Exclusive }], Vec::new());
        writer.enter(200).unwrap();
        weft.client().must_int(&["DBSIZE"], 0);
        assert_eq!(pipeline(&mut weft.client(), &format!("MULTI; INCR {other}; EXEC NX {key}")), Reply::array([1]));
        must_have_no_locks(&shards);
    }
}

/// Keeps one of `keys` locked exclusively at every moment, unless a new lock has to wait, until `work` is done.
fn with_overlapping_writers<T: Send>(shards: &Shards, keys: [&str; 2], work: impl FnOnce() -> T + Send) -> T {
    let [mut current, mut next] = [0, 1].map(|index| Readers::of(shards, keys[index], 1 + index as u32).writing());
    let mut owner = Some(eventually_some(PATIENCE, "the first writer enters", || current.enter(60_000)));
    thread::scope(|scope| {
        let worker = scope.spawn(work);
        while !worker.is_finished() {
            let successor = next.enter(60_000);
            if let Some(tid) = owner {
                current.leave(tid);
            }
            owner = successor;
            std::mem::swap(&mut current, &mut next);
        }
        if let Some(tid) = owner {
            current.leave(tid);
        }
        worker.join().unwrap()
    })
}

#[test]
fn every_kind_of_request_for_several_keys_passes_writers_that_overlap() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 2);
        let weft = Weft::setup(&shards).set("transactions.lock_wait_timeout_ms", 15_000).start();
        let other = shards.key_on(1 - shards.shard_of("{t}a"), "other");
        let mut client = weft.client();
        for (request, expected) in [
            ("MSET {t}a 1 {t}b 2", Reply::ok()),
            ("MGET {t}a {t}b", Reply::array(["1", "2"])),
            ("MSET {t}a 3 {t}b 4 OTHER 5", Reply::ok()),
            ("MGET {t}a {t}b OTHER", Reply::array(["3", "4", "5"])),
            ("MULTI; INCR {t}a; INCR {t}b; INCR OTHER; EXEC", Reply::array([4, 5, 6])),
            ("EVAL return(redis.call('INCR',KEYS[1])) 2 {t}a {t}b", Reply::Integer(5)),
            ("EVAL return(redis.call('INCR',KEYS[1])) 3 {t}a {t}b OTHER", Reply::Integer(6)),
            ("WATCH {t}a {t}b", Reply::ok()),
            ("MULTI; INCR {t}a; INCR {t}b; EXEC", Reply::array([7, 6])),
        ] {
            let commands = request.replace("OTHER", &other);
            let reply = with_overlapping_writers(&shards, ["{t}a", "{t}b"], || pipeline(&mut client, &commands));
            assert_eq!(reply, expected, "{mode:?}: {request}");
        }
        must_have_no_locks(&shards);
    }
}

#[test]
fn a_request_for_several_keys_stops_no_writer_of_another_key() {
    let shards = Shards::fixed(Flavor::main(), 2);
    let weft = Weft::setup(&shards).set("transactions.lock_wait_timeout_ms", 60_000).set("transactions.lease_ms", 60_000).start();
    let [a, b, c] = ["a", "b", "c"].map(|name| shards.key_on(0, name));
    let [mut busy, mut slow, mut bystander] = [(&a, 1), (&b, 2), (&c, 3)].map(|(key, proxy)| Readers::of(&shards, key, proxy).writing());
    let slow_owner = slow.enter(60_000).unwrap();
    let mut client = weft.client();
    client.send(&["MGET", &a, &b]);
    let mut owner = busy.enter(60_000);
    eventually(PATIENCE, "new writers have to wait", || {
        busy.leave(owner.unwrap());
        owner = busy.enter(60_000);
        owner.is_none()
    });

    let unrelated = bystander.enter(60_000).expect("its key has no turnstile");
    bystander.leave(unrelated);
    slow.leave(slow_owner);
    assert_eq!(client.receive(), Reply::Array(vec![Reply::Nil, Reply::Nil]));
    must_have_no_locks(&shards);
}
