//! Reads the records of a backup as steps in the histories of keys.
//!
//! A key lives in a *space*: one database of one source, until that is flushed. So a flush only gives the database a new space.
//! A write that does not depend on the former value, such as SET or DEL, is a state like those of the snapshot.

use std::collections::{BTreeSet, HashMap, VecDeque};

use anyhow::{Context as _, Result};
use bytes::Bytes;
use weft_redis::command::{self, Access, Handling, KeyError, Keys, LookupError};
use weft_redis::dump;
use weft_redis::resp::Request;

use super::input::{Input, Records};
use crate::backup::file::{Record, number};
use crate::copier::Entry;

/// A space, and a key in it.
pub(super) type Name = (usize, Bytes);

pub(super) enum Step {
    /// A key of this space is as the entry says.
    State(usize, Entry),
    Write(Write),
    Other(Record),
}

/// A command whose effect depends on the values of its keys.
pub(super) struct Write {
    pub(super) words: Vec<Bytes>,
    /// Each with its position among the words. There is at least one.
    pub(super) keys: Vec<(usize, Name, Access)>,
}

/// One pass.
pub(super) struct Log<'a> {
    pub(super) records: Records<'a>,
    /// The commands that the target lacks, and all that have been met.
    lacking: &'a BTreeSet<Bytes>,
    pub(super) commands: BTreeSet<Bytes>,
    source: u32,
    /// The space of each source's databases, and how many there have been.
    pub(super) spaces: HashMap<(u32, u32), usize>,
    space_count: usize,
    /// The keys whose value depends on a command that cannot be replayed, with that command. Their writes are skipped until the next state.
    pub(super) unknown: HashMap<Name, Bytes>,
    steps: VecDeque<Step>,
    /// The number of the last step.
    pub(super) position: u64,
}

impl<'a> Log<'a> {
    pub(super) fn new(input: &'a Input, lacking: &'a BTreeSet<Bytes>) -> Result<Self> {
        let (commands, spaces, unknown, steps) = Default::default();
        Ok(Self { records: input.records()?, lacking, commands, source: 0, spaces, space_count: 0, unknown, steps, position: 0 })
    }

    pub(super) async fn next(&mut self) -> Result<Step> {
        self.position += 1;
        // Other tasks keep the connections alive.
        tokio::task::consume_budget().await;
        loop {
            if let Some(step) = self.steps.pop_front() {
                return Ok(step);
            }
            match self.records.next()? {
                Record::Source(source) => self.source = source,
                Record::Key(db, entry) => self.state(db, entry),
                Record::Write(db, words) => self.write(db, words).context("the backup is damaged: it has a write that no server takes")?,
                other => return Ok(Step::Other(other)),
            }
        }
    }

    fn write(&mut self, db: u32, mut words: Vec<Bytes>) -> Option<()> {
        words[0] = words[0].to_ascii_uppercase().into();
        let string = |key: &Bytes, text: &Bytes, expiry| Entry { expiry, dump: dump::of_string(text), ..Entry::absent(key.clone()) };
        match (&words[0][..], &words[1..]) {
            (b"FLUSHDB", _) => _ = self.spaces.remove(&(self.source, db)),
            (b"FLUSHALL", _) => self.spaces.retain(|(source, _), _| *source != self.source),
            (b"DEL" | b"UNLINK", keys) => keys.iter().for_each(|key| self.state(db, Entry::absent(key.clone()))),
            (b"MSET" | b"MSETNX", pairs) | (b"SET", pairs @ [_, _]) => {
                pairs.as_chunks().0.iter().for_each(|[key, text]| self.state(db, string(key, text, 0)));
            }
            (b"SET", [key, text, option, time]) if option.eq_ignore_ascii_case(b"PXAT") => self.state(db, string(key, text, number(time)?)),
            (b"MSETEX", [count, rest @ ..]) => {
                let (pairs, options) = rest.split_at_checked(usize::try_from(number(count)?).ok()?.checked_mul(2)?)?;
                let options =
                    Vec::from_iter(options.iter().filter(|word| !matches!(&word.to_ascii_uppercase()[..], b"NX" | b"XX")).cloned());
                pairs.chunks(2).try_for_each(|pair| self.write(db, [&["SET".into()], pair, &options[..]].concat()))?;
            }
            // A server passes the expiry on as a time of day.
            (b"RESTORE", [key, time, dump, ..]) => {
                self.state(db, Entry { expiry: number(time)?, dump: dump.clone(), ..Entry::absent(key.clone()) });
            }
            // Redis 8 passes HINCRBYFLOAT on like this. Where fields cannot expire, there is no time to keep.
            (b"HSETEX", [key, option, _, _, field, text]) if option.eq_ignore_ascii_case(b"KEEPTTL") => {
                let expire = Bytes::from("HPEXPIREAT");
                let plain = self.lacking.contains(&expire).then(|| vec![Bytes::from("HSET"), key.clone(), field.clone(), text.clone()]);
                self.commands.insert(expire);
                self.command(db, plain.unwrap_or(words));
            }
            (b"RENAME" | b"RENAMENX", [from, to]) if from != to => {
                self.command(db, words.clone());
                self.state(db, Entry::absent(from.clone()));
            }
            _ => self.command(db, words),
        }
        Some(())
    }

    fn state(&mut self, db: u32, entry: Entry) {
        let space = self.space(db);
        if !self.unknown.is_empty() {
            self.unknown.remove(&(space, entry.key.clone()));
        }
        self.steps.push_back(Step::State(space, entry));
    }

    fn command(&mut self, db: u32, words: Vec<Bytes>) {
        let (keys, are_all) = keys_of(&words);
        let keys = Vec::from_iter(keys.into_iter().map(|(at, access)| (at, (self.space(db), words[at].clone()), access)));
        self.commands.insert(words[0].clone());
        let own = (!are_all || self.lacking.contains(&words[0])).then_some(&words[0]);
        if let Some(cause) = own.or_else(|| keys.iter().find_map(|(_, name, _)| self.unknown.get(name))).cloned() {
            self.unknown.extend(keys.into_iter().filter(|(.., access)| *access == Access::Write).map(|(_, name, _)| (name, cause.clone())));
        } else if !keys.is_empty() {
            self.steps.push_back(Step::Write(Write { words, keys }));
        }
    }

    fn space(&mut self, db: u32) -> usize {
        *self.spaces.entry((self.source, db)).or_insert_with(|| {
            self.space_count += 1;
            self.space_count
        })
    }
}

/// The positions of the keys in `words`, and whether the command has some and is known to use no others.
pub(super) fn keys_of(words: &[Bytes]) -> (Vec<(usize, Access)>, bool) {
    let (request, mut keys) = (Request::new(words), Keys::new());
    let spec = match command::lookup(&request) {
        Ok(spec) => spec,
        Err(LookupError::UnknownSubcommand(_)) if words.len() > 2 => return (vec![(2, Access::Write)], false),
        Err(_) => return (Vec::from_iter(words.get(1).map(|_| (1, Access::Write))), false),
    };
    let found = command::keys(spec, &request, &mut keys);
    let are_all = matches!(found, Ok(()) | Err(KeyError::Get)) && spec.handling != Handling::Script && !spec.needs_one_shard();
    (keys.iter().map(|key| (key.index as usize, key.access)).collect(), are_all && !keys.is_empty())
}
