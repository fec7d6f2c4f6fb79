//! Leases several connections for one caller, such as a snapshot or a WATCH, without a deadlock among callers.
//!
//! A caller that holds a connection while it waits for another may be what the holder of that one waits for. Two limits make callers wait,
//! and each has an order:
//!
//! 1. **The pools.** A caller takes all of its permits at one node at once, and the nodes in an order that all callers use.
//! 2. **The servers' `maxclients`.** With its permits it connects to all nodes in parallel. While it waits for room at one, it keeps only the
//!    connections to nodes that it has named earlier. Callers name them in the order of the shards, which other proxies use too.

use std::rc::Rc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use tokio::sync::OwnedSemaphorePermit;
use weft_redis::resp::Proto;

use super::leased::Leased;
use super::{CROWD_PAUSE, Node, Pool};
use crate::upstream::error::UpstreamError;

/// A connection that a caller needs.
pub struct Wanted {
    /// Where it leads.
    pub node: Rc<Node>,
    /// The database that it has selected.
    pub db: u32,
}

/// Leases a connection for each of `wanted`, which are sorted by their shards. A caller that needs more than a pool has takes the whole pool.
///
/// # Errors
/// [`UpstreamError::NotSent`] when they do not become free within `wait`, or when connecting fails.
pub async fn lease_several(wanted: &[Wanted], pool: Pool, proto: Proto, wait: Duration) -> Result<Vec<Leased>, UpstreamError> {
    let end = Instant::now() + wait;
    let permits = permits(wanted, pool, end).await?;
    let mut all = try_lease(wanted, proto, end).await?;
    if all.len() < wanted.len() {
        // Rare: boxed, so that not every caller reserves room for it.
        Box::pin(wait_for_rest(wanted, &mut all, proto, end)).await?;
    }
    for (leased, permit) in all.iter_mut().zip(permits) {
        leased.permit = permit;
    }
    Ok(all)
}

/// The connections for `wanted`, up to the first that has to wait.
async fn try_lease(wanted: &[Wanted], proto: Proto, end: Instant) -> Result<Vec<Leased>, UpstreamError> {
    let tried = join_all(wanted.iter().map(|Wanted { node, db }| node.try_lease(*db, proto, end))).await;
    tried.into_iter().map_while(Result::transpose).collect()
}

/// Adds the connections that `all` lacks of `wanted`, node by node. It keeps none of a node unless it gets all of that node.
async fn wait_for_rest(wanted: &[Wanted], all: &mut Vec<Leased>, proto: Proto, end: Instant) -> Result<(), UpstreamError> {
    let mut needed = 0;
    for at_node in wanted.chunk_by(|one, other| Rc::ptr_eq(&one.node, &other.node)) {
        needed += at_node.len();
        while all.len() < needed {
            all.truncate(needed - at_node.len());
            let some = try_lease(at_node, proto, end).await?;
            if some.len() == at_node.len() {
                all.extend(some);
            } else if Instant::now() < end {
                drop(some);
                tokio::time::sleep(CROWD_PAUSE).await;
            } else {
                return Err(UpstreamError::NotSent);
            }
        }
    }
    Ok(())
}

/// A permit for each of `wanted`, or `None` for one beyond the limit of its pool.
async fn permits(wanted: &[Wanted], pool: Pool, end: Instant) -> Result<Vec<Option<OwnedSemaphorePermit>>, UpstreamError> {
    let mut all = Vec::from_iter(wanted.iter().map(|_| None));
    let mut order = Vec::from_iter(0..wanted.len());
    // A new map may number the shards differently, but it moves no node in memory.
    order.sort_unstable_by_key(|at| Rc::as_ptr(&wanted[*at].node));
    for at_node in order.chunk_by(|one, other| Rc::ptr_eq(&wanted[*one].node, &wanted[*other].node)) {
        let Some(mut permits) = wanted[at_node[0]].node.permits(pool, at_node.len(), end).await? else { continue };
        for at in &at_node[1..] {
            all[*at] = permits.split(1);
        }
        all[at_node[0]] = Some(permits);
    }
    Ok(all)
}
