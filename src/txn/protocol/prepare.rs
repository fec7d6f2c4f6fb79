//! prepare: *absent → prepared*. The participant takes the locks and stores the batch, or refuses and stores nothing.

use bytes::Bytes;
use smallvec::SmallVec;

use super::answer::{self, Said};
use super::script::Locks;
use super::{Batch, KeyLock, Locked, Refusal, Refused, Script, State, Terms, TxnId, denial, memory, record};
use crate::resp::{FrameWriter, Pieces};

/// A participant's answer to prepare.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Answer {
    /// `Prepared` is a yes. Any other state existed before.
    Found(State),
    /// No: another transaction holds a key.
    Locked(Locked),
    /// No: a key exists that must not.
    Exists,
    /// No: the shard's clock and the transaction's start are more than five minutes apart.
    ClockApart,
}

/// The prepare of `batch`. `run_id` is the run id of the shard, as far as the proxy knows it. `is_held`: the transaction
/// [holds](crate::txn::hold) the keys already, and the participant refuses if a lock was taken away meanwhile.
pub fn request(terms: &Terms, batch: &Batch, run_id: &str, is_held: bool) -> Pieces {
    request_by(Script::Prepare, terms, batch, run_id, is_held)
}

/// The same for a full memory, if the commands need none.
pub fn request_though_full(terms: &Terms, batch: &Batch, run_id: &str, is_held: bool) -> Pieces {
    request_by(Script::PrepareFull, terms, batch, run_id, is_held)
}

fn request_by(script: Script, terms: &Terms, batch: &Batch, run_id: &str, is_held: bool) -> Pieces {
    let mut call = terms.begin_staging(script, batch, run_id, usize::from(is_held));
    if is_held {
        call.arg(b"held");
    }
    call.finish()
}

/// The same inside EXEC, on a connection that watches the keys of `batch` for which `is_watched` is true. If a lock blocks it, the
/// transaction takes shared locks on these keys, and the answer names the owners of exclusive locks on them.
///
/// A refusal by the server consumes the watch. So this calls the script for a full memory at once, if the commands need no memory.
pub fn watched(terms: &Terms, batch: &Batch, run_id: &str, is_watched: impl Fn(&[u8]) -> bool) -> Pieces {
    let mut call = terms.begin_staging(watched_script(batch), batch, run_id, 1);
    let letter = |lock: &KeyLock| if is_watched(&lock.key) { b'w' } else { b'-' };
    call.arg(&KeyLock::exclusive_first(&batch.keys).map(letter).collect::<SmallVec<[u8; 16]>>());
    call.finish()
}

/// The script that [`watched`] calls for `batch`.
fn watched_script(batch: &Batch) -> Script {
    if memory::needs_no_memory(batch) { Script::PrepareWatchedFull } else { Script::PrepareWatched }
}

/// Reads the answer.
pub fn answer(frame: &Bytes) -> Result<Answer, Refusal> {
    if frame == YES {
        return Ok(Answer::Found(State::Prepared));
    }
    // A denial comes before the first write, so it is a definite no, and needs no fence.
    let definite = |refusal: Refusal| if denial::is_denial(&refusal.text) { Refusal { kind: Refused::Later, ..refusal } } else { refusal };
    match answer::read(frame).map_err(definite)? {
        Said::Locked(locked) => Ok(Answer::Locked(locked)),
        Said::Word(word, rest) => match word.as_ref() {
            b"exists" => Ok(Answer::Exists),
            b"clock" => Ok(Answer::ClockApart),
            word => State::of(word, &rest).map(Answer::Found),
        },
    }
}

/// Reads the answer to [`watched`]. If a lock blocked it, also returns the owners of exclusive locks on watched keys.
pub fn watched_answer(frame: &Bytes) -> Result<(Answer, Vec<TxnId>), Refusal> {
    match answer::lock_and_owners(frame)? {
        Some((locked, owners)) => Ok((Answer::Locked(locked), owners)),
        None => answer(frame).map(|answer| (answer, Vec::new())),
    }
}

impl Terms {
    /// Begins the call of a script that stages `batch`; `args` more will follow.
    pub(super) fn begin_staging(&self, script: Script, batch: &Batch, run_id: &str, args: usize) -> FrameWriter {
        let about = record::about(self, batch, run_id);
        let size = STAGED_BYTES + about.len() + batch.packed_len().min(COPIED_BYTES_MAX);
        let mut call = self.begin_locking(script, batch, 1 + args, size);
        write_text(&mut call, &about, batch);
        call
    }

    /// Begins the call of a script that locks the keys of `batch`; `args` more of about `size` bytes will follow.
    pub(super) fn begin_locking(&self, script: Script, batch: &Batch, args: usize, size: usize) -> FrameWriter {
        let args = 3 + usize::from(self.is_frequent) + args;
        let mut call = script.begin_with_locks(self.tid, &batch.participant, &batch.keys, Locks::All, args, size);
        if self.is_frequent {
            call.arg(b"frequent");
        }
        call.number(self.tid.start_ms);
        call.number(self.lease_ms.into());
        call.arg(&KeyLock::modes(&batch.keys));
        call
    }
}

/// Writes the text of a record after the time: `about`, then `batch`.
pub(super) fn write_text(call: &mut FrameWriter, about: &[u8], batch: &Batch) {
    call.arg_of(about.len() + batch.packed_len(), |arg| {
        arg.copy(about);
        batch.write(arg);
    });
}

/// The usual answer, `Prepared`.
const YES: &[u8] = b"*1\r\n$8\r\nprepared\r\n";

/// The approximate size of the rest of the call.
const STAGED_BYTES: usize = 80;

/// Beyond this size, commands share their arguments instead of copying them.
const COPIED_BYTES_MAX: usize = 64 * 1024;
