//! `weft declare-lost`: frees the keys that the transactions of a lost shard keep locked at the other shards.
//!
//! It keeps no state, so it can be killed and run again. For static shards it first gives the lost member another id in the layout. No
//! proxy uses the former server after that, whose records would contradict the verdicts.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use tokio::time::sleep;
use weft_redis::resp::{Info, Proto, Request, Value};
use weft_routing::slot_map::SlotMap;
use weft_settings::config::{Config, StaticConfig, TopologyConfig};
use weft_shards::topology::layout::{Layout, key_text};
use weft_shards::topology::{Register, Topology, connect_shard, monitored};
use weft_shards::transport::{dial, dns};
use weft_txn::{Engine, Participant, Stranded, part};

use crate::fleet;
use crate::fleet::proxies::ATTENTION;
use crate::job::{self, say};

/// Lists what becomes of the transactions of the shards that `named` gives by name or address. If it `applies` that, it finishes them.
///
/// # Errors
/// One of these shards may be alive, or another one does not answer.
pub fn declare_lost(config: &'static Config, named: &[String], applies: bool) -> Result<()> {
    job::run(async {
        let topology = match &config.topology {
            TopologyConfig::Static(file) => {
                Topology::observe(&StaticConfig { accepts_strays: true, ..file.clone() }, &config.upstream).await?
            }
            cluster @ TopologyConfig::Cluster(_) => Topology::start(cluster, &config.upstream).await?,
        };
        topology.register().map_or(Ok(()), |register| register.layout().ensure_static()).map_err(anyhow::Error::msg)?;
        let ((engine, _), map) = (fleet::engine(config, &topology), topology.current());
        let lost = named.iter().map(|name| shard_name(&map, name)).collect::<Result<Vec<_>>>()?;
        ensure!(map.shards().iter().any(|shard| !lost.contains(&shard.name)), "no shard would be left");
        ensure_gone(config, &topology, &lost).await?;
        if topology.register().is_none() {
            ensure_failed(&engine, &map, &lost).await?;
        }
        let is_lost = |at: &Participant| {
            part::place(&map, at).and_then(|place| map.shard(place.shard)).is_some_and(|shard| lost.contains(&shard.name))
        };
        let survey = async || {
            engine
                .recovery
                .operator
                .stranded(&lost, is_lost)
                .await
                .context("another shard does not answer, or has a record of a later version")
        };
        let mut stranded = survey().await?;
        if applies && let Some(register) = topology.register() {
            disown(config, register, &lost).await?;
            stranded = survey().await?;
        }
        for stranded in &stranded {
            let is_committed = match applies && stranded.is_prepared() {
                true => engine
                    .recovery
                    .operator
                    .finish_stranded(stranded)
                    .await
                    .context("a shard refuses to finish a transaction; run this again")?,
                false => stranded.is_committed,
            };
            say(&report(stranded, is_committed));
        }
        say(if applies { "The other shards' keys are free." } else { "Nothing was changed. --apply carries this out." });
        Ok(())
    })
}

fn shard_name(map: &SlotMap, named: &str) -> Result<String> {
    let shard = map.shards().iter().find(|shard| shard.name == named || shard.address.to_string() == named);
    Ok(shard.with_context(|| format!("there is no shard `{named}`"))?.name.clone())
}

/// Checks for some seconds that nothing accepts connections for the shards. A server that is frozen or loading does, and has its data.
/// So has a replica that sentinels know.
async fn ensure_gone(config: &Config, topology: &Topology, lost: &[String]) -> Result<()> {
    for _ in 0..3 {
        for shard in topology.current().shards().iter().filter(|shard| lost.contains(&shard.name)) {
            let (name, mut servers) = (&shard.name, BTreeSet::from([shard.address.clone()]));
            if let Some(sentinels) = topology.register().and_then(|register| register.shard(register.layout().member(name)?).sentinel) {
                servers.extend(monitored(&sentinels, &config.upstream).await);
            }
            for address in &servers {
                dns::prefetch(std::slice::from_ref(address)).await;
                ensure!(dial(address, &config.upstream).await.is_err(), "`{name}` is not lost: {address} accepts connections");
            }
        }
        sleep(Duration::from_secs(1)).await;
    }
    Ok(())
}

/// Checks that the cluster misses the nodes too, has no replica of them, and serves its other slots.
async fn ensure_failed(engine: &Engine, map: &SlotMap, lost: &[String]) -> Result<()> {
    let (id, _) = map.ids().zip(map.shards()).find(|(_, shard)| !lost.contains(&shard.name)).context("no shard would be left")?;
    let ask = async |what: &str| -> Result<String> {
        let reply = engine.shards.one_shard(id, &Request::new(&["CLUSTER", what]), 0, Proto::Resp2).await;
        match reply.ok().and_then(|reply| Value::parse(&reply).ok()) {
            Some(Value::Bulk(text)) => Ok(String::from_utf8_lossy(&text).into_owned()),
            _ => bail!("another node does not answer CLUSTER {what}"),
        }
    };
    for line in ask("NODES").await?.lines() {
        let [node, address, flags, primary, ..] = line.split(' ').collect::<Vec<_>>()[..] else { continue };
        let is_concerned = lost.iter().any(|name| name == node || name == primary);
        let has_failed = flags.split(',').any(|flag| flag == "fail" || flag == "fail?");
        ensure!(!is_concerned || has_failed, "the shard is not lost: the cluster still counts on its node at {address}");
    }
    ensure!(
        Info::new(&ask("INFO").await?).has("cluster_state", "ok"),
        "the cluster is down; set `cluster-require-full-coverage no` on its nodes"
    );
    Ok(())
}

/// Stores a layout in which the `lost` members have other ids. If the deciding shard is among them, the first of the others decides.
async fn disown(config: &Config, register: &Arc<Register>, lost: &[String]) -> Result<()> {
    ensure!(register.is_confirmed(), "the other shards have no layout; start weft first");
    let base = register.layout();
    let mut next = Layout { epoch: base.epoch + EPOCH_LEAP, ..base.for_mover(0) };
    for (member, number) in next.members.iter_mut().zip(0..).filter(|(member, _)| lost.contains(&member.name)) {
        member.id = (base.epoch + EPOCH_LEAP) * SLOTS + number;
    }
    let mut left: Vec<_> = next.members.iter().filter(|member| !lost.contains(&member.name)).collect();
    left.sort_by_key(|member| member.name != base.decider());
    for member in left {
        let (mut server, _) =
            connect_shard(&config.upstream, &register.shard(member)).await.with_context(|| format!("shard `{}`", member.name))?;
        ensure!(register.store(&member.name, base.epoch, &next, &mut server).await?, "the layout has changed meanwhile; run this again");
    }
    sleep(ATTENTION).await;
    Ok(())
}

/// The verdict, and the keys that it writes at the shards that are left.
fn report(stranded: &Stranded, is_committed: bool) -> String {
    let verdict = match (is_committed, stranded.is_prepared()) {
        (false, _) => "abort",
        (true, true) => "commit",
        (true, false) => "torn",
    };
    let mut text = format!("{verdict} {}", stranded.tid);
    for (at, record) in &stranded.records {
        let (Participant::Slot(_, db) | Participant::Shard { db, .. }) = at;
        let written = record.staged.iter().flat_map(|staged| &staged.keys).filter(|lock| lock.is_exclusive());
        text.extend(written.map(|lock| format!("\n  {}", key_text(*db, &lock.key))));
    }
    text
}

/// The lost server may have decided some epochs that no other has heard of. They must not win if it comes back.
const EPOCH_LEAP: u64 = 1000;

/// The ids of the first members are below this, and those of each epoch have as much room.
const SLOTS: u64 = 16384;
