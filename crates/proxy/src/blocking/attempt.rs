//! One attempt of a blocked client: which keys take part, and whether the result ends the wait.
//!
//! An attempt skips the keys of an unhealthy shard, so that the other keys serve the client and its timeout holds. But they are not known
//! to be empty, so the client then gets an error at its timeout, unless a [read](super::emptiness) shows that they are.

use std::cell::Cell;

use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use weft_redis::resp::{Proto, Request, ServerError, error_reply, is_error};
use weft_settings::threshold::Threshold;
use weft_txn::ExecError;

use super::emptiness::are_keys_empty;
use super::form::Operation;
use super::store::{Store, is_transient};
use super::waiters::{Release, Tokens, WakeToken};
use super::{Blocked, Blocking, CrossShardRunner};

/// An attempt in progress.
pub(super) struct Attempt<'a> {
    pub(super) blocking: &'a Blocking,
    pub(super) store: Store<'a>,
    pub(super) client: &'a mut Blocked,
    /// The tokens of the writers that wait for the end of this attempt.
    pub(super) tokens: Tokens,
    /// For each key, whether it takes part. It does not if its shard is unhealthy.
    pub(super) is_usable: Vec<bool>,
    /// Why it could not find out whether all keys are empty.
    pub(super) failure: Option<ExecError>,
    /// The expiry of the key from which it has popped.
    pub(super) expiry_ms: Cell<Option<u64>>,
    pub(super) begun: Instant,
    runner: &'a dyn CrossShardRunner,
    /// Tells whether the client's connection can still take a reply.
    is_connected: &'a dyn Fn() -> bool,
}

impl<'a> Attempt<'a> {
    pub(super) fn new(
        blocking: &'a Blocking,
        client: &'a mut Blocked,
        runner: &'a dyn CrossShardRunner,
        is_connected: &'a dyn Fn() -> bool,
    ) -> Self {
        Self {
            blocking,
            store: Store::new(blocking, client.db),
            tokens: client.ticket.tokens(),
            is_usable: vec![true; client.form.keys.len()],
            failure: None,
            expiry_ms: Cell::new(None),
            begun: Instant::now(),
            client,
            runner,
            is_connected,
        }
    }

    /// Runs the attempt. If that yields a reply, the client leaves its queues.
    pub(super) async fn run(mut self, denied: Option<String>) -> Option<Result<Bytes, ExecError>> {
        let mut moving = self.client.form.destination().map(|key| self.blocking.waiting.begin_write([(self.client.db, key)]));
        let is_last = self.client.is_timed_out();
        let mut has_skipped_keys = false;
        let result = match self.client.ticket.released() {
            Some(Release::Error) => Err(ExecError::Rejected(error_reply::UNBLOCKED.to_owned())),
            Some(Release::TimedOut) => Ok(timeout_reply(self.client.proto)),
            None if let Some(text) = denied => Err(ExecError::Rejected(text)),
            None => match self.try_command().await {
                Some(result) => result,
                None if is_last => {
                    moving = None;
                    // The keys are empty for the next clients too, so the writers need not wait for those.
                    if !self.client.is_inconclusive {
                        self.tokens = Tokens::default();
                    }
                    has_skipped_keys = matches!(self.failure, Some(ExecError::Unreachable));
                    match self.failure.take() {
                        Some(error) => Err(error),
                        None => Ok(timeout_reply(self.client.proto)),
                    }
                }
                None => return None,
            },
        };
        self.client.ticket.leave(moving.as_ref(), self.tokens);
        // The client has left its queues, so nobody waits for this read.
        if has_skipped_keys && Box::pin(are_keys_empty(self.store, &self.client.form)).await {
            return Some(Ok(timeout_reply(self.client.proto)));
        }
        Some(result)
    }

    /// Returns the command's reply, or `None` if the keys are empty or the attempt has failed for a reason that will pass.
    async fn try_command(&mut self) -> Option<Result<Bytes, ExecError>> {
        self.client.is_inconclusive = false;
        let mut result = self.try_healthy_keys().await;
        if let Ok(Some(reply)) = &result
            && self.give_back_if_abandoned(reply).await
        {
            result = Err(ExecError::Late);
        }
        if self.is_usable.contains(&false) {
            self.fail(ExecError::Unreachable);
        }
        let has_waited = self.client.has_waited();
        self.client.attempts = self.client.attempts.saturating_add(1);
        // A partly applied XREADGROUP has delivered no entries, so it can be repeated like one that has failed as a whole.
        match result.as_ref().map_err(ExecError::cause) {
            // A blocked XREAD treats a key that has changed its type as missing.
            Ok(Some(reply)) | Err(ExecError::Refused(reply))
                if has_waited && self.client.is_xread() && ServerError::WrongType.matches(reply) =>
            {
                self.client.is_inconclusive = true;
            }
            Ok(Some(reply)) | Err(ExecError::Refused(reply)) if has_waited && is_transient(reply) => {
                self.fail(ExecError::Refused(reply.clone()));
            }
            Err(error @ (ExecError::Unreachable | ExecError::LockWait)) if has_waited => self.fail(error.clone()),
            Err(ExecError::Late) => self.fail(ExecError::Unreachable),
            _ => return result.transpose(),
        }
        self.client.streams_digest = None;
        None
    }

    /// Notes that the attempt has not seen one of the keys, because of `error`.
    pub(super) fn fail(&mut self, error: ExecError) {
        self.client.is_inconclusive = true;
        self.failure = Some(error);
    }

    /// Runs the non-blocking form. If a shard fails meanwhile and nothing was taken, runs it again without that shard's keys.
    async fn try_healthy_keys(&mut self) -> Result<Option<Bytes>, ExecError> {
        self.skip_unhealthy_keys().await;
        loop {
            // A command without keys is sent all the same, so that the server reports what is wrong with it.
            if !self.is_usable.is_empty() && !self.is_usable.contains(&true) {
                self.note_all_empty();
                return Ok(None);
            }
            let result = match self.client.form.operation {
                Operation::Pop(_) | Operation::Move(_) => self.take().await,
                Operation::Read(_) => self.read_streams().await,
            };
            match result.as_ref().map_err(ExecError::cause) {
                Ok(None) | Err(ExecError::LockWait) => {}
                Ok(Some(reply)) if is_error(reply) => {}
                Err(ExecError::Unreachable | ExecError::Refused(_)) => self.refresh_health().await,
                _ => return result,
            }
            if !self.skip_unhealthy_keys().await {
                return result;
            }
            self.client.streams_digest = None;
        }
    }

    async fn refresh_health(&self) {
        let destination = self.client.form.destination();
        self.store.refresh_health(self.client.form.keys.iter().chain(&destination)).await;
    }

    /// Excludes the keys of unhealthy shards from this attempt. Returns whether it has excluded a further key.
    ///
    /// If no key is on a healthy shard, the keys stay whose server still answers. The client then gets that server's error.
    async fn skip_unhealthy_keys(&mut self) -> bool {
        let store = self.store;
        let form = &self.client.form;
        let usable = form.keys.iter().zip(&self.is_usable).filter_map(|(key, is_usable)| is_usable.then_some(key));
        let recovered = store.recovered_shards(usable, self.client.is_xread()).await;
        let is_healthy = |key: &Bytes| store.is_healthy(key) || store.place(key).is_some_and(|place| recovered.contains(&place.shard));
        let has_healthy_key = form.keys.iter().any(is_healthy);
        let cannot_move = form.destination().is_some_and(|key| store.is_stalled(&key));
        let mut has_changed = false;
        for (key, is_usable) in form.keys.iter().zip(&mut self.is_usable) {
            let is_unhealthy = if has_healthy_key { !is_healthy(key) } else { store.is_stalled(key) };
            if *is_usable && (is_unhealthy || cannot_move) {
                *is_usable = false;
                has_changed = true;
            }
        }
        has_changed
    }

    /// Notes that none of the client's keys has anything, so that a server would block it.
    pub(super) fn note_all_empty(&self) {
        self.client.ticket.found_nothing(&vec![true; self.is_usable.len()]);
    }

    /// The indexes of the keys that take part.
    pub(super) fn usable(&self) -> Vec<usize> {
        (0..self.is_usable.len()).filter(|index| self.is_usable[*index]).collect()
    }

    /// Whether the client has left, so that it must take nothing.
    ///
    /// A client may close its sending half right after its request, and still read the reply. A server serves it if a key has an element
    /// then. So that client counts as gone only when it has had to wait.
    pub(super) fn is_abandoned(&self) -> bool {
        (self.client.has_waited() || self.begun.elapsed() >= PROMPT_REPLY.duration()) && !(self.is_connected)()
    }

    /// Sends `request`, a non-blocking form of the client's pop or move. `None` if one of the keys `absent` may exist.
    ///
    /// It repeats a late pop at once. The shard has just answered, but a later attempt would find it unhealthy and skip its keys.
    pub(super) async fn send_pop(&self, request: &Request, absent: &[Bytes]) -> Result<Option<Bytes>, ExecError> {
        for _ in 0..2 {
            if self.is_abandoned() {
                return Err(ExecError::Late);
            }
            let popped = match self.store.pop(request, absent, self.client.proto, self.runner).await {
                Err(ExecError::Late) => continue,
                result => result?,
            };
            self.expiry_ms.set(popped.as_ref().and_then(|popped| popped.expiry_ms));
            return Ok(popped.map(|popped| popped.reply));
        }
        Err(ExecError::Unreachable)
    }

    /// Sends `request`, a non-blocking form of the client's XREAD or XREADGROUP.
    pub(super) async fn send(&self, request: &Request) -> Result<Bytes, ExecError> {
        self.store.run(request, self.client.proto, self.runner).await
    }

    /// Waits until the clients that are ahead at the keys with these `indexes` have made an attempt, at most until `deadline`.
    pub(super) async fn wait_for_clients_ahead(&mut self, indexes: &[usize], deadline: Instant) {
        let ticket = &self.client.ticket;
        let (token, dropped) = oneshot::channel();
        let mut tokens = self.tokens.clone();
        tokens.add(WakeToken::new(token).into());
        ticket.give_way(indexes, tokens);
        tokio::select! {
            _ = timeout_at(deadline, dropped) => {}
            // The token has come back to this client, which is first now.
            () = ticket.woken() => {}
        }
        self.tokens.add(ticket.tokens());
    }
}

fn timeout_reply(proto: Proto) -> Bytes {
    Bytes::from_static(match proto {
        Proto::Resp2 => b"*-1\r\n",
        Proto::Resp3 => b"_\r\n",
    })
}

/// A first attempt that takes less time stands for a server's immediate reply.
const PROMPT_REPLY: Threshold = Threshold::from_millis(150);
