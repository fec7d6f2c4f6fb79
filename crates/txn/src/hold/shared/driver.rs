//! The task of one shared hold: it asks for the locks, sends the calls that run and release, and renews the lease.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;

use bytes::Bytes;
use futures::future::{LocalBoxFuture, join_all};
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use tokio::sync::{Notify, oneshot};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep};
use weft_metrics::Counter;
use weft_redis::resp::{Pieces, Proto, elements};
use weft_routing::route::Place;
use weft_shards::upstream::UpstreamError;

use super::table::{Ending, Indices, Release, Table};
use crate::failpoint::{self, Deed, Moment};
use crate::hold::bundles::{self, Bundling};
use crate::hold::{give_back, renew};
use crate::outcome::ExecError;
use crate::protocol::bundle::{self, DONE, Taken, Unlocking};
use crate::protocol::shared_hold::{self, Chain, STEP_VALUES_MAX, Step};
use crate::protocol::{Batch, Script, Terms, hold};
use crate::wait::Waits;

/// The locks that one transaction ID has in one database of one shard.
pub(super) struct SharedHold {
    pub(super) waits: Rc<Waits>,
    /// Any place there.
    place: Place,
    pub(super) terms: Terms,
    pub(super) table: RefCell<Table>,
    /// How many claims it has had, and how many of these still exist.
    pub(super) claims: Cell<u32>,
    pub(super) live_claims: Cell<u32>,
    pub(super) is_answered: Cell<bool>,
    pub(super) answered: Notify,
    /// The chains for the next call.
    pub(super) due: RefCell<Vec<Run>>,
    /// Notified when a chain is due, a lock is no longer used, or the last claim has gone.
    pub(super) work: Notify,
}

/// A chain that is to run.
pub(super) struct Run {
    pub(super) member: usize,
    pub(super) chain: Chain,
    /// The index of a lock for each of its uses.
    pub(super) locks: Indices,
    /// These uses end when it has run.
    pub(super) releases: bool,
    pub(super) answer: oneshot::Sender<Result<Vec<Bytes>, ExecError>>,
}

impl SharedHold {
    pub(super) fn new(waits: &Rc<Waits>, place: Place, terms: Terms) -> Self {
        Self {
            waits: Rc::clone(waits),
            place,
            terms,
            table: RefCell::default(),
            claims: Cell::new(0),
            live_claims: Cell::new(0),
            is_answered: Cell::new(false),
            answered: Notify::new(),
            due: RefCell::default(),
            work: Notify::new(),
        }
    }

    /// Asks for the locks, and serves the claims until all locks are released. The hold takes no new claim from now on.
    pub(super) async fn drive(&self) {
        self.take_locks().await;
        self.is_answered.set(true);
        self.answered.notify_waiters();
        let interval = self.waits.shards.config.lease / 4;
        let mut renewal = pin!(sleep(interval));
        let mut calls = FuturesUnordered::new();
        loop {
            self.begin_calls(&mut calls);
            if calls.is_empty() && self.live_claims.get() == 0 {
                return;
            }
            tokio::select! {
                biased;
                Some(()) = calls.next() => {}
                // The other sessions that have woken in this turn join the same call.
                () = self.work.notified() => yield_now().await,
                () = &mut renewal => {
                    renewal.as_mut().reset(Instant::now() + interval);
                    let held = self.table.borrow().all_held();
                    calls.push(async move { renew(&self.waits.shards, &self.terms, held.iter()).await }.boxed_local());
                }
            }
        }
    }

    async fn take_locks(&self) {
        let shards = &self.waits.shards;
        let questions = self.table.borrow_mut().questions();
        shards.counts.add(Counter::WaySharedHold, u64::from(self.claims.get() > 1));
        failpoint::hit(Moment::Before(Deed::Hold));
        let answers = if super::may_share(shards) {
            self.take_free_locks(&questions).await
        } else {
            join_all(questions.iter().map(|batch| self.take_all_locks(batch))).await
        };
        failpoint::hit(Moment::After(Deed::Hold));
        let may_vanish = shards.abilities().evicts || !super::may_share(shards);
        let mut table = self.table.borrow_mut();
        for (member, answer) in answers.into_iter().enumerate() {
            table.note_answer(member, answer, may_vanish);
        }
    }

    /// The answer of each participant, or `None` if it is lost.
    async fn take_free_locks(&self, questions: &[Batch]) -> Vec<Option<Taken>> {
        let request = bundle::free_holds(&self.terms, &Vec::from_iter(questions));
        match self.call(Script::Holds, &request).await {
            Ok(answers) => (0..questions.len()).map(|member| Some(answers.get(member).map_or(Taken::None, Taken::read))).collect(),
            Err(_) => questions.iter().map(|_| None).collect(),
        }
    }

    /// Asks one participant for all of its locks, with a script that declares its keys.
    async fn take_all_locks(&self, batch: &Batch) -> Option<Taken> {
        let Some(target) = self.waits.shards.target(&batch.participant, None) else { return Some(Taken::None) };
        let reply = target.eval(Proto::Resp2, Script::Hold, &hold::request(&self.terms, batch, false)).await.ok()?;
        Some(if matches!(hold::answer(&reply).ok()?, hold::Answer::Held) { Taken::All } else { Taken::None })
    }

    /// Begins the calls for the chains that are due, and for the locks that are no longer used.
    fn begin_calls<'a>(&'a self, calls: &mut FuturesUnordered<LocalBoxFuture<'a, ()>>) {
        for runs in divide(self.due.take()) {
            calls.push(self.run(runs).boxed_local());
        }
        let mut kinds: [Vec<Release>; 3] = Default::default();
        for release in self.table.borrow_mut().begin_releases() {
            kinds[usize::from(release.is_last) + usize::from(release.is_unsure)].push(release);
        }
        for releases in kinds.into_iter().filter(|releases| !releases.is_empty()) {
            calls.push(self.release(releases).boxed_local());
        }
    }

    /// Begins the call for the `runs` of each member.
    fn run(&self, runs: BTreeMap<usize, Vec<Run>>) -> impl Future<Output = ()> {
        let mut table = self.table.borrow_mut();
        let mut releases = Vec::with_capacity(runs.len());
        for (member, own) in &runs {
            let uses = own.iter().filter(|run| run.releases).flat_map(|run| &run.locks);
            releases.push(table.begin_call(*member, uses.copied().collect()));
        }
        let mut steps = Vec::with_capacity(runs.len());
        for (release, own) in releases.iter().zip(runs.values()) {
            let used = own.iter().flat_map(|run| &run.locks).map(|index| &table.locks[*index].lock);
            steps.push(Step {
                at: &table.members[release.member].at,
                chains: own.iter().map(|run| &run.chain).collect(),
                written: used.filter(|lock| lock.is_exclusive()).map(|lock| &lock.key[..]).collect(),
                released: release.locks.iter().map(|index| &table.locks[*index].lock).collect(),
                is_last: release.is_last,
            });
        }
        let request = shared_hold::request(self.terms.tid, &steps, self.terms.proto);
        drop(steps);
        drop(table);
        async move {
            let mut answer = self.call(Script::Held, &request).await.map(Vec::into_iter);
            let has_not_run = answer.as_ref().is_ok_and(|answer| answer.len() == 0);
            for (release, own) in releases.iter().zip(runs.into_values()) {
                let done = answer.as_mut().ok().and_then(|answer| shared_hold::read(answer, own.iter().map(|run| &run.chain)));
                self.finish(release, own, done, has_not_run);
            }
        }
    }

    /// Answers the `runs` of one member with what the script has `done` there.
    fn finish(&self, release: &Release, runs: Vec<Run>, done: Option<shared_hold::Done>, has_not_run: bool) {
        let (ending, results) = match done {
            Some(done) => {
                let has_run_all = runs.iter().zip(&done.replies).all(|(run, replies)| replies.len() == run.chain.len());
                let ending = match (has_run_all, done.has_released) {
                    (false, _) => Ending::Kept,
                    (true, true) => Ending::Released,
                    (true, false) => Ending::Unknown,
                };
                (ending, done.replies.into_iter().map(Ok).collect())
            }
            None if has_not_run => (Ending::Kept, vec![Ok(Vec::new()); runs.len()]),
            None => (Ending::Unknown, vec![Err(ExecError::OutcomeUnknown); runs.len()]),
        };
        self.table.borrow_mut().end_call(release, ending);
        for (run, result) in runs.into_iter().zip(results) {
            // The client's session may have ended.
            let _ = run.answer.send(result);
        }
    }

    /// Makes `releases`, which are all of one kind.
    async fn release(&self, releases: Vec<Release>) {
        let batches = Vec::from_iter(releases.iter().map(|release| self.table.borrow().batch(release.member, &release.locks)));
        let answers = if releases[0].is_unsure {
            let careful = bundles::Release { tid: self.terms.tid, bundling: Bundling::Always, is_intact: false };
            give_back(&self.waits, careful, batches.into()).await;
            vec![Bytes::from_static(DONE); releases.len()]
        } else {
            let unlocking = if releases[0].is_last { Unlocking::Intact } else { Unlocking::Partial };
            let request = bundle::unlocks(self.terms.tid, &Vec::from_iter(batches.iter().map(|(_, batch)| batch)), unlocking);
            self.call(Script::Unlocks, &request).await.unwrap_or_default()
        };
        for (number, release) in releases.iter().enumerate() {
            let is_done = answers.get(number).is_some_and(|answer| answer == DONE);
            self.table.borrow_mut().end_call(release, if is_done { Ending::Released } else { Ending::Unknown });
        }
    }

    /// The elements of the answer of `script`. There are none if it has not run.
    async fn call(&self, script: Script, request: &Pieces) -> Result<Vec<Bytes>, ExecError> {
        let Some(target) = self.waits.shards.target_at(self.place) else { return Ok(Vec::new()) };
        match target.eval(self.terms.proto, script, request).await {
            Ok(reply) if !bundle::has_not_run(&reply) => elements(&reply).ok().flatten().ok_or(ExecError::OutcomeUnknown),
            Ok(_) | Err(UpstreamError::NotSent) => Ok(Vec::new()),
            Err(UpstreamError::MaybeApplied) => Err(ExecError::OutcomeUnknown),
        }
    }
}

impl Run {
    /// How many fields it adds to its step at most.
    pub(super) fn values(&self) -> usize {
        self.chain.values + 2 * self.locks.len()
    }
}

/// Divides `runs` among calls, and within each by their members.
fn divide(runs: Vec<Run>) -> Vec<BTreeMap<usize, Vec<Run>>> {
    let mut calls: Vec<BTreeMap<usize, Vec<Run>>> = Vec::new();
    let (mut values, mut bytes) = (0, 0);
    for run in runs {
        values += run.values();
        bytes += run.chain.bytes();
        if calls.is_empty() || values > STEP_VALUES_MAX || bytes > CALL_BYTES_MAX {
            (values, bytes) = (run.values(), run.chain.bytes());
            calls.push(BTreeMap::new());
        }
        let last = calls.len() - 1;
        calls[last].entry(run.member).or_default().push(run);
    }
    calls
}

/// A script must not keep the shard from other clients for long.
const CALL_BYTES_MAX: usize = 128 * 1024;
