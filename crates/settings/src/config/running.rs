//! The configuration in force, and how it changes while weft runs.
//!
//! A reload reads and checks the whole file first, so a broken one changes nothing. Then it takes over the settings that can change. The
//! others stay as they were and are named, until weft starts again with them.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use tokio::sync::watch;

use super::{Config, ConfigError, Credentials, LimitsConfig, ListenConfig, LogConfig, LogLevel, TransactionConfig};

/// The configuration in force.
///
/// Each version of it stays in memory, so that a session reads a setting through a plain reference, also while another thread reloads. A
/// version takes a few kilobytes, and only a changed file makes a new one.
pub struct Running {
    file: Option<PathBuf>,
    current: watch::Sender<&'static Config>,
    set_log_level: Box<dyn Fn(LogLevel) + Send + Sync>,
    log_level: Mutex<LogLevel>,
    /// The clients' password as the file had it last. CONFIG SET may have set another one since.
    written: Mutex<Credentials>,
    /// Another file that a reload reads.
    other: OnceLock<OtherFile>,
    /// Held by the one reload at a time.
    turn: Mutex<()>,
}

/// The setting that names another file, and what reads it. That returns whether anything has changed, or what is wrong with the file.
type OtherFile = (&'static str, Box<dyn Fn(&Config) -> Result<bool, String> + Send + Sync>);

/// What a reload did: the names of settings that differed from the file, as `limits.clients_max`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reloaded {
    /// They are now as in the file.
    pub changed: Vec<String>,
    /// They are as they were, and need a restart.
    pub kept: Vec<String>,
}

impl Running {
    /// `config` is in force, and comes from `file` if it is to be read again. `set_log_level` is called when the level changes.
    pub fn new(config: Config, file: Option<&Path>, set_log_level: impl Fn(LogLevel) + Send + Sync + 'static) -> Arc<Self> {
        let (log_level, written) = (Mutex::new(config.log.level), Mutex::new(config.listen.credentials.login().into()));
        let current = watch::Sender::new(&*Box::leak(Box::new(config)));
        // The working directory may change, and INFO shows the path to people elsewhere.
        let file = file.map(|file| std::path::absolute(file).unwrap_or_else(|_| file.to_owned()));
        Arc::new(Self {
            file,
            current,
            set_log_level: Box::new(set_log_level),
            log_level,
            written,
            other: OnceLock::new(),
            turn: Mutex::default(),
        })
    }

    /// Calls `read` now and at every reload, with the new configuration, for the file that the setting `name` names. `read` returns whether
    /// anything has changed.
    ///
    /// # Errors
    /// What is wrong with the file. At a reload, an error keeps everything as it was.
    pub fn also_read(
        &self,
        name: &'static str,
        read: impl Fn(&Config) -> Result<bool, String> + Send + Sync + 'static,
    ) -> Result<(), ConfigError> {
        // There is one such file.
        let _ = self.other.set((name, Box::new(read)));
        self.read_other(self.current()).map(drop)
    }

    /// Reads the other file. Returns the setting that names it, if anything in it has changed.
    fn read_other(&self, config: &Config) -> Result<Option<&'static str>, ConfigError> {
        let Some((name, read)) = self.other.get() else { return Ok(None) };
        let file = self.file.as_deref().unwrap_or(Path::new("without a file")).display().to_string();
        let remedy = || "correct the file that it names".to_owned();
        let flaw = |problem: String| ConfigError::new(&file, None, name, problem.trim_end_matches('.').to_owned(), remedy());
        let has_changed = read(config).map_err(flaw)?;
        Ok(has_changed.then_some(*name))
    }

    /// The file that a reload reads.
    pub fn file(&self) -> Option<&Path> {
        self.file.as_deref()
    }

    /// Whether the settings have a password for clients, which will therefore count again after a restart.
    pub fn has_written_password(&self) -> bool {
        !self.written.lock().unwrap_or_else(PoisonError::into_inner).is_none()
    }

    /// What is logged now.
    pub fn log_level(&self) -> LogLevel {
        *self.log_level.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Logs events from `level` on, until the file says something else.
    pub fn set_log_level(&self, level: LogLevel) {
        *self.log_level.lock().unwrap_or_else(PoisonError::into_inner) = level;
        (self.set_log_level)(level);
    }

    /// The present version.
    pub fn current(&self) -> &'static Config {
        *self.current.borrow()
    }

    /// Every later version.
    pub fn subscribe(&self) -> watch::Receiver<&'static Config> {
        self.current.subscribe()
    }

    /// Reads the file again, takes over what can change, and logs what it did. Blocks while it reads.
    ///
    /// # Errors
    /// The file cannot be read or is no valid configuration. Nothing has changed.
    pub fn reload(&self) -> Result<Reloaded, ConfigError> {
        let _turn = self.turn.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(file) = &self.file else {
            return Ok(Reloaded { changed: Vec::from_iter(self.read_other(self.current())?.map(str::to_owned)), kept: Vec::new() });
        };
        let loaded = Config::load_with(file, &self.current().options);
        let wanted = loaded.and_then(|wanted| wanted.check_login(file).map(|()| wanted)).inspect_err(|error| {
            tracing::error!(%error, "the configuration was not reloaded; nothing has changed");
        })?;
        for warning in wanted.password_warnings() {
            tracing::warn!("{warning}");
        }
        let before = self.current();
        let after = before.with_changes_of(&wanted);
        let mut reloaded = Reloaded { changed: differences(before, &after), kept: Vec::new() };
        let other = self.read_other(&wanted).inspect_err(|error| {
            tracing::error!(%error, "the configuration was not reloaded; nothing has changed");
        })?;
        reloaded.changed.extend(other.map(str::to_owned));
        let mut take_over = |name: &str, now: &Credentials, wanted: &Credentials, is_possible: bool| {
            if now == wanted {
                return;
            }
            if is_possible {
                now.replace(wanted);
                reloaded.changed.push(name.to_owned());
            } else {
                reloaded.kept.push(name.to_owned());
            }
        };
        // Without a password, weft must not listen where the file no longer does.
        let is_closed = !wanted.listen.credentials.is_none() || before.listen.is_local() || before.listen.is_guarded_by_users();
        let mut written = self.written.lock().unwrap_or_else(PoisonError::into_inner);
        if *written != wanted.listen.credentials {
            take_over("password", &before.listen.credentials, &wanted.listen.credentials, is_closed);
            if is_closed {
                *written = wanted.listen.credentials.clone();
            }
        }
        take_over("upstream.password", &before.upstream.credentials, &wanted.upstream.credentials, true);
        for (name, now, wanted) in before.topology.sentinels().filter_map(|(name, now)| {
            let (_, wanted) = wanted.topology.sentinels().find(|(other, _)| *other == name)?;
            Some((name, now, wanted))
        }) {
            take_over(&format!("password of the sentinels of {name}"), &now.credentials, &wanted.credentials, true);
        }
        if before.upstream.overrides != wanted.upstream.overrides {
            before.upstream.overrides.replace(&wanted.upstream.overrides);
            reloaded.changed.push("upstream.overrides".to_owned());
        }
        // The credentials of sentinels are among the settings of the shards, and count from now on.
        reloaded.kept.splice(0..0, differences(&wanted, &after));
        if after.log.level != before.log.level {
            self.set_log_level(after.log.level);
        }
        if after != *before {
            self.current.send_replace(Box::leak(Box::new(after)));
        }
        tracing::info!(changed = reloaded.changed.join(", "), "the configuration was reloaded");
        if !reloaded.kept.is_empty() {
            tracing::warn!(settings = reloaded.kept.join(", "), "these changes need a restart; until then the old settings count");
        }
        Ok(reloaded)
    }
}

impl Config {
    /// This configuration with those settings of `wanted` that can change while weft runs.
    fn with_changes_of(&self, wanted: &Self) -> Self {
        let (limits, transactions) = (&wanted.limits, &wanted.transactions);
        Self {
            listen: ListenConfig { allows_anonymous: wanted.listen.allows_anonymous, ..self.listen.clone() },
            limits: LimitsConfig {
                clients_max: limits.clients_max,
                client_query_bytes_max: limits.client_query_bytes_max,
                client_pending_commands_max: limits.client_pending_commands_max,
                client_idle_timeout: limits.client_idle_timeout,
                client_keepalive: limits.client_keepalive,
                tracked_keys_max: limits.tracked_keys_max,
                acl_log_entries_max: limits.acl_log_entries_max,
                ..self.limits.clone()
            },
            transactions: TransactionConfig {
                // A transaction in progress relies on these from its first step to its last.
                wait: self.transactions.wait,
                kept_reply_bytes_max: self.transactions.kept_reply_bytes_max,
                multi_key: self.transactions.multi_key,
                ..transactions.clone()
            },
            log: LogConfig { level: wanted.log.level, ..self.log.clone() },
            shutdown_delay: wanted.shutdown_delay,
            ..self.clone()
        }
    }
}

/// The names of the settings that differ, without users and passwords.
fn differences(one: &Config, other: &Config) -> Vec<String> {
    let (one, other) = (settings(one), settings(other));
    let names = one.keys().chain(other.keys().filter(|name| !one.contains_key(*name)));
    names.filter(|name| one.get(*name) != other.get(*name)).cloned().collect()
}

/// Every setting as `weft check` prints it, by its name. A list or map of settings below the second level is one setting.
fn settings(config: &Config) -> BTreeMap<String, String> {
    let (mut settings, mut section, mut name) = (BTreeMap::<String, String>::new(), String::new(), String::new());
    for line in config.to_string().lines() {
        let depth = line.len() - line.trim_start().len();
        let (key, value) = line.trim_start().split_once(':').unwrap_or((line, ""));
        match depth {
            0 if value.is_empty() => section = format!("{key}."),
            0 | 2 => {
                name = if depth == 0 { key.to_owned() } else { format!("{section}{key}") };
                settings.insert(name.clone(), value.to_owned());
            }
            _ => settings.entry(name.clone()).or_default().push_str(line),
        }
    }
    settings.retain(|name, _| !name.ends_with("password") && !name.ends_with("username"));
    settings
}

/// A setting that may change between two reads of it, for the tasks of one thread.
pub struct Current<T: 'static>(Cell<&'static T>);

impl<T> Current<T> {
    /// Begins with `value`.
    pub fn new(value: &'static T) -> Self {
        Self(Cell::new(value))
    }

    /// Goes on with `value`.
    pub fn set(&self, value: &'static T) {
        self.0.set(value);
    }
}

impl<T> Deref for Current<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.get()
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    const SHARDS: &str = "topology: {static: {shards: [{name: a, address: h:1}]}}\n";

    #[test]
    fn what_can_change_does_and_the_rest_is_named() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("proxy.yaml");
        let write = |text: &str| std::fs::write(&path, format!("{SHARDS}{text}")).unwrap();
        write("password: one\nlisten: 0.0.0.0:1\n");
        let told = Arc::new(AtomicBool::new(false));
        let level = Arc::clone(&told);
        let running = Running::new(Config::load(&path).unwrap(), Some(&path), move |_| level.store(true, Ordering::Relaxed));
        assert_eq!(running.reload(), Ok(Reloaded::default()));
        let first = running.current();

        write(
            "password: two\nlisten: 0.0.0.0:1\nlimits: {clients_max: 5, bulk_bytes_max: 4096}\nlog: {level: warn}\ntransactions: {lease_ms: 100}\n",
        );
        let reloaded = running.reload().unwrap();
        assert_eq!(reloaded.changed, ["limits.clients_max", "log.level", "transactions.lease_ms", "password"]);
        assert_eq!(reloaded.kept, ["limits.bulk_bytes_max"]);
        assert!(first.listen.credentials.admit(b"two") && told.load(Ordering::Relaxed));
        assert_eq!((first.limits.clients_max, running.current().limits.clients_max), (10_000, 5));

        write("limits: {clients_max: none}\npassword: three\n");
        assert!(running.reload().unwrap_err().to_string().contains("limits.clients_max"));
        assert!(first.listen.credentials.admit(b"two"));

        write("upstream: {password: x}\n");
        let reloaded = running.reload().unwrap();
        assert!(reloaded.kept.contains(&"password".to_owned()) && reloaded.kept.contains(&"listen".to_owned()), "{reloaded:?}");
        assert!(!first.listen.credentials.admit(b"x") && !first.upstream.credentials.is_none());
    }
}
