//! The pop of a blocked client, which its shard refuses after a deadline.
//!
//! Closing a connection does not cancel the requests that a frozen server has received. Without a deadline, the server would run a pop
//! when it wakes, and the element would go to a client that has left or has been given an error.
//!
//! So the deadline ends before weft gives up a silent server. But if the server answers on other connections, weft closes a silent one
//! after the reply timeout, because other clients wait on it too. A pop with a later deadline then has an unknown outcome, like any write.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use weft_redis::resp::{Proto, Request};
use weft_routing::route::{Place, Routed};
use weft_shards::upstream::{UpstreamError, by_text, call_dedicated, overflow};

use crate::one_phase;
use crate::outcome::ExecError;
use crate::protocol::part::{self, Part};
use crate::protocol::{Batch, Condition, Script, fits_script, pop};
use crate::shards::Shards;
use crate::shards::target::{Attempt, Redirect, Target};
use crate::wait::Waits;

/// A command that takes elements from a list or a sorted set, with all of its keys at one participant.
pub struct Pop {
    /// The command.
    pub command: Routed,
    /// What must hold for it to run.
    pub conditions: Vec<Condition>,
    /// How long a request may take to reach its shard and to run there. It gets no more than weft waits for any other write.
    pub timeout: Duration,
    /// The protocol of the reply.
    pub proto: Proto,
}

impl Pop {
    /// The longest timeout that surely ends before weft gives up a connection, which it may after `reply_timeout`.
    pub fn plain_timeout_max(reply_timeout: Duration) -> Duration {
        reply_timeout * 4 / 5
    }

    /// The longest timeout that has ended on the shard's clock too when weft has waited for `patience`.
    pub(crate) fn timeout_within(patience: Duration) -> Duration {
        patience.saturating_sub(CLOCK_ERROR).max(patience * 4 / 5)
    }

    /// Whether the shard of `place` is known to run the script that checks a deadline.
    pub fn is_supported(shards: &Shards, place: Place) -> bool {
        let participant = part::participant(&shards.upstreams.map(), place);
        let facts = participant.and_then(|participant| {
            shards.fact_at(&participant, |facts| facts.probed.script_refusal.is_none() && !facts.probed.missing.contains(&"time"))
        });
        facts.unwrap_or(false)
    }

    /// Runs the command in one step, and respects locks if `strict`. Its conditions must be at the same participant.
    ///
    /// Returns `None` if the shard cannot check the deadline, for example while the slot moves key by key. Nothing has run then, and the
    /// caller sends the command in the usual way.
    ///
    /// # Errors
    /// [`ExecError::Late`] if the shard has refused the command for its deadline. Otherwise as for any write.
    pub async fn run(&self, waits: &Waits, strict: bool) -> Result<Option<Bytes>, ExecError> {
        let place = self.command.place;
        if !Self::is_supported(&waits.shards, place) || !fits_script(&self.command.request) {
            return Ok(None);
        }
        let part = Part { commands: vec![(0, self.command.clone())], conditions: self.conditions.clone(), ..Part::default() };
        let batch = waits.shards.batch_of_part(place, &part, self.proto)?;
        let attempt = async |target: Target| match self.attempt(&waits.shards, &target, &batch, strict).await {
            Attempt::Failed(ExecError::Refused(_)) | Attempt::Redirected(Redirect::TryAgain | Redirect::Ask(_)) => Attempt::Done(None),
            attempt => attempt.map(|mut replies| replies.pop()),
        };
        waits.persist(&batch, attempt).await
    }

    async fn attempt(&self, shards: &Shards, target: &Target, batch: &Batch, strict: bool) -> Attempt<Vec<Bytes>> {
        let timeout = self.timeout.min(Self::timeout_within(target.node().silence_max()));
        let ahead_ms = shards.fact_at(&batch.participant, |facts| facts.probed.clock_ahead_ms).unwrap_or(0);
        let mut shard_ms = shards.unix_ms().saturating_add_signed(ahead_ms);
        // A refusal that arrives in time shows that a clock has been set. The second try uses the time that the shard has answered.
        for _ in 0..2 {
            let sent = Instant::now();
            let due_ms = shard_ms.saturating_add(timeout.as_millis() as u64);
            let (script, request) = pop::request(batch, due_ms, strict, self.proto);
            let answer = match self.send(target, script, request).await {
                Ok(answer) => answer,
                Err(error) => return one_phase::lost(error, true),
            };
            match pop::late_at(&answer) {
                None => return one_phase::guarded_answer(&answer, batch),
                Some(time_ms) if sent.elapsed() < timeout => shard_ms = time_ms,
                Some(_) => break,
            }
        }
        Attempt::Failed(ExecError::Late)
    }

    async fn send(&self, target: &Target, script: Script, request: Request) -> Result<Bytes, UpstreamError> {
        if !overflow::writes_alone([(self.command.spec, &self.command.request)].into_iter()) {
            return target.eval(self.proto, script, &request).await;
        }
        let request = by_text(&request, script.text().as_bytes());
        let mut replies = call_dedicated(target.node(), target.place.db, self.proto, &[request], &mut None).await?;
        Ok(replies.pop().unwrap_or_default())
    }
}

/// By how much weft may misjudge the clock of a shard.
const CLOCK_ERROR: Duration = Duration::from_millis(100);
