//! Writes the keys that are selected and have not expired, and counts all.

use std::collections::BTreeMap;
use std::fmt::{self, Display, Formatter};

use anyhow::Result;
use redis::aio::MultiplexedConnection;
use weft_redis::dump::{Content, Format};
use weft_shards::topology::layout::key_text;

use super::{BATCH_BYTES, Selection, Target, proxy};
use crate::copier::Entry;
use crate::job::{Progress, counted, say, unix_ms};

/// Takes each key once, as it was at the cut.
pub(super) struct Output<'a> {
    selection: &'a Selection,
    /// At shards that serve, keys go through a proxy, which waits for their locks.
    pub(super) proxy: Option<&'a mut MultiplexedConnection>,
    progress: Progress,
    pub(super) counts: Counts,
    /// What is not sent yet, by database.
    batch: BTreeMap<u32, Vec<Entry>>,
    bytes: usize,
    /// How many keys have gone through the proxy.
    replaced: usize,
}

/// What became of the keys.
#[derive(Clone, Copy, Default)]
pub(super) struct Counts {
    restored: u64,
    expired: u64,
    pub(super) left_out: u64,
}

impl<'a> Output<'a> {
    pub(super) fn new(selection: &'a Selection, proxy: Option<&'a mut MultiplexedConnection>, progress: Progress) -> Self {
        Self { selection, proxy, progress, counts: Counts::default(), batch: BTreeMap::new(), bytes: 0, replaced: 0 }
    }

    pub(super) async fn put(&mut self, db: u32, entry: Entry, target: &mut Target) -> Result<()> {
        match () {
            () if entry.dump.is_empty() => {}
            () if !self.selection.has(db, &entry.key) => self.counts.left_out += 1,
            () if has_expired(&entry) => self.counts.expired += 1,
            () => {
                self.counts.restored += 1;
                self.bytes += entry.key.len() + entry.dump.len();
                self.batch.entry(db).or_default().push(entry);
                if self.bytes > BATCH_BYTES || self.counts.restored.is_multiple_of(self.progress.page()) {
                    self.flush(target).await?;
                }
            }
        }
        Ok(())
    }

    pub(super) async fn flush(&mut self, target: &mut Target) -> Result<()> {
        self.bytes = 0;
        while let Some((db, entries)) = self.batch.pop_first() {
            self.progress.advance(entries.len(), entries.len()).await;
            match &mut self.proxy {
                Some(proxy) => {
                    target.ensure_room(&entries).await?;
                    proxy::put(db, &entries, proxy).await?;
                    self.announce(db, &entries);
                }
                None => target.put(db, entries).await?,
            }
        }
        Ok(())
    }

    /// Names the first keys that have changed under the clients.
    fn announce(&mut self, db: u32, entries: &[Entry]) {
        for entry in entries {
            match self.replaced {
                0..NAMED_KEYS_MAX => say(&format!("restored {}", key_text(db, &entry.key))),
                NAMED_KEYS_MAX => say("further keys are not named; --dry-run lists all"),
                _ => {}
            }
            self.replaced += 1;
        }
    }
}

impl Display for Counts {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{} restored, {} expired, {} left out", counted(self.restored, "key", "keys"), self.expired, self.left_out)
    }
}

/// Whether the time of the key has passed, or that of each of its fields.
pub(super) fn has_expired(entry: &Entry) -> bool {
    let is_emptied = || Content::read(&entry.dump).is_ok_and(|hash| hash.comparable(unix_ms()).is_none());
    entry.expiry > 0 && entry.expiry <= unix_ms() || entry.format().is_some_and(Format::has_expiring_fields) && is_emptied()
}

const NAMED_KEYS_MAX: usize = 20;
