//! `weft backup` and `weft restore`: one instant of all shards in a file, and from there into shards of any shape.
//!
//! The copier appends keys and writes to the `log` while clients work. A short `pause` of writes at all primaries is the `cut`. The transactions that
//! are decided at that instant but not applied everywhere are `pending`, and go into the file as commands. A `restore` writes behind a `seal`,
//! and `replay`s these commands last. The `baseline` tells whether a shard has lost data during a backup.

mod baseline;
mod cut;
pub(crate) mod file;
mod log;
mod pause;
mod pending;
pub(crate) mod restore;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use weft_doctor::find_shards;
use weft_settings::config::Config;
use weft_shards::topology::{ServerKind, Topology, cluster_map};

use self::baseline::Baseline;
use self::cut::Backup;
use self::file::Folder;
pub use self::restore::proxy::Serve;
pub use self::restore::{Order, Selection, restore, verify};
use crate::copier::{Accepted, Method, Reading, Servers};
use crate::job::{self, Lasting, Retries, say};

/// Writes a backup of the shards of `config` into the folder `to`. It reads at most `rate` keys in a second, and holds writes for at most
/// `hold` at a time.
///
/// # Errors
/// The folder has a backup or cannot take one, the shards have something that it cannot hold and whose loss is not `accepted`, a shard loses
/// data, or the shards fail for long. The folder has no new backup then.
pub fn backup(config: &Config, to: &Path, rate: Option<u64>, hold: Duration, reading: Reading, accepted: Accepted) -> Result<()> {
    job::run(async {
        let (start, topology) = (Instant::now(), find_shards(config).await?);
        let (servers, folder) = (connect(config, &topology, NAME).await?, Folder::claim(to)?);
        let (mut baseline, retries, mut is_first) = (Baseline::take(servers).await, Retries::default(), true);
        let method = Method::new(&config.upstream, reading);
        let outcome = loop {
            let reconnect = async |baseline: &Baseline| {
                let mut servers = connect(config, &topology, NAME).await?;
                baseline.ensure_kept(&mut servers).await.map(|()| servers)
            };
            let attempt = async {
                if !std::mem::take(&mut is_first) {
                    baseline = Baseline::take(reconnect(&baseline).await?).await;
                }
                Backup::begin(reconnect(&baseline), &method, &topology, &folder, accepted).await?.complete(rate, hold).await
            };
            match attempt.await {
                Ok(summary) => break Ok(summary),
                Err(error) => match retries.pause(method.judge(error)).await {
                    Ok(()) => topology.request_refresh(),
                    Err(error) => break Err(error),
                },
            }
        };
        if let Ok(servers) = connect(config, &topology, NAME).await {
            baseline.clear(servers).await;
        }
        if let Some(kept) = folder.kept() {
            say(&format!("{} has the keys that were read before the failure; `weft restore --from` takes that file", kept.display()));
        }
        let summary = outcome.context("there is no backup")?;
        say(&format!("{folder} has the backup, after {:.1} s: {summary}", start.elapsed().as_secs_f64()));
        Ok(())
    })
}

/// Connects under `name` to the primaries that serve.
async fn connect(config: &Config, topology: &Topology, name: &str) -> Result<Servers> {
    let is_endpoint = topology.facts().values().any(|facts| facts.probed.kind == Some(ServerKind::Endpoint));
    ensure!(!is_endpoint, Lasting("this service hides its servers; use its own backups".into()));
    let map = match topology.register() {
        Some(register) => {
            ensure!(
                !register.layout().is_shared(),
                Lasting("several pools share these servers, and weft cannot tell their keys apart".into())
            );
            register.ensure_layout_source()?;
            register.map_of(&register.layout().serving()).await?
        }
        None => {
            cluster_map(&config.upstream, &Vec::from_iter(topology.current().shards().iter().map(|shard| shard.address.clone()))).await?
        }
    };
    Servers::connect(&config.upstream, topology.replication(), map, name).await
}

const NAME: &str = "weft-backup";
