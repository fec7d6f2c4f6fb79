//! One step of a reshard, through its [phases](Phase).

use anyhow::{Error, Result};
use weft_settings::affinity;
use weft_shards::topology::Extent;
use weft_shards::topology::layout::{Layout, Phase, ranges_text};

use super::copy::StepCopy;
use super::sample::Distribution;
use super::{Pace, inventory, progress};
use crate::copier::{Full, busiest};
use crate::fleet::Fleet;
use crate::fleet::proxies::attentive;
use crate::fleet::switch::change_over;
use crate::job::{Share, say};

/// Carries out the present step. If there is none, decides what follows. Fails unless the layout names `mover`.
pub(super) async fn carry_out(fleet: &Fleet, mover: u64, pace: Pace, job: &Share, keys: &Distribution) -> Result<()> {
    let Pace { deletes_strays, accepted, .. } = pace;
    let mut layout = fleet.own(mover)?;
    fleet.spread(&layout).await?;
    let Some(step) = layout.step().cloned() else { return go_on(fleet, &layout).await };
    let mut copier = StepCopy::new(fleet, &layout, &step, accepted).await?;
    // Proxies have to hide copies before there are any.
    attentive(fleet, &layout).await?;
    let mut has_inventory = inventory::exists(fleet, &layout, &step).await?;
    let costs = copier.costs(&layout, keys, deletes_strays).await?;
    let done = job.reached().unwrap_or_else(|| copier.fraction_done(&layout, costs));
    let [old_copies, strays, copying, cleaning, last_strays, _later_steps] = job.part(done..1.0).split(costs);
    if step.phase != Phase::Cleaning {
        say(&match layout.next_rules() {
            Some(rules) => format!("moving the keys that `{}` places otherwise", affinity::yaml(rules)),
            None => format!("moving {} from {} to {}", ranges_text(&step.slots), step.sources.join(", "), step.targets.join(", ")),
        });
        copier.purge(&layout, old_copies).await?;
        if deletes_strays || !has_inventory {
            copier.sweep(&layout, &step.targets, strays).await?;
        } else {
            copier.refuse_strays(strays).await?;
        }
        if !std::mem::replace(&mut has_inventory, true) {
            inventory::renew(fleet, &layout, Some(&step)).await?;
        }
        let switch = async { change_over(fleet, mover, &mut copier.copy_all(fleet, copying).await?).await }.await;
        if switch.as_ref().is_err_and(Error::is::<Full>) {
            copier.withdraw(&layout).await;
        }
        let (switched, paused_for) = switch?;
        say(&format!("clients were held for {} ms; {}", paused_for.as_millis(), progress(&switched)));
        layout = switched;
        fleet.spread(&layout).await?;
        attentive(fleet, &layout).await?;
    }
    // No failover may take the switch back once the old keys are deleted.
    copier.replicate().await?;
    copier.purge(&layout, cleaning).await?;
    if deletes_strays || !has_inventory {
        copier.sweep(&layout, &[step.sources, step.targets].concat(), last_strays).await?;
    }
    say(&busiest());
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
        if let Some(finding) = fleet.register.search(&next, name, Extent::Sample, &mut server).await?.finding() {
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
