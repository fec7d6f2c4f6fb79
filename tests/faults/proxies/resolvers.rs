//! Several resolvers of the same transaction. Some are late, and some must leave it alone. In any order, it ends once.

use weft_txn::{Script, TxnId, internal_keys};

use super::*;
use crate::faults::wire::{Wire, call_of};
use crate::support::{Fault, FaultProxy, PATIENCE, Way, eventually};

/// A transaction that increments a key on each of two shards. Its coordinator is dead. Both shards have prepared it or, if `half`, only the
/// first one.
fn abandoned(mode: Mode, half: bool) -> (Shards, Vec<String>) {
    let shards = Shards::start(mode, Flavor::main(), 3);
    let keys = keys(&shards, 2, "k");
    if half {
        // The second shard cannot prepare, because its writes are paused.
        let mut second = shards.servers()[1].client();
        second.must_ok("CLIENT PAUSE 60000 WRITE");
        let mut doomed = short_lease(&shards).env("WEFT_FAILPOINT", "after-prepare:1").start();
        send_transaction(&mut doomed.client(), increments(&keys));
        doomed.process().must_exit();
        second.must_ok("CLIENT UNPAUSE");
        // Now the shard runs the dead proxy's last requests, or drops them with their connection.
        eventually(PATIENCE, "the dead proxy's connections are closed", || {
            !second.call("CLIENT LIST").text().unwrap().contains("name=weft")
        });
    } else {
        let mut doomed = short_lease(&shards).env("WEFT_FAILPOINT", "before-commit").start();
        send_transaction(&mut doomed.client(), increments(&keys));
        doomed.process().must_exit();
    }
    (shards, keys)
}

#[test]
fn many_resolvers_at_once_come_to_the_same_end() {
    for (mode, half) in Mode::ALL.into_iter().flat_map(|mode| [(mode, false), (mode, true)]) {
        let (shards, keys) = abandoned(mode, half);
        let survivors = [short_lease(&shards).start(), short_lease(&shards).start()];
        // Several clients for each proxy, so that both workers of each meet the locks.
        let mut clients: Vec<Client> = (0..16).map(|index| survivors[index % 2].client()).collect();
        clients.iter_mut().enumerate().for_each(|(index, client)| client.send(&format!("INCR {}", keys[index / 2 % 2])));
        let mut counts: Vec<Vec<i64>> = vec![Vec::new(), Vec::new()];
        for (index, client) in clients.iter_mut().enumerate() {
            let Reply::Integer(count) = client.receive() else { panic!("no integer") };
            counts[index / 2 % 2].push(count);
        }
        counts.iter_mut().for_each(|counts| counts.sort_unstable());
        let first = counts[0][0];
        assert!((1..=2).contains(&first), "{mode:?} {half}: {counts:?}");
        let expected: Vec<i64> = (first..first + 8).collect();
        assert_eq!(counts, [expected.clone(), expected], "{mode:?} {half}");
        must_have_no_locks(&shards);
    }
}

#[test]
fn a_resolver_that_comes_late_changes_nothing() {
    for script in [Script::Commit, Script::Abort] {
        let shards = static_shards(2);
        let keys = keys(&shards, 2, "k");
        let abort = script == Script::Abort;
        let mut second = shards.servers()[1].client();
        // For the abort, only the second shard prepares the transaction.
        let doomed_at_first = FaultProxy::start(shards.servers()[0].address());
        if abort {
            doomed_at_first.set(Way::Requests, call_of(Script::Prepare), Fault::Hold);
        }
        let failpoint = if abort { "after-prepare" } else { "before-commit" };
        let mut doomed = short_lease(&shards).through(&doomed_at_first, &shards.servers()[0]).env("WEFT_FAILPOINT", failpoint).start();
        send_transaction(&mut doomed.client(), increments(&keys));
        doomed.process().must_exit();
        doomed_at_first.cut_all();

        let proxy = FaultProxy::start(shards.servers()[1].address());
        let late = short_lease(&shards).through(&proxy, &shards.servers()[1]).start();
        let quick = short_lease(&shards).start();
        proxy.set(Way::Requests, call_of(script), Fault::Hold);
        let mut waiting = late.client();
        waiting.send(&format!("GET {}", keys[1]));
        proxy.must_spring();

        // The other resolver is faster. Its client then changes the key, and another transaction locks it.
        let applied = i64::from(!abort);
        quick.client().must_int(&format!("INCRBY {} 10", keys[1]), applied + 10);
        let lock = shards.lock_of(&keys[1]);
        shards.lock(&keys[1], "1-1-1-1", 9_999_999_999_999);
        proxy.release();
        waiting.must_stay_silent(Duration::from_millis(100));
        second.must_bulk(&format!("GET {lock}"), "1-1-1-1 9999999999999");
        shards.unlock(&keys[1], "1-1-1-1");
        assert_eq!(waiting.receive(), Reply::from((applied + 10).to_string().as_str()), "{script:?}");
        late.client().must_reply(&format!("GET {}", keys[0]), if abort { Reply::Nil } else { "1".into() });
        must_have_no_locks(&shards);
    }
}

#[test]
fn a_client_that_is_gone_at_exec_leaves_a_transaction_that_ends_all_the_same() {
    for (mode, script) in Mode::ALL.into_iter().flat_map(|mode| [(mode, Script::Prepare), (mode, Script::Commit)]) {
        let wire = Wire::start(mode);
        wire.proxy.set(Way::Requests, call_of(script), Fault::Hold);
        let mut client = wire.weft.client();
        send_transaction(&mut client, increments(&wire.keys));
        wire.proxy.must_spring();
        drop(client);
        let mut other = wire.weft.client();
        eventually(PATIENCE, "the session is over", || !other.call("CLIENT LIST").text().unwrap().contains("cmd=exec"));
        wire.proxy.release();
        eventually(PATIENCE, "it is applied", || wire.on_shards() == ["1".into(), "1".into()]);
        // The coordinator finished it, since no other client has met the locks.
        eventually(PATIENCE, "its locks are gone", || wire.shards.internal_keys().iter().all(|(_, name)| kind(name) == 't'));
    }
}

#[test]
fn a_prepare_that_was_given_up_and_arrives_after_its_successor_is_refused() {
    for mode in Mode::ALL {
        let wire = Wire::with(mode, |setup| setup.set("upstream.reply_timeout_ms", 300));
        wire.proxy.set(Way::Requests, call_of(Script::Prepare), Fault::Hold);
        let mut client = wire.weft.client();
        send_transaction(&mut client, increments(&wire.keys));
        // weft sends the fence and the next attempt over another connection.
        assert_eq!(client.receive(), integers([1, 1]), "{mode:?}");
        let calls = |wire: &Wire| {
            let stats = wire.shards.servers()[1].client().call("INFO commandstats").text().unwrap();
            let line = stats.lines().find_map(|line| line.strip_prefix("cmdstat_evalsha:calls=")).unwrap().to_owned();
            line.split(',').next().unwrap().parse::<u32>().unwrap()
        };
        let before = calls(&wire);
        wire.proxy.release();
        eventually(PATIENCE, "the prepare arrives", || calls(&wire) > before);
        assert_eq!(wire.on_shards(), ["1".into(), "1".into()], "{mode:?}");
        must_have_no_locks(&wire.shards);
    }
}

#[test]
fn a_record_of_another_version_is_left_alone_with_its_locks() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let keys = keys(&shards, 2, "k");
        let tid = TxnId { proxy: 7, incarnation: 1, sequence: 1, start_ms: 1 };
        // A resolver would take this record for a transaction prepared on the first shard only, and abort it with a fence on the second.
        let record = internal_keys::record(&shards.participant(&keys[0]), tid);
        let mut first = shards.servers()[0].client();
        match mode {
            Mode::Static => first.must_ok(&[b"SET".as_slice(), &record, b"3p0000000000001 who knows"]),
            Mode::Cluster => first.must_int(&[b"HSET".as_slice(), &record, b"state", b"prepared", b"format", b"1"], 2),
        }
        shards.lock(&keys[0], &tid.to_string(), 1);
        let before = shards.internal_keys();

        let setup = Weft::setup(&shards).set("transactions.lock_wait_timeout_ms", 700);
        let setup = setup.set("sweep.interval_ms", 100).set("sweep.prepared_age_ms", 100).set("sweep.committed_age_ms", 100);
        let mut weft = setup.set("sweep.aborted_age_ms", 100).start();
        let mut client = weft.client();
        client.must_err(&format!("GET {}", keys[0]), "LOCKWAIT");
        client.must_err(&format!("INCR {}", keys[0]), "LOCKWAIT");
        send_transaction(&mut client, increments(&keys));
        assert!(matches!(client.receive(), Reply::Error(text) if text.starts_with("LOCKWAIT")));
        client.must_int(&format!("INCR {}", keys[1]), 1);
        assert_eq!(shards.internal_keys(), before, "{mode:?}");
        let log = weft.process().log();
        assert!(log.contains("of a format that this version does not know"), "{log}");
        assert!(log.matches("of a format").count() < 50, "it is said now and then, not all the time");
    }
}
