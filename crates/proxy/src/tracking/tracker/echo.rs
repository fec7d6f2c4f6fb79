//! With NOLOOP, a client gets no *echo*: no invalidation for a change that its own script has made.
//!
//! A client that prolongs and reads its key at each invalidation would never come to rest. But a shard does not report who has changed a
//! key. So weft drops the reports that arrive around the script, and compares fingerprints of the keys to find what others did meanwhile:
//!
//! 1. If the client may have cached a key, weft takes a fingerprint, and waits for the reports of all earlier changes. These count.
//! 2. The script runs between two more fingerprints, in one atomic step.
//! 3. weft waits for the reports up to here, drops them, and takes the last fingerprint. Later reports count again.
//!
//! The client is told of a key unless its first two fingerprints are equal, and its last two are. So it is whenever anything fails.
//!
//! This covers scripts, EXPIRE and its relatives, and transactions that also read and have no watch or condition, within one participant.
//! Their values may have up to 16 KiB. Such writes of tracked keys run alone, in up to seven round trips.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::LazyLock;

use bytes::Bytes;
use tokio::time::timeout;
use weft_redis::command;
use weft_redis::resp::{Proto, Request, elements};
use weft_routing::route::{self, Place, Routed, Routing};
use weft_settings::threshold::Threshold;
use weft_shards::upstream::call;
use weft_txn::{ExecError, Executed, Transaction};

use super::{Kind, State, Tracker};

/// The keys that a request may write, and whose changes its client would be told of.
pub(crate) struct Echo {
    client: u64,
    place: Place,
    keys: Vec<Bytes>,
    /// The client may have read one of them before this request.
    is_cached: bool,
}

impl Tracker {
    /// The echo that `commands` would have for client `id`, if one participant has all of them.
    pub(crate) fn echo(&self, id: u64, commands: &[Routed]) -> Option<Echo> {
        let place = commands.first()?.place;
        let state = self.state.borrow();
        let deferred = state.clients.get(&id)?.deferred.as_ref()?;
        let written = BTreeSet::from_iter(commands.iter().flat_map(Routed::written).map(|(_, key)| key));
        let keys = Vec::from_iter(written.into_iter().filter(|key| state.tells(id, key)).map(Bytes::copy_from_slice));
        let is_cached = state.undeclared.contains_key(&id) || keys.iter().any(|key| !deferred.first_read.contains(key));
        let fits = (1..=KEYS_MAX).contains(&keys.len()) && commands.iter().all(|command| command.place == place);
        fits.then_some(Echo { client: id, place, keys, is_cached })
    }

    /// Runs `commands` in one step, as an EXEC if `is_exec`, without their `echo`. `None`: nothing has run, and they have to go as usual.
    pub(crate) async fn without_echo(
        &self,
        echo: Echo,
        commands: &[Routed],
        proto: Proto,
        is_exec: bool,
    ) -> Result<Option<Vec<Bytes>>, ExecError> {
        let topology = self.upstreams.version();
        let Some(question) = self.question(&echo) else { return Ok(None) };
        let mut first = None;
        if echo.is_cached {
            first = Some(self.ask(&question).await);
            // Valkey may report a change one turn of its event loop later.
            if !(self.catch_up(echo.place).await && self.catch_up(echo.place).await) {
                return Ok(None);
            }
        }
        let untold = self.untold(&echo);

        let mut all = vec![question.clone()];
        all.extend_from_slice(commands);
        all.push(question.clone());
        let executed = match is_exec {
            true => Box::pin(self.engine.execute_with_scripts(Transaction::of(all), proto)).await,
            false => Box::pin(self.engine.batch_with_scripts(&all, proto)).await.map(Executed::Replies),
        };
        let replies = match executed {
            Ok(Executed::Replies(replies)) => replies,
            Ok(Executed::WatchBroken) | Err(ExecError::Refused(_)) => return Ok(None),
            Err(error) => return Err(error),
        };
        let [before, own @ .., after] = &replies[..] else { return Err(ExecError::OutcomeUnknown) };

        // After a slot has moved, another node reports its keys.
        if self.catch_up(echo.place).await && self.upstreams.version() == topology {
            self.drop_reports(echo.client, &untold);
            let last = self.ask(&question).await;
            let mut changed = differing(&echo.keys, after, &last);
            changed.extend(first.iter().flat_map(|first| differing(&echo.keys, first, before)));
            self.invalidate_now(echo.client, &changed);
        }
        Ok(Some(own.to_vec()))
    }

    /// Whether client `id` may be told of a change to `key`.
    pub(in crate::tracking) fn may_tell(&self, id: u64, key: &[u8]) -> bool {
        let state = self.state.borrow();
        state.tells(id, key) || state.undeclared.contains_key(&id)
    }

    /// The command that answers the fingerprints of the keys of `echo`.
    fn question(&self, echo: &Echo) -> Option<Routed> {
        let count = echo.keys.len().to_string();
        let mut words = vec![b"EVAL_RO", FINGERPRINTS.as_bytes(), count.as_bytes()];
        words.extend(echo.keys.iter().map(|key| &key[..]));
        let request = Request::new(&words);
        match route::route(&self.upstreams.map(), echo.place.db, command::lookup(&request).ok()?, &request) {
            Ok(Routing::One(routed)) => Some(Routed { place: echo.place, reach: route::Reach::Keys, ..routed }),
            _ => None,
        }
    }

    /// The answer to `question`, whatever is locked. Empty if the shard gives none.
    async fn ask(&self, question: &Routed) -> Bytes {
        let Some(node) = self.upstreams.primary(question.place.shard) else { return Bytes::new() };
        let conn = node.shared(question.place.db, Proto::Resp2);
        let replies = timeout(PATIENCE.duration(), call(&conn, &[question.request.bytes()])).await;
        replies.into_iter().flatten().flatten().next().unwrap_or_default()
    }

    /// Waits until the shard of `place` has reported all changes so far. False if it does not.
    async fn catch_up(&self, place: Place) -> bool {
        let Some(node) = self.upstreams.primary(place.shard) else { return false };
        let marker = self.feeds.borrow().iter().find(|(other, _)| Rc::ptr_eq(other, &node)).map(|(_, feed)| feed.mark());
        let Some(marker) = marker else { return false };
        matches!(timeout(PATIENCE.duration(), marker).await, Ok(Ok(())))
    }

    /// The keys of `echo` for which no invalidation is held back.
    fn untold(&self, echo: &Echo) -> Vec<Bytes> {
        let state = self.state.borrow();
        let deferred = state.clients.get(&echo.client).and_then(|client| client.deferred.as_ref());
        echo.keys.iter().filter(|key| deferred.is_some_and(|deferred| !deferred.keys.contains(*key))).cloned().collect()
    }

    /// Drops the invalidations of `keys` that are held back for client `id`, and tracks these keys again.
    fn drop_reports(&self, id: u64, keys: &[Bytes]) {
        let mut state = self.state.borrow_mut();
        let Some(client) = state.clients.get_mut(&id) else { return };
        if let Some(deferred) = &mut client.deferred {
            deferred.keys.retain(|key| !keys.contains(key));
        }
        if client.terms.kind != Kind::Broadcast {
            for key in keys {
                state.table.insert(key, id);
            }
            self.count(&mut state);
        }
    }
}

impl State {
    /// Whether client `id` would be told of a change to `key`.
    fn tells(&self, id: u64, key: &[u8]) -> bool {
        self.table.has(key, id) || self.prefixes.iter().any(|(prefix, clients)| key.starts_with(prefix) && clients.contains(&id))
    }
}

/// Those of `keys` that do not have the same fingerprint in `one` answer and the `other`.
fn differing(keys: &[Bytes], one: &Bytes, other: &Bytes) -> Vec<Bytes> {
    let [one, other] = [one, other].map(|answer| elements(answer).ok().flatten().unwrap_or_default());
    let is_same = |index: usize| one.get(index).is_some_and(|print| print.starts_with(b"$") && Some(print) == other.get(index));
    keys.iter().enumerate().filter(|(index, _)| !is_same(*index)).map(|(_, key)| key.clone()).collect()
}

static FINGERPRINTS: LazyLock<String> =
    LazyLock::new(|| include_str!("fingerprints.lua").lines().filter(|line| !line.starts_with("--")).collect::<Vec<_>>().join("\n"));

const KEYS_MAX: usize = 16;

/// A client's reply waits no longer for a shard's reports or fingerprints.
const PATIENCE: Threshold = Threshold::from_millis(500);
