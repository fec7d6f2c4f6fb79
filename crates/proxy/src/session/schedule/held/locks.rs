//! Takes the locks of a group, and cuts the group off before the first job that does not get them soon.

use std::rc::Rc;
use std::time::{Duration, Instant};

use futures::future::{join, join_all};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use weft_settings::threshold::Threshold;
use weft_txn::hold::Hold;
use weft_txn::hold::shared::{Claim, Unclaimed};

use super::layout::{self, Layout, Portion};
use crate::execute::Executor;
use crate::session::schedule::contention::Contention;
use crate::session::schedule::job::{Job, Retry};

/// The first jobs of a group, and their locks. Dropping this releases them.
pub(super) struct Locks<'a> {
    /// How many jobs these are.
    pub(super) count: usize,
    pub(super) sites: Vec<Claimed<'a>>,
    /// The jobs of the transaction, and its hold.
    pub(super) transaction: Option<(Vec<usize>, Hold)>,
    /// How long the group may keep its locks for something that it can do without.
    pub(super) patience: Duration,
}

/// The portions for one database of one shard, which are the links of the claim.
pub(super) struct Claimed<'a> {
    pub(super) portions: Vec<Portion<'a>>,
    pub(super) claim: Claim,
}

impl<'a> Locks<'a> {
    /// Locks as many of the first `jobs` as it can.
    pub(super) async fn take(executor: &Executor, jobs: &'a [Rc<Job>], contention: &Contention) -> Self {
        let Layout { mut staged, portions } = Layout::of(jobs);
        let mut sites = Vec::new();
        let mut count = jobs.len();
        let mut refused = Vec::new();
        if let Err((number, reason)) = claim(executor, jobs, portions, &mut sites) {
            count = number;
            refused.extend((reason == Unclaimed::Taken).then_some(number));
            staged.retain(|number| *number < count);
        }
        let (hold, round_trip) = ask(executor, jobs, &staged, &sites).await;

        if hold.is_none() {
            count = staged.first().map_or(count, |first| count.min(*first));
        }
        for Claimed { portions, claim } in &sites {
            for link in claim.unlocked() {
                count = count.min(portions[link].job);
                refused.extend(claim.is_answered().then_some(portions[link].job));
            }
        }
        let now = Instant::now();
        for number in refused {
            contention.note_refused(&jobs[number].profile.keys, round_trip, now);
        }
        // That job asks for no lock next time, so the connection gets on however busy its key is.
        if let Some(first) = jobs.get(count).filter(|job| contention.is_any_busy(&job.profile.keys, now)) {
            first.retry(Retry::Together(jobs.len()));
        }
        sites.retain_mut(|Claimed { portions, claim }| {
            while portions.pop_if(|last| last.job >= count).is_some() {
                claim.release(portions.len());
            }
            !portions.is_empty()
        });
        staged.retain(|number| *number < count);
        let transaction = hold.filter(|_| !staged.is_empty()).map(|hold| (staged, hold));
        Self { count, sites, transaction, patience: patience(round_trip) }
    }
}

/// Adds the `portions` to the claims of their `sites`. The error names the first job that cannot even ask for its locks.
fn claim<'a>(
    executor: &Executor,
    jobs: &[Rc<Job>],
    portions: Vec<Portion<'a>>,
    sites: &mut Vec<Claimed<'a>>,
) -> Result<(), (usize, Unclaimed)> {
    let services = &executor.services;
    let map = services.upstreams.map();
    let portion_count = portions.len();
    for mut portion in portions {
        let place = portion.place.followed(&map);
        let index = sites.iter().position(|site| site.claim.site() == place.site()).unwrap_or(sites.len());
        if index == sites.len() {
            let claim = services.engine.shared_holds.claim(place, executor.proto).ok_or((portion.job, Unclaimed::NoRoom))?;
            sites.push(Claimed { portions: Vec::with_capacity(portion_count.div_ceil(2)), claim });
        }
        let site = &mut sites[index];
        site.claim.add(&map, place, &portion.commands, &jobs[portion.job].conditions).map_err(|reason| (portion.job, reason))?;
        portion.is_plain &= site.claim.can_run(&portion.commands);
        site.portions.push(portion);
    }
    Ok(())
}

/// Waits for the answers to the claims at `sites`, and returns the hold for the `staged` jobs. Also returns the time until the first answer.
/// That shows what a round trip takes, and limits the wait for the others.
async fn ask(executor: &Executor, jobs: &[Rc<Job>], staged: &[usize], sites: &[Claimed<'_>]) -> (Option<Hold>, Duration) {
    let begun = Instant::now();
    let services = &executor.services;
    let first_answer = Notify::new();
    let answers = join_all(sites.iter().filter(|site| !site.portions.is_empty()).map(async |site| {
        site.claim.answered().await;
        first_answer.notify_one();
    }));
    let mut hold = None;
    let holding = async {
        if !staged.is_empty() && services.engine.shards.may_lock(staged.iter().flat_map(|number| jobs[*number].places())) {
            hold = Box::pin(Hold::briefly(&services.engine.waits, &layout::parts(jobs, staged))).await;
            first_answer.notify_one();
        }
    };
    let mut round_trip = None;
    let expiry = async {
        if timeout(services.config.transactions.lease / 2, first_answer.notified()).await.is_ok() {
            sleep(patience(*round_trip.insert(begun.elapsed()))).await;
        }
    };
    tokio::select! {
        biased;
        _ = join(answers, holding) => {}
        () = expiry => {}
    }
    (hold, round_trip.unwrap_or_else(|| begun.elapsed()))
}

/// How long a group waits for what should take a `round_trip`, or a second, ordered attempt of its transaction.
fn patience(round_trip: Duration) -> Duration {
    5 * round_trip + PATIENCE.duration()
}

const PATIENCE: Threshold = Threshold::from_millis(50);
