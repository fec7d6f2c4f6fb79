//! Reads keys whole. Their sizes are asked first, so that a server's output buffer holds about a megabyte, or one larger value.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use weft_redis::resp::{Request, Value};
use weft_routing::slot_map::Mode;
use weft_shards::topology::Report;
use weft_shards::topology::layout::key_text;

use super::method::Unfit;
use super::servers::Errand;
use super::{BATCH, Entry, Server, Servers, pieces};
use crate::job::Lasting;

/// Where the replication stream of each server was before some requests, and after them.
pub(super) struct Offsets {
    pub(super) before: Vec<u64>,
    pub(super) after: Vec<u64>,
}

/// What reading has cost some servers.
#[derive(Default)]
pub(super) struct Effort {
    pub(super) time: Duration,
    /// The size of the largest DUMP, its database and its key.
    pub(super) largest: (usize, u32, Bytes),
}

impl Servers {
    /// Takes some of `keys` off, and reads them in database `db`. The entry of a key that is written meanwhile may be of no instant.
    pub(crate) async fn read(&mut self, db: u32, keys: &mut Vec<Bytes>) -> Result<Vec<Entry>> {
        let (start, mut entries, mut whole) = (Instant::now(), Vec::new(), Vec::new());
        for (key, size) in self.take_some(db, keys).await? {
            let entry = match size {
                0 => Some(Entry::absent(key.clone())),
                LARGE_BYTES.. => {
                    let at = self.owner(&key)?;
                    pieces::read_if_tight(&mut self.all[at], &key, size).await?
                }
                _ => None,
            };
            match entry {
                Some(entry) => entries.push(entry),
                None => whole.push((key, size)),
            }
        }
        let answers = self.send(db, self.dumps(&whole)?).await.map_err(|error| match suspicion(db, &whole) {
            Some(text) if pieces::suspect_limit() => error.context(Lasting(text)),
            Some(text) => error.context(text),
            None => error,
        })?;
        entries.extend(self.entries(&whole, answers)?);
        self.account(db, &entries, start);
        Ok(entries)
    }

    /// Like [`read`](Self::read), in one pipeline with the offsets.
    pub(super) async fn read_between(&mut self, db: u32, keys: &mut Vec<Bytes>) -> Result<(Vec<Entry>, Offsets)> {
        let (start, taken) = (Instant::now(), self.take_some(db, keys).await?);
        if self.lacks(db) {
            return Ok((taken.into_iter().map(|(key, _)| Entry::absent(key)).collect(), Offsets { before: Vec::new(), after: Vec::new() }));
        }
        let (answers, offsets) = self.send_between(db, self.dumps(&taken)?).await.map_err(|error| match suspicion(db, &taken) {
            Some(text) => error.context(Unfit(text)),
            None => error,
        })?;
        let entries = self.entries(&taken, answers)?;
        self.account(db, &entries, start);
        Ok((entries, offsets))
    }

    /// Like [`send`](Self::send). A server runs a short pipeline in one go, so the two offsets are mostly the same.
    pub(super) async fn send_between(&mut self, db: u32, errands: Vec<Errand>) -> Result<(Vec<(usize, Vec<Value>)>, Offsets)> {
        let looks = (0..self.all.len()).map(|at| (at, vec![Request::new(&["INFO", "replication"])]));
        let mut before = self.send(db, looks.clone().chain(errands).chain(looks).collect()).await?;
        let (after, answers) = (before.split_off(before.len() - self.all.len()), before.split_off(self.all.len()));
        let offset =
            |(_, replies): (usize, Vec<Value>)| Some(Report::read(str::from_utf8(replies.first()?.text()?).ok()?, Instant::now())?.offset);
        let [before, after] =
            [before, after].map(|looks| looks.into_iter().map(offset).collect::<Option<_>>().context("a shard tells no offset"));
        Ok((answers, Offsets { before: before?, after: after? }))
    }

    /// Takes as many of `keys` off as are read at once. Each comes with its size, which is 0 if it is absent.
    async fn take_some(&mut self, db: u32, keys: &mut Vec<Bytes>) -> Result<Vec<(Bytes, u64)>> {
        if self.lacks(db) {
            return Ok(keys.drain(..).map(|key| (key, 0)).collect());
        }
        let mut batches = vec![Vec::new(); self.all.len()];
        while let Some(key) = keys.pop() {
            let batch = &mut batches[self.owner(&key)?];
            batch.push(key);
            if batch.len() == BATCH {
                break;
            }
        }
        let are_together = if self.map.mode() == Mode::Static { "1" } else { "0" };
        let measure = async |at: usize, server: &mut Server| {
            if batches[at].is_empty() {
                return Ok(Value::Null);
            }
            server.select(db).await?;
            server
                .call(&[&["EVAL".into(), include_str!("sizes.lua").into(), "0".into(), are_together.into()], &batches[at][..]].concat())
                .await
        };
        let mut taken = Vec::new();
        for (reply, mut batch) in self.each(measure).await?.iter().zip(batches) {
            let sizes = Vec::from_iter(reply.items().unwrap_or_default().iter().filter_map(Value::integer).map(i64::unsigned_abs));
            ensure!(batch.is_empty() || (1..=batch.len()).contains(&sizes.len()), "MEMORY USAGE has an unknown reply");
            keys.extend(batch.split_off(sizes.len()));
            taken.extend(batch.into_iter().zip(sizes));
        }
        Ok(taken)
    }

    fn dumps(&self, keys: &[(Bytes, u64)]) -> Result<Vec<Errand>> {
        let requests = |key: &Bytes| ["TYPE", "PEXPIRETIME", "DUMP"].map(|name| Request::new(&[name.as_bytes(), key])).into();
        keys.iter().map(|(key, _)| Ok((self.owner(key)?, requests(key)))).collect()
    }

    fn entries(&self, keys: &[(Bytes, u64)], answers: Vec<(usize, Vec<Value>)>) -> Result<Vec<Entry>> {
        let entry = |(key, (at, replies)): (&Bytes, (usize, Vec<Value>))| match replies.iter().find_map(Value::error) {
            Some(error) => Err(self.all[at].refusal(error)),
            None => Entry::of(key, &replies).context("DUMP has an unknown reply"),
        };
        keys.iter().map(|(key, _)| key).zip(answers).map(entry).collect()
    }

    fn account(&mut self, db: u32, entries: &[Entry], start: Instant) {
        self.effort.time += start.elapsed();
        if let Some(entry) = entries.iter().max_by_key(|entry| entry.dump.len()).filter(|entry| entry.dump.len() > self.effort.largest.0) {
            self.effort.largest = (entry.dump.len(), db, entry.key.clone());
        }
    }
}

/// Why a connection may have been lost while it read `keys`, which come with their sizes.
fn suspicion(db: u32, keys: &[(Bytes, u64)]) -> Option<String> {
    let (key, _) = keys.iter().find(|(_, size)| *size >= LARGE_BYTES)?;
    Some(format!("cannot read {}, which may pass `maxmemory-clients` or `client-output-buffer-limit`", key_text(db, key)))
}

/// A larger value may pass a limit of a server.
pub(super) const LARGE_BYTES: u64 = 1 << 20;
