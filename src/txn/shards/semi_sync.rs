//! `wait_replicas: auto`: waits for the replicas that are in step, and finds out which those are.
//!
//! | who | when | what |
//! |---|---|---|
//! | a wait | a vote at a shard with such replicas | a write, `INFO replication`, and WAIT; replicas that take too long are behind |
//! | a look | a prepare, at most ten times a second in a process | `INFO replication` beside the prepare, to learn of a new replica |
//! | a probe | twice a second while a replica is behind | the same as a wait, for half the time, on a connection that no vote uses |
//!
//! WAIT counts replicas, and cannot name them. So unless all that are online have answered, their offsets tell which ones have.
//!
//! A primary that was replaced without knowing it reports its successor as away, and would go on unprotected. All that it takes then is
//! lost. So a wait asks a replica that has just left whether it was promoted. If so, it lasts until the failover is known, and
//! the vote is void. Without one, the replica was only detached.

use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::join_all;

use super::Shards;
use super::durable::{is_unable, trace};
use crate::metrics::{Counter, WorkerMetrics};
use crate::node_addr::NodeAddr;
use crate::resp::{Frame as _, Proto, Request, Value};
use crate::slot::Slot;
use crate::topology::{Mode, Report, Server, ShardId, SlotMap, Standing, Topology, is_promotable, replication_info};
use crate::txn::protocol::{Participant, part};
use crate::upstream::{Confirmation, Leased, Node, SharedConn, UpstreamError, Upstreams, call, call_written};

/// One primary, as a wait or a probe sees it.
pub(super) struct Primary {
    address: NodeAddr,
    topology: Topology,
    counts: Arc<WorkerMetrics>,
    map: Rc<SlotMap>,
    upstreams: Rc<Upstreams>,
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

impl Primary {
    /// Returns when the replicas that are in step have all that the primary has answered, or are behind after `lag`. `send` reaches it.
    pub(super) async fn wait(&self, send: &mut impl Sender, at: &Participant, lag: Duration) -> Result<Confirmation, UpstreamError> {
        let begun = Instant::now();
        let lacked = match self.wait_for_offset(send, at, begun, lag).await {
            Ok(lacked) => lacked,
            Err(Uncounted::Unable) => Some(u64::MAX),
            Err(Uncounted::Lost) => return Ok(Confirmation::Lost),
            Err(Uncounted::Failed(error)) => return Err(error),
        };
        if let Some(offset) = lacked {
            self.counts.count(Counter::WaitTimeouts);
            self.with(|server| server.replicas.give_up(offset, Instant::now()));
        }
        Ok(if self.is_replaced(send, begun, lag).await { Confirmation::Lost } else { Confirmation::Enough })
    }

    /// Whether another server has taken this one's place since the wait has `begun`. A possible successor has so long a `limit` to answer.
    async fn is_replaced(&self, send: &mut impl Sender, begun: Instant, limit: Duration) -> bool {
        let unasked = self.with(|server| server.replicas.unasked()).unwrap_or_default();
        join_all(unasked.iter().map(async |replica| {
            let info = replication_info(self.upstreams.config(), replica, limit).await;
            let report = info.and_then(|info| Report::read(&info, Instant::now()));
            self.with(|server| server.hear_departed(replica, report.as_ref()));
        }))
        .await;
        loop {
            match self.with(|server| (server.since > begun, server.replicas.have_taken_over(Instant::now()))) {
                None => return is_former(&self.map, &self.address),
                Some((has_other_history, false)) => return has_other_history,
                Some((_, true)) => self.topology.request_refresh(),
            }
            tokio::time::sleep(LOOK_AGE).await;
            if self.look(send).await.is_err() {
                return true;
            }
        }
    }

    /// Returns the offset that an awaited replica lacks after `lag`, if one does.
    async fn wait_for_offset(
        &self,
        send: &mut impl Sender,
        at: &Participant,
        begun: Instant,
        lag: Duration,
    ) -> Result<Option<u64>, Uncounted> {
        let mut wanted = self.with(|server| server.replicas.awaited()).unwrap_or(0);
        let mut needed = None;
        while wanted > 0 {
            let (report, count) = self.count(send, at, wanted, lag.saturating_sub(begun.elapsed())).await?;
            if count >= report.online() + report.readers() {
                self.with(|server| server.replicas.all_have(begun));
                break;
            }
            let (offset, report) = (*needed.get_or_insert(report.offset), self.look(send).await?);
            if self.with(|server| server.replicas.lack(offset)) != Some(true) {
                break;
            }
            if count < wanted || begun.elapsed() >= lag {
                return Ok(Some(offset));
            }
            wanted = report.acknowledging(offset) + 1;
        }
        Ok(None)
    }

    /// Admits the replicas that acknowledge a write within `limit`.
    async fn probe(&self, send: &mut impl Sender, at: &Participant, limit: Duration) -> Result<(), Uncounted> {
        let online = self.look(send).await?.acknowledging(0);
        let (report, count) = self.count(send, at, online, limit).await?;
        self.look(send).await?;
        self.with(|server| server.replicas.admit(if count >= online { 0 } else { report.offset }));
        Ok(())
    }

    /// Writes, and waits for `wanted` replicas. Returns the report after the write, and how many replicas have the write.
    async fn count(&self, send: &mut impl Sender, at: &Participant, wanted: usize, limit: Duration) -> Result<(Report, usize), Uncounted> {
        let wait = Request::new(&["WAIT", &wanted.to_string(), &limit.as_millis().max(1).to_string()]);
        let mut at = at.clone();
        for _ in 0..SLOTS_TRIED {
            let asked = Instant::now();
            let replies = send.send(&[trace(&at), info(), wait.clone()]).await.map_err(Uncounted::Failed)?;
            let [traced, report, count] = &replies[..] else { break };
            let report = self.observe(report, asked).ok_or(Uncounted::Lost)?;
            match (Value::parse(traced), Value::parse(count)) {
                (Ok(Value::Integer(_)), Ok(Value::Integer(count))) => return Ok((report, count.try_into().unwrap_or(0))),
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

    fn with<T>(&self, visit: impl FnOnce(&mut Server) -> T) -> Option<T> {
        self.topology.replication().with(&self.address, visit)
    }

    fn observe(&self, reply: &Bytes, asked: Instant) -> Option<Report> {
        let report = Report::read(&String::from_utf8_lossy(Value::parse(reply).ok()?.text()?), asked)?;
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
    promotion: Option<(Instant, Vec<NodeAddr>)>,
}

impl Shards {
    pub(super) fn primary_at(&self, node: &Node) -> Primary {
        let (topology, counts) = (self.topology.clone(), Arc::clone(&self.counts));
        Primary { address: node.address().clone(), topology, counts, map: self.upstreams.map(), upstreams: Rc::clone(&self.upstreams) }
    }

    /// Whether a transaction over shards waits for a replica of `node` because that one is in step, or was until just now.
    pub(in crate::txn) fn awaits_replicas(&self, node: &Node) -> bool {
        let awaits = || self.topology.replication().with(node.address(), |server| server.replicas.delay_votes());
        self.config.wait.is_auto() && awaits().unwrap_or_else(|| is_former(&self.upstreams.map(), node.address()))
    }

    /// Asks the primary of `participant` for its replicas, unless that was done just now. The answer comes before that of a later step.
    pub(in crate::txn) fn look_beside(&self, participant: &Participant) {
        let Some(node) = part::place(&self.upstreams.map(), participant).and_then(|place| self.upstreams.primary(place.shard)) else {
            return;
        };
        let asked = Instant::now();
        if self.topology.replication().with(node.address(), |server| server.claim_look(asked, LOOK_AGE)) == Some(true) {
            let write = |out: &mut Vec<u8>| info().pieces().iter().for_each(|piece| out.extend_from_slice(piece));
            let (primary, replies) = (self.primary_at(&node), call_written(&node.shared(0, Proto::Resp2), 1, write));
            self.spawn(async move { replies.await.iter().flatten().for_each(|reply| drop(primary.observe(reply, asked))) });
        }
    }

    /// Asks `node` for its replicas and its history; false if it does not answer as a primary.
    pub(in crate::txn) async fn look_at(&self, node: &Node) -> bool {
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
                self.probe_if_due(shard, &node, &mut due).await;
                self.ask_promotion_if_due(&node, &mut due);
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
        if behind == 0 && !is_unprotected {
            return;
        }
        let (primary, lag) = (self.primary_at(node), self.config.wait.lag);
        let probe = async {
            if behind == 0 {
                // The control plane of a cluster would take seconds to see that a replica is back.
                return primary.look(&mut node.shared(0, Proto::Resp2)).await.map(drop);
            }
            let at = any_participant(&primary.map, shard).ok_or(Uncounted::Lost)?;
            let mut leased = node.lease(0, Proto::Resp2, lag).await.map_err(Uncounted::Failed)?;
            // Half of the time, so that a replica near the bound does not stall clients again and again.
            primary.probe(&mut leased, &at, lag / 2).await
        };
        // A primary that hangs must not keep the other shards waiting for long.
        let is_unable = matches!(tokio::time::timeout(lag + PROBE_PAUSE, probe).await, Ok(Err(Uncounted::Unable)));
        due.probe = Some(Instant::now() + if is_unable { UNABLE_PAUSE } else { PROBE_PAUSE });
    }

    fn ask_promotion_if_due(&self, node: &Node, due: &mut Due) {
        let addresses = self.topology.replication().with(node.address(), |server| server.replicas.addresses()).unwrap_or_default();
        if !self.config.wait.is_auto() || due.promotion.as_ref().is_some_and(|(at, asked)| *at > Instant::now() && *asked == addresses) {
            return;
        }
        for replica in addresses.clone() {
            let primary = self.primary_at(node);
            self.spawn(async move {
                let is_promotable = is_promotable(primary.upstreams.config(), &replica, primary.map.mode()).await;
                primary.with(|server| server.replicas.set_promotable(&replica, is_promotable));
            });
        }
        due.promotion = Some((Instant::now() + PROMOTION_PAUSE, addresses));
    }
}

/// Whether the server at `address`, which the process has as no shard's primary, was one. The `map` of a worker follows a moment later.
/// Otherwise it is a new node that imports its first slot.
fn is_former(map: &SlotMap, address: &NodeAddr) -> bool {
    map.is_serving(address) || map.find(address).is_none()
}

fn info() -> Request {
    Request::new(&["INFO", "replication"])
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
