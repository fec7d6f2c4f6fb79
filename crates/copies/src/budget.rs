//! Which scripts get a sandbox of their own at a shard, in place of the runner (`crates/scripts/src/sandbox/runner.rs`).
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

use tokio::time::timeout;
use weft_redis::resp::{Info, Proto, Request, is_error};
use weft_routing::slot_map::ShardId;
use weft_scripts::sandbox::SandboxedScript;
use weft_settings::threshold::Threshold;
use weft_shards::upstream::read_node;
use weft_txn::Shards;
use weft_txn::protocol::lua_text::digest;

use crate::computations::Computations;

impl Computations {
    /// Gives `script` its own sandbox at `shard`, if it has had enough calls in the runner, and that fits the budget. During another load
    /// this does nothing, and the script stays due.
    pub async fn load_own_sandbox(&self, script: &SandboxedScript, shard: ShardId) {
        let demand = script.demand();
        if !demand.is_due_at(shard) || !self.shards.is_well(shard) {
            return;
        }
        let Ok(_turn) = self.loading.try_lock() else { return };
        let text = script.text_to_load();
        let loading = timeout(LOAD_TIME_MAX.duration(), load_if_fits(&self.shards, shard, &text, demand.is_busy()));
        if let Ok(Some(is_loaded)) = Box::pin(loading).await {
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

/// The budgets at a server with much memory: for any script, and for busy ones.
const BYTES_MAX: usize = 16 << 20;
const BUSY_BYTES_MAX: usize = 256 << 20;

/// The memory of a cached sandbox, with its compiled form, for each byte of its text.
const MEMORY_PER_TEXT_BYTE: usize = 5;

/// A client's call waits for the load.
const LOAD_TIME_MAX: Threshold = Threshold::from_millis(250);
