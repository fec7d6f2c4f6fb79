//! The operator's subcommands. Each is safe while relays run, and returns what to print.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use anyhow::{Result, bail};

use crate::cursor::Stop;
use crate::database::{Database, DatabaseAddress};
use crate::locate::{Destination, Verdict, locate};
use crate::target::{RedisAddress, Target};

/// Describes the outbox, and with `redis` its cursor. Also returns whether the relays can go on.
///
/// # Errors
/// The database cannot be read.
pub async fn status(database: &DatabaseAddress, redis: Option<&RedisAddress>) -> Result<(String, bool)> {
    let database = Database::connect(database).await?;
    let state = database.state().await?;
    let backlog = database.backlog().await?;
    let cursor = match redis {
        _ if state.deletes_only => Ok("none, because this outbox only deletes".to_owned()),
        Some(redis) => check_cursor(&database, redis).await.map(|verdict| format!("{}, {verdict}", state.key)),
        None => Ok(format!("{}, not checked without --redis", state.key)),
    };
    let is_sound = cursor.is_ok();
    let next = backlog.next.map(|id| format!("; row {id} is next, and a relay's log says if it is refused")).unwrap_or_default();
    let mut lines = vec![
        format!("cursor:     {}", cursor.unwrap_or_else(|error| format!("{error:#}"))),
        format!("applied:    up to position {}; a replay can start after {}", backlog.applied, state.oldest),
        format!("waiting:    {}, the oldest for {:.1} s{next}", backlog.waiting, backlog.age_seconds),
        format!("skipped:    {}", backlog.skipped),
        format!("failed:     {}", backlog.failed),
        format!("unanswered: {}", backlog.unanswered),
    ];
    lines.extend(database.errors(ERRORS_SHOWN).await?);
    Ok((lines.join("\n") + "\n", is_sound))
}

async fn check_cursor(database: &Database, redis: &RedisAddress) -> Result<&'static str> {
    let mut target = Target::connect(redis).await?;
    match locate(database, &mut target).await?.map(|location| location.verdict) {
        Some(Verdict::Stop(stop)) => bail!("{stop}"),
        Some(Verdict::New) => Ok("not created yet"),
        Some(Verdict::Sound(_)) | None => Ok("in order"),
    }
}

/// Asks the relays to skip rows that wait.
///
/// # Errors
/// The database fails, or one of the rows does not wait. The others are skipped all the same.
pub async fn skip(database: &DatabaseAddress, ids: &[i64]) -> Result<String> {
    let database = connect(database).await?;
    let mut marked = Vec::new();
    for &id in ids {
        if database.skip(id).await? {
            marked.push(id);
        }
    }
    let done = report(Some(ids), &marked, "marked", "waiting")?;
    Ok(done + "A relay that has sent a row already may still apply it. `weft outbox status` lists the rows that were skipped.\n")
}

/// Queues skipped rows again: those with `ids`, or all.
///
/// # Errors
/// The database fails, or one of the rows is not skipped. The others are queued all the same.
pub async fn retry(database: &DatabaseAddress, ids: Option<&[i64]>) -> Result<String> {
    let queued = connect(database).await?.retry(ids).await?;
    report(ids, &queued, "queued again", "skipped (a failed row cannot be retried, because its other commands are applied)")
}

/// Closes the errors of the rows with `ids`, or of all.
///
/// # Errors
/// The database fails, or one of the rows has no open error. The others are closed all the same.
pub async fn dismiss(database: &DatabaseAddress, ids: Option<&[i64]>) -> Result<String> {
    let closed = connect(database).await?.dismiss(ids).await?;
    report(ids, &closed, "dismissed", "skipped or failed")
}

/// Moves the cursor.
///
/// # Errors
/// A server fails, or the cursor cannot go to `destination`.
pub async fn move_cursor(database: &DatabaseAddress, redis: &RedisAddress, destination: Destination) -> Result<String> {
    let database = Database::connect(database).await?;
    let mut target = Target::connect(redis).await?;
    for _ in 0..MOVE_ATTEMPTS {
        let Some(location) = locate(&database, &mut target).await? else { continue };
        if let Some(cursor) = location.unnoted() {
            database.note(location.state.moves, cursor, None).await?;
            continue;
        }
        let position = match (destination, &location.verdict) {
            (Destination::Position(position), _) => position,
            (Destination::Replay, Verdict::Stop(Stop::WentBack { position, .. })) => *position,
            (Destination::Replay, Verdict::Stop(stop)) => bail!("--replay does not apply: {stop}"),
            (Destination::Resume, Verdict::Stop(stop)) => stop.resumption(),
            (_, Verdict::New | Verdict::Sound(_)) => bail!("the cursor is in order, and was not moved"),
        };
        if location.move_to(position, &database, &mut target).await? {
            return Ok(describe_move(location.state.applied, position));
        }
    }
    bail!("the relays keep advancing the cursor; end them, and try again")
}

fn describe_move(applied: i64, position: i64) -> String {
    let effect = match position.cmp(&applied) {
        Ordering::Less => format!(", so {} positions apply again", applied - position),
        Ordering::Equal => String::new(),
        Ordering::Greater => format!(", so {} positions count as applied without being sent", position - applied),
    };
    format!("The relays go on after position {position}. The database had noted {applied}{effect}.\n")
}

/// Connects, and checks the format of the tables.
async fn connect(address: &DatabaseAddress) -> Result<Database> {
    let database = Database::connect(address).await?;
    database.state().await?;
    Ok(database)
}

/// Says how many rows are `done`. It fails if some of `wanted` are not, because they were not in the `needed` state.
fn report(wanted: Option<&[i64]>, done: &[i64], verb: &str, needed: &str) -> Result<String> {
    let done = BTreeSet::from_iter(done);
    let summary = format!("{} {} {verb}", done.len(), if done.len() == 1 { "row" } else { "rows" });
    let missing = Vec::from_iter(wanted.unwrap_or_default().iter().filter(|id| !done.contains(id)).map(i64::to_string));
    if !missing.is_empty() {
        bail!("{summary}; not among the rows that are {needed}: {}", missing.join(", "));
    }
    Ok(summary + ".\n")
}

const ERRORS_SHOWN: i64 = 50;
const MOVE_ATTEMPTS: usize = 10;
