//! Reports the spans of time in which transactions may be torn without being listed, because their records were deleted before the loss.
//!
//! For each primary, a worker keeps a *trail* of the transactions that it has forgotten there: when they began, and which replication offset
//! has them. When the shard gets another replication ID, its new primary tells how much of the old history it has:
//!
//! | the new primary | has |
//! |---|---|
//! | continues the old history, as a promoted replica or from a snapshot | all before its `second_repl_offset` |
//! | continues a history that this process has seen continue the old one | all before the lower of the two offsets |
//! | is the same process, which takes a new ID for its first replica | all |
//! | is the same server, restarted with an append-only file | all, because records stay for longer than that file is behind |
//! | is any other | nothing that weft can prove |
//!
//! The rest of the trail is logged, counted, and [noted](tear::span) at the shard.
//!
//! Only the server itself can tell that it is the same process, or has its file. Its successor names just a replication ID. So a worker
//! asks as soon as the process knows of the new history, before a failover replaces that server too.
//!
//! A node of a cluster restarts as a primary even if its replica has replaced it meanwhile. It reports the cluster as down until it has
//! heard from the other nodes. So a trail stays with its old history while the new primary says that, unless it is a promoted replica.
//!
//! A report can be a false alarm if a server that never had a replica restarts, if a static shard restarts with another `address`, or if
//! this process misses a primary between two failovers. `weft_shard_replication_info` shows which history it has seen.

use std::time::{Duration, Instant};

use futures::future::join_all;
use weft_metrics::Counter;
use weft_redis::resp::{Info, Proto, Request, Value};
use weft_routing::slot_map::{Mode, ShardId};
use weft_settings::node_addr::NodeAddr;
use weft_settings::threshold::Threshold;

use super::LossDetector;
use crate::protocol::tear::{self, Span};
use crate::protocol::{Participant, Script, part};

/// What a worker remembers of the transactions that it has forgotten.
#[derive(Default)]
pub(crate) struct Trails {
    all: Vec<Trail>,
    /// The notes that a shard has not taken yet.
    unnoted: Vec<(Participant, Request)>,
}

/// The forgotten transactions of one history.
struct Trail {
    shard: String,
    address: NodeAddr,
    /// The server's replication ID, since when the process knows it, and the server's run ID.
    replication_id: String,
    since: Instant,
    run_id: String,
    /// The node IDs of its replicas in a cluster. One that restarts after its promotion names no earlier replication ID, like a new node.
    replicas: Vec<String>,
    /// The replication ID that the server has taken later, with all of its data, while the cluster was down.
    later_replication_id: Option<String>,
    /// Whether the server has lacked its data while the cluster was down. A file that it writes later proves nothing.
    has_lost_data: bool,
    /// One of the server's participants.
    at: Participant,
    /// When the last stretch was added. A successor comes later.
    extended: Instant,
    /// The oldest first.
    stretches: Vec<Stretch>,
}

/// A server that has the history up to `offset` has the forgotten transactions of `span`.
#[derive(Clone, Copy)]
struct Stretch {
    span: Span,
    offset: u64,
}

/// What a primary's INFO says about the origin of its data.
#[derive(Default)]
struct Origin {
    info: String,
    /// Whether it has the node ID or the address of the trail's server. The file of a promoted replica may be far behind.
    is_same_server: bool,
    /// Whether the cluster has listed it as a replica of that server.
    was_replica: bool,
    /// The histories before its own, and up to which offset it has each.
    ancestry: Vec<(String, u64)>,
    is_cluster_down: bool,
}

impl Origin {
    fn field(&self, name: &str) -> &str {
        Info::new(&self.info).get(name).unwrap_or_default()
    }

    /// Up to which offset it has `replication_id`, if it continues that one.
    fn reach_in(&self, replication_id: &str) -> Option<u64> {
        let inherited = self.ancestry.iter().find(|(ancestor, _)| ancestor == replication_id).map(|(_, reach)| *reach);
        if self.field("master_replid") == replication_id { Some(u64::MAX) } else { inherited }
    }

    fn has_predecessor(&self) -> bool {
        self.field("master_replid2").bytes().any(|digit| digit != b'0')
    }

    /// Whether it is the server of `trail`, and has taken a new replication ID and kept all of its data.
    fn has_kept_data(&self, trail: &Trail) -> bool {
        let has_own_file = self.is_same_server && self.field("aof_enabled") == "1" && !trail.has_lost_data;
        let has_own_data = self.field("run_id") == trail.run_id || has_own_file;
        has_own_data && !self.has_predecessor()
    }

    /// The `stretch` of `trail` in the offsets of this server, if it has its transactions.
    fn inherit(&self, trail: &Trail, stretch: Stretch) -> Option<Stretch> {
        if let Some(reach) = self.reach_in(&trail.replication_id) {
            return (stretch.offset <= reach).then_some(stretch);
        }
        let has_later_replication_id =
            trail.later_replication_id.as_ref().is_some_and(|replication_id| self.reach_in(replication_id).is_some());
        (has_later_replication_id || self.has_kept_data(trail)).then_some(Stretch { offset: 0, ..stretch })
    }
}

impl LossDetector {
    /// Remembers that the records of transactions over `at` are deleted. They have begun within `span`, and the last has `ended` then.
    pub(crate) fn leave_trail(&self, at: &Participant, span: Span, ended: Instant) -> Option<()> {
        let offset =
            self.shards.topology.replication().with(self.shards.primary_of(at)?.address(), |server| server.offset_covering(ended))?;
        self.extend_trail(at, Stretch { span, offset })
    }

    fn extend_trail(&self, at: &Participant, stretch: Stretch) -> Option<()> {
        let map = self.shards.upstreams.map();
        let shard = map.shard(part::place(&map, at)?.shard)?;
        let (replication_id, since) = self
            .shards
            .topology
            .replication()
            .with(&shard.address, |server| Some((server.replication_id()?.to_owned(), server.since)))??;
        let run_id = self.shards.topology.facts().get(&shard.address).map(|facts| facts.run_id.clone()).unwrap_or_default();
        let trails = &mut self.trails.borrow_mut().all;
        let known = trails.iter().position(|trail| trail.since == since && trail.address == shard.address);
        let mut stretches = known.map(|known| trails.swap_remove(known).stretches).unwrap_or_default();
        add(&mut stretches, stretch);
        trails.push(Trail {
            shard: shard.name.clone(),
            address: shard.address.clone(),
            replication_id,
            since,
            run_id,
            replicas: self.replicas_of(&shard.address, since).unwrap_or_default(),
            later_replication_id: None,
            has_lost_data: false,
            at: at.clone(),
            extended: Instant::now(),
            stretches,
        });
        Some(())
    }

    /// The node IDs of the replicas of the primary at `address`. `None` if the history that it has had `since` then has ended.
    fn replicas_of(&self, address: &NodeAddr, since: Instant) -> Option<Vec<String>> {
        self.shards.topology.replication().with(address, |server| {
            let ids = server.roll.as_ref().map(|roll| roll.ids.clone()).unwrap_or_default();
            (server.since == since).then_some(ids)
        })?
    }

    /// Reports what the shards lack whenever one gets another replication ID, for ever.
    pub(crate) async fn follow_replication_ids(&self) {
        let mut breaks = self.shards.topology.replication().subscribe_to_breaks();
        let mut pause = PAUSE_MAX;
        loop {
            let is_news = tokio::time::timeout(pause, breaks.changed()).await.is_ok();
            self.report_unvouched().await;
            // The worker may lack the new map, or its connection to the new server, for a moment.
            pause = if is_news { PAUSE_MIN } else { PAUSE_MAX.min(2 * pause) };
        }
    }

    /// Asks each primary for its replication ID, which an idle process seldom does. Returns whether all have told it.
    pub(crate) async fn refresh_replication_ids(&self) -> bool {
        let look = async |shard| {
            let node = self.shards.upstreams.primary(shard)?;
            // The endpoint of a managed service may never tell one.
            let has_replication_id = self.shards.topology.replication().with(node.address(), |server| server.replication_id().is_some())?;
            (!has_replication_id || self.shards.look_at(&node).await).then_some(())
        };
        let looks = join_all(self.shards.upstreams.map().ids().map(|shard| self.inspector.unless_silent(shard, look(shard)))).await;
        let have_told = looks.iter().all(Option::is_some);
        if !have_told {
            self.shards.topology.request_refresh();
        }
        have_told
    }

    /// Looks for losses once more before the worker stops, because its trails end with it.
    pub async fn report_last_losses(&self) {
        if self.trails.borrow().all.is_empty() {
            return;
        }
        let _ = tokio::time::timeout(LAST_LOOK.duration(), self.refresh_replication_ids()).await;
        let _ = tokio::time::timeout(LAST_LOOK.duration(), self.report_unvouched()).await;
    }

    /// Reports what the shards with another replication ID may lack. It asks no other shard.
    async fn report_unvouched(&self) {
        let has_ended = |trail: &mut Trail| {
            let Some(replicas) = self.replicas_of(&trail.address, trail.since) else { return true };
            trail.replicas = replicas;
            false
        };
        let ended: Vec<Trail> = self.trails.borrow_mut().all.extract_if(.., has_ended).collect();
        for mut trail in ended.into_iter().filter(|trail| !self.shards.is_removed(&trail.at)) {
            if self.hand_on(&mut trail).await.is_none() {
                self.shards.topology.replication().note_unreported_loss();
                self.trails.borrow_mut().all.push(trail);
            }
        }
        let unnoted = std::mem::take(&mut self.trails.borrow_mut().unnoted);
        for (at, note) in unnoted.into_iter().filter(|(at, _)| !self.shards.is_removed(at)) {
            let noted = async { tear::answer(&self.shards.target(&at, None)?.eval(Proto::Resp2, Script::Tear, &note).await.ok()?) };
            if noted.await.is_none() {
                self.shards.topology.replication().note_unreported_loss();
                self.trails.borrow_mut().unnoted.push((at, note));
            }
        }
    }

    /// Hands `trail` on to the successor of its server, and reports what that one may lack. `None` if that cannot be told yet.
    async fn hand_on(&self, trail: &mut Trail) -> Option<()> {
        let map = self.shards.upstreams.map();
        let since = |shard| self.shards.topology.replication().with(&map.shard(shard)?.address, |server| server.since);
        // The worker's map follows that of the process a moment later.
        let owner = part::place(&map, &trail.at).map(|place| place.shard).filter(|owner| since(*owner).is_some())?;
        let newer = map.ids().filter(|shard| since(*shard) > Some(trail.extended));
        let origins =
            join_all(newer.map(async |shard| Some((shard, self.inspector.unless_silent(shard, self.origin(shard, trail)).await?)))).await;
        let replication_ids: Vec<&str> =
            std::iter::once(trail.replication_id.as_str()).chain(trail.later_replication_id.as_deref()).collect();
        let (shard, origin) = match successor(&origins, &replication_ids, map.shard_named(&trail.shard), owner) {
            Successor::Found(shard, origin) => (shard, origin),
            Successor::Unknown => return None,
            Successor::Nobody => return Some(()),
        };
        let is_promoted = !origin.is_same_server && origin.has_predecessor();
        if origin.is_cluster_down && !is_promoted {
            if origin.has_kept_data(trail) {
                trail.later_replication_id = Some(origin.field("master_replid").to_owned());
            } else if origin.is_same_server {
                trail.has_lost_data = true;
            }
            return None;
        }
        let at = self.shards.first_participant(shard)?;
        let mut lacking = Vec::new();
        for stretch in &trail.stretches {
            match origin.inherit(trail, *stretch) {
                Some(inherited) => self.extend_trail(&at, inherited)?,
                None => lacking.push(stretch.span),
            }
        }
        if let Some(span @ Span { from_ms, until_ms }) = lacking.into_iter().reduce(Span::union) {
            tracing::error!(
                shard = trail.shard,
                from_ms,
                until_ms,
                former_replid = trail.replication_id,
                continues = ?origin.ancestry,
                "cannot vouch for the transactions of this span of time: the shard may have lost its parts, and their records are deleted"
            );
            self.shards.counts.count(Counter::Unvouched);
            let tid = self.shards.terms(Proto::Resp2).tid;
            self.trails.borrow_mut().unnoted.push((at.clone(), tear::span(tid, at.clone(), span)));
            // If the shard loses all of its data, it loses this note too. The next report must then cover this span again.
            self.extend_trail(&at, Stretch { span, offset: 0 });
        }
        Some(())
    }

    async fn origin(&self, shard: ShardId, trail: &Trail) -> Option<Origin> {
        let map = self.shards.upstreams.map();
        let primary = map.shard(shard)?;
        let is_cluster = map.mode() == Mode::Cluster;
        // The state comes first: a node that has found its cluster knows its true role from then on.
        let mut requests = Vec::new();
        if is_cluster {
            requests.push(Request::new(&["CLUSTER", "INFO"]));
        }
        requests.push(Request::new(&["INFO", "server", "persistence", "replication"]));
        let replies = self.shards.pipeline(shard, &requests, 0, Proto::Resp2).await.ok()?;
        let (info, state) = replies.split_last()?;
        let mut origin = Origin {
            info: String::from_utf8_lossy(Value::parse(info).ok()?.text()?).into_owned(),
            is_same_server: if is_cluster { primary.name == trail.shard } else { primary.address == trail.address },
            was_replica: trail.replicas.contains(&primary.name),
            ancestry: Vec::new(),
            is_cluster_down: state.first().is_some_and(|state| Info::new(state).has("cluster_state", "fail")),
        };
        if let Ok(next @ 1..) = origin.field("second_repl_offset").parse::<u64>() {
            origin.ancestry = self.shards.topology.replication().ancestry(origin.field("master_replid2"), next - 1);
        }
        // A server takes over the history of its snapshot when it has loaded that.
        (origin.field("role") != "slave" && origin.field("loading") != "1").then_some(origin)
    }
}

/// Who has taken the place of a primary.
enum Successor<'a> {
    Found(ShardId, &'a Origin),
    /// A new primary has not answered yet.
    Unknown,
    /// The node has given all of its slots away.
    Nobody,
}

/// The successor of the server that had `replication_ids`, among the `origins` of all newer primaries. `namesake` has the name of its shard
/// now, and `owner` has one of its participants.
fn successor<'a>(
    origins: &'a [Option<(ShardId, Origin)>],
    replication_ids: &[&str],
    namesake: Option<ShardId>,
    owner: ShardId,
) -> Successor<'a> {
    let answered = || origins.iter().flatten();
    let is_heir =
        |origin: &Origin| origin.was_replica || replication_ids.iter().any(|replication_id| origin.reach_in(replication_id).is_some());
    if let Some((shard, origin)) = answered().find(|(shard, origin)| is_heir(origin) || namesake == Some(*shard)) {
        return Successor::Found(*shard, origin);
    }
    // The participant may have moved to a shard that has had a failover of its own. So its owner is only the last resort.
    if origins.iter().any(Option::is_none) {
        return Successor::Unknown;
    }
    match answered().find(|(shard, origin)| *shard == owner && origin.has_predecessor()) {
        Some((shard, origin)) => Successor::Found(*shard, origin),
        None => Successor::Nobody,
    }
}

/// Inserts `new`. Beyond the limit, the two neighbours merge that are shortest for their age. So a span errs by a share of its length.
fn add(stretches: &mut Vec<Stretch>, new: Stretch) {
    stretches.insert(stretches.partition_point(|stretch| stretch.span <= new.span), new);
    if stretches.len() <= STRETCHES_MAX {
        return;
    }
    let newest_ms = stretches[STRETCHES_MAX].span.until_ms;
    let merged =
        stretches.windows(2).map(|pair| Stretch { span: pair[0].span.union(pair[1].span), offset: pair[0].offset.max(pair[1].offset) });
    let share = |span: Span| (span.until_ms - span.from_ms).saturating_mul(1000) / (newest_ms.saturating_sub(span.until_ms) + 1000);
    if let Some((at, merged)) = merged.enumerate().min_by_key(|(_, merged)| share(merged.span)) {
        stretches.splice(at..at + 2, [merged]);
    }
}

const STRETCHES_MAX: usize = 64;

/// How long a worker that stops waits for a silent shard.
const LAST_LOOK: Threshold = Threshold::from_millis(500);

/// The pauses between the tries to hand a trail on, or to leave a note.
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_new_owner_of_a_slot_is_no_successor_while_another_primary_may_be() {
        let promoted = |shard, from: &str| {
            Some((shard, Origin { info: format!("master_replid2:{from}"), ancestry: vec![(from.to_owned(), 100)], ..Origin::default() }))
        };
        let [heir, owner] = [0, 1].map(ShardId::new);
        assert!(matches!(successor(&[None, promoted(owner, "b")], &["a"], None, owner), Successor::Unknown));
        let both = [promoted(heir, "a"), promoted(owner, "b")];
        assert!(matches!(successor(&both, &["a"], None, owner), Successor::Found(shard, _) if shard == heir));
        assert!(matches!(successor(&both, &["unseen"], None, owner), Successor::Found(shard, _) if shard == owner));
    }
}
