//! Keys of commands whose key specs are incomplete, and which commands may wait.
//!
//! Where it matters this follows the commands' own parsers rather than the key specs. A spec searches for a word anywhere. A value that
//! looks like the word then hides the real key. A server survives that, but a proxy would lock the wrong key.

use super::columns::SplitKind;
use super::keys::{Access, KeyError, KeyRef, KeyRule, Keys};
use super::row::{self, IN_DANGEROUS, IN_KEYSPACE, NO_TIPS, OW, UPDATE, WRITE};
use super::spec::{CommandSpec, Flags};
use crate::resp::{Request, is_option};

/// RESTORE of a result that a command without DENYOOM has computed on copies. A single server runs such a command although its memory is
/// full.
pub static RESTORE_THOUGH_FULL: CommandSpec =
    row::row("restore", -4, WRITE, IN_DANGEROUS | IN_KEYSPACE, &[row::one(1, OW | UPDATE)], NO_TIPS);

/// Whether `request` may wait for something that has not happened yet. Its command has the flag BLOCKING and, for XREAD and XREADGROUP, the
/// request has the option BLOCK. In a transaction no command waits.
#[inline]
pub fn may_wait(spec: &CommandSpec, request: &Request) -> bool {
    spec.flags.contains(Flags::BLOCKING) && (spec.key_rule != KeyRule::Streams || stream_options(request).0.is_some())
}

/// `request`, which [`may_wait`], with a time-out of 2 ms; Redis 7.0 may round 0.001 s down to 0, which is for ever. A time-out
/// that is no number stays, for the server to refuse.
pub fn with_least_wait(spec: &CommandSpec, request: &Request) -> Request {
    let mut args: Vec<&[u8]> = request.args_from(0).collect();
    let (at, least): (_, &[u8]) = match spec.name {
        "xread" | "xreadgroup" => (stream_options(request).0, b"2"),
        "blmpop" | "bzmpop" => (Some(1), b"0.002"),
        _ => (Some(request.argc() - 1), b"0.002"),
    };
    if let Some(time) = at.and_then(|at| args.get_mut(at))
        && String::from_utf8_lossy(time).parse::<f64>().is_ok_and(|time| time >= 0.0)
    {
        *time = least;
    }
    Request::new(&args)
}

/// Whether the reply to `request` may hold stored data, and so be of any size.
pub fn returns_data(spec: &CommandSpec, request: &Request) -> bool {
    match spec.name {
        "set" => request.args_from(3).any(|option| is_option(option, "GET")),
        "sort" | "xreadgroup" | "xclaim" | "xautoclaim" | "lmove" | "blmove" | "georadius" | "georadiusbymember" => true,
        // Such as GETDEL, HGETEX, LPOP, ZMPOP and JSON.ARRPOP.
        name => !spec.is_write() || name.as_bytes().windows(3).any(|part| part == b"get" || part == b"pop"),
    }
}

/// Whether the command only reads, and its reply can grow with the stored value. Any read counts that is not known to answer briefly.
pub fn is_unbounded_read(spec: &CommandSpec) -> bool {
    let is_bounded = matches!(spec.name, "ttl" | "pttl" | "expiretime" | "pexpiretime" | "exists" | "type" | "touch")
        || matches!(spec.name, "httl" | "hpttl" | "hexpiretime" | "hpexpiretime" | "hexists" | "sismember" | "smismember")
        || matches!(spec.name, "strlen" | "hstrlen" | "hlen" | "llen" | "xlen" | "scard" | "zcard" | "zcount" | "bitcount" | "getbit")
        || matches!(spec.name, "zscore" | "zmscore" | "zrank" | "zrevrank" | "bitfield_ro" | "geopos" | "geohash");
    !spec.is_write() && !is_bounded
}

/// Whether `request` is a SET without options, which does what MSET does with each of its pairs.
#[inline]
pub fn is_plain_set(spec: &CommandSpec, request: &Request) -> bool {
    request.argc() == 3 && spec.name == "set"
}

/// Whether `request` has more words than older servers take. ZRANK and ZREVRANK got an option in Redis 7.2, and MOVE and SISMEMBER in
/// Valkey 9.2.
#[inline]
pub fn has_newer_arity(request: &Request) -> bool {
    request.argc() > 3 && ["ZRANK", "ZREVRANK", "MOVE", "SISMEMBER"].iter().any(|name| request.arg(0).eq_ignore_ascii_case(name.as_bytes()))
}

/// Whether the command is a WAIT, which takes as long as the servers need for something else.
#[inline]
pub fn waits_for_servers(spec: &CommandSpec) -> bool {
    matches!(spec.name, "wait" | "waitaof")
}

/// Whether `request` does what MSET does with the words after its name: it is an MSET, or a SET without options.
#[inline]
pub fn is_mset(spec: &CommandSpec, request: &Request) -> bool {
    is_plain_set(spec, request) || (spec.name == "mset" && !request.argc().is_multiple_of(2))
}

/// How to split `MSETEX count pairs [options]`. `None` unless the only option is an expiry that all servers treat alike: NX and XX concern
/// all keys together.
pub(super) fn split_msetex(request: &Request) -> Option<SplitKind> {
    let number = |index| std::str::from_utf8(request.arg(index)).ok()?.parse::<u64>().ok();
    let options = usize::try_from(number(1)?).ok()?.checked_add(1)?.checked_mul(2)?;
    let words = u8::try_from(request.argc().checked_sub(options)?).ok()?;
    let is_expiry = match words {
        0 => true,
        1 => is(request, options, "KEEPTTL"),
        2 => ["EX", "PX", "EXAT", "PXAT"].iter().any(|unit| is(request, options, unit)) && number(options + 1)? <= EXPIRY_MAX,
        _ => false,
    };
    is_expiry.then_some(SplitKind::PairsWithExpiry { words })
}

/// Whether a much larger expiry overflows depends on the clock, so one server could refuse it and another accept it.
const EXPIRY_MAX: u64 = 1 << 52;

/// `BITFIELD key [GET type offset | OVERFLOW how | SET .. | INCRBY ..]*`
pub(super) fn bitfield(request: &Request, keys: &mut Keys) -> Result<(), KeyError> {
    let mut index = 2;
    while index < request.argc() {
        match () {
            () if is(request, index, "GET") => index += 3,
            () if is(request, index, "OVERFLOW") => index += 2,
            () => return push(keys, 1, Access::Write),
        }
    }
    push(keys, 1, Access::Read)
}

/// `COPY source destination [DB database] [REPLACE]`
pub(super) fn copy(request: &Request, keys: &mut Keys) -> Result<(), KeyError> {
    push(keys, 1, Access::Read)?;
    push(keys, 2, Access::Write)?;
    if (3..request.argc()).any(|index| is(request, index, "DB")) { Err(KeyError::OtherDatabase) } else { Ok(()) }
}

/// `MOVE key database`
pub(super) fn moved(keys: &mut Keys) -> Result<(), KeyError> {
    push(keys, 1, Access::Write)?;
    Err(KeyError::OtherDatabase)
}

/// `GEORADIUS key .. [STORE key] [STOREDIST key]`. If there are several destinations, all are returned, although only the last is written.
/// A cluster's node takes any STORE from argument 5 on, even in place of a number. So does this, or the node would find a second slot.
pub(super) fn georadius(request: &Request, keys: &mut Keys) -> Result<(), KeyError> {
    push(keys, 1, Access::Read)?;
    let mut index = 5;
    while index + 1 < request.argc() {
        if is(request, index, "STORE") || is(request, index, "STOREDIST") {
            push(keys, index + 1, Access::Write)?;
            index += 1;
        }
        index += 1;
    }
    Ok(())
}

/// `SORT key [BY pattern] [LIMIT offset count] [GET pattern]* [STORE destination]`
pub(super) fn sort(spec: &CommandSpec, request: &Request, keys: &mut Keys) -> Result<(), KeyError> {
    push(keys, 1, Access::Read)?;
    let (mut destination, mut made_up) = (None, Ok(()));
    let mut index = 2;
    while index < request.argc() {
        let has_value = index + 1 < request.argc();
        let gets = is(request, index, "GET");
        if is(request, index, "LIMIT") {
            index += 2;
        } else if has_value && (gets || is(request, index, "BY")) {
            made_up = match made_up {
                _ if request.arg(index + 1).contains(&b'*') => Err(KeyError::Pattern),
                Ok(()) if gets => Err(KeyError::Get),
                other => other,
            };
            index += 1;
        } else if has_value && spec.is_write() && is(request, index, "STORE") {
            destination = Some(index + 1);
            index += 1;
        }
        index += 1;
    }
    if let Some(destination) = destination {
        push(keys, destination, Access::Write)?;
    }
    made_up
}

/// Whether `request` reads keys that it names by patterns, or may do so: a SORT with BY or GET. `Some(true)` if GET comes first.
pub fn sort_patterns(spec: &CommandSpec, request: &Request) -> Option<bool> {
    let mut index = if spec.key_rule == KeyRule::Sort { 2 } else { request.argc() };
    while index + 1 < request.argc() {
        match () {
            () if is(request, index, "GET") => return Some(true),
            () if is(request, index, "BY") && request.arg(index + 1).contains(&b'*') => return Some(false),
            () if is(request, index, "LIMIT") => index += 3,
            () if is(request, index, "BY") || is(request, index, "STORE") => index += 2,
            () => index += 1,
        }
    }
    None
}

/// XREAD and XREADGROUP: options, STREAMS, keys, as many ids.
pub(super) fn streams(spec: &CommandSpec, request: &Request, keys: &mut Keys) -> Result<(), KeyError> {
    let first = stream_options(request).1.ok_or(KeyError::Syntax)?;
    let count = (request.argc() - first) / 2;
    if count == 0 {
        return Err(KeyError::Syntax);
    }
    let access = if spec.is_write() { Access::Write } else { Access::Read };
    keys.extend((first..first + count).map(|index| KeyRef { index: index as u32, access }));
    Ok(())
}

/// Whether each option of an XREAD or XREADGROUP is known to apply to each stream by itself. MAXCOUNT limits all streams together.
pub fn reads_each_stream_alone(request: &Request) -> bool {
    const WIDTHS: [(&str, usize); 5] = [("COUNT", 2), ("BLOCK", 2), ("GROUP", 3), ("NOACK", 1), ("CLAIM", 2)];
    let mut index = 1;
    while let Some((_, width)) = WIDTHS.iter().find(|(option, _)| index < request.argc() && is(request, index, option)) {
        index += width;
    }
    index < request.argc() && is(request, index, "STREAMS")
}

/// Where the time-out of BLOCK is among the options of XREAD or XREADGROUP, and where the keys begin.
fn stream_options(request: &Request) -> (Option<usize>, Option<usize>) {
    let (mut block, mut index) = (None, 1);
    while index < request.argc() {
        if is(request, index, "STREAMS") {
            return (block, Some(index + 1));
        } else if is(request, index, "BLOCK") {
            index += 1;
            block = Some(index);
        } else if is(request, index, "COUNT") {
            index += 1;
        } else if is(request, index, "GROUP") {
            index += 2;
        }
        index += 1;
    }
    (block, None)
}

fn is(request: &Request, index: usize, word: &str) -> bool {
    is_option(request.arg(index), word)
}

fn push(keys: &mut Keys, index: usize, access: Access) -> Result<(), KeyError> {
    keys.push(KeyRef { index: index as u32, access });
    Ok(())
}
