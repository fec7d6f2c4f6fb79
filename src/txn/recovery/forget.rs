//! Deletes the records of this worker's committed transactions, a little later and many at once.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::Instant;

use super::Recovery;
use crate::resp::Proto;
use crate::route::Site;
use crate::txn::failpoint::{self, Deed, Moment};
use crate::txn::protocol::forget::{self, Age};
use crate::txn::protocol::{Participant, Script, TxnId, bundle, part};
use crate::txn::shards::durable::Confirmation;
use crate::txn::step::ParticipantDriver;
use crate::upstream::Node;

/// A committed transaction: when its records may be deleted, its participants, and which node answered each commit.
type Due = (Instant, TxnId, Rc<[(Participant, Rc<Node>)]>);

/// Committed transactions whose records will be deleted.
#[derive(Default)]
pub(super) struct Forgettable(VecDeque<Due>);

impl Recovery {
    /// Deletes the records of `tid` at the participants of `members` a little later. Each of them has answered commit.
    pub(in crate::txn) fn forget(&self, tid: TxnId, members: &[ParticipantDriver]) {
        let answered = members.iter().filter_map(|member| Some((member.batch.participant.clone(), member.reached()?)));
        self.forgettable.borrow_mut().0.push_back((Instant::now() + FORGET_AFTER, tid, answered.collect()));
    }

    /// Deletes the records that are due, many with each request. To be called a few times a second.
    pub async fn forget_due(&self) {
        let now = Instant::now();
        let due: Vec<Due> = {
            let mut forgettable = self.forgettable.borrow_mut();
            let count = forgettable.0.partition_point(|(due, ..)| *due <= now);
            forgettable.0.drain(..count).collect()
        };
        let mut participants: BTreeMap<&Participant, Vec<TxnId>> = BTreeMap::new();
        let confirmed = self.confirmed_everywhere(due).await;
        for (_, tid, answered) in &confirmed {
            answered.iter().for_each(|(participant, _)| participants.entry(participant).or_default().push(*tid));
        }
        self.forget_at_slots(&mut participants).await;
        for (participant, tids) in participants {
            for tids in tids.chunks(FORGET_BATCH) {
                let Some(target) = self.shards.target(participant, None) else { continue };
                let request = forget::request(tids, participant, Age::CommittedEverywhere);
                // The sweeper later deletes by age what this does not.
                failpoint::hit(Moment::Before(Deed::Forget));
                let _ = target.eval(Proto::Resp2, Script::Forget, &request).await;
                failpoint::hit(Moment::After(Deed::Forget));
            }
        }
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
            // Some services run no script without keys. There each slot gets a request of its own.
            if !matches!(&reply, Ok(reply) if forget::answer(reply).is_err()) {
                records.iter().for_each(|(slot, _)| drop(participants.remove(slot)));
            }
        }
    }

    /// Those of `due` whose commits replicas have confirmed at all participants, as far as configured. If too few replicas have confirmed,
    /// the transaction will be due again.
    ///
    /// If the node that answered the commit is lost, the commit may be lost, too. A participant that is rewound to *prepared* must find
    /// what the others know. So these records are left to the sweeper, which checks all participants.
    async fn confirmed_everywhere(&self, due: Vec<Due>) -> Vec<Due> {
        if self.shards.config.wait.is_off() || due.is_empty() {
            return due;
        }
        let mut nodes: Vec<&(Participant, Rc<Node>)> = Vec::new();
        for entry in due.iter().flat_map(|(.., answered)| answered.iter()) {
            if !nodes.iter().any(|(_, node)| Rc::ptr_eq(node, &entry.1)) {
                nodes.push(entry);
            }
        }
        let nodes: Vec<(Rc<Node>, Confirmation)> =
            join_all(nodes.into_iter().map(async |(participant, node)| (Rc::clone(node), self.shards.confirm(node, participant).await)))
                .await;
        let said = |node: &Rc<Node>| nodes.iter().find(|(other, _)| Rc::ptr_eq(node, other)).map(|(_, confirmation)| *confirmation);
        let all = |answered: &[(Participant, Rc<Node>)], wanted: &[Confirmation]| {
            answered.iter().all(|(_, node)| said(node).is_some_and(|confirmation| wanted.contains(&confirmation)))
        };
        let (confirmed, others): (Vec<_>, Vec<_>) = due.into_iter().partition(|(.., answered)| all(answered, &[Confirmation::Enough]));
        let again = Instant::now() + FORGET_AFTER;
        let later = others.into_iter().filter(|(.., answered)| all(answered, &[Confirmation::Enough, Confirmation::TooFew]));
        self.forgettable.borrow_mut().0.extend(later.map(|(_, tid, answered)| (again, tid, answered)));
        confirmed
    }
}

/// Not at once: after a failover that rolls one shard back to *prepared*, the others must still show the commit.
const FORGET_AFTER: Duration = Duration::from_secs(5);

/// How many records one script deletes, so that it does not block the shard for other clients.
const FORGET_BATCH: usize = 500;

/// The same where each record is at another slot.
const FORGET_SLOTS: usize = 100;
