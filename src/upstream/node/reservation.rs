//! Leases several connections for one caller, such as a snapshot, without a deadlock among callers.
//!
//! A caller that holds a connection while it waits for another may be what the holder of that one waits for. So it first reserves its places
//! in the pools: all of one node at once, and the nodes in an order that all callers use. The connections then come in parallel.
//!
//! A server's `maxclients` is a limit too, and no order of this worker binds other proxies. So the caller can choose not to wait
//! [when a server is full](WhenFull).

use std::rc::Rc;
use std::time::Instant;

use tokio::sync::OwnedSemaphorePermit;

use super::Node;
use super::leased::Leased;
use crate::resp::Proto;
use crate::upstream::error::UpstreamError;

/// A place in the pool of a node.
pub struct Reservation {
    node: Rc<Node>,
    /// `None` for a place beyond the pool's limit.
    permit: Option<OwnedSemaphorePermit>,
}

/// What a caller does if there is no room for a new connection, at the server or in this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WhenFull {
    /// It waits for room, or for an idle connection.
    Wait,
    /// It fails at once.
    Fail,
}

/// Reserves a place for each entry of `nodes`, and returns them in that order. A caller that needs more places than a pool has takes the
/// whole pool.
///
/// # Errors
/// [`UpstreamError::NotSent`] when the places are not free by `end`.
pub async fn reserve(nodes: &[Rc<Node>], end: Instant) -> Result<Vec<Reservation>, UpstreamError> {
    let mut places = Vec::from_iter(nodes.iter().map(|node| Reservation { node: Rc::clone(node), permit: None }));
    let mut ordered = Vec::from_iter(places.iter_mut());
    // A new map may number the shards differently, but it moves no node in memory.
    ordered.sort_unstable_by_key(|place| Rc::as_ptr(&place.node));
    for at_node in ordered.chunk_by_mut(|one, other| Rc::ptr_eq(&one.node, &other.node)) {
        let node = Rc::clone(&at_node[0].node);
        let count = at_node.len().min(node.config.leased_connections_max);
        let Some(mut permits) = node.permits(&node.leases, count, end).await? else { continue };
        for place in &mut at_node[1..] {
            place.permit = permits.split(1);
        }
        at_node[0].permit = Some(permits);
    }
    Ok(places)
}

impl Reservation {
    /// The node that has the pool.
    pub fn node(&self) -> &Rc<Node> {
        &self.node
    }

    /// The connection for this place.
    ///
    /// # Errors
    /// [`UpstreamError::NotSent`] when connecting fails, at the latest by `end`.
    pub async fn lease(self, db: u32, proto: Proto, end: Instant, when_full: WhenFull) -> Result<Leased, UpstreamError> {
        self.node.lease_with(self.permit, db, proto, end, when_full).await
    }
}
