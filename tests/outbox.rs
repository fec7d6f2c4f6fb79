//! `weft outbox`, with a real PostgreSQL.

mod addresses;
mod database;
mod guarantee;
mod guide;
mod losses;
mod postgres;
mod production;
mod rows;
mod schema;

use std::net::{Ipv4Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use self::postgres::{Postgres, Sql};
use crate::support::{
    Client, Flavor, Mode, PATIENCE, Process, Reply, Reservation, Server, Shards, Weft, answer_at, binary, eventually, reserved_port,
    without_test_variables,
};

/// A database with an outbox, and what its subcommands are given.
struct Outbox {
    sql: Sql,
    postgres: Postgres,
    database: String,
    redis: String,
    variables: Vec<(&'static str, String)>,
}

impl Outbox {
    fn before(redis: SocketAddr) -> Self {
        Self::new(Postgres::start(), redis, "schema")
    }

    /// `schema` is the subcommand that prints the tables.
    fn new(postgres: Postgres, redis: SocketAddr, schema: &str) -> Self {
        let database = postgres::pairs(postgres.address(), "postgres");
        let outbox = Self { sql: Sql::connect(&database), postgres, database, redis: format!("redis://{redis}"), variables: Vec::new() };
        outbox.sql.run(&outbox.must_run(schema));
        outbox
    }

    /// Starts `weft outbox` with `args`.
    fn begin(&self, args: &str) -> Process {
        static RUNS: AtomicU32 = AtomicU32::new(0);
        let mut command = Command::new(binary());
        without_test_variables(&mut command).arg("outbox").args(args.split_whitespace()).env("HOME", self.postgres.file(""));
        for (name, _) in std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"PG")) {
            command.env_remove(name);
        }
        command.env("WEFT_OUTBOX_DATABASE", &self.database).env("WEFT_OUTBOX_REDIS", &self.redis).envs(self.variables.clone());
        let log = self.postgres.file(&format!("run-{}.log", RUNS.fetch_add(1, Ordering::Relaxed)));
        Process::start(&format!("weft outbox {args}"), command, log)
    }

    #[track_caller]
    fn must_run(&self, args: &str) -> String {
        let mut run = self.begin(args);
        run.must_succeed(PATIENCE);
        run.log()
    }

    #[track_caller]
    fn must_fail(&self, args: &str, words: &str) -> String {
        let mut run = self.begin(args);
        assert!(!run.must_exit().success() && run.log().contains(words), "not `{words}`: {}", run.log());
        run.log()
    }

    fn relay(&self, args: &str) -> Relay {
        let (port, reservation) = reserved_port();
        let process = self.begin(&format!("run --admin {port} {args}"));
        Relay { process, admin: (Ipv4Addr::LOCALHOST, port).into(), _reservation: reservation }
    }

    /// Commits a row, and returns its id.
    fn insert(&self, commands: &str) -> String {
        self.sql.value(&insertion(commands))
    }

    /// The same without the table's check, as for a row that is older than that.
    fn insert_unchecked(&self, commands: &str) -> String {
        self.sql.value(&format!("SET LOCAL session_replication_role = replica; {}", insertion(commands)))
    }

    /// The state and the error of the row with this id.
    fn error_of(&self, id: &str) -> String {
        self.sql.value(&format!("SELECT state || ': ' || error FROM weft_outbox_log WHERE id = {id} ORDER BY position DESC LIMIT 1"))
    }

    /// Waits until the database has noted all committed rows.
    #[track_caller]
    fn must_drain(&self) {
        self.sql.must_become("SELECT applied = numbered AND NOT EXISTS (SELECT FROM weft_outbox) FROM weft_outbox_state", "t");
    }

    fn cursor_key(&self) -> String {
        self.sql.value("SELECT 'weft-outbox:' || name FROM weft_outbox_state")
    }
}

fn insertion(commands: &str) -> String {
    format!("INSERT INTO weft_outbox (commands) VALUES ($row${commands}$row$) RETURNING id")
}

struct Relay {
    process: Process,
    admin: SocketAddr,
    _reservation: Reservation,
}

impl Relay {
    #[track_caller]
    fn must_log(&self, words: &str) {
        eventually(PATIENCE, words, || self.process.log().contains(words));
    }

    /// Waits until `path` answers with `status` and `words`.
    #[track_caller]
    fn must_answer(&self, path: &str, status: u16, words: &str) {
        self.must_log("the relay ");
        eventually(PATIENCE, &format!("{path} has {status} and `{words}`"), || {
            let (found, _, text) = answer_at(self.admin, &format!("GET {path}"), "Host: relay\r\n");
            found == status && text.contains(words)
        });
    }
}

/// Two lists to which each row appends its number. They show a row that is lost, doubled, torn or out of order.
struct Lists([String; 2]);

impl Lists {
    fn on(shards: &Shards) -> Self {
        Self([0, 1].map(|shard| shards.key_on(shard, "list")))
    }

    fn row(&self, number: usize) -> String {
        format!(r#"[["RPUSH", "{}", {number}], ["RPUSH", "{}", {number}]]"#, self.0[0], self.0[1])
    }

    fn insert(&self, sql: &Sql, numbers: RangeInclusive<usize>) {
        let rows = Vec::from_iter(numbers.map(|number| format!("('{}')", self.row(number))));
        sql.run(&format!("INSERT INTO weft_outbox (commands) VALUES {}", rows.join(", ")));
    }

    #[track_caller]
    fn must_hold(&self, client: &mut Client, numbers: impl IntoIterator<Item = usize>) {
        let expected = Vec::from_iter(numbers.into_iter().map(|number| number.to_string()));
        for key in &self.0 {
            client.must_reply(&format!("LRANGE {key} 0 -1"), Reply::array(expected.iter().map(String::as_str)));
        }
    }
}

/// A single server without weft, and an outbox.
fn plain() -> (Server, Outbox, Lists) {
    let server = Server::start(Flavor::main(), &[]);
    let outbox = Outbox::before(server.address());
    (server, outbox, Lists(["a", "b"].map(str::to_owned)))
}

/// Two static shards, a weft and an outbox.
fn usual() -> (Shards, Weft, Outbox, Lists) {
    let shards = Shards::start(Mode::Static, Flavor::main(), 2);
    let weft = Weft::start(&shards);
    let outbox = Outbox::before(weft.address());
    let lists = Lists::on(&shards);
    (shards, weft, outbox, lists)
}
