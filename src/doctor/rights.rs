//! Which of the commands that weft needs a server lacks or forbids. A script asks, so none of them runs, and ACL LOG stays empty.

use redis::RedisResult;
use redis::aio::MultiplexedConnection;

use super::{Finding, Severity};
use crate::command;

/// The rights of `docs/running.md`. One subcommand stands for its container.
pub const RIGHTS: &str = "asking bgsave client|setname cluster|slots command|info config|get dbsize del discard dump eval evalsha \
    exec exists flushall flushdb get getdel getrange hdel hexists hget hgetall hkeys hlen hrandfield hset \
    info keys lindex linsert llen lmpop lpop lpos lpush lrange lrem lset memory|usage mset msetnx multi \
    object|encoding persist pexpireat pexpiretime ping pttl pubsub|numsub randomkey restore rpop rpush sadd \
    scan scard script|load select set setrange sismember smembers smismember smove sort_ro srandmember srem \
    sscan strlen time type unlink unwatch watch xadd xclaim xdel xgroup|create xinfo|stream xlen xpending \
    xrange xrevrange xsetid xtrim zadd zcard zcount zmpop zpopmax zpopmin zrange zrangebyscore zrem zscore";

/// Those without which a transaction fails, or keeps its locks.
const ESSENTIAL: &str = "del exec exists get mset multi sadd set smove srem time watch";

/// The findings at `server`. If it `has_replicas`, weft needs WAIT there.
pub(super) async fn findings(server: &mut MultiplexedConnection, has_replicas: bool) -> RedisResult<Vec<Finding>> {
    let names = Vec::from_iter(RIGHTS.split(' ').chain(has_replicas.then_some("wait")).chain(["client|tracking"]));
    let calls = Vec::from_iter(names.iter().map(|name| call(name)));
    let allowed: Vec<bool> = redis::cmd("EVAL").arg(SCRIPT).arg(0).arg(calls).query_async(server).await?;
    let missing = names.into_iter().zip(allowed).filter(|(_, is_allowed)| !is_allowed).map(|(name, _)| name);
    let (essential, others): (Vec<_>, Vec<_>) = missing.partition(|name| ESSENTIAL.split(' ').any(|essential| essential == *name));
    let groups = [
        (essential, Severity::Fatal, "transactions fail, or keep their keys locked"),
        (others, Severity::Warning, "what needs them fails or takes longer; without WAIT, a failover can tear a transaction"),
    ];
    let remedy = "grant them, and the keys ~__weft:*; see \"Rights at the shards\" in docs/running.md";
    let findings = groups.into_iter().filter(|(names, ..)| !names.is_empty());
    Ok(findings
        .map(|(names, severity, meaning)| severity.of("rights", format!("weft's user lacks +{}", names.join(" +")), meaning, remedy))
        .collect())
}

/// The command `name` with as many arguments as it needs. Redis 7.0 looks for the keys without counting them.
fn call(name: &str) -> String {
    let count = command::named(name.as_bytes()).map_or(1, |spec| spec.arity.unsigned_abs().into());
    Vec::from_iter(name.split('|').chain(std::iter::repeat("__weft:")).take(count)).join(" ")
}

const SCRIPT: &str = "#!lua flags=no-writes
local allowed = {}
for index, call in ipairs(ARGV) do
  local words = {}
  for word in string.gmatch(call, '%S+') do words[#words + 1] = word end
  local is_known, may = pcall(redis.acl_check_cmd, unpack(words))
  allowed[index] = is_known and may and 1 or 0
end
return allowed";
