//! One step of a reshard, through its [phases](Phase).
//!
//! At the switch, every proxy has drained or has no connection to a source, no transaction is prepared, and the targets have every change.
//! So each command lies wholly before the switch or wholly after it. A single write to the deciding shard is the switch.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tokio::time::{Instant, sleep};

use super::copy::Copier;
use super::fleet::Fleet;
use super::proxies::{self, Proxies};
use super::{Lasting, inventory, progress, say};
use crate::topology::layout::{Layout, Phase, Step, ranges_text};

/// Carries out the present step. If there is none, decides what follows. Fails unless the layout names `mover`.
pub(super) async fn carry_out(fleet: &Fleet, mover: u64, deletes_strays: bool) -> Result<()> {
    let mut layout = own(fleet, mover)?;
    fleet.spread(&layout).await?;
    let Some(step) = layout.step().cloned() else { return go_on(fleet, &layout).await };
    let mut copier = Copier::new(fleet, &layout, &step).await?;
    // Proxies have to hide copies before there are any.
    attentive(fleet, &layout).await?;
    let mut has_inventory = inventory::exists(fleet, &layout, &step).await?;
    if step.phase != Phase::Cleaning {
        say(&format!("moving {} from {} to {}", ranges_text(&step.slots), step.sources.join(", "), step.targets.join(", ")));
        copier.purge(&layout).await?;
        if deletes_strays || !has_inventory {
            copier.sweep(&layout, &step.targets).await?;
        } else {
            copier.report_strays().await?;
        }
        if !std::mem::replace(&mut has_inventory, true) {
            inventory::renew(fleet, &layout, Some(&step)).await?;
        }
        copier.copy_all().await?;
        copier.save().await?;
        layout = change_over(fleet, mover, &step, &mut copier).await?;
        fleet.spread(&layout).await?;
        attentive(fleet, &layout).await?;
    }
    // No failover may take the switch back once the old keys are deleted.
    copier.replicate().await?;
    copier.purge(&layout).await?;
    if deletes_strays || !has_inventory {
        copier.sweep(&layout, &[step.sources, step.targets].concat()).await?;
    }
    // Nor may it bring them back once the inventory is gone.
    copier.replicate().await?;
    fleet.decide(&layout, &layout.with(|reshard| reshard.step = None)).await
}

/// Decides the next step, or the end of the reshard.
async fn go_on(fleet: &Fleet, layout: &Layout) -> Result<()> {
    let (next, mut removed) = (layout.stepped(), Vec::new());
    inventory::renew(fleet, layout, next.step()).await?;
    for name in layout.members.iter().map(|member| &member.name).filter(|name| next.member(name).is_none()) {
        let mut server = fleet.control(name).await?;
        if let Some(finding) = fleet.register.sample(&next, name, &mut server).await?.finding() {
            say(&format!("warning: `{name}` is not empty: {finding}; they were not moved, so keep the server if they matter"));
        }
        removed.push((name, server));
    }
    fleet.decide(layout, &next).await?;
    for (name, mut server) in removed {
        fleet.register.store(name, layout.epoch, &next, &mut server).await?;
        // No sweeper comes here any more, and a server can only be added again if it is empty.
        redis::pipe().del("__weft:u").srem("__weft:r", "u").exec_async(&mut server).await?;
    }
    fleet.spread(&next).await
}

fn own(fleet: &Fleet, mover: u64) -> Result<Layout> {
    Some(Layout::clone(&fleet.layout())).filter(|layout| layout.mover() == mover).context("the layout has changed meanwhile")
}

/// The proxies that follow `layout` in time. Clients do not wait for the others.
async fn attentive(fleet: &Fleet, layout: &Layout) -> Result<Proxies> {
    proxies::obeying(fleet, layout, &proxies::all(fleet).await?, ATTENTION).await
}

/// Tries to switch until that succeeds within the time that clients may be held.
async fn change_over(fleet: &Fleet, mover: u64, step: &Step, copier: &mut Copier) -> Result<Layout> {
    for _ in 0..SWITCHES_TRIED {
        // A new epoch shows which proxies have stopped since the last one.
        let before = own(fleet, mover)?;
        let layout = before.in_phase(Phase::Copying);
        fleet.decide(&before, &layout).await?;
        let expected = attentive(fleet, &layout).await?;
        // Transactions of dead proxies take a lease to resolve. Clients should not wait for that.
        let _ = fleet.engine.keyspace.settle(None).await;
        copier.catch_up().await?;
        let start = Instant::now();
        let error = match switch(fleet, &layout, step, &expected, copier).await {
            Ok(switched) => {
                say(&format!("clients were held for {} ms; {}", start.elapsed().as_millis(), progress(&switched)));
                return Ok(switched);
            }
            Err(error) => error,
        };
        let now = own(fleet, mover)?;
        if now.is_switching() {
            // A proxy may do the same first.
            let _ = fleet.decide(&now, &now.in_phase(Phase::Copying)).await;
        }
        let now = own(fleet, mover)?;
        if copier.has_failed() || error.is::<Lasting>() || now.step().is_none_or(|step| step.phase != Phase::Copying) {
            return Err(error);
        }
        fleet.spread(&now).await?;
        say(&format!("{error:#}; clients go on, and the switch is tried again"));
        sleep(2 * start.elapsed()).await;
    }
    Err(Lasting(format!("{SWITCHES_TRIED} switches took too long; raise --hold-ms")).into())
}

async fn switch(fleet: &Fleet, layout: &Layout, step: &Step, expected: &Proxies, copier: &mut Copier) -> Result<Layout> {
    let patience = Duration::from_millis(layout.reshard.as_ref().map_or(0, |reshard| reshard.hold_ms));
    let draining = layout.in_phase(Phase::Draining);
    fleet.decide(layout, &draining).await?;
    let drained = proxies::obeying(fleet, &draining, expected, patience).await?;
    ensure!(expected.is_subset(&drained), "a proxy has not drained in time");
    let fenced = draining.in_phase(Phase::Fenced);
    fleet.decide(&draining, &fenced).await?;
    fleet.spread(&fenced).await?;
    for source in &step.sources {
        proxies::cut_off(fleet, source, &drained).await?;
    }
    fleet.engine.keyspace.settle(None).await.context("a transaction is not finished")?;
    let switched = fenced.switched(copier.finish().await?);
    fleet.decide(&fenced, &switched).await.map(|()| switched)
}

/// A proxy that runs reads the layout at least once a second.
const ATTENTION: Duration = Duration::from_secs(3);

const SWITCHES_TRIED: usize = 10;
