//! Asks the nodes of a cluster about all their keys while each slot is at exactly one of them.
//!
//! A node hides the keys of a slot that moves atomically, unless it owns the slot. But at the handover both nodes own it for a moment. And a
//! slot may move between the answers of two nodes, or to a node that the map lacks. Its keys would then count twice, or not at all. So would
//! those of a slot that moves key by key, where a flush could not take its flush lock either.
//!
//! A node that a failover has replaced still answers, and so does one that has restarted and may not know of its successor yet. Their keys
//! are out of date, and no script can tell weft's own among them. A failed node that has lost its address is in no map, but keeps its keys.
//!
//! So each node tells its [claim](Claim), before and after the question. If those differ from each other or from the map, the question is
//! asked again. Only an estimate is answered although they keep differing.

use std::time::Duration;

use futures::future::try_join_all;
use tokio::time::Instant;
use weft_redis::resp::{Proto, Request, error_reply};
use weft_redis::slot::SLOT_COUNT;
use weft_routing::slot_map::{Mode, ShardId};

use super::Keyspace;
use super::claim::{self, Claim};
use crate::outcome::ExecError;

impl Keyspace {
    /// What `ask` learns from all shards while no slot changes its node. If slots keep changing for three seconds, its last answer.
    ///
    /// # Errors
    /// That of `ask`, or of a shard that does not answer or that the map lacks.
    pub async fn estimate<T>(&self, ask: impl AsyncFn() -> Result<T, ExecError>) -> Result<T, ExecError> {
        if !self.has_claims()? {
            return ask().await;
        }
        let deadline = Instant::now() + WAIT_MAX;
        let mut before = self.claims().await?;
        self.refuse_missing_node(&before)?;
        loop {
            self.agree(&mut before, deadline).await?;
            let answer = ask().await?;
            let after = self.claims().await.unwrap_or_default();
            if after == before || Instant::now() >= deadline {
                return Ok(answer);
            }
            before = self.claims().await?;
        }
    }

    /// What `ask` learns from all shards while no key changes its node. `None` if there is no such time, because slots are moving.
    ///
    /// # Errors
    /// As for [`estimate`](Self::estimate).
    pub async fn while_still<T>(&self, ask: impl AsyncFn() -> Result<T, ExecError>) -> Result<Option<T>, ExecError> {
        if !self.has_claims()? {
            return ask().await.map(Some);
        }
        let deadline = Instant::now() + WAIT_MAX;
        while let Some(before) = self.still_claims(deadline).await? {
            let answer = ask().await?;
            if self.claims().await? == before {
                return Ok(Some(answer));
            }
            if Instant::now() >= deadline {
                break;
            }
        }
        Ok(None)
    }

    /// The same for a `flush`, which also waits for the end of a move key by key. Each repetition deletes what was written since, so only a
    /// move that a node tells of is a reason for one.
    pub(super) async fn again_after_moves<T>(&self, flush: impl AsyncFn() -> Result<T, ExecError>) -> Result<T, ExecError> {
        if !self.has_claims()? {
            return flush().await;
        }
        for _ in 0..FLUSHES_MAX {
            let deadline = Instant::now() + WAIT_MAX;
            let before = loop {
                match self.still_claims(deadline).await? {
                    Some(claims) => break claims,
                    None if Instant::now() < deadline => tokio::time::sleep(MOVE_POLL_INTERVAL).await,
                    None => return Err(slots_move()),
                }
            };
            let answer = flush().await?;
            if !has_moved(&before, &self.claims().await.unwrap_or_default()) {
                return Ok(answer);
            }
        }
        Err(slots_move())
    }

    /// Whether the shards are nodes that tell of their slots. An endpoint does not tell how slots move behind it.
    ///
    /// # Errors
    /// They are not, and some slots have no owner in the map.
    pub(super) fn has_claims(&self) -> Result<bool, ExecError> {
        let map = self.shards.upstreams.map();
        if map.mode() != Mode::Cluster {
            return Ok(false);
        }
        if !self.shards.abilities().keep_to_one_slot() {
            return Ok(true);
        }
        if map.covered() < usize::from(SLOT_COUNT) { Err(missing_node()) } else { Ok(false) }
    }

    /// The nodes' claims, once they agree with the map. `None` if they do not by the `deadline`, or if a slot moves key by key.
    pub(super) async fn still_claims(&self, deadline: Instant) -> Result<Option<Vec<Claim>>, ExecError> {
        let mut claims = self.claims().await?;
        let is_moving = |claims: &[Claim]| claims.iter().any(Claim::is_moving_keys);
        if is_moving(&claims) {
            return Ok(None);
        }
        let has_agreed = self.agree(&mut claims, deadline).await?;
        self.refuse_missing_node(&claims)?;
        Ok((has_agreed && !is_moving(&claims)).then_some(claims))
    }

    /// Renews the map and the `claims` until they agree. Returns whether they do by the `deadline`.
    async fn agree(&self, claims: &mut Vec<Claim>, deadline: Instant) -> Result<bool, ExecError> {
        let mut tries = 0;
        loop {
            let map = self.shards.upstreams.map();
            let agrees = |(shard, claim): (ShardId, &Claim)| claim.agrees_with(&map, shard) && !claim.exceeds(&map);
            if claims.len() == map.ids().len() && map.ids().zip(claims.iter()).all(agrees) {
                return Ok(true);
            }
            if Instant::now() >= deadline {
                return Ok(false);
            }
            self.shards.topology.request_refresh();
            self.shards.pause(tries).await;
            tries += 1;
            *claims = self.claims().await?;
        }
    }

    /// Fails if one of the `claims` shows that the map lacks a node with slots.
    pub(super) fn refuse_missing_node(&self, claims: &[Claim]) -> Result<(), ExecError> {
        let map = self.shards.upstreams.map();
        if claims.iter().any(|claim| claim.exceeds(&map)) {
            self.shards.topology.request_refresh();
            return Err(missing_node());
        }
        Ok(())
    }

    /// The claim of each primary.
    pub(super) async fn claims(&self) -> Result<Vec<Claim>, ExecError> {
        try_join_all(self.shards.upstreams.map().ids().map(|shard| self.claim(shard))).await
    }

    pub(super) async fn claim(&self, shard: ShardId) -> Result<Claim, ExecError> {
        let ask = || async move {
            let reply = self.shards.one_shard(shard, &Request::new(&["EVAL", claim::SCRIPT, "0"]), 0, Proto::Resp2).await;
            reply.map(|reply| Claim::parse(&reply))
        };
        self.claims.answer(shard, 0, ask).await
    }
}

/// Whether the nodes, or the slots of one that has told both times, differ between the claims `before` and `after`, or are moving now.
fn has_moved(before: &[Claim], after: &[Claim]) -> bool {
    let differ =
        |(before, after): (&Claim, &Claim)| before.told().zip(after.told()).is_some_and(|(before, after)| before.slots != after.slots);
    !after.is_empty() && (before.len() != after.len() || before.iter().zip(after).any(differ) || after.iter().any(Claim::is_moving_keys))
}

pub(super) fn slots_move() -> ExecError {
    ExecError::Rejected(error_reply::SLOTS_MOVE.to_owned())
}

fn missing_node() -> ExecError {
    ExecError::Rejected(error_reply::MISSING_NODE.to_owned())
}

/// A handover takes a round trip between nodes, and a primary is down for two seconds after its start.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(3);

const MOVE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How often a flush runs while slots keep moving.
const FLUSHES_MAX: usize = 4;
