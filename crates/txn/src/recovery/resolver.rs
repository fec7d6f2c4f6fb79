//! Resolves the transactions of other proxies.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashSet, VecDeque};
use std::rc::Rc;
use std::time::{Duration, Instant};

use futures::StreamExt as _;
use futures::future::FutureExt as _;
use futures::stream::FuturesUnordered;
use tokio::sync::oneshot;
use weft_metrics::Counter;

use crate::protocol::{KeyLock, Participant, Step, TxnId};
use crate::recovery::losses::effects;
use crate::recovery::losses::journal::{Course, Journal};
use crate::shards::Shards;
use crate::state::{self, Action, Event, Verdict};
use crate::step::{ParticipantDriver, STEPS_AT_ONCE, foreign_terms};

/// Finishes transactions for their coordinators, by driving a [`state::Resolver`] for each.
pub(crate) struct Resolver {
    pub(super) shards: Rc<Shards>,
    /// The transactions that this worker is resolving.
    pub(super) resolving: Rc<RefCell<HashSet<TxnId>>>,
    /// Gets the transactions that it commits, because a shard may lose these too.
    pub(super) journal: Rc<RefCell<Journal>>,
}

impl Resolver {
    /// Resolves `tid`, which was found at `home` by its record, or by its lock on one of the keys `met`. Returns when the transaction blocks
    /// nothing at `home` any more, while other participants may still be told. Also returns when that takes longer than a command waits for a
    /// lock: the next transaction that meets the lock continues.
    pub(crate) async fn resolve(&self, tid: TxnId, home: &Participant, met: Vec<KeyLock>) {
        match self.begin(tid, home, met) {
            // An error means that the resolution ended without a release.
            Some(Resolving { released, ended }) => {
                if released.await.is_err() && ended.await == Ok(Verdict::Foreign) {
                    // Its locks stay. Pause before the next check: another proxy may understand the record.
                    tokio::time::sleep(FOREIGN_PAUSE).await;
                }
            }
            None => self.shards.pause(3).await,
        }
    }

    /// Begins to resolve `tid`; `None` while this worker is already resolving it.
    pub(crate) fn begin(&self, tid: TxnId, home: &Participant, met: Vec<KeyLock>) -> Option<Resolving> {
        let claim = Claim::new(self, tid)?;
        let (release, released) = oneshot::channel();
        let (end, ended) = oneshot::channel();
        let (home, journal) = (home.clone(), Rc::clone(&self.journal));
        self.shards.spawn(async move {
            let Claim { shards, tid, .. } = &claim;
            let (begun, mut seen) = (Instant::now(), Seen::default());
            let ended = tokio::time::timeout(shards.config.lock_wait_timeout, run(shards, *tid, &home, met, release, &mut seen)).await;
            if seen.has_committed {
                let parts = Vec::from_iter(seen.keys.iter().map(|(at, keys)| (at, &keys[..])));
                journal.borrow_mut().enter_keys(*tid, begun, &parts, Course::Resolved);
            }
            match ended {
                Ok(verdict) => {
                    match verdict {
                        Some(Verdict::Committed) => shards.counts.count(Counter::RecoveredCommitted),
                        Some(Verdict::Aborted) => shards.counts.count(Counter::RecoveredAborted),
                        Some(Verdict::Foreign) => {
                            tracing::error!(%tid, participant = %home, "the record of a transaction is of a format that this version does not know; only another version can resolve it");
                        }
                        Some(Verdict::Finished) | None => {}
                    }
                    tracing::info!(%tid, verdict = verdict.map(tracing::field::debug), "resolved a transaction that was left");
                    // The starter may not wait for the verdict.
                    let _ = verdict.map(|verdict| end.send(verdict));
                }
                Err(_) => tracing::warn!(%tid, "a transaction that was left cannot be resolved yet"),
            }
        });
        Some(Resolving { released, ended })
    }
}

/// A resolution in a task of its own: it continues when its starter is gone.
pub(crate) struct Resolving {
    /// The transaction blocks nothing any more where it was found.
    released: oneshot::Receiver<()>,
    /// How it ended; an error if it did not end in time.
    pub(crate) ended: oneshot::Receiver<Verdict>,
}

/// What a resolver has learnt. If the coordinator is dead, no other proxy could name the keys of a part that gets lost.
#[derive(Default)]
struct Seen {
    keys: BTreeMap<Participant, Vec<KeyLock>>,
    /// A participant has answered its commit.
    has_committed: bool,
}

/// The right to resolve a transaction in this worker: one resolver in each worker is enough.
struct Claim {
    shards: Rc<Shards>,
    resolving: Rc<RefCell<HashSet<TxnId>>>,
    tid: TxnId,
}

impl Claim {
    fn new(Resolver { shards, resolving, .. }: &Resolver, tid: TxnId) -> Option<Self> {
        let free = resolving.borrow_mut().insert(tid);
        free.then(|| {
            shards.counts.count(Counter::InDoubtBegan);
            Self { shards: Rc::clone(shards), resolving: Rc::clone(resolving), tid }
        })
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.resolving.borrow_mut().remove(&self.tid);
        self.shards.counts.count(Counter::InDoubtEnded);
    }
}

async fn run(
    shards: &Shards,
    tid: TxnId,
    home: &Participant,
    met: Vec<KeyLock>,
    release: oneshot::Sender<()>,
    seen: &mut Seen,
) -> Option<Verdict> {
    let kept = u32::try_from(shards.config.kept_reply_bytes_max).unwrap_or(u32::MAX);
    let terms = Rc::new(foreign_terms(tid, kept));
    let (mut machine, mut actions) = state::Resolver::new(home.clone(), met);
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
            seen.keys.entry(machine.participant(at).clone()).or_default();
            let terms = Rc::clone(&terms);
            steps.push(
                async move {
                    if let Some(refused) = refused {
                        member.before_resend(shards, refused).await;
                    }
                    if step == Step::Commit {
                        effects::seal(shards, tid, &member.batch.participant).await;
                    }
                    member.send(shards, &terms, at, step).await
                }
                .boxed_local(),
            );
        }
        let event = steps.next().await?;
        if let Event::Fence(at, record) = &event {
            seen.keys.extend(record.staged.iter().map(|staged| (machine.participant(*at).clone(), staged.keys.clone())));
        }
        seen.has_committed |= matches!(event, Event::Commit(..));
        (machine, actions) = machine.on(event);
        if release.is_some() && machine.has_released(home) {
            // The starter may have stopped waiting.
            let _ = release.take().map(|release| release.send(()));
        }
    }
}

/// The pause between two checks of a record that only another version of weft can resolve.
const FOREIGN_PAUSE: Duration = Duration::from_millis(500);
