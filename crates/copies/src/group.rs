//! Which calls of scripts may share one hold, one run on copies and one commit, although they are requests of their own.
//!
//! The compute shard runs them one after the other in one MULTI. Each has its own reply, error, rights, random numbers and messages there,
//! as the scripts of an EXEC have. Their [plans](weft_scripts::plan::CopiesPlan) and this module rule out what they would share beside that:
//!
//! | They would share | so a call is left out if |
//! |---|---|
//! | the rounds and the limits of a search | weft does not know all of its keys |
//! | the compute shard's clock, which stands still in a MULTI | it may read the time |
//! | an unknown outcome of the commit | it only reads |
//! | the time of the run | it may call a costly command, or takes more than [`STEPS_MAX`] steps; the group then runs again without it |
//! | the memory of the group | its request is large |
//! | the wait for a shard | one of its shards is unhealthy; a group that is under way [gives up](unless_outage) |
//!
//! What the calls take together shows only in their data. So a group ends with nothing applied, and tries again in parts, at three points:
//!
//! | Before | if |
//! |---|---|
//! | a run | its calls would [get too many bytes](refuse_large) |
//! | each call of a run | the earlier ones have used up the compute shard's time or memory (`crates/scripts/src/sandbox/lua/lib/group.lua`) |
//! | the commit | that would hide some of their [`writes`] from a watch or a subscriber |

pub(crate) mod writes;

use std::collections::HashMap;

use bytes::Bytes;
use weft_redis::command::{self, CommandSpec, Flags};
use weft_routing::slot_map::SlotMap;
use weft_scripts::plan::Ungrouped;
use weft_txn::{ExecError, Shards};

use crate::command::CrossShardCommand;
use crate::copy::image::{Image, Item, Question};
use crate::partial_copy::Review;
use crate::partial_copy::wanted::Wanted;
use crate::search::Search;
use crate::worked::Worked;

/// Gives each of a group's `commands` those of its conditional keys that another one has already. That takes no further lock, and saves
/// a run: a script that adds a key by itself deletes the copy at its end, so the later scripts would see no value. Returns the names.
///
/// # Errors
/// No shard has such a key any more.
pub fn share_keys(commands: &mut [CrossShardCommand], map: &SlotMap) -> Result<Vec<Bytes>, ExecError> {
    let mut added = Vec::new();
    if commands.iter().all(|command| command.conditional_keys().next().is_none()) {
        return Ok(added);
    }
    let mut held = HashMap::new();
    for (place, key, is_exclusive) in commands.iter().flat_map(CrossShardCommand::locked_keys) {
        *held.entry((place.db, key)).or_default() |= is_exclusive;
    }
    for command in commands {
        let is_held = |name: &Bytes| {
            held.get(&(command.db, name.clone())).is_some_and(|is_exclusive: &bool| *is_exclusive || !command.may_write(name))
        };
        let shared = Vec::from_iter(command.conditional_keys().map(Bytes::copy_from_slice).filter(is_held));
        if !shared.is_empty() {
            command.add_hidden_keys(&shared, map)?;
            added.extend(shared);
        }
    }
    Ok(added)
}

/// The result of `step`, which applies nothing. If it is for a `group` of commands, it ends when one of their shards becomes unhealthy.
///
/// # Errors
/// [`ExecError::LockWait`] in that case. The calls then run again apart, so that only those that need the shard wait for it.
pub(crate) async fn unless_outage<T>(
    group: Option<&[CrossShardCommand]>,
    shards: &Shards,
    step: impl Future<Output = T>,
) -> Result<T, ExecError> {
    let Some(commands) = group else { return Ok(step.await) };
    shards.unless_unhealthy(commands.iter().flat_map(CrossShardCommand::places), step).await.ok_or(ExecError::LockWait)
}

/// Ends the computation of a group if the run `worked` lacks the replies of some of its scripts. `search` then names them.
pub(crate) fn refuse_unfinished(search: &mut Search, worked: &Worked) -> Result<(), ExecError> {
    search.unfit = worked.notes.iter().filter(|(_, notes)| notes.was_stopped).map(|(index, _)| *index).collect();
    search.skipped = worked.notes.iter().filter(|(_, notes)| notes.was_skipped).map(|(index, _)| *index).collect();
    if !search.skipped.is_empty() {
        return Err(refuse_excess(search, Ungrouped::Heavy));
    }
    if search.unfit.is_empty() { Ok(()) } else { Err(end_of_group()) }
}

/// Ends the computation of a group before its `commands` get too much of `items` and of the hints in `review`.
///
/// Each call may read all that was fetched of its keys, and return it. No meter counts what the shard of a large value does for a fetch.
pub(crate) fn refuse_large(search: &mut Search, commands: &[CrossShardCommand], items: &[Item], review: &Review) -> Result<(), ExecError> {
    let sizes = items.iter().map(|item| (&item.key[..], readable_bytes(item, search.wants.of(item))));
    let sizes = HashMap::<_, _>::from_iter(sizes);
    let readable: usize = commands.iter().flat_map(CrossShardCommand::key_names).filter_map(|key| sizes.get(key)).sum();
    let passes = |item: &Item| linear_passes(item, search.wants.of(item));
    let count: usize = items.iter().map(passes).sum();
    let passed: usize = items.iter().map(|item| passes(item) * item.memory()).sum();
    // Calls that make the same read share one pass, which each would also make alone.
    let is_fetch_long = count > 1 && passed > PASSED_BYTES_MAX;
    if is_fetch_long || readable.max(review.answered_bytes()) > READABLE_BYTES_MAX {
        return Err(refuse_excess(search, Ungrouped::Heavy));
    }
    Ok(())
}

/// How much a call can read of `item`, once that has all that is `wanted`.
fn readable_bytes(item: &Item, wanted: &Wanted) -> usize {
    // A DUMP may be compressed.
    let copied = if wanted.is_whole { item.memory() } else { item.copy.as_ref().map_or(0, Image::memory) };
    item.bytes().max(copied)
}

/// How often the shard of a large `item` may go through its whole value for what is `wanted`.
fn linear_passes(item: &Item, wanted: &Wanted) -> usize {
    if item.partial_copy.is_none() {
        return 0;
    }
    let is_pass = |question: &&Question| command::named(&question.words[0]).is_none_or(is_linear);
    usize::from(wanted.is_whole) + wanted.questions.iter().filter(is_pass).count()
}

/// Whether the command may go through a whole value and leave it for the next call, as SMEMBERS does.
fn is_linear(spec: &CommandSpec) -> bool {
    let is_slow_read = spec.flags.contains(Flags::READONLY) && !spec.flags.contains(Flags::FAST);
    is_slow_read || matches!(spec.name, "lrem" | "linsert")
}

/// Notes that the group of `search` has too many calls for this `reason`, and returns the error that ends it.
fn refuse_excess(search: &mut Search, reason: Ungrouped) -> ExecError {
    search.excess = Some(reason);
    end_of_group()
}

/// No client gets this error: each call runs again.
fn end_of_group() -> ExecError {
    ExecError::Rejected("ERR these scripts cannot share a commit".to_owned())
}

/// The steps of one call in a group. That is about 250 commands, or 25 ms. A slower call gains little from a group.
pub(crate) const STEPS_MAX: usize = 5_000;

/// What all calls of a group may read together.
const READABLE_BYTES_MAX: usize = 2 * 1024 * 1024;

/// The memory that the shards may go through for one fetch of a group.
const PASSED_BYTES_MAX: usize = 4 * 1024 * 1024;
