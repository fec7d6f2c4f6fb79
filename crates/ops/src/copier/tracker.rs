//! Copies without the replication stream. It needs no SYNC, MIGRATE or BGSAVE.
//!
//! SCAN lists the keys, and DUMP reads them. Each server names the keys that change (CLIENT TRACKING BCAST), and these are copied again.
//! So the copy is exact after one more round while no client writes. Tracking misses four things:
//!
//! | what | remedy |
//! |---|---|
//! | the database of a key | it is looked for in every database that has had keys |
//! | what consumers do to a stream | if a server has counted such a command, the `streams` are read again |
//! | keys that move with their slot, to a node that was listed before | that slot is listed again |
//! | which database was flushed | each one is copied anew that has no *witness*: a copied key that is unchanged and still exists |
//!
//! Before Redis 7.2, or without permission for CLIENT NO-TOUCH, a DUMP counts as a use for LRU and LFU. DUMP blocks a server for as long as
//! the value takes. Streams, values of modules and hashes whose fields can expire must fit whole into its free memory and output limits.
//! Large keys that change all the time are read while clients are held. So are all streams with groups, while any consumer is active.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use bytes::Bytes;
use weft_redis::slot::Slot;
use weft_routing::route::is_internal;

use super::streams::Streams;
use super::{BURDEN_BYTES, CHANGES_MAX, Entry, Scan, Servers, Sink};
use crate::job::{Lasting, Progress, note_progress, say};

/// What is known of the keys of some tracked servers.
pub(super) struct Tracker {
    streams: Streams,
    /// For each database and server whose keys have copies; and the databases that have been without a witness after a flush.
    witnesses: BTreeMap<(u32, usize), HashSet<Bytes>>,
    flushed: BTreeSet<u32>,
    /// The keys whose DUMPs hold clients up, and when they were last followed.
    large: HashSet<Bytes>,
    large_read: Instant,
    has_warned: bool,
}

impl Tracker {
    pub(super) fn new(source: &Servers, has_copies: bool) -> Self {
        let copied = source.databases.iter().filter(|_| has_copies).flat_map(|db| (0..source.all.len()).map(|at| (*db, at)));
        let (witnesses, (flushed, large)) = (copied.map(|place| (place, HashSet::new())).collect(), Default::default());
        Self { streams: Streams::new(source), witnesses, flushed, large, large_read: Instant::now(), has_warned: false }
    }

    /// Goes on at `source`, of which there is an exact copy. `before` has made that, unless the stream has.
    pub(super) fn taking_over(source: &Servers, before: Option<&mut Self>) -> Self {
        let mut streams = Streams::unknown(source);
        if let Some(before) = before {
            std::mem::swap(&mut streams, &mut before.streams);
            streams.count_at(source);
        }
        Self { streams, ..Self::new(source, true) }
    }

    /// Copies the keys that SCAN lists with these `options`, in all databases or `only` one. Returns their number.
    pub(super) async fn copy_listed(
        &mut self,
        (options, only): (&[&'static str], Option<u32>),
        source: &mut Servers,
        sink: &mut impl Sink,
        progress: &Progress,
    ) -> Result<u64> {
        let (mut count, mut is_due, start) = (0, Vec::from_iter(Slot::all().map(|_| true)), Instant::now());
        let mut before = source.ask_owners().await?;
        while is_due.contains(&true) {
            for at in 0..source.all.len() {
                let mut scan = Scan::new(&["SCAN"], options, &mut source.all[at]).await?.within(only);
                while let Some((db, mut keys)) = scan.next(&mut source.all[at], progress).await? {
                    let listed = keys.iter().filter(|key| !is_internal(key)).count();
                    keys.retain(|key| is_due[Slot::of(key).index()] && source.wants(at, key));
                    count += keys.len() as u64;
                    note_progress(keys.len());
                    progress.advance(listed, keys.len()).await;
                    self.copy(db, keys, source, sink).await?;
                    source.listen().await?;
                    self.ask_witnesses(source).await?;
                    self.make_room(start, source, sink).await?;
                }
            }
            let after = source.ask_owners().await?;
            (0..).zip(&mut is_due).for_each(|(slot, is_due): (usize, _)| *is_due &= before.get(slot) != after.get(slot));
            before = after;
        }
        Ok(count)
    }

    /// Copies some changed keys if there are many. They get a fixed share of a pass, so that it ends however fast clients write.
    async fn make_room(&mut self, start: Instant, source: &mut Servers, sink: &mut impl Sink) -> Result<()> {
        let backlog = source.changed.len();
        let excess = || backlog as f64 / start.elapsed().as_secs_f64();
        ensure!(backlog < BACKLOG_MAX, Lasting(format!("clients change {:.0} keys a second more than can be read again", excess())));
        if backlog > CHANGES_MAX {
            source.look().await?;
            let some = source.changed.extract_if(|key| !self.large.contains(key)).take(CHANGES_OF_PAGE).collect();
            self.copy_changed(some, source, sink).await?;
        }
        Ok(())
    }

    /// Copies what only a SCAN can find.
    pub(super) async fn search(&mut self, source: &mut Servers, sink: &mut impl Sink) -> Result<()> {
        source.hear().await?;
        self.follow_flush(source, sink).await?;
        if let Some(count) = self.streams.begin_search(source) {
            self.copy_listed((&["TYPE", "stream"], None), source, sink, &Progress::new("streams copied again", count, None)).await?;
        }
        Ok(())
    }

    /// Copies the changes from before this call that need no search. Returns the number of their keys.
    pub(super) async fn round(&mut self, source: &mut Servers, sink: &mut impl Sink, spares_large: bool) -> Result<usize> {
        source.hear().await?;
        let changed: HashSet<_> = source.changed.extract_if(|key| !(spares_large && self.large.contains(key))).collect();
        let count = changed.len();
        self.copy_changed(changed, source, sink).await?;
        for (db, mut keys) in self.streams.take_suspects(source) {
            source.changed.extend(keys.extract_if(.., |key| spares_large && self.large.contains(key)));
            while !keys.is_empty() {
                let mut entries = source.read(db, &mut keys).await?;
                entries.retain(|entry| self.streams.note(db, entry));
                sink.put(db, entries).await?;
            }
        }
        Ok(count)
    }

    /// A round that nobody waits for, which seldom reads large keys. Returns whether it has left none out.
    pub(super) async fn follow(&mut self, source: &mut Servers, sink: &mut impl Sink) -> Result<bool> {
        self.follow_flush(source, sink).await?;
        let spares_large = self.large_read.elapsed() < LARGE_REST;
        self.round(source, sink, spares_large).await?;
        if !spares_large {
            self.large_read = Instant::now();
        }
        let spared = source.changed.iter().find(|key| spares_large && self.large.contains(*key));
        if let Some(key) = spared.filter(|_| !std::mem::replace(&mut self.has_warned, true)) {
            let (key, rest) = (key.escape_ascii().to_string(), LARGE_REST.as_secs());
            say(&format!("warning: clients change the large key `{key:.200}`. It is read whole every {rest} s, and during a switch"));
        }
        Ok(spared.is_none())
    }

    /// Whether the last round has left nothing for a search.
    pub(super) fn is_whole(&self, source: &Servers) -> bool {
        !self.streams.need_search(source) && !source.is_flushed() && self.flushed.is_empty()
    }

    /// Whether nothing has changed since the last round began.
    pub(super) async fn is_exact(&self, source: &mut Servers) -> Result<bool> {
        source.hear().await?;
        Ok(source.changed.is_empty() && self.streams.are_current(source) && !source.is_flushed())
    }

    /// Finds out which databases were flushed, if any was.
    async fn ask_witnesses(&mut self, source: &mut Servers) -> Result<()> {
        if !source.is_flushed() {
            return Ok(());
        }
        source.all.iter_mut().for_each(|server| server.is_flushed = false);
        for ((db, _), keys) in &mut self.witnesses {
            source.absent(*db, keys.iter().cloned().collect()).await?.iter().for_each(|key| _ = keys.remove(key));
        }
        source.hear().await?;
        let vouches = |at: usize, key: &Bytes| !source.changed.contains(key) && source.owner(key).is_ok_and(|owner| owner == at);
        let unwitnessed = self.witnesses.iter().filter(|((_, at), keys)| !keys.iter().any(|key| vouches(*at, key)));
        self.flushed.extend(unwitnessed.map(|((db, _), _)| *db));
        Ok(())
    }

    async fn follow_flush(&mut self, source: &mut Servers, sink: &mut impl Sink) -> Result<()> {
        self.ask_witnesses(source).await?;
        for db in std::mem::take(&mut self.flushed) {
            self.witnesses.retain(|(other, _), _| *other != db);
            sink.clear(Some(db), None).await?;
            self.copy_listed((&[], Some(db)), source, sink, &Progress::new("keys copied after a flush", 0, None)).await?;
        }
        Ok(())
    }

    async fn copy_changed(&mut self, changed: HashSet<Bytes>, source: &mut Servers, sink: &mut impl Sink) -> Result<()> {
        self.witnesses.values_mut().for_each(|keys| keys.retain(|key| !changed.contains(key)));
        self.large.retain(|key| !changed.contains(key));
        for db in source.databases.clone() {
            self.copy(db, changed.iter().cloned().collect(), source, sink).await?;
        }
        Ok(())
    }

    async fn copy(&mut self, db: u32, mut keys: Vec<Bytes>, source: &mut Servers, sink: &mut impl Sink) -> Result<()> {
        while !keys.is_empty() {
            let entries = source.read(db, &mut keys).await?;
            source.ensure_no_rules(db, &entries).await?;
            // A server tells of a flush at once. A key that was read behind one proves nothing about it.
            source.note_changes()?;
            entries.iter().try_for_each(|entry| self.note(db, entry, source))?;
            sink.put(db, entries).await?;
        }
        Ok(())
    }

    fn note(&mut self, db: u32, entry: &Entry, source: &Servers) -> Result<()> {
        self.streams.note(db, entry);
        if entry.dump.len() >= 4 * BURDEN_BYTES {
            self.large.insert(Bytes::copy_from_slice(&entry.key));
        }
        if !entry.dump.is_empty() {
            let keys = self.witnesses.entry((db, source.owner(&entry.key)?)).or_default();
            keys.extend((keys.len() < WITNESSES_MAX && !source.is_flushed()).then(|| Bytes::copy_from_slice(&entry.key)));
        }
        Ok(())
    }
}

/// A pass copies at most so many changed keys for each page, and gives up when the names of the others take some hundred megabytes.
const CHANGES_OF_PAGE: usize = 4000;
const BACKLOG_MAX: usize = 20 * CHANGES_MAX;

const WITNESSES_MAX: usize = 64;
const LARGE_REST: Duration = Duration::from_secs(30);
