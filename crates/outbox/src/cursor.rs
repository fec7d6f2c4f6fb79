//! The cursor as Redis stores it, and the reasons why a relay must not go on from one.
//!
//! The cursor also lists the rows that its transaction has skipped. So the transaction that wins decides whether a row is skipped, even if
//! relays disagree or an operator asks too late. Any relay can then copy that list to the database.

use std::fmt::{self, Display, Formatter};

use serde_json::{Value, json};

/// The version of the cursor. The tables have their own.
const FORMAT: i32 = 1;

/// How far Redis has applied the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Cursor {
    /// The position of the cursor that this one has replaced.
    pub(crate) previous: i64,
    /// The last row that is applied or skipped.
    pub(crate) position: i64,
    /// The token of that row.
    pub(crate) token: String,
    /// The rows after `previous` that were skipped.
    pub(crate) skipped: Vec<RowError>,
}

/// The position of a row, and its error as [`printable`] returns it.
pub(crate) type RowError = (i64, String);

impl Cursor {
    /// A cursor that is put at a row, without applying any.
    pub(crate) fn at(position: i64, token: String) -> Self {
        Self { previous: position, position, token, skipped: Vec::new() }
    }

    pub(crate) fn encode(&self) -> String {
        let Self { previous, position, token, skipped } = self;
        json!({"format": FORMAT, "previous": previous, "position": position, "token": token, "skipped": skipped}).to_string()
    }

    /// `None` if `bytes` are no cursor of this format.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let fields: Value = serde_json::from_slice(bytes).ok()?;
        if fields["format"] != FORMAT {
            return None;
        }
        let mut skipped = Vec::new();
        for entry in fields["skipped"].as_array()? {
            skipped.push((entry[0].as_i64()?, printable(entry[1].as_str()?)));
        }
        let token = fields["token"].as_str()?.to_owned();
        Some(Self { previous: fields["previous"].as_i64()?, position: fields["position"].as_i64()?, token, skipped })
    }
}

/// The beginning of `error` in printable ASCII, which a database of any encoding can store.
pub(crate) fn printable(error: &str) -> String {
    error.chars().take(ERROR_CHARS_MAX).map(|c| if c == ' ' || c.is_ascii_graphic() { c } else { '?' }).collect()
}

const ERROR_CHARS_MAX: usize = 300;

/// Why the relay stops until an operator decides. `applied` is the position that the database has noted, `oldest` the first that it keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stop {
    /// Redis has no cursor, but has had one.
    Gone { applied: i64, oldest: i64 },
    /// The key holds something else.
    Unreadable { applied: i64 },
    /// Redis has lost transactions.
    WentBack { position: i64, applied: i64 },
    /// The same, and some of their rows are removed already.
    WentFarBack { position: i64, applied: i64, oldest: i64 },
    /// The database does not have the cursor's row.
    LostRows { position: i64, applied: i64 },
    /// The database has the row, but has lost the note of an earlier cursor.
    LostNotes { position: i64, applied: i64 },
}

impl Stop {
    /// Whether another database may be using the cursor, because this one may be its copy.
    pub(crate) fn may_be_copy(self) -> bool {
        matches!(self, Self::LostRows { .. } | Self::LostNotes { .. })
    }

    /// Where to go on without repeating a row that is known to be applied.
    pub(crate) fn resumption(self) -> i64 {
        match self {
            Self::LostNotes { position, .. } => position,
            Self::Gone { applied, .. }
            | Self::Unreadable { applied }
            | Self::WentBack { applied, .. }
            | Self::WentFarBack { applied, .. }
            | Self::LostRows { applied, .. } => applied,
        }
    }
}

impl Display for Stop {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        const RESUME: &str = "`weft outbox cursor --resume`";
        match self {
            Self::Gone { applied, oldest } => write!(
                f,
                "the cursor is gone, after position {applied} was applied. Redis was flushed, has lost data or evicts keys, or it is \
                 another Redis. {RESUME} goes on, and lost writes stay lost. `weft outbox cursor --to {oldest}` applies all kept rows \
                 again, also on shards that still have them"
            ),
            Self::Unreadable { applied } => write!(
                f,
                "the key of the cursor holds no cursor of format {FORMAT}. If a newer weft has written it, upgrade this one. Otherwise \
                 {RESUME} replaces it, and goes on after position {applied}"
            ),
            Self::WentBack { position, applied } => write!(
                f,
                "the cursor has gone back from position {applied} to {position}, so Redis has lost writes. If all shards have gone back, \
                 `weft outbox cursor --replay` applies these rows again. If only one has, the others would get their parts twice; \
                 {RESUME} goes on without them"
            ),
            Self::WentFarBack { position, applied, oldest } => write!(
                f,
                "the cursor has gone back from position {applied} to {position}, and the rows up to {oldest} are removed. \
                 `weft outbox cursor --to {oldest}` applies the others again, also on shards that still have them. {RESUME} goes on \
                 without them"
            ),
            Self::LostRows { position, applied } => write!(
                f,
                "the database has lost commits, or is a copy: Redis has applied a row at position {position} that it does not know. \
                 Give a copy, such as for staging, a Redis of its own. Otherwise connect to the right primary, or go on after position \
                 {applied} by {RESUME}. Redis then keeps the writes of the lost rows, and rows that wait now may apply a second time; \
                 `weft outbox skip` prevents that"
            ),
            Self::LostNotes { position, applied } => write!(
                f,
                "the database has lost commits: it has noted position {applied}, and Redis is at {position}. The errors of the rows \
                 between them are lost. Connect to the right primary, or go on after position {position} by {RESUME}"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_form_stays_readable() {
        let stored = r#"{"format":1,"position":9,"previous":4,"skipped":[[5,"why"]],"token":"t"}"#;
        let cursor = Cursor { previous: 4, position: 9, token: "t".to_owned(), skipped: vec![(5, "why".to_owned())] };
        assert_eq!(cursor.encode(), stored);
        assert_eq!(Cursor::decode(stored.as_bytes()), Some(cursor));
        for other in [&stored.replace(":1,", ":2,"), &stored.replace("[5,", "[[],"), "", "7", "[]", "{}"] {
            assert_eq!(Cursor::decode(other.as_bytes()), None, "{other}");
        }
    }
}
