//! `weft declare-lost`: lets weft go on without the data of a shard.
//!
//! It keeps no state, so it can be killed and run again. For static shards it first gives the lost member another id in the layout. No
//! proxy uses the former server after that, whose records would contradict the verdicts.
//!
//! | the shard is | its transactions |
//! |---|---|
//! | *gone*: no server answers | are decided here, by the records of the other shards |
//! | *emptied*: a static shard's server answers, and lacks the layout | are resolved as usual once that server has got it, because new ones begin then |
//!
//! It refuses to run while the shard's address accepts connections, unless that server lacks the layout. It also refuses while the cluster
//! still counts on the node or one of its replicas, and while a replica that the sentinels name accepts connections. It cannot name a
//! transaction's keys on the lost shard. With `--apply` it pauses a running reshard. A second run shows what the first one committed as
//! `torn`.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use tokio::time::sleep;
use weft_redis::resp::{Info, Proto, Request, Value};
use weft_routing::slot_map::SlotMap;
use weft_settings::config::{Config, TopologyConfig};
use weft_shards::topology::layout::{KEY, Layout, key_text};
use weft_shards::topology::{Register, Topology, monitored};
use weft_shards::transport::{dial, dns};
use weft_txn::{Engine, Participant, Stranded, part};

use crate::fleet;
use crate::fleet::proxies::{ATTENTION, RETURN};
use crate::job::{self, say};

/// Lists what becomes of the transactions of the shards that `named` gives by name or address. If it `applies` that, it finishes them.
///
/// # Errors
/// One of these shards may still have its data, or another one does not answer.
pub fn declare_lost(config: &'static Config, named: &[String], applies: bool) -> Result<()> {
    job::run(async {
        let topology = match &config.topology {
            TopologyConfig::Static(file) => Topology::observe_after_loss(file, &config.upstream, named).await?,
            cluster @ TopologyConfig::Cluster(_) => Topology::start(cluster, &config.upstream).await?,
        };
        let ((engine, _), map) = (fleet::engine(config, &topology), topology.current());
        let lost = named.iter().map(|name| shard_name(&map, name)).collect::<Result<Vec<_>>>()?;
        ensure!(map.shards().iter().any(|shard| !lost.contains(&shard.name)), "no shard would be left");
        let emptied = emptied(&topology, &lost).await;
        let gone = Vec::from_iter(lost.into_iter().filter(|name| !emptied.contains(name)));
        if gone.is_empty() {
            let stranded = survey(&engine, &map, &emptied).await?;
            stranded.iter().for_each(|stranded| say(&report(stranded, stranded.is_committed)));
            if let Some(register) = topology.register().filter(|_| applies) {
                disown(register, &gone, &emptied).await?;
                sleep(RETURN).await;
                if engine.keyspace.settle(None).await.is_err() {
                    say("Some transactions are still under way. The wefts finish them.");
                }
            }
            say(if applies { "The shards serve again." } else { PREVIEW });
            return Ok(());
        }

        topology.register().map_or(Ok(()), |register| register.layout().ensure_static()).map_err(anyhow::Error::msg)?;
        ensure_gone(config, &topology, &gone).await?;
        if topology.register().is_none() {
            ensure_failed(&engine, &map, &gone).await?;
        }
        let mut stranded = survey(&engine, &map, &gone).await?;
        if applies && let Some(register) = topology.register() {
            disown(register, &gone, &emptied).await?;
            sleep(ATTENTION).await;
            stranded = survey(&engine, &map, &gone).await?;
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
        say(if applies { "The other shards' keys are free." } else { PREVIEW });
        Ok(())
    })
}

/// Those of the `lost` shards whose servers answer, and have no layout.
async fn emptied(topology: &Topology, lost: &[String]) -> Vec<String> {
    let mut emptied = Vec::new();
    let Some(register) = topology.register() else { return emptied };
    for name in lost {
        if let Ok(mut server) = register.connect(name).await
            && let Ok(false) = redis::cmd("EXISTS").arg(KEY).query_async::<bool>(&mut server).await
        {
            emptied.push(name.clone());
        }
    }
    emptied
}

/// The transactions of the `lost` shards that have records at the others.
async fn survey(engine: &Engine, map: &SlotMap, lost: &[String]) -> Result<Vec<Stranded>> {
    let is_lost =
        |at: &Participant| part::place(map, at).and_then(|place| map.shard(place.shard)).is_some_and(|shard| lost.contains(&shard.name));
    engine.recovery.operator.stranded(lost, is_lost).await.context("another shard does not answer, or has a record of a later version")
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

/// Stores a layout in which the lost members have other ids, at the `emptied` servers last. If the deciding shard is lost, the first of the
/// others decides.
async fn disown(register: &Register, gone: &[String], emptied: &[String]) -> Result<()> {
    ensure!(register.is_confirmed(), "the other shards have no layout; start weft first");
    let base = register.layout();
    // Only its mover changes the layout of a migration.
    let is_migrating = base.migration.is_some();
    let next = if is_migrating { Layout::clone(&base) } else { base.after_loss(gone, emptied) };
    let mut keepers = Vec::from_iter(next.members.iter().map(|member| &member.name));
    keepers.retain(|name| if is_migrating { emptied.contains(name) } else { !gone.contains(name) });
    keepers.sort_by_key(|name| (emptied.contains(name), *name != base.decider()));
    for name in keepers {
        let mut server = register.connect(name).await.with_context(|| format!("shard `{name}`"))?;
        ensure!(register.store(name, base.epoch, &next, &mut server).await?, "the layout has changed meanwhile; run this again");
    }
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

const PREVIEW: &str = "Nothing was changed. --apply carries this out.";
