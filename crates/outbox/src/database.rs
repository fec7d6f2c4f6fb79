//! The connection to PostgreSQL, and every statement that is sent on it.
//!
//! Each statement is a transaction of its own, and none is prepared under a name. So the connection has no state, which is what PgBouncer
//! needs in transaction mode. The relay's statements that lock return only a few bytes: a server that waits for a stalled reader would
//! keep its locks.

mod address;
mod tls;

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{FromSqlOwned, ToSql, Type};
use tokio_postgres::{Client, Row};

pub use self::address::DatabaseAddress;
use crate::cursor::{Cursor, FORMAT, RowError};

/// A connection to the primary that has the outbox.
pub(crate) struct Database {
    client: Client,
    /// Drives the connection, and ends with it.
    _driver: JoinSet<()>,
}

/// The row of `weft_outbox_state`, which `schema.sql` explains, and what belongs to it in the same snapshot.
pub(crate) struct State {
    /// The key of the cursor in Redis.
    pub(crate) key: String,
    pub(crate) deletes_only: bool,
    pub(crate) is_started: bool,
    pub(crate) moves: i64,
    pub(crate) oldest: i64,
    pub(crate) applied: i64,
    pub(crate) numbered: i64,
    /// The token of the row at `applied`.
    pub(crate) token: String,
    /// Whether there are committed rows without a position.
    pub(crate) has_new_rows: bool,
}

/// A row of the log.
pub(crate) struct LogRow {
    pub(crate) position: i64,
    pub(crate) token: String,
    pub(crate) id: i64,
    pub(crate) content: Content,
}

pub(crate) enum Content {
    Json(Vec<u8>),
    /// It has this many bytes, which were not read.
    Oversized(i32),
    /// An operator wants it skipped.
    Unwanted,
    /// It was skipped before a replay. It must stay so, because an operator may retry it or has done so.
    SkippedBefore,
}

/// What an operator watches.
#[derive(Clone, Copy)]
pub(crate) struct Backlog {
    pub(crate) applied: i64,
    /// From 10,000 on it is estimated from the ids.
    pub(crate) waiting: i64,
    /// The age of the row that is next, or 0.
    pub(crate) age_seconds: f64,
    pub(crate) skipped: i64,
    pub(crate) failed: i64,
    pub(crate) unanswered: i64,
    /// The id of the row that is next.
    pub(crate) next: Option<i64>,
}

type Parameter<'a> = (&'a (dyn ToSql + Sync), Type);

impl Database {
    pub(crate) async fn connect(address: &DatabaseAddress) -> Result<Self> {
        let mut config = address.config.clone();
        if let Some(password) = &address.password {
            config.password(&*password.expose());
        }
        // This limit holds for each host, so that a later one gets its turn.
        if config.get_connect_timeout().is_none() {
            config.connect_timeout(CONNECT_TIMEOUT);
        }
        let connected = timeout(REPLY_TIMEOUT, config.connect(address.tls.load()?)).await.context(NO_ANSWER)?;
        let (client, connection) = connected.map_err(explain)?;
        let mut driver = JoinSet::new();
        // The next statement fails if the connection has.
        driver.spawn(async { drop(connection.await) });
        Ok(Self { client, _driver: driver })
    }

    /// Reads the state. It fails for tables of another format, and on a standby, whose lag would look like lost commits.
    pub(crate) async fn state(&self) -> Result<State> {
        const SQL: &str = "SELECT s.*, s.name::text AS key, pg_is_in_recovery() AS is_standby,
                (SELECT token::text FROM weft_outbox_log WHERE position = s.applied),
                (SELECT min(id) FROM weft_outbox) IS NOT NULL AS has_new_rows
            FROM weft_outbox_state s";
        let row = self.query_one(SQL, &[]).await?;
        let format: i32 = row.try_get("format")?;
        ensure!(format == FORMAT, "database: the outbox has format {format}, and this weft knows only format {FORMAT}; upgrade weft");
        ensure!(!row.try_get::<_, bool>("is_standby")?, "database: the server is a standby; connect to the primary");
        Ok(State {
            key: format!("weft-outbox:{}", row.try_get::<_, &str>("key")?),
            deletes_only: row.try_get("deletes_only")?,
            is_started: row.try_get("started")?,
            moves: row.try_get("moves")?,
            oldest: row.try_get("oldest")?,
            applied: row.try_get("applied")?,
            numbered: row.try_get("numbered")?,
            token: row.try_get::<_, Option<String>>("token")?.context("database: the last applied row is missing in weft_outbox_log")?,
            has_new_rows: row.try_get("has_new_rows")?,
        })
    }

    /// The token of the row at `position`, if the log has one.
    pub(crate) async fn token_at(&self, position: i64) -> Result<Option<String>> {
        self.value("SELECT (SELECT token::text FROM weft_outbox_log WHERE position = $1)", &[(&position, Type::INT8)]).await
    }

    /// Gives up to `most` committed rows their positions.
    pub(crate) async fn number(&self, most: i64) -> Result<()> {
        self.query("SELECT FROM weft_outbox_number($1)", &[(&most, Type::INT8)]).await.map(drop)
    }

    /// Up to `most` rows after `cursor`, and no more after [`BATCH_BYTES`]. None if this database does not know the cursor.
    pub(crate) async fn rows_after(&self, cursor: &Cursor, most: i64, row_bytes_max: i32) -> Result<Vec<LogRow>> {
        // A database in SQL_ASCII stores any bytes. As text, a row that is no UTF-8 would fail the whole statement.
        const SQL: &str = "SELECT position, token::text, id, state, size, CASE WHEN size <= $4 THEN
                convert_to(commands, CASE getdatabaseencoding() WHEN 'SQL_ASCII' THEN 'SQL_ASCII' ELSE 'UTF8' END) END
            FROM (
                SELECT *, sum(CASE WHEN size <= $4 THEN size ELSE 0 END) OVER (ORDER BY position ROWS UNBOUNDED PRECEDING) AS total
                FROM (SELECT *, octet_length(commands) AS size FROM weft_outbox_log WHERE position > $1 ORDER BY position LIMIT $3) AS sized
            ) AS summed
            WHERE total - CASE WHEN size <= $4 THEN size ELSE 0 END < $5
                AND EXISTS (SELECT FROM weft_outbox_log WHERE position = $1 AND token::text = $2)
            ORDER BY position";
        let parameters: [Parameter<'_>; 5] = [
            (&cursor.position, Type::INT8),
            (&cursor.token, Type::TEXT),
            (&most, Type::INT8),
            (&row_bytes_max, Type::INT4),
            (&BATCH_BYTES, Type::INT8),
        ];
        let mut rows = Vec::new();
        for (row, position) in self.query(SQL, &parameters).await?.into_iter().zip(cursor.position + 1..) {
            if row.try_get::<_, i64>(0)? != position {
                bail!("database: position {position} is missing in weft_outbox_log; `weft outbox cursor --to` moves past it");
            }
            let content = match (row.try_get(3)?, row.try_get(5)?) {
                (Some("skipping"), _) => Content::Unwanted,
                (Some("skipped" | "closed"), _) => Content::SkippedBefore,
                (_, Some(json)) => Content::Json(json),
                (_, None) => Content::Oversized(row.try_get(4)?),
            };
            rows.push(LogRow { position, token: row.try_get(1)?, id: row.try_get(2)?, content });
        }
        Ok(rows)
    }

    /// Notes a cursor that Redis has had after `moves` moves. `failed` is `None` if the replies to its transaction are unknown.
    pub(crate) async fn note(&self, moves: i64, cursor: &Cursor, failed: Option<&[RowError]>) -> Result<()> {
        let failed = failed.map(serde_json::to_string).transpose()?;
        let parameters: [Parameter<'_>; 3] = [(&moves, Type::INT8), (&cursor.encode(), Type::TEXT), (&failed, Type::TEXT)];
        self.query("SELECT FROM weft_outbox_note($1, $2::jsonb, $3::jsonb)", &parameters).await.map(drop)
    }

    /// Notes that the cursor was moved to `position`. Returns false if the outbox has changed since `state`.
    pub(crate) async fn note_move(&self, state: &State, position: i64) -> Result<bool> {
        const SQL: &str = "UPDATE weft_outbox_state SET applied = $1, moves = moves + 1, started = true
            WHERE applied = $2 AND moves = $3 AND oldest <= $1 RETURNING true";
        let rows = self.query(SQL, &[(&position, Type::INT8), (&state.applied, Type::INT8), (&state.moves, Type::INT8)]).await?;
        Ok(!rows.is_empty())
    }

    /// Removes some applied rows that are older than `keep`. Returns whether more may be due.
    pub(crate) async fn trim(&self, keep: Duration) -> Result<bool> {
        self.value("SELECT weft_outbox_trim(make_interval(secs => $1), 5000)", &[(&keep.as_secs_f64(), Type::FLOAT8)]).await
    }

    pub(crate) async fn backlog(&self) -> Result<Backlog> {
        const SQL: &str = "SELECT applied,
                numbered - applied + (
                    SELECT CASE WHEN count(*) < 10000 THEN count(*) ELSE (SELECT max(id) - min(id) + 1 FROM weft_outbox) END
                    FROM (SELECT FROM weft_outbox ORDER BY id LIMIT 10000) AS counted),
                greatest(0, extract(epoch FROM clock_timestamp() - least(
                    (SELECT created FROM weft_outbox_log WHERE position = applied + 1 AND isfinite(created)),
                    (SELECT created FROM weft_outbox WHERE isfinite(created) ORDER BY id LIMIT 1))))::float8,
                (SELECT count(*) FROM weft_outbox_log WHERE state = 'skipped'),
                (SELECT count(*) FROM weft_outbox_log WHERE state = 'failed'),
                (SELECT coalesce(sum(last - first + 1), 0)::bigint FROM weft_outbox_unanswered),
                coalesce((SELECT id FROM weft_outbox_log WHERE position = applied + 1), (SELECT min(id) FROM weft_outbox))
            FROM weft_outbox_state";
        let row = self.query_one(SQL, &[]).await?;
        Ok(Backlog {
            applied: row.try_get(0)?,
            waiting: row.try_get(1)?,
            age_seconds: row.try_get(2)?,
            skipped: row.try_get(3)?,
            failed: row.try_get(4)?,
            unanswered: row.try_get(5)?,
            next: row.try_get(6)?,
        })
    }

    /// A line for each of the latest `most` rows with an open error, and for as many ranges without replies.
    pub(crate) async fn errors(&self, most: i64) -> Result<Vec<String>> {
        const SQL: &str = "SELECT line FROM (
                (SELECT position, format('row %s, %s: %s', id, state, error) AS line
                    FROM weft_outbox_log WHERE state IN ('skipped', 'failed') ORDER BY position DESC LIMIT $1)
                UNION ALL
                (SELECT last, format('positions %s to %s: applied, but the replies were lost', first, last)
                    FROM weft_outbox_unanswered ORDER BY last DESC LIMIT $1)
            ) AS latest ORDER BY position";
        self.column(SQL, &[(&most, Type::INT8)]).await
    }

    /// Asks the relays to skip a row. Returns false if no row with this id waits.
    pub(crate) async fn skip(&self, id: i64) -> Result<bool> {
        self.value("SELECT weft_outbox_skip($1)", &[(&id, Type::INT8)]).await
    }

    /// Queues the skipped rows with these ids again, or all. Returns their ids.
    pub(crate) async fn retry(&self, ids: Option<&[i64]>) -> Result<Vec<i64>> {
        self.column("SELECT weft_outbox_retry($1)", &[(&ids, Type::INT8_ARRAY)]).await
    }

    /// Closes the errors of the rows with these ids, or of all. Returns their ids.
    pub(crate) async fn dismiss(&self, ids: Option<&[i64]>) -> Result<Vec<i64>> {
        // A failed row must apply again in a replay, unless it is too old for one.
        const SQL: &str = "UPDATE weft_outbox_log
            SET state = CASE WHEN state = 'skipped' OR position < (SELECT oldest FROM weft_outbox_lock()) THEN 'closed' END
            WHERE state IN ('skipped', 'failed') AND ($1 IS NULL OR id = ANY ($1)) RETURNING id";
        self.column(SQL, &[(&ids, Type::INT8_ARRAY)]).await
    }

    async fn value<T: FromSqlOwned>(&self, sql: &str, parameters: &[Parameter<'_>]) -> Result<T> {
        Ok(self.query_one(sql, parameters).await?.try_get(0)?)
    }

    async fn column<T: FromSqlOwned>(&self, sql: &str, parameters: &[Parameter<'_>]) -> Result<Vec<T>> {
        self.query(sql, parameters).await?.iter().map(|row| Ok(row.try_get(0)?)).collect()
    }

    async fn query_one(&self, sql: &str, parameters: &[Parameter<'_>]) -> Result<Row> {
        self.query(sql, parameters).await?.pop().context("database: weft_outbox_state is empty; its row belongs to `weft outbox schema`")
    }

    async fn query(&self, sql: &str, parameters: &[Parameter<'_>]) -> Result<Vec<Row>> {
        let attempts = async {
            loop {
                match self.client.query_typed(sql, parameters).await {
                    // If the default isolation level is above READ COMMITTED, a statement fails after it has waited for another relay's.
                    Err(error) if error.code() == Some(&SqlState::T_R_SERIALIZATION_FAILURE) => {}
                    result => return result.map_err(explain),
                }
            }
        };
        timeout(REPLY_TIMEOUT, attempts).await.context(NO_ANSWER)?
    }
}

/// Leaves out a server's details, which may repeat a row.
fn explain(error: tokio_postgres::Error) -> anyhow::Error {
    match error.as_db_error() {
        Some(refusal) if *refusal.code() == SqlState::UNDEFINED_TABLE => {
            anyhow!("database: {}; run the SQL of `weft outbox schema` there", refusal.message())
        }
        Some(refusal) => anyhow!("database: {}", refusal.message()),
        None => anyhow::Error::new(error).context("database"),
    }
}

/// A batch ends with the row that reaches this size. That bounds the relay's memory, and how long a shard is busy.
const BATCH_BYTES: i64 = 1024 * 1024;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);
const NO_ANSWER: &str = "database: no answer";
