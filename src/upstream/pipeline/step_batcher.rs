//! A connection that batches the steps of transactions and watches the records that they have written.
//!
//! prepare and commit are conditional steps. prepare must not take a lock that another transaction holds. commit must not run a batch that
//! a resolver has already run. A script can check before it writes, but costs a server several times as much as its commands. Plain
//! commands in a MULTI can do the same if the checks are made beforehand and watched. So this connection is a [write
//! batcher](super::write_batcher) with its own guard. It sends the steps of all transactions of a worker together as
//!
//! ```text
//! MULTI, steps, EXEC, WATCH door tombstone marker records, EXISTS door, SMISMEMBER gate tids, TIME
//! ```
//!
//! `records` are those that were prepared here and are not closed yet, also in this batch. A record is prepared as long as its
//! transaction is in the gate: a commit or abort removes it from there in the same step. Suppose the check finds all of them in the gate,
//! and EXEC then runs the next batch. Then every record was still as this connection had left it. That is the condition of commit.
//!
//! The condition of prepare is part of its command. MSETNX writes the record and takes the locks only if none of these keys exists, nor a
//! tombstone. A flush closes the **door** to all prepares at once. One check per batch sees that, and afterwards the watch reports it.
//!
//! One case is left: a prepare so late that its tombstone was written and is deleted again, after half an hour. Deleting tombstones touches
//! the **tombstone marker**, which breaks the watch. A tombstone deleted before the watch was set is older than any transaction that may be
//! prepared after it. The caller ensures that by comparing the transaction's start with the server's clock
//! ([`now_ms`](StepBatcher::now_ms)). If that clock advances by more than [`GAP_MS`] while a batch is in flight, the steps queued behind it
//! are returned unsent.

use std::cell::{Cell, RefCell, RefMut};
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::Instant;

use bytes::Bytes;

use super::shared::{ReplySink, SharedConn};
use super::write_batcher::WriteBatcher;
use super::write_batcher::arming::Guard;
use crate::resp::{FrameWriter, to_owned_frame};
use crate::upstream::conn::link::Link;
use crate::upstream::conn::server_run::ServerRun;
use crate::upstream::error::UpstreamError;

/// The connection of a worker to one database; cheap to share inside its worker.
pub struct StepBatcher {
    conn: Rc<WriteBatcher>,
    watch: Rc<Watch>,
}

/// The keys that the guard needs.
#[derive(Clone)]
pub struct Names {
    /// The set of prepared transactions.
    pub gate: Bytes,
    /// The key that is touched when tombstones are deleted.
    pub tombstone_marker: Bytes,
    /// The key that exists while prepares are refused.
    pub door: Bytes,
    /// The length of a record's name before the transaction's ID.
    pub record_prefix_len: usize,
}

/// A record that was prepared on the connection. The connection watches it until this is dropped.
pub struct WatchedRecord {
    step_batcher: Rc<StepBatcher>,
    number: u64,
}

struct Watch {
    names: Names,
    records: RefCell<Vec<Record>>,
    /// The records that the last tail checks.
    asked: RefCell<Vec<u64>>,
    /// The server's clock when it was last read, and its expected value when the last tail was written.
    clock: Cell<Option<(u64, Instant)>>,
    expected_ms: Cell<Option<u64>>,
    count: Cell<u64>,
}

struct Record {
    number: u64,
    key: Bytes,
    /// Its prepare was sent.
    sent: bool,
}

impl StepBatcher {
    /// A connection along `link`.
    pub(in crate::upstream) fn open(link: Link, names: Names) -> Rc<Self> {
        let watch = Rc::new(Watch {
            names,
            records: RefCell::default(),
            asked: RefCell::default(),
            clock: Cell::default(),
            expected_ms: Cell::default(),
            count: Cell::default(),
        });
        Rc::new(Self { conn: WriteBatcher::guarded(link, Rc::<Watch>::clone(&watch)), watch })
    }

    /// The write batcher below.
    pub(in crate::upstream) fn conn(&self) -> &Rc<WriteBatcher> {
        &self.conn
    }

    /// The server's clock in milliseconds since 1970, if the connection accepts steps now.
    pub fn now_ms(&self) -> Option<u64> {
        self.conn.is_ready().then(|| self.watch.now_ms()).flatten()
    }

    /// Registers `record`, which is watched from its prepare on. The prepare must be sent before anything else is done.
    pub fn keep(self: &Rc<Self>, record: Bytes) -> WatchedRecord {
        let number = self.watch.count.get();
        self.watch.count.set(number + 1);
        self.watch.records.borrow_mut().push(Record { number, key: record, sent: false });
        WatchedRecord { step_batcher: Rc::clone(self), number }
    }

    /// Sends a prepare: the `requests` requests that `write` appends. Returns the first reply, or `None` if nothing ran, and the server run
    /// that it was sent to.
    ///
    /// Must be called right after [`now_ms`](Self::now_ms) has returned a time, without an `await` in between. The connection then
    /// watches the record `kept`. Closing it by other means than [`WatchedRecord::close`] breaks the watch.
    pub async fn prepare(&self, kept: &WatchedRecord, requests: usize, write: impl FnOnce(&mut Vec<u8>)) -> (Answer, Option<ServerRun>) {
        self.step(ticket(kept.number, false), requests, 1, write).await
    }

    async fn step(&self, ticket: u64, requests: usize, wanted: usize, write: impl FnOnce(&mut Vec<u8>)) -> (Answer, Option<ServerRun>) {
        let state = State { wanted, left: requests, ..State::default() };
        let step = Rc::new(Step { conn: Rc::clone(self.conn.conn()), state: RefCell::new(state) });
        self.conn.send(Rc::<Step>::clone(&step), ticket, requests as u32, write);
        poll_fn(|cx| {
            let mut state = step.state.borrow_mut();
            match state.result.take() {
                Some(result) => Poll::Ready((result, state.run.take())),
                None => {
                    state.waker = Some(cx.waker().clone());
                    Poll::Pending
                }
            }
        })
        .await
    }
}

impl WatchedRecord {
    /// Sends the commit or abort of the record: the `requests` requests that `write` appends. Returns the first `replies` replies, or
    /// `None` if nothing ran, and the server run that it was sent to.
    pub async fn close(self, requests: usize, replies: usize, write: impl FnOnce(&mut Vec<u8>)) -> (Answer, Option<ServerRun>) {
        if !self.step_batcher.conn.is_ready() {
            return (Ok(None), None);
        }
        self.step_batcher.step(ticket(self.number, true), requests, replies, write).await
    }
}

/// The first replies to a step, or `None` if nothing ran.
type Answer = Result<Option<Vec<Bytes>>, UpstreamError>;

/// Waits for the replies to one step.
struct Step {
    conn: Rc<SharedConn>,
    state: RefCell<State>,
}

#[derive(Default)]
struct State {
    replies: Vec<Bytes>,
    /// How many of them the caller wants.
    wanted: usize,
    /// How many are still to come.
    left: usize,
    result: Option<Answer>,
    run: Option<ServerRun>,
    waker: Option<Waker>,
}

impl Step {
    fn end(&self, mut state: RefMut<'_, State>, result: Answer) {
        state.result = Some(result);
        state.run = self.conn.run();
        if let Some(waker) = state.waker.take() {
            drop(state);
            waker.wake();
        }
    }
}

impl ReplySink for Step {
    fn frame(&self, _ticket: u64, frame: &[u8]) {
        let mut state = self.state.borrow_mut();
        if state.replies.len() < state.wanted {
            state.replies.push(to_owned_frame(frame));
        }
        state.left -= 1;
        if state.left == 0 {
            let replies = std::mem::take(&mut state.replies);
            self.end(state, Ok(Some(replies)));
        }
    }

    fn failed(&self, _ticket: u64, error: UpstreamError) {
        self.end(self.state.borrow_mut(), Err(error));
    }

    fn gated(&self, _ticket: u64) {
        self.end(self.state.borrow_mut(), Ok(None));
    }
}

impl Drop for WatchedRecord {
    fn drop(&mut self) {
        self.step_batcher.watch.records.borrow_mut().retain(|record| record.number != self.number);
    }
}

/// The ticket by which the guard knows a step: the record's number, and whether the step closes it.
fn ticket(number: u64, closes: bool) -> u64 {
    number << 1 | u64::from(closes)
}

impl Watch {
    fn now_ms(&self) -> Option<u64> {
        self.clock.get().map(|(ms, at)| ms + at.elapsed().as_millis() as u64)
    }
}

impl Guard for Watch {
    fn write(&self, tickets: &mut dyn Iterator<Item = u64>, out: &mut Vec<u8>) {
        let mut records = self.records.borrow_mut();
        for ticket in tickets {
            if let Some(index) = records.iter().position(|record| record.number == ticket >> 1) {
                if ticket & 1 == 0 { records[index].sent = true } else { drop(records.swap_remove(index)) }
            }
        }
        let watched = || records.iter().filter(|record| record.sent);
        request(out, &[b"WATCH", &self.names.door, &self.names.tombstone_marker], watched().map(|record| &record.key[..]));
        request(out, &[b"EXISTS", &self.names.door], std::iter::empty());
        // SMISMEMBER needs at least one member. The empty one is never in the set.
        request(out, &[b"SMISMEMBER", &self.names.gate, b""], watched().map(|record| &record.key[self.names.record_prefix_len..]));
        out.extend_from_slice(TIME);
        let mut asked = self.asked.borrow_mut();
        asked.clear();
        asked.extend(watched().map(|record| record.number));
        self.expected_ms.set(self.now_ms());
    }

    fn requests(&self) -> usize {
        4
    }

    fn is_free(&self, index: usize, frame: &[u8]) -> bool {
        match index {
            0 => frame == b"+OK\r\n",
            1 => frame == b":0\r\n",
            2 => {
                let (records, asked) = (self.records.borrow(), self.asked.borrow());
                let mut found = frame.split(|byte| *byte == b'\n').skip(2);
                let is_watched = |number: &u64| records.iter().any(|record| record.number == *number);
                frame.first() == Some(&b'*') && asked.iter().all(|number| found.next() == Some(b":1\r") || !is_watched(number))
            }
            _ => {
                let Some(now_ms) = time_ms(frame) else { return false };
                self.clock.set(Some((now_ms, Instant::now())));
                self.expected_ms.get().is_none_or(|expected_ms| now_ms <= expected_ms + GAP_MS)
            }
        }
    }
}

/// The reply to TIME in milliseconds since 1970.
fn time_ms(frame: &[u8]) -> Option<u64> {
    let mut rest = frame.strip_prefix(b"*2\r\n")?;
    let mut number = || {
        let (len, behind) = match rest {
            [b'$', ones @ b'0'..=b'9', b'\r', b'\n', behind @ ..] => (ones - b'0', behind),
            [b'$', b'1', ones @ b'0'..=b'9', b'\r', b'\n', behind @ ..] => (ones - b'0' + 10, behind),
            _ => return None,
        };
        let (digits, behind) = behind.split_at_checked(len.into())?;
        rest = behind.get(2..)?;
        // Nineteen digits fit.
        digits.iter().try_fold(0, |value, digit| digit.is_ascii_digit().then(|| value * 10 + u64::from(digit - b'0')))
    };
    Some(number()?.saturating_mul(1000).saturating_add(number()? / 1000))
}

/// Appends a request of the words `first` and `rest`.
fn request<'a>(out: &mut Vec<u8>, first: &[&'a [u8]], rest: impl Iterator<Item = &'a [u8]> + Clone) {
    FrameWriter::append(out, |call| {
        call.begin(first.len() + rest.clone().count());
        first.iter().copied().chain(rest).for_each(|word| call.arg(word));
    });
}

const TIME: &[u8] = b"*1\r\n$4\r\nTIME\r\n";

/// By how much the server's clock may advance while a batch is in flight.
const GAP_MS: u64 = 60_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_is_read_in_milliseconds() {
        assert_eq!(time_ms(b"*2\r\n$10\r\n1734732000\r\n$6\r\n123999\r\n"), Some(1_734_732_000_123));
        for other in ["-ERR no\r\n", "*2\r\n", "*2\r\n$1\r\n1\r\n", "*2\r\n$2\r\n-1\r\n$1\r\n1\r\n"] {
            assert_eq!(time_ms(other.as_bytes()), None, "{other:?}");
        }
    }
}
