//! `weft check --import`: the `proxy.yaml` with which weft takes the place of a twemproxy pool.

use std::collections::BTreeMap;
use std::net::Ipv6Addr;
use std::num::NonZeroU16;
use std::path::Path;

use serde::Deserialize;
use serde::de::IgnoredAny;

use super::{Config, ConfigError, raw};

/// The keys of a pool that decide where data is and how it is reached. The others tune twemproxy itself.
#[derive(Default, Deserialize)]
#[serde(default)]
struct RawPool {
    listen: String,
    redis: bool,
    redis_auth: Option<String>,
    redis_db: u32,
    distribution: Option<String>,
    hash: Option<String>,
    hash_tag: Option<String>,
    auto_eject_hosts: bool,
    timeout: Option<u64>,
    servers: Vec<String>,
}

/// The configuration for the pool `name` of twemproxy's file at `path`, or for its only pool of Redis servers.
pub fn import(path: &Path, name: Option<&str>) -> Result<String, ConfigError> {
    let file = path.display().to_string();
    let unreadable = |line, problem| ConfigError::new(&file, line, "", problem, "name a file that `nutcracker -t` accepts".into());
    let text = std::fs::read_to_string(path).map_err(|error| unreadable(None, format!("cannot be read: {error}")))?;
    let mut pools: BTreeMap<String, RawPool> = serde_yaml::from_str(&text)
        .map_err(|error| unreadable(error.location().map(|at| at.line()), "not a configuration of twemproxy".into()))?;
    let fail =
        |key: &str, problem: &str, remedy: &str| ConfigError::new(&file, raw::line_of(&text, key), key, problem.into(), remedy.into());
    pools.retain(|_, pool| pool.redis);
    let Some((name, pool)) = pools.iter().find(|(other, _)| name.map_or(pools.len() == 1, |name| name == *other)) else {
        let names: Vec<&str> = pools.keys().map(String::as_str).collect();
        return Err(fail("", &format!("its pools with `redis: true` are [{}]", names.join(", ")), "choose one with --pool"));
    };
    if pool.redis_db != 0 {
        return Err(fail(&format!("{name}.redis_db"), "clients of weft begin in database 0", "remove the line, and let them SELECT it"));
    }
    if pool.distribution.as_deref() == Some("random") {
        return Err(fail(&format!("{name}.distribution"), "a key may be on any server", "weft needs ketama or modula"));
    }
    let mut lines = pool.head();
    lines.splice(..0, dropped(&text, name));
    for (index, server) in pool.servers.iter().enumerate() {
        let wrong = || {
            fail(
                &format!("{name}.servers[{index}]"),
                "not a server on TCP with a weight of 1 to 65535",
                "write it as host:port:weight, and its name",
            )
        };
        lines.push(shard(index, server).ok_or_else(wrong)?);
    }
    let imported = lines.join("\n") + "\n";
    let origin = |key: &str| {
        let key = format!("{name}.{}", origin_of(key));
        (raw::line_of(&text, &key), key)
    };
    Config::parse(&imported, &file).map(|_| imported).map_err(|error| error.traced(&file, origin))
}

/// The key of a pool that `key` of `proxy.yaml` was made from.
fn origin_of(key: &str) -> String {
    match key.trim_start_matches("topology.static.").split('.').next().unwrap_or_default() {
        "password" | "upstream" => "redis_auth".to_owned(),
        key => key.replace("shards", "servers"),
    }
}

/// A comment on the keys of the pool `name` in `text` that [`RawPool`] lacks.
fn dropped(text: &str, name: &str) -> Option<String> {
    const READ: &str = "listen redis redis_auth redis_db distribution hash hash_tag auto_eject_hosts timeout servers";
    let pools: BTreeMap<String, BTreeMap<String, IgnoredAny>> = serde_yaml::from_str(text).ok()?;
    let keys = pools.get(name)?.keys().filter(|key| !READ.split(' ').any(|read| read == *key));
    let keys = Vec::from_iter(keys.map(|key| key.escape_default().to_string()));
    (!keys.is_empty()).then(|| format!("# weft has no counterpart of: {}.", keys.join(", ")))
}

impl RawPool {
    /// The lines before the shards.
    fn head(&self) -> Vec<String> {
        let mut lines = Vec::new();
        // The permissions of a unix socket follow its path.
        let (listen, mode) = self.listen.split_once(' ').unwrap_or((&self.listen, ""));
        if let Ok(mode) = u16::from_str_radix(mode.trim(), 8) {
            lines.push(format!("# The socket's mode follows from weft's umask: {:04o} gives {mode:04o}.", !mode & 0o777));
        }
        let listen = &bracketed(listen);
        let is_open = self.redis_auth.is_none() && listen.parse::<super::Endpoint>().is_ok_and(|endpoint| !endpoint.is_local());
        match listen.rsplit_once(':').filter(|_| is_open) {
            Some((_, port)) => lines.push(format!("# Set `password` to listen on {}.\nlisten: 127.0.0.1:{port}", quoted(listen))),
            None => lines.push(format!("listen: {}", quoted(listen))),
        }
        lines.extend(self.redis_auth.as_deref().map(quoted).map(|word| format!("password: {word}\nupstream:\n  password: {word}")));
        // twemproxy fails one request after that time. weft would end a connection that many clients share.
        lines.extend(self.timeout.map(|ms| format!("# `timeout: {ms}` has no exact counterpart; see upstream.reply_timeout_ms.")));
        lines.push(
            "# For a cache with allkeys-*, add `transactions: {multi_key: split}`. Otherwise DEL and MSET over shards are refused.".into(),
        );
        if self.auto_eject_hosts {
            lines.push("# Unlike auto_eject_hosts, weft never gives the keys of a silent server to another one.".into());
        }
        lines.push(format!("topology:\n  static:\n    distribution: {}", quoted(self.distribution.as_deref().unwrap_or("ketama"))));
        lines.push(format!("    hash: {}", quoted(self.hash.as_deref().unwrap_or("fnv1a_64"))));
        lines.extend(self.hash_tag.iter().map(|tag| format!("    hash_tag: {}", quoted(tag))));
        lines.push("    shards:".into());
        lines
    }
}

/// The line for `host:port:weight name`. Without a name, twemproxy hashes the address, and leaves out memcached's port.
fn shard(index: usize, server: &str) -> Option<String> {
    let mut words = server.split_whitespace();
    let (address, weight) = words.next().filter(|word| !word.starts_with('/'))?.rsplit_once(':')?;
    let (name, weight) = (words.next().unwrap_or(address.strip_suffix(":11211").unwrap_or(address)), weight.parse::<NonZeroU16>().ok()?);
    Some(format!(
        "      - {{name: shard-{}, address: {}, server_name: {}, weight: {weight}}}",
        index + 1,
        quoted(&bracketed(address)),
        quoted(name)
    ))
}

/// twemproxy writes an address of IPv6 without brackets.
fn bracketed(address: &str) -> String {
    match address.rsplit_once(':') {
        Some((host, port)) if host.parse::<Ipv6Addr>().is_ok() => format!("[{host}]:{port}"),
        _ => address.to_owned(),
    }
}

/// A string of JSON is one of YAML.
fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}
