//! Asks sentinels when the primary has last answered their PING. They tell an age, so no clocks are compared.

use std::time::{Duration, Instant};

use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use redis::FromRedisValue;
use redis::aio::MultiplexedConnection;
use tokio::time::timeout;
use weft_settings::config::{SentinelConfig, UpstreamConfig};
use weft_settings::node_addr::NodeAddr;

use super::{Inquest, OVERDUE_MS, Voter, allowed};
use crate::topology::inquiry::{AskError, connect};
use crate::topology::replication::evidence::{Candidates, Seat, Stance, Testimony};
use crate::topology::standalone::sentinels::{Instance, KnownReplicas, address_of};

/// Asks the sentinels of `config` for ever. If one of them knows more sentinels than the file lists, those are the voters.
pub(super) async fn ask(inquest: &Inquest, config: &SentinelConfig) {
    let upstream = &config.upstream(&inquest.upstream);
    let sentinel = |address| Sentinel { inquest, upstream, master: &config.master, address };
    let listed = Vec::from_iter(config.sentinels.iter().cloned().map(sentinel));
    let (mut rosters, mut roster) = (FuturesUnordered::from_iter(listed.iter().map(Sentinel::roster)), None);
    while roster.is_none()
        && let Ok(Some(told)) = timeout(upstream.connect_timeout, rosters.next()).await
    {
        roster = told.ok();
    }
    drop(rosters);
    let all = roster.filter(|roster| roster.len() > listed.len()).unwrap_or_else(|| config.sentinels.clone());
    inquest.findings().seats = vec![Seat::default(); all.len()];
    join_all(all.into_iter().enumerate().map(|(seat, address)| inquest.question(seat, sentinel(address)))).await;
}

struct Sentinel<'a> {
    inquest: &'a Inquest,
    upstream: &'a UpstreamConfig,
    master: &'a str,
    address: NodeAddr,
}

impl Sentinel<'_> {
    /// This sentinel, and the others that it knows.
    async fn roster(&self) -> Result<Vec<NodeAddr>, AskError> {
        let others: Vec<Instance> = self.ask(&mut self.connect().await?, "SENTINELS").await?.unwrap_or_default();
        let present = others.iter().filter(|other| number(other, "last-ok-ping-reply") < Some(RETIRED_MS));
        Ok(present.filter_map(address_of).chain([self.address.clone()]).collect())
    }

    async fn ask<T: FromRedisValue>(&self, line: &mut MultiplexedConnection, subject: &str) -> Result<Option<T>, AskError> {
        Ok(allowed(redis::cmd("SENTINEL").arg(subject).arg(self.master).query_async(line).await)?)
    }

    /// Notes the `epoch` in which this sentinel names the primary.
    fn note_epoch(&self, epoch: u64) {
        let mut findings = self.inquest.findings();
        findings.epoch = findings.epoch.max(epoch);
    }

    /// Sentinels may spell one server in several ways, so its run tells it too.
    fn is_primary(&self, instance: &Instance) -> bool {
        let (primary, facts) = (&self.inquest.primary, self.inquest.published.facts.borrow());
        let run = facts.get(primary).map(|facts| &facts.run_id).filter(|run| !run.is_empty());
        address_of(instance).as_ref() == Some(primary) || run.is_some() && instance.get("runid") == run
    }
}

impl Voter for Sentinel<'_> {
    type Line = MultiplexedConnection;

    async fn connect(&self) -> Result<Self::Line, AskError> {
        connect(self.upstream, &self.address).await
    }

    async fn testify(&self, line: &mut Self::Line) -> Result<Testimony, AskError> {
        let asked = Instant::now();
        let master: Option<Instance> = self.ask(line, "MASTER").await?;
        let replicas: Option<Vec<Instance>> = self.ask(line, "REPLICAS").await?;
        let epoch = master.as_ref().and_then(|master| number(master, "config-epoch")).unwrap_or(0);
        if let Some(master) = master.filter(|master| self.is_primary(master)) {
            self.note_epoch(epoch);
            self.inquest.findings().quorum = master.get("quorum").and_then(|quorum| quorum.parse().ok());
            let candidates = replicas.map(|listed| candidates(&KnownReplicas::new(&master, listed)));
            return Ok(Testimony { stance: stance(&master, asked), candidates });
        }
        // The leader of a failover lists the new primary as a replica until all others follow it.
        let named: Option<Option<(String, u16)>> = self.ask(line, "GET-MASTER-ADDR-BY-NAME").await?;
        let is_named = named.flatten().and_then(|(host, port)| NodeAddr::new(&host, port)).as_ref() == Some(&self.inquest.primary);
        let as_replica = replicas.iter().flatten().find(|replica| self.is_primary(replica));
        let stance = if is_named {
            self.note_epoch(epoch);
            as_replica.map_or(Stance::Abstains, |primary| stance(primary, asked))
        } else {
            as_replica.map_or(Stance::Abstains, |_| Stance::Demotes { epoch })
        };
        Ok(Testimony { stance, candidates: None })
    }
}

fn stance(primary: &Instance, asked: Instant) -> Stance {
    if has_flag(primary, ["o_down", "failover_in_progress"]) {
        return Stance::Replaces;
    }
    let pending = number(primary, "last-ping-sent").unwrap_or(0);
    if has_flag(primary, DOWN) || pending > OVERDUE_MS {
        return Stance::Misses;
    }
    // Until its first answer, a sentinel counts both ages from its own start, or from the last failover.
    let age = number(primary, "last-ok-ping-reply").filter(|age| pending == 0 || *age > pending + SAME_MOMENT_MS);
    age.and_then(|age| asked.checked_sub(Duration::from_millis(age))).map_or(Stance::Abstains, Stance::heard_at)
}

fn candidates(KnownReplicas { listed, hidden }: &KnownReplicas) -> Candidates {
    let known = listed.iter().filter(|replica| number(replica, "slave-priority") != Some(0));
    let linked = known.clone().filter(|replica| !has_flag(replica, DOWN));
    Candidates { known: hidden.saturating_add(known.count()), linked: hidden.saturating_add(linked.count()) }
}

fn has_flag(instance: &Instance, any: [&str; 2]) -> bool {
    instance.get("flags").is_some_and(|flags| flags.split(',').any(|flag| any.contains(&flag)))
}

fn number(instance: &Instance, name: &str) -> Option<u64> {
    instance.get(name)?.parse().ok()
}

/// A sentinel reads its clock anew for each age that it tells.
const SAME_MOMENT_MS: u64 = 20;

const DOWN: [&str; 2] = ["s_down", "disconnected"];

/// Sentinels never forget each other. One that the file does not list has no say after an hour of silence.
const RETIRED_MS: u64 = 3_600_000;
