//! The attempts of XREAD and XREADGROUP.
//!
//! XREAD takes nothing away, so its clients read independently. A consumer in XREADGROUP leaves new entries to the consumers of its group
//! that blocked before it.
//!
//! If a stream's shard is away when XREAD begins, `$` has no position. The client gets `UNAVAILABLE` when that stream turns out to have
//! entries. XREAD still reads from a shard that refuses only writes. XREADGROUP with CLAIM keeps no order among clients.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::pin::pin;

use bytes::Bytes;
use futures::future::join;
use tokio::time::{Instant, timeout};
use weft_redis::resp::{Request, ServerError, Value, error_reply, is_error};
use weft_txn::ExecError;

use super::SERVING_MAX;
use super::attempt::Attempt;
use super::form::{self, Form, Operation, is_nothing};
use super::store::{Store, is_transient, read_each};
use super::waiters::Family;

impl Attempt<'_> {
    /// Reads the client's streams. `None` if they have no entries for it.
    pub(super) async fn read_streams(&mut self) -> Result<Option<Bytes>, ExecError> {
        if !self.client.has_waited() || unresolved(&self.client.form).is_empty() {
            let reply = self.read_entries().await?;
            self.client.is_inconclusive |= !unresolved(&self.client.form).is_empty();
            return Ok(reply);
        }
        let resolved = resolve_last_ids(self.store, &mut self.client.form, Moment::Later).await;
        if !unresolved(&self.client.form).is_empty() {
            self.fail(ExecError::Unreachable);
        }
        // The other streams serve the client first. In the non-blocking form, a `$` yields no entries.
        self.client.streams_digest = None;
        match self.read_entries().await? {
            None => resolved.map(|_| None),
            reply => Ok(reply),
        }
    }

    async fn read_entries(&mut self) -> Result<Option<Bytes>, ExecError> {
        if self.client.streams_digest.is_some() && !self.client.is_timed_out() && !self.may_have_changed().await {
            return Ok(None);
        }
        let is_consumer = self.client.form.group.is_some();
        let has_turn = if is_consumer { self.consumer_turns().await } else { self.is_usable.clone() };
        self.client.streams_digest.get_or_insert_default();

        let Operation::Read(request) = &self.client.form.operation else { return Ok(None) };
        // A first attempt must report a missing group, also for the streams whose entries it leaves to other consumers.
        let checks_others = is_consumer && !self.client.has_waited() && has_turn.contains(&false);
        let mut request = if checks_others { form::sparing(request, &has_turn) } else { request.clone() };
        let is_included = if checks_others { &self.is_usable } else { &has_turn };
        let keys = self.client.keys_at(&indexes_of(is_included));
        if keys.len() < is_included.len() {
            if keys.is_empty() {
                return Ok(None);
            }
            request = form::narrowed(&request, is_included);
        }

        let result = if self.client.is_xread() { self.xread(&request, &keys).await } else { self.xreadgroup(&request, &keys).await };
        if matches!(result.as_ref().map_err(ExecError::cause), Err(ExecError::Refused(error)) if is_transient(error)) {
            // A request for each key marks the shard that refuses as unhealthy.
            self.are_streams(&keys).await;
        }
        let reply = if checks_others { form::without_empty_streams(result?, self.client.proto) } else { result? };
        if !is_nothing(&reply) {
            return Ok(Some(reply));
        }
        if is_consumer {
            self.client.ticket.found_nothing(&has_turn);
        }
        Ok(None)
    }

    /// Sends an XREAD of `keys`. A key that has changed its type while the client waits does not hide the entries of the others.
    async fn xread(&self, request: &Request, keys: &[Bytes]) -> Result<Bytes, ExecError> {
        let error = match self.store.unless_stalled(keys, pin!(self.send(request))).await {
            Ok(error) | Err(ExecError::Refused(error)) if ServerError::WrongType.matches(&error) && self.client.has_waited() => error,
            result => return result,
        };
        let is_stream = read_each(keys, async |key| Some(self.is_stream(key).await)).await;
        if !is_stream.contains(&true) {
            return Ok(error);
        }
        let request = form::narrowed(request, &is_stream);
        self.store.unless_stalled(keys, pin!(self.send(&request))).await
    }

    /// Sends an XREADGROUP of `keys`. It is never cancelled, because it changes its group.
    async fn xreadgroup(&self, request: &Request, keys: &[Bytes]) -> Result<Bytes, ExecError> {
        // The streams may exist when the command begins, and be gone when its first attempt reaches them.
        let existed = async { self.client.has_waited() || self.are_streams(keys).await };
        let (existed, probed) = join(existed, self.store.probe(keys)).await;
        probed?;
        if self.is_abandoned() {
            return Err(ExecError::Late);
        }
        let reply = self.send(request).await?;
        // Before 7.2, a server has special errors for a blocked client whose stream or group is deleted.
        let is_missing = ServerError::NoGroup.matches(&reply) || ServerError::WrongType.matches(&reply);
        if is_missing && existed && !self.blocking.is_since_7_2() {
            if !self.are_streams(keys).await {
                return Err(ExecError::Rejected(error_reply::STREAM_GONE.to_owned()));
            }
            if self.client.has_waited() {
                return Err(ExecError::Rejected(error_reply::GROUP_GONE.to_owned()));
            }
        }
        Ok(reply)
    }

    /// Whether reading the streams is worthwhile. It compares their last entries with those of the last poll, without a lock check.
    async fn may_have_changed(&mut self) -> bool {
        let store = self.store;
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        let is_consumer = self.client.form.group.is_some();
        let keys = self.client.keys_at(&self.usable());
        let reads = read_each(&keys, async |key| Some(hasher.hash_one(store.last_entry(key, false).await.ok()?)));
        let entries = tokio::select! {
            biased;
            entries = reads => entries,
            // One shard may hang while other consumers wait behind this one at the streams of other shards. The timeout covers a stream
            // that the last attempt left out because its shard was late: no second notification comes for it.
            _ = timeout(SERVING_MAX, self.client.ticket.woken()), if is_consumer => {
                self.client.streams_digest = None;
                return true;
            }
        };
        let is_read_due = self.client.attempts.is_multiple_of(POLLS_PER_READ);
        if entries.len() < keys.len() {
            self.client.is_inconclusive = true;
            return is_consumer && is_read_due;
        }
        let digest = hasher.hash_one(entries);
        self.client.streams_digest.replace(digest) != Some(digest) || is_read_due
    }

    /// For each stream, whether this consumer may take its entries now. At the consumer's timeout, those ahead of it read first.
    async fn consumer_turns(&mut self) -> Vec<bool> {
        let indexes = 0..self.is_usable.len();
        if !self.client.has_waited() {
            return indexes.map(|index| self.is_usable[index] && !self.client.ticket.is_behind_starved(index)).collect();
        }
        // A writer may have woken the consumer during its poll.
        self.tokens.add(self.client.ticket.tokens());
        let mut behind = self.usable();
        behind.retain(|index| !self.client.ticket.is_next_at(*index));
        if !behind.is_empty() && self.client.is_timed_out() {
            let deadline = Instant::now() + SERVING_MAX;
            self.wait_for_clients_ahead(&behind, deadline).await;
            // Unless they have read the streams, this consumer has to, because nil would say that those have no entries.
            let is_doubtful = behind.iter().any(|index| self.store.is_suspect(&self.client.form.keys[*index]));
            self.client.skips_queues = is_doubtful || Instant::now() >= deadline;
        }
        let mut has_turn: Vec<bool> = indexes.map(|index| self.is_usable[index] && self.client.has_turn_at(index)).collect();
        self.skip_late_shards(&mut has_turn).await;
        has_turn
    }

    /// Gives up the turns at shards that do not answer soon. They would keep the entries of other shards from this consumer, and from
    /// those behind it.
    async fn skip_late_shards(&mut self, has_turn: &mut [bool]) {
        let store = self.store;
        let indexes = indexes_of(has_turn);
        let keys = self.client.keys_at(&indexes);
        if has_turn.len() == 1 && !keys.iter().any(|key| store.is_suspect(key)) {
            return;
        }
        let was_woken = self.client.streams_digest.is_none() && !self.client.is_timed_out();
        let limit = if was_woken { self.client.shard_timeout } else { SERVING_MAX };
        let types = read_each(&keys, async |key| Some(timeout(limit, store.type_hint(key)).await)).await;
        if types.iter().any(Result::is_err) {
            // This digest matches no entries, so the consumer reads again as soon as all shards answer a poll.
            self.client.streams_digest = Some(0);
            self.client.shard_timeout = (self.client.shard_timeout * 2).min(SERVING_MAX);
        }
        for (index, reply) in indexes.into_iter().zip(types) {
            has_turn[index] = matches!(reply, Ok(Some(reply)) if reply.starts_with(b"+"));
            if !has_turn[index] {
                self.fail(ExecError::Unreachable);
            }
        }
    }

    async fn are_streams(&self, keys: &[Bytes]) -> bool {
        !read_each(keys, async |key| Some(self.is_stream(key).await)).await.contains(&false)
    }

    async fn is_stream(&self, key: &Bytes) -> bool {
        self.store.type_hint(key).await.is_some_and(|reply| reply == Family::Stream.type_reply())
    }
}

/// When weft reads the last IDs of an XREAD's streams.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Moment {
    Request,
    /// An entry may have been added since the request, so only an empty stream tells what `$` has meant.
    Later,
}

/// Replaces each `$` of an XREAD by the last ID of its stream, so that all attempts read from the same position. A stream whose shard does
/// not answer keeps its `$`. Returns whether an ID was replaced.
pub(super) async fn resolve_last_ids(store: Store<'_>, form: &mut Form, moment: Moment) -> Result<bool, ExecError> {
    let unresolved = unresolved(form);
    let Operation::Read(request) = &mut form.operation else { return Ok(false) };
    if unresolved.is_empty() {
        return Ok(false);
    }
    let first_id = request.argc() - form.keys.len();
    let keys: Vec<Bytes> = unresolved.iter().map(|index| form.keys[*index].clone()).collect();
    let last_entry = async |key: &Bytes| match moment {
        Moment::Request => Some(store.last_entry_despite_pause(key).await),
        Moment::Later => Some(store.last_entry(key, store.is_strict()).await),
    };
    let replies = read_each(&keys, last_entry).await;
    let mut args: Vec<Bytes> = (0..request.argc()).map(|index| request.arg_bytes(index)).collect();
    let mut result = Ok(false);
    for (index, reply) in unresolved.into_iter().zip(replies) {
        match reply {
            // The attempt meets these errors again, and handles them.
            Err(ExecError::Unreachable | ExecError::Rejected(_)) => {}
            Ok(error) | Err(ExecError::Refused(error)) if is_transient(&error) => {}
            Err(error) => result = Err(error),
            Ok(error) if is_error(&error) => result = Err(ExecError::Refused(error)),
            Ok(entries) if moment == Moment::Later && !is_nothing(&entries) => {
                result = Err(ExecError::Rejected(error_reply::LAST_ID_UNKNOWN.to_owned()));
            }
            Ok(entries) => {
                args[first_id + index] = first_entry_id(&entries).unwrap_or(Bytes::from_static(b"0-0"));
                result = result.and(Ok(true));
            }
        }
    }
    *request = Request::new(&args);
    result
}

/// The indexes of the streams for which an XREAD still has `$`.
fn unresolved(form: &Form) -> Vec<usize> {
    match &form.operation {
        Operation::Read(request) if request.arg(0).eq_ignore_ascii_case(b"XREAD") => {
            let first_id = request.argc() - form.keys.len();
            (0..form.keys.len()).filter(|index| request.arg(first_id + index) == b"$").collect()
        }
        _ => Vec::new(),
    }
}

fn first_entry_id(entries: &Bytes) -> Option<Bytes> {
    let entries = Value::parse(entries).ok()?;
    entries.items()?.first()?.items()?.first()?.text().cloned()
}

/// The indexes of the `flags` that are set.
fn indexes_of(flags: &[bool]) -> Vec<usize> {
    (0..flags.len()).filter(|index| flags[*index]).collect()
}

/// After this many polls, a client reads its streams even if no entry was added, because consumer groups change too.
const POLLS_PER_READ: u32 = 16;
