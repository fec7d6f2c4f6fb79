//! Deletes the records of committed transactions, many at once.
//!
//! A transaction that has its record at only some shards looks like one that is [torn](super::torn). So all shards are asked at once. A
//! deletion is repeated if its shard has missed it, or gets another replication ID and so may have the records again.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use futures::future::join_all;
use futures::{StreamExt as _, stream};
use weft_redis::resp::{Pieces, Proto};
use weft_routing::route::Site;
use weft_settings::node_addr::NodeAddr;
use weft_shards::topology::{Need, Server};

use super::LossDetector;
use super::journal::{CHECKED_AT_ONCE, FORGET_AFTER};
use crate::failpoint::{self, Deed, Moment};
use crate::protocol::forget::{self, Age};
use crate::protocol::{Participant, Refusal, Refused, Script, State, TxnId, part};

/// The record of a transaction at one participant.
type Record = (Participant, TxnId);

/// The deletions that may have to be repeated, the oldest first.
#[derive(Default)]
pub(crate) struct Deletions {
    all: VecDeque<Deletion>,
    bytes: usize,
}

struct Deletion {
    records: Vec<Record>,
    sent: Instant,
    answered: Instant,
    /// The primary that has deleted them; none if they are still there.
    done_by: Option<NodeAddr>,
}

/// What is to become of a deletion.
enum Fate {
    /// Its shard has another replication ID.
    Undone,
    /// A failover or a restart could still undo it.
    Open,
    Final,
}

impl Deletion {
    fn size(&self) -> usize {
        size_of::<Self>() + size_of_val(&*self.records)
    }

    /// By what the process has last heard of the `server` that did it.
    fn fate_at(&self, server: &Server) -> Fate {
        if server.since > self.sent {
            return Fate::Undone;
        }
        let is_in_file = server.heard >= Some(self.answered + FORGET_AFTER);
        if is_in_file && server.replicas.need(self.sent, self.answered) == Need::None { Fate::Final } else { Fate::Open }
    }
}

impl Deletions {
    /// Beyond the limit, the oldest ones are left to the sweeper.
    fn push(&mut self, mut deletion: Deletion) {
        if !deletion.records.is_empty() {
            deletion.records.shrink_to_fit();
            self.bytes += deletion.size();
            self.all.push_back(deletion);
        }
        while self.bytes > BYTES_MAX {
            self.bytes -= self.all.pop_front().map_or(self.bytes, |oldest| oldest.size());
        }
    }
}

impl LossDetector {
    /// Deletes `records`, many with each request.
    pub(crate) async fn forget(&self, records: impl Iterator<Item = Record>, age: Age) {
        let (map, mut sites) = (self.shards.upstreams.map(), BTreeMap::<Site, Vec<Record>>::new());
        for (place, record) in records.filter_map(|record| Some((part::place(&map, &record.0)?, record))) {
            sites.entry(place.site()).or_default().push(record);
        }
        join_all(sites.into_iter().map(async |((shard, _), mut records)| {
            records.sort_by(|(one, _), (other, _)| one.cmp(other));
            let primary = self.shards.upstreams.primary(shard).map(|node| node.address().clone());
            let sent = Instant::now();
            let missed = self.forget_at_site(&records, age).await;
            let left = records.extract_if(.., |(at, _)| missed.binary_search(at).is_ok()).collect();
            let (mut deletions, answered) = (self.deletions.borrow_mut(), Instant::now());
            deletions.push(Deletion { records, sent, answered, done_by: primary });
            deletions.push(Deletion { records: left, sent, answered, done_by: None });
        }))
        .await;
    }

    /// Looks after the transactions that this worker has forgotten, for ever.
    pub async fn forget_again(&self) {
        tokio::join!(self.repeat_deletions(), self.follow_replication_ids());
    }

    /// Repeats the deletions that a shard has missed or may have lost, for ever. It asks no shard about the others.
    async fn repeat_deletions(&self) {
        loop {
            tokio::time::sleep(AGAIN_PAUSE).await;
            let (mut again, mut undone) = (Vec::new(), Vec::new());
            for deletion in self.deletions.take().all.into_iter().filter(|deletion| deletion.sent.elapsed() < self.committed_age) {
                let Some(primary) = &deletion.done_by else {
                    again.extend(deletion.records);
                    continue;
                };
                match self.shards.topology.replication().with(primary, |server| deletion.fate_at(server)) {
                    None | Some(Fate::Undone) => undone.push(deletion),
                    Some(Fate::Open) => self.deletions.borrow_mut().push(deletion),
                    Some(Fate::Final) => {}
                }
            }
            let mut checked = stream::iter(undone).map(|deletion| self.check(deletion)).buffer_unordered(CHECKED_AT_ONCE);
            while let Some(deletion) = checked.next().await {
                match deletion {
                    Ok(spare) => again.extend(spare),
                    Err(deletion) => self.deletions.borrow_mut().push(deletion),
                }
            }
            self.forget(again.into_iter().filter(|(_, tid)| !self.shards.is_older(*tid, self.committed_age)), Age::CommittedEverywhere)
                .await;
        }
    }

    /// The records of a `deletion` that a shard may have undone, if all can go again. Otherwise it has to wait.
    async fn check(&self, deletion: Deletion) -> Result<Vec<Record>, Deletion> {
        for (at, tid) in deletion.records.iter().filter(|(at, _)| self.shards.primary_of(at).is_some()) {
            if self.is_spare(*tid, at).await != Some(true) {
                return Err(deletion);
            }
        }
        Ok(deletion.records)
    }

    /// Whether no participant needs the record of `tid` at `home`. One that is back at *prepared* does, and is resolved.
    async fn is_spare(&self, tid: TxnId, home: &Participant) -> Option<bool> {
        let record = self.inspector.inspect(tid, home).await?;
        for at in record.staged.iter().flat_map(|staged| &staged.participants).filter(|at| !self.shards.is_removed(at)) {
            if self.inspector.inspect(tid, at).await?.state == State::Prepared {
                self.resolver.resolve(tid, at, Vec::new()).await;
                return Some(false);
            }
        }
        Some(true)
    }

    /// Deletes `records`, which are of one database of one shard, and sorted. Returns the participants that may still have some, sorted.
    async fn forget_at_site(&self, records: &[Record], age: Age) -> Vec<Participant> {
        let (mut missed, mut singly) = (Vec::new(), Vec::new());
        if self.shards.abilities().allow_undeclared_slots() && matches!(records.first(), Some((Participant::Slot(..), _))) {
            for bundle in records.chunks(FORGET_SLOTS) {
                let answer = match bundle.first() {
                    Some((slot, _)) if missed.is_empty() => {
                        self.send_forget(slot, Script::Forgets, &forget::request(bundle, true, age)).await
                    }
                    _ => None,
                };
                match answer {
                    Some(Ok(_)) => {}
                    // The script names no keys, so these are about the whole node.
                    None | Some(Err(Refusal { kind: Refused::Later | Refused::Moving, .. })) => missed.extend(bundle),
                    Some(_) => singly.push(bundle),
                }
            }
        } else {
            singly.push(records);
        }
        // With a round trip for each slot, records would come faster than they go.
        let participants = stream::iter(singly.into_iter().flat_map(|records| records.chunk_by(|one, other| one.0 == other.0)))
            .map(|records| self.forget_at(records, age));
        missed.extend(participants.buffer_unordered(FORGET_SLOTS).collect::<Vec<_>>().await.into_iter().flatten());
        missed.sort_by_key(|(at, _)| at);
        missed.into_iter().map(|(at, _)| at.clone()).collect()
    }

    /// Deletes `records`, which are of one participant. Returns the first one that may be left.
    async fn forget_at<'a>(&self, records: &'a [Record], age: Age) -> Option<&'a Record> {
        for batch in records.chunks(FORGET_BATCH) {
            let first = batch.first()?;
            let request = forget::request(batch, false, age);
            match self.send_forget(&first.0, Script::Forget, &request).await {
                Some(Ok(_)) => continue,
                Some(Err(Refusal { kind: Refused::Moved, .. })) => self.shards.topology.request_refresh(),
                Some(Err(_)) | None => {}
            }
            return Some(first);
        }
        None
    }

    /// The number that `script` answers at `participant`; `None` if its shard does not answer.
    async fn send_forget(&self, participant: &Participant, script: Script, request: &Pieces) -> Option<Result<u64, Refusal>> {
        let target = self.shards.target(participant, None)?;
        failpoint::hit(Moment::Before(Deed::Forget));
        let reply = target.eval(Proto::Resp2, script, request).await;
        failpoint::hit(Moment::After(Deed::Forget));
        Some(forget::answer(&reply.ok()?))
    }
}

/// How many records one script deletes, so that it does not block the shard for other clients.
const FORGET_BATCH: usize = 500;

/// The same where each record is at another slot, and how many participants of a shard are asked at once.
const FORGET_SLOTS: usize = 100;

/// Well within the time that a sweeper lets pass before it notes a loss.
const AGAIN_PAUSE: Duration = Duration::from_secs(1);

/// How much a worker keeps of its deletions.
const BYTES_MAX: usize = 32 * 1024 * 1024;
