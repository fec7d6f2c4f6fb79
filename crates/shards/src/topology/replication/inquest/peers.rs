//! Asks the primaries of a cluster whether they hear from one of them.
//!
//! `CLUSTER NODES` tells when a node has last answered a PING. But nodes may leave seconds between two, and take these times from each
//! other's gossip. So weft sends a *beacon* over the cluster's bus, which carries PUBLISH from one node straight to all others:
//!
//! ```text
//! weft ──time──▶ a peer ──bus──▶ the primary ──▶ weft ──▶ the primary ──bus──▶ each peer ──▶ weft
//! ```
//!
//! A peer that delivers a time has heard from the primary since then. The first half shows that the primary hears too. Without it, beacons
//! would keep the peers from replacing a deaf primary. Only where PUBLISH or SUBSCRIBE is refused do the times of the PINGs count.

use std::time::{Duration, Instant};

use futures::StreamExt as _;
use futures::future::join_all;
use redis::RedisResult;
use redis::aio::{MultiplexedConnection, PubSubStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use weft_routing::slot_map::{IdCheck, Shard, SlotMap};

use super::{HASTE, Inquest, OVERDUE_MS, Voter, allowed};
use crate::topology::inquiry::{AskError, connect, subscriber};
use crate::topology::replication::evidence::{Candidates, LEASE, Seat, Stance, Testimony};

/// Asks the primaries of `map` that have slots, for ever.
pub(super) async fn ask(inquest: &Inquest, map: &SlotMap) {
    let voters = Vec::from_iter(map.shards().iter().filter(|shard| map.is_serving(&shard.address)));
    let Some(&primary) = voters.iter().find(|shard| shard.address == inquest.primary) else { return std::future::pending().await };
    let (token, count) = (fastrand::u64(..), voters.len());
    let has_ids = map.ids().any(|shard| map.id_check(shard) != IdCheck::None);
    inquest.findings().seats = vec![Seat::default(); count];
    let peer = |seat| inquest.question(seat, Peer { inquest, node: voters[seat], primary, token, count, has_ids });
    join_all((0..count).map(peer)).await;
}

struct Peer<'a> {
    inquest: &'a Inquest,
    node: &'a Shard,
    primary: &'a Shard,
    /// Tells this inquest's channels from those of others.
    token: u64,
    /// How many voters there are.
    count: usize,
    /// The nodes tell their IDs. Some managed services do not.
    has_ids: bool,
}

struct Line {
    connection: MultiplexedConnection,
    /// The latest beacon that the node has delivered, in microseconds since the inquest began.
    beacon: watch::Receiver<Option<u64>>,
    listener: JoinSet<RedisResult<bool>>,
}

impl Peer<'_> {
    fn is_primary(&self) -> bool {
        self.node.name == self.primary.name
    }

    /// The channel to the primary, or that from it. Clients see no channel with this prefix.
    fn channel(&self, to_primary: bool) -> String {
        format!("__weft:n1:beacon:{:x}:{}", self.token, u8::from(to_primary))
    }

    /// Sends a beacon now and then. Returns the time of the latest that this node has delivered.
    async fn exchange(&self, line: &mut Line) -> Result<Option<Instant>, AskError> {
        let begun = self.inquest.begun;
        line.beacon.mark_unchanged();
        if !self.is_primary() && fastrand::usize(..self.count) < SENDERS {
            let beacon = u64::try_from(begun.elapsed().as_micros()).unwrap_or(0);
            let is_sent = publish(&mut line.connection, &self.channel(true), beacon).await?;
            self.inquest.findings().is_slow |= !is_sent;
        }
        if let Ok(Err(_)) = timeout(HASTE / 2, line.beacon.changed()).await {
            // The listener has ended. Unless it was forbidden to publish, the next line gets a new one.
            let is_forbidden = matches!(line.listener.join_next().await, Some(Ok(Ok(false))));
            self.inquest.findings().is_slow |= is_forbidden;
            return Err(AskError::TimedOut(HASTE));
        }
        let beacon = *line.beacon.borrow();
        Ok(beacon.map(Duration::from_micros).filter(|age| *age <= begun.elapsed()).map(|age| begun + age))
    }

    /// What the node's line about the `primary` shows, if the node was `asked` when its clock showed `now_ms` or less.
    fn stance(&self, primary: &Node<'_>, beacon: Stance, asked: Instant, now_ms: Option<u64>) -> Stance {
        let age = |then_ms: u64| now_ms.filter(|_| then_ms > 0).map(|now_ms| now_ms.saturating_sub(then_ms));
        if primary.has("fail") {
            Stance::Replaces
        } else if !primary.has_slots || primary.has("fail?") || !primary.is_connected || age(primary.ping_ms) > Some(OVERDUE_MS) {
            Stance::Misses
        } else if self.inquest.findings().is_slow && !self.is_primary() {
            let heard = age(primary.pong_ms).and_then(|age| asked.checked_sub(Duration::from_millis(age)));
            heard.map_or(Stance::Abstains, |heard| Stance::Vouches { heard, until: asked + LEASE })
        } else {
            beacon
        }
    }
}

impl Voter for Peer<'_> {
    type Line = Line;

    async fn connect(&self) -> Result<Line, AskError> {
        let (upstream, address) = (&self.inquest.upstream, &self.node.address);
        let (connection, mut subscriber) = tokio::try_join!(connect(upstream, address), subscriber(upstream, address))?;
        let is_subscribed = allowed(subscriber.subscribe(self.channel(self.is_primary())).await)?.is_some();
        self.inquest.findings().is_slow |= !is_subscribed;
        let (mut listener, (latest, beacon)) = (JoinSet::new(), watch::channel(None));
        let onward = self.is_primary().then(|| (connection.clone(), self.channel(false)));
        listener.spawn(listen(subscriber.into_on_message(), latest, onward));
        Ok(Line { connection, beacon, listener })
    }

    async fn testify(&self, line: &mut Line) -> Result<Testimony, AskError> {
        let is_slow = self.inquest.findings().is_slow;
        let heard = if is_slow { None } else { self.exchange(line).await? };
        let asked = Instant::now();
        let beacon = if is_slow || self.is_primary() { Stance::heard_at(asked) } else { heard.map_or(Stance::Abstains, Stance::heard_at) };
        let text: Option<String> = allowed(redis::cmd("CLUSTER").arg("NODES").query_async(&mut line.connection).await)?;
        let Some(text) = text else { return Ok(Testimony { stance: beacon, candidates: None }) };
        let time: Option<(u64, u64)> = allowed(redis::cmd("TIME").query_async(&mut line.connection).await)?;
        let now_ms = time.map(|(seconds, micros)| seconds.saturating_mul(1000).saturating_add(micros / 1000));
        let nodes = Vec::from_iter(text.lines().filter_map(Node::read));
        if self.has_ids && nodes.iter().any(|node| node.has("myself") && node.id != self.node.name) {
            return Err(AskError::OtherNode);
        }
        let primary = nodes.iter().find(|node| node.id == self.primary.name);
        let known = nodes.iter().filter(|node| node.follows == self.primary.name && !node.has("nofailover"));
        let linked = known.clone().filter(|node| node.is_connected && !node.has("fail")).count();
        Ok(Testimony {
            stance: primary.map_or(Stance::Abstains, |primary| self.stance(primary, beacon, asked, now_ms)),
            // A replica that has taken the slots follows nobody.
            candidates: primary.is_some_and(|primary| primary.has_slots).then(|| Candidates { known: known.count(), linked }),
        })
    }
}

/// Notes the `latest` beacon among `messages`. At the primary, it sends each `onward` to the peers; false if that is forbidden.
async fn listen(
    mut messages: PubSubStream,
    latest: watch::Sender<Option<u64>>,
    mut onward: Option<(MultiplexedConnection, String)>,
) -> RedisResult<bool> {
    while let Some(message) = messages.next().await {
        let beacon = message.get_payload()?;
        latest.send_modify(|latest| *latest = Some(beacon).max(*latest));
        if let Some((connection, channel)) = &mut onward
            && !publish(connection, channel, beacon).await?
        {
            return Ok(false);
        }
    }
    Ok(true)
}

/// False if that is forbidden.
async fn publish(connection: &mut MultiplexedConnection, channel: &str, beacon: u64) -> RedisResult<bool> {
    Ok(allowed(redis::cmd("PUBLISH").arg(channel).arg(beacon).exec_async(connection).await)?.is_some())
}

/// A line of `CLUSTER NODES`.
struct Node<'a> {
    id: &'a str,
    flags: &'a str,
    /// The ID of its primary.
    follows: &'a str,
    /// When the PING was sent that it has not answered; 0 without one.
    ping_ms: u64,
    pong_ms: u64,
    is_connected: bool,
    has_slots: bool,
}

impl<'a> Node<'a> {
    fn read(line: &'a str) -> Option<Self> {
        let [id, _, flags, follows, ping, pong, _, link, ref slots @ ..] = Vec::from_iter(line.splitn(9, ' '))[..] else { return None };
        let (ping_ms, pong_ms) = (ping.parse().ok()?, pong.parse().ok()?);
        Some(Self { id, flags, follows, ping_ms, pong_ms, is_connected: link == "connected", has_slots: !slots.is_empty() })
    }

    fn has(&self, flag: &str) -> bool {
        self.flags.split(',').any(|own| own == flag)
    }
}

/// About so many peers send a beacon in each round, because each goes to all nodes.
const SENDERS: usize = 3;
