//! The process that copies for a migration, reports how far it is, and carries out the orders in the layout.
//!
//! Each attempt has a new name in the layout, and ends the connections of earlier ones. So a stalled mover cannot overwrite a key later.

use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tokio::time::{Instant, sleep};

use super::mirror::Mirror;
use super::{POLL, Terms, migration};
use crate::copier::{Server, Servers};
use crate::fleet::switch::{Spoilt, change_over};
use crate::fleet::{Fleet, proxies};
use crate::job::{Lasting, Progress, Retries, new_attempt, say, unix_ms};
use crate::topology::layout::{Layout, Migration, Side, Standing};

/// Takes the migration over, and goes on until it is finished.
pub(super) async fn run(fleet: &Fleet, terms: &Terms) -> Result<()> {
    let (retries, predecessor) = (Retries::default(), fleet.layout().mover());
    loop {
        let Err(error) = Attempt { fleet, terms, mover: new_attempt() }.run(predecessor, &retries).await;
        fleet.reconnect();
        // This also shows others that the mover lives.
        let layout = fleet.ask().await.unwrap_or_else(|_| fleet.layout());
        if layout.migration.is_none() {
            say("The migration is finished.");
            return Ok(());
        }
        ensure_turn(fleet, &layout, predecessor)?;
        retries.pause(error).await.context("the copy has stopped, and clients stay where they are; go on with --resume")?;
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
    mover: u64,
}

impl Attempt<'_> {
    async fn run(&self, predecessor: u64, retries: &Retries) -> Result<Infallible> {
        let (fleet, terms, start) = (self.fleet, self.terms, Instant::now());
        let take_over = |layout: &Layout| {
            let mut next = layout.for_mover(self.mover);
            let (process, progress) = (fleet.register.name().to_owned(), Some("it begins".to_owned()));
            next.migration.as_mut().context("it is over")?.standing =
                Standing { process, at_ms: unix_ms(), progress, ..Standing::default() };
            ensure_turn(fleet, layout, predecessor).map(|()| next)
        };
        let layout = fleet.amend(take_over).await?;
        fleet.spread(&layout).await?;
        let Migration { standby, is_switched, .. } = migration(&layout)?;
        let (serving, other) = (self.connect(&layout.serving()).await?, self.connect(standby).await?);
        let [count, copies] = [&serving, &other].map(|servers| servers.sum(Server::size));
        // A target that has lost its keys must not take the only others along.
        let loss =
            format!("the target has {count} keys, and the source {copies}; pass --accept deletions if clients have deleted the rest");
        ensure!(!is_switched || count.saturating_add(count / 10 + 1000) >= copies || terms.accepts("deletions"), Lasting(loss));
        say(&format!("copying {count} keys from {} to {}", layout.serving().text(), standby.text()));

        let mut mirror = Mirror::new(serving, other, terms.accepts("room")).await?;
        let progress = Progress::new("earlier copies checked", copies, terms.rate);
        self.reporting(&progress, mirror.prune(&progress)).await?;
        let progress = Progress::new("keys copied", count, terms.rate);
        self.reporting(&progress, mirror.copy_all(&progress)).await?;
        self.report(|it| it.standing.progress = None).await?;
        say(&format!("all keys are copied, after {:.1} s; following the changes until --finish", start.elapsed().as_secs_f64()));
        retries.reset();
        self.follow(&mut mirror).await
    }

    /// Connects to `side`, and ends the connections of earlier attempts. Those of a later one are not listed before it is in the layout.
    async fn connect(&self, side: &Side) -> Result<Servers> {
        let name = format!("{NAME}{}", self.mover);
        let mut servers = self.fleet.connect(side, &name).await?;
        let connections = proxies::at(&mut servers).await?;
        self.report(|_| {}).await?;
        for (server, connections) in servers.all.iter_mut().zip(connections) {
            for earlier in connections.iter().filter(|other| other.name.starts_with(NAME) && other.name != name) {
                server.call(&["CLIENT", "KILL", "ID", &earlier.id]).await?;
            }
        }
        Ok(servers)
    }

    async fn follow(&self, mirror: &mut Mirror) -> Result<Infallible> {
        let (mut reported, mut previous) = (Instant::now(), Instant::now());
        loop {
            self.fleet.ask().await?;
            let (layout, start) = (self.fleet.own(self.mover)?, Instant::now());
            let Migration { switch, asked, standing, .. } = migration(&layout)?;
            if switch.is_some() {
                self.switch(mirror, layout.switches).await?;
                previous = Instant::now();
                continue;
            }
            let is_asked = *asked != standing.answered;
            if is_asked {
                self.reporting(None, mirror.copy_changes()).await?
            } else {
                mirror.follow().await?
            }
            let lag_ms = std::mem::replace(&mut previous, start).elapsed().as_millis() as u64;
            if is_asked || reported.elapsed() >= if mirror.has_bypasses() { Migration::REPORTS / 5 } else { Migration::REPORTS } {
                let bypassed = mirror.tell_bypasses().await?;
                mirror.copy_code().await?;
                self.report(|it| {
                    (it.standing.lag_ms, it.standing.answered, it.bypassed) = (lag_ms, *asked, it.bypassed.saturating_add(bypassed))
                })
                .await?;
                reported = Instant::now();
            }
            // A large key that changes all the time must not keep its server busy.
            sleep((3 * start.elapsed()).clamp(POLL, REST_MAX)).await;
        }
    }

    /// Carries out the order to switch, or tells why not. The layout has had so many `switches`.
    async fn switch(&self, mirror: &mut Mirror, switches: u64) -> Result<()> {
        // A report would disturb the switch, so what may take long comes before it.
        self.reporting(None, mirror.copy_changes()).await?;
        let outcome = match change_over(self.fleet, self.mover, mirror).await {
            Ok((switched, held)) => {
                self.fleet.spread(&switched).await?;
                mirror.reverse().await?;
                say(&format!("switched to {}; changes flow the other way now", switched.serving().text()));
                Ok(held.as_millis() as u64)
            }
            Err(error) if error.is::<Lasting>() && !error.is::<Spoilt>() => Err(format!("{error:#}")),
            Err(error) => return Err(error),
        };
        let layout = self.report(|it| (it.switch, it.standing.outcome) = (None, Some(outcome.clone()))).await?;
        ensure!(outcome.is_ok() == (layout.switches != switches), "the reply to the switch was lost");
        Ok(())
    }

    /// Does `work`, and reports meanwhile, with the `progress` of a first copy.
    async fn reporting(&self, progress: impl Into<Option<&Progress>>, work: impl Future<Output = Result<()>>) -> Result<()> {
        let progress = progress.into();
        let reports = async {
            loop {
                sleep(Migration::REPORTS / 2).await;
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
        };
        let layout = self.fleet.amend(|_| Ok(self.fleet.own(self.mover)?.with_migration(stamp))).await?;
        self.fleet.spread(&layout).await.map(|()| layout)
    }
}

/// How the names of a mover's connections begin.
const NAME: &str = "weft-mover-";

/// The longest pause between two rounds.
const REST_MAX: Duration = Duration::from_secs(2);
