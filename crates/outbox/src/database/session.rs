//! A connection to the primary, and the transaction around each statement.
//!
//! A statement is sent in one simple query, behind the settings that it needs. PostgreSQL runs such a query as one transaction. So:
//!
//! - The connection has no state, which is what PgBouncer needs in transaction mode.
//! - The defaults of the role and the database do not count. At SERIALIZABLE, even the relay's reads would fail the application's commits.
//! - The server never waits for the relay inside a transaction, so a stalled relay holds no lock.
//! - The server gives up before the relay does. A backend that waits for a lock would not notice that its client has left.
//!
//! | Setting | The relay |
//! |---|---|
//! | `default_transaction_isolation` | uses READ COMMITTED, so it never makes the application fail to serialize |
//! | `synchronous_commit` | raises `off` and `local` to `on` |
//! | `statement_timeout` | keeps to it by smaller batches. A single row, and a statement that cannot shrink, get 20 s |
//! | `lock_timeout` | waits for 5 s, reports the wait, and tries again |
//! | `transaction_timeout`, `default_transaction_read_only` | turns them off |
//! | row-level security | needs a policy with `USING (true)` for its role, or `BYPASSRLS`. Otherwise it reports that rows may be hidden |
//!
//! A transaction of the application that stays open for long keeps deleted rows from being vacuumed, which slows the relay's queries.

use std::future::poll_fn;
use std::str::FromStr;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_postgres::error::SqlState;
use tokio_postgres::tls::MakeTlsConnect;
use tokio_postgres::{AsyncMessage, Client, Config, NoTls, SimpleQueryMessage, SimpleQueryRow, Socket};

use super::address::{DatabaseAddress, Endpoint};

/// The rows of one batch. More would save little, and keep their keys in Redis locked for longer.
pub(crate) const ROWS_MAX: i64 = 500;

pub(super) struct Session {
    client: Client,
    /// How many rows a statement takes on, so that it fits into the `statement_timeout`.
    rows_max: AtomicI64,
    /// Drives the connection, and ends with it.
    _driver: JoinSet<()>,
}

impl Session {
    /// Connects to the first host that is a primary.
    pub(super) async fn open(address: &DatabaseAddress) -> Result<Self> {
        let mut failures = Vec::new();
        for endpoint in &address.endpoints {
            let opened = timeout(endpoint.login_timeout, Self::open_at(address, endpoint)).await;
            match opened.unwrap_or_else(|_| Err(anyhow!("no answer"))) {
                Ok(session) => return Ok(session),
                Err(error) if address.endpoints.len() == 1 => return Err(error.context("database")),
                Err(error) => failures.push(format!("host {}: {error:#}", failures.len() + 1)),
            }
        }
        bail!("database: {}", failures.join("; "))
    }

    async fn open_at(address: &DatabaseAddress, endpoint: &Endpoint) -> Result<Self> {
        let login = address.login(endpoint);
        let session = match address.tls.load()? {
            Some(tls) => Self::connect(&login, tls).await,
            None => Self::connect(&login, NoTls).await,
        };
        // The advice about a certificate names the proxy's setting.
        let session = session.map_err(|error| anyhow!(format!("{:#}", explain(error)).replace("tls_ca_cert_file", "sslrootcert")))?;
        let role = session.send(ROLE).await.map_err(explain)?.pop().context(UNEXPECTED)?;
        // Its lag would look like lost commits.
        ensure!(!role.flag(0)?, "the server is a standby; connect to the primary");
        ensure!(!(address.needs_read_write && role.flag(1)?), "the server is read-only, and target_session_attrs is read-write");
        Ok(session)
    }

    async fn connect(login: &Config, tls: impl MakeTlsConnect<Socket, Stream: Send + 'static>) -> Result<Self, tokio_postgres::Error> {
        let (client, mut connection) = login.connect(tls).await?;
        let mut driver = JoinSet::new();
        // When this task ends, the current statement fails, or the next one.
        driver.spawn(async move {
            while let Some(Ok(message)) = poll_fn(|cx| connection.poll_message(cx)).await {
                // A commit whose wait for the standby is cancelled succeeds, with only this warning.
                if matches!(message, AsyncMessage::Notice(notice) if notice.file() == Some("syncrep.c")) {
                    break;
                }
            }
        });
        Ok(Self { client, rows_max: AtomicI64::new(ROWS_MAX), _driver: driver })
    }

    /// Runs `sql` as one transaction, and returns the rows of its last statement.
    pub(super) async fn query(&self, sql: &str) -> Result<Vec<Row>> {
        self.transact(OWN_TIMEOUT, sql).await?.map_err(explain).context("database")
    }

    /// The same for a statement that takes on up to so many rows. It keeps to the role's `statement_timeout` by taking fewer, except that a
    /// single row gets the time that it needs.
    pub(super) async fn query_batch(&self, sql: impl Fn(i64) -> String) -> Result<Vec<Row>> {
        loop {
            let most = self.rows_max.load(Ordering::Relaxed);
            let statement_timeout = if most > 1 { SHORTER_TIMEOUT } else { OWN_TIMEOUT };
            match self.transact(statement_timeout, &sql(most)).await? {
                Err(error) if most > 1 && error.code() == Some(&SqlState::QUERY_CANCELED) => {
                    self.rows_max.store((most / 4).max(1), Ordering::Relaxed);
                }
                result => {
                    self.rows_max.store((most + 1).min(ROWS_MAX), Ordering::Relaxed);
                    return result.map_err(explain).context("database");
                }
            }
        }
    }

    async fn transact(&self, statement_timeout: &str, sql: &str) -> Result<Result<Vec<Row>, tokio_postgres::Error>> {
        let query = format!("{SETTINGS}, {statement_timeout}; {sql}");
        timeout(REPLY_TIMEOUT, self.send(&query)).await.context("database: no answer; a commit may be waiting for a synchronous standby")
    }

    async fn send(&self, query: &str) -> Result<Vec<Row>, tokio_postgres::Error> {
        let mut rows = Vec::new();
        for message in self.client.simple_query(query).await? {
            match message {
                SimpleQueryMessage::RowDescription(_) => rows.clear(),
                SimpleQueryMessage::Row(row) => rows.push(Row(row)),
                _ => {}
            }
        }
        Ok(rows)
    }
}

/// A row of a result, in text form.
pub(super) struct Row(SimpleQueryRow);

impl Row {
    pub(super) fn text(&self, column: usize) -> Result<&str> {
        self.0.try_get(column)?.context(UNEXPECTED)
    }

    pub(super) fn flag(&self, column: usize) -> Result<bool> {
        Ok(self.text(column)? == "t")
    }

    pub(super) fn get<T: FromStr>(&self, column: usize) -> Result<T> {
        self.text(column)?.parse().ok().context(UNEXPECTED)
    }

    /// `None` for null.
    pub(super) fn optional<T: FromStr>(&self, column: usize) -> Result<Option<T>> {
        self.0.try_get(column)?.map(|text| text.parse().ok().context(UNEXPECTED)).transpose()
    }
}

/// Leaves out a server's details, which may repeat a row.
fn explain(error: tokio_postgres::Error) -> anyhow::Error {
    match error.as_db_error() {
        Some(refusal) if [SqlState::UNDEFINED_TABLE, SqlState::UNDEFINED_FUNCTION].contains(refusal.code()) => {
            anyhow!("{}; run the SQL of `weft outbox schema` there", refusal.message())
        }
        Some(refusal) if *refusal.code() == SqlState::LOCK_NOT_AVAILABLE => {
            anyhow!("{}; another session holds a lock on the outbox, or its commit waits for a synchronous standby", refusal.message())
        }
        Some(refusal) => anyhow!("{}", refusal.message()),
        None => anyhow::Error::new(error),
    }
}

const ROLE: &str = "SET TRANSACTION ISOLATION LEVEL READ COMMITTED; SET LOCAL statement_timeout = 0;
    SELECT pg_is_in_recovery(), current_setting('transaction_read_only')::boolean";

/// `transaction_timeout` would end the connection, and exists from PostgreSQL 17 on.
const SETTINGS: &str = "SET TRANSACTION ISOLATION LEVEL READ COMMITTED, READ WRITE;
    SELECT set_config('lock_timeout', '5s', true), set_config('jit', 'off', true), set_config('row_security', 'on', true),
        set_config('client_min_messages', 'warning', true),
        CASE WHEN current_setting('transaction_timeout', true) <> '0' THEN set_config('transaction_timeout', '0', true) END";

const OWN_TIMEOUT: &str = "set_config('statement_timeout', '20s', true)";
const SHORTER_TIMEOUT: &str = "CASE WHEN current_setting('statement_timeout')::interval NOT BETWEEN '1ms' AND '20s'
    THEN set_config('statement_timeout', '20s', true) END";

const REPLY_TIMEOUT: Duration = Duration::from_secs(30);
const UNEXPECTED: &str = "database: an unexpected result";
