//! The one place where an error becomes bytes for the client, and where errors are counted.

use weft_metrics::{Limit, WorkerMetrics};
use weft_redis::command::{KeyError, LookupError};
use weft_redis::resp::{ProtocolError, ReplyWriter, Request, error_reply};
use weft_routing::plan::Plan;
use weft_shards::upstream::{UpstreamError, Upstreams};
use weft_txn::{ExecError, lock_owner};

/// A request whose command cannot be looked up.
pub(crate) fn lookup(reply: &mut ReplyWriter<'_>, error: &LookupError, request: &Request) {
    reply.error(&match error {
        LookupError::Unknown => error_reply::unknown_command(request.arg(0), request.args_from(1)),
        LookupError::UnknownSubcommand(spec) => error_reply::unknown_subcommand(spec.name, request.arg(1)),
        LookupError::WrongArity(spec) => error_reply::wrong_arity(spec.name),
    });
}

/// Bytes that are not a request.
pub(crate) fn protocol(reply: &mut ReplyWriter<'_>, error: &ProtocolError) {
    if !matches!(error, ProtocolError::CrossProtocol) {
        reply.error(&format!("ERR {error}"));
    }
}

/// A plain command that got no reply from `shard`.
pub(crate) fn upstream(reply: &mut ReplyWriter<'_>, error: UpstreamError, write: bool, shard: Option<String>) {
    reply.error(&match error {
        UpstreamError::MaybeApplied if write => error_reply::OUTCOME_UNKNOWN.to_owned(),
        UpstreamError::MaybeApplied | UpstreamError::NotSent => naming(error_reply::UPSTREAM_UNAVAILABLE, shard.as_slice()),
    });
}

/// The `text` of an UNAVAILABLE with the first few of `shards`. They come last, because clients match its beginning.
pub(crate) fn naming(text: &str, shards: &[String]) -> String {
    if shards.is_empty() { text.to_owned() } else { format!("{text} (failing: {})", shards[..shards.len().min(8)].join(", ")) }
}

/// The `error` as the client of `plans` is to see it: if they only read, it says that nothing was applied.
pub(crate) fn of_plans(error: ExecError, plans: &[Plan]) -> ExecError {
    if plans.iter().all(Plan::only_reads) { error.of_read() } else { error }
}

/// A command or a transaction that did not run, or whose outcome is unknown.
pub(crate) fn exec(reply: &mut ReplyWriter<'_>, error: &ExecError, upstreams: &Upstreams) {
    match error {
        ExecError::Unmet(unmet) if !unmet.is_wrong_type => reply.null_array(),
        error => reply.error(&exec_text(error, upstreams)),
    }
}

fn exec_text(error: &ExecError, upstreams: &Upstreams) -> String {
    match error {
        // `Undeclared` is rare: other clients kept changing what a script reads, until it was too late to give it the keys that it lacks.
        ExecError::LockWait | ExecError::Late | ExecError::Undeclared => {
            Limit::LockWait.log();
            lock_owner().map_or_else(|| error_reply::LOCK_WAIT.to_owned(), |owner| error_reply::lock_wait_for(&owner.to_string()))
        }
        ExecError::Unreachable => naming(error_reply::UPSTREAM_UNAVAILABLE, &upstreams.failing()),
        ExecError::OutcomeUnknown => error_reply::OUTCOME_UNKNOWN.to_owned(),
        ExecError::PartlyApplied(cause) => error_reply::partly_applied(&exec_text(cause, upstreams)),
        ExecError::ValueNotStored => error_reply::COMPUTED_NOT_TAKEN.to_owned(),
        ExecError::TxnUnknown => error_reply::TXNUNKNOWN.to_owned(),
        ExecError::TxnTorn { is_certain: true } => error_reply::TXNTORN.to_owned(),
        ExecError::TxnTorn { is_certain: false } => error_reply::TXN_MAYBE_TORN.to_owned(),
        ExecError::TxnPending => error_reply::TXNPENDING.to_owned(),
        ExecError::Unconfirmed => error_reply::TXNUNCONFIRMED.to_owned(),
        ExecError::Unmet(_) => error_reply::exec_abort(error_reply::WRONGTYPE),
        ExecError::Rejected(text) => text.clone(),
        ExecError::Refused(frame) => server_error(frame, upstreams),
    }
}

/// An EXEC that did not run, or whose outcome is unknown. If a server refused it, the client sees an aborted transaction, as it would on
/// that server.
pub(crate) fn transaction(reply: &mut ReplyWriter<'_>, error: &ExecError, upstreams: &Upstreams) {
    match error {
        ExecError::Refused(frame) => reply.error(&error_reply::exec_abort(&server_error(frame, upstreams))),
        error => exec(reply, error, upstreams),
    }
}

/// Whether the refusal in `frame` is weft's own, for a step of a transaction that could not be sent.
pub(crate) fn is_unsent(frame: &[u8]) -> bool {
    frame.trim_ascii_end().strip_prefix(b"-") == Some(error_reply::UPSTREAM_UNAVAILABLE.as_bytes())
}

/// The text of a server's error.
fn server_error(frame: &[u8], upstreams: &Upstreams) -> String {
    if is_unsent(frame) {
        return naming(error_reply::UPSTREAM_UNAVAILABLE, &upstreams.failing());
    }
    String::from_utf8_lossy(frame.strip_prefix(b"-").unwrap_or(frame)).trim_end().to_owned()
}

/// Whether any shard would refuse the arguments before it reads data. Then a shard answers, because it has the exact text.
pub(crate) fn is_malformed(error: KeyError) -> bool {
    matches!(error, KeyError::NotAnInteger | KeyError::OutOfRange | KeyError::Syntax)
}

/// Counts `reply` if it is an error, from a shard or from weft. The elements of EXEC's array are not checked.
#[inline]
pub(crate) fn count(counts: &WorkerMetrics, reply: &[u8]) {
    if let Some(text) = reply.strip_prefix(b"-") {
        counts.count_error(text.trim_ascii_end());
    }
}
