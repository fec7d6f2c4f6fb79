//! The table of what each command touches of its keys, and what its reply tells of that.
//!
//! | its reader | takes from it |
//! |---|---|
//! | `crates/copies/src/partial_copy.rs` | which elements of a large value a call needs |
//! | `crates/copies/src/effects.rs` | which command does the same at commit |
//! | `crates/scripts/src/sandbox/lua/lib/undo.lua` | what to keep before a write |
//! | [`effect`](super::effect()) | whether a call has written a key |
//! | `crates/txn/src/recovery/losses/tally.rs` | which commands only add to a number |
//!
//! A command without a row touches whole values. So a missing row costs time, and never gives a wrong result.

use std::collections::HashMap;
use std::sync::LazyLock;

use super::lookup::{index_of, named};
use super::spec::CommandSpec;

/// A command's row.
#[derive(Clone, Copy, Debug)]
pub struct Touch {
    /// The type that it works on.
    pub kind: ValueType,
    /// What it reads or writes of such a value.
    pub part: Part,
    /// When it has written.
    pub writes: Writes,
}

/// The type of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "Redis's own names")]
pub enum ValueType {
    /// Only in rows: the command never looks into the value.
    Any,
    String,
    List,
    Hash,
    Set,
    SortedSet,
    Stream,
    /// Of a module or a later server.
    Other,
}

/// A part of a value. In positions, the command's name is 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// All of it, for all that weft knows.
    Whole,
    /// Whether the key exists, and how long it lives.
    Key,
    /// The time to live, which it sets.
    Expiry,
    /// The key, which it deletes.
    Delete,
    /// The key, which it gives a new value from its arguments.
    Overwrite,
    /// The key at this position, which it overwrites. It reads the others.
    Store(usize),
    /// Its first key, whose value goes to the second.
    Rename,
    /// The length.
    Length,
    /// The elements that its words name: the position of the first, and the distance to the next.
    Named(usize, usize),
    /// The members behind its options, each the last of so many words.
    Scored(usize),
    /// The fields behind FIELDS and their number, each the first of so many words.
    Fields(usize),
    /// New elements at one end.
    Push,
    /// The elements at one end, which it removes and answers.
    Pop,
    /// Random members, which it answers.
    Draw,
    /// One element, which goes from its first key to the second.
    Move,
    /// The element at an index.
    Index,
    /// The elements between two bounds, or outside them.
    Range,
    /// A new element beside the first one that equals its third argument.
    Insert,
    /// The elements that equal its third argument.
    Equal,
    /// The bytes at its offsets.
    Bytes,
    /// The oldest entries, and perhaps a new one.
    Trim,
    /// The next entries for a reader.
    Read,
    /// The deliveries that it takes over.
    Claim,
    /// The deliveries that it ends.
    Ack,
    /// A group or one of its consumers.
    ConsumerGroup,
    /// One sample of a time series.
    Sample,
}

/// When a command that has not failed has written its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Writes {
    /// It only reads.
    Never,
    /// With every reply.
    Always,
    /// With every reply, which is a counter or a length. It has added to that with this sign.
    Total(i64),
    /// Unless it answers a null, or no positive number.
    IfAny,
    /// Like `IfAny`, but it may have left a key alone.
    SomeIfAny,
    /// If it answers a positive number, and perhaps otherwise.
    IfPositive,
    /// If it answers more than a null or 0, and perhaps otherwise. A server counts each key that a module has opened for writing.
    IfOpened,
    /// Its reply does not tell.
    Untold,
}

const ROWS: &[(ValueType, Part, Writes, &str)] = {
    use {Part::*, ValueType::*, Writes::*};
    &[
        (Any, Key, Never, "exists expiretime pexpiretime pttl touch ttl"),
        (Any, Expiry, IfAny, "expire expireat persist pexpire pexpireat"),
        (Any, Delete, SomeIfAny, "del unlink"),
        (Any, Rename, Always, "rename"),
        (Any, Rename, IfAny, "renamenx"),
        (Any, Store(2), IfAny, "copy"),
        (Any, Whole, IfAny, "move"),
        (String, Key, IfAny, "msetnx setnx"),
        (String, Overwrite, Always, "mset psetex setex"),
        (String, Overwrite, Untold, "set"),
        (String, Store(2), IfPositive, "bitop"),
        (String, Length, Never, "strlen"),
        (String, Push, Always, "append"),
        (String, Bytes, Never, "bitcount bitfield_ro getbit getrange substr"),
        (String, Bytes, Untold, "bitfield setbit setrange"),
        (String, Whole, Total(1), "incr incrby"),
        (String, Whole, Total(-1), "decr decrby"),
        (String, Whole, Always, "getset incrbyfloat"),
        (String, Whole, IfAny, "delex delifeq getdel getex msetex"),
        (List, Length, Never, "llen"),
        (List, Push, Total(1), "lpush rpush"),
        (List, Push, IfAny, "lpushx rpushx"),
        (List, Pop, IfAny, "lpop rpop"),
        (List, Pop, SomeIfAny, "blmpop blpop brpop lmpop"),
        (List, Move, IfAny, "blmove brpoplpush lmove rpoplpush"),
        (List, Index, Never, "lindex"),
        (List, Index, Always, "lset"),
        (List, Range, Never, "lrange"),
        (List, Range, Untold, "ltrim"),
        (List, Insert, IfAny, "linsert"),
        (List, Equal, IfAny, "lrem"),
        (Hash, Length, Never, "hlen"),
        (Hash, Named(2, 1), Never, "hexists hget hmget hstrlen"),
        (Hash, Named(2, 1), IfAny, "hdel"),
        (Hash, Named(2, 2), Always, "hincrbyfloat hmset hset"),
        (Hash, Named(2, 2), Total(1), "hincrby"),
        (Hash, Named(2, 2), IfAny, "hsetnx"),
        (Hash, Fields(1), Never, "hexpiretime hpexpiretime hpttl httl"),
        (Hash, Fields(1), IfAny, "hexpire hexpireat hgetdel hgetex hpersist hpexpire hpexpireat"),
        (Hash, Fields(2), IfAny, "hsetex"),
        (Set, Store(1), IfPositive, "sdiffstore sinterstore sunionstore"),
        (Set, Length, Never, "scard"),
        (Set, Named(2, 1), Never, "sismember smismember"),
        (Set, Named(2, 1), IfAny, "sadd srem"),
        (Set, Move, IfAny, "smove"),
        (Set, Draw, Never, "srandmember"),
        (Set, Draw, SomeIfAny, "spop"),
        (SortedSet, Store(1), IfPositive, "geosearchstore zdiffstore zinterstore zrangestore zunionstore"),
        (SortedSet, Length, Never, "zcard"),
        (SortedSet, Named(2, 1), Never, "geodist geohash geopos zmscore zscore"),
        (SortedSet, Named(2, 1), IfAny, "zrem"),
        (SortedSet, Named(3, 1), Untold, "zincrby"),
        (SortedSet, Scored(2), IfPositive, "zadd"),
        (SortedSet, Scored(3), IfPositive, "geoadd"),
        (SortedSet, Pop, IfAny, "zpopmax zpopmin"),
        (SortedSet, Pop, SomeIfAny, "bzmpop bzpopmax bzpopmin zmpop"),
        (SortedSet, Index, Never, "zrank zrevrank"),
        (SortedSet, Range, Never, "zcount zrange zrangebylex zrangebyscore zrevrange zrevrangebylex zrevrangebyscore"),
        (SortedSet, Range, IfAny, "zremrangebylex zremrangebyrank zremrangebyscore"),
        (Stream, Length, Never, "xlen"),
        (Stream, Named(2, 1), IfAny, "xdel"),
        (Stream, Range, Never, "xrange xrevrange"),
        (Stream, Trim, IfAny, "xadd xtrim"),
        (Stream, Read, Never, "xread"),
        (Stream, Read, Untold, "xreadgroup"),
        (Stream, Claim, Untold, "xautoclaim xclaim"),
        (Stream, Ack, SomeIfAny, "xack"),
        (Stream, ConsumerGroup, Never, "xpending"),
        (Stream, ConsumerGroup, Untold, "xgroup|create xgroup|createconsumer xgroup|delconsumer xgroup|destroy xgroup|setid"),
        (Stream, Whole, Untold, "xackdel xcfgset xdelex xidmprecord xnack"),
        (Other, Store(1), Always, "restore"),
        (Other, Sample, IfOpened, "ts.add ts.decrby ts.incrby"),
        (Other, Whole, Always, "arinsert armset arring arset pfmerge vadd vrem vsetattr"),
        (Other, Whole, IfAny, "ardel ardelrange arseek"),
        (Other, Whole, IfPositive, "georadius georadiusbymember pfadd sort"),
    ]
};

impl Touch {
    /// The row of the command `name`, in lower case.
    pub fn of(name: &[u8]) -> Self {
        static BY_NAME: LazyLock<HashMap<&[u8], Touch>> = LazyLock::new(|| rows().map(|(name, touch)| (name.as_bytes(), touch)).collect());
        BY_NAME.get(name).copied().unwrap_or_else(|| {
            let writes = if named(name).and_then(index_of).is_some() { Writes::Untold } else { Writes::IfOpened };
            Self { kind: ValueType::Other, part: Part::Whole, writes }
        })
    }

    /// Whether its reply is the length of its key.
    pub fn answers_length(self) -> bool {
        matches!(self.part, Part::Length | Part::Push | Part::Insert)
    }

    /// Whether it writes at an offset of a string.
    pub fn writes_bytes(self) -> bool {
        self.part == Part::Bytes && self.writes != Writes::Never
    }

    /// The position of the key that it overwrites without reading it.
    pub fn destination(self) -> Option<usize> {
        if let Part::Store(at) = self.part { Some(at) } else { (self.part == Part::Rename).then_some(2) }
    }

    /// The row of `spec` as a list of Lua values: `'Hash', 'Named', 4, 2, 2`. The third is the number of words, if that is fixed.
    pub fn lua_values(spec: &CommandSpec) -> String {
        let Self { kind, part, .. } = Self::of(spec.name.as_bytes());
        let part = format!("{part:?}");
        let (part, positions) = part.trim_end_matches(')').split_once('(').unwrap_or((&part, "nil"));
        let words = if spec.arity > 0 { spec.arity.to_string() } else { "nil".to_owned() };
        format!("'{kind:?}', '{part}', {words}, {positions}")
    }

    /// The rows that `are_wanted`, for Lua: ` hsetnx=Hash,Named(2,2)/4`. Behind the slash stands the number of words, if that is fixed.
    pub fn for_lua(are_wanted: impl Fn(Self) -> bool) -> String {
        let entry = |(name, Self { kind, part, .. }): (&str, Self)| {
            let words = named(name.as_bytes()).filter(|spec| spec.arity > 0 && index_of(spec).is_some()).map(|spec| spec.arity.to_string());
            format!(" {name}={kind:?},{part:?}/{}", words.unwrap_or_default()).replace(", ", ",")
        };
        rows().filter(|(_, touch)| are_wanted(*touch)).map(entry).collect()
    }
}

impl ValueType {
    /// By the reply to TYPE.
    pub fn named(name: &[u8]) -> Self {
        match name {
            b"string" => Self::String,
            b"list" => Self::List,
            b"hash" => Self::Hash,
            b"set" => Self::Set,
            b"zset" => Self::SortedSet,
            b"stream" => Self::Stream,
            _ => Self::Other,
        }
    }
}

fn rows() -> impl Iterator<Item = (&'static str, Touch)> {
    ROWS.iter().flat_map(|&(kind, part, writes, names)| names.split(' ').map(move |name| (name, Touch { kind, part, writes })))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_has_one_row_which_agrees_with_its_flags() {
        for (name, touch) in rows() {
            assert_eq!(rows().filter(|(other, _)| *other == name).count(), 1, "{name}");
            assert!(named(name.as_bytes()).is_none_or(|spec| spec.is_write() == (touch.writes != Writes::Never)), "{name}");
        }
        assert!(Touch::for_lua(|_| true).contains(" hsetnx=Hash,Named(2,2)/4 "));
    }
}
