//! The primaries of static shards or of a cluster as one keyspace: reads and writes keys where they are, and hears of changes.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use futures::future::join_all;
use weft_metrics::Metrics;
use weft_redis::dump::Format;
use weft_redis::resp::{Request, ServerError, Value};
use weft_redis::slot::{SLOT_COUNT, Slot};
use weft_routing::route::is_internal;
use weft_routing::slot_map::{Mode, ShardId, SlotMap};
use weft_settings::config::UpstreamConfig;
use weft_shards::topology::Replication;
use weft_shards::topology::layout::key_text;
use weft_shards::upstream::{Handshake, Upstreams};
use weft_txn::{Participant, internal_keys};

use super::read::Effort;
use super::server::{Role, TRACE};
use super::{Entry, Lagging, Server, Sink, is_refusal_of_dump};
use crate::job::{Lasting, PATIENCE, say};

/// Whether a key that a shard of the map has is to be copied.
pub(crate) type Wanted = Box<dyn Fn(&SlotMap, ShardId, &[u8]) -> bool>;

/// The keys that clients can reach.
pub(crate) fn clients_keys(map: &SlotMap, shard: ShardId, key: &[u8]) -> bool {
    !is_internal(key) && (map.mode() == Mode::Cluster || map.locate(key).is_some_and(|(_, owner)| owner == shard))
}

/// Servers, which are known by their positions in `all`.
pub(crate) struct Servers {
    pub(crate) all: Vec<Server>,
    pub(crate) map: SlotMap,
    pub(crate) wanted: Wanted,
    /// The wanted keys that trackers have heard of, and the databases that have had keys.
    pub(crate) changed: HashSet<Bytes>,
    pub(crate) databases: BTreeSet<u32>,
    /// How many databases they have, if the other side may have more.
    pub(crate) database_count: Option<u16>,
    /// Whether a time series may be copied from them without its compaction rules.
    pub(crate) may_drop_rules: bool,
    pub(super) effort: Effort,
    /// The server that had each slot of a cluster when they were asked. Empty for static shards.
    owners: Vec<usize>,
    /// DUMPs of these formats are too new for one of the servers.
    refused: HashSet<Format>,
}

/// Which server had each key at one moment.
pub(crate) struct Homes {
    map: SlotMap,
    shards: Vec<ShardId>,
    /// As in [`Servers`].
    pub(super) owners: Vec<usize>,
}

impl Homes {
    pub(crate) fn of(&self, key: &[u8]) -> Option<usize> {
        match self.map.mode() {
            Mode::Cluster => self.owners.get(Slot::of(key).index()).copied(),
            Mode::Static => self.map.locate(key).and_then(|(_, owner)| self.shards.iter().position(|shard| *shard == owner)),
        }
    }
}

/// Requests about one key, and the server that probably has it. They can be sent again from the first one on.
pub(crate) type Errand = (usize, Vec<Request>);

impl Servers {
    /// Connects to the primaries of `map` under `name`, for the keys of clients.
    pub(crate) async fn connect(upstream: &UpstreamConfig, replication: &Arc<Replication>, map: SlotMap, name: &str) -> Result<Self> {
        let handshake = Handshake { credentials: upstream.credentials.clone(), name: Some(name.into()), ..Handshake::default() };
        let upstreams = Upstreams::new(Arc::new(map.clone()), handshake, upstream.clone(), Metrics::default().worker());
        let mut all = Vec::new();
        for ((id, shard), node) in map.ids().zip(map.shards()).zip(upstreams.primaries()) {
            let name = if map.mode() == Mode::Cluster { shard.address.to_string() } else { shard.name.clone() };
            match Server::connect(id, name, node, upstream, replication).await? {
                None if map.is_serving(&shard.address) => bail!("cannot connect to {}", shard.address),
                server => all.extend(server),
            }
        }
        let mut this = Self::new(map, all, Box::new(clients_keys));
        this.ask_owners().await.map(|_| this)
    }

    /// Some servers of `map`.
    pub(crate) fn new(map: SlotMap, all: Vec<Server>, wanted: Wanted) -> Self {
        let databases = all.iter().flat_map(Server::sizes).map(|(db, _)| db).collect();
        Self {
            all,
            map,
            wanted,
            changed: HashSet::new(),
            databases,
            database_count: None,
            may_drop_rules: false,
            effort: Effort::default(),
            owners: Vec::new(),
            refused: HashSet::new(),
        }
    }

    pub(crate) fn wants(&self, at: usize, key: &[u8]) -> bool {
        (self.wanted)(&self.map, self.all[at].shard, key)
    }

    pub(crate) fn homes(&self) -> Homes {
        Homes { map: self.map.clone(), shards: self.all.iter().map(|server| server.shard).collect(), owners: self.owners.clone() }
    }

    pub(super) fn is_flushed(&self) -> bool {
        self.all.iter().any(|server| server.is_flushed)
    }

    pub(crate) fn lacks(&self, db: u32) -> bool {
        self.database_count.is_some_and(|count| db >= count.into())
    }

    /// The server of `shard`.
    pub(crate) fn position(&self, shard: Option<ShardId>) -> Result<usize> {
        self.all.iter().position(|server| Some(server.shard) == shard).context("a shard has another server")
    }

    /// The server that should have `key`. At static shards, the texts of clients' scripts are where the empty key is.
    pub(crate) fn owner(&self, key: &[u8]) -> Result<usize> {
        match self.map.mode() {
            Mode::Cluster => Ok(self.owners[Slot::of(key).index()]),
            Mode::Static => self.position(self.map.locate(if is_internal(key) { b"" } else { key }).map(|(_, owner)| owner)),
        }
    }

    /// The first participant in database `db` of each server that has one.
    pub(crate) fn participants(&self, db: u32) -> Vec<(usize, Participant)> {
        let first = |at: usize| match self.map.mode() {
            Mode::Cluster => Slot::all().find(|slot| self.owners[slot.index()] == at).map(|slot| Participant::Slot(slot, db)),
            Mode::Static => Some(Participant::Shard { name: self.all[at].name.as_str().into(), db }),
        };
        (0..self.all.len()).filter_map(|at| Some((at, first(at)?))).collect()
    }

    /// The sum of `figure` over the servers, as of their last looks.
    pub(crate) fn sum(&self, figure: impl Fn(&Server) -> u64) -> u64 {
        self.all.iter().map(figure).fold(0, u64::wrapping_add)
    }

    /// Does `deed` at all servers at once. It waits for all, because a call that is dropped takes its connection along.
    pub(crate) async fn each<T>(&mut self, deed: impl AsyncFn(usize, &mut Server) -> Result<T>) -> Result<Vec<T>> {
        join_all(self.all.iter_mut().enumerate().map(|(at, server)| deed(at, server))).await.into_iter().collect()
    }

    /// Has the servers report the keys that others change from now on.
    pub(crate) async fn track(&mut self) -> Result<()> {
        self.assume(Role::Guarded).await
    }

    pub(super) async fn assume(&mut self, role: Role) -> Result<()> {
        self.each(async |_, server| server.assume(role).await).await?;
        self.look().await
    }

    /// See [`Server::look`].
    pub(crate) async fn look(&mut self) -> Result<()> {
        self.each(async |_, server| server.look().await).await?;
        self.databases.extend(self.all.iter().flat_map(Server::sizes).map(|(db, _)| db));
        Ok(())
    }

    /// Notes the changes that the servers have sent by now.
    pub(crate) async fn listen(&mut self) -> Result<()> {
        // A server that cannot save refuses PING.
        self.each(async |_, server| server.call(&["TIME"]).await).await?;
        self.note_changes()
    }

    /// Notes all changes from before this call, and looks at the servers after them.
    pub(crate) async fn hear(&mut self) -> Result<()> {
        // A server sends invalidations at the end of its event loop's round, behind the replies of that round. So it takes two replies.
        self.listen().await?;
        self.listen().await?;
        self.look().await
    }

    pub(super) fn note_changes(&mut self) -> Result<()> {
        for server in &mut self.all {
            let wanted = server.take_changes()?.into_iter().filter(|key| (self.wanted)(&self.map, server.shard, key));
            self.changed.extend(wanted.map(|key| Bytes::copy_from_slice(&key)));
        }
        Ok(())
    }

    /// Asks a cluster's nodes which slots they have. Returns the server of each slot.
    ///
    /// # Errors
    /// A node that is none of these may have keys.
    pub(crate) async fn ask_owners(&mut self) -> Result<Vec<usize>> {
        if self.map.mode() == Mode::Cluster {
            let views = self.each(async |_, server| server.text(&["CLUSTER", "NODES"]).await).await?;
            self.owners = owners(&views).context("the cluster has another primary, or a slot has none")?;
        }
        Ok(self.owners.clone())
    }

    /// Returns when the replicas of all servers have what these have. A failover then loses no copy, and no fence.
    pub(crate) async fn replicate(&mut self) -> Result<()> {
        let first = self.participants(0);
        let replicate = async |at, server: &mut Server| match first.iter().find(|(other, _)| *other == at) {
            Some((_, participant)) => server.replicate(&internal_keys::replication_probe(participant)).await,
            None => Ok(()),
        };
        self.each(replicate).await.map(drop)
    }

    /// Like [`replicate`](Self::replicate), and waits for replicas that lag until they catch up or their primaries drop them.
    pub(crate) async fn await_replicas(&mut self) -> Result<()> {
        let start = Instant::now();
        loop {
            match self.replicate().await {
                Err(error) if error.is::<Lagging>() && start.elapsed() < PATIENCE => say(&format!("{error}; waiting for it")),
                replicated => return replicated,
            }
            self.look().await?;
        }
    }

    /// See [`Server::save`].
    pub(crate) async fn save(&mut self) -> Result<()> {
        self.each(async |_, server| server.save(async || Ok(())).await).await.map(drop)
    }

    /// Has each server pass a write in database 0 on to its replicas.
    pub(super) async fn trace(&mut self) -> Result<()> {
        let trace = |at| vec![Request::new(&[b"EVAL", TRACE.as_bytes(), b"1", &internal_keys::replication_probe(&at)])];
        let errands = self.participants(0).into_iter().map(|(server, at)| (server, trace(at))).collect();
        let answers = self.send(0, errands).await?;
        let has_written = |at| answers.iter().any(|(other, replies)| *other == at && replies.iter().all(|reply| reply.error().is_none()));
        (0..self.all.len()).find(|at| !has_written(*at)).map_or(Ok(()), |at| bail!("`{}` takes no write", self.all[at].name))
    }

    /// Those of `keys` that database `db` lacks.
    pub(crate) async fn absent(&mut self, db: u32, keys: Vec<Bytes>) -> Result<Vec<Bytes>> {
        if self.lacks(db) {
            return Ok(keys);
        }
        let replies = self.ask_about(db, &keys, &["EXISTS"]).await?;
        Ok(keys.into_iter().zip(replies).filter(|(_, replies)| replies[0].integer() == Some(0)).map(|(key, _)| key).collect())
    }

    /// For each of `keys`, the replies to `commands`, which take only a key.
    pub(crate) async fn ask_about(&mut self, db: u32, keys: &[Bytes], commands: &[&str]) -> Result<Vec<Vec<Value>>> {
        let errand = |key: &Bytes| Ok((self.owner(key)?, commands.iter().map(|name| Request::new(&[name.as_bytes(), key])).collect()));
        let errands = keys.iter().map(errand).collect::<Result<_>>()?;
        self.ask(db, errands).await
    }

    /// The reply to `words`, whose second is a key.
    pub(crate) async fn call(&mut self, db: u32, words: &[&[u8]]) -> Result<Value> {
        let errand = (self.owner(words[1])?, vec![Request::new(words)]);
        Ok(self.ask(db, vec![errand]).await?.remove(0).remove(0))
    }

    /// The replies of each server to its pipeline, errors and redirects too.
    pub(crate) async fn exchange(&mut self, db: u32, pipelines: &[Vec<Request>]) -> Result<Vec<std::vec::IntoIter<Value>>> {
        let exchange = async |at: usize, server: &mut Server| {
            let mut replies = Vec::new();
            for requests in pipelines[at].chunks(PIPELINE_MAX) {
                server.select(db).await?;
                replies.extend(server.exchange(requests).await?);
            }
            Ok(replies.into_iter())
        };
        self.each(exchange).await
    }

    /// The replies to each of `errands`, unless one is an error.
    pub(crate) async fn ask(&mut self, db: u32, errands: Vec<Errand>) -> Result<Vec<Vec<Value>>> {
        let answers = self.send(db, errands).await?.into_iter();
        answers
            .map(|(at, replies)| replies.iter().find_map(Value::error).map(|error| self.all[at].refusal(error)).map_or(Ok(replies), Err))
            .collect()
    }

    /// For each of `errands`, the server that has answered it after all redirects, and its replies.
    pub(crate) async fn send(&mut self, db: u32, errands: Vec<Errand>) -> Result<Vec<(usize, Vec<Value>)>> {
        let mut answers = vec![(0, Vec::new()); errands.len()];
        let mut open = Vec::from_iter(errands.iter().enumerate().map(|(index, (at, _))| (index, *at, false)));
        for round in 0..REDIRECTS_MAX {
            let mut pipelines = vec![Vec::new(); self.all.len()];
            for (index, at, is_asking) in &open {
                let asking = is_asking.then(|| Request::new(&["ASKING"]));
                pipelines[*at].extend(errands[*index].1.iter().flat_map(|request| asking.iter().chain([request])).cloned());
            }
            let mut all = self.exchange(db, &pipelines).await?;
            for (index, at, is_asking) in std::mem::take(&mut open) {
                let replies = Vec::from_iter(errands[index].1.iter().filter_map(|_| all[at].nth(is_asking.into())));
                match replies.iter().filter_map(Value::error).find_map(|error| redirect(error)) {
                    Some((slot, address, is_asking)) if self.map.mode() == Mode::Cluster => {
                        let to = self.position(self.map.redirected_to(address))?;
                        self.owners[slot.index()] = if is_asking { at } else { to };
                        open.push((index, to, is_asking));
                    }
                    _ => answers[index] = (at, replies),
                }
            }
            if open.is_empty() {
                return Ok(answers);
            }
            if round > 1 {
                tokio::time::sleep(Duration::from_millis(round)).await;
            }
        }
        bail!("the nodes do not agree on a slot")
    }
}

impl Sink for Servers {
    async fn put(&mut self, db: u32, entries: Vec<Entry>) -> Result<()> {
        if self.lacks(db) {
            let present = entries.iter().find(|entry| !entry.dump.is_empty()).map(|entry| key_text(db, &entry.key));
            return present.map_or(Ok(()), |key| bail!(Lasting(format!("cannot copy {key}, which the cluster lacks"))));
        }
        let placed = entries.into_iter().map(|entry| Ok((self.owner(&entry.key)?, entry))).collect::<Result<_>>()?;
        let limits = Vec::from_iter(self.all.iter().map(Server::dump_bytes_max));
        self.put_at(db, placed, &limits).await
    }
}

impl Servers {
    /// Writes each of `entries` at the server before it. Commands build a value above that server's `dump_bytes_max`, if it has one.
    pub(crate) async fn put_at(&mut self, db: u32, mut entries: Vec<(usize, Entry)>, dump_bytes_max: &[usize]) -> Result<()> {
        for is_again in [false, true] {
            let errand = |(at, entry): &(usize, Entry)| {
                let is_long = dump_bytes_max.get(*at).is_some_and(|max| entry.dump.len() > *max);
                let commands = entry.commands(is_again || is_long || entry.format().is_some_and(|format| self.refused.contains(&format)));
                (*at, commands.iter().map(|words| Request::new(words)).collect())
            };
            let errands = entries.iter().map(errand).collect();
            for ((_, entry), (at, replies)) in std::mem::take(&mut entries).into_iter().zip(self.send(db, errands).await?) {
                let Some(error) = replies.iter().find_map(Value::error) else { continue };
                if is_again || !is_refusal_of_dump(error) {
                    return Err(self.all[at].refusal(error).context(format!("cannot copy {}", key_text(db, &entry.key))));
                }
                self.refused.extend(entry.format().filter(|_| error.starts_with(b"ERR DUMP payload")));
                entries.push((at, entry));
            }
        }
        Ok(())
    }
}

/// The slot and the address of a MOVED or an ASK, and whether it is an ASK.
fn redirect(error: &[u8]) -> Option<(Slot, &str, bool)> {
    let mut words = str::from_utf8(error).ok()?.split(' ');
    let is_asking = words.next().map(ServerError::of_text).filter(|code| code.is_redirect())? == ServerError::Ask;
    Some((Slot::new(words.next()?.parse().ok()?)?, words.next()?, is_asking))
}

/// For each slot, which of the nodes with these replies to CLUSTER NODES has it. What a node says of itself counts most.
fn owners(views: &[String]) -> Option<Vec<usize>> {
    let is_own = |line: &&str| line.split(' ').nth(2).is_some_and(|flags| flags.contains("myself"));
    let own = views.iter().map(|view| view.lines().find(is_own)).collect::<Option<Vec<_>>>()?;
    let position = |id: &str| own.iter().position(|line| line.split(' ').next() == Some(id));
    let mut owners = vec![None; SLOT_COUNT.into()];
    for line in views.iter().flat_map(|view| view.lines()).chain(own.iter().copied()) {
        for slots in line.split_whitespace().skip(8) {
            match slots.strip_suffix(']') {
                Some(moving) => _ = position(moving.rsplit('-').next()?)?,
                None => {
                    let (first, last) = slots.split_once('-').unwrap_or((slots, slots));
                    owners.get_mut(first.parse::<usize>().ok()?..=last.parse().ok()?)?.fill(Some(position(line.split(' ').next()?)?));
                }
            }
        }
    }
    owners.into_iter().collect()
}

/// Copying so many keys keeps a server from its clients for about half a millisecond.
pub(crate) const BATCH: usize = 128;

const PIPELINE_MAX: usize = 4096;

/// With their pauses, so many take about two seconds.
const REDIRECTS_MAX: u64 = 64;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_slots_must_be_at_known_nodes_also_while_they_move() {
        let views = |of_a: &str, of_b: &str, more: &str| {
            let view = |a, b| format!("a h:1 {a} - 0 0 1 connected {of_a}\nb h:2 {b} - 0 0 2 connected {of_b}\n{more}");
            owners(&[view("myself,master", "master"), view("master", "myself,master")]).map(|owners| [owners[0], owners[1], owners[9]])
        };
        assert_eq!(views("0 2-8 [0->-b]", "1 9-16383 [0-<-a]", "c h:3 slave a 0 0 1 connected\n"), Some([0, 1, 1]));
        assert_eq!(views("0-8 [0->-c]", "9-16383", ""), None);
        assert_eq!(views("0-8", "9-16383", "c h:3 master - 0 0 3 connected 5\n"), None);
        assert_eq!(views("0-7", "9-16383", ""), None);
        assert_eq!(views("0-8", "9-16384", ""), None);
    }
}
