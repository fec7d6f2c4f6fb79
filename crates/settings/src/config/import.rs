//! `weft check --import`: the `proxy.yaml` with which weft takes the place of a twemproxy pool.
//!
//! With `one_at_a_time`, `hsieh` and the `fnv` hashes, twemproxy places keys with bytes above 127 differently on x86 and on ARM, so a weft
//! on ARM does not start without `hash_char`. A shared pool lists the servers of the other pools with `weight: 0`, so that its weft can
//! finish the transactions that theirs have left.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv6Addr;
use std::num::NonZeroU32;
use std::path::Path;

use serde::Deserialize;
use serde::de::IgnoredAny;

use super::{Config, ConfigError, StaticConfig, raw};
use crate::encoding::decode;
use crate::ring::Char;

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
    let help = "name a file that `nutcracker -t` accepts";
    let bytes = std::fs::read(path).map_err(|error| ConfigError::new(&file, None, "", format!("cannot be read: {error}"), help.into()))?;
    let text = decode(&bytes).map_err(|(line, (problem, remedy))| ConfigError::new(&file, Some(line), "", problem, remedy))?;
    let mut pools: BTreeMap<String, RawPool> = serde_yaml::from_str(&text)
        .map_err(|error| raw::shape_error(&text, &file, &error, help).introduced("not a configuration of twemproxy"))?;
    let fail =
        |key: &str, problem: &str, remedy: &str| ConfigError::new(&file, raw::line_of(&text, key), key, problem.into(), remedy.into());
    pools.retain(|_, pool| pool.redis);
    let Some((name, pool)) = pools.iter().find(|(other, _)| name.map_or(pools.len() == 1, |name| name == *other)) else {
        let names: Vec<&str> = pools.keys().map(String::as_str).collect();
        return Err(fail("", &format!("its pools with `redis: true` are [{}]", names.join(", ")), "choose one with --pool"));
    };
    if pool.distribution.as_deref() == Some("random") {
        return Err(fail(&format!("{name}.distribution"), "a key may be on any server", "weft needs ketama or modula"));
    }
    if let Some(index) = pool.servers.iter().position(|text| Server::parse(text).is_none()) {
        let remedy = "write it as host:port:weight or /path:weight, and its name";
        return Err(fail(&format!("{name}.servers[{index}]"), "not a server with a weight above 0", remedy));
    }
    if pool.redis_db != 0 && (1..pool.servers.len()).contains(&pool.sockets()) {
        let problem = "twemproxy 0.5 selects it at servers with a port, and leaves those with a socket in database 0";
        return Err(fail(&format!("{name}.redis_db"), problem, "bring the keys into one database with SWAPDB, and list only ports"));
    }
    let mut lines = pool.head();
    lines.splice(..0, dropped(&text, name));
    let shards = match shared_addresses(pool, &pools) {
        Some(addresses) => {
            lines.push(SHARED.into());
            pool.shards_among(&addresses)
        }
        None => pool.servers().enumerate().map(|(index, server)| (Some(index), server.line("shard", index))).collect(),
    };
    lines.push("    shards:".into());
    lines.extend(shards.iter().map(|(_, line)| line.clone()));
    let imported = lines.join("\n") + "\n";
    let origin = |key: &str| {
        let key = format!("{name}.{}", origin_of(key, &shards));
        (raw::line_of(&text, &key), key)
    };
    Config::parse(&imported, &file).map(|_| imported).map_err(|error| error.traced(&file, origin))
}

/// The position of a shard among the pool's servers, if it is one of them, and its line in `proxy.yaml`.
type ShardLine = (Option<usize>, String);

/// The servers of `pool` and of all pools that share a server with it or with each other. `None` if these all place keys alike.
fn shared_addresses(pool: &RawPool, pools: &BTreeMap<String, RawPool>) -> Option<BTreeSet<String>> {
    let mut addresses: BTreeSet<String> = pool.servers().map(|server| server.address).collect();
    let (mut others, mut differs) = (Vec::from_iter(pools.values()), false);
    while let Some(at) = others.iter().position(|other| other.servers().any(|server| addresses.contains(&server.address))) {
        let other = others.swap_remove(at);
        addresses.extend(other.servers().map(|server| server.address));
        differs |= other.placement() != pool.placement() || other.servers().ne(pool.servers());
    }
    differs.then_some(addresses)
}

/// The key of a pool that `key` of `proxy.yaml` was made from.
fn origin_of(key: &str, shards: &[ShardLine]) -> String {
    match key.trim_start_matches("topology.static.").split('.').next().unwrap_or_default() {
        "password" | "upstream" => "redis_auth".to_owned(),
        "databases" | "default_database" => "redis_db".to_owned(),
        key if let Ok(shard) = key.trim_start_matches("shards[").trim_end_matches(']').parse::<usize>() => {
            shards.get(shard).and_then(|(index, _)| *index).map_or_else(|| "servers".to_owned(), |index| format!("servers[{index}]"))
        }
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
        let password = self.redis_auth.as_deref().map(|password| quoted(&super::expansion::escape(password)));
        lines.extend(password.map(|word| format!("password: {word}\nupstream:\n  password: {word}")));
        // twemproxy fails one request after that time. weft would end a connection that many clients share.
        lines.extend(self.timeout.map(|ms| format!("# `timeout: {ms}` has no exact counterpart; see upstream.reply_timeout_ms.")));
        if self.auto_eject_hosts {
            lines.push("# Unlike auto_eject_hosts, weft never gives the keys of a silent server to another one.".into());
        }
        lines.push("topology:\n  static:".into());
        if self.redis_db >= StaticConfig::DATABASES.into() {
            lines.push(format!("    databases: {}", self.redis_db.saturating_add(1)));
        }
        if self.redis_db != 0 && self.sockets() > 0 {
            lines.push(format!(
                "    # twemproxy 0.5 ignores redis_db at sockets. If the keys are there all the same: default_database: {}",
                self.redis_db
            ));
        } else if self.redis_db != 0 {
            lines.push(format!("    default_database: {}", self.redis_db));
        }
        lines.extend(self.placement());
        if Char::NATIVE == Char::Unsigned {
            lines.push("    # As twemproxy hashes on this machine. Write `signed` if it has run on x86.\n    hash_char: unsigned".into());
        }
        lines
    }

    /// The lines that say how keys are placed.
    fn placement(&self) -> Vec<String> {
        let mut lines = vec![format!("    distribution: {}", quoted(self.distribution.as_deref().unwrap_or("ketama")))];
        lines.push(format!("    hash: {}", quoted(self.hash.as_deref().unwrap_or("fnv1a_64"))));
        lines.extend(self.hash_tag.iter().map(|tag| format!("    hash_tag: {}", quoted(tag))));
        lines
    }

    fn servers(&self) -> impl Iterator<Item = Server> {
        self.servers.iter().filter_map(|text| Server::parse(text))
    }

    /// How many of its servers it reaches by a unix socket.
    fn sockets(&self) -> usize {
        self.servers().filter(|server| server.address.starts_with("unix:")).count()
    }

    /// A shard for each of `addresses`. Their names differ from those of a pool alone, so that earlier versions refuse the layout.
    fn shards_among(&self, addresses: &BTreeSet<String>) -> Vec<ShardLine> {
        let mut servers: Vec<_> = self.servers().enumerate().map(|(index, server)| (Some(index), server)).collect();
        let foreign = addresses.iter().filter(|address| self.servers().all(|server| server.address != **address));
        servers.extend(foreign.map(|address| (None, Server { address: address.clone(), name: None, weight: 0 })));
        servers.sort_by(|(_, one), (_, other)| one.address.cmp(&other.address));
        servers.iter().enumerate().map(|(position, (index, server))| (*index, server.line("shared", position))).collect()
    }
}

/// A server of a pool.
#[derive(PartialEq)]
struct Server {
    /// As weft writes it.
    address: String,
    /// What twemproxy hashes. `None` for a server of another pool.
    name: Option<String>,
    weight: u32,
}

impl Server {
    /// Reads `host:port:weight name` or `/path:weight name`.
    fn parse(text: &str) -> Option<Self> {
        let mut words = text.split_whitespace();
        let (place, weight) = words.next()?.rsplit_once(':')?;
        // Without a name, twemproxy hashes a path with its colon, and an address without memcached's port.
        let (address, name) = match place.starts_with('/') {
            true => (format!("unix:{place}"), format!("{place}:")),
            false => (bracketed(place), place.strip_suffix(":11211").unwrap_or(place).to_owned()),
        };
        Some(Self { address, name: Some(words.next().map_or(name, str::to_owned)), weight: weight.parse::<NonZeroU32>().ok()?.get() })
    }

    fn line(&self, prefix: &str, position: usize) -> String {
        let name = self.name.as_ref().map(|name| format!(", server_name: {}", quoted(name))).unwrap_or_default();
        format!("      - {{name: {prefix}-{}, address: {}{name}, weight: {}}}", position + 1, quoted(&self.address), self.weight)
    }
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

const SHARED: &str = "    # Other pools share servers with this one, so their servers are listed too. Flushes and listings are refused.
    shared: true";
