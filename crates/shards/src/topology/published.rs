//! What the control plane tells the workers, and when that is news for the log.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Instant;

use tokio::sync::watch;
use tracing::{info, warn};
use weft_routing::slot_map::SlotMap;
use weft_settings::node_addr::NodeAddr;

use super::facts::ServerFacts;
use super::inquiry::AskError;
use super::replication::Replication;
use crate::transport::dns;

/// The primaries' reports about themselves. A server that never answered is missing. One that stopped answering keeps its last report.
pub type Facts = BTreeMap<NodeAddr, ServerFacts>;

/// Whether each primary of a cluster is `silent`, has no slot, or answers CLUSTERDOWN or LOADING.
pub fn is_cluster_down(facts: &Facts, silent: &HashSet<NodeAddr>) -> bool {
    facts.iter().all(|(node, facts)| !facts.serves_slots || facts.is_loading || silent.contains(node))
}

/// Why a node gives no usable answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Silence {
    /// It answers that it runs a script.
    Busy,
    /// Nothing comes from it in time.
    Stalled,
    /// It refuses the connection or the login, or is unfit.
    Refused,
}

/// The sending side of everything that a [`Topology`](super::Topology) receives.
pub(super) struct Published {
    pub(super) map: watch::Sender<Arc<SlotMap>>,
    pub(super) facts: watch::Sender<Arc<Facts>>,
    /// Nodes without a usable answer when they were last asked, so that each failure is logged once.
    pub(super) silent: watch::Sender<HashSet<NodeAddr>>,
    /// Why each node was last silent.
    pub(super) silences: watch::Sender<HashMap<NodeAddr, Silence>>,
    /// For each worker, the epoch of the last map under whose hold it has drained.
    pub(super) drained: watch::Sender<BTreeMap<usize, u64>>,
    /// When a client has last used a shard.
    pub(super) used: watch::Sender<Instant>,
    pub(super) replication: Arc<Replication>,
}

impl Published {
    /// Begins with `map`, as its first epoch.
    pub(super) fn new(map: SlotMap) -> Arc<Self> {
        Arc::new(Self {
            replication: Replication::of(&map),
            map: watch::Sender::new(Arc::new(map.with_epoch(1))),
            facts: watch::Sender::default(),
            drained: watch::Sender::default(),
            silent: watch::Sender::default(),
            silences: watch::Sender::default(),
            used: watch::Sender::new(Instant::now()),
        })
    }

    /// Makes the current map the first one. No worker may have seen it.
    pub(super) fn begin(&self) {
        self.map.send_modify(|map| *map = Arc::new(SlotMap::clone(map).with_epoch(1)));
    }

    /// Notes that `node` has given a usable answer.
    pub(super) fn answers(&self, node: &NodeAddr) {
        if self.silent.send_if_modified(|silent| silent.remove(node)) {
            info!(%node, "the server answers again");
        }
    }

    /// Notes that `node` has given none. Its name may have moved.
    pub(super) fn fails(&self, node: &NodeAddr, error: &AskError) {
        dns::doubt(node);
        if self.silent.send_if_modified(|silent| silent.insert(node.clone())) {
            warn!(%node, %error, "the server gives no usable answer");
        }
        let silence = match error {
            _ if error.is_busy() => Silence::Busy,
            _ if error.is_timeout() => Silence::Stalled,
            _ => Silence::Refused,
        };
        self.silences.send_modify(|silences| {
            silences.retain(|node, _| self.silent.borrow().contains(node));
            silences.insert(node.clone(), silence);
        });
    }

    /// Forgets the server at `address`, which is no shard's primary any more.
    pub(super) fn forget(&self, address: &NodeAddr) {
        self.silent.send_if_modified(|silent| silent.remove(address));
        self.change_facts(|facts| drop(facts.remove(address)));
    }

    /// Changes the facts with `change`.
    pub(super) fn change_facts(&self, change: impl FnOnce(&mut Facts)) {
        self.facts.send_if_modified(|current| {
            let mut facts = Facts::clone(current);
            change(&mut facts);
            for (address, facts) in &mut facts {
                facts.replication.take().inspect(|report| self.replication.observe(address, report));
                if current.get(address).is_some_and(|before| before.run_id != facts.run_id) {
                    self.replication.with(address, |server| server.met = Instant::now());
                }
            }
            let is_modified = **current != facts;
            if is_modified {
                *current = Arc::new(facts);
            }
            is_modified
        });
    }

    /// Publishes the map that `change` makes of the current one, under the next epoch. False if they agree.
    pub(super) fn change_map(&self, change: impl FnOnce(&SlotMap) -> SlotMap) -> bool {
        self.map.send_if_modified(|current| {
            let map = change(current);
            let is_modified = !current.agrees_with(&map);
            if is_modified {
                self.replication.follow(&map);
                *current = Arc::new(map.with_epoch(current.epoch() + 1));
            }
            is_modified
        })
    }
}
