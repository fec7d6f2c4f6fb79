//! Reads the cursor, holds it against the database, and moves it.
//!
//! The two servers cannot be read at one instant. So the database is read before and after Redis. If it has not changed meanwhile, a
//! cursor that does not fit it proves a loss. If it has, another relay is at work, and nothing is concluded.
//!
//! A database that resumes after lost commits gets a new name for its cursor, and leaves the old one alone: another database may use it.

use anyhow::{Context as _, Result, bail};

use crate::cursor::{Cursor, Stop};
use crate::database::{Database, State};
use crate::target::{Outcome, Swap, Target};

/// The cursor and the database at one time.
pub(crate) struct Location {
    pub(crate) state: State,
    /// What the key of the cursor holds.
    pub(crate) stored: Option<Vec<u8>>,
    pub(crate) verdict: Verdict,
}

pub(crate) enum Verdict {
    /// No row has been applied, and Redis has no cursor yet.
    New,
    /// The cursor is at the noted position, or one transaction after it.
    Sound(Cursor),
    Stop(Stop),
}

/// Where an operator moves the cursor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Destination {
    /// To where it has gone back, so that the rows after it apply again.
    Replay,
    /// To the last row that is known to be applied.
    Resume,
    /// To this position.
    Position(i64),
}

/// Finds the cursor, and writes nothing. `None` if another relay has advanced it meanwhile.
pub(crate) async fn locate(database: &Database, target: &mut Target) -> Result<Option<Location>> {
    let before = database.state().await?;
    if before.deletes_only {
        target.keep_alive().await?;
        let cursor = Cursor::at(before.applied, before.token.clone());
        return Ok(Some(Location { state: before, stored: None, verdict: Verdict::Sound(cursor) }));
    }
    let stored = target.read(&before.key).await?;
    let cursor = stored.as_deref().and_then(Cursor::decode);
    let is_known = match &cursor {
        Some(cursor) => database.token_at(cursor.position).await?.as_ref() == Some(&cursor.token),
        None => false,
    };
    let state = database.state().await?;
    if state.key != before.key || state.moves != before.moves || state.applied != before.applied || state.is_started != before.is_started {
        return Ok(None);
    }
    let State { applied, oldest, .. } = state;
    let verdict = match cursor {
        Some(cursor) => judge(cursor, is_known, &state),
        None if stored.is_some() => Verdict::Stop(Stop::Unreadable { applied }),
        None if !state.is_started || state.numbered == 0 => Verdict::New,
        None => Verdict::Stop(Stop::Gone { applied, oldest }),
    };
    Ok(Some(Location { state, stored, verdict }))
}

/// `is_known` says whether the log has the cursor's token at its position.
fn judge(cursor: Cursor, is_known: bool, state: &State) -> Verdict {
    let State { applied, oldest, .. } = *state;
    let position = cursor.position;
    if position < oldest {
        Verdict::Stop(Stop::WentFarBack { position, applied, oldest })
    } else if !is_known {
        Verdict::Stop(Stop::LostRows { position, applied })
    } else if position < applied {
        Verdict::Stop(Stop::WentBack { position, applied })
    } else if position > applied && cursor.previous != applied {
        Verdict::Stop(Stop::LostNotes { position, applied })
    } else {
        Verdict::Sound(cursor)
    }
}

impl Location {
    /// The cursor, if the database has yet to note it.
    pub(crate) fn unnoted(&self) -> Option<&Cursor> {
        let Verdict::Sound(cursor) = &self.verdict else { return None };
        let is_news = cursor.position > self.state.applied || !self.state.is_started;
        (is_news && cursor.previous == self.state.applied).then_some(cursor)
    }

    /// Puts the cursor at `position`, in Redis and then in the database. Returns false if either has changed since they were read.
    ///
    /// Between the two writes they do not fit each other, so relays stop. After a failure there, the move can be repeated.
    ///
    /// A database that may be a copy gets a new key. If it took the original's cursor back, the original would repeat its rows.
    pub(crate) async fn move_to(&self, position: i64, database: &Database, target: &mut Target) -> Result<bool> {
        let State { oldest, numbered, .. } = self.state;
        let token = database.token_at(position).await?.filter(|_| position >= oldest);
        let token = token.with_context(|| format!("the log has no position {position}; it goes from {oldest} to {numbered}"))?;
        let may_be_copy = matches!(self.verdict, Verdict::Stop(stop) if stop.may_be_copy());
        let key = if may_be_copy { database.new_key().await? } else { self.state.key.clone() };
        if !self.state.deletes_only {
            let old = self.stored.as_deref().filter(|_| !may_be_copy);
            let new = Cursor::at(position, token).encode();
            match target.execute(&[], Some(Swap { key: &key, old, new: &new })).await? {
                Outcome::Applied(errors) if errors.is_empty() => {}
                Outcome::Committed => {}
                Outcome::Unmet => return Ok(false),
                Outcome::Applied(mut errors) => bail!("Redis: {}", errors.remove(0).1),
                Outcome::Torn(error) | Outcome::NotQueued(_, error) | Outcome::Failed(error) => bail!("Redis: {error}"),
            }
        }
        if position == self.state.applied && !may_be_copy {
            // The two fit each other already, and a relay may have gone on.
            return Ok(true);
        }
        database.note_move(&self.state, &key, position).await
    }
}
