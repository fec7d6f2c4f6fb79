//! `weft migrate`: takes all keys from static shards to a cluster or other servers while clients work, with a way back (protocol §12).
//!
//! After the `checks`, one process is the `mover`. It keeps the standby a `mirror` of the side that serves, and carries out switches. All
//! state is in the [layout](weft_shards::topology::layout), and other processes leave their orders there. One that finds no mover becomes it.
//!
//! Neither `--finish` nor `--cancel` deletes a key. The retired servers redirect every weft and command to the
//! new ones until you empty them with FLUSHALL. Copies of them do not.
//!
//! | Case | Result |
//! |---|---|
//! | the first shard of the serving side dies in a switch | Commands fail until it is back, because only it knows the outcome. |
//! | the node with slot 0 is down, between the switch to a cluster and `--finish` | Wefts open no new connection to any node. |
//! | the source is lost after the switch, and all static servers of the target have restarted | New wefts wait for `--finish --accept deletions`. |
//!
//! A proxy drains whenever the number of switches has changed, also if it has missed a switch and the way back. A finished migration leaves
//! the layout at the standby, for proxies with its file.

mod checks;
mod mirror;
mod mover;
mod standby;
mod verify;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use tokio::time::sleep;
use weft_doctor::find_shards;
use weft_settings::affinity::{self, Edit};
use weft_settings::config::{Config, StaticConfig};
use weft_shards::topology::layout::{Layout, Migration, Phase};

pub use self::checks::{ACCEPTABLE, Target};
use crate::copier::Reading;
use crate::fleet::{Fleet, proxies};
use crate::job::{self, Lasting, Retries, say, unix_ms};

/// What to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// Be the mover until the migration ends.
    Follow,
    /// Compare the two sides.
    Verify,
    /// Let the target serve.
    Switch,
    /// Let the source serve again.
    Back,
    /// End the migration with the keys where they are.
    Finish,
    /// The same, only if the source serves.
    Cancel,
    /// Print where it stands.
    Status,
}

/// How to do it.
#[derive(Clone, Debug, Default)]
pub struct Terms {
    /// The servers of a migration to begin.
    pub to: Vec<Target>,
    /// How their affinity rules differ from the source's.
    pub affinity: Edit,
    /// The most keys to copy or compare in a second.
    pub rate: Option<u64>,
    /// How long a switch may hold clients up.
    pub hold_ms: u64,
    /// The checks that only warn; some of [`ACCEPTABLE`].
    pub accepted: Vec<String>,
    /// How to read the side that serves.
    pub reading: Reading,
}

impl Terms {
    fn accepts(&self, check: &str) -> bool {
        self.accepted.iter().any(|accepted| accepted == check)
    }
}

/// Carries out `orders` in turn at the shards of `config`.
///
/// # Errors
/// One is not possible, the sides differ, or servers fail for long. Clients go on then, and no key is lost.
pub fn run(config: &'static Config, orders: &[Order], terms: &Terms) -> Result<()> {
    job::run(async {
        let Ok(fleet) = Fleet::new(config, find_shards(config).await?) else {
            ensure!(orders == [Order::Status], "no migration is under way, and one begins only at static shards; see `weft backup`");
            say("No migration is under way");
            return Ok(());
        };
        let layout = fleet.ask().await?;
        if !(matches!(orders, [Order::Cancel | Order::Finish]) && terms.accepts("deletions")) {
            fleet.register.ensure_layout_source()?;
        }
        match orders {
            [Order::Status] => return status(&fleet).await,
            [Order::Finish | Order::Cancel] => return finish(&fleet, orders == [Order::Cancel]).await,
            _ if terms.to.is_empty() => _ = migration(&layout)?,
            _ => checks::begin(&fleet, terms).await?,
        }
        let has_rules = migration(&fleet.layout())?.rules == fleet.register.rules || fleet.layout().rules_epoch.is_some();
        ensure!(has_rules, "the source has other `affinity` rules; use its file");
        if orders == [Order::Follow] {
            return mover::run(&fleet, terms).await;
        }
        tokio::select! {
            done = carry_out(&fleet, orders, terms) => done?,
            failure = stand_in(&fleet, terms) => return failure.and(Err(anyhow!("the migration has ended meanwhile"))),
        }
        if migration(&fleet.layout())?.standing.process == fleet.register.name() {
            say(
                "No `weft migrate` copies the changes from now on. Run --resume for that; otherwise the next order first copies all keys again.",
            );
        }
        Ok(())
    })
}

fn migration(layout: &Layout) -> Result<&Migration> {
    layout.migration.as_ref().ok_or_else(|| Lasting("no migration is under way; begin one with --to".into()).into())
}

/// Whether the process lives that has reported last.
async fn is_running(fleet: &Fleet, migration: &Migration) -> Result<bool> {
    let (process, decider) = (Some(migration.standing.process.as_str()), fleet.layout().decider().to_owned());
    let connections = proxies::connections(&mut fleet.control(&decider).await?).await?;
    // The connections of its attempt are at all nodes of a cluster, wherever the layout has just moved.
    let attempt = format!("{}{}", mover::NAME, migration.mover);
    Ok(migration.is_heard(unix_ms()) && connections.iter().any(|other| other.process.as_deref() == process || other.name == attempt))
}

/// Becomes the mover as soon as there is none. One that begins again is without a connection for a moment.
async fn stand_in(fleet: &Fleet, terms: &Terms) -> Result<()> {
    let mut patience = 0;
    loop {
        let layout = fleet.layout();
        match is_running(fleet, migration(&layout)?).await {
            Ok(false) if patience == 0 => return mover::run(fleet, terms).await,
            Ok(false) => patience -= 1,
            Ok(true) | Err(_) => patience = 2,
        }
        sleep(Duration::from_secs(1)).await;
    }
}

async fn carry_out(fleet: &Fleet, orders: &[Order], terms: &Terms) -> Result<()> {
    for order in orders {
        let attempt = async || match order {
            Order::Verify => verify::run(fleet, terms.rate).await,
            _ => switch(fleet, *order == Order::Switch, terms).await,
        };
        let retries = Retries::default();
        while let Err(error) = attempt().await {
            retries.pause(error).await?;
            fleet.reconnect();
        }
    }
    Ok(())
}

/// The layout as soon as a mover follows the changes and has no order.
async fn following(fleet: &Fleet) -> Result<Arc<Layout>> {
    let mut told = None;
    loop {
        let layout = fleet.ask().await?;
        let now @ Migration { standing, switch, .. } = migration(&layout)?;
        if standing.progress.is_none() && switch.is_none() && is_running(fleet, now).await? {
            return Ok(layout);
        }
        if std::mem::replace(&mut told, standing.progress.clone()) != told && standing.process != fleet.register.name() {
            told.iter().for_each(|progress| say(&format!("waiting for the copy: {progress}")));
        }
        sleep(POLL).await;
    }
}

/// Has the mover switch, unless the migration `is_switched` as wanted.
async fn switch(fleet: &Fleet, is_switched: bool, terms: &Terms) -> Result<()> {
    while migration(&*fleet.ask().await?)?.is_switched != is_switched {
        let layout = following(fleet).await?;
        checks::before_switch(fleet, terms).await?;
        let order = |now: &Layout| {
            let is_free = now.mover() == layout.mover() && now.phase().is_none() && migration(now)?.is_switched != is_switched;
            ensure!(is_free, "the layout has changed meanwhile");
            Ok(now.with_migration(|it| (it.switch, it.hold_ms, it.standing.outcome) = (Some(Phase::Copying), terms.hold_ms, None)))
        };
        let mut now = Arc::new(fleet.amend(order).await?);
        while now.mover() == layout.mover() && migration(&now)?.standing.outcome.is_none() {
            sleep(POLL).await;
            now = fleet.ask().await?;
        }
        match &migration(&now)?.standing.outcome {
            Some(Ok(paused_ms)) => say(&format!("clients were held for {paused_ms} ms")),
            Some(Err(why)) => bail!(Lasting(format!("clients stay where they are: {}", why.replace(char::is_control, " ")))),
            None => {}
        }
    }
    status(fleet).await
}

async fn finish(fleet: &Fleet, cancels: bool) -> Result<()> {
    let before = fleet.layout();
    let finished = |layout: &Layout| {
        ensure!(!(migration(layout)?.is_switched && cancels), "clients work at the target; use --back first, or --finish");
        ensure!(layout.switches == before.switches, "the migration has switched meanwhile");
        Ok(layout.finished())
    };
    // The standby cannot be found by name afterwards.
    let mut left = Vec::new();
    for keeper in migration(&before)?.standby.keepers() {
        left.push((keeper, fleet.control(keeper).await));
    }
    let layout = fleet.amend(finished).await?;
    for (keeper, server) in left {
        let told = async { anyhow::Ok(fleet.register.store(keeper, layout.epoch - 1, &layout, &mut server?).await?) };
        if let Err(error) = told.await {
            say(&format!("warning: {error:#}; a weft with its file may not find the keys"));
        }
    }
    fleet.spread(&layout).await.context("the migration is finished, but a shard has not heard of it")?;
    let end = if cancels { "cancelled" } else { "finished" };
    say(&format!("The migration is {end}. The keys at {} are out of date from now on.", migration(&before)?.standby.text()));
    status(fleet).await
}

async fn status(fleet: &Fleet) -> Result<()> {
    let layout = fleet.layout();
    let lines = match &layout.migration {
        Some(migration) => layout.migration_text(is_running(fleet, migration).await?),
        None => {
            let kind = if layout.cluster.is_some() { "  cluster:" } else { "  static:" };
            let head = ["# No migration is under way. Clients work at these servers:", "topology:", kind].map(str::to_owned);
            let StaticConfig { databases, default_database, .. } = fleet.register.file;
            let mut keys = layout.serving().yaml();
            if layout.cluster.is_none() {
                keys.extend((databases != StaticConfig::DATABASES).then(|| format!("databases: {databases}")));
                keys.extend((default_database != 0).then(|| format!("default_database: {default_database}")));
            }
            let rules = layout.affinity.as_deref().filter(|_| layout.rules_epoch.is_some()).map(affinity::yaml);
            head.into_iter().chain(keys.iter().map(|line| format!("    {line}"))).chain(rules).collect()
        }
    };
    lines.iter().for_each(|line| say(&line.replace(char::is_control, " ")));
    Ok(())
}

/// How often the mover looks for orders, and their authors for answers.
const POLL: Duration = Duration::from_millis(50);
