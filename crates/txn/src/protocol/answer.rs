//! The answers of a participant, the same for all steps.
//!
//! There are three kinds. A script's answer is the first. The second is a server's refusal to run the script ([`Refusal`]): nothing was
//! written. Anything else is a refusal of kind [`Refused::Malformed`], which says nothing about the step.

use bytes::Bytes;
use weft_redis::resp::{ServerError, Value, elements, error_reply};

use super::TxnId;

/// A text that weft would not have written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not something that weft wrote")]
pub struct Malformed;

/// The state of a transaction at a participant.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum State {
    /// Locks are taken and commands staged: the participant has promised to commit.
    Prepared,
    /// The batch is applied. The replies, one frame each, unless they were too long to be kept.
    Committed(Option<Vec<Bytes>>),
    /// A tombstone: the participant will never prepare.
    Aborted,
    /// The participant has no record, or none any more.
    Gone,
}

/// Another transaction has locked a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Locked {
    /// The transaction that has the lock.
    pub owner: TxnId,
    /// How much of its lease is left by the shard's clock. Zero or less: do not wait, resolve.
    pub lease_left_ms: i64,
    /// The lock is shared, and the owner is the one whose lease ends first.
    pub is_shared: bool,
}

/// A server refused the step, which wrote nothing.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Refusal {
    /// What to do about it.
    pub kind: Refused,
    /// The whole error, without the leading `-`.
    pub text: Bytes,
}

/// Why a step was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Refused {
    /// The script is not loaded: load it and send the step again.
    NoScript,
    /// MOVED: refresh the topology and send the step to the slot's new node.
    Moved,
    /// ASK: send the step to the node named, after ASKING.
    Ask,
    /// The server cannot do it now, but will be able to later.
    Later,
    /// The slot moves key by key, or the shard gets another primary: a later attempt finds it.
    Moving,
    /// A weft of another version wrote the record, and this one does not understand it: leave it alone.
    Foreign,
    /// Any other error of a server.
    Error,
    /// Not an answer that weft understands.
    Malformed,
}

impl Refused {
    /// Whether the slot is at another node.
    pub fn is_redirect(self) -> bool {
        matches!(self, Self::Moved | Self::Ask)
    }

    /// Whether the same request may succeed a moment later, or at another node.
    pub fn is_passing(self) -> bool {
        matches!(self, Self::NoScript | Self::Moved | Self::Ask | Self::Later | Self::Moving)
    }
}

impl Refusal {
    fn of_error(text: Bytes) -> Self {
        let kind = match ServerError::of_text(&text) {
            ServerError::NoScript => Refused::NoScript,
            ServerError::Moved => Refused::Moved,
            ServerError::Ask => Refused::Ask,
            ServerError::TryAgain | ServerError::ReadOnly => Refused::Moving,
            // A decided transaction must not be given up over memory or a permission, which an operator can grant.
            ServerError::Oom | ServerError::NoPerm => Refused::Later,
            code if code.stops_writes() => Refused::Later,
            _ if text.starts_with(b"WEFTFORMAT ") => Refused::Foreign,
            _ => Refused::Error,
        };
        Self { kind, text }
    }

    /// A step that changed nothing, because its participant is not where it was sent. No client sees this.
    pub(crate) fn moving() -> Self {
        Self { kind: Refused::Moving, text: Bytes::new() }
    }

    /// A step that was not sent, because its shard cannot be reached.
    pub(crate) fn unavailable() -> Self {
        Self { kind: Refused::Later, text: Bytes::from_static(error_reply::UPSTREAM_UNAVAILABLE.as_bytes()) }
    }

    /// A reply that is not an answer.
    pub(crate) fn malformed() -> Self {
        Self { kind: Refused::Malformed, text: Bytes::from_static(b"ERR a shard gave an answer that weft does not understand") }
    }
}

impl From<Malformed> for Refusal {
    fn from(_: Malformed) -> Self {
        Self::malformed()
    }
}

impl From<weft_redis::resp::ReplyError> for Refusal {
    fn from(_: weft_redis::resp::ReplyError) -> Self {
        Self::malformed()
    }
}

/// A script's answer: a word and what belongs to it, or the lock that it met.
pub(crate) enum Said {
    Word(Bytes, Vec<Bytes>),
    Locked(Locked),
}

/// Reads the answer of a step.
pub(crate) fn read(frame: &Bytes) -> Result<Said, Refusal> {
    if let Some(locked) = error_or_lock(frame)? {
        return Ok(Said::Locked(locked));
    }
    let mut parts = elements(frame)?.ok_or_else(Refusal::malformed)?.into_iter();
    let word = parts.next().ok_or_else(Refusal::malformed)?;
    let word = Value::parse(&word)?.text().cloned().ok_or_else(Refusal::malformed)?;
    Ok(Said::Word(word, parts.collect()))
}

/// Returns the lock if `frame` names one; any other error is a refusal.
pub(crate) fn error_or_lock(frame: &Bytes) -> Result<Option<Locked>, Refusal> {
    if !matches!(frame.first(), Some(b'-' | b'!')) {
        return Ok(None);
    }
    let Value::Error(text) = Value::parse(frame)? else { return Err(Refusal::malformed()) };
    let Some(locked) = text.strip_prefix(b"WEFTLOCKED ") else { return Err(Refusal::of_error(text)) };
    parse_locked(locked).map(Some).ok_or_else(|| Refusal { kind: Refused::Malformed, text: text.clone() })
}

impl State {
    /// The state that `word` names.
    pub(crate) fn of(word: &[u8], rest: &[Bytes]) -> Result<Self, Refusal> {
        match word {
            b"prepared" => Ok(Self::Prepared),
            b"committed" => match rest.first() {
                None => Ok(Self::Committed(None)),
                Some(replies) => Ok(Self::Committed(elements(replies)?)),
            },
            b"aborted" => Ok(Self::Aborted),
            b"gone" => Ok(Self::Gone),
            _ => Err(Refusal::malformed()),
        }
    }
}

fn parse_locked(text: &[u8]) -> Option<Locked> {
    let mut words = std::str::from_utf8(text).ok()?.split(' ');
    Some(Locked {
        owner: words.next()?.parse().ok()?,
        lease_left_ms: words.next()?.parse().ok()?,
        is_shared: words.next() == Some("shared"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(frame: &'static [u8]) -> Option<Refused> {
        read(&Bytes::from_static(frame)).err().map(|refusal| refusal.kind)
    }

    #[test]
    fn refusals_are_told_apart() {
        assert_eq!(refused(b"-NOSCRIPT No matching script. Please use EVAL.\r\n"), Some(Refused::NoScript));
        assert_eq!(refused(b"-MOVED 3999 127.0.0.1:6381\r\n"), Some(Refused::Moved));
        assert_eq!(refused(b"-ASK 3999 127.0.0.1:6381\r\n"), Some(Refused::Ask));
        assert_eq!(refused(b"-OOM allow-oom flag is not set on the script\r\n"), Some(Refused::Later));
        assert_eq!(refused(b"-READONLY\r\n"), Some(Refused::Moving));
        assert_eq!(refused(b"-WEFTFORMAT 2\r\n"), Some(Refused::Foreign));
        assert_eq!(refused(b"!11\r\nERR a\r\nb  c\r\n"), Some(Refused::Error));
        for malformed in [&b"+OK\r\n"[..], b":1\r\n", b"*0\r\n", b"*-1\r\n", b"_\r\n", b"*1\r\n:1\r\n", b"", b"*1\r\n"] {
            assert_eq!(refused(malformed), Some(Refused::Malformed), "{malformed:?}");
        }
        assert_eq!(refused(b"-WEFTLOCKED ? 0\r\n"), Some(Refused::Malformed));
    }

    #[test]
    fn a_lock_names_its_owner() {
        let frame = Bytes::from_static(b"-WEFTLOCKED a-1-2-3 -40\r\n");
        let owner = TxnId { proxy: 10, incarnation: 1, sequence: 2, start_ms: 3 };
        assert!(matches!(read(&frame), Ok(Said::Locked(locked)) if locked == Locked { owner, lease_left_ms: -40, is_shared: false }));
    }
}
