//! A transaction whose keys are all on one participant, and that no other transaction conflicts with, is sent as one write. On a static
//! shard it goes in a batch with other writes, its SETs as one MSET. In a cluster it is one script.

use weft_txn::Script;

use super::*;
use crate::faults::wire::{Wire, call_of};
use crate::support::{Fault, PATIENCE, Way, encode, eventually};

/// Two keys of one participant, on the shard behind the fault proxy, and a client. Its worker already has a connection for writes to that
/// shard.
fn stage(mode: Mode, isolation: &str) -> (Wire, Client, [String; 2]) {
    let wire = Wire::with(mode, |setup| setup.set("workers", 1).set("isolation", isolation));
    let keys = ["a", "b"].map(|name| format!("{{{}}}{name}", wire.keys[1]));
    let (mut client, mut server) = (wire.weft.client(), wire.shards.servers()[1].client());
    let mut scripts = || {
        let info = server.call("INFO commandstats").text().unwrap();
        info.lines().find(|line| line.starts_with("cmdstat_evalsha:")).map(str::to_owned)
    };
    // Only a transaction that ran without a script shows that weft has heard the answer to its check of the lock set.
    eventually(PATIENCE, "it is armed", || {
        let before = scripts();
        client.send_raw(pipeline(&[format!("SET {} 0", wire.keys[1])], ""));
        client.must_receive("+OK\r\n+QUEUED\r\n*1\r\n+OK\r\n");
        mode == Mode::Cluster || scripts() == before
    });
    (wire, client, keys)
}

/// The first bytes of a transaction of SETs on the wire. The bare word MSET is also in the scripts that a new connection loads.
fn begins(mode: Mode) -> String {
    if mode == Mode::Static { "$4\r\nMSET\r\n".to_owned() } else { call_of(Script::Runs) }
}

/// `MULTI`, `commands`, `EXEC` and the command `behind`, in one write. Only without that does EXEC take the direct route.
fn pipeline(commands: &[String], behind: &str) -> Vec<u8> {
    let all = std::iter::once("MULTI").chain(commands.iter().map(String::as_str)).chain(["EXEC", behind]);
    all.filter(|command| !command.is_empty()).flat_map(encode).collect()
}

fn sets([a, b]: &[String; 2], value: usize) -> Vec<String> {
    vec![format!("SET {a} {value}"), format!("SET {b} {value}")]
}

fn count(wire: &Wire, name: &str) -> String {
    let info = wire.weft.client().call("INFO").text().unwrap_or_default();
    let line = info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':').map(str::to_owned));
    line.unwrap_or_else(|| panic!("INFO has no {name}"))
}

#[test]
fn it_is_answered_like_any_transaction() {
    for (mode, has_other_lock) in [(Mode::Static, false), (Mode::Static, true), (Mode::Cluster, false)] {
        let (wire, mut client, [a, b]) = stage(mode, "strict");
        if has_other_lock {
            wire.shards.lock(&wire.keys[1], "1-1-1-1", 9_999_999_999_999);
        }
        let before = count(&wire, "txn_one_phase_committed");
        client.send_raw(pipeline(&[format!("SET {a} 1"), format!("SET {b} 1")], &format!("GET {a}")));
        client.must_receive("+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n+OK\r\n+OK\r\n$1\r\n1\r\n");
        let large = "x".repeat(300_000);
        let mixed = [format!("SET {a} {large}"), format!("LPUSH {a} 1"), format!("INCR {b}"), format!("GET {a}"), format!("APPEND {b} 5")];
        client.send_raw(pipeline(&mixed, &format!("GET {b}")));
        client.must_receive("+OK\r\n+QUEUED\r\n+QUEUED\r\n+QUEUED\r\n+QUEUED\r\n+QUEUED\r\n*5\r\n+OK\r\n-WRONGTYPE ");
        client.must_receive("Operation against a key holding the wrong kind of value\r\n:2\r\n");
        client.must_receive(format!("${}\r\n{large}\r\n:2\r\n$2\r\n25\r\n", large.len()));
        let after = count(&wire, "txn_one_phase_committed");
        assert_eq!(after.parse::<u64>().ok(), before.parse::<u64>().ok().map(|before| before + 2), "{mode:?}");
        assert_eq!(count(&wire, "errorstat_WRONGTYPE"), "count=1", "{mode:?}");
    }
}

#[test]
fn what_comes_behind_it_comes_after_it() {
    for (mode, isolation) in [(Mode::Static, "strict"), (Mode::Static, "relaxed"), (Mode::Cluster, "strict"), (Mode::Cluster, "relaxed")] {
        let (wire, mut client, keys) = stage(mode, isolation);
        wire.proxy.set(Way::Requests, begins(mode), Fault::Hold);
        client.send_raw(pipeline(&sets(&keys, 1), ""));
        wire.proxy.must_spring();
        client.send(&["GET", &keys[1]]);
        client.send_raw(encode(&format!("SET {} 2", keys[1])));
        client.must_stay_silent(Duration::from_millis(50));
        wire.proxy.release();
        client.must_receive("+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n+OK\r\n+OK\r\n$1\r\n1\r\n+OK\r\n");
        client.must_bulk(&format!("GET {}", keys[1]), "2");
    }
}

#[test]
fn it_waits_for_a_lock_that_was_taken_before_it_arrived() {
    for mode in Mode::ALL {
        let (wire, mut client, keys) = stage(mode, "strict");
        wire.proxy.set(Way::Requests, begins(mode), Fault::Hold);
        client.send_raw(pipeline(&sets(&keys, 1), ""));
        wire.proxy.must_spring();
        client.send(&["GET", &keys[1]]);
        wire.shards.lock(&keys[1], "1-1-1-1", 9_999_999_999_999);
        wire.proxy.release();
        // Another transaction begins before the first is done.
        client.send_raw(pipeline(&sets(&keys, 2), "PING"));
        client.must_receive("+OK\r\n+QUEUED\r\n+QUEUED\r\n");
        client.must_stay_silent(Duration::from_millis(50));
        assert_eq!(wire.shards.servers()[1].client().call(&format!("GET {}", keys[0])), Reply::Nil, "{mode:?}");
        wire.shards.unlock(&keys[1], "1-1-1-1");
        client.must_receive("*2\r\n+OK\r\n+OK\r\n$1\r\n1\r\n");
        client.must_receive("+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n+OK\r\n+OK\r\n+PONG\r\n");
        must_have_no_locks(&wire.shards);
    }
}

#[test]
fn it_is_not_sent_again_when_its_reply_is_lost() {
    for (mode, way) in [Mode::Static, Mode::Cluster].into_iter().flat_map(|mode| [(mode, Way::Requests), (mode, Way::Replies)]) {
        let (wire, mut client, keys) = stage(mode, "strict");
        let (fault, applied) = if way == Way::Requests { (Fault::Cut, Reply::Nil) } else { (Fault::CutAnswer, "1".into()) };
        wire.proxy.set(Way::Requests, begins(mode), fault);
        client.must_ok("MULTI");
        sets(&keys, 1).iter().for_each(|set| client.must_queue(set));
        client.must_err("EXEC", "UNKNOWN");
        assert_eq!(wire.shards.servers()[1].client().call(&format!("GET {}", keys[0])), applied, "{mode:?} {way:?}");
        assert_eq!(count(&wire, "txn_unknown"), "1", "{mode:?} {way:?}");
        client.must_reply("PING", Reply::Simple("PONG".into()));
    }
}

#[test]
fn what_the_shard_does_not_let_run_is_an_aborted_transaction() {
    let (wire, mut client, keys) = stage(Mode::Cluster, "strict");
    let mut shard = wire.shards.servers()[1].client();
    shard.must_ok("ACL SETUSER default -evalsha");
    client.must_ok("MULTI");
    sets(&keys, 1).iter().for_each(|set| client.must_queue(set));
    client.must_err("EXEC", "EXECABORT Transaction discarded because of: NOPERM ");
    shard.must_ok("ACL SETUSER default +evalsha");
    client.must_nil(&format!("GET {}", keys[0]));
    client.send_raw(pipeline(&sets(&keys, 2), "PING"));
    client.must_receive("+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n+OK\r\n+OK\r\n+PONG\r\n");
}
