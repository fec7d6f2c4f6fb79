//! hold (protocol §5): prepare's locks without a record, the order of the attempts to take them, and the check that they are still there.

use std::time::Duration;

use bytes::Bytes;
use weft_redis::resp::{Pieces, Request, Value};

use super::answer::{self, Said};
use super::bundle::SLOT_BYTES;
use super::lock_fields::{self, PartFields};
use super::{Batch, KeyLock, LockMode, Locked, Participant, Refusal, Script, State, Terms, TxnId, internal_keys, lock_set};

/// A participant's answer to hold.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Answer {
    /// The transaction has all of the locks.
    Held,
    /// It has none: another transaction holds a key.
    Locked(Locked),
    /// It has none: the shard's clock and the transaction's start are more than five minutes apart.
    ClockApart,
    /// Another proxy resolved the transaction as dead, or prepare has come before.
    Found(State),
}

/// Asks whether `tid` has a hold at `participant` whose lease has not been over for `grace`. The answer is 1 or 0.
pub fn lease_check(tid: TxnId, participant: &Participant, grace: Duration) -> Request {
    Script::Leased.call(&[internal_keys::holds(participant)], &[tid.name().as_bytes(), grace.as_millis().to_string().as_bytes()])
}

/// The next step towards holding all keys. The engine and the isolation model drive this machine. It numbers the participants in the global
/// order.
///
/// Only an attempt that takes its locks in that order waits while it has some. So there is no deadlock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Taking {
    /// Asks all participants at once.
    All,
    /// Asks this participant. The keys of all before it are held.
    From(usize),
    /// Releases all keys, because this participant has refused.
    Release(usize),
    /// Waits for a lock.
    Wait {
        /// The participant that has the lock.
        at: usize,
        /// The keys of all before this participant are held.
        from: usize,
    },
    /// All keys are held.
    Held,
}

impl Taking {
    /// The step after the keys of the first `held` of `count` participants were found held.
    #[inline]
    pub fn after(held: usize, count: usize) -> Self {
        if held < count { Self::From(held) } else { Self::Held }
    }

    /// The step after the participant `at` has refused. Without `patience`, the attempt ends.
    pub fn refused(self, at: usize, patience: bool) -> Self {
        if patience && self != Self::All { Self::Wait { at, from: at } } else { Self::Release(at) }
    }

    /// The step after a release or a wait.
    pub fn next(self) -> Self {
        match self {
            Self::Release(at) => Self::Wait { at, from: 0 },
            Self::Wait { from, .. } => Self::From(from),
            Self::All | Self::From(_) | Self::Held => self,
        }
    }
}

/// The request to hold the keys of `batch`, whose commands do not matter yet. `again` renews the lease, if no lock was taken away.
pub fn request(terms: &Terms, batch: &Batch, again: bool) -> Pieces {
    let mut call = Script::Hold.declaring(&batch.keys, Some(&batch.participant), 2, SLOT_BYTES * (1 + batch.keys.len()));
    let mut fields = lock_fields::attempt(terms, again);
    fields.write(&mut call);
    PartFields::locks_only(terms.tid, batch).pack(&mut fields);
    fields.write(&mut call);
    call.finish()
}

/// Reads the answer.
pub fn answer(frame: &Bytes) -> Result<Answer, Refusal> {
    match answer::read(frame)? {
        Said::Locked(locked) => Ok(Answer::Locked(locked)),
        Said::Word(word, rest) => match word.as_ref() {
            b"held" => Ok(Answer::Held),
            b"clock" => Ok(Answer::ClockApart),
            word => State::of(word, &rest).map(Answer::Found),
        },
    }
}

/// The requests that tell whether `tid` still has all locks on the keys of `batch`.
pub fn looks(tid: TxnId, batch: &Batch) -> impl Iterator<Item = Request> {
    let (name, at) = (tid.name(), &batch.participant);
    let look = move |lock: &KeyLock| match lock.mode {
        LockMode::Shared => Request::new(&[&b"HEXISTS"[..], &internal_keys::shared_lock(at, &lock.key), name.as_bytes()]),
        _ => Request::new(&[&b"GET"[..], &internal_keys::exclusive_lock(at, &lock.key)]),
    };
    batch.keys.iter().map(look).chain([lock_set::names(at, tid)])
}

/// Whether `tid` has all locks, by the replies to [`looks`].
pub fn has_all(tid: TxnId, replies: &[Bytes]) -> bool {
    replies.iter().all(|reply| reply == ":1\r\n" || is_lock_of(tid, reply))
}

/// Whether `reply` is the value of an exclusive lock of `tid`.
pub(super) fn is_lock_of(tid: TxnId, reply: &Bytes) -> bool {
    matches!(Value::parse(reply), Ok(Value::Bulk(lock)) if lock.split(|byte| *byte == b' ').next() == Some(tid.name().as_bytes()))
}
