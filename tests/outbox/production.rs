//! TLS, passwords, rights, signals and metrics.

use std::fs::read_to_string;

use rustix::process::Signal;

use super::guide::block;
use super::postgres::Postgres;
use super::{Lists, Outbox, usual};
use crate::support::{
    Authority, Fault, FaultProxy, Flavor, Mode, PATIENCE, Reply, Shards, Way, Weft, answer_at, eventually, in_tests, metric_at,
    reserved_port,
};

#[test]
fn it_works_with_tls_passwords_and_the_rights_of_the_guide() {
    let authority = Authority::new();
    authority.issue("weft");
    authority.issue("relay");
    let file = |name: &str| authority.file(name).display().to_string();
    std::fs::write(file("users.acl"), block("text", "user relay").replace(">secret", ">hush-redis")).unwrap();
    let shards = Shards::start(Mode::Static, Flavor::main(), 2);
    let (port, _reservation) = reserved_port();
    let mut setup = Weft::setup(&shards).also_listening_on(&format!("tls:127.0.0.1:{port}")).set("acl_file", file("users.acl"));
    for (key, name) in [("tls_cert_file", "weft.crt"), ("tls_key_file", "weft.key"), ("tls_ca_cert_file", "ca.crt")] {
        setup = setup.set(key, file(name));
    }
    let weft = setup.start();
    let mut outbox = Outbox::new(Postgres::with_tls(&authority), weft.address(), "schema");
    outbox.sql.run(&block("sql", "CREATE ROLE").replace("'secret'", "'hush-sql'"));
    let lists = Lists([0, 1].map(|shard| shards.key_on(shard, "queue:")));

    let url =
        format!("postgres://weft_relay@{}/postgres?sslcert={}&sslkey={}", outbox.postgres.address(), file("relay.crt"), file("relay.key"));
    outbox.database = format!("{url}&sslmode=verify-full&sslrootcert={}", file("ca.crt"));
    outbox.redis = format!("rediss://relay@127.0.0.1:{port}");
    outbox.variables = vec![("PGPASSWORD", "hush-sql".to_owned()), ("WEFT_OUTBOX_REDIS_PASSWORD", "hush-redis".to_owned())];
    let identity = format!("--redis-cert-file {} --redis-key-file {}", file("relay.crt"), file("relay.key"));
    let tls = format!("{identity} --redis-ca-cert-file {}", file("ca.crt"));

    // The files count before the variables, and are read again for each connection.
    let files = ["sql", "redis"].map(|name| outbox.postgres.write(name, "hush-wrong\n"));
    let relay = outbox.relay(&format!("{tls} --keep-hours 0 --database-password-file {} --redis-password-file {}", files[0], files[1]));
    relay.must_log("database: password authentication failed");
    outbox.postgres.write("sql", "hush-sql\n");
    relay.must_log("waiting: Redis");
    let skipped = outbox.insert(&lists.row(3));
    let bad = outbox.insert_unchecked("7");
    lists.insert(&outbox.sql, 1..=2);
    outbox.must_run(&format!("skip {skipped}"));
    outbox.postgres.write("redis", "hush-redis\n");
    outbox.must_drain();
    outbox.must_run(&format!("retry {skipped}"));
    outbox.must_run(&format!("dismiss {bad}"));
    outbox.sql.must_become("SELECT min(position) FROM weft_outbox_log", "5");
    outbox.must_run(&format!("cursor --to 5 {tls}"));
    lists.must_hold(&mut weft.client(), 1..=3);
    relay.must_answer("/readyz", 200, "running");

    let stranger = Authority::new();
    let strange = stranger.file("ca.crt").display().to_string();
    // PostgreSQL 17 is the first to take TLS at once.
    let is_direct = outbox.sql.value("SELECT current_setting('server_version_num')::int >= 170000") == "t";
    let negotiation = if is_direct { "direct" } else { "postgres" };
    let by_address = format!("{}&hostaddr=127.0.0.1&sslmode=require&sslnegotiation={negotiation}", url.replace("@127.0.0.1", "@"));
    let logs = [
        relay.process.log(),
        outbox.must_run(&format!("status {tls} --database {url}")),
        outbox.must_run(&format!("status {tls} --database {url}&sslmode=require&password=hush-sql")),
        outbox.must_fail(&format!("status {tls} --database {url}&sslmode=verify-full&sslrootcert={strange}"), "invalid peer certificate"),
        outbox.must_run(&format!("status {tls} --database {by_address}")),
        outbox.must_fail(&format!("status {tls} --database {url}&sslmode=disable"), "no pg_hba.conf entry"),
        outbox.must_fail(&format!("status {identity} --redis-ca-cert-file {strange}"), "invalid peer certificate"),
        outbox.must_fail("status --database postgres://user:hush-sql@127.0.0.1:port/name", "invalid value for option `port`"),
        outbox.must_fail("status --database host=127.0.0.1 password=hush-sql", "unexpected argument"),
        outbox.must_fail("status --redis http://user:hush-redis@127.0.0.1", "not the URL of a server"),
    ];
    for log in logs {
        assert!(!log.contains("hush"), "{log}");
    }
}

#[test]
fn a_stalled_relay_shows_the_age_of_its_rows_and_finishes_them_before_it_ends() {
    let (_shards, weft, mut outbox, lists) = usual();
    let wire = FaultProxy::start(weft.address());
    outbox.redis = wire.address().to_string();
    let mut relay = outbox.relay("");
    relay.must_answer("/readyz", 200, "waiting rows: 0");
    wire.set(Way::Requests, "RPUSH", Fault::Hold);
    outbox.sql.run(&format!("INSERT INTO weft_outbox (commands, created) VALUES ('{}', now() - interval '1 hour')", lists.row(1)));
    wire.must_spring();
    relay.must_answer("/readyz", 503, "behind\nwaiting rows: 1,");
    relay.must_answer("/livez", 200, "ok");
    eventually(PATIENCE, "the age is an hour", || metric_at(relay.admin, "weft_outbox_oldest_row_seconds") >= 3600.0);

    let (_, _, metrics) = answer_at(relay.admin, "GET /metrics", "Host: relay\r\n");
    let reference = read_to_string(in_tests("../docs/reference/outbox.md")).unwrap();
    for line in metrics.lines().filter_map(|line| line.strip_prefix("# HELP ")) {
        let (name, help) = line.split_once(' ').unwrap();
        assert!(reference.contains(&format!("| `{name}` | {help} |")), "docs/reference/outbox.md needs {line}");
    }
    let rules = read_to_string(in_tests("../deploy/prometheus-alerts.yaml")).unwrap();
    for name in rules.split(|c: char| c != '_' && !c.is_ascii_lowercase()).filter(|word| word.starts_with("weft_outbox_")) {
        assert!(metrics.contains(&format!("# TYPE {name} ")), "{name}");
    }

    relay.process.signal(Signal::TERM);
    wire.release();
    relay.process.must_succeed(PATIENCE);
    assert_eq!(outbox.sql.value("SELECT applied - (SELECT count(*) FROM weft_outbox_unanswered) FROM weft_outbox_state"), "1");

    outbox.sql.run("UPDATE weft_outbox_state SET format = 3");
    outbox.must_fail("retry --all", "upgrade weft");
    outbox.relay("").must_log("the outbox has format 3");
    outbox.sql.run("DROP TABLE weft_outbox_state CASCADE");
    outbox.must_fail("status", "weft outbox schema");
}

#[test]
fn a_shard_of_weft_is_refused() {
    let shards = Shards::start(Mode::Static, Flavor::main(), 2);
    let weft = Weft::start(&shards);
    weft.client().must_ok("SET a 1");
    let server = &shards.servers()[0];
    eventually(PATIENCE, "the shard has the layout", || server.client().call("EXISTS __weft:m") == Reply::Integer(1));
    let outbox = Outbox::before(server.address());
    outbox.must_fail(&format!("status --redis redis://{}/1", server.address()), "--forget");
    outbox.insert(r#"[["SET", "misplaced", "1"]]"#);
    outbox.relay("").must_log("this server is a shard of weft");
    outbox.must_fail("status", "this server is a shard of weft");
    server.client().must_int("EXISTS misplaced", 0);
}
