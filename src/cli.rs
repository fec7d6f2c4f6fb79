//! The command line.

mod backup;
mod migrate;
mod passwords;
mod paths;
mod reshard;
mod source;

use std::io::{ErrorKind, Write as _};
use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::{Args, Parser, Subcommand, ValueEnum};

pub use self::passwords::{hide_passwords, without_passwords};
use self::source::{Source, discover};
use crate::config::{Config, ConfigError, LogConfig, LogFormat, LogLevel, Running, Sidecar, TopologyConfig, UPSTREAM_VARIABLE};
use crate::dev::DevOptions;
use crate::doctor::{self, Report};
use crate::ops::reshard::{Order, Pace};
use crate::topology::{Disagreement, Mode, UnfitShards};

const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), " (", env!("WEFT_BUILT_FROM"), ")");

/// A Redis proxy whose MULTI/EXEC is atomic and isolated across shards.
#[derive(Debug, Parser)]
#[command(name = "weft", version = VERSION, args_conflicts_with_subcommands = true)]
#[command(arg_required_else_help = std::env::var_os(UPSTREAM_VARIABLE).is_none())]
pub struct Cli {
    #[command(flatten)]
    source: Source,
    /// Address for clients, if there is no --config [env: WEFT_LISTEN] [default: 127.0.0.1:6380]
    #[arg(long, value_name = "ADDR", conflicts_with = "config")]
    listen: Vec<String>,
    /// Address or port of the console, metrics and probes, if there is no --config [env: WEFT_ADMIN]
    #[arg(long, value_name = "ADDR", conflicts_with = "config")]
    admin: Option<String>,
    /// Take over the listening sockets of the running weft, which drains and exits. Needs `hand_over` in the configuration
    #[arg(long)]
    take_over: bool,
    /// Start on static shards even if many existing keys are on the wrong shard, where clients will not find them
    #[arg(long)]
    accept_strays: bool,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Validate a configuration file, and print it with all defaults
    Check {
        /// The file to check
        #[arg(long, value_name = "FILE", required_unless_present = "import", value_parser = paths::local())]
        config: Option<PathBuf>,
        /// Compare the file with the layout and keys of the static shards, and print the layout. For a cluster, run `doctor`
        #[arg(long, conflicts_with = "import")]
        shards: bool,
        /// Only warn if many keys are on the wrong shard
        #[arg(long, requires = "shards")]
        accept_strays: bool,
        /// Convert this twemproxy configuration, and print the result
        #[arg(long, value_name = "FILE", conflicts_with = "config", value_parser = paths::local())]
        import: Option<PathBuf>,
        /// The pool to import, if the file has several
        #[arg(long, value_name = "NAME", requires = "import")]
        pool: Option<String>,
    },
    /// Check the shards for problems, and suggest fixes. Writes no key
    Doctor {
        #[command(flatten)]
        source: Source,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Start temporary shards with weft in front of them, for development
    Dev(DevArgs),
    /// Add, remove or rebalance static shards, online
    Reshard(reshard::ReshardArgs),
    /// Move all keys from static shards to a cluster or to other servers, online and reversibly
    Migrate(migrate::MigrateArgs),
    /// Take a consistent backup of all shards, online
    Backup(backup::BackupArgs),
    /// Restore a backup or RDB files into any topology, or get some keys back
    Restore(backup::RestoreArgs),
    /// List the transactions of a permanently lost shard, and release their locks on the other shards
    DeclareLost {
        /// The configuration file of the running wefts
        #[arg(long, value_name = "FILE", default_value = "proxy.yaml", value_parser = paths::local())]
        config: PathBuf,
        /// The name or the address of each lost shard
        #[arg(value_name = "SHARD", required = true)]
        shards: Vec<String>,
        /// Finish the transactions; without this, nothing is changed
        #[arg(long)]
        apply: bool,
    },
}

#[derive(Debug, Args)]
struct DevArgs {
    /// Number of shards
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=64))]
    shards: u16,
    /// Independent servers, or a Redis Cluster
    #[arg(long, value_enum, default_value_t = ModeArg::Static)]
    mode: ModeArg,
    /// Where to listen, on loopback
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:6380")]
    listen: SocketAddr,
    /// Number of worker threads; a single one handles all clients' commands in arrival order [default: one per core]
    #[arg(long, value_name = "COUNT")]
    workers: Option<NonZeroUsize>,
    /// The server to run [default: redis-server or valkey-server from PATH]
    #[arg(long, value_name = "PATH", value_parser = paths::local())]
    server: Option<PathBuf>,
    /// Run some transfers across shards, then keep serving
    #[arg(long)]
    demo: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum ModeArg {
    Static,
    Cluster,
}

impl Cli {
    /// Runs the command. A [`ConfigError`] among the causes means that nothing was started.
    pub fn run(self) -> anyhow::Result<()> {
        match (self.command, self.source.config) {
            (Some(Command::Check { import: Some(file), pool, .. }), _) => print(&crate::config::import(&file, pool.as_deref())?),
            (Some(Command::Check { config: Some(config), shards, accept_strays, .. }), _) => {
                let running = Running::new(load(&config, accept_strays)?, Some(&config), |_| {});
                running.current().check_addresses(&config)?;
                if let Some(warning) = crate::server::check(&running)? {
                    // Nobody reads a closed output.
                    let _ = writeln!(std::io::stderr(), "warning: {warning}");
                }
                running.current().check_certificates(&config)?;
                if shards && matches!(running.current().topology, TopologyConfig::Cluster(_)) {
                    return report(&doctor::examine(running.current())?, false);
                }
                if shards {
                    return crate::ops::reshard::run(running.current(), Order::Check, Pace::default())
                        .map_err(located(running.current(), &config));
                }
                print(&running.current().to_string())
            }
            (Some(Command::Doctor { source, json }), _) => report(&examine(&source)?, json),
            (Some(Command::Dev(args)), _) => crate::dev::run(&args.into()),
            (Some(Command::Reshard(args)), _) => with_config(&args.config.clone(), |config| args.run(config)),
            (Some(Command::Migrate(args)), _) => with_config(&args.config.clone(), |config| args.run(config)),
            (Some(Command::Backup(args)), _) => args.run(),
            (Some(Command::Restore(args)), _) => args.run(),
            (Some(Command::DeclareLost { config, shards, apply }), _) => {
                with_config(&config, |config| crate::ops::declare_lost(config, &shards, apply))
            }
            (Some(Command::Check { .. }), _) => anyhow::bail!("nothing to do; see weft --help"),
            (None, Some(path)) => {
                let config = load(&path, self.accept_strays).inspect_err(|_| begin_last_log(Some(&path)))?;
                let set_log_level = begin(&config, &path.display().to_string(), self.take_over)?;
                let running = Running::new(config, Some(&path), set_log_level);
                let located = located(running.current(), &path);
                crate::server::run(running, self.take_over).map_err(located)
            }
            (None, None) => {
                let sidecar =
                    Sidecar::read(&self.source.upstream, &self.listen, self.admin.as_deref()).inspect_err(|_| begin_last_log(None))?;
                let set_log_level = begin(&sidecar.config(true).inspect_err(|_| begin_last_log(None))?, "without a file", self.take_over)?;
                let Some(config) = discover(&sidecar, true)? else { return Ok(()) };
                crate::server::run(Running::new(config, None, set_log_level), self.take_over).map_err(|error| {
                    match error.downcast_ref().and_then(UnfitShards::disagreement) {
                        Some(copy) if copy.is_about_copy() => sidecar.error(&copy.problem, &copy.remedy).into(),
                        Some(_) => {
                            sidecar.error("the server is a static shard of other wefts", "start with their file, by --config").into()
                        }
                        None => error,
                    }
                })
            }
        }
    }
}

/// What comes before serving by `config`, which is from `origin`. Returns how to change the level of the log.
fn begin(config: &Config, origin: &str, takes_over: bool) -> anyhow::Result<impl Fn(LogLevel) + Send + Sync + use<>> {
    let set_log_level = crate::telemetry::init(&config.log);
    if takes_over && config.hand_over.is_none() {
        let remedy = "name a unix socket there, as /run/weft/hand-over.sock".to_owned();
        return Err(ConfigError::new(origin, None, "hand_over", "--take-over needs it".to_owned(), remedy).into());
    }
    let forced = std::env::var("WEFT_WAYS").unwrap_or_default();
    crate::ways::force(&forced).map_err(|entry| anyhow::anyhow!("WEFT_WAYS: `{entry}` does not switch an optimization on or off"))?;
    Ok(set_log_level)
}

/// Starts the log for the error in the configuration of `file`, if the format can be known. A collector of JSON would drop a line of text.
fn begin_last_log(file: Option<&Path>) {
    if let Some(format) = LogFormat::asked_by(file) {
        let _ = crate::telemetry::init(&LogConfig { format, ..LogConfig::default() });
    }
}

fn examine(source: &Source) -> anyhow::Result<Report> {
    let config = match &source.config {
        Some(path) => Config::load(path)?,
        None => match discover(&Sidecar::read(&source.upstream, &[], None)?, false) {
            Ok(config) => config.context("stopped")?,
            Err(error) if error.is::<ConfigError>() => return Err(error),
            Err(error) => return Ok(Report::unreachable(error.to_string())),
        },
    };
    Ok(doctor::examine(&config)?)
}

fn report(report: &Report, is_json: bool) -> anyhow::Result<()> {
    print(&if is_json { serde_json::to_string_pretty(report)? + "\n" } else { report.to_string() })?;
    anyhow::ensure!(report.ok, "fix the fatal findings before clients rely on weft");
    Ok(())
}

/// The configuration in the file at `path`, with what the command line adds.
fn load(path: &Path, accepts_strays: bool) -> Result<Config, ConfigError> {
    let mut config = Config::load(path)?;
    if let TopologyConfig::Static(file) = &mut config.topology {
        file.accepts_strays = accepts_strays;
    }
    Ok(config)
}

/// Runs an operator's `command` with the configuration in the file at `path`.
fn with_config(path: &Path, command: impl FnOnce(&'static Config) -> anyhow::Result<()>) -> anyhow::Result<()> {
    let config = Running::new(Config::load(path)?, Some(path), |_| {}).current();
    command(config).map_err(located(config, path))
}

/// Turns a disagreement with the shards into an error at its line of `config`, which was read from `path`.
fn located(config: &Config, path: &Path) -> impl FnOnce(anyhow::Error) -> anyhow::Error {
    |error| match error.downcast_ref().and_then(UnfitShards::disagreement).or(error.downcast_ref()).cloned() {
        Some(Disagreement { shard, problem, remedy }) => config.error_at_shard(path, &shard, problem, remedy).into(),
        None => error,
    }
}

fn print(text: &str) -> anyhow::Result<()> {
    match std::io::stdout().write_all(text.as_bytes()) {
        // The reader of the output has closed it.
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
        written => Ok(written?),
    }
}

impl From<DevArgs> for DevOptions {
    fn from(args: DevArgs) -> Self {
        let mode = match args.mode {
            ModeArg::Static => Mode::Static,
            ModeArg::Cluster => Mode::Cluster,
        };
        Self { count: args.shards, mode, listen: args.listen, workers: args.workers, server: args.server, demo: args.demo }
    }
}

/// The exit code for `error`: one for a bad configuration, one for anything else.
pub fn exit_code(error: &anyhow::Error) -> u8 {
    if error.is::<ConfigError>() { EXIT_USAGE } else { 1 }
}

/// A bad command line or configuration (`EX_USAGE` of sysexits.h).
pub const EXIT_USAGE: u8 = 64;

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn a_configuration_or_a_subcommand_is_needed_but_not_both() {
        assert!(Cli::try_parse_from(["weft", "--config", "proxy.yaml"]).unwrap().command.is_none());
        assert!(Cli::try_parse_from(["weft", "check", "--config", "proxy.yaml"]).is_ok());
        assert!(Cli::try_parse_from(["weft", "dev", "--shards", "2", "--mode", "cluster", "--workers", "1", "--demo"]).is_ok());
        for wrong in [&["weft"][..], &["weft", "check"], &["weft", "dev", "--shards", "0"], &["weft", "--config", "a", "dev"]] {
            assert!(Cli::try_parse_from(wrong).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn a_bad_configuration_has_an_exit_code_of_its_own() {
        assert_eq!(exit_code(&Config::parse("", "proxy.yaml").unwrap_err().into()), 64);
        assert_eq!(exit_code(&anyhow::anyhow!("no port")), 1);
    }
}
