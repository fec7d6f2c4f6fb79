//! Finds the parts of committed transactions that a shard has lost with its history. Applies them again, or notes them as torn.
//!
//! Others may have written the keys meanwhile. So a part is applied again only if its [tallies](super::tally) are still as the transaction
//! found them, and those of the other parts as it left them. Only the coordinator knows them. The other losses are [torn](super::torn).
//!
//! | The lost part | What weft does |
//! |---|---|
//! | is found during the commit | applies it again, unless it rests on values that were read and would replace a key. Then the client gets `TXNTORN` |
//! | is found later, and its transaction only used INCR, DECR, INCRBY, DECRBY, HINCRBY, LPUSH or RPUSH, without WATCH | applies it again, if none of those counters or lengths has changed since |
//! | is any other, or its weft has died | reports it, because applying it now could undo a later write |
//!
//! A repair happens only within ten minutes, and neither under `allkeys-*` nor after a reshard.

use futures::future::join_all;
use weft_metrics::Counter;
use weft_redis::resp::{Proto, Request};

use super::journal::{Course, Entry};
use super::{LossDetector, tally};
use crate::protocol::{Batch, KeyLock, Participant, State, Step, Terms, TxnId, participants_text, reapply};
use crate::state::Event;
use crate::step::{ParticipantDriver, Role, foreign_terms};

/// What a check has left of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Checked {
    /// All participants have it, or none.
    Whole,
    /// A participant lacks its part for good, and has the note of that.
    Torn,
    /// A shard or a lock was in the way.
    Later,
}

impl LossDetector {
    /// The numbers of those `participants` whose replication ID has `changed`, and that lack a part which another one has committed. `None`
    /// if that cannot be told yet.
    pub(crate) async fn find_losses(&self, tid: TxnId, participants: &[&Participant], changed: &[bool]) -> Option<Vec<usize>> {
        let doubtful = participants.iter().zip(changed).enumerate().filter(|(_, (_, changed))| **changed);
        let mut lost = Vec::new();
        for (index, record) in join_all(doubtful.map(async |(index, (at, _))| (index, self.inspector.inspect(tid, at).await))).await {
            match record?.state {
                State::Committed(_) => {}
                State::Gone | State::Aborted => lost.push(index),
                State::Prepared => {
                    self.resolver.resolve(tid, participants[index], Vec::new()).await;
                    return None;
                }
            }
        }
        if !lost.is_empty() {
            for at in participants.iter().filter(|at| !self.shards.is_removed(at)) {
                if self.has_effects(tid, at).await? {
                    return Some(lost);
                }
            }
        }
        Some(Vec::new())
    }

    /// Applies the `lost` parts of `entry` again where that is safe, and notes the others.
    pub(crate) async fn repair(&self, entry: &mut Entry, lost: &[usize]) -> Checked {
        if lost.is_empty() {
            return Checked::Whole;
        }
        let (batches, map, participants) = (entry.batches(), self.shards.upstreams.map(), Vec::from_iter(entry.participants().cloned()));
        if matches!(entry.course, Course::Resolved) {
            let lost = Vec::from_iter(lost.iter().map(|index| batches[*index].0.clone()));
            let is_over =
                self.complete_notes(entry.tid, &participants, &lost).await.is_some() || self.shards.is_older(entry.tid, self.committed_age);
            return if is_over { Checked::Torn } else { Checked::Later };
        }
        let terms = Terms { participants: participants_text(entry.participants()).into(), ..foreign_terms(entry.tid, 0) };
        // A missing record proves a missing effect only if no sweeper can have deleted it, and no eviction.
        let is_proven = entry.ended.elapsed() < self.committed_age && entry.switches == map.moves().switches;
        let Some(is_untouched) = self.is_untouched(&batches, lost).await else { return Checked::Later };
        let mut torn = Vec::new();
        for (_, (batch, _)) in batches.iter().enumerate().filter(|(index, _)| lost.contains(index)) {
            let facts =
                self.shards.primary_of(&batch.participant).and_then(|node| self.shards.topology.facts().get(node.address()).cloned());
            let is_safe = is_proven && is_untouched && facts.is_none_or(|facts| !facts.may_evict_records());
            // A part that wrote nothing only gets its record back, so that no sweeper takes it for lost.
            let is_safe = is_safe || !batch.keys.is_empty() && !batch.keys.iter().any(KeyLock::is_exclusive);
            // An operator may be mending what was reported.
            let is_safe = is_safe && !matches!(entry.course, Course::Torn(_));
            if is_safe {
                entry.course = Course::Repaired;
            }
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
        let mut tear = if let Course::Torn(tear) = &mut entry.course { std::mem::take(tear) } else { Box::default() };
        let noted = self.note(entry.tid, &participants, &torn, &mut tear).await;
        entry.course = Course::Torn(tear);
        noted.map_or(Checked::Later, |()| Checked::Torn)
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
        let member = ParticipantDriver::new(batch.clone(), Role::Free, 1, self.shards.abilities());
        for tries in 0..TRIES_MAX {
            match member.send(&self.shards, terms, 0, Step::Reapply).await {
                Event::Reapply(_, reapply::Answer::Found(State::Committed(_))) => return Checked::Whole,
                Event::Reapply(_, reapply::Answer::TooLate) => return Checked::Torn,
                Event::Reapply(_, reapply::Answer::Locked(locked)) if locked.lease_left_ms <= 0 => {
                    self.resolver.resolve(locked.owner, &batch.participant, batch.keys.clone()).await;
                }
                Event::Lost(..) => return Checked::Later,
                _ => self.shards.pause(tries).await,
            }
        }
        Checked::Later
    }
}

/// How often a part is sent before the journal goes on with the others.
const TRIES_MAX: u32 = 6;
