//! Sends what the state machines ask for. The driver decides nothing: it turns actions into requests, and replies into events.
//!
//! Each step is a script, with these variations:
//!
//! - Where the client watches keys, prepare runs inside `MULTI … EXEC` on the watching connection; see [`Role`].
//! - Small steps at many slots travel in a [`bundle`]. A bundle that leaves a slot out has changed nothing there, and the script follows.
//! - Commands that no script can run are committed by a MULTI (`native`).
//!
//! One [`Step`] is one future, so that the steps of a state machine run concurrently, and each ends in exactly one event. A reply that says
//! nothing about the transaction (a script to be loaded, a redirect) is handled here before the step is sent again.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Instant;

use bytes::Bytes;
use weft_metrics::{Counter, Joined, Timed, is_sampled};
use weft_redis::resp::{Frame, Pieces, Proto};
use weft_routing::slot_map::SlotMap;
use weft_shards::topology::Abilities;
use weft_shards::upstream::{Confirmation, Node, ServerRun, UpstreamError, needs_own_conn, overflow};

use crate::failpoint::{self, Deed, Moment};
use crate::policy::Policy;
use crate::protocol::commit::Left;
use crate::protocol::prepare::{Needs, Requires};
use crate::protocol::watch::Conditional;
use crate::protocol::{
    Batch, Command, KeyLock, Participant, Refusal, Refused, Script, State, Step, Terms, TxnId, abort, commit, denial, fence, prepare,
    reapply, record, unlock,
};
use crate::shards::Shards;
use crate::shards::target::Redirect;
use crate::state::Event;
use crate::watch::prepare::LentWatch;

pub(super) mod bundle;
mod native;

/// A participant, as the driver of a state machine sees it. A transaction may have thousands, so what few of them need is boxed.
pub(super) struct ParticipantDriver {
    pub(super) batch: Batch,
    role: Role,
    /// Its steps are small, and go to one of many slots.
    fits_bundle: bool,
    /// No script can run its commands.
    is_native: bool,
    /// Its transaction has other participants, so a failover here could tear it.
    has_others: bool,
    /// Its commands may be applied again after an eviction, although the transaction has held their keys.
    pub(super) survives_eviction: bool,
    /// Where prepare has put the batch in the record. The first commit takes it.
    batch_offset: Cell<Option<usize>>,
    /// The node that ASK named, for the next step only.
    ask: Cell<Option<Rc<Node>>>,
    /// How many steps were sent again.
    tries: Cell<u32>,
    /// The node that the last step was sent to.
    reached: RefCell<Option<Rc<Node>>>,
    /// Whether the replicas that the settings require have its last answer, until the state machine is told.
    pub(super) confirmed: Cell<Option<bool>>,
    /// A prepare has checked its conditions.
    pub(super) checked: Cell<bool>,
    /// The server run that the last step went to.
    run: RefCell<Option<ServerRun>>,
    /// Commits without an answer: the server run that each went to, `None` if it is not known, and the slot map at that time.
    unanswered: RefCell<Vec<(Option<ServerRun>, Rc<SlotMap>)>>,
}

/// What a transaction brings to a participant.
pub(super) enum Role {
    /// Neither locks nor a watch.
    Free,
    /// The client's watch, which prepare consumes although keys may be locked.
    Watched(Box<LentWatch>),
    /// The locks of a [hold](crate::hold).
    Held,
    /// These locks, and the client's watch.
    HeldWatched(Box<LentWatch>),
    /// The transaction is another coordinator's, and its commands are not known.
    Foreign,
}

impl Role {
    fn is_held(&self) -> bool {
        matches!(self, Self::Held | Self::HeldWatched(_))
    }
}

/// Why a step has no answer.
#[derive(Clone)]
enum Failure {
    Refused(Refusal),
    /// It may have run.
    Lost,
    WatchBroken,
    Unwatched,
}

impl Failure {
    fn not_sent() -> Self {
        Self::Refused(Refusal::unavailable())
    }

    fn into_event(self, at: usize, step: Step) -> Event {
        match self {
            Self::Refused(refusal) => Event::Refused(at, step, refusal),
            Self::Lost => Event::Lost(at, step),
            Self::WatchBroken => Event::WatchBroken(at),
            Self::Unwatched => Event::Unwatched(at),
        }
    }
}

impl ParticipantDriver {
    /// One of so many `participants`, which carries out `batch` in a way that the `servers` allow.
    pub(super) fn new(batch: Batch, role: Role, participants: usize, servers: Abilities) -> Self {
        let fits_bundle = servers.allow_bundles() && Policy::bundles(participants) && crate::protocol::bundle::fits(&batch);
        let is_native = batch.is_native() || overflow::commits_alone(batch.commands.iter().map(|command| &command.request));
        Self { fits_bundle, is_native, has_others: participants > 1, ..Self::scripted(batch, role) }
    }

    /// A participant of another proxy's transaction.
    pub(super) fn unknown(participant: Participant, keys: Vec<KeyLock>) -> Self {
        Self::scripted(Batch::new(participant, keys, Vec::new()), Role::Foreign)
    }

    /// A participant that gets each step as a script of its own.
    fn scripted(batch: Batch, role: Role) -> Self {
        Self {
            batch,
            fits_bundle: false,
            is_native: false,
            has_others: false,
            survives_eviction: false,
            checked: Cell::new(false),
            role,
            batch_offset: Cell::new(None),
            ask: Cell::default(),
            tries: Cell::new(0),
            reached: RefCell::default(),
            confirmed: Cell::new(None),
            run: RefCell::default(),
            unanswered: RefCell::default(),
        }
    }

    /// The keys of its part.
    pub(super) fn keys(&self) -> impl Iterator<Item = &KeyLock> {
        self.batch.keys.iter()
    }

    /// Whether its commands were chosen for values that the transaction has read here, or depend on conditions here.
    pub(super) fn rests_on_reads(&self) -> bool {
        self.role.is_held() || matches!(self.role, Role::Watched(_)) || !self.batch.conditions.is_empty()
    }

    /// The node that the last step was sent to.
    pub(super) fn reached(&self) -> Option<Rc<Node>> {
        self.reached.borrow().clone()
    }

    /// Does what a refusal asks for, before the step is sent again.
    pub(super) async fn before_resend(&self, shards: &Shards, refused: Refused) {
        let tries = self.tries.replace(self.tries.get() + 1);
        match refused {
            // The code that read the refusal has already loaded the script, or noted the node to ask.
            Refused::NoScript | Refused::Ask => {}
            Refused::Moved => {
                shards.follow(Redirect::Refresh, tries).await;
            }
            Refused::Later | Refused::Moving | Refused::Foreign | Refused::Error | Refused::Malformed => {
                Box::pin(shards.back_off(&self.batch.participant, tries)).await;
            }
        }
    }

    /// Sends `step` of the transaction that `terms` name, and waits for its answer.
    pub(super) async fn send(&self, shards: &Shards, terms: &Terms, at: usize, step: Step) -> Event {
        let needs_commands = matches!(step, Step::Prepare | Step::Reapply);
        assert!(!(needs_commands && matches!(self.role, Role::Foreign)), "a resolver has no commands to stage");
        failpoint::hit(Moment::Before(Deed::Step(step)));
        let begun = is_sampled(terms.tid.sequence).then(Instant::now);
        let map = shards.upstreams.map();
        let answer = self.ask_for(shards, terms, at, step).await;
        failpoint::hit(Moment::After(Deed::Step(step)));
        if let Some(begun) = begun {
            shards.counts.time(Timed::Phase, step.name(), begun.elapsed());
        }
        let participant = &self.batch.participant;
        tracing::trace!(tid = %terms.tid, %participant, step = step.name(), answered = answer.is_ok(), "a step has ended");
        if let (Step::Commit | Step::Reapply, Err(Failure::Refused(refusal))) = (step, &answer)
            && denial::is_for_right(&refusal.text)
        {
            shards.complain_of_right(participant, &refusal.text);
        }
        let event = answer.unwrap_or_else(|failure| failure.into_event(at, step));
        self.settle(shards, at, step, event, &map, &mut None).await
    }

    async fn ask_for(&self, shards: &Shards, terms: &Terms, at: usize, step: Step) -> Result<Event, Failure> {
        let Batch { participant, keys, commands, .. } = &self.batch;
        let tid = terms.tid;
        Ok(match step {
            Step::Prepare => Event::Prepare(at, self.prepare(shards, terms).await?),
            Step::Commit => Event::Commit(at, self.commit(shards, terms).await?),
            Step::Abort => {
                if let Role::Watched(lent) = &self.role {
                    Box::pin(lent.renew(shards, tid, &self.batch)).await;
                }
                Event::Abort(at, self.eval(shards, terms, Script::Abort, &abort::request(tid, participant, keys), abort::answer).await?)
            }
            Step::Reapply => {
                let is_computed = self.rests_on_reads() && !self.batch.only_adds() && !self.survives_eviction;
                let request = reapply::request(terms, &self.batch, &self.run_id(shards), is_computed);
                Event::Reapply(at, self.eval(shards, terms, Script::Reapply, &request, |reply| reapply::answer(reply, commands)).await?)
            }
            Step::Fence => {
                Event::Fence(at, self.eval(shards, terms, Script::Fence, &fence::request(tid, participant), fence::answer).await?)
            }
            Step::Inspect => {
                Event::Inspect(at, self.eval(shards, terms, Script::Inspect, &fence::inspect(tid, participant), fence::answer).await?)
            }
            Step::Unlock => {
                let request = unlock::request(tid, participant, keys);
                let (locks, record) = self.eval(shards, terms, Script::Unlock, &request, unlock::answer).await?;
                if locks > 0 {
                    shards.counts.add(Counter::LocksOrphaned, locks);
                    tracing::warn!(%tid, %participant, locks, "took away overdue locks that have no record");
                }
                Event::Inspect(at, record)
            }
        })
    }

    /// Returns `event` once the state machine may rely on it. A vote counts only when the replicas have it (protocol §4).
    ///
    /// `map` was current when `step` was sent. The participants of a bundle share one `confirmation`, because they are at one node.
    async fn settle(
        &self,
        shards: &Shards,
        at: usize,
        step: Step,
        event: Event,
        map: &Rc<SlotMap>,
        confirmation: &mut Option<Confirmation>,
    ) -> Event {
        let is_vote = match &event {
            Event::Prepare(_, prepare::Answer::Found(_)) | Event::Fence(..) => true,
            // The participant was prepared before, and cannot go back.
            Event::Reapply(_, reapply::Answer::Found(_)) => false,
            Event::Lost(..) | Event::Refused(.., Refusal { kind: Refused::Malformed, .. })
                if matches!(step, Step::Commit | Step::Reapply) =>
            {
                self.unanswered.borrow_mut().push((self.run.borrow().clone(), Rc::clone(map)));
                return event;
            }
            _ => return event,
        };
        if confirmation.is_none() {
            let Some(node) = self.reached().filter(|node| shards.confirms_at(node)) else { return event };
            *confirmation = Some(Box::pin(shards.confirm(&node, &self.batch.participant)).await);
        }
        self.confirmed.set(shards.config.wait.is_required().then_some(*confirmation == Some(Confirmation::Enough)));
        if is_vote && *confirmation == Some(Confirmation::Lost) { Event::Lost(at, step) } else { event }
    }

    /// Whether the server that answered last got its data by a failover or a restart after every unanswered commit. Then such a commit has
    /// left a trace in the record, or none at all.
    pub(super) fn has_failed_over(&self, now: &SlotMap) -> bool {
        let (unanswered, run) = (self.unanswered.borrow(), self.run.borrow());
        let Some(run) = &*run else { return false };
        let gave_way =
            |(before, map): &(Option<ServerRun>, Rc<SlotMap>)| before.as_ref().is_some_and(|before| before.was_replaced_by(run, map, now));
        !unanswered.is_empty() && unanswered.iter().all(gave_way)
    }

    /// Sends `request`, which calls `script`, and reads its answer.
    async fn eval<T>(
        &self,
        shards: &Shards,
        terms: &Terms,
        script: Script,
        request: &impl Frame,
        read: impl FnOnce(&Bytes) -> Result<T, Refusal>,
    ) -> Result<T, Failure> {
        let target = shards.target(&self.batch.participant, self.ask.take()).ok_or_else(Failure::not_sent)?;
        self.reached.replace(Some(Rc::clone(target.node())));
        let result = target.eval(terms.proto, script, request).await;
        self.run.replace(target.run());
        match result {
            Ok(reply) => read(&reply).map_err(|refusal| self.refused(shards, refusal)),
            Err(UpstreamError::MaybeApplied) => Err(Failure::Lost),
            // The shard has another server, which the next attempt reaches.
            Err(UpstreamError::NotSent) if target.node().is_closed() => Err(Failure::Refused(Refusal::moving())),
            Err(UpstreamError::NotSent) => Err(Failure::not_sent()),
        }
    }

    /// Tells the node's breaker, and remembers the node that ASK names.
    fn refused(&self, shards: &Shards, refusal: Refusal) -> Failure {
        if let Some(node) = self.reached() {
            node.note_refusal(&refusal.text);
        }
        if refusal.kind == Refused::Ask {
            let address = refusal.text.split(|byte| *byte == b' ').nth(2).map(|address| String::from_utf8_lossy(address).into_owned());
            self.ask.set(address.and_then(|address| shards.upstreams.known(&address)));
        }
        Failure::Refused(refusal)
    }

    async fn prepare(&self, shards: &Shards, terms: &Terms) -> Result<prepare::Answer, Failure> {
        shards.look_beside(&self.batch.participant);
        shards.counts.count(match self.role {
            Role::Free | Role::Foreign => Counter::PrepareScript,
            Role::Watched(_) => Counter::PrepareWatched,
            Role::Held => Counter::PrepareHeld,
            Role::HeldWatched(_) => Counter::PrepareHeldWatched,
        });
        let requires = if self.role.is_held() { Requires::Held } else { Requires::Free };
        let prepare::Call { script, request, batch_offsets } =
            prepare::request(terms, &self.batch, &self.run_id(shards), requires, self.needs(shards));
        self.batch_offset.set(Some(batch_offsets[0]));
        if let Role::Watched(lent) | Role::HeldWatched(lent) = &self.role {
            self.reached.replace(lent.node());
            // Boxed, so that not every step reserves room for it.
            if let Some(answer) = Box::pin(lent.prepare(shards, terms, &self.batch, &request)).await {
                return answer.map_err(|result| failure_under_watch(shards, result));
            }
        }
        self.eval(shards, terms, script, &request, prepare::answer).await
    }

    fn needs(&self, shards: &Shards) -> Needs {
        let is_watched = matches!(self.role, Role::Watched(_) | Role::HeldWatched(_));
        let participant = &self.batch.participant;
        let needs_wait = self.has_others && shards.needs_wait(participant);
        Needs { is_watched, is_native: self.is_native, is_get_missing: shards.lacks(participant, "get"), needs_wait }
    }

    async fn commit(&self, shards: &Shards, terms: &Terms) -> Result<State, Failure> {
        if matches!(self.role, Role::Foreign)
            && let Some(target) = shards.target(&self.batch.participant, None)
        {
            // Commit must not depend on this: a node refuses it while the slot moves key by key.
            let _ = Box::pin(target.eval(Proto::Resp2, Script::Resolving, &commit::resolving(terms.tid, &self.batch.participant))).await;
        }
        // Native commits are rare: boxed, so that not every step reserves room for one.
        if self.is_native {
            let may_have_revivals = self.batch.conditions.iter().any(|condition| condition.revival.is_some());
            if !may_have_revivals {
                // The commit script would only return the commands and the record's text, which are known here.
                let commands = self.batch.commands.iter().map(|command| command.request.clone()).collect();
                let left = Left { commands, about: record::about(terms, &self.batch, &self.run_id(shards)).into() };
                return Box::pin(self.commit_natively(shards, terms, Some(left))).await;
            }
            // Only the script tells what prepare has staged. A very large call of it takes a leased connection, and must not wait for that
            // beside the one of the native commit.
            if !needs_own_conn([&self.commit_request(terms, false)]) {
                return Box::pin(self.commit_natively(shards, terms, None)).await;
            }
        }
        match self.commit_by_script(shards, terms, false).await? {
            commit::Answer::Found(state) => {
                shards.counts.count(Counter::CommitScript);
                shards.counts.count_joined(self.joined());
                if !self.batch.commands.is_empty() && self.batch.has_only_sets() {
                    shards.counts.count_joined(RECORD_WRITE);
                }
                Ok(state)
            }
            commit::Answer::Native(left) => Box::pin(self.commit_natively(shards, terms, Some(left))).await,
        }
    }

    /// Commit by the script. It leaves a batch that should run natively, unless it `runs_native` batches too.
    async fn commit_by_script(&self, shards: &Shards, terms: &Terms, runs_native: bool) -> Result<commit::Answer, Failure> {
        let request = self.commit_request(terms, runs_native);
        self.eval(shards, terms, Script::Commit, &request, |reply| commit::answer(reply, &self.batch.commands)).await
    }

    fn commit_request(&self, terms: &Terms, runs_native: bool) -> Pieces {
        match self.batch_offset.take().filter(|_| !self.is_native) {
            Some(offset) => commit::request(terms, &self.batch, offset),
            None => commit::from_record(terms.tid, &self.batch.participant, &self.batch.keys, terms.kept_reply_bytes_max, runs_native),
        }
    }

    /// The SETs and MSETs that the commit script runs as other MSETs. INFO corrects the shards' statistics by them.
    fn joined(&self) -> Joined {
        let commands = &self.batch.commands;
        if self.batch.is_one_set() { Command::joined_as_one(commands) } else { Command::joined(commands) }
    }

    fn run_id(&self, shards: &Shards) -> String {
        shards.fact_at(&self.batch.participant, |facts| facts.run_id.clone()).unwrap_or_else(|| "?".to_owned())
    }
}

/// The terms of a resolver: what else it needs is in the records.
pub(super) fn foreign_terms(tid: TxnId, kept_reply_bytes_max: u32) -> Terms {
    Terms { tid, participants: Bytes::new(), lease_ms: 0, proto: Proto::Resp2, kept_reply_bytes_max, is_frequent: false, deadline: None }
}

/// The failure of a prepare on a watching connection whose `result` is no vote.
fn failure_under_watch(shards: &Shards, result: Conditional) -> Failure {
    match result {
        Conditional::Changed => Failure::WatchBroken,
        Conditional::Lost => {
            shards.watch_lost();
            Failure::WatchBroken
        }
        Conditional::Refused(error) => {
            // Nothing ran, so the refusal is definite.
            let refusal = error_in(&error).unwrap_or_else(Refusal::malformed);
            let kind = if refusal.kind == Refused::Moving { Refused::Moving } else { Refused::Later };
            Failure::Refused(Refusal { kind, ..refusal })
        }
        Conditional::Unwatched => Failure::Unwatched,
        // The script may have stopped half way: only a fence can tell.
        Conditional::Ran(_) | Conditional::Protected(..) | Conditional::Unknown => Failure::Lost,
    }
}

fn error_in(reply: &Bytes) -> Option<Refusal> {
    crate::protocol::answer::error_or_lock(reply).err()
}

/// Prepare writes the record by an MSET. INFO must not add that to the client's SETs and MSETs that it carries.
const RECORD_WRITE: Joined = Joined { sets: 0, msets: 0, given: 1 };

/// How many steps of one transaction are under way at once: other requests at a shard wait for no more than these.
pub(super) const STEPS_AT_ONCE: usize = 256;
