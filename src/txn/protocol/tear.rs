//! tear: *gone or aborted → aborted, with keys*. It notes at a participant that its part of a committed transaction is lost for good.
//!
//! The note is at the shard, so that every proxy lists it, and only one counts it.

use bytes::Bytes;

use super::{Batch, Script, Terms, internal_keys, record};
use crate::resp::Request;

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

/// Notes the loss of `batch`, with its keys and without its commands.
pub fn request(terms: &Terms, batch: &Batch) -> Request {
    let about = record::about(terms, batch, "");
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
