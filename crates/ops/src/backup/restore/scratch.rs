//! Replays writes at the target, on drafts: internal keys that stand for the clients' own.
//!
//! The drafts of one command are at one server and in one slot, whatever shape the target has. Clients never see them, and a [`Shift`]
//! keeps them from expiring before a later write prolongs them.

use std::collections::HashMap;

use anyhow::Result;
use bytes::Bytes;
use weft_redis::resp::{Request, ServerError, Value};
use weft_redis::slot::Slot;
use weft_txn::internal_keys;

use super::plan::Draft;
use super::shift::Shift;
use super::{BATCH_BYTES, Target};
use crate::copier::{BATCH, Entry};
use crate::job::say;

/// The drafts at a target, and what is not sent yet.
pub(super) struct Scratch<'a> {
    shift: Shift,
    /// The drafts that may exist by their numbers, each with an estimate of its size.
    drafts: HashMap<usize, (Draft<'a>, usize)>,
    /// The first states of drafts, which go before the commands.
    states: Vec<(Draft<'a>, Entry)>,
    commands: Vec<(Draft<'a>, Vec<Request>)>,
    bytes: usize,
}

impl<'a> Scratch<'a> {
    pub(super) fn new(shift: Shift) -> Self {
        Self { shift, drafts: HashMap::new(), states: Vec::new(), commands: Vec::new(), bytes: 0 }
    }

    /// Makes `draft` what `entry` says.
    pub(super) async fn put(&mut self, draft: Draft<'a>, entry: Entry, target: &mut Target) -> Result<()> {
        let (bytes, entry) = (entry.dump.len(), Entry { key: name(draft), ..self.shift.entry(entry) });
        match self.drafts.insert(draft.number, (draft, bytes)) {
            None => self.states.push((draft, entry)),
            Some(_) => self.commands.push((draft, entry.commands(true).iter().map(|words| Request::new(words)).collect())),
        }
        self.added(bytes, target).await
    }

    /// The command `words`, with drafts for the `keys` at these positions.
    pub(super) fn request(&mut self, mut words: Vec<Bytes>, keys: &[(usize, Draft<'a>)]) -> Request {
        let largest = keys.iter().filter_map(|(_, draft)| Some(self.drafts.get(&draft.number)?.1)).max().unwrap_or(0);
        let bytes = largest + words.iter().map(Bytes::len).sum::<usize>();
        for (at, draft) in keys {
            words[*at] = name(*draft);
            self.drafts.insert(draft.number, (*draft, bytes));
        }
        Request::new(&self.shift.command(&words))
    }

    /// Runs `requests` where `draft` is.
    pub(super) async fn run(&mut self, draft: Draft<'a>, requests: Vec<Request>, target: &mut Target) -> Result<()> {
        let bytes = requests.iter().map(|request| request.bytes().len()).sum();
        self.commands.push((draft, requests));
        self.added(bytes, target).await
    }

    /// Takes some of `wanted` off, which are drafts with their databases and keys. Deletes them, and returns what they have become.
    pub(super) async fn take(&mut self, wanted: &mut Vec<(u32, &Bytes, Draft<'a>)>, target: &mut Target) -> Result<Vec<(u32, Entry)>> {
        self.send(target).await?;
        let (mut keys, mut errands, mut bytes) = (Vec::new(), Vec::new(), 0);
        while let Some((db, key, draft)) = wanted.pop_if(|_| keys.len() < BATCH && bytes < BATCH_BYTES) {
            bytes += self.drafts.remove(&draft.number).map_or(0, |(_, bytes)| bytes);
            let requests = ["PEXPIRETIME", "DUMP", "UNLINK"].map(|command| Request::new(&[command.as_bytes(), &name(draft)]));
            errands.push((target.servers.owner(draft.beside)?, requests.to_vec()));
            keys.push((db, key.clone()));
        }
        let entries = keys.into_iter().zip(target.servers.ask(0, errands).await?).map(|((db, key), replies)| {
            let (expiry, dump) = (replies[0].integer().unwrap_or(0).max(0).unsigned_abs(), replies[1].text().cloned().unwrap_or_default());
            (db, self.shift.back(Entry { expiry, dump, ..Entry::absent(key) }))
        });
        target.ensure_nothing_lost().await.map(|()| entries.collect())
    }

    /// Deletes the drafts that are left.
    pub(super) async fn clear(mut self, target: &mut Target) -> Result<()> {
        for (draft, _) in std::mem::take(&mut self.drafts).into_values() {
            self.run(draft, vec![Request::new(&[&b"UNLINK"[..], &name(draft)])], target).await?;
        }
        self.send(target).await
    }

    async fn added(&mut self, bytes: usize, target: &mut Target) -> Result<()> {
        self.bytes += bytes;
        if self.bytes > BATCH_BYTES || self.states.len() + self.commands.len() >= STEPS_MAX { self.send(target).await } else { Ok(()) }
    }

    async fn send(&mut self, target: &mut Target) -> Result<()> {
        self.bytes = 0;
        let drafts = Vec::from_iter(self.commands.iter().map(|(draft, _)| *draft));
        let (states, commands) = (placed(&mut self.states, target)?, placed(&mut self.commands, target)?);
        target.servers.put_at(0, states, &target.dump_bytes_max).await?;
        for (draft, (at, replies)) in drafts.into_iter().zip(target.servers.send(0, commands).await?) {
            let Some(error) = replies.iter().find_map(Value::error) else { continue };
            let refusal = target.servers.all[at].refusal(error);
            // Other errors come from the server's state, and would meet every key.
            if !matches!(
                ServerError::of_text(error),
                ServerError::Err | ServerError::WrongType | ServerError::NoGroup | ServerError::BusyGroup
            ) {
                return Err(refusal.context("cannot replay a write of the backup"));
            }
            target.rejected += 1;
            say(&format!("warning: `{}`, or a key that shares a command with it, lacks a write: {refusal}", draft.beside.escape_ascii()));
        }
        Ok(())
    }
}

/// Takes all `items` off, each with the server of its draft.
fn placed<T>(items: &mut Vec<(Draft, T)>, target: &Target) -> Result<Vec<(usize, T)>> {
    items.drain(..).map(|(draft, item)| Ok((target.servers.owner(draft.beside)?, item))).collect()
}

fn name(draft: Draft) -> Bytes {
    internal_keys::draft(Slot::of(draft.beside), draft.number)
}

const STEPS_MAX: usize = 1000;
