//! The command line.

mod advise;
mod backup;
mod check;
mod help;
mod migrate;
#[cfg(feature = "outbox")]
mod outbox;
mod passwords;
mod paths;
#[cfg(feature = "replay")]
mod replay;
mod reshard;
mod servers;
mod signals;
mod source;
mod time;

use std::io::{ErrorKind, Write as _};
use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::path::PathBuf;

use clap::{Args, Parser, Subcommand, ValueEnum};
use tokio::signal::unix::SignalKind;
use weft_routing::slot_map::Mode;
use weft_settings::config::{
    Config, ConfigError, LogConfig, LogFormat, LogLevel, Options, Running, TopologyConfig, UPSTREAM_VARIABLE, variables,
};

pub use self::help::suggest_option;
pub use self::passwords::{hide_passwords, without_passwords};
use self::source::{Origin, Source, discover};
use crate::dev::DevOptions;
use crate::telemetry::warn;

const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), " (", env!("WEFT_BUILT_FROM"), ")");

/// A Redis proxy whose MULTI/EXEC is atomic and isolated across shards.
#[derive(Debug, Parser)]
#[command(name = "weft", version = VERSION, args_conflicts_with_subcommands = true, after_help = help::WEFT)]
#[command(arg_required_else_help = std::env::var_os(UPSTREAM_VARIABLE).is_none())]
pub struct Cli {
    #[command(flatten)]
    source: Source,
    /// Take over the listening sockets of the running weft, which drains and exits. Needs `hand_over` in the configuration
    #[arg(long)]
    take_over: bool,
    /// Start on static shards even if existing keys are on the wrong shard, where clients will not find them
    #[arg(long)]
    accept_strays: bool,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Tell from a server's traffic what sharding will cost, and how to make it cheaper. Writes nothing
    #[command(after_help = help::ADVISE)]
    Advise(advise::AdviseArgs),
    /// Run recorded traffic on one server and on shards behind weft, and compare all replies and keys
    #[cfg(feature = "replay")]
    #[command(after_help = help::REPLAY)]
    Replay(replay::ReplayArgs),
    /// Validate a configuration, and print it with all defaults
    #[command(after_help = help::CHECK)]
    Check(check::CheckArgs),
    /// Check the shards for problems, and suggest fixes. Writes no key
    #[command(after_help = help::DOCTOR)]
    Doctor(check::DoctorArgs),
    /// Start temporary shards with weft in front of them, for development
    #[command(after_help = help::DEV)]
    Dev(DevArgs),
    /// Add, remove or rebalance static shards, online
    #[command(after_help = help::RESHARD)]
    Reshard(reshard::ReshardArgs),
    /// Move all keys from static shards to a cluster or to other servers, online and reversibly
    #[command(after_help = help::MIGRATE)]
    Migrate(migrate::MigrateArgs),
    /// Take a consistent backup of all shards, online
    #[command(after_help = help::BACKUP)]
    Backup(backup::BackupArgs),
    /// Restore a backup or RDB files into any topology, or get some keys back
    #[command(after_help = help::RESTORE)]
    Restore(backup::RestoreArgs),
    /// Go on without the data of a shard that is lost or has come back empty, and finish its transactions
    #[command(after_help = help::DECLARE_LOST)]
    DeclareLost {
        #[command(flatten)]
        source: Source,
        /// The name or the address of each lost shard
        #[arg(value_name = "SHARD", required = true)]
        shards: Vec<String>,
        /// Carry it out; without this, nothing is changed
        #[arg(long)]
        apply: bool,
    },
    /// Apply Redis writes that commit with a PostgreSQL transaction, exactly once
    #[cfg(feature = "outbox")]
    #[command(subcommand, after_help = help::OUTBOX)]
    Outbox(Box<outbox::OutboxCommand>),
}

#[derive(Debug, Args)]
struct DevArgs {
    /// Number of shards
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=64))]
    shards: u16,
    /// Independent servers, or a Redis Cluster
    #[arg(long, value_enum, default_value_t = ModeArg::Static)]
    mode: ModeArg,
    /// Address or port for clients, on loopback
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:6380", value_parser = address)]
    listen: SocketAddr,
    /// Address or port of the console, metrics and probes, on loopback
    #[arg(long, value_name = "ADDR", value_parser = address)]
    admin: Option<SocketAddr>,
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

impl Command {
    /// The signals that end the command, and that it does not handle itself.
    fn fatal_signals(&self) -> Vec<SignalKind> {
        match self {
            Self::Dev(_) => Vec::new(),
            #[cfg(feature = "outbox")]
            Self::Outbox(command) if matches!(**command, outbox::OutboxCommand::Run(_)) => Vec::new(),
            #[cfg(feature = "replay")]
            Self::Replay(_) => Vec::new(),
            Self::Advise(args) if args.from.is_none() => vec![SignalKind::terminate()],
            _ => vec![SignalKind::terminate(), SignalKind::interrupt()],
        }
    }
}

impl Cli {
    /// Runs the command. A [`ConfigError`] among the causes means that nothing was started.
    pub fn run(self) -> anyhow::Result<()> {
        let Some(command) = self.command else { return self.serve() };
        signals::exit_on(&command.fatal_signals())?;
        match command {
            Command::Advise(args) => args.run(),
            #[cfg(feature = "replay")]
            Command::Replay(args) => args.run(),
            Command::Check(args) => args.run(),
            Command::Doctor(args) => args.run(),
            Command::Dev(args) => {
                warn_all(&variables::unused_by_dev());
                crate::dev::run(&args.into())
            }
            Command::Reshard(args) => args.source.clone().run_change(args.changes_shards(), |config| args.run(config)),
            Command::Migrate(args) => args.source.clone().run_change(args.changes_shards(), |config| args.run(config)),
            Command::Backup(args) => args.run(),
            Command::Restore(args) => args.run(),
            Command::DeclareLost { source, shards, apply } => {
                source.run_change(apply, |config| weft_ops::declare_lost(config, &shards, apply))
            }
            #[cfg(feature = "outbox")]
            Command::Outbox(command) => command.run(),
        }
    }

    fn serve(&self) -> anyhow::Result<()> {
        let origin = self.source.choose_origin().inspect_err(|_| self.begin_last_log())?;
        match &origin {
            Origin::File(path, options) => {
                let mut config = Config::load_with(path, options).inspect_err(|_| self.begin_last_log())?;
                if self.accept_strays {
                    accept_strays(&mut config);
                }
                let set_log_level = self.begin(&config, &path.display().to_string())?;
                origin.warn_about_passwords(&config);
                let running = Running::new(config, origin.file(), set_log_level);
                let config = running.current();
                weft_proxy::server::run(running, self.take_over).map_err(|error| origin.locate(config, error))
            }
            Origin::Variables(sidecar) => {
                let assumed = sidecar.config(true).inspect_err(|_| self.begin_last_log())?;
                let set_log_level = self.begin(&assumed, "").map_err(|error| origin.locate(&assumed, error))?;
                origin.warn_about_passwords(&assumed);
                let mut is_discovered = false;
                let discovery = async {
                    let config = discover(sidecar, true).await?;
                    is_discovered = true;
                    anyhow::Ok(Running::new(config, None, set_log_level))
                };
                let served = weft_proxy::server::run_after(discovery, &assumed, self.take_over);
                // The errors of the discovery name their variables already.
                served.map_err(|error| if is_discovered { origin.locate(&assumed, error) } else { error })
            }
        }
    }

    /// What comes before serving by `config`, which is from `origin`. Returns how to change the level of the log.
    fn begin(&self, config: &Config, origin: &str) -> anyhow::Result<impl Fn(LogLevel) + Send + Sync + use<>> {
        let set_log_level = crate::telemetry::init(&config.log);
        self.source.warn_about_variables();
        if self.take_over && config.hand_over.is_none() {
            let remedy = "name a unix socket there, as /run/weft/hand-over.sock".to_owned();
            return Err(ConfigError::new(origin, None, "hand_over", "--take-over needs it".to_owned(), remedy).into());
        }
        let forced = std::env::var("WEFT_WAYS").unwrap_or_default();
        weft_settings::ways::force(&forced)
            .map_err(|entry| anyhow::anyhow!("WEFT_WAYS: `{entry}` does not switch an optimization on or off"))?;
        Ok(set_log_level)
    }

    /// Starts the log for an error in the configuration, if the format can be known. A collector of JSON would drop a line of text.
    fn begin_last_log(&self) {
        if let Some(format) = LogFormat::asked_by(self.source.config.as_deref()) {
            let _ = crate::telemetry::init(&LogConfig { format, ..LogConfig::default() });
        }
        self.source.warn_about_variables();
    }
}

fn accept_strays(config: &mut Config) {
    if let TopologyConfig::Static(file) = &mut config.topology {
        file.accepts_strays = true;
    }
}

fn address(text: &str) -> Result<SocketAddr, &'static str> {
    weft_settings::config::socket_address(text).ok_or("write a port, or an address such as 127.0.0.1:6380")
}

/// Warns about misspelt variables after `weft` alone has printed its help, because one of them may be meant as `WEFT_UPSTREAM`.
pub fn explain_help(error: &clap::Error) {
    if error.kind() == clap::error::ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand {
        warn_all(&variables::unused_without_file(&Options::default(), false));
    }
}

fn warn_all(warnings: &[String]) {
    for warning in warnings {
        warn(warning);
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
        Self {
            count: args.shards,
            mode,
            listen: args.listen,
            admin: args.admin,
            workers: args.workers,
            server: args.server,
            demo: args.demo,
        }
    }
}

/// The exit code for `error`: one for a bad configuration, those of a replay's verdicts, and one for anything else.
pub fn exit_code(error: &anyhow::Error) -> u8 {
    #[cfg(feature = "replay")]
    if let Some(replay::Failed(code, _)) = error.downcast_ref() {
        return *code;
    }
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
        for wrong in [&["weft"][..], &["weft", "dev", "--shards", "0"], &["weft", "--config", "a", "dev"]] {
            assert!(Cli::try_parse_from(wrong).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn a_bad_configuration_has_an_exit_code_of_its_own() {
        assert_eq!(exit_code(&Config::parse("", "proxy.yaml").unwrap_err().into()), 64);
        assert_eq!(exit_code(&anyhow::anyhow!("no port")), 1);
    }
}
