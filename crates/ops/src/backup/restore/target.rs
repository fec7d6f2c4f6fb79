//! The servers that a restore writes to.

use anyhow::{Result, ensure};
use bytes::Bytes;

use crate::copier::{Entry, Server, Servers};
use crate::job::{Lasting, Progress};

pub(super) struct Target {
    pub(super) servers: Servers,
    /// For each server, the size above which a value is built by commands.
    pub(super) dump_bytes_max: Vec<usize>,
    /// How many writes of the backup they have rejected. The other keys are restored all the same.
    pub(super) rejected: u64,
    /// Their evictions and flushes before the first key was written.
    losses: (u64, u64),
}

impl Target {
    pub(super) fn new(servers: Servers, dump_bytes_max: Vec<usize>) -> Self {
        Self { losses: losses(&servers), servers, dump_bytes_max, rejected: 0 }
    }

    pub(super) async fn put(&mut self, db: u32, entries: Vec<Entry>) -> Result<()> {
        let placed = entries.into_iter().map(|entry| Ok((self.servers.owner(&entry.key)?, entry))).collect::<Result<_>>()?;
        self.servers.put_at(db, placed, &self.dump_bytes_max).await
    }

    /// Deletes each key that `is_left` by a restore. What the servers have lost until then does not matter.
    pub(super) async fn clear(&mut self, is_left: impl Fn(&Bytes) -> bool) -> Result<()> {
        let progress = Progress::new("keys searched for those of an unfinished restore", self.servers.sum(Server::size), None);
        self.servers.prune(&progress, async |_, _, _, keys| Ok(keys.into_iter().filter(&is_left).collect())).await?;
        self.servers.look().await.map(|()| self.losses = losses(&self.servers))
    }

    /// Fails if a server may have dropped a key that it has got.
    pub(super) async fn ensure_nothing_lost(&mut self) -> Result<()> {
        self.servers.look().await?;
        let (evictions, flushes) = losses(&self.servers);
        ensure!(evictions == self.losses.0, Lasting("the servers lack memory, and have evicted keys".into()));
        ensure!(flushes == self.losses.1, "a client has flushed or swapped a database");
        Ok(())
    }
}

fn losses(servers: &Servers) -> (u64, u64) {
    (servers.sum(|server| server.number("evicted_keys")), servers.sum(|server| server.calls(&["flush", "swapdb"])))
}
