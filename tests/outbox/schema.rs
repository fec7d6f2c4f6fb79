//! The tables: their migration, a dump of them, and stored scripts.

use std::process::Command;

use super::guide::block;
use super::postgres::{Sql, pairs, program};
use super::{insertion, plain};

#[test]
fn format_1_is_migrated_with_its_rows() {
    let (server, outbox, lists) = plain();
    let schema = outbox.must_run("schema");
    outbox.sql.run("DROP SCHEMA public CASCADE; CREATE SCHEMA public");
    outbox.sql.run(include_str!("format_1.sql"));
    // What a relay of 0.7.0 leaves: row 1 is skipped, row 2 has failed, row 3 has its position, and the others wait for theirs.
    for row in [lists.row(3), r#"[["INCR", "never"]]"#.to_owned(), lists.row(1)] {
        outbox.insert(&row);
    }
    outbox.sql.run("SELECT weft_outbox_number(10)");
    lists.insert(&outbox.sql, 2..=2);
    let bad = outbox.insert("7");
    let token = outbox.sql.value("SELECT token FROM weft_outbox_log WHERE position = 2");
    let cursor = format!(r#"{{"format":1,"position":2,"previous":0,"skipped":[[1,"why"]],"token":"{token}"}}"#);
    server.client().must_ok(&["SET", &outbox.cursor_key(), &cursor]);
    outbox.sql.run(&format!(r#"SELECT weft_outbox_note(0, '{cursor}', '[[2, "how"]]')"#));

    let relay = outbox.relay("");
    relay.must_answer("/readyz", 503, "`weft outbox schema` migrates it");
    outbox.sql.run(&schema);
    outbox.must_drain();
    outbox.sql.run(&schema);
    assert_eq!([outbox.error_of("1"), outbox.error_of("2")], ["skipped: why", "failed: how"]);
    assert!(outbox.error_of(&bad).starts_with("skipped: "));
    outbox.must_run("retry 1");
    outbox.must_drain();
    lists.must_hold(&mut server.client(), 1..=3);
    server.client().must_nil("GET never");
    assert!(outbox.sql.error(&insertion("7")).contains("not a list of commands"));
    assert!(outbox.sql.error(&outbox.must_run("schema --deletes-only")).contains("ordinary outbox already"));
}

#[test]
fn a_database_from_a_dump_of_the_schema_relays() {
    let (server, mut outbox, _) = plain();
    outbox.sql.run("DROP SCHEMA public CASCADE; CREATE SCHEMA public");
    outbox.sql.run(&outbox.must_run("schema --deletes-only"));
    outbox.sql.run("CREATE DATABASE fresh");
    let dump =
        Command::new(program("pg_dump")).args(["--schema-only", "--no-privileges", "--no-owner", &outbox.database]).output().unwrap();
    let dump = String::from_utf8(dump.stdout).unwrap();
    let statements = Vec::from_iter(dump.lines().filter(|line| !line.starts_with('\\')));
    let fresh = pairs(outbox.postgres.address(), "fresh");
    Sql::connect(&fresh).run(&statements.join("\n"));
    outbox.sql = Sql::connect(&fresh);
    outbox.sql.run(&block("sql", "CREATE ROLE"));
    outbox.database = format!("postgres://weft_relay:secret@{}/fresh", outbox.postgres.address());

    server.client().must_ok("SET k old");
    outbox.insert(r#"[["DEL", "k"]]"#);
    let _relay = outbox.relay("");
    outbox.must_drain();
    server.client().must_int("DBSIZE", 0);
}

#[test]
fn a_script_is_stored_once_and_makes_no_transaction_wait_or_fail() {
    let (server, mut outbox, _) = plain();
    outbox.sql.run(&block("sql", "CREATE ROLE"));
    outbox.sql.run(&format!("CREATE ROLE shop_app; {}", block("sql", "TO shop_app")));
    let applications = [(); 2].map(|()| Sql::connect(&outbox.database));
    outbox.database = format!("postgres://weft_relay:secret@{}/postgres", outbox.postgres.address());
    let _relay = outbox.relay("");
    for level in ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"] {
        let push = |sql: &Sql| {
            let name = sql.value(&format!("SELECT weft_outbox_script($$return redis.call('INCR', KEYS[1]) -- {level}$$)"));
            sql.run(&insertion(&format!(r#"[["EVAL", {{"script": "{name}"}}, 1, "count"]]"#)));
        };
        for sql in &applications {
            sql.run(&format!("BEGIN ISOLATION LEVEL {level}; SET LOCAL ROLE shop_app"));
            push(sql);
        }
        // The second transaction goes on after the relay has moved the script of the first.
        for sql in &applications {
            push(sql);
            sql.run("COMMIT");
            outbox.must_drain();
        }
    }
    server.client().must_bulk("GET count", "12");
    assert_eq!(
        outbox.sql.run("SELECT count(*) FROM weft_outbox_scripts UNION ALL SELECT count(*) FROM weft_outbox_new_scripts"),
        ["3", "0"]
    );
}

#[test]
fn an_outbox_in_another_schema_leaves_the_first_one_alone() {
    let (server, outbox, lists) = plain();
    outbox.sql.run(&format!("CREATE SCHEMA other; SET LOCAL search_path = other, public; {}", outbox.must_run("schema")));
    let name = outbox.sql.value("SELECT other.weft_outbox_script('return 1')");
    let row = insertion(&format!(r#"[["EVAL", {{"script": "{name}"}}, 0]]"#));
    assert!(outbox.sql.error(&row).contains("has not stored"));
    outbox.sql.run(&row.replace("weft_outbox", "other.weft_outbox"));
    lists.insert(&outbox.sql, 1..=1);
    let _relay = outbox.relay("");
    outbox.must_drain();
    lists.must_hold(&mut server.client(), 1..=1);
}
