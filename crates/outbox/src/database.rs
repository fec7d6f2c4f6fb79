//! Every statement that is sent to PostgreSQL.
//!
//! Each statement is a transaction of its own. Those that lock return only a few bytes: a server that waits for a stalled reader would keep
//! its locks.

mod address;
mod conninfo;
mod passfile;
mod session;
mod tls;

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use postgres_protocol::escape::escape_literal;
use serde_json::json;

pub use self::address::DatabaseAddress;
pub(crate) use self::session::ROWS_MAX;
use self::session::{Row, Session};
use crate::cursor::Cursor;
use crate::row::ROW_BYTES_MAX;
use crate::schema::FORMAT;

/// A connection to the primary that has the outbox.
pub(crate) struct Database {
    session: Session,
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
    Json(String),
    Oversized,
    /// PostgreSQL cannot convert it to UTF-8.
    Untranslatable,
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

/// A row whose commands have returned errors.
pub(crate) struct Failure {
    pub(crate) position: i64,
    pub(crate) error: String,
    /// Whether weft has refused all of them, so that the row can be retried like one that was skipped.
    pub(crate) is_refused: bool,
}

impl Database {
    /// Connects, and checks that the role sees the outbox.
    pub(crate) async fn connect(address: &DatabaseAddress) -> Result<Self> {
        let database = Self { session: Session::open(address).await? };
        database.find_tables().await?;
        database.check_policies().await?;
        Ok(database)
    }

    /// PostgreSQL says that a table does not exist if its schema is not in the `search_path`, or the role may not use that schema.
    async fn find_tables(&self) -> Result<()> {
        const SQL: &str = "SELECT relnamespace::regnamespace, quote_ident(current_user), has_schema_privilege(relnamespace, 'USAGE')
            FROM pg_class WHERE relname = 'weft_outbox_state' AND to_regclass('weft_outbox_state') IS NULL ORDER BY 3, 1 LIMIT 1";
        let Some(row) = self.session.query(SQL).await?.pop() else { return Ok(()) };
        let schema = row.text(0)?;
        let role = row.text(1)?;
        let grant = if row.flag(2)? { String::new() } else { format!("`GRANT USAGE ON SCHEMA {schema} TO {role}`, and ") };
        bail!("database: the role does not see the outbox in the schema {schema}; it needs {grant}that schema in its search_path")
    }

    /// Fails if row-level security may hide rows from this role, which PostgreSQL does without an error.
    pub(crate) async fn check_policies(&self) -> Result<()> {
        const SQL: &str = "SELECT name, quote_ident(current_user)
            FROM (VALUES ('weft_outbox', 'rd'), ('weft_outbox_state', 'rw'), ('weft_outbox_log', 'rwd'), ('weft_outbox_unanswered', 'rd'),
                    ('weft_outbox_scripts', 'r'), ('weft_outbox_new_scripts', 'rd')) AS needed (name, commands),
                unnest(string_to_array(commands, NULL)) AS command
            WHERE row_security_active(to_regclass(name)::oid) AND NOT (
                SELECT coalesce(bool_or(polpermissive AND is_open) AND bool_and(polpermissive OR is_open), false)
                FROM pg_policy, LATERAL (SELECT coalesce(pg_get_expr(polqual, polrelid) = 'true', NOT polpermissive) AS is_open) AS judged
                WHERE polrelid = to_regclass(name) AND polcmd::text IN ('*', command)
                    AND EXISTS (SELECT FROM unnest(polroles) AS role WHERE CASE role WHEN 0 THEN true ELSE pg_has_role(role, 'USAGE') END))
            LIMIT 1";
        let Some(row) = self.session.query(SQL).await?.pop() else { return Ok(()) };
        let table = row.text(0)?;
        let role = row.text(1)?;
        bail!(
            "database: row-level security may hide rows of {table}; run `CREATE POLICY weft_relay ON {table} TO {role} USING (true)`, \
             and exempt that role from restrictive policies"
        )
    }

    /// Reads the state, which empty tables get first. It fails for tables of another format.
    pub(crate) async fn state(&self) -> Result<State> {
        const SQL: &str = "SELECT format, name, deletes_only, started, moves, oldest, applied, numbered,
                (SELECT token FROM weft_outbox_log WHERE position = applied), (SELECT min(id) FROM weft_outbox) IS NOT NULL
            FROM weft_outbox_state";
        let row = match self.session.query(SQL).await?.pop() {
            Some(row) => row,
            None => {
                self.session.query("SELECT weft_outbox_start()").await?;
                self.query_one(SQL).await?
            }
        };
        let format: i32 = row.get(0)?;
        ensure!(format <= FORMAT, "database: the outbox has format {format}, and this weft knows only format {FORMAT}; upgrade weft");
        ensure!(format == FORMAT, "database: the outbox has format {format}; the SQL of `weft outbox schema` migrates it with its rows");
        Ok(State {
            key: key_of(row.text(1)?),
            deletes_only: row.flag(2)?,
            is_started: row.flag(3)?,
            moves: row.get(4)?,
            oldest: row.get(5)?,
            applied: row.get(6)?,
            numbered: row.get(7)?,
            token: row.optional(8)?.context(LOG_EMPTIED)?,
            has_new_rows: row.flag(9)?,
        })
    }

    /// The token of the row at `position`, if the log has one.
    pub(crate) async fn token_at(&self, position: i64) -> Result<Option<String>> {
        self.query_one(&format!("SELECT (SELECT token FROM weft_outbox_log WHERE position = {position})")).await?.optional(0)
    }

    /// Gives some committed rows their positions. Returns the last position, which now outlasts a failover to a synchronous standby.
    ///
    /// It is not enough to see a position: after a restart, the primary shows commits that were still waiting for the standby.
    pub(crate) async fn number(&self) -> Result<i64> {
        only(self.session.query_batch(|most| format!("SELECT weft_outbox_number({most})")).await?)?.get(0)
    }

    /// Some rows after `cursor`, up to the position `last`, and no more after [`BATCH_BYTES`]. None if the log does not know the cursor.
    pub(crate) async fn rows_after(&self, cursor: &Cursor, last: i64) -> Result<Vec<LogRow>> {
        let after = cursor.position;
        let token = escape_literal(&cursor.token);
        let commands = readable("commands");
        let sql = |most: i64| {
            let most = most.min(last - after).max(0);
            format!(
                "SELECT position, token, id, state, size > {ROW_BYTES_MAX}, {commands}
                FROM (
                    SELECT *, sum(size) OVER (ORDER BY position ROWS UNBOUNDED PRECEDING) AS total
                    FROM (SELECT *, octet_length(commands) AS size FROM weft_outbox_log
                        WHERE position > {after} ORDER BY position LIMIT {most}) AS sized
                ) AS summed
                WHERE total - size < {BATCH_BYTES}
                    AND EXISTS (SELECT FROM weft_outbox_log WHERE position = {after} AND token::text = {token})
                ORDER BY position"
            )
        };
        let mut rows = Vec::new();
        for (row, position) in self.session.query_batch(sql).await?.into_iter().zip(after + 1..) {
            if row.get::<i64>(0)? != position {
                bail!("database: position {position} is missing in weft_outbox_log; `weft outbox cursor --to` moves past it");
            }
            let content = match (row.optional::<String>(3)?.as_deref(), row.optional(5)?) {
                (Some("skipping"), _) => Content::Unwanted,
                (Some("skipped" | "closed"), _) => Content::SkippedBefore,
                (_, Some(json)) => Content::Json(json),
                (_, None) if row.flag(4)? => Content::Oversized,
                (_, None) => Content::Untranslatable,
            };
            rows.push(LogRow { position, token: row.get(1)?, id: row.get(2)?, content });
        }
        Ok(rows)
    }

    /// The text of the script `name`, if it is stored and can be read. Rows without scripts need no rights to these tables.
    pub(crate) async fn script(&self, name: &str) -> Result<Option<String>> {
        let name = escape_literal(name);
        let body = readable("body");
        let sql = format!(
            "SELECT coalesce((SELECT {body} FROM weft_outbox_scripts WHERE name = {name}),
                    (SELECT {body} FROM weft_outbox_new_scripts WHERE name = {name} LIMIT 1)),
                EXISTS (SELECT FROM weft_outbox_new_scripts)"
        );
        let row = self.query_one(&sql).await?;
        if row.flag(1)? {
            self.session.query_batch(|most| format!("SELECT weft_outbox_keep_scripts({most})")).await?;
        }
        row.optional(0)
    }

    /// Notes a cursor that Redis has had after `moves` moves. `failed` is `None` if the replies to its transaction are unknown.
    pub(crate) async fn note(&self, moves: i64, cursor: &Cursor, failed: Option<&[Failure]>) -> Result<()> {
        let entry = |row: &Failure| json!([row.position, row.error, if row.is_refused { "skipped" } else { "failed" }]);
        let failed = match failed {
            Some(rows) => escape_literal(&json!(Vec::from_iter(rows.iter().map(entry))).to_string()),
            None => "NULL".to_owned(),
        };
        let cursor = escape_literal(&cursor.encode());
        self.session.query(&format!("SELECT weft_outbox_note({moves}, {cursor}, {failed})")).await.map(drop)
    }

    /// A key for a cursor that no other database has.
    pub(crate) async fn new_key(&self) -> Result<String> {
        Ok(key_of(self.query_one("SELECT gen_random_uuid()").await?.text(0)?))
    }

    /// Notes that the cursor is now at `position`, in `key`. Returns false if the outbox has changed since `state`.
    pub(crate) async fn note_move(&self, state: &State, key: &str, position: i64) -> Result<bool> {
        let State { applied, moves, .. } = state;
        let name = escape_literal(key.trim_start_matches(KEY_PREFIX));
        let sql = format!(
            "SELECT FROM weft_outbox_lock();
            UPDATE weft_outbox_state SET name = {name}, applied = {position}, moves = moves + 1, started = true
            WHERE applied = {applied} AND moves = {moves} AND oldest <= {position} RETURNING true"
        );
        Ok(!self.session.query(&sql).await?.is_empty())
    }

    /// Removes some applied rows that are older than `keep`. Returns whether more may be due.
    pub(crate) async fn trim(&self, keep: Duration) -> Result<bool> {
        let seconds = keep.as_secs();
        let sql = |most| format!("SELECT weft_outbox_trim(make_interval(secs => {seconds}), 10 * {most})");
        only(self.session.query_batch(sql).await?)?.flag(0)
    }

    pub(crate) async fn backlog(&self) -> Result<Backlog> {
        const SQL: &str = "SELECT applied,
                numbered - applied + (
                    SELECT CASE WHEN count(*) < 10000 THEN count(*) ELSE (SELECT max(id) - min(id) + 1 FROM weft_outbox) END
                    FROM (SELECT FROM weft_outbox ORDER BY id LIMIT 10000) AS counted),
                greatest(0, extract(epoch FROM clock_timestamp() - least(
                    (SELECT created FROM weft_outbox_log WHERE position = applied + 1 AND isfinite(created)),
                    (SELECT created FROM weft_outbox WHERE isfinite(created) ORDER BY id LIMIT 1))))::numeric,
                (SELECT count(*) FROM weft_outbox_log WHERE state = 'skipped'),
                (SELECT count(*) FROM weft_outbox_log WHERE state = 'failed'),
                (SELECT coalesce(sum(last - first + 1), 0) FROM weft_outbox_unanswered),
                coalesce((SELECT id FROM weft_outbox_log WHERE position = applied + 1), (SELECT min(id) FROM weft_outbox))
            FROM weft_outbox_state";
        let row = self.query_one(SQL).await?;
        Ok(Backlog {
            applied: row.get(0)?,
            waiting: row.get(1)?,
            age_seconds: row.get(2)?,
            skipped: row.get(3)?,
            failed: row.get(4)?,
            unanswered: row.get(5)?,
            next: row.optional(6)?,
        })
    }

    /// A line for each of the latest `most` rows with an open error, and for as many ranges without replies.
    pub(crate) async fn errors(&self, most: i64) -> Result<Vec<String>> {
        let sql = format!(
            "SELECT line FROM (
                (SELECT position, format('row %s, %s: %s', id, state, error) AS line
                    FROM weft_outbox_log WHERE state IN ('skipped', 'failed') ORDER BY position DESC LIMIT {most})
                UNION ALL
                (SELECT last, format('positions %s to %s: applied, but the replies were lost', first, last)
                    FROM weft_outbox_unanswered ORDER BY last DESC LIMIT {most})
            ) AS latest ORDER BY position"
        );
        self.session.query(&sql).await?.iter().map(|row| row.get(0)).collect()
    }

    /// Asks the relays to skip a row. Returns false if no row with this id waits.
    pub(crate) async fn skip(&self, id: i64) -> Result<bool> {
        self.query_one(&format!("SELECT weft_outbox_skip({id})")).await?.flag(0)
    }

    /// Queues the skipped rows with these ids again, or all. Returns their ids.
    pub(crate) async fn retry(&self, ids: Option<&[i64]>) -> Result<Vec<i64>> {
        self.session.query(&format!("SELECT weft_outbox_retry({})", array(ids))).await?.iter().map(|row| row.get(0)).collect()
    }

    /// Closes the errors of the rows with these ids, or of all. Returns their ids.
    pub(crate) async fn dismiss(&self, ids: Option<&[i64]>) -> Result<Vec<i64>> {
        let ids = array(ids);
        // A failed row must apply again in a replay, unless it is too old for one.
        let sql = format!(
            "UPDATE weft_outbox_log
            SET state = CASE WHEN state = 'skipped' OR position < (SELECT oldest FROM weft_outbox_lock()) THEN 'closed' END
            WHERE state IN ('skipped', 'failed') AND ({ids} IS NULL OR id = ANY ({ids})) RETURNING id"
        );
        self.session.query(&sql).await?.iter().map(|row| row.get(0)).collect()
    }

    async fn query_one(&self, sql: &str) -> Result<Row> {
        only(self.session.query(sql).await?)
    }
}

fn only(mut rows: Vec<Row>) -> Result<Row> {
    rows.pop().context("database: weft_outbox_state is empty; run the SQL of `weft outbox schema` there")
}

fn key_of(name: &str) -> String {
    format!("{KEY_PREFIX}{name}")
}

/// An expression for the text in `column`. It is null for a text that is too large, or that would fail the whole statement.
fn readable(column: &str) -> String {
    format!(
        "CASE WHEN octet_length({column}) > {ROW_BYTES_MAX} THEN NULL
            WHEN getdatabaseencoding() = 'UTF8' THEN {column} WHEN weft_outbox_is_unicode({column}) THEN {column} END"
    )
}

fn array(ids: Option<&[i64]>) -> String {
    match ids {
        Some(ids) => format!("ARRAY{ids:?}::bigint[]"),
        None => "NULL::bigint[]".to_owned(),
    }
}

const KEY_PREFIX: &str = "weft-outbox:";

/// The rows that are read at once end with the one that reaches this size. That bounds the relay's memory, and how long a shard is busy.
const BATCH_BYTES: i64 = 1024 * 1024;

const LOG_EMPTIED: &str = "database: the last applied row is missing in weft_outbox_log; restore it, or empty both that table and \
                           weft_outbox_state to start anew with the rows of weft_outbox";
