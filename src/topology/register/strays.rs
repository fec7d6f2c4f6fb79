//! Asks a server whether its keys lie where weft will look for them.
//!
//! A first layout over servers that were filled by other rules would hide most of their keys without a word. So a shard counts as ready for
//! that layout only after a [`Sample`]. A server that withholds SCAN is taken for what the file says. Once there is a layout, no proxy samples.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::try_join_all;
use redis::RedisResult;
use redis::aio::MultiplexedConnection;
use tokio::time::Instant;
use tracing::warn;

use super::{Disagreement, Register};
use crate::topology::layout::{Layout, Sample};

impl Register {
    /// Samples each database of the server of `shard` that clients can select, by `layout`.
    ///
    /// # Errors
    /// The server does not answer, or refuses.
    pub async fn sample(&self, layout: &Layout, shard: &str, server: &mut MultiplexedConnection) -> RedisResult<Sample> {
        let keyspace: String = redis::cmd("INFO").arg("keyspace").query_async(server).await?;
        let filled = keyspace.lines().filter_map(|line| line.strip_prefix("db")?.split_once(':')?.0.parse().ok());
        let databases: Vec<u32> = filled.filter(|db| *db < self.file.databases.into()).collect();
        let count = (KEYS_MAX / databases.len().max(1)).clamp(KEYS_OF_DATABASE.0, KEYS_OF_DATABASE.1);
        let pages = try_join_all(databases.iter().map(|db| first_keys(server.clone(), *db, count))).await?;
        let (map, mut sample) = (layout.map(&self.file.affinity), Sample::default());
        let here = map.shard_named(shard);
        for (db, keys) in databases.into_iter().zip(pages) {
            sample.add(db, &keys, |key| map.locate(key).map(|(_, owner)| owner) != here);
        }
        Ok(sample)
    }

    /// Whether any shard is known to have a layout, or all are ready for the first one.
    pub fn is_confirmed(&self) -> bool {
        self.unconfirmed().is_empty()
    }

    /// Notes that `shard`, whose server has no layout, is ready for the first one. If the server cannot tell now, the next call asks again.
    pub(super) async fn vet(&self, shard: &str, server: &mut MultiplexedConnection) -> Result<(), Disagreement> {
        let refused = self.unconfirmed().get(shard).cloned();
        match refused {
            None => return Ok(()),
            Some(Some((when, refusal))) if when.elapsed() < REFUSAL_LASTS => return Err(refusal),
            Some(_) => {}
        }
        let layout = self.layout();
        // The only shard has all keys.
        let sample = if layout.members.len() == 1 { Ok(Sample::default()) } else { self.sample(&layout, shard, server).await };
        let mut unconfirmed = self.unconfirmed();
        // Another shard may have told its layout meanwhile.
        let Some(refused) = unconfirmed.get_mut(shard) else { return Ok(()) };
        match sample.map(|sample| (sample.finding(), sample.has_many())) {
            Err(error) if matches!(error.code(), None | Some("LOADING" | "BUSY")) => return Ok(()),
            Err(error) => warn!(shard, %error, "cannot sample whether the shard's keys lie where weft looks for them"),
            Ok((Some(finding), true)) if !self.file.accepts_strays => {
                let refusal = Disagreement::of_first_layout(shard, finding);
                // At the start, the process ends with this message.
                if refused.replace((Instant::now(), refusal.clone())).is_none() && self.spreads.load(Ordering::Relaxed) {
                    warn!(shard, "{refusal}");
                }
                return Err(refusal);
            }
            Ok((Some(finding), _)) => warn!(shard, "{finding}"),
            Ok((None, _)) => {}
        }
        unconfirmed.remove(shard);
        Ok(())
    }
}

impl Disagreement {
    /// The server of `shard` has many strays, as `finding` says, and the shards have no layout yet.
    pub fn of_first_layout(shard: &str, finding: String) -> Self {
        let remedy = "weft stores no layout. If one server has all the data, list only that one shard first, and add the others with \
            `weft reshard --add`. If twemproxy or another file has placed the keys, list the shards and rules as they were. To go on \
            without these keys, start weft once with `--accept-strays`";
        Self { shard: shard.into(), problem: finding, remedy: remedy.into() }
    }
}

/// About `count` keys of database `db`. SCAN's order has nothing to do with slots.
async fn first_keys(mut server: MultiplexedConnection, db: u32, count: usize) -> RedisResult<Vec<Vec<u8>>> {
    let mut scan = redis::cmd("SCAN");
    scan.arg(0).arg("COUNT").arg(count);
    let mut pipe = redis::pipe();
    // A user that needs only database 0 may lack the right to SELECT.
    match db {
        0 => pipe.add_command(scan),
        _ => pipe.cmd("SELECT").arg(db).ignore().add_command(scan).cmd("SELECT").arg(0).ignore(),
    };
    let ((_cursor, keys),): ((Vec<u8>, Vec<Vec<u8>>),) = pipe.query_async(&mut server).await?;
    Ok(keys)
}

/// How many keys are asked of a server, and the bounds for each of its databases. A thousand take it about a millisecond.
const KEYS_MAX: usize = 16_000;
const KEYS_OF_DATABASE: (usize, usize) = (50, 1000);

/// A running proxy asks a server that it cannot use several times a second. It repeats the sample only after this time.
const REFUSAL_LASTS: Duration = Duration::from_secs(5);
