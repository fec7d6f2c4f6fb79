//! Keeps an unhealthy shard from holding up the others.
//!
//! **Guarantee:** a request takes no latch and no lock while one of its shards is known to be unhealthy. It may wait for that shard as a
//! plain command would, so a long command or a planned failover causes no error. That time does not count as a wait for locks.
//!
//! **Not guaranteed:** a transaction that was under way at the failure keeps its locks, because only the unhealthy shard knows its own
//! vote.
//!
//! The state is that of the node's circuit breaker ([`Node::health`]), and whether its replicas can confirm a vote.
//!
//! Once a reply is 0.1 to 0.2 s late, the shard is *suspect*, and transactions lock there first. A longer `transactions.lease_ms` allows
//! more time until it counts as silent. While a shard is unhealthy:
//!
//! - COMMAND, TIME, CONFIG GET and scripts without keys go to another shard. INFO answers without the sums over all shards.
//! - SCRIPT LOAD and EVAL work. While the first shard, or that of slot 0, is down, EVALSHA of a script that this weft has never seen gets
//!   `NOSCRIPT`. Inside MULTI it waits instead.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{join_all, try_join_all};
use tokio::time::{Instant, sleep};
use weft_metrics::{Counter, Health};
use weft_redis::resp::{Proto, Request, ServerError, error_reply};
use weft_redis::slot::SLOT_COUNT;
use weft_routing::route::Place;
use weft_routing::slot_map::{Mode, ShardId};
use weft_shards::upstream::Node;
use weft_shards::upstream::overload::{self, Unserved};

use super::Shards;
use crate::outcome::ExecError;
use crate::protocol::Participant;

/// What a request needs of its shards.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Need {
    /// Replies, to reads or to holds.
    Replies,
    /// Votes, which replicas confirm.
    Votes,
}

/// The participants of a request.
pub(crate) trait Places<'a>: Iterator<Item = &'a Place> + Clone {}

impl<'a, I: Iterator<Item = &'a Place> + Clone> Places<'a> for I {}

impl Shards {
    /// Returns when the shards of `places` can meet the `need`, and puts the `deadline` for locks off by that time. The caller holds nothing.
    pub(crate) async fn admit(&self, places: impl Places<'_>, need: Need, deadline: &mut Instant) -> Result<(), ExecError> {
        // Replicas that are required may not have been asked lately.
        if !self.admits(places.clone(), need) || need == Need::Votes && self.config.wait.is_required() {
            // Rare: boxed, so that not every transaction reserves room for it.
            *deadline += Box::pin(self.await_health(places.copied().collect(), need)).await?;
        }
        Ok(())
    }

    async fn await_health(&self, places: Vec<Place>, need: Need) -> Result<Duration, ExecError> {
        let start = Instant::now();
        let (limit, unreachable) = match need {
            // The probe fails when a command would.
            Need::Replies => (self.config.patience.max(4 * self.upstreams.config().reply_timeout), ExecError::Unreachable),
            Need::Votes => (self.config.patience, ExecError::Refused(format!("-{}\r\n", error_reply::UPSTREAM_UNAVAILABLE).into())),
        };
        loop {
            let map = self.upstreams.map();
            let mut shards = Vec::from_iter(places.iter().map(|place| place.followed(&map).shard));
            shards.sort_unstable();
            shards.dedup();
            let nodes = Vec::from_iter(shards.into_iter().filter_map(|shard| self.upstreams.primary(shard)));
            let ready = nodes.iter().map(async |node| {
                let ready = overload::queue(Rc::as_ptr(node).addr() as u64, start + limit, node.ready()).await;
                self.counts.add(Counter::Shed, u64::from(ready == Err(Unserved::Shed)));
                if ready == Ok(Ok(())) { Ok(()) } else { Err(unreachable.clone()) }
            });
            try_join_all(ready).await?;
            if !nodes.iter().any(|node| node.is_closed() || node.is_stalled()) {
                break;
            }
        }
        if need == Need::Votes {
            self.refuse_unconfirmable(places.iter()).await?;
        }
        Ok(start.elapsed())
    }

    /// Whether the shards of `places` have answered lately, and nothing is known against them.
    pub(crate) fn admits<'a>(&self, places: impl Places<'a>, need: Need) -> bool {
        !self.is_any(places, |node| !node.is_ready() || need == Need::Votes && self.holds_votes_back(node))
    }

    /// Whether a shard of `places` is known not to meet the `need`. A request that was admitted earlier then gives its latches back.
    pub(crate) fn is_unhealthy<'a>(&self, places: impl Places<'a>, need: Need) -> bool {
        self.is_any(places, |node| node.is_stalled() || need == Need::Votes && self.holds_votes_back(node))
    }

    /// Returns when a shard of `places` has become [unhealthy](Self::is_unhealthy).
    pub(crate) async fn until_unhealthy(&self, places: impl Places<'_>, need: Need) {
        loop {
            sleep(LOOK).await;
            if self.is_unhealthy(places.clone(), need) {
                return;
            }
        }
    }

    /// For each of `places`, whether to lock there first. `None` unless some are in doubt and others are not.
    pub(crate) fn doubted<'a>(&self, places: impl Places<'a>) -> Option<Vec<bool>> {
        (self.is_any(places.clone(), Node::is_in_doubt) && self.is_any(places.clone(), |node| !node.is_in_doubt()))
            .then(|| places.map(|place| self.is_any(std::iter::once(place), Node::is_in_doubt)).collect())
    }

    fn is_any<'a>(&self, places: impl Places<'a>, is: impl Fn(&Node) -> bool) -> bool {
        let (map, mut last) = (self.upstreams.map(), None);
        let mut shards = places.map(|place| place.followed(&map).shard).filter(|shard| last.replace(*shard) != Some(*shard));
        shards.any(|shard| self.upstreams.with_primary(shard, &is) == Some(true))
    }

    /// Waits before a step goes to `participant` again, after so many `tries`.
    pub(crate) async fn back_off(&self, participant: &Participant, tries: u32) {
        self.topology.request_refresh();
        match self.node_of(participant) {
            Some(node) if node.is_stalled() => node.back_off().await,
            _ => self.pause(tries).await,
        }
    }

    /// The state of `shard` for this worker.
    pub fn health(&self, shard: ShardId) -> Health {
        let health = |node: &Node| node.health().max(if self.can_confirm(node) { Health::Healthy } else { Health::Unable });
        self.upstreams.with_primary(shard, health).unwrap_or_default()
    }

    /// Whether `shard` can be expected to answer, and to take writes.
    pub fn is_well(&self, shard: ShardId) -> bool {
        self.health(shard) == Health::Healthy
    }

    /// The result of `step`. `None` if a shard of `places` becomes unhealthy first.
    pub async fn unless_unhealthy<'a, T>(
        &self,
        places: impl Iterator<Item = &'a Place> + Clone,
        step: impl Future<Output = T>,
    ) -> Option<T> {
        tokio::select! {
            biased;
            result = step => Some(result),
            () = self.until_unhealthy(places, Need::Votes) => None,
        }
    }

    /// The result of `asking` the `shard` for something that its client can do without.
    ///
    /// # Errors
    /// [`ExecError::Unreachable`] as soon as the shard is silent while another one is not.
    pub async fn unless_silent<T>(&self, shard: ShardId, asking: impl Future<Output = Result<T, ExecError>>) -> Result<T, ExecError> {
        let silence = async {
            while !self.is_left_out(shard) {
                sleep(LOOK).await;
            }
        };
        tokio::select! {
            biased;
            () = silence => Err(ExecError::Unreachable),
            result = asking => result,
        }
    }

    fn is_left_out(&self, shard: ShardId) -> bool {
        self.health(shard) == Health::Silent && self.upstreams.map().ids().any(|other| self.health(other) != Health::Silent)
    }

    /// The result of `asking` all shards for something that its client can do without. `None` if a shard is silent, or if it takes long
    /// while one is unhealthy or holds votes back: it may be waiting for transactions that only this shard can decide.
    pub async fn unless_outage<T>(&self, asking: impl Future<Output = T>) -> Option<T> {
        let outage = async {
            for looks in 0u32.. {
                let map = self.upstreams.map();
                let is_unhealthy = |node: &Node| matches!(node.health(), Health::Refused | Health::Unable) || self.holds_votes_back(node);
                let is_unhealthy = |shard| self.upstreams.with_primary(shard, is_unhealthy) == Some(true);
                let is_degraded = || map.ids().any(is_unhealthy) || map.mode() == Mode::Cluster && map.covered() < usize::from(SLOT_COUNT);
                if map.ids().any(|shard| self.is_left_out(shard)) || looks >= DEGRADED_LOOKS && is_degraded() {
                    break;
                }
                sleep(LOOK).await;
            }
        };
        tokio::select! {
            biased;
            () = outage => None,
            result = asking => Some(result),
        }
    }

    /// All shards, those that answer first.
    pub fn by_health(&self) -> Vec<ShardId> {
        let mut shards = Vec::from_iter(self.upstreams.map().ids());
        shards.sort_by_key(|shard| self.upstreams.with_primary(*shard, Node::is_stalled));
        shards
    }

    /// Where a script without keys runs: at its `usual` place, unless that shard does not answer.
    pub async fn place_without_keys(&self, usual: Place) -> Place {
        let Some(node) = self.upstreams.primary(usual.shard).filter(|node| !node.is_ready()) else { return usual };
        if !node.is_stalled() && self.unless_silent(usual.shard, async { Ok(node.ready().await) }).await == Ok(Ok(())) {
            return usual;
        }
        let map = self.upstreams.map();
        let place = |shard| Some(Place { shard, slot: if usual.slot.is_some() { Some(map.first_slot(shard)?) } else { None }, ..usual });
        self.by_health().into_iter().find_map(place).unwrap_or(usual)
    }

    /// Sends `request`, which changes nothing, to one shard after the other until one answers.
    ///
    /// # Errors
    /// [`ExecError::Unreachable`] when none does.
    pub async fn any_shard(&self, request: &Request, proto: Proto) -> Result<Bytes, ExecError> {
        let mut result = Err(ExecError::Unreachable);
        for shard in self.by_health() {
            match self.unless_silent(shard, self.one_shard(shard, request, 0, proto)).await {
                Ok(reply) if !ServerError::Loading.matches(&reply) => return Ok(reply),
                failed => result = result.or(failed),
            }
        }
        result
    }

    /// The replies to `request` of the shards that answer.
    ///
    /// # Errors
    /// [`ExecError::Unreachable`] when none does.
    pub async fn answering_shards(&self, request: &Request, proto: Proto) -> Result<Vec<Bytes>, ExecError> {
        let map = self.upstreams.map();
        let replies = join_all(map.ids().map(|shard| self.unless_silent(shard, self.one_shard(shard, request, 0, proto)))).await;
        let (loading, serving): (Vec<_>, Vec<_>) = replies.into_iter().flatten().partition(|reply| ServerError::Loading.matches(reply));
        [serving, loading].into_iter().find(|replies| !replies.is_empty()).ok_or(ExecError::Unreachable)
    }
}

/// How often a request that waits reads the state again. It changes with the worker's ticks.
const LOOK: Duration = Duration::from_millis(100);

/// For so many looks, a question to all shards is waited for although one of them is unhealthy.
const DEGRADED_LOOKS: u32 = 5;
