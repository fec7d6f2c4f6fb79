//! Whether a process may believe its layout.
//!
//! A server may have restarted from a snapshot of before a migration's switch. So a process that first meets a layout with a migration
//! needs a *layout source* for it: a server that has not restarted since, or all servers of both sides.

use std::collections::HashMap;

use crate::topology::layout::{CLUSTER, Layout};

/// What the servers that have answered can vouch for.
#[derive(Debug, Default)]
pub(super) struct Testimony {
    /// The keepers that have shown their layouts, with their last known run IDs.
    heard: HashMap<String, String>,
    /// Whether any server has told of a migration. Then those need a layout source too that have forgotten it.
    has_met_migration: bool,
    /// The epoch that the process knew when it heard its first layout source.
    since: Option<u64>,
}

impl Testimony {
    /// Notes that the server of `shard`, whose run ID is `run`, has no newer layout than `layout`. Without a migration it is a layout source
    /// if that layout `is_confirmed`.
    pub(super) fn hear(&mut self, shard: &str, run: &str, layout: &Layout, is_confirmed: bool) {
        if !run.is_empty() || !self.heard.contains_key(shard) {
            self.heard.insert(shard.to_owned(), run.to_owned());
        }
        let is_layout_source = match &layout.migration {
            // No look at a cluster tells of all its nodes' runs, and it must serve when the source is lost.
            Some(_) if shard == CLUSTER && layout.cluster.is_some() => true,
            Some(migration) => {
                let has_run_on = |run: &String| migration.runs.iter().any(|known| run.starts_with(known));
                self.heard.values().any(has_run_on) || layout.keepers().iter().all(|keeper| self.heard.contains_key(keeper))
            }
            None => is_confirmed,
        };
        if is_layout_source {
            self.since.get_or_insert(layout.epoch);
        } else if layout.migration.is_some() && !self.has_met_migration {
            // A server that has answered earlier, with a layout of before the migration, was no layout source.
            self.since = None;
        }
        self.has_met_migration |= layout.migration.is_some();
    }

    /// Whether there has been a layout source.
    pub(super) fn has_layout_source(&self) -> bool {
        self.since.is_some()
    }

    /// Whether a process that obeys the epoch `obeyed` may use a server, whose own layout perhaps `may_migrate`.
    pub(super) fn suffices(&self, may_migrate: bool, obeyed: u64) -> bool {
        !(may_migrate || self.has_met_migration) || self.since.is_some_and(|since| since <= obeyed)
    }
}
