//! The arguments of `weft advise`, and its input.

use std::fmt::Display;
use std::fs::File;
use std::io::{Read, Write as _};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::{Args, value_parser};
use serde::Serialize;
use weft_advise::{IdleReport, Log, ReportError};
use weft_routing::slot_map::Mode;
use weft_settings::config::{Options, Sidecar, UPSTREAM_VARIABLE, UpstreamConfig, variables};
use weft_settings::node_addr::NodeAddr;

use super::{paths, print, time, warn, warn_all};

#[derive(Debug, Args)]
pub(super) struct AdviseArgs {
    /// The Redis or weft to listen to, as redis://host:6379 or rediss://user@host:6379. Its password comes from WEFT_UPSTREAM_PASSWORD
    /// [env: WEFT_UPSTREAM]
    #[arg(long, value_name = "URL", required = std::env::var_os(UPSTREAM_VARIABLE).is_none())]
    upstream: Option<String>,
    /// How long to listen; Ctrl-C ends it sooner
    #[arg(long, default_value_t = 30, value_parser = time::seconds(1..=86_400))]
    seconds: u64,
    /// Instead of listening, read what `redis-cli monitor` has saved. `-` is the standard input
    #[arg(long, value_name = "FILE", conflicts_with_all = ["upstream", "seconds"], value_parser = paths::local())]
    pub(super) from: Option<PathBuf>,
    /// The number of shards to plan for [default: as load and memory need, and at least 3]
    #[arg(long, value_name = "COUNT", value_parser = value_parser!(u16).range(1..=1024))]
    shards: Option<u16>,
    /// The memory of each shard to plan for, such as 4gb [default: the server's `maxmemory`]
    #[arg(long, value_name = "SIZE", conflicts_with = "from", value_parser = bytes)]
    maxmemory: Option<u64>,
    /// Plan for a Redis Cluster instead of static shards
    #[arg(long)]
    cluster: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

impl AdviseArgs {
    pub(super) fn run(self) -> Result<()> {
        let report = match &self.from {
            Some(path) if path.as_os_str() == "-" => self.read(std::io::stdin()).context("the standard input")?,
            Some(path) => {
                let file = File::open(path).with_context(|| format!("cannot read {}", path.display()))?;
                self.read(file).with_context(|| path.display().to_string())?
            }
            None => self.listen()?,
        };
        print(&report)
    }

    fn read(&self, input: impl Read) -> Result<String> {
        self.report(weft_ops::read_log(input)?)
    }

    fn listen(&self) -> Result<String> {
        let (server, upstream) = server_to_hear(self.upstream.as_ref())?;
        announce(&server, self.seconds);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let listening = weft_ops::listen(&server, &upstream, Duration::from_secs(self.seconds));
        let log = runtime.block_on(listening).with_context(|| format!("cannot listen to {server}"))?;
        self.report(log).with_context(|| server.to_string())
    }

    fn report(&self, mut log: Log) -> Result<String> {
        log.source.stored.shard_maxmemory = self.maxmemory;
        let mode = if self.cluster { Mode::Cluster } else { Mode::Static };
        match log.report(mode, self.shards) {
            Err(ReportError::Empty) if let Some(idle) = IdleReport::new(&log.source, mode, self.shards) => text_of(&idle, self.json),
            report => text_of(&report?, self.json),
        }
    }
}

/// `report` as a page, or as JSON.
pub(super) fn text_of(report: &(impl Display + Serialize), is_json: bool) -> Result<String> {
    Ok(if is_json { serde_json::to_string_pretty(report)? + "\n" } else { report.to_string() })
}

fn bytes(text: &str) -> Result<u64, &'static str> {
    let bytes = text.parse().ok().or_else(|| weft_settings::units::bytes(text));
    bytes.filter(|bytes| *bytes >= 1 << 20).ok_or("write it as 512mb or 4gb")
}

/// The server that `url` or else the environment names, and how to connect to it.
pub(super) fn server_to_hear(url: Option<&String>) -> Result<(NodeAddr, UpstreamConfig)> {
    warn_all(&variables::unused_without_file(&Options::default(), url.is_some()));
    let sidecar = Sidecar::read(url.cloned().as_slice(), &[], None)?;
    let [server] = &sidecar.servers[..] else { return Err(sidecar.error("several servers", "name one Redis, or one weft").into()) };
    let config = sidecar.config(false)?;
    for warning in config.password_warnings() {
        warn(&Sidecar::reword(&warning));
    }
    Ok((server.clone(), config.upstream))
}

/// Tells what it costs to listen to `server`.
pub(super) fn announce(server: &NodeAddr, seconds: u64) {
    // A closed output has no reader to warn.
    let _ = writeln!(
        std::io::stderr(),
        "MONITOR costs the server CPU time, and can halve the throughput of a busy one.\n\
         Listening to {server} for {seconds} s, and writing nothing. Ctrl-C ends it sooner.\n"
    );
}
