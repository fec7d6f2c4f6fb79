//! What the selected keys need of each server, and whether it has that: databases, types, memory, and room for long requests.
//!
//! Several settings limit a request, and managed services hide them. So a server gets a request of the size in question, which writes
//! nothing. A value whose DUMP is too long for its server is built by commands.

use std::collections::HashSet;

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use weft_redis::dump::{self, Content};
use weft_redis::resp::{Request, ServerError, Value};
use weft_shards::topology::layout::key_text;
use weft_txn::internal_keys;

use super::Order;
use super::conflicts::Conflicts;
use super::input::Input;
use super::log::{Log, Step};
use super::output::has_expired;
use super::plan::Plan;
use crate::backup::file::Record;
use crate::copier::{BATCH, Entry, Room, Server, Servers, Trial, is_refusal_of_dump, rule_refusal};
use crate::job::Progress;

pub(super) struct Needs {
    pub(super) trial: Trial,
    /// About how many keys are written.
    pub(super) keys: u64,
    /// One for each server.
    shares: Vec<Share>,
}

#[derive(Clone, Default)]
struct Share {
    /// Less than its keys take, so that no restore is refused that would fit.
    memory: u64,
    /// The part of that for keys which a live restore replaces.
    replacing: u64,
    /// The bytes of the longest DUMP, and its key.
    dump: (usize, String),
    /// The same for what commands cannot divide: a request, and a string, which APPEND does not make longer than a word.
    request: (usize, String),
    string: (usize, String),
}

impl Needs {
    /// Reads `input` through for the keys of `order`.
    ///
    /// # Errors
    /// RDB files disagree on one, or it would lose a compaction rule.
    pub(super) async fn read(input: &Input, plan: &Plan, order: &Order, servers: &mut Servers) -> Result<Self> {
        let selection = &order.selection;
        let mut conflicts = Conflicts::default();
        let mut this = Self { trial: Trial::default(), keys: 0, shares: vec![Share::default(); servers.all.len()] };
        let (mut log, progress, mut reported) =
            (Log::new(input, &plan.lacking)?, Progress::new("bytes compared with the target", input.len, None), 0);
        let mut drafted = HashSet::new();
        let mut unasked = Vec::new();
        loop {
            match log.next().await? {
                Step::State(space, entry) => {
                    if let Some(file) = log.records.rdb_file()
                        && let Some(db) = plan.repeated_in(space, &entry.key)
                        && selection.has(db, &entry.key)
                    {
                        conflicts.note_key(db, &entry, file)?;
                    }
                    let is_written = |db: &u32| selection.has(*db, &entry.key) && !has_expired(&entry) || plan.replay.uses(*db, &entry.key);
                    if let Some(db) = plan.final_database(space, &entry, log.position).filter(is_written) {
                        this.keys += 1;
                        this.note(db, &entry, servers.owner(&entry.key)?).memory += entry.memory();
                        ensure!(order.accepted.compactions || !dump::is_compacted_series(&entry.dump), rule_refusal(db, &entry.key));
                        if order.is_live && servers.databases.contains(&db) {
                            unasked.push((db, Bytes::copy_from_slice(&entry.key), entry.memory()));
                        }
                    } else if let Some(draft) = plan.draft(&(space, entry.key.clone()), log.position) {
                        this.note(0, &entry, servers.owner(draft.beside)?).memory +=
                            if drafted.insert(draft.number) { entry.memory() } else { 0 };
                    }
                }
                Step::Write(write) => {
                    if let Some(draft) = plan.draft(&write.keys[0].1, log.position) {
                        raise(&mut this.shares[servers.owner(draft.beside)?].request, longest(&write.words), &write.keys[0].1.1);
                    }
                }
                Step::Other(Record::Library(name, text)) if !order.is_live => {
                    if let Some(file) = log.records.rdb_file() {
                        conflicts.note_library(&name, &text, file)?;
                    }
                }
                Step::Other(Record::End(_)) => break,
                Step::Other(_) => {}
            }
            if unasked.len() >= BATCH {
                this.note_replaced(&mut unasked, servers).await?;
            }
            if log.records.position() > reported {
                let before = std::mem::replace(&mut reported, log.records.position());
                progress.advance((reported - before) as usize, 0).await;
            }
        }
        this.note_replaced(&mut unasked, servers).await?;
        for (db, ..) in plan.written().filter(|(db, key, _)| plan.needs(*db, key, selection)) {
            this.keys += 1;
            this.trial.databases.insert(db);
        }
        plan.replay.tell(&mut this.trial);
        Ok(this)
    }

    /// Fails if `server`, which is `at` this position, lacks memory. If it `is_cleared` first, its present keys do not count.
    pub(super) fn ensure_memory(&self, at: usize, server: &Server, is_cleared: bool, room: &mut Room) -> Result<()> {
        let Share { memory, replacing, .. } = self.shares[at];
        room.ensure_fits(&server.memory().emptied(), memory)?;
        if is_cleared { Ok(()) } else { room.ensure_fits(&server.memory(), memory.saturating_sub(replacing)) }
    }

    /// Finds out which of `keys` replace one at `servers`. Each comes with its database and its memory.
    async fn note_replaced(&mut self, keys: &mut Vec<(u32, Bytes, u64)>, servers: &mut Servers) -> Result<()> {
        for batch in keys.chunk_by(|one, other| one.0 == other.0) {
            let names = Vec::from_iter(batch.iter().map(|(_, key, _)| key.clone()));
            let absent: HashSet<Bytes> = servers.absent(batch[0].0, names).await?.into_iter().collect();
            for (_, key, memory) in batch.iter().filter(|(_, key, _)| !absent.contains(key)) {
                self.shares[servers.owner(key)?].replacing += memory;
            }
        }
        keys.clear();
        Ok(())
    }

    /// The longest DUMP that each server is known to take. Unless the restore `may_divide` values, all must fit. A server closes the
    /// connection at a request that is too long, so each trial has to `connect`.
    pub(super) async fn try_lengths(&self, may_divide: bool, connect: impl AsyncFn() -> Result<Servers>) -> Result<Vec<usize>> {
        let takes_word = async |at, bytes| {
            anyhow::Ok(bytes == 0 || takes(at, "RESTORE", &[b"1", &vec![0xff; bytes], b"ABSTTL"], connect().await?).await)
        };
        let mut limits = Vec::new();
        for (at, Share { dump, request, string, .. }) in self.shares.iter().enumerate() {
            let is_whole = takes_word(at, dump.0).await?;
            let last_bit = (8 * string.0).saturating_sub(1).to_string();
            let refused = match () {
                () if !is_whole && !may_divide => Some(dump),
                () if (!is_whole || request.0 > dump.0) && !takes_word(at, request.0).await? => Some(request),
                () if !is_whole && string.0 > 0 && !takes(at, "GETBIT", &[last_bit.as_bytes()], connect().await?).await => Some(string),
                () => None,
            };
            if let Some((bytes, key)) = refused {
                bail!(
                    "{key} needs {bytes} bytes in one piece; raise `proto-max-bulk-len`, `client-query-buffer-limit` or `maxmemory-clients`"
                );
            }
            limits.push(if is_whole { dump.0.max(SAFE_BYTES) } else { SAFE_BYTES });
        }
        Ok(limits)
    }

    fn note(&mut self, db: u32, entry: &Entry, at: usize) -> &mut Share {
        self.trial.note(db, entry);
        let share = &mut self.shares[at];
        if entry.dump.len() > SAFE_BYTES {
            share.dump = std::mem::take(&mut share.dump).max((entry.dump.len(), key_text(db, &entry.key)));
            match Content::read(&entry.dump).map(|content| (content.commands(&entry.key), content.as_string().cloned())) {
                Ok((_, Some(text))) => raise(&mut share.string, text.len(), &entry.key),
                Ok((Ok(commands), _)) => commands.iter().for_each(|words| raise(&mut share.request, longest(words), &entry.key)),
                _ => raise(&mut share.request, entry.dump.len(), &entry.key),
            }
        }
        share
    }
}

/// Whether server `at` reads `command` with `args`, for a key that does not exist.
async fn takes(at: usize, command: &str, args: &[&[u8]], mut servers: Servers) -> bool {
    let Some((_, participant)) = servers.participants(0).into_iter().find(|(server, _)| *server == at) else { return true };
    let request = Request::new(&[&[command.as_bytes(), &internal_keys::replication_probe(&participant)], args].concat());
    let answers = servers.send(0, vec![(at, vec![request])]).await;
    // A server that is full has read the request too.
    let is_read = |error: &Bytes| is_refusal_of_dump(error) || ServerError::of_text(error) == ServerError::Oom;
    answers.is_ok_and(|answers| answers[0].1.iter().filter_map(Value::error).all(is_read))
}

fn raise(most: &mut (usize, String), bytes: usize, key: &[u8]) {
    if bytes > most.0.max(SAFE_BYTES) {
        *most = (bytes, format!("`{:.200}`", key.escape_ascii().to_string()));
    }
}

fn longest(words: &[Bytes]) -> usize {
    words.iter().map(Bytes::len).max().unwrap_or(0)
}

/// The settings cannot be lower than a mebibyte.
const SAFE_BYTES: usize = 1_000_000;
