//! Repeats the writes of the side that serves at the standby, whose shape and clock are its own.
//!
//! The standby is no replica, so it deletes a key at its expiry, although a prolongation may still be on its way. Therefore a *probe* asks for
//! the time to live before each write to a key that may have had one. The write counts only if the key was there, and has outlived it.
//!
//! No write is sent twice, or after a redirect. If it does not count, the copier puts its keys anew. The same goes for one whose keys lie
//! apart, except LMOVE: its lists may be long, so it is a pop, and a push in the next *wave* of pipelines.

use std::collections::{HashMap, HashSet};
use std::time::Instant;

use anyhow::{Result, ensure};
use bytes::Bytes;
use weft_redis::dump::{self, Format};
use weft_redis::resp::{Request, Value};
use weft_redis::slot::Slot;
use weft_routing::slot_map::Mode;

use crate::copier::{BATCH, Entry, Filter, Homes, Server, Servers, Sink, Write};
use crate::job::Progress;

/// The servers that get the copies.
pub(super) struct Standby {
    pub(super) servers: Servers,
    /// Whether a flush must not take many copies along.
    pub(super) is_guarded: bool,
    /// The keys that have had an expiry, or a field with one; and whether any has had such a field.
    expiring: Filter,
    has_expiring_fields: bool,
    /// The streams that may have groups, with their databases.
    pub(super) grouped: HashSet<(u32, Bytes)>,
    /// Pairs of a key that a write has used, and another that it has changed; see [`spread`](Self::spread).
    derived: HashSet<[Bytes; 2]>,
    /// How many commands of consumers the mover has run itself.
    consumed: u64,
}

/// A part of a write, for one server.
struct Step {
    /// The position of the write.
    index: usize,
    at: usize,
    probes: Vec<Request>,
    /// `None` for the push of what the write's first step has popped.
    request: Option<Request>,
}

impl Standby {
    pub(super) fn new(servers: Servers, is_guarded: bool) -> Self {
        Self {
            servers,
            is_guarded,
            expiring: Filter::fixed(),
            has_expiring_fields: false,
            grouped: HashSet::new(),
            derived: HashSet::new(),
            consumed: 0,
        }
    }

    /// A number that changes when others than the mover consume a stream here. Trackers do not hear of that.
    pub(super) fn consumed(&self) -> u64 {
        self.servers.sum(|server| server.calls(&CONSUMING)).wrapping_sub(self.consumed)
    }

    /// Adds the keys to `touched` that writes have made from such keys since the last call.
    pub(super) fn spread(&mut self, touched: &mut HashSet<Bytes>) {
        let mut derived = std::mem::take(&mut self.derived);
        while derived.extract_if(|[from, to]| touched.contains(from) && touched.insert(to.clone())).count() > 0 {}
    }

    /// The waves for `writes`. The steps of a key keep their order.
    fn plan(&mut self, writes: &[Write]) -> Result<Vec<Vec<Step>>> {
        let evicts = self.servers.all.iter().any(|server| server.field("maxmemory_policy").starts_with("allkeys"));
        let (mut waves, mut delayed) = (Vec::<Vec<Step>>::new(), HashMap::<&[u8], usize>::new());
        for (index, write) in writes.iter().enumerate() {
            let keys = Vec::from_iter(write.keys());
            let pairs = keys.iter().flat_map(|from| write.written().map(|to| [*from, to])).filter(|[from, to]| from != to);
            self.derived.extend(pairs.map(|pair| pair.map(Bytes::copy_from_slice)));
            let parts = match write.pop() {
                _ if keys[1..].iter().all(|key| self.are_together(keys[0], key)) => vec![(&keys[..], Some(write.request.clone()))],
                Some(pop) => vec![(&keys[..1], Some(pop.request)), (&keys[1..], None)],
                None => Vec::new(),
            };
            let mut wave = 0;
            for (keys, request) in parts {
                wave = keys.iter().filter_map(|key| delayed.get(key).copied()).fold(wave, usize::max);
                delayed.extend(keys.iter().filter(|_| wave > 0).map(|key| (*key, wave)));
                waves.resize_with(waves.len().max(wave + 1), Vec::new);
                waves[wave].push(Step { index, at: self.servers.owner(keys[0])?, probes: self.probes(write, keys, evicts), request });
                wave += 1;
            }
            self.note_expiry(write);
        }
        Ok(waves)
    }

    fn are_together(&self, one: &[u8], other: &[u8]) -> bool {
        match self.servers.map.mode() {
            Mode::Cluster => Slot::of(one) == Slot::of(other),
            Mode::Static => self.servers.owner(one).ok() == self.servers.owner(other).ok(),
        }
    }

    fn probes(&self, write: &Write, keys: &[&[u8]], evicts: bool) -> Vec<Request> {
        let mut probes = Vec::new();
        for key in keys.iter().filter(|key| !write.overwrites() && (evicts || self.expiring.may_contain(key))) {
            probes.push(Request::new(&[b"PTTL", *key]));
            if self.has_expiring_fields {
                probes.extend(fields(write).into_iter().map(|field| Request::new(&[b"HPTTL", *key, b"FIELDS", b"1", field])));
            }
        }
        probes
    }

    fn note_groups(&mut self, db: u32, key: &[u8], is_grouped: bool) {
        if is_grouped {
            self.grouped.insert((db, Bytes::copy_from_slice(key)));
        } else if !self.grouped.is_empty() {
            self.grouped.remove(&(db, Bytes::copy_from_slice(key)));
        }
    }

    fn note_expiry(&mut self, write: &Write) {
        let Write { request, spec, .. } = write;
        let (expires, is_of_fields) = match spec.name {
            "restore" if dump::format(request.arg(3)).is_some_and(Format::has_expiring_fields) => (true, true),
            "restore" => (request.arg(2) != b"0", false),
            "rename" | "renamenx" | "copy" => (self.expiring.may_contain(request.arg(1)), false),
            "hsetex" | "hgetex" => (true, true),
            name if name.contains("expire") => (true, name.starts_with('h')),
            _ => (write.has_word(2, &["PXAT", "EXAT"]), false),
        };
        self.has_expiring_fields |= is_of_fields;
        write.written().filter(|_| expires).for_each(|key| self.expiring.insert(key));
    }
}

impl Sink for Standby {
    async fn put(&mut self, db: u32, mut entries: Vec<Entry>) -> Result<()> {
        for entry in &entries {
            self.note_groups(db, &entry.key, has_groups(&entry.dump));
            let is_of_fields = entry.format().is_some_and(Format::has_expiring_fields);
            self.has_expiring_fields |= is_of_fields;
            if is_of_fields || entry.expiry > 0 {
                self.expiring.insert(&entry.key[..]);
            }
        }
        if self.servers.map.mode() == Mode::Static {
            // A changed key is absent from most databases, and one command deletes many.
            let mut absent = vec![Vec::new(); self.servers.all.len()];
            for entry in entries.extract_if(.., |entry| entry.dump.is_empty()) {
                absent[self.servers.owner(&entry.key)?].push(entry.key);
            }
            let unlink = |keys: &[Bytes]| Request::new(&[&[Bytes::from("UNLINK")], keys].concat());
            self.servers.ask(db, absent.iter().map(|keys| keys.chunks(BATCH).map(unlink).collect()).enumerate().collect()).await?;
        }
        self.servers.put(db, entries).await
    }

    async fn apply(&mut self, db: u32, writes: &[Write]) -> Result<Vec<bool>> {
        for write @ Write { request, spec, .. } in writes {
            let is_grouped = match spec.name {
                "xgroup|create" => true,
                "unlink" => false,
                "restore" => has_groups(&request.arg_bytes(3)),
                "rename" | "renamenx" | "copy" => self.grouped.contains(&(db, request.arg_bytes(1))),
                _ => continue,
            };
            write.written().for_each(|key| self.note_groups(db, key, is_grouped));
        }
        // The reply to the last step of each write, if that counts.
        let mut results: Vec<Option<Value>> = vec![None; writes.len()];
        for mut wave in if self.servers.lacks(db) { Vec::new() } else { self.plan(writes)? } {
            let mut pipelines = vec![Vec::new(); self.servers.all.len()];
            wave.retain_mut(|Step { index, at, probes, request }| {
                let request = request.take().or_else(|| Some(writes[*index].push(results[*index].take()?.text()?)));
                request.map(|request| pipelines[*at].extend(probes.iter().cloned().chain([request]))).is_some()
            });
            let start = Instant::now();
            let mut replies = self.servers.exchange(db, &pipelines).await?;
            let took_ms = start.elapsed().as_millis() as i64 + 1;
            for Step { index, at, probes, .. } in wave {
                let outlived = replies[at].by_ref().take(probes.len()).filter(|left| outlives(left, took_ms)).count();
                let reply = replies[at].next().filter(|reply| reply.error().is_none());
                self.consumed += u64::from(reply.is_some() && CONSUMING.iter().any(|name| writes[index].spec.name.starts_with(name)));
                results[index] = reply.filter(|_| outlived == probes.len());
            }
        }
        Ok(results.iter().map(Option::is_some).collect())
    }

    async fn clear(&mut self, db: Option<u32>, home: Option<(usize, &Homes)>) -> Result<()> {
        self.servers.look().await?;
        let size = |server: &Server| server.sizes().filter(|(other, _)| db.is_none_or(|db| db == *other)).map(|(_, count)| count).sum();
        let (count, all) = (self.servers.sum(size), self.servers.sum(Server::size));
        // The next attempt counts what is gone, and asks the operator.
        ensure!(!self.is_guarded || count <= gone_max(all.saturating_sub(count)), "a database with many keys was flushed");
        let flushed = async |servers: &Servers, at, _, mut keys: Vec<Bytes>| {
            keys.retain(|key| servers.wants(at, key) && home.is_none_or(|(home, homes)| homes.of(key) == Some(home)));
            Ok(keys)
        };
        let owners = self.servers.ask_owners().await?;
        self.servers.prune_within(db, &Progress::new("copies flushed", count, None), flushed).await?;
        ensure!(self.servers.ask_owners().await? == owners, "a slot has moved during a flush");
        Ok(())
    }
}

/// How many keys may be gone without a question, if so many are `left`.
pub(super) fn gone_max(left: u64) -> u64 {
    left / 10 + 1000
}

fn has_groups(dump: &Bytes) -> bool {
    dump::format(dump).is_some_and(Format::is_stream) && dump::has_groups(dump)
}

/// The fields of a hash on whose presence the result of `write` depends.
fn fields(write: &Write) -> Vec<&[u8]> {
    let listed = write.request.args_from(2).skip_while(|word| !word.eq_ignore_ascii_case(b"FIELDS")).skip(2);
    match write.spec.name {
        "hincrby" | "hincrbyfloat" => vec![write.request.arg(2)],
        "hsetex" if write.has_word(2, &["KEEPTTL", "FXX"]) => listed.step_by(2).collect(),
        "hexpire" | "hpexpire" | "hexpireat" | "hpexpireat" | "hpersist" | "hgetex" => listed.collect(),
        _ => Vec::new(),
    }
}

/// Whether the `reply` to a probe tells of something that lives for more than `ms`.
fn outlives(reply: &Value, ms: i64) -> bool {
    reply.items().and_then(<[Value]>::first).unwrap_or(reply).integer().is_some_and(|left| left == -1 || left > ms)
}

/// The beginnings of the names of consumers' commands.
const CONSUMING: [&str; 4] = ["xreadgroup", "xack", "xnack", "xautoclaim"];
