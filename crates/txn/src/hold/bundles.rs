//! Takes and releases the keys of many slots of a node in one request, as [`step::bundle`](crate::step::bundle) does other steps.

use std::collections::BTreeMap;

use bytes::Bytes;
use weft_redis::resp::{Pieces, Proto, elements};
use weft_shards::route::{Place, Site};
use weft_shards::topology::SlotMap;
use weft_shards::upstream::{UpstreamError, give_way};

use crate::failpoint::{self, Deed, Moment};
use crate::outcome::ExecError;
use crate::policy::Policy;
use crate::protocol::bundle::{self, DONE, STEPS_MAX};
use crate::protocol::{Batch, Script, Terms, TxnId};
use crate::shards::Shards;

/// Batches that travel together, or a single one.
pub(super) type Bundle<'a> = Vec<&'a Batch>;

/// The bundle that begins with number `from` of `batches`, in their order.
pub(super) fn in_order<'a>(map: &SlotMap, batches: &'a [(Place, Batch)], from: usize) -> Bundle<'a> {
    let (site, next) = (|placed: &_| site(map, placed, batches.len()), &batches[from..batches.len().min(from + STEPS_MAX)]);
    let run = next.chunk_by(|one, next| site(one).is_some() && site(one) == site(next)).next();
    run.into_iter().flatten().map(|(_, batch)| batch).collect()
}

/// Divides `batches` into bundles, one for each shard in turn, so that all shards work at the same time.
pub(super) fn in_turn<'a>(map: &SlotMap, batches: &'a [(Place, Batch)]) -> Vec<Bundle<'a>> {
    let mut shards: BTreeMap<Option<Site>, Bundle<'a>> = BTreeMap::new();
    batches.iter().for_each(|placed| shards.entry(site(map, placed, batches.len())).or_default().push(&placed.1));
    let mut turns = Vec::from_iter(shards.iter().flat_map(|(shard, all)| all.chunks(shard.map_or(1, |_| STEPS_MAX)).enumerate()));
    turns.sort_by_key(|(turn, _)| *turn);
    turns.into_iter().map(|(_, bundle)| bundle.to_vec()).collect()
}

/// The site where one of so many `members` can join a bundle.
fn site(map: &SlotMap, (place, batch): &(Place, Batch), members: usize) -> Option<Site> {
    (Policy::bundles(members) && bundle::fits(batch)).then(|| place.followed(map).site())
}

/// Holds the keys of the first batches. Returns the rest, the first of which has to be asked alone.
pub(super) async fn hold<'a, 'b>(shards: &Shards, terms: &Terms, batches: &'a [&'b Batch]) -> Result<&'a [&'b Batch], ExecError> {
    let request = || {
        batches.iter().for_each(|_| failpoint::hit(Moment::Before(Deed::Hold)));
        bundle::holds(terms, batches)
    };
    // After a lost reply the locks may be taken: the caller releases them like the others.
    let answers = call(shards, Script::Holds, batches, request).await.map_err(|_| ExecError::Unreachable)?;
    let held = answers.iter().zip(batches).take_while(|(answer, _)| *answer == DONE).count();
    (0..held).for_each(|_| failpoint::hit(Moment::After(Deed::Hold)));
    Ok(&batches[held..])
}

/// Releases the keys of `batches`. Returns those that have to be asked alone.
pub(super) async fn unlock<'a>(shards: &Shards, tid: TxnId, mut batches: Bundle<'a>) -> Bundle<'a> {
    let answers = call(shards, Script::Unlocks, &batches, || bundle::releases(Script::Unlocks, tid, &batches)).await;
    let mut answers = answers.into_iter().flatten();
    batches.retain(|_| answers.next().is_none_or(|answer| answer != DONE));
    batches
}

/// The answers of `script`. There are none for a single batch, or if it has not run.
async fn call(shards: &Shards, script: Script, batches: &[&Batch], request: impl FnOnce() -> Pieces) -> Result<Vec<Bytes>, UpstreamError> {
    let second = batches.get(1).filter(|_| shards.abilities().allow_bundles());
    let Some(target) = second.and_then(|batch| shards.target(&batch.participant, None)) else { return Ok(Vec::new()) };
    give_way().await;
    match target.eval(Proto::Resp2, script, &request()).await {
        Ok(reply) => Ok(elements(&reply).ok().flatten().unwrap_or_default()),
        Err(UpstreamError::NotSent) if target.node().is_closed() => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}
