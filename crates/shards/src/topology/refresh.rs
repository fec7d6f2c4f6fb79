//! The control plane: keeps the current [`SlotMap`] and the servers' reports about themselves.
//!
//! For static shards, see [`primaries`](super::standalone::primaries). For a cluster, see [`cluster`](super::cluster).

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Instant;

use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use weft_routing::primary_term::PrimaryTerm;
use weft_routing::slot_map::{Mode, SlotMap};
use weft_settings::config::{ClusterConfig, StaticConfig, TopologyConfig, UpstreamConfig};
use weft_settings::node_addr::NodeAddr;

use super::cluster::Control;
use super::facts::{Disagreement, Unfit};
use super::inquiry::AskError;
use super::layout::follower::Follower;
use super::layout::register::Register;
use super::layout::register::sides::connect_cluster;
use super::layout::{CLUSTER, Mark, placement};
use super::published::{Facts, Published, Silence};
use super::replication::Replication;
use super::replication::inquest::hold_inquests;

/// A handle to the control plane. All clones share it, and its tasks end with the last one.
#[derive(Clone)]
pub struct Topology {
    map: watch::Receiver<Arc<SlotMap>>,
    facts: watch::Receiver<Arc<Facts>>,
    silent: watch::Receiver<HashSet<NodeAddr>>,
    silences: watch::Receiver<HashMap<NodeAddr, Silence>>,
    drained: watch::Sender<BTreeMap<usize, u64>>,
    used: watch::Sender<Instant>,
    register: Option<Arc<Register>>,
    replication: Arc<Replication>,
    /// The task of a cluster waits on it between rounds.
    wake: Arc<Notify>,
    _tasks: Arc<JoinSet<()>>,
}

/// Servers that answer but that weft must not use, and shards whose sentinels name no server.
#[derive(Debug, thiserror::Error)]
#[error("unfit shards: {}", list(.0))]
pub struct UnfitShards(Vec<(NodeAddr, AskError)>);

impl UnfitShards {
    /// The sentinels that do not answer, with the reasons, if nothing else is wrong. Only then may waiting help.
    pub fn late_sentinels(&self) -> Option<String> {
        let are_all_late = self.0.iter().all(|(_, error)| matches!(error, AskError::Sentinels(_, cause) if !cause.is_lasting()));
        are_all_late.then(|| list(&self.0))
    }

    /// Each server with the reason why it is unfit.
    pub fn errors(&self) -> &[(NodeAddr, AskError)] {
        &self.0
    }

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
            TopologyConfig::Static(fixed) => Self::follow_layout(Register::new(fixed, upstream), true).await,
            TopologyConfig::Cluster(cluster) => Self::follow_cluster(cluster, upstream).await,
        }
    }

    /// Like [`start`](Self::start), but writes no layout to the shards.
    ///
    /// # Errors
    /// As [`start`](Self::start).
    pub async fn observe(config: &StaticConfig, upstream: &UpstreamConfig) -> Result<Self, UnfitShards> {
        Self::follow_layout(Register::new(config, upstream), false).await
    }

    /// Like [`observe`](Self::observe), but also uses the servers of the `lost` shards if they lack the layout.
    ///
    /// # Errors
    /// As [`start`](Self::start).
    pub async fn observe_after_loss(config: &StaticConfig, upstream: &UpstreamConfig, lost: &[String]) -> Result<Self, UnfitShards> {
        let register = Register::new(config, upstream);
        register.declare_lost(lost);
        Self::follow_layout(register, false).await
    }

    async fn follow_layout(register: Arc<Register>, spreads: bool) -> Result<Self, UnfitShards> {
        let (published, wake) = (Published::new(placement::place(&register.file)), Arc::default());
        let mut follower = Follower::new(Arc::clone(&register), Arc::clone(&published), Arc::clone(&wake));
        let unfit: Vec<_> = follower.survey().await.into_iter().chain(named_twice(&published)).collect();
        if !unfit.is_empty() {
            return Err(UnfitShards(unfit));
        }
        if spreads && published.silent.borrow().is_empty() {
            register.adopt_rules().await.map_err(|refusal| UnfitShards(vec![refusal]))?;
        }
        if spreads {
            follower.spread().await;
        }
        published.begin();
        let mut tasks = JoinSet::new();
        tasks.spawn(follower.run());
        tasks.spawn(hold_inquests(Arc::clone(&published), register.upstream.clone()));
        Ok(Self { register: Some(register), ..Self::of(&published, wake, tasks) })
    }

    async fn follow_cluster(config: &ClusterConfig, upstream: &UpstreamConfig) -> Result<Self, UnfitShards> {
        let mut control = Control::new(config, upstream, Mark::None);
        control.find_map().await.map_err(UnfitShards)?;
        control.round().await;
        match control.mark() {
            Some((Mark::Seal, node)) if !upstream.passes_seal => return Err(UnfitShards(vec![(node, Unfit::Sealed.into())])),
            Some((Mark::Layout, node)) => {
                let register = Register::new(&StaticConfig { databases: config.databases, ..StaticConfig::of(Vec::new()) }, upstream);
                let read = async { register.compare(CLUSTER, "", &mut connect_cluster(upstream, &config.seeds).await?).await };
                read.await.map_err(|error| UnfitShards(vec![(node, error)]))?;
                if register.layout().epoch > 1 {
                    return Self::follow_layout(register, true).await;
                }
            }
            _ => {}
        }
        let (published, wake, mut tasks) = (Arc::clone(&control.published), Arc::new(Notify::new()), JoinSet::new());
        tasks.spawn(control.run(Arc::clone(&wake)));
        tasks.spawn(hold_inquests(Arc::clone(&published), upstream.clone()));
        Ok(Self::of(&published, wake, tasks))
    }

    fn of(published: &Published, wake: Arc<Notify>, tasks: JoinSet<()>) -> Self {
        let Published { map, facts, silent, silences, drained, used, replication } = published;
        Self {
            map: map.subscribe(),
            facts: facts.subscribe(),
            silent: silent.subscribe(),
            silences: silences.subscribe(),
            drained: drained.clone(),
            used: used.clone(),
            register: None,
            replication: Arc::clone(replication),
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
        map.ids().filter_map(|id| map.primary_term(id)).for_each(PrimaryTerm::doubt);
    }

    /// Reports that a client uses a shard `now`.
    pub fn note_use(&self, now: Instant) {
        self.used.send_replace(now);
    }

    /// What this process knows of the layout. Before a cluster there is one only by a migration.
    pub fn register(&self) -> Option<&Arc<Register>> {
        self.register.as_ref()
    }

    /// Whether other twemproxy pools share the servers.
    pub fn is_shared(&self) -> bool {
        self.register().is_some_and(|register| register.layout().is_shared())
    }

    /// Reports that `worker` has drained under the hold of the map of `epoch`. A worker reports epoch 0 before it takes its first map.
    pub fn report_drained(&self, worker: usize, epoch: u64) {
        self.drained.send_modify(|workers| *workers.entry(worker).or_default() = epoch);
    }

    /// The primaries' reports about themselves.
    pub fn facts(&self) -> Arc<Facts> {
        Arc::clone(&self.facts.borrow())
    }

    /// A receiver of every change of the [`facts`](Self::facts).
    pub fn subscribe_to_facts(&self) -> watch::Receiver<Arc<Facts>> {
        self.facts.clone()
    }

    /// The replicas and the replication ID of each primary.
    pub fn replication(&self) -> &Arc<Replication> {
        &self.replication
    }

    /// The nodes that gave no usable answer in the last round.
    pub fn silent(&self) -> HashSet<NodeAddr> {
        self.silent.borrow().clone()
    }

    /// Why `node` is [silent](Self::silent). `None` if it answers.
    pub fn silence(&self, node: &NodeAddr) -> Option<Silence> {
        let is_silent = self.silent.borrow().contains(node);
        is_silent.then(|| self.silences.borrow().get(node).copied().unwrap_or(Silence::Refused))
    }
}

/// The static shards whose server an earlier shard has too. Two participants would share their records there, and a transaction over both
/// would lose one of its parts.
fn named_twice(published: &Published) -> Vec<(NodeAddr, AskError)> {
    let (map, facts, mut names) = (published.map.borrow(), published.facts.borrow(), HashMap::new());
    let twice = map.shards().iter().filter(|_| map.mode() == Mode::Static).filter_map(|shard| {
        let run = facts.get(&shard.address).map(|facts| &facts.run_id).filter(|run| !run.is_empty())?;
        Some((shard.address.clone(), Unfit::SameAs(names.insert(run, shard.name.clone())?).into()))
    });
    twice.collect()
}

fn list(failed: &[(NodeAddr, AskError)]) -> String {
    let lines: Vec<String> = failed.iter().map(|(node, error)| format!("{node}: {error}")).collect();
    lines.join("; ")
}
