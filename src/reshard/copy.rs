//! Copies the keys of a step to their targets, and keeps the copies current while clients write.
//!
//! A source names each key that changes (CLIENT TRACKING BCAST), and the key is copied again. Tracking misses three things:
//!
//! | what | remedy |
//! |---|---|
//! | the database of a key | it is copied in every database that has had keys |
//! | what consumers do to a stream | if the source has counted such a command, all streams are copied again during the switch |
//! | SWAPDB, and a flush of a target | if a server has counted one, the step begins again |

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use bytes::Bytes;
use tokio::time::{Instant, sleep_until};

use super::fleet::Fleet;
use super::{Lasting, inventory, say};
use crate::resp::{Request, Value};
use crate::route::is_internal;
use crate::topology::layout::{Layout, Step, key_text};
use crate::topology::{ShardId, SlotMap};
use crate::upstream::Leased;

/// One attempt at the keys of a step. It fails with any of its connections, because another server may lack copies or changes.
pub(super) struct Copier {
    servers: BTreeMap<ShardId, Server>,
    sources: Vec<ShardId>,
    step: Step,
    /// Where keys are before the switch, and after it.
    before: SlotMap,
    after: SlotMap,
    switches: u64,
    mover: Bytes,
    rate: Option<u64>,
    /// When the rate allows the next key, and when to print progress.
    due: Instant,
    report: Instant,
    copied: u64,
    has_failed: bool,
}

struct Server {
    name: String,
    conn: Leased,
    /// Its INFO when the attempt began.
    first: String,
    databases: BTreeSet<u32>,
    /// Keys to copy again.
    changed: HashSet<Bytes>,
    streams: HashSet<Bytes>,
}

impl Copier {
    pub(super) async fn new(fleet: &Fleet, layout: &Layout, step: &Step) -> Result<Self> {
        let [before, after] = [layout, &layout.switched(0)].map(|layout| layout.map(&fleet.file.affinity));
        let mut servers = BTreeMap::new();
        for (id, name) in step.sources.iter().chain(&step.targets).filter_map(|name| Some((before.shard_named(name)?, name.clone()))) {
            let (conn, (first, databases, changed, streams)) = (fleet.lease(&name).await?, Default::default());
            let mut server = Server { name, conn, first, databases, changed, streams };
            server.first = server.info().await?;
            servers.insert(id, server);
        }
        Ok(Self {
            servers,
            sources: step.sources.iter().filter_map(|name| before.shard_named(name)).collect(),
            step: step.clone(),
            before,
            after,
            switches: layout.switches,
            mover: layout.mover().to_string().into(),
            rate: layout.reshard.as_ref().and_then(|reshard| reshard.rate),
            due: Instant::now(),
            report: Instant::now() + REPORT,
            copied: 0,
            has_failed: false,
        })
    }

    /// Whether [`finish`](Self::finish) has failed, so that changes may be lost.
    pub(super) fn has_failed(&self) -> bool {
        self.has_failed
    }

    /// Of each key that was copied, deletes the one that `layout` does not use: the copy before the switch, and the original after it.
    pub(super) async fn purge(&mut self, layout: &Layout) -> Result<()> {
        for server in self.servers.values_mut() {
            server.call(&["CLIENT", "TRACKING", "OFF"]).await?;
        }
        let map = self.map_of(layout);
        for target in self.targets() {
            let delete = async |this: &mut Self, db, entries: &[Bytes]| {
                let mut unused: BTreeMap<(ShardId, &str), Vec<Bytes>> = BTreeMap::new();
                for (name, key) in entries.iter().filter_map(|entry| inventory::parse(entry)) {
                    let source = map.shard_named(name).filter(|source| *source != target && this.sources.contains(source));
                    let Some((source, owner)) = source.zip(this.owner(&map, key)) else { continue };
                    unused.entry((if owner == target { source } else { target }, name)).or_default().push(Bytes::copy_from_slice(key));
                }
                for ((shard, source), keys) in unused {
                    this.change(DELETE, shard, db, source, keys).await?;
                }
                Ok(())
            };
            self.scan(target, &["SSCAN", inventory::KEY], "deleted that were copied to", |_, _| true, delete).await?;
        }
        Ok(())
    }

    /// Deletes all keys of the step at `shards` that belong elsewhere in `layout`, whoever has put them there.
    pub(super) async fn sweep(&mut self, layout: &Layout, shards: &[String]) -> Result<()> {
        let map = self.map_of(layout);
        for shard in shards.iter().filter_map(|name| map.shard_named(name)).collect::<BTreeSet<_>>() {
            let is_astray = |this: &Self, key: &[u8]| this.owner(&map, key).is_some_and(|owner| owner != shard);
            let delete = async |this: &mut Self, db, keys: &[Bytes]| this.change(DELETE, shard, db, "", keys.to_vec()).await.map(drop);
            self.scan(shard, &["SCAN"], "deleted at", is_astray, delete).await?;
        }
        Ok(())
    }

    /// Prints how many strays the switch brings to light. The targets must have no copies.
    pub(super) async fn report_strays(&mut self) -> Result<()> {
        for target in self.targets() {
            let appears = |this: &Self, key: &[u8]| {
                !is_internal(key) && this.owner(&this.after, key) == Some(target) && this.owner(&this.before, key) != Some(target)
            };
            let count = self.scan(target, &["SCAN"], "found at", appears, async |_: &mut Self, _, _: &[Bytes]| Ok(())).await?;
            if count > 0 {
                let name = &self.server(target)?.name;
                say(&format!("warning: `{name}` has {count} stray keys of these slots; they stay, and clients find them after the switch"));
            }
        }
        Ok(())
    }

    /// Copies every key once.
    pub(super) async fn copy_all(&mut self) -> Result<()> {
        for source in self.sources.clone() {
            let server = self.server(source)?;
            server.conn.take_pushes();
            server.call(&["CLIENT", "TRACKING", "ON", "BCAST"]).await?;
            let copy = async |this: &mut Self, db, keys: &[Bytes]| this.copy(source, db, keys).await;
            self.copied += self.scan(source, &["SCAN"], "copied from", |this, key| this.target(source, key).is_some(), copy).await?;
        }
        Ok(())
    }

    /// Returns when the targets that rely on snapshots have the copies in one. Otherwise a crash would take keys that were safe at the source.
    pub(super) async fn save(&mut self) -> Result<()> {
        for target in self.targets() {
            let server = self.server(target)?;
            // Managed services refuse CONFIG, and have replicas instead.
            let points = server.call(&["CONFIG", "GET", "save"]).await.ok().and_then(|save| save.pairs()?.first()?.1.text().cloned());
            if points.is_some_and(|points| !points.is_empty()) && server.first.contains("aof_enabled:0") {
                self.await_snapshot(target).await?;
                // The server may have begun one by itself just now.
                self.server(target)?.call(&["BGSAVE"]).await.or_else(|error| match error.to_string().contains("already in progress") {
                    true => Ok(Value::Null),
                    false => Err(error),
                })?;
                let is_saved = self.await_snapshot(target).await?.contains("rdb_last_bgsave_status:ok");
                ensure!(is_saved, Lasting(format!("`{}` cannot save a snapshot", self.server(target)?.name)));
            }
        }
        Ok(())
    }

    /// The INFO of `shard` as soon as it writes no snapshot.
    async fn await_snapshot(&mut self, shard: ShardId) -> Result<String> {
        loop {
            let info = self.server(shard)?.info().await?;
            if !info.contains("rdb_bgsave_in_progress:1") {
                return Ok(info);
            }
            self.hear().await?;
            sleep_until(Instant::now() + BURST).await;
        }
    }

    /// Copies changed keys again, as long as that makes them fewer.
    pub(super) async fn catch_up(&mut self) -> Result<()> {
        self.replicate().await?;
        let mut before = usize::MAX;
        loop {
            let count = self.copy_changes().await?;
            if count <= BATCH || count >= std::mem::replace(&mut before, count) {
                return Ok(());
            }
        }
    }

    /// Makes the copies exact, while no client writes. Returns how many keys the first pass has copied.
    pub(super) async fn finish(&mut self) -> Result<u64> {
        self.has_failed = true;
        for server in self.servers.values_mut() {
            let now = server.info().await?;
            ensure!(!have_run(&server.first, &now, &EMPTYING), "the databases of `{}` were flushed or swapped", server.name);
            if have_run(&server.first, &now, &UNTRACKED) {
                server.changed.extend(server.streams.iter().cloned());
            }
        }
        self.copy_changes().await?;
        self.copy_functions().await?;
        self.replicate().await?;
        self.has_failed = false;
        Ok(self.copied)
    }

    /// Returns when the replicas of all servers have what these have. A failover then loses no copy, and no fence.
    pub(super) async fn replicate(&mut self) -> Result<()> {
        for server in self.servers.values_mut() {
            let replicas = server.first.matches(",state=online,").count();
            if replicas > 0 {
                server.call(&["EVAL", TRACE, "0"]).await?;
                let confirmed = server.call(&["WAIT", &replicas.to_string(), "2000"]).await?.integer();
                ensure!(confirmed >= Some(replicas as i64), "a replica of `{}` is behind or gone", server.name);
            }
        }
        Ok(())
    }

    /// A new shard gets the libraries of functions. From then on proxies load them there too.
    async fn copy_functions(&mut self) -> Result<()> {
        let source = *self.sources.first().context("a step has no source")?;
        // A user that may not use functions has loaded none.
        let dump = match self.server(source)?.call(&["FUNCTION", "DUMP"]).await {
            Err(error) if error.is::<Lasting>() => return Ok(()),
            dump => dump?.text().cloned().unwrap_or_default(),
        };
        for (_, server) in self.servers.iter_mut().filter(|(id, _)| dump.len() > EMPTY_DUMP_BYTES && self.before.ranges(**id).is_empty()) {
            server.call(&[&b"FUNCTION"[..], b"RESTORE", &dump, b"REPLACE"]).await?;
        }
        Ok(())
    }

    async fn copy_changes(&mut self) -> Result<usize> {
        // A server sends invalidations at the end of its event loop's round, behind the replies of that round.
        self.hear().await?;
        self.hear().await?;
        let mut count = 0;
        for source in self.sources.clone() {
            let server = self.server(source)?;
            let changed: Vec<Bytes> = std::mem::take(&mut server.changed).into_iter().collect();
            server.info().await?;
            for db in server.databases.clone() {
                for keys in changed.chunks(BATCH) {
                    self.copy(source, db, keys).await?;
                    self.hear().await?;
                }
            }
            count += changed.len();
        }
        Ok(count)
    }

    /// Notes the keys of the step that the sources have reported as changed.
    async fn hear(&mut self) -> Result<()> {
        for source in self.sources.clone() {
            self.server(source)?.call(&["PING"]).await?;
            for push in self.server(source)?.conn.take_pushes() {
                let Value::Push(parts) = Value::parse(&push)? else { continue };
                let keys = parts.get(1).and_then(Value::items).context("a database was flushed")?.iter().filter_map(Value::text);
                let keys: Vec<Bytes> =
                    keys.filter(|key| self.target(source, key).is_some()).map(|key| Bytes::copy_from_slice(key)).collect();
                self.server(source)?.changed.extend(keys);
            }
        }
        Ok(())
    }

    /// Gives `treat` all names that `command` lists in the databases of `shard` and that are `wanted`, at the allowed rate.
    /// Returns their number.
    async fn scan(
        &mut self,
        shard: ShardId,
        command: &[&str],
        deed: &str,
        wanted: impl Fn(&Self, &[u8]) -> bool,
        treat: impl AsyncFn(&mut Self, u32, &[Bytes]) -> Result<()>,
    ) -> Result<u64> {
        self.server(shard)?.info().await?;
        let (mut count, page) = (0, self.rate.map_or(PAGE, |rate| rate.div_ceil(10).min(PAGE)).to_string());
        for db in self.server(shard)?.databases.clone() {
            let mut cursor: Option<Bytes> = None;
            while cursor.as_deref() != Some(&b"0"[..]) {
                let rest = [cursor.as_deref().unwrap_or(b"0"), b"COUNT", page.as_bytes()];
                let scan = Request::new(&command.iter().map(|word| word.as_bytes()).chain(rest).collect::<Vec<_>>());
                let found =
                    self.server(shard)?.ask(&[Request::new(&["SELECT", &db.to_string()]), scan, Request::new(&["SELECT", "0"])]).await?;
                let Some([Value::Bulk(next), Value::Array(keys)]) = found[1].items() else { bail!("SCAN has an unknown reply") };
                let keys: Vec<Bytes> = keys.iter().filter_map(Value::text).filter(|key| wanted(self, key)).cloned().collect();
                for keys in keys.chunks(BATCH) {
                    treat(self, db, keys).await?;
                }
                self.hear().await?;
                (count, cursor) = (count + keys.len() as u64, Some(next.clone()));
                if let Some(rate) = self.rate {
                    self.due = (self.due + Duration::from_secs_f64(keys.len() as f64 / rate as f64)).max(Instant::now() - BURST);
                    sleep_until(self.due).await;
                }
                if Instant::now() >= self.report {
                    self.report = Instant::now() + REPORT;
                    say(&format!("{count} keys {deed} {}", self.server(shard)?.name));
                }
            }
        }
        Ok(count)
    }

    /// Makes `keys` at their targets what they are at `source`.
    async fn copy(&mut self, source: ShardId, db: u32, mut keys: &[Bytes]) -> Result<()> {
        while !keys.is_empty() {
            let head = ["EVAL".into(), include_str!("read.lua").into(), "0".into(), Bytes::from(db.to_string())];
            let found = self.server(source)?.call(&[&head, keys].concat()).await?;
            let found: Vec<&Bytes> = found.items().unwrap_or_default().iter().filter_map(Value::text).collect();
            let read = keys.split_off(..found.len() / 3).filter(|read| !read.is_empty()).context("DUMP has an unknown reply")?;
            let mut targets: BTreeMap<ShardId, Vec<Bytes>> = BTreeMap::new();
            for (key, [kind, expiry, value]) in read.iter().zip(found.as_chunks().0.iter().copied()) {
                if kind == "stream" {
                    self.server(source)?.streams.insert(Bytes::copy_from_slice(key));
                }
                let target = self.target(source, key).context("a key has no target")?;
                targets.entry(target).or_default().extend([key, expiry, value].map(Bytes::clone));
            }
            for (target, words) in targets {
                let from = self.server(source)?.name.clone();
                if let Some(stray) = self.change(WRITE, target, db, &from, words).await?.text() {
                    let (key, to) = (key_text(db, stray), &self.server(target)?.name);
                    bail!(Lasting(format!(
                        "clients use {key} at `{from}`, and `{to}` has a stray key of that name; rename or delete it there, \
                         or pass --delete-strays to delete all strays of the moving slots"
                    )));
                }
            }
        }
        Ok(())
    }

    /// Runs `script` at `shard`, for keys of database `db` that come from `source`.
    async fn change(&mut self, script: &'static str, shard: ShardId, db: u32, source: &str, words: Vec<Bytes>) -> Result<Value> {
        let head = vec!["EVAL".into(), script.into(), "0".into(), self.mover.clone(), db.to_string().into(), source.to_owned().into()];
        self.server(shard)?.call(&[head, words].concat()).await
    }

    fn targets(&self) -> Vec<ShardId> {
        self.step.targets.iter().filter_map(|name| self.before.shard_named(name)).collect()
    }

    /// Where `layout` has the keys. It is the layout with which this attempt began, or a later one of the step.
    fn map_of(&self, layout: &Layout) -> SlotMap {
        if layout.switches == self.switches { self.before.clone() } else { self.after.clone() }
    }

    /// The shard of `key` in `map`, if it is a key of the step. The texts of clients' scripts are where the empty key is.
    fn owner(&self, map: &SlotMap, key: &[u8]) -> Option<ShardId> {
        let key = if key.starts_with(b"__weft:l:") { b"" } else { key };
        map.locate(key).filter(|(slot, _)| !is_internal(key) && self.step.has(*slot)).map(|(_, owner)| owner)
    }

    /// Where `key` goes from `source`.
    fn target(&self, source: ShardId, key: &[u8]) -> Option<ShardId> {
        self.owner(&self.after, key).filter(|target| *target != source && self.owner(&self.before, key) == Some(source))
    }

    fn server(&mut self, shard: ShardId) -> Result<&mut Server> {
        self.servers.get_mut(&shard).context("a shard is not part of the step")
    }
}

impl Server {
    async fn call(&mut self, words: &[impl AsRef<[u8]>]) -> Result<Value> {
        Ok(self.ask(&[Request::new(words)]).await?.remove(0))
    }

    async fn ask(&mut self, requests: &[Request]) -> Result<Vec<Value>> {
        let replies = self.conn.call(requests).await.map_err(|_| anyhow!("the connection to `{}` is lost", self.name))?;
        let replies = replies.iter().map(Value::parse).collect::<Result<Vec<_>, _>>()?;
        let Some(error) = replies.iter().find_map(Value::error) else { return Ok(replies) };
        let text = format!("`{}` answers {}", self.name, error.escape_ascii());
        Err(if LASTING.iter().any(|code| error.starts_with(code.as_bytes())) { Lasting(text).into() } else { anyhow!(text) })
    }

    /// Its INFO. Notes the databases that have keys.
    async fn info(&mut self) -> Result<String> {
        let info = self.conn.call(&[Request::new(&["INFO", "keyspace", "commandstats", "persistence", "replication"])]).await;
        let info = String::from_utf8_lossy(&info.unwrap_or_default().concat()).into_owned();
        ensure!(info.contains("cmdstat_") && info.contains("# Keyspace"), "`{}` does not answer INFO", self.name);
        self.databases.extend(crate::txn::sizes(&info).map(|(db, _)| db));
        Ok(info)
    }
}

/// Whether one of `commands` may have run between two replies to INFO.
fn have_run(before: &str, after: &str, commands: &[&str]) -> bool {
    let counts = |line: &&str| line.strip_prefix("cmdstat_").is_some_and(|rest| commands.iter().any(|name| rest.starts_with(name)));
    before.lines().filter(counts).collect::<BTreeSet<_>>() != after.lines().filter(counts).collect()
}

const WRITE: &str = concat!(include_str!("attempt.lua"), include_str!("write.lua"));
const DELETE: &str = concat!(include_str!("attempt.lua"), include_str!("delete.lua"));

/// The beginnings of the names of commands that change keys without naming them to trackers.
const UNTRACKED: [&str; 7] = ["xreadgroup", "xack", "xclaim", "xautoclaim", "xgroup", "xsetid", "xdelex"];

/// The same for whole databases. Resetting the counts may hide such a command.
const EMPTYING: [&str; 3] = ["flush", "swapdb", "config|resetstat"];

/// Errors that an operator has to remedy.
const LASTING: [&str; 3] = ["ERR", "OOM", "NOPERM"];

/// A write for WAIT to wait for.
const TRACE: &str = "#!lua flags=allow-oom\nredis.call('SET', '__weft:w:', '') redis.call('DEL', '__weft:w:')";

/// A dump of nothing has a version and a checksum.
const EMPTY_DUMP_BYTES: usize = 10;

/// So many keys keep a server from its clients for about half a millisecond: listed, and copied.
const PAGE: u64 = 500;
const BATCH: usize = 128;

/// How far the work may catch up with its rate.
const BURST: Duration = Duration::from_millis(50);
const REPORT: Duration = Duration::from_secs(5);
