//! The connection by which the doctor tells a running reshard from one that has stopped. The console reads the progress from its name.

use anyhow::Result;
use tokio::time::sleep;
use weft_doctor::reshard_name;
use weft_shards::topology::set_name;

use crate::copier::HEARTBEAT;
use crate::fleet::Fleet;
use crate::job::Share;

/// Runs `work` of `job`, and meanwhile keeps a named connection to the deciding shard in use.
pub(super) async fn during<T>(fleet: &Fleet, job: &Share, work: impl Future<Output = T>) -> T {
    let presence = async {
        loop {
            // The work meets the same failure, and reports it.
            if stay_at_decider(fleet, job).await.is_err() {
                sleep(HEARTBEAT).await;
            }
        }
    };
    tokio::select! {
        outcome = work => outcome,
        never = presence => never,
    }
}

/// Ends when another server decides.
async fn stay_at_decider(fleet: &Fleet, job: &Share) -> Result<()> {
    let decider = || {
        let name = fleet.layout().decider().to_owned();
        let map = fleet.topology.current();
        let primary_term = map.shard_named(&name).and_then(|id| map.primary_term(id)).cloned();
        (name, primary_term)
    };
    let first = decider();
    let mut server = fleet.register.connect(&first.0).await?;
    let mut last_name = String::new();
    while decider() == first {
        let name = reshard_name(job.reached().map(|fraction| (fraction * 100.0) as u8));
        if name != last_name {
            set_name(&mut server, &name).await?;
            last_name = name;
        }
        sleep(HEARTBEAT).await;
        redis::cmd("TIME").exec_async(&mut server).await?;
    }
    Ok(())
}
