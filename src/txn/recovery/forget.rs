//! Deletes the records of committed transactions, many at once.

use std::collections::BTreeMap;

use futures::{StreamExt as _, stream};

use super::Recovery;
use crate::resp::Proto;
use crate::route::Site;
use crate::txn::failpoint::{self, Deed, Moment};
use crate::txn::protocol::forget::{self, Age};
use crate::txn::protocol::{Participant, Script, TxnId, bundle, part};

impl Recovery {
    /// Deletes `records`, many with each request.
    pub(super) async fn forget(&self, records: impl Iterator<Item = (&Participant, TxnId)>) {
        let mut participants: BTreeMap<&Participant, Vec<TxnId>> = BTreeMap::new();
        records.for_each(|(participant, tid)| participants.entry(participant).or_default().push(tid));
        if self.shards.abilities().allow_undeclared_slots() {
            self.forget_at_slots(&mut participants).await;
        }
        let forget_at = async |(participant, tids): (&Participant, Vec<TxnId>)| {
            for tids in tids.chunks(FORGET_BATCH) {
                let Some(target) = self.shards.target(participant, None) else { continue };
                let request = forget::request(tids, participant, Age::CommittedEverywhere);
                // The sweeper later deletes by age what this does not.
                failpoint::hit(Moment::Before(Deed::Forget));
                let _ = target.eval(Proto::Resp2, Script::Forget, &request).await;
                failpoint::hit(Moment::After(Deed::Forget));
            }
        };
        // With a round trip for each slot, records would come faster than they go.
        let at_once = if self.shards.abilities().keep_to_one_slot() { FORGET_SLOTS } else { 1 };
        stream::iter(participants).for_each_concurrent(at_once, &forget_at).await;
    }

    /// Deletes the records at the slots among `participants`, many with each request, and removes these slots from it.
    async fn forget_at_slots(&self, participants: &mut BTreeMap<&Participant, Vec<TxnId>>) {
        let (map, mut shards) = (self.shards.upstreams.map(), BTreeMap::<Site, Vec<(&Participant, TxnId)>>::new());
        for (slot, tids) in participants.iter().filter(|(participant, _)| matches!(participant, Participant::Slot(..))) {
            if let Some(place) = part::place(&map, slot) {
                shards.entry(place.site()).or_default().extend(tids.iter().map(|tid| (*slot, *tid)));
            }
        }
        for records in shards.values().flat_map(|records| records.chunks(FORGET_SLOTS)) {
            let Some(target) = records.first().and_then(|(slot, _)| self.shards.target(slot, None)) else { continue };
            failpoint::hit(Moment::Before(Deed::Forget));
            let reply = target.eval(Proto::Resp2, Script::Forgets, &bundle::forgets(records)).await;
            failpoint::hit(Moment::After(Deed::Forget));
            // After a refusal, each slot gets a request of its own.
            if !matches!(&reply, Ok(reply) if forget::answer(reply).is_err()) {
                records.iter().for_each(|(slot, _)| drop(participants.remove(slot)));
            }
        }
    }
}

/// How many records one script deletes, so that it does not block the shard for other clients.
const FORGET_BATCH: usize = 500;

/// The same where each record is at another slot.
const FORGET_SLOTS: usize = 100;
