//! Which keys get the value of their copy: those that a command has written, whether the value has changed or not.
//!
//! A comparison of all DUMPs would not do. The same value may have other bytes after a RESTORE, and a DUMP may leave out a part of the key.
//! So the commands and their replies decide ([`command::effect`]). weft compares values only where a reply leaves it open.

use std::collections::HashMap;

use bytes::{Bytes, BytesMut};

use super::home::{self, Image, Item, Worked};
use super::{CrossShardCommand, on_key};
use crate::command::{self, Effect, Flags};
use crate::resp::{Limits, Request, RequestDecoder};
use crate::route::Routed;
use crate::txn::outcome::ExecError;
use crate::upstream::give_way;

/// A key that was written.
pub(super) struct Change<'a> {
    pub(super) item: &'a Item,
    /// `None`: the key is gone.
    pub(super) after: Option<&'a Image>,
}

/// The keys among `items` that `commands` and their scripts have written.
pub(super) async fn changes<'a>(
    commands: &[CrossShardCommand],
    items: &'a [Item],
    worked: &'a Worked,
) -> Result<Vec<Change<'a>>, ExecError> {
    let (effects, mut changes) = (effects(commands, worked).await?, Vec::new());
    for (item, after) in items.iter().zip(&worked.after) {
        give_way().await;
        let Some(after) = after.as_ref().map(Option::as_ref) else { continue };
        let is_written = match effects.get(&(item.place.db, item.key.clone())) {
            None | Some(Effect::Nothing) => false,
            Some(Effect::Perhaps) => !home::is_same(after, item.copy.as_ref()),
            Some(Effect::Written) => true,
        };
        changes.extend(is_written.then_some(Change { item, after }));
    }
    Ok(changes)
}

/// The commands that make `changes`, the result of `commands`.
pub(super) async fn stage(commands: &[CrossShardCommand], changes: &[Change<'_>]) -> Result<Vec<Routed>, ExecError> {
    // The home's server has judged the commands by its own memory. A script may need memory at another server.
    let needs_memory = commands.iter().any(|command| command.is_script() || command.spec.flags.contains(Flags::DENYOOM));
    let mut staged = Vec::with_capacity(changes.len());
    for Change { item, after } in changes {
        give_way().await;
        let Some(Image { payload, expires_ms }) = after else {
            // The key existed only in between. Its watches break all the same.
            if item.copy.is_none() {
                staged.push(on_key(item, &[b"SET", &item.key, b""])?);
            }
            staged.push(on_key(item, &[b"UNLINK", &item.key])?);
            continue;
        };
        let expires = expires_ms.to_string();
        let restore = on_key(item, &[b"RESTORE", &item.key, expires.as_bytes(), payload, b"REPLACE", b"ABSTTL"])?;
        let grows = item.copy.as_ref().is_none_or(|before| before.payload.len() < payload.len());
        staged.push(if needs_memory && grows { restore } else { Routed { spec: &command::RESTORE_THOUGH_FULL, ..restore } });
    }
    Ok(staged)
}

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
            let (mut decoder, mut note) = (RequestDecoder::default(), BytesMut::from(&note[..]));
            let mut next = || decoder.decode(&mut note, &Limits::default()).ok().flatten().ok_or(ExecError::Unreachable);
            let (keys, call) = (next()?, next()?);
            for key in 0..keys.argc() {
                give_way().await;
                add(commands[*index].db, keys.arg_bytes(key), &call, reply);
            }
        }
    }
    Ok(effects)
}
