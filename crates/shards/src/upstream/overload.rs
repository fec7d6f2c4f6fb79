//! Ends an overload by shedding requests that have queued for too long.
//!
//! A queue that takes longer than its clients wait serves only clients that have left, and their retries keep it that long for ever. A long
//! queue alone is no overload, because patient clients prefer a late result to an error. So the evidence is that clients **give up**: they
//! close their connections while they queue, or reach their deadlines.
//!
//! After a few of these, a queue is overloaded for a while. It then sheds the requests of clients that have given up. As long as it moves,
//! it also sheds those that have queued for half the time after which the others gave up, and those that nobody waits for. So the
//! rest is answered while its clients still wait.
//! This is CoDel's rule of judging a queue by the time spent in it, with a target that is learnt from the clients.
//!
//! A client that has closed before the first look never waited for a reply, so it is no evidence. To its caller, a request that is shed
//! is like one that has timed out: it has not begun.
//!
//! Closing does not count as giving up after CLIENT REPLY OFF.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

/// The client of a request.
pub trait Requester {
    /// Whether it has closed its connection, or the half on which it sends, although it has asked for the reply.
    fn has_left(&self) -> bool;

    /// Whether its requests are to leave every queue, because departed clients have used up their budget.
    fn is_shed(&self) -> bool;

    /// Notes that its request has begun the transaction with this `sequence` number, for operators who ask whose that is.
    fn note_transaction(&self, sequence: u64);
}

/// Why a request has left its queue without its turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unserved {
    /// It has reached its deadline.
    TimedOut,
    /// The queue is overloaded.
    Shed,
}

/// Runs the `request` of `client`. Work without a client finishes what has begun, and is never shed.
pub fn on_behalf_of<F: Future>(client: Rc<dyn Requester>, request: F) -> impl Future<Output = F::Output> {
    CLIENT.scope(client, request)
}

/// Calls `visit` with the client of the running request. `None` if it has none.
#[inline]
pub fn with_requester<T>(visit: impl FnOnce(&Rc<dyn Requester>) -> T) -> Option<T> {
    CLIENT.try_with(visit).ok()
}

/// Waits for `turn` in the queue that has this `number`.
///
/// # Errors
/// See [`Unserved`].
pub async fn queue<F: Future>(number: u64, deadline: Instant, turn: F) -> Result<F::Output, Unserved> {
    let (since, mut turn) = (Instant::now(), pin!(turn));
    match timeout_at(deadline.min(since + FIRST_LOOK), &mut turn).await {
        Ok(turn) => Ok(turn),
        // Rare: boxed, so that not every wait reserves room for it.
        Err(_) => Box::pin(queue_long(number, since, deadline, turn)).await,
    }
}

async fn queue_long<F: Future + Unpin>(number: u64, since: Instant, deadline: Instant, mut turn: F) -> Result<F::Output, Unserved> {
    let Ok(client) = CLIENT.try_with(Rc::clone) else { return timeout_at(deadline, turn).await.map_err(|_| Unserved::TimedOut) };
    let (Waiter { queue, .. }, mut presence) = (&Waiter::enter(number), if client.has_left() { Presence::Absent } else { Presence::Waits });
    loop {
        if client.is_shed() || queue.sheds(since, Instant::now(), presence) {
            // The log writes a line that repeats only once in a while.
            tracing::warn!("a queue is overloaded, and sheds requests that have not begun: see weft_requests_shed_total");
            return Err(Unserved::Shed);
        }
        if let Ok(turn) = timeout_at(deadline.min(Instant::now() + LOOK), &mut turn).await {
            queue.served.set(Some(Instant::now()));
            return Ok(turn);
        }
        let (now, is_leaving) = (Instant::now(), presence == Presence::Waits && client.has_left());
        if is_leaving {
            presence = Presence::GaveUp;
        }
        if is_leaving || now >= deadline {
            queue.note_give_up(since, now);
        }
        if now >= deadline {
            return Err(Unserved::TimedOut);
        }
    }
}

tokio::task_local! {
    static CLIENT: Rc<dyn Requester>;
}

thread_local! {
    /// The worker's queues in which a request has waited beyond its first look. A queue that has drained is forgotten.
    static QUEUES: RefCell<HashMap<u64, Rc<Queue>>> = RefCell::default();
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Presence {
    Waits,
    GaveUp,
    /// It had closed by the first look.
    Absent,
}

#[derive(Default)]
struct Queue {
    /// When a request has last got its turn.
    served: Cell<Option<Instant>>,
    /// How many clients have given up, and until when they count.
    give_ups: Cell<u32>,
    until: Cell<Option<Instant>>,
    /// How long a request may queue in an overload. `None` if the queue stood still while they waited.
    target: Cell<Option<Duration>>,
}

impl Queue {
    fn note_give_up(&self, since: Instant, now: Instant) {
        let is_first = self.until.replace(Some(now + OVERLOAD)) < Some(now);
        self.give_ups.update(|count| if is_first { 1 } else { count.saturating_add(1) });
        // Behind a holder that stalls, errors would bring nobody's turn nearer.
        self.target.set((self.served.get() > Some(since)).then(|| ((now - since) / 2).clamp(2 * LOOK, TARGET_MAX)));
    }

    fn sheds(&self, since: Instant, now: Instant, presence: Presence) -> bool {
        let is_overloaded = self.give_ups.get() >= GIVE_UPS_MIN && self.until.get() >= Some(now);
        is_overloaded
            && (presence == Presence::GaveUp
                || self.target.get().is_some_and(|target| presence == Presence::Absent || now - since >= target))
    }
}

struct Waiter {
    number: u64,
    queue: Rc<Queue>,
}

impl Waiter {
    fn enter(number: u64) -> Self {
        Self { number, queue: QUEUES.with_borrow_mut(|queues| Rc::clone(queues.entry(number).or_default())) }
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        // The table has the other reference.
        if Rc::strong_count(&self.queue) == 2 {
            QUEUES.with_borrow_mut(|queues| queues.remove(&self.number));
        }
    }
}

/// A client that writes and closes at once has done so by then.
const FIRST_LOOK: Duration = Duration::from_millis(25);
const LOOK: Duration = Duration::from_millis(50);

/// One impatient client, or one that was killed, must not cost the others errors.
const GIVE_UPS_MIN: u32 = 4;

/// How long a queue stays overloaded after the last client has given up.
const OVERLOAD: Duration = Duration::from_secs(2);

/// Clients that give up without closing show only weft's deadline. Few have a time-out of less than a second.
const TARGET_MAX: Duration = Duration::from_millis(500);

#[cfg(test)]
mod tests {
    use super::Presence::{Absent, GaveUp, Waits};
    use super::*;

    #[test]
    fn only_a_queue_that_several_clients_have_given_up_on_sheds() {
        let start = Instant::now();
        let (queue, at) = (Queue::default(), |ms| start + Duration::from_millis(ms));
        let sheds = |now| {
            [(200, Waits), (400, Waits), (200, GaveUp), (200, Absent)].map(|(waited, left)| queue.sheds(at(now - waited), at(now), left))
        };
        (1..GIVE_UPS_MIN).for_each(|_| queue.note_give_up(at(0), at(600)));
        assert_eq!(sheds(700), [false; 4]);
        queue.note_give_up(at(0), at(600));
        assert_eq!(sheds(700), [false, false, true, false], "the queue stands still");
        queue.served.set(Some(at(500)));
        queue.note_give_up(at(0), at(600));
        assert_eq!(sheds(700), [false, true, true, true]);
        assert_eq!(sheds(2700), [false; 4]);
        queue.note_give_up(at(0), at(2700));
        assert_eq!(sheds(2700), [false; 4], "the earlier ones no longer count");
    }
}
