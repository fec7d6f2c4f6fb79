//! Whether the shards can take the keys of a whole reshard, before it begins. Each step checks its own keys again.

use anyhow::Result;
use weft_advise::size;
use weft_shards::topology::layout::{Layout, key_text};

use super::flows::Flows;
use super::sample::SAMPLE_KEYS;
use crate::copier::{Accepted, Indexes, Notifications, Room, Tolerance, clients_keys};
use crate::fleet::Fleet;
use crate::job::{counted, say};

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
    let flows = Flows::measure(&mut servers, &goal, SAMPLE_KEYS, None).await?;
    let incoming = (0..servers.all.len()).map(|at| flows.incoming(at));
    for (server, bytes) in servers.all.iter().zip(incoming).filter(|(_, bytes)| *bytes > 0) {
        let memory = server.memory();
        room.ensure_fits(&memory, bytes.saturating_add(memory.reserve()))?;
    }
    servers.may_drop_rules = accepted.compactions;
    servers.wanted = Box::new(move |map, shard, key| clients_keys(map, shard, key) && !clients_keys(&goal, shard, key));
    servers.search_for_rules().await
}

/// Has the shards that `planned` adds to `layout` send the keyspace notifications of the others.
pub(super) async fn pass_notifications_on(fleet: &Fleet, layout: &Layout, planned: &Layout) -> Result<()> {
    let mut servers = fleet.connect(&planned.serving(), "weft-check").await?;
    let (old, new): (Vec<_>, Vec<_>) = servers.all.iter_mut().partition(|server| layout.member(&server.name).is_some());
    let notifications = Notifications::of(old.into_iter()).await;
    for server in new {
        notifications.switch_on(server).await?;
    }
    Ok(())
}

/// Prints what the `planned` reshard would move, and the room that would be left. It looks at every key, at most `rate` in a second.
pub(super) async fn preview(fleet: &Fleet, planned: &Layout, rate: Option<u64>) -> Result<()> {
    let mut servers = fleet.connect(&planned.serving(), "weft-check").await?;
    let goal = completed(planned).map(&fleet.register.file.affinity);
    let flows = Flows::measure(&mut servers, &goal, usize::MAX, rate).await?;
    let name = |at: usize| &servers.all[at].name;
    for ((from, to), flow) in &flows.between {
        say(&format!(
            "{} with {} would move from {} to {}",
            counted(flow.keys as u64, "key", "keys"),
            size(flow.bytes as u64),
            name(*from),
            name(*to)
        ));
    }
    if flows.between.is_empty() {
        say("no key would move");
    }
    for (at, server) in servers.all.iter().enumerate() {
        let (memory, incoming, outgoing) = (server.memory(), flows.incoming(at), flows.outgoing(at));
        let room = match memory.free() {
            _ if goal.first_slot(server.shard).is_none() => "it would be removed".to_owned(),
            Some((limiter, free)) if incoming > free + outgoing => format!("its {limiter} would lack {}", size(incoming - free - outgoing)),
            Some((limiter, free)) => format!("its {limiter} would leave {}", size(free + outgoing - incoming)),
            None => "it tells no limit".to_owned(),
        };
        say(&format!(
            "{} has {} and would have {}; {room}",
            server.name,
            size(memory.data),
            size((memory.data + incoming).saturating_sub(outgoing))
        ));
    }
    for (bytes, db, key, at) in flows.largest.iter().rev() {
        say(&format!("a large key, {}, takes {} and would be on {}", key_text(*db, key), size(*bytes), name(*at)));
    }
    Ok(())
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
