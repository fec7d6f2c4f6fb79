//! One participant, one phase (protocol §3): lock check and commands in one atomic step, without a record.
//!
//! These functions carry out the [paths](crate::protocol::path) that need more than a session's window: a wait, or a leased connection.

pub(super) mod full;
pub(super) mod migrating;

use std::time::Duration;

use bytes::Bytes;
use weft_redis::resp::{EXEC, Info, MULTI, Proto, Request, ServerError, elements, is_error};
use weft_shards::topology::rights;
use weft_shards::upstream::{Leased, UpstreamError, call_armed};

use crate::outcome::ExecError;
use crate::protocol::lock::named;
use crate::protocol::snapshot::{Found, Snapshot};
use crate::protocol::watch::ran_without_multi;
use crate::protocol::{Batch, LockKeys, Participant, Refused, Script, condition, guarded, memory, migration_guard};
use crate::shards::Shards;
use crate::shards::target::{Attempt, Redirect, Target};

/// One command without a lock check.
pub(super) async fn unguarded(target: &Target, proto: Proto, request: &Request, write: bool) -> Attempt<Bytes> {
    match target.call(proto, std::slice::from_ref(request)).await {
        Ok(mut replies) => settle(replies.pop().unwrap_or_default()),
        Err(error) => lost(error, write),
    }
}

/// A lock check alone: `exists` asks for the locks.
pub(super) async fn check(target: &Target, proto: Proto, exists: &Request) -> Attempt<()> {
    match unguarded(target, proto, exists, false).await {
        Attempt::Done(found) if found.as_ref() == b":0\r\n" => Attempt::Done(()),
        Attempt::Done(found) if found.first() == Some(&b':') => Attempt::Locked(None),
        Attempt::Done(error) => Attempt::Failed(ExecError::Refused(error)),
        other => other.map(drop),
    }
}

/// Commands that only read.
pub(super) async fn read(target: &Target, proto: Proto, batch: &Batch, wait: Duration) -> Attempt<Vec<Bytes>> {
    let locks = LockKeys::against(batch);
    match target.call(proto, &checked_transaction(&locks, batch)).await {
        Ok(replies) if replies.iter().any(|reply| ServerError::Oom.matches(reply)) => {
            Box::pin(read_watching(target, proto, batch, wait)).await
        }
        Ok(replies) => checked_replies(&replies, batch),
        // A read changes nothing.
        Err(error) => lost(error, false),
    }
}

/// Reads at a server that is out of memory and refuses all commands behind MULTI: a snapshot, which need not wait for other participants.
async fn read_watching(target: &Target, proto: Proto, batch: &Batch, wait: Duration) -> Attempt<Vec<Bytes>> {
    let mut leased = match target.lease(proto, wait).await {
        Ok(leased) => leased,
        Err(error) => return lost(error, false),
    };
    let (mut snapshot, mut requests) = (Snapshot::default(), Vec::new());
    snapshot.add(batch, &mut requests);
    let first = requests.len();
    requests.extend(snapshot.last_look().into_iter().cloned());
    leased.set_watching(true);
    let mut replies = match leased.call(&requests).await {
        Ok(replies) => replies,
        Err(error) => return lost(error, false),
    };
    leased.set_watching(false);
    match (Found::of(&replies.split_off(first)), snapshot.values(replies)) {
        (_, Err(error)) | (Found::Moved(error), _) => refused(error),
        (Found::Unchanged, Ok(values)) => Attempt::Done(values),
        (Found::Changed | Found::Locked, _) => Attempt::Locked(None),
    }
}

/// Sends the commands through the write batcher of a static shard. `None` if it is not ready, or did not carry them out.
pub(super) async fn batched(target: &Target, proto: Proto, batch: &Batch) -> Option<Attempt<Vec<Bytes>>> {
    let conn = target.write_batcher(proto).filter(|conn| conn.is_ready())?;
    let requests: Vec<Request> = batch.commands.iter().map(|command| command.request.clone()).collect();
    match call_armed(&conn, &requests).await {
        Ok(replies) => replies.map(Attempt::Done),
        Err(error) => Some(lost(error, true)),
    }
}

/// Commands whose replies survive Lua.
pub(super) async fn scripted(target: &Target, proto: Proto, batch: &Batch) -> Attempt<Vec<Bytes>> {
    match target.eval(proto, Script::Guarded, &guarded::request(batch, proto)).await {
        Ok(reply) if ServerError::Oom.matches(&reply) && memory::needs_no_memory(batch) => full::scripted(target, proto, batch).await,
        Ok(reply) => guarded_answer(&reply, batch),
        Err(error) => lost(error, true),
    }
}

/// Reads the answer to the guarded script over `batch`.
pub fn guarded_answer(reply: &Bytes, batch: &Batch) -> Attempt<Vec<Bytes>> {
    match guarded::answer(reply, &batch.commands) {
        Ok(guarded::Answer::Done(replies)) => Attempt::Done(replies),
        Ok(guarded::Answer::Locked(locked)) => Attempt::Locked(Some(locked)),
        Ok(guarded::Answer::Unmet(unmet)) => Attempt::Failed(ExecError::Unmet(unmet)),
        Err(refusal) if refusal.kind == Refused::Malformed => Attempt::Failed(ExecError::OutcomeUnknown),
        Err(_) => refused(reply.clone()),
    }
}

/// Any commands, natively.
pub(super) async fn native(shards: &Shards, target: &Target, proto: Proto, batch: &Batch) -> Attempt<Vec<Bytes>> {
    let mut leased = match target.lease(proto, shards.config.lock_wait_timeout).await {
        Ok(leased) => leased,
        Err(error) => return lost(error, false),
    };
    if let ([only], true) = (&batch.commands[..], batch.keys.is_empty()) {
        // No lock concerns a command without keys, and it is atomic by itself. MULTI would even harm: without memory a server refuses every
        // script behind MULTI, but alone only scripts that write.
        return match leased.call(std::slice::from_ref(&only.request)).await {
            // A cluster redirects no command without keys. A script may make up this error, so the node is asked.
            Ok(replies) if replies.iter().any(|reply| ServerError::ReadOnly.matches(reply)) && is_replica(&mut leased).await => {
                Attempt::Redirected(Redirect::Refresh)
            }
            Ok(replies) => Attempt::Done(replies),
            Err(error) => lost(error, true),
        };
    }
    if let Err(refusal) = shards.refuse_without_multi(&batch.participant) {
        return Attempt::Failed(refusal);
    }
    match look(&mut leased, target.is_asking(), batch).await {
        Attempt::Done(()) => {}
        other => return other.map(|()| Vec::new()),
    }
    let reminded = migration_guard::reminded(&batch.participant, batch.commands.iter().map(|command| &command.request));
    match leased.call(&native_transaction(target.is_asking(), &batch.participant, reminded.iter().map(|(request, _)| request))).await {
        Ok(replies) => {
            leased.set_watching(false);
            let skipped = usize::from(target.is_asking());
            let replies = &replies[skipped..];
            match replies.iter().find(|reply| ServerError::Oom.matches(reply)) {
                Some(_) if memory::needs_no_memory(batch) => {
                    drop(leased);
                    full::scripted(target, proto, batch).await
                }
                Some(refusal) => refused(refusal.clone()),
                None => native_replies(replies, reminded.len()).map(|all| migration_guard::of_commands(&reminded, all).collect()),
            }
        }
        Err(error) => lost(error, true),
    }
}

async fn is_replica(leased: &mut Leased) -> bool {
    let replies = leased.call(&[Request::new(&["INFO", "replication"])]).await;
    replies.iter().flatten().any(|info| Info::new(info).has("role", "slave"))
}

/// The result of a lock check.
pub enum Look {
    /// No lock exists; the connection watches them.
    Free,
    /// At least one lock exists.
    Locked,
    /// The server answered something else.
    Other(Bytes),
}

impl Look {
    /// Reads the replies to [`LockKeys::watch_and_look`].
    pub fn of(replies: &[Bytes]) -> Self {
        match replies.iter().find(|reply| is_error(reply)) {
            Some(error) => Self::Other(error.clone()),
            None if replies.iter().any(|found| found == ":0\r\n") => Self::Free,
            None => Self::Locked,
        }
    }
}

/// Watches the locks of `batch` and the keys of its conditions on a leased connection, and then checks both.
async fn look(leased: &mut Leased, asking: bool, batch: &Batch) -> Attempt<()> {
    leased.set_watching(true);
    let (asking, conditions) = (asking.then(|| Request::new(&["ASKING"])), &batch.conditions);
    let watch = (!conditions.is_empty()).then(|| named(b"WATCH", conditions.iter().map(|condition| &condition.key)));
    let looks = Vec::from_iter(watch.into_iter().chain(LockKeys::lightly(batch).watch_and_look()));
    let (count, requests) = (looks.len(), looks.into_iter().chain(condition::probes(conditions).map(|probe| probe.request)));
    let Ok(replies) = leased.call(&Vec::from_iter(requests.flat_map(|request| asking.clone().into_iter().chain([request])))).await else {
        return Attempt::Redirected(Redirect::TryAgain);
    };
    let mut replies = replies.into_iter().skip(asking.iter().len()).step_by(1 + asking.iter().len());
    match (Look::of(&Vec::from_iter(replies.by_ref().take(count))), condition::first_unmet(conditions, &mut replies)) {
        (Look::Other(refusal), _) | (_, Err(refusal)) => refused(refusal),
        (Look::Locked, _) => Attempt::Locked(None),
        (Look::Free, Ok(None)) => Attempt::Done(()),
        // A write between two probes could make a condition seem unmet.
        (Look::Free, Ok(Some(unmet))) => match leased.call(&[&MULTI, &EXEC]).await {
            Ok(replies) if replies.last().is_some_and(|executed| executed == "*0\r\n") => Attempt::Failed(ExecError::Unmet(unmet)),
            _ => Attempt::Locked(None),
        },
    }
}

/// `MULTI, check, commands, EXEC`.
fn transaction<'a>(asking: bool, check: Option<Request>, commands: impl Iterator<Item = &'a Request>) -> Vec<Request> {
    let opening = asking.then(|| Request::new(&["ASKING"])).into_iter().chain([Request::new(&["MULTI"])]);
    opening.chain(check).chain(commands.cloned()).chain([Request::new(&["EXEC"])]).collect()
}

/// The same on a connection that watches the locks.
pub fn native_transaction<'a>(asking: bool, at: &Participant, commands: impl Iterator<Item = &'a Request> + Clone) -> Vec<Request> {
    transaction(asking, migration_guard::look(at, commands.clone()), commands)
}

/// `MULTI, EXISTS locks, commands, EXEC`.
pub(super) fn checked_transaction(locks: &LockKeys, batch: &Batch) -> Vec<Request> {
    transaction(false, Some(locks.exists()), batch.commands.iter().map(|command| &command.request))
}

/// Reads the replies to [`checked_transaction`]. [`Attempt::Locked`] also means that a key that the connection watches has changed.
pub(super) fn checked_replies(replies: &[Bytes], batch: &Batch) -> Attempt<Vec<Bytes>> {
    let [_, queued @ .., executed] = replies else { return Attempt::Failed(ExecError::Unreachable) };
    if let Some(error) = queued.iter().find(|reply| is_error(reply)) {
        return refused(error.clone());
    }
    match elements(executed) {
        Ok(Some(mut all)) if all.len() == batch.commands.len() + 1 => {
            let check = all.remove(0);
            if check.as_ref() == b":0\r\n" { Attempt::Done(all) } else { Attempt::Locked(None) }
        }
        Ok(None) => Attempt::Locked(None),
        _ => refused(executed.clone()),
    }
}

/// Reads the replies to a MULTI of `count` commands on a watching connection. weft's own commands come first, and their replies are
/// skipped. [`Attempt::Locked`]: a watched key has changed.
pub fn native_replies(replies: &[Bytes], count: usize) -> Attempt<Vec<Bytes>> {
    let [multi, queued @ .., executed] = replies else { return Attempt::Failed(ExecError::OutcomeUnknown) };
    if queued.iter().any(|queued| ran_without_multi(multi, queued)) {
        rights::doubt();
        return Attempt::Failed(ExecError::OutcomeUnknown);
    }
    if let Some(error) = queued.iter().find(|reply| is_error(reply)) {
        return refused(error.clone());
    }
    match elements(executed) {
        Ok(Some(mut all)) if all.len() == queued.len() && count <= all.len() => Attempt::Done(all.split_off(all.len() - count)),
        Ok(Some(_)) => Attempt::Failed(ExecError::OutcomeUnknown),
        Ok(None) => Attempt::Locked(None),
        Err(_) => refused(executed.clone()),
    }
}

/// A single reply, or a redirect.
fn settle(reply: Bytes) -> Attempt<Bytes> {
    match Redirect::parse(&reply) {
        Some(redirect) => Attempt::Redirected(redirect),
        None => Attempt::Done(reply),
    }
}

/// A server's error: nothing was carried out.
pub(super) fn refused<T>(reply: Bytes) -> Attempt<T> {
    match Redirect::parse(&reply) {
        Some(redirect) => Attempt::Redirected(redirect),
        None => Attempt::Failed(ExecError::Refused(reply)),
    }
}

/// The result for a request without a reply. `write`: it may have changed data.
pub(super) fn lost<T>(error: UpstreamError, write: bool) -> Attempt<T> {
    match error {
        UpstreamError::NotSent => Attempt::Failed(ExecError::Unreachable),
        UpstreamError::MaybeApplied if write => Attempt::Failed(ExecError::OutcomeUnknown),
        UpstreamError::MaybeApplied => Attempt::Redirected(Redirect::TryAgain),
    }
}
