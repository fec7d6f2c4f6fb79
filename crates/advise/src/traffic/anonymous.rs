//! Finds the transactions of clients that MONITOR does not tell apart, such as those of a unix socket.
//!
//! A server shows MULTI when it arrives, so the lines after it may be those of any client. But it shows the queued commands when it runs
//! them, without a pause and right before their EXEC. So this module drops each MULTI, and inserts one where those commands begin.

use std::collections::VecDeque;
use std::time::Duration;

use weft_redis::resp::Request;

use crate::call::Call;
use crate::line::{Line, SCRIPT_CLIENT};

/// The state that all anonymous clients share.
#[derive(Default)]
pub struct AnonymousClients {
    /// The latest lines, which belong to a transaction if an EXEC follows.
    held: Vec<Line<'static>>,
    held_bytes: usize,
    /// The time of the MULTI right before the held lines, if there was one.
    multi_time: Option<Duration>,
    /// The latest WATCH calls that no EXEC has ended.
    watches: VecDeque<Call>,
}

impl AnonymousClients {
    /// Whether `line` is from an anonymous client, or from its script.
    pub fn owns(&self, line: &Line<'_>) -> bool {
        line.is_anonymous() || line.client == SCRIPT_CLIENT && !self.held.is_empty()
    }

    /// Takes `line`, and returns the lines whose place is now known, as one client would have sent them.
    pub fn add(&mut self, line: Line<'_>) -> Vec<Line<'static>> {
        let line = line.with_client(if line.is_anonymous() { b"" } else { SCRIPT_CLIENT });
        let is = |name: &str| line.request.arg(0).eq_ignore_ascii_case(name.as_bytes());
        if is("multi") {
            let released = self.release();
            self.multi_time = Some(line.time);
            return released;
        }
        if is("exec") {
            let start = self.transaction_start(&line);
            let first = self.held.get(start).unwrap_or(&line);
            let multi = Line { request: Request::new(&["MULTI"]), ..first.with_client(b"") };
            self.held.insert(start, multi);
        }
        let is_boundary = ["exec", "discard", "watch", "unwatch", "reset"].into_iter().any(is);
        self.held_bytes += size_of::<Line<'_>>() + line.request.bytes().len();
        self.held.push(line);
        if is_boundary || self.held_bytes > HELD_BYTES_MAX { self.release() } else { Vec::new() }
    }

    /// Returns the held lines, which no later EXEC can belong to.
    pub fn release(&mut self) -> Vec<Line<'static>> {
        self.held_bytes = 0;
        self.multi_time = None;
        std::mem::take(&mut self.held)
    }

    pub(super) fn add_watch(&mut self, watch: &Call) {
        if self.watches.len() == WATCHES_MAX {
            self.watches.pop_front();
        }
        self.watches.push_back(watch.clone());
    }

    pub(super) fn drop_watch(&mut self) {
        self.watches.pop_back();
    }

    /// Removes the WATCH that `transaction` most likely follows: the latest with one of its keys, or else the only one.
    pub(super) fn take_watch(&mut self, transaction: &Call) -> Option<Call> {
        let shares_key = |watch: &Call| watch.declared().any(|name| transaction.declared().any(|other| other == name));
        match self.watches.iter().rposition(shares_key) {
            Some(index) => self.watches.remove(index),
            None if self.watches.len() == 1 => self.watches.pop_back(),
            None => None,
        }
    }

    /// The index of the first held line that `exec` has run, which is the one after the last long pause.
    fn transaction_start(&self, exec: &Line<'_>) -> usize {
        let Some(last) = self.held.last() else { return 0 };
        // Most clients send a whole transaction at once. A pause inside it is then a slow command.
        if self.multi_time.is_some_and(|multi| self.held[0].time <= multi + QUEUEING_TIME_MAX) {
            return 0;
        }
        // The pause before EXEC is inside the transaction, so it shows how slow the server is.
        let limit = COMMAND_TIME_MAX.max(exec.time.saturating_sub(last.end_time()) * PAUSE_FACTOR);
        let has_pause = |pair: &[Line<'_>]| pair[1].is_anonymous() && pair[1].time.saturating_sub(pair[0].end_time()) > limit;
        self.held.windows(2).rposition(has_pause).map_or(0, |index| index + 1)
    }
}

/// A usual command of a transaction takes less time than this, or than so many times the pause before its EXEC.
const COMMAND_TIME_MAX: Duration = Duration::from_micros(20);
const PAUSE_FACTOR: u32 = 5;
/// The time from MULTI to the first command of a usual transaction that arrived in one piece.
const QUEUEING_TIME_MAX: Duration = Duration::from_micros(50);

const HELD_BYTES_MAX: usize = 4 << 20;
const WATCHES_MAX: usize = 64;
