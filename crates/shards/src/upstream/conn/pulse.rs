//! Whether a server that does not answer is still working.
//!
//! A server runs one command after the other. During a long command no connection hears anything. That is no reason to give connections up,
//! because the outcome of the writes on them would stay unknown. So before weft gives up a silent connection it asks the server on another
//! one.
//!
//! | result | the silent connection |
//! |---|---|
//! | connecting fails | is lost |
//! | the server answers `BUSY`: a script runs | is kept |
//! | it connects but does not answer | is kept [`MUTE_FACTOR`] times as long |
//! | it answers | is lost, if it is still silent after [`GRACE`]: the server has time, but no reply for it |
//!
//! A new connection waits as long for its handshake as a silent one is kept.

use std::cell::{Cell, RefCell};
use std::io;
use std::rc::{Rc, Weak};
use std::time::{Duration, Instant};

use tokio::time::timeout;
use weft_redis::resp::{Request, ServerError};

use super::framed::FramedStream;
use super::link::{Link, greet};

/// What is known of one server.
#[derive(Default)]
pub(in crate::upstream) struct Pulse {
    asking: Cell<bool>,
    last: Cell<Option<Sign>>,
    /// A connection was given up, and the server has answered no handshake since.
    is_given_up: Cell<bool>,
    /// Connecting has failed since the worker last asked.
    pub(in crate::upstream) has_failed: Cell<bool>,
    /// When the handshakes began that are under way, and until when the last slow or failed one counts.
    handshakes: RefCell<Vec<Weak<Instant>>>,
    crowded_until: Cell<Option<Instant>>,
}

/// The result of the last probe.
#[derive(Clone, Copy)]
struct Sign {
    asked: Instant,
    told: Instant,
    state: State,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Gone,
    Busy,
    Mute,
    Free,
}

impl Pulse {
    /// Whether to give up a connection to the server at the end of `link`. On it a reply is due, and nothing was heard since `since`. Must
    /// be called regularly.
    pub(in crate::upstream) fn is_lost(
        self: &Rc<Self>,
        link: impl FnOnce() -> Link,
        since: Instant,
        now: Instant,
        limit: Duration,
    ) -> bool {
        let silence = now.saturating_duration_since(since);
        if silence < limit / 2 {
            return false;
        }
        let sign = self.last.get().filter(|sign| sign.asked >= since);
        if sign.is_none_or(|sign| sign.is_old(now)) && !self.asking.replace(true) {
            let (this, link) = (Rc::clone(self), link());
            tokio::task::spawn_local(async move {
                let state = ask(&link).await;
                this.last.set(Some(Sign { asked: now, told: Instant::now(), state }));
                this.asking.set(false);
            });
        }
        let is_lost = silence >= limit && sign.map_or(silence >= limit * MUTE_FACTOR, |sign| sign.gives_up(silence, now, limit));
        self.is_given_up.set(self.is_given_up.get() || is_lost);
        is_lost
    }

    /// Waits for the `handshake` of a new connection. A server that was given up already gets only `limit`, so that its clients hear sooner.
    pub(in crate::upstream) async fn await_handshake<T>(
        &self,
        limit: Duration,
        handshake: impl Future<Output = io::Result<T>>,
    ) -> io::Result<T> {
        let start = Rc::new(Instant::now());
        self.handshakes.borrow_mut().retain(|other| other.strong_count() > 0);
        self.handshakes.borrow_mut().push(Rc::downgrade(&start));
        let answered = timeout(if self.is_given_up.get() { limit } else { limit * MUTE_FACTOR }, handshake).await;
        self.is_given_up.set(answered.is_err());
        if start.elapsed() > SLOW_HANDSHAKE {
            self.crowded_until.set(Some(Instant::now() + (2 * start.elapsed()).min(limit)));
        }
        answered?
    }

    /// Notes that connecting has failed.
    pub(in crate::upstream) fn note_failure(&self) {
        self.has_failed.set(true);
        self.crowded_until.update(|until| until.max(Some(Instant::now() + GRACE)));
    }

    /// Whether a handshake is slow, or was slow or failed just now. After a restart, that is because all proxies connect at once.
    pub(in crate::upstream) fn is_crowded(&self) -> bool {
        let is_waiting = self.handshakes.borrow().iter().find_map(Weak::upgrade).is_some_and(|start| start.elapsed() > SLOW_HANDSHAKE);
        is_waiting || self.crowded_until.get().is_some_and(|until| Instant::now() < until)
    }
}

impl Sign {
    /// Whether the state may have changed since.
    fn is_old(self, now: Instant) -> bool {
        matches!(self.state, State::Busy | State::Mute) && now.saturating_duration_since(self.told) >= GRACE
    }

    fn gives_up(self, silence: Duration, now: Instant, limit: Duration) -> bool {
        match self.state {
            State::Gone => true,
            State::Busy => false,
            State::Mute => silence >= limit * MUTE_FACTOR,
            State::Free => now.saturating_duration_since(self.told) >= GRACE.min(limit),
        }
    }
}

/// Probes the server at the end of `link` on a separate connection.
async fn ask(link: &Link) -> State {
    let Ok((dialled, _pass)) = link.dial().await else { return State::Gone };
    let answer = async {
        let mut wire = FramedStream::new(dialled.secure().await?);
        greet(&mut wire, link).await?;
        // A server that cannot save answers PING with `MISCONF`, also while it is busy.
        wire.exchange(&[Request::new(&["TIME"])]).await
    };
    match timeout(link.config.reply_timeout, answer).await {
        Err(_) => State::Mute,
        Ok(Ok(replies)) if replies.iter().any(|reply| ServerError::Busy.matches(reply)) => State::Busy,
        Ok(_) => State::Free,
    }
}

/// A server in the same network that has time answers sooner, with TLS too. This is no `Threshold`, because a longer time would
/// let a waiting read open a second connection.
const SLOW_HANDSHAKE: Duration = Duration::from_millis(50);

/// How many times the reply time-out a connection is kept if the server is completely silent.
pub(in crate::upstream) const MUTE_FACTOR: u32 = 3;

/// How long a reply may be on its way after the server answered a probe. Also the age at which a result is renewed.
const GRACE: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_server_that_has_time_or_is_gone_is_given_up_soon() {
        let (start, limit) = (Instant::now(), Duration::from_secs(5));
        let gives_up = |state, silence| {
            let sign = Sign { asked: start, told: start + limit, state };
            sign.gives_up(Duration::from_secs(silence), start + Duration::from_secs(silence), limit)
        };
        assert_eq!([State::Gone, State::Free, State::Mute, State::Busy].map(|state| gives_up(state, 5)), [true, false, false, false]);
        assert_eq!([State::Free, State::Mute, State::Busy].map(|state| gives_up(state, 6)), [true, false, false]);
        assert_eq!([State::Mute, State::Busy].map(|state| gives_up(state, 15)), [true, false]);
    }
}
