//! Which scripts get a sandbox of their own at a shard, in place of the [runner].
//!
//! A server keeps a text that it has compiled, counts it towards `maxmemory`, and has no command that drops a single one. Other proxies
//! load theirs too, and so did this one before its restart. So only the server knows how much of the budget is used. weft asks it for the
//! size of its script cache, and loads the sandbox at once if that fits. Each worker loads one at a time, so it can exceed the budget only
//! by that one.
//!
//! Scripts with few calls get the smaller part of the budget. So generated texts cannot keep a busy script in the runner.
//!
//! The budgets are an eighth and a quarter of `maxmemory`. A transaction that brings its texts leaves a second form of its sandbox in the
//! cache.

use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use foldhash::HashMap;
use tokio::time::timeout;
use weft_redis::resp::{Info, Proto, Request, is_error};
use weft_routing::slot_map::ShardId;
use weft_settings::threshold::Threshold;
use weft_shards::upstream::read_node;
use weft_txn::Shards;
use weft_txn::protocol::lua_text::digest;

use super::runner;

/// How often a script has run in the runner, and which shards have its own sandbox.
#[derive(Debug)]
pub(super) struct Demand(Mutex<Counts>);

#[derive(Debug)]
struct Counts {
    calls: usize,
    /// From so many calls on, weft asks a shard for room.
    first_due: usize,
    shards: HashMap<ShardId, Standing>,
}

/// What a shard has answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Standing {
    Loaded,
    /// It had no room. weft asks again when the script has so many calls.
    DueAt(usize),
}

impl Demand {
    /// For the script `source`, before its first call.
    pub(super) fn new(source: &[u8]) -> Self {
        Self(Mutex::new(Counts { calls: 0, first_due: runner::calls_max(source), shards: HashMap::default() }))
    }

    /// Counts a call in the runner.
    pub(super) fn count_call(&self) {
        self.lock().calls += 1;
    }

    /// Whether `shard` has got the script's own sandbox.
    pub(super) fn is_loaded_at(&self, shard: ShardId) -> bool {
        self.lock().shards.get(&shard) == Some(&Standing::Loaded)
    }

    /// Whether it is time to ask `shard` for room.
    pub(super) fn is_due_at(&self, shard: ShardId) -> bool {
        let counts = self.lock();
        match counts.shards.get(&shard) {
            None => counts.calls >= counts.first_due,
            Some(Standing::DueAt(calls)) => counts.calls >= *calls,
            Some(Standing::Loaded) => false,
        }
    }

    /// Records the answer of `shard`.
    pub(super) fn note(&self, shard: ShardId, is_loaded: bool) {
        let mut counts = self.lock();
        let standing = if is_loaded { Standing::Loaded } else { Standing::DueAt((counts.calls + 1).next_multiple_of(BUSY_CALLS)) };
        counts.shards.insert(shard, standing);
    }

    fn is_busy(&self) -> bool {
        self.lock().calls >= BUSY_CALLS
    }

    fn lock(&self) -> MutexGuard<'_, Counts> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Loads the own sandboxes of one worker.
#[derive(Default)]
pub(crate) struct Loader {
    turn: tokio::sync::Mutex<()>,
}

impl Loader {
    /// Loads `text` at `shard` if it fits the budget, and records that in `demand`. During another load this does nothing, and the script
    /// stays due.
    pub(super) async fn load(&self, shards: &Shards, shard: ShardId, demand: &Demand, text: impl FnOnce() -> Bytes) {
        let Ok(_turn) = self.turn.try_lock() else { return };
        if !shards.is_well(shard) {
            return;
        }
        let text = text();
        let is_loaded = timeout(LOAD_TIME_MAX.duration(), load_if_fits(shards, shard, &text, demand.is_busy())).await;
        if let Ok(Some(is_loaded)) = is_loaded {
            demand.note(shard, is_loaded);
        }
    }
}

/// Returns whether `shard` has `text` afterwards, or `None` if it has not answered.
async fn load_if_fits(shards: &Shards, shard: ShardId, text: &[u8], is_busy: bool) -> Option<bool> {
    let node = shards.upstreams.primary(shard)?;
    let questions = [Request::new(&["SCRIPT", "EXISTS", &digest(text)]), Request::new(&["INFO", "memory"])];
    let answers = read_node(&node, 0, Proto::Resp2, &questions).await.ok()?;
    let [exists, info] = &answers[..] else { return None };
    if exists == "*1\r\n:1\r\n" {
        return Some(true);
    }
    if !fits(Info::new(info), text.len(), is_busy) {
        return Some(false);
    }
    let load = Request::new(&[&b"SCRIPT"[..], b"LOAD", text]);
    let replies = read_node(&node, 0, Proto::Resp2, &[load]).await.ok()?;
    Some(!is_error(replies.first()?))
}

/// Whether the server that has answered `info` has room for a text of so many `bytes`. One that does not tell takes only busy scripts.
fn fits(info: Info<'_>, bytes: usize, is_busy: bool) -> bool {
    // The size of Lua's heap would be more exact, but it includes garbage.
    let Some(cached) = info.number::<usize>("used_memory_scripts") else { return is_busy };
    let memory_max = info.number::<usize>("maxmemory").filter(|bytes| *bytes > 0).unwrap_or(usize::MAX);
    let budget = if is_busy { BUSY_BYTES_MAX.min(memory_max / 4) } else { BYTES_MAX.min(memory_max / 8) };
    cached.saturating_add(bytes) <= budget / MEMORY_PER_TEXT_BYTE
}

/// A script with so many calls may use the whole budget.
const BUSY_CALLS: usize = 1000;

/// The budgets at a server with much memory: for any script, and for busy ones.
const BYTES_MAX: usize = 16 << 20;
const BUSY_BYTES_MAX: usize = 256 << 20;

/// The memory of a cached sandbox, with its compiled form, for each byte of its text.
const MEMORY_PER_TEXT_BYTE: usize = 5;

/// A client's call waits for the load.
const LOAD_TIME_MAX: Threshold = Threshold::from_millis(250);
