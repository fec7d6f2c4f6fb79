//! Asks the nodes of a cluster about all their keys while each slot is at exactly one of them.
//!
//! A node hides the keys of a slot that moves atomically, unless it owns the slot. But at the handover both nodes own it for a moment. And a
//! slot may move between the answers of two nodes, or to a node that the map lacks. Its keys would then count twice, or not at all.
//!
//! So each node tells which slots it owns, before and after the question. If those differ from each other or from the map, the question is
//! asked again. A flush needs the same: by an old map it would leave a moved slot's door open, or miss that slot's node.

use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::Keyspace;
use crate::resp::{Proto, Request, Value};
use crate::topology::{Mode, SlotMap};
use crate::txn::outcome::ExecError;

impl Keyspace {
    /// What `ask` learns from all shards while no slot changes its node. If slots keep changing for two seconds, its last answer.
    ///
    /// # Errors
    /// That of `ask`, or of a shard that does not answer before it.
    pub async fn between_handovers<T>(&self, ask: impl AsyncFn() -> Result<T, ExecError>) -> Result<T, ExecError> {
        // An endpoint does not tell how slots move behind it.
        if self.shards.upstreams.map().mode() != Mode::Cluster || self.shards.abilities().keep_to_one_slot() {
            return ask().await;
        }
        let deadline = Instant::now() + WAIT_MAX;
        let (mut claims, mut tries) = (self.claims().await?, 0);
        while Instant::now() < deadline {
            if is_current(&self.shards.upstreams.map(), &claims) != Some(false) {
                let answer = ask().await?;
                // A flush has happened by now. So only a move that a node tells of is a reason to repeat it, and silence is no failure.
                let before = std::mem::replace(&mut claims, self.claims().await.unwrap_or_default());
                if !has_moved(&before, &claims) || Instant::now() >= deadline {
                    return Ok(answer);
                }
            } else {
                self.shards.topology.request_refresh();
                self.shards.pause(tries).await;
                (claims, tries) = (self.claims().await?, tries + 1);
            }
        }
        ask().await
    }

    /// Each primary's reply to [`OWN_SLOTS`].
    async fn claims(&self) -> Result<Vec<Bytes>, ExecError> {
        self.shards.every_shard(&Request::new(&["EVAL", OWN_SLOTS, "0"]), 0, Proto::Resp2).await
    }
}

/// Whether the nodes, or the slots of one that has told both times, differ between the claims `before` and `after`.
fn has_moved(before: &[Bytes], after: &[Bytes]) -> bool {
    let differ = |(before, after): (&Bytes, &Bytes)| before != after && !before.starts_with(b"-") && !after.starts_with(b"-");
    !after.is_empty() && (before.len() != after.len() || before.iter().zip(after).any(differ))
}

/// Whether `map` gives each node the slots that it claims. `None` if one of them does not tell.
fn is_current(map: &SlotMap, claims: &[Bytes]) -> Option<bool> {
    let range = |text: &str| {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        Some(first.parse().ok()?..=last.parse().ok()?)
    };
    let ranges = |claim: &Bytes| -> Option<Vec<RangeInclusive<u16>>> {
        std::str::from_utf8(Value::parse(claim).ok()?.text()?).ok()?.split_whitespace().map(range).collect()
    };
    let claimed: Vec<_> = claims.iter().map(ranges).collect::<Option<_>>()?;
    Some(map.ids().map(|shard| map.ranges(shard)).eq(claimed))
}

/// The ranges of slots in a node's own line of CLUSTER NODES. The lines of the others stay at the node. The spelling hides the
/// call from MONITOR.
const OWN_SLOTS: &str = "#!lua flags=no-writes\n\
    return string.match(redis.call('cLUSTER', 'NODES'), ' myself,[^\\n]-connected([%d %-]*)')";

/// A handover takes a round trip between nodes. A cluster whose nodes disagree for good must still get answers.
const WAIT_MAX: Duration = Duration::from_secs(2);
