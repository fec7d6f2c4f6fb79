//! Hands requests to the [scheduler](super::schedule), and drives it.

use std::rc::Rc;
use std::task::{Context, Poll};

use weft_redis::command::Handling;
use weft_redis::resp::ReplyWriter;
use weft_shards::config::PipelineOrder;

use super::dispatch::Step;
use super::schedule::{Job, Schedule};
use super::{Mode, Session};
use crate::order::{Class, Lane};
use crate::queue::{Element, Pending};
use crate::window::{Room, Sent};

impl Session {
    /// Hot: whether the fast path may send a request of `class` now. If so, this notes what will have to follow it.
    #[inline(always)]
    pub(crate) fn may_pass(&mut self, class: Class) -> bool {
        self.lane.is_open_to(class) || self.opens_to(class)
    }

    #[inline(never)]
    fn opens_to(&mut self, class: Class) -> bool {
        if self.lane.bars(class) && self.has_drained() {
            self.lane = Lane::EMPTY;
        }
        self.lane.enter(class, self.order)
    }

    /// Whether all requests have ended that others had to follow.
    fn has_drained(&self) -> bool {
        // With `all`, the rest of a pipeline would wait a round trip for its first request.
        let has_ended =
            if self.order == PipelineOrder::All { self.window.is_settled() && !self.is_followed } else { !self.window.has_writes() };
        has_ended && self.schedule.is_none()
    }

    /// Like [`submit`](Self::submit), for a request of `class` that may not [pass](Self::may_pass).
    #[cold]
    pub(crate) fn submit_barred(&mut self, pending: Pending, class: Class) -> Step {
        // Otherwise a busy connection would never get back to the fast path.
        let unordered = match self.order {
            PipelineOrder::None => [Class::ATOMIC.complement(); 3],
            PipelineOrder::Transactions => [Class::WRITE, Class::PUSH, Class::MESSAGE].map(|kind| kind | Class::READ),
            PipelineOrder::All => [Class::MESSAGE; 3],
        };
        let drains =
            |schedule: &Schedule| schedule.is_running() && unordered.iter().any(|set| set.contains(class) && schedule.has_only(*set));
        if self.schedule.as_deref().is_some_and(drains) { Step::Stalled(pending) } else { self.submit(pending) }
    }

    /// Makes a job of `pending`, which has keys or is a message or EXEC. With nothing before or behind it, it runs exclusively instead.
    pub(crate) fn submit(&mut self, pending: Pending) -> Step {
        let jobs = self.schedule.as_ref().map_or(0, |schedule| schedule.len());
        if self.is_idle() && !self.is_followed || !self.window.has_room_for_replies(jobs) {
            return Step::Alone(pending);
        }
        if let Mode::Multi(queue) = &mut self.mode {
            queue.close(&pending.request);
        }
        let fits = |job: &Job| {
            // What a script publishes to its own client must follow its reply.
            !(job.is_publishing_script() && self.client.profile.subscriptions.any())
                && self.schedule.as_ref().is_none_or(|schedule| schedule.weight() < WEIGHT_MAX)
                && self.claim.grow(self.buffered() + job.weight)
        };
        let Some(job) = self.job(&pending).filter(fits) else { return Step::Alone(pending) };
        self.note_write(&pending);
        let sent = self.leave_multi().map_or(Sent::Command(pending.request), Sent::Transaction);
        self.window.push_scheduled(sent);
        let pace = Rc::clone(self.pace.get_or_insert_default());
        self.schedule.get_or_insert_with(|| Box::new(Schedule::new(Rc::clone(&self.window), Rc::clone(&self.claim), pace))).push(job);
        self.lane = Lane::CLOSED;
        self.leave_replicas();
        Step::Sent
    }

    fn job(&self, pending: &Pending) -> Option<Job> {
        let mut conditions = Vec::new();
        let elements = match &self.mode {
            _ if pending.request.bytes().len() > REQUEST_BYTES_MAX => return None,
            Mode::Multi(queue) => {
                conditions = self.context.conditions(queue, self.client.profile.db).ok()?;
                let is_plain = self.watch.is_none() && !self.context.monitor.is_any();
                let is_ready = !queue.is_aborted && queue.placement == self.context.barrier.placement();
                if !is_plain || !is_ready || queue.bytes > REQUEST_BYTES_MAX {
                    return None;
                }
                Vec::from_iter(queue.elements.iter().map(|element| self.answer_ahead(element).unwrap_or_else(|| element.clone())))
            }
            Mode::Plain if pending.spec.handling == Handling::PubSub => vec![Element::Local(pending.clone())],
            Mode::Plain => vec![self.context.routed_element(pending.clone(), self.client.profile.db).ok()?],
        };
        Job::new(&self.executor(), &self.window, elements, conditions, matches!(self.mode, Mode::Multi(_)))
    }

    /// Answers a queued command that needs neither a shard nor the session at EXEC, so that its transaction can be a job.
    fn answer_ahead(&self, element: &Element) -> Option<Element> {
        let Element::Local(Pending { spec, request }) = element else { return None };
        let mut out = Vec::new();
        let mut reply = ReplyWriter::new(&mut out, self.client.proto());
        match (spec.name, request.argc()) {
            ("select", _) if self.keeps_database(request) => reply.simple("OK"),
            ("ping", 1) => reply.simple("PONG"),
            ("ping" | "echo", 2) => reply.bulk(request.arg(1)),
            _ => return None,
        }
        Some(Element::Answered(out.into()))
    }

    /// Whether nothing is in flight or scheduled.
    #[inline]
    pub(crate) fn is_idle(&self) -> bool {
        self.window.len() == 0 && self.schedule.is_none()
    }

    /// Lets the jobs go on, and begins those whose turn has come. Called when the session has dispatched all that it can, so that they
    /// begin together. Whatever the session has to do then wakes its task again.
    pub(crate) fn poll_schedule(&mut self, cx: &mut Context<'_>) {
        let Some(mut schedule) = self.schedule.take() else { return };
        self.register(cx);
        let before = schedule.len();
        while schedule.poll_rounds(cx)
            && self.window.is_settled()
            && !self.window.is_again()
            && self.window.room_again() != Room::None
            && !self.client.is_killed()
            && let Poll::Ready(running) = self.context.barrier.poll_enter(cx)
        {
            schedule.begin_round(self.executor(), running);
        }
        if schedule.len() < before {
            cx.waker().wake_by_ref();
        }
        self.schedule = Some(schedule).filter(|schedule| schedule.is_running() || schedule.len() > 0 && !self.client.is_killed());
    }
}

/// Routing a larger request twice would cost more than a job could save.
const REQUEST_BYTES_MAX: usize = 64 * 1024;

/// While the jobs of a connection weigh more, its next request waits.
const WEIGHT_MAX: usize = 1024 * 1024;
