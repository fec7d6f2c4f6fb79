//! A key expires between prepare and commit. The commands find it as a watch or a check has vouched for it.

mod listings;
mod prepares;

use super::*;
use crate::faults::wire::Wire;
use crate::support::{Clock, Fault, Flavor, PATIENCE, Shards, Way, Weft, encode, eventually};

/// Two shards, the first with a clock of its own. Its key lives for ten seconds.
struct Scene {
    wire: Wire,
    clock: Clock,
    client: Client,
}

/// A weft whose prepares have 2.5 s, and whose keys must live for 5 s then. It waits for a request that a test holds back.
fn unhurried(setup: Setup) -> Setup {
    let setup = setup.set("upstream.reply_timeout_ms", 60_000);
    setup.set("workers", 1).set("sweep.interval_ms", 600_000).set("transactions.lease_ms", 20_000)
}

impl Scene {
    fn start(mode: Mode, change: impl FnOnce(Setup) -> Setup) -> Self {
        let clock = Clock::ahead_by(0);
        let wire = Wire::before(Shards::with_clocks(mode, [clock.clone(), Clock::ahead_by(0)]), |setup| change(unhurried(setup)));
        Self { client: wire.weft.client(), wire, clock }
    }

    /// Lets the first key expire after its prepare. `commands` name it `X`. Returns their replies.
    #[track_caller]
    fn exec(&mut self, watched: &[String], commands: &[&str]) -> Vec<Reply> {
        self.exec_between(&format!("WATCH X {}", watched.join(" ")), commands, "EXEC")
    }

    /// Like [`exec`](Self::exec), with any command before MULTI and any `exec`.
    #[track_caller]
    fn exec_between(&mut self, first: &str, commands: &[&str], exec: &str) -> Vec<Reply> {
        let (wire, key) = (&self.wire, &self.wire.keys[0]);
        self.clock.set(0);
        self.client.must_ok(&format!("SET {key} 1000 EX 10"));
        let named = |command: &&str| command.replace(" X", &format!(" {key}"));
        self.client.must_ok(&named(&first));
        let before = wire.shards.internal_keys();
        wire.proxy.set(Way::Replies, "prepared", Fault::Hold);
        self.client.must_ok("MULTI");
        commands.iter().map(named).chain([format!("APPEND {} x", wire.keys[1])]).for_each(|command| self.client.must_queue(&command));
        self.client.send(&named(&exec));
        wire.proxy.must_spring();
        eventually(PATIENCE, "the first shard is prepared", || left(&wire.shards, &before).contains(&(0, 't')));
        // Redis 7.0 reads its clock again for a script. On a busy machine, the 2 ms of a revived key could be over by then.
        self.clock.stop_at(20);
        wire.shards.servers()[0].client().must_int(&["EXISTS", key], 0);
        wire.proxy.release();
        let reply = self.client.receive();
        self.clock.set(21);
        let (_, replies) = reply.items().and_then(<[Reply]>::split_last).unwrap_or_else(|| panic!("{reply:?}"));
        replies.to_vec()
    }

    fn time_to_live(&mut self) -> Reply {
        self.client.call(&["TTL", &self.wire.keys[0]])
    }
}

#[test]
fn commands_find_the_key_of_a_condition_that_has_expired_since_prepare() {
    for mode in Mode::ALL {
        let mut scene = Scene::start(mode, |setup| setup);
        for command in ["DECR X", "EVAL return(redis.call('DECR',KEYS[1])) 1 X"] {
            for (first, exec) in [("UNWATCH", "EXEC xx X"), ("UNWATCH", "EXEC IFEQ X 1000 xx X"), ("WATCH X", "EXEC xx X")] {
                assert_eq!(scene.exec_between(first, &[command], exec), [Reply::Integer(999)], "{command}; {exec}");
                eventually(PATIENCE, "the key expires again", || scene.time_to_live() == Reply::Integer(-2));
            }
        }
    }
}

#[test]
fn a_key_that_a_command_on_copies_has_found_expired_stays_absent() {
    let shards = Shards::fixed(Flavor::main(), 3);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    let [short, empty, union] = [0, 1, 2].map(|shard| shards.key_on(shard, "k"));
    for call in [format!("ZUNIONSTORE {union} 2 {empty} {short}"), format!("ZUNION 2 {empty} {short}")] {
        for _ in 0..100 {
            client.must_int(&format!("ZADD {short} 1 member"), 1);
            client.must_int(&format!("PEXPIRE {short} 6"), 1);
            while ![Reply::Integer(0), Reply::Array(Vec::new())].contains(&client.call(&call)) {}
            client.must_int(&format!("EXISTS {short}"), 0);
        }
    }
}

#[test]
fn the_copy_of_a_conditions_key_does_not_expire_where_it_is_computed() {
    let Scene { wire, clock, mut client } = Scene::start(Mode::Static, |setup| setup);
    let (home, key) = (&wire.keys[0], &wire.keys[1]);
    clock.set(120);
    client.must_ok(&["SET", home, &String::from_iter((0..50).map(|number| number.to_string()))]);
    client.must_ok(&format!("SET {key} 1000 EX 60"));
    client.must_ok("MULTI");
    client.must_queue(&format!("DECR {key}"));
    client.must_queue(&format!("COPY {key} {home}"));
    client.must_reply(&format!("EXEC IFEQ {key} 1000"), integers([999, 0]));
}

#[test]
fn a_copy_that_has_expired_by_its_commit_still_breaks_the_watch_of_an_absent_key() {
    for mode in Mode::ALL {
        let Scene { wire, clock, mut client } = Scene::start(mode, |setup| setup);
        let (mut watcher, [destination, source]) = (wire.weft.client(), [&wire.keys[0], &wire.keys[1]]);
        client.must_ok(&format!("SET {source} 1 EX 10"));
        watcher.must_ok(&["WATCH", destination]);
        wire.proxy.set(Way::Replies, "prepared", Fault::Hold);
        client.send(&["RENAME", source, destination]);
        wire.proxy.must_spring();
        clock.set(20);
        wire.proxy.release();
        assert_eq!(client.receive(), Reply::ok());
        send_transaction(&mut watcher, increments(&wire.keys[..1]));
        assert_eq!(watcher.receive(), Reply::NilArray, "{mode:?}");
        client.must_int(&["EXISTS", source, destination], 0);
    }
}

#[test]
fn commands_find_a_watched_key_that_has_expired_since_prepare() {
    for mode in Mode::ALL {
        let mut scene = Scene::start(mode, |setup| setup);
        assert_eq!(scene.exec(&[], &["INCR X"]), [1001.into()], "{mode:?}");
        assert_eq!(scene.time_to_live(), (-2).into(), "it has expired all the same");
        assert_eq!(scene.exec(&[], &["GET X", "STRLEN X"]), ["1000".into(), 4.into()]);
        assert_eq!(scene.time_to_live(), (-2).into());
        assert_eq!(scene.exec(&[], &["EVAL return(redis.call('incr',KEYS[1])) 1 X"]), [1001.into()]);
        assert_eq!(scene.time_to_live(), (-2).into());
        assert_eq!(scene.exec(&[], &["INCR X", "PERSIST X"]), [1001.into(), 1.into()]);
        scene.client.must_bulk(&["GET", &scene.wire.keys[0]], "1001");
        // With two watched slots at a node, EXEC holds its keys first.
        let beside = scene.wire.shards.key_on(0, "beside");
        assert_eq!(scene.exec(&[beside], &["INCR X"]), [1001.into()]);
        assert_eq!(scene.time_to_live(), (-2).into());
    }
}

#[test]
fn a_cache_answers_nil_if_a_watched_key_expires_before_it_is_read() {
    let clock = Clock::ahead_by(0);
    let shards = Shards::with_clocks(Mode::Static, [clock.clone(), Clock::ahead_by(0)]);
    shards.servers().iter().for_each(|server| server.client().must_ok("CONFIG SET maxmemory 1gb maxmemory-policy allkeys-lru"));
    let wire = Wire::before(shards, unhurried);
    let (mut client, key) = (wire.weft.client(), &wire.keys[0]);
    for (seconds, expected) in [(0, Reply::Array(vec!["1000".into(), Reply::Nil])), (20, Reply::NilArray)] {
        client.must_ok(&format!("SET {key} 1000 EX 10"));
        client.must_ok(&format!("WATCH {key}"));
        let before = wire.shards.internal_keys();
        wire.proxy.set(Way::Replies, "prepared", Fault::Hold);
        send_transaction(&mut client, [format!("GET {key}"), format!("HGET {} field", wire.keys[1])]);
        wire.proxy.must_spring();
        eventually(PATIENCE, "the first shard is prepared", || left(&wire.shards, &before).contains(&(0, 't')));
        clock.set(seconds);
        wire.proxy.release();
        assert_eq!(client.receive(), expected);
    }
}

#[test]
fn a_key_that_expires_while_a_lock_stands_in_for_its_watch_breaks_it() {
    for (mode, spans_shards) in Mode::ALL.into_iter().flat_map(|mode| [(mode, false), (mode, true)]) {
        let clock = Clock::ahead_by(0);
        let wire = Wire::before(Shards::with_clocks(mode, [Clock::ahead_by(0), clock.clone()]), unhurried);
        let (mut client, key) = (wire.weft.client(), &wire.keys[1]);
        let locked = if spans_shards { wire.keys[0].clone() } else { format!("{{{key}}}beside") };
        client.must_ok(&format!("SET {key} 1000 EX 10"));
        client.must_ok(&["WATCH", key]);
        wire.shards.lock(&locked, "1-1-1-1", 9_999_999_999_999);
        let executed = wire.shards.servers()[1].calls("exec");
        wire.proxy.set(Way::Requests, "$5\r\nWATCH\r\n", Fault::Split);
        send_transaction(&mut client, [format!("INCR {key}"), format!("INCR {locked}")]);
        wire.proxy.must_spring();
        eventually(PATIENCE, "EXEC has consumed the watch", || wire.shards.servers()[1].calls("exec") > executed);
        let mut refusing = wire.shards.servers()[wire.shards.shard_of(&locked)].client();
        eventually(PATIENCE, "the lock has been met", || refusing.call("INFO errorstats").text().unwrap().contains("WEFTLOCKED"));
        clock.set(20);
        wire.shards.unlock(&locked, "1-1-1-1");
        wire.proxy.release();
        assert_eq!(client.receive(), Reply::NilArray, "{mode:?}, over shards: {spans_shards}");
        client.must_int(&["EXISTS", key, &locked], 0);
    }
}

#[test]
fn a_watched_key_cannot_meet_a_condition_by_expiring() {
    let clock = Clock::ahead_by(0);
    let shards = Shards::with_clocks(Mode::Cluster, [Clock::ahead_by(0), clock.clone()]);
    let wire = Wire::before(shards, |setup| setup.set("workers", 1).set("sweep.interval_ms", 600_000));
    let (mut client, key) = (wire.weft.client(), &wire.keys[1]);
    for (condition, seconds) in [("NX X", 20), ("IFNE X 1000", 20), ("NX {X}twin", 20), ("IFNE X 1", 0)] {
        clock.set(0);
        client.must_ok(&format!("SET {key} 1000 EX 15"));
        client.must_ok(&format!("SET {{{key}}}twin 1000 EX 15"));
        // With two watched slots at a node, EXEC holds its keys first.
        client.must_ok(&["WATCH", key, &wire.shards.key_on(1, "beside")]);
        let checked = if condition.contains("twin") { format!("{{{key}}}twin") } else { key.clone() };
        wire.proxy.set(Way::Requests, encode(&["EXISTS", &checked]), Fault::Hold);
        client.must_ok("MULTI");
        client.must_queue(&["APPEND", key, "-after"]);
        client.must_queue(&["INCR", &wire.keys[0]]);
        client.send(&format!("EXEC {}", condition.replace(" X", &format!(" {key}")).replace("{X", &format!("{{{key}"))));
        wire.proxy.must_spring();
        clock.set(seconds);
        wire.proxy.release();
        assert_eq!(client.receive(), if seconds == 0 { integers([10, 1]) } else { Reply::NilArray }, "{condition}");
    }
}

#[test]
fn a_read_for_a_group_takes_from_a_stream_that_has_expired_since_its_check() {
    for mode in Mode::ALL {
        let mut scene = Scene::start(mode, |setup| setup);
        let (wire, client) = (&scene.wire, &mut scene.client);
        for key in &wire.keys {
            client.must_ok(&format!("XGROUP CREATE {key} g 0 MKSTREAM"));
            client.must_bulk(&format!("XADD {key} 1-0 f v"), "1-0");
        }
        let (all, entries) = (wire.keys.join(" "), client.call(&format!("XREAD STREAMS {} 0 0", wire.keys.join(" "))));
        client.must_int(&["EXPIRE", &wire.keys[0], "10"], 1);
        wire.proxy.set(Way::Requests, "~held~", Fault::Hold);
        client.send(&format!("XREADGROUP GROUP g ~held~ STREAMS {all} > >"));
        wire.proxy.must_spring();
        scene.clock.set(20);
        wire.proxy.release();
        assert_eq!(client.receive(), entries, "{mode:?}");
        client.must_int(&["XACK", &wire.keys[1], "g", "1-0"], 1);
        assert_eq!(scene.time_to_live(), (-2).into());
    }
}

#[test]
fn a_watched_stream_comes_back_with_what_its_consumers_have_done() {
    for mode in Mode::ALL {
        let clock = Clock::ahead_by(0);
        let wire = Wire::before(Shards::with_clocks(mode, [Clock::ahead_by(0), clock.clone()]), unhurried);
        let stream = &wire.keys[1];
        let mut client = wire.weft.client();
        let mut shard = wire.shards.servers()[1].client();
        let reading = [format!("XPENDING {stream} g"), format!("EXISTS {stream}")];
        let writing = [format!("XACK {stream} g 1-0"), format!("PERSIST {stream}")];
        for [look, other] in [reading, writing] {
            clock.set(0);
            client.call(&["DEL", stream]);
            client.must_ok(&format!("XGROUP CREATE {stream} g 0 MKSTREAM"));
            for id in ["1-0", "2-0"] {
                client.must_bulk(&format!("XADD {stream} {id} f v"), id);
            }
            client.call(&format!("XREADGROUP GROUP g first COUNT 1 STREAMS {stream} >"));
            client.must_int(&["EXPIRE", stream, "10"], 1);
            client.must_ok(&["WATCH", stream]);

            // Consumers work between the first copy and prepare. They meet no lock yet, and break no watch.
            wire.proxy.set(Way::Requests, "~held~", Fault::Hold);
            send_transaction(&mut client, [look.clone(), other, format!("EXISTS {{{stream}}}~held~"), format!("GET {}", wire.keys[0])]);
            wire.proxy.must_spring();
            shard.must_int(&["XACK", stream, "g", "1-0"], 1);
            shard.call(&format!("XREADGROUP GROUP g second STREAMS {stream} >"));
            let expected = shard.call(&look);

            // The stream expires between prepare and commit.
            wire.proxy.set(Way::Replies, "prepared", Fault::Hold);
            wire.proxy.release();
            wire.proxy.must_spring();
            clock.stop_at(20);
            shard.must_int(&["EXISTS", stream], 0);
            wire.proxy.release();
            assert_eq!(client.receive(), Reply::Array(vec![expected, 1.into(), 0.into(), Reply::Nil]), "{mode:?}");
            clock.set(21);
        }
    }
}

#[test]
fn a_resolver_finds_the_key_too() {
    for mode in Mode::ALL {
        let clock = Clock::ahead_by(0);
        let shards = Shards::with_clocks(mode, [clock.clone(), clock.clone()]);
        must_be_found_by(&shards, &clock, short_lease(&shards));
    }
}

/// A weft dies before its commit, and the `survivor` comes when a watched key has long expired by the `clock` of the `shards`.
pub(in crate::faults) fn must_be_found_by(shards: &Shards, clock: &Clock, survivor: Setup) {
    let (mut doomed, keys) = (short_lease(shards).env("WEFT_FAILPOINT", "before-commit").start(), keys(shards, 2, "k"));
    let mut client = doomed.client();
    client.must_ok(&format!("SET {} 1000 EX 10", keys[0]));
    client.must_ok(&["WATCH", &keys[0]]);
    send_transaction(&mut client, increments(&keys).chain([format!("EXPIRE {} 100", keys[0])]));
    doomed.process().must_exit();
    clock.set(60);
    survivor.start().client().must_reply(&format!("MGET {}", keys.join(" ")), Reply::array(["1001", "1"]));
}

#[test]
fn a_key_that_lives_keeps_its_time_and_a_large_one_is_not_copied_long_before_its_end() {
    let shards = static_shards(2);
    let (weft, keys) = (short_lease(&shards).start(), keys(&shards, 2, "k"));
    let (mut client, mut shard) = (weft.client(), shards.servers()[0].client());
    for (length, is_copied) in [(100_000, false), (10, true)] {
        client.must_ok(&["SET", &keys[0], &"x".repeat(length), "EX", "18"]);
        let expires = client.call(&["PEXPIRETIME", &keys[0]]);
        client.must_ok(&["WATCH", &keys[0]]);
        send_transaction(&mut client, keys.iter().map(|key| format!("STRLEN {key}")));
        assert_eq!(client.receive(), integers([length as i64, 0]));
        client.must_reply(&["PEXPIRETIME", &keys[0]], expires);
        assert_eq!(shard.call("INFO commandstats").text().unwrap().contains("cmdstat_dump"), is_copied);
    }
}
