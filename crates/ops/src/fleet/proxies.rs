//! The proxies before the shards, as CLIENT LIST shows them: waiting until they obey an epoch, and cutting off those that do not.

use std::collections::HashSet;
use std::time::Duration;

use anyhow::{Result, ensure};
use redis::aio::MultiplexedConnection;
use tokio::time::{Instant, sleep};
use weft_redis::client_list::{Client, clients};
use weft_shards::topology::Register;
use weft_shards::topology::layout::Layout;

use super::Fleet;
use crate::copier::Servers;
use crate::job::{Lasting, say};

/// Proxies, by the names of their connections.
pub(crate) type Proxies = HashSet<String>;

/// A line of CLIENT LIST.
pub(crate) struct Connection {
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) address: String,
    /// The proxy that has it: see [`Register::name`].
    pub(crate) process: Option<String>,
    /// The epoch that it reports, unless it has not reached the standby of a migration.
    obeyed: u64,
    pub(crate) db: u32,
}

impl Connection {
    fn of(client: Client<'_>) -> Self {
        let words: Vec<&str> = client.field("name").split('-').collect();
        let is_proxy = words[0] == "weft" && words.get(1).is_none_or(|process| process.len() == 16);
        Self {
            id: client.field("id").to_owned(),
            address: client.field("addr").to_owned(),
            process: is_proxy.then(|| words[..words.len().min(3)].join("-")),
            name: client.field("name").to_owned(),
            db: client.field("db").parse().unwrap_or(0),
            obeyed: words.get(3).filter(|_| words.len() == 4).and_then(|epoch| epoch.parse().ok()).unwrap_or(0),
        }
    }

    /// Fails if it is of a proxy that follows no layout, as one in front of a plain cluster. That would write keys where they no
    /// longer belong.
    pub(crate) fn ensure_follows_layout(&self) -> Result<()> {
        let refusal =
            || Lasting(format!("the weft at {} follows no stored layout, so it cannot follow keys that move; stop it first", self.address));
        ensure!(self.process.as_ref().is_none_or(|process| process.starts_with(Register::NAME_PREFIX)), refusal());
        Ok(())
    }
}

pub(crate) async fn connections(server: &mut MultiplexedConnection) -> Result<Vec<Connection>> {
    let list: Vec<u8> = redis::cmd("CLIENT").arg("LIST").query_async(server).await?;
    Ok(parse(&String::from_utf8_lossy(&list)))
}

/// The connections to each of `servers`.
pub(crate) async fn at(servers: &mut Servers) -> Result<Vec<Vec<Connection>>> {
    servers.each(async |_, server| Ok(parse(&server.text(&["CLIENT", "LIST"]).await?))).await
}

fn parse(list: &str) -> Vec<Connection> {
    clients(list).map(Connection::of).collect()
}

/// The connections of other proxies to `shard`.
///
/// # Errors
/// If one of these would look for keys in the wrong place afterwards.
async fn others(fleet: &Fleet, shard: &str) -> Result<Vec<(String, Connection)>> {
    let (own, mut others) = (fleet.register.name(), Vec::new());
    for connection in connections(&mut fleet.control(shard).await?).await? {
        let Some(process) = connection.process.clone().filter(|process| process != own) else { continue };
        connection.ensure_follows_layout()?;
        let has_same_file = process.rsplit('-').next() == own.rsplit('-').next();
        ensure!(
            has_same_file || fleet.layout().rules_epoch.is_some(),
            Lasting(format!(
                "the weft at {} has other `affinity` rules than this file; use its rules there, and change them with --affinity",
                connection.address
            ))
        );
        others.push((process, connection));
    }
    Ok(others)
}

/// The proxies that have a connection to any shard. Fails if one of them could not follow keys that move.
pub(crate) async fn all(fleet: &Fleet) -> Result<Proxies> {
    let mut all = Proxies::new();
    for shard in fleet.shards() {
        all.extend(others(fleet, &shard).await?.into_iter().map(|(process, _)| process));
    }
    Ok(all)
}

/// The proxies that follow `layout` in time. Clients do not wait for the others.
pub(crate) async fn attentive(fleet: &Fleet, layout: &Layout) -> Result<Proxies> {
    let attentive = obeying(fleet, layout, &all(fleet).await?, ATTENTION).await?;
    for (_, Connection { name, address, .. }) in others(fleet, layout.decider()).await? {
        ensure!(
            !name.ends_with(Register::UNREADY),
            Lasting(format!("the weft at {address} does not reach the servers that are to take over"))
        );
    }
    Ok(attentive)
}

/// Waits until `expected` obey `layout`, for `patience` at most. Returns all proxies that do.
pub(super) async fn obeying(fleet: &Fleet, layout: &Layout, expected: &Proxies, patience: Duration) -> Result<Proxies> {
    let (start, mut obeying) = (Instant::now(), Proxies::new());
    loop {
        let reports = others(fleet, layout.decider()).await?.into_iter();
        obeying.extend(reports.filter(|(_, connection)| connection.obeyed == layout.epoch).map(|(process, _)| process));
        if expected.is_subset(&obeying) || start.elapsed() >= patience {
            return Ok(obeying);
        }
        sleep(start.elapsed() / 10).await;
    }
}

/// Ends the connections to `shard` of all proxies but the `drained` ones. The shard's layout must be fenced already.
pub(super) async fn cut_off(fleet: &Fleet, shard: &str, drained: &Proxies) -> Result<()> {
    let (mut server, mut hosts) = (fleet.control(shard).await?, HashSet::new());
    let host = |connection: &Connection| connection.address.rsplit_once(':').unwrap_or_default().0.to_owned();
    let mut kills = redis::pipe();
    for (_, connection) in others(fleet, shard).await?.into_iter().filter(|(process, _)| !drained.contains(process)) {
        kills.cmd("CLIENT").arg(&["KILL", "ID", &connection.id]);
        if hosts.insert(host(&connection)) {
            say(&format!("the weft at {} does not answer; it is cut off from `{shard}` until it has the new layout", connection.address));
        }
    }
    if hosts.is_empty() {
        return Ok(());
    }
    // A server that runs a long script refuses to name a connection. At a static shard, the loading guard names it before it carries any
    // key. A connection to a cluster's node has no such guard, so it may be in use without a name.
    if fleet.layout().cluster.is_some() {
        for unnamed in connections(&mut server).await?.iter().filter(|one| one.name.is_empty() && hosts.contains(&host(one))) {
            kills.cmd("CLIENT").arg(&["KILL", "ID", &unnamed.id, "TYPE", "normal"]);
        }
    }
    Ok(kills.exec_async(&mut server).await?)
}

/// Within this time a proxy whose clients wait for a shard has noticed that it may use the shard again.
pub(crate) const RETURN: Duration = Duration::from_millis(300);

/// Within this time each running proxy has read the layout. It does so every second, and every five while no client uses it.
pub(crate) const ATTENTION: Duration = Duration::from_secs(6);
