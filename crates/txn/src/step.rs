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
use crate::protocol::watch::Conditional;
use crate::protocol::{
    Batch, Command, KeyLock, Participant, Refusal, Refused, Script, State, Step, Terms, TxnId, abort, commit, fence, memory, prepare,
    reapply, record, unlock,
};
use crate::shards::Shards;
use crate::shards::target::Redirect;
use crate::state::Event;
use crate::watch::connection::Watching;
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
    /// Send prepare by the script that runs although memory is full.
    full: Cell<bool>,
    /// The node that ASK named, for the next step only.
    ask: Cell<Option<Rc<Node>>>,
    /// How many steps were sent again.
    tries: Cell<u32>,
    /// The node that the last step was sent to.
    reached: RefCell<Option<Rc<Node>>>,
    /// Its vote counts although too few replicas have confirmed it.
    unconfirmed: Cell<bool>,
    /// Its prepare may have run although a watched key had changed.
    pub(super) unwatched: Cell<bool>,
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
    /// The same, and the connection that watches keys here, until prepare is sent on it.
    HeldWatched(Cell<Option<Box<Watching>>>),
    /// The transaction is another coordinator's, and its commands are not known.
    Foreign,
}

impl Role {
    fn is_held(&self) -> bool {
        matches!(self, Self::Held | Self::HeldWatched(_))
    }
}

impl ParticipantDriver {
    /// One of so many `participants`, which carries out `batch` in a way that the `servers` allow.
    pub(super) fn new(batch: Batch, role: Role, participants: usize, servers: Abilities) -> Self {
        let fits_bundle = servers.allow_bundles() && Policy::bundles(participants) && crate::protocol::bundle::fits(&batch);
        let is_native = batch.is_native() || overflow::commits_alone(batch.commands.iter().map(|command| &command.request));
        Self { fits_bundle, is_native, ..Self::scripted(batch, role) }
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
            checked: Cell::new(false),
            role,
            full: Cell::new(false),
            ask: Cell::default(),
            tries: Cell::new(0),
            reached: RefCell::default(),
            unconfirmed: Cell::new(false),
            unwatched: Cell::new(false),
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

    /// Whether too few replicas have confirmed the transaction's state here.
    pub(super) fn is_unconfirmed(&self) -> bool {
        self.unconfirmed.get()
    }

    /// The node that the last step was sent to.
    pub(super) fn reached(&self) -> Option<Rc<Node>> {
        self.reached.borrow().clone()
    }

    /// Does what a refusal asks for, before the step is sent again.
    pub(super) async fn prepare_again(&self, shards: &Shards, refused: Refused) {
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
        let (participant, commands) = (&self.batch.participant, &self.batch.commands);
        let event = match step {
            Step::Prepare => self.prepare(shards, terms, at).await,
            Step::Commit => self.commit(shards, terms, at).await,
            Step::Reapply => {
                let request = reapply::request(terms, &self.batch, &self.run_id(shards), self.rests_on_reads() && !self.batch.only_adds());
                match self.eval(shards, terms.proto, at, step, &request, |reply| reapply::answer(reply, commands)).await {
                    Ok(reapply::Answer::Found(State::Prepared)) => Box::pin(self.commit(shards, terms, at)).await,
                    answer => answer.map(|answer| Event::Reapply(at, answer)),
                }
            }
            Step::Abort => self.abort(shards, terms, at).await,
            Step::Fence => {
                let read = |reply: &Bytes| fence::answer(reply).map(|record| Event::Fence(at, record));
                self.eval(shards, terms.proto, at, step, &fence::request(terms.tid, participant), read).await
            }
            Step::Inspect => {
                let read = |reply: &Bytes| fence::answer(reply).map(|record| Event::Inspect(at, record));
                self.eval(shards, terms.proto, at, step, &fence::inspect(terms.tid, participant), read).await
            }
            Step::Unlock => {
                let request = unlock::request(terms.tid, participant, &self.batch.keys);
                let answer = self.eval(shards, terms.proto, at, step, &request, unlock::answer).await;
                answer.map(|(locks, record)| {
                    if locks > 0 {
                        shards.counts.add(Counter::LocksOrphaned, locks);
                        tracing::warn!(tid = %terms.tid, %participant, locks, "took away overdue locks that have no record");
                    }
                    Event::Inspect(at, record)
                })
            }
        };
        failpoint::hit(Moment::After(Deed::Step(step)));
        begun.inspect(|begun| shards.counts.time(Timed::Phase, step.name(), begun.elapsed()));
        tracing::trace!(tid = %terms.tid, %participant, step = step.name(), answered = event.is_ok(), "a step has ended");
        self.settled(shards, at, step, map, event).await
    }

    /// Returns the event of `step`, which was sent when `map` was current. If there was no answer, the error is the event.
    async fn settled(&self, shards: &Shards, at: usize, step: Step, map: Rc<SlotMap>, event: Result<Event, Event>) -> Event {
        let confirms = step != Step::Commit && self.reached.borrow().as_ref().is_some_and(|node| shards.confirms_at(node));
        let event = match event {
            Ok(event) if confirms => Box::pin(self.confirmed(shards, at, step, event)).await,
            Ok(event) | Err(event) => event,
        };
        self.note_doubt(step, &event, map);
        event
    }

    /// Remembers `step`, which was sent when `map` was current, if its `event` leaves open whether it ran.
    fn note_doubt(&self, step: Step, event: &Event, map: Rc<SlotMap>) {
        let doubtful =
            matches!(event, Event::Lost(..)) || matches!(event, Event::Refused(.., refusal) if refusal.kind == Refused::Malformed);
        if doubtful && matches!(step, Step::Commit | Step::Reapply) {
            self.unanswered.borrow_mut().push((self.run.borrow().clone(), map));
        }
    }

    /// Holds a vote back until replicas have confirmed it. If the shard is lost before that, the vote is in doubt.
    async fn confirmed(&self, shards: &Shards, at: usize, step: Step, event: Event) -> Event {
        let vote = match (step, &event) {
            (Step::Prepare, Event::Prepare(_, prepare::Answer::Found(_))) | (Step::Fence, _) => true,
            // A re-applied part is not a vote: the participant was prepared before, and cannot go back.
            (Step::Reapply, Event::Reapply(_, reapply::Answer::Found(_)) | Event::Commit(..)) => false,
            _ => return event,
        };
        let Some(node) = self.reached() else { return event };
        let confirmation = shards.confirm(&node, &self.batch.participant).await;
        self.unconfirmed.set(confirmation != Confirmation::Enough && shards.config.wait.is_required());
        if vote && confirmation == Confirmation::Lost { Event::Lost(at, step) } else { event }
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

    /// Calls the script of `step` and reads its answer. If there is no answer, the error is the event.
    async fn eval<T>(
        &self,
        shards: &Shards,
        proto: Proto,
        at: usize,
        step: Step,
        request: &impl Frame,
        read: impl FnOnce(&Bytes) -> Result<T, Refusal>,
    ) -> Result<T, Event> {
        let target = shards.target(&self.batch.participant, self.ask.take()).ok_or_else(|| unreachable(at, step))?;
        self.reached.replace(Some(Rc::clone(target.node())));
        let result = target.eval(proto, Script::of(step, self.full.get()), request).await;
        self.run.replace(target.run());
        match result {
            Ok(reply) => read(&reply).map_err(|refusal| self.refused(shards, at, step, refusal)),
            Err(UpstreamError::MaybeApplied) => Err(Event::Lost(at, step)),
            // The shard has another server, which the next attempt reaches.
            Err(UpstreamError::NotSent) if target.node().is_closed() => Err(Event::Refused(at, step, Refusal::moving())),
            Err(UpstreamError::NotSent) => Err(unreachable(at, step)),
        }
    }

    /// Tells the node's breaker, and remembers the node that ASK names.
    fn refused(&self, shards: &Shards, at: usize, step: Step, refusal: Refusal) -> Event {
        self.reached().inspect(|node| node.note_refusal(&refusal.text));
        if refusal.kind == Refused::Ask {
            let address = refusal.text.split(|byte| *byte == b' ').nth(2).map(|address| String::from_utf8_lossy(address).into_owned());
            self.ask.set(address.and_then(|address| shards.upstreams.known(&address)));
        }
        Event::Refused(at, step, refusal)
    }

    async fn prepare(&self, shards: &Shards, terms: &Terms, at: usize) -> Result<Event, Event> {
        shards.look_beside(&self.batch.participant);
        // Rare ways are boxed, so that not every step reserves room for them.
        match &self.role {
            Role::Watched(lent) => {
                shards.counts.count(Counter::PrepareWatched);
                Box::pin(self.prepare_watched(shards, terms, at, lent)).await
            }
            Role::HeldWatched(watching) => {
                shards.counts.count(Counter::PrepareHeldWatched);
                Box::pin(self.prepare_by_script(shards, terms, at, watching.take())).await
            }
            Role::Free | Role::Held | Role::Foreign => {
                shards.counts.count(if self.role.is_held() { Counter::PrepareHeld } else { Counter::PrepareScript });
                self.prepare_by_script(shards, terms, at, None).await
            }
        }
    }

    /// Prepare by the script, under the watch of `watching` if there is one.
    async fn prepare_by_script(&self, shards: &Shards, terms: &Terms, at: usize, watching: Option<Box<Watching>>) -> Result<Event, Event> {
        if watching.is_some() && memory::needs_no_memory(&self.batch) {
            // A refusal would consume the watch.
            self.full.set(true);
        }
        let call = if self.full.get() { prepare::request_though_full } else { prepare::request };
        let request = call(terms, &self.batch, &self.run_id(shards), self.role.is_held());
        if let Some(watching) = watching
            // Rare: boxed, so that not every step reserves room for it.
            && let Some(event) = Box::pin(self.prepare_watching(shards, *watching, at, &request)).await
        {
            return event;
        }
        // If there was a watch, no watched key has changed, and from now on the locks protect the keys.
        let read = |reply: &Bytes| prepare::answer(reply).map(|answer| Event::Prepare(at, answer));
        match self.eval(shards, terms.proto, at, Step::Prepare, &request, read).await {
            Err(Event::Refused(.., refusal))
                if memory::is_refusal(&refusal.text) && memory::needs_no_memory(&self.batch) && !self.full.replace(true) =>
            {
                Box::pin(self.prepare_by_script(shards, terms, at, None)).await
            }
            event => event,
        }
    }

    /// Prepare where it consumes a watch.
    async fn prepare_watched(&self, shards: &Shards, terms: &Terms, at: usize, lent: &LentWatch) -> Result<Event, Event> {
        self.reached.replace(lent.node());
        let answer = lent.prepare(shards, terms, &self.batch, &self.run_id(shards)).await;
        answer.map(|answer| Event::Prepare(at, answer)).map_err(|result| self.without_vote(shards, at, result))
    }

    /// The event for a prepare under a watch whose `result` is no vote.
    fn without_vote(&self, shards: &Shards, at: usize, result: Conditional) -> Event {
        self.unwatched.set(result == Conditional::Unwatched);
        match result {
            Conditional::Changed => Event::WatchBroken(at),
            Conditional::Lost => {
                shards.watch_lost();
                Event::WatchBroken(at)
            }
            Conditional::Refused(error) => {
                // Nothing ran, so the refusal is definite.
                let refusal = error_in(&error).unwrap_or_else(Refusal::malformed);
                let kind = if refusal.kind == Refused::Moving { Refused::Moving } else { Refused::Later };
                Event::Refused(at, Step::Prepare, Refusal { kind, ..refusal })
            }
            // The script may have stopped half way: only a fence can tell.
            Conditional::Ran(_) | Conditional::Protected(..) | Conditional::Unknown | Conditional::Unwatched => {
                Event::Lost(at, Step::Prepare)
            }
        }
    }

    /// Prepare on the connection that watches keys here; its EXEC consumes the watch. The transaction holds all keys, so EXEC answers nil
    /// only if a watched key has changed. `None`: no watched key has changed, and prepare did not run.
    async fn prepare_watching(
        &self,
        shards: &Shards,
        mut watching: Watching,
        at: usize,
        request: &impl Frame,
    ) -> Option<Result<Event, Event>> {
        self.reached.replace(Some(Rc::clone(watching.leased.node())));
        let result = match watching.run_if_unchanged(request, None).await {
            Conditional::Ran(reply) => match prepare::answer(&reply) {
                Ok(answer) => return Some(Ok(Event::Prepare(at, answer))),
                Err(refusal) if refusal.kind.is_passing() => return None,
                Err(_) => Conditional::Ran(reply),
            },
            result => result,
        };
        Some(Err(self.without_vote(shards, at, result)))
    }

    async fn abort(&self, shards: &Shards, terms: &Terms, at: usize) -> Result<Event, Event> {
        if let Role::Watched(lent) = &self.role {
            Box::pin(lent.renew(shards, terms.tid, &self.batch)).await;
        }
        let request = abort::request(terms.tid, &self.batch.participant, &self.batch.keys);
        let read = |reply: &Bytes| abort::answer(reply).map(|state| Event::Abort(at, state));
        self.eval(shards, terms.proto, at, Step::Abort, &request, read).await
    }

    async fn commit(&self, shards: &Shards, terms: &Terms, at: usize) -> Result<Event, Event> {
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
                return Box::pin(self.commit_natively(shards, terms, at, Some(left))).await;
            }
            // Only the script tells what prepare has staged. A very large call of it takes a leased connection, and must not wait for that
            // beside the one of the native commit.
            if !needs_own_conn([&self.commit_request(terms, false)]) {
                return Box::pin(self.commit_natively(shards, terms, at, None)).await;
            }
        }
        match self.commit_by_script(shards, terms, at, false).await? {
            commit::Answer::Found(state) => {
                shards.counts.count(Counter::CommitScript);
                shards.counts.count_joined(Command::joined(&self.batch.commands));
                if !self.batch.commands.is_empty() && self.batch.has_only_sets() {
                    shards.counts.count_joined(RECORD_WRITES);
                }
                Ok(Event::Commit(at, state))
            }
            commit::Answer::Native(left) => Box::pin(self.commit_natively(shards, terms, at, Some(left))).await,
        }
    }

    /// Commit by the script. It carries out `all` commands, or leaves a batch that has to run natively.
    async fn commit_by_script(&self, shards: &Shards, terms: &Terms, at: usize, all: bool) -> Result<commit::Answer, Event> {
        let request = self.commit_request(terms, all);
        self.eval(shards, terms.proto, at, Step::Commit, &request, |reply| commit::answer(reply, &self.batch.commands)).await
    }

    fn commit_request(&self, terms: &Terms, all: bool) -> Pieces {
        commit::request(terms.tid, &self.batch.participant, &self.batch.keys, terms.kept_reply_bytes_max, all)
    }

    fn run_id(&self, shards: &Shards) -> String {
        shards.fact_at(&self.batch.participant, |facts| facts.run_id.clone()).unwrap_or_else(|| "?".to_owned())
    }
}

/// The terms of a resolver: what else it needs is in the records.
pub(super) fn foreign_terms(tid: TxnId, kept_reply_bytes_max: u32) -> Terms {
    Terms { tid, participants: Bytes::new(), lease_ms: 0, proto: Proto::Resp2, kept_reply_bytes_max, is_frequent: false, deadline: None }
}

/// The event for a step that was not sent, and can be sent again.
pub(super) fn unreachable(at: usize, step: Step) -> Event {
    let text = Bytes::from_static(weft_redis::resp::error_reply::UPSTREAM_UNAVAILABLE.as_bytes());
    Event::Refused(at, step, Refusal { kind: Refused::Later, text })
}

fn error_in(reply: &Bytes) -> Option<Refusal> {
    crate::protocol::answer::error_or_lock(reply).err()
}

/// Prepare and commit each write the record by an MSET. INFO must not add these to the client's SETs and MSETs that they carry.
const RECORD_WRITES: Joined = Joined { sets: 0, msets: 0, given: 2 };

/// How many steps of one transaction are under way at once: other requests at a shard wait for no more than these.
pub(super) const STEPS_AT_ONCE: usize = 256;
