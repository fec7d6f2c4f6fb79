//! Flow control: how much weft holds of what a client has not read, and what happens beyond that.
//!
//! A client that reads is never disconnected, however much it asks for. While it has [`OUT_BYTES_HIGH`] unread, weft takes no further
//! requests from it. The replies to requests in flight still arrive. The first large one tells how many more may be in flight. A reply may
//! be too much for the client's limit, or for the budget of all clients. If it answers a read, weft drops it and repeats the read when
//! there is room. For the budget, that is decided while the reply arrives.
//!
//! A pop cannot be repeated, and nor can a read among writes. So a session has *credit* for a few such requests at first, and then waits for
//! their replies. The credit grows while these are small. It only keeps the memory low: replies that turn out larger still
//! [wait for room](weft_shards::upstream::reply_room).
//!
//! Many clients write a whole pipeline before they read anything. Such a client would wait for weft, and weft for it. So if the client
//! reads nothing for a moment, weft takes its requests all the same, until the client's limit is reached. Then the client is disconnected
//! if it still has more to send and reads nothing for [`STUCK_LOOKS`].
//!
//! | Of one client | Limit |
//! |---|---|
//! | requests in flight | 1 MiB and `limits.client_pending_commands_max`; then weft stops reading from the client |
//! | replies that it has not read | 256 KiB; then weft stops reading from the client |
//! | the same, if it keeps sending | `limits.client_output_bytes_max`; after 10 s above that, weft disconnects it. A single reply may be of any size |
//! | commands after MULTI | `transactions.queue_bytes_max`, `transactions.queue_commands_max`; EXEC then fails |
//! | one request | `limits.bulk_bytes_max` for an argument, `limits.client_query_bytes_max` for all of it; then it gets an error and is disconnected |

use std::rc::Rc;

use weft_shards::topology::OutputLimit;
use weft_shards::upstream::reply_room::ReplyRoom;
use weft_shards::upstream::{LARGE_FRAME_BYTES, overflow};

use crate::clients::budget::Claim;

/// Whether weft may take one more request from a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Room {
    /// No.
    None,
    /// Yes.
    Free,
    /// Yes, if the budget of all clients has room for what this one has not read.
    Shared,
}

/// What weft knows about how a client reads.
pub(crate) struct Flow {
    /// When more than this is held for the client, weft takes no further request.
    room: usize,
    /// The client's limit.
    bytes_max: usize,
    /// The size of a recent large reply. 0 if all are small.
    expected: usize,
    /// How many more requests may leave whose replies can be large and have to be kept, and how many after they are answered.
    credit: u32,
    next_credit: u32,
    /// The ticket behind the last request that has taken credit.
    credit_end: u64,
    /// How often the client has read something, and the same number at the last check.
    taken: u32,
    taken_seen: u32,
    /// At how many checks in a row the client had read nothing, although something waited for it.
    idle_looks: u32,
    claim: Option<Rc<Claim>>,
}

impl Default for Flow {
    fn default() -> Self {
        Self {
            room: OUT_BYTES_HIGH,
            bytes_max: usize::MAX,
            expected: 0,
            credit: CREDIT_FIRST,
            next_credit: CREDIT_FIRST * CREDIT_GROWTH,
            credit_end: 0,
            taken: 0,
            taken_seen: 0,
            idle_looks: 0,
            claim: None,
        }
    }
}

impl Flow {
    /// For a client that may leave `bytes_max` bytes unread. `claim` is its part of the budget.
    pub(crate) fn new(bytes_max: usize, claim: Rc<Claim>) -> Self {
        Self { room: OUT_BYTES_HIGH.min(bytes_max), bytes_max, claim: Some(claim), ..Self::default() }
    }

    /// Whether weft may take one more request while `buffered` bytes wait for the client and `open` replies are to come.
    #[inline]
    pub(crate) fn room(&self, buffered: usize, open: u32) -> Room {
        if buffered >= self.room || open as usize * self.expected >= EXPECTED_BYTES_HIGH {
            Room::None
        } else if buffered < OUT_BYTES_HIGH {
            Room::Free
        } else {
            Room::Shared
        }
    }

    /// Notes that the client has read something.
    pub(crate) fn takes(&mut self) {
        self.taken = self.taken.wrapping_add(1);
        self.idle_looks = 0;
    }

    /// How often the client has read something.
    pub(crate) fn taken(&self) -> u32 {
        self.taken
    }

    /// Notes that the client has read everything.
    pub(crate) fn is_drained(&mut self) {
        self.room = OUT_BYTES_HIGH.min(self.bytes_max);
    }

    /// Makes room for a client that may be blocked in a write. Returns whether that is more room than before.
    pub(super) fn widen(&mut self) -> bool {
        let before = self.room;
        self.room = before.max(WRITER_BYTES.min(self.bytes_max));
        self.room > before
    }

    /// Notes that a small reply has come.
    pub(crate) fn note_small(&mut self) {
        if self.expected > 0 {
            self.expected /= 2;
        }
    }

    /// Notes a reply of `len` bytes to a request that ran exclusively. Under a tight limit, reads run so while large replies are expected.
    pub(crate) fn note_exclusive(&mut self, len: usize) {
        match overflow::limit() {
            OutputLimit::Tight if len >= LARGE_FRAME_BYTES => self.expect(len),
            OutputLimit::Tight => self.note_small(),
            OutputLimit::None | OutputLimit::Possible => {}
        }
    }

    /// How large a reply may be expected to be.
    pub(crate) fn expected(&self) -> usize {
        self.expected
    }

    /// Notes that a reply of `len` bytes has come.
    pub(crate) fn expect(&mut self, len: usize) {
        self.expected = self.expected.max(len);
        let fitting = EXPECTED_BYTES_HIGH.div_ceil(len.max(1)) as u32;
        self.credit = self.credit.min(fitting);
        self.next_credit = self.next_credit.min(fitting);
    }

    /// Whether the client can get a reply of `len` bytes when it has read everything else.
    pub(crate) fn may_ever_take(&self, len: usize) -> bool {
        self.claim.as_ref().is_none_or(|claim| claim.may_ever_hold(len))
    }

    /// Where large replies count while they arrive.
    pub(crate) fn reply_room(&self) -> Option<Rc<dyn ReplyRoom>> {
        self.claim.clone().map(|claim| claim as _)
    }

    /// Whether `len` more bytes than `buffered` may be kept for the client.
    pub(crate) fn admits(&mut self, buffered: usize, len: usize) -> bool {
        self.expect(len);
        let alone = buffered == 0 || buffered + len <= self.bytes_max;
        alone && self.claim.as_ref().is_none_or(|claim| claim.grow(buffered + len))
    }

    /// Checks whether the client reads, while `buffered` bytes of replies wait for it. Call it periodically. Returns whether its session has to
    /// react.
    pub(crate) fn look(&mut self, buffered: usize) -> bool {
        if std::mem::replace(&mut self.taken_seen, self.taken) != self.taken || buffered < self.room {
            self.idle_looks = 0;
            return false;
        }
        self.idle_looks = self.idle_looks.saturating_add(1);
        if self.room < self.bytes_max {
            self.room = self.bytes_max;
            return true;
        }
        self.is_stuck()
    }

    /// Whether the client has as much to read as it may, and has read nothing for long.
    pub(crate) fn is_stuck(&self) -> bool {
        self.idle_looks >= STUCK_LOOKS
    }

    /// Takes the credit for the request with `ticket`, while the window begins at `head`. Returns false if those that have taken it have to
    /// be answered first.
    pub(crate) fn take_credit(&mut self, ticket: u64, head: u64) -> bool {
        if self.credit == 0 {
            if head < self.credit_end {
                return false;
            }
            self.credit = self.next_credit;
            self.next_credit = self.next_credit.saturating_mul(CREDIT_GROWTH);
        }
        self.credit -= 1;
        self.credit_end = ticket + 1;
        true
    }
}

/// While more than this is held for a client that reads, weft takes no further request from it.
const OUT_BYTES_HIGH: usize = 256 * 1024;

/// A client that has filled its socket gets this at once. It lasts about until the next check, which sees whether the client reads.
const WRITER_BYTES: usize = 32 * 1024 * 1024;

/// weft takes no request while the replies to come would take more than this, if they are as large as the last ones.
const EXPECTED_BYTES_HIGH: usize = 16 * 1024 * 1024;

/// A new connection's pipeline of 64 pops takes two round trips.
const CREDIT_FIRST: u32 = 8;
const CREDIT_GROWTH: u32 = 8;

/// After so many checks in a row without reading, a client at its limit is disconnected. That is ten seconds.
const STUCK_LOOKS: u32 = 100;

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1024 * 1024;

    fn flow(bytes_max: usize) -> Flow {
        Flow { bytes_max, ..Flow::default() }
    }

    #[test]
    fn a_client_that_reads_is_held_back_and_one_that_only_writes_is_not() {
        let mut flow = flow(8 * MIB);
        assert_eq!((flow.room(0, 1000), flow.room(OUT_BYTES_HIGH, 0)), (Room::Free, Room::None));
        flow.takes();
        assert!(!flow.look(OUT_BYTES_HIGH), "it reads");
        assert!(flow.look(OUT_BYTES_HIGH), "it has not since");
        assert_eq!((flow.room(OUT_BYTES_HIGH, 0), flow.room(8 * MIB, 0)), (Room::Shared, Room::None));
        flow.is_drained();
        assert_eq!(flow.room(OUT_BYTES_HIGH, 0), Room::None);
    }

    #[test]
    fn only_a_client_at_its_limit_that_takes_nothing_is_stuck() {
        let mut flow = flow(8 * MIB);
        assert_eq!((0..2 * STUCK_LOOKS).filter(|_| flow.look(MIB)).count(), 1);
        assert!(!flow.is_stuck(), "there is room");
        (1..STUCK_LOOKS).for_each(|_| assert!(!flow.look(8 * MIB)));
        flow.takes();
        assert!(!flow.look(8 * MIB) && !flow.is_stuck());
        assert_eq!((0..STUCK_LOOKS).filter(|_| flow.look(8 * MIB)).count(), 1);
        assert!(flow.is_stuck());
    }

    #[test]
    fn large_replies_are_asked_for_a_few_at_a_time() {
        let mut flow = flow(8 * MIB);
        assert!(flow.admits(0, 80 * MIB), "a single one may be of any size");
        assert!(!flow.admits(MIB, 8 * MIB) && flow.admits(MIB, 7 * MIB));
        assert_eq!((flow.room(0, 1), flow.room(0, 0)), (Room::None, Room::Free));
        (0..30).for_each(|_| flow.note_small());
        assert_eq!(flow.room(0, 1000), Room::Free);
    }
}
