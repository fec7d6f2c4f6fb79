//! The pause of writes for a cut. CLIENT UNPAUSE ends the pauses of all clients, so a server gets it only if the backup's is the only one.
//! Otherwise that runs out by itself.
//!
//! Redis does not tell whether it is paused. So a write has to pass before the cut, and from then on the server must count no CLIENT PAUSE
//! but the backup's. One that arrives in the round trip between the last count and the UNPAUSE cannot be noticed in time.

use std::time::Duration;

use anyhow::{Result, bail};
use tokio::sync::watch;
use tokio::time::timeout;

use super::cut::Dropped;
use crate::copier::{Server, Servers};

/// One pause at all servers.
pub(super) struct Pause {
    /// For each server that took writes, how many pauses it had counted by then.
    counts: Vec<Option<u64>>,
}

impl Pause {
    /// Finds out which of `servers` take writes. That waits for one that is paused, so it comes before the copy catches up.
    pub(super) async fn prepare(servers: &mut Servers) -> Result<Self> {
        let count = async |_, server: &mut Server| {
            let count = server.count_calls(PAUSE).await?;
            Ok(server.takes_writes(PROBE_MAX).await.then_some(count))
        };
        Ok(Self { counts: servers.each(count).await? })
    }

    /// Pauses `servers` for at most `hold`.
    pub(super) async fn begin(&self, servers: &mut Servers, hold: Duration) -> Result<()> {
        let missing = watch::Sender::new(servers.all.len());
        let pause = async |at, server: &mut Server| {
            server.call(&["CLIENT", "PAUSE", &hold.as_millis().to_string(), "WRITE"]).await?;
            missing.send_modify(|count| *count -= 1);
            if timeout(hold / 8, missing.subscribe().wait_for(|count| *count == 0)).await.is_err() {
                self.end_at(at, server).await?;
                bail!(Dropped("a server was slow to pause"));
            }
            Ok(())
        };
        servers.each(pause).await.map(drop)
    }

    /// Ends it wherever that ends no other pause. Returns whether it is known to be over at all servers.
    pub(super) async fn end(&self, servers: &mut Servers) -> bool {
        let ended = servers.each(async |at, server| self.end_at(at, server).await).await;
        ended.is_ok_and(|ended| !ended.contains(&false))
    }

    async fn end_at(&self, at: usize, server: &mut Server) -> Result<bool> {
        let Some(before) = self.counts[at] else { return Ok(false) };
        if server.count_calls(PAUSE).await? > before.saturating_add(1) {
            return Ok(false);
        }
        server.call(&["CLIENT", "UNPAUSE"]).await?;
        Ok(true)
    }
}

const PAUSE: &str = "client|pause";

/// A server that holds a write back for so long counts as paused.
const PROBE_MAX: Duration = Duration::from_secs(1);
