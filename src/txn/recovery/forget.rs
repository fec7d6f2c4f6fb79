//! Deletes the records of committed transactions, many at once.
//!
//! All shards are asked at once. While a transaction has records at only some of them, it looks like one that is [torn](super::repair).

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use futures::{StreamExt as _, stream};

use super::Recovery;
use crate::resp::{Pieces, Proto};
use crate::route::Site;
use crate::txn::failpoint::{self, Deed, Moment};
use crate::txn::protocol::forget::{self, Age};
use crate::txn::protocol::{Participant, Refusal, Script, TxnId, bundle, part};

impl Recovery {
    /// Deletes `records`, many with each request. Returns the participants that may still have some.
    pub(super) async fn forget<'a>(&self, records: impl Iterator<Item = (&'a Participant, TxnId)>) -> BTreeSet<Participant> {
        let mut participants: BTreeMap<&Participant, Vec<TxnId>> = BTreeMap::new();
        records.for_each(|(participant, tid)| participants.entry(participant).or_default().push(tid));
        let mut missed = BTreeSet::new();
        if self.shards.abilities().allow_undeclared_slots() {
            missed = self.forget_at_slots(&mut participants).await;
        }
        let forget_at = async |(participant, tids): (&'a Participant, Vec<TxnId>)| {
            for tids in tids.chunks(FORGET_BATCH) {
                let request = forget::request(tids, participant, Age::CommittedEverywhere);
                if !matches!(self.send_forget(participant, Script::Forget, &request).await, Some(Ok(_))) {
                    return Some(participant).filter(|at| !self.shards.is_removed(at));
                }
            }
            None
        };
        // With a round trip for each slot, records would come faster than they go.
        let answers: Vec<_> = stream::iter(participants).map(&forget_at).buffer_unordered(FORGET_SLOTS).collect().await;
        missed.extend(answers.into_iter().flatten().cloned());
        missed
    }

    /// Deletes the records at the slots among `participants`, many with each request. Returns the slots whose node has not answered.
    ///
    /// A slot stays in `participants` only if its request was refused, or has met a slot that moves. It then needs a request of its own.
    async fn forget_at_slots(&self, participants: &mut BTreeMap<&Participant, Vec<TxnId>>) -> BTreeSet<Participant> {
        let (map, mut shards) = (self.shards.upstreams.map(), BTreeMap::<Site, Vec<(&Participant, TxnId)>>::new());
        for (slot, tids) in participants.iter().filter(|(participant, _)| matches!(participant, Participant::Slot(..))) {
            if let Some(place) = part::place(&map, slot) {
                shards.entry(place.site()).or_default().extend(tids.iter().map(|tid| (*slot, *tid)));
            }
        }
        let answers = join_all(shards.values().map(async |records| {
            let mut refused = Vec::new();
            for records in records.chunks(FORGET_SLOTS) {
                if !matches!(self.send_forget(records.first()?.0, Script::Forgets, &bundle::forgets(records)).await?, Ok(0)) {
                    refused.extend(records.iter().map(|(slot, _)| *slot));
                }
            }
            Some(refused)
        }));
        let (mut missed, mut refused) = (BTreeSet::new(), BTreeSet::new());
        for (records, answer) in shards.values().zip(answers.await) {
            match answer {
                Some(slots) => refused.extend(slots),
                None => missed.extend(records.iter().map(|(slot, _)| (*slot).clone())),
            }
        }
        shards.values().flatten().filter(|(slot, _)| !refused.contains(slot)).for_each(|(slot, _)| drop(participants.remove(slot)));
        missed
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

/// The same where each record is at another slot, and how many participants are asked at once.
const FORGET_SLOTS: usize = 100;
