//! What an error tells a client about its operation: the table of errors in docs/guarantees.md, as the judge uses it.

use crate::histories::history::Outcome;

/// The outcome of an operation that was answered with the error `text`. `None` if no operation here may get this error.
pub(super) fn outcome(text: &str) -> Option<Outcome> {
    TOLD.iter().find(|(code, _)| text.split(' ').next() == Some(code)).map(|(_, outcome)| *outcome)
}

/// The code of each error that faults may cause, and the outcome that it means.
const TOLD: [(&str, Outcome); 11] = [
    // weft's own errors.
    ("LOCKWAIT", Outcome::Failed),
    ("TXNREFUSED", Outcome::Failed),
    // No command here goes to every shard.
    ("UNAVAILABLE", Outcome::Failed),
    ("UNKNOWN", Outcome::Unknown),
    ("TXNUNKNOWN", Outcome::Unknown),
    ("TXNPENDING", Outcome::Committed),
    // Errors of a shard, which has refused the command. NOGROUP and UNBLOCKED: a flush has deleted the stream with its group, before the
    // command or while it waited.
    ("NOGROUP", Outcome::Failed),
    ("UNBLOCKED", Outcome::Failed),
    ("EXECABORT", Outcome::Failed),
    // The shard reads its append-only file.
    ("LOADING", Outcome::Failed),
    // The node has lost contact with the others, or has just restarted.
    ("CLUSTERDOWN", Outcome::Failed),
];
