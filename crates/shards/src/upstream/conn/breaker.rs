//! The circuit breaker of one server: its [`Health`], as the connections of a worker find it.
//!
//! Connections report replies, delays and failures. None of these is a verdict, because one connection may be lost, or in a WAIT, while the
//! server is well. They put the server *in doubt* and start a **probe**, a PING on the connection that most requests use.
//!
//! | the breaker | when | a transaction over several shards |
//! |---|---|---|
//! | closed | the server has answered lately | begins |
//! | in doubt | a reply is late, or the server has refused a step | locks there first, and elsewhere when the server has answered |
//! | open | the probe has failed or is overdue; a shared connection is stuck; nothing was heard for a while | waits, and holds nothing |
//!
//! The breaker counts time in the worker's ticks, so a worker that was stalled itself blames no server for it. An idle server gets no probe.

use std::cell::Cell;
use std::time::Duration;

use tokio::sync::Notify;
use weft_metrics::Health;
use weft_redis::resp::ServerError;
use weft_settings::threshold::Threshold;

/// What is known of one server.
#[derive(Default)]
pub(in crate::upstream) struct Breaker {
    /// See [`set_patience`](Self::set_patience).
    patience: Cell<u32>,
    /// Ticks since the last reply.
    quiet: Cell<u32>,
    /// Others have found the server unhealthy since.
    is_distrusted: Cell<bool>,
    /// The worst delay since the last tick, and before it.
    noted: Cell<Delay>,
    delay: Cell<Delay>,
    /// A connection has ended or failed, and no probe was answered since.
    is_suspect: Cell<bool>,
    wants_probe: Cell<bool>,
    /// For how many more ticks the last refusal counts.
    refusal: Cell<u32>,
    /// While a probe is under way: for how many ticks it has been late.
    probe: Cell<Option<u32>>,
    /// Ticks since the last probe.
    rest: Cell<u32>,
    /// How the last probe has failed, and how many have.
    failure: Cell<Option<Health>>,
    failures: Cell<u64>,
    /// Signalled at each tick, and when a probe ends.
    pub(in crate::upstream) changed: Notify,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Delay {
    #[default]
    None,
    Late,
    /// No command blocks on a shared connection, so the server holds it back, as in CLIENT PAUSE WRITE.
    Stuck,
}

impl Breaker {
    pub(in crate::upstream) fn health(&self) -> Health {
        match self.failure.get() {
            _ if self.is_overdue() && self.quiet.get() >= self.patience() => Health::Silent,
            Some(failure) => failure,
            None if self.is_stalled() || self.refusal.get() > 0 => Health::Unable,
            None => Health::Healthy,
        }
    }

    /// Whether a step would get no answer. A refusal is an answer, and its text is the client's error.
    #[inline]
    pub(in crate::upstream) fn is_stalled(&self) -> bool {
        self.failure.get().is_some() || self.is_overdue() || self.delay.get() == Delay::Stuck
    }

    #[inline]
    pub(in crate::upstream) fn is_open(&self) -> bool {
        self.is_stalled() || self.needs_proof()
    }

    #[inline]
    pub(in crate::upstream) fn is_in_doubt(&self) -> bool {
        self.is_open() || self.delay.get() != Delay::None || self.refusal.get() > 0
    }

    /// Whether only a probe can close the breaker.
    #[inline]
    pub(in crate::upstream) fn needs_proof(&self) -> bool {
        self.is_suspect.get() || self.is_distrusted.get() || self.quiet.get() >= 2 * self.patience()
    }

    pub(in crate::upstream) fn is_late(&self) -> bool {
        self.delay.get() != Delay::None
    }

    fn is_overdue(&self) -> bool {
        self.probe.get() >= Some(self.patience())
    }

    /// Sets after how long a server is silent, at least a second. A reply vouches for it twice as long.
    pub(in crate::upstream) fn set_patience(&self, patience: Duration) {
        self.patience.set(patience.div_duration_f32(TICK) as u32);
    }

    #[inline]
    fn patience(&self) -> u32 {
        self.patience.get().max(PATIENCE_TICKS_MIN)
    }

    /// How often a late probe asks on another connection whether the server is only holding this one back.
    pub(in crate::upstream) fn second_opinion_interval(&self) -> Duration {
        TICK * self.patience() / 3
    }

    pub(in crate::upstream) fn is_rested(&self) -> bool {
        self.rest.get() >= REST_TICKS
    }

    pub(in crate::upstream) fn failures(&self) -> u64 {
        self.failures.get()
    }

    #[inline]
    pub(in crate::upstream) fn note_reply(&self) {
        self.quiet.set(0);
        self.is_distrusted.set(false);
    }

    /// Notes that a connection has waited for a reply during `silence`.
    pub(in crate::upstream) fn note_silence(&self, silence: Duration, is_shared: bool) {
        if silence >= LATE.duration() {
            self.noted
                .update(|noted| noted.max(if is_shared && silence > TICK * (self.patience() + 2) { Delay::Stuck } else { Delay::Late }));
        }
    }

    /// Notes that a connection has ended. If that `has_failed` a request, the next tick probes; otherwise the next transaction does.
    pub(in crate::upstream) fn note_end(&self, has_failed: bool) {
        self.is_suspect.set(true);
        self.wants_probe.update(|wants| wants || has_failed);
    }

    /// Notes the text of an `error`, if it says that the server takes no write at all.
    pub(in crate::upstream) fn note_error(&self, error: &[u8]) {
        if ServerError::of_text(error).stops_writes() {
            self.refusal.set(REFUSAL_TICKS);
        }
    }

    /// Lets no earlier reply count.
    pub(in crate::upstream) fn distrust(&self) {
        self.is_distrusted.set(true);
    }

    /// Lets a tick pass. Returns whether a probe is due.
    pub(in crate::upstream) fn tick(&self) -> bool {
        self.delay.set(self.noted.take());
        let is_late = self.delay.get() != Delay::None;
        // A probe that waits behind replies which keep coming is not late.
        self.probe.update(|probe| probe.map(|ticks| if is_late { ticks.saturating_add(1) } else { 0 }));
        [&self.quiet, &self.rest].into_iter().for_each(|ticks| ticks.update(|ticks| ticks.saturating_add(1)));
        self.refusal.update(|ticks| ticks.saturating_sub(1));
        self.changed.notify_waiters();
        match self.health() {
            Health::Healthy => is_late || self.wants_probe.get(),
            Health::Silent => true,
            Health::Refused | Health::Unable => self.is_rested(),
        }
    }

    /// Returns whether the caller is to send a probe: one at a time serves all.
    pub(in crate::upstream) fn begin_probe(&self) -> bool {
        let is_first = self.probe.get().is_none();
        self.probe.update(|probe| probe.or(Some(0)));
        is_first
    }

    /// Ends the probe with its `reply`.
    pub(in crate::upstream) fn end_probe(&self, reply: Option<&[u8]>) {
        // A probe may join a connection that has nearly run out of time.
        let is_silent = self.is_overdue() || self.failure.get() == Some(Health::Silent) && self.probe.get() > Some(0);
        self.failure.set(reply.is_none().then_some(if is_silent { Health::Silent } else { Health::Refused }));
        self.failures.update(|count| count + u64::from(reply.is_none()));
        self.is_suspect.set(reply.is_none());
        if let Some(reply) = reply {
            self.note_reply();
            reply.strip_prefix(b"-").inspect(|error| self.note_error(error));
            if is_silent {
                // The other connections have waited for the same reason.
                self.delay.set(Delay::Late);
            }
        }
        self.probe.set(None);
        self.rest.set(0);
        self.wants_probe.set(false);
        self.changed.notify_waiters();
    }
}

/// A reply is late when it is missing at two ticks in a row.
const LATE: Threshold = Threshold::from_millis(80);

/// The interval of [`Breaker::tick`].
const TICK: Duration = Duration::from_millis(100);

const PATIENCE_TICKS_MIN: u32 = 10;

const REFUSAL_TICKS: u32 = 20;

/// Between two probes of a server that refuses.
const REST_TICKS: u32 = 5;

#[cfg(test)]
mod tests {
    use super::*;

    const PONG: Option<&[u8]> = Some(b"+PONG\r\n");

    /// Lets `ticks` pass while a connection waits. The server answers each probe, or none.
    fn wait(breaker: &Breaker, ticks: u32, is_shared: bool, answers: bool) -> (Health, bool, bool) {
        for tick in 1..=ticks {
            breaker.note_silence(Duration::from_millis(100) * tick, is_shared);
            if breaker.tick() && breaker.begin_probe() && answers {
                breaker.end_probe(PONG);
            }
        }
        (breaker.health(), breaker.is_in_doubt(), breaker.is_open())
    }

    #[test]
    fn a_late_reply_raises_a_doubt_and_the_probe_decides() {
        assert_eq!(wait(&Breaker::default(), 2, true, false), (Health::Healthy, true, false));
        assert_eq!(wait(&Breaker::default(), 11, true, false), (Health::Silent, true, true));
        assert_eq!(wait(&Breaker::default(), 50, false, true), (Health::Healthy, true, false), "a client's WAIT");
        assert_eq!(wait(&Breaker::default(), 50, true, true), (Health::Unable, true, true), "a pause of writes");
    }

    #[test]
    fn an_answered_probe_closes_the_breaker_at_once() {
        let breaker = Breaker::default();
        wait(&breaker, 50, true, false);
        breaker.end_probe(PONG);
        assert!(!breaker.is_open());
        assert!(!breaker.tick() && !breaker.is_in_doubt());
    }

    #[test]
    fn an_idle_server_is_probed_only_on_demand_and_one_that_refuses_now_and_then() {
        let breaker = Breaker::default();
        breaker.note_end(false);
        assert!((0..100).all(|_| !breaker.tick()));
        assert!(breaker.needs_proof() && breaker.health() == Health::Healthy);
        breaker.end_probe(None);
        assert_eq!((breaker.health(), (1..).find(|_| breaker.tick())), (Health::Refused, Some(REST_TICKS)));
    }
}
