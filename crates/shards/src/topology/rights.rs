//! The commands that weft needs at a server. The probe asks for them in a script, so none runs, and ACL LOG stays empty.
//!
//! Some only save work. Without OBJECT, an EXEC after WATCH must assume hash fields that expire. Without those that touch a part of a
//! value, such as SETRANGE or XPENDING, weft copies or saves it whole. ECHO is needed where a server that cannot save refuses PING.
//!
//! Many are needed because weft may have to undo a script's writes. The lack of these has less obvious effects:
//!
//! | Without | Effect |
//! |---|---|
//! | `+multi` | Requests that need it are refused. Those under way when you revoke it may run command by command, and get `UNKNOWN`. |
//! | `+pttl` | EXEC after WATCH is refused, and so is XREADGROUP across shards. |
//! | `+wait` | If the shard has replicas, its cross-shard transactions are refused, unless `transactions.wait_replicas` is 0. |
//! | `+publish`, `+subscribe` | In a cluster, transactions wait for up to eight seconds when a replica goes silent. |
//! | `+publish` | Unproven scripts that write run on copies while a client may get their keyspace notifications. |
//! | `+blmpop`, `+bzmpop`, `+lmove`, `+rpoplpush` | On a full Redis 7.0, a blocking pop in a transaction gets `OOM`, or keeps its locks until there is memory. |
//! | the channels `__weft:n1:*` | PUBSUB NUMSUB counts each worker's subscribers as one, and these hear of undone scripts. In a cluster, a client's message on a channel of keyspace notifications arrives once per primary. |

use std::sync::atomic::{AtomicU64, Ordering};

/// The rights of `docs/reference/access.md`. One subcommand stands for its container.
pub const RIGHTS: &str = "asking bgsave client|setname cluster|slots command|info config|get dbsize del discard dump echo eval evalsha \
    exec exists flushall flushdb get getdel getrange hdel hexists hget hgetall hkeys hlen hrandfield hset \
    info keys lindex linsert llen lmpop lpop lpos lpush lrange lrem lset memory|usage mset msetnx multi \
    object|encoding persist pexpire pexpireat pexpiretime ping pttl publish pubsub|numsub randomkey rename restore rpop rpush sadd \
    scan scard script|load select set setrange sismember smembers smismember smove sort_ro srandmember srem \
    sscan strlen time type unlink unwatch watch xack xadd xclaim xdel xgroup|create xinfo|stream xlen xpending \
    xrange xrevrange xsetid xtrim zadd zcard zcount zmpop zpopmax zpopmin zrange zrangebyscore zrem zscore";

/// The further rights at a server whose hash fields can expire.
pub const FIELD_EXPIRY_RIGHTS: [&str; 3] = ["hpexpireat", "hpexpiretime", "hpttl"];

/// Whether a transaction fails without the right `name`, or keeps its locks.
pub fn is_essential(name: &str) -> bool {
    "del exec exists get mset multi sadd set smove srem time watch".split(' ').any(|essential| essential == name)
}

/// Notes that the last probe may be out of date, as when a server has refused MULTI and has run the commands behind it. Every server is then probed at its next refresh.
#[cold]
pub fn doubt() {
    DOUBTS.fetch_add(1, Ordering::Relaxed);
}

/// How often [`doubt`] was called.
pub fn doubts() -> u64 {
    DOUBTS.load(Ordering::Relaxed)
}

static DOUBTS: AtomicU64 = AtomicU64::new(0);

/// The rights to ask for. Only a server that `has_replicas` needs WAIT.
pub(super) fn names(has_replicas: bool, expires_fields: bool) -> impl Iterator<Item = &'static str> {
    let for_fields = FIELD_EXPIRY_RIGHTS.into_iter().filter(move |_| expires_fields);
    RIGHTS.split(' ').chain(for_fields).chain(has_replicas.then_some("wait")).chain([TRACKING])
}

/// Whether weft acts otherwise once it learns that `name` is missing. The lack of any other right is only logged.
pub(super) fn is_decisive(name: &str) -> bool {
    is_essential(name) || [TRACKING, ECHO].contains(&name)
}

pub(super) const ECHO: &str = "echo";
pub(super) const TRACKING: &str = "client|tracking";
