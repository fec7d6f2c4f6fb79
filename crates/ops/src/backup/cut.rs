//! One attempt at a backup, up to its *cut*: an instant at which all primaries are paused for writes.
//!
//! The shards are then as if all proxies had died, and a resolver's rule tells what is committed. The servers end the pause by themselves.
//!
//! | during a cut | then |
//! |---|---|
//! | a server is slow to pause | the others go on at once, because it may be waiting for one of them in MIGRATE |
//! | the pause runs out, a key changes, a slot moves, or a flush is under way | the cut is dropped, and tried again |
//! | a shard has another server, or the layout has switched | the attempt fails |
//!
//! The backup waits for the end of an atomic slot migration, which its pause would cancel. If no attempt succeeds, the folder keeps the
//! longest one, which is not of one instant and lacks the keys that were not read yet.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use tokio::time::{Instant, sleep};
use weft_redis::resp::Info;
use weft_redis::slot::Slot;
use weft_routing::route::is_internal;
use weft_routing::slot_map::Mode;
use weft_shards::topology::Topology;
use weft_shards::topology::layout::{KEY, Layout, key_in};

use super::file::{Folder, Record};
use super::log::{Log, lock_set_of};
use super::pause::Pause;
use super::pending;
use crate::copier::{Accepted, Code, Copier, Indexes, Method, Server, Servers, busiest, clients_keys};
use crate::job::{Lasting, Share, counted, say, unix_ms};

/// Why a cut does not count. The keys that it has copied stay good for the next one.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct Dropped(pub(super) &'static str);

/// One attempt.
pub(super) struct Backup<'a> {
    topology: &'a Topology,
    /// How often the layout had switched when it began.
    switches: Option<u64>,
    copier: Copier,
    log: Log<'a>,
    code: Code,
    accepted: Accepted,
    /// A key that lies where clients do not find it.
    stray: Rc<RefCell<Option<Vec<u8>>>>,
}

impl<'a> Backup<'a> {
    /// An attempt at the servers that `connect` leads to.
    pub(super) async fn begin(
        connect: impl Future<Output = Result<Servers>>,
        method: &Method<'_>,
        topology: &'a Topology,
        folder: &'a Folder,
        accepted: Accepted,
    ) -> Result<Self> {
        let switches = topology.register().map(|register| register.layout().switches);
        let (mut source, stray) = (connect.await?, Rc::<RefCell<Option<Vec<u8>>>>::default());
        await_moves(&mut source).await?;
        source.ask_owners().await?;
        source.may_drop_rules = accepted.compactions;
        ensure_no_indexes(&mut source, accepted).await?;
        // A server that withholds the pause says so before the long part.
        source.each(async |_, server| server.call(&["CLIENT", "PAUSE", "0", "WRITE"]).await).await?;
        let found = Rc::clone(&stray);
        source.wanted = Box::new(move |map, shard, key| {
            let is_wanted = clients_keys(map, shard, key);
            if !is_wanted && !is_internal(key) {
                found.borrow_mut().get_or_insert_with(|| key.to_vec());
            }
            is_wanted || map.mode() == Mode::Cluster && lock_set_of(0, key).is_some()
        });
        let mut code = Code::default();
        code.read(&mut source).await?;
        let log = Log::new(folder.writer()?, &source);
        Ok(Self { topology, switches, copier: Copier::new(source, method).await?, log, code, accepted, stray })
    }

    /// Makes the file whole. Returns what to tell of it. After a failure of the shards, the folder keeps what was read.
    pub(super) async fn complete(mut self, rate: Option<u64>, hold: Duration) -> Result<String> {
        let read = async {
            let progress = Share::whole().pass("keys read", self.copier.source.sum(Server::size), rate);
            anyhow::Ok((self.copier.copy_all(&mut self.log, &progress).await?, self.find_cut(hold).await?))
        };
        let read = read.await;
        let Self { code: Code { libraries, loaded, run, .. }, log: Log { mut file, .. }, .. } = self;
        for (texts, record) in [(libraries, Record::Library as fn(Bytes, Bytes) -> Record), (loaded, Record::Loaded), (run, Record::Run)] {
            texts.into_iter().try_for_each(|(name, text)| file.write(record(name, text)))?;
        }
        let (keys, (pending, paused_for)) = match read {
            Ok(read) => read,
            Err(error) if error.is::<Lasting>() => return Err(error),
            Err(error) => return file.keep(unix_ms()).and(Err(error)),
        };
        pending.into_iter().try_for_each(|record| file.write(record))?;
        if let Some(key) = self.stray.take().filter(|_| !self.topology.current().moves().has_copies) {
            let key = key.escape_ascii().to_string();
            say(&format!(
                "warning: keys such as `{key:.200}` lie where clients do not find them, and are left out; see `weft check --shards`"
            ));
        }
        let bytes = file.finish(self.copier.source.all[0].number("server_time_usec") / 1000)?;
        say(&busiest());
        Ok(format!("about {} in {bytes} bytes; writes were held for {} ms", counted(keys, "key", "keys"), paused_for.as_millis()))
    }

    /// Tries cuts until one counts. Returns its pending transactions, and the longest pause.
    async fn find_cut(&mut self, hold: Duration) -> Result<(Vec<Record>, Duration)> {
        let (mut longest, mut tries) = (Duration::ZERO, 0);
        loop {
            self.code.read(&mut self.copier.source).await?;
            ensure_no_indexes(&mut self.copier.source, self.accepted).await?;
            await_moves(&mut self.copier.source).await?;
            let pause = Pause::prepare(&mut self.copier.source).await?;
            self.copier.catch_up(&mut self.log, hold).await?.map_or(Ok(()), Err)?;
            if has_moves(&mut self.copier.source).await? {
                continue;
            }
            let (owners, start) = (self.copier.source.ask_owners().await?, Instant::now());
            let cut = self.cut(&pause, hold, &owners).await;
            let is_over = pause.end(&mut self.copier.source).await;
            let paused_for = if is_over { start.elapsed().min(hold) } else { hold };
            (longest, tries) = (longest.max(paused_for), tries + 1);
            match cut {
                Ok(pending) => return Ok((pending, longest)),
                Err(error) if !error.is::<Dropped>() => return Err(error),
                Err(why) if tries == CUTS_TRIED => {
                    bail!(Lasting(format!("{CUTS_TRIED} cuts were dropped, the last because {why}{}", self.copier.burden())))
                }
                Err(why) => say(&format!("a cut is dropped, because {why}")),
            }
            // Clients have most of the time, and two backups do not stay in step.
            sleep((4 * paused_for).max(BREATH * tries).mul_f64(0.5 + fastrand::f64())).await;
        }
    }

    /// Pauses the servers, and reads what is left. The cluster has had these `owners` just before.
    async fn cut(&mut self, pause: &Pause, hold: Duration, owners: &[usize]) -> Result<Vec<Record>> {
        let (start, unpauses) = (Instant::now(), self.unpauses());
        pause.begin(&mut self.copier.source, hold).await?;
        ensure!(self.copier.finish(&mut self.log).await?, Dropped("some keys have to be read again"));
        let source = &mut self.copier.source;
        self.code.read(source).await?;
        let pending = pending::read(source, &self.log.locked_slots, &self.code, unix_ms()).await?;
        ensure!(source.ask_owners().await? == owners, Dropped("a slot has moved"));
        self.ensure_serving().await?;
        let is_exact = self.copier.is_exact(&mut self.log).await? && self.unpauses() == unpauses;
        // A server counts whole milliseconds.
        ensure!(start.elapsed() + Duration::from_millis(2) < hold, Dropped("the pause ran out; a higher --hold-ms allows more"));
        ensure!(is_exact, Dropped("a key has changed, or another client has ended the pause"));
        Ok(pending)
    }

    fn unpauses(&self) -> u64 {
        self.copier.source.sum(|server| server.calls(&["client|unpause"]))
    }

    /// Fails unless clients still work at these servers, and find the keys where this attempt has looked.
    async fn ensure_serving(&mut self) -> Result<()> {
        let (Some(switches), source) = (self.switches, &mut self.copier.source) else { return Ok(()) };
        let stored = match source.map.mode() {
            Mode::Cluster => vec![source.call(0, &[b"GET", key_in(Slot::FIRST).as_bytes()]).await?],
            Mode::Static => {
                let (facts, runs) = (self.topology.facts(), Vec::from_iter(source.all.iter().map(|server| server.field("run_id"))));
                let is_known = |name: &str| source.map.shard_named(name).is_some();
                let map = self.topology.current();
                let mut primaries = map.shards().iter().filter(|shard| is_known(&shard.name)).filter_map(|shard| facts.get(&shard.address));
                ensure!(primaries.all(|facts| runs.contains(&facts.run_id.as_str())), "a shard has another server");
                source.each(async |_, server| server.select(0).await).await?;
                source.each(async |_, server| server.call(&["GET", KEY]).await).await?
            }
        };
        ensure!(stored.iter().filter_map(|text| Layout::parse(text.text()?)).all(|layout| layout.switches <= switches), "keys have moved");
        Ok(())
    }
}

/// Fails if `source` has a search index, unless its loss is `accepted`.
async fn ensure_no_indexes(source: &mut Servers, accepted: Accepted) -> Result<()> {
    if accepted.indexes {
        return Ok(());
    }
    source.look().await?;
    Indexes::of(source).await?.ensure_none()
}

/// Returns when Redis moves no slots in one piece. A pause would cancel that.
async fn await_moves(source: &mut Servers) -> Result<()> {
    if has_moves(source).await? {
        say("waiting for the end of a move of slots, which a pause would cancel");
        while has_moves(source).await? {
            source.listen().await?;
            sleep(BREATH).await;
        }
    }
    Ok(())
}

async fn has_moves(source: &mut Servers) -> Result<bool> {
    if source.map.mode() == Mode::Static {
        return Ok(false);
    }
    let views = source.each(async |_, server| Ok(server.text(&["CLUSTER", "INFO"]).await.unwrap_or_default())).await?;
    Ok(views.iter().filter_map(|view| Info::new(view).get("cluster_slot_migration_active_tasks")).any(|count| count != "0"))
}

const CUTS_TRIED: u32 = 30;

/// The least time between two cuts grows by this with each.
const BREATH: Duration = Duration::from_millis(50);
