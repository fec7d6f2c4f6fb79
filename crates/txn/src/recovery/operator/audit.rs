//! Counts the notes of torn transactions at the shards, for `weft doctor` and the console. It writes nothing.
//!
//! It reads the record indexes instead of scanning the keys, so its cost does not grow with the data.

use std::cell::{Cell, RefCell};
use std::collections::HashSet;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use futures::{StreamExt as _, stream};
use weft_metrics::Losses;
use weft_routing::slot_map::ShardId;

use super::Operator;
use crate::protocol::tear::Span;
use crate::protocol::{Participant, TxnId, internal_keys};
use crate::recovery::inspector::{FoundKey, Inspector};
use crate::recovery::sweeper::tids;

impl Operator {
    /// The losses that are noted at the shards. The result lacks those that a shard does not report in time.
    pub async fn losses(&self) -> Losses {
        let audit = Audit { inspector: &self.inspector, torn: RefCell::default(), has_unvouched: Cell::new(false) };
        let shards = self.shards.upstreams.map().ids().map(|shard| self.inspector.unless_silent(shard, audit.read_shard(shard)));
        let _ = tokio::time::timeout(AUDIT_TIME_MAX, join_all(shards)).await;
        Losses { torn: audit.torn.take().len() as u64, has_unvouched: audit.has_unvouched.get() }
    }
}

/// What one pass over the shards has found so far.
struct Audit<'a> {
    inspector: &'a Inspector,
    /// A transaction has a note at each participant that has lost its part.
    torn: RefCell<HashSet<TxnId>>,
    has_unvouched: Cell<bool>,
}

impl Audit<'_> {
    async fn read_shard(&self, shard: ShardId) -> Option<()> {
        let Some(mut indexes) = self.inspector.lists(shard).await else {
            // The server has refused the script that lists the record indexes.
            for (at, tid) in self.inspector.records(shard).await? {
                self.read_record(tid, &at).await;
            }
            return Some(());
        };
        indexes.retain(|list| list.key == internal_keys::record_index(&list.at));
        stream::iter(indexes).map(|index| self.read_index(index)).buffer_unordered(INDEXES_AT_ONCE).count().await;
        Some(())
    }

    async fn read_index(&self, index: FoundKey) -> Option<()> {
        let mut cursor = Bytes::from_static(b"0");
        loop {
            let page = self.inspector.ask(&index.at, &[&b"SSCAN"[..], &index.key, &cursor, b"COUNT", b"100"]).await?;
            let [next, members] = page.items()? else { return None };
            join_all(tids(members).map(|tid| self.read_record(tid, &index.at))).await;
            cursor = next.text()?.clone();
            if cursor.as_ref() == b"0" {
                return Some(());
            }
        }
    }

    async fn read_record(&self, tid: TxnId, at: &Participant) {
        let Some(record) = self.inspector.inspect(tid, at).await else { return };
        if Span::noted_in(&record).is_some() {
            self.has_unvouched.set(true);
        } else if record.is_torn() {
            self.torn.borrow_mut().insert(tid);
        }
    }
}

const AUDIT_TIME_MAX: Duration = Duration::from_secs(10);

/// A node of a cluster has a record index for each slot.
const INDEXES_AT_ONCE: usize = 16;
