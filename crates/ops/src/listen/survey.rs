//! Asks a server what MONITOR does not show: its role, settings and affinity rules, the keys of its commands, and a sample of its keys
//! with their sizes.
//!
//! A user may have the right to nothing but MONITOR. So no failure here ends the command; the report says what is missing instead.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use tokio::time::{Instant, timeout};
use weft_advise::{Source, SourceKind};
use weft_redis::command;
use weft_redis::resp::{Info, Request, Value};
use weft_routing::route::is_internal;
use weft_settings::affinity::{RULES_MAX, Rule};
use weft_settings::config::UpstreamConfig;
use weft_settings::node_addr::NodeAddr;
use weft_shards::topology::{OLDEST_VERSION, ServerFacts};

use super::connection::Connection;

pub(crate) struct Survey<'a> {
    server: &'a NodeAddr,
    upstream: &'a UpstreamConfig,
    /// Whether the first questions have timed out, so that more would only cost time.
    is_silent: bool,
}

impl<'a> Survey<'a> {
    pub(super) fn new(server: &'a NodeAddr, upstream: &'a UpstreamConfig) -> Self {
        Self { server, upstream, is_silent: false }
    }

    /// Describes the server, and adds its commands to those that this process knows.
    pub(super) async fn describe(&mut self) -> Source {
        let mut info = String::new();
        let questions = async {
            let mut connection = Connection::open(self.server, self.upstream).await?;
            info = text(&connection.call(&["INFO"]).await?);
            learn(&connection.call(&["COMMAND"]).await?);
            anyhow::Ok(())
        };
        self.is_silent = timeout(TIME_MAX, questions).await.is_err();
        source_of(&info)
    }

    /// Fills in the keyspace of `source`, and the sizes of as many keys as the time allows.
    pub(super) async fn sample_keys(&self, source: &mut Source) {
        if self.is_silent || !matches!(timeout(TIME_MAX, self.scan_databases(source)).await, Ok(Ok(()))) {
            source.notes.push(NO_KEYSPACE);
        } else if source.stored.sizes.is_empty() && !source.keyspace.is_empty() {
            source.notes.push(NO_SIZES);
        }
    }

    /// Each database contributes in proportion to its size.
    async fn scan_databases(&self, source: &mut Source) -> Result<()> {
        let mut connection = Connection::open(self.server, self.upstream).await?;
        let info = text(&connection.call(&["INFO", "keyspace"]).await?);
        let mut databases = Vec::from_iter(Info::new(&info).databases().map(|(db, keys)| (db, keys as f64)).take(DATABASES_MAX));
        if databases.is_empty() {
            databases.push((0, 1.0));
        }
        let total: f64 = databases.iter().map(|(_, keys)| keys).sum();
        source.stored.keys = total as u64;
        for (number, keys) in databases {
            if number != 0 {
                ensure!(connection.call(&["SELECT", &number.to_string()]).await?.error().is_none(), "SELECT has failed");
            }
            scan(&mut connection, (keys / total.max(1.0)).clamp(0.0, 1.0), source).await?;
        }
        Ok(())
    }
}

/// Adds a database's `share` of both samples to `source`. SCAN walks a hash table, so the first keys that it returns are a random sample.
async fn scan(connection: &mut Connection, share: f64, source: &mut Source) -> Result<()> {
    let names_wanted = source.keyspace.len() + (SAMPLE_KEYS * share).ceil() as usize;
    let sizes_wanted = source.stored.sizes.len() + (SIZED_KEYS * share).ceil() as usize;
    let deadline = Instant::now() + SIZING_TIME.mul_f64(share);
    let mut cursor = "0".to_owned();
    for _ in 0..SCANS_MAX {
        let reply = connection.call(&["SCAN", &cursor, "COUNT", SCAN_COUNT]).await?;
        let Some([next, page]) = reply.items() else { bail!("SCAN has failed") };
        let page = page.items().context("SCAN has no list of keys")?;
        let names = Vec::from_iter(page.iter().filter_map(Value::text).filter(|name| !is_internal(name)));
        let questions = Vec::from_iter(names.iter().map(|name| Request::new(&[&b"MEMORY"[..], b"USAGE", name])));
        let sizes = connection.pipeline(&questions).await?;
        for (name, size) in names.into_iter().zip(&sizes) {
            let name: Box<[u8]> = name[..name.len().min(NAME_BYTES_MAX)].into();
            if source.keyspace.len() < names_wanted {
                source.keyspace.push(name.clone());
            }
            if let Some(bytes) = size.integer().filter(|_| source.stored.sizes.len() < sizes_wanted) {
                source.stored.sizes.push((name, bytes.unsigned_abs()));
            }
        }
        cursor = text(next);
        let is_refused = sizes.iter().any(|size| size.error().is_some());
        let has_sizes = is_refused || source.stored.sizes.len() == sizes_wanted || Instant::now() >= deadline;
        if cursor == "0" || has_sizes && source.keyspace.len() == names_wanted {
            break;
        }
    }
    Ok(())
}

/// Interprets the reply to INFO, which is empty if the server gave none.
fn source_of(info: &str) -> Source {
    let field = |name: &str| Info::new(&info).get(name);
    let mut source = Source { kind: SourceKind::Server, ..Source::default() };
    if let Some(facts) = ServerFacts::from_info(info) {
        source.evicts_any_key = field("maxmemory_policy").map(|_| facts.may_evict_records());
        if facts.version < OLDEST_VERSION {
            source.notes.push(TOO_OLD);
        }
    }
    if field("weft_version").is_some() {
        source.kind = SourceKind::Weft;
        match field("affinity").and_then(parse_rules) {
            Some(rules) => source.rules = rules,
            None => source.notes.push(NO_RULES),
        }
        if field("topology") == Some("cluster") {
            source.notes.push(WEFT_OF_CLUSTER);
        }
    } else if matches!(field("role"), Some("slave" | "replica")) {
        source.kind = SourceKind::Replica;
    } else if field("cluster_enabled") == Some("1") {
        source.kind = SourceKind::ClusterNode;
    } else if field("role").is_none() {
        source.notes.push(NO_ROLE);
    } else if field("connected_slaves").is_some_and(|count| count != "0") {
        source.notes.push(HAS_REPLICAS);
    }
    (source.stored.used, source.stored.data) = memory_in_use(Info::new(&info));
    let has_all_data = matches!(source.kind, SourceKind::Server | SourceKind::Replica);
    source.stored.maxmemory = Info::new(&info).number("maxmemory").filter(|limit| *limit > 0 && has_all_data);
    source
}

/// The bytes that count towards a server's `maxmemory`, and the part of them which its keys take.
pub(crate) fn memory_in_use(info: Info<'_>) -> (u64, u64) {
    let number = |field: &str| info.number::<u64>(field).unwrap_or(0);
    let used = number("used_memory").saturating_sub(number("mem_not_counted_for_evict"));
    let overhead = ["used_memory_startup", "mem_replication_backlog", "mem_clients_normal"].map(number);
    (used, overhead.into_iter().fold(used, u64::saturating_sub))
}

fn parse_rules(text: &str) -> Option<Vec<Rule>> {
    text.split_whitespace().take(RULES_MAX).map(|rule| rule.parse().ok()).collect()
}

/// Learns the commands in the reply to COMMAND. Before 7.0 a row has no key specs, and its command would seem to have no keys.
pub(crate) fn learn(rows: &Value) {
    let first = rows.items().and_then(<[Value]>::first).and_then(Value::items);
    if first.is_some_and(|columns| columns.len() > KEY_SPECS_COLUMN) {
        command::learn(rows);
    }
}

/// The text of `reply`, or nothing if it is an error.
fn text(reply: &Value) -> String {
    reply.text().map(|text| String::from_utf8_lossy(text).into_owned()).unwrap_or_default()
}

/// For the questions before MONITOR, and again for those after it.
const TIME_MAX: Duration = Duration::from_secs(5);

const KEY_SPECS_COLUMN: usize = 8;

/// A kind of key with a share of 0.5 % appears about ten times.
const SAMPLE_KEYS: f64 = 2_000.0;
const DATABASES_MAX: usize = 64;
const SCAN_COUNT: &str = "250";
const SCANS_MAX: usize = 1000;
/// One large key can fill a shard, so this sample is as large as a few seconds allow.
const SIZED_KEYS: f64 = 200_000.0;
const SIZING_TIME: Duration = Duration::from_secs(3);
const NAME_BYTES_MAX: usize = 256;

const NO_ROLE: &str = "INFO did not show the server's role. If it is a replica or a node of a cluster, it sees only a part of the traffic.";
const TOO_OLD: &str = "weft needs Redis 7.0 or later, so upgrade this server before you start weft in front of it.";
const NO_RULES: &str = "This weft does not report its affinity rules. Requests that they keep together count as crossing here.";
const NO_KEYSPACE: &str = "SCAN failed, so a rule may also match stored keys that no request has used.";
const NO_SIZES: &str = "MEMORY USAGE failed, so this report does not plan for memory.";
const HAS_REPLICAS: &str = "If clients also read from this server's replicas, those reads were not heard.";
const WEFT_OF_CLUSTER: &str = "The shards of this weft are a Redis Cluster. Only the forecast with --cluster applies to them.";
