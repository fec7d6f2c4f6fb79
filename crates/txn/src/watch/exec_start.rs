//! What an EXEC answers that has lost its watch on the way.
//!
//! During EXEC, locks stand in for the watch. Other proxies take them away after their lease, and a flush after half of it. A nil would then
//! report a write for no other reason than a slow proxy or network. So such an EXEC fails like any other that has run out of time.

use std::rc::Rc;

use smallvec::SmallVec;
use tokio::time::Instant;
use weft_metrics::Counter;
use weft_routing::route::Place;
use weft_shards::upstream::Node;

use super::Watch;
use crate::outcome::{ExecError, Executed};
use crate::shards::Shards;

/// When an EXEC began, and what its watch rested on then.
pub struct ExecStart {
    at: Instant,
    /// The watching nodes, each with its count of [failed calls](Node::failed_calls).
    nodes: SmallVec<(Rc<Node>, u64), 2>,
    places: SmallVec<Place, 2>,
}

impl ExecStart {
    /// Notes the state of `watch` when its EXEC begins.
    pub fn of(watch: &Watch) -> Self {
        let nodes = watch.connections.iter().map(|watching| watching.leased.node()).map(|node| (Rc::clone(node), node.failed_calls()));
        Self { at: Instant::now(), nodes: nodes.collect(), places: watch.places().map(|(place, _)| *place).collect() }
    }

    /// The result of that EXEC, which has applied nothing and cannot tell whether a watched key has changed. A watch that has gone with its
    /// connection, its server or its slot gives nil, however long that took.
    pub fn lost(&self, shards: &Shards) -> Result<Executed, ExecError> {
        let map = shards.upstreams.map();
        let is_gone = self.nodes.iter().any(|(node, failed)| node.is_closed() || node.failed_calls() != *failed)
            || self.places.iter().any(|place| place.followed(&map).shard != place.shard);
        if is_gone || self.at.elapsed() < shards.config.lease / 2 {
            return Ok(shards.watch_lost());
        }
        shards.counts.count(Counter::LockTimeouts);
        Err(ExecError::LockWait)
    }
}
