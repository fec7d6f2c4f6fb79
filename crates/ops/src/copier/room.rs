//! Whether a target has the memory for its copies. A full server with a `volatile-*` policy takes every write, and evicts other keys.
//!
//! | when | check |
//! |---|---|
//! | before the first copy | an estimate of all copies must fit |
//! | before each batch, if the target evicts and has clients' keys | the batch must fit with a reserve, so that it evicts none of these |
//! | after the last copy | the target must not have evicted anything |
//!
//! A *cache*, which has an `allkeys-*` policy, may lose any key at any time. A copy to one only warns.
//!
//! A reshard that stops for lack of room deletes the copies of its step.

use std::collections::{HashMap, HashSet};

use anyhow::{Error, Result};
use weft_redis::resp::Info;

use super::{Entry, Server, Servers};
use crate::job::{Lasting, counted, say};
use crate::listen::survey::memory_in_use;

/// The context of a failed check. The error is also [`Lasting`].
#[derive(Debug, thiserror::Error)]
#[error("not enough memory")]
pub(crate) struct Full;

/// What a server has told of its memory, in bytes.
pub(crate) struct Memory {
    name: String,
    /// Its `maxmemory`, or else that of its machine; `None` if it tells neither.
    limit: Option<(&'static str, u64)>,
    /// What counts towards the limit, and the part of that which its keys take.
    used: u64,
    pub(crate) data: u64,
    evicted: u64,
    policy: String,
}

/// The checks of one copy.
pub(crate) struct Room {
    tolerance: Tolerance,
    /// How many keys each server had evicted before the copy.
    evicted: HashMap<String, u64>,
    warned: HashSet<String>,
}

/// The servers at which a failed check only warns.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tolerance {
    None,
    Caches,
    All,
}

impl Tolerance {
    /// The usual one, unless the operator `has_accepted` a lack of room.
    pub(crate) fn of(has_accepted: bool) -> Self {
        if has_accepted { Self::All } else { Self::Caches }
    }
}

impl Memory {
    /// Reads the `info` of the server `name`.
    pub(super) fn read(name: &str, info: &str) -> Self {
        let info = Info::new(info);
        let number = |field: &str| info.get(field).and_then(|text| text.parse::<u64>().ok()).unwrap_or(0);
        let limits = [("`maxmemory`", number("maxmemory")), ("machine", number("total_system_memory"))];
        let (used, data) = memory_in_use(info);
        Self {
            name: name.to_owned(),
            limit: limits.into_iter().find(|(_, bytes)| *bytes > 0),
            used,
            data,
            evicted: number("evicted_keys"),
            policy: info.get("maxmemory_policy").unwrap_or_default().to_owned(),
        }
    }

    /// What it would be if the server had no keys.
    pub(crate) fn emptied(self) -> Self {
        Self { used: self.used - self.data, data: 0, ..self }
    }

    pub(crate) fn is_cache(&self) -> bool {
        self.policy.starts_with("allkeys-")
    }

    fn evicts(&self) -> bool {
        self.policy != "noeviction"
    }

    /// What a copy leaves free for clients' writes and for its own requests. A server that does not evict loses nothing when it is full.
    pub(crate) fn reserve(&self) -> u64 {
        match self.limit {
            Some((_, limit)) if self.evicts() => (limit / RESERVE_DIVISOR).max(RESERVE_BYTES_MIN),
            _ => 0,
        }
    }

    /// What sets its limit, and how much that leaves.
    pub(crate) fn free(&self) -> Option<(&'static str, u64)> {
        self.limit.map(|(limiter, limit)| (limiter, limit.saturating_sub(self.used)))
    }

    /// Tells that `needed` more bytes do not fit, if they do not.
    pub(crate) fn shortage(&self, needed: u64) -> Option<String> {
        let (limiter, free) = self.free()?;
        (needed > free).then(|| format!("`{}` needs about {} KiB, and its {limiter} leaves {} KiB", self.name, needed >> 10, free >> 10))
    }
}

impl Room {
    /// Begins to count the evictions of `servers` at their last looks.
    pub(crate) fn new(servers: &Servers, tolerance: Tolerance) -> Self {
        let mut this = Self { tolerance, evicted: HashMap::new(), warned: HashSet::new() };
        this.restart(servers);
        this
    }

    /// The same for further copies to `servers`.
    pub(crate) fn restart(&mut self, servers: &Servers) {
        self.evicted = servers.all.iter().map(Server::memory).map(|memory| (memory.name, memory.evicted)).collect();
    }

    /// Fails if `needed` more bytes do not fit into `memory`.
    pub(crate) fn ensure_fits(&mut self, memory: &Memory, needed: u64) -> Result<()> {
        memory.shortage(needed).map_or(Ok(()), |problem| self.judge(memory, &problem))
    }

    /// Fails if `server` has evicted keys, or could for `needed` more bytes.
    pub(crate) async fn ensure_spare(&mut self, server: &mut Server, needed: u64) -> Result<()> {
        let memory = server.ask_memory().await?;
        self.ensure_kept(&memory)?;
        if !memory.evicts() {
            return Ok(());
        }
        self.ensure_fits(&memory, needed.saturating_add(memory.reserve()))
    }

    /// Fails if the server of `memory` has evicted keys during the copy.
    pub(crate) fn ensure_kept(&mut self, memory: &Memory) -> Result<()> {
        match self.evictions(memory) {
            0 => Ok(()),
            count => self.judge(memory, &format!("`{}` has evicted {}", memory.name, counted(count, "key", "keys"))),
        }
    }

    /// The same for all `servers`, as of their last looks.
    pub(crate) fn ensure_all_kept(&mut self, servers: &Servers) -> Result<()> {
        servers.all.iter().try_for_each(|server| self.ensure_kept(&server.memory()))
    }

    /// How many keys the server of `memory` has evicted during the copy.
    pub(crate) fn evictions(&self, memory: &Memory) -> u64 {
        let before = self.evicted.get(&memory.name).copied().unwrap_or(0);
        // A lower count has been reset.
        memory.evicted.checked_sub(before).unwrap_or(memory.evicted)
    }

    fn judge(&mut self, memory: &Memory, problem: &str) -> Result<()> {
        let remedy = match self.tolerance {
            Tolerance::None => Some("raise its `maxmemory`, or use more servers"),
            Tolerance::Caches if !memory.is_cache() => Some("raise its `maxmemory`, use more servers, or pass --accept room to lose keys"),
            Tolerance::Caches | Tolerance::All => None,
        };
        if let Some(remedy) = remedy {
            return Err(Error::new(Lasting(format!("{problem}; {remedy}"))).context(Full));
        }
        if self.warned.insert(memory.name.clone()) {
            say(&format!("warning: {problem}; the copy goes on, and the server may evict keys by its policy, {}", memory.policy));
        }
        Ok(())
    }
}

/// The most that a server needs while it stores `entry`: the value, and the request in its buffer and as arguments.
pub(crate) fn bytes_to_write(entry: &Entry) -> u64 {
    if entry.dump.is_empty() {
        return 0;
    }
    let request = (entry.key.len() + entry.dump.len()) as u64;
    2 * entry.memory() + 2 * request + OVERHEAD_BYTES
}

const RESERVE_DIVISOR: u64 = 50;
const RESERVE_BYTES_MIN: u64 = 1 << 20;

/// For a key's entries in a server's tables.
const OVERHEAD_BYTES: u64 = 200;
