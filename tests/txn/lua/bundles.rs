//! The scripts for bundles do at each slot what those for one participant do.

use bytes::Bytes;
use weft_redis::resp::{Pieces, Request, Value};
use weft_txn::protocol::bundle::Unlocking;
use weft_txn::protocol::forget::{self, Age};
use weft_txn::protocol::prepare::Requires;
use weft_txn::protocol::{bundle, hold, unlock};
use weft_txn::{Batch, Terms, abort, commit, prepare};

use super::on_each;
use super::participant::{Shard, batch};

/// The call of `step` for one participant, and in a bundle.
fn calls(step: &str, terms: &Terms, batch: &Batch) -> [Pieces; 2] {
    let (tid, at, keys) = (terms.tid, &batch.participant, &batch.keys);
    let prepares = |requires| prepare::bundle(&[(terms, batch)], "run", requires, prepare::Needs::default());
    match step {
        "hold" => [hold::request(terms, batch, false), bundle::holds(terms, &[batch])],
        "prepare" => {
            [prepare::request(terms, batch, "run", Requires::Free, prepare::Needs::default()).request, prepares(Requires::Free).request]
        }
        "prepare-held" => {
            [prepare::request(terms, batch, "run", Requires::Held, prepare::Needs::default()).request, prepares(Requires::Held).request]
        }
        "commit" => [
            commit::from_record(tid, at, keys, terms.kept_reply_bytes_max, false),
            commit::bundle(terms, &[(batch, prepares(Requires::Free).batch_offsets[0])]),
        ],
        "abort" => [abort::request(tid, at, keys), abort::bundle(tid, &[batch])],
        _ => [
            unlock::request(tid, at, keys),
            bundle::unlocks(tid, &[batch], if step == "unlock-intact" { Unlocking::Intact } else { Unlocking::Unsure }),
        ],
    }
}

/// All keys with their values, without times.
fn contents(shard: &mut Shard) -> Bytes {
    const READ: &str = "local keys = redis.call('KEYS', '*') table.sort(keys)
        for i, key in ipairs(keys) do
          local value = redis.call(({ string = 'GET', hash = 'HGETALL', set = 'SMEMBERS' })[redis.call('TYPE', key).ok], key)
          keys[i] = key .. cmsgpack.pack(value):gsub(('%d'):rep(13), '')
        end
        return keys";
    let found = shard.call(&Request::new(&["EVAL", READ, "0"]));
    assert!(found.starts_with(b"*"), "{found:?}");
    found
}

/// Whether a bundle takes the keys of `batch`. It must change nothing otherwise.
fn takes(shard: &mut Shard, step: &str, terms: &Terms, batch: &Batch) -> bool {
    let before = contents(shard);
    let answers = Value::parse(&shard.call(&calls(step, terms, batch)[1])).unwrap();
    let is_taken = answers.text().is_some_and(|word| word == "prepared") || answers.items() == Some(&[Value::Integer(1)]);
    assert_eq!(contents(shard) != before, is_taken);
    is_taken
}

#[test]
fn a_bundle_leaves_the_same_keys_as_a_step_alone() {
    on_each(|mut shard| {
        let tid = shard.begin(0);
        let terms = shard.terms(tid);
        for batch in
            [batch("x:a", &["SET a 1"]), batch("x:a s:b", &["INCRBY a 1"]), batch("s:b x:a x:c", &["SET a 1", "GET b"]), batch("s:a", &[])]
        {
            for steps in [
                "prepare unlock commit commit abort prepare",
                "prepare abort commit",
                "hold prepare-held commit",
                "hold unlock prepare-held",
                "hold unlock-intact unlock-intact prepare-held",
            ] {
                let [alone, bundled] = [0, 1].map(|entry| {
                    shard.run("FLUSHALL");
                    Vec::from_iter(steps.split(' ').map(|step| {
                        assert!(!shard.call(&calls(step, &terms, &batch)[entry]).starts_with(b"-"), "{step}");
                        contents(&mut shard)
                    }))
                });
                assert_eq!(alone, bundled, "{steps} of {batch:?}");
            }
        }
    });
}

#[test]
fn a_bundle_checks_the_right_to_each_key() {
    on_each(|mut shard| {
        shard.must("ACL SETUSER default resetkeys ~k* ~__weft:*", "+OK\r\n");
        for step in ["hold", "prepare"] {
            for (keys, is_taken) in [("x:k1 x:other", false), ("x:k1 s:other", false), ("x:k1 s:k2", true)] {
                shard.run("FLUSHALL");
                let tid = shard.begin(0);
                let terms = shard.terms(tid);
                assert_eq!(takes(&mut shard, step, &terms, &batch(keys, &[])), is_taken, "{step} {keys}");
            }
        }
    });
}

#[test]
fn a_bundle_respects_locks_flush_locks_and_records_and_nothing_else() {
    on_each(|mut shard| {
        let tid = shard.begin(0);
        let terms = shard.terms(tid);
        for step in ["hold", "prepare"] {
            for (name, to_write, to_read) in [
                ("x:b", true, true),
                ("x:a", false, false),
                ("s:a", false, true),
                ("x:__weft:s:a", true, false),
                ("x:__weft:", false, false),
                (&format!("t:{tid}"), false, false),
            ] {
                let taken = ["x:a", "s:a"].map(|keys| {
                    shard.run("FLUSHALL");
                    match name {
                        "s:a" => shard.run("HSET __weft:s:a 9-9-9-9 9999999999999"),
                        _ => shard.call(&Request::new(&["SET", &format!("__weft:{name}"), "9-9-9-9 9999999999999"])),
                    };
                    takes(&mut shard, step, &terms, &batch(keys, &[]))
                });
                assert_eq!(taken, [to_write, to_read], "{step} beside {name}");
            }
        }
    });
}

#[test]
fn a_bundle_leaves_the_locks_of_other_transactions() {
    on_each(|mut shard| {
        for (keys, is_taken_away) in [("x:d s:c", false), ("x:a s:c", true)] {
            shard.run("FLUSHALL");
            let [own, other] = [shard.begin(0), shard.begin(0)].map(|tid| shard.terms(tid));
            let held = batch("x:a x:b s:c", &[]);
            assert!(takes(&mut shard, "hold", &other, &batch(keys, &[])));
            let expected = contents(&mut shard);
            shard.run("FLUSHALL");
            assert!(takes(&mut shard, "hold", &own, &held));
            if is_taken_away {
                shard.call(&unlock::request(own.tid, &held.participant, &[]));
            }
            assert!(takes(&mut shard, "hold", &other, &batch(keys, &[])));
            assert_eq!(shard.call(&bundle::unlocks(own.tid, &[&held], Unlocking::Intact)), "*1\r\n:1\r\n");
            assert_eq!(contents(&mut shard), expected, "{keys}");
        }
    });
}

#[test]
fn a_bundle_forgets_only_committed_records() {
    on_each(|mut shard| {
        let (tid, batch) = (shard.begin(0), batch("x:a", &["DEL a"]));
        let (terms, forget) = (shard.terms(tid), |age| forget::request(&[(batch.participant.clone(), tid)], true, age));
        let must_stay = |shard: &mut Shard, age| {
            let before = contents(shard);
            assert_eq!(shard.call(&forget(age)), ":0\r\n");
            assert_eq!(contents(shard), before);
        };
        for age in [Age::Confirmed, Age::CommittedEverywhere] {
            assert!(takes(&mut shard, "prepare", &terms, &batch));
            must_stay(&mut shard, age);
            shard.call(&calls("commit", &terms, &batch)[1]);
            shard.call(&forget(age));
            assert_eq!(contents(&mut shard), "*0\r\n");
        }
        shard.call(&weft_txn::protocol::fence::request(tid, &batch.participant));
        must_stay(&mut shard, Age::CommittedEverywhere);
    });
}

#[test]
fn the_coordinators_commit_answers_and_leaves_the_same_as_a_resolvers() {
    let widths =
        [7, 8, 15, 16, 31, 32, 53, 62].into_iter().flat_map(|bits| [(1_i64 << bits) - 1, 1 << bits, -(1 << bits), -(1 << bits) - 1]);
    let mut lines = Vec::from_iter(widths.chain([0, -1, -32, -33, 10, 13]).map(|number| format!("INCRBY a {number}")));
    let others = [
        "",
        "GET a",
        "SET a 1",
        "set a 1 KEEPTTL",
        "MSET a 1 c 2",
        "SET a 1;SET c 2",
        "INCRBY a x",
        "SET a 1;GET c;HINCRBY c f 9007199254740993",
    ];
    lines.extend(others.map(String::from));
    on_each(|mut shard| {
        let tid = shard.begin(0);
        for (line, kept_max) in lines.iter().flat_map(|line| [0, 7, 8, 1024].map(|kept_max| (line, kept_max))) {
            let terms = Terms { kept_reply_bytes_max: kept_max, ..shard.terms(tid) };
            let batch = batch("x:a s:b x:c", &Vec::from_iter(line.split_terminator(';')));
            let prepare = prepare::request(&terms, &batch, "run", Requires::Free, prepare::Needs::default());
            // With a wrong offset, the record has another length than the coordinator expects.
            let own = |offset| commit::request(&terms, &batch, offset);
            let resolvers = commit::from_record(tid, &batch.participant, &batch.keys, kept_max, false);
            let [expected, results @ ..] = [resolvers, own(prepare.batch_offsets[0]), own(40)].map(|request| {
                shard.run("FLUSHALL");
                assert_eq!(shard.call(&prepare.request), "$8\r\nprepared\r\n");
                let first_and_again = [(); 2].map(|()| commit::answer(&shard.call(&request), &batch.commands).unwrap());
                (format!("{first_and_again:?}"), contents(&mut shard))
            });
            assert_eq!(results, [expected.clone(), expected], "{line}, keeping {kept_max}");
        }
    });
}
