//! What commits: the [`Effects`] of the calls on each key that they have written, whether its value has changed or not.
//!
//! A comparison of all DUMPs would not do. The same value may have other bytes after a RESTORE, and a DUMP may leave out a part of the key.
//! So the commands and their replies decide ([`command::effect`]). weft compares values only where a reply leaves it open.

use std::collections::BTreeSet;

use weft_redis::command::{self, CommandSpec, Effect, Flags};
use weft_redis::dump::{self, Format};
use weft_redis::resp::{Request, is_option};
use weft_routing::route::Routed;
use weft_shards::upstream::give_way;
use weft_txn::ExecError;

use super::image::{self, HEAVY_BYTES, Image, Item, Name, on_key, with_key};
use crate::as_sent::AsSent;
use crate::command::CrossShardCommand;
use crate::effects::{Effects, Writer};
use crate::partial_copy::Review;
use crate::worked::Worked;

/// A key that was written.
pub(crate) struct Change<'a> {
    pub item: &'a Item,
    /// Its copy afterwards. `None`: the key is gone.
    pub after: Option<Image>,
    /// What goes back in place of that copy.
    pub effects: Option<Effects>,
    pub writers: Vec<Writer>,
}

impl Change<'_> {
    /// Whether its shard gets just the commands of the calls, and so sends their keyspace notifications.
    pub(crate) fn is_replayed(&self) -> bool {
        let exists = self.item.copy.is_some() || self.after.is_some();
        exists && self.effects.as_ref().is_some_and(|effects| !effects.sets_expiry && !effects.has_expiring_fields)
    }

    /// The size of what goes back to its shard.
    pub(crate) fn staged_bytes(&self) -> usize {
        match &self.effects {
            Some(effects) => effects.commands.iter().map(|command| command.bytes().len()).sum(),
            None => self.after.as_ref().map_or(0, Image::memory),
        }
    }

    /// How much more memory its shard needs, if the copy tells.
    pub(crate) fn growth(&self) -> Option<isize> {
        let is_whole = self.effects.is_none() || self.item.partial_copy.is_none();
        is_whole.then(|| self.after.as_ref().map_or(0, Image::memory) as isize - self.item.memory() as isize)
    }
}

/// The keys that commit as they were called, and their commands.
#[derive(Default)]
pub(crate) struct Replay {
    pub keys: BTreeSet<Name>,
    /// The other keys whose time may end during the run or the commit.
    pub expiring: BTreeSet<Name>,
    /// Each command has the index of the client's command that it stands for.
    pub commands: Vec<(usize, Routed, Outcome)>,
}

/// The commands for commit.
pub(crate) struct Staged {
    pub commands: Vec<Routed>,
    /// What the reply to each one means.
    pub outcomes: Vec<Outcome>,
}

/// What the reply to a staged command means.
#[derive(Clone, Copy)]
pub(crate) enum Outcome {
    /// An error is a fault.
    MustSucceed,
    /// It is an effect on a key that may have expired by then, so an error is no fault.
    MayFail,
    /// It is the reply to the client's command with this index.
    Reply(usize),
}

/// The keys among `items` that the run `worked` has written. If `by_value`, each whole copy goes back as it is.
pub(crate) async fn changes<'a>(items: &'a [Item], worked: &Worked, mut review: Review, by_value: bool) -> Vec<Change<'a>> {
    let mut changes = Vec::new();
    for (item, after) in items.iter().zip(&worked.after) {
        give_way().await;
        let (Some(after), Some(mut effects)) = (after, review.effects.remove(&item.name())) else { continue };
        let writers = std::mem::take(&mut effects.writers);
        effects.has_expiring_fields |= !effects.fields.is_empty() && item.is(Format::has_expiring_fields, "HPEXPIREAT");
        let is_written = if item.partial_copy.is_some() {
            assert!(effects.needs_value || after.is_some() || effects.commands.is_empty(), "a partial copy outlives its calls");
            effects.needs_value || effects.sets_expiry || !effects.commands.is_empty()
        } else if item.is_opaque {
            // The calls have only deleted the key or set its expiry, and the placeholder shows the result. It must not go back itself.
            let is_changed = effects.written == Effect::Perhaps && !image::is_same(after.as_ref(), item.copy.as_ref());
            effects = Effects { written: effects.written, needs_value: after.is_none(), sets_expiry: true, ..Effects::default() };
            effects.written == Effect::Written || is_changed
        } else {
            // Commands need the value that they have run on, and another version may lack an option or compute other digits.
            let may_vanish = item.expires_ms().is_some() || effects.has_expiring_fields || effects.sets_expiry && after.is_none();
            let format = item.copy.as_ref().and_then(|copy| dump::format(copy.dump()?));
            let may_lose_elements = !effects.commands.is_empty() && format.is_some_and(Format::is_unknown);
            effects.needs_value |= by_value || may_vanish || may_lose_elements || worked.version != Some(item.version);
            effects.reach = effects.reach.and_then(|_| after.as_ref().map(Image::memory));
            let before = worked.before.get(&item.name()).unwrap_or(&item.copy);
            // One command may have undone another, and an LTRIM may count as a write although it removes nothing. The key's shard finds
            // that out by running them.
            let may_leave_no_trace = effects.commands.len() > 1 || effects.commands.iter().any(|own| is_option(own.arg(0), "ltrim"));
            let is_left_to_shard = may_leave_no_trace && !effects.needs_value && after.is_some();
            let may_be_changed = is_left_to_shard || !image::is_same(after.as_ref(), before.as_ref());
            effects.written == Effect::Written || effects.written == Effect::Perhaps && may_be_changed
        };
        if is_written {
            changes.push(Change { item, after: after.clone(), effects: Some(effects).filter(|own| !own.needs_value), writers });
        }
    }
    changes
}

/// The commands that make `changes`, the result of `commands`, and those `as_sent`. The `replay` makes the changes of its keys. If
/// `keeps_order`, they have the order of the client's commands, and so do their events.
pub(crate) async fn stage(
    commands: &[CrossShardCommand],
    mut changes: Vec<Change<'_>>,
    as_sent: &[AsSent],
    replay: Replay,
    keeps_order: bool,
) -> Result<Staged, ExecError> {
    // The compute shard's server has judged the commands by its own memory. A script may need memory at another server.
    let is_deniable = |spec: &CommandSpec| spec.flags.contains(Flags::DENYOOM);
    let needs_memory = commands.iter().any(|command| command.is_script() || is_deniable(command.spec));
    // Each command has the index of its writer. One that the client has sent goes before the effects of the next writer.
    let mut staged = Vec::from_iter(as_sent.iter().map(|own| (own.position, own.command.clone(), Outcome::Reply(own.index))));
    changes.retain(|change| !replay.keys.contains(&change.item.name()));
    staged.extend(replay.commands);
    // RESTORE loads a value before it drops the old one, and a value may move between two keys of one shard. So heavy ones go first.
    if changes.iter().flat_map(|change| &change.after).any(|after| after.memory() >= HEAVY_BYTES) {
        for Change { item, .. } in changes.iter().filter(|change| change.effects.is_none() && change.item.memory() >= HEAVY_BYTES) {
            staged.push((0, on_key(item, with_key(&["UNLINK"], &item.key))?, Outcome::MustSucceed));
        }
    }
    for Change { item, after, effects, writers } in changes {
        let key = &item.key[..];
        let outcome = if effects.is_some() && item.expires_ms().is_some() { Outcome::MayFail } else { Outcome::MustSucceed };
        let grows = match &effects {
            // A full server judges a script by its first write.
            Some(effects) if item.partial_copy.is_some() => effects.commands.iter().take(1).flat_map(command::lookup).any(is_deniable),
            _ => item.copy.as_ref().map(Image::memory) < after.as_ref().map(Image::memory),
        };
        let requests = match (after, effects) {
            (Some(after), Some(effects)) => apply(item, &after, effects),
            (None, Some(effects)) if item.copy.is_some() => effects.commands,
            // RESTORE with an expiry that has passed by then would not touch an absent key, and so would break none of its watches.
            (Some(after), None) if item.copy.is_none() && after.expires_ms > 0 => {
                let expiry = with_key(&["PEXPIREAT", &after.expires_ms.to_string()], key);
                Image { expires_ms: 0, ..after }.requests(key).into_iter().chain([expiry]).collect()
            }
            (Some(after), None) => after.requests(key),
            // The key existed only in between. Its watches break all the same.
            (None, _) if item.copy.is_none() => vec![with_key(&["SET", ""], key), with_key(&["UNLINK"], key)],
            (None, _) => vec![with_key(&["UNLINK"], key)],
        };
        for (position, request) in requests.into_iter().enumerate() {
            give_way().await;
            let command = on_key(item, request)?;
            let is_refusable = needs_memory && grows && is_deniable(command.spec);
            let effect = position.saturating_sub(usize::from(may_hide_fields(item)));
            let begun = writers.partition_point(|writer| writer.first <= effect);
            let writer = writers.get(begun.saturating_sub(1)).map_or(0, |writer| writer.index);
            staged.push((writer, with_reply_ignored(command, is_refusable)?, outcome));
        }
    }
    if keeps_order {
        staged.sort_by_key(|(writer, ..)| *writer);
    }
    let (commands, outcomes) = staged.into_iter().map(|(_, command, outcome)| (command, outcome)).unzip();
    Ok(Staged { commands, outcomes })
}

/// `command`, of whose reply only an error matters. It counts as a RESTORE, whose reply survives Lua. A full server refuses it if it
/// `needs_memory`.
pub(crate) fn with_reply_ignored(command: Routed, needs_memory: bool) -> Result<Routed, ExecError> {
    let spec = if needs_memory { command::named(b"restore").ok_or(ExecError::Unreachable)? } else { &command::RESTORE_THOUGH_FULL };
    Ok(Routed { spec, ..command })
}

/// A key also counts as absent while Valkey keeps a hash whose fields have all expired.
pub(crate) fn may_hide_fields(item: &Item) -> bool {
    item.copy.is_none() && item.version[1] > 0
}

/// The commands that give `item` the `effects` that have left its copy as `after`.
fn apply(item: &Item, after: &Image, effects: Effects) -> Vec<Request> {
    let Effects { mut commands, sets_expiry, mut fields, has_expiring_fields, .. } = effects;
    let key = &item.key[..];
    if may_hide_fields(item) {
        commands.insert(0, with_key(&["UNLINK"], key));
    }
    if has_expiring_fields {
        let expiries = after.arguments("HPEXPIREAT").flat_map(|words| words.iter().skip(3).map(move |field| (&words[0], field)));
        let expiries = Vec::from_iter(expiries.filter(|(_, field)| fields.contains(*field)));
        let values = after.arguments("HSET").flat_map(|words| words.as_chunks().0).filter(|[field, _]| fields.remove(field));
        commands = values.map(|pair| Request::new(&[b"HSET", key, &pair[0], &pair[1]])).collect();
        commands.extend(expiries.into_iter().map(|(time, field)| Request::new(&[b"HPEXPIREAT", key, time, b"FIELDS", b"1", field])));
        // A field that existed only in between breaks the key's watches all the same.
        commands.extend(fields.iter().flat_map(|field| [Request::new(&[b"HSET", key, field, b""]), Request::new(&[b"HDEL", key, field])]));
    }
    let expires = after.expires_ms.to_string();
    match (sets_expiry, after.expires_ms) {
        (false, 0) => {}
        // If the key has expired before commit, this deletes what the commands have made of it. Otherwise it does nothing.
        (false, _) => commands.push(with_key(&["PEXPIREAT", &expires, "NX"], key)),
        // PERSIST alone would break no watch of a key that had a time to live only in between.
        (true, 0) => commands.extend([with_key(&["PEXPIREAT", FAR_MS], key), with_key(&["PERSIST"], key)]),
        (true, _) => commands.push(with_key(&["PEXPIREAT", &expires], key)),
    }
    commands
}

/// A time in the year 5138.
pub(crate) const FAR_MS: &str = "99999999999999";

#[cfg(test)]
mod tests {
    use weft_routing::route::Place;
    use weft_routing::slot_map::ShardId;

    use super::*;
    use crate::copy::image::Content;

    #[tokio::test]
    async fn a_set_whose_members_may_expire_commits_as_a_value() {
        // Both are DUMPs of version 17, which is that of Redis 8.12.
        for (kind, commits_as_commands) in [(2, true), (34, false)] {
            let copy = Image { content: Content::Dump(vec![kind, 0, 17, 0, 0, 0, 0, 0, 0, 0, 0, 0].into()), expires_ms: 0 };
            let place = Place { slot: None, shard: ShardId::new(0), db: 0 };
            let items = [Item { copy: Some(copy.clone()), ..Item::new(place, "set".into(), true, false) }];
            let worked = Worked { version: Some(items[0].version), after: vec![Some(Some(copy))], ..Worked::default() };
            let effects = Effects { written: Effect::Written, commands: vec![with_key(&["SADD", "member"], b"set")], ..Effects::default() };
            let review = Review { effects: [(items[0].name(), effects)].into(), ..Review::default() };
            assert_eq!(changes(&items, &worked, review, false).await[0].effects.is_some(), commits_as_commands);
        }
    }
}
