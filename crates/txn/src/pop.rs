//! The pop of a blocked client: one step at one participant, which its shard refuses after a deadline.
//!
//! **The deadline.** Closing a connection does not cancel the requests that a frozen server has received. Without a deadline, the server
//! would run a pop when it wakes, and nobody would read the reply. So the deadline ends before weft may give up the connection.
//!
//! **Empty keys.** A pop from a client's later key requires that the earlier keys are empty. The step checks those of its own participant.
//! weft [holds](crate::hold) the others under shared locks, and reads them before the step. So they are still empty when the step runs,
//! which is the pop's place in the order. A hold decides nothing, so their shards can neither delay the reply nor put it in doubt.
//!
//! Such a pop also leaves its answer in a committed record, its *receipt*. If the connection breaks, weft finds the element there. It deletes
//! the receipt as soon as it has the answer. The push that gives an element back has one too. A pop from one participant has none:
//! like a client of that server, it loses a cut reply.
//!
//! The step may have to wait for a lock while it has that hold, and so out of the global order. To break a cycle of such waits, it soon
//! releases the hold. The caller then starts again.
//!
//! The deadline is four fifths of `upstream.reply_timeout_ms`. There is none at a shard that forbids scripts or TIME, while a slot moves
//! key by key, for XREADGROUP, and for a BLMOVE across shards.

use std::cell::Cell;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep, timeout};
use weft_redis::resp::{Proto, Request, is_error};
use weft_routing::route::{Place, Routed};
use weft_shards::upstream::{UpstreamError, by_text, call_dedicated, overflow};

use crate::hold::Hold;
use crate::one_phase;
use crate::outcome::{ExecError, require};
use crate::protocol::condition::Unmet;
use crate::protocol::forget::{self, Age};
use crate::protocol::part::{self, Part};
use crate::protocol::pop::{self, Call, Purpose};
use crate::protocol::{Batch, Condition, Script, Terms, fits_script, participants_text};
use crate::shards::Shards;
use crate::shards::health::Need;
use crate::shards::target::{Attempt, Redirect, Target};
use crate::wait::Waits;

/// A command that takes elements from a list or a sorted set, with all of its keys at one participant.
pub struct Pop {
    /// The command.
    pub command: Routed,
    /// The keys that must be absent for it to run, at any participants.
    pub conditions: Vec<Condition>,
    /// The protocol of the reply.
    pub proto: Proto,
}

/// The result of a [`Pop`].
pub struct Popped {
    /// The command's reply.
    pub reply: Bytes,
    /// When its key was to expire, in milliseconds since 1970.
    pub expiry_ms: Option<u64>,
}

impl Pop {
    /// Whether the shard of `place` is known to run the script that checks a deadline.
    pub fn is_supported(shards: &Shards, place: Place) -> bool {
        let participant = part::participant(&shards.upstreams.map(), place);
        let facts = participant.and_then(|participant| {
            shards.fact_at(&participant, |facts| facts.probed.script_refusal.is_none() && !facts.probed.missing.contains(&"time"))
        });
        facts.unwrap_or(false)
    }

    /// Runs the command, and respects locks if `strict`.
    ///
    /// Returns `None` if the shard cannot check the deadline, for example while the slot moves key by key. Nothing has run then, and the
    /// caller sends the command in the usual way.
    ///
    /// # Errors
    /// [`ExecError::Late`] if the shard has refused the command for its deadline. [`ExecError::Unmet`] if a condition does not hold, or has
    /// to be checked again. Otherwise as for any write.
    pub async fn run(&self, waits: &Rc<Waits>, strict: bool) -> Result<Option<Popped>, ExecError> {
        let (near, far): (Vec<_>, Vec<_>) = self.conditions.iter().cloned().partition(|condition| condition.place == self.command.place);
        let Some(step) = Step::new(&waits.shards, &self.command, near, strict, self.proto, Purpose::Take)? else { return Ok(None) };
        if far.is_empty() { step.run(waits).await } else { Box::pin(step.run_while_absent(waits, &far)).await }
    }

    /// Runs `push`, which gives back what a pop has taken, also if the shard's memory is full. If the pop has emptied the key, it gets its
    /// expiry again. Returns and fails like [`run`](Self::run).
    pub async fn give_back(waits: &Waits, push: &Routed, expiry_ms: Option<u64>) -> Result<Option<Bytes>, ExecError> {
        let purpose = Purpose::GiveBack { expiry_ms };
        let Some(step) = Step::new(&waits.shards, push, Vec::new(), true, Proto::Resp2, purpose)? else { return Ok(None) };
        let pushed = waits.persist(&step.batch, async |target| step.attempt_with_receipt(&target).await).await?;
        Ok(pushed.map(|pushed| pushed.reply))
    }
}

/// One command with a deadline.
struct Step<'a> {
    shards: &'a Shards,
    command: &'a Routed,
    batch: Batch,
    call: Call,
}

impl<'a> Step<'a> {
    /// The `conditions` are at the participant of `command`. `None` if its shard cannot run the script.
    fn new(
        shards: &'a Shards,
        command: &'a Routed,
        conditions: Vec<Condition>,
        checks_locks: bool,
        proto: Proto,
        purpose: Purpose,
    ) -> Result<Option<Self>, ExecError> {
        let Some((first, last)) = command.keys.first().zip(command.keys.last()) else { return Ok(None) };
        if !Pop::is_supported(shards, command.place) || !fits_script(&command.request) {
            return Ok(None);
        }
        let part = Part { commands: vec![(0, command.clone())], conditions, ..Part::default() };
        let batch = shards.batch_of_part(command.place, &part, proto)?;
        Ok(Some(Self { shards, command, batch, call: Call { keys: (first.index, last.index), checks_locks, proto, purpose } }))
    }

    async fn run(&self, waits: &Waits) -> Result<Option<Popped>, ExecError> {
        waits.persist(&self.batch, async |target| self.attempt(&target, None).await).await
    }

    /// Runs the step while it holds the keys of `absent`, which are at other participants.
    async fn run_while_absent(&self, waits: &Rc<Waits>, absent: &[Condition]) -> Result<Option<Popped>, ExecError> {
        let begun = Instant::now();
        let hold = tokio::select! {
            biased;
            hold = hold_absent(waits, absent) => hold?,
            () = self.shards.until_unhealthy(absent.iter().map(|key| &key.place), Need::Replies) => return Err(ExecError::Unreachable),
        };
        // A lock lasts for some round trips, and taking the hold has shown how long those are.
        let patience = (begun.elapsed() * HOLD_PATIENCE_FACTOR).min(self.shards.config.lease / 2).max(HOLD_PATIENCE_MIN);
        // The hold is here only between two attempts, so it is never released under one that may still take an element.
        let idle = Cell::new(Some(hold));
        let attempt = async |target: Target| {
            let Some(hold) = idle.take() else { return Attempt::Failed(CHECK_AGAIN) };
            let mut attempt = pin!(self.attempt_with_receipt(&target));
            if let Ok(result) = timeout(self.shards.upstreams.config().reply_timeout, &mut attempt).await {
                idle.set(Some(hold));
                return result;
            }
            // The deadline has passed. A frozen shard must not keep the keys of others locked.
            drop(hold);
            attempt.await
        };
        let mut step = pin!(waits.persist(&self.batch, attempt));
        loop {
            tokio::select! {
                biased;
                result = &mut step => return result,
                () = sleep(patience) => drop(idle.take()),
            }
        }
    }

    async fn attempt_with_receipt(&self, target: &Target) -> Attempt<Option<Popped>> {
        let participant = &self.batch.participant;
        let terms = Terms { participants: participants_text([participant]).into(), ..self.shards.terms(self.call.proto) };
        let attempt = self.attempt(target, Some(&terms)).await;
        if let Attempt::Done(Some(_)) = attempt
            && let Some(target) = self.shards.target(participant, None)
        {
            let request = forget::request(&[(participant.clone(), terms.tid)], false, Age::CommittedEverywhere);
            // If this fails, the sweeper deletes the receipt.
            self.shards.spawn(async move { _ = target.eval(Proto::Resp2, Script::Forget, &request).await });
        }
        attempt
    }

    async fn attempt(&self, target: &Target, receipt: Option<&Terms>) -> Attempt<Option<Popped>> {
        let time = self.shards.upstreams.config().reply_timeout * 4 / 5;
        let ahead_ms = self.shards.fact_at(&self.batch.participant, |facts| facts.probed.clock_ahead_ms).unwrap_or(0);
        let mut shard_ms = self.shards.unix_ms().saturating_add_signed(ahead_ms);
        // A refusal that arrives in time shows that a clock has been set. The second try uses the time that the shard has answered.
        for _ in 0..2 {
            let sent = Instant::now();
            let due_ms = shard_ms.saturating_add(time.as_millis() as u64);
            let (script, request) = pop::request(&self.batch, due_ms, self.call, receipt);
            let answer = match self.send(target, script, request).await {
                Ok(answer) => answer,
                Err(UpstreamError::MaybeApplied) if let Some(receipt) = receipt => return Box::pin(self.recover(receipt, due_ms)).await,
                Err(error) => return one_phase::lost(error, true),
            };
            match pop::late_at(&answer) {
                None => return self.read(answer),
                Some(time_ms) if sent.elapsed() < time => shard_ms = time_ms,
                Some(_) => break,
            }
        }
        Attempt::Failed(ExecError::Late)
    }

    /// Finds out what has become of a call whose answer was lost. Without a `receipt` after its deadline, it has taken nothing.
    async fn recover(&self, receipt: &Terms, due_ms: u64) -> Attempt<Option<Popped>> {
        let end = Instant::now() + self.shards.config.patience;
        // This call is late in any case, so it only reads.
        let (script, request) = pop::request(&self.batch, 0, self.call, Some(receipt));
        let mut tries = 0;
        while Instant::now() < end {
            if let Some(target) = self.shards.target(&self.batch.participant, None)
                && let Ok(answer) = self.send(&target, script, request.clone()).await
            {
                match pop::late_at(&answer) {
                    Some(time_ms) if time_ms > due_ms => return Attempt::Failed(ExecError::Late),
                    Some(_) => {}
                    None if is_error(&answer) => self.shards.topology.request_refresh(),
                    None => return self.read(answer),
                }
            }
            self.shards.pause(tries).await;
            tries += 1;
        }
        Attempt::Failed(ExecError::OutcomeUnknown)
    }

    async fn send(&self, target: &Target, script: Script, request: Request) -> Result<Bytes, UpstreamError> {
        if !overflow::writes_alone([(self.command.spec, &self.command.request)].into_iter()) {
            return target.eval(self.call.proto, script, &request).await;
        }
        let request = by_text(&request, script.text().as_bytes());
        let mut replies = call_dedicated(target.node(), target.place.db, self.call.proto, &[request], &mut None).await?;
        Ok(replies.pop().unwrap_or_default())
    }

    fn read(&self, answer: Bytes) -> Attempt<Option<Popped>> {
        let (answer, expiry_ms) = pop::split_expiry(answer);
        match one_phase::guarded_answer(&answer, &self.batch) {
            Attempt::Failed(ExecError::Refused(_)) | Attempt::Redirected(Redirect::TryAgain | Redirect::Ask(_)) => Attempt::Done(None),
            attempt => attempt.map(|mut replies| replies.pop().map(|reply| Popped { reply, expiry_ms })),
        }
    }
}

/// Holds the keys of `absent` under shared locks. Fails if one of them exists.
async fn hold_absent(waits: &Rc<Waits>, absent: &[Condition]) -> Result<Hold, ExecError> {
    let mut hold = Hold::of_keys(waits, absent.iter().map(|condition| (condition.place, condition.key.clone(), false))).await?;
    let replies = hold.probe(absent).await?.ok_or(CHECK_AGAIN)?;
    require(absent, &replies)?;
    Ok(hold)
}

/// The error of a pop that has lost or released its hold.
const CHECK_AGAIN: ExecError = ExecError::Unmet(Unmet { number: 0, is_wrong_type: false });

/// A pop that waits for a lock keeps its hold for so many times as long as it took to get it, and at least for this time.
const HOLD_PATIENCE_FACTOR: u32 = 8;
const HOLD_PATIENCE_MIN: Duration = Duration::from_millis(50);
