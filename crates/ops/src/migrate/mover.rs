//! The process that copies for a migration, reports how far it is, and carries out the orders in the layout.
//!
//! Each attempt has a new name in the layout, and ends the connections of earlier ones. So a stalled mover cannot overwrite a key later.
//!
//! An attempt first enters the layout, and then ends those connections. It checks the layout after it has connected, and never connects
//! again to the side that it writes.

use std::fmt::Display;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use tokio::time::{Instant, sleep};
use weft_shards::topology::layout::{Layout, Migration, Side, Standing};

use super::mirror::{Mirror, prune};
use super::standby::{Standby, gone_max};
use super::{POLL, Terms, checks, migration};
use crate::copier::{Code, Lagging, Method, OUTAGE_MAX, Server, Servers, Tolerance, busiest};
use crate::fleet::switch::{Spoilt, change_over};
use crate::fleet::{Fleet, proxies};
use crate::job::{Lasting, Retries, Share, counted, new_attempt, say, unix_ms};

/// Takes the migration over, and goes on until it is finished.
pub(super) async fn run(fleet: &Fleet, terms: &Terms) -> Result<()> {
    let (retries, predecessor) = (Retries::default(), fleet.layout().mover());
    let method = &Method::new(&fleet.config.upstream, terms.reading);
    loop {
        let Err(error) = Attempt { fleet, terms, method, mover: new_attempt() }.run(predecessor, &retries).await;
        fleet.reconnect();
        // This also shows others that the mover lives.
        let layout = fleet.ask().await.unwrap_or_else(|_| fleet.layout());
        if layout.migration.is_none() {
            say(&busiest());
            say("The migration has ended.");
            return Ok(());
        }
        ensure_turn(fleet, &layout, predecessor)?;
        retries.pause(method.judge(error)).await.context("the copy has stopped, and clients stay where they are; go on with --resume")?;
    }
}

/// Fails if `layout` has another mover than this process or its `predecessor`.
fn ensure_turn(fleet: &Fleet, layout: &Layout, predecessor: u64) -> Result<()> {
    let is_own = layout.mover() == predecessor || migration(layout)?.standing.process == fleet.register.name();
    ensure!(is_own, Lasting("another `weft migrate` has taken over".into()));
    Ok(())
}

struct Attempt<'a> {
    fleet: &'a Fleet,
    terms: &'a Terms,
    method: &'a Method<'a>,
    mover: u64,
}

impl Attempt<'_> {
    async fn run(&self, predecessor: u64, retries: &Retries) -> Result<!> {
        let (fleet, start) = (self.fleet, Instant::now());
        let take_over = |layout: &Layout| {
            let mut next = layout.for_mover(self.mover);
            let (process, progress) = (fleet.register.name().to_owned(), Some(BEGINS.to_owned()));
            next.migration.as_mut().context("it is over")?.standing =
                Standing { process, at_ms: unix_ms(), progress, ..Standing::default() };
            ensure_turn(fleet, layout, predecessor).map(|()| next)
        };
        let layout = fleet.amend(take_over).await?;
        fleet.spread(&layout).await?;
        let (mut mirror, runs) = self.copy_all(&layout).await?;
        self.report(|it| (it.standing.progress, it.whole) = (None, Some((unix_ms(), runs.clone())))).await?;
        say(&busiest());
        say(&format!("all keys are copied, after {:.1} s; following the changes until --finish", start.elapsed().as_secs_f64()));
        retries.reset();
        self.follow(&mut mirror).await
    }

    /// Makes the standby of `layout` whole. Returns it with the run IDs of all servers.
    async fn copy_all(&self, layout: &Layout) -> Result<(Mirror<'_>, Vec<String>)> {
        let (Migration { standby, whole, .. }, terms) = (migration(layout)?, self.terms);
        let (mut serving, mut other) = (self.connect(&layout.serving()).await?, self.connect(standby).await?);
        let [count, copies] = [&serving, &other].map(|servers| servers.sum(Server::size));
        let runs = Vec::from_iter(serving.all.iter().chain(&other.all).map(run_of));
        self.report(|it| it.runs.clone_from(&runs)).await?;
        // A side that has lost keys must not take their only copies along.
        let guarded = whole.as_ref().filter(|_| !terms.accepts("deletions"));
        let loss = |why: String| Lasting(format!("{why}. Save what you need from {}, then pass --accept deletions", standby.text()));
        if let Some(server) = guarded.and_then(|(at_ms, runs)| serving.all.iter().find(|server| has_forgotten(server, *at_ms, runs))) {
            bail!(loss(format!("`{}` has restarted without an append-only file, and may have lost keys", server.name)));
        }
        checks::ensure_room(&serving, &other, terms)?;
        let counting = async { Ok(self.fleet.count_keys(&serving).await) };
        let keys = self.reporting(Some(&BEGINS), counting).await?;
        if whole.is_none() {
            // After a crash, the layout in the source's snapshot has to lead proxies to the target.
            self.reporting(Some(&BEGINS), serving.save()).await?;
        }
        let code = if whole.is_some() { Code::left_at(&mut other).await? } else { Code::default() };
        let gone_max = gone_max(count);
        other.track().await?;
        // The sizes include weft's own keys.
        let may_have_lost = guarded.is_some() && copies.saturating_sub(count) > gone_max;
        let costs = [if may_have_lost { copies } else { 0 }, copies, keys];
        let [counting, checking, copying] = Share::whole().split(costs.map(|keys| keys as f64));
        if may_have_lost {
            let progress = counting.pass("earlier copies counted", copies, terms.rate);
            let gone = self.reporting(Some(&progress), prune(&mut serving, &mut other, &progress, true)).await?;
            ensure!(gone <= gone_max, loss(format!("{} gone where clients work", counted(gone, "key is", "keys are"))));
        }
        say(&format!("copying {} from {} to {}", counted(keys, "key", "keys"), layout.serving().text(), standby.text()));
        let progress = checking.pass("earlier copies checked", copies, terms.rate);
        self.reporting(Some(&progress), prune(&mut serving, &mut other, &progress, false)).await?;
        let progress = copying.pass("keys copied", keys, terms.rate);
        let mirror = Mirror::new(serving, Standby::new(other, guarded.is_some()), self.method, code, Tolerance::of(terms.accepts("room")));
        let mut mirror = self.reporting(Some(&progress), mirror).await?;
        self.reporting(Some(&progress), mirror.copy_all(&progress)).await?;
        mirror.standby.is_guarded = !terms.accepts("deletions");
        Ok((mirror, runs))
    }

    /// Connects to `side`, and ends the connections of earlier attempts. Those of a later one are not listed before it is in the layout.
    async fn connect(&self, side: &Side) -> Result<Servers> {
        let name = format!("{NAME}{}", self.mover);
        let mut servers = self.fleet.connect(side, &name).await?;
        servers.may_drop_rules = self.terms.accepts("compactions");
        let connections = proxies::at(&mut servers).await?;
        self.report(|_| {}).await?;
        for (server, connections) in servers.all.iter_mut().zip(connections) {
            for earlier in connections.iter().filter(|other| other.name.starts_with(NAME) && other.name != name) {
                server.call(&["CLIENT", "KILL", "ID", &earlier.id]).await?;
            }
        }
        Ok(servers)
    }

    async fn follow(&self, mirror: &mut Mirror<'_>) -> Result<!> {
        let (mut reported, mut previous) = (Instant::now(), Instant::now());
        loop {
            self.ask().await?;
            let (layout, start) = (self.fleet.own(self.mover)?, Instant::now());
            let Migration { switch, asked, standing, .. } = migration(&layout)?;
            if switch.is_some() {
                self.switch(mirror, layout.switches).await?;
                previous = Instant::now();
                continue;
            }
            let is_asked = *asked != standing.answered;
            let (is_all, reading) = if is_asked {
                self.reporting(None, mirror.copy_changes()).await.map(|()| (true, Duration::ZERO))?
            } else {
                self.reporting(None, mirror.follow()).await?
            };
            let lag_ms = previous.elapsed().as_millis() as u64;
            previous = if is_all { start } else { previous };
            if is_asked || reported.elapsed() >= if mirror.has_bypasses() { Migration::REPORTS / 5 } else { Migration::REPORTS } {
                let bypassed = mirror.tell_bypasses().await?;
                mirror.copy_code().await?;
                self.report(|it| {
                    (it.standing.lag_ms, it.standing.answered, it.bypassed) = (lag_ms, *asked, it.bypassed.saturating_add(bypassed))
                })
                .await?;
                reported = Instant::now();
            }
            // Clients have most of their servers' time.
            sleep((3 * reading).clamp(POLL, REST_MAX)).await;
        }
    }

    /// Reads the layout. A short outage need not end the attempt: the mirror notices by itself if it has missed something.
    async fn ask(&self) -> Result<()> {
        let start = Instant::now();
        while let Err(error) = self.fleet.ask().await {
            ensure!(start.elapsed() < OUTAGE_MAX, error);
            self.fleet.reconnect();
            sleep(POLL).await;
        }
        Ok(())
    }

    /// Carries out the order to switch, or tells why not. The layout has had so many `switches`.
    async fn switch(&self, mirror: &mut Mirror<'_>, switches: u64) -> Result<()> {
        // A report would disturb the switch, so what may take long comes before it.
        self.reporting(None, mirror.copy_changes()).await?;
        let outcome = match change_over(self.fleet, self.mover, mirror).await {
            Ok((switched, paused_for)) => {
                self.fleet.spread(&switched).await?;
                self.reporting(None, mirror.reverse()).await?;
                say(&format!("switched to {}; changes flow the other way now", switched.serving().text()));
                say(&busiest());
                Ok(paused_for.as_millis() as u64)
            }
            Err(error) if error.is::<Lasting>() && !error.is::<Spoilt>() => Err(format!("{error:#}")),
            Err(error) => Err(format!("{}; order it again when that has caught up", error.downcast::<Lagging>()?)),
        };
        let layout = self.report(|it| (it.switch, it.standing.outcome) = (None, Some(outcome.clone()))).await?;
        ensure!(outcome.is_ok() == (layout.switches != switches), "the reply to the switch was lost");
        Ok(())
    }

    /// Does `work`, and reports meanwhile, with the `progress` of a first copy.
    async fn reporting<T>(&self, progress: Option<&dyn Display>, work: impl Future<Output = Result<T>>) -> Result<T> {
        let reports = async {
            loop {
                sleep(Migration::REPORTS / 2).await;
                if progress.is_some() {
                    self.ask().await?;
                }
                self.report(|it| it.standing.progress = progress.map(ToString::to_string)).await?;
            }
        };
        tokio::select! {
            done = work => done,
            failure = reports => failure,
        }
    }

    /// Makes `change` in the layout, if that still names this attempt.
    async fn report(&self, change: impl Fn(&mut Migration)) -> Result<Layout> {
        let stamp = |it: &mut Migration| {
            it.standing.at_ms = unix_ms();
            change(it);
            it.whole.iter_mut().filter(|_| it.standing.progress.is_none()).for_each(|(at_ms, _)| *at_ms = it.standing.at_ms);
        };
        let layout = self.fleet.amend(|_| Ok(self.fleet.own(self.mover)?.with_migration(stamp))).await?;
        if self.fleet.spread(&layout).await.is_err() {
            self.fleet.reconnect();
            self.fleet.spread(&layout).await?;
        }
        Ok(layout)
    }
}

/// Enough of the run ID of `server`.
pub(super) fn run_of(server: &Server) -> String {
    format!("{:.12}", server.field("run_id"))
}

/// Whether `server` has started from a snapshot or from nothing, since the servers had these `runs` at `at_ms`. A promoted replica is older.
fn has_forgotten(server: &Server, at_ms: u64, runs: &[String]) -> bool {
    let is_young = server.number("uptime_in_seconds") <= unix_ms().saturating_sub(at_ms) / 1000 + 2;
    is_young && !runs.contains(&run_of(server)) && server.number("aof_enabled") == 0
}

/// The progress before the first pass.
const BEGINS: &str = "it begins";

/// How the names of a mover's connections begin.
pub(super) const NAME: &str = "weft-mover-";

/// The longest pause between two rounds.
const REST_MAX: Duration = Duration::from_secs(2);
