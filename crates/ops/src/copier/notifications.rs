//! Has servers that take keys over send the keyspace notifications of those that had the keys.
//!
//! An application often switches these on by CONFIG SET, once, so no file of a new server has them. Unlike a wrong value of other settings,
//! the lack causes no error: subscribers just hear nothing.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result};
use weft_shards::topology::NOTIFICATIONS;

use super::Server;
use crate::job::say;

/// The flags of `notify-keyspace-events` that some servers have together.
pub(crate) struct Notifications(BTreeSet<u8>);

impl Notifications {
    /// Those of `servers`, as far as they tell.
    pub(crate) async fn of(servers: impl Iterator<Item = &mut Server>) -> Self {
        let mut all = BTreeSet::new();
        for server in servers {
            all.extend(flags_at(server).await.unwrap_or_default());
        }
        Self(all)
    }

    /// Adds them to the flags of `server`. Fails if it refuses that.
    pub(crate) async fn switch_on(&self, server: &mut Server) -> Result<()> {
        if self.0.is_empty() {
            return Ok(());
        }
        let name = server.name.clone();
        let Some(own) = flags_at(server).await else {
            say(&format!("warning: `{name}` does not tell its `{NOTIFICATIONS}`; it needs `{}`", text(&self.0)));
            return Ok(());
        };
        if own.is_superset(&self.0) {
            return Ok(());
        }
        let wanted = text(&(&own | &self.0));
        let refusal = || format!("subscribers would miss the key events of `{name}`; set its `{NOTIFICATIONS}` to `{wanted}`");
        server.call(&["CONFIG", "SET", NOTIFICATIONS, &wanted]).await.with_context(refusal)?;
        say(&format!(
            "`{name}` now has `{NOTIFICATIONS} {wanted}`, with the others' events; add that to its file and to those of its replicas"
        ));
        Ok(())
    }
}

/// `None` if `server` does not tell.
async fn flags_at(server: &mut Server) -> Option<BTreeSet<u8>> {
    let mut flags = BTreeSet::from_iter(server.setting(NOTIFICATIONS).await?);
    if flags.contains(&b'A') {
        flags.extend(b"g$lshzxetd");
    }
    Some(flags)
}

fn text(flags: &BTreeSet<u8>) -> String {
    flags.iter().copied().map(char::from).collect()
}
