//! Errors in the bytes of a client, and in those of a shard.
//!
//! Neither can be repaired. After either error it is unknown where the next frame begins, so the connection is closed. They are two types
//! because different parties are at fault.

use thiserror::Error;

/// A client broke the protocol. Displays as the text after `-ERR `, which is Redis's letter for letter where Redis has one. The connection
/// is closed after it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum ProtocolError {
    /// The count after `*` is not a number or is too large.
    #[error("Protocol error: invalid multibulk length")]
    MultibulkLength,
    /// More arguments than a client may send before it has authenticated.
    #[error("Protocol error: unauthenticated multibulk length")]
    UnauthenticatedMultibulkLength,
    /// The line that begins with `*` does not end.
    #[error("Protocol error: too big mbulk count string")]
    MultibulkLine,
    /// Something other than a bulk string is in place of an argument.
    #[error("Protocol error: expected '$', got '{}'", char::from(*.0))]
    ExpectedBulk(u8),
    /// The length after `$` is not a number, negative or too large.
    #[error("Protocol error: invalid bulk length")]
    BulkLength,
    /// A longer argument than a client may send before it has authenticated.
    #[error("Protocol error: unauthenticated bulk length")]
    UnauthenticatedBulkLength,
    /// The line that should begin with `$` does not end.
    #[error("Protocol error: too big bulk count string")]
    BulkLine,
    /// A CR without its LF, or an argument without CRLF after it. Redis accepts both and reads the rest as something else. Valkey 9.0.5 and
    /// later refuse them with this text.
    #[error("Protocol error: invalid CRLF in request")]
    Crlf,
    /// The whole command is longer than 4 GiB.
    #[error("Protocol error: request is longer than 4 GiB")]
    RequestTooLong,
    /// An inline command does not end.
    #[error("Protocol error: too big inline request")]
    InlineLine,
    /// An inline command with a quote that is not closed, or that is followed by something other than a space.
    #[error("Protocol error: unbalanced quotes in request")]
    UnbalancedQuotes,
    /// A zero byte in an inline command. Redis takes it for the end of its buffer and waits for ever. An error is more helpful.
    #[error("Protocol error: zero byte in inline request")]
    InlineZero,
    /// The client begins a TLS handshake on a port without TLS.
    #[error("Protocol error: this port does not speak TLS")]
    Tls,
    /// `POST` or `Host:` as a command: a web page made a browser connect to weft. The connection is closed without an answer, because the
    /// attacker's page could read it.
    #[error("possible cross-protocol scripting")]
    CrossProtocol,
}

/// A shard sent bytes that are not RESP. The connection is out of step and must be closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum ReplyError {
    /// A reply begins with a byte that is not a type.
    #[error("reply of unknown type '{}'", .0.escape_ascii())]
    UnknownType(u8),
    /// The length of a bulk string or the count of an aggregate is not a number or is too large.
    #[error("invalid length in a reply")]
    Length,
    /// An invalid integer, double, boolean, big number or null.
    #[error("invalid number, boolean or null in a reply")]
    Scalar,
    /// A CR without LF, a LF without CR, or a bulk string without CRLF after it.
    #[error("invalid CRLF in a reply")]
    Crlf,
    /// More than [`NESTING_MAX`](super::NESTING_MAX) levels of nested aggregates, or more levels than [`Value`](super::Value) supports.
    #[error("reply is nested too deeply")]
    TooDeep,
    /// A frame that should be complete ends early.
    #[error("reply ends early")]
    Incomplete,
    /// Bytes follow a frame that should be alone.
    #[error("reply is followed by other bytes")]
    Trailing,
    /// An array, set, map or push was expected.
    #[error("reply is not an aggregate")]
    NotAggregate,
}
