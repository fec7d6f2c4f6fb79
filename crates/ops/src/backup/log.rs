//! Writes what the copier reads into the file of a backup.

use std::collections::{BTreeSet, HashSet};

use anyhow::{Context as _, Result};
use bytes::Bytes;
use weft_redis::slot::Slot;
use weft_routing::route::is_internal;
use weft_txn::{Participant, internal_keys};

use super::file::{Record, Writer};
use crate::copier::{BURDEN_BYTES, Entry, Filter, Homes, Servers, Sink, Write};

/// Takes the copies. The source of a key in the file is its home, also after its slot has moved.
pub(super) struct Log<'a> {
    pub(super) file: Writer<'a>,
    /// A cluster has too many lock sets to read all during the pause, so the copier follows them like clients' keys.
    pub(super) locked_slots: BTreeSet<Participant>,
    homes: Homes,
    servers: usize,
    /// The keys that the file has. It need not say that others are absent.
    written: Filter,
    /// Those that are too large to be read again for the sake of older servers.
    large: HashSet<Bytes>,
}

impl<'a> Log<'a> {
    pub(super) fn new(file: Writer<'a>, source: &Servers) -> Self {
        Self {
            file,
            locked_slots: BTreeSet::new(),
            homes: source.homes(),
            servers: source.all.len(),
            written: Filter::fixed(),
            large: HashSet::new(),
        }
    }

    /// Notes that the next record writes `key`.
    fn begin(&mut self, db: u32, key: &[u8]) -> Result<()> {
        self.written.insert((db, key));
        self.file.write(Record::Source(self.homes.of(key).context("a key has no shard")? as u32))
    }
}

impl Sink for Log<'_> {
    async fn put(&mut self, db: u32, entries: Vec<Entry>) -> Result<()> {
        for entry in entries {
            match lock_set_of(db, &entry.key) {
                Some(participant) if entry.dump.is_empty() => _ = self.locked_slots.remove(&participant),
                Some(participant) => _ = self.locked_slots.insert(participant),
                None if entry.dump.is_empty() && !self.written.may_contain((db, &entry.key[..])) => {}
                None => {
                    self.large.extend((entry.dump.len() >= BURDEN_BYTES).then(|| Bytes::copy_from_slice(&entry.key)));
                    self.begin(db, &entry.key)?;
                    self.file.write(Record::Key(db, entry))?;
                }
            }
        }
        Ok(())
    }

    async fn apply(&mut self, db: u32, writes: &[Write]) -> Result<Vec<bool>> {
        // What builds on a write that is left out could fail in a restore.
        let (mut taken, mut spoilt) = (Vec::new(), HashSet::new());
        for write in writes {
            let is_taken = (write.is_portable() || write.written().any(|key| self.large.contains(key)))
                && !write.is_only_for_replicas()
                && !write.keys().any(|key| spoilt.contains(key));
            if is_taken {
                write.written().try_for_each(|key| self.begin(db, key))?;
                self.file.write(Record::Write(db, write.words()))?;
            } else {
                spoilt.extend(write.written());
            }
            taken.push(is_taken);
        }
        Ok(taken)
    }

    async fn clear(&mut self, db: Option<u32>, home: Option<(usize, &Homes)>) -> Result<()> {
        for at in home.map_or(0..self.servers, |(at, _)| at..at + 1) {
            self.file.write(Record::Source(at as u32))?;
            self.file.write(Record::Write(db.unwrap_or(0), vec![if db.is_some() { "FLUSHDB" } else { "FLUSHALL" }.into()]))?;
        }
        Ok(())
    }
}

/// The slot whose lock set `key` is.
pub(super) fn lock_set_of(db: u32, key: &[u8]) -> Option<Participant> {
    let participant = (key.ends_with(b"}g") && is_internal(key)).then(|| Participant::Slot(Slot::of(key), db));
    participant.filter(|participant| internal_keys::lock_set(participant) == key)
}
