//! weft's own columns of the command table: how weft handles a command, and whether its reply survives a Lua script.
//!
//! They are written by hand and joined to the generated rows by name at compile time. A command with keys that is not listed under handling
//! is [`Handling::Keyed`]. One without keys that is not listed does not compile, so no command is routed by a guess. A command that is not
//! listed under script replies runs natively, which is always right and only slower.

use super::keys::{self, KeyRule};
use super::spec::KeySpec;
use crate::resp::{Proto, Request, error_reply, is_option};

/// What weft does with a command. The session has one arm for each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Handling {
    /// Goes to the participant that has its keys; they must all be in one.
    Keyed,
    /// Like `Keyed`, with a cursor that is valid at only one server.
    Cursor,
    /// Works on keys of several participants.
    Split(SplitKind),
    /// Takes an element from one key and adds it to another, which may be at another participant.
    Move,
    /// Waits until one of its keys has an element.
    Blocking,
    /// A user's script or function. It goes to its keys, on a leased connection. One with keys of several participants runs on copies.
    Script,
    /// MULTI, EXEC, DISCARD, WATCH, UNWATCH.
    Transaction,
    /// Publish and subscribe.
    PubSub,
    /// weft answers it itself.
    Local,
    /// Every server gives the same answer, so any of them may give it.
    AnyShard,
    /// Goes to every shard. Its response policy says how the replies are merged.
    Everywhere,
    /// Concerns all keys of all shards, except weft's own.
    Keyspace(Survey),
    /// Learnt from the shards. weft knows only what they report about it.
    Learnt(Scope),
    /// Answers this error, as a server with the feature switched off does.
    Disabled(&'static str),
    /// Not implemented yet. The text says what is missing and fits into an error reply.
    Later(&'static str),
    /// Has no meaning behind a proxy and never will. The text says why and fits into an error reply.
    Refused(&'static str),
}

/// How a command over several participants is split and its replies are merged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SplitKind {
    /// MGET: keys; values in the order of the keys.
    Values,
    /// MSET: pairs of key and value; one status.
    Pairs,
    /// MSETNX: pairs, written only if no key exists; 1 or 0.
    PairsIfAbsent,
    /// MSETEX without a condition: the number of pairs, the pairs, and an expiry for all of them; 1.
    PairsWithExpiry {
        /// The number of words of the expiry.
        words: u8,
    },
    /// DEL, UNLINK, EXISTS, TOUCH: keys; the sum of the counts.
    Count,
    /// JSON.MGET: keys, and a path for all of them; values in the order of the keys.
    ValuesAtPath,
    /// TS.MADD: a key, a time and a value each; a reply for each in that order.
    Samples,
}

impl SplitKind {
    /// Whether the number of keys precedes them.
    pub fn has_key_count(self) -> bool {
        matches!(self, Self::PairsWithExpiry { .. })
    }

    /// How many words each key has with its own arguments, and how many follow the last key's.
    pub fn words(self) -> (usize, usize) {
        match self {
            Self::Values | Self::Count => (1, 0),
            Self::Pairs | Self::PairsIfAbsent => (2, 0),
            Self::PairsWithExpiry { words } => (2, words.into()),
            Self::ValuesAtPath => (1, 1),
            Self::Samples => (3, 0),
        }
    }
}

/// What a command asks about all keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Survey {
    /// DBSIZE: their number.
    Size,
    /// KEYS: those whose names match.
    Names,
    /// RANDOMKEY: any of them.
    Random,
    /// SCAN: some of them, and the next cursor.
    Scan,
}

/// What a learnt command works on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// The keys that it names.
    Keys,
    /// An index over keys that it does not name. One node of a cluster answers, if the nodes search together.
    Index,
    /// It names neither keys nor an index.
    Shard,
}

/// Whether Lua preserves the command's reply byte for byte. The script calls the command and returns the reply (`return redis.pcall(...)`,
/// after `redis.setresp(3)` for RESP3 clients).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScriptReply {
    /// Always.
    Exact,
    /// With at most this many arguments, the name included.
    ExactUpTo(u8),
    /// Over RESP2 always. Over RESP3 unless an argument is this word (given in upper case).
    ExactUnless(&'static str),
    /// Over RESP2 only. Over RESP3 it has doubles, maps, sets, or nulls inside an array.
    ExactInResp2,
    /// An integer that may be beyond ±2^53, where Lua loses digits. The script then reads it again.
    WideInteger(ReRead),
    /// Not always, or unknown: the command must run natively.
    Native,
}

impl ScriptReply {
    /// The value for this request: one of `Exact`, `WideInteger` and `Native`.
    pub fn of(self, request: &Request, proto: Proto) -> Self {
        let exact = match self {
            Self::Exact | Self::WideInteger(_) | Self::Native => return self,
            Self::ExactUpTo(argc) => request.argc() <= usize::from(argc),
            Self::ExactUnless(word) => proto == Proto::Resp2 || !request.args_from(1).any(|arg| is_option(arg, word)),
            Self::ExactInResp2 => proto == Proto::Resp2,
        };
        if exact { Self::Exact } else { Self::Native }
    }
}

/// How a script reads all the digits of an integer that it has just written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReRead {
    /// `GET key`
    String,
    /// `HGET key field`
    HashField,
}

/// Which text of clients a server may repeat in an error or a status. A line break in it would look like the end of the reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Repeats {
    /// None that has a line break.
    Nothing,
    /// Its arguments, except so many first ones.
    ArgumentsBehind(u8),
    /// Also text that is computed, or was stored earlier.
    AnyText,
}

/// What the command `name` may repeat. One that `runs_code` of clients may repeat anything.
pub(super) const fn repeats(name: &str, runs_code: bool) -> Repeats {
    match find(name, REPEATS) {
        Some(repeats) => repeats,
        None if runs_code => Repeats::AnyText,
        None => Repeats::ArgumentsBehind(0),
    }
}

/// The handling of the command `name`.
pub(super) const fn handling(name: &str, has_keys: bool) -> Handling {
    match find(name, HANDLING) {
        Some(handling) => handling,
        None if has_keys => Handling::Keyed,
        #[expect(clippy::panic, reason = "runs at compile time")]
        None => panic!("a command without keys needs a line in HANDLING"),
    }
}

/// What a script does to the reply of the command `name`.
pub(super) const fn script_reply(name: &str) -> ScriptReply {
    match find(name, SCRIPT_REPLY) {
        Some(reply) => reply,
        None => ScriptReply::Native,
    }
}

/// How the keys of the command `name` are found.
pub(super) const fn key_rule(name: &str, specs: &[KeySpec]) -> KeyRule {
    match find(name, KEY_RULES) {
        Some(rule) => rule,
        None => keys::rule(specs),
    }
}

/// The value whose line contains `name`. The compiler limits the calls while it evaluates the table, and patterns need none.
const fn find<T: Copy>(name: &str, mut lines: &[(T, &[&str])]) -> Option<T> {
    let name = name.as_bytes();
    while let [(value, names), other_lines @ ..] = lines {
        let mut names = *names;
        while let [one, others @ ..] = names {
            if same(name, one.as_bytes()) {
                return Some(*value);
            }
            names = others;
        }
        lines = other_lines;
    }
    None
}

const fn same(mut one: &[u8], mut other: &[u8]) -> bool {
    loop {
        match (one, other) {
            ([], []) => return true,
            ([first, rest @ ..], [other_first, other_rest @ ..]) if *first == *other_first => (one, other) = (rest, other_rest),
            _ => return false,
        }
    }
}

const CLIENTS: Handling = Handling::Later("what only some servers have");

const TOPOLOGY: Handling = Handling::Refused("the topology is the shards' own");
const REPLICATION: Handling = Handling::Refused("a proxy takes no part in replication");
const PROCESS: Handling = Handling::Refused("a client does not stop servers behind a proxy");
const CONFIGURATION: Handling = Handling::Refused("the shards are configured each for itself, weft by its file");
const DIAGNOSIS: Handling = Handling::Refused("it looks into one server; ask the shard itself");

const CLUSTER: Handling = Handling::Disabled(error_reply::CLUSTER_DISABLED);
const DEBUG: Handling = Handling::Disabled(error_reply::DEBUG_DISABLED);
const MODULES: Handling = Handling::Disabled(error_reply::MODULES_DISABLED);

pub(super) const HANDLING: &[(Handling, &[&str])] = &[
    (Handling::Split(SplitKind::Values), &["mget"]),
    (Handling::Split(SplitKind::Pairs), &["mset"]),
    (Handling::Split(SplitKind::PairsIfAbsent), &["msetnx"]),
    (Handling::Split(SplitKind::Count), &["del", "unlink", "exists", "touch"]),
    (Handling::Script, &["eval", "evalsha", "eval_ro", "evalsha_ro", "fcall", "fcall_ro"]),
    (Handling::Transaction, &["multi", "exec", "discard", "watch", "unwatch"]),
    (Handling::Local, &["ping", "echo", "hello", "auth", "select", "quit", "reset", "info", "time"]),
    (Handling::AnyShard, &["command", "command|count", "command|info", "command|list", "command|getkeys", "command|getkeysandflags"]),
    (Handling::Local, &["client", "client|id", "client|getname", "client|setname", "client|setinfo", "client|info", "client|list"]),
    (Handling::Local, &["client|reply", "client|no-evict", "client|no-touch", "client|unblock"]),
    (Handling::Local, &["client|kill", "client|pause", "client|unpause"]),
    (Handling::AnyShard, &["lolwut", "pfselftest", "command|docs", "command|help", "client|help"]),
    (Handling::AnyShard, &["object", "object|help", "xgroup", "xgroup|help", "xinfo", "xinfo|help", "memory", "memory|help"]),
    (Handling::Cursor, &["hscan", "sscan", "zscan"]),
    (Handling::Move, &["lmove", "rpoplpush"]),
    (Handling::Blocking, &["blmove", "blmpop", "blpop", "brpop", "brpoplpush", "bzmpop", "bzpopmax", "bzpopmin"]),
    (Handling::PubSub, &["publish", "subscribe", "unsubscribe", "psubscribe", "punsubscribe", "spublish", "ssubscribe", "sunsubscribe"]),
    (Handling::PubSub, &["pubsub", "pubsub|channels", "pubsub|help", "pubsub|numpat", "pubsub|numsub", "pubsub|shardchannels"]),
    (Handling::PubSub, &["pubsub|shardnumsub"]),
    (Handling::Keyspace(Survey::Size), &["dbsize"]),
    (Handling::Keyspace(Survey::Names), &["keys"]),
    (Handling::Keyspace(Survey::Random), &["randomkey"]),
    (Handling::Keyspace(Survey::Scan), &["scan"]),
    (Handling::Everywhere, &["flushall", "flushdb", "memory|purge", "config|resetstat"]),
    (Handling::Everywhere, &["script|exists", "script|flush", "script|kill", "script|load"]),
    (Handling::Everywhere, &["function|delete", "function|flush", "function|kill", "function|load", "function|restore", "function|stats"]),
    (Handling::Everywhere, &["function|list", "latency|reset"]),
    (Handling::Local, &["slowlog|get", "slowlog|len", "slowlog|reset"]),
    (Handling::Everywhere, &["wait", "waitaof", "save", "bgsave", "bgrewriteaof", "lastsave", "swapdb"]),
    (Handling::Everywhere, &["commandlog|get", "commandlog|len", "commandlog|reset"]),
    (Handling::AnyShard, &["script", "script|help", "function", "function|help", "function|dump"]),
    (Handling::AnyShard, &["config", "config|help", "slowlog", "slowlog|help", "commandlog", "commandlog|help", "latency", "latency|help"]),
    (Handling::AnyShard, &["acl", "acl|help", "module", "module|help", "module|list"]),
    (Handling::Local, &["config|get", "config|set", "role", "acl|whoami", "acl|users", "acl|list"]),
    (Handling::Local, &["client|caching", "client|getredir", "client|tracking", "client|trackinginfo"]),
    (Handling::Local, &["monitor", "weft", "weft|explain", "weft|help", "weft|hotkeys", "weft|reload", "weft|scripts", "weft|txn"]),
    (DIAGNOSIS, &["script|debug", "script|show", "latency|doctor", "latency|graph", "latency|histogram", "latency|history"]),
    (DIAGNOSIS, &["latency|latest", "memory|doctor", "memory|malloc-stats", "memory|stats"]),
    (CONFIGURATION, &["config|rewrite"]),
    (DEBUG, &["debug"]),
    (CLIENTS, &["client|capa", "client|import-source"]),
    (
        Handling::Local,
        &["acl|cat", "acl|deluser", "acl|dryrun", "acl|genpass", "acl|getuser", "acl|load", "acl|log", "acl|save", "acl|setuser"],
    ),
    (CLUSTER, &["cluster", "cluster|addslots", "cluster|addslotsrange", "cluster|bumpepoch", "cluster|cancelslotmigrations"]),
    (CLUSTER, &["cluster|count-failure-reports", "cluster|countkeysinslot", "cluster|delslots", "cluster|delslotsrange"]),
    (CLUSTER, &["cluster|failover", "cluster|flushslot", "cluster|flushslots", "cluster|forget", "cluster|getkeysinslot"]),
    (CLUSTER, &["cluster|getslotmigrations", "cluster|help", "cluster|info", "cluster|keyslot", "cluster|links"]),
    (CLUSTER, &["cluster|meet", "cluster|migrateslots", "cluster|myid", "cluster|myshardid", "cluster|nodes"]),
    (CLUSTER, &["cluster|replicas", "cluster|replicate", "cluster|reset", "cluster|saveconfig", "cluster|set-config-epoch"]),
    (CLUSTER, &["cluster|setslot", "cluster|shards", "cluster|slaves", "cluster|slot-stats", "cluster|slots"]),
    (CLUSTER, &["cluster|syncslots", "clusterscan", "asking", "readonly", "readwrite"]),
    (TOPOLOGY, &["migrate", "restore-asking", "failover"]),
    (REPLICATION, &["replicaof", "slaveof", "replconf", "psync", "sync"]),
    (MODULES, &["module|load", "module|loadex", "module|unload"]),
    (PROCESS, &["shutdown"]),
];

/// Found by running each command natively and from Lua, over RESP2 and RESP3, against Redis 7.0 and Valkey 9. The keys were in the states
/// that give different kinds of replies. A test repeats that.
///
/// These commands are missing:
///
/// - commands that only one of the two servers knows: the error for an unknown command differs in Lua
/// - TTL and similar ones: beyond 2^53, and there is nothing to read again
/// - SORT: GET gives nulls, and in Lua a set comes sorted
/// - LMPOP, ZMPOP, GEOPOS, XREAD, XPENDING: null arrays
/// - BITFIELD: wide integers, and nulls
pub(super) const SCRIPT_REPLY: &[(ScriptReply, &[&str])] = &[
    (ScriptReply::Exact, &["copy", "del", "dump", "exists", "expire", "expireat", "persist", "pexpire", "pexpireat", "rename"]),
    (ScriptReply::Exact, &["renamenx", "restore", "touch", "type", "unlink", "memory|usage"]),
    (ScriptReply::Exact, &["object|encoding", "object|freq", "object|idletime", "object|refcount"]),
    (ScriptReply::Exact, &["append", "get", "getdel", "getex", "getrange", "getset", "incrbyfloat", "mset", "msetnx", "psetex", "set"]),
    (ScriptReply::Exact, &["setex", "setnx", "setrange", "strlen", "substr", "bitcount", "bitop", "bitpos", "getbit", "setbit"]),
    (ScriptReply::Exact, &["hdel", "hexists", "hget", "hincrbyfloat", "hkeys", "hlen", "hmset", "hscan", "hset", "hsetnx", "hstrlen"]),
    (ScriptReply::Exact, &["hvals", "lindex", "linsert", "llen", "lmove", "lpos", "lpush", "lpushx", "lrange", "lrem", "lset", "ltrim"]),
    (ScriptReply::Exact, &["rpoplpush", "rpush", "rpushx", "pfadd", "pfcount", "pfmerge"]),
    (ScriptReply::Exact, &["sadd", "scard", "sdiffstore", "sintercard", "sinterstore", "sismember", "smismember", "smove", "srem"]),
    (ScriptReply::Exact, &["sscan", "sunionstore", "geoadd", "geodist", "geosearchstore"]),
    (ScriptReply::Exact, &["xack", "xadd", "xdel", "xlen", "xrange", "xrevrange", "xsetid", "xtrim"]),
    (ScriptReply::Exact, &["xgroup|create", "xgroup|createconsumer", "xgroup|delconsumer", "xgroup|destroy", "xgroup|setid"]),
    (ScriptReply::Exact, &["zcard", "zcount", "zdiffstore", "zintercard", "zinterstore", "zlexcount", "zrangebylex", "zrangestore"]),
    (ScriptReply::Exact, &["zrem", "zremrangebylex", "zremrangebyrank", "zremrangebyscore", "zrevrangebylex", "zscan", "zunionstore"]),
    (ScriptReply::ExactUpTo(2), &["lpop", "rpop", "spop", "srandmember", "hrandfield", "zrandmember"]),
    (ScriptReply::ExactUpTo(3), &["zrank", "zrevrank"]),
    (ScriptReply::ExactUnless("INCR"), &["zadd"]),
    (ScriptReply::ExactUnless("IDX"), &["lcs"]),
    (ScriptReply::ExactUnless("WITHSCORES"), &["zdiff", "zinter", "zrange", "zrangebyscore", "zrevrange", "zrevrangebyscore", "zunion"]),
    (ScriptReply::ExactInResp2, &["hgetall", "hmget", "mget", "sdiff", "sinter", "smembers", "sunion"]),
    (ScriptReply::ExactInResp2, &["zincrby", "zmscore", "zpopmax", "zpopmin", "zscore", "geohash"]),
    (ScriptReply::ExactInResp2, &["georadius", "georadius_ro", "georadiusbymember", "georadiusbymember_ro", "geosearch"]),
    (ScriptReply::WideInteger(ReRead::String), &["decr", "decrby", "incr", "incrby"]),
    (ScriptReply::WideInteger(ReRead::HashField), &["hincrby"]),
];

/// Commands whose arguments are often binary data, and that servers are known not to repeat with their line breaks. A test tries each
/// argument at each kind of server. A command that is not listed is safe too, but slower with a line break in an argument.
const REPEATS: &[(Repeats, &[&str])] = &[
    (Repeats::ArgumentsBehind(2), &["set"]),
    (Repeats::ArgumentsBehind(3), &["restore"]),
    (Repeats::ArgumentsBehind(1), &["getex", "expire", "pexpire", "expireat", "pexpireat", "zrange", "xrange", "xrevrange"]),
    (Repeats::Nothing, &["get", "mget", "mset", "msetnx", "setex", "psetex", "setnx", "getset", "getdel", "append", "setrange"]),
    (Repeats::Nothing, &["getrange", "strlen", "incr", "incrby", "decr", "decrby", "getbit", "setbit", "pfadd", "pfcount"]),
    (Repeats::Nothing, &["del", "unlink", "exists", "touch", "type", "ttl", "pttl", "pexpiretime", "persist", "dump", "rename", "watch"]),
    (Repeats::Nothing, &["hset", "hmset", "hsetnx", "hget", "hmget", "hgetall", "hdel", "hexists", "hincrby", "hlen", "hkeys", "hvals"]),
    (Repeats::Nothing, &["lpush", "rpush", "lpushx", "rpushx", "lpop", "rpop", "lset", "lrem", "linsert", "lpos", "lindex", "llen"]),
    (Repeats::Nothing, &["lrange", "ltrim", "sadd", "srem", "smove", "sismember", "smismember", "smembers", "scard", "spop"]),
    (Repeats::Nothing, &["zadd", "zrem", "zincrby", "zscore", "zmscore", "zrank", "zrevrank", "zcard", "geoadd", "xadd", "xlen"]),
    (Repeats::Nothing, &["publish", "spublish", "script|exists"]),
];

/// The commands whose key specs are incomplete.
pub(super) const KEY_RULES: &[(KeyRule, &[&str])] = &[
    (KeyRule::Bitfield, &["bitfield"]),
    (KeyRule::Conditions, &["exec"]),
    (KeyRule::Copy, &["copy"]),
    (KeyRule::Move, &["move"]),
    (KeyRule::GeoRadius, &["georadius", "georadiusbymember"]),
    (KeyRule::Sort, &["sort", "sort_ro"]),
    (KeyRule::Streams, &["xread", "xreadgroup"]),
];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Flags, all};

    fn names<T>(lines: &[(T, &[&'static str])]) -> Vec<&'static str> {
        lines.iter().flat_map(|(_, names)| *names).copied().collect()
    }

    #[test]
    fn every_name_is_a_command_and_stands_once() {
        for mut listed in [names(HANDLING), names(SCRIPT_REPLY), names(REPEATS), names(KEY_RULES)] {
            for name in &listed {
                assert!(all().any(|spec| spec.name == *name), "{name} is no command");
            }
            let count = listed.len();
            listed.sort_unstable();
            listed.dedup();
            assert_eq!(listed.len(), count, "a name stands twice");
        }
    }

    #[test]
    fn no_script_is_asked_to_run_what_scripts_may_not() {
        for spec in all().filter(|spec| spec.script_reply != ScriptReply::Native) {
            assert!(!spec.flags.intersects(Flags::NOSCRIPT | Flags::BLOCKING), "{}", spec.name);
            assert!(matches!(spec.handling, Handling::Keyed | Handling::Cursor | Handling::Move | Handling::Split(_)), "{}", spec.name);
        }
    }

    #[test]
    fn what_is_keyed_has_keys_and_does_not_always_wait() {
        for spec in all().filter(|spec| matches!(spec.handling, Handling::Keyed | Handling::Split(_) | Handling::Script)) {
            assert!(!spec.keys.is_empty(), "{}", spec.name);
            assert!(!spec.flags.contains(Flags::BLOCKING) || spec.key_rule == KeyRule::Streams, "{}", spec.name);
        }
    }

    #[test]
    fn conditions_of_script_replies_look_at_the_request() {
        let zadd = ScriptReply::ExactUnless("INCR");
        let plain = Request::new(&["zadd", "k", "1", "a"]);
        let incr = Request::new(&["zadd", "k", "incr", "1", "a"]);
        assert_eq!(zadd.of(&plain, Proto::Resp3), ScriptReply::Exact);
        assert_eq!(zadd.of(&incr, Proto::Resp3), ScriptReply::Native);
        assert_eq!(zadd.of(&incr, Proto::Resp2), ScriptReply::Exact);
        assert_eq!(ScriptReply::ExactUpTo(2).of(&plain, Proto::Resp2), ScriptReply::Native);
        assert_eq!(ScriptReply::ExactInResp2.of(&plain, Proto::Resp3), ScriptReply::Native);
    }
}
