//! The scheduler of one connection: it runs many scripts, transactions and commands over shards at once, in the order that the client is owed.
//!
//! A request on the scheduled route becomes a [`Job`], and so does every request behind it. Each has its entry in the window at once, so
//! the order of replies is not this module's concern. Jobs run when no direct request is in flight.
//!
//! The scheduler also makes all retries. A job that has applied nothing goes again [in a smaller unit, or exclusively](job::Retry). A direct
//! request that has met a lock goes again exclusively, because it may have to wait. The plain commands behind it become jobs.
//!
//! **Guarantee:** a request fails, waits for a shard, or is applied only for its own reasons, or to keep its order. Only writes across
//! participants share a commit, so these succeed or fail together.
//!
//! A *unit* is a list of jobs that go to their shards in the same request. A *round* is a set of units that begin together, or one *group*
//! of jobs that lock their keys first.
//!
//! | module | job |
//! |---|---|
//! | `rounds` | keeps the unfinished jobs, and begins the next retry or round |
//! | `planned` | describes a job for the [policy](weft_routing::order::round) that chooses a round |
//! | `unit`, `held` | run a round: without locks, or under them |
//! | `turn` | lets a round wait until the one before it is locked or answered |
//! | `contention` | which keys are better left unlocked |
//! | `share`, `load` | the memory for the replies of jobs that run, and that of all jobs of a worker |

pub(super) mod contention;
mod held;
mod job;
pub(super) mod load;
mod planned;
mod rounds;
mod share;
mod turn;
mod unit;

use std::rc::Rc;
use std::task::{Context, Poll};

use weft_redis::resp::ReplyWriter;
use weft_routing::order::Jobs;
use weft_routing::order::route::Obstacle;
use weft_routing::plan::{Pending, Plan};

use self::job::Job;
pub(super) use self::job::REQUEST_BYTES_MAX;
pub(super) use self::planned::key_id;
pub(super) use self::rounds::ExclusiveRetry;
use self::rounds::Schedule;
use super::client::Client;
use super::transaction::Transaction;
use crate::window::Sent;
use crate::writer::Room;

/// The scheduler of one client.
#[derive(Default)]
pub(super) struct Scheduler {
    /// Exists only while there are jobs or retries, so that other clients need no memory for it.
    schedule: Option<Box<Schedule>>,
}

impl Scheduler {
    /// Makes a job of `plan`, or for an EXEC of the queued plans. Returns its ticket.
    ///
    /// # Errors
    /// The request cannot be a job.
    pub(super) fn submit(&mut self, client: &mut Client, transaction: &mut Transaction, plan: Plan) -> Result<u64, (Pending, Obstacle)> {
        let Some((spec, request)) = plan.request() else { unreachable!("only a queued command has a plan without a request") };
        let pending = Pending { spec, request: request.clone() };
        let job_count = self.schedule.as_ref().map_or(0, |schedule| schedule.len());
        let has_room_for_reply = client.window.writer().flow.room(0, job_count as u32) != Room::None;
        let is_full = self.weight() >= WEIGHT_MAX || client.context.load.is_full();
        if !has_room_for_reply || is_full || pending.request.bytes().len() > REQUEST_BYTES_MAX {
            return Err((pending, Obstacle::Size));
        }
        let ticket = client.window.next_ticket();
        let job = match plan {
            Plan::Exec(_) => job_of_exec(client, transaction, &pending, ticket),
            plan => Job::new(client, &client.executor(), ticket, [plan].into(), None),
        };
        let Some(job) = job else { return Err((pending, Obstacle::NeedsSession)) };
        // What a script or a transaction publishes to its own client must follow its reply.
        if job.profile.publishes_inside() && client.state.profile.subscriptions.any() {
            return Err((pending, Obstacle::NeedsSession));
        }
        let buffered = transaction.buffered() + self.weight() + client.window.sent() + client.window.buffered();
        if !client.claim.grow(buffered + job.weight) {
            return Err((pending, Obstacle::Size));
        }
        let plain = job.plans.first().and_then(Plan::routed).filter(|_| job.profile.is_plain);
        // A plain command has tried the direct route first, which has noted its write.
        if plain.is_none() {
            client.note_write(&pending, transaction.queue());
        }
        client.leave_replicas();
        let sent = transaction.take_queue(client).map_or(Sent::Command(pending), Sent::Transaction);
        client.window.push_scheduled(sent);
        if !plain.is_some_and(|command| client.context.clients.slow_log.is_quick([command])) {
            client.window.note_costly();
        }
        self.schedule.get_or_insert_default().push(job);
        Ok(ticket)
    }

    /// Lets the rounds go on, and begins the retries and jobs whose turn has come. The session calls this when it has started all that it
    /// can, so that jobs begin together.
    #[inline(always)]
    pub(super) fn poll(&mut self, client: &mut Client, cx: &mut Context<'_>) -> Poll<ExclusiveRetry> {
        if self.schedule.is_none() && !client.window.has_retries() {
            return Poll::Pending;
        }
        if client.window.has_retries() {
            client.note_if_left_during_wait();
        }
        let polled = self.schedule.get_or_insert_default().poll(client, cx);
        if polled.is_pending() {
            self.drop_finished_schedule(client);
        }
        polled
    }

    /// Notes that the request of an [`ExclusiveRetry`] is answered.
    pub(super) fn end_exclusive(&mut self, client: &Client) {
        client.window.end_retries();
        self.drop_finished_schedule(client);
    }

    /// Whether there are neither jobs nor retries.
    pub(super) fn is_idle(&self) -> bool {
        self.schedule.is_none()
    }

    /// Whether a round has begun and not ended.
    pub(super) fn is_running(&self) -> bool {
        matches!(self.jobs(), Jobs::Running { .. })
    }

    #[inline(always)]
    pub(super) fn jobs(&self) -> Jobs {
        self.schedule.as_ref().map_or(Jobs::None, |schedule| schedule.jobs())
    }

    /// The memory that the jobs need.
    pub(super) fn weight(&self) -> usize {
        self.schedule.as_ref().map_or(0, |schedule| schedule.weight())
    }

    fn drop_finished_schedule(&mut self, client: &Client) {
        self.schedule.take_if(|schedule| schedule.len() == 0 && !client.window.has_retries());
    }
}

/// The job for the queued plans. `None` if their `exec` needs the session.
fn job_of_exec(client: &Client, transaction: &mut Transaction, exec: &Pending, ticket: u64) -> Option<Rc<Job>> {
    let context = &client.context;
    if transaction.is_watching() || context.monitor.is_any() {
        return None;
    }
    let queue = transaction.queue_mut()?;
    if queue.is_aborted || queue.placement != context.barrier.placement() || queue.bytes > REQUEST_BYTES_MAX {
        return None;
    }
    queue.close(&exec.request);
    let conditions = queue.conditions(client.db(), &context.upstreams.map(), &context.config.transactions).ok()?;
    let plans = queue.plans.iter().map(|plan| answer_ahead(client, plan).unwrap_or_else(|| plan.clone())).collect();
    Job::new(client, &client.executor(), ticket, plans, Some(conditions))
}

/// Answers a queued command that needs neither a shard nor the session at EXEC, so that its transaction can be a job.
fn answer_ahead(client: &Client, plan: &Plan) -> Option<Plan> {
    let Plan::Proxy(Pending { spec, request }) = plan else { return None };
    let mut out = Vec::new();
    let mut reply = ReplyWriter::new(&mut out, client.proto());
    match (spec.name, request.argc()) {
        ("select", _) if client.keeps_database(request) => reply.simple("OK"),
        ("ping", 1) => reply.simple("PONG"),
        ("ping" | "echo", 2) => reply.bulk(request.arg(1)),
        _ => return None,
    }
    Some(Plan::Reply(out.into()))
}

/// While the jobs of a connection weigh more, its next request waits.
const WEIGHT_MAX: usize = 1024 * 1024;
