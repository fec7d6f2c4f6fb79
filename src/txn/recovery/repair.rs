//! Finds the parts of committed transactions that a shard has lost with its history. Applies them again, or notes them as torn.
//!
//! Others may have written the keys meanwhile. So a part is applied again only if its [tallies](super::tally) are still as the transaction
//! found them, and those of the other parts as it left them. Only the coordinator knows them. The sweeper notes the losses of the others.

use std::time::{Duration, Instant};

use futures::future::join_all;

use super::journal::{Entry, FORGET_AFTER};
use super::{Recovery, tally};
use crate::metrics::Counter;
use crate::resp::{Proto, Request};
use crate::txn::protocol::fence::Record;
use crate::txn::protocol::{
    Batch, KeyLock, Participant, Script, State, Step, Terms, TxnId, internal_keys, participants_text, reapply, tear,
};
use crate::txn::state::Event;
use crate::txn::step::{ParticipantDriver, Role, foreign_terms};

/// What a check has left of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Checked {
    /// All participants have it, or none.
    Whole,
    /// A participant lacks its part for good.
    Torn,
    /// A shard or a lock was in the way.
    Later,
}

/// A transaction that the sweeper has found committed, and of which a shard may have lost its part.
pub(super) struct Suspect {
    tid: TxnId,
    participants: Vec<Participant>,
    changed: Vec<bool>,
}

impl Recovery {
    /// The numbers of those `participants` whose history has `changed`, and that lack a part which another one has committed. `None` if
    /// that cannot be told yet.
    pub(super) async fn find_losses(&self, tid: TxnId, participants: &[&Participant], changed: &[bool]) -> Option<Vec<usize>> {
        let doubtful = participants.iter().zip(changed).enumerate().filter(|(_, (_, changed))| **changed);
        let mut lost = Vec::new();
        for (index, record) in join_all(doubtful.map(async |(index, (at, _))| (index, self.inspect(tid, at).await))).await {
            match record?.state {
                State::Committed(_) => {}
                State::Gone | State::Aborted => lost.push(index),
                State::Prepared => {
                    self.resolve(tid, participants[index], Vec::new()).await;
                    return None;
                }
            }
        }
        if !lost.is_empty() {
            for at in participants.iter().filter(|at| !self.shards.is_removed(at)) {
                if self.is_witness(tid, at).await? {
                    return Some(lost);
                }
            }
        }
        Some(Vec::new())
    }

    /// Whether `at` has the effects of `tid`. A flush keeps the records that resolvers have committed, so these prove nothing.
    async fn is_witness(&self, tid: TxnId, at: &Participant) -> Option<bool> {
        if !matches!(self.inspect(tid, at).await?.state, State::Committed(_)) {
            return Some(false);
        }
        let is_resolved = Request::new(&[&b"SISMEMBER"[..], &internal_keys::resolved(at), tid.name().as_bytes()]);
        Some(self.shards.target(at, None)?.call(Proto::Resp2, &[is_resolved]).await.ok()?.pop()? != ":1\r\n")
    }

    /// Applies the `lost` parts of `entry` again where that is safe, and notes the others.
    pub(super) async fn repair(&self, entry: &mut Entry, lost: &[usize]) -> Checked {
        if lost.is_empty() {
            return Checked::Whole;
        }
        let (batches, map) = (entry.batches(), self.shards.upstreams.map());
        let terms = Terms { participants: participants_text(entry.participants()).into(), ..foreign_terms(entry.tid, 0) };
        // A missing record proves a missing effect only if no sweeper can have deleted it, and no eviction.
        let is_proven = entry.ended.elapsed() < self.committed_age && entry.switches == map.moves().switches;
        let Some(is_untouched) = self.is_untouched(&batches, lost).await else { return Checked::Later };
        let mut torn = Vec::new();
        for (_, (batch, _)) in batches.iter().enumerate().filter(|(index, _)| lost.contains(index)) {
            let facts = self.primary_of(&batch.participant).and_then(|node| self.shards.topology.facts().get(node.address()).cloned());
            let is_safe = is_proven && is_untouched && facts.is_none_or(|facts| !facts.may_evict_records());
            // A part that wrote nothing only gets its record back, so that no sweeper takes it for lost.
            let is_safe = is_safe || !batch.keys.is_empty() && !batch.keys.iter().any(KeyLock::is_exclusive);
            entry.is_repaired |= is_safe;
            match if is_safe { self.apply_again(&terms, batch).await } else { Checked::Torn } {
                Checked::Whole => {
                    self.shards.counts.count(Counter::Reapplied);
                    tracing::warn!(tid = %entry.tid, participant = %batch.participant, "a shard lost its part of a committed transaction; it is applied again");
                }
                Checked::Torn => torn.push(batch.clone()),
                Checked::Later => return Checked::Later,
            }
        }
        if torn.is_empty() {
            return Checked::Whole;
        }
        self.note_torn(&terms, &torn).await;
        Checked::Torn
    }

    /// Whether the `lost` ones of `parts` have the values from before the transaction, and the others those from after it.
    async fn is_untouched(&self, parts: &[(Batch, Vec<i64>)], lost: &[usize]) -> Option<bool> {
        for (index, (batch, replies)) in parts.iter().enumerate() {
            let Some(tallies) = tally::of(&batch.commands, replies).filter(|tallies| !tallies.is_empty()) else { return Some(false) };
            let reads: Vec<Request> = tallies.iter().map(|tally| tally.read.clone()).collect();
            let values = self.shards.target(&batch.participant, None)?.call(Proto::Resp2, &reads).await.ok()?;
            let expected = tallies.iter().map(|tally| Some(if lost.contains(&index) { tally.before } else { tally.after }));
            if !values.iter().map(tally::value).eq(expected) {
                return Some(false);
            }
        }
        Some(true)
    }

    async fn apply_again(&self, terms: &Terms, batch: &Batch) -> Checked {
        let member = ParticipantDriver::new(batch.clone(), Role::Contended, 1, self.shards.abilities());
        for tries in 0..TRIES_MAX {
            match member.send(&self.shards, terms, 0, Step::Reapply).await {
                Event::Reapply(_, reapply::Answer::Found(State::Committed(_))) => return Checked::Whole,
                Event::Reapply(_, reapply::Answer::TooLate) => return Checked::Torn,
                Event::Reapply(_, reapply::Answer::Locked(locked)) if locked.lease_left_ms <= 0 => {
                    self.resolve(locked.owner, &batch.participant, batch.keys.clone()).await;
                }
                Event::Lost(..) => return Checked::Later,
                _ => self.shards.pause(tries).await,
            }
        }
        Checked::Later
    }

    /// Notes at the participants of `lost` that these parts are lost for good. Counts and logs it, unless another proxy has.
    pub(in crate::txn) async fn note_torn(&self, terms: &Terms, lost: &[Batch]) {
        let note = async |batch: &Batch| {
            let target = self.shards.target(&batch.participant, None)?;
            tear::answer(&target.eval(Proto::Resp2, Script::Tear, &tear::request(terms, batch)).await.ok()?)
        };
        let answers = join_all(lost.iter().map(note)).await;
        for (batch, _) in lost.iter().zip(&answers).filter(|(_, answer)| **answer != Some(tear::Answer::Whole)) {
            tracing::error!(tid = %terms.tid, participant = %batch.participant, "a shard lost its part of a committed transaction for good");
        }
        // All proxies ask in the same order, so the first part decides which of them counts.
        let first = answers.iter().find(|answer| **answer != Some(tear::Answer::Whole));
        self.shards.counts.add(Counter::Torn, u64::from(matches!(first, Some(None | Some(tear::Answer::Noted)))));
    }

    /// Whether a record of `tid` may be from a time of which a shard has lost writes.
    pub(super) fn is_from_break(&self, tid: TxnId) -> bool {
        self.moment(tid.start_ms).is_some_and(|begun| self.shards.topology.replication().may_have_lost(&(begun..=begun + FORGET_AFTER)))
    }

    /// The moment at which the clock showed `unix_ms`.
    pub(super) fn moment(&self, unix_ms: u64) -> Option<Instant> {
        Instant::now().checked_sub(Duration::from_millis(self.shards.unix_ms().saturating_sub(unix_ms)))
    }

    /// The transaction of the committed `record`, if one of its shards has lost it with its history.
    ///
    /// An older one may lack a record for another reason: its coordinator has died while it forgot it.
    pub(super) async fn suspect(&self, tid: TxnId, record: &Record) -> Option<Suspect> {
        let (begun, participants) = (self.moment(tid.start_ms)?, record.staged.as_ref()?.participants.clone());
        let since = |at| self.shards.topology.replication().with(self.primary_of(at)?.address(), |server| server.since);
        let during = begun..=begun + FORGET_AFTER;
        let may_lack = |since: Instant| self.shards.topology.replication().may_lack(since, &during);
        let changed = participants.iter().map(|at| since(at).is_some_and(may_lack)).collect();
        let suspect = Suspect { tid, participants, changed };
        (!self.unnoted_losses(&suspect).await.is_empty()).then_some(suspect)
    }

    async fn unnoted_losses(&self, suspect: &Suspect) -> Vec<Batch> {
        let losses = self.find_losses(suspect.tid, &suspect.participants.iter().collect::<Vec<_>>(), &suspect.changed).await;
        let mut unnoted = Vec::new();
        for at in losses.unwrap_or_default().into_iter().map(|index| &suspect.participants[index]) {
            if self.inspect(suspect.tid, at).await.is_some_and(|record| !record.is_torn()) {
                unnoted.push(Batch { participant: at.clone(), keys: Vec::new(), commands: Vec::new() });
            }
        }
        unnoted
    }

    /// Notes the losses of `suspects` that last. A coordinator that forgets, and a flush, reach one shard after the other.
    pub(super) async fn note_suspects(&self, suspects: Vec<Suspect>) {
        if !suspects.is_empty() {
            tokio::time::sleep(SECOND_LOOK).await;
        }
        for suspect in suspects {
            let terms = Terms { participants: participants_text(suspect.participants.iter()).into(), ..foreign_terms(suspect.tid, 0) };
            self.note_torn(&terms, &self.unnoted_losses(&suspect).await).await;
        }
    }
}

/// How often a part is sent before the journal goes on with the others.
const TRIES_MAX: u32 = 6;

/// Long enough for a coordinator to connect to a shard that has come back, and to forget there.
const SECOND_LOOK: Duration = Duration::from_secs(5);
