//! Takes and releases the keys of many slots of a node in one request, as [`step::bundle`](crate::step::bundle) does other steps.

use std::collections::BTreeMap;

use bytes::Bytes;
use weft_redis::resp::{Pieces, Proto, elements};
use weft_routing::route::{Place, Site};
use weft_routing::slot_map::SlotMap;
use weft_settings::ways::Optimization;
use weft_shards::upstream::{UpstreamError, give_way};

use crate::failpoint::{self, Deed, Moment};
use crate::outcome::ExecError;
use crate::policy::Policy;
use crate::protocol::bundle::{self, DONE, STEPS_MAX, Unlocking};
use crate::protocol::{Batch, Script, Terms, TxnId};
use crate::shards::Shards;

/// Batches that travel together, or a single one.
pub(super) type Bundle<'a> = Vec<&'a Batch>;

/// When a hold uses the scripts for bundles. They cost a shard less, but it takes another round trip to learn why they have refused.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Bundling {
    /// If it has many slots.
    ManySlots,
    /// Even at a single participant, because it seldom meets a lock.
    Always,
}

/// What the release of a hold has to know.
#[derive(Clone, Copy)]
pub(super) struct Release {
    pub(super) tid: TxnId,
    pub(super) bundling: Bundling,
    /// The hold has taken all locks of its batches, and has sent no prepare. A shard then need not look at each lock.
    pub(super) is_intact: bool,
}

/// The bundle that begins with number `from` of `batches`, in their order.
pub(super) fn in_order<'a>(map: &SlotMap, batches: &'a [(Place, Batch)], from: usize) -> Bundle<'a> {
    let (site, next) =
        (|placed: &_| site(map, placed, batches.len(), Bundling::ManySlots), &batches[from..batches.len().min(from + STEPS_MAX)]);
    let run = next.chunk_by(|one, next| site(one).is_some() && site(one) == site(next)).next();
    run.into_iter().flatten().map(|(_, batch)| batch).collect()
}

/// Divides `batches` into bundles, one for each shard in turn, so that all shards work at the same time.
pub(super) fn in_turn<'a>(map: &SlotMap, batches: &'a [(Place, Batch)], bundling: Bundling) -> Vec<Bundle<'a>> {
    let mut shards: BTreeMap<Option<Site>, Bundle<'a>> = BTreeMap::new();
    batches.iter().for_each(|placed| shards.entry(site(map, placed, batches.len(), bundling)).or_default().push(&placed.1));
    let mut turns = Vec::from_iter(shards.iter().flat_map(|(shard, all)| all.chunks(shard.map_or(1, |_| STEPS_MAX)).enumerate()));
    turns.sort_by_key(|(turn, _)| *turn);
    turns.into_iter().map(|(_, bundle)| bundle.to_vec()).collect()
}

/// The site where one of so many `members` can join a bundle.
fn site(map: &SlotMap, (place, batch): &(Place, Batch), members: usize, bundling: Bundling) -> Option<Site> {
    let pays = Policy::bundles(members) || bundling == Bundling::Always;
    (pays && bundle::fits(batch)).then(|| place.followed(map).site())
}

/// Holds the keys of the first batches. Returns the rest, the first of which has to be asked alone.
pub(super) async fn hold<'a, 'b>(
    shards: &Shards,
    terms: &Terms,
    batches: &'a [&'b Batch],
    bundling: Bundling,
) -> Result<&'a [&'b Batch], ExecError> {
    let request = || {
        batches.iter().for_each(|_| failpoint::hit(Moment::Before(Deed::Hold)));
        bundle::holds(terms, batches)
    };
    // After a lost reply the locks may be taken: the caller releases them like the others.
    let answers = call(shards, Script::Holds, batches, bundling, request).await.map_err(|_| ExecError::Unreachable)?;
    let held = answers.iter().zip(batches).take_while(|(answer, _)| *answer == DONE).count();
    (0..held).for_each(|_| failpoint::hit(Moment::After(Deed::Hold)));
    Ok(&batches[held..])
}

/// Releases the keys of `batches`. Returns those that have to be asked alone.
pub(super) async fn unlock<'a>(shards: &Shards, release: Release, mut batches: Bundle<'a>) -> Bundle<'a> {
    // After an eviction, the lock set may name a transaction that has lost a lock.
    let unlocking = if release.is_intact && !shards.abilities().evicts { Unlocking::Intact } else { Unlocking::Unsure };
    let answers = call(shards, Script::Unlocks, &batches, release.bundling, || bundle::unlocks(release.tid, &batches, unlocking)).await;
    let mut answers = answers.into_iter().flatten();
    batches.retain(|_| answers.next().is_none_or(|answer| answer != DONE));
    batches
}

/// The answers of `script`. There are none if it was not sent, or has not run.
async fn call(
    shards: &Shards,
    script: Script,
    batches: &[&Batch],
    bundling: Bundling,
    request: impl FnOnce() -> Pieces,
) -> Result<Vec<Bytes>, UpstreamError> {
    let pays = batches.len() > 1 || bundling == Bundling::Always;
    let fits = batches.iter().all(|batch| (1..=KEYS_MAX).contains(&batch.keys.len()));
    if !pays || !fits || !Optimization::Bundles.is_allowed() || !shards.abilities().allow_bundles() {
        return Ok(Vec::new());
    }
    let Some(target) = batches.first().and_then(|batch| shards.target(&batch.participant, None)) else { return Ok(Vec::new()) };
    give_way().await;
    match target.eval(Proto::Resp2, script, &request()).await {
        Ok(reply) => Ok(elements(&reply).ok().flatten().unwrap_or_default()),
        Err(UpstreamError::NotSent) if target.node().is_closed() => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}

/// The scripts pass two names for each key to one command, and Lua's stack holds 8,000 values.
const KEYS_MAX: usize = 1024;
