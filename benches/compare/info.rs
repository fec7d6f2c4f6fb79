//! What a server counts: its commands and its connections.

use anyhow::{Context, Result};

use crate::client::Client;

/// The counts of one server.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Info {
    /// Since its start, with those inside scripts.
    pub(crate) commands: f64,
    /// Without the one that asks.
    pub(crate) connections: f64,
}

impl Info {
    /// The sums over `servers`.
    pub(crate) fn sum(servers: &mut [Client]) -> Result<Self> {
        servers.iter_mut().try_fold(Self::default(), |sum, server| {
            Self::ask(server).map(|one| Self { commands: sum.commands + one.commands, connections: sum.connections + one.connections })
        })
    }

    /// Asks `server`, which counts as one command.
    pub(crate) fn ask(server: &mut Client) -> Result<Self> {
        let text: String = server.call_as(&["INFO", "stats", "clients"])?;
        let field = |name| text.lines().find_map(|line| line.strip_prefix(name)?.parse::<f64>().ok()).context("INFO lacks a field");
        Ok(Self { commands: field("total_commands_processed:")?, connections: field("connected_clients:")? - 1.0 })
    }
}
