//! The connection on which a server tracks the watched keys of many clients (protocol §6).
//!
//! Replies and reports arrive in one order. So after any reply, [`TrackedKeys`] has every change from before that reply's request.
//!
//! A report names no database. So the connection takes keys only while the server has none in another database. It asks for that once a
//! second, as long as clients want it. While it is not [ready](WatchConn::is_ready), clients watch on connections of their own.

use std::cell::{Cell, Ref, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::Bytes;
use smallvec::SmallVec;
use tokio::sync::oneshot;

use super::link::Link;
use super::listener_conn::{self, ListenerConn, Listens};
use super::tracked_keys::{Mark, TrackedKeys};
use crate::resp::{FrameWriter, Value};

/// The connection of a worker to one database; cheap to share inside its worker.
pub struct WatchConn {
    db: u32,
    wire: ListenerConn,
    table: RefCell<TrackedKeys>,
    /// What the next replies answer.
    due: RefCell<VecDeque<Due>>,
    /// When the server was last asked whether it tracks and has no other database, and its last answer.
    asked: Cell<Option<Instant>>,
    is_fit: Cell<bool>,
}

/// The answer to [`WatchConn::watch`].
#[derive(Clone, Copy)]
pub struct Begun {
    /// When the watch began.
    pub mark: Mark,
    /// How many of the keys existed then.
    pub existing: i64,
    /// The lock check found no lock.
    pub is_free: bool,
}

enum Due {
    Pong,
    Tracking,
    Keyspace { tracks: bool },
    Watch { names: Rc<[Bytes]>, replies: SmallVec<[Option<i64>; 4]>, tell: oneshot::Sender<Begun> },
    Count(oneshot::Sender<i64>),
}

impl WatchConn {
    /// A connection along `link`, which speaks RESP3. Its task ends after [`close`](Self::close).
    pub(super) fn open(link: Link) -> Rc<Self> {
        let (wire, table, due, asked, is_fit) = Default::default();
        let this = Rc::new(Self { db: link.db, wire, table, due, asked, is_fit });
        tokio::task::spawn_local(listener_conn::run(Rc::clone(&this), link));
        this
    }

    /// Its database.
    pub(super) fn db(&self) -> u32 {
        self.db
    }

    /// What the server has reported so far.
    pub fn table(&self) -> Ref<'_, TrackedKeys> {
        self.table.borrow()
    }

    /// Whether it takes keys at `now`.
    pub fn is_ready(&self, now: Instant) -> bool {
        let age = self.asked.get().map_or(Duration::MAX, |asked| now.saturating_duration_since(asked));
        if age >= ASK_EVERY && self.wire.is_connected() {
            self.asked.set(Some(now));
            self.is_fit.set(self.is_fit.get() && age < 2 * ASK_EVERY);
            self.send(Due::Tracking, ASK_FITNESS);
        }
        self.is_fit.get() && self.wire.is_answered() && !self.table.borrow().is_full()
    }

    /// Sends the lock check that `look` appends, and lets the server track `names`. There is no answer after an error or a loss.
    pub fn watch(&self, names: &Rc<[Bytes]>, look: impl FnOnce(&mut Vec<u8>)) -> oneshot::Receiver<Begun> {
        let (tell, told) = oneshot::channel();
        let mut requests = Vec::with_capacity(WATCH_BYTES);
        // The first EXISTS deletes keys that have expired. Their report comes behind its reply, so it must not be the one that tracks.
        write_exists(&mut requests, names);
        look(&mut requests);
        requests.extend_from_slice(TRACK_NEXT);
        write_exists(&mut requests, names);
        self.send(Due::Watch { names: Rc::clone(names), replies: SmallVec::new(), tell }, &requests);
        told
    }

    /// Asks how many of `names` exist. There is no answer after an error, a redirect or a loss.
    pub fn count(&self, names: &[Bytes]) -> oneshot::Receiver<i64> {
        self.look(|request| write_exists(request, names))
    }

    /// The same for the EXISTS that `write` appends.
    pub fn look(&self, write: impl FnOnce(&mut Vec<u8>)) -> oneshot::Receiver<i64> {
        let (tell, told) = oneshot::channel();
        let mut request = Vec::with_capacity(WATCH_BYTES);
        write(&mut request);
        self.send(Due::Count(tell), &request);
        told
    }

    fn send(&self, due: Due, requests: &[u8]) {
        if self.wire.is_connected() {
            self.due.borrow_mut().push_back(due);
            self.wire.send(requests);
        }
    }

    /// Ends the connection for good.
    pub(super) fn close(&self) {
        self.wire.close();
    }

    /// See [`ListenerConn::check_timeouts`].
    pub(super) fn check_timeouts(&self, now: Instant, is_lost: impl FnOnce(Instant) -> bool) {
        if self.wire.check_timeouts(now, is_lost) {
            self.due.borrow_mut().push_back(Due::Pong);
        }
    }

    /// Takes in a push. One that names no keys follows a flush.
    fn pushed(&self, frame: &Bytes) {
        let mut table = self.table.borrow_mut();
        match &Value::parse(frame) {
            Ok(Value::Push(parts)) if let Some(Value::Array(names)) = parts.get(1) => {
                names.iter().filter_map(Value::text).for_each(|name| table.invalidate(name));
            }
            _ => table.forget(),
        }
    }

    /// Takes in one reply to `due`. Returns what the next reply answers, if it belongs to the same call.
    fn answered(&self, due: Due, frame: &Bytes) -> Option<Due> {
        let number = match Value::parse(frame) {
            Ok(Value::Integer(number)) => Some(number),
            _ => (frame == "+OK\r\n").then_some(0),
        };
        // A failed send means that the client has gone.
        match due {
            Due::Pong => {}
            Due::Tracking => return Some(Due::Keyspace { tracks: number.is_some() }),
            Due::Keyspace { tracks } => self.is_fit.set(tracks && !frame.starts_with(b"-") && has_only(self.db, frame)),
            Due::Count(tell) => drop(number.map(|count| tell.send(count))),
            Due::Watch { names, mut replies, tell } => {
                replies.push(number);
                match replies[..] {
                    [_, locks, Some(_), Some(existing)] => {
                        let _ = tell.send(Begun { mark: self.table.borrow_mut().track(&names), existing, is_free: locks == Some(0) });
                    }
                    [_, _, _, _] => {}
                    _ => return Some(Due::Watch { names, replies, tell }),
                }
            }
        }
        None
    }
}

impl Listens for WatchConn {
    fn wire(&self) -> &ListenerConn {
        &self.wire
    }

    fn poll_wanted(&self, _: &Context<'_>) -> Poll<()> {
        Poll::Ready(())
    }

    fn begin(&self) {
        self.asked.set(None);
        self.is_ready(Instant::now());
    }

    fn frame(&self, frame: &Bytes) -> bool {
        if frame.starts_with(b">") {
            self.pushed(frame);
            return true;
        }
        // A PONG for another request says that a reply is missing.
        let Some(due) = self.due.borrow_mut().pop_front().filter(|due| matches!(due, Due::Pong) || frame != "+PONG\r\n") else {
            tracing::warn!("a shard sent a reply that nobody asked for; closing the connection");
            return false;
        };
        if let Some(next) = self.answered(due, frame) {
            self.due.borrow_mut().push_front(next);
        }
        true
    }

    fn end(&self) {
        self.is_fit.set(false);
        self.table.borrow_mut().forget();
        self.due.take();
    }
}

fn write_exists(out: &mut Vec<u8>, names: &[Bytes]) {
    FrameWriter::append(out, |call| {
        call.begin(1 + names.len());
        call.arg(b"EXISTS");
        names.iter().for_each(|name| call.arg(name));
    });
}

/// Whether no database but `db` has keys, by the reply to `INFO keyspace`.
pub fn has_only(db: u32, reply: &[u8]) -> bool {
    let own = format!("db{db}:");
    reply
        .split(|byte| *byte == b'\n')
        .all(|line| !line.starts_with(b"db") || line.starts_with(own.as_bytes()) || line.starts_with(ONLY_LAYOUT))
}

/// A static shard always has its layout in database 0.
const ONLY_LAYOUT: &[u8] = b"db0:keys=1,";

const ASK_FITNESS: &[u8] = b"*4\r\n$6\r\nCLIENT\r\n$8\r\nTRACKING\r\n$2\r\nON\r\n$5\r\nOPTIN\r\n*2\r\n$4\r\nINFO\r\n$8\r\nkeyspace\r\n";
const TRACK_NEXT: &[u8] = b"*3\r\n$6\r\nCLIENT\r\n$7\r\nCACHING\r\n$3\r\nYES\r\n";

const ASK_EVERY: Duration = Duration::from_secs(1);

/// Room for the requests about a few keys.
const WATCH_BYTES: usize = 256;
