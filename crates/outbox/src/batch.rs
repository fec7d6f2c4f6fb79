//! The rows of one transaction: their commands, the cursor after them, and which row an error belongs to.

use anyhow::{Context as _, Result};

use crate::cursor::{Cursor, RowError, printable};
use crate::database::{Content, LogRow};
use crate::row::{self, Admission, Words};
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
    /// None for a row that is skipped.
    commands: Vec<Words>,
}

impl Batch {
    /// Takes the first of `rows`, which follow `from`. Bad rows are skipped.
    pub(crate) async fn new(from: &Cursor, rows: Vec<LogRow>, deletes_only: bool, target: &mut Target) -> Result<Self> {
        let mut batch = Self { rows: Vec::new(), cursor: Cursor::at(from.position, from.token.clone()) };
        let mut command_count = 0;
        for LogRow { position, token, id, content } in rows {
            let checked = match content {
                Content::Json(json) => check(&json, deletes_only, target).await.with_context(|| format!("row {id}"))?,
                Content::Oversized(bytes) => Err(format!("the row has {bytes} bytes, which is more than --row-bytes-max")),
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
            if command_count >= COMMANDS_MAX || batch.cursor.skipped.len() >= SKIPPED_MAX {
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
    pub(crate) fn failures(&self, errors: &[(usize, String)]) -> Vec<RowError> {
        let mut failures = Vec::new();
        let mut errors = errors;
        let mut first = 0;
        for row in &self.rows {
            let end = first + row.commands.len();
            let (own, later) = errors.split_at(errors.partition_point(|(index, _)| *index < end));
            if let Some((index, error)) = own.first() {
                let more = if own.len() > 1 { format!(" and {} more", own.len() - 1) } else { String::new() };
                failures.push((row.position, printable(&format!("command {}{more}: {error}", index - first + 1))));
            }
            errors = later;
            first = end;
        }
        failures
    }

    /// `error` for each row that has commands.
    pub(crate) fn fail_all(&self, error: &str) -> Vec<RowError> {
        self.rows.iter().filter(|row| !row.commands.is_empty()).map(|row| (row.position, printable(error))).collect()
    }
}

/// The commands of a row, or why it is bad.
async fn check(json: &[u8], deletes_only: bool, target: &mut Target) -> Result<Result<Vec<Words>, String>> {
    let commands = match row::decode(json) {
        Ok(commands) => commands,
        malformed => return Ok(malformed),
    };
    for (words, number) in commands.iter().zip(1..) {
        let reason = match row::admit(words, deletes_only) {
            Admission::Admitted => continue,
            Admission::Refused(reason) => reason,
            Admission::Unknown if target.is_keyed_write(&words[0]).await? => continue,
            Admission::Unknown => row::NO_WRITE,
        };
        // A whole command may have been written as one word, and errors repeat no argument.
        let name = String::from_iter(words[0].iter().take_while(|byte| **byte != b' ').take(32).map(|byte| char::from(*byte)));
        let rest = if name.len() < words[0].len() { "..." } else { "" };
        return Ok(Err(format!("command {number}, '{name}{rest}', {reason}")));
    }
    Ok(Ok(commands))
}

/// A batch ends with the row that reaches this many commands, because its keys are locked until all have run.
const COMMANDS_MAX: usize = 2000;

/// Bounds the size of the cursor.
const SKIPPED_MAX: usize = 50;
