//! `wait_replicas: auto`: waits for the replicas that are in sync, and finds out which those are.
//!
//! | who | when | what |
//! |---|---|---|
//! | a wait | a vote at a shard with such replicas | a write, and WAIT between two `INFO replication`; replicas that take too long are behind |
//! | a look | a prepare, at most ten times a second in a process | `INFO replication` beside the prepare, to learn of a new replica |
//! | a probe | twice a second while a replica is behind | the same as a wait, for half the time, on a connection that no vote uses |
//!
//! WAIT counts replicas, and cannot name them. So unless all that are online have answered, their offsets tell which ones have. It also
//! counts a tool that connects while it waits, which only the second report lists.
//!
//! A primary that is cut off, or was replaced without knowing it, reports its successor as slow or away. All that it takes then is lost. So a
//! wait that leaves a replica out lasts until the shard has a [`Clearance`]. Without one the vote stays in doubt.
//!
//! An operator may promote a replica without any voter. So a wait also asks a replica that has just left whether it was promoted. If so,
//! it lasts until the failover is known, and the vote is void. Without one, the replica was only detached.

use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::join_all;
use weft_metrics::{Counter, WorkerMetrics};
use weft_redis::resp::{Frame as _, Proto, Request, Value};
use weft_redis::slot::Slot;
use weft_routing::slot_map::{Mode, ShardId, SlotMap};
use weft_settings::node_addr::NodeAddr;
use weft_shards::topology::{Clearance, Report, Server, Standing, Topology};
use weft_shards::upstream::{Confirmation, Leased, Node, SharedConn, UpstreamError, Upstreams, call, call_by};

use super::Shards;
use super::durable::{is_unable, trace};
use crate::protocol::Participant;

/// One primary, as a wait or a probe sees it.
pub(super) struct Primary {
    pub(super) address: NodeAddr,
    is_importing: bool,
    topology: Topology,
    counts: Arc<WorkerMetrics>,
    map: Rc<SlotMap>,
    upstreams: Rc<Upstreams>,
}

/// What a primary has answered to a WAIT after a write.
struct Count {
    /// The primary's offset after the write.
    offset: u64,
    /// How many replicas and tools have the write.
    having: usize,
    /// Whether these are all that the primary has listed, before the WAIT and after it.
    is_all: bool,
}

/// Why a primary has not counted its replicas.
enum Uncounted {
    /// It is a primary, and refuses.
    Unable,
    /// It may not be the primary any more.
    Lost,
    /// The connection failed.
    Failed(UpstreamError),
}

impl Uncounted {
    fn into_confirmation(self) -> Result<Confirmation, UpstreamError> {
        match self {
            Self::Unable => Ok(Confirmation::TooFew),
            Self::Lost => Ok(Confirmation::Lost),
            Self::Failed(error) => Err(error),
        }
    }
}

impl Primary {
    /// Returns when the replicas that are in sync have all that the primary has answered, or are behind after `lag`, and no other one is
    /// about to replace it. `send` reaches it.
    pub(super) async fn wait(&self, send: &mut impl Sender, at: &Participant, lag: Duration) -> Result<Confirmation, UpstreamError> {
        // Only the pauses count as waiting for evidence. While the primary is busy, no voter can hear from it.
        let (begun, mut waited) = (Instant::now(), Duration::ZERO);
        loop {
            if let Err(uncounted) = self.wait_in_sync(send, at, lag, !waited.is_zero()).await {
                return uncounted.into_confirmation();
            }
            let now = Instant::now();
            let found = self.with(|server| {
                (server.since > begun, server.clearance(now), server.replicas.has_unasked(), server.replicas.have_taken_over(now))
            });
            let Some((has_other_replication_id, clearance, has_unasked, is_taken_over)) = found else {
                return Ok(if self.is_former() { Confirmation::Lost } else { Confirmation::Enough });
            };
            match clearance {
                _ if has_other_replication_id => return Ok(Confirmation::Lost),
                _ if has_unasked => {
                    self.topology.replication().ask_departed(&self.address, self.upstreams.config(), lag).await;
                    continue;
                }
                _ if is_taken_over => self.topology.request_refresh(),
                Clearance::Given => return Ok(Confirmation::Enough),
                Clearance::Pending(limit) if waited >= limit => drop(self.with(Server::refuse)),
                // The caller asks again at once, so the pause is here.
                Clearance::Refused if waited >= PROBE_PAUSE => return Ok(Confirmation::Lost),
                Clearance::Pending(_) | Clearance::Refused => {}
            }
            let pause = (waited / 4).clamp(LOOK_AGE / 10, LOOK_AGE);
            tokio::time::sleep(pause).await;
            waited += pause;
        }
    }

    /// Waits for the replicas that are in sync, and gives up those that take more than `lag`. Without any, it asks only if it `insists`.
    async fn wait_in_sync(&self, send: &mut impl Sender, at: &Participant, lag: Duration, insists: bool) -> Result<(), Uncounted> {
        let wanted = self.with(|server| server.replicas.awaited()).unwrap_or(0);
        if wanted == 0 && !insists {
            return Ok(());
        }
        let lacked = match self.wait_for_offset(send, at, wanted, Instant::now() + lag, |server, offset| server.replicas.lack(offset)).await
        {
            Err(Uncounted::Unable) => (wanted > 0).then_some(u64::MAX),
            lacked => lacked?,
        };
        if let Some(offset) = lacked {
            self.counts.count(Counter::WaitTimeouts);
            self.with(|server| server.replicas.give_up(offset, Instant::now()));
        }
        Ok(())
    }

    /// Waits until `wanted` replicas have all that the primary has answered, where WAIT also counts tools.
    pub(super) async fn wait_beside_tools(
        &self,
        send: &mut impl Sender,
        at: &Participant,
        wanted: usize,
        deadline: Instant,
    ) -> Result<Confirmation, UpstreamError> {
        let is_short = |server: &Server, offset| server.replicas.having(offset) < wanted;
        match self.wait_for_offset(send, at, wanted, deadline, is_short).await {
            Ok(None) if self.with(|server| is_short(server, 0)) == Some(false) => Ok(Confirmation::Enough),
            Ok(_) => Ok(Confirmation::TooFew),
            Err(uncounted) => uncounted.into_confirmation(),
        }
    }

    /// Waits for `wanted` replicas, and for more while the server `is_short` of the right ones. Returns the offset that these lack at `deadline`.
    async fn wait_for_offset(
        &self,
        send: &mut impl Sender,
        at: &Participant,
        mut wanted: usize,
        deadline: Instant,
        is_short: impl Fn(&Server, u64) -> bool,
    ) -> Result<Option<u64>, Uncounted> {
        let (begun, mut needed) = (Instant::now(), None);
        loop {
            let count = self.count(send, at, wanted, deadline.saturating_duration_since(Instant::now())).await?;
            if count.is_all {
                self.with(|server| server.replicas.all_have(begun, count.offset));
                return Ok(None);
            }
            let offset = *needed.get_or_insert(count.offset);
            let report = self.look(send).await?;
            if self.with(|server| is_short(server, offset)) != Some(true) {
                return Ok(None);
            }
            if count.having < wanted || Instant::now() >= deadline {
                return Ok(Some(offset));
            }
            wanted = report.acknowledging(offset) + 1;
        }
    }

    /// Admits the replicas that acknowledge a write within `limit`.
    async fn probe(&self, send: &mut impl Sender, at: &Participant, limit: Duration) -> Result<(), Uncounted> {
        let online = self.look(send).await?.acknowledging(0);
        let count = self.count(send, at, online, limit).await?;
        self.look(send).await?;
        self.with(|server| server.replicas.admit(if count.is_all { 0 } else { count.offset }));
        Ok(())
    }

    /// Writes, and waits for `wanted` replicas.
    async fn count(&self, send: &mut impl Sender, at: &Participant, wanted: usize, limit: Duration) -> Result<Count, Uncounted> {
        let wait = Request::new(&["WAIT", &wanted.to_string(), &limit.as_millis().max(1).to_string()]);
        let mut at = at.clone();
        for _ in 0..SLOTS_TRIED {
            let asked = Instant::now();
            let replies = send.send(&[trace(&at), info(), wait.clone(), info()]).await.map_err(Uncounted::Failed)?;
            let [traced, before, count, after] = &replies[..] else { break };
            let before = self.observe(before, asked).ok_or(Uncounted::Lost)?;
            let after = read_report(after, asked).ok_or(Uncounted::Lost)?;
            match (Value::parse(traced), Value::parse(count)) {
                (Ok(Value::Integer(_)), Ok(Value::Integer(count))) => {
                    let having = count.try_into().unwrap_or(0);
                    let is_all = [&before, &after].iter().all(|report| having >= report.online() + report.readers());
                    return Ok(Count { offset: before.offset, having, is_all });
                }
                (Ok(Value::Error(text)), _) | (_, Ok(Value::Error(text))) if is_unable(&text) => {
                    tracing::debug!(address = %self.address, error = %String::from_utf8_lossy(&text), "a shard cannot count its replicas");
                    return Err(Uncounted::Unable);
                }
                // The slot moves. A write to any other slot of the node serves as well.
                _ => at = self.map.find(&self.address).and_then(|shard| any_participant(&self.map, shard)).ok_or(Uncounted::Lost)?,
            }
        }
        Err(Uncounted::Lost)
    }

    async fn look(&self, send: &mut impl Sender) -> Result<Report, Uncounted> {
        let asked = Instant::now();
        let replies = send.send(&[info()]).await.map_err(Uncounted::Failed)?;
        replies.first().and_then(|reply| self.observe(reply, asked)).ok_or(Uncounted::Lost)
    }

    /// Whether its shard has another primary now. A cluster goes on listing it without slots, like a new node that imports its first.
    pub(super) fn is_former(&self) -> bool {
        !self.is_importing && self.with(|_| ()).is_none()
    }

    pub(super) fn has_voters(&self) -> bool {
        self.with(|server| server.roll.is_some()) == Some(true)
    }

    pub(super) fn with<T>(&self, visit: impl FnOnce(&mut Server) -> T) -> Option<T> {
        self.topology.replication().with(&self.address, visit)
    }

    pub(super) fn observe(&self, reply: &Bytes, asked: Instant) -> Option<Report> {
        let report = read_report(reply, asked)?;
        self.topology.replication().observe(&self.address, &report);
        Some(report)
    }
}

/// A connection to a primary.
pub(super) trait Sender {
    async fn send(&mut self, requests: &[Request]) -> Result<Vec<Bytes>, UpstreamError>;
}

impl Sender for Rc<SharedConn> {
    async fn send(&mut self, requests: &[Request]) -> Result<Vec<Bytes>, UpstreamError> {
        call(self, requests).await
    }
}

impl Sender for Leased {
    async fn send(&mut self, requests: &[Request]) -> Result<Vec<Bytes>, UpstreamError> {
        self.call(requests).await
    }
}

/// When one primary's replicas are next probed, and next asked whether they could be promoted.
#[derive(Default)]
struct Due {
    probe: Option<Instant>,
    promotion: Option<(Instant, Listing)>,
}

/// Where a primary's replicas are, and how many have loaded their copy, before which they cannot show its history; how many its voters
/// have reached, and how many addresses they tell.
type Listing = (Vec<NodeAddr>, usize, Option<(usize, usize)>);

impl Shards {
    pub(super) fn primary_at(&self, node: &Node) -> Primary {
        let (topology, counts) = (self.topology.clone(), Arc::clone(&self.counts));
        let (address, is_importing) = (node.address().clone(), node.is_importing());
        Primary { address, is_importing, topology, counts, map: self.upstreams.map(), upstreams: Rc::clone(&self.upstreams) }
    }

    /// Whether a transaction over shards waits for a replica of `node` because that one is in sync, or may replace or have replaced it.
    pub(crate) fn awaits_replicas(&self, node: &Node) -> bool {
        let awaits = || self.topology.replication().with(node.address(), Server::delays_votes);
        self.config.wait.is_auto() && awaits().unwrap_or(!node.is_importing())
    }

    /// Asks the primary of `participant` for its replicas, unless that was done just now. The answer comes before that of a later step.
    pub(crate) fn look_beside(&self, participant: &Participant) {
        if let Some(node) = self.node_of(participant) {
            self.look_unless_asked(&node, LOOK_AGE);
        }
    }

    /// Asks `node` for its replicas in the background, unless that was done within `age`.
    pub(super) fn look_unless_asked(&self, node: &Node, age: Duration) {
        let asked = Instant::now();
        if self.topology.replication().with(node.address(), |server| server.claim_look(asked, age)) == Some(true) {
            let write = |out: &mut Vec<u8>| info().pieces().iter().for_each(|piece| out.extend_from_slice(piece));
            let (primary, conn) = (self.primary_at(node), node.shared(0, Proto::Resp2));
            // The report names the server's role.
            let sent = call_by(&conn, 1, true, |sink| _ = conn.send_unchecked(sink, 1, write));
            self.spawn(async move {
                let reply = sent.replies().await.into_iter().flatten().flatten().next();
                if reply.and_then(|reply| primary.observe(&reply, asked)).is_none() {
                    primary.topology.replication().note_missing_report(&primary.address, asked);
                }
            });
        }
    }

    /// Asks `node` for its replicas and its replication ID; false if it does not answer as a primary.
    pub(crate) async fn look_at(&self, node: &Node) -> bool {
        self.primary_at(node).look(&mut node.shared(0, Proto::Resp2)).await.is_ok()
    }

    /// Probes the replicas that are behind, and asks new ones whether they could be promoted, for ever. One worker does it for all.
    pub async fn tend_replicas(&self) {
        let mut dues: HashMap<NodeAddr, Due> = HashMap::new();
        loop {
            tokio::time::sleep(LOOK_AGE).await;
            let map = self.upstreams.map();
            let nodes = map.ids().filter_map(|shard| Some((shard, self.upstreams.primary(shard)?)));
            let tended = nodes.map(|(shard, node)| (shard, dues.remove(node.address()).unwrap_or_default(), node));
            let tended = join_all(tended.map(async |(shard, mut due, node)| {
                self.ask_promotion_if_due(&node, &mut due);
                self.probe_if_due(shard, &node, &mut due).await;
                (node.address().clone(), due)
            }));
            dues = tended.await.into_iter().collect();
        }
    }

    async fn probe_if_due(&self, shard: ShardId, node: &Rc<Node>, due: &mut Due) {
        let counts = self
            .topology
            .replication()
            .with(node.address(), |server| (server.replicas.count(Standing::Behind), server.replicas.is_unprotected()));
        let Some((behind, is_unprotected)) = counts.filter(|_| due.probe.is_none_or(|at| at <= Instant::now())) else { return };
        if behind == 0 && !is_unprotected && self.can_confirm(node) {
            return;
        }
        let (primary, wait) = (self.primary_at(node), self.config.wait);
        let (lag, is_short) = (wait.lag, primary.with(|server| server.has_enough) == Some(Some(false)));
        let probe = async {
            if behind == 0 && !is_short {
                // The control plane of a cluster would take seconds to see that a replica is back.
                return primary.look(&mut node.shared(0, Proto::Resp2)).await.map(drop);
            }
            let at = any_participant(&primary.map, shard).ok_or(Uncounted::Lost)?;
            let mut leased = node.lease(0, Proto::Resp2, lag).await.map_err(Uncounted::Failed)?;
            // Half of the time, so that a replica near the bound does not stall clients again and again.
            if behind > 0 {
                primary.probe(&mut leased, &at, lag / 2).await?;
            }
            if is_short {
                primary.require(&mut leased, &at, wait).await.map_err(Uncounted::Failed)?;
            }
            Ok(())
        };
        // A primary that hangs must not keep the other shards waiting for long.
        let limit = lag + PROBE_PAUSE + if is_short { 2 * wait.timeout } else { Duration::ZERO };
        let is_unable = matches!(tokio::time::timeout(limit, probe).await, Ok(Err(Uncounted::Unable)));
        due.probe = Some(Instant::now() + if is_unable { UNABLE_PAUSE } else { PROBE_PAUSE });
    }

    fn ask_promotion_if_due(&self, node: &Node, due: &mut Due) {
        let listing = self.topology.replication().with(node.address(), |server| {
            (
                server.replicas.addresses(),
                server.replicas.having(1),
                server.roll.as_ref().map(|roll| (roll.replicas.saturating_sub(roll.unreached), roll.addresses.len())),
            )
        });
        let Some(listing) = listing.filter(|_| self.config.wait.replicas != Some(0)) else { return };
        if due.promotion.as_ref().is_some_and(|(at, asked)| *at > Instant::now() && *asked == listing) {
            return;
        }
        let Primary { address, topology, upstreams, .. } = self.primary_at(node);
        self.spawn(async move { topology.replication().identify_replicas(&address, upstreams.config()).await });
        due.promotion = Some((Instant::now() + PROMOTION_PAUSE, listing));
    }
}

pub(super) fn info() -> Request {
    Request::new(&["INFO", "replication"])
}

fn read_report(reply: &Bytes, asked: Instant) -> Option<Report> {
    Report::read(&String::from_utf8_lossy(Value::parse(reply).ok()?.text()?), asked)
}

/// A participant of `shard` in database 0; in a cluster a random one, so that a slot which moves is not met again.
fn any_participant(map: &SlotMap, shard: ShardId) -> Option<Participant> {
    match map.mode() {
        Mode::Static => Some(Participant::Shard { name: map.shard(shard)?.name.as_str().into(), db: 0 }),
        Mode::Cluster => Some(Participant::Slot(Slot::new(fastrand::u16(fastrand::choice(map.ranges(shard))?))?, 0)),
    }
}

/// How long a new replica may go unnoticed by a weft that commits transactions at its shard.
const LOOK_AGE: Duration = Duration::from_millis(100);

/// The pause between two probes, and the same at a server that refuses WAIT.
const PROBE_PAUSE: Duration = Duration::from_millis(500);
const UNABLE_PAUSE: Duration = Duration::from_secs(5);

/// How often a replica is asked whether it could be promoted.
const PROMOTION_PAUSE: Duration = Duration::from_secs(60);

/// At how many slots a node may redirect the write before it counts as lost.
const SLOTS_TRIED: usize = 4;
