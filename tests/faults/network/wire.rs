//! Requests and replies that are lost between weft and a shard, and shards that die meanwhile. The client's reply always matches what
//! happened.

use weft_txn::Script;

use super::*;
use crate::faults::wire::{Wire, call_of};
use crate::support::{Fault, FaultProxy, PATIENCE, Server, Way, eventually};

/// The ways to lose a step's message: the request or the reply, in both modes.
const LOSSES: [(Mode, Way); 4] =
    [(Mode::Static, Way::Requests), (Mode::Static, Way::Replies), (Mode::Cluster, Way::Requests), (Mode::Cluster, Way::Replies)];

fn pattern(way: Way, script: Script, answer: &str) -> String {
    match way {
        Way::Requests => call_of(script),
        Way::Replies => format!("{answer}\r\n"),
    }
}

#[test]
fn a_lost_prepare_is_settled_by_a_fence_and_the_client_is_told_what_is_on_the_shards() {
    for (mode, way) in LOSSES {
        let wire = Wire::start(mode);
        let mut client = wire.weft.client();
        wire.proxy.set(way, pattern(way, Script::Prepare, "prepared"), Fault::Cut);
        send_transaction(&mut client, increments(&wire.keys));
        // Either the prepare had arrived, or the fence came first and weft made another attempt. The transaction is applied once in both
        // cases.
        assert_eq!(client.receive(), integers([1, 1]), "{mode:?} {way:?}");
        assert!(wire.proxy.has_sprung());
        assert_eq!(wire.on_shards(), ["1".into(), "1".into()], "{mode:?} {way:?}");
        must_have_no_locks(&wire.shards);
    }
}

#[test]
fn a_transaction_runs_its_script_although_the_question_for_that_is_lost() {
    let text = "return redis.call('INCR', KEYS[1])";
    let wire = Wire::with(Mode::Static, |setup| setup.set("workers", 1));
    let (mut client, key) = (wire.weft.client(), &wire.keys[1]);
    let digest = client.call(&["SCRIPT", "LOAD", text]).text().unwrap();
    wire.shards.servers()[1].client().must_ok("SCRIPT FLUSH");
    wire.proxy.set(Way::Requests, format!("EXISTS\r\n$40\r\n{digest}"), Fault::Cut);
    send_transaction(&mut client, [format!("INCR {key}"), format!("EVALSHA {digest} 1 {key}")]);
    assert_eq!(client.receive(), integers([1, 2]));
    assert!(wire.proxy.has_sprung());
}

#[test]
fn a_commit_whose_reply_is_lost_still_gives_the_replies() {
    for (mode, way) in LOSSES {
        let wire = Wire::start(mode);
        let mut client = wire.weft.client();
        wire.proxy.set(way, pattern(way, Script::Commit, "committed"), Fault::Cut);
        send_transaction(&mut client, increments(&wire.keys));
        assert_eq!(client.receive(), integers([1, 1]), "{mode:?} {way:?}");
        assert!(wire.proxy.has_sprung());
        assert_eq!(wire.on_shards(), ["1".into(), "1".into()], "{mode:?} {way:?}");
        must_have_no_locks(&wire.shards);
    }
}

#[test]
fn a_lost_prepare_on_a_watching_connection_is_settled_too() {
    for (mode, way) in LOSSES {
        let wire = Wire::start(mode);
        let mut client = wire.weft.client();
        client.must_ok(&format!("WATCH {}", wire.keys[1]));
        wire.proxy.set(way, pattern(way, Script::Prepare, "prepared"), Fault::Cut);
        send_transaction(&mut client, increments(&wire.keys));
        // The fence tells whether the prepare had arrived. If not, the watch is lost with its connection.
        let (reply, value) = match way {
            Way::Requests => (Reply::NilArray, Reply::Nil),
            Way::Replies => (integers([1, 1]), "1".into()),
        };
        assert_eq!(client.receive(), reply, "{mode:?} {way:?}");
        assert!(wire.proxy.has_sprung());
        assert_eq!(wire.on_shards(), [value.clone(), value], "{mode:?} {way:?}");
        must_have_no_locks(&wire.shards);
    }
}

#[test]
fn an_abort_or_a_fence_that_is_lost_is_sent_again() {
    let steps = [(Script::Abort, "gone"), (Script::Fence, "aborted")];
    for ((mode, way), (script, answer)) in LOSSES.into_iter().flat_map(|loss| steps.map(|step| (loss, step))) {
        let wire = Wire::start(mode);
        // A lock on the first shard leads to an abort on the second. A prepare whose connection breaks leads to a fence.
        let mut first = wire.shards.servers()[0].client();
        let lock = wire.shards.lock_of(&wire.keys[0]);
        match script {
            Script::Abort => first.must_ok(&["SET", &lock, "1-1-1-1 9999999999999"]),
            _ => wire.proxy.set(Way::Requests, call_of(Script::Prepare), Fault::Cut),
        }
        wire.proxy.set(way, pattern(way, script, answer), Fault::Cut);
        let mut client = wire.weft.client();
        send_transaction(&mut client, increments(&wire.keys));
        wire.proxy.must_spring();
        first.call(&format!("DEL {lock}"));
        assert_eq!(client.receive(), integers([1, 1]), "{mode:?} {way:?} {script:?}");
        assert_eq!(wire.on_shards(), ["1".into(), "1".into()]);
        must_have_no_locks(&wire.shards);
    }
}

#[test]
fn a_prepare_that_arrives_late_meets_the_fence() {
    Mode::ALL.into_iter().for_each(a_prepare_arrives_late);
}

fn a_prepare_arrives_late(mode: Mode) {
    let mut wire = Wire::start(mode);
    wire.proxy.set(Way::Requests, call_of(Script::Prepare), Fault::Hold);
    let mut client = wire.weft.client();
    send_transaction(&mut client, increments(&wire.keys));
    // A failpoint would end weft at the first shard's answer, perhaps before the second prepare has left.
    wire.proxy.must_spring();
    eventually(PATIENCE, "the first shard has prepared", || left(&wire.shards, &[]) == [(0, 't'), (0, 'x')]);
    wire.weft.process().kill();
    let survivor = short_lease(&wire.shards).start();
    survivor.client().must_nil(&format!("GET {}", wire.keys[0]));
    let mut second = wire.shards.servers()[1].client();
    second.must_ok("CONFIG RESETSTAT");
    wire.proxy.release();
    // The fence's tombstone refuses the prepare for as long as the tombstone exists.
    eventually(PATIENCE, "the prepare arrives", || second.call("INFO commandstats").text().unwrap().contains("cmdstat_evalsha:"));
    assert_eq!(left(&wire.shards, &[]), [(1, 't')]);
    assert_eq!(wire.on_shards(), [Reply::Nil, Reply::Nil]);
}

#[test]
fn a_commit_that_reached_one_shard_only_is_finished_by_another_proxy() {
    Mode::ALL.into_iter().for_each(a_commit_reaches_one_shard);
}

fn a_commit_reaches_one_shard(mode: Mode) {
    let wire = Wire::with(mode, |setup| setup.env("WEFT_FAILPOINT", "after-commit"));
    wire.proxy.set(Way::Requests, call_of(Script::Commit), Fault::Hold);
    let mut client = wire.weft.client();
    send_transaction(&mut client, increments(&wire.keys));
    client.must_be_closed();
    assert_eq!(wire.on_shards(), ["1".into(), Reply::Nil]);
    assert_eq!(left(&wire.shards, &[]), [(0, 't'), (1, 't'), (1, 'x')]);
    let survivor = short_lease(&wire.shards).start();
    survivor.client().must_bulk(&format!("GET {}", wire.keys[1]), "1");
    // The late commit changes nothing.
    wire.proxy.release();
    survivor.client().must_int(&format!("INCR {}", wire.keys[1]), 2);
    assert_eq!(left(&wire.shards, &[]), [(0, 't'), (1, 't')]);
}

#[test]
fn a_plain_write_whose_reply_is_lost_is_never_sent_again() {
    for (mode, way) in LOSSES {
        let wire = Wire::start(mode);
        let (trap, applied) = match way {
            Way::Requests => (call_of(Script::Runs), 0),
            // A 1 would also match SCRIPT EXISTS in the handshake of another connection.
            Way::Replies => ("*1\r\n:7\r\n".to_owned(), 7),
        };
        wire.proxy.set(way, trap, Fault::Cut);
        let mut client = wire.weft.client();
        client.must_err(&format!("INCRBY {} 7", wire.keys[1]), "UNKNOWN");
        assert_eq!(wire.on_shards()[1], if applied == 7 { "7".into() } else { Reply::Nil });
        // weft opens a new connection, and does not repeat the lost request on it.
        client.must_int(&format!("INCR {}", wire.keys[1]), applied + 1);
    }
}

#[test]
fn a_native_write_whose_reply_is_lost_is_never_sent_again() {
    let wire = Wire::start(Mode::Static);
    let mut client = wire.weft.client();
    client.must_int(&format!("DEL {}", wire.keys[1]), 0);
    client.must_int(&format!("RPUSH {} a b c d", wire.keys[1]), 4);
    wire.proxy.set(Way::Replies, "$1\r\na\r\n", Fault::Cut);
    client.must_err(&format!("LPOP {} 1", wire.keys[1]), "UNKNOWN");
    client.must_int(&format!("LLEN {}", wire.keys[1]), 3);
}

#[test]
fn a_read_whose_connection_is_lost_is_sent_again() {
    for (mode, way) in LOSSES {
        let wire = Wire::start(mode);
        let mut client = wire.weft.client();
        client.must_ok(&format!("SET {} value", wire.keys[1]));
        for (read, name) in
            [(format!("GET {}", wire.keys[1]), "$3\r\nGET"), (format!("MGET {} {}", wire.keys[0], wire.keys[1]), "$4\r\nMGET")]
        {
            wire.proxy.set(way, if way == Way::Requests { name } else { "$5\r\nvalue" }, Fault::Cut);
            let reply = client.call(&read);
            let single = Reply::from("value");
            assert!(reply == single || reply == Reply::Array(vec![Reply::Nil, single]), "{mode:?} {way:?} {read}: {reply:?}");
            assert!(wire.proxy.has_sprung());
        }
    }
}

/// Two static shards that keep acknowledged writes over a SIGKILL.
pub(super) fn durable_shards() -> Shards {
    Shards::fixed_with(Flavor::main(), 2, &["--appendonly", "yes", "--appendfsync", "always"])
}

#[test]
fn a_shard_that_is_killed_in_the_middle_of_a_step_comes_back_to_the_end_of_the_transaction() {
    for script in [Script::Prepare, Script::Commit] {
        for (way, answer) in [(Way::Requests, ""), (Way::Replies, if script == Script::Prepare { "prepared" } else { "committed" })] {
            let mut wire = Wire::before(durable_shards(), |setup| setup);
            let mut client = wire.weft.client();
            wire.proxy.set(way, pattern(way, script, answer), Fault::Hold);
            send_transaction(&mut client, increments(&wire.keys));
            wire.proxy.must_spring();
            wire.shards.server(1).process().kill();
            wire.proxy.cut_all();
            wire.shards.server(1).restart();
            assert_eq!(client.receive(), integers([1, 1]), "{script:?} {way:?}");
            assert_eq!(wire.on_shards(), ["1".into(), "1".into()]);
            must_have_no_locks(&wire.shards);
        }
    }
}

#[test]
fn a_shard_that_stops_answering_is_given_up_and_the_transaction_ends_when_it_is_back() {
    let mut wire = Wire::with(Mode::Static, |setup| setup.set("upstream.reply_timeout_ms", 300));
    let mut client = wire.weft.client();
    wire.proxy.set(Way::Replies, "prepared", Fault::Hold);
    send_transaction(&mut client, increments(&wire.keys));
    wire.proxy.must_spring();
    wire.shards.server(1).process().pause();
    wire.proxy.cut_all();
    client.must_stay_silent(Duration::from_millis(700));
    wire.shards.server(1).process().resume();
    assert_eq!(client.receive(), integers([1, 1]));
    must_have_no_locks(&wire.shards);
}

/// With the server's own address in place of the proxy's, the other tests would test nothing.
#[test]
fn the_proxy_stands_between() {
    let server = Server::start(Flavor::main(), &[]);
    let proxy = FaultProxy::start(server.address());
    let mut client = Client::connect(proxy.address());
    client.must_ok("SET k v");
    proxy.set(Way::Replies, "$1\r\nv", Fault::Hold);
    client.send("GET k");
    proxy.must_spring();
    client.must_stay_silent(Duration::from_millis(50));
    proxy.release();
    assert_eq!(client.receive(), Reply::from("v"));
    proxy.set_after(1, Way::Requests, "INCR", Fault::Cut);
    client.must_int("INCR n", 1);
    client.send("INCR n");
    client.must_be_closed();
    server.client().must_bulk("GET n", "1");
}

#[test]
fn an_exec_that_outlasts_its_lease_reports_no_write() {
    let wire = Wire::with(Mode::Static, |setup| setup.set("upstream.reply_timeout_ms", 20_000));
    let (other, mut client, [a, b]) = (short_lease(&wire.shards).start(), wire.weft.client(), [&wire.keys[0], &wire.keys[1]]);
    client.must_ok(&format!("MSET {a} 1 {b} 1"));
    for (step, commands) in [(Script::Prepare, increments(&wire.keys).collect()), (Script::PrepareFull, vec![format!("RENAME {a} {b}")])] {
        client.must_ok(&format!("WATCH {a} {b}"));
        wire.proxy.set(Way::Requests, call_of(step), Fault::Hold);
        send_transaction(&mut client, commands);
        wire.proxy.must_spring();
        let is_locked = || wire.shards.servers()[0].client().call(&["EXISTS", &wire.shards.lock_of(a)]) == Reply::Integer(1);
        eventually(PATIENCE, "the first key is locked", is_locked);
        // This read waits for the lease, and aborts the transaction.
        other.client().must_bulk(&format!("GET {a}"), "1");
        wire.proxy.release();
        let reply = client.receive();
        assert!(matches!(&reply, Reply::Error(text) if text.starts_with("LOCKWAIT ")), "{step:?}: {reply:?}");
        client.must_reply(&format!("MGET {a} {b}"), Reply::array(["1", "1"]));
    }
}
