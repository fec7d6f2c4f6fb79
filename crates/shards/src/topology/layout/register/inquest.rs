//! Tells a copy of a shard from a server that has only got another address. It reads, and writes nothing anywhere.
//!
//! The *suspect* is the server of the file. Its *homes* are where its own layout says that it is.
//!
//! | at a home | the suspect |
//! |---|---|
//! | the suspect itself, or a replica of it | is the shard |
//! | another server of the same shard, with no older layout | is a copy |
//! | a server that accepts connections and does not tell | is refused, unless it was promoted or got its layout from a weft |
//! | nothing of that | has moved, if it got its layout from a weft or the other servers still count on its shard |
//!
//! A file that also names originals is meant for the live servers. There only the second row refuses, and never a promoted replica.

use std::fmt::{self, Display, Formatter};

use futures::future::join_all;
use redis::RedisResult;
use redis::aio::MultiplexedConnection;
use tokio::time::timeout;
use weft_redis::resp::Info;
use weft_settings::config::{StaticShard, UpstreamConfig};
use weft_settings::node_addr::NodeAddr;

use super::{Disagreement, key, query, summary};
use crate::topology::inquiry::{AskError, connect, patience};
use crate::topology::layout::register::sides::connect_cluster;
use crate::topology::layout::{CLUSTER, Head, Layout, STORE, STORE_WITH_RULES};
use crate::topology::standalone::lookup::primary_of;
use crate::transport::{dial, dns};

/// The question whether the file's server of `shard`, which has `layout` under `head`, is a copy.
pub(super) struct Inquest {
    pub(super) upstream: UpstreamConfig,
    pub(super) shard: String,
    pub(super) head: Head,
    pub(super) layout: Layout,
    pub(super) homes: Vec<Keeper>,
    /// The servers that only the layout names.
    pub(super) others: Vec<Keeper>,
    /// Whether the file has another shard where the layout has it.
    pub(super) is_among_originals: bool,
}

/// A place that stores a layout.
pub(super) enum Keeper {
    Shard(StaticShard),
    Cluster(Vec<NodeAddr>),
}

/// What a visit to a [`Keeper`] has found.
enum Visit {
    /// Nothing that this process could use.
    Nobody,
    /// A server that is frozen, busy or loading, or sentinels that refuse this process.
    Reticent,
    /// A server, and its layout as it stores it.
    Met(ServerInfo, Vec<u8>),
}

/// A server's INFO.
struct ServerInfo(String);

impl Inquest {
    /// Begins to ask. The verdict says why `suspect` must not be used.
    pub(super) fn spawn(self, mut suspect: MultiplexedConnection) -> impl Future<Output = Result<(), Disagreement>> {
        let (shard, task) = (self.shard.clone(), tokio::spawn(async move { self.judge(&mut suspect).await }));
        async move {
            let problem = task.await.unwrap_or_else(|error| Err(error.to_string()));
            problem.map_err(|problem| Disagreement::of_copy(shard, problem))
        }
    }

    async fn judge(&self, suspect: &mut MultiplexedConnection) -> Result<(), String> {
        let doubt = |why: String| format!("its server may be a copy, whose layout leads to live servers: {why}");
        let info = ServerInfo::of(suspect).await.map_err(|error| doubt(format!("it does not answer INFO: {error}")))?;
        let was_promoted = info.has_been_replica();
        // A replica keeps its scripts when it takes another server's data and layout.
        let is_native = !was_promoted && has_stored_layout(suspect).await;
        if self.is_among_originals && (is_native || was_promoted) {
            return Ok(());
        }
        let (mut is_at_home, mut reticent) = (false, None);
        for (home, visit) in self.homes.iter().zip(self.visit(&self.homes).await) {
            match visit {
                Visit::Met(other, _) if other.has_data_of(&info) => is_at_home = true,
                Visit::Met(_, stored) if Head::parse(&stored).is_some_and(|head| self.is_rival(head)) => {
                    return Err(format!("its server is a copy of the one at {home}, and its layout is that of the live servers"));
                }
                Visit::Reticent => reticent = Some(home),
                Visit::Met(..) | Visit::Nobody => {}
            }
        }
        match reticent {
            _ if is_at_home || is_native || self.is_among_originals => Ok(()),
            Some(home) if !was_promoted => Err(doubt(format!("the layout has the shard at {home}, which does not tell what it is"))),
            _ if self.others.is_empty() => Ok(()),
            _ => self.ensure_missed().await.map_err(doubt),
        }
    }

    /// Whether a server with `head` has the better claim to be the shard. A former primary that has missed an epoch has not.
    fn is_rival(&self, head: Head) -> bool {
        head.origin == self.head.origin && [self.head.member, Head::REMOVED].contains(&head.member) && head.epoch >= self.head.epoch
    }

    /// Fails unless the other servers count on the suspect's shard. One that the keys have left is gone for good more often than moved.
    async fn ensure_missed(&self) -> Result<(), String> {
        let layout_of = |visit| if let Visit::Met(_, stored) = visit { Some(Layout::parse(&stored)) } else { None };
        let told = Vec::from_iter(self.visit(&self.others).await.into_iter().filter_map(layout_of));
        let related = told.iter().flatten().filter(|layout| layout.origin == self.layout.origin);
        let newest = related.fold(&self.layout, |newest, layout| if layout.epoch > newest.epoch { layout } else { newest });
        let is_current_standby = newest.keepers().contains(&self.shard) && newest.switches == self.layout.switches;
        if !newest.serving().keepers().any(|name| name == self.shard) && !is_current_standby {
            let present = if newest.cluster.is_some() { newest.serving().text() } else { summary(newest) };
            return Err(format!("the keys have left this shard for {present}"));
        }
        if told.is_empty() { Err("it has another address than the layout says, and no other server answers".into()) } else { Ok(()) }
    }

    async fn visit(&self, keepers: &[Keeper]) -> Vec<Visit> {
        join_all(keepers.iter().map(|keeper| keeper.visit(&self.upstream))).await
    }
}

impl Keeper {
    async fn visit(&self, upstream: &UpstreamConfig) -> Visit {
        let meet = async |name: &str, mut server: MultiplexedConnection| {
            let stored: Option<Vec<u8>> = query(name, redis::cmd("GET").arg(key(name)), &mut server).await?;
            Ok(Visit::Met(ServerInfo::of(&mut server).await?, stored.unwrap_or_default()))
        };
        let visit = async {
            match self {
                Self::Cluster(seeds) => meet(CLUSTER, connect_cluster(upstream, seeds).await?).await,
                Self::Shard(shard) => {
                    let (address, limit) = (primary_of(upstream, shard).await?, 2 * patience(upstream));
                    dns::prefetch(std::slice::from_ref(&address)).await;
                    if dial(&address, upstream).await.is_err() {
                        return Ok(Visit::Nobody);
                    }
                    let met = async { meet(&shard.name, connect(upstream, &address).await?).await };
                    timeout(limit, met).await.unwrap_or(Ok(Visit::Reticent))
                }
            }
        };
        visit.await.unwrap_or_else(|error| match error {
            // A server without a password answers AUTH with `ERR`. It is of no use to this process, and it is not busy.
            _ if error.is_login_refused() => Visit::Nobody,
            AskError::Redis(error) if error.is_timeout() || matches!(error.code(), Some("LOADING" | "BUSY" | "ERR")) => Visit::Reticent,
            AskError::Sentinels(_, error) if matches!(*error, AskError::Redis(_)) && error.is_lasting() => Visit::Reticent,
            _ => Visit::Nobody,
        })
    }
}

impl Display for Keeper {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Shard(StaticShard { sentinel: Some(sentinel), address, .. }) => write!(f, "{}@{address}", sentinel.master),
            Self::Shard(shard) => shard.address.fmt(f),
            Self::Cluster(seeds) => seeds.iter().take(1).try_for_each(|seed| seed.fmt(f)),
        }
    }
}

impl ServerInfo {
    async fn of(server: &mut MultiplexedConnection) -> RedisResult<Self> {
        redis::cmd("INFO").arg(&["server", "stats", "replication"]).query_async(server).await.map(Self)
    }

    fn field(&self, name: &str) -> Option<&str> {
        Info::new(&self.0).get(name)
    }

    /// Whether it is `primary` or follows it. A server that loads a snapshot, or is promoted, takes a new replication ID.
    fn has_data_of(&self, primary: &Self) -> bool {
        let mut told = ["run_id", "master_replid"].into_iter().filter(|name| primary.field(name).is_some()).peekable();
        told.peek().is_none() || told.any(|name| self.field(name) == primary.field(name))
    }

    fn has_been_replica(&self) -> bool {
        self.field("total_net_repl_input_bytes").is_some_and(|bytes| bytes != "0")
    }
}

/// Whether a weft has stored a layout at `server` since that started. Neither a snapshot nor replication carries scripts.
async fn has_stored_layout(server: &mut MultiplexedConnection) -> bool {
    let digests = [STORE, STORE_WITH_RULES].map(|script| sha1_smol::Sha1::from(script).digest().to_string());
    redis::cmd("SCRIPT").arg("EXISTS").arg(&digests[..]).query_async(server).await.is_ok_and(|exist: Vec<bool>| exist.contains(&true))
}

impl Disagreement {
    fn of_copy(shard: String, problem: String) -> Self {
        let forget = if shard == CLUSTER { "" } else { "`weft reshard --forget` with a file that lists only copies, or " };
        let remedy = format!(
            "{DETACH}, run {forget}`DEL {}` at the copy. If it is no copy, stop or empty the former server, and list all present shards \
             in the file",
            key(&shard)
        );
        Self { shard, problem, remedy }
    }

    /// Whether the server is taken for a copy.
    pub fn is_about_copy(&self) -> bool {
        self.remedy.starts_with(DETACH)
    }
}

const DETACH: &str = "to detach a copy";
