//! An EXEC meets a lock, and shared locks stand in for its watch until the keys are watched again. No write in that time goes unnoticed.

use super::*;
use crate::support::{Fault, FaultProxy, PATIENCE, Way, encode, eventually, eventually_some};

/// A client with a weft of its own, which reaches one shard through a fault proxy.
struct Party {
    client: Client,
    weft: Weft,
    proxy: FaultProxy,
}

impl Party {
    fn start(shards: &Shards, shard: usize, lease: Duration) -> Self {
        let server = &shards.servers()[shard];
        let proxy = FaultProxy::start(server.address());
        let setup = Weft::setup(shards).set("workers", 1).through(&proxy, server);
        let weft = setup.set("transactions.lease_ms", lease.as_millis()).set("transactions.lock_wait_timeout_ms", 60_000).start();
        Self { client: weft.client(), weft, proxy }
    }

    /// Sends a transaction that writes the `locked` key at the second shard, and stops it before it watches its keys again.
    fn meet_lock(&mut self, shards: &Shards, locked: &str) {
        let shares = || shards.internal_keys().iter().filter(|(_, name)| kind(name) == 's').count();
        let before = shares();
        self.proxy.set(Way::Requests, "$5\r\nWATCH\r\n", Fault::Split);
        send_transaction(&mut self.client, [format!("SET {locked} stale")]);
        self.proxy.must_spring();
        eventually(PATIENCE, "shared locks stand in for the watch", || shares() > before);
    }

    /// Returns when its write of `key`, at the second shard, has either happened or met a lock.
    fn must_try(&self, shards: &Shards, key: &str) {
        eventually(PATIENCE, "the write has reached its shard", || exists(shards, key) || self.has_waited());
    }

    fn has_waited(&self) -> bool {
        !self.weft.client().call("INFO weft").text().unwrap().contains("\nlock_waits:0\r")
    }
}

fn exists(shards: &Shards, key: &str) -> bool {
    shards.servers()[1].client().call(&["EXISTS", key]) == 1.into()
}

#[test]
fn a_pipeline_that_holds_the_key_waits_until_the_watcher_watches_again_or_is_dead() {
    const COUNT: &str = "EVAL return(redis.call('INCR',KEYS[1])) 1";
    let (shards, mut rounds) = (static_shards(3), 0..);
    for dies in [false, true] {
        let mut watcher = Party::start(&shards, 1, if dies { LEASE } else { PATIENCE });
        // A pipeline that does not get its locks quickly goes without any, and cannot show the case.
        let (mut writer, key) = eventually_some(PATIENCE, "a pipeline holds the key", || {
            let (mut writer, round) = (Party::start(&shards, 1, PATIENCE), rounds.next()?);
            let keys = Vec::from_iter((0..30).map(|number| shards.key_on(number % 3, &format!("k{round}-{number}-"))));
            // A connection's first scripts go a few at a time.
            writer.client.send_raw(Vec::from_iter((0..8).flat_map(|number| encode(&format!("{COUNT} first{round}-{number}")))));
            writer.client.must_receive(":1\r\n".repeat(8));
            watcher.client.must_ok("UNWATCH");
            watcher.client.must_ok(&["WATCH", &keys[16]]);
            writer.proxy.set(Way::Requests, ":__weft:client", Fault::Hold);
            writer.client.send_raw(Vec::from_iter(keys.iter().flat_map(|key| encode(&format!("{COUNT} {key}")))));
            writer.proxy.must_spring();
            exists(&shards, &shards.lock_of(&keys[16])).then(|| (writer, keys[16].clone()))
        });
        watcher.meet_lock(&shards, &key);
        writer.proxy.release();
        if dies {
            watcher.weft.process().kill();
        } else {
            writer.must_try(&shards, &key);
            watcher.proxy.release();
            assert_eq!(watcher.client.receive(), Reply::NilArray);
        }
        writer.client.must_receive(":1\r\n".repeat(30));
        writer.client.must_bulk(&["GET", &key], "1");
    }
}

/// Counts at a key of the group of its declared key.
const TAGGED: &str = "EVAL return(redis.call('INCR',KEYS[1]..ARGV[1])) 1";

#[test]
fn a_script_that_computes_the_name_of_the_key_waits_until_the_watcher_watches_again() {
    let shards = static_shards(2);
    let (tag, locked) = (format!("{{{}}}", shards.key_on(1, "tag")), shards.key_on(1, "locked"));
    let [mut watcher, mut writer] = [(); 2].map(|()| Party::start(&shards, 1, PATIENCE));
    watcher.client.must_ok(&format!("WATCH {tag}k"));
    shards.lock(&locked, "1-1-1-1", 9_999_999_999_999);
    watcher.meet_lock(&shards, &locked);
    writer.client.send(&format!("{TAGGED} {tag} k"));
    writer.must_try(&shards, &format!("{tag}k"));
    watcher.proxy.release();
    assert_eq!(writer.client.receive(), 1.into());
    shards.unlock(&locked, "1-1-1-1");
    assert_eq!(watcher.client.receive(), Reply::NilArray);
    writer.client.must_nil(&["GET", &locked]);
}

#[test]
fn the_commit_of_such_a_script_counts_as_a_write() {
    let shards = static_shards(2);
    let tag = format!("{{{}}}", shards.key_on(1, "tag"));
    let ([mut writer, mut watcher], key) = ([0, 1].map(|shard| Party::start(&shards, shard, PATIENCE)), format!("{tag}k"));
    // Only a script that is known to keep to its group is staged as it is.
    writer.client.must_int(&format!("{TAGGED} {tag} first"), 1);
    watcher.client.must_ok(&["WATCH", &key]);
    writer.proxy.set(Way::Requests, "~held~", Fault::Hold);
    send_transaction(&mut writer.client, [format!("{TAGGED} {tag} k"), format!("APPEND {} ~held~", shards.key_on(0, "other"))]);
    writer.proxy.must_spring();
    eventually(PATIENCE, "the script is prepared", || exists(&shards, &shards.lock_of(&tag)));
    watcher.meet_lock(&shards, &key);
    writer.proxy.release();
    assert_eq!(writer.client.receive(), integers([1, 6]));
    watcher.proxy.release();
    assert_eq!(watcher.client.receive(), Reply::NilArray);
    writer.client.must_bulk(&["GET", &key], "1");
}

#[test]
fn a_transaction_that_has_locked_the_key_breaks_the_watch_only_if_it_writes_it() {
    let shards = static_shards(2);
    let (tag, other) = (format!("{{{}}}", shards.key_on(1, "tag")), shards.key_on(0, "other"));
    let ([mut writer, mut watcher], key) = ([0, 1].map(|shard| Party::start(&shards, shard, PATIENCE)), format!("{tag}k"));
    writer.client.must_int(&format!("{TAGGED} {tag} first"), 1);
    for (command, exec, locked, writes) in [
        (format!("GET {key}"), format!("EXEC IFEQ {key} 1"), &key, false),
        (format!("SETNX {key} 2"), "EXEC".to_owned(), &key, false),
        (format!("SET {tag} 2"), "EXEC".to_owned(), &tag, false),
        (format!("{TAGGED} {tag} beside"), "EXEC".to_owned(), &tag, false),
        (format!("SET {key} 1"), "EXEC".to_owned(), &key, true),
        (format!("{TAGGED} {tag} k"), "EXEC".to_owned(), &tag, true),
    ] {
        for own in [vec![&key], vec![&key, &shards.key_on(0, "own")]] {
            watcher.client.must_ok(&["SET", &key, "1"]);
            watcher.client.must_ok(&["WATCH", &key]);
            writer.proxy.set(Way::Requests, "~held~", Fault::Hold);
            writer.client.must_ok("MULTI");
            [&command, &format!("APPEND {other} ~held~")].into_iter().for_each(|command| writer.client.must_queue(command));
            writer.client.send(&exec);
            writer.proxy.must_spring();
            eventually(PATIENCE, "the writer is prepared", || exists(&shards, &shards.lock_of(locked)));
            // The writer commits before the watcher has heard that a lock was in its way.
            watcher.proxy.set(Way::Replies, "WEFTLOCKED", Fault::Hold);
            send_transaction(&mut watcher.client, own.iter().map(|key| format!("SET {key} mine")));
            watcher.proxy.must_spring();
            writer.proxy.release();
            assert_eq!(writer.client.receive().items().map(<[Reply]>::len), Some(2));
            watcher.proxy.release();
            let expected = if writes { Reply::NilArray } else { Reply::Array(vec![Reply::ok(); own.len()]) };
            assert_eq!(watcher.client.receive(), expected, "{command}; {exec}, beside SETs of {own:?}");
        }
    }
}

#[test]
fn before_a_single_server_a_script_that_does_not_declare_a_watched_key_waits_for_the_exec() {
    const ANY: &str = "EVAL return(redis.call('INCR',ARGV[1]))";
    const LIBRARY: &str = "#!lua name=lib\nredis.register_function('add', function(_, args) return redis.call('INCR', args[1]) end)";
    let shards = static_shards(1);
    let mut server = shards.servers()[0].client();
    server.must_bulk(&["FUNCTION", "LOAD", LIBRARY], "lib");
    let mut watcher = Party::start(&shards, 0, PATIENCE);
    for call in [format!("{ANY} 0"), format!("{ANY} 1 declared"), "FCALL add 0".to_owned()] {
        let mut writer = Party::start(&shards, 0, PATIENCE);
        writer.client.call(&format!("{call} k"));
        watcher.client.must_ok("SET k 0");
        watcher.client.must_ok("WATCH k");
        // The commit has the command in this form, and the prepare has it packed.
        watcher.proxy.set(Way::Requests, "$3\r\n100\r\n", Fault::Hold);
        send_transaction(&mut watcher.client, ["SET k 100", "EVAL return(1) 1 other"].map(str::to_owned));
        watcher.proxy.must_spring();
        writer.client.send(&format!("{call} k"));
        eventually(PATIENCE, "the script has reached the server", || server.call("GET k") != "0".into() || writer.has_waited());
        watcher.proxy.release();
        assert_eq!(watcher.client.receive(), Reply::Array(vec![Reply::ok(), 1.into()]));
        assert_eq!(writer.client.receive(), 101.into(), "{call}");
    }
}
