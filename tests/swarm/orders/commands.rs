//! The commands of the programs, as templates: `SET K V` is a SET of some key to some value.
//!
//! Their replies depend on nothing but the order of the commands. So there are no random members and no idle times, and expiries are far in
//! the future.

use fastrand::Rng;

/// The words of a command.
pub(super) type Command = Vec<String>;

/// The subject of a program's commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Topic {
    Strings,
    Lists,
    Hashes,
    Sets,
    SortedSets,
    Streams,
    Groups,
    Keys,
    Copies,
    Scripts,
    Keyspace,
}

impl Topic {
    /// The topics that are a type of values.
    pub(super) const TYPES: [Self; 7] =
        [Self::Strings, Self::Lists, Self::Hashes, Self::Sets, Self::SortedSets, Self::Streams, Self::Groups];

    /// The templates of its commands.
    pub(super) fn templates(self) -> &'static [&'static str] {
        match self {
            Self::Strings => &STRINGS,
            Self::Lists => &LISTS,
            Self::Hashes => &HASHES,
            Self::Sets => &SETS,
            Self::SortedSets => &SORTED_SETS,
            Self::Streams => &STREAMS,
            Self::Groups => &GROUPS,
            Self::Keys => &KEYS,
            Self::Copies => &COPIES,
            Self::Scripts => &SCRIPTS,
            Self::Keyspace => &["FLUSHDB", "FLUSHDB", "KEYS *"],
        }
    }
}

/// Fills in a template. Each `K` becomes a different key, `V` a value, `N` a number, `F` a field, and `T` a time to live. `I` becomes the
/// id `next`, which is greater than most earlier ones, and `J` one of those. `$0` becomes the text of a script.
pub(super) fn fill(template: &str, keys: &[String], next: u32, rng: &mut Rng) -> Command {
    let mut left = keys.to_vec();
    let mut pick = |rng: &mut Rng| left.swap_remove(rng.usize(..left.len()));
    let words = template.split(' ').map(|word| match word {
        "K" => pick(rng),
        "V" => ["a", "b", "c", "1", "2"][rng.usize(..5)].to_owned(),
        "N" => rng.u32(1..4).to_string(),
        "F" => ["f", "g"][rng.usize(..2)].to_owned(),
        "T" => (1_000 * rng.u32(1..4)).to_string(),
        "I" => format!("{next}-0"),
        "J" => format!("{}-0", rng.u32(..=next)),
        _ => match word.strip_prefix('@') {
            Some(script) => TEXTS[script.parse::<usize>().expect("the number of a script")].to_owned(),
            None => word.to_owned(),
        },
    });
    words.collect()
}

const STRINGS: [&str; 22] = [
    "SET K V",
    "SET K N",
    "SET K V",
    "GET K",
    "GET K",
    "APPEND K V",
    "INCR K",
    "INCRBY K N",
    "SETNX K V",
    "GETSET K V",
    "SET K V XX GET",
    "GETDEL K",
    "STRLEN K",
    "SETRANGE K 2 V",
    "SETEX K T V",
    "GETEX K PERSIST",
    "MSET K V K V",
    "MSET K V K V K V",
    "MGET K K",
    "MGET K K K",
    "MSETNX K V K V",
    "BITOP OR K K K",
];

const LISTS: [&str; 22] = [
    "BLPOP K K 0.05",
    "BRPOP K K K 0.05",
    "BLMPOP 0.05 2 K K LEFT",
    "RPUSH K V",
    "RPUSH K V V",
    "LPUSH K V",
    "LPUSH K V V",
    "LPUSHX K V",
    "LPOP K",
    "RPOP K 2",
    "LRANGE K 0 -1",
    "LRANGE K 0 -1",
    "LLEN K",
    "LSET K 0 V",
    "LREM K 0 V",
    "LINSERT K BEFORE V V",
    "LTRIM K 0 2",
    "LMOVE K K LEFT RIGHT",
    "RPOPLPUSH K K",
    "LMPOP 2 K K LEFT",
    "BLPOP K 0.05",
    "BLMOVE K K RIGHT LEFT 0.05",
];

const HASHES: [&str; 11] = [
    "HSET K F V",
    "HSET K F V F V",
    "HSETNX K F V",
    "HGET K F",
    "HMGET K f g",
    "HGETALL K",
    "HGETALL K",
    "HDEL K F",
    "HINCRBY K F N",
    "HLEN K",
    "HKEYS K",
];

const SETS: [&str; 15] = [
    "SADD K V",
    "SADD K V V",
    "SREM K V",
    "SCARD K",
    "SMEMBERS K",
    "SMEMBERS K",
    "SISMEMBER K V",
    "SMOVE K K V",
    "SMOVE K K V",
    "SUNION K K",
    "SINTER K K",
    "SUNIONSTORE K K K",
    "SINTERSTORE K K K",
    "SDIFFSTORE K K K",
    "SINTERCARD 2 K K",
];

const SORTED_SETS: [&str; 20] = [
    "BZPOPMIN K K 0.05",
    "BZMPOP 0.05 2 K K MAX",
    "ZADD K N V",
    "ZADD K N V N V",
    "ZADD K GT CH N V",
    "ZINCRBY K N V",
    "ZREM K V",
    "ZCARD K",
    "ZSCORE K V",
    "ZRANK K V",
    "ZRANGE K 0 -1 WITHSCORES",
    "ZRANGE K 0 -1 WITHSCORES",
    "ZPOPMIN K",
    "ZPOPMAX K 2",
    "ZMPOP 2 K K MIN",
    "ZUNIONSTORE K 2 K K",
    "ZRANGESTORE K K 0 1",
    "ZINTER 2 K K WITHSCORES",
    "ZREMRANGEBYRANK K 0 0",
    "BZPOPMIN K 0.05",
];

const STREAMS: [&str; 12] = [
    "XREAD STREAMS K K 0 J",
    "XADD K I f V",
    "XADD K I f V",
    "XADD K * f V",
    "XADD K NOMKSTREAM I f V",
    "XLEN K",
    "XRANGE K - +",
    "XREVRANGE K + - COUNT 2",
    "XDEL K J",
    "XTRIM K MAXLEN 2",
    "XREAD COUNT 3 STREAMS K 0",
    "XSETID K I",
];

const GROUPS: [&str; 17] = [
    "XREADGROUP GROUP g me STREAMS K K > >",
    "XADD K I f V",
    "XADD K I f V",
    "XADD K I f V",
    "XGROUP CREATE K g 0 MKSTREAM",
    "XGROUP CREATE K g 0 MKSTREAM",
    "XGROUP CREATE K h $ MKSTREAM",
    "XGROUP SETID K g J",
    "XGROUP DESTROY K h",
    "XREADGROUP GROUP g me COUNT 1 STREAMS K >",
    "XREADGROUP GROUP g you STREAMS K >",
    "XREADGROUP GROUP g me STREAMS K 0",
    "XACK K g J J",
    "XPENDING K g",
    "XAUTOCLAIM K g you 0 0 COUNT 1 JUSTID",
    "XINFO GROUPS K",
    "XLEN K",
];

const KEYS: [&str; 14] = [
    "DEL K",
    "DEL K K",
    "UNLINK K K K",
    "EXISTS K",
    "EXISTS K K K",
    "TYPE K",
    "TYPE K",
    "TOUCH K K",
    "EXPIRE K T",
    "EXPIRE K T NX",
    "EXPIREAT K 4000000000",
    "PERSIST K",
    "TTL K",
    "EXPIRETIME K",
];

const COPIES: [&str; 5] = ["RENAME K K", "RENAMENX K K", "COPY K K", "COPY K K REPLACE", "RENAME K K"];

const SCRIPTS: [&str; 6] = ["EVAL @0 2 K K V", "EVAL @1 2 K K V", "EVAL @2 2 K K", "EVAL @3 2 K K I", "EVAL @4 3 K K K V", "EVAL @5 2 K K"];

/// The texts of the scripts. None of them fails, since an error would contain the script's digest.
pub(super) const TEXTS: [&str; 6] = [
    // Moves the first key, if it exists.
    "if redis.call('EXISTS', KEYS[1]) == 0 then return 0 end redis.call('DEL', KEYS[1]) redis.call('SET', KEYS[2], ARGV[1]) return 1",
    // Writes only if neither key exists.
    "if redis.call('EXISTS', KEYS[1], KEYS[2]) > 0 then return 0 end redis.call('RPUSH', KEYS[1], ARGV[1]) redis.call('SADD', KEYS[2], ARGV[1]) return 1",
    // Only reads.
    "return {redis.call('TYPE', KEYS[1]).ok, redis.call('EXISTS', KEYS[2])}",
    // Adds to a stream, if the key is one, and writes to another key.
    "local t = redis.call('TYPE', KEYS[1]).ok if t ~= 'stream' and t ~= 'none' then return t end \
     local id = redis.pcall('XADD', KEYS[1], ARGV[1], 'f', 'v') redis.call('SET', KEYS[2], 1) return type(id)",
    // Reads one key and writes the others.
    "local n = redis.call('EXISTS', KEYS[1]) redis.call('SET', KEYS[2], n) redis.call('SET', KEYS[3], ARGV[1]) return n",
    // Swaps the values of two keys, if both exist.
    "if redis.call('EXISTS', KEYS[1], KEYS[2]) < 2 then return 0 end local a, b = redis.call('DUMP', KEYS[1]), redis.call('DUMP', KEYS[2]) \
     redis.call('RESTORE', KEYS[1], 0, b, 'REPLACE') redis.call('RESTORE', KEYS[2], 0, a, 'REPLACE') return 1",
];
