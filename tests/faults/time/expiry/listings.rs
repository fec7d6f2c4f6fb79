//! A listing reaches a shard while a key has expired there that a transaction brings back. For clients, that key has never been gone.

use weft_txn::Script;

use super::*;

/// Two shards with one clock, and a key at each.
fn start(mode: Mode) -> (Wire, Clock) {
    let clock = Clock::ahead_by(0);
    let wire = Wire::before(Shards::with_clocks(mode, [clock.clone(), clock.clone()]), unhurried);
    wire.weft.client().must_ok(&["MSET", &wire.keys[0], "1", &wire.keys[1], "1"]);
    (wire, clock)
}

/// Another weft prepares `write` under a watch of the second key, which has ten seconds left, and dies.
fn leave_prepared(wire: &Wire, write: &str) {
    let mut doomed = unhurried(short_lease(&wire.shards)).env("WEFT_FAILPOINT", "before-commit").start();
    let mut client = doomed.client();
    client.must_int(&["EXPIRE", &wire.keys[1], "10"], 1);
    client.must_ok(&["WATCH", &wire.keys[1]]);
    send_transaction(&mut client, [format!("INCR {}", wire.keys[0]), write.to_owned()]);
    doomed.process().must_exit();
}

fn expire(wire: &Wire, clock: &Clock, seconds: i64) {
    clock.set(seconds);
    wire.shards.servers()[1].client().must_int(&["EXISTS", &wire.keys[1]], 0);
}

fn last_page(names: Reply) -> Reply {
    Reply::Array(vec!["0".into(), names])
}

#[test]
fn keys_and_scan_find_a_watched_key_that_has_expired_since_prepare() {
    for mode in Mode::ALL {
        let (wire, clock) = start(mode);
        let mut client = wire.weft.client();
        let key = wire.keys[1].as_str();
        let found = Reply::array([key]);
        let nothing = Reply::Array(Vec::new());
        let persist = format!("PERSIST {key}");
        let cases = [
            (format!("KEYS ***{key}"), &persist, found.clone()),
            (format!("SCAN 0 COUNT 1000 MATCH ***{key} TYPE string"), &persist, last_page(found.clone())),
            (format!("KEYS ***{key}"), &format!("SET {key} 2"), found),
            (format!("SCAN 0 COUNT 1000 MATCH ***{key} TYPE hash"), &persist, last_page(nothing.clone())),
            ("KEYS ***other".to_owned(), &persist, nothing.clone()),
            (format!("KEYS ***{key}"), &format!("DEL {key}"), nothing),
        ];
        for ((listing, write, expected), round) in cases.into_iter().zip(1..) {
            wire.proxy.set(Way::Requests, "***", Fault::Hold);
            client.send(&listing);
            wire.proxy.must_spring();
            leave_prepared(&wire, write);
            expire(&wire, &clock, 30 * round);
            wire.proxy.release();
            assert_eq!(client.receive(), expected, "{mode:?}: {listing} beside {write}");
        }
    }
}

#[test]
fn dbsize_counts_a_watched_key_that_has_expired_since_prepare() {
    for mode in Mode::ALL {
        let (wire, clock) = start(mode);
        let mut client = wire.weft.client();
        let persist = format!("PERSIST {}", wire.keys[1]);
        // DBSIZE waits for the transaction that its first count finds. The next one prepares before its second count.
        leave_prepared(&wire, &persist);
        expire(&wire, &clock, 30);
        wire.proxy.set_after(1, Way::Requests, Script::Keyspace.sha1(), Fault::Hold);
        client.send("DBSIZE");
        wire.proxy.must_spring();
        leave_prepared(&wire, &persist);
        expire(&wire, &clock, 60);
        wire.proxy.release();
        assert_eq!(client.receive(), 2.into(), "{mode:?}");
    }
}

#[test]
fn scan_finds_a_key_that_has_expired_since_a_script_has_read_it() {
    for mode in Mode::ALL {
        let (wire, clock) = start(mode);
        let other = unhurried(short_lease(&wire.shards)).start();
        let mut writer = wire.weft.client();
        let mut lister = other.client();
        let key = wire.keys[1].as_str();
        let shard = &wire.shards.servers()[1];
        writer.must_int(&["EXPIRE", key, "10"], 1);
        wire.proxy.set(Way::Requests, Script::PrepareFull.sha1(), Fault::Hold);
        writer.send(&["EVAL", "redis.call('GET', KEYS[1]) return redis.call('PERSIST', KEYS[2])", "2", &wire.keys[0], key]);
        wire.proxy.must_spring();
        expire(&wire, &clock, 11);
        let pages = shard.calls("scan");
        lister.send(&format!("SCAN 0 COUNT 1000 MATCH {key}"));
        eventually(PATIENCE, "the shard has answered the page", || shard.calls("scan") > pages);
        wire.proxy.release();
        assert_eq!(writer.receive(), 1.into());
        assert_eq!(lister.receive(), last_page(Reply::array([key])), "{mode:?}");
    }
}

#[test]
fn a_shard_that_forbids_eval_still_lists_its_keys() {
    let shards = static_shards(2);
    let weft = Weft::start(&shards);
    let mut client = weft.client();
    client.must_ok("SET key 1");
    for server in shards.servers() {
        server.client().must_ok("ACL SETUSER default -eval");
    }
    assert_eq!(client.call("KEYS *"), Reply::array(["key"]));
    assert_eq!(client.call("SCAN 0 COUNT 1000"), last_page(Reply::array(["key"])));
}
