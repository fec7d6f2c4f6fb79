//! What must hold before a migration begins, and before each switch. The findings read like those of `weft doctor`.
//!
//! The check `deletions` suspects a loss if a server has restarted without an append-only file, or if over 1,000 keys and a tenth of all
//! are gone. weft finds writers by each client's last command and, before a switch, by a second of MONITOR. A switch is also refused while
//! a weft cannot reach the other side, or a replica is two seconds behind. A server with `save` but without `appendonly` writes a snapshot
//! first.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, bail, ensure};
use weft_advise::size;
use weft_doctor::Severity::{Fatal, Warning};
use weft_doctor::{Finding, find_shards};
use weft_redis::slot::Slot;
use weft_routing::route::is_internal;
use weft_routing::slot_map::Mode;
use weft_settings::config::{ClusterConfig, Config, StaticConfig, StaticShard, TopologyConfig, UpstreamConfig};
use weft_shards::topology::layout::{Cluster, KEY, Layout, Member, SEAL, Side, key_in};
use weft_shards::topology::{Extent, ServerFacts, Topology, cluster_map, introduce};

use super::mover::run_of;
use super::{Terms, migration};
use crate::copier::{Copier, Indexes, Method, Notifications, Server, Servers, Trial};
use crate::fleet::Fleet;
use crate::fleet::proxies::{self, Connection};
use crate::job::{Lasting, Progress, Retries, say};

/// The checks that an operator may overrule.
pub const ACCEPTABLE: [&str; 8] = ["affinity", "compactions", "databases", "deletions", "indexes", "room", "strays", "writers"];

/// A server to migrate to.
#[derive(Clone, Debug)]
pub struct Target {
    /// Its name and address, if it is no cluster's node.
    pub shard: StaticShard,
    /// Whether its URL asks for TLS.
    pub is_tls: Option<bool>,
}

impl Target {
    /// Checks that its URL agrees with `upstream` about TLS.
    ///
    /// # Errors
    /// It does not.
    pub fn ensure_fits(&self, upstream: &UpstreamConfig) -> Result<()> {
        ensure!(
            upstream.fits_scheme(&self.shard.address, self.is_tls),
            "the URL of {} does not fit `upstream.tls`; give it its own `tls` under `upstream.overrides`, in the file of each weft",
            self.shard.address
        );
        Ok(())
    }
}

/// Begins the migration of `terms`, unless that one is under way.
pub(super) async fn begin(fleet: &Fleet, terms: &Terms) -> Result<()> {
    let layout = fleet.layout();
    if let Some(migration) = &layout.migration {
        let Side { members, cluster, affinity: rules, .. } =
            if migration.is_switched { layout.serving() } else { migration.standby.clone() };
        let is_known = |Target { shard, .. }: &Target| {
            let named = Member::new(0, shard, Vec::new());
            members.iter().any(|member| member.address == named.address && member.sentinel == named.sentinel)
                || cluster.iter().any(|cluster| cluster.seeds.contains(&shard.address))
        };
        ensure!(terms.to.iter().all(is_known), "a migration to other servers is under way; see --status");
        let rules = rules.unwrap_or_else(|| fleet.register.affinity());
        let before = if migration.is_switched { &migration.standby.affinity } else { &layout.affinity };
        let is_met = terms.affinity.is_met_by(before.as_deref().unwrap_or(&rules), &rules);
        ensure!(is_met, "a migration with other `affinity` rules is under way; --cancel it first");
        return Ok(());
    }
    let checked = async {
        layout.ensure_static().map_err(anyhow::Error::msg)?;
        ensure!(layout.reshard.is_none(), "a reshard is under way; see `weft reshard --status`");
        ensure!(!layout.is_shared(), "several pools share these servers, and a migration cannot tell their keys apart");
        proxies::all(fleet).await?;
        fleet.register.ensure_originals().await?;
        let with_rules = fleet.register.with_accepted_rules(&layout, terms.accepts("strays")).await?;
        let side = check(fleet, &layout, terms).await?;
        let runs = fleet.connect(&layout.serving(), NAME).await?.all.iter().map(run_of).collect();
        let next = with_rules.migrating(side, fleet.register.rules, runs);
        proxies::all(fleet).await.map(|_| next)
    };
    let next = checked.await.context("the migration has not begun")?;
    fleet.decide(&layout, &next).await?;
    fleet.spread(&next).await
}

/// Fails if the standby must not take over now.
pub(super) async fn before_switch(fleet: &Fleet, terms: &Terms) -> Result<()> {
    proxies::all(fleet).await?;
    let layout = fleet.layout();
    let mut standby = fleet.connect(&migration(&layout)?.standby, NAME).await?;
    // A weft that was started in front of the target cluster reads no layout.
    proxies::at(&mut standby).await?.iter().flatten().try_for_each(Connection::ensure_follows_layout)?;
    let writers = fleet.writers(!terms.accepts("writers")).await?.into_iter();
    let writers = writers.map(|finding| Finding {
        severity: Fatal,
        meaning: "what they write after the switch is lost",
        remedy: "point them at weft, or pass --accept writers",
        ..finding
    });
    let mut serving = fleet.connect(&layout.serving(), NAME).await?;
    let selected = selected(&mut serving, &migration(&layout)?.standby).await?;
    ensure_indexes(&mut serving, &mut standby, terms).await.context("clients stay where they are")?;
    let notifications = Notifications::of(serving.all.iter_mut()).await;
    for server in &mut standby.all {
        notifications.switch_on(server).await.context("clients stay where they are")?;
    }
    judge(writers.chain(selected).chain(room_to_follow(&serving)), terms).context("clients stay where they are")
}

/// Scans all keys of static shards for strays. The doctor only samples them.
async fn strays(fleet: &Fleet, layout: &Layout) -> Result<Vec<Finding>> {
    let mut findings = Vec::new();
    if layout.cluster.is_some() || layout.members.len() == 1 {
        return Ok(findings);
    }
    for member in &layout.members {
        let mut server = fleet.control(&member.name).await?;
        let sample = fleet.register.search(layout, &member.name, Extent::AllKeys, &mut server).await?;
        if let Some(problem) = sample.finding() {
            let remedy = "see `weft check --shards`, or pass --accept strays";
            findings.push(Fatal.of("strays", format!("`{}`: {problem}", member.name), "they are not copied", remedy));
        }
    }
    Ok(findings)
}

/// The target of `terms`, if it can take the keys of `layout`.
async fn check(fleet: &Fleet, layout: &Layout, terms: &Terms) -> Result<Side> {
    let (mut side, topology) = find(fleet, layout, terms).await?;
    let (mut source, mut target) = (fleet.connect(&layout.serving(), NAME).await?, fleet.connect(&side, NAME).await?);
    vacate(&source, &mut target).await?;
    let mut databases = 1;
    while databases < fleet.register.file.databases && target.each(async |_, server| server.select(databases.into()).await).await.is_ok() {
        databases += 1;
    }
    side.cluster.iter_mut().for_each(|cluster| cluster.databases = databases);
    if let Some(db) = source.databases.last().filter(|db| **db >= databases.into()) {
        bail!("the source has keys in database {db}, and clients could select only {databases} at the target; move or delete these keys");
    }
    let config = Config { topology, ..fleet.config.clone() };
    let topology = find_shards(&config).await?;
    let mut findings = weft_doctor::report(&config, &topology).await.findings;
    findings.iter_mut().filter(|finding| ["undeclared", "scripts"].contains(&finding.check)).for_each(|finding| finding.severity = Fatal);
    let of_source = weft_doctor::report(fleet.config, &fleet.topology).await.findings.into_iter();
    findings.extend(of_source.filter(|finding| finding.severity == Fatal || ["writers", "strays", "clock"].contains(&finding.check)));
    if findings.iter().all(|finding| finding.check != "strays") {
        findings.extend(strays(fleet, layout).await?);
    }
    let modules = modules(&source, &target);
    let needs_trial = modules.is_some() || !is_upwards(&fleet.topology, &topology);
    findings.extend([selected(&mut source, &side).await?, affinity(fleet, &side), room(&source, &target), modules].into_iter().flatten());
    findings.extend(offered(&fleet.register.file, &side, databases));
    judge(findings, terms)?;
    ensure_indexes(&mut source, &mut target, terms).await?;
    source.may_drop_rules = terms.accepts("compactions");
    source.search_for_rules().await?;
    if needs_trial {
        trial(fleet, layout, terms).await?.judge(&mut target).await?;
    }
    Ok(side)
}

/// What the values of the side that serves in `layout` need.
async fn trial(fleet: &Fleet, layout: &Layout, terms: &Terms) -> Result<Trial> {
    let (method, retries) = (Method::new(&fleet.config.upstream, terms.reading), Retries::default());
    loop {
        let mut source = fleet.connect(&layout.serving(), NAME).await?;
        source.may_drop_rules = terms.accepts("compactions");
        let (mut trial, progress) = (Trial::default(), Progress::new("keys checked for their types", source.sum(Server::size), terms.rate));
        let read = async { Copier::new(source, &method).await?.copy_all(&mut trial, &progress).await };
        match read.await {
            Ok(_) => return Ok(trial),
            Err(error) => retries.pause(method.judge(error)).await?,
        }
    }
}

/// The servers of `terms`, as a layout and as a file would have them.
async fn find(fleet: &Fleet, layout: &Layout, terms: &Terms) -> Result<(Side, TopologyConfig)> {
    let (upstream, file, mut nodes) = (&fleet.config.upstream, &fleet.register.file, 0);
    let mut shards: Vec<StaticShard> = Vec::new();
    for target in &terms.to {
        target.ensure_fits(upstream)?;
        let shard = &target.shard;
        let is_taken = layout.member(&shard.name).is_some() || shards.iter().any(|other| other.name == shard.name);
        let is_listed = file.shards.iter().any(|other| other.name == shard.name && other.address != shard.address);
        ensure!(!is_taken && !is_listed, "there is a shard `{}` already", shard.name);
        let sentinel = shard.sentinel.clone().map(|named| file.other_sentinels(named.master, named.sentinels));
        if sentinel.is_none() {
            let (_, facts) = introduce(upstream, &shard.address).await.with_context(|| format!("cannot use {}", shard.address))?;
            facts
                .check(if facts.cluster_enabled { Mode::Cluster } else { Mode::Static })
                .with_context(|| format!("cannot use {}", shard.address))?;
            nodes += usize::from(facts.cluster_enabled);
        }
        shards.push(StaticShard { sentinel, ..shard.clone() });
    }
    if nodes == 0 {
        ensure!(shards.len() <= 1000, "there would be more than 1000 shards");
        fleet.register.ensure_moves_keys(&terms.affinity).map_err(Lasting)?;
        let affinity = terms.affinity.apply(&fleet.register.affinity()).map_err(Lasting)?;
        let file = StaticConfig { shards, affinity, pool: None, ..file.clone() };
        return Ok((Layout::of(&file).or_rules(&file.affinity).serving(), TopologyConfig::Static(file)));
    }
    ensure!(terms.affinity.is_empty(), "a cluster places keys only by hash tags, and takes no `affinity` rules");
    ensure!(nodes == terms.to.len(), "--to names nodes of a cluster and other servers");
    let (mut seeds, mut maps) = (Vec::from_iter(shards.into_iter().map(|shard| shard.address)), Vec::new());
    for seed in &seeds {
        maps.push(cluster_map(upstream, std::slice::from_ref(seed)).await.with_context(|| format!("the cluster at {seed}"))?);
    }
    ensure!(maps.iter().all(|map| map.shard_named(&maps[0].shards()[0].name).is_some()), "--to names nodes of several clusters");
    let others = Vec::from_iter(maps[0].shards().iter().map(|shard| shard.address.clone()).filter(|node| !seeds.contains(node)));
    if let Some(node) = seeds.iter().chain(&others).find(|node| upstream.at(node) != upstream.at(&seeds[0])) {
        bail!("the cluster has a node at {node}, which needs the same entry of `upstream.overrides` as {}", seeds[0]);
    }
    seeds.extend(others.into_iter().take(SEEDS_MAX));
    let cluster = Some(Cluster { seeds: seeds.clone(), databases: 1 });
    Ok((Side { cluster, ..Side::default() }, TopologyConfig::Cluster(ClusterConfig::of(seeds))))
}

/// Fails unless `target` is empty and of no other use. Deletes what earlier wefts have left there.
async fn vacate(source: &Servers, target: &mut Servers) -> Result<()> {
    let mut runs = BTreeSet::from_iter(source.all.iter().map(|server| server.field("run_id")));
    if let Some(twice) = target.all.iter().find(|server| !runs.insert(server.field("run_id")) && !server.field("run_id").is_empty()) {
        bail!("`{}` is a server of the source, or is named twice", twice.name);
    }
    for at in 0..target.all.len() {
        target.find_data(at).await?.map_or(Ok(()), |finding| bail!("{finding}"))?;
        target.all[at].select(0).await?;
        let stored = match target.map.mode() {
            Mode::Cluster => target.call(0, &[b"GET", key_in(Slot::FIRST).as_bytes()]).await?,
            Mode::Static => target.all[at].call(&["GET", KEY]).await?,
        };
        let is_claimed =
            |text: &[u8]| text.starts_with(SEAL.as_bytes()) || Layout::parse(text).is_some_and(|layout| layout.migration.is_some());
        ensure!(
            stored.text().is_none_or(|text| !is_claimed(text)),
            "a restore or another migration uses `{}`; if that is over, empty it with FLUSHALL",
            target.all[at].name
        );
    }
    if let Some(weft) = proxies::at(target).await?.iter().flatten().find(|connection| connection.process.is_some()) {
        bail!("a weft at {} uses the target; stop it first", weft.address);
    }
    let progress = Progress::new("keys of earlier wefts deleted", target.sum(Server::size), None);
    target.prune(&progress, async |_, _, _, keys| Ok(keys.into_iter().filter(|key| is_internal(key)).collect())).await
}

/// Whether wefts work in a database of `serving` that `next` lacks.
async fn selected(serving: &mut Servers, next: &Side) -> Result<Option<Finding>> {
    let Some(Cluster { databases, .. }) = next.cluster else { return Ok(None) };
    let used = proxies::at(serving).await?.into_iter().flatten().filter(|connection| connection.process.is_some());
    let db = used.map(|connection| connection.db).max().unwrap_or(0);
    let remedy = "move them to database 0, use Valkey 9 with `cluster-databases`, or pass --accept databases";
    Ok((db >= databases.into())
        .then(|| Fatal.of("databases", format!("clients use database {db}, which the target lacks"), "their commands would fail", remedy)))
}

/// Whether a `target` with so many `databases` cannot offer them as `file` does.
fn offered(file: &StaticConfig, target: &Side, databases: u16) -> Option<Finding> {
    let (problem, meaning) = match target.cluster {
        None if databases < file.databases => {
            (format!("the file offers {} databases, and the target has {databases}", file.databases), "commands in the others would fail")
        }
        Some(_) if file.default_database > 0 => {
            ("the file of a cluster has no `default_database`".into(), "clients would have to SELECT it")
        }
        _ => return None,
    };
    Some(Fatal.of("databases", problem, meaning, "make the two agree, or pass --accept databases"))
}

fn affinity(fleet: &Fleet, target: &Side) -> Option<Finding> {
    let meaning = "scripts over the keys of a rule become transactions over shards, which are much slower";
    let remedy = "migrate to servers that are no cluster, give these keys hash tags, or pass --accept affinity";
    (target.cluster.is_some() && !fleet.register.affinity().is_empty())
        .then(|| Fatal.of("affinity", "the file has `affinity` rules, and a cluster places keys only by hash tags", meaning, remedy))
}

/// Fails if `standby` is too small for another copy of `serving`.
pub(super) fn ensure_room(serving: &Servers, standby: &Servers, terms: &Terms) -> Result<()> {
    judge(room(serving, standby).filter(|finding| finding.severity == Fatal && !terms.accepts("room")), terms)
}

/// Whether a server of `target` is too small for its share of the slots. The keys that it has are earlier copies.
fn room(source: &Servers, target: &Servers) -> Option<Finding> {
    let data = source.sum(|server| server.memory().data);
    let findings = target.all.iter().filter_map(|server| {
        let memory = server.memory().emptied();
        let slots = Slot::all().filter(|slot| target.map.owner(*slot) == Some(server.shard)).count();
        let problem = memory.shortage(data / Slot::all().count() as u64 * slots as u64)?;
        Some(if memory.is_cache() {
            Warning.of("room", problem, "it will evict keys, as its policy allows", "raise maxmemory, or add servers")
        } else {
            Fatal.of("room", problem, "it would refuse or evict keys", "raise maxmemory, add servers, or pass --accept room")
        })
    });
    findings.max_by_key(|finding| finding.severity == Fatal)
}

/// A warning for each server of `serving` that will soon be too small to follow the other side.
fn room_to_follow(serving: &Servers) -> impl Iterator<Item = Finding> {
    serving.all.iter().filter_map(|server| {
        let memory = server.memory();
        let (limiter, free) = memory.free().filter(|(_, free)| *free < memory.data / 2)?;
        let problem = format!("`{}` has {} of data, and its {limiter} leaves only {}", server.name, size(memory.data), size(free));
        let meaning = "it follows the other side after the switch, and the way back ends when the data outgrows it";
        Some(Warning.of("room", problem, meaning, "raise its maxmemory, or decide soon between --finish and --back"))
    })
}

/// Fails if a server of `target` lacks a search index of `source`.
async fn ensure_indexes(source: &mut Servers, target: &mut Servers, terms: &Terms) -> Result<()> {
    if terms.accepts("indexes") {
        return Ok(());
    }
    let indexes = Indexes::of(source).await?;
    target.each(async |_, server| indexes.ensure_at(server).await).await.map(drop)
}

fn modules(source: &Servers, target: &Servers) -> Option<Finding> {
    let is_lacking = |name: &&str| target.all.iter().any(|server| server.modules().all(|other| other != *name));
    let lacking = Vec::from_iter(BTreeSet::from_iter(source.all.iter().flat_map(Server::modules).filter(is_lacking))).join(", ");
    let (meaning, remedy) =
        ("their commands would fail; all keys are searched for their values now", "load them there if clients use them");
    (!lacking.is_empty()).then(|| Warning.of("modules", format!("the target lacks the modules {lacking}"), meaning, remedy))
}

/// Whether each server of `target` is known to read every DUMP of `source`. Valkey reads those of Redis up to 7.2, which it says it is.
fn is_upwards(source: &Topology, target: &Topology) -> bool {
    let reads = |new: &ServerFacts, old: &ServerFacts| new.version >= old.version && new.valkey_version >= old.valkey_version;
    target.facts().values().all(|new| source.facts().values().all(|old| reads(new, old)))
}

/// Prints `findings`. Fails if one is fatal and not accepted.
fn judge(findings: impl IntoIterator<Item = Finding>, terms: &Terms) -> Result<()> {
    let mut fatal = Vec::new();
    for finding in findings {
        let finding = Finding { severity: if terms.accepts(finding.check) { Warning } else { finding.severity }, ..finding };
        say(&finding.in_full());
        fatal.extend((finding.severity == Fatal).then_some(finding.check));
    }
    ensure!(fatal.is_empty(), Lasting(format!("these checks have failed: {}", fatal.join(", "))));
    Ok(())
}

const NAME: &str = "weft-check";

/// How many more primaries the layout names, in case those of the command line fail.
const SEEDS_MAX: usize = 8;
