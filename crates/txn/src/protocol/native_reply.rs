//! The reply to a command that should run natively, and has run in a script: the shard's memory is full, or it has conditions.
//!
//! A Lua table keeps no nulls of RESP3, and no order of a map or a set. So `lua/lib/commands.lua` calls the commands that answer such things in
//! RESP2, whose replies Lua carries as they are, except that it has only one null. This module gives them the client's form.
//!
//! Nothing restores an integer beyond 2^53, or what a module answers in RESP3. A full shard refuses a command that is [known](is_lossy) to
//! have such replies. If one occurs all the same, an error takes its place.

use bytes::Bytes;
use weft_redis::command::{self, Handling};
use weft_redis::resp::{Proto, Request, elements, error_reply};

/// Whether `request` is likely to have a reply that Lua changes for good, for a client of `proto`.
pub(super) fn is_lossy(request: &Request, proto: Proto) -> bool {
    let Ok(spec) = command::lookup(request) else { return true };
    match spec.name {
        "bitfield" | "bitfield_ro" => request.args_from(2).any(is_wide_field),
        _ => proto == Proto::Resp3 && matches!(spec.handling, Handling::Learnt(_)),
    }
}

/// Whether `word` is a type of BITFIELD with more bits than a Lua number holds.
fn is_wide_field(word: &[u8]) -> bool {
    let [b'i' | b'u' | b'I' | b'U', digits @ ..] = word else { return false };
    str::from_utf8(digits).ok().and_then(|digits| digits.parse::<u8>().ok()).is_some_and(|bits| bits > 53)
}

/// The client's reply to `request`, from the one that a script has returned. A reply that has the client's form already stays.
pub(super) fn restore(request: &Request, proto: Proto, reply: Bytes) -> Bytes {
    let Ok(spec) = command::lookup(request) else { return reply };
    match (proto, spec.name) {
        (Proto::Resp2, "geopos" | "xreadgroup") => with_null_arrays(reply, 0),
        // The summary of an empty list has two null IDs before its consumers.
        (Proto::Resp2, "xpending") => with_null_arrays(reply, 3),
        (Proto::Resp2, _) => with_own_null(request, reply),
        (Proto::Resp3, _) if matches!(spec.handling, Handling::Learnt(_)) && matches!(reply.first(), Some(b'*' | b'%' | b'~')) => {
            format!("-{}\r\n", error_reply::REPLY_NOT_EXACT).into()
        }
        (Proto::Resp3, "hgetall" | "lcs") => recast(reply, b'%', |items| items),
        (Proto::Resp3, "sdiff" | "sinter" | "smembers" | "sunion") => recast(reply, b'~', |items| items),
        (Proto::Resp3, "xread" | "xreadgroup") => recast(reply, b'%', |streams| streams.iter().filter_map(items_of).flatten().collect()),
        (Proto::Resp3, "xinfo|stream") => facts(reply),
        (Proto::Resp3, "xinfo|groups" | "xinfo|consumers") => each(reply, facts),
        (Proto::Resp3, "zmscore") => each(reply, double),
        (Proto::Resp3, "geopos") => each(reply, coordinates),
        (Proto::Resp3, name) if name.starts_with("georadius") || name == "geosearch" => each(reply, |place| each(place, coordinates)),
        (Proto::Resp3, _) => reply,
    }
}

/// `reply`, or a null array if it is a null of RESP2 and the command's own is that. This holds for any command that a script has run.
pub(super) fn with_own_null(request: &Request, reply: Bytes) -> Bytes {
    let is_array = |name| match name {
        "blpop" | "brpop" | "bzpopmin" | "bzpopmax" | "lmpop" | "blmpop" | "zmpop" | "bzmpop" | "xread" | "xrange" | "xrevrange" => true,
        "lpop" | "rpop" => request.argc() > 2,
        "zrank" | "zrevrank" => request.argc() > 3,
        _ => false,
    };
    if reply == NULL && command::lookup(request).is_ok_and(|spec| is_array(spec.name)) { Bytes::from_static(NULL_ARRAY) } else { reply }
}

const NULL: &[u8] = b"$-1\r\n";
const NULL_ARRAY: &[u8] = b"*-1\r\n";

/// `reply` with a null array for each null of RESP2 in it, from its element number `first` on and at any depth.
fn with_null_arrays(reply: Bytes, first: usize) -> Bytes {
    match &reply[..] {
        NULL => Bytes::from_static(NULL_ARRAY),
        text if !text.windows(NULL.len()).any(|window| window == NULL) => reply,
        _ => recast(reply, b'*', |items| {
            items.into_iter().enumerate().map(|(at, item)| if at < first { item } else { with_null_arrays(item, 0) }).collect()
        }),
    }
}

/// What XINFO tells of a stream, a group or a consumer, as a map. With FULL, it lists the groups and their consumers in the same way.
fn facts(reply: Bytes) -> Bytes {
    recast(reply, b'%', |mut items| {
        for [name, value] in items.as_chunks_mut().0 {
            if *name == "$6\r\ngroups\r\n" || *name == "$9\r\nconsumers\r\n" {
                *value = each(value.clone(), facts);
            }
        }
        items
    })
}

fn coordinates(reply: Bytes) -> Bytes {
    each(reply, double)
}

/// A number in a bulk string as a double, with the server's digits.
fn double(reply: Bytes) -> Bytes {
    match reply.iter().position(|byte| *byte == b'\n') {
        Some(end) if reply.starts_with(b"$") && reply != NULL => [b",", &reply[end + 1..]].concat().into(),
        _ => reply,
    }
}

/// The array `reply` with `change` applied to each element.
fn each(reply: Bytes, change: fn(Bytes) -> Bytes) -> Bytes {
    recast(reply, b'*', |items| items.into_iter().map(change).collect())
}

/// The array `reply` as an aggregate of the type `kind`, with the elements that `change` makes of its own. Any other reply stays.
fn recast(reply: Bytes, kind: u8, change: impl FnOnce(Vec<Bytes>) -> Vec<Bytes>) -> Bytes {
    let Some(items) = items_of(&reply).map(change) else { return reply };
    let count = if kind == b'%' { items.len() / 2 } else { items.len() };
    if kind == b'%' && items.len() % 2 == 1 {
        return reply;
    }
    let mut recast = format!("{}{count}\r\n", char::from(kind)).into_bytes();
    items.iter().for_each(|item| recast.extend_from_slice(item));
    recast.into()
}

fn items_of(reply: &Bytes) -> Option<Vec<Bytes>> {
    reply.starts_with(b"*").then(|| elements(reply).ok().flatten()).flatten()
}
