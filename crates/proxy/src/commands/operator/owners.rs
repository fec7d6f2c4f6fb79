//! From a locked key to the clients whose requests hold it: the reply to WEFT TXN LOCKS, and the `clients` of WEFT TXN SHOW.
//!
//! Only a key's shard knows its locks. If that shard is silent or busy with a script, the [notices](super::notices) at the others still tell
//! which long requests have the key. Such a request counts if it has a lock at another shard. It may own the key or only wait for it, so
//! the reply names the missing shard. The reply is never empty then, because that would mean that the key is free.
//!
//! | a user sees | if it may |
//! |---|---|
//! | the client, and the names of its commands and scripts | run CLIENT LIST |
//! | a key | read that key in every database |
//! | the first line of a script | run SLOWLOG GET, which shows as much of a script |
//!
//! `clients` has one entry for each client whose request the transaction runs, so several for a group:
//!
//! | Field | Meaning |
//! |---|---|
//! | `id`, `addr`, `name`, `user` | the client, as in CLIENT LIST at its weft |
//! | `running`, `time-ms` | whether it still waits for its reply, and for how long it has waited |
//! | `commands`, `shards` | its first eight unanswered commands, each with up to four `keys`, and its `script` and `first-line`; their shards |
//!
//! A weft tells this about transactions that take over 0.3 s, so LOCKS and SHOW wait until one is half a second old. It remembers the last
//! 16 for five minutes. `clients` is empty if that weft has stopped or is 0.7.0, or if the shards refuse CLIENT LIST or CLIENT SETNAME.

use std::cmp::Reverse;

use bytes::Bytes;
use futures::future::join_all;
use weft_redis::resp::{ReplyWriter, ServerError, error_reply};
use weft_routing::route::{self, Place};
use weft_routing::slot_map::ShardId;
use weft_txn::{ExecError, LockOwner};

use super::notices::owning_requests;
use super::sight::Sight;
use super::{OperatorCommands, field, field_or_null, text};
use crate::clients::call::{Call, first_line};
use crate::clients::long_requests::LongRequest;
use crate::scripts::ScriptCache;

/// A transaction that locks a key, and the requests on whose behalf it does.
#[derive(Debug)]
pub(crate) struct Owner {
    pub(super) transaction: LockOwner,
    /// The database of its lock.
    pub(super) db: u32,
    requests: Vec<LongRequest>,
    /// The shard of the key that was asked for, if it has not answered. The transaction's lock is then that of another key.
    missing_shard: Option<String>,
}

/// Writes what one user may see of other clients.
#[derive(Clone, Copy)]
pub(crate) struct OwnerView<'a> {
    pub(crate) sight: &'a Sight,
    /// Has the texts of scripts that are called by their digests.
    pub(crate) scripts: &'a ScriptCache,
}

impl OperatorCommands {
    /// The owners of the locks on `key` in database `db`, or the likely ones if its shard does not tell.
    pub(super) async fn lock_owners(&self, key: &Bytes, db: u32) -> Result<Vec<Owner>, ExecError> {
        let place = self.place_of(key, db)?;
        let state = match self.owners_at(place, key).await {
            Err(ExecError::Unreachable) => "does not answer",
            Err(ExecError::Refused(error)) if ServerError::Busy.matches(&error) => "is busy with a script",
            answer => return answer,
        };
        let map = self.engine.shards.upstreams.map();
        let shard = &map.shard(place.shard).ok_or(ExecError::Unreachable)?.name;
        let has_key = |request: &LongRequest| request.db == db && request.keys().any(|name| name == key);
        let mut owners = self.owners_elsewhere(&[place.shard], has_key).await;
        if owners.is_empty() {
            return Err(ExecError::Rejected(error_reply::locks_unknown(shard, state)));
        }
        for owner in &mut owners {
            owner.missing_shard = Some(shard.clone());
        }
        Ok(owners)
    }

    pub(super) fn place_of(&self, key: &Bytes, db: u32) -> Result<Place, ExecError> {
        let refusal = |text: &str| ExecError::Rejected(text.to_owned());
        if route::is_internal(key) {
            return Err(refusal(error_reply::INTERNAL_KEY));
        }
        Place::of(&self.engine.shards.upstreams.map(), db, key).ok_or_else(|| refusal(error_reply::CLUSTERDOWN_SLOT))
    }

    /// The owners of the locks on `key`, as its shard tells them.
    pub(super) async fn owners_at(&self, place: Place, key: &Bytes) -> Result<Vec<Owner>, ExecError> {
        let transactions = self.engine.recovery.operator.lock_owners(place, key).await?;
        let tids = Vec::from_iter(transactions.iter().map(|owner| owner.tid));
        let requests = self.requests_of(&tids, Some(place.shard)).await;
        let owner = |(transaction, requests)| Owner { transaction, db: place.db, requests, missing_shard: None };
        Ok(transactions.into_iter().zip(requests).map(owner).collect())
    }

    /// The transactions of the wanted long requests of all wefts, each with one of its locks outside the `missing` shards.
    pub(super) async fn owners_elsewhere(&self, missing: &[ShardId], is_wanted: impl Fn(&LongRequest) -> bool) -> Vec<Owner> {
        let notices = self.all_notices(missing).await;
        let mut wanted = Vec::new();
        for (proxy, requests) in &notices {
            wanted.extend(requests.iter().filter(|request| is_wanted(request)).map(|request| (*proxy, request)));
        }
        // One that has ended has seldom kept its locks, and then it is a recent one.
        wanted.sort_by_key(|(_, request)| (request.ended_ms.map(Reverse), request.begun_ms));
        wanted.truncate(REQUESTS_ASKED_MAX);
        let locks = join_all(wanted.iter().map(|(proxy, request)| self.first_lock(*proxy, request, missing))).await;

        let mut owners: Vec<Owner> = Vec::new();
        for ((_, request), lock) in wanted.into_iter().zip(locks) {
            // The requests of a group have one transaction.
            if let Some(transaction) = lock
                && owners.iter().all(|owner| owner.transaction.tid != transaction.tid)
            {
                let requests = owning_requests(&notices, transaction.tid);
                owners.push(Owner { transaction, db: request.db, requests, missing_shard: None });
            }
        }
        owners
    }

    /// The first lock that `request` of `proxy` has outside the `missing` shards.
    async fn first_lock(&self, proxy: u64, request: &LongRequest, missing: &[ShardId]) -> Option<LockOwner> {
        let mut skipped = missing.to_vec();
        for key in request.keys() {
            let Some(place) = self.place_of(&key, request.db).ok().filter(|place| !skipped.contains(&place.shard)) else { continue };
            let Ok(owners) = self.engine.recovery.operator.lock_owners(place, &key).await else {
                skipped.push(place.shard);
                continue;
            };
            if let Some(owner) = owners.into_iter().find(|owner| owner.tid.proxy == proxy && request.owns(owner.tid)) {
                return Some(owner);
            }
        }
        None
    }
}

impl OwnerView<'_> {
    /// Writes the reply to WEFT TXN LOCKS.
    pub(crate) fn locks(self, reply: &mut ReplyWriter<'_>, owners: &[Owner]) {
        reply.array(owners.len());
        for Owner { transaction, db, requests, missing_shard } in owners {
            reply.map(8 + usize::from(missing_shard.is_some()));
            field(reply, "tid", &transaction.tid.to_string());
            field(reply, "proxy", &format!("{:x}", transaction.tid.proxy));
            field_or_null(reply, "host", transaction.host.as_deref().map(str::as_bytes));
            number(reply, "age-ms", transaction.age_ms);
            text(reply, "lease-left-ms");
            reply.integer(transaction.lease_left_ms);
            field(reply, "mode", if transaction.lock.is_exclusive() { "exclusive" } else { "shared" });
            let key = &transaction.lock.key[..];
            let is_visible = missing_shard.is_none() || self.sight.has_key(key, Some(*db));
            field_or_null(reply, "on", is_visible.then_some(key));
            text(reply, "clients");
            self.clients(reply, requests);
            if let Some(shard) = missing_shard {
                field(reply, "missing-shard", shard);
            }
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
        let script = self.scripts.table.known(digest.as_bytes()).filter(|_| self.sees_scripts())?;
        Some(first_line(script.source().text()))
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

/// Each costs a shard a CLIENT LIST.
const REQUESTS_ASKED_MAX: usize = 8;
