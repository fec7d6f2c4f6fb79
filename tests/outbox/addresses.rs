//! libpq's options and variables are obeyed, or refused by name.

use std::net::TcpListener;

use super::plain;

#[test]
fn options_and_variables_work_or_are_refused_by_name() {
    let (server, mut outbox, _) = plain();
    let address = outbox.postgres.address();
    let url = format!("postgres://test@{address}/postgres");
    let frozen = TcpListener::bind("127.0.0.1:0").unwrap();
    let working = [
        format!("{url}?target_session_attrs=primary&keepalives_count=3&gssencmode=disable"),
        format!("postgres://{address}/postgres?user=test&application_name=relay@host"),
        format!("postgres://test@{},{address}/postgres?connect_timeout=2", frozen.local_addr().unwrap()),
    ];
    for database in working {
        outbox.must_run(&format!("status --database {database}"));
    }
    for option in ["pgbouncer=true", "sslcrl=file", "channel_binding=require", "gssencmode=require", "target_session_attrs=standby"] {
        outbox.must_fail(&format!("status --database {url}?{option}"), &format!("`{}`", option.split_once('=').unwrap().0));
    }
    outbox.must_fail(&format!("status --redis redis://{}?ssl=true", server.address()), "`ssl`");

    let no_tls = "server does not support TLS";
    for (name, value, words) in [("PGSSLMODE", "require", no_tls), ("PGREQUIRESSL", "1", no_tls), ("PGSERVICE", "shop", "`PGSERVICE`")] {
        outbox.variables = vec![(name, value.to_owned())];
        outbox.must_fail("status", words);
    }

    outbox.sql.run("CREATE ROLE relay LOGIN SUPERUSER PASSWORD 'a:b'");
    outbox.postgres.write(".pgpass", "*:*:*:other:wrong\n127.0.0.1:*:postgres:relay:a\\:b\n");
    outbox.variables = vec![("PGHOST", address.ip().to_string()), ("PGPORT", address.port().to_string()), ("PGUSER", "relay".to_owned())];
    outbox.must_run("status --database dbname=postgres");
}
