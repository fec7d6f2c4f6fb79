//! `weft check` and `weft doctor`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::Args;
use weft_doctor::Report;
use weft_ops::reshard::{Order, Pace};
use weft_settings::config::{Config, ConfigError, Running, Sidecar, TopologyConfig};

use super::source::{Origin, Source, for_command};
use super::{accept_strays, paths, print, warn};

#[derive(Debug, Args)]
pub(super) struct CheckArgs {
    #[command(flatten)]
    source: Source,
    /// Compare the configuration with the layout and keys of the static shards, and print the layout. For a cluster, run `doctor`
    #[arg(long, conflicts_with = "import")]
    shards: bool,
    /// Only warn if keys are on the wrong shard
    #[arg(long, requires = "shards")]
    accept_strays: bool,
    /// Convert this twemproxy configuration, and print the result
    #[arg(long, value_name = "FILE", conflicts_with_all = ["config", "upstream", "listen", "admin"], value_parser = paths::local())]
    import: Option<PathBuf>,
    /// The pool to import, if the file has several
    #[arg(long, value_name = "NAME", requires = "import")]
    pool: Option<String>,
}

impl CheckArgs {
    pub(super) fn run(&self) -> Result<()> {
        if let Some(file) = &self.import {
            return print(&weft_settings::config::import(file, self.pool.as_deref())?);
        }
        let origin = self.source.origin()?;
        let mut config = match (origin.load(), &origin) {
            // Like a file, variables can be checked where no server is in reach.
            (Err(error), Origin::Variables(sidecar)) if !self.shards && !error.is::<ConfigError>() => {
                warn(&format!("{error}; `topology` below assumes a cluster"));
                sidecar.config(true)?
            }
            (loaded, _) => loaded?,
        };
        if self.accept_strays {
            accept_strays(&mut config);
        }
        if self.shards {
            config = for_command(config);
        }
        let running = Running::new(config, origin.file(), |_| {});
        self.check(&running, &origin).map_err(|error| origin.locate(running.current(), error))
    }

    fn check(&self, running: &Running, origin: &Origin) -> Result<()> {
        let config = running.current();
        let file = origin.file().unwrap_or(Path::new(""));
        config.check_overlaps(file)?;
        for warning in weft_proxy::server::check(running)? {
            warn(&warning);
        }
        config.check_certificates(file)?;
        if !self.shards {
            let wait = longest_wait(config).as_millis();
            return print(&format!("{config}# When a shard fails, a request waits for up to {wait} ms. Give clients a longer timeout.\n"));
        }
        match &config.topology {
            TopologyConfig::Cluster(_) => show(&weft_doctor::examine(config)?, origin, false),
            TopologyConfig::Static(_) => weft_ops::reshard::run(config, Order::Check, Pace::default()),
        }
    }
}

/// How long a request may wait for its answer when one of its shards freezes or holds writes back.
///
/// It waits for a lock, and for a connection. A shard that holds its command back is then given up within two reply timeouts. After that
/// the request may wait for the outcome of its transaction, or for four reply timeouts until the shard is well again. A frozen shard
/// takes less than these six: three for the command, and one for repeating a read.
fn longest_wait(config: &Config) -> Duration {
    let Config { upstream, transactions, .. } = config;
    let recovery = transactions.patience.max(4 * upstream.reply_timeout);
    transactions.lock_wait_timeout + upstream.connect_timeout + 2 * upstream.reply_timeout + recovery + TIMER_SLACK
}

#[derive(Debug, Args)]
pub(super) struct DoctorArgs {
    #[command(flatten)]
    source: Source,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

impl DoctorArgs {
    pub(super) fn run(&self) -> Result<()> {
        let origin = self.source.origin()?;
        let report = match origin.load() {
            Ok(config) => {
                let running = Running::new(for_command(config), origin.file(), |_| {});
                // No weft would start with a wrong ACL file, however well the shards are.
                weft_proxy::server::check(&running).map_err(|error| origin.locate(running.current(), error.into()))?;
                weft_ops::diagnose::run(running.current())?
            }
            Err(error) if error.is::<ConfigError>() => return Err(error),
            Err(error) => Report::unreachable(&error),
        };
        show(&report, &origin, self.json)
    }
}

fn show(report: &Report, origin: &Origin, is_json: bool) -> Result<()> {
    let text = if is_json { serde_json::to_string_pretty(report)? + "\n" } else { report.to_string() };
    match origin {
        Origin::File(..) => print(&text)?,
        Origin::Variables(_) => print(&Sidecar::reword(&text))?,
    }
    ensure!(report.ok, "fix the fatal findings before clients rely on weft");
    Ok(())
}

/// A worker checks its timeouts every 100 ms, and a request may meet several.
const TIMER_SLACK: Duration = Duration::from_millis(500);
