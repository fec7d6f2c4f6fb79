//! Asks the nodes of a cluster about all their keys while each slot is at exactly one of them.
//!
//! A node hides the keys of a slot that moves atomically, unless it owns the slot. But at the handover both nodes own it for a moment. And a
//! slot may move between the answers of two nodes, or to a node that the map lacks. Its keys would then count twice, or not at all.
//!
//! A node that a failover has replaced still answers, and so does one that has restarted and may not know of its successor yet. Their keys
//! are out of date, and no script can tell weft's own among them.
//!
//! So each node tells its ID and its slots, before and after the question. If those differ from each other or from the map, the question is
//! asked again. A flush needs the same: by an old map it would not take a moved slot's flush lock, or miss that slot's node.

use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use weft_redis::resp::{Proto, Request, Value};
use weft_routing::slot_map::{Mode, SlotMap};

use super::Keyspace;
use crate::outcome::ExecError;

impl Keyspace {
    /// What `ask` learns from all shards while no slot changes its node. If slots keep changing for three seconds, its last answer.
    ///
    /// # Errors
    /// That of `ask`, or of a shard that does not answer.
    pub async fn between_handovers<T>(&self, ask: impl AsyncFn() -> Result<T, ExecError>) -> Result<T, ExecError> {
        self.repeat_if(|before, after| before != after, ask).await
    }

    /// The same for a `flush`. Each repetition deletes what was written since, so only a move that a node tells of is a reason for one.
    pub(super) async fn again_after_moves<T>(&self, flush: impl AsyncFn() -> Result<T, ExecError>) -> Result<T, ExecError> {
        self.repeat_if(has_moved, flush).await
    }

    /// Calls `ask` when the nodes agree with the map, and again while their claims before and after it `differ`.
    async fn repeat_if<T>(
        &self,
        differ: fn(&[Bytes], &[Bytes]) -> bool,
        ask: impl AsyncFn() -> Result<T, ExecError>,
    ) -> Result<T, ExecError> {
        // An endpoint does not tell how slots move behind it.
        if self.shards.upstreams.map().mode() != Mode::Cluster || self.shards.abilities().keep_to_one_slot() {
            return ask().await;
        }
        let deadline = Instant::now() + WAIT_MAX;
        let (mut claims, mut tries) = (self.claims().await?, 0);
        while Instant::now() < deadline {
            if is_current(&self.shards.upstreams.map(), &claims) != Some(false) {
                let answer = ask().await?;
                let before = std::mem::replace(&mut claims, self.claims().await.unwrap_or_default());
                if !differ(&before, &claims) || Instant::now() >= deadline {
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
        let ask = || async { self.shards.every_shard(&Request::new(&["EVAL", OWN_SLOTS, "0"]), 0, Proto::Resp2).await };
        self.claims.answer((), 0, ask).await
    }
}

/// Whether the nodes, or the slots of one that has told both times, differ between the claims `before` and `after`.
fn has_moved(before: &[Bytes], after: &[Bytes]) -> bool {
    let differ = |(before, after)| slots(before).zip(slots(after)).is_some_and(|(before, after)| before != after);
    !after.is_empty() && (before.len() != after.len() || before.iter().zip(after).any(differ))
}

/// Whether each node is fit, and `map` gives it the slots that it claims. `None` if one of them does not tell.
fn is_current(map: &SlotMap, claims: &[Bytes]) -> Option<bool> {
    if claims.iter().any(|claim| claim == UNFIT) {
        return Some(false);
    }
    let claimed: Vec<_> = claims.iter().map(slots).collect::<Option<_>>()?;
    Some(map.ids().map(|shard| map.ranges(shard)).eq(claimed))
}

/// The slots in a node's `claim`, if it has told them as a primary.
fn slots(claim: &Bytes) -> Option<Vec<RangeInclusive<u16>>> {
    let range = |text: &str| {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        Some(first.parse().ok()?..=last.parse().ok()?)
    };
    std::str::from_utf8(Value::parse(claim).ok()?.text()?).ok()?.split_whitespace().skip(1).map(range).collect()
}

/// The ID and the ranges of slots in a node's own line of CLUSTER NODES, or [`UNFIT`]. The lines of the others stay at the node.
/// The spelling hides the calls from MONITOR.
const OWN_SLOTS: &str = "#!lua flags=no-writes\n\
    local id, role, slots = string.match(redis.call('cLUSTER', 'NODES'), '%f[%x](%x+) %S+ myself,(%a+)[^\\n]-connected([%d %-]*)')\n\
    local is_down = string.find(slots, '%d') and string.find(tostring(redis.pcall('cLUSTER', 'INFO')), 'cluster_state:fail')\n\
    local read = is_down and redis.pcall('eXISTS', '__weft:g')\n\
    if role ~= 'master' or type(read) == 'table' and string.find(read.err, 'is down') then return 0 end\n\
    return id .. slots";

/// The claim of a replica, and of a node that has slots but refuses reads because the cluster is down.
const UNFIT: &str = ":0\r\n";

/// A handover takes a round trip between nodes, and a primary is down for two seconds after its start. A cluster whose nodes disagree for
/// good must still get answers.
const WAIT_MAX: Duration = Duration::from_secs(3);
