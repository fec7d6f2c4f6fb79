//! `weft outbox run`: applies rows until it gets a signal.
//!
//! | event | what the relay does |
//! |---|---|
//! | a connection breaks, or an outcome is unknown | it reads the cursor again, which tells whether the rows were applied |
//! | another relay was faster | the same, after a pause, so that the two do not repeat each other's work |
//! | a transaction of several rows fails | it goes on with one row, and doubles that number with each success |
//! | a single row can never be taken | it skips the row |
//! | a single row fails otherwise | it waits and tries again, since later rows must not overtake |
//! | the cursor does not fit the database | it applies nothing, and looks again until an operator has decided |
//!
//! Time only paces the relay. No decision depends on it.
//!
//! Each relay repeats these steps:
//!
//! 1. It reads the cursor, and checks it against the database.
//! 2. It moves up to 500 committed rows to the log, which gives them their positions. Ids would not do, because they commit out of order.
//! 3. It sends MULTI, the commands of the rows after the cursor, a SET of the cursor, and `EXEC IFEQ` with the old cursor. On a server
//!    without conditions it uses WATCH.
//! 4. It notes the new cursor in the database, with the commands that have failed.
//!
//! A relay sends only positions that its own synchronous commit has covered, so a synchronous standby has them too. An idle relay asks the
//! database every `--poll-ms`, and Redis every second.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow};
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::admin::{self, Activity, Status};
use crate::batch::{Batch, Reader};
use crate::cursor::{Cursor, Stop};
use crate::database::{Database, DatabaseAddress, Failure, ROWS_MAX, State};
use crate::locate::{Location, Verdict, locate};
use crate::row::Words;
use crate::target::{Outcome, RedisAddress, Swap, Target};

/// The settings of a relay.
pub struct Options {
    /// Where the rows come from.
    pub database: DatabaseAddress,
    /// Where they go.
    pub redis: RedisAddress,
    /// Where metrics and probes are served, if anywhere.
    pub admin: Option<SocketAddr>,
    /// Whether rows apply again without an operator when the cursor has gone back.
    pub replays: bool,
    /// How long applied rows stay.
    pub keep: Duration,
    /// The pause of an idle relay between two looks for rows.
    pub poll: Duration,
    /// The age of a waiting row from which the relay is not ready.
    pub lag_max: Duration,
}

/// Relays until SIGTERM or SIGINT.
///
/// # Errors
/// The admin port cannot be opened. The relay outlasts all other errors.
pub async fn run(options: Options) -> Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let (status, watched) = watch::channel(Status::default());
    let mut tasks = JoinSet::new();
    if let Some(address) = options.admin {
        let listener = TcpListener::bind(address).await.with_context(|| format!("cannot listen on {address} (--admin)"))?;
        tasks.spawn(admin::serve(listener, options.database.clone(), watched, options.lag_max));
    }
    let (stop, is_stopping) = watch::channel(false);
    let stopping = async {
        let mut next_signal = async || tokio::select! { _ = terminate.recv() => {}, _ = interrupt.recv() => {} };
        next_signal().await;
        stop.send_replace(true);
        // Any moment is safe to end at. The wait only lets the relay record the replies to its last transaction.
        let _ = timeout(STOP_TIMEOUT, next_signal()).await;
    };
    let mut relay = Relay::new(options, status);
    tokio::select! {
        () = relay.serve(is_stopping) => {}
        () = stopping => {}
    }
    tracing::info!("the relay has ended");
    Ok(())
}

struct Relay {
    options: Options,
    /// The admin port reads it.
    status: watch::Sender<Status>,
    /// The cursor as it was last read or written. It may be outdated, which the condition of EXEC finds out.
    known: Option<Known>,
    /// A transaction that the database has yet to note. It outlasts a lost connection, because only this relay has the replies.
    unnoted: Option<Applied>,
    rows_max: i64,
    next_trim: Instant,
    /// When the log last told of a trouble that lasts.
    warned: Instant,
    /// Since when the relay has been busy without a pause or a line in the log, and at which position it was then.
    busy: Option<(Instant, i64)>,
}

struct Known {
    cursor: Cursor,
    stored: Option<Vec<u8>>,
    moves: i64,
    /// The last position that this relay has seen the database commit. It applies no later one.
    durable: i64,
    since: Instant,
}

struct Applied {
    cursor: Cursor,
    moves: i64,
    failed: Option<Vec<Failure>>,
}

/// What a step has come to.
enum Step {
    /// The next one can follow at once.
    Advanced,
    /// The next one has to show whether there is trouble.
    Again,
    Idle,
    /// Another relay was faster.
    Overtaken,
    Stopped(Stop),
}

impl Relay {
    fn new(options: Options, status: watch::Sender<Status>) -> Self {
        let now = Instant::now();
        Self { options, status, known: None, unnoted: None, rows_max: ROWS_MAX, next_trim: now, warned: now, busy: None }
    }

    async fn serve(&mut self, mut is_stopping: watch::Receiver<bool>) {
        let mut connections = None;
        let mut backoff = BACKOFF_MIN;
        while !*is_stopping.borrow() {
            let (activity, pause) = match self.connect_and_step(&mut connections).await {
                Ok(Step::Again) => continue,
                Ok(Step::Advanced) => (Activity::Running, Duration::ZERO),
                Ok(Step::Idle) => (Activity::Running, self.options.poll),
                Ok(Step::Overtaken) => (Activity::Running, OVERTAKEN_PAUSE),
                Ok(Step::Stopped(stop)) => (Activity::Stopped(stop.to_string()), backoff),
                Err(error) => (Activity::Waiting(format!("{error:#}")), backoff),
            };
            if activity == Activity::Running {
                backoff = BACKOFF_MIN;
            } else {
                // New connections also find a server that has taken over the name of an outdated one.
                connections = None;
                self.known = None;
                backoff = backoff.mul_f64(1.5 + fastrand::f64()).min(BACKOFF_MAX);
            }
            if pause > IDLE_MAX {
                connections = None;
            }
            self.show(activity);
            if !pause.is_zero() {
                self.busy = None;
                let _ = timeout(pause, is_stopping.changed()).await;
            }
        }
        if self.unnoted.is_some()
            && let Ok(database) = Database::connect(&self.options.database).await
        {
            // If this fails too, the next relay notes the rows as unanswered.
            let _ = self.note(&database).await;
        }
    }

    async fn connect_and_step(&mut self, connections: &mut Option<(Database, Target)>) -> Result<Step> {
        let (database, target) = match connections {
            Some(both) => both,
            None => {
                let database = Database::connect(&self.options.database).await?;
                self.note(&database).await?;
                connections.insert((database, Target::connect(&self.options.redis).await?))
            }
        };
        self.step(database, target).await
    }

    async fn step(&mut self, database: &Database, target: &mut Target) -> Result<Step> {
        let state = database.state().await?;
        let (state, mut known) = match self.known.take() {
            Some(known) if known.fits(&state) => (state, known),
            _ => {
                database.check_policies().await?;
                let Some(location) = locate(database, target).await? else { return Ok(Step::Overtaken) };
                if let Some(cursor) = location.unnoted() {
                    database.note(location.state.moves, cursor, None).await?;
                    return Ok(Step::Again);
                }
                let Verdict::Sound(cursor) = location.verdict else { return self.mend(&location, database, target).await };
                let known = Known { cursor, stored: location.stored, moves: location.state.moves, durable: 0, since: Instant::now() };
                (location.state, known)
            }
        };
        // Only a relay with a sound cursor removes rows. A replay may need them otherwise.
        if Instant::now() >= self.next_trim && !database.trim(self.options.keep).await? {
            self.next_trim = Instant::now() + TRIM_INTERVAL;
        }
        if state.numbered == state.applied && !state.has_new_rows {
            self.known = Some(known);
            return Ok(Step::Idle);
        }
        if known.durable <= state.applied {
            known.durable = database.number().await?;
        }
        self.show_progress(database, state.applied).await?;
        let rows = database.rows_after(&known.cursor, known.durable.min(known.cursor.position + self.rows_max)).await?;
        if rows.is_empty() {
            return Ok(Step::Overtaken);
        }
        let is_behind = state.has_new_rows && rows.len() as i64 == ROWS_MAX;
        let batch = Batch::new(&known.cursor, rows, Reader::new(database, target, state.deletes_only)).await?;
        // In a backlog, the database numbers the next rows while Redis applies these.
        let numbering = async { if is_behind { database.number().await } else { Ok(known.durable) } };
        let (numbered, step) = tokio::join!(numbering, self.apply(batch, &state, &known, target));
        let durable = numbered?;
        if let Some(known) = &mut self.known {
            known.durable = durable;
        }
        self.note(database).await?;
        step
    }

    /// Creates the first cursor, or starts a replay if that is allowed.
    async fn mend(&mut self, location: &Location, database: &Database, target: &mut Target) -> Result<Step> {
        match location.verdict {
            Verdict::Stop(Stop::WentBack { position, applied }) if self.options.replays => {
                if location.move_to(position, database, target).await? {
                    tracing::warn!(from = applied, to = position, "the cursor has gone back; applying the rows after it again");
                    self.status.send_modify(|status| status.replays += 1);
                }
            }
            Verdict::Stop(stop) => return Ok(Step::Stopped(stop)),
            Verdict::New | Verdict::Sound(_) => _ = location.move_to(location.state.applied, database, target).await?,
        }
        Ok(Step::Again)
    }

    async fn apply(&mut self, mut batch: Batch, state: &State, known: &Known, target: &mut Target) -> Result<Step> {
        // The limit stays at one row unless Redis takes this transaction.
        let rows_max = std::mem::replace(&mut self.rows_max, 1);
        let failed = loop {
            let new = batch.cursor().encode();
            let swap = (!state.deletes_only).then_some(Swap { key: &state.key, old: known.stored.as_deref(), new: &new });
            let commands = batch.commands();
            let error = match target.execute(&commands, swap).await.map_err(|error| waiting(&batch, &format!("{error:#}")))? {
                Outcome::Applied(errors) => break Some(batch.failures(&errors)),
                // Without a cursor, only the replies prove that the keys are gone.
                Outcome::Committed | Outcome::Torn(_) if state.deletes_only => "the replies are lost".to_owned(),
                Outcome::Committed => break None,
                Outcome::Torn(error) => break Some(batch.fail_all(&error)),
                Outcome::Unmet => {
                    self.rows_max = rows_max;
                    return Ok(Step::Overtaken);
                }
                Outcome::NotQueued(_, error) | Outcome::Failed(error) if state.deletes_only && error.contains("OOM ") => {
                    target.delete_singly(&commands).await.map_err(|error| waiting(&batch, &format!("{error:#}")))?;
                    break Some(Vec::new());
                }
                Outcome::Failed(error) if batch.lone_row().is_some() && is_unknown_command(&error, &commands) => {
                    batch.skip_last(&error);
                    continue;
                }
                Outcome::NotQueued(index, error) if batch.lone_row().is_some() && is_permanent(&error, index < commands.len()) => {
                    batch.skip_last(&error);
                    continue;
                }
                Outcome::NotQueued(_, error) | Outcome::Failed(error) => error,
            };
            return if batch.row_count() > 1 { Ok(Step::Again) } else { Err(waiting(&batch, &format!("Redis: {error}"))) };
        };
        self.rows_max = (2 * rows_max).min(ROWS_MAX);
        let cursor = batch.cursor().clone();
        for (position, error) in &cursor.skipped {
            tracing::warn!(row = batch.id_at(*position), error, "a row is skipped");
        }
        let mut skipped = cursor.skipped.len();
        for Failure { position, error, is_refused } in failed.iter().flatten() {
            if *is_refused {
                skipped += 1;
                tracing::warn!(row = batch.id_at(*position), error, "a row is skipped");
            } else {
                tracing::warn!(row = batch.id_at(*position), error, "a row is applied, but a command has failed");
            }
        }
        self.status.send_modify(|status| status.applied += batch.row_count() - skipped);
        let stored = Some(cursor.encode().into());
        self.known = Some(Known { cursor: cursor.clone(), stored, since: Instant::now(), ..*known });
        self.unnoted = Some(Applied { cursor, moves: known.moves, failed });
        Ok(Step::Advanced)
    }

    async fn note(&mut self, database: &Database) -> Result<()> {
        if let Some(Applied { cursor, moves, failed }) = &self.unnoted {
            database.note(*moves, cursor, failed.as_deref()).await?;
        }
        self.unnoted = None;
        Ok(())
    }

    /// Publishes `activity`. The log gets each change, and a reminder of a trouble that lasts.
    fn show(&mut self, activity: Activity) {
        if self.status.borrow().activity != activity || activity != Activity::Running && self.warned.elapsed() > REMINDER_INTERVAL {
            self.warned = Instant::now();
            match &activity {
                Activity::Starting | Activity::Running => tracing::info!("the relay is running"),
                Activity::Waiting(reason) => tracing::warn!("the relay is waiting: {reason}"),
                Activity::Stopped(reason) => tracing::error!("the relay has stopped: {reason}"),
            }
        }
        self.status.send_modify(|status| status.activity = activity);
    }

    async fn show_progress(&mut self, database: &Database, position: i64) -> Result<()> {
        let (since, from) = *self.busy.get_or_insert((Instant::now(), position));
        if since.elapsed() < PROGRESS_INTERVAL {
            return Ok(());
        }
        self.busy = Some((Instant::now(), position));
        let backlog = database.backlog().await?;
        if backlog.waiting > ROWS_MAX {
            let rows_per_second = ((position - from) as f64 / since.elapsed().as_secs_f64()) as i64;
            tracing::info!(waiting = backlog.waiting, oldest_seconds = backlog.age_seconds as i64, rows_per_second, "catching up");
        }
        Ok(())
    }
}

impl Known {
    /// Whether the relay may go on from this cursor. An idle relay reads it again now and then, to report a loss early.
    fn fits(&self, state: &State) -> bool {
        let is_noted = self.moves == state.moves && self.cursor.position == state.applied && self.cursor.token == state.token;
        is_noted && self.since.elapsed() < REREAD_INTERVAL
    }
}

/// Whether a transaction of one row will always get `error` when it is queued. `is_own` says that it is for a command of that row.
///
/// Refusals that may pass have other prefixes, such as NOPERM, OOM, LOADING, READONLY or CROSSSLOT.
fn is_permanent(error: &str, is_own: bool) -> bool {
    error.starts_with("ERR transaction is too long") || is_own && error.starts_with("ERR ")
}

/// Whether a shard lacks one of `commands`, which weft finds out only at EXEC. It may also lack one that only weft needs.
fn is_unknown_command(error: &str, commands: &[&Words]) -> bool {
    let Some(quoted) = error.strip_prefix("EXECABORT Transaction discarded because of: unknown command '") else { return false };
    let name = quoted.trim_end_matches('\'').as_bytes();
    commands.iter().any(|words| words[0].eq_ignore_ascii_case(name))
}

/// The error for a transaction that has to be repeated, with the operator's choices.
fn waiting(batch: &Batch, error: &str) -> anyhow::Error {
    match batch.lone_row() {
        Some(_) if error.contains("maxmemory-policy") => anyhow!("{error}. A cache that evicts needs `weft outbox schema --deletes-only`"),
        Some(id) => anyhow!("row {id}: {error}. If only this row is affected, `weft outbox skip {id}` lets the others pass"),
        None => anyhow!("{error}"),
    }
}

/// After a longer pause the relay connects anew, because a firewall may have forgotten its connections.
const IDLE_MAX: Duration = Duration::from_secs(2);

const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_secs(2);
const OVERTAKEN_PAUSE: Duration = Duration::from_millis(100);
const REREAD_INTERVAL: Duration = Duration::from_secs(1);
const TRIM_INTERVAL: Duration = Duration::from_secs(1);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
const REMINDER_INTERVAL: Duration = Duration::from_secs(60);
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
