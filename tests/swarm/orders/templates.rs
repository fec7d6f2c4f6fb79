//! The commands of the programs, as templates: `SET K V` is a SET of some key to some value. A test holds them against weft's table.
//!
//! | word | becomes | word | becomes |
//! |---|---|---|---|
//! | `K` | a key that the command has not used | `K*`, `#K*`, `KV*` | several keys; after their count; each with a value |
//! | `V`, `F`, `N` | a value, a field, a small number | `V*`, `NV*` | a few values or many; each after a score |
//! | `T`, `P` | thousands of seconds; the same in milliseconds | `S` | some milliseconds, for a key that expires in the program |
//! | `I`, `J` | a stream id above most earlier ones; an earlier one | `W`, `M` | a time-out in seconds; in milliseconds |
//! | `@0` | the text of a script | `D` | the DUMP of a string |
//! | `R` | the name of a key, as a value | `%` | the pattern `*` of SORT, which leads from such a name to its key |
//!
//! A `+` before a template means that Redis 7.0 lacks the command. A `!` means that its options or its reply differ between versions.

/// Templates with one subject. Semicolons separate them, and the first makes a key of this type.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Topic(&'static str);

impl Topic {
    pub(super) fn templates(self) -> impl Iterator<Item = &'static str> {
        self.0.split(';').map(str::trim)
    }
}

/// The topics that are a type of values, the common ones twice.
pub(super) const TYPES: [Topic; 15] =
    [STRINGS, STRINGS, PLAIN_WRITES, LISTS, LISTS, HASHES, SETS, SORTED_SETS, STREAMS, GROUPS, BITS, COUNTERS, SKETCHES, PLACES, INDEXES];

/// The topics that have blocking commands.
pub(super) const QUEUES: [Topic; 5] = [LISTS, LISTS, SORTED_SETS, STREAMS, GROUPS];

/// How the first template of a topic begins, and templates that make its key longer than a partial copy.
pub(super) const GROWTH: [(&str, &str); 7] = [
    ("RPUSH K V", "RPUSH K V h i j k l m n o p q r s t u V V"),
    ("SADD", "SADD K h i j k V"),
    ("HSET", "HSET K h 1 i 2 j 3"),
    ("ZADD", "ZADD K 0 h 0 i 0 j 0 k 0 l N V N m 5 n 6 o 7 p 8 q 9 r 9 s"),
    ("SETBIT", "SETBIT K 2000 1"),
    ("XADD", "XADD K I f V;XADD K I f V;XADD K I f V"),
    ("XGROUP", "XADD K I f V;XADD K I f V;XADD K I f V;XREADGROUP GROUP g me COUNT 2 STREAMS K >"),
];

const STRINGS: Topic = Topic(
    "SET K V; SET K N; GET K; GET K; APPEND K V; INCR K; INCRBY K N; SETNX K V; GETSET K V; SET K V XX GET; SET K V NX; SET K V KEEPTTL;
    GETDEL K; STRLEN K; SETRANGE K 2 V; GETRANGE K 0 1; SUBSTR K 1 2; SETEX K T V; PSETEX K P V; GETEX K PERSIST; GETEX K EX T; MSET KV*;
    MSET K V K V; MGET K*; MGET K K; MSETNX KV*; LCS K K; SET K V PX S; PSETEX K S V; GETEX K PX S;
    +DELIFEQ K V; +MSETEX 2 K V K V EX T; +MSETEX 2 K V K V NX; !SET K V IFEQ V",
);

/// Transactions of these have ways of their own.
pub(super) const PLAIN_WRITES: Topic = Topic("SET K V; SET K V; SET K N; MSET KV*; MSET K V K V; GET K; MGET K*");

const COUNTERS: Topic = Topic("SET K N; INCR K; INCRBY K N; DECR K; DECRBY K N; INCRBYFLOAT K 0.5; GET K; MGET K*; SET K N PX S");

const BITS: Topic = Topic(
    "SETBIT K N 1; SETBIT K N 0; GETBIT K N; BITCOUNT K; BITPOS K 1; BITOP OR K K K; BITOP NOT K K; BITOP XOR K K K;
    BITFIELD K INCRBY u4 N 1 GET u4 0; BITFIELD_RO K GET u8 0; SET K V; GET K",
);

pub(super) const SKETCHES: Topic = Topic("PFADD K V*; PFADD K V; PFCOUNT K; PFCOUNT K K; PFMERGE K K K; PFMERGE K K");

const LISTS: Topic = Topic(
    "RPUSH K V*; RPUSH K V*; LPUSH K V*; RPUSH K V; LPUSH K V; LPUSHX K V; RPUSHX K V; LPOP K; RPOP K 2; LRANGE K 0 -1; LLEN K; LINDEX K 1;
    LPOS K V; LSET K 0 V; LREM K 0 V; LINSERT K BEFORE V V; LTRIM K 0 2; LMOVE K K LEFT RIGHT; RPOPLPUSH K K; LMPOP #K* LEFT;
    SORT K ALPHA STORE K; SORT_RO K ALPHA GET # LIMIT 0 2; BLPOP K W; BLPOP K* W; BRPOP K* W; BLMPOP W #K* LEFT COUNT N;
    BLMOVE K K RIGHT LEFT W; BRPOPLPUSH K K W",
);

const INDEXES: Topic = Topic(
    "RPUSH K R R; RPUSH K R; LPOP K; SET K V; MSET K V K V; DEL K; SORT_RO K ALPHA GET %; SORT K ALPHA DESC GET # GET % LIMIT 0 2;
    SORT K ALPHA GET % STORE K",
);

const HASHES: Topic = Topic(
    "HSET K F V; HSET K F V F V; HMSET K F V; HSETNX K F V; HGET K F; HMGET K f g; HGETALL K; HDEL K F; HINCRBY K F N; HINCRBYFLOAT K F 0.5;
    HLEN K; HKEYS K; HVALS K; HEXISTS K F; HSTRLEN K F; HRANDFIELD K 99999; HSCAN K 0 COUNT 99999;
    +HEXPIRE K T FIELDS 1 F; +HPEXPIRE K P FIELDS 1 F; +HEXPIREAT K 4000000000 FIELDS 1 F; +HPEXPIREAT K 4000000000000 FIELDS 1 F;
    +HPERSIST K FIELDS 1 F; +HTTL K FIELDS 2 f g; +HPTTL K FIELDS 1 F; +HEXPIRETIME K FIELDS 1 F; +HPEXPIRETIME K FIELDS 1 F;
    +HGETDEL K FIELDS 1 F; +HGETEX K EX T FIELDS 1 F; +HSETEX K EX T FIELDS 1 F V",
);

const SETS: Topic = Topic(
    "SADD K V*; SADD K V; SREM K V; SCARD K; SMEMBERS K; SISMEMBER K V; SMISMEMBER K V V; SMOVE K K V; SMOVE K K V; SUNION K*; SINTER K K;
    SDIFF K K; SUNIONSTORE K*; SINTERSTORE K K K; SDIFFSTORE K K K; SINTERCARD 2 K K; SPOP K 99999; SRANDMEMBER K 99999;
    SSCAN K 0 COUNT 99999",
);

const SORTED_SETS: Topic = Topic(
    "ZADD K NV*; ZADD K NV*; ZADD K NV*; ZADD K N V; ZADD K GT CH N V; ZINCRBY K N V; ZREM K V; ZCARD K; ZSCORE K V; ZMSCORE K V V; ZRANK K V;
    ZREVRANK K V; ZCOUNT K 1 2; ZLEXCOUNT K - +; ZRANGE K 0 -1 WITHSCORES; ZREVRANGE K 0 1; ZRANGEBYSCORE K 1 2; ZREVRANGEBYSCORE K 3 2;
    ZRANGEBYLEX K - +; ZREVRANGEBYLEX K + -; ZPOPMIN K; ZPOPMAX K 2; ZMPOP #K* MIN; ZUNIONSTORE K 2 K K; ZINTERSTORE K 2 K K;
    ZDIFFSTORE K 2 K K; ZRANGESTORE K K 0 1; ZUNION #K*; ZINTER 2 K K WITHSCORES; ZDIFF 2 K K; ZINTERCARD 2 K K; ZREMRANGEBYRANK K 0 0;
    ZREMRANGEBYSCORE K 3 4; ZREMRANGEBYLEX K - +; ZRANDMEMBER K 99999; ZSCAN K 0 COUNT 99999; !ZRANK K V WITHSCORE;
    BZPOPMIN K W; BZPOPMIN K* W; BZPOPMAX K* W; BZMPOP W #K* MAX",
);

const PLACES: Topic = Topic(
    "GEOADD K N N V; GEOADD K CH N N V; GEOHASH K V; GEODIST K V V km; !GEOPOS K V; GEOSEARCH K FROMLONLAT 0 0 BYRADIUS 300 km;
    GEOSEARCHSTORE K K FROMLONLAT 0 0 BYRADIUS 300 km; GEORADIUS K 0 0 400 km STORE K; GEORADIUS_RO K 0 0 400 km;
    !GEORADIUSBYMEMBER K V 200 km STORE K; !GEORADIUSBYMEMBER_RO K V 200 km",
);

const STREAMS: Topic = Topic(
    "XADD K I f V; XADD K I f V; XADD K * f V; XADD K NOMKSTREAM I f V; XADD K MAXLEN 2 I f V; XLEN K; XRANGE K - +; XREVRANGE K + - COUNT 2;
    XDEL K J; XTRIM K MAXLEN 2; XREAD COUNT 3 STREAMS K 0; XREAD STREAMS K K 0 J; XSETID K I; XINFO STREAM K; XREAD BLOCK M STREAMS K J;
    XREAD BLOCK M STREAMS K K J J",
);

const GROUPS: Topic = Topic(
    "XGROUP CREATE K g 0 MKSTREAM; XGROUP CREATE K g 0 MKSTREAM; XADD K I f V; XADD K I f V; XADD K I f V; XGROUP CREATE K h $ MKSTREAM;
    XGROUP SETID K g J; XGROUP DESTROY K h; XGROUP CREATECONSUMER K g they; XGROUP DELCONSUMER K g you; XREADGROUP GROUP g me STREAMS K K > >;
    XREADGROUP GROUP g me COUNT 1 STREAMS K >; XREADGROUP GROUP g you STREAMS K >; XREADGROUP GROUP g me STREAMS K 0; XACK K g J J;
    XPENDING K g; XAUTOCLAIM K g you 0 0 COUNT 1 JUSTID; XCLAIM K g me 0 J JUSTID; XINFO GROUPS K; XINFO CONSUMERS K g; XLEN K;
    XREADGROUP GROUP g me COUNT 1 BLOCK M STREAMS K >",
);

pub(super) const KEYS: Topic = Topic(
    "DEL K; DEL K*; UNLINK K*; EXISTS K; EXISTS K*; TYPE K; TOUCH K K; EXPIRE K T; EXPIRE K T NX; PEXPIRE K P; EXPIREAT K 4000000000;
    PEXPIREAT K 1; PERSIST K; TTL K; PTTL K; EXPIRETIME K; PEXPIRETIME K; DUMP K; RESTORE K 0 D REPLACE; MEMORY USAGE K; OBJECT ENCODING K;
    OBJECT REFCOUNT K; OBJECT IDLETIME K; PEXPIRE K S; PEXPIRE K S",
);

pub(super) const COPIES: Topic = Topic("RENAME K K; RENAME K K; RENAMENX K K; COPY K K; COPY K K REPLACE");

/// Scripts that decide by what they read. Others are made of the commands of any topic.
pub(super) const SCRIPTS: Topic =
    Topic("EVAL @0 2 K K V; EVAL @1 2 K K V; EVAL_RO @2 2 K K; EVAL @3 2 K K I; EVAL @4 3 K K K V; EVAL @5 2 K K");

/// Only the reply to ECHO is compared. The others must be one reply each, or they would shift those that are.
pub(super) const KEYLESS: Topic = Topic(
    "ECHO V; PING V; TIME; PUBLISH V V; SPUBLISH V V; PUBSUB NUMSUB V; PUBSUB CHANNELS V; CONFIG GET V; COMMAND INFO V; COMMAND DOCS V;
    COMMAND GETKEYS V V; COMMAND COUNT; COMMAND LIST FILTERBY V V; FUNCTION LIST V; FUNCTION LIST LIBRARYNAME V; FUNCTION DELETE V;
    FUNCTION STATS; SCRIPT EXISTS V; SCRIPT LOAD V; CLIENT SETNAME V; CLIENT GETNAME; CLIENT INFO; INFO V; ACL CAT V; ACL WHOAMI; LASTSAVE;
    SLOWLOG LEN; LATENCY RESET V; OBJECT HELP; MODULE LIST; WAIT 0 1; RANDOMKEY; CLUSTER KEYSLOT V; ROLE; NOSUCH V",
);

/// The texts of the scripts.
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

/// The names of the commands that Redis 7.0 lacks.
pub(super) fn newer_names() -> impl Iterator<Item = &'static str> {
    [STRINGS, HASHES].into_iter().flat_map(Topic::templates).filter_map(|template| template.strip_prefix('+')?.split(' ').next())
}

#[test]
fn each_command_with_keys_has_a_template() {
    const ELSEWHERE: [(&str, &str); 4] = [
        ("watch evalsha evalsha_ro fcall fcall_ro", "programs make these themselves"),
        ("move", "a program has one database"),
        ("migrate restore-asking ssubscribe sunsubscribe clusterscan", "no client of weft uses these for data"),
        ("pfdebug object|freq", "they look into one server"),
    ];
    let templates = TYPES.into_iter().chain([KEYS, COPIES, SCRIPTS, KEYLESS]).flat_map(Topic::templates);
    let starts: Vec<String> = templates.map(|template| template.trim_start_matches(['+', '!']).to_lowercase().replace(' ', "|")).collect();
    let is_covered = |name: &str| {
        starts.iter().any(|start| start.starts_with(&format!("{name}|")))
            || ELSEWHERE.iter().any(|(names, _)| names.split(' ').any(|other| other == name))
    };
    let missing: Vec<_> =
        weft_redis::command::all().filter(|spec| !spec.keys.is_empty() && !is_covered(spec.name)).map(|spec| spec.name).collect();
    assert!(missing.is_empty(), "{missing:?}");
}
