//! Measures how many keys and bytes a whole reshard moves between the shards, from all keys or from a sample.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use bytes::Bytes;
use weft_redis::resp::{Request, Value};
use weft_routing::slot_map::SlotMap;

use crate::copier::{Scan, Server, Servers};
use crate::job::Progress;

/// Shards are named by their positions.
#[derive(Default)]
pub(super) struct Flows {
    /// By source and target.
    pub(super) between: BTreeMap<(usize, usize), Flow>,
    /// The few keys that take a notable part of their shard: the size, the database, the name, and the shard afterwards.
    pub(super) largest: BTreeSet<(u64, u32, Bytes, usize)>,
}

#[derive(Clone, Copy, Default)]
pub(super) struct Flow {
    pub(super) keys: f64,
    pub(super) bytes: f64,
}

impl Flows {
    /// Measures the way of `servers` to `goal`, from about `keys_max` of each database, at most `rate` in a second.
    pub(super) async fn measure(servers: &mut Servers, goal: &SlotMap, keys_max: usize, rate: Option<u64>) -> Result<Self> {
        let mut this = Self::default();
        let progress = Progress::new("keys measured", servers.sum(Server::size), rate);
        for at in 0..servers.all.len() {
            let mut targets = vec![Flow::default(); servers.all.len()];
            for (db, size) in Vec::from_iter(servers.all[at].sizes()) {
                let seen = this.sample(servers, (at, db), goal, keys_max, &progress).await?;
                let count: f64 = seen.iter().map(|flow| flow.keys).sum();
                let weight = if count < keys_max as f64 { 1.0 } else { size as f64 / count };
                for (target, flow) in targets.iter_mut().zip(seen) {
                    target.keys += weight * flow.keys;
                    target.bytes += weight * flow.bytes;
                }
            }
            // One large key in the sample must not stand for more than the server has.
            let total: f64 = targets.iter().map(|flow| flow.bytes).sum();
            let scale = (servers.all[at].memory().data as f64 / total.max(1.0)).min(1.0);
            for (to, flow) in targets.into_iter().enumerate().filter(|(to, flow)| *to != at && flow.keys > 0.0) {
                this.between.insert((at, to), Flow { bytes: scale * flow.bytes, ..flow });
            }
        }
        Ok(this)
    }

    /// The bytes that the shard `at` gets.
    pub(super) fn incoming(&self, at: usize) -> u64 {
        self.between.iter().filter(|((_, to), _)| *to == at).map(|(_, flow)| flow.bytes as u64).sum()
    }

    /// The bytes that it gives away.
    pub(super) fn outgoing(&self, at: usize) -> u64 {
        self.between.iter().filter(|((from, _), _)| *from == at).map(|(_, flow)| flow.bytes as u64).sum()
    }

    /// The first keys of one database of the shard `at`, by their shards afterwards.
    async fn sample(
        &mut self,
        servers: &mut Servers,
        (at, db): (usize, u32),
        goal: &SlotMap,
        keys_max: usize,
        progress: &Progress,
    ) -> Result<Vec<Flow>> {
        let notable_bytes = servers.all[at].memory().data / NOTABLE_DIVISOR;
        let mut targets = vec![Flow::default(); servers.all.len()];
        let mut scan = Scan::new(&["SCAN"], &[], &mut servers.all[at]).await?.within(Some(db));
        let mut count = 0;
        while count < keys_max
            && let Some((_, keys)) = scan.next(&mut servers.all[at], progress).await?
        {
            count += keys.len();
            let errands = keys.iter().map(|key| (at, vec![Request::new(&[&b"MEMORY"[..], b"USAGE", key])])).collect();
            for (key, (_, replies)) in keys.iter().zip(servers.send(db, errands).await?) {
                let bytes = replies.first().and_then(Value::integer).unwrap_or(0).unsigned_abs();
                let is_wanted = servers.wants(at, key);
                let target = if is_wanted { servers.position(goal.locate(key).map(|(_, owner)| owner))? } else { at };
                targets[target].keys += 1.0;
                targets[target].bytes += bytes as f64;
                if is_wanted && bytes > notable_bytes {
                    self.largest.insert((bytes, db, Bytes::copy_from_slice(key), target));
                }
                if self.largest.len() > LARGEST_MAX {
                    self.largest.pop_first();
                }
            }
            progress.advance(keys.len(), keys.len()).await;
        }
        Ok(targets)
    }
}

const NOTABLE_DIVISOR: u64 = 10;
const LARGEST_MAX: usize = 5;
