//! Locks without a record, and the state of a watching client when a lock blocks it.

use weft_txn::protocol::hold;
use weft_txn::protocol::protect::{self, After};
use weft_txn::{State, guarded, prepare};

use super::on_each;
use super::participant::{assert_lock_of, batch};

#[test]
fn hold_takes_the_locks_of_prepare_and_prepare_insists_on_them() {
    on_each(|mut shard| {
        let (tid, batch) = (shard.begin(0), batch("x:w s:r", &["SET w 1"]));
        assert_eq!(shard.prepare_held(tid, &batch), Ok(prepare::Answer::Found(State::Gone)));
        for again in [false, true] {
            assert_eq!(shard.hold(tid, &batch, again), Ok(hold::Answer::Held));
            shard.must_have_keys(&["__weft:g", "__weft:h", "__weft:s:r", "__weft:x:w"]);
        }
        assert_eq!(shard.prepare_held(tid, &batch), Ok(prepare::Answer::Found(State::Prepared)));
        shard.must_commit(tid, &batch, &["+OK\r\n"]);
        shard.must_have_keys(&[&format!("__weft:t:{tid}"), "w"]);
    });
}

#[test]
fn prepare_refuses_a_hold_that_has_lost_any_of_its_locks() {
    on_each(|mut shard| {
        for lost in ["DEL __weft:x:w", "DEL __weft:s:r", "DEL __weft:g", "SET __weft:x:w 1-1-99-1"] {
            let (tid, batch) = (shard.begin(0), batch("x:w s:r", &["SET w 1"]));
            assert_eq!(shard.hold(tid, &batch, false), Ok(hold::Answer::Held));
            shard.run(lost);
            assert_eq!(shard.hold(tid, &batch, true), Ok(hold::Answer::Found(State::Gone)), "{lost}");
            assert_eq!(shard.prepare_held(tid, &batch), Ok(prepare::Answer::Found(State::Gone)), "{lost}");
            shard.run("FLUSHALL");
        }
    });
}

#[test]
fn hold_meets_locks_and_tombstones_as_prepare_does() {
    on_each(|mut shard| {
        let (owner, tid) = (shard.begin(0), shard.begin(0));
        assert_eq!(shard.hold(owner, &batch("s:k", &[]), false), Ok(hold::Answer::Held));
        match shard.hold(tid, &batch("x:k", &[]), false) {
            Ok(hold::Answer::Locked(locked)) => assert_lock_of(locked, owner),
            other => panic!("{other:?}"),
        }
        assert_eq!(shard.hold(tid, &batch("s:k", &[]), false), Ok(hold::Answer::Held));
        let late = shard.begin(0);
        shard.fence(late);
        assert_eq!(shard.hold(late, &batch("x:other", &[]), false), Ok(hold::Answer::Found(State::Aborted)));
        let old = shard.begin(-301_000);
        assert_eq!(shard.hold(old, &batch("x:other", &[]), false), Ok(hold::Answer::ClockApart));
    });
}

#[test]
fn a_step_that_uses_up_a_watch_in_vain_leaves_shared_locks_on_the_watched_keys() {
    on_each(|mut shard| {
        for after in [After::Guarded, After::Prepare] {
            let (other, tid) = (shard.begin(0), shard.begin(0));
            shard.must_prepare(other, &batch("x:queue x:both", &["SET queue 1"]));
            let (own, terms) = (batch("x:queue s:job x:both", &["SET queue 2"]), shard.terms(tid));
            let step = if after == After::Guarded {
                guarded::watching(&own, terms.proto, false)
            } else {
                prepare::request(&terms, &own, "run-1", prepare::Requires::Free, prepare::Needs::default()).request
            };
            let protect = protect::request(&terms, &own.participant, after, &[b"job", b"both"]);
            assert!(shard.call(&step).starts_with(format!("-WEFTLOCKED {other} ").as_bytes()));
            assert_eq!(protect::answer(&shard.call(&protect)), Some(vec![other]), "it may still write `both`, and has no lock on `job`");
            for (key, shares) in [("job", true), ("both", true), ("queue", false)] {
                shard.must(&format!("HEXISTS __weft:s:{key} {tid}"), if shares { ":1\r\n" } else { ":0\r\n" });
            }
            shard.must("SCARD __weft:g", ":2\r\n");
            let writer = shard.begin(0);
            shard.must_be_locked(writer, &batch("x:job", &[]), tid);

            shard.run("FLUSHALL");
            shard.call(&step);
            assert_eq!(protect::answer(&shard.call(&protect)), None);
            shard.must("EXISTS __weft:h __weft:s:both __weft:w:", ":0\r\n");
            shard.must("EXISTS queue __weft:x:queue", ":1\r\n");
        }
    });
}
