//! All nodes of the topology, as one worker sees them.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use weft_metrics::{Counter, WorkerMetrics};
use weft_redis::resp::Request;
use weft_redis::slot::Slot;
use weft_routing::primary_term::PrimaryTerm;
use weft_routing::slot_map::{Mode, Shard, ShardId, SlotMap};
use weft_settings::config::UpstreamConfig;
use weft_settings::node_addr::NodeAddr;

use super::conn::handshake::Handshake;
use super::node::Node;
use super::rerouted::Rerouted;

/// The worker's nodes and the slot map that names them. Both change together, between two polls of the event loop.
pub struct Upstreams {
    handshake: Handshake,
    config: UpstreamConfig,
    counts: Arc<WorkerMetrics>,
    /// A copy for this worker: each request takes a reference, and a count that all workers share would move between their caches.
    map: RefCell<Rc<SlotMap>>,
    /// The primary of each shard, in the order of the map.
    primaries: RefCell<Vec<Rc<Node>>>,
    /// The primaries by [`ShardId`]. Commands that were queued earlier may have the number of a cluster's shard that is gone. It leads to
    /// the node that took over the shard's first slot, which redirects what is not for it.
    by_id: RefCell<Vec<Rc<Node>>>,
    /// The version at which each of `primaries` became one.
    since: RefCell<Vec<u64>>,
    /// The last version at which a slot of a cluster went to another node.
    handovers: RefCell<HashMap<Slot, u64>>,
    /// Where writes have gone beside their route.
    pub rerouted: Rerouted,
    /// Grows with every change, for callers that cache something derived from the map.
    version: Cell<u64>,
    /// The count of clients' commands at the last look for idle connections.
    commands: Cell<u64>,
}

impl Upstreams {
    /// The nodes that `map` names, not connected yet.
    pub fn new(map: Arc<SlotMap>, handshake: Handshake, config: UpstreamConfig, counts: Arc<WorkerMetrics>) -> Rc<Self> {
        let this = Self {
            handshake,
            config,
            counts,
            map: RefCell::new(Rc::new(SlotMap::clone(&map))),
            primaries: RefCell::default(),
            by_id: RefCell::default(),
            since: RefCell::default(),
            handovers: RefCell::default(),
            rerouted: Rerouted::default(),
            version: Cell::new(0),
            commands: Cell::new(0),
        };
        this.apply(map);
        Rc::new(this)
    }

    /// The current slot map.
    #[inline]
    pub fn map(&self) -> Rc<SlotMap> {
        Rc::clone(&self.map.borrow())
    }

    /// The primary of `shard`; `None` if it is a static shard that only an older map has.
    pub fn primary(&self, shard: ShardId) -> Option<Rc<Node>> {
        self.by_id.borrow().get(shard.index()).cloned()
    }

    /// Asks the [`primary`](Self::primary) of `shard`, without taking a reference to it.
    #[inline(always)]
    pub fn with_primary<T>(&self, shard: ShardId, ask: impl FnOnce(&Node) -> T) -> Option<T> {
        self.by_id.borrow().get(shard.index()).map(|node| ask(node))
    }

    /// The [`version`](Self::version) at which the primary of `shard` replaced another.
    pub fn primary_since(&self, shard: ShardId) -> u64 {
        self.map.borrow().position(shard).and_then(|position| self.since.borrow().get(position).copied()).unwrap_or_default()
    }

    /// Whether `slot` has gone to another node after `version`. It may be back by now.
    #[inline]
    pub fn has_moved_since(&self, slot: Slot, version: u64) -> bool {
        version != self.version() && self.handovers.borrow().get(&slot).is_some_and(|at| *at > version)
    }

    /// Every shard's primary.
    pub fn primaries(&self) -> Vec<Rc<Node>> {
        self.primaries.borrow().clone()
    }

    /// The primary at the address that an ASK names, if the topology knows it.
    pub fn known(&self, address: &str) -> Option<Rc<Node>> {
        let map = self.map.borrow();
        let shard = map.redirected_to(address)?;
        self.rerouted.note_target(shard);
        self.primary(shard).inspect(|node| node.is_importing.set(!map.is_serving(node.address())))
    }

    /// A node for the replica at `address`. The caller closes it, and checks its time-outs.
    pub(super) fn replica(&self, address: NodeAddr) -> Rc<Node> {
        let preload = (self.map.borrow().mode() == Mode::Cluster).then(|| Request::new(&["READONLY"]));
        let handshake =
            Handshake { preload: preload.into_iter().collect(), scripts: None, role_check: None, ..self.handshake.under(&self.map()) };
        Node::new(address, None, handshake, self.config.clone(), Arc::clone(&self.counts))
    }

    /// The number of maps applied.
    #[inline]
    pub fn version(&self) -> u64 {
        self.version.get()
    }

    /// Switches to `map`. Nodes that it still names keep their connections; the others are closed.
    pub fn apply(&self, map: Arc<SlotMap>) {
        let (former, before) = (self.map(), self.primaries());
        let are_all_left = former.mode() != map.mode() || former.moves().bar() != map.moves().bar();
        let after: Vec<Rc<Node>> = map
            .shards()
            .iter()
            .zip(map.ids())
            .map(|(shard, id)| {
                let (primary_term, id_check) = (map.primary_term(id), map.id_check(id));
                // A node that is known to be displaced gets new connections: those that it has may lead to the other one.
                let is_same = |old: ShardId| !are_all_left && former.id_check(old) == id_check && former.primary_term(old) == primary_term;
                let kept = former.shard_named(&shard.name).filter(|old| is_same(*old)).and_then(|old| before.get(former.position(old)?));
                match kept.filter(|node| *node.address() == shard.address) {
                    Some(node) => Rc::clone(node),
                    None => {
                        let handshake = Handshake { shard: shard.name.as_str().into(), id_check, ..self.handshake.under(&map) };
                        let node = Node::new(
                            shard.address.clone(),
                            primary_term.cloned(),
                            handshake,
                            self.config.clone(),
                            Arc::clone(&self.counts),
                        );
                        // The control plane has asked the servers of the first map. A later map may only say that a shard has none.
                        if !before.is_empty() {
                            node.meter.breaker.distrust();
                        }
                        node
                    }
                }
            })
            .collect();
        after.iter().for_each(|node| node.is_importing.update(|is| is && !map.is_serving(node.address())));
        let version = self.version.get() + 1;
        let since = {
            let known = self.since.borrow();
            let place = |node: &Rc<Node>| before.iter().position(|other| Rc::ptr_eq(node, other));
            after.iter().map(|node| place(node).and_then(|at| known.get(at).copied()).unwrap_or(version)).collect()
        };
        self.since.replace(since);
        self.rerouted.note_map(&former, &map);
        if map.mode() == Mode::Cluster && !are_all_left {
            let has_moved = |slot: &Slot| former.owner(*slot).zip(map.owner(*slot)).is_some_and(|(old, new)| old != new);
            self.handovers.borrow_mut().extend(Slot::all().filter(has_moved).map(|slot| (slot, version)));
        }
        self.counts.set_shards(map.shards().iter().map(|shard| &*shard.name));
        let gone = before.iter().filter(|node| !after.iter().any(|other| Rc::ptr_eq(node, other)));
        gone.for_each(|node| if are_all_left { node.leave() } else { node.close() });
        self.by_id.replace(self.number(&map, &after));
        self.primaries.replace(after);
        self.map.replace(Rc::new(SlotMap::clone(&map)));
        self.version.set(version);
    }

    /// `primaries`, which are those of the new `map`, by their numbers.
    fn number(&self, map: &SlotMap, primaries: &[Rc<Node>]) -> Vec<Rc<Node>> {
        if map.mode() == Mode::Static {
            return primaries.to_vec();
        }
        let (before, known) = (self.map(), self.by_id.borrow());
        let heir = |id: ShardId| {
            let position =
                self.primaries.borrow().iter().position(|node| known.get(id.index()).is_some_and(|known| Rc::ptr_eq(node, known)))?;
            map.position(map.owner(before.first_slot(before.ids().nth(position)?)?)?)
        };
        let count = map.ids().map(|id| id.index() + 1).fold(known.len(), usize::max);
        (0..=u16::MAX)
            .take(count)
            .map(ShardId::new)
            .filter_map(|id| primaries.get(map.position(id).or_else(|| heir(id)).unwrap_or(0)))
            .cloned()
            .collect()
    }

    /// Gives up connections that do not answer. Must be called a few times a second.
    pub fn check_timeouts(&self, now: Instant) {
        self.primaries.borrow().iter().for_each(|node| node.check_timeouts(now));
    }

    /// Sets for how long a shard may leave a probe unanswered before it counts as silent.
    pub fn set_patience(&self, patience: Duration) {
        self.primaries.borrow().iter().for_each(|node| node.meter.breaker.set_patience(patience));
    }

    /// Lets no transaction rely on earlier replies of a shard that `is_unhealthy` for others. Must be called before each
    /// [`check_timeouts`](Self::check_timeouts), which notes the replies since the last one.
    pub fn distrust(&self, is_missed: impl Fn(&Shard) -> bool, is_unhealthy: impl Fn(&Shard) -> bool) {
        let (map, nodes) = (self.map.borrow(), self.primaries.borrow());
        for (shard, node) in map.shards().iter().zip(&*nodes) {
            node.is_missed.set(is_missed(shard));
            if node.is_missed.get() || is_unhealthy(shard) {
                node.meter.breaker.distrust();
            }
        }
    }

    /// Closes the connections that have gone unused; see [`Node::close_idle`]. Tells the control plane which static shards clients
    /// use, and returns whether they use any server.
    pub fn close_idle(&self, now: Instant, keeps_one: bool) -> bool {
        // Without a client's command, it was a chore that used a connection.
        let has_served = self.commands.replace(self.counts.get(Counter::Commands)) != self.commands.get();
        let mut is_used = false;
        for node in self.primaries.borrow().iter() {
            if node.close_idle(now, keeps_one) && has_served {
                node.primary_term().into_iter().for_each(PrimaryTerm::note_use);
                is_used = true;
            }
        }
        is_used
    }

    /// Whether the slot map may be out of date, because connecting to a node has failed since the last call. A dead node redirects nothing.
    pub fn take_doubt(&self) -> bool {
        self.primaries.borrow().iter().filter(|node| node.take_failure()).count() > 0
    }

    /// The names of the shards at which a connection has just failed, or which do not answer.
    pub fn failing(&self) -> Vec<String> {
        self.primaries.borrow().iter().filter_map(|node| node.meter.failing().map(str::to_owned)).collect()
    }

    /// The settings of the connections.
    pub fn config(&self) -> &UpstreamConfig {
        &self.config
    }
}
