//! The arguments of `weft replay`, and the temporary servers that it runs on.

use std::fmt::{self, Display, Formatter};
use std::path::PathBuf;
use std::pin::pin;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::{ArgGroup, Args, value_parser};
use tokio::runtime::{Builder, LocalOptions};
use tokio::signal::unix::{SignalKind, signal};
use weft_advise::Source;
use weft_ops::backup::Serve;
use weft_ops::replay::{Endpoint, Order, Recording, Replay, Report, Target, Verdict};
use weft_routing::slot_map::Mode;
use weft_settings::affinity::{Edit, Entry, Rule};
use weft_settings::config::{Config, ConfigError, Sidecar, StaticConfig, TopologyConfig, UPSTREAM_VARIABLE, variables};

use super::advise::{announce, server_to_hear, text_of};
use super::{paths, print, time};
use crate::dev::{ShardOptions, Shards};

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("input").multiple(true).required(std::env::var_os(UPSTREAM_VARIABLE).is_none())))]
pub(super) struct ReplayArgs {
    /// The Redis to record, as for `weft advise`. With --from it is only asked for scripts and functions [env: WEFT_UPSTREAM]
    #[arg(long, value_name = "URL", group = "input")]
    upstream: Option<String>,
    /// How long to record; Ctrl-C begins the replay sooner
    #[arg(long, default_value_t = 30, value_parser = time::seconds(1..=86_400))]
    seconds: u64,
    /// Instead of recording, read what `redis-cli monitor` has saved. `-` is the standard input
    #[arg(long, value_name = "FILE", group = "input", conflicts_with = "seconds", value_parser = paths::local())]
    from: Option<PathBuf>,
    /// An RDB file with the data to begin with; can be repeated
    #[arg(long, value_name = "FILE", value_parser = paths::local())]
    rdb: Vec<PathBuf>,
    /// A file with a script or a library of functions, or a folder of such files; can be repeated
    #[arg(long, value_name = "PATH", value_parser = paths::local())]
    script: Vec<PathBuf>,
    /// Take the settings, the rules, and the kind and number of shards from this file. Its servers are not used
    #[arg(long, value_name = "FILE", value_parser = paths::local())]
    config: Option<PathBuf>,
    /// The number of temporary shards [default: that of --config, or 3]
    #[arg(long, value_name = "COUNT", value_parser = value_parser!(u16).range(1..=64))]
    shards: Option<u16>,
    /// Make them a Redis Cluster instead of static shards
    #[arg(long)]
    cluster: bool,
    /// Add an affinity rule or a preset
    #[arg(long, value_name = "RULE", conflicts_with = "cluster")]
    affinity: Vec<Entry>,
    /// Tell weft that the shards may evict any key, as with allkeys-lru [default: as the recorded server does]
    #[arg(long)]
    evicting: bool,
    /// Instead of temporary shards, use this empty server or proxy [env for its password: WEFT_AGAINST_PASSWORD]
    #[arg(long, value_name = "URL", conflicts_with_all = ["config", "shards", "cluster", "affinity", "evicting"])]
    against: Option<String>,
    /// The server to run [default: redis-server or valkey-server from PATH]
    #[arg(long, value_name = "PATH", value_parser = paths::local())]
    server: Option<PathBuf>,
    /// Show the first request of each difference and both replies, with their keys and values
    #[arg(long)]
    values: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// The exit code and the meaning of a verdict other than "equal".
#[derive(Debug)]
pub(super) struct Failed(pub(super) u8, pub(super) &'static str);

impl ReplayArgs {
    pub(super) fn run(self) -> Result<()> {
        let runtime = Builder::new_current_thread().enable_all().build_local(LocalOptions::default())?;
        let report = runtime.block_on(Box::pin(self.replay()))?;
        print(&text_of(&report, self.json)?)?;
        match report.verdict {
            Verdict::Equal => Ok(()),
            Verdict::Different => Err(Failed(2, "the replay has found differences").into()),
            Verdict::Inconclusive => Err(Failed(3, "the replay could not judge enough of the requests").into()),
            Verdict::Interrupted => Err(INTERRUPTED.into()),
        }
    }

    async fn replay(&self) -> Result<Report> {
        let file = self.config.as_deref().map(Config::load).transpose()?;
        let against = self.against.as_deref().map(against).transpose()?;
        let is_source_named = self.upstream.is_some() || self.from.is_none();
        let source = is_source_named.then(|| server_to_hear(self.upstream.as_ref())).transpose()?;
        let source = source.map(|(address, upstream)| Endpoint { address, upstream });
        if let Some((source, against)) = source.as_ref().zip(against.as_ref()) {
            ensure!(source.address != against.address, "--against names the recorded server, which a replay must not write");
        }
        // These fail before the recording, which takes its time.
        crate::dev::locate::server(self.server.as_deref())?;
        for path in self.rdb.iter().chain(&self.script).filter(|path| path.as_os_str() != "-") {
            path.metadata().with_context(|| format!("cannot read {}", path.display()))?;
        }
        let recording = match (&self.from, &source) {
            (Some(path), _) => Recording::open(path)?,
            (None, source) => {
                let Endpoint { address, upstream } = source.as_ref().context("no server is named")?;
                announce(address, self.seconds);
                Recording::of_server(address, upstream, Duration::from_secs(self.seconds)).await?
            }
        };
        let rules = self.rules(file.as_ref(), &recording.source)?;
        let is_evicting = self.evicting || recording.source.evicts_any_key == Some(true);
        let order = Order { recording, source, scripts: self.script.clone(), rdb: self.rdb.clone(), shows_values: self.values };

        let mut stop = pin!(signals()?);
        let start = async {
            let replay = Replay::prepare(order).await?;
            let databases = replay.databases().max(StaticConfig::DATABASES);
            let reference = Shards::start(&self.options(1, Mode::Static, databases)).await?;
            let (target, shards) = match against {
                Some(endpoint) => (Target::Other(endpoint.into()), None),
                None => self.start_shards(file, rules, databases, is_evicting).await?,
            };
            anyhow::Ok((replay, reference, target, shards))
        };
        let (replay, reference, target, _shards) = tokio::select! {
            started = start => started?,
            () = &mut stop => return Err(INTERRUPTED.into()),
        };
        let address = reference.addresses().next().context("no temporary server")?;
        replay.run(&address, target, stop).await
    }

    /// The rules of the `file`, or else those of a recorded weft, and those of the command line.
    fn rules(&self, file: Option<&Config>, source: &Source) -> Result<Vec<Rule>> {
        let given = match file.map(|file| &file.topology) {
            Some(TopologyConfig::Static(file)) => &file.affinity,
            _ => &source.rules,
        };
        Edit::new(self.affinity.clone(), Vec::new()).apply(given).map_err(anyhow::Error::msg)
    }

    /// Starts shards like those of the `file`. Their weft gets the settings that can change a reply, but no address, login or file.
    async fn start_shards(
        &self,
        file: Option<Config>,
        rules: Vec<Rule>,
        databases: u16,
        is_evicting: bool,
    ) -> Result<(Target, Option<Shards>)> {
        let (mode, count) = match file.as_ref().map(|file| &file.topology) {
            Some(TopologyConfig::Static(file)) if !self.cluster => (Mode::Static, file.shards.len().min(SHARDS_MAX) as u16),
            None if !self.cluster => (Mode::Static, SHARDS),
            _ => (Mode::Cluster, SHARDS),
        };
        let offered = file.as_ref().map(|file| file.topology.databases());
        let mut options = self.options(self.shards.unwrap_or(count), mode, databases.max(offered.unwrap_or(0)));
        if is_evicting {
            // They have the policy, but never reach their limit.
            options.arguments.extend(["--maxmemory-policy", "allkeys-lru", "--maxmemory", "100000gb"].map(str::to_owned));
        }
        let shards = Shards::start(&options).await?;
        let mut config = Config { has_temporary_shards: true, ..Config::with_topology(shards.topology()) };
        match &mut config.topology {
            TopologyConfig::Static(topology) => (topology.affinity, topology.databases) = (rules, offered.unwrap_or(databases)),
            TopologyConfig::Cluster(topology) => topology.databases = offered.filter(|_| !self.cluster).unwrap_or(1),
        }
        if let Some(Config { isolation, pipeline_order, transactions, limits, .. }) = file {
            config = Config { isolation, pipeline_order, transactions, limits, ..config };
        }
        let serve: Serve = |config, stop| Box::pin(weft_proxy::server::serve_within(config, stop));
        Ok((Target::Shards(serve, config.into(), shards.addresses().collect()), Some(shards)))
    }

    fn options(&self, count: u16, mode: Mode, databases: u16) -> ShardOptions {
        // A recorded script must not make these servers connect to another one.
        let mut arguments = Vec::from(["--rename-command", "MIGRATE", ""].map(str::to_owned));
        arguments.extend(["--databases".to_owned(), databases.to_string()]);
        ShardOptions { count, mode, server: self.server.clone(), arguments }
    }
}

/// The target at `url`. It gets none of the variables of the recorded server.
fn against(url: &str) -> Result<Endpoint, ConfigError> {
    let sidecar = Sidecar::of_option("--against", url, variables::AGAINST_PASSWORD)?;
    Ok(Endpoint { upstream: sidecar.config(false)?.upstream, address: sidecar.servers[0].clone() })
}

/// Is ready when a signal asks the process to end.
fn signals() -> Result<impl Future<Output = ()>> {
    let [mut interrupt, mut terminate, mut hangup] =
        [signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?, signal(SignalKind::hangup())?];
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = hangup.recv() => {}
        }
    })
}

impl Display for Failed {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(self.1)
    }
}

impl std::error::Error for Failed {}

const INTERRUPTED: Failed = Failed(130, "the replay was stopped");

const SHARDS: u16 = 3;
const SHARDS_MAX: usize = 64;
