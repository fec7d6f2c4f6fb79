//! A round is one try of a computation: it fetches values, runs the commands, and commits or ends with nothing applied.

use weft_redis::resp::Proto;
use weft_txn::ExecError;

use crate::command::CrossShardCommand;

/// What all runs of a round share.
#[derive(Clone, Copy)]
pub(crate) struct Job<'a> {
    pub(super) commands: &'a [CrossShardCommand],
    pub(super) proto: Proto,
    /// How many rounds have failed. Any participant can be the compute shard, so each retry picks another: the slot of the first may be
    /// moving.
    pub(super) tries: usize,
}

/// The result of one try.
pub(crate) type Round<T> = Result<T, Setback>;

/// Why a try has no result. Unless it has failed, nothing was applied, and another try follows.
pub(crate) enum Setback {
    /// A slot is moving, or a connection was lost.
    Again,
    /// More has to be read.
    More,
    /// No snapshot serves: the next try holds the keys.
    UnderLocks,
    /// There is no memory for the copies now.
    NoRoom,
    Failed(ExecError),
}

impl From<ExecError> for Setback {
    fn from(error: ExecError) -> Self {
        Self::Failed(error)
    }
}
