//! Takes the locks of a group, and cuts the group off before the first job that does not get them soon.

use std::pin::pin;
use std::rc::Rc;
use std::time::{Duration, Instant};

use futures::future::{join, join_all};
use tokio::sync::Notify;
use tokio::time::{sleep_until, timeout};
use weft_routing::order::retry::Retry;
use weft_settings::threshold::Threshold;
use weft_txn::hold::Hold;
use weft_txn::hold::shared::Claim;

use super::layout::{self, Chain, Layout};
use super::results::Portion;
use crate::execute::Executor;
use crate::execute::script::chain::Chained;
use crate::session::schedule::contention::Contention;
use crate::session::schedule::job::Job;

/// The first jobs of a group, and their locks. Dropping this releases them.
pub(super) struct Locks<'a> {
    /// How many jobs these are.
    pub(super) count: usize,
    pub(super) chains: Vec<(Chain<'a>, Claim)>,
    /// The jobs of the transaction, and its hold.
    pub(super) transaction: Option<(Vec<Portion>, Hold)>,
    /// How long the group may keep its locks for something that it can do without.
    pub(super) patience: Duration,
}

impl<'a> Locks<'a> {
    /// Locks as many of the first `jobs` as it can.
    pub(super) async fn take(executor: &Executor, jobs: &'a [Rc<Job>], contention: &Contention) -> Self {
        let begun = Instant::now();
        let services = &executor.services;
        let Layout { mut staged, chains } = Layout::of(jobs);
        let mut count = jobs.len();
        let mut claimed = Vec::with_capacity(chains.len());
        for chain in chains {
            match services.engine.shared_holds.claim(chain.place, chain.links.iter().map(Chained::link), executor.proto) {
                Some(claim) => claimed.push((chain, claim)),
                None => count = count.min(chain.portions[0].job),
            }
        }
        let hold = ask(executor, jobs, &staged, &claimed).await;

        if hold.is_none() {
            count = staged.first().map_or(count, |first| count.min(first.job));
        }
        let now = Instant::now();
        for (chain, claim) in &claimed {
            count = chain.portions.get(claim.locked()).map_or(count, |unlocked| count.min(unlocked.job));
            for link in claim.refused() {
                contention.note_refused(&jobs[chain.portions[link].job].profile.keys, now);
            }
        }
        // That job asks for no lock next time, so the connection gets on however busy its key is.
        if let Some(refused) = jobs.get(count).filter(|job| contention.is_any_busy(&job.profile.keys, now)) {
            refused.retry(Retry::Together(jobs.len()));
        }
        claimed.retain_mut(|(chain, claim)| {
            chain.truncate(count);
            claim.release_behind(chain.links.len());
            !chain.links.is_empty()
        });
        staged.retain(|portion| portion.job < count);
        let transaction = hold.filter(|_| !staged.is_empty()).map(|hold| (staged, hold));
        Self { count, chains: claimed, transaction, patience: patience(now - begun) }
    }
}

/// Waits for the answers to the `claimed` chains, and returns the hold for the `staged` jobs. The first answer shows what a round trip takes,
/// and limits the wait for the others.
async fn ask(executor: &Executor, jobs: &[Rc<Job>], staged: &[Portion], claimed: &[(Chain<'_>, Claim)]) -> Option<Hold> {
    let begun = Instant::now();
    let services = &executor.services;
    let mut holds = Vec::from_iter(claimed.iter().map(|(_, claim)| claim));
    holds.sort_unstable_by_key(|claim| claim.tid());
    holds.dedup_by_key(|claim| claim.tid());
    let first_answer = Notify::new();
    let answers = join_all(holds.iter().map(async |claim| {
        claim.answered().await;
        first_answer.notify_one();
    }));
    let mut hold = None;
    let holding = async {
        if !staged.is_empty() && services.engine.shards.may_lock(staged.iter().flat_map(|portion| jobs[portion.job].places())) {
            hold = Box::pin(Hold::briefly(&services.engine.waits, &layout::parts(jobs, staged.iter()))).await;
            first_answer.notify_one();
        }
    };
    let expiry = async {
        if timeout(services.config.transactions.lease / 2, first_answer.notified()).await.is_ok() {
            sleep_until((Instant::now() + patience(begun.elapsed())).into()).await;
        }
    };
    tokio::select! {
        biased;
        _ = join(answers, holding) => {}
        () = pin!(expiry) => {}
    }
    hold
}

/// How long a group waits for what should take a `round_trip`, or a second, ordered attempt of its transaction.
fn patience(round_trip: Duration) -> Duration {
    5 * round_trip + PATIENCE.duration()
}

const PATIENCE: Threshold = Threshold::from_millis(50);
