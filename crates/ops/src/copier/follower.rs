//! Copies by the replication streams: a snapshot of each server, and then its writes as commands.
//!
//! Each key has a *home*, the server that had it at the start. Its copy is what the key was at the offset up to which that stream is read,
//! unless the key is *stale*. That is the one remedy for every write that cannot be repeated:
//!
//! - It also uses a stale key, one of weft's own, another database, or keys by a pattern.
//! - Its slot has been seen at another server than its home. Two streams have no common order.
//! - The sink cannot vouch for its result.
//!
//! Writes to a stale key are passed over. It is read whole between two offsets, and is fresh again if no write to it lies between these.
//!
//! As at a replica, the copy of a stream may lack a consumer that has received nothing, count fewer deliveries, or keep entries that a trim
//! with `~` and ACKED has removed.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use futures::future::{join_all, try_join_all};
use weft_redis::command::{self, CommandSpec, KeyError};
use weft_redis::resp::{Request, Value};
use weft_redis::slot::Slot;
use weft_routing::route::is_internal;

use super::link::{Link, database};
use super::method::{Broken, Method, Unfit};
use super::psync::{Origin, Position, Psync};
use super::read::Offsets;
use super::{BATCH, Entry, Homes, Server, Servers, Sink, Write, busy};
use crate::job::{Progress, note_progress};

/// The streams of some servers, in their order.
pub(super) struct Follower {
    links: Vec<Link>,
    homes: Homes,
    moved: HashSet<Slot>,
    stale: Names,
    /// The streams whose groups have had deliveries. Redis 7.0 does not pass on how many entries a group has read.
    delivered: Names,
    /// The keys that were just read, and not written meanwhile.
    calm: Names,
    /// The writes that the sink has yet to get, by database, and their size.
    batch: BTreeMap<u32, Vec<Write>>,
    batch_bytes: usize,
    /// How many writes to wanted keys the present round has met.
    count: usize,
}

impl Follower {
    /// Has each server of `source` make a snapshot.
    pub(super) async fn with_snapshots(source: &mut Servers, method: &Method<'_>) -> Result<Self> {
        let origins = origins(source, method, true).await?.into_iter().zip(&source.all);
        let links = try_join_all(origins.map(|(origin, server)| Link::open(origin, None, spool_bytes_max(server)))).await?;
        let mut this = Self::new(links, source.homes());
        source.hear().await?;
        this.ensure_replication_ids(source)?;
        for server in &source.all {
            busy::note(Duration::from_micros(server.number("latest_fork_usec")));
        }
        // A key may have moved and been deleted between two forks, which no stream would show.
        let owners = source.ask_owners().await?;
        this.moved.extend(Slot::all().filter(|slot| owners.get(slot.index()) != this.homes.owners.get(slot.index())));
        Ok(this)
    }

    /// Reads the writes at `source` from now on, without a snapshot.
    pub(super) async fn from_now(source: &mut Servers, method: &Method<'_>) -> Result<Self> {
        source.look().await?;
        let origins = origins(source, method, false).await?.into_iter().zip(&mut source.all);
        let links = origins.map(async |(origin, server): (Origin, &mut Server)| {
            let position = ensure_backlog(&origin, server).await.context(Broken(origin.address.to_string()))?;
            Link::open(origin, Some(position), spool_bytes_max(server)).await
        });
        let links = join_all(links).await.into_iter().collect::<Result<_>>()?;
        // A stream names its database only when that changes. If this write comes without a SELECT, it was 0 already.
        if source.database_count != Some(1) {
            source.trace().await.map_err(|error| Unfit(format!("cannot tell the database of a replication stream: {error:#}")))?;
        }
        Ok(Self::new(links, source.homes()))
    }

    fn new(links: Vec<Link>, homes: Homes) -> Self {
        let (moved, stale, delivered, calm, batch) = Default::default();
        Self { links, homes, moved, stale, delivered, calm, batch, batch_bytes: 0, count: 0 }
    }

    /// Copies the snapshots. Returns the number of their keys.
    pub(super) async fn copy_all(&mut self, source: &mut Servers, sink: &mut impl Sink, progress: &Progress) -> Result<u64> {
        // An earlier attempt may have copied these, and the snapshots may lack them.
        for keys in Vec::from_iter(std::mem::take(&mut source.changed)).chunks(BATCH) {
            for db in &source.databases {
                sink.put(*db, keys.iter().cloned().map(Entry::absent).collect()).await?;
            }
        }
        let mut count = 0;
        for at in 0..self.links.len() {
            let mut next = self.links[at].key().await?;
            while let Some((db, _)) = next {
                let (mut entries, mut listed, mut bytes) = (Vec::new(), 0, 0);
                let mut of_clients = 0;
                while let Some((_, entry)) = next.take_if(|(its, _)| *its == db && listed < progress.page() && bytes < PAGE_BYTES) {
                    (listed, bytes, next) = (listed + 1, bytes + entry.dump.len(), self.links[at].key().await?);
                    of_clients += usize::from(!is_internal(&entry.key));
                    match source.wants(at, &entry.key) {
                        true if self.is_home(at, &entry.key) => entries.push(entry),
                        true => self.stale.insert(db, &entry.key),
                        false => {}
                    }
                }
                count += entries.len() as u64;
                note_progress(entries.len());
                progress.advance(of_clients, entries.len()).await;
                source.ensure_no_rules(db, &entries).await?;
                sink.put(db, entries).await?;
            }
        }
        Ok(count)
    }

    /// Copies the writes from before this call. Returns how many it has met.
    pub(super) async fn round(&mut self, source: &mut Servers, sink: &mut impl Sink) -> Result<usize> {
        let ends = self.ends(source).await?;
        self.advance(&ends, source, sink).await?;
        for (db, keys) in self.delivered.list() {
            for keys in keys.chunks(BATCH) {
                self.recount(db, keys, source, sink).await?;
            }
        }
        for (db, mut keys) in self.stale.list() {
            while !keys.is_empty() {
                let (mut entries, offsets) = source.read_between(db, &mut keys).await?;
                self.pass(&offsets, db, entries.iter().map(|entry| &entry.key), source, sink).await?;
                entries.retain(|entry| self.calm.remove(db, &entry.key) && self.stale.remove(db, &entry.key));
                source.ensure_no_rules(db, &entries).await?;
                sink.put(db, entries).await?;
            }
        }
        Ok(std::mem::take(&mut self.count))
    }

    /// Makes `keys` stale.
    pub(super) fn doubt(&mut self, db: u32, keys: &HashSet<Bytes>) {
        keys.iter().for_each(|key| self.stale.insert(db, key));
    }

    /// Whether the copy is what the servers had at the offsets that were read.
    pub(super) fn is_whole(&self) -> bool {
        self.stale.is_empty() && self.delivered.is_empty()
    }

    /// Passes over the writes from before this call, and starts anew behind them. Returns their keys.
    pub(super) async fn skip(&mut self, source: &mut Servers) -> Result<HashSet<Bytes>> {
        let mut keys = HashSet::new();
        for (at, end) in self.ends(source).await?.into_iter().enumerate() {
            while let Some(request) = self.links[at].command(end).await? {
                for write in lookup(&request, &mut source.all[at]).await?.map(|spec| Write::split(spec, request)).unwrap_or_default() {
                    keys.extend(write.written().filter(|key| source.wants(at, key)).map(Bytes::copy_from_slice));
                }
            }
        }
        self.homes = source.homes();
        Ok(keys)
    }

    /// Where the streams of `source` are now.
    async fn ends(&self, source: &mut Servers) -> Result<Vec<u64>> {
        source.look().await?;
        self.ensure_replication_ids(source)?;
        Ok(source.all.iter().map(|server| server.number("master_repl_offset")).collect())
    }

    /// Fails unless each link has the replication ID of its server's last look. Offsets under two IDs cannot be compared.
    fn ensure_replication_ids(&self, source: &Servers) -> Result<()> {
        for (link, server) in self.links.iter().zip(&source.all) {
            let is_same = link.position.replication_id == server.field("master_replid");
            ensure!(is_same, Broken(format!("`{}`, which has another replication ID than the stream that was read", server.name)));
        }
        Ok(())
    }

    /// Copies how many entries the groups of the streams `keys` have read.
    async fn recount(&mut self, db: u32, keys: &[Bytes], source: &mut Servers, sink: &mut impl Sink) -> Result<()> {
        let errand = |key: &Bytes| Ok((source.owner(key)?, vec![Request::new(&[&b"XINFO"[..], b"GROUPS", key])]));
        let errands = keys.iter().map(errand).collect::<Result<_>>()?;
        let (answers, offsets) = source.send_between(db, errands).await?;
        self.pass(&offsets, db, keys.iter(), source, sink).await?;
        for (key, (at, replies)) in keys.iter().zip(answers) {
            if self.calm.remove(db, key) {
                match replies.first().and_then(Value::items) {
                    Some(groups) => groups.iter().filter_map(|group| set_id(key, group)).for_each(|write| self.take(at, db, write, source)),
                    None => self.stale.insert(db, key),
                }
                self.delivered.remove(db, key);
            }
        }
        self.hand_over(sink).await
    }

    /// Reads past the `offsets` between which `keys` were read. Those without a write in between are `calm` afterwards.
    async fn pass(
        &mut self,
        offsets: &Offsets,
        db: u32,
        keys: impl Iterator<Item = &Bytes>,
        source: &mut Servers,
        sink: &mut impl Sink,
    ) -> Result<()> {
        self.advance(&offsets.before, source, sink).await?;
        keys.for_each(|key| self.calm.insert(db, key));
        self.advance(&offsets.after, source, sink).await
    }

    /// Copies the writes up to the offsets `ends`.
    async fn advance(&mut self, ends: &[u64], source: &mut Servers, sink: &mut impl Sink) -> Result<()> {
        for (at, end) in ends.iter().enumerate() {
            while let Some(request) = self.links[at].command(*end).await? {
                let (Some(spec), db) = (lookup(&request, &mut source.all[at]).await?, self.links[at].db) else { continue };
                // A batch keeps all that was read with its commands.
                self.batch_bytes += request.bytes().len();
                match spec.name {
                    "flushdb" | "flushall" if self.moved.is_empty() => {
                        self.hand_over(sink).await?;
                        (self.calm, self.count) = (Names::default(), self.count + 1);
                        sink.clear((spec.name == "flushdb").then_some(db), Some((at, &self.homes))).await?;
                    }
                    "flushdb" | "flushall" | "swapdb" => bail!("the databases of `{}` were flushed or swapped", source.all[at].name),
                    name if name.starts_with("ts.") => bail!(Unfit("the replication stream lacks the compactions of time series".into())),
                    _ => Write::split(spec, request).into_iter().for_each(|write| self.take(at, db, write, source)),
                }
                if self.batch_bytes >= BATCH_BYTES {
                    self.hand_over(sink).await?;
                }
            }
        }
        self.hand_over(sink).await
    }

    /// Puts `write` of server `at` into the batch, or makes its keys stale.
    fn take(&mut self, at: usize, db: u32, write: Write, source: &Servers) {
        let wanted = || write.written().filter(|key| source.wants(at, key));
        if wanted().next().is_none() {
            return;
        }
        self.count += 1;
        wanted().for_each(|key| _ = self.calm.remove(db, key));
        let is_uncounted = write.spec.name == "xclaim" && source.all[at].field("redis_version").starts_with("7.");
        if is_uncounted || write.keys().any(|key| self.delivered.contains(db, key)) {
            wanted().for_each(|key| self.delivered.insert(db, key));
        }
        let is_plain = write.keys().all(|key| source.wants(at, key) && self.is_home(at, key)) && write.beyond.is_none();
        if is_plain && write.overwrites() {
            self.stale.remove(db, write.request.arg(1));
        }
        if is_plain && !write.keys().any(|key| self.stale.contains(db, key)) {
            return self.batch.entry(db).or_default().push(write);
        }
        // Otherwise the two lists of a busy queue would make each other stale for ever.
        if let Some(pop) = write.pop().filter(|pop| is_plain && !self.stale.contains(db, pop.request.arg(1))) {
            return self.batch.entry(db).or_default().push(pop);
        }
        let others = write.request.args_from(2).filter(|_| write.beyond == Some(KeyError::OtherDatabase)).filter_map(database).last();
        for db in others.into_iter().chain([db]) {
            for key in wanted() {
                self.calm.remove(db, key);
                self.stale.insert(db, key);
            }
        }
    }

    /// Notes that `key` is seen at server `at`. Returns whether that stream alone tells its state.
    fn is_home(&mut self, at: usize, key: &[u8]) -> bool {
        if self.homes.owners.is_empty() {
            return true;
        }
        let slot = Slot::of(key);
        self.moved.extend((self.homes.owners[slot.index()] != at).then_some(slot));
        !self.moved.contains(&slot) && !is_internal(key)
    }

    /// Gives the batch to `sink`.
    async fn hand_over(&mut self, sink: &mut impl Sink) -> Result<()> {
        self.batch_bytes = 0;
        for (db, writes) in std::mem::take(&mut self.batch) {
            let mut spoilt = HashSet::new();
            for (write, is_right) in writes.iter().zip(sink.apply(db, &writes).await?) {
                if is_right && write.overwrites() {
                    spoilt.remove(write.request.arg(1));
                } else if !is_right || write.keys().any(|key| spoilt.contains(key)) {
                    spoilt.extend(write.written());
                }
            }
            spoilt.into_iter().for_each(|key| self.stale.insert(db, key));
        }
        Ok(())
    }
}

/// Keys by their databases.
#[derive(Default)]
struct Names(BTreeMap<u32, HashSet<Bytes>>);

impl Names {
    fn insert(&mut self, db: u32, key: &[u8]) {
        self.0.entry(db).or_default().insert(Bytes::copy_from_slice(key));
    }

    fn remove(&mut self, db: u32, key: &[u8]) -> bool {
        self.0.get_mut(&db).is_some_and(|keys| keys.remove(key))
    }

    fn contains(&self, db: u32, key: &[u8]) -> bool {
        self.0.get(&db).is_some_and(|keys| keys.contains(key))
    }

    fn is_empty(&self) -> bool {
        self.0.values().all(HashSet::is_empty)
    }

    fn list(&self) -> Vec<(u32, Vec<Bytes>)> {
        self.0.iter().map(|(db, keys)| (*db, keys.iter().cloned().collect())).collect()
    }
}

async fn origins(source: &Servers, method: &Method<'_>, needs_fork: bool) -> Result<Vec<Origin>> {
    let origin = async |server: &Server| {
        let shard = source.map.shard(server.shard).context("a shard is gone")?;
        method.origin(server, &shard.address, needs_fork).await
    };
    try_join_all(source.all.iter().map(origin)).await
}

/// Where the stream of `server` is. It has one only since it was first asked for a snapshot, which need not be waited for.
async fn ensure_backlog(origin: &Origin, server: &mut Server) -> Result<Position> {
    let (mut asking, mut is_answered) = (std::pin::pin!(Psync::full(origin, false)), false);
    while server.number("repl_backlog_active") == 0 && !is_answered {
        is_answered = tokio::time::timeout(Duration::from_millis(10), &mut asking).await.ok().transpose()?.is_some();
        server.look().await?;
    }
    Ok(Position { replication_id: server.field("master_replid").to_owned(), offset: server.number("master_repl_offset") })
}

/// Room for a snapshot, and for the writes while that is copied.
fn spool_bytes_max(server: &Server) -> u64 {
    server.number("used_memory").saturating_mul(2).saturating_add(4 << 30)
}

/// The row of `request`, which `server` has run. `None` if it is known to change no key that clients find.
async fn lookup(request: &Request, server: &mut Server) -> Result<Option<&'static CommandSpec>> {
    let error = match command::lookup(request) {
        Ok(spec) => return Ok(Some(spec)),
        Err(error) => error,
    };
    let name = request.arg(0).to_ascii_uppercase();
    if ["CLUSTER", "TRIMSLOTS", "FT.", "_FT."].iter().any(|other| name.starts_with(other.as_bytes())) && !name.starts_with(b"FT.SUG") {
        return Ok(None);
    }
    server.exchange(command::question(request, error).as_slice()).await?.iter().for_each(command::learn);
    let unknown = |_| Unfit(format!("`{}` does not tell the keys of {:.80}", server.name, name.escape_ascii().to_string()));
    Ok(Some(command::lookup(request).map_err(unknown)?))
}

/// The command that gives the stream `key` the counts of `group`, which is from XINFO GROUPS.
fn set_id(key: &[u8], group: &Value) -> Option<Write> {
    let pairs = group.pairs()?;
    let field = |name: &str| pairs.iter().find(|(other, _)| other.text().is_some_and(|other| other == name)).map(|(_, value)| *value);
    let read = field("entries-read")?.integer().unwrap_or(-1).to_string();
    Write::of("XGROUP", &[b"SETID", key, field("name")?.text()?, field("last-delivered-id")?.text()?, b"ENTRIESREAD", read.as_bytes()])
}

const PAGE_BYTES: usize = 1 << 20;

/// Some thousand small commands.
const BATCH_BYTES: usize = 256 << 10;
