//! From the raw file to the typed configuration: fills in defaults and checks what YAML cannot. The bounds of a key are next to it.

mod topology;

use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::error::ConfigError;
use super::raw::{self, RawConfig, RawListen, RawLog, RawMultiKey};
use super::secret::{self, Origin};
use super::value::{Loose, Millis};
use super::*;

/// Reads `text` and the password files that it names.
pub(super) fn config(text: &str, file: &str, options: &Options) -> Result<Config, ConfigError> {
    let mut raw = raw::parse(text, file)?;
    options.apply(&mut raw);
    let read = Reader { text, file };
    let upstream = read.upstream(raw.upstream.take().unwrap_or_default())?;
    let affinity = read.affinity(&raw)?;
    let isolation = given(raw.isolation, Isolation::Strict);
    // Locks keep no order if plain commands ignore them, so each request would wait for the one before it.
    let usual_order = if isolation == Isolation::Relaxed { PipelineOrder::None } else { PipelineOrder::All };
    Ok(Config {
        isolation,
        pipeline_order: given(raw.pipeline_order, usual_order),
        replicas: ReplicaConfig {
            read_from: given(raw.read_from, ReadFrom::Primary),
            lag_max: read.millis("replica_lag_ms_max", raw.replica_lag_ms_max, 20..=600_000, ReplicaConfig::default().lag_max)?,
        },
        listen: read.listen(&raw).map_err(|error| options.locate(error))?,
        admin: read.admin(&raw).map_err(|error| options.locate(error))?,
        hand_over: read.hand_over(&raw)?,
        shutdown_delay: read.millis("shutdown_delay_ms", raw.shutdown_delay_ms, 0..=3_600_000, Duration::ZERO)?,
        topology: read.topology(raw.topology.unwrap_or_default(), affinity, &upstream)?,
        transactions: read.transactions(raw.transactions.unwrap_or_default(), upstream.reply_timeout)?,
        upstream,
        sweep: SweepConfig::read_plain(&read, &raw.sweep.unwrap_or_default())?,
        limits: LimitsConfig::read_plain(&read, &raw.limits.unwrap_or_default())?,
        log: log(&raw.log.unwrap_or_default()),
        has_temporary_shards: false,
        options: options.clone(),
    })
}

/// The text and its name, from which errors derive their location.
pub(super) struct Reader<'a> {
    text: &'a str,
    file: &'a str,
}

impl Reader<'_> {
    fn listen(&self, raw: &RawConfig) -> Result<ListenConfig, ConfigError> {
        let default = ListenConfig::default();
        let password = self.password("", raw.password.as_ref(), raw.password_file.as_deref())?;
        let mut endpoints = Vec::new();
        for (index, text) in raw.listen.iter().flat_map(|RawListen(texts)| texts).enumerate() {
            let key = if index == 0 { "listen".to_owned() } else { format!("listen[{index}]") };
            let endpoint: Endpoint = text.parse().map_err(|()| {
                let remedy = "write it as 127.0.0.1:6380, [::1]:6380, localhost:6380 or unix:/run/weft.sock".into();
                self.fail(&key, "not an address with a port".into(), remedy)
            })?;
            if password.is_none() && raw.acl_file.is_none() && !endpoint.is_local() {
                let problem = format!("{endpoint} is open to other machines and there is no password");
                return Err(self.fail(&key, problem, "set `password`, or listen on 127.0.0.1:6380".into()));
            }
            if endpoints.iter().any(|other: &Endpoint| other.place() == endpoint.place()) {
                return Err(self.fail(&key, "given twice".into(), "keep one of the two".into()));
            }
            endpoints.push(endpoint);
        }
        match &raw.listen {
            None => endpoints = default.endpoints,
            Some(_) if endpoints.is_empty() => {
                return Err(self.fail("listen", "an empty list".into(), "remove the line to use 127.0.0.1:6380".into()));
            }
            Some(_) => {}
        }
        let workers = NonZeroUsize::new(self.size("workers", raw.workers, 0..=1024, 0)?);
        let credentials = password.map(|password| Login { username: None, password }).into();
        let acl_file = match raw.acl_file.as_deref() {
            Some("") => return Err(self.fail("acl_file", "no file is named".into(), "name it, or remove the line".into())),
            path => path.map(|path| self.path(path)),
        };
        let tls = self.server_tls(raw, endpoints.iter().any(Endpoint::is_tls))?;
        let cluster_announce = raw.cluster_announce.as_ref().map(|text| self.address("cluster_announce", text)).transpose()?;
        if cluster_announce.is_some() && !endpoints.iter().any(Endpoint::is_cluster) {
            let remedy = "write `cluster:` before an address in `listen`, or remove the line".into();
            return Err(self.fail("cluster_announce", "weft listens for no clients that expect a cluster".into(), remedy));
        }
        let allows_anonymous = given(raw.allow_anonymous, default.allows_anonymous);
        let spread = given(raw.spread, default.spread);
        Ok(ListenConfig { endpoints, cluster_announce, tls, credentials, allows_anonymous, acl_file, workers, spread })
    }

    fn admin(&self, raw: &RawConfig) -> Result<Option<SocketAddr>, ConfigError> {
        let Some(text) = &raw.admin else { return Ok(None) };
        let address = socket_address(text)
            .ok_or_else(|| self.fail("admin", "not an IP address with a port".into(), "write it as 127.0.0.1:9380".into()))?;
        Ok(Some(address))
    }

    fn hand_over(&self, raw: &RawConfig) -> Result<Option<String>, ConfigError> {
        let Some(text) = &raw.hand_over else { return Ok(None) };
        match text.parse() {
            Ok(Endpoint::Unix(path)) => Ok(Some(path)),
            _ => Err(self.fail("hand_over", "not the path of a unix socket".into(), "write it as /run/weft/hand-over.sock".into())),
        }
    }

    /// The user and the password in `section`.
    pub(super) fn login(&self, section: &str, raw: &RawUpstream) -> Result<Credentials, ConfigError> {
        let password = self.password(section, raw.password.as_ref(), raw.password_file.as_deref())?;
        if raw.username.is_some() && password.is_none() {
            return Err(self.fail(&format!("{section}username"), "a user without a password".into(), format!("set `{section}password`")));
        }
        Ok(password.map(|password| Login { username: raw.username.as_deref().map(str::to_owned), password }).into())
    }

    fn upstream(&self, mut raw: RawUpstream) -> Result<UpstreamConfig, ConfigError> {
        Ok(UpstreamConfig {
            credentials: self.login("upstream.", &raw)?,
            tls: self.client_tls("upstream.", &raw)?,
            overrides: self.overrides(raw.overrides.take().unwrap_or_default())?,
            ..UpstreamConfig::read_plain(self, &raw)?
        })
    }

    fn transactions(&self, raw: RawTransactions, reply_timeout: Duration) -> Result<TransactionConfig, ConfigError> {
        let plain = TransactionConfig::read_plain(self, &raw)?;
        Ok(TransactionConfig {
            multi_key: raw.multi_key.as_ref().map_or(Ok(plain.multi_key), |raw| self.multi_keys(raw))?,
            wait: self.wait(&raw, reply_timeout)?,
            ..plain
        })
    }

    fn multi_keys(&self, raw: &RawMultiKey) -> Result<MultiKeys, ConfigError> {
        let raw = match raw {
            RawMultiKey::All(what) => return Ok(MultiKeys::all(*what)),
            RawMultiKey::Each(raw) => raw,
        };
        let default = TransactionConfig::default().multi_key;
        let whole = |class: &str, value: Option<Loose<MultiKey>>, default| match given(value, default) {
            MultiKey::Split => {
                let problem = "cannot be `split`: values go from one shard to another".to_owned();
                Err(self.fail(&format!("transactions.multi_key.{class}"), problem, "choose `atomic` or `reject`".into()))
            }
            what => Ok(what),
        };
        Ok(MultiKeys {
            reads: given(raw.reads, default.reads),
            writes: given(raw.writes, default.writes),
            deletes: given(raw.deletes, default.deletes),
            computed: whole("computed", raw.computed, default.computed)?,
            scripts: whole("scripts", raw.scripts, default.scripts)?,
        })
    }

    fn wait(&self, raw: &RawTransactions, reply_timeout: Duration) -> Result<WaitConfig, ConfigError> {
        let default = WaitConfig::default();
        let replicas = match raw.wait_replicas.and_then(|Loose(written)| written.0) {
            Some(count @ 0..=100) => Some(count as u16),
            Some(count) => {
                let problem = format!("{count} is not between 0 and 100");
                return Err(self.fail("transactions.wait_replicas", problem, "remove the line to use auto".into()));
            }
            None => default.replicas,
        };
        let key = "transactions.wait_timeout_ms";
        let wait = WaitConfig {
            replicas,
            // A wait must end before its connection is given up.
            lag: self.millis("transactions.wait_lag_ms", raw.wait_lag_ms, 10..=60_000, default.lag)?.min(reply_timeout / 2),
            fsync: given(raw.wait_fsync, default.fsync),
            timeout: self.millis(key, raw.wait_timeout_ms, 10..=60_000, default.timeout)?,
        };
        if wait.is_required() && wait.timeout >= reply_timeout {
            let (timeout, limit) = (wait.timeout.as_millis(), reply_timeout.as_millis());
            let problem = format!("{timeout} is not below upstream.reply_timeout_ms, {limit}, when the connection is given up");
            return Err(self.fail(key, problem, "lower it, or raise the other".into()));
        }
        Ok(wait)
    }

    /// A password given directly, by a variable or by a file. `section` is the prefix of both keys.
    fn password(&self, section: &str, text: Option<&Secret>, path: Option<&str>) -> Result<Option<Secret>, ConfigError> {
        let (here, from_file) = (format!("{section}password"), format!("{section}password_file"));
        let empty = |key: &str| self.fail(key, "the password is empty".into(), "fill it in, or remove the line to have none".into());
        match (text.map(Secret::last), path) {
            (None, None) => raw::blank_password(self.text, section).map_or(Ok(None), |key| Err(empty(&format!("{section}{key}")))),
            (Some(_), Some(_)) => Err(self.fail(&from_file, "`password` is given too".into(), "keep one of the two".into())),
            (Some(text), None) if text.is_empty() => Err(empty(&here)),
            (Some(text), None) => {
                let expanded =
                    expansion::expand(&text).map_err(|problem| self.fail(&here, problem, "set it, or write the password itself".into()))?;
                let origin = expanded.variable.map_or(Origin::Here, |name| Origin::Variable(name.to_owned()));
                Ok(Some(Secret::from(&expanded.value, origin)))
            }
            (None, Some("")) => Err(empty(&from_file)),
            (None, Some(path)) => {
                let path = self.path(path);
                // The error does not repeat the path, because it may be a password that was written in the wrong line.
                let password = secret::read(&path).map_err(|error| {
                    let problem = format!("the file cannot be used: {error}");
                    self.fail(&from_file, problem, "name a file that holds the password and nothing else".into())
                })?;
                Ok(Some(Secret::from(&password, Origin::File(path))))
            }
        }
    }

    fn address(&self, key: &str, text: &str) -> Result<NodeAddr, ConfigError> {
        if text.contains('@') {
            let problem = "an address with a user or a password in it".into();
            return Err(self.fail(
                key,
                problem,
                "write only host:port; `upstream.username` and `upstream.password` are for the rest".into(),
            ));
        }
        text.parse().map_err(|_| self.fail(key, "not an address".into(), "write it as host:port, for instance 127.0.0.1:7001".into()))
    }

    pub(super) fn millis(
        &self,
        key: &str,
        value: Option<Loose<Millis>>,
        bounds: RangeInclusive<usize>,
        default: Duration,
    ) -> Result<Duration, ConfigError> {
        let default = usize::try_from(default.as_millis()).unwrap_or(usize::MAX);
        let value = value.map(|Loose(Millis(millis))| Loose(millis));
        self.size(key, value, bounds, default).map(|millis| Duration::from_millis(millis as u64))
    }

    pub(super) fn size(
        &self,
        key: &str,
        value: Option<Loose<u64>>,
        bounds: RangeInclusive<usize>,
        default: usize,
    ) -> Result<usize, ConfigError> {
        let Some(Loose(value)) = value else { return Ok(default) };
        usize::try_from(value).ok().filter(|value| bounds.contains(value)).ok_or_else(|| {
            let problem = format!("{value} is not between {} and {}", bounds.start(), bounds.end());
            self.fail(key, problem, format!("remove the line to use {default}"))
        })
    }

    /// A relative path is relative to the configuration file, not to the working directory.
    pub(super) fn path(&self, path: &str) -> PathBuf {
        Path::new(self.file).parent().unwrap_or(Path::new("")).join(path)
    }

    pub(super) fn fail(&self, key: &str, problem: String, remedy: String) -> ConfigError {
        raw::error(self.text, self.file, raw::line_of(self.text, key), key, problem, remedy)
    }
}

/// The value in the file, or the default.
fn given<T>(value: Option<Loose<T>>, default: T) -> T {
    value.map_or(default, |Loose(value)| value)
}

fn log(raw: &RawLog) -> LogConfig {
    let default = LogConfig::default();
    LogConfig { level: given(raw.level, default.level), format: given(raw.format, default.format) }
}
