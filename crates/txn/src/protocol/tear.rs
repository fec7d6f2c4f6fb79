//! tear: *gone or aborted → aborted, with keys*. It notes at a participant that its part of a committed transaction is lost for good.
//!
//! The note is at the shard, so that every proxy lists it, and only one counts it.
//!
//! A note without keys can also stand for all transactions of a [`Span`]. Its run id is then `span 1 <from> <until>`, where 1 is the format.
//! Version 0.2.0 lists it as a torn transaction.

use bytes::Bytes;
use weft_redis::resp::{Proto, Request};

use super::fence::Record;
use super::{Batch, Participant, Script, Terms, TxnId, internal_keys, record};

/// A participant's answer to tear.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The loss is noted now.
    Noted,
    /// Another proxy has noted it.
    Known,
    /// The participant has its part.
    Whole,
}

/// The time in which some transactions began, in milliseconds since 1970. Both ends belong to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Span {
    /// The start of the first.
    pub from_ms: u64,
    /// The start of the last.
    pub until_ms: u64,
}

impl Span {
    /// The span of `tid` alone.
    pub fn of(tid: TxnId) -> Self {
        Self { from_ms: tid.start_ms, until_ms: tid.start_ms }
    }

    /// The shortest span that has both.
    #[must_use]
    pub fn union(self, other: Self) -> Self {
        Self { from_ms: self.from_ms.min(other.from_ms), until_ms: self.until_ms.max(other.until_ms) }
    }

    /// The span that `record` notes, if [`span`] has written it.
    pub fn noted_in(record: &Record) -> Option<Self> {
        let (from, until) = record.staged.as_ref()?.run_id.strip_prefix(SPAN)?.split_once(' ')?;
        Some(Self { from_ms: from.parse().ok()?, until_ms: until.parse().ok()? })
    }
}

/// Notes under the unused name `tid` that the shard of `participant` may have lost its part of any transaction of a span.
pub fn span(tid: TxnId, participant: Participant, Span { from_ms, until_ms }: Span) -> Request {
    let participants = participant.to_string().into();
    let terms = Terms { tid, participants, lease_ms: 0, proto: Proto::Resp2, kept_reply_bytes_max: 0, is_frequent: false, deadline: None };
    note(&terms, &Batch::new(participant, Vec::new(), Vec::new()), &format!("{SPAN}{from_ms} {until_ms}"))
}

const SPAN: &str = "span 1 ";

/// Notes the loss of `batch`, with its keys and without its commands.
pub fn request(terms: &Terms, batch: &Batch) -> Request {
    note(terms, batch, "")
}

fn note(terms: &Terms, batch: &Batch, run_id: &str) -> Request {
    let about = record::about(terms, batch, run_id);
    Script::Tear.call(&[internal_keys::record(&batch.participant, terms.tid)], &[terms.tid.name().as_bytes(), &about])
}

/// Reads the answer; `None` if the shard has refused.
pub fn answer(frame: &Bytes) -> Option<Answer> {
    match &frame[..] {
        b":1\r\n" => Some(Answer::Noted),
        b":0\r\n" => Some(Answer::Known),
        b":-1\r\n" => Some(Answer::Whole),
        _ => None,
    }
}
