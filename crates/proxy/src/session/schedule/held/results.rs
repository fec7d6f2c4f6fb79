//! Gathers what the participants answer to the jobs of a held group, and answers the jobs in their order.
//!
//! A job may not run, as when its hold is lost. If no later job has written and no later round was sent, it waits again, and so do all
//! behind it: their reads have not been answered. Otherwise the job can only keep its order by failing.

use std::cell::{Cell, RefCell};
use std::mem::take;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Notify;
use tokio::time::timeout;
use weft_copies::notes::Message;
use weft_redis::resp::Request;
use weft_shards::upstream::TopicKind;
use weft_txn::{ExecError, combine_writes};

use super::layout::Portion;
use crate::execute::{Executor, notes};
use crate::pubsub::publish::topic_of;
use crate::session::pace::REPLY_BYTES_MAX;
use crate::session::schedule::job::{Job, Replies};
use crate::session::schedule::share::Share;
use crate::session::schedule::turn::Turn;

/// The results of `jobs` so far, by their numbers in the group.
pub(super) struct Results<'a> {
    jobs: &'a [Rc<Job>],
    gathered: RefCell<Vec<Gathered>>,
    /// The size of the replies that wait for earlier jobs.
    early_bytes: Cell<usize>,
    /// The size of the largest reply so far.
    largest: Cell<usize>,
    /// The next job of each chain that has not ended.
    fronts: RefCell<Vec<usize>>,
    front_left: Notify,
    is_closed: Cell<bool>,
    /// The locks are gone, so a message could now arrive after a later write was seen.
    is_late_for_messages: Cell<bool>,
    changed: Notify,
    closed: Notify,
    answered: Notify,
}

#[derive(Default)]
struct Gathered {
    replies: Replies,
    /// How many commands the job has.
    count: usize,
    /// How many commands have neither a reply nor an error.
    missing: usize,
    error: Option<ExecError>,
    messages: Vec<Message>,
    writes: bool,
    may_have_written: bool,
    /// It is a write whose parts run independently.
    is_split_write: bool,
}

impl Gathered {
    fn into_result(self) -> Result<Replies, ExecError> {
        match self.error {
            Some(error) if self.may_have_written => Err(error.after_partial_write()),
            Some(error) => Err(error),
            None if self.is_split_write => combine_writes(self.replies.into_iter().map(Ok).collect()).map(Replies::from),
            None => Ok(self.replies),
        }
    }
}

impl<'a> Results<'a> {
    pub(super) fn new(jobs: &'a [Rc<Job>]) -> Self {
        let mut gathered = Vec::with_capacity(jobs.len());
        for job in jobs {
            let missing = job.commands().count();
            gathered.push(Gathered { count: missing, missing, writes: job.profile.writes, ..Gathered::default() });
        }
        Self {
            jobs,
            gathered: RefCell::new(gathered),
            early_bytes: Cell::new(0),
            largest: Cell::new(1),
            fronts: RefCell::default(),
            front_left: Notify::new(),
            is_closed: Cell::new(false),
            is_late_for_messages: Cell::new(false),
            changed: Notify::new(),
            closed: Notify::new(),
            answered: Notify::new(),
        }
    }

    /// Runs the `flight` of a chain whose next job is `front`. If its reply `is_large`, or many bytes wait, only the chain with the earliest
    /// job goes on. Otherwise quick shards could take all memory, and leave none for the reply that the client needs first.
    pub(super) async fn in_turn<F: Future>(&self, front: usize, is_large: bool, flight: F) -> F::Output {
        self.fronts.borrow_mut().push(front);
        while (is_large || self.early_bytes.get() > REPLY_BYTES_MAX) && self.fronts.borrow().iter().any(|other| *other < front) {
            self.front_left.notified().await;
        }
        let output = flight.await;
        self.fronts.borrow_mut().extract_if(.., |other| *other == front).next();
        self.front_left.notify_waiters();
        output
    }

    /// How many further requests may run at once, if their replies are like the largest so far.
    pub(super) fn fitting_count(&self) -> usize {
        (REPLY_BYTES_MAX / self.largest.get()).max(1)
    }

    pub(super) fn note_portion(&self, portion: &Portion<'_>, result: Result<Replies, ExecError>) {
        self.note(portion.job, portion.positions.as_deref(), result);
    }

    /// Notes the `result` of the commands of `job` at these `positions`, or of all.
    pub(super) fn note(&self, job: usize, positions: Option<&[usize]>, result: Result<Replies, ExecError>) {
        let gathered = &mut self.gathered.borrow_mut()[job];
        let writes = gathered.writes;
        let count = positions.map_or(gathered.count, <[usize]>::len);
        gathered.is_split_write = writes && count < gathered.count;
        gathered.missing -= count;
        gathered.may_have_written |= writes && result.as_ref().err().is_none_or(ExecError::may_be_applied);
        let size = result.iter().flatten().map(Bytes::len).sum::<usize>();
        self.early_bytes.update(|bytes| bytes + size);
        self.largest.update(|largest| largest.max(size));
        match result {
            Ok(replies) if replies.len() == gathered.count => gathered.replies = replies,
            Ok(replies) => {
                gathered.replies.resize(gathered.count, Bytes::new());
                for (position, reply) in positions.into_iter().flatten().zip(replies) {
                    gathered.replies[*position] = reply;
                }
            }
            Err(ExecError::OutcomeUnknown) if !writes => gathered.error = Some(ExecError::Unreachable),
            Err(_) if gathered.error.as_ref().is_some_and(ExecError::may_be_applied) => {}
            Err(error) => gathered.error = Some(error),
        }
        self.changed.notify_one();
    }

    /// Notes what a script has published.
    pub(super) fn note_messages(&self, job: usize, messages: Vec<Message>) {
        self.gathered.borrow_mut()[job].messages.extend(messages);
    }

    /// Notes that nothing more will run.
    pub(super) fn close(&self, turn: &Turn) {
        let mut all = self.gathered.borrow_mut();
        let mut is_overtaken = all.iter().any(|gathered| gathered.missing > 0) && !turn.leave_unrun();
        for gathered in all.iter_mut().rev() {
            if gathered.missing > 0 && (is_overtaken || gathered.may_have_written) {
                gathered.missing = 0;
                gathered.error = Some(if gathered.may_have_written { ExecError::OutcomeUnknown } else { ExecError::LockWait });
            }
            is_overtaken |= gathered.may_have_written;
        }
        self.is_closed.set(true);
        self.changed.notify_one();
        self.closed.notify_one();
    }

    /// Publishes the messages of each job and answers it, when all before it are answered. Ends after [`close`](Self::close).
    pub(super) async fn answer_in_order(&self, executor: &Executor, share: &Share) {
        let mut next = 0;
        let mut is_last_turn = false;
        while !is_last_turn {
            self.changed.notified().await;
            // The other shards usually answer within a moment, and one write to the client costs much less than one for each.
            is_last_turn = self.is_closed.get() || timeout(GATHERING_MAX, self.closed.notified()).await.is_ok();
            let mut complete = self.take_complete(next);
            if complete.iter().any(|gathered| gathered.count == 0 || !gathered.messages.is_empty()) {
                Box::pin(self.publish(executor, next, &mut complete)).await;
            }
            for gathered in complete {
                let bytes = if gathered.count == 0 { 0 } else { gathered.replies.iter().map(Bytes::len).sum() };
                self.early_bytes.update(|early| early - bytes);
                share.hand_over(bytes);
                let result = gathered.into_result();
                self.jobs[next].conclude(result, &executor.services);
                next += 1;
            }
        }
        self.answered.notify_one();
    }

    /// Waits until [`answer_in_order`](Self::answer_in_order) has ended.
    pub(super) async fn until_answered(&self) {
        self.answered.notified().await;
    }

    /// Lets each PUBLISH fail that is not sent yet. The messages of a script that has run cannot.
    pub(super) fn give_up_messages(&self) {
        self.is_late_for_messages.set(true);
    }

    /// Sends the messages of the `complete` jobs. The first of these has the number `first`.
    async fn publish(&self, executor: &Executor, mut first: usize, complete: &mut [Gathered]) {
        // Only one shard keeps the order of messages that leave together. With several, those of each script leave by themselves.
        let mut plain = (first..first + complete.len()).filter_map(|job| self.message_of(job));
        let mut of_scripts = complete.iter().flat_map(|gathered| &gathered.messages);
        let is_spread = plain.any(|message| topic_of(message).kind == TopicKind::Shard) || of_scripts.any(Message::is_spublish);
        for run in complete.chunk_by_mut(|one, next| !is_spread || one.messages.is_empty() && next.messages.is_empty()) {
            self.publish_together(executor, first, run).await;
            first += run.len();
        }
    }

    /// The request of `job`, if that is a PUBLISH or an SPUBLISH.
    fn message_of(&self, job: usize) -> Option<&Request> {
        let job = &self.jobs[job];
        job.plans[0].message().filter(|_| job.profile.is_message()).map(|message| &message.request)
    }

    async fn publish_together(&self, executor: &Executor, first: usize, complete: &mut [Gathered]) {
        let message = |at: usize| self.message_of(first + at);
        let messages = complete.iter_mut().enumerate().flat_map(|(at, gathered)| {
            let mut own = message(at).cloned();
            if own.take_if(|_| self.is_late_for_messages.get()).is_some() {
                gathered.error = Some(ExecError::LockWait);
            }
            let of_script = take(&mut gathered.messages).into_iter().filter_map(|note| executor.take_note(&note));
            own.into_iter().chain(of_script).map(move |request| (at, request))
        });
        for (at, result) in executor.publish_in_order(messages).await {
            match result {
                Ok(reply) if message(at).is_some() => complete[at].replies.push(reply),
                Err(error) if message(at).is_some() => complete[at].error = Some(error),
                _ if notes::is_published(&result) => {}
                _ => complete[at].error = Some(notes::message_lost()),
            }
        }
    }

    fn take_complete(&self, first: usize) -> Vec<Gathered> {
        let unanswered = &mut self.gathered.borrow_mut()[first..];
        let count = unanswered.iter().take_while(|gathered| gathered.missing == 0).count();
        unanswered[..count].iter_mut().map(take).collect()
    }
}

/// How long the replies of one shard wait for those of the others.
const GATHERING_MAX: Duration = Duration::from_millis(1);
