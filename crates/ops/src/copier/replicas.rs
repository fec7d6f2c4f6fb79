//! Which of those that follow a primary a copy may read, and which it has to wait for. Their [`Identity`] decides both.
//!
//! With `--read replicas`, the read-only replica that is furthest ahead forks instead. If a shard has none, weft warns and reads its
//! primary. The copy begins again if that replica is promoted, gets another primary or stalls for 15 s.

use std::sync::Arc;
use std::time::Instant;

use weft_settings::config::UpstreamConfig;
use weft_settings::node_addr::NodeAddr;
use weft_shards::topology::{Identity, Replication, Report};

/// Those that follow one primary.
pub(super) struct Replicas {
    primary: NodeAddr,
    upstream: UpstreamConfig,
    /// Knows the primary's voters, unless it is on the standby of a migration.
    replication: Arc<Replication>,
    tools: Vec<NodeAddr>,
}

/// Why no replica of a primary is read.
#[derive(Debug, thiserror::Error)]
pub(super) enum NoReplica {
    #[error("has no replica")]
    Absent,
    #[error("has only a replica that takes writes of its own (`replica-read-only no`)")]
    Writable,
    #[error("lists a replica at {0}, which refuses weft's login or its INFO")]
    Guarded(NodeAddr),
}

impl Replicas {
    pub(super) fn new(primary: &NodeAddr, upstream: &UpstreamConfig, replication: &Arc<Replication>) -> Self {
        Self { primary: primary.clone(), upstream: upstream.clone(), replication: Arc::clone(replication), tools: Vec::new() }
    }

    /// Reads the primary's `info`. The tools that are known count as readers in it.
    pub(super) fn report(&self, info: &str, asked: Instant) -> Option<Report> {
        let mut report = Report::read(info, asked)?;
        report.set_apart(&self.tools);
        Some(report)
    }

    /// Looks for tools among the replicas that `infos` list. Returns whether it has found others than before.
    pub(super) async fn find_tools(&mut self, infos: &[&str]) -> bool {
        let mut tools = Vec::new();
        let mut reports = Vec::from_iter(infos.iter().filter_map(|info| Report::read(info, Instant::now())));
        reports.dedup_by_key(|report| report.addresses());
        for report in &reports {
            tools.extend(self.replication.find_tools(&self.primary, report, &self.upstream).await);
        }
        let are_new = tools.iter().any(|tool| !self.tools.contains(tool));
        self.tools = tools;
        are_new
    }

    /// The replica in `info` that has most of the primary's writes, and no others.
    pub(super) async fn choose(&self, info: &str) -> Result<NodeAddr, NoReplica> {
        let report = Report::read(info, Instant::now()).ok_or(NoReplica::Absent)?;
        let mut reason = NoReplica::Absent;
        for (address, identity) in self.replication.identify_listed(&self.primary, &report, &self.upstream).await {
            match identity {
                Identity::Replica { is_writable: false, .. } => return Ok(address),
                Identity::Replica { is_writable: true, .. } => reason = NoReplica::Writable,
                Identity::Guarded => reason = NoReplica::Guarded(address),
                Identity::Successor | Identity::Nobody | Identity::Tool | Identity::Unknown => {}
            }
        }
        Err(reason)
    }
}
