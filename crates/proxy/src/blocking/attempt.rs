//! One attempt of a blocked client: which keys take part, and whether the result ends the wait.
//!
//! The keys of an unhealthy shard count as empty, so that the other keys serve the client and its timeout holds.

use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use weft_redis::resp::{Proto, Request, ServerError, error_reply, is_error};
use weft_txn::ExecError;

use super::deadlines::PopTimeout;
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
            client,
            runner,
            is_connected,
        }
    }

    /// Runs the attempt. If that yields a reply, the client leaves its queues.
    pub(super) async fn run(mut self, denied: Option<String>) -> Option<Result<Bytes, ExecError>> {
        let mut moving = self.client.form.destination().map(|key| self.blocking.waiting.begin_write([(self.client.db, key)]));
        let is_last = self.client.is_timed_out();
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
                    Ok(timeout_reply(self.client.proto))
                }
                None => return None,
            },
        };
        self.client.ticket.leave(moving.as_ref(), self.tokens);
        Some(result)
    }

    /// Returns the command's reply, or `None` if the keys are empty or the attempt has failed for a reason that will pass.
    async fn try_command(&mut self) -> Option<Result<Bytes, ExecError>> {
        self.client.is_inconclusive = false;
        let result = self.try_healthy_keys().await;
        self.client.is_inconclusive |= self.is_usable.contains(&false);
        // A partly applied XREADGROUP has delivered no entries, so it can be repeated like one that has failed as a whole.
        let is_retryable = match result.as_ref().map_err(ExecError::cause) {
            // A blocked XREAD treats a key that has changed its type as missing.
            Ok(Some(reply)) | Err(ExecError::Refused(reply)) => {
                is_transient(reply) || self.client.is_xread() && ServerError::WrongType.matches(reply)
            }
            Err(ExecError::Unreachable | ExecError::LockWait) => true,
            _ => false,
        };
        let is_late = matches!(result, Err(ExecError::Late));
        let ignores_error = is_late || is_retryable && self.client.has_waited();
        self.client.attempts = self.client.attempts.saturating_add(1);
        if ignores_error {
            self.client.is_inconclusive = true;
            self.client.streams_digest = None;
            return None;
        }
        result.transpose()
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

    /// Runs `pop` from the shard of `key`. It gets [the time](super::deadlines) within which that shard must run it.
    ///
    /// If the pop is late and the client still waits, weft repeats it at once with more time. The shard has just answered, but a later
    /// attempt would find it unhealthy and skip its keys.
    pub(super) async fn repeat_if_late<T>(&self, key: &[u8], pop: impl AsyncFn(Duration) -> Result<T, ExecError>) -> Result<T, ExecError> {
        let shard = self.store.place(key).ok_or(ExecError::Unreachable)?.shard;
        let reply_timeout = self.blocking.config.upstream.reply_timeout;
        let mut sent = Instant::now();
        let mut timeout = self.blocking.slow_shards.first_timeout(shard, sent);
        loop {
            let result = pop(timeout.duration(reply_timeout)).await;
            let answered = Instant::now();
            let needed = PopTimeout::for_delay(answered - sent, reply_timeout);
            match result {
                Ok(_) => self.blocking.slow_shards.note(shard, needed.min(timeout), answered),
                Err(ExecError::Late) if self.is_awaited() => {
                    timeout = timeout.longer().ok_or(ExecError::Unreachable)?.max(needed);
                    sent = answered;
                    continue;
                }
                Err(_) => {}
            }
            return result;
        }
    }

    /// Whether the client still waits for an element.
    fn is_awaited(&self) -> bool {
        (self.is_connected)() && self.client.ticket.released().is_none()
    }

    /// Sends `request`, a non-blocking form of the client's pop or move from the participant of `key`.
    pub(super) async fn send_pop(&self, key: &[u8], request: &Request) -> Result<Bytes, ExecError> {
        self.repeat_if_late(key, async |timeout| self.store.pop(request, self.client.proto, timeout, self.runner).await).await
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
