//! The arguments of `weft backup` and `weft restore`.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use clap::{Args, value_parser};

use super::with_config;

#[derive(Debug, Args)]
pub(super) struct BackupArgs {
    /// The file with which the proxies serve
    #[arg(long, value_name = "FILE", default_value = "proxy.yaml")]
    config: PathBuf,
    /// The folder for the backup; it is made if it is missing
    #[arg(long, value_name = "DIR", required_unless_present = "verify")]
    to: Option<PathBuf>,
    /// Read the backup in this folder through instead; that needs no file and no server
    #[arg(long, value_name = "DIR", conflicts_with_all = ["to", "hold_ms"])]
    verify: Option<PathBuf>,
    /// Read at most so many keys in a second, apart from those that clients change [default: 0, no limit]
    #[arg(long, value_name = "KEYS")]
    rate: Option<u64>,
    /// Pause writes for at most so long at a time; a cut that needs longer is tried again
    #[arg(long, value_name = "MS", default_value_t = 500, value_parser = value_parser!(u64).range(10..=60_000))]
    hold_ms: u64,
}

impl BackupArgs {
    pub(super) fn run(self) -> Result<()> {
        match &self.to {
            Some(to) => {
                with_config(&self.config, |config| crate::ops::backup::backup(config, to, self.rate, Duration::from_millis(self.hold_ms)))
            }
            None => crate::ops::backup::verify(&self.verify.unwrap_or_default(), self.rate),
        }
    }
}

#[derive(Debug, Args)]
pub(super) struct RestoreArgs {
    /// The file with the empty shards: static ones, a cluster, or one server
    #[arg(long, value_name = "FILE", default_value = "proxy.yaml")]
    config: PathBuf,
    /// The folder of the backup, or the file that a failed backup has left
    #[arg(long, value_name = "DIR")]
    from: PathBuf,
    /// Write at most so many keys in a second [default: 0, no limit]
    #[arg(long, value_name = "KEYS")]
    rate: Option<u64>,
}

impl RestoreArgs {
    pub(super) fn run(self) -> Result<()> {
        with_config(&self.config, |config| crate::ops::backup::restore(config, &self.from, self.rate))
    }
}
