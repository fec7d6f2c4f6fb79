//! The task of one shared hold: it asks for the locks, sends the calls that run and release, and renews the lease.

use std::cell::{Cell, RefCell};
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

use super::Replies;
use super::table::{Ending, Indices, Release, Table};
use crate::failpoint::{self, Deed, Moment};
use crate::hold::bundles::{self, Bundling};
use crate::hold::{give_back, renew};
use crate::outcome::ExecError;
use crate::protocol::bundle::{self, DONE, Taken, Unlocking};
use crate::protocol::shared_hold::{Call, Done, Links, STEP_VALUES_MAX};
use crate::protocol::{Batch, Script, Terms, hold};
use crate::wait::Waits;

/// The locks that one transaction ID has in one database of one shard.
pub(super) struct SharedHold {
    pub(super) waits: Rc<Waits>,
    /// Any place there.
    pub(super) place: Place,
    pub(super) terms: Terms,
    pub(super) table: RefCell<Table>,
    /// How many claims it has had, and how many of these still exist.
    pub(super) claims: Cell<u32>,
    pub(super) live_claims: Cell<u32>,
    pub(super) is_answered: Cell<bool>,
    pub(super) answered: Notify,
    /// The links for the next call.
    pub(super) due: RefCell<Vec<Run>>,
    /// Notified when a link is due, a lock is no longer used, or the last claim has gone.
    pub(super) work: Notify,
}

/// The links of one claim that are to run.
pub(super) struct Run {
    pub(super) links: Links,
    /// For each link: its member, and the index of a lock for each of its uses.
    pub(super) locks: Vec<(usize, Indices)>,
    /// These uses end when it has run.
    pub(super) releases: bool,
    pub(super) answer: oneshot::Sender<Result<Vec<Option<Replies>>, ExecError>>,
}

/// Where a link of a call comes from. A call has them in this order, and a step for each member.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Origin {
    member: usize,
    run: usize,
    link: usize,
}

impl SharedHold {
    pub(super) fn new(waits: &Rc<Waits>, place: Place, terms: Terms) -> Self {
        Self {
            waits: Rc::clone(waits),
            place,
            terms,
            table: RefCell::new(Table::new()),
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
        let members = self.table.borrow_mut().close();
        if members.is_empty() {
            return;
        }
        shards.counts.add(Counter::WaySharedHold, u64::from(self.claims.get() > 1));
        failpoint::hit(Moment::Before(Deed::Hold));
        let answers = if super::may_share(shards) {
            self.take_free_locks(&members).await
        } else {
            let questions = Vec::from_iter(members.iter().map(|member| self.table.borrow().question(*member)));
            join_all(questions.iter().map(|batch| self.take_all_locks(batch))).await
        };
        failpoint::hit(Moment::After(Deed::Hold));
        let may_vanish = shards.abilities().evicts || !super::may_share(shards);
        let mut table = self.table.borrow_mut();
        for (member, answer) in members.into_iter().zip(answers) {
            table.note_answer(member, answer, may_vanish);
        }
    }

    /// The answer of each of the `members`, or `None` if it is lost.
    async fn take_free_locks(&self, members: &[usize]) -> Vec<Option<Taken>> {
        let request = bundle::free_holds(&self.terms, self.table.borrow().questions(members));
        match self.call(Script::Holds, &request).await {
            Ok(answers) => (0..members.len()).map(|number| Some(answers.get(number).map_or(Taken::None, Taken::read))).collect(),
            Err(_) => members.iter().map(|_| None).collect(),
        }
    }

    /// Asks one participant for all of its locks, with a script that declares its keys.
    async fn take_all_locks(&self, batch: &Batch) -> Option<Taken> {
        let Some(target) = self.waits.shards.target(&batch.participant, None) else { return Some(Taken::None) };
        let reply = target.eval(Proto::Resp2, Script::Hold, &hold::request(&self.terms, batch, false)).await.ok()?;
        Some(if matches!(hold::answer(&reply).ok()?, hold::Answer::Held) { Taken::All } else { Taken::None })
    }

    /// Begins the calls for the links that are due, and for the locks that are no longer used.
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

    /// Begins the call for `runs`.
    fn run(&self, runs: Vec<Run>) -> impl Future<Output = ()> {
        let mut origins = Vec::with_capacity(runs.iter().map(|run| run.locks.len()).sum());
        for (run, Run { locks, .. }) in runs.iter().enumerate() {
            origins.extend(locks.iter().enumerate().map(|(link, (member, _))| Origin { member: *member, run, link }));
        }
        origins.sort_unstable();
        let (request, releases) = self.request(&runs, &origins);
        async move {
            let replies = match self.call(Script::Held, &request).await {
                Ok(answer) => self.read(answer, &runs, &origins, &releases),
                Err(_) => None,
            };
            if replies.is_none() {
                self.table.borrow_mut().end_calls(&releases, std::iter::repeat(Ending::Unknown));
            }
            let mut replies = replies.into_iter().flatten();
            for run in runs {
                // The client's session may have ended.
                let _ = run.answer.send(replies.next().ok_or(ExecError::OutcomeUnknown));
            }
        }
    }

    /// The request for `runs`, and what each of its steps releases.
    fn request(&self, runs: &[Run], origins: &[Origin]) -> (Pieces, Vec<Release>) {
        let mut table = self.table.borrow_mut();
        let step_count = steps(origins).count();
        let size = runs.iter().map(|run| run.links.bytes()).sum();
        let mut call = Call::begin(self.terms.tid, step_count, size, origins.len(), self.terms.proto);
        let mut releases = Vec::with_capacity(step_count);
        let locks = |origin: &Origin| &runs[origin.run].locks[origin.link].1[..];
        for step in steps(origins) {
            let ending = step.iter().filter(|origin| runs[origin.run].releases).flat_map(locks);
            let release = table.begin_call(step[0].member, ending.copied().collect());
            let links = step.iter().map(|origin| runs[origin.run].links.get(origin.link));
            let used = step.iter().flat_map(|origin| table.key_locks(locks(origin)));
            call.add_step(&table.members[release.member].at, links, used, table.key_locks(&release.locks), release.is_last);
            releases.push(release);
        }
        (call.finish(), releases)
    }

    /// The replies for each of the `runs`, from the script's `answer`. Ends the `releases`, unless the answer is malformed.
    fn read(&self, answer: Vec<Bytes>, runs: &[Run], origins: &[Origin], releases: &[Release]) -> Option<Vec<Vec<Option<Replies>>>> {
        let mut replies = Vec::from_iter(runs.iter().map(|run| vec![None; run.locks.len()]));
        let mut endings = vec![Ending::Kept; releases.len()];
        let has_run = !answer.is_empty();
        let mut answer = answer.into_iter();
        for (step, ending) in steps(origins).zip(&mut endings).filter(|_| has_run) {
            let mut done = Done::read(&mut answer)?;
            let mut has_run_all = true;
            for Origin { run, link, .. } in step {
                replies[*run][*link] = done.replies(runs[*run].links.get(*link), &mut answer);
                has_run_all &= replies[*run][*link].is_some();
            }
            if !done.is_read() {
                return None;
            }
            if has_run_all {
                *ending = if done.has_released { Ending::Released } else { Ending::Unknown };
            }
        }
        self.table.borrow_mut().end_calls(releases, endings.into_iter());
        Some(replies)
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
        let ending =
            |number| if answers.get(number).is_some_and(|answer: &Bytes| answer == DONE) { Ending::Released } else { Ending::Unknown };
        self.table.borrow_mut().end_calls(&releases, (0..).map(ending));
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
    /// How many fields it adds to its call at most.
    pub(super) fn values(&self) -> usize {
        self.links.values + self.locks.iter().map(|(_, uses)| 2 * uses.len()).sum::<usize>()
    }
}

/// Divides `runs` among calls.
fn divide(runs: Vec<Run>) -> Vec<Vec<Run>> {
    let mut calls: Vec<Vec<Run>> = Vec::new();
    let (mut values, mut bytes) = (0, 0);
    for run in runs {
        values += run.values();
        bytes += run.links.bytes();
        match calls.last_mut() {
            Some(call) if values <= STEP_VALUES_MAX && bytes <= CALL_BYTES_MAX => call.push(run),
            _ => {
                (values, bytes) = (run.values(), run.links.bytes());
                calls.push(vec![run]);
            }
        }
    }
    calls
}

/// The links of each step of a call.
fn steps(origins: &[Origin]) -> impl Iterator<Item = &[Origin]> {
    origins.chunk_by(|one, next| one.member == next.member)
}

/// A script must not keep the shard from other clients for long.
const CALL_BYTES_MAX: usize = 128 * 1024;
