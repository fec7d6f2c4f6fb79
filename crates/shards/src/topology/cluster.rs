//! The control plane of a cluster.
//!
//! One task queries the nodes periodically, and soon after a request. [`request_refresh`](super::Topology::request_refresh) costs an atomic
//! operation. Requests that come during a round count as one. [`REFRESH_PAUSE`] separates two rounds, so that many redirects do not cause as
//! many queries.
//!
//! Each round asks several nodes, because any one may be cut off from the others and not know it. The [`Census`] judges their answers. While
//! no client uses the shards, the word of one node that nothing has changed replaces most rounds.
//!
//! When no node of the known cluster answers, the next rounds ask all of its nodes, and give each its full time. If that lasts, the cluster
//! at the seeds replaces the known one, as after a restart of weft. That finds a cluster that was built anew. If the known one was only
//! down, weft goes back to it when it answers at a seed again.
//!
//! If the seeds lead to several clusters at the start, weft takes the one to which most of them lead.

pub(super) mod census;
pub(super) mod discovery;

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::Notify;
use tokio::time::sleep;
use tracing::{info, warn};
use weft_redis::slot::SLOT_COUNT;
use weft_routing::slot_map::{Mode, Moves, SlotMap};
use weft_settings::config::{ClusterConfig, UpstreamConfig};
use weft_settings::node_addr::NodeAddr;

use super::cluster::census::{Census, Round};
use super::facts::ServerFacts;
use super::inquiry::{AskError, Inquiry, Question};
use super::layout::Mark;
use super::published::{Facts, Published, is_cluster_down};
use super::standalone::primaries::IDLE_AFTER;
use crate::transport::dns;

/// Learns the slot map from a cluster.
pub(super) struct Control {
    inquiry: Inquiry,
    config: ClusterConfig,
    /// How long a node may take for its answer.
    patience: Duration,
    pub(super) published: Arc<Published>,
    /// The greatest mark with which this process may use the cluster.
    passes: Mark,
    census: Census,
    /// Since when no node of the known cluster has given a view.
    lost: Option<Instant>,
    /// The number of rounds so far. It rotates which nodes are asked for their view.
    round: usize,
}

/// Nodes that gave no usable answer, with the reasons.
pub(super) type Failures = Vec<(NodeAddr, AskError)>;

impl Control {
    pub(super) fn new(config: &ClusterConfig, upstream: &UpstreamConfig, passes: Mark) -> Self {
        Self {
            inquiry: Inquiry::new(upstream.clone()),
            config: config.clone(),
            patience: upstream.connect_timeout,
            published: Published::new(SlotMap::new(Mode::Cluster, Vec::new())),
            passes: if upstream.passes_seal { Mark::Seal } else { passes },
            census: Census::new(config.seeds.clone()),
            lost: None,
            round: 0,
        }
    }

    /// Asks the configured nodes until there is a map. Another [`round`](Self::round) has to ask the primaries in that map.
    ///
    /// # Errors
    /// Each of the seeds is a server that weft cannot use.
    pub(super) async fn find_map(&mut self) -> Result<(), Failures> {
        loop {
            let (asked, mut unfit) = self.round().await;
            let primaries: Vec<NodeAddr> = self.published.map.borrow().shards().iter().map(|shard| shard.address.clone()).collect();
            if !primaries.is_empty() {
                dns::prefetch(&primaries).await;
                return Ok(());
            }
            unfit.retain(|(_, error)| error.is_lasting());
            if unfit.len() == asked {
                return Err(unfit);
            }
            sleep(REFRESH_PAUSE).await;
        }
    }

    /// Replaces the shards of `published` by the cluster, and publishes there from now on.
    pub(super) fn take_over(&mut self, published: &Arc<Published>) {
        let before = Arc::clone(&published.map.borrow());
        before.shards().iter().for_each(|shard| published.forget(&shard.address));
        published.change_map(|before| SlotMap::clone(&self.published.map.borrow()).with_moves(before.moves()));
        self.published = Arc::clone(published);
        self.publish_rolls();
    }

    fn publish_rolls(&self) {
        self.census.rolls().for_each(|(primary, roll)| self.published.replication.enrol(primary, roll));
    }

    /// The greatest mark of a primary, and that primary.
    pub(super) fn mark(&self) -> Option<(Mark, NodeAddr)> {
        self.published.facts.borrow().iter().map(|(node, facts)| (facts.mark, node.clone())).max()
    }

    /// Goes on until the task is aborted.
    pub(super) async fn run(mut self, wake: Arc<Notify>) {
        let mut pause = REFRESH_PAUSE;
        let mut interval_max = Duration::MAX;
        for turn in usize::from(fastrand::u16(..)).. {
            sleep(pause).await;
            // Random, so that proxies do not ask in step.
            let interval = self.config.refresh_interval.min(interval_max).mul_f64(1.0 - fastrand::f64() / 10.0);
            interval_max = interval_max.saturating_mul(2);
            // Only a new primary itself tells which history it continues, and another failover may replace it soon.
            let has_unasked_primary = self.has_unasked_primary();
            let is_barred = self.lost.is_some() || self.is_down() || self.published.map.borrow().moves().is_marked;
            let is_needless = async {
                sleep(if is_barred { interval.min(SEARCH_INTERVAL) } else { interval }).await;
                !turn.is_multiple_of(IDLE_TURNS) && self.is_idle() && self.is_confirmed(turn - turn / IDLE_TURNS).await
            };
            tokio::select! {
                () = wake.notified() => {}
                () = std::future::ready(()), if has_unasked_primary => {}
                is_needless = is_needless => if is_needless { continue },
            }
            let before = Arc::clone(&self.published.map.borrow());
            self.round().await;
            if self.has_demoted(&before) {
                interval_max = REFRESH_PAUSE;
            }
            // While a node is down, every command for it asks for a round, through every proxy. The other nodes must not pay for that.
            pause = if self.has_silent_primary() { pause.mul_f64(1.2).min(OUTAGE_PAUSE) } else { REFRESH_PAUSE };
        }
    }

    /// Whether a node has lost all slots since the map `before`, and still counts as a primary. It is probably about to become a replica,
    /// which repeats its primary's keyspace notifications. No redirect would show that.
    fn has_demoted(&self, before: &SlotMap) -> bool {
        let map = self.published.map.borrow();
        map.shards().iter().any(|shard| before.is_serving(&shard.address) && !map.is_serving(&shard.address))
    }

    fn is_down(&self) -> bool {
        is_cluster_down(&self.published.facts.borrow(), &self.published.silent.borrow())
    }

    fn is_idle(&self) -> bool {
        self.published.used.borrow().elapsed() >= IDLE_AFTER && self.lost.is_none() && !self.has_silent_primary()
    }

    /// Whether the primary whose `turn` it is sees the cluster and itself as this proxy does.
    async fn is_confirmed(&mut self, turn: usize) -> bool {
        let map = Arc::clone(&self.published.map.borrow());
        let Some(shard) = turn.checked_rem(map.shards().len()).map(|at| &map.shards()[at]) else { return false };
        let answers = self.inquiry.ask(&map, vec![(shard.address.clone(), Question::View)], GRACE).await;
        let [(node, Ok(answer))] = &answers[..] else { return false };
        let facts = ServerFacts { replication: None, connections: None, ..answer.facts.clone() };
        self.published.facts.borrow().get(node) == Some(&facts) && answer.view.as_ref().is_some_and(|view| self.census.agrees_with(view))
    }

    fn has_silent_primary(&self) -> bool {
        let (map, silent) = (self.published.map.borrow(), self.published.silent.borrow());
        silent.iter().any(|node| map.is_serving(node))
    }

    /// Whether the map has a primary that is known only from the views of other nodes.
    fn has_unasked_primary(&self) -> bool {
        let map = Arc::clone(&self.published.map.borrow());
        let is_asked = |node| self.published.facts.borrow().contains_key(node) || self.published.silent.borrow().contains(node);
        map.shards().iter().any(|shard| !is_asked(&shard.address))
    }

    /// Asks the nodes and publishes what has changed. Returns how many were asked, and the failures.
    pub(super) async fn round(&mut self) -> (usize, Failures) {
        self.round = self.round.wrapping_add(1);
        let map = Arc::clone(&self.published.map.borrow());
        let is_search = self.lost.is_some() || map.shards().is_empty();
        if self.lost.is_some() {
            // The cluster at the seeds may replace the lost one, so their addresses must be current.
            for seed in &self.config.seeds {
                dns::doubt(seed);
            }
        }
        let questions = self.questions(is_search);
        let (mut round, mut failed) =
            (Round { asked: questions.iter().map(|(node, _)| node.clone()).collect(), answers: [].into() }, Vec::new());
        // The first answer of a primary includes its probe, which takes several round trips.
        let is_slow = is_search || self.has_unasked_primary();
        for (node, answer) in self.inquiry.ask(&map, questions, if is_slow { self.patience } else { GRACE }).await {
            match answer {
                Ok(answer) => drop(round.answers.insert(node, answer)),
                Err(error) => failed.push((node, error)),
            }
        }
        self.judge(&round, &failed);
        self.publish_map();
        self.publish_rolls();
        self.publish_health(&round, &failed);
        let is_marked = self.mark().is_some_and(|(mark, _)| mark > self.passes);
        if is_marked != self.published.map.borrow().moves().is_marked {
            self.published.change_map(|map| map.clone().with_moves(Moves { is_marked, ..map.moves() }));
        }
        (round.asked.len(), failed)
    }

    /// Every primary and every lead for its facts, and up to [`VIEWS_MAX`] of these and the seeds, in rotation, for their view. A search
    /// asks all nodes for their view.
    fn questions(&self, is_search: bool) -> Vec<(NodeAddr, Question)> {
        let (map, mut seen) = (self.published.map.borrow(), HashSet::new());
        let always = map.shards().iter().map(|shard| &shard.address).chain(self.census.leads());
        let mut nodes: Vec<&NodeAddr> = always.filter(|node| seen.insert(*node)).collect();
        let always = nodes.len();
        nodes.extend(self.config.seeds.iter().chain(self.census.addresses().filter(|_| is_search)).filter(|node| seen.insert(*node)));
        let count = nodes.len();
        let turn = |index: usize| (index + count - self.round.wrapping_mul(VIEWS_MAX) % count) % count;
        let question = |(index, node): (usize, &NodeAddr)| match is_search || turn(index) < VIEWS_MAX {
            true => Some((node.clone(), Question::View)),
            false => (index < always).then(|| (node.clone(), Question::Facts)),
        };
        nodes.into_iter().enumerate().filter_map(question).collect()
    }

    /// Gives `round` to the census. Changes over to the cluster at the seeds if none is known, or if the known one has been lost for long.
    fn judge(&mut self, round: &Round, failed: &Failures) {
        if !self.census.has_slots() {
            self.census.adopt(round);
        } else if self.census.go_back(round) {
            warn!("the former cluster answers at a seed again, and replaces the present one");
        }
        if self.census.take_in(round) {
            self.lost = None;
            return;
        }
        let is_absent = |at| round.answers.contains_key(at) || failed.iter().any(|(node, error)| node == at && error.is_absence());
        let limit = if self.census.addresses().all(is_absent) { ABSENCE_MAX } else { SILENCE_MAX };
        if self.lost.get_or_insert_with(Instant::now).elapsed() >= limit && self.census.adopt(round) {
            warn!("no known node of the cluster answers; the cluster at the seeds replaces it");
            self.census.take_in(round);
            self.lost = None;
        }
    }

    fn publish_map(&self) {
        if !self.published.change_map(|before| self.census.map().succeeding(before).with_moves(before.moves())) {
            return;
        }
        let map = self.published.map.borrow();
        info!(epoch = map.epoch(), shards = map.shards().len(), "the cluster has a new slot map");
        if map.covered() < usize::from(SLOT_COUNT) {
            warn!(covered = map.covered(), of = SLOT_COUNT, "some slots have no owner");
        }
    }

    /// Publishes which nodes answer, and the facts of the primaries. Forgets addresses that are of no use any more.
    fn publish_health(&mut self, round: &Round, failed: &Failures) {
        let (map, mut facts) = (Arc::clone(&self.published.map.borrow()), Facts::new());
        let shards_at = |node| map.shards().iter().filter(move |shard| shard.address == node);
        let is_wanted = |node: &NodeAddr| {
            map.shards().iter().map(|shard| &shard.address).chain(&self.config.seeds).chain(self.census.leads()).any(|at| at == node)
        };
        for (node, answer) in &round.answers {
            if shards_at(node.clone()).any(|shard| self.census.is_from(&shard.name, answer)) {
                facts.insert(node.clone(), answer.facts.clone());
            }
            match shards_at(node.clone()).all(|shard| self.census.is_from(&shard.name, answer)) {
                true => self.published.answers(node),
                false => self.published.fails(node, &AskError::OtherNode),
            }
        }
        failed.iter().filter(|(node, _)| is_wanted(node)).for_each(|(node, error)| self.published.fails(node, error));
        self.published.silent.send_modify(|silent| silent.retain(is_wanted));
        self.published.change_facts(|all| {
            all.append(&mut facts);
            all.retain(|node, _| map.shards().iter().any(|shard| shard.address == *node));
        });
        self.inquiry.retain(is_wanted);
    }
}

/// The shortest time between two rounds.
const REFRESH_PAUSE: Duration = Duration::from_millis(100);

/// It grows to this while a node is down.
const OUTAGE_PAUSE: Duration = Duration::from_millis(500);

/// An idle proxy makes a whole round once in so many intervals, for the nodes' facts.
const IDLE_TURNS: usize = 6;

/// The longest time between two rounds while the cluster is lost, down or marked. No client of an unready weft asks for a round.
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);

/// How long the known cluster may be lost before another replaces it, if it is certain that none of its nodes is at its address.
const ABSENCE_MAX: Duration = Duration::from_secs(5);

/// The same if some are only silent. They may be paused, busy or cut off.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// How long to wait for the other nodes after the first answer: a few round trips between data centres.
const GRACE: Duration = Duration::from_millis(250);

/// How many views a round collects. A view grows with the cluster, so asking every node would cost its square.
const VIEWS_MAX: usize = 8;
