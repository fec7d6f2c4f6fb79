//! Which keys a command has certainly *touched*, by its reply. A server breaks the watches of a touched key, even if the value is as before.
//!
//! This matters only where a transaction leaves a value as it was. So commands that only remove are missing: another command has then put
//! back what they removed. In doubt a key counts as untouched, because a nil without a write would be untrue.

use super::{Access, Keys, keys, lookup};
use crate::resp::Request;

/// The keys that `request` has touched if it was answered `reply`.
pub fn touched<'a>(request: &'a Request, reply: &[u8]) -> Vec<&'a [u8]> {
    let mut found = Keys::new();
    let Some(spec) = lookup(request).ok().filter(|spec| !reply.starts_with(b"-") && keys(spec, request, &mut found).is_ok()) else {
        return Vec::new();
    };
    let is_null = matches!(reply, b"$-1\r\n" | b"*-1\r\n" | b"_\r\n");
    let is_positive = matches!(reply, [b':', b'1'..=b'9', ..]);
    let has = |option: &[u8]| request.args_from(3).any(|word| word.eq_ignore_ascii_case(option));
    let touches = match spec.name {
        "set" if has(b"get") => !has(if is_null { b"xx" } else { b"nx" }),
        "setrange" => !request.arg(3).is_empty(),
        "setbit" => reply.get(1..2) != Some(request.arg(3)),
        "zincrby" => std::str::from_utf8(request.arg(2)).is_ok_and(|by| by.parse::<f64>().is_ok_and(|by| by != 0.0)),
        "getex" => !is_null && request.argc() > 3,
        "rename" => request.arg(1) != request.arg(2),
        // The destination may have had the member.
        "smove" if is_positive && request.arg(1) != request.arg(2) => return vec![request.arg(1)],
        name => is_in(ALWAYS, name) || (!is_null && is_in(UNLESS_NULL, name)) || (is_positive && is_in(IF_POSITIVE, name)),
    };
    found.iter().filter(|key| touches && key.access == Access::Write).map(|key| request.arg(key.index as usize)).collect()
}

fn is_in(names: &str, name: &str) -> bool {
    names.split(' ').any(|listed| listed == name)
}

const ALWAYS: &str = "append decr decrby getset hincrby hincrbyfloat hmset hset incr incrby incrbyfloat lset mset pfmerge psetex \
                      restore setex";
const UNLESS_NULL: &str = "blmove brpoplpush lmove rpoplpush set xadd";
/// SREM is here because it can undo an SMOVE.
const IF_POSITIVE: &str = "bitop copy expire expireat geoadd georadius georadiusbymember geosearchstore hsetnx linsert lpush lpushx \
                           msetnx pexpire pexpireat pfadd renamenx rpush rpushx sadd sdiffstore setnx sinterstore sort srem sunionstore \
                           zadd zdiffstore zinterstore zrangestore zunionstore";
