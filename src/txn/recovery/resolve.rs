//! Resolves the transactions of other proxies, and forgets finished ones.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::{FutureExt as _, join_all};
use futures::stream::FuturesUnordered;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::metrics::Counter;
use crate::resp::Proto;
use crate::route::Site;
use crate::txn::coordinator::STEPS_AT_ONCE;
use crate::txn::engine::Engine;
use crate::txn::failpoint::{self, Deed, Moment};
use crate::txn::protocol::forget::{self, Age};
use crate::txn::protocol::{KeyLock, Participant, Script, TxnId, bundle, part};
use crate::txn::shards::durable::Confirmation;
use crate::txn::state::{Action, Resolver, Verdict};
use crate::txn::step::{ParticipantDriver, foreign_terms};
use crate::upstream::Node;

/// Resolves `tid`, which was found at `home` by its record, or by its lock on one of the keys `met`. Returns when the transaction blocks
/// nothing at `home` any more, while other participants may still be told. Also returns when that takes longer than a command waits for a
/// lock: the next transaction that meets the lock continues.
pub(in crate::txn) async fn resolve(engine: &Engine, tid: TxnId, home: &Participant, met: Vec<KeyLock>) {
    match begin(engine, tid, home, met) {
        // An error means that the resolution ended without a release.
        Some(Resolving { released, ended }) => {
            if released.await.is_err() && ended.await == Ok(Verdict::Foreign) {
                // Its locks stay. Pause before the next check: another proxy may understand the record.
                tokio::time::sleep(FOREIGN_PAUSE).await;
            }
        }
        None => engine.pause(3).await,
    }
}

/// A resolution in a task of its own: it continues when its starter is gone.
pub(in crate::txn) struct Resolving {
    /// The transaction blocks nothing any more where it was found.
    released: oneshot::Receiver<()>,
    /// How it ended; an error if it did not end in time.
    pub(in crate::txn) ended: oneshot::Receiver<Verdict>,
}

/// Begins to resolve `tid`; `None` while this worker is already resolving it.
pub(in crate::txn) fn begin(engine: &Engine, tid: TxnId, home: &Participant, met: Vec<KeyLock>) -> Option<Resolving> {
    let claim = Claim::new(engine.this.upgrade()?, tid)?;
    let (release, released) = oneshot::channel();
    let (end, ended) = oneshot::channel();
    let home = home.clone();
    engine.tasks.borrow_mut().spawn_local(async move {
        let Claim { engine, tid } = &claim;
        match tokio::time::timeout(engine.config.lock_wait_timeout, run(engine, *tid, &home, met, release)).await {
            Ok(verdict) => {
                match verdict {
                    Some(Verdict::Committed) => engine.counts.count(Counter::RecoveredCommitted),
                    Some(Verdict::Aborted) => engine.counts.count(Counter::RecoveredAborted),
                    Some(Verdict::Foreign) => {
                        tracing::error!(%tid, participant = %home, "the record of a transaction is of a format that this version does not know; only another version can resolve it");
                    }
                    Some(Verdict::Finished) | None => {}
                }
                tracing::info!(%tid, ?verdict, "resolved a transaction that was left");
                // The starter may not wait for the verdict.
                let _ = verdict.map(|verdict| end.send(verdict));
            }
            Err(_) => tracing::warn!(%tid, "a transaction that was left cannot be resolved yet"),
        }
    });
    Some(Resolving { released, ended })
}

/// The right to resolve a transaction in this worker: one resolver in each worker is enough.
struct Claim {
    engine: Rc<Engine>,
    tid: TxnId,
}

impl Claim {
    fn new(engine: Rc<Engine>, tid: TxnId) -> Option<Self> {
        let free = engine.resolving.borrow_mut().insert(tid);
        free.then(|| {
            engine.counts.count(Counter::InDoubtBegan);
            Self { engine, tid }
        })
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.engine.resolving.borrow_mut().remove(&self.tid);
        self.engine.counts.count(Counter::InDoubtEnded);
    }
}

async fn run(engine: &Engine, tid: TxnId, home: &Participant, met: Vec<KeyLock>, release: oneshot::Sender<()>) -> Option<Verdict> {
    let kept = u32::try_from(engine.config.kept_reply_bytes_max).unwrap_or(u32::MAX);
    let terms = Rc::new(foreign_terms(tid, kept));
    let (mut machine, mut actions) = Resolver::new(home.clone(), met);
    let mut release = Some(release);
    let (mut waiting, mut steps) = (VecDeque::new(), FuturesUnordered::new());
    loop {
        for action in actions {
            waiting.push_back(match action {
                Action::Send(at, step) => (at, step, None),
                Action::Resend(at, step, refused) => (at, step, Some(refused)),
                _ => return machine.verdict(),
            });
        }
        while steps.len() < STEPS_AT_ONCE
            && let Some((at, step, refused)) = waiting.pop_front()
        {
            let member = ParticipantDriver::unknown(machine.participant(at).clone(), machine.keys(at).to_vec());
            let terms = Rc::clone(&terms);
            steps.push(
                async move {
                    if let Some(refused) = refused {
                        member.prepare_again(engine, refused).await;
                    }
                    member.send(engine, &terms, at, step).await
                }
                .boxed_local(),
            );
        }
        let event = steps.next().await?;
        (machine, actions) = machine.on(event);
        if release.is_some() && machine.has_released(home) {
            // The starter may have stopped waiting.
            let _ = release.take().map(|release| release.send(()));
        }
    }
}

/// A committed transaction: when its records may be deleted, its participants, and which node answered each commit.
type Due = (Instant, TxnId, Rc<[(Participant, Rc<Node>)]>);

/// Committed transactions whose records will be deleted.
#[derive(Default)]
pub(in crate::txn) struct Forgettable(VecDeque<Due>);

impl Engine {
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
                let Some(target) = self.target(participant, None) else { continue };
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
        let (map, mut shards) = (self.upstreams.map(), BTreeMap::<Site, Vec<(&Participant, TxnId)>>::new());
        for (slot, tids) in participants.iter().filter(|(participant, _)| matches!(participant, Participant::Slot(..))) {
            if let Some(place) = part::place(&map, slot) {
                shards.entry(place.site()).or_default().extend(tids.iter().map(|tid| (*slot, *tid)));
            }
        }
        for records in shards.values().flat_map(|records| records.chunks(FORGET_SLOTS)) {
            let Some(target) = records.first().and_then(|(slot, _)| self.target(slot, None)) else { continue };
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
        if self.config.wait.is_off() || due.is_empty() {
            return due;
        }
        let mut nodes: Vec<&(Participant, Rc<Node>)> = Vec::new();
        for entry in due.iter().flat_map(|(.., answered)| answered.iter()) {
            if !nodes.iter().any(|(_, node)| Rc::ptr_eq(node, &entry.1)) {
                nodes.push(entry);
            }
        }
        let nodes: Vec<(Rc<Node>, Confirmation)> =
            join_all(nodes.into_iter().map(async |(participant, node)| (Rc::clone(node), self.confirm(node, participant).await))).await;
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

/// The pause between two checks of a record that only another version of weft can resolve.
const FOREIGN_PAUSE: Duration = Duration::from_millis(500);

/// How many records one script deletes, so that it does not block the shard for other clients.
const FORGET_BATCH: usize = 500;

/// The same where each record is at another slot.
const FORGET_SLOTS: usize = 100;
