//! After either side has lost data, the relay stops until an operator decides.

use super::postgres::{Sql, pairs};
use super::{Relay, plain, usual};
use crate::ops::backup::{BACKUP, restored};
use crate::support::{Flavor, Mode, Operator, Shards};

#[track_caller]
fn must_stop(relay: &Relay, words: &str) {
    relay.must_answer("/readyz", 503, words);
    relay.must_answer("/metrics", 200, "weft_outbox_relay_stopped 1");
    relay.must_log(words);
}

#[test]
fn after_a_restore_a_replay_applies_the_lost_rows() {
    let (shards, _weft, mut outbox, lists) = usual();
    let operator = Operator::of(&shards);
    let relay = outbox.relay("");
    lists.insert(&outbox.sql, 1..=3);
    outbox.must_drain();
    operator.must_run(&format!("{BACKUP} b"));
    lists.insert(&outbox.sql, 4..=5);
    // The row is skipped, corrected and retried. A replay must apply it only once.
    let bad = outbox.insert_unchecked("7");
    outbox.must_drain();
    outbox.sql.run(&format!("UPDATE weft_outbox_log SET commands = '{}' WHERE id = {bad}", lists.row(6)));
    outbox.must_run(&format!("retry {bad}"));
    outbox.must_drain();
    drop(relay);

    for (last, args) in [(7, ""), (8, "--replay")] {
        let target = Shards::start(Mode::Static, Flavor::main(), 3);
        let weft = restored(&operator.path("b"), &target);
        outbox.redis = weft.address().to_string();
        lists.insert(&outbox.sql, last..=last);
        let relay = outbox.relay(args);
        if args.is_empty() {
            must_stop(&relay, "the cursor has gone back from position 7 to 3");
            outbox.must_fail("status", "weft outbox cursor --replay");
            lists.must_hold(&mut weft.client(), 1..=3);
            outbox.must_run("cursor --replay");
        } else {
            relay.must_answer("/metrics", 200, "weft_outbox_replays_total 1");
        }
        outbox.must_drain();
        lists.must_hold(&mut weft.client(), 1..=last);
        outbox.must_fail("cursor --replay", "the cursor is in order");
    }
}

#[test]
fn if_only_the_cursor_is_lost_resuming_repeats_nothing() {
    let (_shards, weft, outbox, lists) = usual();
    let mut client = weft.client();
    let key = outbox.cursor_key();
    let relay = outbox.relay("");
    lists.insert(&outbox.sql, 1..=1);
    outbox.must_drain();
    let old = client.call(&["GET", &key]).text().unwrap();
    lists.insert(&outbox.sql, 2..=2);
    outbox.must_drain();
    let newer_format = old.replace(r#""format":1"#, r#""format":2"#);
    let losses: [(&[&str], _); 3] =
        [(&["SET", &key, &old], "has gone back"), (&["DEL", &key], "is gone"), (&["SET", &key, &newer_format], "no cursor of format 1")];
    for ((loss, words), number) in losses.into_iter().zip(3..) {
        client.call(loss);
        lists.insert(&outbox.sql, number..=number);
        must_stop(&relay, words);
        lists.must_hold(&mut client, 1..number);
        outbox.must_run("cursor --resume");
        outbox.must_drain();
        lists.must_hold(&mut client, 1..=number);
    }
    outbox.must_fail("cursor --to 6", "the log has no position 6");
    outbox.must_run("cursor --to 3");
    outbox.must_drain();
    lists.must_hold(&mut client, [1, 2, 3, 4, 5, 4, 5]);
}

#[test]
fn old_rows_are_removed_and_then_cannot_be_replayed() {
    let (_shards, weft, outbox, lists) = usual();
    let key = outbox.cursor_key();
    let relay = outbox.relay("--replay --keep-hours 1");
    let bad = outbox.insert_unchecked("7");
    outbox.must_drain();
    let old = weft.client().call(&["GET", &key]).text().unwrap();
    lists.insert(&outbox.sql, 2..=6);
    outbox.must_drain();
    outbox.sql.run("UPDATE weft_outbox_log SET numbered = now() - interval '61 minutes' WHERE position <= 4");
    let kept = "SELECT string_agg(position::text, ' ' ORDER BY position) FROM weft_outbox_log";
    outbox.sql.must_become(kept, "1 4 5 6");
    outbox.must_run(&format!("dismiss {bad}"));
    outbox.sql.must_become(kept, "4 5 6");
    outbox.sql.run("UPDATE weft_outbox_log SET numbered = now() - interval '61 minutes'");
    outbox.sql.must_become(kept, "6");
    weft.client().must_ok(&["SET", &key, &old]);
    must_stop(&relay, "the rows up to 6 are removed");
    outbox.must_fail("cursor --replay", "--replay does not apply");
}

#[test]
fn a_database_that_has_lost_commits_stops_the_relay() {
    let (_shards, weft, mut outbox, lists) = usual();
    let relay = outbox.relay("");
    lists.insert(&outbox.sql, 1..=2);
    outbox.must_drain();
    drop(relay);
    let copy = pairs(outbox.postgres.address(), "copy");
    outbox.sql.run("CREATE DATABASE copy TEMPLATE postgres");
    let relay = outbox.relay("");
    lists.insert(&outbox.sql, 3..=3);
    outbox.must_drain();
    drop(relay);

    outbox.sql = Sql::connect(&copy);
    outbox.database = copy;
    lists.insert(&outbox.sql, 4..=5);
    // Now the copy has other rows at the cursor's position.
    outbox.sql.run("SELECT 1 FROM weft_outbox_number(10)");
    let relay = outbox.relay("--replay");
    must_stop(&relay, "the database has lost commits, or is a copy");
    lists.must_hold(&mut weft.client(), 1..=3);
    outbox.must_run("cursor --resume");
    outbox.must_drain();
    lists.must_hold(&mut weft.client(), 1..=5);

    outbox.sql.run("UPDATE weft_outbox_state SET applied = 1");
    must_stop(&relay, "it has noted position 1, and Redis is at 4");
    outbox.must_run("cursor --resume");
    lists.insert(&outbox.sql, 6..=6);
    outbox.must_drain();
    lists.must_hold(&mut weft.client(), 1..=6);
}

#[test]
fn a_copy_that_resumes_leaves_the_originals_cursor_alone() {
    let (server, outbox, lists) = plain();
    outbox.relay("").must_log("the relay is running");
    outbox.sql.must_become("SELECT count(*) FROM pg_stat_activity WHERE application_name = 'weft outbox'", "0");
    outbox.sql.run("CREATE DATABASE copy TEMPLATE postgres");
    let relay = outbox.relay("--replay");
    lists.insert(&outbox.sql, 1..=3);
    outbox.must_drain();
    let cursor = server.client().call(&["GET", &outbox.cursor_key()]);

    let copy = format!("--database postgres://test@{}/copy", outbox.postgres.address());
    outbox.must_fail(&format!("status {copy}"), "a Redis of its own");
    outbox.must_run(&format!("cursor --resume {copy}"));
    assert!(outbox.must_run(&format!("status {copy}")).contains("in order"));
    assert_eq!(server.client().call(&["GET", &outbox.cursor_key()]), cursor);
    lists.insert(&outbox.sql, 4..=4);
    outbox.must_drain();
    lists.must_hold(&mut server.client(), 1..=4);
    relay.must_answer("/metrics", 200, "weft_outbox_replays_total 0");
}
