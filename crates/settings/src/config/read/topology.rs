//! Reads the shards, and the rules by which keys are placed on them.

use std::collections::HashSet;

use super::{Reader, given};
use crate::affinity::{self, Rule};
use crate::config::raw::{RawCluster, RawConfig, RawSentinel, RawShard, RawSlots, RawStatic, RawTopology};
use crate::config::slots::{self, Flaw};
use crate::config::value::Text;
use crate::config::{
    ClusterConfig, ConfigError, Endpoint, Login, SentinelConfig, StaticConfig, StaticShard, TopologyConfig, UpstreamConfig,
};
use crate::node_addr::{NodeAddr, ServerUrl};
use crate::ring::{Char, Distribution, Hash, Pool};

impl Reader<'_> {
    pub(super) fn affinity(&self, raw: &RawConfig) -> Result<Vec<Rule>, ConfigError> {
        let texts = raw.affinity.as_deref().unwrap_or_default();
        if !texts.is_empty() && raw.topology.as_ref().is_some_and(|topology| topology.cluster.is_some()) {
            let problem = "a Redis Cluster says itself where keys live".into();
            return Err(self.fail("affinity", problem, "remove the rules, and use hash tags in the keys".into()));
        }
        if texts.len() > affinity::RULES_MAX {
            let problem = format!("{} rules are named", texts.len());
            return Err(self.fail("affinity", problem, format!("keep {}", affinity::RULES_MAX)));
        }
        let rules = texts.iter().enumerate().map(|(index, text)| {
            let key = format!("affinity[{index}]");
            if text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_') {
                let presets: Vec<&str> = affinity::PRESETS.iter().map(|(name, _)| *name).collect();
                let remedy = || format!("name one of {}, or write a rule such as \"app:{{user}}:*\"", presets.join(", "));
                return Rule::preset(text).ok_or_else(|| self.fail(&key, "not a preset".into(), remedy()));
            }
            let rule = text.parse::<Rule>().map_err(|error| {
                self.fail(&key, format!("not a rule: {error}"), "write literal text and one capture, as \"app:{user}:*\"".into())
            });
            rule.map(|rule| vec![rule])
        });
        Ok(rules.collect::<Result<Vec<_>, _>>()?.concat())
    }

    pub(super) fn topology(&self, raw: RawTopology, affinity: Vec<Rule>, upstream: &UpstreamConfig) -> Result<TopologyConfig, ConfigError> {
        match (raw.cluster, raw.fixed) {
            (Some(cluster), None) => self.cluster(cluster, upstream).map(TopologyConfig::Cluster),
            (None, Some(fixed)) => self.fixed(fixed, affinity, upstream).map(TopologyConfig::Static),
            (None, None) => {
                let remedy = "name a Redis Cluster under `topology.cluster`, or single servers under `topology.static`";
                Err(self.fail("topology", "no shards are named".into(), remedy.into()))
            }
            (Some(_), Some(_)) => Err(self.fail("topology", "both `cluster` and `static` are given".into(), "keep one of the two".into())),
        }
    }

    fn cluster(&self, raw: RawCluster, upstream: &UpstreamConfig) -> Result<ClusterConfig, ConfigError> {
        let key = "topology.cluster.seeds";
        let seeds = raw.seeds.unwrap_or_default();
        if seeds.is_empty() {
            return Err(self.fail(key, "no node is named".into(), "name at least one, as [127.0.0.1:7001]".into()));
        }
        let seeds = seeds.iter().enumerate().map(|(index, text)| self.server(&format!("{key}[{index}]"), text, upstream));
        let databases = self.size("topology.cluster.databases", raw.databases, 1..=64, 1)?;
        Ok(ClusterConfig {
            databases: u16::try_from(databases).unwrap_or(u16::MAX),
            seeds: seeds.collect::<Result<_, _>>()?,
            refresh_interval: self.millis(
                "topology.cluster.refresh_interval_ms",
                raw.refresh_interval_ms,
                100..=600_000,
                ClusterConfig::REFRESH_INTERVAL,
            )?,
        })
    }

    fn fixed(&self, raw: RawStatic, affinity: Vec<Rule>, upstream: &UpstreamConfig) -> Result<StaticConfig, ConfigError> {
        let key = "topology.static.shards";
        let databases = self.size("topology.static.databases", raw.databases, 1..=16384, StaticConfig::DATABASES.into())?;
        let default_database = self.size("topology.static.default_database", raw.default_database, 0..=databases - 1, 0)? as u32;
        let is_shared = given(raw.shared, false);
        let pool = self.pool(&raw, !affinity.is_empty())?;
        let raw = raw.shards.unwrap_or_default();
        if raw.is_empty() || raw.len() > SHARDS_MAX {
            let problem = format!("{} shards are named", raw.len());
            return Err(self.fail(key, problem, format!("name 1 to {SHARDS_MAX}, as - {{name: a, address: 127.0.0.1:7001}}")));
        }
        let shards = raw.iter().enumerate().map(|(index, shard)| self.shard(&format!("{key}[{index}]"), shard, upstream));
        let shards: Vec<StaticShard> = shards.collect::<Result<_, _>>()?;
        self.must_be_unique(key, "name", shards.iter().map(|shard| shard.name.clone()))?;
        self.must_be_unique(
            key,
            "address",
            shards.iter().map(|shard| match &shard.sentinel {
                Some(sentinel) => format!("{} of {}", sentinel.master, shard.address),
                None => shard.address.to_string(),
            }),
        )?;
        self.must_cover(key, &shards)?;
        if let Some(index) = shards.iter().position(|shard| upstream.tls.is_some() && shard.address.path().is_some()) {
            let problem = "a server speaks no TLS at a unix socket".into();
            return Err(self.fail(&format!("{key}[{index}].address"), problem, "write host:port, or remove `upstream.tls`".into()));
        }
        Ok(StaticConfig {
            databases: u16::try_from(databases).unwrap_or(u16::MAX),
            default_database,
            shards,
            affinity,
            pool,
            is_shared,
            accepts_strays: false,
        })
    }

    fn pool(&self, raw: &RawStatic, has_rules: bool) -> Result<Option<Pool>, ConfigError> {
        let (distribution, shards) = (given(raw.distribution, Distribution::Slots), raw.shards.as_deref().unwrap_or_default());
        let is_shared = given(raw.shared, false);
        let of_shard = |index: usize, key: &str| format!("topology.static.shards[{index}].{key}");
        let find = |key: &str, has: fn(&RawShard) -> bool| shards.iter().position(has).map(|index| of_shard(index, key));
        if distribution == Distribution::Slots {
            let idle = (raw.hash.map(|_| "hash").or(raw.hash_tag.as_ref().map(|_| "hash_tag")).map(|key| format!("topology.static.{key}")))
                .or_else(|| raw.hash_char.map(|_| "topology.static.hash_char".to_owned()))
                .or_else(|| is_shared.then(|| "topology.static.shared".to_owned()))
                .or_else(|| find("weight", |shard| shard.weight.is_some()))
                .or_else(|| find("server_name", |shard| shard.server_name.is_some()));
            let remedy = "remove it, or set `topology.static.distribution` to ketama or modula";
            return idle.map_or(Ok(None), |key| Err(self.fail(&key, "it has no effect on slots".into(), remedy.into())));
        }
        if let Some(key) = find("slots", |shard| shard.slots.is_some()).or_else(|| has_rules.then(|| "affinity".to_owned())) {
            return Err(self.fail(&key, "`distribution` says where keys live".into(), "keep one of the two".into()));
        }
        let hash_tag = raw.hash_tag.as_ref().map(|tag| tag.as_bytes().try_into()).transpose();
        let hash_tag =
            hash_tag.map_err(|_| self.fail("topology.static.hash_tag", "not two characters".into(), "write it as \"{}\"".into()))?;
        let server = |(index, shard): (usize, &RawShard)| {
            let name = shard.server_name.as_deref().or(shard.name.as_deref()).unwrap_or_default();
            Ok((
                name.to_owned(),
                self.size(&of_shard(index, "weight"), shard.weight, usize::from(!is_shared)..=i32::MAX as usize, 1)? as u32,
            ))
        };
        let servers: Vec<(String, u32)> = shards.iter().enumerate().map(server).collect::<Result<_, ConfigError>>()?;
        self.must_be_unique("topology.static.shards", "server_name", servers.iter().map(|(name, _)| name.clone()))?;
        let total: u64 = servers.iter().map(|(_, weight)| u64::from(*weight)).sum();
        if !servers.is_empty() && !(1..=u32::MAX.into()).contains(&total) {
            let remedy = format!("make that 1 to {}", u32::MAX);
            return Err(self.fail("topology.static.shards", format!("the weights add up to {total}"), remedy));
        }
        let hash = given(raw.hash, Hash::Fnv1a_64);
        Ok(Some(Pool { distribution, hash, hash_char: self.hash_char(raw, hash)?, hash_tag, servers }))
    }

    /// The default is the same on all machines. Where it is not the machine's own, the keys may have been placed by either.
    fn hash_char(&self, raw: &RawStatic, hash: Hash) -> Result<Option<Char>, ConfigError> {
        if !hash.depends_on_char() {
            return Ok(None);
        }
        if raw.hash_char.is_none() && Char::NATIVE != Char::Signed {
            let problem = "this hash places keys with bytes above 127 differently on x86 and on ARM".into();
            let remedy = "add `topology.static.hash_char: unsigned` if the keys were placed on ARM, or `signed` if on x86";
            return Err(self.fail("topology.static.hash", problem, remedy.into()));
        }
        Ok(Some(given(raw.hash_char, Char::Signed)))
    }

    fn shard(&self, key: &str, raw: &RawShard, upstream: &UpstreamConfig) -> Result<StaticShard, ConfigError> {
        let missing =
            |what: &str| self.fail(key, format!("a shard without {what}"), "write it as {name: a, address: 127.0.0.1:7001}".into());
        let Text(name) = raw.name.clone().ok_or_else(|| missing("a name"))?;
        if !StaticShard::is_name(&name) {
            let problem = "not a name".into();
            return Err(self.fail(&format!("{key}.name"), problem, "use 1 to 64 letters, digits, `_`, `.` or `-`".into()));
        }
        let sentinel = raw.sentinel.as_ref().map(|sentinel| self.sentinel(&format!("{key}.sentinel"), sentinel)).transpose()?;
        let address = match (raw.address.as_deref(), &sentinel) {
            (Some(address), None) if let Ok(Endpoint::Unix(path)) = address.parse() => NodeAddr::socket(&path).ok_or_else(|| {
                self.fail(&format!("{key}.address"), "a path with a colon or a blank".into(), "write it as unix:/run/redis.sock".into())
            })?,
            (Some(address), None) => self.server(&format!("{key}.address"), address, upstream)?,
            (None, Some(SentinelConfig { sentinels, .. })) if let Some(first) = sentinels.first() => first.clone(),
            (Some(_), Some(_)) => {
                let problem = "both `address` and `sentinel` are given".into();
                return Err(self.fail(key, problem, "keep one of the two: the sentinels name the address".into()));
            }
            _ => return Err(missing("an address")),
        };
        let mut slots = Vec::new();
        for (index, range) in raw.slots.iter().flatten().enumerate() {
            let text = match range {
                RawSlots::One(slot) => slot.to_string(),
                RawSlots::Range(text) => text.clone(),
            };
            slots.push(slots::range(&text).ok_or_else(|| {
                let problem = "not a slot or a range of slots".into();
                self.fail(&format!("{key}.slots[{index}]"), problem, "write numbers from 0 to 16383, as 7 or \"0-5460\"".into())
            })?);
        }
        slots.sort_unstable_by_key(|range| *range.start());
        Ok(StaticShard { name, address, sentinel, slots })
    }

    /// The address of a shard's server, which may be a URL. `upstream` decides about TLS, so a scheme has to agree with it.
    fn server(&self, key: &str, text: &str, upstream: &UpstreamConfig) -> Result<NodeAddr, ConfigError> {
        if !text.contains("://") || text.contains('@') {
            return self.address(key, text);
        }
        let ServerUrl { address, is_tls } = text.parse().map_err(|_| {
            self.fail(key, "not the URL of a server".into(), "write it as redis://host:6379, without a database or options".into())
        })?;
        if !upstream.fits_scheme(&address, is_tls) {
            let remedy = "rediss:// needs `upstream.tls: true`, and redis:// needs it off; `upstream.overrides` sets it for single servers";
            return Err(self.fail(key, "the URL does not fit `upstream.tls`".into(), remedy.into()));
        }
        Ok(address)
    }

    fn sentinel(&self, key: &str, raw: &RawSentinel) -> Result<SentinelConfig, ConfigError> {
        let example = "write it as {master: mymaster, sentinels: [10.0.0.1:26379, 10.0.0.2:26379]}";
        let master = raw.master.as_deref().unwrap_or_default();
        if master.is_empty() || master.contains(|c: char| c.is_whitespace() || c.is_control()) {
            return Err(self.fail(&format!("{key}.master"), "not the name of a primary".into(), example.into()));
        }
        let texts = raw.sentinels.as_deref().unwrap_or_default();
        if texts.is_empty() {
            return Err(self.fail(&format!("{key}.sentinels"), "no sentinel is named".into(), example.into()));
        }
        let sentinels = texts.iter().enumerate().map(|(index, text)| self.address(&format!("{key}.sentinels[{index}]"), text));
        let password = self.password(&format!("{key}."), raw.password.as_ref(), raw.password_file.as_deref())?;
        if raw.username.is_some() && password.is_none() {
            return Err(self.fail(&format!("{key}.username"), "a user without a password".into(), "set `password` beside it".into()));
        }
        let username = raw.username.as_ref().map(|Text(name)| name.clone());
        Ok(SentinelConfig {
            master: master.to_owned(),
            is_plain: given(raw.plain, false),
            sentinels: sentinels.collect::<Result<_, _>>()?,
            credentials: password.map(|password| Login { username, password }).into(),
        })
    }

    fn must_be_unique(&self, key: &str, what: &str, values: impl Iterator<Item = String>) -> Result<(), ConfigError> {
        let mut seen = HashSet::new();
        for (index, value) in values.enumerate() {
            if seen.contains(&value) {
                let key = format!("{key}[{index}].{what}");
                return Err(self.fail(&key, format!("`{value}` is another shard's {what}"), format!("give each shard its own {what}")));
            }
            seen.insert(value);
        }
        Ok(())
    }

    /// Checks that either all shards name their slots or none does, and that together they have every slot once.
    fn must_cover(&self, key: &str, shards: &[StaticShard]) -> Result<(), ConfigError> {
        let without = shards.iter().position(|shard| shard.slots.is_empty());
        let Some(without) = without else {
            let ranges: Vec<_> = shards.iter().map(|shard| shard.slots.clone()).collect();
            return slots::cover(&ranges).map_err(|flaw| match flaw {
                Flaw::Twice(slot, shard) => {
                    let problem = format!("slot {slot} is another shard's too");
                    self.fail(&format!("{key}[{shard}].slots"), problem, "give each slot to one shard".into())
                }
                Flaw::Missing(range) => {
                    let problem = format!("no shard has the slots {}-{}", range.start(), range.end());
                    self.fail(key, problem, "give each slot from 0 to 16383 to one shard, or remove every `slots`".into())
                }
            });
        };
        if shards.iter().all(|shard| shard.slots.is_empty()) {
            return Ok(());
        }
        let problem = "this shard names no slots, others do".into();
        Err(self.fail(&format!("{key}[{without}]"), problem, "name the slots of every shard, or of none".into()))
    }
}

/// The specification of Redis Cluster recommends no more nodes.
const SHARDS_MAX: usize = 1000;
