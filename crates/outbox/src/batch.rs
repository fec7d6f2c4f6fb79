//! The rows of one transaction: their commands, the cursor after them, and which row an error belongs to.
//!
//! | A row | Result |
//! |---|---|
//! | is malformed, has another command or the wrong number of arguments, or has more than 64 MiB with its scripts | its INSERT fails with `check_violation` |
//! | has a command or selects a database that the server lacks, or cannot be converted to UTF-8 | it is **skipped**: none of its commands runs |
//! | gets `ERR` when it is queued, as for a key of weft's own or a transaction that is too long | it is skipped |
//! | has only commands that weft refuses singly, within the reply of EXEC | it is skipped |
//! | gets another refusal, such as `NOPERM`, `OOM`, `UNAVAILABLE`, or `CROSSSLOT` for a script's SELECT or MOVE | the relay waits, and so do all later rows |
//! | has a command that fails when it runs, or gets `TXNTORN` | it is **failed**: its other commands are applied |
//! | is applied, but the relay dies or loses its connection before it has recorded the replies | it is **unanswered**: a command may have failed unseen |
//!
//! A server that is out of memory refuses every transaction, so an outbox that only deletes then deletes its keys one by one.

use std::collections::HashMap;

use anyhow::{Context as _, Result};
use bytes::Bytes;

use crate::cursor::{Cursor, printable};
use crate::database::{Content, Database, Failure, LogRow};
use crate::row::{self, Admission, ROW_BYTES_MAX, Word, Words};
use crate::target::Target;

/// Consecutive rows of the log.
pub(crate) struct Batch {
    rows: Vec<Entry>,
    /// The cursor after them.
    cursor: Cursor,
}

struct Entry {
    position: i64,
    id: i64,
    /// None for a row that is skipped. The last one returns to the relay's database, if the row has left that.
    commands: Vec<Words>,
}

impl Batch {
    /// Takes the first of `rows`, which follow `from`. Bad rows are skipped.
    pub(crate) async fn new(from: &Cursor, rows: Vec<LogRow>, mut reader: Reader<'_>) -> Result<Self> {
        let mut batch = Self { rows: Vec::new(), cursor: Cursor::at(from.position, from.token.clone()) };
        let mut command_count = 0;
        for LogRow { position, token, id, content } in rows {
            let checked = match content {
                Content::Json(json) => reader.read(&json).await.with_context(|| format!("row {id}"))?,
                Content::Oversized => Err(too_large()),
                Content::Untranslatable => Err("the row cannot be converted from the database's encoding to UTF-8".to_owned()),
                Content::Unwanted => Err("an operator has skipped it".to_owned()),
                Content::SkippedBefore => Ok(Vec::new()),
            };
            batch.cursor.position = position;
            batch.cursor.token = token;
            match checked {
                Ok(commands) => {
                    command_count += commands.len();
                    batch.rows.push(Entry { position, id, commands });
                }
                Err(error) => {
                    batch.rows.push(Entry { position, id, commands: Vec::new() });
                    batch.skip_last(&error);
                }
            }
            if command_count >= COMMANDS_MAX || reader.script_bytes >= SCRIPT_BYTES_MAX || batch.cursor.skipped.len() >= SKIPPED_MAX {
                break;
            }
        }
        Ok(batch)
    }

    pub(crate) fn cursor(&self) -> &Cursor {
        &self.cursor
    }

    pub(crate) fn commands(&self) -> Vec<&Words> {
        self.rows.iter().flat_map(|row| &row.commands).collect()
    }

    pub(crate) fn row_count(&self) -> usize {
        self.rows.len()
    }

    /// The id of the row at `position`.
    pub(crate) fn id_at(&self, position: i64) -> Option<i64> {
        self.rows.iter().find(|row| row.position == position).map(|row| row.id)
    }

    /// The id of its row, if it has only one, and that has commands.
    pub(crate) fn lone_row(&self) -> Option<i64> {
        match &self.rows[..] {
            [row] if !row.commands.is_empty() => Some(row.id),
            _ => None,
        }
    }

    pub(crate) fn skip_last(&mut self, error: &str) {
        if let Some(row) = self.rows.last_mut() {
            row.commands.clear();
            self.cursor.skipped.push((row.position, printable(error)));
        }
    }

    /// The first error of each row. `errors` are by the index of their command, in ascending order.
    pub(crate) fn failures(&self, errors: &[(usize, String)]) -> Vec<Failure> {
        let mut failures = Vec::new();
        let mut errors = errors;
        let mut first = 0;
        for row in &self.rows {
            let end = first + row.commands.len();
            let (own, later) = errors.split_at(errors.partition_point(|(index, _)| *index < end));
            if let Some((index, error)) = own.first() {
                let more = if own.len() > 1 { format!(" and {} more", own.len() - 1) } else { String::new() };
                let error = printable(&format!("command {}{more}: {error}", index - first + 1));
                let writes = row.commands.iter().filter(|words| row::selected(words).is_none()).count();
                let is_refused = own.len() == writes && own.iter().all(|(index, error)| is_refusal(&row.commands[index - first], error));
                failures.push(Failure { position: row.position, error, is_refused });
            }
            errors = later;
            first = end;
        }
        failures
    }

    /// `error` for each row that has commands.
    pub(crate) fn fail_all(&self, error: &str) -> Vec<Failure> {
        let failure = |row: &Entry| Failure { position: row.position, error: printable(error), is_refused: false };
        self.rows.iter().filter(|row| !row.commands.is_empty()).map(failure).collect()
    }
}

/// Whether `error` is one by which weft says that nothing of a command is applied.
///
/// A script words its own errors, and keeps the writes before them.
fn is_refusal(words: &Words, error: &str) -> bool {
    let is_script = words[0].eq_ignore_ascii_case(b"eval") || words[0].eq_ignore_ascii_case(b"fcall");
    error.starts_with("CROSSSLOT a script") || !is_script && error.ends_with("; nothing was applied")
}

/// Turns the rows of one batch into commands.
pub(crate) struct Reader<'a> {
    database: &'a Database,
    target: &'a mut Target,
    deletes_only: bool,
    scripts: HashMap<String, Bytes>,
    /// The size of the scripts, each time that a row has named one.
    script_bytes: usize,
}

/// The outer error is that of a server. The inner one says why the row is bad.
type Checked<T> = Result<Result<T, String>>;

impl<'a> Reader<'a> {
    pub(crate) fn new(database: &'a Database, target: &'a mut Target, deletes_only: bool) -> Self {
        Self { database, target, deletes_only, scripts: HashMap::new(), script_bytes: 0 }
    }

    async fn read(&mut self, json: &str) -> Checked<Vec<Words>> {
        let mut commands = match self.decode(json).await? {
            Ok(commands) => commands,
            malformed => return Ok(malformed),
        };
        let home = self.target.home();
        let mut database = home;
        for (words, number) in commands.iter().zip(1..) {
            if let Some(reason) = self.objection(words).await? {
                // A whole command may have been written as one word, and errors repeat no argument.
                let name = String::from_iter(words[0].iter().take_while(|byte| **byte != b' ').take(32).map(|byte| char::from(*byte)));
                let rest = if name.len() < words[0].len() { "..." } else { "" };
                return Ok(Err(format!("command {number}, '{name}{rest}', {reason}")));
            }
            database = row::selected(words).unwrap_or(database);
        }
        if database != home {
            commands.push(vec!["SELECT".into(), home.to_string().into()]);
        }
        Ok(Ok(commands))
    }

    /// The commands of a row, with the text of each script in place of its name.
    async fn decode(&mut self, json: &str) -> Checked<Vec<Words>> {
        let listed = match row::decode(json.as_bytes()) {
            Ok(listed) => listed,
            Err(error) => return Ok(Err(error)),
        };
        let mut row_bytes = json.len();
        let mut commands = Vec::with_capacity(listed.len());
        for command in listed {
            let mut words = Vec::with_capacity(command.len());
            for word in command {
                let name = match word {
                    Word::Plain(bytes) => {
                        words.push(bytes);
                        continue;
                    }
                    Word::Script(name) => name,
                };
                let Some(script) = self.script(&name).await? else { return Ok(Err(format!("the script {name} is not stored"))) };
                self.script_bytes += script.len();
                row_bytes += script.len();
                if row_bytes > ROW_BYTES_MAX {
                    return Ok(Err(too_large()));
                }
                words.push(script);
            }
            commands.push(words);
        }
        Ok(Ok(commands))
    }

    async fn script(&mut self, name: &str) -> Result<Option<Bytes>> {
        if !self.scripts.contains_key(name)
            && let Some(text) = self.database.script(name).await?
        {
            self.scripts.insert(name.to_owned(), text.into());
        }
        Ok(self.scripts.get(name).cloned())
    }

    /// Why a row cannot have this command, if it cannot.
    async fn objection(&mut self, words: &Words) -> Result<Option<String>> {
        if let Some(database) = row::selected(words) {
            return Ok(self.target.lacks_database(database).await?.map(|error| format!("gets {error}")));
        }
        Ok(match row::admit(words, self.deletes_only) {
            Admission::Admitted => None,
            Admission::Refused(reason) => Some(reason.to_owned()),
            Admission::Unknown if self.target.is_keyed_write(&words[0]).await? => None,
            Admission::Unknown => Some(row::NO_WRITE.to_owned()),
        })
    }
}

fn too_large() -> String {
    format!("the row has more than {ROW_BYTES_MAX} bytes")
}

/// A batch ends with the row whose stored scripts reach this size, because each call sends the whole text.
const SCRIPT_BYTES_MAX: usize = 4 * 1024 * 1024;

/// A batch ends with the row that reaches this many commands, because its keys are locked until all have run.
const COMMANDS_MAX: usize = 2000;

/// Bounds the size of the cursor.
const SKIPPED_MAX: usize = 50;
