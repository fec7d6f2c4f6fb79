//! A release stores something and stops. Then this program starts, and must find all of it.
//!
//! A test's name says which releases have the feature that it needs. `later_releases` are all but the first, `recent_releases` those from
//! 0.2.0 on, and `third_release` is 0.2.0 alone.

use std::process::Command;

use super::*;
use crate::ops::migrate;
use crate::ops::reshard::FILLED;
use crate::support::Process;

/// Starts the release's command with `args`, in the folder of `operator`.
fn begin_earlier(operator: &Operator, args: &str) -> Process {
    let mut command = Command::new(earlier());
    command.current_dir(operator.path("")).args(args.split(' ')).args(["--config", "proxy.yaml"]);
    Process::start("the release", command, operator.path("release.log").into())
}

/// A weft of the release that dies at `failpoint`. Its sweeper leaves the transactions of earlier deaths alone.
fn doomed(shards: &Shards, failpoint: &str) -> Weft {
    short_lease(shards).of(earlier()).set("sweep.prepared_age_ms", 600_000).env("WEFT_FAILPOINT", failpoint).start()
}

/// Lets a coordinator of the release die in each of these `cases`. Then this program has to finish all of their transactions.
fn must_finish(cases: &[(&str, (&str, Option<bool>))]) {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let mut transactions = Vec::new();
        for (way, (failpoint, is_applied)) in cases {
            let keys = keys(&shards, 3, &format!("{way}-{failpoint}-"));
            let mut coordinator = doomed(&shards, failpoint);
            let mut client = coordinator.client();
            send_ones(&mut client, &keys, way);
            coordinator.process().must_exit();
            transactions.push((keys, *is_applied));
        }
        let has_locks = || shards.internal_keys().iter().any(|(_, name)| kind(name) == 'x');
        assert!(has_locks());
        let weft = short_lease(&shards).start();
        for (keys, is_applied) in transactions {
            crash::must_be_all_or_nothing(&weft, &keys, is_applied, &keys[0]);
        }
        assert!(!has_locks());
    }
}

#[test]
#[ignore = "make versions runs it: it needs the earlier program"]
fn keys_are_found_where_a_release_has_put_them() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let keys = Vec::from_iter((0..150).flat_map(|number| [format!("k{number}"), format!("k:{{{}}}:{number}", number % 50)]));
        let release = short_lease(&shards).of(earlier()).start();
        let mut client = release.client();
        for key in &keys {
            client.must_ok(&["SET", key, key]);
        }
        drop(release);
        let weft = Weft::start(&shards);
        weft.client().must_reply(&format!("MGET {}", keys.join(" ")), Reply::array(keys.iter().map(String::as_str)));
        weft.client().must_int("DBSIZE", 300);
    }
}

#[test]
#[ignore = "make versions runs it: it needs the earlier program"]
fn transactions_that_a_release_has_left_are_finished() {
    let decided = ["after-prepare:3", "before-commit", "after-commit", "after-commit:3"];
    let mut cases = vec![("MULTI", ("after-prepare", None))];
    cases.extend(decided.map(|failpoint| ("MULTI", (failpoint, Some(true)))));
    must_finish(&cases);
}

#[test]
#[ignore = "make versions runs it: it needs the earlier program"]
fn each_kind_of_transaction_of_the_recent_releases_is_finished_from_each_step() {
    must_finish(&Vec::from_iter(deaths()));
}

#[test]
#[ignore = "make versions runs it: it needs the earlier program"]
fn what_a_resolver_of_the_recent_releases_has_begun_is_finished() {
    for mode in Mode::ALL {
        let shards = Shards::start(mode, Flavor::main(), 3);
        let failpoints = ["after-fence", "before-commit", "after-commit"];
        for failpoint in failpoints {
            let keys = keys(&shards, 3, failpoint);
            let mut coordinator = doomed(&shards, "before-commit");
            let mut writer = coordinator.client();
            send_transaction(&mut writer, increments(&keys));
            coordinator.process().must_exit();
            let mut resolver = doomed(&shards, failpoint);
            let mut reader = resolver.client();
            reader.send(&["GET", &keys[0]]);
            resolver.process().must_exit();
        }
        let weft = short_lease(&shards).start();
        for failpoint in failpoints {
            crash::must_be_all_or_nothing(&weft, &keys(&shards, 3, failpoint), Some(true), failpoint);
        }
        must_have_no_locks(&shards);
    }
}

#[test]
#[ignore = "make versions runs it: it needs the earlier program"]
fn the_layout_that_a_reshard_of_the_later_releases_has_stored_is_followed() {
    let shards = static_shards(3);
    let operator = Operator::of(&shards);
    fill(&mut short_lease(&shards).of(earlier()).start().client());
    begin_earlier(&operator, "reshard --remove s1").must_succeed(5 * PATIENCE);
    assert!(shards.client_keys().iter().all(|(shard, _)| *shard != 1));
    must_be_filled(&mut Weft::start(&shards).client());
}

#[test]
#[ignore = "make versions runs it: it needs the earlier program"]
fn an_interrupted_reshard_of_the_later_releases_is_resumed() {
    let shards = static_shards(2);
    let operator = Operator::of(&shards);
    fill(&mut short_lease(&shards).of(earlier()).start().client());
    let keys_at_target = || shards.client_keys().iter().filter(|(shard, _)| *shard == 0).count();
    let before = keys_at_target();
    // Some releases buffer the copies of a whole step. At this rate, each of the four steps takes five seconds.
    let mut reshard = begin_earlier(&operator, "reshard --remove s1 --rate 50");
    eventually(PATIENCE, "a key is copied", || keys_at_target() > before);
    reshard.kill();
    operator.must_run("reshard --resume --rate 0");
    assert!(shards.client_keys().iter().all(|(shard, _)| *shard == 0));
    must_be_filled(&mut Weft::start(&shards).client());
}

#[test]
#[ignore = "make versions runs it: it needs the earlier program"]
fn a_migration_that_the_recent_releases_have_switched_is_followed_and_finished() {
    let source = static_shards(1);
    let target = static_shards(2);
    let operator = Operator::of(&source);
    fill(&mut short_lease(&source).of(earlier()).start().client());
    begin_earlier(&operator, &format!("{} --switch --hold-ms 5000", migrate::to(&target))).must_succeed(5 * PATIENCE);
    let weft = Weft::start(&source);
    weft.client().must_ok("SET new 1");
    assert_eq!(target.client_keys().len(), FILLED + 1);
    operator.must_run("migrate --finish");
    must_be_filled(&mut weft.client());
}

#[test]
#[ignore = "make versions runs it: it needs the earlier program"]
fn what_a_last_agent_of_the_third_release_has_decided_is_finished() {
    for (failpoint, is_applied) in [("before-prepare:2", false), ("after-prepare:2", true)] {
        let shards = Shards::start(Mode::Cluster, Flavor::main(), 2);
        let doomed = short_lease(&shards).of(earlier()).env("WEFT_WAYS", "groups=on,last_agent=on").env("WEFT_FAILPOINT", failpoint);
        let (mut doomed, keys) = (doomed.start(), [(0, "a"), (1, "b"), (1, "c")].map(|(node, name)| shards.key_on(node, name)));
        let mut client = doomed.client();
        send_transaction(&mut client, increments(&keys));
        doomed.process().must_exit();
        // The last agent takes no lock, and has one record for both of its slots.
        assert_eq!(left(&shards, &[]), [(0, 't'), (0, 'x'), (1, 't')][..2 + usize::from(is_applied)]);
        crash::must_be_all_or_nothing(&short_lease(&shards).start(), &keys, Some(is_applied), failpoint);
        must_have_no_locks(&shards);
    }
}

#[test]
#[ignore = "make versions runs it: it needs the earlier program"]
fn a_backup_finishes_what_a_release_has_prepared() {
    for mode in Mode::ALL {
        let (shards, target) = (Shards::start(mode, Flavor::main(), 3), Shards::fixed(Flavor::main(), 2));
        let (keys, operator) = (keys(&shards, 3, "k"), Operator::of(&shards));
        let mut doomed = short_lease(&shards).of(earlier()).env("WEFT_FAILPOINT", "before-commit").start();
        send_transaction(&mut doomed.client(), increments(&keys));
        doomed.process().must_exit();
        operator.must_run("backup --to b");
        Operator::of(&target).must_run(&format!("restore --from {}", operator.path("b")));
        short_lease(&target).start().client().must_reply(&format!("MGET {}", keys.join(" ")), Reply::array(["1"; 3]));
    }
}

#[test]
#[ignore = "make versions runs it: it needs the earlier program"]
fn a_backup_of_the_recent_releases_is_restored_whole() {
    let writes = ["SET text v EXAT 9000000000", "RPUSH list a b", "HSET hash f v", "SADD set 1 2", "ZADD ranks 1.5 m", "XADD log 1-1 f v"];
    let reads = [
        "GET text",
        "EXPIRETIME text",
        "LRANGE list 0 -1",
        "HGETALL hash",
        "SMEMBERS set",
        "ZSCORE ranks m",
        "XRANGE log - +",
        "FCALL one 0",
    ];
    for mode in Mode::ALL {
        let (shards, target) = (Shards::start(mode, Flavor::main(), 3), Shards::start(mode, Flavor::main(), 2));
        let (keys, operator, theirs) = (keys(&shards, 3, "k"), Operator::of(&shards), short_lease(&shards).of(earlier()));
        let mut doomed = theirs.env("WEFT_FAILPOINT", "before-commit").start();
        let mut client = doomed.client();
        writes.into_iter().for_each(|write| drop(client.call(write)));
        client.must_bulk(&["FUNCTION", "LOAD", "#!lua name=lib\nredis.register_function('one', function() return 1 end)"], "lib");
        let expected = reads.map(|read| client.call(read));
        send_transaction(&mut client, increments(&keys));
        doomed.process().must_exit();
        begin_earlier(&operator, "backup --to b").must_succeed(5 * PATIENCE);

        Operator::of(&target).must_run(&format!("restore --from {}", operator.path("b")));
        let weft = Weft::start(&target);
        let mut client = weft.client();
        assert_eq!(reads.map(|read| client.call(read)), expected);
        client.must_reply(&format!("MGET {}", keys.join(" ")), Reply::array(["1"; 3]));
        client.must_int("DBSIZE", 9);
    }
}
