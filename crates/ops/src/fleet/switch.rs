//! The switch of a reshard's step or of a migration: all proxies change over to the copies at one instant.
//!
//! At the switch, every proxy has drained or has no connection to a source, no transaction is prepared, and the copies have every change.
//! So each command lies wholly before the switch or wholly after it. A single write to the deciding shard is the switch.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tokio::time::{Instant, sleep, timeout};
use weft_shards::topology::layout::{Layout, Phase};

use super::Fleet;
use super::proxies::{self, Proxies};
use crate::copier::Copier;
use crate::job::{Lasting, say, unix_ms};

/// The copies that proxies are to change over to.
pub(crate) trait Copies {
    /// What makes them.
    fn copier(&self) -> &Copier;

    /// Makes them nearly exact, while clients work. Returns why the rest would take longer than `hold`, if it would.
    async fn catch_up(&mut self, hold: Duration) -> Result<Option<Lasting>>;

    /// Makes them exact under the `fenced` layout. Returns how many keys move, or `None` if they have to catch up once more.
    async fn finish(&mut self, fenced: &Layout) -> Result<Option<u64>>;
}

/// The context of a failure after which the copies may lack changes for good.
#[derive(Debug, thiserror::Error)]
#[error("the copy has failed")]
pub(crate) struct Spoilt;

/// Tries to switch until that succeeds within the time that clients may be held. Returns the layout after it, and that time.
pub(crate) async fn change_over(fleet: &Fleet, mover: u64, copies: &mut impl Copies) -> Result<(Layout, Duration)> {
    let switches = fleet.layout().switches;
    for _ in 0..SWITCHES_TRIED {
        // A new epoch shows which proxies have stopped since the last one.
        let before = fleet.own(mover)?;
        ensure!(before.switches == switches, "the reply to the switch was lost");
        let mut layout = before.in_phase(Phase::Copying);
        // The mover makes no report between the tries, and another command must not take it for dead.
        layout.migration.iter_mut().for_each(|migration| migration.standing.at_ms = unix_ms());
        fleet.decide(&before, &layout).await?;
        fleet.spread(&layout).await?;
        let expected = proxies::attentive(fleet, &layout).await?;
        // Transactions of dead proxies take a lease to resolve. Clients should not wait for that.
        let _ = fleet.engine.keyspace.settle(None).await;
        copies.catch_up(layout.hold_max()).await.context(Spoilt)?.map_or(Ok(()), Err)?;
        let start = Instant::now();
        let error = match switch(fleet, &layout, &expected, copies).await {
            Ok(switched) => return Ok((switched, start.elapsed())),
            Err(error) => error,
        };
        let now = fleet.own(mover)?;
        if now.is_switching() {
            // A proxy may do the same first.
            let _ = fleet.decide(&now, &now.in_phase(Phase::Copying)).await;
        }
        let now = fleet.own(mover)?;
        if error.is::<Spoilt>() || error.is::<Lasting>() || now.phase() != Some(Phase::Copying) {
            return Err(error);
        }
        fleet.spread(&now).await?;
        say(&format!("{error:#}; clients go on, and the switch is tried again"));
        sleep(2 * start.elapsed()).await;
    }
    Err(Lasting(format!("{SWITCHES_TRIED} switches took too long; raise --hold-ms{}", copies.copier().burden())).into())
}

async fn switch(fleet: &Fleet, layout: &Layout, expected: &Proxies, copies: &mut impl Copies) -> Result<Layout> {
    let draining = layout.in_phase(Phase::Draining);
    fleet.decide(layout, &draining).await?;
    let drained = proxies::obeying(fleet, &draining, expected, layout.hold_max()).await?;
    ensure!(expected.is_subset(&drained), "a proxy has not drained in time");
    let fenced = draining.in_phase(Phase::Fenced);
    fleet.decide(&draining, &fenced).await?;
    fleet.spread(&fenced).await?;
    ensure!(fleet.layout().epoch == fenced.epoch, "the layout has changed meanwhile");
    for source in layout.step().map_or_else(|| fleet.shards(), |step| step.sources.clone()) {
        proxies::cut_off(fleet, &source, &drained).await?;
    }
    fleet.engine.keyspace.settle(None).await.context("a transaction is not finished")?;
    let switched = fenced.switched(copies.finish(&fenced).await.context(Spoilt)?.context("some keys have to be read again")?);
    fleet.decide(&fenced, &switched).await?;
    // Proxies hold their clients until they have found new servers, which takes them as long as this process.
    let _ = timeout(layout.hold_max(), fleet.topology.subscribe().wait_for(|map| map.moves().hold.is_none())).await;
    Ok(switched)
}

const SWITCHES_TRIED: usize = 10;
