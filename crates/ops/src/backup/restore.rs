//! `weft restore`. It reads its `input` three times, and finds all that could be refused before it writes.
//!
//! 1. The `log` gives the history of each key, and the `plan` notes which steps count.
//! 2. The `needs` of the selected keys are compared with the `target`.
//! 3. Each key goes to the `output` once, as it was at the cut. One that clients wrote during the backup is first rebuilt in `scratch`,
//!    and one of a pending transaction by its `replay`.
//!
//! Empty shards are written behind a `seal`, and shards that serve through a `proxy`.
//!
//! Memory must hold the largest value, and a few bytes for each key. At the end the command waits up to five minutes for replicas, and a
//! server with `save` but without `appendonly` writes a snapshot. Clients that bypass weft do not see the seal. TTLs that the scripts of
//! pending transactions set count from the restore, and so do the IDs of `XADD *`.
//!
//! With `--live`:
//!
//! - It rejects a value that exceeds a request limit, and a key whose script was pending at the cut.
//! - It stops before a server fills up. The keys restored until then stay. It lets a cache evict, unless it has to replay writes that
//!   clients made during the backup.
//! - Like any weft, it stores its layout on static shards that have none.
//!
//! Of RDB files, weft's own keys are left out, with a warning if they include locks. So is module data outside of keys, which needs
//! `--accept indexes` except with `--live`. A `.base.rdb` is rejected, because it lacks the writes since the last rewrite.

mod conflicts;
pub(crate) mod input;
mod log;
mod needs;
mod output;
mod plan;
mod preview;
pub(crate) mod proxy;
mod replay;
mod scratch;
mod seal;
mod shift;
mod target;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use redis::aio::MultiplexedConnection;
use weft_doctor::{RESTORE_PREFIX, find_shards, live_restore_key};
use weft_redis::resp::Value;
use weft_redis::slot::Slot;
use weft_redis::{command, glob};
use weft_routing::route::is_internal;
use weft_settings::config::{Config, UpstreamConfig};
use weft_shards::topology::layout::{KEY, Layout, key_in};
use weft_txn::internal_keys;

use self::input::Input;
use self::log::{Log, Step};
use self::needs::Needs;
use self::output::{Counts, Output};
use self::plan::Plan;
use self::scratch::Scratch;
use self::shift::Shift;
use self::target::Target;
use super::connect;
use super::file::Record;
use crate::copier::{Accepted, Code, Entry, Room, Servers, Tolerance, busiest};
use crate::fleet::proxies;
use crate::job::{self, Lasting, Share, new_attempt, say};

/// What to restore, and how.
#[derive(Debug)]
pub struct Order {
    /// A backup's folder or file, or RDB files. `-` is the standard input.
    pub from: Vec<PathBuf>,
    /// Which keys.
    pub selection: Selection,
    /// Whether the shards serve. The keys then replace those of the same names.
    pub is_live: bool,
    /// Whether only to check the target, and to list the keys.
    pub is_dry_run: bool,
    /// The most keys to write in a second.
    pub rate: Option<u64>,
    /// What may be lost.
    pub accepted: Accepted,
    /// Starts the proxy through which a restore replaces live keys and repeats transactions.
    pub serve: proxy::Serve,
}

/// The keys that match one of the patterns in one of the databases. An empty list stands for all.
#[derive(Debug)]
pub struct Selection {
    /// As for SCAN.
    pub patterns: Vec<Vec<u8>>,
    /// Their numbers.
    pub databases: Vec<u32>,
}

impl Selection {
    fn has(&self, db: u32, key: &[u8]) -> bool {
        let matches = self.patterns.is_empty() || self.patterns.iter().any(|pattern| pattern == b"*" || glob::matches(pattern, key));
        matches && (self.databases.is_empty() || self.databases.contains(&db)) && !is_internal(key)
    }
}

/// Carries out `order` at the shards of `config`.
///
/// # Errors
/// The backup is not whole, or the shards have data or cannot hold it: nothing is restored then. If a server fails, they stay sealed.
/// If they reject single writes, all else is restored.
pub fn restore(config: &Config, order: &Order) -> Result<()> {
    let config = Config { upstream: UpstreamConfig { passes_seal: !order.is_live, ..config.upstream.clone() }, ..config.clone() };
    job::run(async {
        let (start, input) = (Instant::now(), Input::open(&order.from)?);
        let from = Vec::from_iter(order.from.iter().map(|path| input::name(path))).join(" with ");
        let plan = Plan::read(&input, BTreeSet::new(), None).await?;
        if plan.is_incomplete {
            say(&format!("warning: {from} {INCOMPLETE}"));
        }
        plan.warnings.iter().for_each(|warning| say(&format!("warning: {warning}")));
        let mut restore = Restore { config: &config, order, input, plan, keys: 0 };
        let (mut target, layout) = restore.admit().await.context("nothing is restored")?;
        if order.is_dry_run {
            return preview::print(&restore.input, &restore.plan, &order.selection, &mut target.servers).await;
        }
        let counts = if order.is_live { restore.replace(&mut target).await? } else { restore.fill(&mut target, layout).await? };
        say(&format!("{from} is restored, after {:.1} s", start.elapsed().as_secs_f64()));
        say(&counts.to_string());
        say(&busiest());
        ensure!(target.rejected == 0, "the servers have rejected {} writes of the backup; check the keys above", target.rejected);
        Ok(())
    })
}

/// Reads the backup or the RDB file at `from` through, at most `rate` keys in a second.
///
/// # Errors
/// It is not whole.
pub fn verify(from: &Path, rate: Option<u64>) -> Result<()> {
    job::run(async {
        let plan = Plan::read(&Input::open(&[from.to_owned()])?, BTreeSet::new(), rate).await?;
        ensure!(!plan.is_incomplete, "{} {INCOMPLETE}", from.display());
        say(&format!("{} has a whole backup: {plan}", input::name(from)));
        Ok(())
    })
}

struct Restore<'a> {
    config: &'a Config,
    order: &'a Order,
    input: Input,
    plan: Plan,
    /// About how many keys it writes.
    keys: u64,
}

impl Restore<'_> {
    /// Checks that the shards can take the keys, and seals those that it is to fill. Returns them with their layout.
    async fn admit(&mut self) -> Result<(Target, Option<Layout>)> {
        let (config, is_live) = (self.config, self.order.is_live);
        let (topology, name) = (find_shards(config).await?, format!("{RESTORE_PREFIX}{}", new_attempt()));
        let layout = topology.register().map(|register| Layout::clone(&register.layout()));
        ensure!(
            layout.iter().all(|layout| layout.reshard.is_none() && layout.migration.is_none()),
            "a reshard or a migration is under way"
        );
        let mut servers = connect(config, &topology, &name).await?;
        if let Some(other) =
            proxies::at(&mut servers).await?.iter().flatten().find(|other| other.name.starts_with(RESTORE_PREFIX) && other.name != name)
        {
            bail!("another `weft restore` works at these shards, from {}", other.address);
        }
        let sealed = seal::find(&mut servers).await?;
        self.ensure_no_indexes()?;
        self.learn_commands(&mut servers).await?;
        self.plan.select(&self.order.selection)?;
        if is_live { self.plan.replay.ensure_declared() } else { ensure_empty(&mut servers, &sealed).await }?;
        // These restores need a proxy, perhaps only after most keys are written.
        if !self.order.is_dry_run && (is_live || self.plan.replay.keys().next().is_some()) {
            proxy::Socket::reserve()?;
        }

        let needs = Needs::read(&self.input, &self.plan, self.order, &mut servers).await?;
        if let Some(db) = needs.trial.databases.last().filter(|db| **db >= config.topology.databases().into()) {
            bail!("the backup has keys in database {db}, and `databases` of this file is {}", config.topology.databases());
        }
        let mut room = Room::new(&servers, self.tolerance());
        for (at, server) in servers.all.iter().enumerate() {
            needs.ensure_memory(at, server, !is_live && sealed[at], &mut room)?;
        }
        let dump_bytes_max = needs.try_lengths(!is_live, async || connect(config, &topology, &name).await).await?;
        needs.trial.judge(&mut servers).await?;
        self.keys = needs.keys;
        if !is_live && !self.order.is_dry_run {
            claim(config, &mut servers, layout.as_ref(), &sealed).await?;
        }
        Ok((Target::new(servers, dump_bytes_max, room), layout))
    }

    /// Fails if RDB files have data of modules outside of keys. A live restore leaves that of the target alone, like its functions.
    fn ensure_no_indexes(&self) -> Result<()> {
        match self.plan.module_data.first() {
            Some(kind) if !self.order.is_live && !self.order.accepted.indexes => bail!(
                "cannot restore what the module of `{kind}` keeps outside of keys, such as search indexes; \
                 pass --accept indexes, and create them again"
            ),
            _ => Ok(()),
        }
    }

    /// No server may evict the seal, or a draft, on which later writes would build a wrong value.
    fn tolerance(&self) -> Tolerance {
        if self.order.is_live && !self.needs_drafts() { Tolerance::of(self.order.accepted.room) } else { Tolerance::None }
    }

    fn needs_drafts(&self) -> bool {
        self.plan.written().any(|(.., draft)| draft.is_some()) || self.plan.replay.keys().next().is_some()
    }

    /// Asks `servers` about the commands of the backup, and plans again if they lack one, or know the keys of a module's.
    async fn learn_commands(&mut self, servers: &mut Servers) -> Result<()> {
        let (mut lacking, mut has_news) = (BTreeSet::new(), false);
        for name in &self.plan.commands {
            has_news |= command::named(name).is_none();
            for row in servers.each(async |_, server| server.call(&[&b"COMMAND"[..], b"INFO", name]).await).await.unwrap_or_default() {
                command::learn(&row);
                lacking.extend(matches!(row.items(), Some([Value::Null])).then(|| name.clone()));
            }
        }
        if has_news || !lacking.is_empty() {
            self.plan = Plan::read(&self.input, lacking, None).await?;
        }
        Ok(())
    }

    /// Writes to the sealed `target`, and opens it.
    async fn fill(&self, target: &mut Target, layout: Option<Layout>) -> Result<Counts> {
        let is_data = |key: &Bytes| !(key == KEY || is_internal(key) && *key == key_in(Slot::of(key)));
        let written = async {
            target.clear(is_data).await?;
            self.plan.code.write(&Code::default(), &mut target.servers).await?;
            let counts = self.write(target, None).await?;
            target.ensure_nothing_lost().await.map(|()| counts)
        };
        let written = match written.await {
            // Only a server knows exactly how much memory the keys take. Another run would fail too, so the shards are given back.
            Err(error) if error.is::<Lasting>() && target.clear(is_data).await.is_ok() => Err(error.context("nothing is restored")),
            written => Ok(written.context("the restore is not complete, and no weft serves these shards; run it again")?),
        };
        // One server needs no layout, and may be meant for clients without weft.
        if layout.as_ref().is_some_and(|layout| layout.epoch == 1 && layout.members.len() == 1) {
            target.servers.call(0, &["UNLINK", KEY, "__weft:l:loaded", "__weft:l:run", "__weft:u", "__weft:r"].map(str::as_bytes)).await?;
        } else {
            seal::remove(&mut target.servers, layout.as_ref()).await?;
        }
        // A request that comes now would fail together with those that have waited for long.
        tokio::time::sleep(proxies::RETURN).await;
        let counts = written?;
        target.servers.save().await.context("the restore is complete, but a crash would lose it").map(|()| counts)
    }

    /// Writes to the `target` that serves.
    async fn replace(&self, target: &mut Target) -> Result<Counts> {
        let is_draft = |key: &Bytes| internal_keys::is_draft(key);
        target.clear(is_draft).await.context("nothing is restored")?;
        target.has_clients = true;
        let write = async |proxy: &mut MultiplexedConnection| {
            let counts = self.write_live(target, proxy).await?;
            target.ensure_no_evictions().await.map(|()| counts)
        };
        let written = proxy::through(self.order.serve, self.config, write).await;
        if written.is_err() {
            let _ = target.clear(is_draft).await;
        }
        written.context("the restore is not complete, and some keys may be replaced")
    }

    /// Writes through `proxy`. If that needs drafts, the doctor finds them by one key, should this process die.
    async fn write_live(&self, target: &mut Target, proxy: &mut MultiplexedConnection) -> Result<Counts> {
        if !self.needs_drafts() {
            return self.write(target, Some(proxy)).await;
        }
        let key = live_restore_key();
        target.servers.call(0, &[b"SET", key.as_bytes(), b""]).await?;
        let counts = self.write(target, Some(proxy)).await?;
        target.servers.call(0, &[b"UNLINK", key.as_bytes()]).await?;
        Ok(counts)
    }

    async fn write(&self, target: &mut Target, proxy: Option<&mut MultiplexedConnection>) -> Result<Counts> {
        let (plan, selection) = (&self.plan, &self.order.selection);
        let mut output = Output::new(selection, proxy, Share::whole().pass("records restored", self.keys, self.order.rate));
        let mut locked = Vec::new();
        let left_out = self
            .rebuild(target, async |db, entry, target| {
                if !plan.replay.uses(db, &entry.key) {
                    return output.put(db, entry, target).await;
                }
                locked.push((db, entry));
                Ok(())
            })
            .await?;
        output.flush(target).await?;
        let finished = match output.proxy {
            Some(_) => plan.replay.run_on_drafts(locked, plan.time, target).await?,
            None => plan.replay.run_in_place(locked, plan.time, self.order.serve, self.config, target).await?,
        };
        for (db, entry) in finished {
            output.put(db, entry, target).await?;
        }
        output.flush(target).await?;
        output.counts.left_out += left_out;
        target.servers.await_replicas().await.map(|()| output.counts)
    }

    /// Has `take` take the keys as they were before the pending transactions. Returns the number of others.
    async fn rebuild(&self, target: &mut Target, mut take: impl AsyncFnMut(u32, Entry, &mut Target) -> Result<()>) -> Result<u64> {
        let (plan, mut repeated) = (&self.plan, 0);
        let (mut log, mut scratch) = (Log::new(&self.input, &plan.lacking)?, Scratch::new(Shift::before(plan.time)));
        loop {
            match log.next().await? {
                Step::State(space, entry) => {
                    if let Some(draft) = plan.draft(&(space, entry.key.clone()), log.position) {
                        scratch.put(draft, entry.clone(), target).await?;
                    }
                    match plan.final_database(space, &entry, log.position) {
                        Some(db) => take(db, entry, target).await?,
                        None => repeated += u64::from(self.input.is_rdb && !is_internal(&entry.key)),
                    }
                }
                Step::Write(write) => {
                    let keys = write.keys.iter().map(|(at, name, _)| Some((*at, plan.draft(name, log.position)?)));
                    if let Some(keys) = keys.collect::<Option<Vec<_>>>() {
                        let request = scratch.request(write.words, &keys);
                        scratch.run(keys[0].1, vec![request], target).await?;
                    }
                }
                Step::Other(Record::End(_)) => break,
                Step::Other(_) => {}
            }
        }
        let mut wanted = Vec::from_iter(plan.written().filter_map(|(db, key, draft)| Some((db, key, draft?))));
        let skipped = plan.written().count() - wanted.len();
        while !wanted.is_empty() {
            for (db, entry) in scratch.take(&mut wanted, target).await? {
                take(db, entry, target).await?;
            }
        }
        scratch.clear(target).await.map(|()| repeated + skipped as u64)
    }
}

/// Seals `servers`, of which an earlier restore has `sealed` some, and waits until no weft uses them.
async fn claim(config: &Config, servers: &mut Servers, layout: Option<&Layout>, sealed: &[bool]) -> Result<()> {
    seal::set(servers, layout).await?;
    // Until the wefts have left, their clients may write.
    let alone = async {
        seal::await_wefts(servers, config.topology.refresh_interval()).await?;
        ensure_empty(servers, sealed).await
    };
    let alone = alone.await;
    if alone.is_err() && !sealed.contains(&true) {
        seal::remove(servers, layout).await?;
    }
    alone
}

/// Fails if a server has data that no earlier restore has `sealed`.
async fn ensure_empty(servers: &mut Servers, sealed: &[bool]) -> Result<()> {
    for at in (0..sealed.len()).filter(|at| !sealed[*at]) {
        servers
            .find_data(at)
            .await?
            .map_or(Ok(()), |finding| bail!("{finding}; --live replaces keys at shards that serve, and with --dry-run lists them"))?;
    }
    Ok(())
}

const INCOMPLETE: &str = "is what a failed backup had read: keys may be missing, and transactions half applied";

const BATCH_BYTES: usize = 1024 * 1024;
