//! `weft restore`. It reads the backup twice: first to find all that could be refused, and then to write it.

mod replay;
mod seal;
mod shift;

use std::collections::HashMap;
use std::fmt::{self, Display, Formatter};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;

use self::replay::Replay;
use super::file::{Reader, Record};
use super::{INCOMPLETE, connect};
use crate::config::{ClusterConfig, Config, TopologyConfig, UpstreamConfig};
use crate::doctor::find_shards;
use crate::ops::copier::{Code, Entry, Server, Servers, Sink as _, Trial};
use crate::ops::fleet::proxies;
use crate::ops::job::{self, Progress, new_attempt, say, unix_ms};
use crate::route::is_internal;
use crate::slot::Slot;
use crate::topology::layout::{KEY, Layout, key_in};

/// Restores the backup in the folder `from` into the shards of `config`, at most `rate` keys in a second.
///
/// # Errors
/// The backup is not whole, or the shards have data or cannot hold it: nothing is written then. After a later failure they stay sealed.
pub fn restore(config: &Config, from: &Path, rate: Option<u64>) -> Result<()> {
    let config = Config { upstream: UpstreamConfig { passes_seal: true, ..config.upstream.clone() }, ..config.clone() };
    job::run(async {
        let (start, mut reader) = (Instant::now(), Reader::open(from)?);
        let contents = Contents::read(&mut reader, None).await?;
        if contents.is_incomplete {
            say(&format!("warning: {} {INCOMPLETE}", from.display()));
        }
        let (mut target, layout) = admit(&config, &contents).await.context("nothing is restored")?;
        let written = write(&config, &mut target, &mut reader, contents, rate).await;
        written.context("the restore is not complete, and no weft serves these shards; run it again")?;
        // One server needs no layout, and may be meant for clients without weft.
        if layout.is_some_and(|layout| layout.epoch == 1 && layout.members.len() == 1) {
            target.call(0, &["UNLINK", KEY, "__weft:l:loaded", "__weft:l:run", "__weft:u", "__weft:r"].map(str::as_bytes)).await?;
        } else {
            seal::remove(&mut target).await?;
        }
        target.save().await.context("the restore is complete, but a crash would lose it")?;
        say(&format!("{} is restored, after {:.1} s", from.display(), start.elapsed().as_secs_f64()));
        Ok(())
    })
}

/// What a backup has, apart from the keys themselves.
#[derive(Default)]
pub(super) struct Contents {
    /// How many states of keys.
    records: u64,
    trial: Trial,
    code: Code,
    replay: Replay,
    time: u64,
    pub(super) is_incomplete: bool,
}

impl Contents {
    /// Reads a backup through, at most `rate` keys in a second.
    pub(super) async fn read(reader: &mut Reader, rate: Option<u64>) -> Result<Self> {
        let (mut this, progress) = (Self::default(), Progress::new("bytes of the backup checked", reader.len, rate));
        let mut position = 0;
        loop {
            match reader.next()? {
                Record::Key(db, entry) => {
                    ensure!(!is_internal(&entry.key), "the backup is damaged: it has a key of weft's own");
                    this.trial.note(db, &entry);
                    this.records += 1;
                    if this.records % progress.page() == 0 {
                        progress
                            .advance(
                                (reader.position - std::mem::replace(&mut position, reader.position)) as usize,
                                progress.page() as usize,
                            )
                            .await;
                    }
                }
                Record::Library(name, text) => _ = this.code.libraries.insert(name, text),
                Record::Loaded(digest, text) => _ = this.code.loaded.insert(digest, text),
                Record::Run(digest, text) => _ = this.code.run.insert(digest, text),
                Record::Locked(db, key) => this.replay.lock(db, key),
                Record::Command(db, words) => this.replay.add(db, words, &mut this.trial),
                Record::Incomplete => this.is_incomplete = true,
                Record::End(time) => return Ok(Self { time, ..this }),
            }
        }
    }
}

impl Display for Contents {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let Self { records, trial, code, replay, time, .. } = self;
        write!(f, "its cut was {} s ago, at {} in Unix time. ", unix_ms().saturating_sub(*time) / 1000, time / 1000)?;
        write!(f, "Records of keys: {records}; databases: {}; libraries: {}; ", trial.databases.len(), code.libraries.len())?;
        write!(f, "scripts: {}; pending commands: {}", code.loaded.len() + code.run.len(), replay.len())
    }
}

/// Checks that the shards of `config` can take `contents`, and seals them. Returns them with their layout.
async fn admit(config: &Config, contents: &Contents) -> Result<(Servers, Option<Layout>)> {
    let (topology, name) = (find_shards(config).await?, format!("{NAME}{}", new_attempt()));
    let layout = topology.register().map(|register| Layout::clone(&register.layout()));
    ensure!(layout.iter().all(|layout| layout.reshard.is_none() && layout.migration.is_none()), "a reshard or a migration is under way");
    let mut target = connect(config, &topology, &name).await?;
    if let Some(other) = proxies::at(&mut target).await?.iter().flatten().find(|other| other.name.starts_with(NAME) && other.name != name) {
        bail!("another `weft restore` works at these shards, from {}", other.address);
    }
    let sealed = seal::find(&mut target).await?;
    ensure_empty(&mut target, &sealed).await?;
    if let Some(db) = contents.trial.databases.last().filter(|db| **db >= config.topology.databases().into()) {
        bail!("the backup has keys in database {db}, and `databases` of this file is {}", config.topology.databases());
    }
    contents.trial.judge(&mut target).await?;
    contents.replay.judge(&mut target).await?;
    seal::set(&mut target, layout.as_ref()).await?;
    // Until the wefts have left, their clients may write.
    let alone = async {
        seal::await_wefts(&mut target, refresh_interval(config)).await?;
        ensure_empty(&mut target, &sealed).await
    };
    let alone = alone.await;
    if alone.is_err() && !sealed.contains(&true) {
        seal::remove(&mut target).await?;
    }
    alone.map(|()| (target, layout))
}

fn refresh_interval(config: &Config) -> Duration {
    if let TopologyConfig::Cluster(cluster) = &config.topology { cluster.refresh_interval } else { ClusterConfig::REFRESH_INTERVAL }
}

/// Fails if a server has data that no earlier restore has `sealed`.
async fn ensure_empty(target: &mut Servers, sealed: &[bool]) -> Result<()> {
    for at in (0..sealed.len()).filter(|at| !sealed[*at]) {
        target.find_data(at).await?.map_or(Ok(()), |finding| bail!("{finding}"))?;
    }
    Ok(())
}

async fn write(config: &Config, target: &mut Servers, reader: &mut Reader, contents: Contents, rate: Option<u64>) -> Result<()> {
    let Contents { records, trial, code, mut replay, time, .. } = contents;
    let is_seal = |key: &Bytes| key == KEY || is_internal(key) && *key == key_in(Slot::of(key));
    let progress = Progress::new("keys of an earlier restore deleted", target.sum(Server::size), rate);
    target.prune(&progress, async |_, _, _, keys| Ok(keys.into_iter().filter(|key| !is_seal(key)).collect())).await?;
    let evicted = target.sum(|server| server.number("evicted_keys"));
    code.write(&Code::default(), target).await?;

    let (progress, mut batch) = (Progress::new("records restored", records, rate), Batch::default());
    reader.rewind()?;
    loop {
        match reader.next()? {
            Record::Key(db, entry) if trial.databases.contains(&db) => {
                if batch.db != db || batch.entries.len() as u64 >= progress.page() || batch.bytes > BATCH_BYTES {
                    std::mem::replace(&mut batch, Batch { db, ..Batch::default() }).write(target, &progress).await?;
                }
                replay.note(db, &entry);
                batch.bytes += entry.dump.len();
                batch.entries.insert(entry.key.clone(), entry);
            }
            Record::End(_) => break,
            _ => {}
        }
    }
    batch.write(target, &progress).await?;
    replay.run(config, target, time).await?;
    target.await_replicas().await?;
    target.look().await?;
    ensure!(target.sum(|server| server.number("evicted_keys")) == evicted, "the servers lack memory, and have evicted keys");
    Ok(())
}

/// The last state of each of some keys. One that is sent again must not overtake a later one.
#[derive(Default)]
struct Batch {
    db: u32,
    entries: HashMap<Bytes, Entry>,
    bytes: usize,
}

impl Batch {
    async fn write(self, target: &mut Servers, progress: &Progress) -> Result<()> {
        progress.advance(self.entries.len(), self.entries.len()).await;
        target.put(self.db, self.entries.into_values().collect()).await
    }
}

/// How the names of a restore's connections begin.
const NAME: &str = "weft-restore-";

const BATCH_BYTES: usize = 1024 * 1024;
