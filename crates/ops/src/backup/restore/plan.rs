//! Finds which steps of a backup make the keys that are wanted.
//!
//! Most keys end with a state, and only that one is written. A key that ends with a write is rebuilt. Keys that have met in a command
//! are a *group*, and are rebuilt together. Memory holds the names of the keys that have more than one step.

use std::collections::{BTreeSet, HashMap};
use std::fmt::{self, Display, Formatter};

use anyhow::{Result, bail};
use bytes::Bytes;
use weft_redis::command::Access;
use weft_routing::route::is_internal;
use weft_settings::calendar::date_time;
use weft_shards::topology::layout::key_text;

use super::Selection;
use super::input::{Input, Records};
use super::log::{Log, Name, Step, Write};
use super::replay::Replay;
use crate::backup::file::Record;
use crate::copier::{Code, Entry, Filter};
use crate::job::Progress;

/// What a backup has, apart from the values.
#[derive(Default)]
pub(super) struct Plan {
    /// How many states of keys, and how many writes.
    states: u64,
    writes: u64,
    pub(super) code: Code,
    pub(super) replay: Replay,
    pub(super) time: u64,
    pub(super) is_incomplete: bool,
    pub(super) warnings: BTreeSet<String>,
    /// The types whose modules have data outside of keys in an RDB file.
    pub(super) module_data: BTreeSet<String>,
    /// As in [`Log`], at its end.
    pub(super) commands: BTreeSet<Bytes>,
    pub(super) lacking: BTreeSet<Bytes>,
    unknown: HashMap<Name, Bytes>,
    /// The database that each space is at the cut.
    databases: HashMap<usize, u32>,
    histories: Vec<History>,
    numbers: HashMap<Name, usize>,
}

/// A key with more than one step.
#[derive(Default)]
struct History {
    name: Name,
    /// The position of its last state, or 0 if that is its first step.
    last_state: u64,
    ends_with_write: bool,
    /// An earlier key of its group, or itself. After [`Plan::select`], the first.
    leader: usize,
    has_company: bool,
    /// Of a leader: whether the group is rebuilt.
    is_rebuilt: bool,
}

/// A key while it is rebuilt: a number for it, and the key whose shard has its group.
#[derive(Clone, Copy)]
pub(super) struct Draft<'a> {
    pub(super) number: usize,
    pub(super) beside: &'a [u8],
}

impl Plan {
    /// Reads `input` through, at most `rate` steps in a second, for a target that is `lacking` these commands.
    pub(super) async fn read(input: &Input, lacking: BTreeSet<Bytes>, rate: Option<u64>) -> Result<Self> {
        let (mut this, progress) = (Self::default(), Progress::new("bytes of the backup checked", input.len, rate));
        let (mut log, mut seen, mut reported) = (Log::new(input, &lacking)?, Filter::growing(), 0);
        let time = loop {
            match log.next().await? {
                Step::State(space, entry) => {
                    let name = (space, entry.key);
                    this.states += 1;
                    let is_repeated = seen.may_contain(&name);
                    if !is_repeated {
                        seen.insert(&name);
                    }
                    if is_repeated || this.numbers.contains_key(&name) {
                        let number = this.number(name);
                        (this.histories[number].last_state, this.histories[number].ends_with_write) = (log.position, false);
                    }
                }
                Step::Write(write) => this.add(write),
                Step::Other(Record::Library(name, text)) => _ = this.code.libraries.insert(name, text),
                Step::Other(Record::Loaded(digest, text)) => _ = this.code.loaded.insert(digest, text),
                Step::Other(Record::Run(digest, text)) => _ = this.code.run.insert(digest, text),
                Step::Other(Record::Locked(db, key)) => this.replay.lock(db, key),
                Step::Other(Record::Command(db, words)) => {
                    log.commands.insert(words[0].clone());
                    this.replay.add(db, words);
                }
                Step::Other(Record::Incomplete) => this.is_incomplete = true,
                Step::Other(Record::End(time)) => break time,
                Step::Other(_) => {}
            }
            if log.position % progress.page() == 0 {
                let before = std::mem::replace(&mut reported, log.records.position());
                progress.advance((reported - before) as usize, progress.page() as usize).await;
            }
        };
        if let Records::Rdb(snapshots) = log.records {
            this.warnings = snapshots.warnings;
            this.module_data = snapshots.module_data;
        }
        let databases = log.spaces.iter().map(|((_, db), space)| (*space, *db)).collect();
        Ok(Self { time, databases, commands: log.commands, unknown: log.unknown, lacking: lacking.clone(), ..this })
    }

    /// Chooses the groups and the pending commands that `selection` needs.
    ///
    /// # Errors
    /// They have a command that cannot be replayed.
    pub(super) fn select(&mut self, selection: &Selection) -> Result<()> {
        self.replay.select(selection, &self.lacking)?;
        for (name, command) in &self.unknown {
            if let Some(db) = self.database(name).filter(|db| self.needs(*db, &name.1, selection)) {
                let why = if self.lacking.contains(command) { "these servers lack" } else { "cannot be replayed" };
                bail!("{} needs {}, which {why}", key_text(db, &name.1), command.escape_ascii());
            }
        }
        for number in 0..self.histories.len() {
            let leader = self.leader(number);
            let History { name, ends_with_write, .. } = &self.histories[number];
            let is_needed = *ends_with_write && self.database(name).is_some_and(|db| self.needs(db, &name.1, selection));
            self.histories[leader].is_rebuilt |= is_needed;
            self.histories[number].leader = leader;
        }
        Ok(())
    }

    /// Whether the value of `key` before the pending commands matters to `selection`.
    pub(super) fn needs(&self, db: u32, key: &Bytes, selection: &Selection) -> bool {
        selection.has(db, key) || self.replay.uses(db, key)
    }

    /// The database of the state at `position`, if clients have it at the cut.
    pub(super) fn final_database(&self, space: usize, entry: &Entry, position: u64) -> Option<u32> {
        let name = (space, entry.key.clone());
        let history = self.numbers.get(&name).map(|number| &self.histories[*number]);
        let is_last = history.is_none_or(|history| !history.ends_with_write && position >= history.last_state);
        self.database(&name).filter(|_| is_last && !entry.dump.is_empty())
    }

    /// The database of `key`, if it may have more than one step.
    pub(super) fn repeated_in(&self, space: usize, key: &Bytes) -> Option<u32> {
        let name = (space, key.clone());
        self.database(&name).filter(|_| self.numbers.contains_key(&name))
    }

    /// Where the step at `position` is applied to `name`, if it is needed to rebuild a key.
    pub(super) fn draft(&self, name: &Name, position: u64) -> Option<Draft<'_>> {
        let number = *self.numbers.get(name)?;
        let (history, leader) = (&self.histories[number], &self.histories[self.histories[number].leader]);
        (leader.is_rebuilt && (history.has_company || position >= history.last_state)).then_some(Draft { number, beside: &leader.name.1 })
    }

    /// The keys of clients that end with a write: the database, the name, and the draft if it is rebuilt.
    pub(super) fn written(&self) -> impl Iterator<Item = (u32, &Bytes, Option<Draft<'_>>)> {
        let names = self.histories.iter().filter(|history| history.ends_with_write).map(|history| &history.name);
        names.filter_map(|name| Some((self.database(name)?, &name.1, self.draft(name, u64::MAX))))
    }

    fn database(&self, (space, key): &Name) -> Option<u32> {
        self.databases.get(space).copied().filter(|_| !is_internal(key))
    }

    fn add(&mut self, write: Write) {
        let (first, has_company) = (self.number(write.keys[0].1.clone()), write.keys.len() > 1);
        for (_, name, access) in write.keys {
            let number = self.number(name);
            self.histories[number].ends_with_write |= access == Access::Write;
            self.histories[number].has_company |= has_company;
            let (one, other) = (self.leader(first), self.leader(number));
            self.histories[one.max(other)].leader = one.min(other);
        }
        self.writes += 1;
    }

    fn number(&mut self, name: Name) -> usize {
        *self.numbers.entry(name).or_insert_with_key(|name| {
            self.histories.push(History { name: name.clone(), leader: self.histories.len(), ..History::default() });
            self.histories.len() - 1
        })
    }

    /// The first key of the group of `number`. It halves the way there for the next call.
    fn leader(&mut self, mut number: usize) -> usize {
        while self.histories[number].leader != number {
            self.histories[number].leader = self.histories[self.histories[number].leader].leader;
            number = self.histories[number].leader;
        }
        number
    }
}

impl Display for Plan {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let (Self { states, writes, code, replay, time, .. }, databases) = (self, BTreeSet::from_iter(self.databases.values()).len());
        write!(f, "it shows the data as of {}. ", date_time(time / 1000).as_deref().unwrap_or("an invalid time"))?;
        write!(f, "Records of keys: {states}; databases: {databases}; libraries: {}; ", code.libraries.len())?;
        write!(f, "scripts: {}; pending commands: {}; writes: {writes}", code.loaded.len() + code.run.len(), replay.len())
    }
}
