//! Asks a server whether its keys lie where weft will look for them.
//!
//! A layout over a server that was filled by other rules would hide most of its keys without a word. So a server that lacks the layout gets
//! it only after a [`Sample`]. A server that withholds SCAN is taken for what the file says.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::try_join_all;
use redis::RedisResult;
use redis::aio::MultiplexedConnection;
use tokio::time::Instant;
use tracing::warn;
use weft_redis::resp::Info;
use weft_settings::affinity::Rule;

use super::{Disagreement, Register};
use crate::topology::layout::{Head, Layout, Phase, Sample};

/// What the last sample of a shard has shown.
#[derive(Debug)]
pub(super) struct Verdict {
    /// The run ID of the server, and the origin and the epoch of the layout. The verdict holds for no others.
    subject: (String, u64, u64),
    /// If the server has many strays: when it was refused, and why.
    refusal: Option<(Instant, Disagreement)>,
}

impl Register {
    /// Samples each database of the server of `shard` that clients can select, by `layout`. Keys that may be the copies of a reshard do
    /// not count.
    ///
    /// # Errors
    /// The server does not answer, or refuses.
    pub async fn sample(&self, layout: &Layout, shard: &str, server: &mut MultiplexedConnection) -> RedisResult<Sample> {
        if layout.is_shared() || layout.cluster.is_some() {
            // The keys of the other pools would look like strays. A cluster has none.
            return Ok(Sample::default());
        }
        let (map, mut sample) = (layout.map(&self.file.affinity), Sample::default());
        let here = map.shard_named(shard);
        let is_copy = copies(layout, shard, &self.file.affinity);
        for (db, mut keys) in self.some_keys(server).await? {
            keys.retain(|key| !is_copy(key));
            sample.add(db, &keys, |key| map.locate(key).map(|(_, owner)| owner) != here);
        }
        // The reshard has gone on meanwhile, so the server may have the copies of a later step.
        if layout.reshard.is_some() && Self::has_newer(layout, server).await? {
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

    /// Some keys of each database of `server` that clients can select, with its number.
    pub(super) async fn some_keys(&self, server: &mut MultiplexedConnection) -> RedisResult<Vec<(u32, Vec<Vec<u8>>)>> {
        let keyspace: String = redis::cmd("INFO").arg("keyspace").query_async(server).await?;
        let filled = Info::new(&keyspace).databases().map(|(db, _)| db);
        let databases: Vec<u32> = filled.filter(|db| *db < self.file.databases.into()).collect();
        let count = (KEYS_MAX / databases.len().max(1)).clamp(KEYS_OF_DATABASE.0, KEYS_OF_DATABASE.1);
        let pages = try_join_all(databases.iter().map(|db| first_keys(server.clone(), *db, count))).await?;
        Ok(databases.into_iter().zip(pages).collect())
    }

    /// Whether any shard is known to have a layout, or all are ready for the first one.
    pub fn is_confirmed(&self) -> bool {
        self.unconfirmed().is_empty()
    }

    /// Whether the server of `shard`, which has no layout, is ready for `layout`. If the server cannot tell now, the next call asks again.
    pub(super) async fn vet(
        &self,
        layout: &Layout,
        shard: &str,
        run: &str,
        server: &mut MultiplexedConnection,
    ) -> Result<bool, Disagreement> {
        let subject = (run.to_owned(), layout.origin, layout.epoch);
        // The remedy changes when another shard tells its layout.
        let refuse = |finding| if self.is_confirmed() { Disagreement::of_newcomer } else { Disagreement::of_first_layout }(shard, finding);
        let was_refused = match self.verdicts().get(shard).filter(|verdict| verdict.subject == subject).map(|verdict| &verdict.refusal) {
            Some(None) => return Ok(true),
            Some(Some((when, refusal))) if when.elapsed() < REFUSAL_LASTS => return Err(refuse(refusal.problem.clone())),
            verdict => verdict.is_some(),
        };
        // The only shard has all keys, and the copies of a reshard look like strays.
        let is_needless = layout.members.len() == 1 || layout.reshard.is_some() || layout.member(shard).is_none();
        let sample = if is_needless { Ok(Sample::default()) } else { self.sample(layout, shard, server).await };
        // Another shard may have told its layout meanwhile.
        if *self.layout() != *layout {
            return Ok(false);
        }
        match sample.map(|sample| (sample.finding(), sample.has_many())) {
            Err(error) if matches!(error.code(), None | Some("LOADING" | "BUSY")) => return Ok(false),
            Err(error) => warn!(shard, %error, "cannot sample whether the shard's keys lie where weft looks for them"),
            Ok((Some(finding), true)) if !self.file.accepts_strays => {
                let refusal = refuse(finding);
                // At the start, the process ends with this message.
                if !was_refused && self.spreads.load(Ordering::Relaxed) {
                    warn!(shard, "{refusal}");
                }
                self.verdicts().insert(shard.into(), Verdict { subject, refusal: Some((Instant::now(), refusal.clone())) });
                return Err(refusal);
            }
            Ok((Some(finding), _)) => warn!(shard, "{finding}"),
            Ok((None, _)) => {}
        }
        self.verdicts().insert(shard.into(), Verdict { subject, refusal: None });
        self.unconfirmed().remove(shard);
        Ok(true)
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

    /// The server of `shard` has many strays, as `finding` says, and lacks the layout that other shards have.
    fn of_newcomer(shard: &str, finding: String) -> Self {
        let remedy = "the other shards have a layout, and weft does not store it at this server. Check the shard's address. If this server \
            has all the data, list only that one shard first, and add empty servers with `weft reshard --add`. To go on without these \
            keys, start weft once with `--accept-strays`";
        Self { shard: shard.into(), problem: finding, remedy: remedy.into() }
    }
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
