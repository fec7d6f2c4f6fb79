//! Keeps a copy of a shard, such as a test server with production's snapshot, from leading this process to the live servers.
//!
//! A copy has the layout too. It is suspect only if the file has it at another place than the layout does, and dangerous only if this
//! process would use live servers beside it. An [`Inquest`] then tells it from a server that has moved, or that lies behind a relay.
//! A file that lists a copy of every shard reaches no live server, and serves.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared, join_all, ready};
use redis::aio::MultiplexedConnection;
use tokio::time::timeout;
use weft_settings::node_addr::NodeAddr;

use super::inquest::{Inquest, Keeper};
use super::{Disagreement, Register, key, query};
use crate::topology::facts::Unfit;
use crate::topology::inquiry::AskError;
use crate::topology::layout::{CLUSTER, Head, Layout, Location, Member, Stamp};
use crate::topology::standalone::lookup::connect_shard;

/// What this process has found out about the servers of its file, by the names of their shards.
#[derive(Debug, Default)]
pub(super) struct Provenance {
    /// The shards whose whole layouts were read. From then on only a newer epoch is.
    pub(super) read: HashSet<String>,
    /// The layouts of those servers that are where both their own layout and the file have them.
    pub(super) originals: HashMap<String, Arc<Layout>>,
    cases: HashMap<String, Case>,
    logged: HashMap<String, Disagreement>,
    /// Where layouts have had their members. A layout keeps only the name of one that has left.
    locations: HashMap<String, Location>,
}

impl Provenance {
    pub(super) fn remember(&mut self, layout: &Layout) {
        self.locations.extend(layout.all_members().map(|member| (member.name.clone(), member.location())));
    }
}

/// An inquest. It has a task of its own, because a silent address takes longer than the control plane waits for a shard.
#[derive(Debug)]
struct Case {
    /// Where the layout has the shard. The verdict holds for no other layout.
    recorded: Option<Location>,
    begun: Instant,
    verdict: Shared<BoxFuture<'static, Result<(), Disagreement>>>,
}

impl Register {
    /// Fails if `server`, which the file names for `shard` and which has `stored` a layout, may be a copy that leads to live servers.
    /// A layout that `will_spread` to new servers leads from there to all that it names.
    pub(super) async fn ensure_original(
        &self,
        shard: &str,
        stored: &[u8],
        server: &MultiplexedConnection,
        will_spread: bool,
    ) -> Result<(), AskError> {
        let (Some(head), Some(layout), listed) = (Head::parse(stored), Layout::parse(stored), self.listed(shard)) else { return Ok(()) };
        let is_listed = |location: &Location| listed.as_ref().is_some_and(|listed| listed.is(location));
        let recorded = layout.all_members().find(|member| member.id == head.member).map(Member::location);
        // The seeds of a cluster's file lead to the layout once. After that the layout's own seeds do.
        let is_from_file = listed.is_some() || shard == CLUSTER && !self.is_confirmed();
        if !is_from_file || recorded.as_ref().is_some_and(is_listed) {
            return Ok(());
        }
        let mut unlisted = layout.keepers();
        // The first epoch of the file's own placement is never taken over, whatever names it has.
        unlisted.retain(|name| name != shard && self.listed(name).is_none() && (layout.epoch > 1 || layout.origin != self.layout().origin));
        let is_named = |member: &Member| self.file.shards.iter().any(|shard| Location::of(shard).is(&member.location()));
        let is_among_originals = layout.all_members().any(is_named);
        if unlisted.is_empty() && !is_among_originals && !will_spread {
            return Ok(());
        }
        let stamp = Stamp::parse(stored);
        let is_vouched = stamp.as_ref().is_some_and(|stamp| is_listed(&stamp.location) && (stamp.is_checked || recorded.is_none()));
        let stamped = stamp.map(|stamp| stamp.location).filter(|location| !is_listed(location));
        let homes = recorded.iter().chain(&stamped).map(|location| Keeper::Shard(location.shard(shard, &self.file)));
        let inquest = Inquest {
            upstream: self.upstream.clone(),
            shard: shard.to_owned(),
            homes: homes.chain(self.keeper(&layout, CLUSTER).filter(|_| shard == CLUSTER)).collect(),
            others: unlisted.iter().filter_map(|name| self.keeper(&layout, name)).collect(),
            is_among_originals,
            head,
            layout,
        };
        let verdict = self.verdict(shard, recorded, || match is_vouched {
            true => ready(Ok(())).boxed(),
            false => inquest.spawn(server.clone()).boxed(),
        });
        let Err(copy) = verdict.await else { return Ok(()) };
        // The control plane logs only a server's first failure, which may be its restart. At the start, the process ends with this message.
        if self.spreads.load(Ordering::Relaxed) && self.provenance().logged.insert(shard.to_owned(), copy.clone()).as_ref() != Some(&copy) {
            tracing::warn!(shard, "{copy}");
        }
        Err(Unfit::Layout(copy).into())
    }

    /// Makes sure that a reshard or a migration may store the layout at new servers.
    ///
    /// # Errors
    /// The file lists copies, whose layout still has the addresses of the originals.
    pub async fn ensure_originals(&self) -> anyhow::Result<()> {
        let layout = self.layout();
        // The first epoch has the addresses of the file.
        for Member { name, .. } in layout.members.iter().filter(|_| layout.epoch > 1) {
            let mut server = self.connect(name).await?;
            let stored: Option<Vec<u8>> = query(name, redis::cmd("GET").arg(key(name)), &mut server).await?;
            match self.ensure_original(name, &stored.unwrap_or_default(), &server, true).await {
                Err(AskError::Unfit(Unfit::Layout(copy))) => return Err(copy.into()),
                other => other?,
            }
        }
        Ok(())
    }

    /// Waits for the inquests. Returns whether any had outlasted the look that began it, or the first server that is refused.
    pub(in crate::topology) async fn await_inquests(&self) -> Result<bool, (NodeAddr, AskError)> {
        let mut was_open = false;
        for shard in &self.file.shards {
            let Some(verdict) = self.provenance().cases.get(&shard.name).map(|case| case.verdict.clone()) else { continue };
            was_open |= verdict.peek().is_none();
            verdict.await.map_err(|copy| (shard.address.clone(), Unfit::Layout(copy).into()))?;
        }
        Ok(was_open)
    }

    /// What the server of `shard` has to store with `layout`, so that a copy of it tells where its original is.
    pub(super) fn stamp(&self, shard: &str, layout: &Layout) -> Option<Stamp> {
        let (provenance, recorded) = (self.provenance(), layout.keeper(shard).map(Member::location));
        let location = self.listed(shard).or_else(|| recorded.clone()).or_else(|| provenance.locations.get(shard).cloned())?;
        let is_checked = provenance.cases.get(shard).is_some_and(|case| case.verdict.peek() == Some(&Ok(())));
        recorded.is_none_or(|recorded| !recorded.is(&location)).then_some(Stamp { location, is_checked })
    }

    /// Stamps the servers of the file that the keys have left, which version 0.2 did not do. After a restart they would look like copies.
    pub(in crate::topology) async fn stamp_former_members(&self) {
        let has_left = |name: &str| self.provenance().cases.get(name).is_some_and(|case| case.recorded.is_none());
        let stamps = self.file.shards.iter().filter(|shard| has_left(&shard.name)).map(async |shard| {
            let (mut server, _) = connect_shard(&self.upstream, shard).await?;
            self.compare(&shard.name, "", &mut server).await
        });
        let _ = timeout(self.upstream.connect_timeout, join_all(stamps)).await;
    }

    /// The verdict on `shard`, which the layout has `recorded` there. If none holds, it is that of what `begin` returns.
    fn verdict(
        &self,
        shard: &str,
        recorded: Option<Location>,
        begin: impl FnOnce() -> BoxFuture<'static, Result<(), Disagreement>>,
    ) -> Shared<BoxFuture<'static, Result<(), Disagreement>>> {
        let holds = |case: &Case| match case.verdict.peek() {
            Some(Err(_)) => case.begun.elapsed() < REFUSAL_LASTS,
            _ => case.recorded == recorded,
        };
        let cases = &mut self.provenance().cases;
        let case = cases.remove(shard).filter(holds).unwrap_or_else(|| Case { recorded, begun: Instant::now(), verdict: begin().shared() });
        cases.entry(shard.to_owned()).or_insert(case).verdict.clone()
    }

    /// Where the file has `shard`.
    pub(super) fn listed(&self, shard: &str) -> Option<Location> {
        self.file.shards.iter().find(|listed| listed.name == shard).map(Location::of)
    }

    /// Where `layout` has the keeper called `name`.
    fn keeper(&self, layout: &Layout, name: &str) -> Option<Keeper> {
        match layout.keeper(name) {
            Some(member) => Some(Keeper::Shard(member.location().shard(name, &self.file))),
            None => layout.cluster.as_ref().or_else(|| layout.standby()?.cluster.as_ref()).map(|it| Keeper::Cluster(it.seeds.clone())),
        }
    }

    pub(super) fn provenance(&self) -> MutexGuard<'_, Provenance> {
        self.provenance.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A running proxy asks a server that it cannot use several times a second. It asks the live servers again only after this time.
const REFUSAL_LASTS: Duration = Duration::from_secs(5);
