//! prepare: *absent → prepared*. The participant takes the locks and stores the batch, or refuses and stores nothing.

use bytes::Bytes;
use weft_redis::resp::Pieces;

use super::answer::{self, Said};
use super::fields::Fields;
use super::script::{Locks, Names};
use super::{Batch, Command, Locked, Refusal, Refused, Script, State, Terms, Unmet, denial, memory, record};

/// A participant's answer to prepare.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Answer {
    /// `Prepared` is a yes. Any other state existed before.
    Found(State),
    /// No: another transaction holds a key.
    Locked(Locked),
    /// No: a condition does not hold.
    Unmet(Unmet),
    /// No: the [`Deadline`](super::condition::Deadline) has passed, or the key of a condition may not outlive it.
    Late,
    /// No: the shard's clock and the transaction's start are more than five minutes apart.
    ClockApart,
}

impl Answer {
    /// Whether the participant has got as far as its conditions.
    pub fn has_checked(&self) -> bool {
        matches!(self, Self::Found(State::Prepared) | Self::Unmet(_) | Self::Late)
    }
}

/// The prepare of `batch`. `run_id` is the run id of the shard, as far as the proxy knows it. `is_held`: the transaction
/// [holds](crate::hold) the keys already, and the participant refuses if a lock was taken away meanwhile.
pub fn request(terms: &Terms, batch: &Batch, run_id: &str, is_held: bool) -> (Script, Pieces) {
    let script = if memory::needs_no_memory(batch) { Script::PrepareFull } else { Script::Prepare };
    let is_lone = Command::staged_len(&batch.commands) == 1;
    let request = script.step(Names::of(terms.tid, batch, Locks::All), Some(batch), |fields| {
        terms.to_lock(fields).text(&record::about(terms, batch, run_id)).flag(is_held).flag(is_lone);
        fields.deadline(terms.deadline).conditions(&batch.conditions)
    });
    (script, request)
}

/// Reads the answer.
pub fn answer(frame: &Bytes) -> Result<Answer, Refusal> {
    if frame == YES {
        return Ok(Answer::Found(State::Prepared));
    }
    if let Some(unmet) = Unmet::of(frame) {
        return Ok(Answer::Unmet(unmet));
    }
    // A denial comes before the first write, so it is a definite no, and needs no fence.
    let definite = |refusal: Refusal| if denial::is_denial(&refusal.text) { Refusal { kind: Refused::Later, ..refusal } } else { refusal };
    match answer::read(frame).map_err(definite)? {
        Said::Locked(locked) => Ok(Answer::Locked(locked)),
        Said::Word(word, rest) => match word.as_ref() {
            b"clock" => Ok(Answer::ClockApart),
            b"late" => Ok(Answer::Late),
            word => State::of(word, &rest).map(Answer::Found),
        },
    }
}

impl Terms {
    /// Adds the fields of each script that locks keys.
    pub(super) fn to_lock<'a>(&self, fields: &'a mut Fields) -> &'a mut Fields {
        fields.number(self.tid.start_ms).number(self.lease_ms.into()).flag(self.is_frequent)
    }
}

/// The usual answer, `Prepared`.
const YES: &[u8] = b"$8\r\nprepared\r\n";
