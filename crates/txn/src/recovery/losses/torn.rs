//! Notes torn transactions at the shards, so that every proxy lists them and one counts each.
//!
//! The proxy that writes a transaction's first note counts it. A shard may refuse the note, or lose it again. So the
//! [journal](super::journal) keeps the transaction until its notes are safe. Without a journal, the sweeper finds the loss by the other records.
//!
//! A note stays for seven days, or until a flush. Transactions that committed as a group are one entry. It may lack the keys of the lost
//! part, mostly because its weft has died.

use std::time::{Duration, Instant};

use weft_metrics::Counter;
use weft_redis::resp::{Proto, Value};
use weft_shards::upstream::UpstreamError;

use super::LossDetector;
use super::journal::{Course, FORGET_AFTER};
use crate::protocol::fence::Record;
use crate::protocol::{Batch, Participant, Script, State, Terms, TxnId, commit, parse_participants, participants_text, tear};
use crate::step::foreign_terms;

/// What this worker has done about a torn transaction.
#[derive(Default)]
pub(crate) struct Tear {
    /// The participants that have lost their parts, and have no note yet.
    pub(crate) unnoted: Vec<Participant>,
    count: Count,
}

/// Whether a torn transaction is counted.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Count {
    #[default]
    Open,
    /// The reply to a note was lost, so a note that is there may be this worker's.
    InDoubt,
    /// By this worker or by another.
    Done,
}

/// A transaction that the sweeper has found committed, and of which a shard may have lost its part.
pub(crate) struct Suspect {
    tid: TxnId,
    /// Where the sweeper has found its record.
    home: Participant,
    participants: Vec<Participant>,
    changed: Vec<bool>,
}

impl LossDetector {
    /// Notes that a coordinator has found the parts `lost` for good.
    pub(crate) async fn note_torn(&self, terms: &Terms, lost: &[Batch]) {
        let participants = parse_participants(&String::from_utf8_lossy(&terms.participants)).unwrap_or_default();
        let (begun, mut tear) = (Instant::now(), Tear::default());
        self.note(terms.tid, &participants, lost, &mut tear).await;
        let keys = |at: &Participant| lost.iter().find(|batch| batch.participant == *at).map_or(&[][..], |batch| &batch.keys);
        let parts = Vec::from_iter(participants.iter().map(|at| (at, keys(at))));
        self.journal.borrow_mut().enter_keys(terms.tid, begun, &parts, Course::Torn(tear.into()));
    }

    /// Notes at their participants that the parts `lost` of `tid` are lost for good. `tear` keeps those that have to be noted later.
    pub(crate) async fn note(&self, tid: TxnId, participants: &[Participant], lost: &[Batch], tear: &mut Tear) -> Option<()> {
        for Batch { participant, .. } in lost.iter().filter(|batch| !tear.unnoted.contains(&batch.participant)) {
            tracing::error!(%tid, %participant, "a shard lost its part of a committed transaction for good");
        }
        tear.unnoted = lost.iter().map(|batch| batch.participant.clone()).collect();
        // Another shard may have lost its part earlier.
        for at in participants.iter().filter(|at| lost.first().is_some_and(|first| first.participant != **at)) {
            if tear.count == Count::Open && !self.shards.is_removed(at) && self.inspector.inspect(tid, at).await?.is_torn() {
                tear.count = Count::Done;
            }
        }
        // All proxies write in the same order, so the first part decides which of them counts.
        for batch in lost {
            match (self.write_note(tid, participants, batch).await, tear.count) {
                (Ok(tear::Answer::Noted), Count::Open | Count::InDoubt) | (Ok(tear::Answer::Known), Count::InDoubt) => {
                    self.shards.counts.count(Counter::Torn);
                    tear.count = Count::Done;
                }
                (Ok(tear::Answer::Noted | tear::Answer::Known), _) => tear.count = Count::Done,
                (Ok(tear::Answer::Whole), _) => {}
                (Err(UpstreamError::MaybeApplied), Count::Open) => {
                    tear.count = Count::InDoubt;
                    return None;
                }
                (Err(_), _) => return None,
            }
        }
        tear.unnoted.clear();
        Some(())
    }

    /// Adds the keys of the parts `lost` to their notes; `None` until all have one.
    ///
    /// A resolver knows these keys. But it cannot tell a lost record from one that the coordinator is about to repair, or has deleted.
    pub(crate) async fn complete_notes(&self, tid: TxnId, participants: &[Participant], lost: &[Batch]) -> Option<()> {
        for batch in lost {
            self.inspector.inspect(tid, &batch.participant).await.filter(Record::is_torn)?;
            self.write_note(tid, participants, batch).await.ok()?;
        }
        Some(())
    }

    /// A note that the shard refuses counts as not sent.
    async fn write_note(&self, tid: TxnId, participants: &[Participant], lost: &Batch) -> Result<tear::Answer, UpstreamError> {
        let terms = Terms { participants: participants_text(participants).into(), ..foreign_terms(tid, 0) };
        let target = self.shards.target(&lost.participant, None).ok_or(UpstreamError::NotSent)?;
        tear::answer(&target.eval(Proto::Resp2, Script::Tear, &tear::request(&terms, lost)).await?).ok_or(UpstreamError::NotSent)
    }

    /// Whether a record of `tid` may be from a time of which a shard has lost writes.
    pub(crate) fn is_from_break(&self, tid: TxnId) -> bool {
        self.shards
            .moment(tid.start_ms)
            .is_some_and(|begun| self.shards.topology.replication().may_have_lost(&(begun..=begun + FORGET_AFTER)))
    }

    /// Enters the record of `tid` in the record index; `None` unless the shard takes that write.
    pub(crate) async fn enlist(&self, tid: TxnId, at: &Participant) -> Option<()> {
        let reply = self.shards.target(at, None)?.eval(Proto::Resp2, Script::Enlist, &commit::late_listing(tid, at)).await.ok()?;
        Value::parse(&reply).ok()?.integer().map(drop)
    }

    /// The transaction of the committed `record` at `home`, if one of its shards has lost it with its history.
    ///
    /// An older one may lack a record for another reason: its coordinator has died while it forgot it.
    pub(crate) async fn suspect(&self, tid: TxnId, home: &Participant, record: &Record) -> Option<Suspect> {
        let (begun, participants) = (self.shards.moment(tid.start_ms)?, record.staged.as_ref()?.participants.clone());
        let since = |at| self.shards.topology.replication().with(self.shards.primary_of(at)?.address(), |server| server.since);
        let during = begun..=begun + FORGET_AFTER;
        let may_lack = |since: Instant| self.shards.topology.replication().may_lack(since, &during);
        let changed = participants.iter().map(|at| since(at).is_some_and(may_lack)).collect();
        let suspect = Suspect { tid, home: home.clone(), participants, changed };
        // While the shard refuses writes, the coordinator has had no chance to apply the part again.
        self.enlist(tid, &self.unnoted_losses(&suspect).await.first()?.participant).await?;
        for at in suspect.participants.iter().filter(|at| !self.shards.is_removed(at)) {
            if is_anchor_of(&self.inspector.inspect(tid, at).await?, record) {
                return None;
            }
        }
        Some(suspect)
    }

    async fn unnoted_losses(&self, suspect: &Suspect) -> Vec<Batch> {
        let losses = self.find_losses(suspect.tid, &suspect.participants.iter().collect::<Vec<_>>(), &suspect.changed).await;
        let mut unnoted = Vec::new();
        for at in losses.unwrap_or_default().into_iter().map(|index| &suspect.participants[index]) {
            if self.inspector.inspect(suspect.tid, at).await.is_some_and(|record| !record.is_torn()) {
                unnoted.push(Batch::new(at.clone(), Vec::new(), Vec::new()));
            }
        }
        if unnoted.is_empty() || self.is_unforgotten(suspect).await { unnoted } else { Vec::new() }
    }

    /// Whether the home of `suspect` still has its record, although the coordinator could delete it there. A shard that pauses or refuses
    /// writes also has the records that are deleted everywhere else.
    async fn is_unforgotten(&self, Suspect { tid, home, .. }: &Suspect) -> bool {
        self.enlist(*tid, home).await.is_some()
            && self.inspector.inspect(*tid, home).await.is_some_and(|record| matches!(record.state, State::Committed(_)))
    }

    /// Notes the losses of `suspects` that last. A coordinator that forgets, and a flush, reach one shard after the other.
    pub(crate) async fn note_suspects(&self, suspects: Vec<Suspect>) {
        if !suspects.is_empty() {
            tokio::time::sleep(SECOND_LOOK).await;
        }
        for suspect in suspects {
            // The next round finds what is not noted now.
            self.note(suspect.tid, &suspect.participants, &self.unnoted_losses(&suspect).await, &mut Tear::default()).await;
        }
    }
}

/// Whether `other` is committed and names more participants than `record`. Only such an anchor shows all losses of their transaction.
pub(crate) fn is_anchor_of(other: &Record, record: &Record) -> bool {
    let named = |record: &Record| record.staged.as_ref().map(|staged| staged.participants.len());
    matches!(other.state, State::Committed(_)) && named(other) > named(record)
}

/// Long enough for a coordinator to connect to a shard that has come back, and to forget there.
const SECOND_LOOK: Duration = Duration::from_secs(5);
