//! What becomes of a command or a transaction. Each error says whether anything was applied.

use bytes::Bytes;
use weft_redis::resp::{error_reply, is_error};

use crate::protocol::condition::{self, Condition, Unmet};

/// The result of an EXEC that was carried out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Executed {
    /// The reply frame of each command, in order.
    Replies(Vec<Bytes>),
    /// A watched key has changed: nothing was applied.
    WatchBroken,
}

/// One variant for each combination of cause, effect and whether a retry is safe that a client can distinguish.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ExecError {
    /// Waiting for a lock of another transaction timed out. Nothing was applied; a retry is safe.
    #[error("lock wait timed out")]
    LockWait,
    /// A shard could not be reached, or its slot kept moving. Nothing was applied; a retry is safe.
    #[error("shard unreachable")]
    Unreachable,
    /// A request that changes data in one step was sent and its reply was lost. It may have been applied.
    #[error("outcome unknown")]
    OutcomeUnknown,
    /// One part of a command that is not atomic has failed with this error, and other parts may have been applied.
    #[error("partly applied: {0}")]
    PartlyApplied(Box<ExecError>),
    /// A computed command has committed, but a shard did not accept one of its values. The other values are stored.
    #[error("computed value not stored")]
    ValueNotStored,
    /// A transaction over several participants is undecided, as far as this proxy can tell. It will be applied everywhere or nowhere.
    #[error("transaction outcome unknown")]
    TxnUnknown,
    /// A shard has lost its part of a transaction for good. The other parts are applied.
    #[error("transaction torn")]
    TxnTorn {
        /// False if the shard may have lost only the record.
        is_certain: bool,
    },
    /// A transaction is decided and will be applied everywhere, but its replies are not available.
    #[error("transaction committed, replies unavailable")]
    TxnPending,
    /// A transaction is applied, and too few replicas have confirmed it in time.
    #[error("transaction committed, unconfirmed")]
    Unconfirmed,
    /// A shard refused before anything was applied. This is the shard's error reply, a whole frame.
    #[error("refused by a shard")]
    Refused(Bytes),
    /// Scripts on copies need other keys: they used keys or views that they did not have, which their search has noted, or they have a key at
    /// a failed shard that they may do without. Nothing was applied; the commands can be tried again with the right keys.
    #[error("undeclared keys")]
    Undeclared,
    /// A condition of the transaction does not hold. Nothing was applied.
    #[error("condition unmet")]
    Unmet(Unmet),
    /// A step has reached its shard after its deadline. Nothing was applied. If a key may have expired between the checks of two
    /// participants, the transaction must hold its keys first. A [pop](crate::pop::Pop) has a deadline too.
    #[error("deadline passed")]
    Late,
    /// weft refuses: nothing was applied. The text begins with its code.
    #[error("{0}")]
    Rejected(String),
}

impl ExecError {
    /// Whether the request may have taken effect, wholly or in part. Otherwise weft may run it again, or report that nothing was applied.
    pub fn may_be_applied(&self) -> bool {
        match self {
            Self::LockWait | Self::Unreachable | Self::Refused(_) | Self::Undeclared | Self::Unmet(_) | Self::Late | Self::Rejected(_) => {
                false
            }
            Self::OutcomeUnknown
            | Self::PartlyApplied(_)
            | Self::ValueNotStored
            | Self::TxnUnknown
            | Self::TxnTorn { .. }
            | Self::TxnPending
            | Self::Unconfirmed => true,
        }
    }

    /// Converts the error into that of a request that only reads. A read may run as a script or under locks, and fail as those do. But it
    /// applies nothing, so its client may always send it again.
    #[must_use]
    pub fn of_read(self) -> Self {
        match self {
            Self::OutcomeUnknown => Self::Unreachable,
            Self::PartlyApplied(cause) => cause.of_read(),
            error if error.may_be_applied() => Self::Rejected(error_reply::READ_UNFINISHED.to_owned()),
            error => error,
        }
    }

    /// Converts the error of one part into that of a whole request, of which another part has been applied.
    #[must_use]
    pub fn after_partial_write(self) -> Self {
        if self.may_be_applied() { self } else { Self::PartlyApplied(Box::new(self)) }
    }

    /// The error of the failed part of a partly applied request. Any other error is its own cause.
    pub fn cause(&self) -> &Self {
        match self {
            Self::PartlyApplied(cause) => cause,
            error => error,
        }
    }
}

/// Combines the results of the `parts` of a write, which have run independently.
///
/// # Errors
/// That of a failed part. It says that nothing was applied only if this holds for all parts.
pub fn combine_writes(parts: Vec<Result<Bytes, ExecError>>) -> Result<Vec<Bytes>, ExecError> {
    let mut failure = None;
    let mut has_written = false;
    for part in &parts {
        match part {
            Err(error) if error.may_be_applied() => return Err(error.clone()),
            Err(error) => failure = Some(error.clone()),
            Ok(reply) if is_error(reply) => failure = Some(ExecError::Refused(reply.clone())),
            // A DEL that has found no key has changed nothing.
            Ok(reply) => has_written |= reply != ":0\r\n",
        }
    }
    match failure {
        Some(failure) if has_written => Err(failure.after_partial_write()),
        _ => parts.into_iter().collect(),
    }
}

/// Fails unless all `conditions` hold, by the `replies` to their [probes](condition::probes).
pub(super) fn require(conditions: &[Condition], replies: &[Bytes]) -> Result<(), ExecError> {
    match condition::first_unmet(conditions, &mut replies.iter().cloned()).map_err(ExecError::Refused)? {
        Some(unmet) => Err(ExecError::Unmet(unmet)),
        None => Ok(()),
    }
}
