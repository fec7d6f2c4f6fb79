//! Reads a node's [breaker](crate::upstream::conn::breaker), and sends its probes.

use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use weft_metrics::Health;
use weft_redis::resp::{Proto, Request};

use super::Node;
use crate::upstream::error::UpstreamError;
use crate::upstream::pipeline::call::call;

impl Node {
    /// The longest time after `since` that one call of this worker has waited for the node.
    pub(crate) fn longest_wait_since(&self, since: Instant) -> Duration {
        self.meter.slow_replies.longest_since(since)
    }

    /// The state that operators see.
    pub fn health(&self) -> Health {
        self.meter.breaker.health()
    }

    /// Whether the server is known to leave steps unanswered.
    #[inline]
    pub fn is_stalled(&self) -> bool {
        self.meter.breaker.is_stalled()
    }

    /// Whether a reply of the server was overdue at the last tick.
    pub fn is_late(&self) -> bool {
        self.meter.breaker.is_late()
    }

    /// Whether a transaction may begin without [`ready`](Self::ready).
    #[inline]
    pub fn is_ready(&self) -> bool {
        !self.meter.breaker.is_open()
    }

    /// Whether the server should answer a step before other servers get theirs.
    #[inline]
    pub fn is_in_doubt(&self) -> bool {
        self.meter.breaker.is_in_doubt()
    }

    /// Notes the text of the `error` with which the server has refused a step.
    pub fn note_refusal(&self, error: &[u8]) {
        self.meter.breaker.note_error(error);
    }

    /// Waits until the server [is ready](Self::is_ready), or the node is closed.
    ///
    /// # Errors
    /// When a probe fails, which takes as long as it would for a command.
    pub async fn ready(self: &Rc<Self>) -> Result<(), UpstreamError> {
        let breaker = &self.meter.breaker;
        let failures = breaker.failures();
        while breaker.is_open() && !self.is_closed() {
            if breaker.failures() > failures {
                return Err(UpstreamError::NotSent);
            }
            if breaker.needs_proof() {
                self.probe();
            }
            breaker.changed.notified().await;
        }
        Ok(())
    }

    /// Returns at the next tick or probe if the server is stalled, and at once otherwise.
    pub async fn back_off(&self) {
        if self.is_stalled() && !self.is_closed() {
            self.meter.breaker.changed.notified().await;
        }
    }

    /// Probes the server, unless that was done just now.
    pub fn examine(self: &Rc<Self>) {
        if self.meter.breaker.is_rested() {
            self.probe();
        }
    }

    pub(super) fn probe(self: &Rc<Self>) {
        if self.is_closed() || !self.meter.breaker.begin_probe() {
            return;
        }
        let node = Rc::clone(self);
        tokio::task::spawn_local(async move {
            let ping = [Request::new(&["PING"])];
            tokio::select! {
                reply = node.ask(&ping) => node.meter.breaker.end_probe(reply.as_deref()),
                () = node.ask_beside(&ping) => {}
            }
        });
    }

    async fn ask(&self, ping: &[Request]) -> Option<Bytes> {
        // Only a new connection tells whether the server has gone with the old one.
        let (mut tries, mut question, script) =
            (if self.health() >= Health::Refused { 1 } else { 2 }, ping, [Request::new(&["EVAL", "return 1", "0"])]);
        while tries > 0 && !self.is_closed() {
            let (conn, asked) = (self.shared(0, Proto::Resp2), Instant::now());
            let losses = conn.losses();
            match call(&conn, question).await {
                Ok(mut replies) => return replies.pop(),
                // The server has become a replica.
                Err(_) if conn.losses() == losses => self.left().await,
                // The connection has timed out behind a write that the server holds back. It holds a script back too, but no PING.
                Err(UpstreamError::MaybeApplied) if self.health() == Health::Unable && asked.elapsed() > self.reply_timeout() / 2 => {
                    question = &script;
                    continue;
                }
                Err(_) if self.health() == Health::Silent => break,
                Err(_) => {}
            }
            tries -= 1;
        }
        None
    }

    /// Never returns. A server that holds writes back answers on another connection, and the breaker notes each such reply.
    async fn ask_beside(self: &Rc<Self>, ping: &[Request]) {
        loop {
            tokio::time::sleep(self.meter.breaker.second_opinion_interval()).await;
            // A server that answers on no connection may be overloaded, and a handshake of TLS by each proxy would add to that.
            if !(self.is_hard_to_reach() || self.is_missed.get() && self.config.at(&self.address).tls.is_some())
                && let Ok(mut leased) = self.lease_to_watch(0, Proto::Resp2, Duration::ZERO).await
            {
                // Without the check of the role, which a pause holds back like a write.
                let _ = leased.write(ping).await;
            }
        }
    }
}
