//! Finds the clients that bypass weft.
//!
//! CLIENT LIST tells the last command of each. A script or a transaction counts as a write, because the list does not say what it did.
//! A client that has read since, or that connects for each write, shows only in a [`sample`] of the server's commands.

mod sample;

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use redis::aio::MultiplexedConnection;
use redis::{RedisResult, Value};
use tokio::time::sleep;
use weft_redis::client_list::{Client, clients};
use weft_redis::command::{self, CommandSpec};
use weft_settings::config::UpstreamConfig;
use weft_settings::node_addr::NodeAddr;
use weft_shards::topology::{AskError, introduce};

use super::{Finding, problems};

/// Whether `client` is neither a weft nor a sentinel, nor another server that replicates or hands a slot over.
fn is_foreign(client: Client<'_>) -> bool {
    !matches!(client.field("name").split('-').next(), Some("weft" | "sentinel"))
        && client.field("lib-name") != "weft"
        && !client.field("flags").contains(['M', 'S', 'I', 'i', 'g'])
}

fn may_hide_writes(client: Client<'_>) -> bool {
    ["eval", "evalsha", "fcall", "exec"].contains(&client.field("cmd")) || client.field("flags").contains('x')
}

/// weft's control plane probes a server with a script, on a connection without a name. Redis 7.0 does not list a client's library.
fn may_be_probe(client: Client<'_>) -> bool {
    ["eval", "evalsha"].contains(&client.field("cmd")) && client.field("name").is_empty() && client.get("lib-name").is_none()
}

fn foreign(list: &str) -> impl Iterator<Item = Client<'_>> {
    clients(list).filter(|client| is_foreign(*client))
}

/// The addresses in `list`, a reply to CLIENT LIST, from which a write that bypassed weft has probably come.
pub fn writers(list: &str) -> BTreeSet<&str> {
    let writes = |client: &Client| may_hide_writes(*client) || is_known_write(client.field("cmd")) != Some(false);
    foreign(list).filter(writes).map(|client| client.field("addr")).collect()
}

/// The clients that bypass weft at `address`. If the list shows none and it `samples`, it watches the server for a second.
pub async fn writers_at(upstream: &UpstreamConfig, address: &NodeAddr, samples: bool) -> Result<Option<Finding>, AskError> {
    let (mut server, _) = introduce(upstream, address).await?;
    let found = match other_writers(&mut server).await? {
        None if samples => finding(&sample::writers(upstream, address, &mut server).await?),
        found => found,
    };
    Ok(found.map(|finding| finding.at(address)))
}

/// The clients whose last command at `server` may have written.
pub(super) async fn other_writers(server: &mut MultiplexedConnection) -> RedisResult<Option<Finding>> {
    let first = list(server).await?;
    let (probes, others): (Vec<_>, Vec<_>) = foreign(&first).partition(|client| may_be_probe(*client));
    let mut commands = Commands::default();
    let mut found = commands.writers(others, server).await;
    if found.is_empty() && !probes.is_empty() {
        // weft sends another command right after its probe, so a second list tells it from a client that runs scripts.
        sleep(PROBE_TIME_MAX).await;
        let second = list(server).await?;
        let ids: BTreeSet<&str> = probes.iter().map(|client| client.field("id")).collect();
        let same_clients = foreign(&second).filter(|client| ids.contains(client.field("id"))).collect();
        found = commands.writers(same_clients, server).await;
    }
    Ok(finding(&found))
}

fn finding(writers: &BTreeSet<String>) -> Option<Finding> {
    let problem = format!("clients bypass weft, such as {}", Vec::from_iter(writers.iter().take(5).cloned()).join(", "));
    (!writers.is_empty()).then(|| problems::WRITERS.found(problem))
}

pub(super) async fn list(server: &mut MultiplexedConnection) -> RedisResult<String> {
    let list: Vec<u8> = redis::cmd("CLIENT").arg("LIST").query_async(server).await?;
    Ok(String::from_utf8_lossy_owned(list))
}

/// Whether the command `name` is a client's write. `None` if the table lacks it.
fn is_known_write(name: &str) -> Option<bool> {
    match name {
        // No command yet, and another node of a cluster that hands a slot over.
        "NULL" | "restore-asking" => Some(false),
        _ => command::named(name.as_bytes()).map(CommandSpec::is_write),
    }
}

/// Which of the commands that the table lacks may write, as a server has told.
#[derive(Default)]
struct Commands(HashMap<String, bool>);

impl Commands {
    /// The addresses of the `clients` whose last command may have written.
    async fn writers(&mut self, clients: Vec<Client<'_>>, server: &mut MultiplexedConnection) -> BTreeSet<String> {
        let mut addresses = BTreeSet::new();
        for client in clients {
            if may_hide_writes(client) || self.writes(client.field("cmd"), server).await {
                addresses.insert(client.field("addr").to_owned());
            }
        }
        addresses
    }

    /// A module need not declare its writes, so only its commands with the flag `readonly` are taken to make none.
    async fn writes(&mut self, name: &str, server: &mut MultiplexedConnection) -> bool {
        if let Some(writes) = is_known_write(name).or_else(|| self.0.get(name).copied()) {
            return writes;
        }
        let rows: Vec<Value> = redis::cmd("COMMAND").arg("INFO").arg(name).query_async(server).await.unwrap_or_default();
        let writes = rows.first().and_then(|row| row.as_sequence()?.get(2)?.as_sequence()).is_none_or(|flags| {
            let has = |flag: &str| flags.contains(&Value::SimpleString(flag.to_owned()));
            has("write") || has("module") && !has("readonly")
        });
        *self.0.entry(name.to_owned()).or_insert(writes)
    }
}

/// A probe takes one round trip. This leaves time for a weft on a busy machine.
const PROBE_TIME_MAX: Duration = Duration::from_secs(2);
