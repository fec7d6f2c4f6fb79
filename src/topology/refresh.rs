//! The control plane: keeps the current [`SlotMap`] and the servers' reports about themselves.
//!
//! For static shards, see [`primaries`](super::primaries). For a cluster, one task queries the nodes periodically, and soon after a request.
//! [`Topology::request_refresh`] costs an atomic operation. Requests that come during a round count as one. [`REFRESH_PAUSE`] separates two
//! rounds, so that many redirects do not cause as many queries.
//!
//! Each round asks several nodes, because any one may be cut off from the others and not know it. The view with the highest cluster epoch
//! wins, then the one that covers most slots, then the one that most nodes share. While no node answers, the last map stays, because its
//! shards may still serve. It also stays while only nodes without a cluster answer, such as a seed that was removed from it.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::sleep;
use tracing::{info, warn};

use super::facts::Unfit;
use super::follower::Follower;
use super::inquiry::{Answer, AskError, Inquiry, Question, View};
use super::placement;
use super::published::{Facts, Published};
use super::register::{Disagreement, Register};
use super::slot_map::{Mode, SlotMap};
use super::tenure::Tenure;
use crate::config::{ClusterConfig, StaticConfig, TopologyConfig, UpstreamConfig};
use crate::node_addr::NodeAddr;
use crate::slot::SLOT_COUNT;

/// A handle to the control plane. All clones share it, and its tasks end with the last one.
#[derive(Clone)]
pub struct Topology {
    map: watch::Receiver<Arc<SlotMap>>,
    facts: watch::Receiver<Arc<Facts>>,
    silent: watch::Receiver<HashSet<NodeAddr>>,
    drained: watch::Sender<BTreeMap<usize, u64>>,
    register: Option<Arc<Register>>,
    /// The task of a cluster waits on it between rounds.
    wake: Arc<Notify>,
    _tasks: Arc<JoinSet<()>>,
}

/// Servers that answer but that weft must not use. Waiting would not change that.
#[derive(Debug, thiserror::Error)]
#[error("unfit shards: {}", list(.0))]
pub struct UnfitShards(Vec<(NodeAddr, AskError)>);

impl UnfitShards {
    /// The first place where the file contradicts the layout at the shards.
    pub fn disagreement(&self) -> Option<&Disagreement> {
        self.0
            .iter()
            .find_map(|(_, error)| if let AskError::Unfit(Unfit::Layout(disagreement)) = error { Some(disagreement) } else { None })
    }
}

impl Topology {
    /// Learns the first map, and starts tasks on the current runtime that keep it up to date.
    ///
    /// Servers may start later, for example when everything is started at once. This does not wait for static shards, but those that answer
    /// must be primaries outside any cluster. For a cluster it waits until one of the seeds has answered, because there is no map before
    /// that.
    ///
    /// # Errors
    /// A static shard, or each of the seeds, is a server that weft cannot use.
    pub async fn start(config: &TopologyConfig, upstream: &UpstreamConfig) -> Result<Self, UnfitShards> {
        match config {
            TopologyConfig::Static(fixed) => Self::follow_primaries(fixed, upstream, true).await,
            TopologyConfig::Cluster(cluster) => Self::follow_cluster(cluster, upstream).await,
        }
    }

    /// Like [`start`](Self::start), but writes no layout to the shards.
    ///
    /// # Errors
    /// As [`start`](Self::start).
    pub async fn observe(config: &StaticConfig, upstream: &UpstreamConfig) -> Result<Self, UnfitShards> {
        Self::follow_primaries(config, upstream, false).await
    }

    async fn follow_primaries(config: &StaticConfig, upstream: &UpstreamConfig, spreads: bool) -> Result<Self, UnfitShards> {
        let (register, published) = (Register::new(config), Published::new(placement::place(config)));
        let mut follower = Follower::new(Arc::clone(&register), Arc::clone(&published), upstream.clone());
        let unfit: Vec<_> = follower.survey().await.into_iter().chain(named_twice(&published)).collect();
        if !unfit.is_empty() {
            return Err(UnfitShards(unfit));
        }
        if spreads {
            follower.spread().await;
        }
        published.begin();
        let mut tasks = JoinSet::new();
        tasks.spawn(follower.run());
        Ok(Self { register: Some(register), ..Self::of(&published, Arc::default(), tasks) })
    }

    async fn follow_cluster(config: &ClusterConfig, upstream: &UpstreamConfig) -> Result<Self, UnfitShards> {
        let published = Published::new(SlotMap::new(Mode::Cluster, Vec::new()));
        let mut control = Control {
            inquiry: Inquiry::new(upstream.clone(), Mode::Cluster),
            config: config.clone(),
            published: Arc::clone(&published),
            round: 0,
        };
        control.first_rounds(upstream.connect_timeout).await?;
        let (wake, mut tasks) = (Arc::new(Notify::new()), JoinSet::new());
        tasks.spawn(control.run(Arc::clone(&wake)));
        Ok(Self::of(&published, wake, tasks))
    }

    fn of(published: &Published, wake: Arc<Notify>, tasks: JoinSet<()>) -> Self {
        let Published { map, facts, silent, drained } = published;
        Self {
            map: map.subscribe(),
            facts: facts.subscribe(),
            silent: silent.subscribe(),
            drained: drained.clone(),
            register: None,
            wake,
            _tasks: Arc::new(tasks),
        }
    }

    /// The newest map.
    pub fn current(&self) -> Arc<SlotMap> {
        Arc::clone(&self.map.borrow())
    }

    /// A receiver of every newer map.
    pub fn subscribe(&self) -> watch::Receiver<Arc<SlotMap>> {
        self.map.clone()
    }

    /// The first map newer than `epoch`. Pending for ever if the control plane has ended.
    pub async fn changed_since(&self, epoch: u64) -> Arc<SlotMap> {
        let mut map = self.map.clone();
        match map.wait_for(|map| map.epoch() > epoch).await {
            Ok(map) => Arc::clone(&map),
            Err(_) => std::future::pending().await,
        }
    }

    /// Reports a hint that the topology has changed. Cheap, callable from any thread and for every hint.
    pub fn request_refresh(&self) {
        self.wake.notify_one();
        let map = self.map.borrow();
        map.ids().filter_map(|id| map.tenure(id)).for_each(Tenure::doubt);
    }

    /// What this process knows of the layout of static shards.
    pub fn register(&self) -> Option<&Arc<Register>> {
        self.register.as_ref()
    }

    /// Reports that `worker` has drained under the hold of the map of `epoch`. A worker reports epoch 0 before it takes its first map.
    pub fn report_drained(&self, worker: usize, epoch: u64) {
        self.drained.send_modify(|workers| *workers.entry(worker).or_default() = epoch);
    }

    /// The primaries' reports about themselves.
    pub fn facts(&self) -> Arc<Facts> {
        Arc::clone(&self.facts.borrow())
    }

    /// The nodes that gave no usable answer in the last round.
    pub fn silent(&self) -> HashSet<NodeAddr> {
        self.silent.borrow().clone()
    }
}

/// The shortest time between two rounds.
const REFRESH_PAUSE: Duration = Duration::from_millis(100);

/// Learns the slot map from a cluster.
struct Control {
    inquiry: Inquiry,
    config: ClusterConfig,
    published: Arc<Published>,
    /// The number of rounds so far. It rotates which nodes are asked for their view.
    round: usize,
}

impl Control {
    /// The first round asks the configured nodes and repeats until there is a map. The second asks the primaries in that map.
    async fn first_rounds(&mut self, patience: Duration) -> Result<(), UnfitShards> {
        loop {
            let questions = self.questions();
            let asked = questions.len();
            let answers = self.inquiry.ask(questions, patience).await;
            let unfit: Vec<_> = self.take_in(answers).into_iter().filter(|(_, error)| error.is_lasting()).collect();
            if !self.published.map.borrow().shards().is_empty() {
                self.round().await;
                return Ok(());
            }
            if unfit.len() == asked {
                return Err(UnfitShards(unfit));
            }
            sleep(REFRESH_PAUSE).await;
        }
    }

    async fn run(mut self, wake: Arc<Notify>) {
        loop {
            sleep(REFRESH_PAUSE).await;
            tokio::select! {
                () = wake.notified() => {}
                () = sleep(self.config.refresh_interval) => {}
            }
            self.round().await;
        }
    }

    async fn round(&mut self) {
        self.round = self.round.wrapping_add(1);
        let answers = self.inquiry.ask(self.questions(), GRACE).await;
        self.take_in(answers);
    }

    /// Every primary for its facts, and up to [`VIEWS_MAX`] of the primaries and seeds, in rotation, for their view.
    fn questions(&self) -> Vec<(NodeAddr, Question)> {
        let map = self.published.map.borrow();
        let mut nodes: Vec<NodeAddr> = map.shards().iter().map(|shard| shard.address.clone()).collect();
        let primaries = nodes.len();
        for seed in &self.config.seeds {
            if !nodes.contains(seed) {
                nodes.push(seed.clone());
            }
        }
        let count = nodes.len();
        let turn = |index: usize| (index + count - self.round * VIEWS_MAX % count) % count;
        let question = |index: usize| if turn(index) < VIEWS_MAX { Question::View } else { Question::Facts };
        let asked = nodes.into_iter().enumerate().map(|(index, node)| (index, node, question(index)));
        // A seed that is not a primary is only asked for its view.
        asked.filter(|(index, _, question)| *index < primaries || *question == Question::View).map(|(_, node, q)| (node, q)).collect()
    }

    /// Publishes the changes from the answers; returns the failures.
    fn take_in(&mut self, answers: Vec<(NodeAddr, Result<Answer, AskError>)>) -> Vec<(NodeAddr, AskError)> {
        let (mut views, mut failed, mut facts) = (Vec::new(), Vec::new(), Facts::new());
        for (node, answer) in answers {
            match answer {
                Ok(answer) => {
                    self.published.answers(&node);
                    views.extend(answer.view);
                    facts.insert(node, answer.facts);
                }
                Err(error) => {
                    self.published.fails(&node, &error);
                    failed.push((node, error));
                }
            }
        }
        let is_covered = self.published.map.borrow().covered() > 0;
        if let Some(map) = best(views).filter(|map| map.covered() > 0 || !is_covered) {
            self.publish(map);
        }
        let map = Arc::clone(&self.published.map.borrow());
        self.published.change_facts(|all| {
            all.append(&mut facts);
            all.retain(|node, _| map.shards().iter().any(|shard| shard.address == *node));
        });
        failed
    }

    fn publish(&self, map: SlotMap) {
        if !self.published.change_map(|_| map) {
            return;
        }
        let map = self.published.map.borrow();
        info!(epoch = map.epoch(), shards = map.shards().len(), "the cluster has a new slot map");
        if map.covered() < usize::from(SLOT_COUNT) {
            warn!(covered = map.covered(), of = SLOT_COUNT, "some slots have no owner");
        }
    }
}

/// The static shards whose server an earlier shard has too. Two participants would share their records there, and a transaction over both
/// would lose one of its parts.
fn named_twice(published: &Published) -> Vec<(NodeAddr, AskError)> {
    let (map, facts, mut names) = (published.map.borrow(), published.facts.borrow(), HashMap::new());
    let twice = map.shards().iter().filter_map(|shard| {
        let run = facts.get(&shard.address).map(|facts| &facts.run_id).filter(|run| !run.is_empty())?;
        Some((shard.address.clone(), Unfit::SameAs(names.insert(run, shard.name.clone())?).into()))
    });
    twice.collect()
}

/// The best view. A node that was removed from the cluster may have the highest epoch but knows no slots.
fn best(views: Vec<View>) -> Option<SlotMap> {
    let rank = |view: &View| {
        let sharing = views.iter().filter(|other| other.map.agrees_with(&view.map)).count();
        (view.map.covered() > 0, view.cluster_epoch, view.map.covered(), sharing)
    };
    let best = (0..views.len()).max_by_key(|index| rank(&views[*index]))?;
    views.into_iter().nth(best).map(|view| view.map)
}

fn list(failed: &[(NodeAddr, AskError)]) -> String {
    let lines: Vec<String> = failed.iter().map(|(node, error)| format!("{node}: {error}")).collect();
    lines.join("; ")
}

/// How long to wait for the other nodes after the first answer: a few round trips between data centres.
const GRACE: Duration = Duration::from_millis(250);

/// How many views a round collects. A view grows with the cluster, so asking every node would cost its square.
const VIEWS_MAX: usize = 8;

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;
    use crate::topology::Shard;

    fn view(cluster_epoch: u64, name: &str, last_slot: u16) -> View {
        let shard = Shard { name: name.into(), address: NodeAddr::new("h", 1).unwrap(), replicas: vec![] };
        View { cluster_epoch, map: SlotMap::new(Mode::Cluster, vec![(shard, vec![0..=last_slot])]) }
    }

    fn best_name(views: Vec<View>) -> Option<String> {
        best(views).map(|map| map.shards()[0].name.clone())
    }

    #[test]
    fn the_newest_then_fullest_then_most_shared_view_is_believed() {
        assert_eq!(best_name(vec![]), None);
        assert_eq!(best_name(vec![view(3, "old", 16383), view(4, "new", 9)]).unwrap(), "new");
        let empty = View { cluster_epoch: 9, map: SlotMap::new(Mode::Cluster, Vec::new()) };
        assert_eq!(best_name(vec![empty, view(3, "old", 16383)]).unwrap(), "old");
        assert_eq!(best_name(vec![view(3, "partial", 9), view(3, "full", 16383), view(3, "partial", 9)]).unwrap(), "full");
        assert_eq!(best_name(vec![view(3, "many", 9), view(3, "one", 9), view(3, "many", 9)]).unwrap(), "many");
    }
}
