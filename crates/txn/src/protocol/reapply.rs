//! reapply: *gone or aborted → committed*, for a participant that lost a transaction which is committed elsewhere.
//!
//! Only the coordinator can do this, because only it still has the batch. reapply waits for locks that are held. A participant refuses it
//! when the transaction is older than ten minutes: by then a missing record no longer proves a missing effect.

use bytes::Bytes;
use weft_redis::resp::Pieces;

use super::answer::{self, Said};
use super::lock_fields::{self, PartFields};
use super::script::Locks;
use super::{Batch, Command, Locked, Refusal, Script, State, Terms, record};

/// A participant's answer to reapply.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Answer {
    /// The state after the step; `Committed` is a success. `Prepared`: the batch has to run natively, and commit does that.
    Found(State),
    /// Another transaction holds a key: wait, then send it again.
    Locked(Locked),
    /// The transaction is too old, or would overwrite what others may have written since.
    TooLate,
}

/// The reapply of `batch`. If it was `computed` from values that it replaces, it is refused where a key has a value and has lost its lock.
pub fn request(terms: &Terms, batch: &Batch, run_id: &str, computed: bool) -> Pieces {
    let mut call = Script::Reapply.declaring_all(terms.tid, &batch.participant, &batch.keys, Locks::All, 3);
    let mut fields = lock_fields::attempt(terms, false);
    fields.number(terms.kept_reply_bytes_max.into());
    fields.flag(computed);
    fields.write(&mut call);
    PartFields::locks_only(terms.tid, batch).pack(&mut fields);
    fields.write(&mut call);
    record::write_body(&mut call, &record::about(terms, batch, run_id), batch);
    call.finish()
}

/// Reads the answer; `commands` are those of the batch.
pub fn answer(frame: &Bytes, commands: &[Command]) -> Result<Answer, Refusal> {
    match answer::read(frame)? {
        Said::Locked(locked) => Ok(Answer::Locked(locked)),
        Said::Word(word, _) if word == "clock" || word == "exists" => Ok(Answer::TooLate),
        Said::Word(word, rest) => Ok(Answer::Found(State::of(&word, &rest)?.restored(commands))),
    }
}
