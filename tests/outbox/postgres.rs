//! A PostgreSQL server of a test's own, PgBouncer, and a blocking client.

use std::fs::{self, Permissions};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::{Signal, geteuid};
use tempfile::TempDir;
use tokio::runtime::{Builder, Runtime};
use tokio_postgres::{NoTls, SimpleQueryMessage};

use crate::support::{Authority, PATIENCE, Process, Reservation, eventually, eventually_some, reserved_port};

/// A server on a free port. The user `test` may do everything without a password. Others need theirs.
pub(super) struct Postgres {
    process: Option<Process>,
    folder: TempDir,
    port: u16,
    settings: Vec<String>,
    _reservation: Reservation,
}

impl Postgres {
    pub(super) fn start() -> Self {
        let mut postgres = Self::create("host all all 127.0.0.1/32 scram-sha-256");
        postgres.restart();
        postgres
    }

    /// Other users than `test` need TLS, and a certificate of `authority` too.
    pub(super) fn with_tls(authority: &Authority) -> Self {
        let mut postgres = Self::create("hostssl all all 127.0.0.1/32 scram-sha-256 clientcert=verify-ca");
        let (certificate, key) = authority.certificate();
        postgres.write("data/server.crt", &certificate);
        postgres.write("data/server.key", &key);
        postgres.write("data/ca.crt", &fs::read_to_string(authority.file("ca.crt")).unwrap());
        postgres.settings.extend(["ssl=on", "ssl_ca_file=ca.crt"].map(str::to_owned));
        postgres.restart();
        postgres
    }

    fn create(rule: &str) -> Self {
        let (port, reservation) = reserved_port();
        let folder = tempfile::tempdir().unwrap();
        give_away(folder.path());
        let settings =
            ["listen_addresses=127.0.0.1", &format!("port={port}"), "unix_socket_directories=", "fsync=off", "shared_buffers=8MB"];
        let postgres = Self { process: None, folder, port, settings: settings.map(str::to_owned).into(), _reservation: reservation };
        let mut initdb = postgres.command(&program("initdb"));
        initdb.args(["--username=test", "--encoding=UTF8", "--no-locale", "--no-sync", "data"]);
        Process::start("initdb", initdb, postgres.file("initdb.log")).must_succeed(3 * PATIENCE);
        postgres.write("data/pg_hba.conf", &format!("host all test 127.0.0.1/32 trust\n{rule}\n"));
        postgres
    }

    pub(super) fn address(&self) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.port).into()
    }

    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Writes a file that only the server's user can read, and returns its path.
    pub(super) fn write(&self, name: &str, text: &str) -> String {
        let path = self.file(name);
        fs::write(&path, text).unwrap();
        fs::set_permissions(&path, Permissions::from_mode(0o600)).unwrap();
        give_away(&path);
        path.display().to_string()
    }

    /// Ends it without a checkpoint. SIGKILL would leave its shared memory behind.
    pub(super) fn crash(&mut self) {
        if let Some(process) = &mut self.process
            && process.exit_status().is_none()
        {
            process.signal(Signal::QUIT);
            process.must_exit();
        }
    }

    pub(super) fn restart(&mut self) {
        let mut command = self.command(&program("postgres"));
        command.args(["-D", "data"]).args(self.settings.iter().flat_map(|setting| ["-c", setting]));
        self.process = Some(Process::start("postgres", command, self.file("postgres.log")));
        Sql::connect(&pairs(self.address(), "postgres"));
    }

    /// PgBouncer in transaction mode. It hands out its connections in turn, and resets each after every transaction.
    pub(super) fn pooler(&self) -> (Process, SocketAddr, Reservation) {
        let (port, reservation) = reserved_port();
        let settings = format!(
            "[databases]\npostgres = {}\n[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\nauth_type = any\n\
             pool_mode = transaction\ndefault_pool_size = 2\nserver_round_robin = 1\nserver_reset_query_always = 1\n",
            pairs(self.address(), "postgres")
        );
        let debian = Path::new("/usr/sbin/pgbouncer");
        let mut command = self.command(if debian.exists() { debian } else { Path::new("pgbouncer") });
        command.arg(self.write("pgbouncer.ini", &settings));
        (Process::start("pgbouncer", command, self.file("pgbouncer.log")), (Ipv4Addr::LOCALHOST, port).into(), reservation)
    }

    /// Neither server runs as root.
    fn command(&self, program: &Path) -> Command {
        let mut command = Command::new(program);
        command.current_dir(self.folder.path());
        if geteuid().is_root() {
            command.uid(NOBODY).gid(NOBODY);
        }
        command
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        self.crash();
    }
}

/// The address of the database `name` for the user `test`.
pub(super) fn pairs(server: SocketAddr, name: &str) -> String {
    format!("host={} port={} user=test dbname={name}", server.ip(), server.port())
}

/// A program from the folder `POSTGRES_BIN`, or of the latest PostgreSQL in Debian's place, or else from PATH.
pub(super) fn program(name: &str) -> PathBuf {
    if let Some(folder) = std::env::var_os("POSTGRES_BIN") {
        return Path::new(&folder).join(name);
    }
    let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten().map(|entry| entry.unwrap().path().join("bin"));
    versions.filter(|folder| folder.join("initdb").exists()).max().unwrap_or_default().join(name)
}

fn give_away(path: &Path) {
    if geteuid().is_root() {
        chown(path, Some(NOBODY), Some(NOBODY)).unwrap();
    }
}

const NOBODY: u32 = 65534;

/// A connection whose methods assert.
pub(super) struct Sql {
    client: tokio_postgres::Client,
    runtime: Runtime,
}

impl Sql {
    /// Waits until the server takes the connection.
    pub(super) fn connect(address: &str) -> Self {
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        let (client, connection) = eventually_some(PATIENCE, address, || runtime.block_on(tokio_postgres::connect(address, NoTls)).ok());
        runtime.spawn(connection);
        Self { client, runtime }
    }

    /// Runs statements, and returns the first column of their rows.
    #[track_caller]
    pub(super) fn run(&self, sql: &str) -> Vec<String> {
        let answered = self.runtime.block_on(async { tokio::time::timeout(PATIENCE, self.client.simple_query(sql)).await });
        let mut column = Vec::new();
        for message in answered.expect("an answer of the database").unwrap() {
            if let SimpleQueryMessage::Row(row) = message {
                column.push(row.get(0).unwrap_or("null").to_owned());
            }
        }
        column
    }

    /// Runs statements that must fail, and returns the server's message.
    #[track_caller]
    pub(super) fn error(&self, sql: &str) -> String {
        let error = self.runtime.block_on(self.client.batch_execute(sql)).expect_err(sql);
        error.as_db_error().unwrap().message().to_owned()
    }

    #[track_caller]
    pub(super) fn value(&self, sql: &str) -> String {
        self.run(sql).join("\n")
    }

    #[track_caller]
    pub(super) fn must_become(&self, sql: &str, expected: &str) {
        eventually(PATIENCE, &format!("{sql} gives {expected}"), || self.value(sql) == expected);
    }
}
