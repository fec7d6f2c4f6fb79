//! Searches a shard: for weft's internal keys, in steps so small that its other clients do not notice, or for what its gates name.
//!
//! No search waits long for a shard that the control plane has found silent. A frozen shard would delay what the others have to tell.

use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;

use super::Recovery;
use crate::resp::{Proto, Request, Value};
use crate::slot::Slot;
use crate::topology::{Mode, ShardId};
use crate::txn::outcome::ExecError;
use crate::txn::protocol::{Participant, Script, internal_keys};
use crate::txn::shards::ground::Standing;
use crate::upstream::{self, Node};

/// An internal key, and the participant that it belongs to.
pub(super) struct FoundKey {
    /// The key.
    pub(in crate::txn) key: Bytes,
    /// The participant that it belongs to.
    pub(in crate::txn) at: Participant,
}

impl Recovery {
    /// Calls `visit` with the internal keys on the primary of `shard` that match `pattern`, page by page with `pause` between two, until it
    /// returns [`Walk::Enough`]. `None` if the shard does not answer.
    pub(super) async fn walk(
        &self,
        shard: ShardId,
        pattern: &str,
        pause: Duration,
        mut visit: impl AsyncFnMut(Vec<FoundKey>) -> Walk,
    ) -> Option<()> {
        let node = self.shards.upstreams.primary(shard)?;
        let map = self.shards.upstreams.map();
        for db in databases(&self.unless_silent(shard, ask(&node, 0, &Request::new(&["INFO", "keyspace"]))).await?) {
            let participant = |key: &[u8]| match map.mode() {
                Mode::Cluster => Some(Participant::Slot(Slot::of(key), db)),
                Mode::Static => Some(Participant::Shard { name: map.shard(shard)?.name.as_str().into(), db }),
            };
            let mut cursor = Bytes::from_static(b"0");
            loop {
                let scan = Request::new(&[&b"SCAN"[..], &cursor, b"MATCH", pattern.as_bytes(), b"COUNT", PAGE_KEYS]);
                let page = self.unless_silent(shard, ask(&node, db, &scan)).await?;
                let [next, keys] = page.items()? else { return None };
                let keys = keys.items()?.iter().filter_map(Value::text);
                let met = keys.filter_map(|key| Some(FoundKey { key: key.clone(), at: participant(key)? })).collect();
                if visit(met).await == Walk::Enough {
                    return Some(());
                }
                cursor = next.text()?.clone();
                if cursor.as_ref() == b"0" {
                    break;
                }
                tokio::time::sleep(pause).await;
            }
        }
        Some(())
    }

    /// The transactions that are prepared at `shard`, however many keys it has; `None` if it does not answer. Some may have ended since.
    /// A slot that is moving key by key is left out.
    pub(super) async fn prepared(&self, shard: ShardId) -> Option<Vec<Standing>> {
        let Some(ground) = self.shards.ground(shard, None) else { return Some(Vec::new()) };
        match self.unless_silent(shard, async { Some(self.shards.call_ground(&ground, Script::Standing, &[]).await) }).await? {
            Ok(reply) => Some(ground.found(&reply).ok()?.0),
            // Some services run no script without keys. There, any record may be a prepared one.
            Err(ExecError::Refused(_)) => self.records(shard).await,
            Err(_) => None,
        }
    }

    /// All records at `shard`; `None` if it does not answer. SCAN may name one twice.
    pub(super) async fn records(&self, shard: ShardId) -> Option<Vec<Standing>> {
        let mut records = Vec::new();
        let visit = async |met: Vec<FoundKey>| {
            records.extend(met.into_iter().filter_map(|FoundKey { key, at }| Some((at, internal_keys::tid_of(&key)?))));
            Walk::On
        };
        self.walk(shard, RECORDS, Duration::ZERO, visit).await?;
        Some(records)
    }

    /// The answer to `question`, which goes to `shard`. `None` as soon as it is late and the shard is known to be silent.
    pub(super) async fn unless_silent<T>(&self, shard: ShardId, question: impl Future<Output = Option<T>>) -> Option<T> {
        let mut question = pin!(question);
        loop {
            match tokio::time::timeout(SILENT_WAIT, &mut question).await {
                Ok(answer) => return answer,
                Err(_) if self.is_silent(shard) => return None,
                Err(_) => {}
            }
        }
    }

    /// Whether `shard` gave the control plane no usable answer when it was last asked.
    pub(super) fn is_silent(&self, shard: ShardId) -> bool {
        self.shards.upstreams.map().shard(shard).is_none_or(|shard| self.shards.topology.silent().contains(&shard.address))
    }
}

/// Whether the scan continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Walk {
    /// Continue with the next page.
    On,
    /// Stop.
    Enough,
}

/// The pattern for all internal keys.
pub(super) const ANY: &str = "__weft:*";

/// The pattern for the names of records; some names of locks match it, too.
pub(super) const RECORDS: &str = "__weft:*t:*";

async fn ask(node: &Rc<Node>, db: u32, request: &Request) -> Option<Value> {
    let reply = upstream::call(&node.shared(db, Proto::Resp2), std::slice::from_ref(request)).await.ok()?.pop()?;
    Value::parse(&reply).ok()
}

/// The databases that have keys, from the text of `INFO keyspace`.
fn databases(info: &Value) -> Vec<u32> {
    let text = info.text().map(|text| String::from_utf8_lossy(text).into_owned()).unwrap_or_default();
    text.lines().filter_map(|line| line.strip_prefix("db")?.split(':').next()?.parse().ok()).collect()
}

/// How many keys a shard checks in one step: this takes it a fraction of a millisecond.
const PAGE_KEYS: &[u8] = b"500";

/// A shard that has just come back answers within this time.
const SILENT_WAIT: Duration = Duration::from_millis(250);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_databases_with_keys_are_looked_through() {
        let info = "# Keyspace\r\ndb0:keys=3,expires=0,avg_ttl=0\r\ndb12:keys=1,expires=1,avg_ttl=5\r\n";
        assert_eq!(databases(&Value::Bulk(Bytes::from_static(info.as_bytes()))), [0, 12]);
        assert!(databases(&Value::Null).is_empty());
    }
}
