//! The copies of a step at its targets. Each write checks that the layout still names the attempt, and keeps the [inventory] right.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use futures::future::try_join_all;
use weft_redis::resp::Value;
use weft_routing::route::is_internal;
use weft_routing::slot_map::{ShardId, SlotMap};
use weft_shards::topology::layout::{Layout, Phase, Step, key_text};

use super::inventory;
use super::sample::Distribution;
use crate::copier::{
    Accepted, BATCH, Code, Copier, Entry, Indexes, Method, Reading, Room, Scan, Server, Servers, Sink, Tolerance, Wanted, bytes_to_write,
    is_refusal_of_dump,
};
use crate::fleet::Fleet;
use crate::fleet::switch::Copies;
use crate::job::{Lasting, Progress, Share, key_cost, say};

/// One attempt at the keys of a step.
pub(super) struct StepCopy {
    /// All servers of the step, with the map from before the switch.
    servers: Servers,
    step: Step,
    /// Where keys are after the switch.
    after: SlotMap,
    switches: u64,
    mover: Bytes,
    rate: Option<u64>,
    accepted: Accepted,
    room: Room,
    /// How many copies it has written.
    written: u64,
}

/// The same while it hears of changes at the sources.
pub(super) struct Following<'a> {
    copier: Copier,
    copy: &'a mut StepCopy,
    /// How many keys the first pass has copied.
    copied: u64,
}

impl StepCopy {
    pub(super) async fn new(fleet: &Fleet, layout: &Layout, step: &Step, accepted: Accepted) -> Result<Self> {
        let [before, after] = [layout, &layout.switched(0)].map(|layout| layout.map(&fleet.register.file.affinity));
        let involved = layout.members.iter().filter(|member| step.involves(&member.name));
        let all = try_join_all(involved.map(|member| fleet.lease(&member.name))).await?;
        let servers = Servers::new(before, all, Box::new(|_, _, _| false));
        Ok(Self {
            room: Room::new(&servers, Tolerance::of(accepted.room)),
            servers,
            accepted,
            written: 0,
            step: step.clone(),
            after,
            switches: layout.switches,
            mover: layout.mover().to_string().into(),
            rate: layout.reshard.as_ref().and_then(|reshard| reshard.rate),
        })
    }

    /// Estimates the passes that the step has yet to make: a purge, a search for strays, the copy, another purge, and another search.
    /// The last figure is for all later steps, which copy and delete each of their keys.
    pub(super) async fn costs(&mut self, layout: &Layout, keys: &Distribution, deletes_strays: bool) -> Result<[f64; 6]> {
        let is_cleaning = self.step.phase == Phase::Cleaning;
        let later = if is_cleaning { keys.later_work(layout) } else { keys.later_work(&layout.switched(0)) };
        let later_steps = later.listed + 2.0 * later.moved * key_cost(self.rate);
        let purge = self.inventory_len().await? as f64 * key_cost(self.rate);
        let last_search = if deletes_strays { self.servers.sum(Server::size) as f64 } else { 0.0 };
        if is_cleaning {
            return Ok([0.0, 0.0, 0.0, purge, last_search, later_steps]);
        }
        let listing = self.size_of(&self.step.sources) as f64;
        let moving = keys.moved_by(layout, &self.step) * key_cost(self.rate);
        Ok([purge, self.size_of(&self.step.targets) as f64, listing + moving, moving, last_search, later_steps])
    }

    /// The fraction of the reshard that earlier runs have done, by the keys that have moved and the [`costs`](Self::costs) of the rest.
    pub(super) fn fraction_done(&self, layout: &Layout, costs: [f64; 6]) -> f64 {
        let moved = layout.reshard.as_ref().map_or(0, |reshard| reshard.keys);
        let [_, _, _, cleaning, ..] = costs;
        // Keys count as moved from the switch on, before their originals are deleted.
        let undeleted = if self.step.phase == Phase::Cleaning { cleaning } else { 0.0 };
        let done = (2.0 * moved as f64 * key_cost(self.rate) - undeleted).max(0.0);
        let total = done + costs.iter().sum::<f64>();
        done / total.max(1.0)
    }

    /// How many entries the inventories of the targets have.
    async fn inventory_len(&mut self) -> Result<u64> {
        let mut len = 0;
        for target in self.targets() {
            let server = self.server(target)?;
            server.look().await?;
            for (db, size) in Vec::from_iter(server.sizes()) {
                server.select(db).await?;
                len += match server.call(&["SCARD", inventory::KEY]).await {
                    // Only the estimate needs this right.
                    Err(error) if error.is::<Lasting>() => size,
                    reply => reply?.integer().map_or(0, i64::unsigned_abs),
                };
            }
        }
        Ok(len)
    }

    fn size_of(&self, shards: &[String]) -> u64 {
        self.servers.all.iter().filter(|server| shards.contains(&server.name)).map(Server::size).sum()
    }

    /// Of each key that was copied, deletes the one that `layout` does not use: the copy before the switch, and the original after it.
    pub(super) async fn purge(&mut self, layout: &Layout, share: Share) -> Result<()> {
        let progress = share.pass("duplicates deleted", self.inventory_len().await?, self.rate);
        let map = self.map_of(layout);
        for target in self.targets() {
            let delete = async |this: &mut Self, db, entries: &[Bytes]| {
                let mut unused: BTreeMap<(ShardId, &str), Vec<Bytes>> = BTreeMap::new();
                for (name, key) in entries.iter().filter_map(|entry| inventory::parse(entry)) {
                    let source =
                        map.shard_named(name).filter(|source| *source != target && this.step.sources.iter().any(|other| other == name));
                    let Some((source, owner)) = source.zip(owner(&this.step, &map, key)) else { continue };
                    unused.entry((if owner == target { source } else { target }, name)).or_default().push(Bytes::copy_from_slice(key));
                }
                for ((shard, source), keys) in unused {
                    this.change(DELETE, shard, db, source, keys).await?;
                }
                Ok(())
            };
            self.scan(target, &["SSCAN", inventory::KEY], &progress, |_, _| true, delete).await?;
        }
        Ok(())
    }

    /// Deletes the copies at once, so that they do not take the memory that clients need. `layout` is from before the switch.
    pub(super) async fn withdraw(&mut self, layout: &Layout) {
        self.rate = None;
        if let Err(error) = self.purge(layout, Share::whole()).await {
            say(&format!("warning: the copies stay until --resume or --cancel: {error:#}"));
        }
    }

    /// Deletes all keys of the step at `shards` that belong elsewhere in `layout`, whoever has put them there.
    pub(super) async fn sweep(&mut self, layout: &Layout, shards: &[String], share: Share) -> Result<()> {
        let progress = share.pass("keys searched for strays", self.size_of(shards), self.rate);
        let map = self.map_of(layout);
        for shard in shards.iter().filter_map(|name| map.shard_named(name)).collect::<BTreeSet<_>>() {
            let is_astray = |this: &Self, key: &[u8]| owner(&this.step, &map, key).is_some_and(|owner| owner != shard);
            let delete = async |this: &mut Self, db, keys: &[Bytes]| this.change(DELETE, shard, db, "", keys.to_vec()).await.map(drop);
            self.scan(shard, &["SCAN"], &progress, is_astray, delete).await?;
        }
        Ok(())
    }

    /// Fails if the switch would bring a stray to light, which clients may have deleted long ago. The targets must have no copies.
    pub(super) async fn refuse_strays(&mut self, share: Share) -> Result<()> {
        let progress = share.pass("keys searched for strays", self.size_of(&self.step.targets), self.rate);
        for target in self.targets() {
            let appears = |this: &Self, key: &[u8]| {
                !is_internal(key)
                    && owner(&this.step, &this.after, key) == Some(target)
                    && owner(&this.step, &this.servers.map, key) != Some(target)
            };
            let refuse = async |this: &mut Self, db, keys: &[Bytes]| {
                let Some(key) = keys.first() else { return Ok(()) };
                Err(stray_at(&this.server(target)?.name, db, key).into())
            };
            self.scan(target, &["SCAN"], &progress, appears, refuse).await?;
        }
        Ok(())
    }

    /// Copies every key once.
    pub(super) async fn copy_all(&mut self, fleet: &Fleet, share: Share) -> Result<Following<'_>> {
        let (step, after) = (self.step.clone(), self.after.clone());
        let moves: Wanted =
            Box::new(move |before, shard, key| owner(&step, before, key) == Some(shard) && owner(&step, &after, key) != Some(shard));
        let sources = try_join_all(self.step.sources.iter().map(|name| fleet.lease(name))).await?;
        let mut sources = Servers::new(self.servers.map.clone(), sources, moves);
        sources.may_drop_rules = self.accepted.compactions;
        let mut copier = Copier::new(sources, &Method::new(&fleet.config.upstream, Reading::Scan)).await?;
        let progress = share.pass("keys copied or passed over", copier.source.sum(Server::size), self.rate);
        let copied = copier.copy_all(self, &progress).await?;
        for target in self.targets() {
            copier.save(self.server(target)?).await?;
        }
        Ok(Following { copier, copy: self, copied })
    }

    /// See [`Servers::replicate`].
    pub(super) async fn replicate(&mut self) -> Result<()> {
        self.servers.replicate().await
    }

    /// Gives `treat` all names that `command` lists in the databases of `shard` and that are `wanted`, at the allowed rate.
    async fn scan(
        &mut self,
        shard: ShardId,
        command: &[&str],
        progress: &Progress,
        wanted: impl Fn(&Self, &[u8]) -> bool,
        treat: impl AsyncFn(&mut Self, u32, &[Bytes]) -> Result<()>,
    ) -> Result<()> {
        let mut scan = Scan::new(command, &[], self.server(shard)?).await?;
        while let Some((db, listed)) = scan.next(self.server(shard)?, progress).await? {
            let keys: Vec<Bytes> = listed.iter().filter(|key| wanted(self, key)).cloned().collect();
            for keys in keys.chunks(BATCH) {
                treat(self, db, keys).await?;
            }
            progress.advance(listed.len(), keys.len()).await;
        }
        Ok(())
    }

    /// Runs `script` at `shard`, for keys of database `db` that come from `source`.
    async fn change(&mut self, script: &'static str, shard: ShardId, db: u32, source: &str, words: Vec<Bytes>) -> Result<Value> {
        let head = vec!["EVAL".into(), script.into(), "0".into(), self.mover.clone(), db.to_string().into(), source.to_owned().into()];
        self.server(shard)?.select(0).await?;
        self.server(shard)?.call(&[head, words].concat()).await
    }

    /// Writes the copies in `words` at `target`, unless it has a stray of such a name.
    async fn write(&mut self, target: ShardId, db: u32, from: &str, words: Vec<Bytes>) -> Result<()> {
        if let Some(stray) = self.change(WRITE, target, db, from, words).await?.text() {
            bail!(stray_at(&self.server(target)?.name, db, stray));
        }
        Ok(())
    }

    /// Fails if `entries` could make `target` evict a key.
    async fn ensure_room(&mut self, target: ShardId, entries: &[Entry]) -> Result<()> {
        let needed: u64 = entries.iter().map(bytes_to_write).sum();
        if needed == 0 {
            return Ok(());
        }
        self.written += entries.len() as u64;
        // Any batch may make the inventory's table grow. A key that was written several times has one entry.
        let listed = self.written.min(self.size_of(&self.step.sources));
        let at = self.servers.position(Some(target))?;
        self.room.ensure_spare(&mut self.servers.all[at], needed + INVENTORY_GROWTH_BYTES * listed).await
    }

    fn targets(&self) -> Vec<ShardId> {
        self.step.targets.iter().filter_map(|name| self.servers.map.shard_named(name)).collect()
    }

    /// Where `layout` has the keys. It is the layout with which this attempt began, or a later one of the step.
    fn map_of(&self, layout: &Layout) -> SlotMap {
        if layout.switches == self.switches { self.servers.map.clone() } else { self.after.clone() }
    }

    fn server(&mut self, shard: ShardId) -> Result<&mut Server> {
        self.servers.all.iter_mut().find(|server| server.shard == shard).context("a shard is not part of the step")
    }
}

impl Sink for StepCopy {
    async fn put(&mut self, db: u32, entries: Vec<Entry>) -> Result<()> {
        let mut ways: BTreeMap<(ShardId, ShardId), Vec<Entry>> = BTreeMap::new();
        for entry in entries {
            let [source, target] = [&self.servers.map, &self.after].map(|map| owner(&self.step, map, &entry.key));
            ways.entry(source.zip(target).context("a key has no target")?).or_default().push(entry);
        }
        for ((source, target), mut entries) in ways {
            self.ensure_room(target, &entries).await?;
            let (from, bytes_max) = (self.server(source)?.name.clone(), self.server(target)?.dump_bytes_max());
            for large in entries.extract_if(.., |entry| entry.dump.len() > bytes_max) {
                for command in large.commands(true) {
                    let head = vec![large.key.clone(), "1".into(), command.len().to_string().into()];
                    self.write(target, db, &from, [head, command].concat()).await?;
                }
            }
            match self.write(target, db, &from, words(&entries, false)).await {
                Err(error) if is_refusal_of_dump(error.to_string().as_bytes()) => {
                    self.write(target, db, &from, words(&entries, true)).await?
                }
                written => written?,
            }
        }
        Ok(())
    }
}

impl Copies for Following<'_> {
    fn copier(&self) -> &Copier {
        &self.copier
    }

    async fn catch_up(&mut self, hold: Duration) -> Result<Option<Lasting>> {
        if !self.copy.accepted.indexes {
            self.copier.source.look().await?;
            self.copy.servers.look().await?;
            let indexes = Indexes::of(&mut self.copier.source).await?;
            for target in self.copy.targets() {
                indexes.ensure_at(self.copy.server(target)?).await?;
            }
        }
        self.copy.replicate().await?;
        self.copier.catch_up(self.copy, hold).await
    }

    async fn finish(&mut self, _: &Layout) -> Result<Option<u64>> {
        let (is_exact, mut code) = (self.copier.finish(self.copy).await?, Code::default());
        // A new shard gets the libraries of functions. From then on proxies load them there too.
        match code.read_functions(self.copier.source.all.first_mut().context("a step has no source")?).await {
            Err(error) if error.is::<Lasting>() => say(&format!("warning: {error:#}")),
            read => read?,
        }
        let Servers { all, map, .. } = &mut self.copy.servers;
        for server in all.iter_mut().filter(|server| map.first_slot(server.shard).is_none()) {
            code.load(&Code::default(), server).await?;
        }
        self.copy.replicate().await?;
        self.copy.servers.look().await?;
        for target in self.copy.targets() {
            let memory = self.copy.server(target)?.memory();
            self.copy.room.ensure_kept(&memory)?;
        }
        Ok(is_exact.then_some(self.copied))
    }
}

/// The shard of `key` in `map`, if it is a key of `step`. The texts of clients' scripts are where the empty key is.
fn owner(step: &Step, map: &SlotMap, key: &[u8]) -> Option<ShardId> {
    let key = if key.starts_with(b"__weft:l:") { b"" } else { key };
    map.locate(key).filter(|(slot, _)| !is_internal(key) && step.has(*slot)).map(|(_, owner)| owner)
}

/// The refusal of a step whose target `shard` has the stray `key` in database `db`.
fn stray_at(shard: &str, db: u32, key: &[u8]) -> Lasting {
    Lasting(format!(
        "`{shard}` has stray keys of the moving slots, such as {}, which may be out of date; write those that matter again through weft, \
         and pass --delete-strays to delete them all",
        key_text(db, key)
    ))
}

/// `entries` as `write.lua` takes them.
fn words(entries: &[Entry], has_refused: bool) -> Vec<Bytes> {
    let mut words = Vec::new();
    for entry in entries {
        let commands = if entry.dump.is_empty() { Vec::new() } else { entry.commands(has_refused) };
        words.extend([entry.key.clone(), commands.len().to_string().into()]);
        words.extend(commands.into_iter().flat_map(|command| [command.len().to_string().into()].into_iter().chain(command)));
    }
    words
}

/// A set that doubles its table allocates two pointers for each member.
const INVENTORY_GROWTH_BYTES: u64 = 16;

const WRITE: &str = concat!(include_str!("attempt.lua"), include_str!("write.lua"));
const DELETE: &str = concat!(include_str!("attempt.lua"), include_str!("delete.lua"));
