//! Under ordinary settings of PostgreSQL, the relay neither harms the application nor stalls in silence.

use super::guide::block;
use super::postgres::{Sql, pairs};
use super::{insertion, plain};

#[test]
fn the_relay_inherits_no_setting_that_harms_it_or_the_application() {
    let (server, outbox, lists) = plain();
    outbox.sql.run("CREATE TABLE prices AS SELECT 1 AS price; CREATE ROLE relay LOGIN SUPERUSER PASSWORD 'secret'");
    for setting in ["default_transaction_isolation = serializable", "default_transaction_read_only = on", "statement_timeout = 200"] {
        outbox.sql.run(&format!("ALTER ROLE relay SET {setting}"));
    }
    // Sixty rows at once take longer than the timeout, and so does the row with the id 1 alone.
    outbox.sql.run(
        "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN PERFORM pg_sleep(CASE NEW.id WHEN 1 THEN 0.21 ELSE 0.004 END); RETURN NEW; END';
        CREATE TRIGGER slow BEFORE INSERT ON weft_outbox_log FOR EACH ROW EXECUTE FUNCTION slow()",
    );
    lists.insert(&outbox.sql, 1..=60);
    let _relay = outbox.relay(&format!("--database postgres://relay:secret@{}/postgres", outbox.postgres.address()));
    outbox.must_drain();

    let order = Sql::connect(&outbox.database);
    order.run("BEGIN ISOLATION LEVEL SERIALIZABLE; SELECT price FROM prices");
    outbox.sql.run("BEGIN ISOLATION LEVEL SERIALIZABLE; UPDATE prices SET price = 2; COMMIT");
    // The relay reads the table after that change, and before the order inserts.
    lists.insert(&outbox.sql, 61..=61);
    outbox.must_drain();
    lists.insert(&order, 62..=62);
    order.run("COMMIT");
    outbox.must_drain();
    lists.must_hold(&mut server.client(), 1..=62);
}

#[test]
fn a_wait_for_a_lock_ends_at_the_server() {
    let (server, outbox, lists) = plain();
    let maintenance = Sql::connect(&outbox.database);
    maintenance.run("BEGIN; LOCK TABLE weft_outbox_log");
    lists.insert(&outbox.sql, 1..=1);
    let relay = outbox.relay("");
    relay.must_answer("/readyz", 503, "another session holds a lock");
    maintenance.run("COMMIT");
    outbox.must_drain();
    lists.must_hold(&mut server.client(), 1..=1);
}

#[test]
fn what_hides_the_tables_or_their_rows_is_named_with_its_remedy() {
    let (server, mut outbox, lists) = plain();
    outbox.sql.run(&block("sql", "CREATE ROLE"));
    outbox.sql.run("REVOKE USAGE ON SCHEMA public FROM PUBLIC; ALTER TABLE weft_outbox ENABLE ROW LEVEL SECURITY");
    outbox.database = format!("postgres://weft_relay:secret@{}/postgres", outbox.postgres.address());
    lists.insert(&outbox.sql, 1..=1);
    let relay = outbox.relay("");
    for remedy in ["GRANT USAGE ON SCHEMA public TO weft_relay", "CREATE POLICY weft_relay ON weft_outbox TO weft_relay USING (true)"] {
        relay.must_answer("/readyz", 503, remedy);
        outbox.must_fail("status", remedy);
        outbox.sql.run(remedy);
    }
    outbox.must_drain();
    lists.must_hold(&mut server.client(), 1..=1);
    outbox.sql.run("CREATE POLICY tenant ON weft_outbox AS RESTRICTIVE USING (id < 0)");
    relay.must_answer("/readyz", 503, "row-level security");
}

#[test]
fn redis_gets_no_position_that_the_synchronous_standby_lacks() {
    let (server, mut outbox, lists) = plain();
    outbox.relay("").must_log("the relay is running");
    lists.insert(&outbox.sql, 1..=1);
    // So a restart leaves a commit that was still waiting for the standby.
    outbox.sql.run("SELECT weft_outbox_number(10)");
    outbox.sql.run("ALTER SYSTEM SET synchronous_standby_names = 'away'");
    outbox.postgres.crash();
    outbox.postgres.restart();
    outbox.sql = Sql::connect(&outbox.database);
    let relay = outbox.relay("");
    let waiting = "FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
    outbox.sql.must_become(&format!("SELECT pg_cancel_backend(pid) {waiting}"), "t");
    relay.must_log("the relay is waiting");
    outbox.sql.must_become(&format!("SELECT count(*) {waiting}"), "1");
    lists.must_hold(&mut server.client(), []);
    outbox.sql.run("ALTER SYSTEM RESET synchronous_standby_names");
    outbox.sql.run("SELECT pg_reload_conf()");
    outbox.must_drain();
    lists.must_hold(&mut server.client(), 1..=1);
}

#[test]
fn rows_keep_their_order_if_the_sequence_was_left_behind() {
    let (server, outbox, lists) = plain();
    outbox.sql.run("ALTER TABLE weft_outbox ALTER id RESTART WITH 100");
    lists.insert(&outbox.sql, 1..=2);
    outbox.sql.run("ALTER TABLE weft_outbox ALTER id RESTART");
    lists.insert(&outbox.sql, 3..=4);
    let _relay = outbox.relay("");
    outbox.must_drain();
    lists.must_hold(&mut server.client(), 1..=4);
}

#[test]
fn a_row_that_is_no_unicode_is_skipped() {
    let (server, mut outbox, _) = plain();
    for encoding in ["WIN1252", "SQL_ASCII"] {
        let name = encoding.to_lowercase();
        outbox.sql.run(&format!("CREATE DATABASE {name} ENCODING {encoding} TEMPLATE template0"));
        outbox.database = pairs(outbox.postgres.address(), &name);
        outbox.sql = Sql::connect(&outbox.database);
        outbox.sql.run(&outbox.must_run("schema"));
        outbox.sql.run(r#"INSERT INTO weft_outbox (commands) VALUES (E'[["SET", "bad", "\x81"]]')"#);
        outbox.sql.run(&insertion(&format!(r#"[["SET", "{name}", "é\u0141"]]"#)));
        let _relay = outbox.relay("");
        outbox.must_drain();
        assert!(outbox.error_of("1").contains("cannot be converted"));
        server.client().must_bulk(&["GET", &name], "éŁ");
    }
}
