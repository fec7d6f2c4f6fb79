//! A single write to a slot that moves key by key (protocol §10).
//!
//! The key and its locks may be on different nodes then, so no step can check and write at once. But no transaction can take a lock there
//! either: both nodes refuse a step that names an absent key beside others. So a lock that is free stays free until the move ends.
//!
//! 1. The key's node confirms that the slot is moving, and gives a *mark* that changes with each CLUSTER SETSLOT there.
//! 2. Each lock is checked by itself, first at the source, then where ASK leads. Locks travel the same way, so none slips through.
//! 3. The key's node runs the write if the mark is the same. So the move has not ended and begun again, however long weft has paused.

use bytes::Bytes;
use weft_redis::resp::{Proto, Request};
use weft_routing::route::Routed;
use weft_shards::upstream::UpstreamError;

use crate::one_phase::{guarded_answer, lost, refused};
use crate::protocol::{Batch, LockKeys, Participant, Script, guarded};
use crate::shards::Shards;
use crate::shards::target::{Attempt, Redirect};

impl Shards {
    /// Carries out `batch`, which consists of `write`.
    pub(crate) async fn write_migrating(&self, write: &Routed, batch: &Batch, proto: Proto) -> Attempt<Vec<Bytes>> {
        let (at, keys) = (&batch.participant, write.key_names().collect::<Vec<_>>());
        let (script, ask_for_mark) = guarded::migrating(batch, &keys, b"", proto);
        let call = async |request: &Request| self.call_where_keys_are(at, script, request, proto).await;
        let mark = match call(&ask_for_mark).await {
            Ok(mark) if mark.starts_with(b"+") => mark,
            Ok(other) => return refused(other),
            Err(error) => return lost(error, false),
        };
        for exists in LockKeys::against(batch).each() {
            match call(&exists).await {
                Ok(found) if found == ":0\r\n" => {}
                Ok(found) if found == ":1\r\n" => return Attempt::Locked(None),
                Ok(other) => return refused(other),
                Err(error) => return lost(error, false),
            }
        }
        let (_, request) = guarded::migrating(batch, &keys, mark[1..].trim_ascii_end(), proto);
        match call(&request).await {
            Ok(mark) if mark.starts_with(b"+") => Attempt::Redirected(Redirect::TryAgain),
            Ok(reply) => guarded_answer(&reply, batch),
            Err(error) => lost(error, true),
        }
    }

    /// Sends `request` to the owner of the slot `at`, and then to the node that an ASK names.
    async fn call_where_keys_are(&self, at: &Participant, script: Script, request: &Request, proto: Proto) -> Result<Bytes, UpstreamError> {
        let call = async |ask| self.target(at, ask).ok_or(UpstreamError::NotSent)?.eval(proto, script, request).await;
        let reply = call(None).await?;
        match &Redirect::parse(&reply) {
            Some(Redirect::Ask(address)) if let Some(node) = self.upstreams.known(address) => call(Some(node)).await,
            _ => Ok(reply),
        }
    }
}
