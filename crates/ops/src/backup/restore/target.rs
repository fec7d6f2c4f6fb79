//! The servers that a restore writes to.

use anyhow::{Result, ensure};
use bytes::Bytes;

use crate::copier::{Entry, Room, Server, Servers, bytes_to_write};
use crate::job::Progress;

pub(super) struct Target {
    pub(super) servers: Servers,
    /// For each server, the size above which a value is built by commands.
    pub(super) dump_bytes_max: Vec<usize>,
    /// How many writes of the backup they have rejected. The other keys are restored all the same.
    pub(super) rejected: u64,
    /// Whether they serve, so that a write could evict a client's key.
    pub(super) has_clients: bool,
    room: Room,
    /// Their flushes before the first key was written.
    flushes: u64,
}

impl Target {
    pub(super) fn new(servers: Servers, dump_bytes_max: Vec<usize>, room: Room) -> Self {
        Self { flushes: flushes(&servers), servers, dump_bytes_max, rejected: 0, has_clients: false, room }
    }

    pub(super) async fn put(&mut self, db: u32, entries: Vec<Entry>) -> Result<()> {
        self.ensure_room(&entries).await?;
        let placed = entries.into_iter().map(|entry| Ok((self.servers.owner(&entry.key)?, entry))).collect::<Result<_>>()?;
        self.servers.put_at(db, placed, &self.dump_bytes_max).await
    }

    /// Fails if `entries` could make a server evict a client's key.
    pub(super) async fn ensure_room(&mut self, entries: &[Entry]) -> Result<()> {
        if !self.has_clients {
            return Ok(());
        }
        let mut needed = vec![0; self.servers.all.len()];
        for entry in entries {
            needed[self.servers.owner(&entry.key)?] += bytes_to_write(entry);
        }
        for (server, bytes) in self.servers.all.iter_mut().zip(needed).filter(|(_, bytes)| *bytes > 0) {
            self.room.ensure_spare(server, bytes).await?;
        }
        Ok(())
    }

    /// Deletes each key that `is_left` by a restore. What the servers have lost until then does not matter.
    pub(super) async fn clear(&mut self, is_left: impl Fn(&Bytes) -> bool) -> Result<()> {
        let progress = Progress::new("keys searched for those of an unfinished restore", self.servers.sum(Server::size), None);
        self.servers.prune(&progress, async |_, _, _, keys| Ok(keys.into_iter().filter(&is_left).collect())).await?;
        self.servers.look().await?;
        self.room.restart(&self.servers);
        self.flushes = flushes(&self.servers);
        Ok(())
    }

    /// Fails if a server has evicted any key meanwhile.
    pub(super) async fn ensure_no_evictions(&mut self) -> Result<()> {
        self.servers.look().await?;
        self.room.ensure_all_kept(&self.servers)
    }

    /// Fails if a server may have dropped a key that it has got.
    pub(super) async fn ensure_nothing_lost(&mut self) -> Result<()> {
        self.ensure_no_evictions().await?;
        ensure!(flushes(&self.servers) == self.flushes, "a client has flushed or swapped a database");
        Ok(())
    }
}

fn flushes(servers: &Servers) -> u64 {
    servers.sum(|server| server.calls(&["flush", "swapdb"]))
}
