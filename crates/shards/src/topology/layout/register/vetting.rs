//! Decides whether a server that lacks the layout may serve as its shard.
//!
//! Such a server is new, has lost its data, or is the wrong one. Only the other shards can tell which. So a *round* [visits] them all, and
//! judges every server without a layout at once. It also stores the layout at all of them before any serves. Otherwise the first write
//! would make the remaining ones look like shards that have lost their data.
//!
//! A round has a task of its own, because a silent shard or a search for [strays](super::strays) takes longer than the control plane waits.
//! Until it has ended, no new connection to such a server is admitted.

mod visits;

use std::collections::{HashMap, HashSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared, join_all, try_join_all};
use redis::aio::MultiplexedConnection;
use tokio::time::{Instant, sleep};
use tracing::warn;

use self::visits::{Outcome, Visit, Visits};
use super::strays::{Extent, alone, has_layout};
use super::{Disagreement, Register, key, query};
use crate::topology::facts::{ServerFacts, Unfit};
use crate::topology::inquiry::AskError;
use crate::topology::layout::{Head, Layout, Member};

/// What this process knows of the servers that lack the layout, by the names of their shards.
#[derive(Debug, Default)]
pub(super) struct Vetting {
    verdicts: HashMap<String, Verdict>,
    /// The round that is under way.
    round: Option<Shared<BoxFuture<'static, ()>>>,
    /// Whether a server has had no verdict since [`Register::await_vetting`] was last called.
    was_open: bool,
    /// The run ID of the last server that has shown the layout.
    runs: HashMap<String, String>,
    /// The ID of the member that this server was.
    ids: HashMap<String, u64>,
    /// Whether this server was a cache.
    caches: HashMap<String, bool>,
    /// The names or addresses of the shards that this process is about to declare lost.
    declared: HashSet<String>,
}

/// What a round has found of one server.
#[derive(Debug)]
struct Verdict {
    run: String,
    /// The origin and the epoch of the layout by which it was judged.
    basis: (u64, u64),
    given: Instant,
    outcome: Outcome,
}

impl Verdict {
    /// Whether it says anything about a process that has `layout`.
    fn applies(&self, layout: &Layout, is_confirmed: bool) -> bool {
        match self.outcome {
            Outcome::Ready => true,
            Outcome::Provisional if is_confirmed => false,
            _ => self.basis == (layout.origin, layout.epoch),
        }
    }

    /// Whether another round is due.
    fn is_old(&self) -> bool {
        match self.outcome {
            Outcome::Ready => false,
            Outcome::Provisional | Outcome::Unknown => self.given.elapsed() >= DOUBT_LASTS,
            Outcome::Refused(_) => self.given.elapsed() >= REFUSAL_LASTS,
        }
    }
}

impl Register {
    /// Whether any shard is known to have a layout, or all are ready for the first one.
    pub fn is_confirmed(&self) -> bool {
        self.unconfirmed().is_empty()
    }

    /// Lets this process use the servers of `shards` although they have lost their data.
    pub(in crate::topology) fn declare_lost(&self, shards: &[String]) {
        self.vetting().declared.extend(shards.iter().cloned());
    }

    /// Whether the server of `shard`, which has no layout, may serve.
    pub(super) fn is_vetted(&self, shard: &str) -> bool {
        !self.needs_vetting(shard) || matches!(self.outcome(shard), Some((Outcome::Ready | Outcome::Provisional, _)))
    }

    /// Whether the `server` of `shard`, which has no layout, may get it. `run` is its run ID, if the caller knows that.
    ///
    /// # Errors
    /// It must not serve.
    pub(super) async fn vet(&self, shard: &str, run: &str, server: &MultiplexedConnection) -> Result<bool, AskError> {
        if !self.needs_vetting(shard) {
            self.unconfirmed().remove(shard);
            return Ok(true);
        }
        self.forget_other_run(shard, run);
        match self.outcome(shard) {
            Some((_, false)) => {}
            // The old verdict stands until there is a new one.
            Some((_, true)) => drop(self.round(shard, server)),
            None => {
                self.vetting().was_open = true;
                self.round(shard, server).await;
                self.forget_other_run(shard, run);
            }
        }
        match self.outcome(shard).map(|(outcome, _)| outcome) {
            Some(Outcome::Ready) => Ok(true),
            Some(Outcome::Provisional) | None => Ok(false),
            Some(Outcome::Unknown) => Err(AskError::Unvetted),
            Some(Outcome::Refused(refusal)) => Err(Unfit::Layout(refusal).into()),
        }
    }

    /// Whether the server of `shard`, which was just found without a layout and is vetted, may get `layout`.
    ///
    /// A standby or a shard without slots is not judged, because it has no keys to lose. But a layout that this process has yet to learn may
    /// have given it some, and an older one would hide their loss.
    pub(super) async fn may_give_layout(&self, shard: &str, layout: &Layout) -> bool {
        let decider = layout.decider();
        if shard == decider || has_slots(layout, shard) {
            return true;
        }
        if !self.testimony().suffices(false, layout.epoch) {
            return false;
        }
        let Ok(mut server) = self.connect(decider).await else { return false };
        let stored: Result<Vec<u8>, _> = query(decider, redis::cmd("GET").arg(key(decider)), &mut server).await;
        stored.ok().and_then(|stored| Head::parse(&stored)).is_some_and(|head| head.epoch == layout.epoch)
    }

    /// Waits for the verdicts that a look has lacked. Returns whether there were any.
    pub(in crate::topology) async fn await_vetting(&self) -> bool {
        let was_open = std::mem::take(&mut self.vetting().was_open);
        let round = self.vetting().round.clone().filter(|_| was_open);
        if let Some(round) = round {
            round.await;
        }
        was_open
    }

    /// Notes that the server of `shard` has the layout, as the member with `id`. `run` is its run ID, if the caller knows that.
    pub(super) fn confirm(&self, shard: &str, id: u64, run: &str) {
        self.unconfirmed().clear();
        let mut vetting = self.vetting();
        vetting.verdicts.remove(shard);
        vetting.ids.insert(shard.to_owned(), id);
        if !run.is_empty() {
            vetting.runs.insert(shard.to_owned(), run.to_owned());
        }
    }

    /// Notes the `facts` of the server of `shard`, if that is the one which has shown the layout.
    pub(in crate::topology) fn note_facts(&self, shard: &str, facts: &ServerFacts) {
        let mut vetting = self.vetting();
        // A server that has just got the layout is not known by its run yet.
        if vetting.ids.contains_key(shard) && vetting.runs.get(shard).is_none_or(|run| *run == facts.run_id) {
            vetting.caches.insert(shard.to_owned(), facts.may_evict_records());
        }
    }

    /// Begins the next epoch once all [vacant](Layout::is_vacant) members have servers. So a second loss needs a second declaration.
    pub(super) async fn close_vacancies(&self) -> Result<(), AskError> {
        let layout = self.layout();
        let vacant = Vec::from_iter(layout.members.iter().filter(|member| layout.is_vacant(member)));
        let is_filled = |member: &&Member| self.vetting().ids.get(&member.name) == Some(&member.id);
        if vacant.is_empty() || !vacant.iter().all(is_filled) || !self.spreads.load(Ordering::Relaxed) {
            return Ok(());
        }
        let next = layout.with(|_| {});
        if self.store_at(layout.decider(), layout.epoch, &next).await? {
            // The decider may be the server that is lost next.
            try_join_all(next.members.iter().map(|member| self.store_at(&member.name, layout.epoch, &next))).await?;
        }
        Ok(())
    }

    async fn store_at(&self, shard: &str, base: u64, layout: &Layout) -> Result<bool, AskError> {
        let mut server = self.connect(shard).await?;
        // A server without a layout has to be vetted first.
        Ok(has_layout(&mut server).await && self.store(shard, base, layout, &mut server).await?)
    }

    /// A single server cannot contradict another, and one without slots has no keys to lose. A restore checks the servers itself.
    fn needs_vetting(&self, shard: &str) -> bool {
        let layout = self.layout();
        has_slots(&layout, shard) && layout.members.len() > 1 && !self.upstream.passes_seal
    }

    /// The outcome of the verdict on `shard`, and whether that is old.
    fn outcome(&self, shard: &str) -> Option<(Outcome, bool)> {
        let layout = self.layout();
        let is_confirmed = self.is_confirmed();
        let vetting = self.vetting();
        let verdict = vetting.verdicts.get(shard).filter(|verdict| verdict.applies(&layout, is_confirmed))?;
        Some((verdict.outcome.clone(), verdict.is_old()))
    }

    fn forget_other_run(&self, shard: &str, run: &str) {
        self.vetting().verdicts.retain(|name, verdict| name != shard || run.is_empty() || verdict.run == run);
    }

    /// The round that is under way, or a new one, which reaches `shard` by `server`.
    fn round(&self, shard: &str, server: &MultiplexedConnection) -> Shared<BoxFuture<'static, ()>> {
        let begin = || {
            let task = self.this.upgrade().map(|register| tokio::spawn(register.hold_round(shard.to_owned(), server.clone())));
            join_all(task).map(drop).boxed().shared()
        };
        self.vetting().round.get_or_insert_with(begin).clone()
    }

    async fn hold_round(self: Arc<Self>, shard: String, server: MultiplexedConnection) {
        let layout = self.layout();
        let mut judged = self.judge_all(&layout, &shard, &server).await;
        if judged.iter().any(|(visit, outcome)| matches!(outcome, Outcome::Refused(_)) && self.may_be_new(&visit.shard)) {
            sleep(STORING_MAX).await;
            judged = self.judge_all(&layout, &shard, &server).await;
        }
        if self.search_all(&layout, &mut judged).await && self.layout() == layout {
            self.conclude(&layout, judged).await;
        }
        self.vetting().round = None;
    }

    /// The servers that lack `layout`, and what the other shards say about them.
    async fn judge_all(&self, layout: &Layout, shard: &str, server: &MultiplexedConnection) -> Vec<(Visit, Outcome)> {
        let visits = Visits::of(self, layout, shard, server).await;
        let mut judged = Vec::new();
        for (member, visit) in visits.without_layout() {
            let names = [member.name.clone(), self.shard(member).address.to_string()];
            let is_declared = layout.is_vacant(member) || names.iter().any(|name| self.vetting().declared.contains(name));
            let outcome = match self.last_outcome(visit) {
                Some(Outcome::Ready) => Outcome::Ready,
                _ => visits.judge(visit, is_declared, self.is_confirmed()),
            };
            judged.push((visit.clone(), outcome));
        }
        judged
    }

    fn last_outcome(&self, visit: &Visit) -> Option<Outcome> {
        self.vetting().verdicts.get(&visit.shard).filter(|verdict| verdict.run == visit.run).map(|verdict| verdict.outcome.clone())
    }

    /// Whether another weft may be storing the first layout at this moment, and not have reached `shard` yet.
    fn may_be_new(&self, shard: &str) -> bool {
        let vetting = self.vetting();
        let was_refused = vetting.verdicts.get(shard).is_some_and(|verdict| matches!(verdict.outcome, Outcome::Refused(_)));
        !was_refused && !vetting.ids.contains_key(shard)
    }

    /// Refuses those of the `judged` that have strays. False if another weft has stored the layout meanwhile.
    async fn search_all(&self, layout: &Layout, judged: &mut [(Visit, Outcome)]) -> bool {
        let mut searches = Vec::new();
        let mut keys = 0;
        let mut first = None;
        for (visit, outcome) in judged {
            let Some(extent) = self.search_due(layout, visit, outcome) else { continue };
            if extent == Extent::AllKeys {
                keys += visit.size;
                first.get_or_insert_with(|| visit.connection.clone());
            }
            searches.push(self.search_one(layout, visit, extent, outcome));
        }
        match first.filter(|_| keys > KEYS_SEARCHED_BY_ALL) {
            Some(server) => alone(server, join_all(searches)).await.is_some(),
            None => {
                join_all(searches).await;
                true
            }
        }
    }

    /// How much of the server of `visit` has to be searched before `outcome` counts.
    fn search_due(&self, layout: &Layout, visit: &Visit, outcome: &Outcome) -> Option<Extent> {
        let has_served = !visit.run.is_empty() && self.vetting().runs.get(&visit.shard) == Some(&visit.run);
        // The copies of a reshard look like strays.
        if !visit.has_keys || has_served || layout.reshard.is_some() || self.last_outcome(visit).as_ref() == Some(outcome) {
            return None;
        }
        match outcome {
            Outcome::Ready if !self.file.accepts_strays => Some(Extent::AllKeys),
            // No layout can be stored yet, so each weft that starts would search again.
            Outcome::Ready | Outcome::Provisional => Some(Extent::Sample),
            Outcome::Unknown | Outcome::Refused(_) => None,
        }
    }

    async fn search_one(&self, layout: &Layout, visit: &Visit, extent: Extent, outcome: &mut Outcome) {
        let shard = visit.shard.as_str();
        match self.search(layout, shard, extent, &mut visit.connection.clone()).await.map(|sample| sample.finding()) {
            Err(error) if matches!(error.code(), None | Some("LOADING" | "BUSY")) => *outcome = Outcome::Unknown,
            Err(error) => warn!(shard, %error, "cannot check whether the shard's keys lie where weft looks for them"),
            Ok(Some(finding)) if self.file.accepts_strays => warn!(shard, "{finding}"),
            Ok(Some(finding)) if self.is_confirmed() => *outcome = Outcome::Refused(Disagreement::of_newcomer(shard, finding)),
            Ok(Some(finding)) => *outcome = Outcome::Refused(Disagreement::of_first_layout(shard, finding)),
            Ok(None) => {}
        }
    }

    /// Stores `layout` at the servers that are ready, if this process may. The others get their verdicts.
    async fn conclude(&self, layout: &Layout, judged: Vec<(Visit, Outcome)>) {
        for (visit, _) in judged.iter().filter(|(_, outcome)| *outcome == Outcome::Ready) {
            self.unconfirmed().remove(&visit.shard);
        }
        let spreads = self.spreads.load(Ordering::Relaxed);
        let may_store = spreads && self.is_confirmed();
        let stores = judged.iter().map(|(visit, outcome)| self.store_if(may_store && *outcome == Outcome::Ready, layout, visit));
        let are_stored = join_all(stores).await;
        for ((visit, outcome), _) in judged.into_iter().zip(&are_stored).filter(|(_, is_stored)| !**is_stored) {
            // The control plane logs only a server's first failure, which may be its restart. At the start, the process ends with this message.
            if let Outcome::Refused(refusal) = &outcome
                && spreads
                && !matches!(self.last_outcome(&visit), Some(Outcome::Refused(_)))
            {
                warn!(shard = visit.shard, "{refusal}");
            }
            let verdict = Verdict { run: visit.run, basis: (layout.origin, layout.epoch), given: Instant::now(), outcome };
            self.vetting().verdicts.insert(visit.shard, verdict);
        }
        if are_stored.contains(&true) {
            // The next look tries again.
            let _ = self.close_vacancies().await;
        }
    }

    /// Returns whether the server of `visit` has a layout now.
    async fn store_if(&self, is_due: bool, layout: &Layout, visit: &Visit) -> bool {
        is_due && self.store(&visit.shard, layout.epoch - 1, layout, &mut visit.connection.clone()).await.is_ok()
    }

    fn vetting(&self) -> MutexGuard<'_, Vetting> {
        self.vetting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn has_slots(layout: &Layout, shard: &str) -> bool {
    layout.member(shard).is_some_and(|member| !member.slots.is_empty())
}

/// A running proxy asks a server that it cannot use several times a second. It asks the other shards again only after these times.
const REFUSAL_LASTS: Duration = Duration::from_secs(5);
const DOUBT_LASTS: Duration = Duration::from_millis(500);

/// A weft stores the layout at all servers at once. The last has it within this time after the first.
const STORING_MAX: Duration = Duration::from_secs(1);

/// So few keys take the servers some milliseconds, so wefts that start together need not take turns.
const KEYS_SEARCHED_BY_ALL: i64 = 10_000;
