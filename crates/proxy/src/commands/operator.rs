//! The replies to the subcommands of WEFT, for people and scripts. They are maps like those of CLUSTER SHARDS.
//!
//! They show names of settings and commands, and of the keys in the user's [`sight`], but never values.

pub(crate) mod console;
pub(crate) mod explain;
pub(crate) mod hot_keys;
pub(crate) mod notices;
pub(crate) mod owners;
pub(crate) mod sight;

use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use weft_metrics::Metrics;
use weft_redis::resp::{ReplyWriter, Request, error_reply};
use weft_settings::config::{Reloaded, Running};
use weft_shards::topology::ProxyId;
use weft_txn::{Decision, Engine, ExecError, KeyLock, LockMode, Overview, ParticipantView, Resolution, State, TxnId, TxnView};

use self::owners::OwnerView;
use self::sight::Sight;
use super::local::weft::Inquiry;
use super::revocation::RevocationGuard;
use crate::clients::long_requests::unix_ms;
use crate::clients::{ClientState, LongRequests, Users};
use crate::scripts::ScriptCache;

/// Runs the WEFT commands, ACL LOAD and ACL SAVE.
pub(crate) struct OperatorCommands {
    pub(crate) engine: Rc<Engine>,
    pub(crate) running: Arc<Running>,
    pub(crate) users: Arc<Users>,
    pub(crate) revocation: RevocationGuard,
    pub(crate) scripts: Arc<ScriptCache>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) proxy: ProxyId,
    pub(crate) long_requests: Arc<LongRequests>,
}

impl OperatorCommands {
    /// Runs `request` for `client`. WEFT EXPLAIN needs an executor, so the caller answers that.
    pub(crate) async fn run(&self, inquiry: Inquiry, request: &Request, client: &ClientState) -> Result<Bytes, ExecError> {
        let sight = Sight::of(client);
        let mut out = Vec::new();
        let reply = &mut ReplyWriter::new(&mut out, client.proto());
        match inquiry {
            Inquiry::HotKeys(count) => return Ok(hot_keys::reply(&self.metrics, sight, count, client.proto()).await),
            Inquiry::Reload => {
                let running = Arc::clone(&self.running);
                match tokio::task::spawn_blocking(move || running.reload()).await {
                    Ok(Ok(reloaded)) => settings(reply, &reloaded),
                    Ok(Err(error)) => reply.error(&error_reply::not_reloaded(&error.to_string())),
                    Err(_) => reply.error(&error_reply::not_reloaded("it ended early")),
                }
            }
            Inquiry::Scripts => {
                let shows_keys = client.is_unrestricted || sight.has_keys_of_scripts();
                self.scripts.usages.write(reply, self.engine.shards.upstreams.map().mode(), shows_keys);
            }
            Inquiry::Locks if !sight.has_key(request.arg(3), Some(client.profile.db)) => {
                return Err(ExecError::Rejected(error_reply::acl::NOPERM_KEY.to_owned()));
            }
            Inquiry::Locks => {
                let owners = self.lock_owners(&request.arg_bytes(3), client.profile.db).await?;
                OwnerView { sight: &sight, scripts: &self.scripts }.locks(reply, &owners);
            }
            Inquiry::LoadUsers => confirm(reply, self.load_users().await),
            Inquiry::SaveUsers => confirm(reply, self.save_users().await),
            Inquiry::List { .. } | Inquiry::Show(_) | Inquiry::Resolve(_) => self.transactions(inquiry, &sight, reply).await,
            Inquiry::Explain => reply.null(),
        }
        Ok(out.into())
    }

    /// Writes the reply to a WEFT TXN.
    async fn transactions(&self, inquiry: Inquiry, sight: &Sight, reply: &mut ReplyWriter<'_>) {
        let operator = &self.engine.recovery.operator;
        match inquiry {
            Inquiry::List { scope, count, least_age } => list(reply, &operator.overview(scope, count, least_age).await, sight),
            Inquiry::Show(tid) => self.show(tid, sight, reply).await,
            Inquiry::Resolve(tid) => reply.simple(outcome(operator.resolve_on_request(tid).await)),
            // Only a session answers these.
            Inquiry::Explain
            | Inquiry::HotKeys(_)
            | Inquiry::Locks
            | Inquiry::Reload
            | Inquiry::Scripts
            | Inquiry::LoadUsers
            | Inquiry::SaveUsers => reply.null(),
        }
    }

    async fn show(&self, tid: TxnId, sight: &Sight, reply: &mut ReplyWriter<'_>) {
        let operator = &self.engine.recovery.operator;
        let sighting = operator.sighting(tid).await;
        let requests = self.requests_of(&[tid], None).await.concat();
        if sighting.is_none() && requests.is_empty() {
            return reply.null();
        }
        // A hold has no record, so only its weft knows of it.
        let sighting = sighting.unwrap_or_else(|| TxnView { tid, age_ms: unix_ms().saturating_sub(tid.start_ms), standings: Vec::new() });
        let host = operator.coordinator_host(&sighting).await;
        reply.map(8);
        head(reply, &sighting);
        reply.bulk(b"participants");
        reply.array(sighting.standings.len());
        for standing in &sighting.standings {
            show_standing(reply, standing, sight);
        }
        field_or_null(reply, "host", host.as_deref().map(str::as_bytes));
        reply.bulk(b"clients");
        OwnerView { sight, scripts: &self.scripts }.clients(reply, &requests);
    }

    async fn load_users(&self) -> Result<(), String> {
        let users = Arc::clone(&self.users);
        let has_password = !self.running.current().listen.credentials.is_none();
        let read = move || users.read_file(has_password).inspect(|_| users.warn_of_invisible_characters());
        let read = tokio::task::spawn_blocking(read).await.unwrap_or_else(|error| Err(error.to_string()));
        let wanted = read.map_err(|problems| error_reply::acl::not_loaded(&problems))?;
        // Another weft may have what the file takes away, even if this one has not.
        self.revocation.ensure_alone().await?;
        self.users.replace(wanted);
        Ok(())
    }

    async fn save_users(&self) -> Result<(), String> {
        let users = Arc::clone(&self.users);
        let has_written_password = self.running.has_written_password();
        let saved = tokio::task::spawn_blocking(move || users.save(has_written_password)).await;
        saved.unwrap_or_else(|error| Err(error.into())).map_err(|error| {
            tracing::warn!(%error, "the users were not saved");
            error_reply::acl::NOT_SAVED.to_owned()
        })
    }
}

fn confirm(reply: &mut ReplyWriter<'_>, result: Result<(), String>) {
    match result {
        Ok(()) => reply.simple("OK"),
        Err(text) => reply.error(&text),
    }
}

fn settings(reply: &mut ReplyWriter<'_>, reloaded: &Reloaded) {
    reply.map(2);
    for (title, names) in [("changed", &reloaded.changed), ("kept", &reloaded.kept)] {
        text(reply, title);
        reply.array(names.len());
        names.iter().for_each(|name| text(reply, name));
    }
}

fn list(reply: &mut ReplyWriter<'_>, overview: &Overview, sight: &Sight) {
    reply.map(2 + usize::from(!overview.unvouched.is_empty()));
    reply.bulk(b"complete");
    reply.integer(i64::from(overview.complete));
    reply.bulk(b"transactions");
    reply.array(overview.transactions.len());
    for sighting in &overview.transactions {
        let is_torn = sighting.decision() == Decision::Torn;
        let (keys, hidden) = visible(sighting.standings.iter().filter(|_| is_torn), KeyLock::is_exclusive, sight);
        reply.map(6 + usize::from(is_torn) + usize::from(hidden > 0));
        head(reply, sighting);
        reply.bulk(b"participants");
        reply.map(sighting.standings.len());
        for standing in &sighting.standings {
            text(reply, &standing.participant.to_string());
            reply.bulk(state(standing));
        }
        if is_torn {
            reply.bulk(b"keys");
            reply.array(keys.len());
            keys.iter().for_each(|lock| reply.bulk(&lock.key));
        }
        hidden_keys(reply, hidden);
    }
    if !overview.unvouched.is_empty() {
        reply.bulk(b"unvouched");
        reply.array(overview.unvouched.len());
    }
    for (shard, span) in &overview.unvouched {
        reply.map(3);
        field(reply, "shard", shard);
        for (name, unix_ms) in [("from-ms", span.from_ms), ("until-ms", span.until_ms)] {
            text(reply, name);
            reply.integer(unix_ms.try_into().unwrap_or(i64::MAX));
        }
    }
}

/// The `wanted` keys of `standings` that are in `sight`, and how many are not.
fn visible<'a>(
    standings: impl IntoIterator<Item = &'a ParticipantView>,
    wanted: fn(&KeyLock) -> bool,
    sight: &Sight,
) -> (Vec<&'a KeyLock>, i64) {
    let (mut keys, mut hidden) = (Vec::new(), 0);
    for (lock, db) in standings.into_iter().flat_map(ParticipantView::keys).filter(|(lock, _)| wanted(lock)) {
        if sight.has_key(&lock.key, Some(db)) { keys.push(lock) } else { hidden += 1 }
    }
    (keys, hidden)
}

/// The field that keeps an operator from taking some keys for all. It is there only if keys are `hidden`.
fn hidden_keys(reply: &mut ReplyWriter<'_>, hidden: i64) {
    if hidden > 0 {
        reply.bulk(b"hidden-keys");
        reply.integer(hidden);
    }
}

/// The fields that a listed transaction and a shown one have in common.
fn head(reply: &mut ReplyWriter<'_>, sighting: &TxnView) {
    field(reply, "tid", &sighting.tid.to_string());
    field(reply, "proxy", &format!("{:x}", sighting.tid.proxy));
    reply.bulk(b"age-ms");
    reply.integer(sighting.age_ms.try_into().unwrap_or(i64::MAX));
    reply.bulk(b"lease-left-ms");
    integer_or_null(reply, sighting.lease_left_ms());
    field(
        reply,
        "decision",
        match sighting.decision() {
            _ if sighting.standings.is_empty() => "unknown",
            Decision::Committed => "committed",
            Decision::Aborted => "aborted",
            Decision::Torn => "torn",
            Decision::Open => "open",
        },
    );
}

fn show_standing(reply: &mut ReplyWriter<'_>, standing: &ParticipantView, sight: &Sight) {
    let found = standing.found.as_ref();
    let record = found.map(|found| &found.record);
    let staged = record.and_then(|record| record.staged.as_ref());
    let (keys, hidden) = visible([standing], |_| true, sight);
    reply.map(8 + usize::from(hidden > 0));
    field(reply, "participant", &standing.participant.to_string());
    field(reply, "address", &standing.address);
    reply.bulk(b"state");
    reply.bulk(state(standing));
    reply.bulk(b"age-ms");
    integer_or_null(reply, record.filter(|record| record.state != State::Gone).map(|record| record.age_ms));
    reply.bulk(b"lease-ms");
    integer_or_null(reply, staged.and_then(|staged| staged.lease_ms.try_into().ok()));
    field(reply, "run-id", staged.map_or("", |staged| &staged.run_id));
    reply.bulk(b"keys");
    reply.array(keys.len());
    for lock in keys {
        reply.array(2);
        reply.bulk(&lock.key);
        reply.bulk(match lock.mode {
            LockMode::Shared => b"shared",
            LockMode::Exclusive => b"exclusive",
            LockMode::ExclusiveAbsent => b"exclusive-absent",
        });
    }
    let commands = found.map_or(&[][..], |found| &found.commands);
    reply.bulk(b"commands");
    reply.array(commands.len());
    commands.iter().for_each(|name| reply.bulk(name));
    hidden_keys(reply, hidden);
}

/// A participant's state in one word.
fn state(standing: &ParticipantView) -> &'static [u8] {
    match standing.found.as_ref().map(|found| &found.record.state) {
        Some(State::Prepared) => b"prepared",
        Some(State::Committed(_)) => b"committed",
        Some(State::Aborted) if standing.found.as_ref().is_some_and(|found| found.record.is_torn()) => b"lost",
        Some(State::Aborted) => b"aborted",
        Some(State::Gone) => b"gone",
        None => b"unreachable",
    }
}

fn outcome(resolution: Resolution) -> &'static str {
    match resolution {
        Resolution::Committed => "committed",
        Resolution::Aborted => "aborted",
        Resolution::Unknown => "unknown",
        Resolution::Unresolved => "unresolved",
    }
}

fn field(reply: &mut ReplyWriter<'_>, name: &str, value: &str) {
    text(reply, name);
    text(reply, value);
}

fn field_or_null(reply: &mut ReplyWriter<'_>, name: &str, value: Option<&[u8]>) {
    text(reply, name);
    match value {
        Some(value) => reply.bulk(value),
        None => reply.null(),
    }
}

fn text(reply: &mut ReplyWriter<'_>, text: &str) {
    reply.bulk(text.as_bytes());
}

fn integer_or_null(reply: &mut ReplyWriter<'_>, value: Option<i64>) {
    match value {
        Some(value) => reply.integer(value),
        None => reply.null(),
    }
}
