//! Asks a server whether its keys lie where weft will look for them.
//!
//! A layout over a server that was filled by other rules would hide keys without a word. So a server gets its first layout only after a
//! search of all its keys. A server that withholds SCAN is taken for what the file says.
//!
//! Of several wefts that start together, one scans and the others wait. While a shard does not answer, weft only samples the others. At any
//! later time, the command `weft check --shards` scans all keys, and `weft doctor` samples 1,000 of each database.

use std::time::Duration;

use futures::future::try_join_all;
use redis::RedisResult;
use redis::aio::MultiplexedConnection;
use tokio::time::sleep;
use weft_redis::resp::Info;
use weft_routing::route::is_internal;
use weft_settings::affinity::Rule;

use super::{Disagreement, Register};
use crate::topology::layout::{Head, KEY, Layout, Phase, Sample};

/// How many keys of a server are searched for strays.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Extent {
    /// The first of each database. SCAN's order has nothing to do with slots.
    Sample,
    /// All, or those up to the first page that has a stray.
    AllKeys,
}

impl Register {
    /// Searches each database of the server of `shard` that clients can select, by `layout`. Keys that may be the copies of a reshard do
    /// not count.
    ///
    /// # Errors
    /// The server does not answer, or refuses.
    pub async fn search(&self, layout: &Layout, shard: &str, extent: Extent, server: &mut MultiplexedConnection) -> RedisResult<Sample> {
        let mut sample = Sample::default();
        if layout.is_shared() || layout.cluster.is_some() {
            // The keys of the other pools would look like strays. A cluster has none.
            return Ok(sample);
        }
        let map = layout.map(&self.file.affinity);
        let here = map.shard_named(shard);
        let is_copy = copies(layout, shard, &self.file.affinity);
        let mut add = |db, mut keys: Vec<Vec<u8>>| {
            keys.retain(|key| !is_copy(key));
            sample.add(db, &keys, |key| map.locate(key).map(|(_, owner)| owner) != here);
            sample.has_strays()
        };
        if extent == Extent::AllKeys {
            self.scan_until(server, &mut add).await?;
        } else {
            for (db, keys) in self.some_keys(server).await? {
                add(db, keys);
            }
        }
        // A reshard has begun or gone on meanwhile, so the server may have the copies of a later step.
        if sample.has_strays() && (layout.reshard.is_some() || extent == Extent::AllKeys) && Self::has_newer(layout, server).await? {
            return Ok(Sample::default());
        }
        Ok(sample)
    }

    /// Whether the static shard of `server` has stored a later epoch than that of `layout`.
    ///
    /// # Errors
    /// The server does not answer, or refuses.
    pub async fn has_newer(layout: &Layout, server: &mut MultiplexedConnection) -> RedisResult<bool> {
        let stored: Vec<u8> = redis::cmd(Head::READ[0]).arg(&Head::READ[1..]).query_async(server).await?;
        Ok(Head::parse(&stored).is_some_and(|head| head.epoch > layout.epoch))
    }

    /// Whether `server` has any key but weft's own.
    pub(super) async fn has_client_keys(&self, server: &mut MultiplexedConnection) -> RedisResult<bool> {
        self.scan_until(server, |_, keys| keys.iter().any(|key| !is_internal(key))).await
    }

    /// Some keys of each database of `server` that clients can select, with its number.
    pub(super) async fn some_keys(&self, server: &mut MultiplexedConnection) -> RedisResult<Vec<(u32, Vec<Vec<u8>>)>> {
        let databases = self.filled_databases(server).await?;
        let count = (SAMPLE_KEYS_MAX / databases.len().max(1)).clamp(SAMPLE_KEYS_OF_DATABASE_MIN, PAGE_KEYS);
        let pages = try_join_all(databases.iter().map(|db| page(server.clone(), *db, 0, count))).await?;
        Ok(databases.into_iter().zip(pages.into_iter().map(|(_, keys)| keys)).collect())
    }

    /// Gives `is_found` one page of keys after the other, with the number of their database. Returns whether it has said yes.
    async fn scan_until(
        &self,
        server: &mut MultiplexedConnection,
        mut is_found: impl FnMut(u32, Vec<Vec<u8>>) -> bool,
    ) -> RedisResult<bool> {
        for db in self.filled_databases(server).await? {
            let mut cursor = 0;
            loop {
                let (next, keys) = page(server.clone(), db, cursor, PAGE_KEYS).await?;
                if is_found(db, keys) {
                    return Ok(true);
                }
                if next == 0 {
                    break;
                }
                cursor = next;
            }
        }
        Ok(false)
    }

    async fn filled_databases(&self, server: &mut MultiplexedConnection) -> RedisResult<Vec<u32>> {
        let keyspace: String = redis::cmd("INFO").arg("keyspace").query_async(server).await?;
        let filled = Info::new(&keyspace).databases().map(|(db, _)| db);
        Ok(filled.filter(|db| *db < self.file.databases.into()).collect())
    }
}

impl Disagreement {
    /// The server of `shard` has strays, as `finding` says, and the shards have no layout yet.
    pub fn of_first_layout(shard: &str, finding: String) -> Self {
        let remedy = "weft stores no layout. If one server has all the data, list only that one shard first, and add the others with \
            `weft reshard --add`. If twemproxy or another file has placed the keys, list the shards and rules as they were. To go on \
            without these keys, start weft once with `--accept-strays`";
        Self { shard: shard.into(), problem: finding, remedy: remedy.into() }
    }

    /// The server of `shard` has strays, as `finding` says, and lacks the layout that other shards have.
    pub(super) fn of_newcomer(shard: &str, finding: String) -> Self {
        let remedy = "the other shards have a layout, and weft does not store it at this server. Check the shard's address. If this server \
            has all the data, list only that one shard first, and add empty servers with `weft reshard --add`. To go on without these \
            keys, delete them, or start weft once with `--accept-strays`";
        Self { shard: shard.into(), problem: finding, remedy: remedy.into() }
    }
}

/// Runs `search` while no other weft does, by a lease at `server`. `None` if that server gets a layout first, which makes it needless.
///
/// The lease only saves work. So a weft that cannot take it searches without one, and a weft that stalls may lose it.
pub(super) async fn alone<T>(mut server: MultiplexedConnection, search: impl Future<Output = T>) -> Option<T> {
    let mut take = redis::cmd("SET");
    take.arg(LEASE_KEY).arg(1).arg("NX").arg("PX").arg(LEASE_MS);
    tracing::info!("searching all keys for strays before the layout is stored; one weft does that for all");
    while !take.query_async::<bool>(&mut server).await.unwrap_or(true) {
        sleep(LEASE_POLL).await;
        if has_layout(&mut server).await {
            return None;
        }
    }
    let renewals = async {
        while !has_layout(&mut server).await {
            let _ = redis::cmd("PEXPIRE").arg(LEASE_KEY).arg(LEASE_MS).exec_async(&mut server).await;
            sleep(LEASE_POLL).await;
        }
    };
    let found = tokio::select! {
        found = search => Some(found),
        () = renewals => None,
    };
    // Otherwise it expires.
    let _ = redis::cmd("DEL").arg(LEASE_KEY).exec_async(&mut server).await;
    found
}

/// False too if `server` does not tell.
pub(super) async fn has_layout(server: &mut MultiplexedConnection) -> bool {
    redis::cmd("EXISTS").arg(KEY).query_async(server).await.unwrap_or(false)
}

/// A test for the keys at `shard` that the step of `layout` may have copied there, or has not yet deleted there after its switch.
fn copies(layout: &Layout, shard: &str, rules: &[Rule]) -> impl Fn(&[u8]) -> bool + use<> {
    let moving = layout.step().filter(|step| step.involves(shard)).map(|step| {
        let after = layout.switched(0).map(rules);
        (step.clone(), after.shard_named(shard), after)
    });
    move |key| {
        let Some((step, here, after)) = &moving else { return false };
        after.locate(key).is_some_and(|(slot, owner)| step.has(slot) && (step.phase == Phase::Cleaning || Some(owner) == *here))
    }
}

/// About `count` keys of database `db` from `cursor` on, and the next cursor.
async fn page(mut server: MultiplexedConnection, db: u32, cursor: u64, count: usize) -> RedisResult<(u64, Vec<Vec<u8>>)> {
    let mut scan = redis::cmd("SCAN");
    scan.arg(cursor).arg("COUNT").arg(count);
    let mut pipe = redis::pipe();
    // A user that needs only database 0 may lack the right to SELECT.
    match db {
        0 => pipe.add_command(scan),
        _ => pipe.cmd("SELECT").arg(db).ignore().add_command(scan).cmd("SELECT").arg(0).ignore(),
    };
    let (page,): ((u64, Vec<Vec<u8>>),) = pipe.query_async(&mut server).await?;
    Ok(page)
}

/// So many keys take a server about a millisecond.
const PAGE_KEYS: usize = 1000;

const SAMPLE_KEYS_MAX: usize = 16_000;
const SAMPLE_KEYS_OF_DATABASE_MIN: usize = 50;

/// Exists while a weft searches. Its value is the version of this convention.
const LEASE_KEY: &str = "__weft:search";
const LEASE_MS: u64 = 5000;
const LEASE_POLL: Duration = Duration::from_millis(200);
