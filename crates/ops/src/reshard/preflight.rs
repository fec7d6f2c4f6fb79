//! Whether the shards can take the keys of a whole reshard, before it begins. Each step checks its own keys again.

use anyhow::Result;
use weft_redis::resp::{Request, Value};
use weft_routing::slot_map::SlotMap;
use weft_shards::topology::layout::Layout;

use super::sample::first_keys;
use crate::copier::{Accepted, Indexes, Room, Servers, Tolerance, clients_keys};
use crate::fleet::Fleet;

/// Fails if the `planned` reshard would lose keys, search indexes or compaction rules, unless that is `accepted`.
pub(super) async fn check(fleet: &Fleet, planned: &Layout, accepted: Accepted) -> Result<()> {
    let mut servers = fleet.connect(&planned.serving(), "weft-check").await?;
    let goal = completed(planned).map(&fleet.register.file.affinity);
    if !accepted.indexes {
        let indexes = Indexes::of(&mut servers).await?;
        for server in servers.all.iter_mut().filter(|server| goal.first_slot(server.shard).is_some()) {
            indexes.ensure_at(server).await?;
        }
    }
    let mut room = Room::new(&servers, Tolerance::of(accepted.room));
    let incoming = incoming(&mut servers, &goal).await?;
    for (server, bytes) in servers.all.iter().zip(incoming).filter(|(_, bytes)| *bytes > 0) {
        let memory = server.memory();
        room.ensure_fits(&memory, bytes.saturating_add(memory.reserve()))?;
    }
    servers.may_drop_rules = accepted.compactions;
    servers.wanted = Box::new(move |map, shard, key| clients_keys(map, shard, key) && !clients_keys(&goal, shard, key));
    servers.search_for_rules().await
}

/// Where the keys are after the last step of `planned`. The shards keep their positions.
fn completed(planned: &Layout) -> Layout {
    let mut layout = Layout { pool: None, ..planned.clone() };
    for member in &mut layout.members {
        member.slots.clone_from(&member.goal);
    }
    let new_rules = layout.reshard.take().and_then(|reshard| reshard.affinity);
    layout.affinity = new_rules.or(layout.affinity);
    layout
}

/// Estimates from a sample how many bytes each of `servers` gets on the way to `goal`.
async fn incoming(servers: &mut Servers, goal: &SlotMap) -> Result<Vec<u64>> {
    let mut incoming = vec![0.0; servers.all.len()];
    for at in 0..servers.all.len() {
        let mut outgoing = vec![0.0; servers.all.len()];
        let mut total = 0.0;
        for (db, size) in Vec::from_iter(servers.all[at].sizes()) {
            let keys = first_keys(&mut servers.all[at], db).await?;
            let weight = size as f64 / keys.len() as f64;
            let errands = keys.iter().map(|key| (at, vec![Request::new(&[&b"MEMORY"[..], b"USAGE", key])])).collect();
            for (key, (_, replies)) in keys.iter().zip(servers.send(db, errands).await?) {
                let bytes = weight * replies.first().and_then(Value::integer).unwrap_or(0) as f64;
                let target = servers.position(goal.locate(key).map(|(_, owner)| owner))?;
                total += bytes;
                if target != at && servers.wants(at, key) {
                    outgoing[target] += bytes;
                }
            }
        }
        // One large key in the sample must not stand for more than the server has.
        let scale = (servers.all[at].memory().data as f64 / total.max(1.0)).min(1.0);
        for (sum, bytes) in incoming.iter_mut().zip(outgoing) {
            *sum += scale * bytes;
        }
    }
    Ok(incoming.into_iter().map(|bytes| bytes as u64).collect())
}
