//! Finds the requests that take long, and describes them for operators.
//!
//! A request pays almost nothing for this. The worker looks at its windows on each tick, and describes a request only if it finds the same
//! one at the head twice. The window does not have an exclusive request, so the worker wakes the session, which then shows it.

use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Instant;

use smallvec::SmallVec;
use tokio::task::yield_now;
use weft_redis::resp::Request;
use weft_shards::sampler::shards_of;

use super::{IdleBuffers, Inner, Sent, State, Window};
use crate::clients::call::{Call, Caller};
use crate::clients::long_requests::{LongRequest, unix_ms};

/// What a window keeps for the worker's looks.
#[derive(Default)]
pub(super) struct Progress {
    /// The session is to describe its exclusive request.
    is_asked: bool,
    /// The ticket of the head at the last look, and when a look has first found it there.
    seen: Option<(u64, Instant)>,
    /// The description of that head.
    described: Option<Box<LongRequest>>,
    /// The sequence number of each transaction. It belongs to a request before the ticket beside it.
    transactions: SmallVec<(u64, u64), 1>,
}

impl Progress {
    /// Frees what it holds.
    pub(super) fn reset(&mut self) {
        *self = Self::default();
    }
}

/// Looks for the long requests of one worker.
pub(crate) struct LongRequestSampler<'a> {
    pub(crate) windows: &'a IdleBuffers,
    pub(crate) worker: u32,
}

impl LongRequestSampler<'_> {
    /// The oldest requests that were unanswered at the last call too. Call it periodically.
    pub(crate) async fn look(&self, now: Instant) -> Vec<LongRequest> {
        let mut waiting = self.windows.windows();
        waiting.retain(|window| window.inner.borrow_mut().has_same_head(now));
        waiting.sort_by_key(|window| window.inner.borrow().head_seen());
        // Neither kind may crowd the other out: the cause of a wait is a transaction or a script.
        let (mut owners, mut others): (Vec<_>, Vec<_>) = waiting.into_iter().partition(|window| window.has_transaction());
        owners.truncate(REQUESTS_MAX);
        others.truncate(REQUESTS_MAX);
        let chosen: Vec<Rc<Window>> = [owners, others].concat();
        if chosen.is_empty() {
            return Vec::new();
        }
        for window in &chosen {
            window.inner.borrow_mut().describe_head();
        }
        // A session that does not run meanwhile has its description ready for the next call.
        yield_now().await;
        chosen.iter().filter_map(|window| window.inner.borrow().long_request(self.worker)).collect()
    }
}

impl Window {
    /// Awaits the `work` of the exclusive request, which began at `begun`. If that takes long, operators see its `requests`.
    #[inline(always)]
    pub(crate) fn showing<'a, F: Future, I: Iterator<Item = &'a Request>>(
        &self,
        begun: Instant,
        requests: impl Fn() -> I,
        mut work: Pin<&mut F>,
    ) -> impl Future<Output = F::Output> {
        poll_fn(move |cx| {
            if self.inner.borrow().progress.is_asked {
                self.inner.borrow_mut().describe(begun, &Vec::from_iter(requests().take(CALLS_MAX).cloned()));
            }
            work.as_mut().poll(cx)
        })
    }

    fn has_transaction(&self) -> bool {
        self.inner.borrow().sequences().next().is_some()
    }
}

impl Inner {
    /// Notes that one of the requests in the window has begun a transaction.
    pub(super) fn note_transaction(&mut self, sequence: u64) {
        let transactions = &mut self.progress.transactions;
        if transactions.last().is_some_and(|(_, end)| *end <= self.head_ticket) {
            transactions.clear();
        } else if transactions.len() >= TRANSACTIONS_MAX {
            // A transaction that is stuck is among the oldest, and the present attempt of one that retries is the newest.
            let ended = transactions.iter().position(|(_, end)| *end <= self.head_ticket);
            transactions.remove(ended.unwrap_or(TRANSACTIONS_MAX / 2));
        }
        transactions.push((sequence, self.head_ticket + self.entries.len() as u64));
    }

    /// The transactions that may belong to an unanswered request.
    fn sequences(&self) -> impl Iterator<Item = u64> {
        self.progress.transactions.iter().filter(|(_, end)| *end > self.head_ticket).map(|(sequence, _)| *sequence)
    }

    /// When a look has first found the present head.
    fn head_seen(&self) -> Option<Instant> {
        self.progress.seen.filter(|(ticket, _)| *ticket == self.head_ticket).map(|(_, since)| since)
    }

    /// Whether the last look has found the same request at the head.
    fn has_same_head(&mut self, now: Instant) -> bool {
        if self.head_seen().is_some() {
            return true;
        }
        self.progress.seen = self.entries.front().map(|_| (self.head_ticket, now));
        self.progress.is_asked = false;
        self.progress.described = None;
        false
    }

    /// Describes the first requests, or asks the session for that.
    fn describe_head(&mut self) {
        let Some(head) = self.entries.front().filter(|_| self.progress.described.is_none()) else { return };
        let (Some(begun), Some(_)) = (head.begun, &head.sent) else { return self.ask_session() };
        let mut requests = Vec::new();
        for entry in self.entries.iter().filter(|entry| !matches!(entry.state, State::Done(_))).take(CALLS_MAX) {
            match &entry.sent {
                Some(Sent::Command(pending)) => requests.push(pending.request.clone()),
                Some(Sent::Transaction(queue)) => requests.extend(queue.commands().take(CALLS_MAX).map(|(_, request)| request.clone())),
                None => {}
            }
        }
        requests.truncate(CALLS_MAX);
        self.describe(begun, &requests);
    }

    /// The session shows only requests with keys. If it has not answered the last look, the command's name has to do until it does.
    fn ask_session(&mut self) {
        if let (true, Some(since), Some((_, client))) = (self.progress.is_asked, self.head_seen(), &self.timing.log) {
            let call = client.command().map(Call::named);
            self.describe(since, &[]);
            if let Some(described) = &mut self.progress.described {
                described.calls.extend(call);
            }
        }
        self.progress.is_asked = true;
        self.wake();
    }

    #[cold]
    fn describe(&mut self, begun: Instant, requests: &[Request]) {
        self.progress.is_asked = false;
        let (Some((_, client)), Some(upstreams)) = (&self.timing.log, self.upstreams.upgrade()) else { return };
        if self.head_seen().is_none() {
            return;
        }
        let map = upstreams.map();
        let shards = shards_of(requests, &map).into_iter().filter_map(|shard| Some(map.shard(shard)?.name.clone()));
        self.progress.described = Some(Box::new(LongRequest {
            caller: Caller::of(client),
            db: client.db(),
            begun_ms: unix_ms().saturating_sub(begun.elapsed().as_millis() as u64),
            ended_ms: None,
            calls: requests.iter().filter_map(Call::of).collect(),
            shards: shards.take(SHARDS_MAX).collect(),
            worker: 0,
            sequences: Vec::new(),
        }));
    }

    fn long_request(&self, worker: u32) -> Option<LongRequest> {
        let described = self.progress.described.as_deref().filter(|_| self.head_seen().is_some())?;
        Some(LongRequest { worker, sequences: self.sequences().collect(), ..described.clone() })
    }
}

/// How many requests with transactions a worker describes, and how many without.
const REQUESTS_MAX: usize = 32;

/// The limits for one of them.
const CALLS_MAX: usize = 8;
const SHARDS_MAX: usize = 8;
const TRANSACTIONS_MAX: usize = 16;
