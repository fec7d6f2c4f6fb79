//! Serves a client whose request waits for long: in a blocking command, for the end of a CLIENT PAUSE, or for the memory that a retry needs.
//!
//! No later request starts meanwhile. But the client still gets its earlier replies and its messages, and it can leave or be killed.

use std::future::poll_fn;
use std::task::{Context, Poll};

use super::Session;
use crate::blocking::Blocked;

impl Session {
    /// Tries a blocking command again whenever one of its keys may have changed, until it is answered or its client has gone.
    ///
    /// A try is never dropped halfway, because the element that it fetches could get lost.
    pub(super) async fn wait_while_blocked(&mut self, mut blocked: Box<Blocked>) {
        // Very many clients may wait, so `blocked` is all that one keeps: the command's weight and the window's buffers are given back.
        self.client.claim.set(self.socket.input_len() + self.buffered());
        self.client.window.rest(&self.client.context.sockets.idle_buffers, false);
        self.client.state.profile.blocked = true;
        self.client.state.publish();
        let is_answered = loop {
            let next = self.client.context.blocking.next_poll(&mut blocked);
            tokio::select! {
                biased;
                () = poll_fn(|cx| self.poll_gone(Self::leaves_blocking, cx)) => break false,
                () = blocked.sleep(next) => {}
            }
            let _running = self.client.context.barrier.enter().await;
            // The client may have left while keys moved, or behind more input than was read.
            if self.client.window.writer().is_closed_by_client() {
                break false;
            }
            if Box::pin(self.exclusive().attempt_again(&mut blocked)).await {
                break true;
            }
        };
        self.client.state.profile.blocked = false;
        self.client.state.publish();
        if !is_answered {
            self.shed_input();
        }
    }

    /// Waits until the next request may go on: after a CLIENT PAUSE, and after SUBSCRIBEs.
    pub(super) async fn wait_out_pause(&mut self) {
        let pause_over = self.intake.pause_over(&self.client, &self.transaction);
        self.client.state.profile.blocked = true;
        self.client.state.publish();
        tokio::select! {
            biased;
            () = poll_fn(|cx| self.poll_gone(Self::leaves_pause, cx)) => self.shed_input(),
            reads_in_pause = pause_over => self.intake.resume(reads_in_pause),
        }
        self.client.state.profile.blocked = false;
    }

    /// Ready with true when the client has memory for the reply to a retry, and with false if it has been disconnected.
    pub(super) fn poll_room_for_retry(&mut self, cx: &mut Context<'_>) -> Poll<bool> {
        if !self.serve_output(cx) || self.disconnect_if_stuck() {
            return Poll::Ready(false);
        }
        let claim = &self.client.claim;
        let buffered = self.socket.buffered() + self.buffered();
        let expected = self.client.window.writer().flow.expected();
        // The client has read earlier replies, which must not count against the next one.
        claim.set(buffered.min(claim.bytes()));
        if self.client.window.writer().has_room() && (expected == 0 || claim.poll_expect(buffered, expected, cx).is_ready()) {
            return Poll::Ready(true);
        }
        self.note_wait_for_client();
        self.client.window.note_wait(&self.client.context.sockets.idle_buffers);
        Poll::Pending
    }

    /// Ready when the client has been killed, or `leaves` says that its request is to be given up. This reads its input, to notice a close.
    fn poll_gone(&mut self, leaves: fn(&Self) -> bool, cx: &mut Context<'_>) -> Poll<()> {
        // Earlier jobs go on. If one has to run exclusively, the scheduler says so again after the wait.
        let _ = self.scheduler.poll(&mut self.client, cx);
        if !self.serve_output(cx) {
            return Poll::Ready(());
        }
        self.read_ahead(WAITING_BYTES_MAX, cx);
        if leaves(self) { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Writes what waits for the client. Returns false if it has been killed.
    fn serve_output(&mut self, cx: &mut Context<'_>) -> bool {
        self.client.register(cx);
        self.client.drain_monitor(cx);
        if self.client.is_doomed(cx) {
            return false;
        }
        self.client.window.writer_mut().poll_write(cx);
        self.client.tell_tracker();
        self.heed_stop(cx);
        true
    }

    fn leaves_blocking(&self) -> bool {
        self.socket.has_ended() || self.client.is_leaving()
    }

    /// Only a request that waits for a CLIENT PAUSE is given up, because waits for SUBSCRIBEs are short.
    fn leaves_pause(&self) -> bool {
        let Some(next) = self.intake.waiting() else { return false };
        if !self.client.context.clients.registry.pause().holds(self.transaction.may_replicate(next)) {
            return false;
        }
        self.socket.has_ended() || self.transaction.may_block(next) && self.client.is_leaving()
    }
}

/// The most that is read from a client that waits.
const WAITING_BYTES_MAX: usize = 1024 * 1024;
