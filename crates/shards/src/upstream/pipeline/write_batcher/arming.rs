//! Hot path: when a write batcher may send, and what the frames of a batch mean. The batcher and the isolation model drive this machine.

use bytes::Bytes;

use crate::upstream::pipeline::batch::array_of;

/// What an armed connection watches, and how it knows that no lock is in the way. The isolation model tries faulty guards.
pub trait Guard {
    /// Appends the tail of a batch: requests that set the watch and then check.
    fn write(&self, out: &mut Vec<u8>);

    /// The number of requests in a tail.
    fn requests(&self) -> usize;

    /// Whether the answer to request number `index` of the last written tail allows the next batch.
    fn is_free(&self, index: usize, frame: &[u8]) -> bool;
}

/// The batcher's guard: `WATCH lock_set, EXISTS lock_set`.
pub struct LockSetGuard(pub Bytes);

impl Guard for LockSetGuard {
    fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.0);
    }

    fn requests(&self) -> usize {
        2
    }

    fn is_free(&self, index: usize, frame: &[u8]) -> bool {
        index == 0 || frame == b":0\r\n"
    }
}

/// The state of a batcher's connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Arming {
    /// The lock set is not watched, or was not empty.
    Unarmed,
    /// A batch is in flight. It may be an empty one whose tail arms the connection.
    Flying(Flight),
    /// The lock set is watched and was empty. This holds while the connection was lost just so often.
    Armed(u64),
}

/// What is known of the batch in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Flight {
    /// How many replies its commands will have, and how many frames of the whole batch have come.
    replies: usize,
    seen: usize,
    /// The server runs it, as far as is known. Otherwise the writes behind it must not go either: they may belong to the same sessions.
    is_accepted: bool,
    /// Whether all answers to its tail so far allow the next batch.
    is_free: bool,
}

/// What a frame says.
#[derive(Debug, PartialEq, Eq)]
pub enum Heard<'a> {
    /// Nothing yet.
    Nothing,
    /// The batch ran, with these replies.
    Ran(&'a [u8]),
    /// EXEC answered nil or an error: nothing ran.
    NotRun,
    /// MULTI was not accepted. The writes behind it may have run, each by itself.
    Unknown,
    /// The next batch may go.
    Armed,
    /// The buffered writes have to go back.
    Unarmed,
}

impl Arming {
    /// Whether a batch is in flight, for which the next one has to wait.
    #[inline]
    pub fn is_flying(&self) -> bool {
        matches!(self, Self::Flying(_))
    }

    /// Whether writes may be buffered for a connection with so many `losses`. Unless a batch is in flight, they may also be sent.
    #[inline]
    pub fn accepts(&self, losses: u64) -> bool {
        match self {
            Self::Unarmed => false,
            Self::Flying(flight) => flight.replies > 0 && flight.is_accepted,
            Self::Armed(then) => *then == losses,
        }
    }

    /// Notes that a batch leaves whose commands have so many `replies`. Returns the number of frames that will answer it.
    pub fn send(&mut self, replies: usize, guard: &dyn Guard) -> usize {
        *self = Self::Flying(Flight { replies, seen: 0, is_accepted: true, is_free: true });
        2 + replies + guard.requests()
    }

    /// Appends a batch. `commands` appends its commands.
    pub fn write(out: &mut Vec<u8>, guard: &dyn Guard, commands: impl FnOnce(&mut Vec<u8>)) {
        out.extend_from_slice(b"*1\r\n$5\r\nMULTI\r\n");
        commands(out);
        out.extend_from_slice(b"*1\r\n$4\r\nEXEC\r\n");
        guard.write(out);
    }

    /// Takes the next frame, from a connection with so many `losses`.
    #[inline(always)]
    pub fn read<'a>(&mut self, frame: &'a [u8], guard: &dyn Guard, losses: u64) -> Heard<'a> {
        let Self::Flying(Flight { replies, seen, is_accepted, is_free }) = self else { return Heard::Nothing };
        *seen += 1;
        match seen.checked_sub(*replies + 2) {
            None => *is_accepted &= *seen > 1 || frame == b"+OK\r\n",
            Some(0) if !*is_accepted => return Heard::Unknown,
            Some(0) if let Some(replies) = array_of(*replies, frame) => return Heard::Ran(replies),
            Some(0) => {
                // An empty batch only sets the watch. It does not matter that the watch before it was broken.
                *is_accepted = *replies == 0 && matches!(frame, b"*-1\r\n" | b"_\r\n");
                return Heard::NotRun;
            }
            Some(of_tail) => {
                *is_free &= guard.is_free(of_tail - 1, frame);
                if of_tail == guard.requests() {
                    let is_armed = *is_free && *is_accepted;
                    *self = if is_armed { Self::Armed(losses) } else { Self::Unarmed };
                    return if is_armed { Heard::Armed } else { Heard::Unarmed };
                }
            }
        }
        Heard::Nothing
    }

    /// The reply to EXEC was too large to be kept.
    pub fn skip(&mut self) {
        if let Self::Flying(flight) = self {
            flight.seen += 1;
        }
    }
}
