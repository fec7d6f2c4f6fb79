//! Which parameters of CONFIG are weft's own, which belong to the shards, and which are hidden from clients.

use std::time::Duration;

use weft_settings::config::{Config, LogLevel};

use super::ConfigCommands;
use crate::commands::local::Databases;

/// One of weft's own parameters.
pub(super) struct Own {
    pub(super) name: &'static str,
    /// The value that CONFIG GET shows. `None` for what weft does not have: then CONFIG GET leaves the parameter out.
    pub(super) value: Option<String>,
    kind: Kind,
    pub(super) change: Change,
}

/// Sets a parameter to a value that was checked.
pub(super) type Setter = fn(&ConfigCommands, &str);

/// What CONFIG SET does with a new value.
#[derive(Clone, Copy)]
pub(super) enum Change {
    /// Refuses it with this error.
    Refused(&'static str),
    /// Checks it with the first function, if there is more to check than its kind, and sets it with the second one.
    Made(fn(&ConfigCommands, &str) -> Result<(), String>, Setter),
}

/// Which values a parameter takes.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    /// Set when a server starts, and never again.
    Immutable,
    Text,
    YesOrNo,
    /// A number between these two.
    Integer(u64, u64),
    Bytes,
    BytesOrPercent,
    /// One of these words.
    Word(&'static [(&'static str, LogLevel)]),
}

impl Own {
    /// All of weft's own parameters, for a client to which it `is_cluster` or not.
    pub(super) fn all(weft: &ConfigCommands, is_cluster: bool) -> Vec<Self> {
        let own = |name, value, kind, reason| Self { name, value, kind, change: Change::Refused(reason) };
        let set = |name, value, kind, set| Self { name, value: Some(value), kind, change: Change::Made(|_, _| Ok(()), set) };
        let Config { listen, limits, .. } = weft.running.current();
        let databases = match weft.settings.databases.get() {
            Databases::Cluster => 1,
            Databases::Count(count) => count,
        };
        let level = weft.running.log_level();
        let level = LEVELS.iter().find(|(_, other)| *other == level).map_or("notice", |(name, _)| name);
        vec![
            set("acllog-max-len", weft.users.log().max().to_string(), ANY, |weft, entries| {
                weft.users.set_log_max(number(entries));
            }),
            own("bind", Some(listen.hosts()), Kind::Text, "Failed to bind to specified addresses: that is listen"),
            own("client-query-buffer-limit", None, Kind::Bytes, "it is limits.bulk_bytes_max that bounds what a client sends"),
            own("cluster-enabled", Some(if is_cluster { "yes" } else { "no" }.to_owned()), Kind::Immutable, IMMUTABLE),
            own("databases", Some(databases.to_string()), Kind::Immutable, IMMUTABLE),
            set("loglevel", level.to_owned(), Kind::Word(LEVELS), |weft, wanted| {
                LEVELS.iter().filter(|(name, _)| *name == wanted).for_each(|(_, level)| weft.running.set_log_level(*level));
            }),
            Self {
                name: "maxclients",
                value: Some(weft.registry.clients_max().to_string()),
                kind: Kind::Integer(1, u32::MAX as u64),
                change: Change::Made(may_admit, |weft, clients| weft.registry.set_clients_max(number(clients))),
            },
            own("maxmemory-clients", Some("0".to_owned()), Kind::BytesOrPercent, "weft evicts no clients"),
            own("port", Some(listen.port(false).to_string()), ANY, "Unable to listen on this port: that is listen"),
            own("proto-max-bulk-len", Some(limits.bulk_bytes_max.to_string()), Kind::Bytes, "it is limits.bulk_bytes_max"),
            own("protected-mode", Some("yes".to_owned()), Kind::YesOrNo, "weft serves other machines only with a password"),
            own("replicaof", Some(String::new()), Kind::Immutable, IMMUTABLE),
            Self {
                name: "requirepass",
                value: Some(weft.users.password()),
                kind: Kind::Text,
                change: Change::Made(may_require, |weft, password| weft.users.require_password(password)),
            },
            own("slaveof", Some(String::new()), Kind::Immutable, IMMUTABLE),
            set("tcp-keepalive", seconds(weft.registry.times().keepalive()), SECONDS, |weft, time| {
                weft.registry.times().set_keepalive(time_of(time));
            }),
            set("timeout", seconds(weft.registry.times().idle_timeout()), SECONDS, |weft, time| {
                weft.registry.times().set_idle_timeout(time_of(time));
            }),
            own("tls-port", Some(listen.port(true).to_string()), ANY, "Unable to listen on this port: that is listen"),
            // 0 means no limit.
            set("tracking-table-max-keys", weft.tracking.keys_max().to_string(), ANY, |weft, keys| {
                weft.tracking.set_keys_max(number(keys));
            }),
        ]
    }

    /// Whether the parameter cannot be set while a server runs.
    pub(super) fn is_immutable(&self) -> bool {
        self.kind == Kind::Immutable
    }

    /// `wanted` in the form that CONFIG GET shows, or what is wrong with it, in Redis's words.
    pub(super) fn read(&self, wanted: &[u8]) -> Result<String, String> {
        let text = std::str::from_utf8(wanted);
        let wrong = |reason: &str| Err(reason.to_owned());
        match self.kind {
            Kind::Immutable => Ok(String::from_utf8_lossy(wanted).into_owned()),
            Kind::Text => text.map(str::to_owned).or_else(|_| wrong("argument must be UTF-8")),
            Kind::YesOrNo => match text.map(str::to_ascii_lowercase) {
                Ok(word) if matches!(&word[..], "yes" | "no") => Ok(word),
                _ => wrong("argument must be 'yes' or 'no'"),
            },
            Kind::Integer(least, most) => match text.map(str::parse::<i128>) {
                Ok(Ok(number)) if (i128::from(least)..=i128::from(most)).contains(&number) => Ok(number.to_string()),
                Ok(Ok(_)) => Err(format!("argument must be between {least} and {most} inclusive")),
                _ => wrong("argument couldn't be parsed into an integer"),
            },
            Kind::Bytes => bytes(wanted).map_or_else(|| wrong("argument must be a memory value"), |bytes| Ok(bytes.to_string())),
            Kind::BytesOrPercent => match wanted.strip_suffix(b"%").map(|part| std::str::from_utf8(part).ok()?.parse::<u64>().ok()) {
                Some(Some(0..=100)) => Ok(String::from_utf8_lossy(wanted).into_owned()),
                Some(Some(_)) => wrong("percentage argument must be less or equal to 100"),
                Some(None) => wrong("argument must be a memory or percent value"),
                None => bytes(wanted).map_or_else(|| wrong("argument must be a memory or percent value"), |bytes| Ok(bytes.to_string())),
            },
            Kind::Word(words) => match text.map(str::to_ascii_lowercase) {
                Ok(word) if words.iter().any(|(known, _)| *known == word) => Ok(word),
                _ => {
                    let known: Vec<&str> = words.iter().map(|(known, _)| *known).collect();
                    Err(format!("argument(s) must be one of the following: {}", known.join(", ")))
                }
            },
        }
    }
}

/// Checks that the process has a descriptor for each of `clients`.
fn may_admit(weft: &ConfigCommands, clients: &str) -> Result<(), String> {
    match weft.registry.clients_possible() {
        possible if number(clients) <= possible => Ok(()),
        possible => Err(format!("The operating system is not able to handle the specified number of clients, try with {possible}")),
    }
}

/// Checks that a restart would not bring the present password back, and that other machines still need one.
fn may_require(weft: &ConfigCommands, password: &str) -> Result<(), String> {
    if weft.running.has_written_password() || weft.users.needs_shards_password() {
        return Err("the configured password would return at a restart; set `password` or `password_file` instead".to_owned());
    }
    let is_closed = !password.is_empty() || weft.running.current().listen.is_local();
    if is_closed { Ok(()) } else { Err("weft serves other machines only with a password".to_owned()) }
}

/// A number that was checked before.
fn number(text: &str) -> usize {
    text.parse().unwrap_or(usize::MAX)
}

/// The time of so many seconds. 0 means never.
fn time_of(seconds: &str) -> Option<Duration> {
    seconds.parse().ok().filter(|seconds| *seconds != 0).map(Duration::from_secs)
}

/// A time in seconds, as Redis shows it. 0 means never.
fn seconds(time: Option<Duration>) -> String {
    time.unwrap_or_default().as_secs().to_string()
}

/// A number of bytes as Redis reads it: `100mb`.
fn bytes(text: &[u8]) -> Option<u64> {
    let digits = text.iter().take_while(|byte| byte.is_ascii_digit()).count();
    let (number, unit) = text.split_at(digits);
    let factor = match &unit.to_ascii_lowercase()[..] {
        b"" | b"b" => 1,
        b"k" => 1000,
        b"kb" => 1 << 10,
        b"m" => 1_000_000,
        b"mb" => 1 << 20,
        b"g" => 1_000_000_000,
        b"gb" => 1 << 30,
        _ => return None,
    };
    std::str::from_utf8(number).ok()?.parse::<u64>().ok()?.checked_mul(factor)
}

/// Whether the parameter says what the shards do with data.
pub(super) fn is_of_shards(name: &str) -> bool {
    OF_SHARDS.iter().any(|shared| name.starts_with(shared))
}

const ANY: Kind = Kind::Integer(0, i64::MAX as u64);

/// Redis keeps these times in an `int`.
const SECONDS: Kind = Kind::Integer(0, i32::MAX as u64);

/// Redis's levels, and weft's. Errors are always logged.
const LEVELS: &[(&str, LogLevel)] = &[
    ("debug", LogLevel::Trace),
    ("verbose", LogLevel::Debug),
    ("notice", LogLevel::Info),
    ("warning", LogLevel::Warn),
    ("nothing", LogLevel::Error),
    // The names in weft's file. CONFIG GET answers with the first name of a level.
    ("trace", LogLevel::Trace),
    ("info", LogLevel::Info),
    ("warn", LogLevel::Warn),
    ("error", LogLevel::Error),
];

/// What Redis answers for a parameter that cannot be set while a server runs.
pub(super) const IMMUTABLE: &str = "can't set immutable config";

/// Prefixes of the parameters that say what the shards do with data.
const OF_SHARDS: &[&str] = &[
    "active-defrag-",
    "active-expire-effort",
    "activedefrag",
    "activerehashing",
    "appendfsync",
    "appendonly",
    "auto-aof-rewrite-",
    "busy-reply-threshold",
    "dynamic-hz",
    "hash-max-",
    "hll-sparse-",
    "hz",
    "key-load-delay",
    "latency-monitor-threshold",
    "latency-tracking",
    "lazyfree-lazy-",
    "lfu-",
    "list-compress-depth",
    "list-max-",
    "lua-time-limit",
    "maxmemory",
    "min-replicas-",
    "min-slaves-",
    "no-appendfsync-on-rewrite",
    "notify-keyspace-events",
    "rdb-key-save-delay",
    "rdbcompression",
    "repl-backlog-",
    "sanitize-dump-payload",
    "save",
    "set-max-",
    "slowlog-",
    "stop-writes-on-bgsave-error",
    "stream-node-max-",
    "zset-max-",
];

#[cfg(test)]
mod tests {
    use super::*;

    fn read(kind: Kind, wanted: &str) -> Result<String, String> {
        Own { name: "x", value: None, kind, change: Change::Refused("") }.read(wanted.as_bytes())
    }

    #[test]
    fn values_are_read_as_redis_reads_them() {
        for (kind, wanted, expected) in [
            (Kind::Bytes, "10mb", Ok("10485760")),
            (Kind::Bytes, "1G", Ok("1000000000")),
            (Kind::Bytes, "7", Ok("7")),
            (Kind::Bytes, "", Err("argument must be a memory value")),
            (Kind::Bytes, "-1", Err("argument must be a memory value")),
            (Kind::Bytes, "1tb", Err("argument must be a memory value")),
            (Kind::Bytes, "99999999999999999999gb", Err("argument must be a memory value")),
            (Kind::BytesOrPercent, "5%", Ok("5%")),
            (Kind::BytesOrPercent, "0kb", Ok("0")),
            (Kind::BytesOrPercent, "101%", Err("percentage argument must be less or equal to 100")),
            (Kind::BytesOrPercent, "x%", Err("argument must be a memory or percent value")),
            (ANY, "x", Err("argument couldn't be parsed into an integer")),
            (ANY, "010", Ok("10")),
            (Kind::Integer(1, 9), "-1", Err("argument must be between 1 and 9 inclusive")),
            (Kind::Word(LEVELS), "Notice", Ok("notice")),
            (Kind::Word(LEVELS), "info", Ok("info")),
            (
                Kind::Word(LEVELS),
                "loud",
                Err("argument(s) must be one of the following: debug, verbose, notice, warning, nothing, trace, info, warn, error"),
            ),
            (Kind::YesOrNo, "YES", Ok("yes")),
            (Kind::YesOrNo, "maybe", Err("argument must be 'yes' or 'no'")),
        ] {
            assert_eq!(read(kind, wanted), expected.map(str::to_owned).map_err(str::to_owned), "{kind:?} {wanted}");
        }
    }
}
