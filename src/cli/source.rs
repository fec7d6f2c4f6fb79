//! Where the configuration comes from: a file, or the address of a server.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::Args;
use futures::future::select_ok;
use tokio::signal::unix::{SignalKind, signal};

use super::paths;
use crate::config::{Config, Sidecar, UpstreamConfig};
use crate::node_addr::NodeAddr;
use crate::topology::introduce;

#[derive(Debug, Args)]
pub(super) struct Source {
    /// The configuration file; the sample `proxy.yaml` documents every key
    #[arg(long, value_name = "FILE", value_parser = paths::local())]
    pub(super) config: Option<PathBuf>,
    /// Instead of --config: a server, or nodes of a cluster, as redis://host:6379 or, for TLS, rediss://user@host:6379. Other settings
    /// come from variables, such as WEFT_UPSTREAM_PASSWORD for `upstream.password` [env: WEFT_UPSTREAM]
    #[arg(long, value_name = "URL", conflicts_with = "config")]
    pub(super) upstream: Vec<String>,
}

/// The configuration of `sidecar`, as soon as one of its servers has told whether it is in a cluster. `None` if a signal comes first.
///
/// If it `waits`, servers may start later, as for a file.
pub(super) fn discover(sidecar: &Sidecar, waits: bool) -> Result<Option<Config>> {
    let upstream = sidecar.config(true)?.upstream;
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        // The first process of a container ignores a signal that it does not handle.
        let stopped = async |kind| match waits.then(|| signal(kind)) {
            Some(Ok(mut signals)) => signals.recv().await,
            _ => None,
        };
        tokio::select! {
            answer = select_ok(sidecar.servers.iter().map(|server| Box::pin(is_in_cluster(&upstream, server, waits)))) => {
                Ok(Some(sidecar.config(answer?.0)?))
            }
            Some(()) = stopped(SignalKind::terminate()) => Ok(None),
            Some(()) = stopped(SignalKind::interrupt()) => Ok(None),
        }
    })
}

async fn is_in_cluster(upstream: &UpstreamConfig, server: &NodeAddr, waits: bool) -> Result<bool> {
    loop {
        match introduce(upstream, server).await {
            Ok((_, facts)) => return Ok(facts.cluster_enabled),
            Err(error) if error.is_lasting() || !waits => bail!("cannot use {server}: {error}"),
            Err(error) => tracing::warn!(%server, %error, "waiting for the server"),
        }
        tokio::time::sleep(PAUSE).await;
    }
}

const PAUSE: Duration = Duration::from_millis(250);
