//! Where the configuration comes from: a file, or the address of a server.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use clap::Args;
use futures::future::select_ok;
use tokio::runtime::Builder;
use weft_doctor::AccessError;
use weft_settings::config::{Config, ConfigError, Options, Running, Sidecar, UPSTREAM_VARIABLE, UpstreamConfig, variables};
use weft_settings::node_addr::NodeAddr;
use weft_shards::topology::{AskError, Disagreement, UnfitShards, introduce};

use super::{paths, warn, warn_all};

// Every command that uses shards takes all of these, so that a job can have the arguments of the weft that serves.
#[derive(Clone, Debug, Args)]
pub(super) struct Source {
    /// The configuration file; the sample `proxy.yaml` documents every key
    #[arg(long, value_name = "FILE", value_parser = paths::local(), help_heading = HEADING)]
    pub(super) config: Option<PathBuf>,
    /// Instead of --config: a server, or nodes of a cluster, as redis://host:6379 or, for TLS, rediss://user@host:6379. Other settings
    /// come from variables, such as WEFT_UPSTREAM_PASSWORD for `upstream.password` [env: WEFT_UPSTREAM]
    #[arg(long, value_name = "URL", conflicts_with = "config", help_heading = HEADING)]
    pub(super) upstream: Vec<String>,
    /// Address or port for clients; overrides `listen` of the file [env: WEFT_LISTEN] [default: 127.0.0.1:6380]
    #[arg(long, value_name = "ADDR", help_heading = HEADING)]
    listen: Vec<String>,
    /// Address or port of the console, metrics and probes; overrides `admin` of the file [env: WEFT_ADMIN]
    #[arg(long, value_name = "ADDR", help_heading = HEADING)]
    admin: Option<String>,
}

/// What a [`Source`] has chosen.
pub(super) enum Origin {
    File(PathBuf, Options),
    Variables(Sidecar),
}

impl Source {
    /// Chooses the origin, and warns about the variables that it leaves unused.
    pub(super) fn origin(&self) -> Result<Origin, ConfigError> {
        self.warn_about_variables();
        self.choose_origin()
    }

    pub(super) fn warn_about_variables(&self) {
        match &self.config {
            Some(path) => warn_all(&variables::unused_beside(path)),
            None => warn_all(&variables::unused_without_file(&self.options(), !self.upstream.is_empty())),
        }
    }

    fn options(&self) -> Options {
        Options { listen: self.listen.clone(), admin: self.admin.clone() }
    }

    /// Chooses the origin without any output, for a caller that has yet to start its log.
    pub(super) fn choose_origin(&self) -> Result<Origin, ConfigError> {
        match &self.config {
            Some(path) => Ok(Origin::File(path.clone(), self.options())),
            None => Sidecar::read(&self.upstream, &self.listen, self.admin.as_deref()).map(Origin::Variables),
        }
    }

    /// Runs an operator's `command` with the configuration.
    pub(super) fn run(&self, command: impl FnOnce(&'static Config) -> Result<()>) -> Result<()> {
        let origin = self.origin_or_default_file()?;
        let config = Running::new(for_command(origin.load()?), origin.file(), |_| {}).current();
        command(config).map_err(|error| origin.locate(config, error))
    }

    /// Like [`run`](Self::run), but if the command `changes_shards`, it must be clear which ones are meant.
    pub(super) fn run_change(&self, changes_shards: bool, command: impl FnOnce(&'static Config) -> Result<()>) -> Result<()> {
        if changes_shards && self.uses_default_file() && std::env::var_os(UPSTREAM_VARIABLE).is_some() {
            let problem = format!("./{DEFAULT_FILE} names shards too, and this command would change them");
            let remedy = format!("choose with --config {DEFAULT_FILE}, or with --upstream");
            bail!(ConfigError::new(UPSTREAM_VARIABLE, None, "", problem, remedy));
        }
        self.run(command)
    }

    fn uses_default_file(&self) -> bool {
        self.config.is_none() && self.upstream.is_empty() && Path::new(DEFAULT_FILE).symlink_metadata().is_ok()
    }

    /// The default file goes before the variables.
    fn origin_or_default_file(&self) -> Result<Origin, ConfigError> {
        if !self.uses_default_file() {
            return self.origin();
        }
        if std::env::var_os(UPSTREAM_VARIABLE).is_some() {
            warn(&format!("using ./{DEFAULT_FILE} and not {UPSTREAM_VARIABLE}; choose with --config or --upstream"));
        }
        warn_all(&variables::unused_beside(Path::new(DEFAULT_FILE)));
        Ok(Origin::File(DEFAULT_FILE.into(), Options::default()))
    }
}

impl Origin {
    pub(super) fn file(&self) -> Option<&Path> {
        match self {
            Self::File(path, _) => Some(path),
            Self::Variables(_) => None,
        }
    }

    /// The configuration. An error that is no [`ConfigError`] says that no server has told whether it is in a cluster.
    pub(super) fn load(&self) -> Result<Config> {
        match self {
            Self::File(path, options) => {
                let config = Config::load_with(path, options)?;
                self.warn_about_passwords(&config);
                Ok(config)
            }
            Self::Variables(sidecar) => {
                self.warn_about_passwords(&sidecar.config(true)?);
                Builder::new_current_thread().enable_all().build()?.block_on(discover(sidecar, false))
            }
        }
    }

    pub(super) fn warn_about_passwords(&self, config: &Config) {
        for warning in config.password_warnings() {
            match self {
                Self::File(..) => warn(&warning),
                Self::Variables(_) => warn(&Sidecar::reword(&warning)),
            }
        }
    }

    /// What to change if `error` says that a server refuses weft's login.
    fn login_remedy(&self, upstream: &UpstreamConfig, error: &anyhow::Error) -> Option<String> {
        // A single server's error is about one that the command line names, such as the target of a migration.
        if error.downcast_ref().is_some_and(AskError::is_login_refused) {
            return Some("a server with a login of its own needs an entry under `upstream.overrides`, in a file for --config".to_owned());
        }
        error.downcast_ref::<UnfitShards>()?.errors().iter().find_map(|(server, error)| match (error, self) {
            (AskError::Sentinels(_, cause), _) if cause.is_login_refused() => {
                Some("set or correct `username` and `password` under the shard's `sentinel`, or remove them".to_owned())
            }
            _ if !error.is_login_refused() => None,
            (_, Self::File(..)) => Some(upstream.login_remedy(server)),
            (_, Self::Variables(sidecar)) => Some(sidecar.login_remedy(upstream, server)),
        })
    }

    /// Makes an `error` that comes of using `config` name the line, the option or the variable to change.
    pub(super) fn locate(&self, config: &Config, error: anyhow::Error) -> anyhow::Error {
        let disagreement = error.downcast_ref().and_then(UnfitShards::disagreement).or(error.downcast_ref()).cloned();
        if disagreement.is_none()
            && let Some(remedy) = self.login_remedy(&config.upstream, &error)
        {
            // The errors that wrap the server's reply each repeat its text.
            let mut causes = Vec::from_iter(error.chain().map(ToString::to_string));
            causes.dedup();
            return anyhow!("{}; {remedy}", causes.join(": ").trim_end_matches('.'));
        }
        match (self, disagreement) {
            (Self::File(path, _), Some(Disagreement { shard, problem, remedy })) => {
                config.error_at_shard(path, &shard, problem, remedy).into()
            }
            (Self::File(..), None) => error,
            (Self::Variables(sidecar), Some(copy)) if copy.is_about_copy() => sidecar.error(&copy.problem, &copy.remedy).into(),
            (Self::Variables(sidecar), Some(_)) => {
                sidecar.error("the server is a static shard of other wefts", "use their file, by --config").into()
            }
            (Self::Variables(sidecar), None) => match error.downcast::<ConfigError>() {
                Ok(error) => sidecar.trace(error).into(),
                Err(error) if error.is::<UnfitShards>() => anyhow::Error::msg(Sidecar::reword(&format!("{error:#}"))),
                Err(error) => error,
            },
        }
    }
}

/// `config` for an operator's command, which gives a server as long for its first reply as for any other.
///
/// The control plane limits its questions by `connect_timeout`. A weft that serves just asks again, but a command would fail.
pub(super) fn for_command(mut config: Config) -> Config {
    config.upstream.connect_timeout = config.upstream.connect_timeout.max(config.upstream.reply_timeout);
    config
}

/// The configuration of `sidecar`, as soon as one of its servers has told whether it is in a cluster.
///
/// If it `waits`, servers may start later, as for a file.
pub(super) async fn discover(sidecar: &Sidecar, waits: bool) -> Result<Config> {
    let assumed = sidecar.config(true)?;
    let upstream = if waits { assumed.upstream } else { for_command(assumed).upstream };
    let (is_cluster, _) =
        select_ok(sidecar.servers.iter().map(|server| Box::pin(is_in_cluster(sidecar, &upstream, server, waits)))).await?;
    Ok(sidecar.config(is_cluster)?)
}

async fn is_in_cluster(sidecar: &Sidecar, upstream: &UpstreamConfig, server: &NodeAddr, waits: bool) -> Result<bool> {
    loop {
        let error = match introduce(upstream, server).await {
            Ok((_, facts)) => return Ok(facts.cluster_enabled),
            Err(error) => error,
        };
        let mut text = Sidecar::reword(&error.to_string());
        if error.is_login_refused() {
            text = format!("{text}; {}", sidecar.login_remedy(upstream, server));
        }
        if error.is_lasting() || !waits {
            bail!(AccessError::new(format!("cannot use {server}: {text}"), &error, upstream, server));
        }
        tracing::warn!(%server, error = %text, "waiting for the server");
        tokio::time::sleep(PAUSE).await;
    }
}

const DEFAULT_FILE: &str = "proxy.yaml";

const HEADING: &str = "Configuration";

const PAUSE: Duration = Duration::from_millis(250);
