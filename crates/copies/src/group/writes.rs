//! Keeps watches and keyspace notifications from showing that calls have shared a commit.
//!
//! A key that commits as commands gets those of all calls in their order, so its shard does what it would do for lone calls. Any other key
//! gets only its last state. A group ends at such a key in two cases:
//!
//! - Several calls may have written it, and it is as before. No reply tells whether it has changed in between, and so must break a watch.
//! - Several calls use it, and a client may get notifications from its shard. That client would miss those of the earlier calls. Even a
//!   call that only reads the key may change how it commits, and so its event.

use weft_scripts::plan::Ungrouped;
use weft_txn::ExecError;

use super::refuse_excess;
use crate::command::CrossShardCommand;
use crate::copy::image::Item;
use crate::copy::written::{Change, Replay};
use crate::heard::Heard;
use crate::partial_copy::Review;
use crate::search::{Mode, Search};

/// The keys among `items` that several calls may have written, by their `review`.
pub(crate) fn shared<'a>(items: &'a [Item], review: &Review) -> Vec<&'a Item> {
    let is_shared = |item: &&Item| review.effects.get(&item.name()).is_some_and(|effects| effects.writers.len() > 1);
    items.iter().filter(is_shared).collect()
}

/// Ends the computation of a group of `commands` if its `changes` hide a write of a [`shared`] key, or have other events than lone calls.
pub(crate) fn refuse_hidden(
    search: &mut Search,
    commands: &[CrossShardCommand],
    shared: &[&Item],
    changes: &[Change<'_>],
    heard: &Heard,
    replay: &Replay,
) -> Result<(), ExecError> {
    // If an absent key had existed in between, the reply to its deletion would have told.
    let hides_write = |item: &&Item| item.copy.is_some() && !changes.iter().any(|change| change.item.key == item.key);
    let users = |item: &Item| commands.iter().filter(|command| command.key_names().any(|name| item.key == name)).count();
    let has_own_events = |change: &Change<'_>| change.is_replayed() || replay.keys.contains(&change.item.name());
    let hides_event =
        |change: &Change<'_>| heard.shards.contains(&change.item.place.shard) && !has_own_events(change) && users(change.item) > 1;
    // The scheduler may have taken a call of one participant into this group, which has other events in place.
    let is_misplaced = search.mode == Mode::Group { has_pipeline: true } && heard.is_news;
    if is_misplaced || shared.iter().any(hides_write) || changes.iter().any(hides_event) {
        return Err(refuse_excess(search, Ungrouped::HiddenWrites));
    }
    Ok(())
}
