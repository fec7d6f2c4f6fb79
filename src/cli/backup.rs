//! The arguments of `weft backup` and `weft restore`.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use weft_ops::backup::{Order, Selection};
use weft_ops::{Accepted, Reading};

use super::source::Source;
use super::{paths, time};

#[derive(Debug, Args)]
pub(super) struct BackupArgs {
    #[command(flatten)]
    source: Source,
    /// The folder for the backup; it is created if missing. `-` is the standard output
    #[arg(long, value_name = "DIR", required_unless_present = "verify", value_parser = paths::local())]
    to: Option<PathBuf>,
    /// Check the backup in this folder or file instead, without a server. `-` is the standard input
    #[arg(long, value_name = "DIR", conflicts_with_all = ["to", "hold_ms"], value_parser = paths::local())]
    verify: Option<PathBuf>,
    /// Maximum keys to read per second, not counting those that clients change [default: 0, no limit]
    #[arg(long, value_name = "KEYS")]
    rate: Option<u64>,
    /// Abort and retry the final step if it pauses writes for longer than this
    #[arg(long, value_name = "MS", default_value_t = 500, value_parser = time::millis(10..=60_000))]
    hold_ms: u64,
    /// How to read the keys and their changes
    #[arg(long, value_name = "HOW", value_enum, default_value_t, conflicts_with = "verify")]
    read: Reading,
    /// Continue even if these checks fail, and leave out what they protect
    #[arg(long, value_name = "CHECK,...", value_delimiter = ',', value_parser = ["compactions", "indexes"], conflicts_with = "verify")]
    accept: Vec<String>,
}

impl BackupArgs {
    pub(super) fn run(self) -> Result<()> {
        match &self.to {
            Some(to) => {
                let hold = Duration::from_millis(self.hold_ms);
                self.source.run(|config| weft_ops::backup::backup(config, to, self.rate, hold, self.read, Accepted::of(&self.accept)))
            }
            None => weft_ops::backup::verify(&self.verify.unwrap_or_default(), self.rate),
        }
    }
}

#[derive(Debug, Args)]
pub(super) struct RestoreArgs {
    #[command(flatten)]
    source: Source,
    /// The folder or file of a backup, or one or more RDB files. `-` is the standard input
    #[arg(long, value_name = "PATH", required = true, num_args = 1.., value_parser = paths::local())]
    from: Vec<PathBuf>,
    /// Restore only the keys that match this pattern, as in SCAN; can be repeated
    #[arg(long = "match", value_name = "PATTERN")]
    patterns: Vec<OsString>,
    /// Restore only the keys of these databases
    #[arg(long, value_name = "NUMBER,...", value_delimiter = ',')]
    db: Vec<u32>,
    /// Restore into shards that serve clients, and replace keys of the same names. Without it the shards must be empty
    #[arg(long)]
    live: bool,
    /// Check the target, and list each key that would be replaced or created; write nothing
    #[arg(long)]
    dry_run: bool,
    /// Maximum keys to write per second [default: 0, no limit]
    #[arg(long, value_name = "KEYS")]
    rate: Option<u64>,
    /// Continue even if these checks fail, and lose what they protect; `room` counts only with --live
    #[arg(long, value_name = "CHECK,...", value_delimiter = ',', value_parser = ["compactions", "indexes", "room"])]
    accept: Vec<String>,
}

impl RestoreArgs {
    pub(super) fn run(self) -> Result<()> {
        let selection = Selection { patterns: self.patterns.into_iter().map(OsString::into_encoded_bytes).collect(), databases: self.db };
        let order = Order {
            from: self.from,
            selection,
            is_live: self.live,
            is_dry_run: self.dry_run,
            rate: self.rate,
            accepted: Accepted::of(&self.accept),
            serve: |config, stop| Box::pin(weft_proxy::server::serve_within(config, stop)),
        };
        self.source.run_change(!self.dry_run, |config| weft_ops::backup::restore(config, &order))
    }
}
