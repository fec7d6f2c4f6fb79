//! Spaces out the attempts to connect to a server that refuses them. All connections of a worker to that server share one [`Backoff`].
//!
//! After a failure the next attempt waits for a pause, which doubles with each further failure. Then one attempt begins for all that wait.
//! If it fails, they fail with it. If it succeeds, they all go on at once. No caller gets the failure of an attempt that began before it
//! came, so a server that is back refuses nobody.
//!
//! | the attempt | the longest pause | who waits |
//! |---|---|---|
//! | finds the port closed | [`PAUSE_MIN`]: that costs the server nothing, and it may be restarting | all connections |
//! | finds no room, as at `maxclients` | [`PAUSE_MAX`] | all connections |
//! | fails otherwise, as with a wrong password | [`PAUSE_MAX`] | those of its database and protocol, since SELECT or HELLO may be the cause |
//! | times out | none: it has taken its time | |

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::time::Duration;

use rustix::io::Errno;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};
use weft_redis::resp::Proto;

/// The recent failures to connect to one server.
#[derive(Default)]
pub(in crate::upstream) struct Backoff {
    /// The attempt that has begun last.
    latest: Cell<Attempt>,
    streaks: RefCell<HashMap<Scope, Streak>>,
    /// Signalled when an attempt ends.
    changed: Notify,
}

/// The number of an attempt. They count up as they begin.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::upstream) struct Attempt(u64);

/// The connections that a failure speaks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(in crate::upstream) enum Scope {
    Server,
    Handshake { db: u32, proto: Proto },
}

/// Failures with no success between them.
struct Streak {
    error: io::Error,
    /// The latest attempt that has failed.
    failed: Attempt,
    /// The attempts up to this one were under way when the pause grew last, so their results are no news.
    known: Attempt,
    pause: Duration,
    /// When the next attempt may begin.
    next: Instant,
}

impl Backoff {
    /// The attempt that has begun last.
    pub(in crate::upstream) fn latest(&self) -> Attempt {
        self.latest.get()
    }

    /// Why a caller that came after the attempt `since` need not [`begin`](Self::begin) one: a later attempt has failed, or a full server
    /// has its pause. A caller that can use a connection of the pool waits for that meanwhile.
    pub(in crate::upstream) fn known_failure(&self, scope: Scope, since: Attempt) -> Option<io::Error> {
        let streaks = self.streaks.borrow();
        let mut concerning = [Scope::Server, scope].into_iter().filter_map(|scope| streaks.get(&scope));
        let streak = concerning.find(|streak| streak.failed > since || is_full(&streak.error) && Instant::now() < streak.next)?;
        Some(copy(&streak.error))
    }

    /// Waits until an attempt with the handshake of `scope` may begin.
    ///
    /// # Errors
    /// That of another caller's attempt, which has begun meanwhile.
    pub(in crate::upstream) async fn begin(&self, scope: Scope) -> io::Result<Attempt> {
        let since = self.latest();
        for scope in [scope, Scope::Server] {
            while let Some(next) = self.take_turn(scope, since)? {
                let _ = timeout_at(next, self.changed.notified()).await;
            }
        }
        self.latest.update(|Attempt(number)| Attempt(number + 1));
        Ok(self.latest())
    }

    /// Takes the turn in `scope`, or returns when the next one is.
    fn take_turn(&self, scope: Scope, since: Attempt) -> io::Result<Option<Instant>> {
        let mut streaks = self.streaks.borrow_mut();
        let Some(streak) = streaks.get_mut(&scope) else { return Ok(None) };
        if streak.failed > since {
            return Err(copy(&streak.error));
        }
        let now = Instant::now();
        if now < streak.next {
            return Ok(Some(streak.next));
        }
        // An attempt that hangs holds the others up for one pause only.
        streak.next = now + streak.pause;
        Ok(None)
    }

    /// Notes that `attempt`, with the handshake of `scope`, has ended. It may have met a `failure`.
    pub(in crate::upstream) fn end(&self, attempt: Attempt, scope: Scope, failure: Option<&io::Error>) {
        let failure = failure.filter(|error| error.kind() != ErrorKind::TimedOut);
        let blamed = failure.map(|error| if is_full(error) || is_closed(error) { Scope::Server } else { scope });
        let mut streaks = self.streaks.borrow_mut();
        for scope in [scope, Scope::Server] {
            if blamed != Some(scope) && streaks.get(&scope).is_some_and(|streak| attempt > streak.known) {
                streaks.remove(&scope);
            }
        }
        if let Some((scope, error)) = blamed.zip(failure) {
            let streak = Streak::after(streaks.remove(&scope), attempt, error, self.latest());
            streaks.insert(scope, streak);
        }
        self.changed.notify_waiters();
    }

    /// Lets all callers go on at once, because the shard has another server.
    pub(in crate::upstream) fn reset(&self) {
        self.streaks.borrow_mut().clear();
        self.changed.notify_waiters();
    }
}

impl Streak {
    /// The streak `before`, after `attempt` has failed with `error`. The `latest` attempt may still be under way.
    fn after(before: Option<Self>, attempt: Attempt, error: &io::Error, latest: Attempt) -> Self {
        let pause = match before {
            Some(before) if attempt <= before.known => return Self { failed: before.failed.max(attempt), ..before },
            Some(before) if !is_closed(error) => (2 * before.pause).min(PAUSE_MAX),
            Some(_) | None => PAUSE_MIN,
        };
        // Random, so that proxies which were refused together do not come back together.
        let next = Instant::now() + pause.mul_f64(1.0 - fastrand::f64() / 4.0);
        Self { error: copy(error), failed: attempt, known: latest, pause, next }
    }
}

/// Whether connecting has failed because there are too many connections, at the server or in this process. A full server reports an error
/// and hangs up during the handshake.
pub(in crate::upstream) fn is_full(error: &io::Error) -> bool {
    let hung_up = matches!(error.kind(), ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe);
    hung_up || [Errno::MFILE, Errno::NFILE].iter().any(|errno| error.raw_os_error() == Some(errno.raw_os_error()))
}

fn is_closed(error: &io::Error) -> bool {
    // The file of a unix socket goes with its server.
    matches!(error.kind(), ErrorKind::ConnectionRefused | ErrorKind::NotFound)
}

fn copy(error: &io::Error) -> io::Error {
    error.raw_os_error().map_or_else(|| io::Error::new(error.kind(), error.to_string()), io::Error::from_raw_os_error)
}

const PAUSE_MIN: Duration = Duration::from_millis(20);

/// How long a server that takes connections again may go unnoticed.
const PAUSE_MAX: Duration = Duration::from_millis(500);

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::pin::pin;

    use futures::FutureExt as _;

    use super::*;

    const USUAL: Scope = Scope::Handshake { db: 0, proto: Proto::Resp2 };
    const OTHER: Scope = Scope::Handshake { db: 1, proto: Proto::Resp2 };

    /// Lets all pauses end at `next`.
    fn move_pauses(backoff: &Backoff, next: Instant) {
        backoff.streaks.borrow_mut().values_mut().for_each(|streak| streak.next = next);
        backoff.changed.notify_waiters();
    }

    /// Makes an attempt at once. The pause after its `failure` does not end by itself.
    fn attempt(backoff: &Backoff, scope: Scope, failure: Option<ErrorKind>) {
        move_pauses(backoff, Instant::now());
        let attempt = backoff.begin(scope).now_or_never().unwrap().unwrap();
        backoff.end(attempt, scope, failure.map(io::Error::from).as_ref());
        move_pauses(backoff, Instant::now() + Duration::from_secs(3600));
    }

    #[tokio::test]
    async fn one_attempt_decides_for_all_that_wait() {
        for failure in [Some(ErrorKind::UnexpectedEof), None] {
            let backoff = Backoff::default();
            attempt(&backoff, USUAL, Some(ErrorKind::UnexpectedEof));
            let mut waiting = pin!(backoff.begin(OTHER));
            assert!(waiting.as_mut().now_or_never().is_none());
            attempt(&backoff, USUAL, failure);
            assert_eq!(waiting.now_or_never().unwrap().err().map(|error| error.kind()), failure);
        }
    }

    #[tokio::test]
    async fn the_pause_grows_unless_the_port_is_closed_or_the_attempt_has_timed_out() {
        let longest = [
            (ErrorKind::UnexpectedEof, Some(PAUSE_MAX)),
            (ErrorKind::Other, Some(PAUSE_MAX)),
            (ErrorKind::ConnectionRefused, Some(PAUSE_MIN)),
            (ErrorKind::TimedOut, None),
        ];
        for (failure, pause) in longest {
            let backoff = Backoff::default();
            (0..10).for_each(|_| attempt(&backoff, USUAL, Some(failure)));
            assert_eq!(backoff.streaks.borrow().values().map(|streak| streak.pause).max(), pause, "{failure}");
        }
    }

    #[tokio::test]
    async fn a_refused_database_holds_up_no_other_and_a_new_server_nobody() {
        let backoff = Backoff::default();
        attempt(&backoff, OTHER, Some(ErrorKind::Other));
        assert!(backoff.begin(USUAL).now_or_never().is_some());
        assert!(backoff.begin(OTHER).now_or_never().is_none());
        backoff.reset();
        assert!(backoff.begin(OTHER).now_or_never().is_some());
    }
}
