//! Sends what the state machines ask for. The driver decides nothing: it turns actions into requests, and replies into events.
//!
//! One [`Step`] is one future, so that the steps of a state machine run concurrently, and each ends in exactly one event. A reply that says
//! nothing about the transaction (a script to be loaded, a redirect) is handled here before the step is sent again.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Instant;

use bytes::Bytes;

use crate::metrics::{Counter, ONE_IN, Timed};
use crate::resp::{Frame, Proto};
use crate::topology::SlotMap;
use crate::txn::engine::Engine;
use crate::txn::exec::at_once::Renewable;
use crate::txn::failpoint::{self, Deed, Moment};
use crate::txn::protocol::commit::Left;
use crate::txn::protocol::watch::Conditional;
use crate::txn::protocol::{
    Batch, Command, KeyLock, Participant, Refusal, Refused, Script, State, Step, Terms, TxnId, abort, commit, fence, memory, prepare,
    reapply, record, scriptless, unlock,
};
use crate::txn::shards::durable::Confirmation;
use crate::txn::shards::target::Redirect;
use crate::txn::state::Event;
use crate::txn::wait::LockWaitBudget;
use crate::txn::watch::{Fate, Watching};
use crate::upstream::{Node, ServerRun, UpstreamError};

pub(super) mod bundle;
pub(super) mod last_agent;
mod native;
mod plain;

/// A participant, as the driver of a state machine sees it. A transaction may have thousands, so what few of them need is boxed.
pub(super) struct ParticipantDriver {
    pub(super) batch: Batch,
    /// Only a [last agent](last_agent) has this.
    agent: Option<Box<last_agent::LastAgent>>,
    /// The connection that watches keys here, until prepare is sent on it.
    watching: RefCell<Option<Box<Watching>>>,
    /// The watch at this participant, if prepare consumes it although keys may be locked.
    renewable: Option<Box<Renewable>>,
    /// Try prepare without a script first: the keys are probably free.
    eager: Cell<bool>,
    /// The transaction holds the keys already.
    is_held: bool,
    /// The transaction is another coordinator's.
    is_foreign: bool,
    /// Send prepare by the script that runs although memory is full.
    full: Cell<bool>,
    /// The record that was prepared without a script, until a step closes it.
    staged: Cell<Option<Box<scriptless::StagedScriptless>>>,
    /// The node that ASK named, for the next step only.
    ask: Cell<Option<Rc<Node>>>,
    /// How long this participant may still wait for the locks of others.
    pub(super) patience: RefCell<Option<Box<LockWaitBudget>>>,
    /// How many steps were sent again.
    tries: Cell<u32>,
    /// The node that the last step was sent to.
    reached: RefCell<Option<Rc<Node>>>,
    /// Its vote counts although too few replicas have confirmed it.
    unconfirmed: Cell<bool>,
    /// Its prepare may have run although a watched key had changed.
    pub(super) unwatched: Cell<bool>,
    /// The server run that the last step went to.
    run: RefCell<Option<ServerRun>>,
    /// Commits without an answer: the server run that each went to, `None` if it is not known, and the slot map at that time.
    unanswered: RefCell<Vec<(Option<ServerRun>, Rc<SlotMap>)>>,
}

impl ParticipantDriver {
    /// A participant that carries out `batch`.
    pub(super) fn new(batch: Batch) -> Self {
        Self {
            batch,
            agent: None,
            watching: RefCell::default(),
            renewable: None,
            eager: Cell::new(false),
            is_held: false,
            is_foreign: false,
            full: Cell::new(false),
            staged: Cell::default(),
            ask: Cell::default(),
            patience: RefCell::default(),
            tries: Cell::new(0),
            reached: RefCell::default(),
            unconfirmed: Cell::new(false),
            unwatched: Cell::new(false),
            run: RefCell::default(),
            unanswered: RefCell::default(),
        }
    }

    /// The same where the keys are probably free.
    pub(super) fn eager(batch: Batch) -> Self {
        let this = Self::new(batch);
        this.eager.set(scriptless::fits(&this.batch));
        this
    }

    /// The same where the client watches keys, and all keys are probably free.
    pub(super) fn watched(batch: Batch, renewable: Renewable) -> Self {
        Self { renewable: Some(Box::new(renewable)), ..Self::new(batch) }
    }

    /// The same where the transaction [holds](crate::txn::hold) the keys, and the client watches keys of this shard on `watching`.
    pub(super) fn holding(batch: Batch, watching: Option<Watching>) -> Self {
        Self { is_held: true, watching: RefCell::new(watching.map(Box::new)), ..Self::new(batch) }
    }

    /// A participant of another proxy's transaction, whose commands are not known.
    pub(super) fn unknown(participant: Participant, keys: Vec<KeyLock>) -> Self {
        Self { is_foreign: true, ..Self::new(Batch { participant, keys, commands: Vec::new() }) }
    }

    /// Whether every reply to its commands can only be `OK`.
    pub(super) fn answers_ok(&self) -> bool {
        self.batch.has_only_sets()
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
    pub(super) async fn prepare_again(&self, engine: &Engine, refused: Refused) {
        let tries = self.tries.replace(self.tries.get() + 1);
        match refused {
            // The code that read the refusal has already loaded the script, or noted the node to ask.
            Refused::NoScript | Refused::Ask => {}
            Refused::Moved => {
                engine.follow(Redirect::Refresh, tries).await;
            }
            Refused::Later | Refused::Foreign | Refused::Error | Refused::Malformed => {
                engine.topology.request_refresh();
                engine.pause(tries).await;
            }
        }
    }

    /// Sends `step` of the transaction that `terms` name, and waits for its answer.
    pub(super) async fn send(&self, engine: &Engine, terms: &Terms, at: usize, step: Step) -> Event {
        failpoint::hit(Moment::Before(Deed::Step(step)));
        let begun = terms.tid.sequence.is_multiple_of(ONE_IN).then(Instant::now);
        let map = engine.upstreams.map();
        let (participant, commands) = (&self.batch.participant, &self.batch.commands);
        let event = match step {
            Step::Prepare if let Some(agent) = &self.agent => Box::pin(self.decide(engine, terms, at, agent)).await,
            Step::Prepare => self.prepare(engine, terms, at).await,
            Step::Commit => self.commit(engine, terms, at).await,
            Step::Reapply => {
                let request = reapply::request(terms, &self.batch, &self.run_id(engine));
                match self.eval(engine, terms.proto, at, step, &request, |reply| reapply::answer(reply, commands)).await {
                    Ok(reapply::Answer::Found(State::Prepared)) => Box::pin(self.commit(engine, terms, at)).await,
                    answer => answer.map(|answer| Event::Reapply(at, answer)),
                }
            }
            Step::Abort => self.abort(engine, terms, at).await,
            Step::Fence => {
                let read = |reply: &Bytes| fence::answer(reply).map(|record| Event::Fence(at, record));
                self.eval(engine, terms.proto, at, step, &fence::request(terms.tid, participant), read).await
            }
            Step::Inspect => {
                let read = |reply: &Bytes| fence::answer(reply).map(|record| Event::Inspect(at, record));
                self.eval(engine, terms.proto, at, step, &fence::inspect(terms.tid, participant), read).await
            }
            Step::Unlock => {
                let request = unlock::request(terms.tid, participant, &self.batch.keys);
                let answer = self.eval(engine, terms.proto, at, step, &request, unlock::answer).await;
                answer.map(|(locks, record)| {
                    if locks > 0 {
                        engine.counts.add(Counter::LocksOrphaned, locks);
                        tracing::warn!(tid = %terms.tid, %participant, locks, "took away locks whose record was lost");
                    }
                    Event::Inspect(at, record)
                })
            }
        };
        failpoint::hit(Moment::After(Deed::Step(step)));
        begun.inspect(|begun| engine.counts.time(Timed::Phase, step.name(), begun.elapsed()));
        tracing::trace!(tid = %terms.tid, %participant, step = step.name(), answered = event.is_ok(), "a step has ended");
        self.settled(engine, at, step, map, event).await
    }

    /// Returns the event of `step`, which was sent when `map` was current. If there was no answer, the error is the event.
    async fn settled(&self, engine: &Engine, at: usize, step: Step, map: Rc<SlotMap>, event: Result<Event, Event>) -> Event {
        let event = match event {
            Ok(event) if !engine.config.wait.is_off() => Box::pin(self.confirmed(engine, at, step, event)).await,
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
    async fn confirmed(&self, engine: &Engine, at: usize, step: Step, event: Event) -> Event {
        let vote = match (step, &event) {
            (Step::Prepare, Event::Prepare(_, prepare::Answer::Found(_))) | (Step::Fence, _) => true,
            // A re-applied part is not a vote: the participant was prepared before, and cannot go back.
            (Step::Reapply, Event::Reapply(_, reapply::Answer::Found(_)) | Event::Commit(..)) => false,
            _ => return event,
        };
        let Some(node) = self.reached() else { return event };
        let confirmation = engine.confirm(&node, &self.batch.participant).await;
        self.unconfirmed.set(confirmation != Confirmation::Enough);
        if vote && confirmation == Confirmation::Lost { Event::Lost(at, step) } else { event }
    }

    /// Whether the server that answered last got its data by a failover or a restart after every unanswered commit. Then such a commit has
    /// left a trace in the record, or none at all.
    pub(super) fn has_failed_over(&self) -> bool {
        let (unanswered, run) = (self.unanswered.borrow(), self.run.borrow());
        let Some(run) = &*run else { return false };
        let gave_way =
            |(before, map): &(Option<ServerRun>, Rc<SlotMap>)| before.as_ref().is_some_and(|before| before.was_replaced_by(run, map));
        !unanswered.is_empty() && unanswered.iter().all(gave_way)
    }

    /// Calls the script of `step` and reads its answer. If there is no answer, the error is the event.
    async fn eval<T>(
        &self,
        engine: &Engine,
        proto: Proto,
        at: usize,
        step: Step,
        request: &impl Frame,
        read: impl FnOnce(&Bytes) -> Result<T, Refusal>,
    ) -> Result<T, Event> {
        let target = engine.target(&self.batch.participant, self.ask.take()).ok_or_else(|| unreachable(at, step))?;
        self.reached.replace(Some(Rc::clone(target.node())));
        let result = target.eval(proto, Script::of(step, self.full.get()), request).await;
        self.run.replace(target.run());
        match result {
            Ok(reply) => read(&reply).map_err(|refusal| self.refused(engine, at, step, refusal)),
            Err(UpstreamError::MaybeApplied) => Err(Event::Lost(at, step)),
            // The shard has another server, which the next attempt reaches.
            Err(UpstreamError::NotSent) if target.node().is_closed() => Err(Event::Refused(at, step, Refusal::try_again())),
            Err(UpstreamError::NotSent) => Err(unreachable(at, step)),
        }
    }

    /// Remembers the node that ASK names.
    fn refused(&self, engine: &Engine, at: usize, step: Step, refusal: Refusal) -> Event {
        if refusal.kind == Refused::Ask {
            let address = refusal.text.split(|byte| *byte == b' ').nth(2).map(|address| String::from_utf8_lossy(address).into_owned());
            self.ask.set(address.and_then(|address| engine.upstreams.known(&address)));
        }
        Event::Refused(at, step, refusal)
    }

    async fn prepare(&self, engine: &Engine, terms: &Terms, at: usize) -> Result<Event, Event> {
        if self.eager.take()
            && let Some(answer) = self.prepare_plainly(engine, terms, at).await
        {
            return answer;
        }
        if let Some(renewable) = &self.renewable {
            return Box::pin(self.prepare_watched(engine, terms, at, renewable)).await;
        }
        let watching = self.watching.borrow_mut().take();
        if watching.is_some() && memory::needs_no_memory(&self.batch) {
            // A refusal would consume the watch.
            self.full.set(true);
        }
        let call = if self.full.get() { prepare::request_though_full } else { prepare::request };
        let request = call(terms, &self.batch, &self.run_id(engine), self.is_held);
        if let Some(watching) = watching
            // Rare: boxed, so that not every step reserves room for it.
            && let Some(event) = Box::pin(self.prepare_watching(engine, *watching, at, &request)).await
        {
            return event;
        }
        // If there was a watch, no watched key has changed, and from now on the locks protect the keys.
        let read = |reply: &Bytes| prepare::answer(reply).map(|answer| Event::Prepare(at, answer));
        match self.eval(engine, terms.proto, at, Step::Prepare, &request, read).await {
            Err(Event::Refused(.., refusal))
                if memory::is_refusal(&refusal.text) && memory::needs_no_memory(&self.batch) && !self.full.replace(true) =>
            {
                Box::pin(self.prepare(engine, terms, at)).await
            }
            event => event,
        }
    }

    /// Prepare where it consumes a watch.
    async fn prepare_watched(&self, engine: &Engine, terms: &Terms, at: usize, renewable: &Renewable) -> Result<Event, Event> {
        self.reached.replace(renewable.node());
        let answer = renewable.prepare(terms, &self.batch, &self.run_id(engine)).await;
        answer.map(|answer| Event::Prepare(at, answer)).map_err(|result| self.without_vote(engine, at, result))
    }

    /// The event for a prepare under a watch whose `result` is no vote.
    fn without_vote(&self, engine: &Engine, at: usize, result: Conditional) -> Event {
        self.unwatched.set(result == Conditional::Unwatched);
        match result {
            Conditional::Changed => Event::WatchBroken(at),
            Conditional::Lost => {
                engine.watch_lost();
                Event::WatchBroken(at)
            }
            Conditional::Refused(error) => {
                Event::Refused(at, Step::Prepare, Refusal { kind: Refused::Later, ..error_in(&error).unwrap_or_else(Refusal::malformed) })
            }
            // The script may have stopped half way: only a fence can tell.
            Conditional::Ran(_) | Conditional::Unknown | Conditional::Unwatched => Event::Lost(at, Step::Prepare),
        }
    }

    /// Prepare on the connection that watches keys here; its EXEC consumes the watch. The transaction holds all keys, so EXEC answers nil
    /// only if a watched key has changed. `None`: no watched key has changed, and prepare did not run.
    async fn prepare_watching(
        &self,
        engine: &Engine,
        mut watching: Watching,
        at: usize,
        request: &impl Frame,
    ) -> Option<Result<Event, Event>> {
        self.reached.replace(Some(Rc::clone(watching.leased.node())));
        let result = match watching.run_if_unchanged(request).await {
            Conditional::Ran(reply) => match prepare::answer(&reply) {
                Ok(answer) => return Some(Ok(Event::Prepare(at, answer))),
                Err(refusal) if refusal.kind.is_passing() => return None,
                Err(_) => Conditional::Ran(reply),
            },
            Conditional::Changed if watching.broken().await == Fate::Lost => Conditional::Lost,
            result => result,
        };
        Some(Err(self.without_vote(engine, at, result)))
    }

    async fn abort(&self, engine: &Engine, terms: &Terms, at: usize) -> Result<Event, Event> {
        if let Some(staged) = self.staged.take() {
            let write = |out: &mut Vec<u8>| scriptless::abort(out, terms, &self.batch);
            if let Some(answer) = self.close(staged.kept, (scriptless::ABORT_REQUESTS, 0), write, at, Step::Abort).await {
                return answer.map(|_| Event::Abort(at, State::Gone));
            }
        }
        if let Some(renewable) = &self.renewable {
            Box::pin(renewable.renew(engine, terms.tid, &self.batch)).await;
        }
        let request = abort::request(terms.tid, &self.batch.participant, &self.batch.keys);
        let read = |reply: &Bytes| abort::answer(reply).map(|state| Event::Abort(at, state));
        self.eval(engine, terms.proto, at, Step::Abort, &request, read).await
    }

    async fn commit(&self, engine: &Engine, terms: &Terms, at: usize) -> Result<Event, Event> {
        if self.is_foreign
            && let Some(target) = engine.target(&self.batch.participant, None)
        {
            // Commit must not depend on this: a node refuses it while the slot moves key by key.
            let _ = Box::pin(target.eval(Proto::Resp2, Script::Resolving, &commit::resolving(terms.tid, &self.batch.participant))).await;
        }
        let staged = match self.is_adoptable() {
            true => self.adopt(engine, terms).await,
            false => self.staged.take().map(|staged| *staged),
        };
        if let Some(staged) = staged {
            let commands = &self.batch.commands;
            let write = |out: &mut Vec<u8>| scriptless::commit(out, terms, &self.batch, &staged.about);
            if let Some(answer) = self.close(staged.kept, (scriptless::COMMIT_REQUESTS, 1), write, at, Step::Commit).await {
                let replies = answer?;
                engine.counts.count_joined(Command::joined_as_one(commands));
                return Ok(Event::Commit(at, State::Committed(Some(replies)).restored(commands)));
            }
        }
        if self.batch.is_native() {
            // The commit script would only return the commands and the record's text, which are known here. Rare: boxed, so that not every
            // step reserves room for it.
            let commands = self.batch.commands.iter().map(|command| command.request.clone()).collect();
            let left = Left { commands, about: record::about(terms, &self.batch, &self.run_id(engine)).into() };
            return Box::pin(self.commit_natively(engine, terms, at, left)).await;
        }
        match self.commit_by_script(engine, terms, at, false).await? {
            commit::Answer::Found(state) => {
                engine.counts.count_joined(Command::joined(&self.batch.commands));
                Ok(Event::Commit(at, state))
            }
            commit::Answer::Native(left) => Box::pin(self.commit_natively(engine, terms, at, left)).await,
        }
    }

    /// Commit by the script. It carries out `all` commands, or leaves a batch that has to run natively.
    async fn commit_by_script(&self, engine: &Engine, terms: &Terms, at: usize, all: bool) -> Result<commit::Answer, Event> {
        let request = commit::request(terms.tid, &self.batch.participant, &self.batch.keys, terms.kept_reply_bytes_max, all);
        self.eval(engine, terms.proto, at, Step::Commit, &request, |reply| commit::answer(reply, &self.batch.commands)).await
    }

    fn run_id(&self, engine: &Engine) -> String {
        let facts = engine.topology.facts();
        let map = engine.upstreams.map();
        crate::txn::protocol::part::place(&map, &self.batch.participant)
            .and_then(|place| map.shard(place.shard))
            .and_then(|shard| facts.get(&shard.address))
            .map_or_else(|| "?".to_owned(), |facts| facts.run_id.clone())
    }
}

/// The terms of a resolver: what else it needs is in the records.
pub(super) fn foreign_terms(tid: TxnId, kept_reply_bytes_max: u32) -> Terms {
    Terms { tid, participants: Bytes::new(), lease_ms: 0, proto: Proto::Resp2, kept_reply_bytes_max }
}

/// The event for a step that was not sent, and can be sent again.
pub(super) fn unreachable(at: usize, step: Step) -> Event {
    let text = Bytes::from_static(crate::resp::error_reply::UPSTREAM_UNAVAILABLE.as_bytes());
    Event::Refused(at, step, Refusal { kind: Refused::Later, text })
}

fn error_in(reply: &Bytes) -> Option<Refusal> {
    crate::txn::protocol::answer::error_or_lock(reply).err()
}
