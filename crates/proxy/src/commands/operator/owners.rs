//! From a locked key to the clients whose requests hold it: the reply to WEFT TXN LOCKS, and the `clients` of WEFT TXN SHOW.
//!
//! | a user sees | if it may |
//! |---|---|
//! | the client, and the names of its commands and scripts | run CLIENT LIST |
//! | a key | read that key in every database |
//! | the first line of a script | run SLOWLOG GET, which shows as much of a script |

use bytes::Bytes;
use weft_redis::resp::{ReplyWriter, error_reply};
use weft_routing::route::{self, Place};
use weft_txn::{ExecError, LockOwner};

use super::sight::Sight;
use super::{OperatorCommands, field, field_or_null, text};
use crate::clients::call::{Call, first_line};
use crate::clients::long_requests::LongRequest;
use crate::scripts::ScriptCache;

/// A transaction that locks a key, and the requests on whose behalf it does.
#[derive(Debug)]
pub(crate) struct Owner {
    transaction: LockOwner,
    requests: Vec<LongRequest>,
}

/// Writes what one user may see of other clients.
#[derive(Clone, Copy)]
pub(crate) struct OwnerView<'a> {
    pub(crate) sight: &'a Sight,
    /// Has the texts of scripts that are called by their digests.
    pub(crate) scripts: &'a ScriptCache,
}

impl OperatorCommands {
    /// The owners of the locks on `key` in database `db`.
    pub(super) async fn lock_owners(&self, key: &Bytes, db: u32) -> Result<Vec<Owner>, ExecError> {
        let refusal = |text: &str| ExecError::Rejected(text.to_owned());
        if route::is_internal(key) {
            return Err(refusal(error_reply::INTERNAL_KEY));
        }
        let place = Place::of(&self.engine.shards.upstreams.map(), db, key).ok_or_else(|| refusal(error_reply::CLUSTERDOWN_SLOT))?;
        let transactions = self.engine.recovery.operator.lock_owners(place, key).await?;
        let tids = Vec::from_iter(transactions.iter().map(|owner| owner.tid));
        let requests = self.requests_of(&tids, Some(place.shard)).await;
        Ok(transactions.into_iter().zip(requests).map(|(transaction, requests)| Owner { transaction, requests }).collect())
    }
}

impl OwnerView<'_> {
    /// Writes the reply to WEFT TXN LOCKS.
    pub(crate) fn locks(self, reply: &mut ReplyWriter<'_>, owners: &[Owner]) {
        reply.array(owners.len());
        for Owner { transaction, requests } in owners {
            reply.map(8);
            field(reply, "tid", &transaction.tid.to_string());
            field(reply, "proxy", &format!("{:x}", transaction.tid.proxy));
            field_or_null(reply, "host", transaction.host.as_deref().map(str::as_bytes));
            number(reply, "age-ms", transaction.age_ms);
            text(reply, "lease-left-ms");
            reply.integer(transaction.lease_left_ms);
            field(reply, "mode", if transaction.lock.is_exclusive() { "exclusive" } else { "shared" });
            text(reply, "on");
            reply.bulk(&transaction.lock.key);
            text(reply, "clients");
            self.clients(reply, requests);
        }
    }

    /// Writes the clients of `requests`, or nil if the user may not see clients.
    pub(crate) fn clients(self, reply: &mut ReplyWriter<'_>, requests: &[LongRequest]) {
        if !self.sight.may_run(&["CLIENT", "LIST"]) {
            return reply.null();
        }
        reply.array(requests.len());
        for request in requests {
            reply.map(8);
            number(reply, "id", request.caller.id);
            field(reply, "addr", &request.caller.addr);
            field(reply, "name", &request.caller.name);
            field(reply, "user", &request.caller.user);
            number(reply, "running", request.ended_ms.is_none().into());
            number(reply, "time-ms", request.duration().as_millis() as u64);
            text(reply, "shards");
            reply.array(request.shards.len());
            for shard in &request.shards {
                text(reply, shard);
            }
            text(reply, "commands");
            reply.array(request.calls.len());
            for call in &request.calls {
                self.call(reply, call);
            }
        }
    }

    /// The first line of the script with this `digest`, if weft has its text and the user may see it.
    pub(crate) fn first_line(self, digest: &str) -> Option<String> {
        let text = self.scripts.texts.get(digest.as_bytes()).filter(|_| self.sees_scripts())?;
        Some(first_line(&text))
    }

    fn sees_scripts(self) -> bool {
        self.sight.may_run(&["SLOWLOG", "GET"])
    }

    fn call(self, reply: &mut ReplyWriter<'_>, call: &Call) {
        let has_all_keys = self.sight.has_all_keys();
        let keys =
            Vec::from_iter(call.keys.iter().filter(|key| has_all_keys || key.is_exact && self.sight.has_key(key.text.as_bytes(), None)));
        let hidden = call.keys.len() - keys.len();
        reply.map(2 + usize::from(hidden > 0) + 2 * usize::from(call.script.is_some()));
        field(reply, "command", &call.command);
        text(reply, "keys");
        reply.array(keys.len());
        for key in keys {
            text(reply, &key.text);
        }
        super::hidden_keys(reply, hidden as i64);
        if let Some(script) = &call.script {
            let line = call.first_line.clone().filter(|_| self.sees_scripts()).or_else(|| self.first_line(script));
            field(reply, "script", script);
            field_or_null(reply, "first-line", line.as_deref().map(str::as_bytes));
        }
    }
}

fn number(reply: &mut ReplyWriter<'_>, name: &str, value: u64) {
    text(reply, name);
    reply.integer(value.try_into().unwrap_or(i64::MAX));
}
