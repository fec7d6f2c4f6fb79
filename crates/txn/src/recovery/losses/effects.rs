//! Whether a committed record proves that its participant still has the transaction's effects.
//!
//! A flush deletes both, but it keeps the records that the set of resolved transactions names. It drops their replies, and all other members
//! of that set. Not every record has replies. So a resolver adds a second member, the *seal*, which shows that no flush has come since.

use weft_redis::resp::{Proto, Value};

use super::LossDetector;
use crate::protocol::{Participant, Script, State, TxnId, internal_keys};
use crate::shards::Shards;

/// What follows the transaction's name in its seal.
pub(crate) const SEAL: char = '+';

/// The seal of `tid`.
pub(crate) fn seal_of(tid: TxnId) -> String {
    format!("{tid}{SEAL}")
}

/// Adds the seal of `tid` at `at`, where a resolver is about to commit. The commit does not depend on it.
pub(crate) async fn seal(shards: &Shards, tid: TxnId, at: &Participant) -> Option<()> {
    let request = Script::Resolving.call(&[internal_keys::resolved(at)], &[seal_of(tid)]);
    shards.target(at, None)?.eval(Proto::Resp2, Script::Resolving, &request).await.ok().map(drop)
}

impl LossDetector {
    /// Whether `at` has the effects of `tid`; `None` if it does not tell.
    pub(crate) async fn has_effects(&self, tid: TxnId, at: &Participant) -> Option<bool> {
        if !matches!(self.inspector.inspect(tid, at).await?.state, State::Committed(_)) {
            return Some(false);
        }
        let members = self
            .inspector
            .ask(at, &[&b"SMISMEMBER"[..], &internal_keys::resolved(at), tid.name().as_bytes(), seal_of(tid).as_bytes()])
            .await?;
        match members.items()? {
            // The resolvers of version 0.2.0 add no seal.
            [Value::Integer(1), Value::Integer(0)] => self.has_replies(tid, at).await,
            _ => Some(true),
        }
    }

    async fn has_replies(&self, tid: TxnId, at: &Participant) -> Option<bool> {
        let record = self.inspector.ask(at, &[&b"GET"[..], &internal_keys::record(at, tid)]).await?;
        // The head has 32 bytes, and ends with the length of the part before the replies.
        let (head, rest) = record.text()?.split_at_checked(32)?;
        Some(rest.len() > str::from_utf8(&head[24..]).ok()?.parse::<usize>().ok()?)
    }
}
