//! Applies the commands of a hold without a record, where its only participant may evict one (protocol §4) or would have
//! needed none without the hold.
//!
//! A connection watches the hold's locks and checks them. Then it runs the commands in a MULTI. So they run only if no lock was evicted or
//! taken away, and they run at most once.

use std::rc::Rc;

use bytes::Bytes;
use weft_redis::resp::{Proto, Request};
use weft_routing::route::{Place, Routed};
use weft_shards::upstream::Leased;

use super::Hold;
use crate::one_phase::{lost, native_replies, native_transaction};
use crate::outcome::{ExecError, Executed};
use crate::protocol::hold::{has_all, looks};
use crate::protocol::lock::named;
use crate::protocol::watch::Fate;
use crate::protocol::{Batch, KeyLock, denial, internal_keys};
use crate::shards::target::Attempt;
use crate::single;
use crate::watch::Watch;

impl Hold {
    /// Whether `commands` run at its only participant, and either need no record, or only that server's eviction would refuse them one.
    pub(super) fn does_without_record(&self, commands: &[Routed]) -> bool {
        let shards = &self.waits.shards;
        let places = || self.batches.iter().map(|(place, _)| place);
        let may_lose_record = || shards.abilities().evicts && commands.iter().any(Routed::writes) && !shards.may_lock(places());
        self.batches.len() == 1 && (self.is_only_for_scripts || may_lose_record()) && shards.refuse_unfit(places(), || false).is_ok()
    }

    /// Like [`exec`](Self::exec), in one step.
    pub(super) async fn exec_in_one_phase(
        mut self,
        commands: &[Routed],
        given: Option<&mut Watch>,
        proto: Proto,
    ) -> Result<Option<Executed>, ExecError> {
        // A renewal would break the watch of the locks.
        if let Some(renewal) = self.renewal.take() {
            renewal.abort();
        }
        let executed = self.run_unless_changed(commands, given.unwrap_or(&mut Watch::default()), proto).await;
        self.is_intact = false;
        self.release().await;
        executed
    }

    /// Runs `commands` unless a key of the `given` watch has changed. That ends the watch, unless the result is `None`.
    async fn run_unless_changed(&self, commands: &[Routed], given: &mut Watch, proto: Proto) -> Result<Option<Executed>, ExecError> {
        let mut watch = std::mem::take(given);
        if watch.has_slot_left(&self.waits.shards.upstreams) {
            return Ok(None);
        }
        match watch.ask(self.terms.tid, true, |places| self.locks_of(places)).await {
            Fate::Unchanged => {}
            Fate::Changed => return Ok(Some(Executed::WatchBroken)),
            Fate::Lost => return Ok(None),
        }
        let (place, held) = &self.batches[0];
        let executed = self.run_if_held(*place, held, commands, proto).await?;
        if executed.is_none() {
            if watch.has_expired().await {
                return Ok(Some(Executed::WatchBroken));
            }
            *given = watch;
        }
        Ok(executed)
    }

    /// Runs `commands` at `place`, if all locks of `held` still stand there.
    async fn run_if_held(&self, place: Place, held: &Batch, commands: &[Routed], proto: Proto) -> Result<Option<Executed>, ExecError> {
        let shards = &self.waits.shards;
        shards.refuse_without_multi(&held.participant)?;
        shards.refuse_unconfirmable(std::iter::once(&place)).await?;
        let target = shards.target(&held.participant, None).ok_or(ExecError::Unreachable)?;
        let mut leased = target.lease(proto, shards.config.lock_wait_timeout).await.map_err(|_| ExecError::Unreachable)?;
        if !self.watch_locks(held, &mut leased).await? {
            return Ok(None);
        }
        let requests = native_transaction(false, &held.participant, commands.iter().map(|command| &command.request));
        let attempt = match leased.call(&requests).await {
            Ok(replies) => native_replies(&replies, commands.len()),
            Err(error) => lost(error, true),
        };
        drop(leased);
        let executed = match attempt {
            Attempt::Done(replies) => Ok(Executed::Replies(replies)),
            Attempt::Failed(error) => Err(error),
            Attempt::Locked(_) | Attempt::Redirected(_) => return Ok(None),
        };
        let executed = single::confirmed(&self.waits, executed, Some(Rc::clone(target.node())), &held.participant).await;
        single::counted(&self.waits, executed).map(Some)
    }

    /// Watches the locks of `held` on `leased`. Returns whether they all stand.
    async fn watch_locks(&self, held: &Batch, leased: &mut Leased) -> Result<bool, ExecError> {
        let name_of = |lock: &KeyLock| match lock.is_exclusive() {
            true => internal_keys::exclusive_lock(&held.participant, &lock.key),
            false => internal_keys::shared_lock(&held.participant, &lock.key),
        };
        let names: Vec<Bytes> = held.keys.iter().map(name_of).collect();
        let mut requests: Vec<Request> = vec![named(b"WATCH", names.iter())];
        requests.extend(looks(self.terms.tid, held));
        leased.set_watching(true);
        let Ok(replies) = leased.call(&requests).await else { return Ok(false) };
        if let Some(denial) = replies.iter().find(|reply| denial::is_denial(reply)) {
            return Err(ExecError::Refused(denial.clone()));
        }
        Ok(replies.split_first().is_some_and(|(watched, locks)| watched.starts_with(b"+") && has_all(self.terms.tid, locks)))
    }
}
