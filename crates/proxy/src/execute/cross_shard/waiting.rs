//! Counts the memory of the requests that wait for a computation on copies.
//!
//! Each is too small for its client's claim, but all clients may wait for one key. So the requests of a worker count together, and one that
//! does not fit is refused before it has done anything.

use weft_copies::CrossShardCommand;
use weft_redis::resp::error_reply;
use weft_txn::ExecError;

use crate::clients::budget::{FREE_BYTES, Kept};

/// The share of one request in what its worker keeps. Dropping it gives the memory back.
pub(super) struct Waiting<'a> {
    all: &'a Kept,
    bytes: usize,
}

impl<'a> Waiting<'a> {
    /// Adds the memory of a request of `commands` to that of `all`.
    ///
    /// # Errors
    /// [`ExecError::Rejected`] if there is no room.
    pub(super) fn take(all: &'a Kept, commands: &[CrossShardCommand]) -> Result<Self, ExecError> {
        let of_command =
            |command: &CrossShardCommand| REQUEST_COPIES * command.request.bytes().len() + COMMAND_BYTES + KEY_BYTES * command.keys.len();
        // The client's claim counts a larger request.
        let bytes = FUTURE_BYTES + commands.iter().map(of_command).sum::<usize>().min(FREE_BYTES);
        if !all.try_set(all.bytes() + bytes) {
            return Err(ExecError::Rejected(error_reply::TOO_MUCH_KEPT.to_owned()));
        }
        Ok(Self { all, bytes })
    }

    /// Adds what a request or a group needs beyond that to take its keys. It has been admitted, so it is not refused any more.
    pub(super) fn run(all: &'a Kept) -> Self {
        all.set(all.bytes() + HOLDING_BYTES);
        Self { all, bytes: HOLDING_BYTES }
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.all.set(self.all.bytes() - self.bytes);
    }
}

/// The futures of a request, from its session down to the wait in a group.
const FUTURE_BYTES: usize = 13 * 1024;

/// The further futures of a hold.
const HOLDING_BYTES: usize = 11 * 1024;

/// A command and its clones.
const COMMAND_BYTES: usize = 512;

/// A key with its lock and its latch.
const KEY_BYTES: usize = 256;

/// A request as it was read, and with the keys that weft has added.
const REQUEST_COPIES: usize = 2;
