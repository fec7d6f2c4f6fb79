//! Finishes the transactions of a shard that is lost for good, at the participants that are left.
//!
//! A transaction is committed if the others prove that all were prepared. Otherwise it is aborted. Every proxy concludes the same from an
//! empty server in the lost one's place. The first commit or abort settles the verdict, so another run or any resolver can go on.

use std::collections::{BTreeMap, BTreeSet};

use super::Operator;
use crate::protocol::fence::Record;
use crate::protocol::{KeyLock, Participant, State, Step, TxnId};
use crate::state::Event;
use crate::step::{ParticipantDriver, foreign_terms};

/// A transaction with a lost participant.
#[derive(Debug)]
pub struct Stranded {
    /// The transaction.
    pub tid: TxnId,
    /// The records at the participants that are left.
    pub records: BTreeMap<Participant, Record>,
    /// The participants that these name and that are left, with or without a record.
    left: BTreeSet<Participant>,
    /// Whether every participant is known to have been prepared.
    pub is_committed: bool,
}

impl Stranded {
    /// Whether it holds locks at a participant that is left.
    pub fn is_prepared(&self) -> bool {
        self.records.values().any(|record| record.state == State::Prepared)
    }
}

impl Operator {
    /// The transactions with a participant that `is_lost`, from the records of the shards that are not `lost`. It writes nothing. `None` if
    /// one of these shards does not tell.
    pub async fn stranded(&self, lost: &[String], is_lost: impl Fn(&Participant) -> bool) -> Option<Vec<Stranded>> {
        let (map, mut found) = (self.shards.upstreams.map(), BTreeMap::<TxnId, BTreeMap<Participant, Record>>::new());
        for (id, _) in map.ids().zip(map.shards()).filter(|(_, shard)| !lost.contains(&shard.name)) {
            for (at, tid) in self.inspector.records(id).await? {
                let record = self.inspector.inspect(tid, &at).await?;
                found.entry(tid).or_default().insert(at, record);
            }
        }
        let stranded = found.into_iter().filter_map(|(tid, records)| {
            let lists = || records.values().filter_map(|record| Some(&record.staged.as_ref()?.participants));
            let (gone, left): (BTreeSet<_>, BTreeSet<_>) = lists().flatten().cloned().partition(&is_lost);
            let is_prepared = |at: &Participant| records.get(at).is_some_and(|record| record.state == State::Prepared);
            // A record may name only itself and the anchors, which prepare last.
            let is_committed = records.values().any(|record| matches!(record.state, State::Committed(_)))
                || lists().any(|named| named.iter().all(is_prepared));
            (!gone.is_empty()).then_some(Stranded { tid, records, left, is_committed })
        });
        Some(stranded.collect())
    }

    /// Commits or aborts `stranded` wherever it is prepared. Returns whether it is committed; `None` if a participant refuses for long.
    pub async fn finish_stranded(&self, stranded: &Stranded) -> Option<bool> {
        let (mut is_committed, mut prepared) = (stranded.is_committed, Vec::new());
        // The fences keep late prepares out, and show what a coordinator has done since.
        for at in &stranded.left {
            let (state, keys) = self.insist(stranded.tid, at, Vec::new(), Step::Fence).await?;
            is_committed |= matches!(state, State::Committed(_));
            prepared.extend((state == State::Prepared).then_some((at, keys)));
        }
        for (at, keys) in prepared {
            let (state, _) = self.insist(stranded.tid, at, keys, if is_committed { Step::Commit } else { Step::Abort }).await?;
            is_committed |= matches!(state, State::Committed(_));
        }
        Some(is_committed)
    }

    /// Sends `step` until `at` answers it. Returns the state there, and after a fence the record's keys.
    async fn insist(&self, tid: TxnId, at: &Participant, keys: Vec<KeyLock>, step: Step) -> Option<(State, Vec<KeyLock>)> {
        let kept = u32::try_from(self.shards.config.kept_reply_bytes_max).unwrap_or(u32::MAX);
        let (member, terms) = (ParticipantDriver::unknown(at.clone(), keys), foreign_terms(tid, kept));
        let answer = async {
            loop {
                match member.send(&self.shards, &terms, 0, step).await {
                    Event::Fence(_, record) => return (record.state, record.staged.map(|staged| staged.keys).unwrap_or_default()),
                    Event::Commit(_, state) | Event::Abort(_, state) => return (state, Vec::new()),
                    Event::Refused(.., refusal) => member.before_resend(&self.shards, refusal.kind).await,
                    _ => self.shards.pause(5).await,
                }
            }
        };
        tokio::time::timeout(self.shards.config.patience, answer).await.ok()
    }
}
