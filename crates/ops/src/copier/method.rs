//! Chooses between the replication stream and SCAN, for all attempts of one command.

use std::cell::Cell;

use anyhow::{Error, Result, bail};
use weft_settings::config::UpstreamConfig;
use weft_settings::node_addr::NodeAddr;

use super::Server;
use super::psync::Origin;
use crate::job::{Lasting, say};

/// How an operator wants the keys to be read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Reading {
    /// The replication stream where the servers allow that, and otherwise SCAN
    #[default]
    Auto,
    /// The replication stream of the primaries
    Stream,
    /// The replication stream of replicas where there are any, so that the primaries do not fork
    Replicas,
    /// SCAN and DUMP; a key that changes is read again whole
    Scan,
}

/// The stream would not serve another attempt either.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct Unfit(pub(super) String);

/// The context of any failure of the link to this server.
#[derive(Debug, thiserror::Error)]
#[error("no replication stream from {0}")]
pub(super) struct Broken(pub(super) String);

/// What was asked for, and how the stream has done so far.
pub(crate) struct Method<'a> {
    upstream: &'a UpstreamConfig,
    reading: Reading,
    /// How many more snapshots may be in vain. Each costs a server a fork.
    forks_left: Cell<u32>,
}

impl<'a> Method<'a> {
    pub(crate) fn new(upstream: &'a UpstreamConfig, reading: Reading) -> Self {
        Self { upstream, reading, forks_left: Cell::new(if reading == Reading::Scan { 0 } else { FORKS_MAX }) }
    }

    /// Notes that an attempt has ended with `error`. It comes back as [`Lasting`] if no way of reading is left.
    pub(crate) fn judge(&self, error: Error) -> Error {
        self.forks_left.update(|left| if error.is::<Unfit>() { 0 } else { left.saturating_sub(error.is::<Broken>().into()) });
        if self.forks_left.get() == 0 && matches!(self.reading, Reading::Stream | Reading::Replicas) {
            return Lasting(format!("{error:#}; --read scan does without the stream")).into();
        }
        error
    }

    /// The result of `opening` the streams, or `None` if SCAN is to be used.
    pub(super) async fn attempt<T>(&self, opening: impl Future<Output = Result<T>>) -> Result<Option<T>> {
        if self.forks_left.get() == 0 {
            return Ok(None);
        }
        match opening.await {
            Err(error) if error.is::<Unfit>() && self.reading == Reading::Auto => {
                say(&format!("{error:#}"));
                Ok(None)
            }
            opened => opened.map(Some),
        }
    }

    /// Where to read the stream of `server`, which is at `address`. Only a reader that `needs_fork` has a use for a replica.
    pub(super) async fn origin(&self, server: &Server, address: &NodeAddr, needs_fork: bool) -> Result<Origin> {
        if self.reading == Reading::Auto && !server.field("min_slaves_good_slaves").is_empty() {
            let name = &server.name;
            bail!(Unfit(format!("`{name}` would count a reader of its stream for `min-replicas-to-write`; see --read")));
        }
        let valkey_version = server.field("valkey_version").to_owned();
        let primary = Origin { upstream: self.upstream.clone(), address: address.clone(), is_replica: false, valkey_version };
        if self.reading == Reading::Replicas && needs_fork {
            match server.replica().await {
                Ok(address) => return Ok(Origin { address, is_replica: true, ..primary }),
                Err(reason) => say(&format!("warning: `{}` {reason}, and is read itself", server.name)),
            }
        }
        Ok(primary)
    }
}

const FORKS_MAX: u32 = 3;
