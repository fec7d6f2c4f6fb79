//! The connection on which a worker hears which keys change on one server, whichever client changes them.
//!
//! It sends `CLIENT TRACKING ON BCAST`. From then on the server names every key that is written, expires or is evicted, in the order of the
//! changes. Between the server's `OK` and the loss of the connection no change is missed. In that state the connection is *armed*. When it
//! is no longer armed it tells its sink, because the server never reports changes made from then on.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::oneshot;
use weft_redis::resp::{Request, Value};

use super::listener_conn::{self, ListenerConn, Listens};
use crate::upstream::conn::link::Link;

/// The receiver of invalidations. The connection's task calls it.
pub trait InvalidationSink {
    /// These keys were written, have expired or were evicted.
    fn changed(&self, keys: Vec<Bytes>);
    /// Any key may have changed: the server was flushed, or the connection is no longer armed.
    fn flushed(&self);
    /// The connection is armed.
    fn armed(&self);
}

/// A connection that hears of changes; cheap to share inside its worker.
pub struct InvalidationConn {
    sink: Rc<dyn InvalidationSink>,
    wire: ListenerConn,
    armed: Cell<bool>,
    flushes: Cell<u64>,
    /// Who waits for each [mark](Self::mark), by its number.
    marks: RefCell<BTreeMap<u64, oneshot::Sender<()>>>,
    last_mark: Cell<u64>,
}

impl InvalidationConn {
    /// A connection along `link`, which speaks RESP3. Its task ends after [`close`](Self::close).
    pub fn open(link: Link, sink: Rc<dyn InvalidationSink>) -> Rc<Self> {
        let this = Rc::new(Self {
            sink,
            wire: ListenerConn::default(),
            armed: Cell::new(false),
            flushes: Cell::new(0),
            marks: RefCell::default(),
            last_mark: Cell::new(0),
        });
        tokio::task::spawn_local(listener_conn::run(Rc::clone(&this), link));
        this
    }

    /// Whether the sink hears of every change from now on, until it is told otherwise.
    pub fn is_armed(&self) -> bool {
        self.armed.get()
    }

    /// How many flushes the server has reported.
    pub fn flushes(&self) -> u64 {
        self.flushes.get()
    }

    /// Sends a mark through the server. The result is ready when the sink has heard all that was reported before it.
    pub fn mark(&self) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        if self.is_armed() {
            self.last_mark.update(|number| number + 1);
            let mut marks = self.marks.borrow_mut();
            marks.retain(|_, waiter| !waiter.is_closed());
            marks.insert(self.last_mark.get(), sender);
            self.wire.send(Request::new(&["PING", &self.last_mark.get().to_string()]).bytes());
        }
        receiver
    }

    /// Ends the connection for good. The sink hears nothing more.
    pub fn close(&self) {
        self.armed.set(false);
        self.wire.close();
    }

    /// Sends a PING when nothing was heard for a while. Gives the connection up when no answer comes within `limit`. Must be called
    /// regularly.
    pub fn check_timeouts(&self, now: Instant, limit: Duration) {
        self.wire.check_timeouts(now, |since| now.saturating_duration_since(since) >= limit);
    }

    /// Takes in one frame. False when it is unexpected here.
    fn understands(&self, frame: &Bytes) -> bool {
        match (self.armed.get(), Value::parse(frame)) {
            (false, Ok(Value::Simple(word))) if word == "OK" => {
                self.armed.set(true);
                self.sink.armed();
            }
            (true, _) if listener_conn::answers_ping(frame) => {}
            (true, Ok(Value::Bulk(number))) => {
                let number = str::from_utf8(&number).ok().and_then(|number| number.parse::<u64>().ok());
                if let Some(waiter) = number.and_then(|number| self.marks.borrow_mut().remove(&number)) {
                    let _ = waiter.send(());
                }
            }
            (true, Ok(Value::Push(parts))) => match &parts[..] {
                [word, Value::Array(keys)] if is_invalidation(word) => {
                    self.sink.changed(keys.iter().filter_map(Value::text).cloned().collect());
                }
                [word, Value::Null] if is_invalidation(word) => {
                    self.flushes.update(|count| count + 1);
                    self.sink.flushed();
                }
                _ => return false,
            },
            _ => return false,
        }
        true
    }
}

impl Listens for InvalidationConn {
    fn wire(&self) -> &ListenerConn {
        &self.wire
    }

    fn poll_wanted(&self, _: &Context<'_>) -> Poll<()> {
        Poll::Ready(())
    }

    fn begin(&self) {
        self.wire.send(TRACK);
    }

    fn frame(&self, frame: &Bytes) -> bool {
        let understood = self.understands(frame);
        if !understood {
            tracing::warn!(reply = %String::from_utf8_lossy(frame).trim_end(), "a shard does not tell what changes");
        }
        understood
    }

    fn end(&self) {
        self.marks.borrow_mut().clear();
        if self.armed.replace(false) {
            self.sink.flushed();
        }
    }
}

fn is_invalidation(word: &Value) -> bool {
    word.text().is_some_and(|word| word == "invalidate")
}

const TRACK: &[u8] = b"*4\r\n$6\r\nCLIENT\r\n$8\r\nTRACKING\r\n$2\r\nON\r\n$5\r\nBCAST\r\n";
