//! Keeps a panic to the connection that it happens in.
//!
//! Arithmetic that overflows panics, in a release too, because a count that wraps would match replies to the wrong requests. A task that
//! ended by the panic would leave its senders waiting for ever. So the connection ends as if it was lost, and is made again.

use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::task::Poll;

/// The result of `step`, or `None` if it panics. Then the log says that `what` has ended.
#[inline(always)]
pub(super) fn contained<T>(what: &'static str, step: impl FnOnce() -> T) -> Option<T> {
    catch_unwind(AssertUnwindSafe(step)).map_err(|_| complain(what)).ok()
}

/// The result of `task`, or `None` if it panics. Then the log says that `what` has ended.
pub fn contained_task<F: Future>(what: &'static str, mut task: Pin<&mut F>) -> impl Future<Output = Option<F::Output>> {
    poll_fn(move |cx| contained(what, || task.as_mut().poll(cx)).map_or(Poll::Ready(None), |polled| polled.map(Some)))
}

#[cold]
fn complain(what: &str) {
    tracing::error!("{what} has ended because of a fault in weft; please report the line about the panic");
}

/// What ends, for the log.
pub(super) const CONNECTION: &str = "a connection to a shard";
