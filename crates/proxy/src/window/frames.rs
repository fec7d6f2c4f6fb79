//! Hot path: handles the frames that shards send for the entries of a window.

use std::rc::Rc;

use bytes::Bytes;
use weft_metrics::{Counter, Limit};
use weft_redis::resp::{Proto, ReplyWriter, Value, error_reply};
use weft_shards::upstream::reply_room::ReplyRoom;
use weft_shards::upstream::{LARGE_FRAME_BYTES, ReplySink, UpstreamError};
use weft_txn::path::{Pipelined, Reader, Verdict, is_redirect};

use super::early::EarlyReply;
use super::{Entry, Inner, RequestClass, Sent, State, Window};
use crate::errors;
use crate::writer::Output;

/// The number of receivers in `reply`, plus `excess`. If the shard has none, no worker listens there, whatever its clients want.
pub(crate) fn add_receivers(reply: &[u8], excess: i64) -> Bytes {
    let reply = Bytes::copy_from_slice(reply);
    match Value::parse(&reply) {
        Ok(Value::Integer(count @ 1..)) if excess != 0 => format!(":{}\r\n", count.saturating_add(excess).max(0)).into(),
        _ => reply,
    }
}

impl Entry {
    fn pipelined(&self) -> Pipelined {
        Pipelined {
            place: self.place,
            writes: self.class.changes() || self.class == RequestClass::Message,
            // No read in flight shares a key with a script, so none has to follow its retry.
            is_repeated: matches!(self.state, State::Retry) && self.class != RequestClass::Script,
        }
    }
}

impl Inner {
    pub(super) fn index(&self, ticket: u64) -> Option<usize> {
        let index = usize::try_from(ticket.checked_sub(self.head_ticket)?).ok()?;
        (index < self.entries.len()).then_some(index)
    }

    /// Handles a frame for the entry at `index`.
    #[inline(always)]
    fn frame(&mut self, index: usize, frame: &[u8]) {
        match &mut self.entries[index].state {
            State::Command(reader) => match reader.read(frame) {
                None => {}
                Some(Verdict::Done(start)) => self.complete(index, &frame[start..]),
                Some(Verdict::Failed(error)) => self.done(index, &error),
                Some(Verdict::Locked | Verdict::Redirected) => self.mark_for_retry(index),
            },
            State::Published { .. } if is_redirect(frame) => self.mark_for_retry(index),
            State::Published { excess } => {
                let reply = add_receivers(frame, *excess);
                self.done(index, &reply);
            }
            State::Exec { .. } => self.element(index, frame, |out| out.end().extend_from_slice(frame)),
            State::Script(_) => self.script_frame(index, frame, None),
            // Not possible, because the connection counts the frames.
            State::Done(_) | State::Retry | State::Scheduled | State::Exclusive => {}
        }
    }

    /// Handles a large frame for the entry at `index`.
    fn large_frame(&mut self, index: usize, frame: Bytes) {
        match &self.entries[index].state {
            State::Command(reader) if let Some(Verdict::Done(start)) = reader.clone().read(&frame) => {
                self.done_large(index, frame.slice(start..))
            }
            State::Exec { .. } => {
                self.writer.flow.expect(frame.len());
                self.element(index, &frame.clone(), |out| out.append(frame));
            }
            State::Script(_) => self.script_frame(index, &frame, Some(&frame)),
            _ => self.frame(index, &frame),
        }
    }

    /// Handles the reply to a script. `whole` is the same frame, if it is large.
    #[inline(never)]
    fn script_frame(&mut self, index: usize, frame: &[u8], whole: Option<&Bytes>) {
        let State::Script(reader) = &self.entries[index].state else { return };
        match (reader.read(frame), whole) {
            (Verdict::Done(start), Some(whole)) => self.done_large(index, whole.slice(start..)),
            (Verdict::Done(start), None) => self.done(index, &frame[start..]),
            (Verdict::Failed(error), _) => self.done(index, &error),
            (Verdict::Locked | Verdict::Redirected, _) => self.mark_for_retry(index),
        }
    }

    /// Handles the reply to a transaction's next command. At the head of the window, `append` passes it to the client without a copy.
    ///
    /// A connection delivers all replies of a transaction in one go, so the entry cannot become the head in between.
    fn element(&mut self, index: usize, frame: &[u8], append: impl FnOnce(&mut Output)) {
        let Inner { entries, writer, counts, .. } = self;
        let out = &mut writer.out;
        let State::Exec { commands, seen, gathered } = &mut entries[index].state else { return };
        if *seen == 0 {
            let target = if index == 0 { out.end() } else { &mut *gathered };
            ReplyWriter::new(target, Proto::Resp2).array(*commands as usize);
        }
        errors::count(counts, frame);
        if index == 0 {
            append(out);
        } else {
            gathered.extend_from_slice(frame);
        }
        *seen += 1;
        if seen != commands {
            return;
        }
        counts.count(Counter::OnePhaseCommitted);
        let rest = std::mem::take(gathered);
        if rest.len() < LARGE_FRAME_BYTES {
            self.done(index, &rest);
        } else {
            self.done_large(index, rest.into());
        }
    }

    /// [`complete`](Self::complete) for the rare callers, which need no copy of its code.
    #[inline(never)]
    pub(super) fn done(&mut self, index: usize, reply: &[u8]) {
        self.complete(index, reply);
    }

    /// Gives the entry at `index` its `reply`.
    #[inline(always)]
    fn complete(&mut self, index: usize, reply: &[u8]) {
        if !self.close_and_accept(index, reply) {
            return;
        }
        self.writer.flow.note_small();
        if index == 0 {
            if self.entries[0].is_muted {
                self.writer.drop_muted(reply);
            } else {
                self.writer.out.end().extend_from_slice(reply);
            }
            self.entries.pop_front();
            self.head_ticket += 1;
            self.advance();
        } else {
            let reply = self.early.keep(reply);
            self.keep(index, reply);
        }
    }

    fn done_large(&mut self, index: usize, reply: Bytes) {
        if self.is_too_much(index, reply.len()) {
            return self.mark_for_retry(index);
        }
        if self.close_and_accept(index, &reply) {
            self.keep(index, reply.into());
            self.advance();
            self.note_in_output();
        }
    }

    /// Whether to drop the reply to the read at `index`, of `len` bytes, and to repeat the read later.
    fn is_too_much(&mut self, index: usize, len: usize) -> bool {
        let buffered = self.writer.out.len() + self.buffered;
        if self.writer.flow.admits(buffered, len) {
            return false;
        }
        self.may_read_again(index)
    }

    /// Whether the entry at `index` is a read that may be repeated later. It must not see later writes of the session.
    fn may_read_again(&self, index: usize) -> bool {
        let Some(Entry { class, place, .. }) = self.entries.get(index) else { return false };
        // A script in flight has no key in common with the read.
        let is_write_there = |later: &Entry| later.place == *place && later.class.changes() && later.class != RequestClass::Script;
        !class.changes() && !self.entries.range(index + 1..).any(is_write_there)
    }

    /// Whether the next frame for the entry may be dropped, because the request can be repeated.
    fn may_do_without(&self, index: usize) -> bool {
        matches!(&self.entries[index].state, State::Command(reader) if reader.awaits_reply()) && self.may_read_again(index)
    }

    /// Whether the entry's request applies nothing, so that no error may say that it has.
    fn only_reads(&self, index: usize) -> bool {
        self.entries[index].sent.as_ref().is_some_and(Sent::only_reads)
    }

    /// Closes the entry, whose last frame is `reply`. Returns whether the client gets that reply; otherwise the request is tried again.
    #[inline(always)]
    fn close_and_accept(&mut self, index: usize, reply: &[u8]) -> bool {
        self.close(index);
        if self.has_retries && self.ran_ahead_of_retry(index) {
            self.entries[index].state = State::Retry;
            return false;
        }
        errors::count(&self.counts, reply);
        self.note_answered(index, reply.len());
        true
    }

    #[inline(always)]
    fn keep(&mut self, index: usize, reply: EarlyReply) {
        self.buffered += reply.len();
        self.entries[index].state = State::Done(reply);
    }

    fn ran_ahead_of_retry(&self, index: usize) -> bool {
        self.entries[index].pipelined().ran_ahead_of_retry(self.entries.range(..index).map(Entry::pipelined))
    }

    fn mark_for_retry(&mut self, index: usize) {
        self.close(index);
        self.has_retries = true;
        self.entries[index].state = State::Retry;
        let repeated = self.entries[index].pipelined();
        for entry in self.entries.range_mut(index + 1..) {
            if let State::Done(reply) = &entry.state
                && entry.pipelined().ran_ahead_of_retry(std::iter::once(repeated))
            {
                self.buffered = self.buffered.saturating_sub(reply.len());
                self.early.discard(reply);
                entry.state = State::Retry;
            }
        }
    }

    /// Notes that no more frames come for the entry.
    #[inline(always)]
    fn close(&mut self, index: usize) {
        assert!(!matches!(self.entries[index].state, State::Done(_) | State::Retry), "an entry ends only once");
        self.direct_count -= 1;
        let Entry { place, class, ref sent, .. } = self.entries[index];
        self.sent -= sent.as_ref().map_or(0, Sent::size);
        self.writes -= usize::from(class.is_write());
        self.scripts -= u32::from(class == RequestClass::Script);
        if let Some(place) = place {
            self.traffic.count(place, class).remove();
        }
    }

    /// Moves complete replies at the head to the output.
    #[inline(always)]
    pub(super) fn advance(&mut self) {
        if let Some(Entry { state: State::Done(_), .. }) = self.entries.front() {
            self.move_complete();
        }
    }

    fn move_complete(&mut self) {
        while let Some(Entry { state: State::Done(reply), is_muted, .. }) = self.entries.front_mut() {
            self.buffered = self.buffered.saturating_sub(reply.len());
            if *is_muted {
                self.early.drop_muted(reply, &mut self.writer);
            } else {
                self.early.pass_on(reply, &mut self.writer);
            }
            self.entries.pop_front();
            self.head_ticket += 1;
        }
    }
}

impl ReplySink for Window {
    fn frame(&self, ticket: u64, frame: &[u8]) {
        let mut inner = self.inner.borrow_mut();
        if let Some(index) = inner.index(ticket) {
            inner.frame(index, frame);
        }
    }

    fn large_frame(&self, ticket: u64, frame: Bytes) {
        let mut inner = self.inner.borrow_mut();
        // The session's task has to count what the client holds, also if the frame was overtaken and is not kept.
        inner.resting = false;
        if let Some(index) = inner.index(ticket) {
            // Nothing counts the memory of a client that has gone.
            let frame = if inner.writer.is_attached() { frame } else { Bytes::from_static(b"_\r\n") };
            inner.large_frame(index, frame);
        }
    }

    fn room(&self) -> Option<Rc<dyn ReplyRoom>> {
        self.writer().flow.reply_room()
    }

    fn gives_up(&self, ticket: u64) -> bool {
        let mut inner = self.inner.borrow_mut();
        if !inner.writer.is_attached() {
            return true;
        }
        let gives_up = inner.index(ticket).is_none_or(|index| inner.may_do_without(index));
        // Until the reply has passed, the session must not send a write that the repeated read would see.
        inner.has_retries |= gives_up;
        gives_up
    }

    fn is_early(&self, ticket: u64) -> bool {
        self.inner.borrow().head_ticket < ticket
    }

    fn dropped(&self, ticket: u64, len: usize) {
        let mut inner = self.inner.borrow_mut();
        match inner.index(ticket) {
            Some(index) if inner.may_do_without(index) && inner.writer.flow.may_ever_take(len) => {
                inner.writer.flow.expect(len);
                inner.mark_for_retry(index);
            }
            Some(index) => {
                let mut reply = Vec::new();
                let changes = inner.entries[index].class.changes() && !inner.only_reads(index);
                // The connection has logged the replies that it could not do without.
                if inner.may_do_without(index) {
                    Limit::ReplyMemory.log();
                }
                let text = if changes { error_reply::REPLY_DROPPED } else { error_reply::REPLY_TOO_LARGE };
                ReplyWriter::new(&mut reply, Proto::Resp2).error(text);
                inner.done(index, &reply);
            }
            None => {}
        }
        inner.wake();
    }

    fn settled(&self) {
        self.inner.borrow_mut().deliver();
    }

    fn note_delayed(&self, ticket: u64, largest: usize) {
        let mut inner = self.inner.borrow_mut();
        if inner.index(ticket).is_some() {
            (inner.delayed, inner.resting) = (true, false);
            inner.delayed_by = largest;
            inner.wake();
        }
    }

    fn note_stuck(&self, ticket: u64) {
        // Large replies are reported only once, so that report must not be overwritten.
        if !self.inner.borrow().delayed {
            self.note_delayed(ticket, 0);
        }
    }

    fn declined(&self, ticket: u64) {
        let mut inner = self.inner.borrow_mut();
        if let Some(index) = inner.index(ticket) {
            inner.mark_for_retry(index);
        }
        inner.wake();
    }

    fn failed(&self, ticket: u64, error: UpstreamError) {
        let mut inner = self.inner.borrow_mut();
        let Some(index) = inner.index(ticket) else { return };
        let write = inner.entries[index].class.changes() || matches!(inner.entries[index].state, State::Published { .. });
        if matches!(inner.entries[index].sent, Some(Sent::Transaction(_))) {
            inner.counts.count(if error == UpstreamError::MaybeApplied { Counter::OnePhaseUnknown } else { Counter::OnePhaseRefused });
        }
        let is_replicas = matches!(inner.entries[index].state, State::Command(Reader::Replica));
        if is_replicas || error == UpstreamError::MaybeApplied && !write && inner.may_read_again(index) {
            inner.mark_for_retry(index);
        } else {
            let mut reply = Vec::new();
            let shard =
                inner.entries[index].place.and_then(|place| Some(inner.upstreams.upgrade()?.map().shard(place.shard)?.name.clone()));
            errors::upstream(&mut ReplyWriter::new(&mut reply, Proto::Resp2), error, write && !inner.only_reads(index), shard);
            inner.done(index, &reply);
        }
        inner.wake();
    }
}
