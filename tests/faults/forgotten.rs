//! A shard that loses its scripts right before a step of the protocol, as after `SCRIPT FLUSH` or a restart. weft loads them again, and the
//! step runs once.

use weft::txn::Script;

use super::wire::{Wire, call_of};
use super::*;
use crate::support::{Fault, PATIENCE, Way, eventually};

/// Removes every script from the second shard right before the next call of `script`.
fn forget_before(wire: &Wire, script: Script, begin: impl FnOnce()) {
    wire.proxy.set(Way::Requests, call_of(script), Fault::Hold);
    begin();
    wire.proxy.must_spring();
    wire.shards.servers().iter().for_each(|server| server.client().must_ok("SCRIPT FLUSH"));
    wire.proxy.release();
}

#[test]
fn scripts_that_a_shard_has_forgotten_are_loaded_again_at_any_step() {
    for mode in Mode::ALL {
        for script in [Script::Prepare, Script::Commit] {
            let wire = Wire::start(mode);
            let mut client = wire.weft.client();
            forget_before(&wire, script, || send_transaction(&mut client, increments(&wire.keys)));
            assert_eq!(client.receive(), integers([1, 1]), "{mode:?} {script:?}");
            forget_before(&wire, Script::Runs, || client.send(&format!("INCR {}", wire.keys[1])));
            assert_eq!(client.receive(), Reply::Integer(2), "{mode:?} {script:?}");
            must_have_no_locks(&wire.shards);
        }
    }
}

#[test]
fn an_abort_and_a_fence_are_loaded_again() {
    for mode in Mode::ALL {
        let wire = Wire::start(mode);
        let mut client = wire.weft.client();
        // A lock on the first shard aborts the transaction, which the second shard has prepared.
        wire.shards.lock(&wire.keys[0], "1-1-1-1", 9_999_999_999_999);
        forget_before(&wire, Script::Abort, || send_transaction(&mut client, increments(&wire.keys)));
        wire.shards.unlock(&wire.keys[0], "1-1-1-1");
        assert_eq!(client.receive(), integers([1, 1]), "{mode:?}");

        // weft sends a fence after a prepare whose connection breaks.
        wire.proxy.set_any(Way::Requests, &[&call_of(Script::Prepare), "MSETNX"], Fault::Cut);
        forget_before(&wire, Script::Fence, || send_transaction(&mut client, increments(&wire.keys)));
        assert_eq!(client.receive(), integers([2, 2]), "{mode:?}");
        must_have_no_locks(&wire.shards);
    }
}

#[test]
fn a_resolvers_steps_are_loaded_again() {
    for mode in Mode::ALL {
        for script in [Script::Unlock, Script::Fence, Script::Commit] {
            let wire = Wire::start(mode);
            let mut doomed = setup(&wire.shards).env("WEFT_FAILPOINT", "before-commit").start();
            send_transaction(&mut doomed.client(), increments(&wire.keys));
            doomed.process().must_exit();
            let mut client = wire.weft.client();
            forget_before(&wire, script, || client.send(&format!("INCR {}", wire.keys[1])));
            assert_eq!(client.receive(), Reply::Integer(2), "{mode:?} {script:?}");
            client.must_bulk(&format!("GET {}", wire.keys[0]), "1");
            must_have_no_locks(&wire.shards);
        }
    }
}

#[test]
fn what_is_applied_again_is_loaded_again() {
    let wire = Wire::start(Mode::Static);
    let mut client = wire.weft.client();
    wire.proxy.set(Way::Requests, call_of(Script::Commit), Fault::Hold);
    send_transaction(&mut client, increments(&wire.keys));
    wire.proxy.must_spring();
    wire.shards.servers()[1].client().must_ok("FLUSHALL");
    forget_before(&wire, Script::Reapply, || wire.proxy.release());
    assert_eq!(client.receive(), integers([1, 1]));
    assert_eq!(wire.on_shards(), ["1".into(), "1".into()]);
    must_have_no_locks(&wire.shards);
}

#[test]
fn the_forgetting_of_records_is_loaded_again() {
    let wire = Wire::start(Mode::Static);
    let mut client = wire.weft.client();
    forget_before(&wire, Script::Forget, || {
        send_transaction(&mut client, increments(&wire.keys));
        assert_eq!(client.receive(), integers([1, 1]));
    });
    eventually(PATIENCE, "the coordinator forgets", || wire.shards.internal_keys().is_empty());
}

#[test]
fn a_watch_is_broken_once_at_most_by_scripts_that_shards_have_forgotten() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::Redis, 3);
        // With more workers, another one could open a connection meanwhile, which would load the scripts.
        let weft = Weft::setup(&shards).set("workers", 1).start();
        let (mut client, mut other) = (weft.client(), weft.client());
        let [a, b] = [0, 1].map(|index| shards.key_on(index, "k"));
        let mut sets = |keys: &[&String]| {
            client.must_ok(&format!("WATCH {}", keys[0]));
            client.must_ok("MULTI");
            keys.iter().for_each(|key| client.must_queue(&format!("SET {key} v")));
            client.call("EXEC") == Reply::Array(vec![Reply::ok(); keys.len()])
        };
        for keys in [&[&a][..], &[&a, &b]] {
            assert!(sets(keys), "{mode:?} {keys:?}");
            shards.servers().iter().for_each(|server| server.client().must_ok("SCRIPT FLUSH"));
            assert!(sets(keys) || sets(keys), "{mode:?} {keys:?}");
            other.must_ok("SCRIPT FLUSH");
            assert!(sets(keys), "{mode:?} {keys:?}: flushed through weft");
        }
    }
}
