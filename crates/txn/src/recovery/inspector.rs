//! Searches a shard: for weft's internal keys, in steps so small that its other clients do not notice, or for what its lock sets name.
//!
//! No search waits long for a shard that the control plane has found silent. A frozen shard would delay what the others have to tell.

use std::cell::Cell;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use weft_metrics::Health;
use weft_redis::resp::{Info, Proto, Request, Value};
use weft_redis::slot::Slot;
use weft_routing::route::Place;
use weft_routing::slot_map::{Mode, ShardId, SlotMap};
use weft_settings::threshold::Threshold;
use weft_shards::upstream::{self, Node};

use crate::outcome::ExecError;
use crate::protocol::fence::{self, Record};
use crate::protocol::{Participant, Script, TxnId, internal_keys, part};
use crate::shards::Shards;
use crate::shards::ground::Standing;

/// An internal key, and the participant that it belongs to.
pub(super) struct FoundKey {
    /// The key.
    pub(crate) key: Bytes,
    /// The participant that it belongs to.
    pub(crate) at: Participant,
}

impl FoundKey {
    fn at(map: &SlotMap, shard: ShardId, db: u32, key: &Value) -> Option<Self> {
        let key = key.text()?.clone();
        let slot = (map.mode() == Mode::Cluster).then(|| Slot::of(&key));
        Some(Self { key, at: part::participant(map, Place { slot, shard, db })? })
    }
}

/// Where a scan goes on: a database, and the server's cursor in it. The default is the beginning.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Position {
    db: u32,
    cursor: u64,
}

impl Position {
    /// Reads what [`note`](Self::note) has written.
    pub(super) fn of(note: &[u8]) -> Option<Self> {
        let (db, cursor) = std::str::from_utf8(note).ok()?.split_once(' ')?;
        Some(Self { db: db.parse().ok()?, cursor: cursor.parse().ok()? })
    }

    /// The position as a text for the next proxy.
    pub(super) fn note(self) -> String {
        format!("{} {}", self.db, self.cursor)
    }
}

/// Reads weft's keys at the shards, for the other parts of recovery.
pub(crate) struct Inspector {
    pub(super) shards: Rc<Shards>,
}

impl Inspector {
    /// Reads the record of `tid`; `None` if its shard does not tell.
    pub(crate) async fn inspect(&self, tid: TxnId, at: &Participant) -> Option<Record> {
        let target = self.shards.target(at, None)?;
        let reply = target.eval(Proto::Resp2, Script::Inspect, &fence::inspect(tid, at)).await.ok()?;
        fence::answer(&reply).ok()
    }

    pub(super) async fn ask(&self, at: &Participant, words: &[impl AsRef<[u8]>]) -> Option<Value> {
        Value::parse(&self.shards.target(at, None)?.call(Proto::Resp2, &[Request::new(words)]).await.ok()?.pop()?).ok()
    }

    /// Calls `visit` with the records on the primary of `shard`, page by page, until it returns [`Walk::Enough`]. `None` if the shard does
    /// not answer.
    pub(super) async fn walk_records(&self, shard: ShardId, visit: impl AsyncFnMut(Vec<FoundKey>) -> Walk) -> Option<()> {
        self.walk(shard, RECORDS, Duration::ZERO, &Cell::default(), visit).await
    }

    /// The same for the internal keys that match `pattern`, with `pause` between two pages. It moves `position` on, and from the end to
    /// the beginning.
    pub(super) async fn walk(
        &self,
        shard: ShardId,
        pattern: &str,
        pause: Duration,
        position: &Cell<Position>,
        mut visit: impl AsyncFnMut(Vec<FoundKey>) -> Walk,
    ) -> Option<()> {
        let (map, from) = (self.shards.upstreams.map(), position.get());
        for (db, _) in self.databases(shard).await?.into_iter().filter(|(db, _)| *db >= from.db) {
            let mut cursor = if db == from.db { from.cursor } else { 0 };
            loop {
                let scan = ["SCAN", &cursor.to_string(), "MATCH", pattern, "COUNT", PAGE_KEYS];
                let page = self.unless_silent(shard, self.read_in(shard, db, &scan)).await?;
                let [next, keys] = page.items()? else { return None };
                let walk = visit(keys.items()?.iter().filter_map(|key| FoundKey::at(&map, shard, db, key)).collect()).await;
                cursor = std::str::from_utf8(next.text()?).ok()?.parse().ok()?;
                position.set(Position { db: db.saturating_add((cursor == 0).into()), cursor });
                match (walk, cursor) {
                    (Walk::Enough, _) => return Some(()),
                    (Walk::On, 0) => break,
                    (Walk::On, _) => tokio::time::sleep(pause).await,
                }
            }
        }
        position.take();
        Some(())
    }

    /// The reply to `read` in database `db`. An idle proxy keeps a connection for database 0 only, so a script takes it to the others.
    pub(super) async fn read_in(&self, shard: ShardId, db: u32, read: &[&str]) -> Option<Value> {
        let target = self.shards.target_at(Place { slot: None, shard, db: 0 })?;
        if db != 0 {
            let request = Script::Page.call(&[""; 0], &[&[db.to_string().as_str()], read].concat());
            let page = Value::parse(&target.eval(Proto::Resp2, Script::Page, &request).await.ok()?).ok()?;
            // A server may refuse scripts.
            if page.error().is_none() {
                return Some(page);
            }
        }
        ask(target.node(), db, &Request::new(read)).await
    }

    /// The databases of `shard` that have keys, each with their number; `None` if it does not answer.
    pub(super) async fn databases(&self, shard: ShardId) -> Option<Vec<(u32, i64)>> {
        if self.shards.abilities().keep_to_one_slot() {
            // Its INFO may lack the section.
            return self.unless_silent(shard, async { Some(vec![(0, self.shards.size(shard).await.ok()?)]) }).await;
        }
        let node = self.shards.upstreams.primary(shard)?;
        let info = self.unless_silent(shard, ask(&node, 0, &Request::new(&["INFO", "keyspace"]))).await?;
        Some(info.text().map(|text| Info::new(text).databases().collect()).unwrap_or_default())
    }

    /// The lock sets, record indexes and other keys of `shard` that list transactions, however many keys it has; `None` if it does not
    /// tell.
    pub(super) async fn lists(&self, shard: ShardId) -> Option<Vec<FoundKey>> {
        let (ground, map) = (self.shards.ground(shard, None)?, self.shards.upstreams.map());
        let reply = self.unless_silent(shard, async { self.shards.call_ground(&ground, Script::Lists, &[]).await.ok() }).await?;
        let list = |found: &Value| match found.items()? {
            [db, key] => FoundKey::at(&map, shard, db.integer()?.try_into().ok()?, key),
            _ => None,
        };
        Some(Value::parse(&reply).ok()?.items()?.iter().filter_map(list).collect())
    }

    /// The transactions that are prepared at `shard`, however many keys it has; `None` if it does not answer. Some may have ended since.
    /// A slot that is moving key by key is left out.
    pub(super) async fn prepared(&self, shard: ShardId) -> Option<Vec<Standing>> {
        let Some(ground) = self.shards.ground(shard, None) else { return Some(Vec::new()) };
        match self.unless_silent(shard, async { Some(self.shards.call_ground(&ground, Script::Standing, &[]).await) }).await? {
            Ok(reply) => Some(ground.found(&reply).ok()?.0),
            // Without the script, any record may be a prepared one.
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
        self.walk_records(shard, visit).await?;
        Some(records)
    }

    /// The answer to `question`, which goes to `shard`. `None` as soon as it is late and the shard is known to be silent.
    pub(super) async fn unless_silent<T>(&self, shard: ShardId, question: impl Future<Output = Option<T>>) -> Option<T> {
        let mut question = pin!(question);
        loop {
            match tokio::time::timeout(SILENT_WAIT.duration(), &mut question).await {
                Ok(answer) => return answer,
                Err(_) if self.is_silent(shard) || self.shards.health(shard) == Health::Silent => return None,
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
const RECORDS: &str = "__weft:*t:*";

async fn ask(node: &Rc<Node>, db: u32, request: &Request) -> Option<Value> {
    let reply = upstream::call(&node.shared(db, Proto::Resp2), std::slice::from_ref(request)).await.ok()?.pop()?;
    Value::parse(&reply).ok()
}

/// How many keys a shard checks in one step: this takes it a fraction of a millisecond.
const PAGE_KEYS: &str = "500";

/// A shard that has just come back answers within this time.
const SILENT_WAIT: Threshold = Threshold::from_millis(250);
