//! The connection on which a worker hears when certain keys change on one server, whichever client changes them.
//!
//! It sends `CLIENT TRACKING ON`. From then on the server remembers each key that is read on the connection. It reports once when that key
//! is written, expires or is evicted. The connection reads a key with EXISTS, whose reply also says whether the key existed before. Unlike
//! an [`InvalidationConn`](crate::upstream::InvalidationConn) it costs the server nothing for all other keys.
//!
//! If a server refuses, it reports nothing, and no key counts as tracked.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::Bytes;
use foldhash::HashMap;
use weft_redis::resp::{Request, Value};

use super::listener_conn::{self, ListenerConn, Listens};
use crate::upstream::conn::link::Link;

/// The receiver of changes to tracked keys. The connection's task calls it.
pub trait KeySink {
    /// The key has changed, in any database.
    fn changed(&self, key: &Bytes);
    /// The server tracks the key from now on. It tells only whether the key `exists` in database 0.
    fn tracked(&self, key: &Bytes, exists: bool);
    /// Any key may have changed, and no key is tracked any more.
    fn lost(&self);
    /// Whether anything still depends on the key.
    fn is_wanted(&self, key: &Bytes) -> bool;
}

/// A connection that hears of changes to certain keys; cheap to share inside its worker.
pub struct KeyTrackingConn {
    sink: Rc<dyn KeySink>,
    wire: ListenerConn,
    /// The server has accepted CLIENT TRACKING.
    tracking: Cell<bool>,
    keys: RefCell<Keys>,
}

#[derive(Default)]
struct Keys {
    /// The tracked keys. The value says whether the server has answered the key's EXISTS.
    heard: HashMap<Bytes, bool>,
    /// Keys whose EXISTS is not answered yet.
    asked: VecDeque<Bytes>,
    /// How many keys were left after the last removal of keys that nothing depends on.
    left: usize,
}

impl KeyTrackingConn {
    /// A connection along `link`, which speaks RESP3. Its task ends after [`close`](Self::close).
    pub fn open(link: Link, sink: Rc<dyn KeySink>) -> Rc<Self> {
        let this = Rc::new(Self { sink, wire: ListenerConn::default(), tracking: Cell::new(false), keys: RefCell::default() });
        tokio::task::spawn_local(listener_conn::run(Rc::clone(&this), link));
        this
    }

    /// Whether the sink will hear of the next change of `key`. If not, the connection starts to track the key, if it can.
    pub fn hears(&self, key: &Bytes) -> bool {
        let mut keys = self.keys.borrow_mut();
        if !self.tracking.get() {
            return false;
        }
        if let Some(answered) = keys.heard.get(key) {
            return *answered;
        }
        if keys.heard.len() >= KEYS_MIN.max(2 * keys.left) {
            keys.heard.retain(|key, answered| !*answered || self.sink.is_wanted(key));
            keys.left = keys.heard.len();
        }
        // Copied, because `key` may be a slice of a much larger request.
        let key = Bytes::copy_from_slice(key);
        self.wire.send(Request::new(&[b"EXISTS", &key[..]]).bytes());
        keys.asked.push_back(key.clone());
        keys.heard.insert(key, false);
        false
    }

    /// Ends the connection for good.
    pub fn close(&self) {
        self.wire.close();
    }

    /// Sends a PING when nothing was heard for a while. Gives the connection up when no answer comes within `limit`. Must be called
    /// regularly.
    pub fn check_timeouts(&self, now: Instant, limit: Duration) {
        self.wire.check_timeouts(now, |since| now.saturating_duration_since(since) >= limit);
    }

    /// Takes in the answer to the oldest EXISTS: whether the key existed, or `None` if the server refused the request.
    fn answered(&self, exists: Option<bool>) -> bool {
        let mut keys = self.keys.borrow_mut();
        let Some(key) = keys.asked.pop_front() else { return false };
        if exists.is_none() {
            keys.heard.remove(&key);
        } else if let Some(answered) = keys.heard.get_mut(&key) {
            *answered = true;
        }
        drop(keys);
        if let Some(exists) = exists {
            self.sink.tracked(&key, exists);
        }
        true
    }

    fn forget(&self) {
        let keys = self.keys.take();
        if !keys.heard.is_empty() {
            self.sink.lost();
        }
    }

    /// Takes in an invalidation. False when the push is something else.
    fn invalidated(&self, parts: &[Value]) -> bool {
        let [word, what] = parts else { return false };
        match what {
            _ if word.text().is_none_or(|word| word != "invalidate") => return false,
            Value::Array(keys) => keys.iter().filter_map(Value::text).for_each(|key| {
                self.keys.borrow_mut().heard.remove(key);
                self.sink.changed(key);
            }),
            // The server was flushed. It will still answer the outstanding EXISTS.
            Value::Null => {
                self.keys.borrow_mut().heard.clear();
                self.sink.lost();
            }
            _ => return false,
        }
        true
    }
}

impl Listens for KeyTrackingConn {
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
        match Value::parse(frame) {
            _ if listener_conn::answers_ping(frame) => true,
            Ok(Value::Simple(word)) => {
                self.tracking.set(self.tracking.get() || word == "OK");
                true
            }
            Ok(Value::Integer(count)) => self.answered(Some(count > 0)),
            Ok(Value::Error(_)) if self.tracking.get() => self.answered(None),
            Ok(Value::Error(error)) => {
                tracing::warn!(error = %String::from_utf8_lossy(&error), "a shard does not tell of keys; it is asked for them instead");
                true
            }
            Ok(Value::Push(parts)) => self.invalidated(&parts),
            _ => false,
        }
    }

    fn end(&self) {
        self.tracking.set(false);
        self.forget();
    }
}

const TRACK: &[u8] = b"*3\r\n$6\r\nCLIENT\r\n$8\r\nTRACKING\r\n$2\r\nON\r\n";

/// With fewer keys than this none is taken out.
const KEYS_MIN: usize = 1024;
