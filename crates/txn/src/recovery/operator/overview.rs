//! Answers operators: which transactions exist, what state one is in; and resolves one on request.
//!
//! Looking changes nothing and delays no command: SCAN finds the keys in small steps, and a read-only script reads the records. The result
//! is not one instant. Participants are asked one after the other, so a transaction that commits meanwhile may show as prepared here and
//! committed there.
//!
//! After an outage, records of finished transactions are many and old. [`Scope::Prepared`] leaves them out, and needs no SCAN.
//!
//! Two bounds limit the list: a count, which keeps the oldest transactions, and [`LOOK_TIME_MAX`]. The list says whether it is complete.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::{self, FuturesUnordered};
use weft_redis::resp::{Proto, Value, elements};
use weft_routing::slot_map::ShardId;

use super::Operator;
use crate::protocol::fence::{self, Record};
use crate::protocol::tear::Span;
use crate::protocol::{KeyLock, Participant, Refusal, Script, State, TxnId, internal_keys, part};
use crate::recovery::inspector::{FoundKey, Walk};
use crate::state::Verdict;

/// Which transactions to list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// All that have a record.
    All,
    /// Those that are still prepared at some participant, and so hold locks.
    Prepared,
    /// Those of which a participant has lost its part for good.
    Torn,
}

/// The transactions whose records were found.
#[derive(Clone, Debug)]
pub struct Overview {
    /// Every shard was scanned to its end, and no transaction was left out. For [`Scope::Torn`], no loss waits to be noted either.
    pub complete: bool,
    /// Sorted by age, the oldest first.
    pub transactions: Vec<TxnView>,
    /// For [`Scope::Torn`]: the spans of time in which more may be torn, each with the name of the shard that may lack its parts.
    pub unvouched: Vec<(String, Span)>,
}

/// One transaction, with what was found at its participants.
#[derive(Clone, Debug)]
pub struct TxnView {
    /// The transaction.
    pub tid: TxnId,
    /// How long ago it started, by weft's clock.
    pub age_ms: u64,
    /// Every participant, if a record names them; otherwise those where a tombstone was found.
    pub standings: Vec<ParticipantView>,
}

/// What was found at one participant.
#[derive(Clone, Debug)]
pub struct ParticipantView {
    /// The participant.
    pub participant: Participant,
    /// The server that has the participant now; empty if no server has it.
    pub address: String,
    /// Its record; `None` if its shard did not answer.
    pub found: Option<Found>,
}

impl ParticipantView {
    /// The keys that its record names, each with its database.
    pub fn keys(&self) -> impl Iterator<Item = (&KeyLock, u32)> {
        let (Participant::Slot(_, db) | Participant::Shard { db, .. }) = self.participant;
        self.found.iter().flat_map(|found| &found.record.staged).flat_map(|staged| &staged.keys).map(move |lock| (lock, db))
    }
}

/// A record, and the commands that it stages.
#[derive(Clone, Debug)]
pub struct Found {
    /// The record; [`State::Gone`] where there is none.
    pub record: Record,
    /// The names of the commands that wait for the decision.
    pub commands: Vec<Bytes>,
}

/// The decision that follows from all records of a transaction: it is committed if and only if every participant has been prepared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Some participant has committed, or all are prepared.
    Committed,
    /// Some participant holds a tombstone, and none has committed.
    Aborted,
    /// It is committed, and a participant has lost its part for good.
    Torn,
    /// Neither: a participant is not prepared yet, has lost its record, or does not answer.
    Open,
}

/// How a resolution on an operator's request ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resolution {
    /// The transaction is committed wherever it was prepared.
    Committed,
    /// The transaction is aborted.
    Aborted,
    /// No shard knows it: it was finished and forgotten, or never existed.
    Unknown,
    /// A participant did not answer in time, or its record has a format that this version does not know.
    Unresolved,
}

impl TxnView {
    /// The decision that follows from the records.
    pub fn decision(&self) -> Decision {
        let states = || self.standings.iter().map(|standing| standing.found.as_ref().map(|found| &found.record.state));
        match () {
            () if self.records().any(Record::is_torn) => Decision::Torn,
            () if states().any(|state| matches!(state, Some(State::Committed(_)))) => Decision::Committed,
            () if states().all(|state| state == Some(&State::Prepared)) => Decision::Committed,
            // Only after all have answered: a participant that has not may have committed.
            () if states().all(|state| state.is_some()) && states().any(|state| state == Some(&State::Aborted)) => Decision::Aborted,
            () => Decision::Open,
        }
    }

    fn records(&self) -> impl Iterator<Item = &Record> {
        self.standings.iter().filter_map(|standing| Some(&standing.found.as_ref()?.record))
    }

    /// What is left of the coordinator's lease, by the clocks of the shards; `None` if nothing is prepared.
    pub fn lease_left_ms(&self) -> Option<i64> {
        let left = self.records().filter(|record| record.state == State::Prepared).filter_map(|record| {
            let lease_ms = record.staged.as_ref()?.lease_ms;
            Some(i64::try_from(lease_ms).unwrap_or(i64::MAX).saturating_sub(record.age_ms))
        });
        left.max()
    }
}

impl Operator {
    /// The `count` oldest transactions of `scope` that started at least `least_age` ago.
    pub async fn overview(&self, scope: Scope, count: usize, least_age: Duration) -> Overview {
        let oldest = RefCell::new(Oldest { count, left_out: false, found: BTreeMap::new() });
        let newest_ms = self.shards.unix_ms().saturating_sub(least_age.as_millis() as u64);
        let note = |at: Participant, tid: TxnId| {
            if tid.start_ms <= newest_ms {
                oldest.borrow_mut().add(tid, at);
            }
        };
        let (map, spans) = (self.shards.upstreams.map(), RefCell::new(Vec::new()));
        let is_torn = |at: &Participant, record: Record| {
            let span = Span::noted_in(&record);
            // The scan can find a copy of the note at another node, such as a demoted primary that the map still lists.
            let owner = part::place(&map, at).and_then(|place| map.shard(place.shard));
            spans.borrow_mut().extend(owner.zip(span).map(|(shard, span)| (shard.name.clone(), span)));
            record.is_torn() && span.is_none()
        };
        let look = async |shard: ShardId| match scope {
            Scope::Prepared => self.inspector.prepared(shard).await.map(|found| found.into_iter().for_each(|(at, tid)| note(at, tid))),
            Scope::All | Scope::Torn => {
                let visit = async |met: Vec<FoundKey>| {
                    let records = met.into_iter().filter_map(|FoundKey { key, at }| Some((at, internal_keys::tid_of(&key)?)));
                    let is_listed = async |at: &Participant, tid| {
                        scope == Scope::All || {
                            let record = self.inspector.inspect(tid, at).await;
                            oldest.borrow_mut().left_out |= record.is_none();
                            record.is_some_and(|record| is_torn(at, record))
                        }
                    };
                    let listed = join_all(records.map(async |(at, tid)| is_listed(&at, tid).await.then_some((at, tid)))).await;
                    listed.into_iter().flatten().for_each(|(at, tid)| note(at, tid));
                    Walk::On
                };
                self.inspector.walk_records(shard, visit).await
            }
        };
        let looks = futures::future::join(join_all(map.ids().map(look)), async { scope != Scope::Torn || self.are_losses_noted().await });
        let looked = tokio::time::timeout(LOOK_TIME_MAX, looks).await;
        let Oldest { left_out, found, .. } = oldest.into_inner();
        let complete = !left_out && looked.is_ok_and(|(shards, are_noted)| are_noted && shards.iter().all(Option::is_some));
        let sightings = stream::iter(found.into_iter().map(|((_, tid), homes)| self.sight(tid, homes)));
        let mut transactions: Vec<TxnView> = sightings.buffered(SIGHTED_AT_ONCE).collect().await;
        transactions.retain(|view| scope != Scope::Prepared || view.lease_left_ms().is_some());
        transactions.retain(|view| view.records().all(|record| Span::noted_in(record).is_none()));
        Overview { complete, transactions, unvouched: merged(spans.take()) }
    }

    /// Whether each primary still has the history that this process knows, and all proxies have had time to note what earlier ones lost.
    async fn are_losses_noted(&self) -> bool {
        let begun = Instant::now();
        let have_told = self.losses.refresh_replication_ids().await;
        have_told && self.shards.topology.replication().last_doubt().is_none_or(|doubt| doubt + REPORT_TIME <= begun)
    }

    /// The state of `tid`; `None` if no shard has a record of it.
    pub async fn sighting(&self, tid: TxnId) -> Option<TxnView> {
        let homes = self.homes(tid).await;
        if homes.is_empty() { None } else { Some(self.sight(tid, homes).await) }
    }

    /// Resolves `tid`, even if its coordinator is still at work.
    pub async fn resolve_on_request(&self, tid: TxnId) -> Resolution {
        let Some(sighting) = self.sighting(tid).await else { return Resolution::Unknown };
        let staged = |standing: &&ParticipantView| {
            standing.found.as_ref().is_some_and(|found| found.record.staged.is_some() && !found.record.is_torn())
        };
        let Some(home) = sighting.standings.iter().find(staged) else {
            // If all have answered, there are only tombstones, so there is nothing to finish.
            let have_answered = sighting.standings.iter().all(|standing| standing.found.is_some());
            return if have_answered { Resolution::Aborted } else { Resolution::Unresolved };
        };
        let Some(resolving) = self.resolver.begin(tid, &home.participant, Vec::new()) else { return Resolution::Unresolved };
        match resolving.ended.await {
            Ok(Verdict::Committed) => Resolution::Committed,
            Ok(Verdict::Aborted) => Resolution::Aborted,
            // Another resolver was faster.
            Ok(Verdict::Finished) => Resolution::Unknown,
            Ok(Verdict::Foreign) | Err(_) => Resolution::Unresolved,
        }
    }

    /// Participants that have a record of `tid`: one whose record names all the others, or else every tombstone.
    async fn homes(&self, tid: TxnId) -> Vec<Participant> {
        let pattern = format!("__weft:*t:{tid}");
        let found = RefCell::new(Vec::new());
        let look = |shard: ShardId| {
            let (found, pattern) = (&found, &pattern);
            async move {
                let visit = async |met: Vec<FoundKey>| {
                    found.borrow_mut().extend(met.into_iter().filter(|met| internal_keys::tid_of(&met.key) == Some(tid)).map(|met| met.at));
                    Walk::On
                };
                self.inspector.walk(shard, pattern, Duration::ZERO, &Cell::default(), visit).await
            }
        };
        let mut looks: FuturesUnordered<_> = self.shards.upstreams.map().ids().map(look).collect();
        let _ = tokio::time::timeout(LOOK_TIME_MAX, async { while looks.next().await.is_some() {} }).await;
        found.take()
    }

    /// Asks all participants of `tid`, whose records were found at `homes`.
    async fn sight(&self, tid: TxnId, homes: Vec<Participant>) -> TxnView {
        let mut standings = join_all(homes.iter().map(|at| self.stand(tid, at))).await;
        let staged = standings.iter().filter_map(|standing| standing.found.as_ref()?.record.staged.as_ref());
        let staged = staged.max_by_key(|staged| staged.participants.len());
        let others: Vec<Participant> = staged.map(|staged| staged.participants.clone()).unwrap_or_default();
        let others = others.iter().filter(|at| !homes.contains(at));
        standings.extend(join_all(others.map(|at| self.stand(tid, at))).await);
        standings.sort_by(|one, other| one.participant.cmp(&other.participant));
        TxnView { tid, age_ms: self.shards.unix_ms().saturating_sub(tid.start_ms), standings }
    }

    async fn stand(&self, tid: TxnId, at: &Participant) -> ParticipantView {
        let map = self.shards.upstreams.map();
        let id = part::place(&map, at).map(|place| place.shard);
        let found = async {
            let request = Script::Show.call(&[internal_keys::record(at, tid)], &NO_ARGS);
            let reply = self.shards.target(at, None)?.eval(Proto::Resp2, Script::Show, &request).await.ok()?;
            answer(&reply).ok()
        };
        ParticipantView {
            participant: at.clone(),
            address: id.and_then(|id| map.shard(id)).map(|shard| shard.address.to_string()).unwrap_or_default(),
            found: async { self.inspector.unless_silent(id?, found).await }.await,
        }
    }
}

/// Sorts `spans`, and joins those of a shard that overlap. Each worker of each proxy notes its own.
fn merged(mut spans: Vec<(String, Span)>) -> Vec<(String, Span)> {
    spans.sort();
    spans.dedup_by(|(shard, span), (earlier_shard, earlier)| {
        let overlaps = shard == earlier_shard && span.from_ms <= earlier.until_ms;
        if overlaps {
            *earlier = earlier.union(*span);
        }
        overlaps
    });
    spans
}

/// Reads the script's answer.
fn answer(frame: &Bytes) -> Result<Found, Refusal> {
    crate::protocol::answer::error_or_lock(frame)?;
    let parts = elements(frame)?.ok_or_else(Refusal::malformed)?;
    let [names, record] = &parts[..] else { return Err(Refusal::malformed()) };
    let names = Value::parse(names)?;
    let names = names.items().ok_or_else(Refusal::malformed)?;
    Ok(Found { record: fence::answer(record)?, commands: names.iter().filter_map(Value::text).cloned().collect() })
}

/// The transactions with the earliest starts.
struct Oldest {
    /// The maximum number.
    count: usize,
    left_out: bool,
    /// Sorted by start, with the participants where records were found.
    found: BTreeMap<(u64, TxnId), Vec<Participant>>,
}

impl Oldest {
    fn add(&mut self, tid: TxnId, at: Participant) {
        let homes = self.found.entry((tid.start_ms, tid)).or_default();
        // SCAN may return a key twice.
        if !homes.contains(&at) {
            homes.push(at);
        }
        if self.found.len() > self.count {
            self.left_out = true;
            self.found.pop_last();
        }
    }
}

/// How long a scan for keys may take.
const LOOK_TIME_MAX: Duration = Duration::from_secs(10);

/// Only the proxy that has deleted a transaction's records can report its loss. An idle one takes 30 s to notice a new replication ID.
const REPORT_TIME: Duration = Duration::from_secs(35);

/// How many transactions are looked up at the same time.
const SIGHTED_AT_ONCE: usize = 16;

const NO_ARGS: [&[u8]; 0] = [];
