//! Copies keys while clients write them, for a reshard, a migration and a backup. It needs no SYNC, MIGRATE or BGSAVE.
//!
//! SCAN lists the keys, and DUMP reads them. Each server names the keys that change (CLIENT TRACKING BCAST), and these are copied again.
//! So the copy is exact after one more round while no client writes. Tracking misses four things:
//!
//! | what | remedy |
//! |---|---|
//! | the database of a key | it is copied in every database that has had keys |
//! | what consumers do to a stream | if a server has counted such a command, the `streams` are read again |
//! | keys that move with their slot, to a node that was listed before | that slot is listed again |
//! | SWAPDB, and which keys a flush has taken | if a server has counted one, the attempt fails |
//!
//! An attempt also fails with any of its connections, because another server may lack copies or changes.

mod code;
mod entry;
mod prune;
mod scan;
mod server;
mod servers;
mod streams;
mod trial;

use anyhow::Result;
use bytes::Bytes;

pub(crate) use self::code::Code;
pub(crate) use self::entry::{Entry, is_refusal_of_dump};
pub(crate) use self::scan::Scan;
pub(crate) use self::server::{Lagging, Server};
pub(crate) use self::servers::{BATCH, Servers, Wanted, clients_keys};
use self::streams::Streams;
pub(crate) use self::trial::Trial;
use crate::ops::job::Progress;
use crate::slot::Slot;
use crate::topology::layout::key_text;

/// Where copies go.
pub(crate) trait Sink {
    /// Makes the keys of database `db` what `entries` say.
    async fn put(&mut self, db: u32, entries: Vec<Entry>) -> Result<()>;
}

/// One attempt at the keys of some servers.
pub(crate) struct Copier {
    pub(crate) source: Servers,
    streams: Streams,
    /// The size of the largest DUMP that was copied again since the last [`catch_up`](Self::catch_up) began, its database and its key.
    largest: (usize, u32, Bytes),
}

impl Copier {
    /// Begins to hear of the changes at `source`.
    pub(crate) async fn new(mut source: Servers) -> Result<Self> {
        source.track().await?;
        Ok(Self { streams: Streams::new(&source), source, largest: Default::default() })
    }

    /// Copies every key once. Returns their number.
    pub(crate) async fn copy_all(&mut self, sink: &mut impl Sink, progress: &Progress) -> Result<u64> {
        self.copy_listed(&[], sink, progress).await
    }

    /// Copies the keys that SCAN lists with these `options`.
    async fn copy_listed(&mut self, options: &[&'static str], sink: &mut impl Sink, progress: &Progress) -> Result<u64> {
        let (mut count, mut is_due) = (0, Vec::from_iter(Slot::all().map(|_| true)));
        let mut before = self.source.ask_owners().await?;
        while is_due.contains(&true) {
            for at in 0..self.source.all.len() {
                let mut scan = Scan::new(&["SCAN"], options, &mut self.source.all[at]).await?;
                while let Some((db, mut keys)) = scan.next(&mut self.source.all[at], progress).await? {
                    let listed = keys.len();
                    keys.retain(|key| is_due[Slot::of(key).index()] && self.source.wants(at, key));
                    count += keys.len() as u64;
                    progress.advance(listed, keys.len()).await;
                    self.copy(db, keys, sink).await?;
                    self.source.listen().await?;
                    if self.source.changed.len() > CHANGES_MAX {
                        self.copy_changes(sink).await?;
                    }
                }
            }
            let after = self.source.ask_owners().await?;
            (0..).zip(&mut is_due).for_each(|(slot, is_due): (usize, _)| *is_due &= before.get(slot) != after.get(slot));
            before = after;
        }
        Ok(count)
    }

    /// Copies changed keys again, as long as that makes them fewer.
    pub(crate) async fn catch_up(&mut self, sink: &mut impl Sink) -> Result<()> {
        self.largest = Default::default();
        self.source.look().await?;
        if let Some(count) = self.streams.begin_search(&self.source) {
            self.copy_listed(&["TYPE", "stream"], sink, &Progress::new("streams copied again", count, None)).await?;
        }
        self.copy_streams(sink).await?;
        let mut before = usize::MAX;
        loop {
            let count = self.copy_changes(sink).await?;
            if count <= BATCH || count >= std::mem::replace(&mut before, count) {
                return Ok(());
            }
        }
    }

    /// Copies all that has changed before this call. Returns false if that needs a search, which is left to [`catch_up`](Self::catch_up).
    pub(crate) async fn finish(&mut self, sink: &mut impl Sink) -> Result<bool> {
        self.copy_changes(sink).await?;
        self.copy_streams(sink).await?;
        Ok(!self.streams.need_search(&self.source))
    }

    /// Whether nothing has changed since [`finish`](Self::finish) began.
    pub(crate) async fn is_exact(&mut self) -> Result<bool> {
        self.source.hear().await?;
        Ok(self.source.changed.is_empty() && self.streams.are_current(&self.source))
    }

    /// What to add to a complaint that the last round took too long: the large key that clients keep changing, if there is one.
    pub(crate) fn burden(&self) -> String {
        let (bytes, db, key) = &self.largest;
        if *bytes < BURDEN_BYTES {
            return String::new();
        }
        format!(". Clients keep changing {}, whose {bytes} bytes are copied each time", key_text(*db, key))
    }

    /// The names of the streams that have groups.
    pub(crate) fn grouped_streams(&self) -> impl Iterator<Item = &Bytes> {
        self.streams.grouped()
    }

    /// Goes on from `other`, which has an exact copy and is tracked. It gets the former source in return.
    pub(crate) fn reverse(&mut self, other: &mut Servers) {
        std::mem::swap(&mut self.source, other);
        self.source.databases.extend(&other.databases);
        self.streams.count_at(&self.source);
    }

    /// [Saves](Server::save) `target`, and goes on listening meanwhile.
    pub(crate) async fn save(&mut self, target: &mut Server) -> Result<()> {
        target.save(async || self.source.listen().await).await
    }

    /// Copies the keys that trackers have heard of. Returns their number.
    async fn copy_changes(&mut self, sink: &mut impl Sink) -> Result<usize> {
        self.source.hear().await?;
        let changed = Vec::from_iter(std::mem::take(&mut self.source.changed));
        for db in self.source.databases.clone() {
            self.copy(db, changed.clone(), sink).await?;
        }
        Ok(changed.len())
    }

    /// Copies the known streams that have changed unheard, by the servers' counts at the last look.
    async fn copy_streams(&mut self, sink: &mut impl Sink) -> Result<()> {
        for (db, mut keys) in self.streams.take_suspects(&self.source) {
            while !keys.is_empty() {
                let mut entries = self.source.read(db, &mut keys).await?;
                entries.retain(|entry| self.streams.note(db, entry));
                sink.put(db, entries).await?;
            }
        }
        Ok(())
    }

    async fn copy(&mut self, db: u32, mut keys: Vec<Bytes>, sink: &mut impl Sink) -> Result<()> {
        while !keys.is_empty() {
            let entries = self.source.read(db, &mut keys).await?;
            for entry in &entries {
                self.streams.note(db, entry);
                if entry.dump.len() > self.largest.0 {
                    self.largest = (entry.dump.len(), db, entry.key.clone());
                }
            }
            sink.put(db, entries).await?;
        }
        Ok(())
    }
}

/// The first pass pauses for the changed keys when it knows of more, so that their names take a bounded memory.
pub(crate) const CHANGES_MAX: usize = 100_000;

/// A DUMP of this size takes a server about ten milliseconds.
const BURDEN_BYTES: usize = 256 * 1024;
