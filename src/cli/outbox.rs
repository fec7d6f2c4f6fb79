//! The arguments of `weft outbox`.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::{ArgGroup, Args, Subcommand};
use weft_outbox::{DatabaseAddress, Destination, RedisAddress, operator, relay};
use weft_settings::config::{ConfigError, LogConfig, LogFormat, Secret};
use weft_settings::tls::{ClientSettings, Identity, ShardName};

use super::{address, paths, print, time};
use crate::telemetry::{self, warn};

#[derive(Debug, Subcommand)]
pub(super) enum OutboxCommand {
    /// Print the SQL that creates the outbox or migrates an older one, for your migrations
    Schema {
        /// Accept only DEL and UNLINK, and keep no cursor; for a cache that evicts
        #[arg(long)]
        deletes_only: bool,
    },
    /// Apply committed rows to Redis, each once and in order. Any number of relays may run
    Run(RunArgs),
    /// Show the rows that wait and those with errors, and check the cursor
    Status(Servers),
    /// Skip rows that wait, and keep them for `retry`
    Skip {
        #[command(flatten)]
        database: DatabaseArgs,
        /// The id of each row
        #[arg(value_name = "ID", required = true)]
        ids: Vec<i64>,
    },
    /// Queue skipped rows again
    Retry(RowArgs),
    /// Close the errors of skipped or failed rows, which are then removed like any other
    Dismiss(RowArgs),
    /// Move the cursor, after Redis or the database has lost data
    Cursor(CursorArgs),
}

#[derive(Debug, Args)]
pub(super) struct RunArgs {
    #[command(flatten)]
    servers: Servers,
    /// Address or port of the metrics and probes
    #[arg(long, value_name = "ADDR", value_parser = address)]
    admin: Option<SocketAddr>,
    /// If the cursor has gone back, apply the rows after it again without asking. Shards that have not gone back get them twice
    #[arg(long)]
    replay: bool,
    /// How long applied rows stay, for a replay
    #[arg(long, value_name = "HOURS", default_value_t = 24, value_parser = time::hours(0..=100_000))]
    keep_hours: u64,
    /// The pause of an idle relay between two looks for rows
    #[arg(long, value_name = "MS", default_value_t = 10, value_parser = time::millis(1..=60_000))]
    poll_ms: u64,
    /// Fail /readyz while a row has waited for longer
    #[arg(long, value_name = "MS", default_value_t = 60_000, value_parser = time::millis(1..=u64::MAX))]
    lag_max_ms: u64,
}

#[derive(Debug, Args)]
pub(super) struct RowArgs {
    #[command(flatten)]
    database: DatabaseArgs,
    /// The id of each row
    #[arg(value_name = "ID", required_unless_present = "all")]
    ids: Vec<i64>,
    /// All such rows
    #[arg(long, conflicts_with = "ids")]
    all: bool,
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("destination").required(true))]
pub(super) struct CursorArgs {
    #[command(flatten)]
    servers: Servers,
    /// Apply the rows again that follow a cursor that has gone back
    #[arg(long, group = "destination")]
    replay: bool,
    /// Go on after the last row that is known to be applied. Lost writes stay lost
    #[arg(long, group = "destination")]
    resume: bool,
    /// Go on after this position, even if that repeats rows or leaves some out
    #[arg(long, value_name = "POSITION", group = "destination")]
    to: Option<i64>,
}

#[derive(Debug, Args)]
pub(super) struct Servers {
    #[command(flatten)]
    database: DatabaseArgs,
    #[command(flatten)]
    redis: RedisArgs,
}

#[derive(Debug, Args)]
pub(super) struct DatabaseArgs {
    /// PostgreSQL, as postgres://user@host/name or as key=value pairs [default: WEFT_OUTBOX_DATABASE]
    #[arg(long, value_name = "URL")]
    database: Option<String>,
    /// The file with its password; without it, PGPASSWORD counts
    #[arg(long, value_name = "PATH", value_parser = paths::local())]
    database_password_file: Option<PathBuf>,
}

#[derive(Debug, Args)]
struct RedisArgs {
    /// A weft or a single server, as redis://user@host:6380/0, or rediss:// for TLS [default: WEFT_OUTBOX_REDIS]
    #[arg(long, value_name = "URL")]
    redis: Option<String>,
    /// The file with its password; without it, WEFT_OUTBOX_REDIS_PASSWORD counts
    #[arg(long, value_name = "PATH", value_parser = paths::local())]
    redis_password_file: Option<PathBuf>,
    /// The authorities of its certificate [default: those of the system]
    #[arg(long, value_name = "PATH", value_parser = paths::local())]
    redis_ca_cert_file: Option<PathBuf>,
    /// The certificate that the relay shows
    #[arg(long, value_name = "PATH", requires = "redis_key_file", value_parser = paths::local())]
    redis_cert_file: Option<PathBuf>,
    /// The private key of that certificate
    #[arg(long, value_name = "PATH", requires = "redis_cert_file", value_parser = paths::local())]
    redis_key_file: Option<PathBuf>,
}

impl OutboxCommand {
    pub(super) fn run(self) -> Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let result = runtime.block_on(self.execute());
        // A lookup of a host's name may still block its thread.
        runtime.shutdown_background();
        result
    }

    async fn execute(self) -> Result<()> {
        match self {
            Self::Schema { deletes_only } => print(&weft_outbox::schema(deletes_only)),
            Self::Run(args) => {
                let format = LogFormat::asked_by(None).unwrap_or(LogFormat::Text);
                let _ = telemetry::init(&LogConfig { format, ..LogConfig::default() });
                relay::run(args.options()?).await
            }
            Self::Status(Servers { database, redis }) => {
                let (text, is_sound) = operator::status(&database.address()?, redis.optional_address()?.as_ref()).await?;
                print(&text)?;
                ensure!(is_sound, "the cursor is not in order, or cannot be read");
                Ok(())
            }
            Self::Skip { database, ids } => print(&operator::skip(&database.address()?, &ids).await?),
            Self::Retry(rows) => print(&operator::retry(&rows.database.address()?, rows.ids()).await?),
            Self::Dismiss(rows) => print(&operator::dismiss(&rows.database.address()?, rows.ids()).await?),
            Self::Cursor(args) => {
                let destination = match args.to {
                    Some(position) => Destination::Position(position),
                    None if args.replay => Destination::Replay,
                    None => Destination::Resume,
                };
                print(&operator::move_cursor(&args.servers.database.address()?, &args.servers.redis.address()?, destination).await?)
            }
        }
    }
}

impl RunArgs {
    fn options(&self) -> Result<relay::Options, ConfigError> {
        Ok(relay::Options {
            database: self.servers.database.address()?,
            redis: self.servers.redis.address()?,
            admin: self.admin,
            replays: self.replay,
            keep: Duration::from_hours(self.keep_hours),
            poll: Duration::from_millis(self.poll_ms),
            lag_max: Duration::from_millis(self.lag_max_ms),
        })
    }
}

impl RowArgs {
    fn ids(&self) -> Option<&[i64]> {
        (!self.all).then_some(&self.ids[..])
    }
}

impl DatabaseArgs {
    fn address(&self) -> Result<DatabaseAddress, ConfigError> {
        let text = self.database.clone().or_else(|| variable("WEFT_OUTBOX_DATABASE"));
        let text = text.ok_or_else(|| invalid("--database", "it is missing", "give it, or set WEFT_OUTBOX_DATABASE"))?;
        let example = "an example is postgres://user@host/name?sslmode=verify-full";
        let mut address = DatabaseAddress::parse(&text, variable).map_err(|error| invalid("--database", error, example))?;
        if address.has_password() && self.database.is_some() {
            warn("other users can read the password in --database; use --database-password-file or WEFT_OUTBOX_DATABASE");
        }
        if let Some(file) = &self.database_password_file {
            address.set_password(password_in(file, "--database-password-file")?);
        } else if let Some(password) = variable("PGPASSWORD").filter(|_| !address.has_password()) {
            address.set_password(checked(Secret::new(&password), "PGPASSWORD"));
        }
        Ok(address)
    }
}

impl RedisArgs {
    fn address(&self) -> Result<RedisAddress, ConfigError> {
        self.optional_address()?.ok_or_else(|| invalid("--redis", "it is missing", "give it, or set WEFT_OUTBOX_REDIS"))
    }

    fn optional_address(&self) -> Result<Option<RedisAddress>, ConfigError> {
        let Some(url) = self.redis.clone().or_else(|| variable("WEFT_OUTBOX_REDIS")) else { return Ok(None) };
        let files = self.redis_cert_file.clone().zip(self.redis_key_file.clone());
        let identity = files.map(|(cert_file, key_file)| Identity { cert_file, key_file });
        let tls = ClientSettings { identity, ca_cert_file: self.redis_ca_cert_file.clone(), server_name: ShardName::Host };
        let example = "examples are redis://127.0.0.1:6380 and rediss://user@host:6380";
        let mut address = RedisAddress::parse(&url, tls).map_err(|error| invalid("--redis", error, example))?;
        if address.has_password() && self.redis.is_some() {
            warn("other users can read the password in --redis; use --redis-password-file or WEFT_OUTBOX_REDIS");
        }
        if let Some(file) = &self.redis_password_file {
            address.set_password(password_in(file, "--redis-password-file")?);
        } else if let Some(password) = variable("WEFT_OUTBOX_REDIS_PASSWORD").filter(|_| !address.has_password()) {
            address.set_password(checked(Secret::new(&password), "WEFT_OUTBOX_REDIS_PASSWORD"));
        }
        Ok(Some(address))
    }
}

fn password_in(file: &Path, option: &str) -> Result<Secret, ConfigError> {
    let password = Secret::in_file(file).map_err(|error| invalid(option, error, "name a file that has only the password"))?;
    Ok(checked(password, option))
}

/// Warns of invisible characters in the `password` from the option or variable `source`.
fn checked(password: Secret, source: &str) -> Secret {
    if let Some(warning) = password.warning() {
        warn(&format!("{source}: {warning}"));
    }
    password
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

fn invalid(option: &str, problem: impl ToString, remedy: &str) -> ConfigError {
    ConfigError::new(option, None, "", problem.to_string(), remedy.to_owned())
}
