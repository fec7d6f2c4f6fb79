//! Finds out whether the shards let a client without any credentials do everything.

use std::collections::HashMap;

use futures::future::join_all;
use redis::{FromRedisValue as _, Value};
use tokio::time::timeout;
use weft_routing::slot_map::SlotMap;
use weft_settings::config::{Credentials, UpstreamConfig};
use weft_settings::node_addr::NodeAddr;

use super::inquiry::{AskError, connect};

/// Whether all primaries of `map` that answer are open to anonymous clients. `None` if none answers.
pub async fn are_open_to_anyone(upstream: &UpstreamConfig, map: &SlotMap) -> Option<bool> {
    let answers = join_all(map.shards().iter().map(|shard| is_open(upstream.at(&shard.address), &shard.address))).await;
    answers.into_iter().flatten().reduce(|one, other| one && other)
}

async fn is_open(upstream: UpstreamConfig, address: &NodeAddr) -> Option<bool> {
    if upstream.credentials.is_none() {
        return Some(true);
    }
    // TLS may be what keeps others out, and a handshake is too dear to repeat for this question.
    if upstream.tls.is_some() {
        return Some(false);
    }
    let anonymous = UpstreamConfig { credentials: Credentials::default(), ..upstream };
    match timeout(anonymous.connect_timeout, default_user(&anonymous, address)).await.ok()? {
        Ok(user) => Some(may_do_all(&user)),
        Err(AskError::Redis(error)) if error.to_string().contains("unknown command") => Some(false),
        Err(error) if error.is_lasting() => Some(false),
        Err(_) => None,
    }
}

/// The fields of the server's default user.
async fn default_user(upstream: &UpstreamConfig, address: &NodeAddr) -> Result<HashMap<String, Value>, AskError> {
    let mut connection = connect(upstream, address).await?;
    Ok(redis::cmd("ACL").arg("GETUSER").arg("default").query_async(&mut connection).await?)
}

fn may_do_all(user: &HashMap<String, Value>) -> bool {
    let rules = |field: &str| user.get(field).and_then(|value| String::from_redis_value_ref(value).ok());
    let has = |field: &str, expected: &str| rules(field).is_some_and(|rules| rules == expected);
    let has_all_databases = rules("databases").is_none_or(|rules| rules == "alldbs");
    has("commands", "+@all") && has("keys", "~*") && has("channels", "&*") && has_all_databases
}
