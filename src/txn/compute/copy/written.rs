//! Which keys get the value of their copy: those that a command has written, whether the value has changed or not.
//!
//! A comparison of all DUMPs would not do. The same value may have other bytes after a RESTORE, and a DUMP may leave out a part of the key.
//! So the commands and their replies decide ([`command::effect`]). weft compares values only where a reply leaves it open.
//!
//! A key whose copy is an [excerpt](crate::txn::compute::excerpt) gets the effects of the calls instead.

use std::collections::HashMap;

use bytes::{Buf as _, Bytes};

use super::home::Worked;
use super::image::{self, HEAVY_BYTES, Image, Item, Words, with_key};
use crate::command::{self, Effect, Flags};
use crate::resp::Request;
use crate::route::Routed;
use crate::txn::compute::excerpt::{Effects, Review};
use crate::txn::compute::{CrossShardCommand, on_key};
use crate::txn::outcome::ExecError;
use crate::upstream::give_way;

/// A key that was written.
pub(crate) struct Change<'a> {
    pub item: &'a Item,
    /// Its copy afterwards. `None`: the key is gone.
    pub after: Option<Image>,
    /// What goes back in place of that copy, if it is an excerpt.
    pub effects: Option<Effects>,
}

impl Change<'_> {
    /// How much more memory its shard needs for a value that goes back whole.
    pub(crate) fn growth(&self) -> isize {
        match self.effects {
            Some(_) => 0,
            None => self.after.as_ref().map_or(0, Image::memory) as isize - self.item.memory() as isize,
        }
    }
}

/// The commands for commit.
#[derive(Default)]
pub(crate) struct Staged {
    pub commands: Vec<Routed>,
    /// For each, whether it is an effect on a key that may have expired by then. Its error is then no fault.
    pub may_fail: Vec<bool>,
}

/// The keys among `items` that `commands` and their scripts have written.
pub(crate) async fn changes<'a>(
    commands: &[CrossShardCommand],
    items: &'a [Item],
    worked: &Worked,
    mut review: Review,
) -> Result<Vec<Change<'a>>, ExecError> {
    let (written, mut changes) = (effects(commands, worked).await?, Vec::new());
    for (index, (item, after)) in items.iter().zip(&worked.after).enumerate() {
        give_way().await;
        let (Some(after), effects) = (after, review.effects.remove(&index)) else { continue };
        let is_written = match (&effects, written.get(&item.name())) {
            (Some(effects), _) => effects.sets_expiry || !effects.commands.is_empty(),
            (None, None | Some(Effect::Nothing)) => false,
            (None, Some(Effect::Perhaps)) => {
                !image::is_same(after.as_ref(), worked.before.get(&item.name()).unwrap_or(&item.copy).as_ref())
            }
            (None, Some(Effect::Written)) => true,
        };
        assert!(!is_written || effects.is_none() || after.is_some(), "an excerpt outlives the calls that do not replace it");
        changes.extend(is_written.then(|| Change { item, after: after.clone(), effects }));
    }
    Ok(changes)
}

/// The commands that make `changes`, the result of `commands`.
pub(crate) async fn stage(commands: &[CrossShardCommand], changes: Vec<Change<'_>>) -> Result<Staged, ExecError> {
    // The home's server has judged the commands by its own memory. A script may need memory at another server.
    let needs_memory = commands.iter().any(|command| command.is_script() || command.spec.flags.contains(Flags::DENYOOM));
    let mut staged = Staged::default();
    // RESTORE loads a value before it drops the old one, and a value may move between two keys of one shard. So heavy ones go first.
    if changes.iter().flat_map(|change| &change.after).any(|after| after.memory() >= HEAVY_BYTES) {
        for Change { item, .. } in changes.iter().filter(|change| change.effects.is_none() && change.item.memory() >= HEAVY_BYTES) {
            staged.commands.push(on_key(item, with_key(&["UNLINK"], &item.key))?);
            staged.may_fail.push(false);
        }
    }
    for Change { item, after, effects } in changes {
        let (key, may_fail) = (&item.key[..], effects.is_some() && item.expires_ms().is_some());
        let grows = match &effects {
            // A full server judges a script by its first write.
            Some(effects) => effects.commands.iter().take(1).flat_map(command::lookup).any(|spec| spec.flags.contains(Flags::DENYOOM)),
            None => item.copy.as_ref().map(Image::memory) < after.as_ref().map(Image::memory),
        };
        let requests = match (after, effects) {
            (Some(after), Some(effects)) => replay(key, &after, effects),
            (Some(after), None) => after.requests(key),
            // The key existed only in between. Its watches break all the same.
            (None, _) if item.copy.is_none() => vec![with_key(&["SET", ""], key), with_key(&["UNLINK"], key)],
            (None, _) => vec![with_key(&["UNLINK"], key)],
        };
        for request in requests {
            give_way().await;
            let command = on_key(item, request)?;
            let is_deniable = needs_memory && grows && command.spec.flags.contains(Flags::DENYOOM);
            staged.commands.push(if is_deniable { command } else { Routed { spec: &command::RESTORE_THOUGH_FULL, ..command } });
            staged.may_fail.push(may_fail);
        }
    }
    Ok(staged)
}

/// The commands that give `key` the `effects` that have left its excerpt as `after`.
fn replay(key: &[u8], after: &Image, effects: Effects) -> Vec<Request> {
    let Effects { mut commands, sets_expiry, mut fields, has_expiring_fields, .. } = effects;
    if has_expiring_fields {
        let expiries = after.arguments("HPEXPIREAT").flat_map(|words| words.iter().skip(3).map(move |field| (&words[0], field)));
        let expiries = Vec::from_iter(expiries.filter(|(_, field)| fields.contains(*field)));
        let values = after.arguments("HSET").flat_map(|words| words.chunks_exact(2)).filter(|pair| fields.remove(&pair[0]));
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
const FAR_MS: &str = "99999999999999";

/// What `commands` and their scripts have done to each key, by its database and name.
async fn effects(commands: &[CrossShardCommand], worked: &Worked) -> Result<HashMap<(u32, Bytes), Effect>, ExecError> {
    let mut effects = HashMap::new();
    let mut add = |db: u32, key: Bytes, request: &Request, reply: &Bytes| {
        let effect = command::effect(request, reply, &key);
        effects.entry((db, key)).and_modify(|known: &mut Effect| *known = effect.max(*known)).or_insert(effect);
    };
    for (command, reply) in commands.iter().zip(&worked.replies).filter(|(command, _)| !command.is_script()) {
        for (place, key) in command.written() {
            give_way().await;
            add(place.db, command.request.bytes().slice_ref(key), &command.request, reply);
        }
    }
    for (index, notes) in &worked.notes {
        for [note, reply] in &notes.writes {
            let mut note = note.clone();
            let (keys, call) = list(&mut note).zip(list(&mut note)).ok_or(ExecError::Unreachable)?;
            let call = Request::new(&call);
            for key in keys {
                give_way().await;
                add(commands[*index].db, key, &call, reply);
            }
        }
    }
    Ok(effects)
}

/// Takes a list from the `note` of a write, as `copies.lua` packs it.
fn list(note: &mut Bytes) -> Option<Words> {
    let word = |note: &mut Bytes| note.try_get_u32().ok().filter(|len| *len as usize <= note.len()).map(|len| note.split_to(len as usize));
    (0..note.try_get_u32().ok()?).map(|_| word(note)).collect()
}
