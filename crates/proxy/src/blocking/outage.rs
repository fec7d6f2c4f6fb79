//! For a blocking command, the keys of an unhealthy shard count as empty. So its other keys serve the client, and its time-out holds.
//!
//! A look is given up when its shard stalls. A pop never is, because its element would be lost. So no pop goes to a server that has not
//! answered lately: a look comes first, or on the first try a probe.

use std::rc::Rc;
use std::time::Duration;

use futures::future::join_all;
use weft_shards::route::Place;
use weft_shards::topology::ShardId;
use weft_shards::upstream::Node;
use weft_txn::ExecError;

use super::Blocked;
use crate::session::Context;

impl Blocked {
    /// The numbers of those among its first `count` keys that do not count as empty.
    pub(super) fn reachable(&self, count: usize) -> impl Iterator<Item = usize> {
        (0..count).filter(move |number| !self.is_skipped[*number])
    }
}

impl Context {
    /// Marks the keys of `blocked` that count as empty now. Returns whether one of them was not marked yet.
    ///
    /// If no key is at a healthy shard, those stay whose server answers. Its refusal is then the reply, as without weft.
    pub(super) fn skip_unhealthy(&self, blocked: &mut Blocked, db: u32) -> bool {
        let is_well = |key: &[u8]| self.shard_of(key).is_some_and(|shard| self.engine.shards.is_well(shard));
        let is_stalled = |key: &[u8]| self.primary_of(key).is_some_and(|node| node.is_stalled());
        let has_choice = blocked.form.keys.iter().any(|key| is_well(&key[..]));
        let cannot_move = blocked.destination(db).is_some_and(|(_, key)| is_stalled(&key[..]));
        let mut is_news = false;
        for (key, is_skipped) in blocked.form.keys.iter().zip(&mut blocked.is_skipped) {
            let is_unhealthy = if has_choice { !is_well(&key[..]) } else { is_stalled(&key[..]) };
            if (is_unhealthy || cannot_move) && !*is_skipped {
                *is_skipped = true;
                is_news = true;
            }
        }
        is_news
    }

    /// Returns when each server that `blocked` needs has answered lately, or is known to be stalled.
    pub(super) async fn probe_for(&self, blocked: &Blocked, db: u32) {
        let destination = blocked.destination(db).map(|(_, key)| key);
        let mut unproven: Vec<Rc<Node>> = Vec::new();
        for node in blocked.form.keys.iter().chain(&destination).filter_map(|key| self.primary_of(key)) {
            if !node.is_ready() && !unproven.iter().any(|other| Rc::ptr_eq(other, &node)) {
                unproven.push(node);
            }
        }
        join_all(unproven.iter().map(|node| unless(move || node.is_stalled(), node.ready()))).await;
    }

    /// The result of `look`, which changes nothing. It ends as unreachable when the server of one of `keys` is stalled.
    pub(super) async fn unless_stalled<T>(&self, keys: &[&[u8]], look: impl Future<Output = Result<T, ExecError>>) -> Result<T, ExecError> {
        let is_stalled = || keys.iter().any(|key| self.primary_of(key).is_some_and(|node| node.is_stalled()));
        unless(is_stalled, look).await.unwrap_or(Err(ExecError::Unreachable))
    }

    /// The server that has `key`.
    pub(super) fn primary_of(&self, key: &[u8]) -> Option<Rc<Node>> {
        self.upstreams.primary(self.shard_of(key)?)
    }

    fn shard_of(&self, key: &[u8]) -> Option<ShardId> {
        Place::of(&self.upstreams.map(), 0, key).map(|place| place.shard)
    }
}

/// The result of `work`, or `None` as soon as `is_stalled` says so.
async fn unless<T>(is_stalled: impl Fn() -> bool, work: impl Future<Output = T>) -> Option<T> {
    let stall = async {
        while !is_stalled() {
            tokio::time::sleep(LOOK).await;
        }
    };
    tokio::select! {
        biased;
        () = stall => None,
        result = work => Some(result),
    }
}

/// A server's state changes with the worker's ticks.
const LOOK: Duration = Duration::from_millis(100);
