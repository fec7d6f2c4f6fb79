//! Hot path: reads without a lock check, on a connection to which a cluster's node reports its locks ([`FreeSlots`]).
//!
//! Only RESP3 carries reports and replies in one order. Clients of RESP2 share the connection for commands whose replies hardly differ.

use std::cell::Cell;
use std::rc::{Rc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use weft_redis::resp::{EXEC, MULTI, Proto, Request, Value};
use weft_redis::slot::Slot;

use super::{Condition, Due, ReplySink, SharedConn};
use crate::metrics::Counter;
use crate::upstream::error::UpstreamError;
use crate::upstream::pipeline::free_slots::FreeSlots;

/// What lives as long as one socket does.
#[derive(Default)]
pub(super) struct TrackedSlots {
    pub(super) slots: FreeSlots,
    /// The node tracks nothing for this connection.
    is_refused: bool,
    /// The node has agreed to track a gate. Until then, reads do not depend on a connection that the node may refuse.
    is_accepted: bool,
    rest_ends: Option<Instant>,
}

/// Takes the frames that answer a question for a gate.
struct Question {
    conn: Weak<SharedConn>,
    slot: Slot,
    left: Cell<u32>,
    is_tracked: Cell<bool>,
}

impl SharedConn {
    /// What a connection has to send first, so that it can [track](Self::track) gates.
    pub(in crate::upstream) fn tracking_on() -> Request {
        Request::new(&["CLIENT", "TRACKING", "ON", "OPTIN"])
    }

    /// How many requests wait for their replies.
    pub(in crate::upstream) fn in_flight(&self) -> usize {
        self.state.borrow().pending.len()
    }

    /// Whether the node tracks gates for this connection.
    pub(in crate::upstream) fn is_tracking(&self) -> bool {
        self.state.borrow().tracked.is_accepted
    }

    /// Whether the node has reported no lock in `slot` so far.
    #[inline]
    pub(in crate::upstream) fn is_free(&self, slot: Slot) -> bool {
        self.state.borrow().tracked.slots.is_free(slot)
    }

    /// Asks for the `gate` of `slot`, unless that was done lately.
    pub(in crate::upstream) fn track(self: &Rc<Self>, slot: Slot, gate: fn(Slot) -> Bytes) {
        let Some(is_first) = self.state.borrow_mut().tracked.ask(slot) else { return };
        self.counts.count(Counter::WayTrackedRead);
        let (gate, mut requests) = (gate(slot), Vec::new());
        // A node remembers closed connections until the key changes, and a gate may never do so.
        if is_first && fastrand::u32(..CLOSED_KEPT) == 0 {
            let change = |name: &[u8]| Request::new(&[name, &gate, b""]).into_bytes();
            requests.extend([MULTI.clone(), change(b"SADD"), change(b"SREM"), EXEC.clone()]);
        }
        requests.extend([Request::new(&["CLIENT", "CACHING", "YES"]), Request::new(&[b"EXISTS", &gate[..]])].map(Request::into_bytes));
        let frames = requests.len() as u32;
        let question = Question { conn: Rc::downgrade(self), slot, left: Cell::new(frames), is_tracked: Cell::new(false) };
        self.send(Rc::new(question), 0, frames, |out| requests.iter().for_each(|request| out.extend_from_slice(request)));
    }

    /// Sends `read` for a client of `proto`. If `slot` may have had a lock when it ran, `sink` gets [`gated`](ReplySink::gated).
    pub fn send_tracked(&self, sink: Rc<dyn ReplySink>, ticket: u64, slot: Slot, proto: Proto, read: &[u8]) -> bool {
        self.gather(sink, ticket, |state, sink| {
            state.append(Due::Frame { sink, ticket, condition: Condition::FreeSlot(slot, proto) }, 1, |out| out.extend_from_slice(read));
        })
    }

    /// Sends the lock check and the read that `write` appends, for a client of `proto`.
    pub fn send_checked(&self, sink: Rc<dyn ReplySink>, ticket: u64, proto: Proto, write: impl FnOnce(&mut Vec<u8>)) -> bool {
        self.gather(sink, ticket, |state, sink| state.append(Due::Frame { sink, ticket, condition: Condition::Checked(proto) }, 2, write))
    }

    /// Takes in a push. One that names no keys follows a flush.
    #[cold]
    pub(super) fn pushed(&self, frame: &[u8]) {
        let slots = &mut self.state.borrow_mut().tracked.slots;
        match &Value::parse(&Bytes::copy_from_slice(frame)) {
            Ok(Value::Push(parts)) if let Some(Value::Array(gates)) = parts.get(1) => {
                gates.iter().for_each(|gate| slots.invalidate(gate.text().map(|name| Slot::of(name))));
            }
            _ => slots.invalidate(None),
        }
    }
}

impl TrackedSlots {
    /// The connection was lost, and with it what the node had agreed to.
    pub(super) fn forget(&mut self) {
        self.slots.invalidate(None);
        self.is_accepted = false;
    }

    fn ask(&mut self, slot: Slot) -> Option<bool> {
        if self.is_refused { None } else { self.slots.ask(slot) }
    }

    /// Must be called regularly.
    pub(super) fn tick(&mut self, now: Instant) {
        if self.rest_ends.is_none_or(|end| end <= now) {
            self.slots.end_rest();
            self.rest_ends = Some(now + REST);
        }
    }
}

impl ReplySink for Question {
    fn frame(&self, _ticket: u64, frame: &[u8]) {
        let Some(conn) = self.conn.upgrade() else { return };
        let tracked = &mut conn.state.borrow_mut().tracked;
        match self.left.replace(self.left.get() - 1) {
            2 if frame == b"+OK\r\n" => {
                self.is_tracked.set(true);
                tracked.is_accepted = true;
            }
            2 => tracked.is_refused |= !frame.starts_with(b"-BUSY"),
            1 if self.is_tracked.get() && frame == b":0\r\n" => tracked.slots.found_free(self.slot),
            _ => {}
        }
    }

    fn failed(&self, _ticket: u64, _error: UpstreamError) {}

    fn gated(&self, _ticket: u64) {}
}

/// A slot is asked for once in this time at most. That also bounds how often a transaction makes reads of other keys run twice.
const REST: Duration = Duration::from_secs(1);

/// How many closed connections a node remembers for a gate, on average.
const CLOSED_KEPT: u32 = 16;
