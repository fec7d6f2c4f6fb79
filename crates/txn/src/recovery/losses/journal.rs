//! The transactions that this worker has committed or resolved, until no failover or restart can take a part of them.
//!
//! Five to eight seconds after its commit, the primaries of a transaction are asked for their replicas and their replication ID. Then:
//!
//! | what is found | the transaction |
//! |---|---|
//! | a primary does not answer | stays |
//! | a shard has another replication ID, or lacks the note of its loss | is [checked](super::repair), and begins its five seconds again |
//! | a replica that could be promoted lacks the commit | stays |
//! | otherwise | is [forgotten](super::forget) if nothing has happened to it, and leaves a [trail](super::unvouched) |
//!
//! A transaction stays for five minutes after a replica was last seen. No transaction stays for longer than `sweep.committed_age_ms`.

mod parts;

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::{Duration, Instant};

use futures::StreamExt as _;
use futures::future::join_all;
use weft_routing::slot_map::ShardId;
use weft_shards::topology::{Need, Server};
use weft_shards::upstream::{Confirmation, Node};

use self::parts::PackedParts;
use super::LossDetector;
use super::repair::Checked;
use super::torn::Tear;
use crate::protocol::forget::Age;
use crate::protocol::tear::Span;
use crate::protocol::{Batch, KeyLock, Participant, TxnId, part};
use crate::step::ParticipantDriver;

/// Committed transactions, the oldest first.
#[derive(Default)]
pub(crate) struct Journal {
    recent: VecDeque<Entry>,
    /// Those that had to stay when they were due.
    kept: VecDeque<Entry>,
    /// When these are next examined.
    kept_due: Option<Instant>,
    /// The size of the parts in `recent`.
    bytes: usize,
}

/// A committed transaction.
pub(crate) struct Entry {
    pub(crate) tid: TxnId,
    begun: Instant,
    pub(crate) ended: Instant,
    /// Each participant, and the node that has answered its commit.
    participants: Box<[(Participant, Option<Rc<Node>>)]>,
    /// How often static shards had given keys to each other.
    pub(crate) switches: u64,
    pub(crate) course: Course,
    parts: PackedParts,
}

/// What has happened to a committed transaction. Unless it is usual, its records are left to the sweeper.
pub(crate) enum Course {
    Usual,
    /// A part was sent again. That request may still arrive, and only the record keeps it from being applied twice.
    Repaired,
    /// This worker has committed it for another coordinator.
    Resolved,
    /// A part is lost for good. The records name the keys of the others.
    Torn(Box<Tear>),
}

impl Entry {
    pub(crate) fn participants(&self) -> impl Iterator<Item = &Participant> {
        self.participants.iter().map(|(participant, _)| participant)
    }

    /// The part of each participant, with its replies. It has commands only if it may be applied again.
    pub(crate) fn batches(&self) -> Vec<(Batch, Vec<i64>)> {
        self.parts.unpack(self.participants())
    }

    fn lacks_note(&self, at: &Participant) -> bool {
        matches!(&self.course, Course::Torn(tear) if tear.unnoted.contains(at))
    }

    fn size(&self) -> usize {
        size_of::<Self>() + size_of_val(&*self.participants) + self.parts.len()
    }
}

/// What is to become of an entry.
enum Fate {
    /// Its records are needed so much.
    Needed(Need),
    /// For each participant, whether its shard has got another replication ID.
    Doubtful(Vec<bool>),
}

impl LossDetector {
    /// Enters `tid`, which has `begun` then. Each of `members` has answered commit, with these `replies` if all are integers.
    pub(crate) fn committed(&self, tid: TxnId, begun: Instant, members: &[ParticipantDriver], replies: &[i64]) {
        let mut journal = self.journal.borrow_mut();
        let parts = PackedParts::of(members, replies, journal.room());
        journal.enter(Entry {
            tid,
            begun,
            ended: Instant::now(),
            participants: members.iter().map(|member| (member.batch.participant.clone(), member.reached())).collect(),
            switches: self.shards.upstreams.map().moves().switches,
            course: Course::Usual,
            parts,
        });
    }

    /// Forgets, checks or keeps the transactions that are due. To be called a few times a second.
    pub async fn forget_due(&self) {
        let now = Instant::now();
        // A repair must not wait: its keys may change.
        let is_urgent = |oldest: &Entry| self.shards.topology.replication().may_have_lost(&(oldest.begun..=now));
        let due = self.journal.borrow_mut().take_due(now, is_urgent);
        if due.is_empty() {
            return;
        }
        let answering = self.answering(&due).await;
        if answering.iter().any(|(_, is_confirmed)| !is_confirmed) {
            // Each wait in vain delays those of clients.
            self.journal.borrow_mut().kept_due = Some(Instant::now() + FORGET_AFTER);
        }
        let (mut safe, mut kept, mut doubtful) = (Vec::new(), Vec::new(), Vec::new());
        for (number, entry) in (1..).zip(due) {
            if number % JUDGED_AT_ONCE == 0 {
                tokio::task::yield_now().await;
            }
            match self.fate(&entry, &answering) {
                Fate::Needed(Need::None) => safe.push(entry),
                Fate::Needed(need) => kept.push((need, entry)),
                Fate::Doubtful(changed) => doubtful.push((entry, changed)),
            }
        }
        let mut bytes: usize = kept.iter().map(|(_, entry)| entry.size()).sum();
        for (need, entry) in kept {
            let size = entry.size();
            match (bytes > JOURNAL_BYTES_MAX, need) {
                (false, _) => self.journal.borrow_mut().kept.push_back(entry),
                // Its records stay at the shards, for the sweeper.
                (true, Need::Decision) => bytes -= size,
                (true, Need::Evidence | Need::None) => {
                    bytes -= size;
                    safe.push(entry);
                }
            }
        }
        safe.retain(|entry| matches!(entry.course, Course::Usual));
        self.leave_trails(&safe);
        let records = safe.into_iter().flat_map(|entry| entry.participants.into_iter().map(move |(at, _)| (at, entry.tid)));
        tokio::join!(self.forget(records, Age::Confirmed), self.check_all(doubtful));
    }

    /// Leaves one stretch for all of `forgotten` in the trail of each of their shards.
    fn leave_trails(&self, forgotten: &[Entry]) {
        let (map, mut shards) = (self.shards.upstreams.map(), BTreeMap::<ShardId, (&Participant, Span, Instant)>::new());
        for entry in forgotten {
            for (at, place) in entry.participants().filter_map(|at| Some((at, part::place(&map, at)?))) {
                let (_, span, ended) = shards.entry(place.shard).or_insert((at, Span::of(entry.tid), entry.ended));
                (*span, *ended) = (span.union(Span::of(entry.tid)), entry.ended.max(*ended));
            }
        }
        for (at, span, ended) in shards.into_values() {
            self.leave_trail(at, span, ended);
        }
    }

    /// The primaries of `entries` that answer now, each with whether the replicas and files that the configuration requires have everything.
    async fn answering(&self, entries: &[Entry]) -> Vec<(Rc<Node>, bool)> {
        let mut nodes: Vec<(Rc<Node>, Option<&Participant>)> = Vec::new();
        for (at, reached) in entries.iter().flat_map(|entry| &entry.participants) {
            let Some(node) = self.shards.primary_of(at) else { continue };
            // A wait delays those of clients, and a successor has to be checked first anyway.
            let waited = reached.as_ref().is_none_or(|reached| !self.is_succeeded(reached)).then_some(at);
            match nodes.iter_mut().find(|(known, _)| Rc::ptr_eq(known, &node)) {
                Some((_, known)) => *known = known.or(waited),
                None => nodes.push((node, waited)),
            }
        }
        let answers = join_all(nodes.into_iter().map(async |(node, waited)| {
            let is_confirmed = match waited {
                _ if !self.shards.config.wait.is_required() => true,
                Some(at) => self.shards.confirm(&node, at).await == Confirmation::Enough,
                None => false,
            };
            self.shards.look_at(&node).await.then_some((node, is_confirmed))
        }));
        let answers = answers.await;
        if answers.iter().any(Option::is_none) {
            self.shards.topology.request_refresh();
        }
        answers.into_iter().flatten().collect()
    }

    /// Whether `node` is no shard's primary any more.
    fn is_succeeded(&self, node: &Node) -> bool {
        node.is_closed() || self.shards.topology.replication().with(node.address(), |_| ()).is_none()
    }

    fn fate(&self, entry: &Entry, answering: &[(Rc<Node>, bool)]) -> Fate {
        let (mut need, mut changed) = (Need::None, Vec::new());
        for (index, (at, reached)) in entry.participants.iter().enumerate().filter(|(_, (at, _))| !self.shards.is_removed(at)) {
            let known = self.shards.primary_of(at).and_then(|node| {
                let (_, is_confirmed) = answering.iter().find(|(other, _)| Rc::ptr_eq(&node, other))?;
                let needed = |server: &Server| if *is_confirmed { server.replicas.need(entry.begun, entry.ended) } else { Need::Decision };
                self.shards.topology.replication().with(node.address(), |server| (server.since, needed(server)))
            });
            let Some((since, needed)) = known else { return Fate::Needed(Need::Decision) };
            // A worker may still use a primary for a moment after the process has learnt of its successor.
            if since > entry.begun || reached.as_ref().is_some_and(|node| self.is_succeeded(node)) || entry.lacks_note(at) {
                changed.resize(entry.participants.len(), false);
                changed[index] = true;
            }
            need = need.max(needed);
        }
        if changed.is_empty() { Fate::Needed(need) } else { Fate::Doubtful(changed) }
    }

    /// Looks at many transactions at once, and repairs them in the order of their commits.
    async fn check_all(&self, doubtful: Vec<(Entry, Vec<bool>)>) {
        let looks = futures::stream::iter(doubtful).map(async |(entry, changed)| {
            let begun = Instant::now();
            (begun, self.find_losses(entry.tid, &entry.participants().collect::<Vec<_>>(), &changed).await, entry)
        });
        let looks: Vec<_> = looks.buffered(CHECKED_AT_ONCE).collect().await;
        for (begun, losses, mut entry) in looks {
            let checked = match losses {
                Some(losses) => self.repair(&mut entry, &losses).await,
                None => Checked::Later,
            };
            let mut journal = self.journal.borrow_mut();
            match checked {
                // Another failover may take the repair or the note.
                Checked::Whole | Checked::Torn => {
                    if let Course::Torn(tear) = &mut entry.course {
                        tear.unnoted.clear();
                    }
                    (entry.begun, entry.ended) = (begun, Instant::now());
                    entry.participants.iter_mut().for_each(|(_, reached)| *reached = None);
                    journal.enter(entry);
                }
                Checked::Later => {
                    self.shards.topology.replication().note_unreported_loss();
                    journal.kept.push_back(entry);
                }
            }
        }
    }
}

impl Journal {
    /// Enters `tid`, of whose `parts` only the keys are known. This worker has `begun` its work on it then.
    pub(crate) fn enter_keys(&mut self, tid: TxnId, begun: Instant, parts: &[(&Participant, &[KeyLock])], course: Course) {
        self.enter(Entry {
            tid,
            begun,
            ended: Instant::now(),
            participants: parts.iter().map(|(at, _)| ((*at).clone(), None)).collect(),
            switches: 0,
            course,
            parts: PackedParts::of_keys(parts.iter().map(|(_, keys)| *keys), self.room()),
        });
    }

    fn enter(&mut self, entry: Entry) {
        self.bytes += entry.parts.len();
        self.recent.push_back(entry);
    }

    fn room(&self) -> usize {
        JOURNAL_BYTES_MAX.saturating_sub(self.bytes)
    }

    fn take_due(&mut self, now: Instant, is_urgent: impl FnOnce(&Entry) -> bool) -> Vec<Entry> {
        let mut due = Vec::new();
        if self.kept_due.is_none_or(|at| at <= now) {
            self.kept_due = Some(now + KEPT_PAUSE);
            due.extend(std::mem::take(&mut self.kept));
        }
        let count = self.recent.partition_point(|entry| entry.ended + FORGET_AFTER <= now);
        let is_few = (1..BATCH_MIN.min(self.recent.len())).contains(&count);
        if is_few && self.recent.front().is_some_and(|oldest| now < oldest.ended + FORGET_AFTER + LINGER && !is_urgent(oldest)) {
            return due;
        }
        self.bytes -= self.recent.range(..count).map(|entry| entry.parts.len()).sum::<usize>();
        due.extend(self.recent.drain(..count));
        due
    }
}

/// Longer than an append-only file with `appendfsync everysec` is behind. No server tells what its file has without being waited for.
pub(crate) const FORGET_AFTER: Duration = Duration::from_secs(5);

/// A look and a deletion cost a shard as much as a transaction. So a few transactions that are due wait so long for the next ones.
const LINGER: Duration = Duration::from_secs(3);
const BATCH_MIN: usize = 64;

/// The pause between two looks at the transactions that had to stay.
const KEPT_PAUSE: Duration = Duration::from_millis(500);

/// How much a worker keeps of the recent transactions' keys and commands, and as much again of those that had to stay.
const JOURNAL_BYTES_MAX: usize = 32 * 1024 * 1024;

/// After so many transactions the worker serves its clients. Very many stay while a replica is away.
const JUDGED_AT_ONCE: usize = 1024;

pub(crate) const CHECKED_AT_ONCE: usize = 64;
