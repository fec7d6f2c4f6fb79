//! Replies without what depends on time, chance or a server's insides, and in a single form.

use std::time::{SystemTime, UNIX_EPOCH};

use super::commands::Command;
use crate::support::Reply;
use crate::swarm::told;
use crate::swarm::world::Event::{Failover, Migration, MoveAtOnce, ShardRestarted};
use crate::swarm::world::Feature::{Blocking, InFlight, Mixed, Scripts, With};
use crate::swarm::world::World;

/// The reply to `command`, which came within minutes of `when`, in its normal form.
pub(super) fn normal(command: &Command, reply: Reply, world: &World, when: SystemTime) -> Reply {
    let name = command.name();
    match (name, reply) {
        (_, Reply::NilArray) => Reply::Nil,
        (_, Reply::Error(text)) => error(text, world),
        (_, Reply::Nil) => Reply::Nil,
        // PFCOUNT keeps its result in these bytes, unless it runs on a copy.
        (_, Reply::Bulk(bytes)) if bytes.starts_with(b"HYLL") && bytes.len() >= 16 => Reply::Bulk([&bytes[..8], &bytes[16..]].concat()),
        (_, Reply::Array(items)) if !command.inner.is_empty() => all_normal(&command.inner, items, world, when),
        ("HGETALL", Reply::Map(pairs)) => sorted(pairs.into_iter().map(|(field, value)| Reply::Array(vec![field, value])).collect()),
        ("HGETALL", Reply::Array(items)) => sorted(items.chunks(2).map(|pair| Reply::Array(pair.to_vec())).collect()),
        ("HSCAN" | "SSCAN" | "ZSCAN", Reply::Array(parts)) => {
            let items = parts.last().and_then(Reply::items).unwrap_or_default();
            sorted(items.chunks(if name == "SSCAN" { 1 } else { 2 }).map(|item| Reply::Array(item.iter().map(number).collect())).collect())
        }
        (_, Reply::Array(items)) if UNORDERED.contains(&name) => sorted(items),
        (_, Reply::Set(items)) => Reply::Set(sorted(items).items().unwrap_or_default().to_vec()),
        ("TTL" | "HTTL", reply) => time_left(reply, 1_000, None),
        ("PTTL" | "HPTTL", reply) => time_left(reply, 1, None),
        ("EXPIRETIME" | "HEXPIRETIME", reply) => time_left(reply, 1_000, Some(when)),
        ("PEXPIRETIME" | "HPEXPIRETIME", reply) => time_left(reply, 1, Some(when)),
        ("XINFO", Reply::Array(groups)) if command.word(1) == "GROUPS" => Reply::array(groups.iter().map(|one| group(one, world))),
        ("XINFO", Reply::Array(consumers)) if command.word(1) == "CONSUMERS" && may_drop_unused_consumers(world) => {
            Reply::array(consumers.iter().filter_map(used_consumer))
        }
        ("DUMP" | "MEMORY" | "OBJECT" | "XINFO", _) => Reply::Simple("something".to_owned()),
        (_, reply) => reply,
    }
}

/// Versions differ in the words of their errors. weft's EXECABORT has the shard's reason, which a server gives at the command itself.
pub(super) fn error(text: String, world: &World) -> Reply {
    let code = told::code(&text);
    Reply::Error(if world.has(Mixed) || code == "EXECABORT" { code.to_owned() } else { text })
}

/// The replies to the commands of a transaction or a script.
pub(super) fn all_normal(commands: &[Command], replies: Vec<Reply>, world: &World, when: SystemTime) -> Reply {
    if replies.len() != commands.len() {
        return Reply::Array(replies);
    }
    Reply::array(commands.iter().zip(replies).map(|(command, reply)| normal(command, reply, world, when)))
}

/// The thousands of seconds that a time to live has left. A short one has 0, also on the [plain server](super::plain).
///
/// A moment counts `since` the reply, and one in the far future is exact. `unit` is in milliseconds.
fn time_left(reply: Reply, unit: i64, since: Option<SystemTime>) -> Reply {
    match reply {
        Reply::Array(items) => Reply::array(items.into_iter().map(|item| time_left(item, unit, since))),
        Reply::Integer(time @ 0..) => {
            let start = since.map_or(0, |since| since.duration_since(UNIX_EPOCH).unwrap().as_millis() as i64);
            match (time * unit - start + 500_000) / 1_000_000 {
                thousands @ 1..super::plain::FIRST_LIFE => Reply::Integer(1_000 * thousands),
                super::plain::FAR.. => Reply::Integer(if since.is_some() { time } else { i64::MAX }),
                _ => Reply::Integer(0),
            }
        }
        other => other,
    }
}

/// Whether the counters of consumer groups are those of a plain server.
///
/// Three of them differ between versions, and a server that replays commands does not restore them. A client that waits for entries and an
/// undone script change them too.
pub(crate) fn has_exact_groups(world: &World) -> bool {
    !world.has_any(&[Mixed, Blocking, Scripts, InFlight, With(ShardRestarted), With(Failover), With(MoveAtOnce)])
}

/// Whether groups are exact but for the consumers that have never received an entry. A migration may drop those, because servers do not
/// always replicate them (`docs/reference/migration.md`). The checker then compares the others' names in place of the count.
pub(super) fn may_drop_unused_consumers(world: &World) -> bool {
    has_exact_groups(world) && world.has(With(Migration))
}

/// A group in the reply to XINFO GROUPS.
fn group(reply: &Reply, world: &World) -> Reply {
    let mut fields = fields(reply);
    fields.retain(|(name, _)| match name.text().as_deref() {
        Some("consumers") => has_exact_groups(world) && !may_drop_unused_consumers(world),
        Some("entries-read" | "lag") => has_exact_groups(world),
        _ => true,
    });
    Reply::array(fields.into_iter().flat_map(<[Reply; 2]>::from))
}

/// The name of a consumer in the reply to XINFO CONSUMERS, unless it may never have received an entry. Redis 7.0 has no field
/// `inactive`, so only a pending entry shows that it has received one.
fn used_consumer(reply: &Reply) -> Option<Reply> {
    let fields = fields(reply);
    let field = |wanted: &str| fields.iter().find(|(name, _)| *name == Reply::from(wanted)).map(|(_, value)| value.clone());
    let is_used = match field("inactive") {
        Some(inactive) => inactive != Reply::Integer(-1),
        None => field("pending") != Some(Reply::Integer(0)),
    };
    field("name").filter(|_| is_used)
}

/// The pairs of a map, in either protocol.
fn fields(reply: &Reply) -> Vec<(Reply, Reply)> {
    match reply {
        Reply::Map(pairs) => pairs.clone(),
        other => other.items().unwrap_or_default().as_chunks().0.iter().map(|[key, value]| (key.clone(), value.clone())).collect(),
    }
}

/// ZSCAN spells a large score as its set's encoding does.
fn number(reply: &Reply) -> Reply {
    reply.text().and_then(|text| text.parse::<f64>().ok()).map_or_else(|| reply.clone(), |number| Reply::Double(number.to_string()))
}

fn sorted(mut items: Vec<Reply>) -> Reply {
    fn bytes(reply: &Reply) -> Vec<u8> {
        match reply {
            Reply::Bulk(bytes) => bytes.clone(),
            Reply::Array(items) => items.iter().flat_map(|item| [bytes(item), vec![0]].concat()).collect(),
            other => format!("{other:?}").into_bytes(),
        }
    }
    items.sort_by_cached_key(bytes);
    Reply::Array(items)
}

const UNORDERED: [&str; 10] =
    ["SMEMBERS", "SUNION", "SINTER", "SDIFF", "SPOP", "SRANDMEMBER", "HKEYS", "HVALS", "HRANDFIELD", "ZRANDMEMBER"];

#[test]
fn a_moment_counts_from_its_reply_however_late_it_is_judged() {
    let then = UNIX_EPOCH + std::time::Duration::from_secs(1_000_000);
    assert_eq!(time_left(Reply::Integer(1_003_000_000), 1, Some(then)), Reply::Integer(3_000));
}

#[test]
fn a_migration_may_drop_only_the_consumers_that_have_received_nothing() {
    let world = World::named(1, "Valkey,Migration");
    let consumer = |name: &str, inactive| Reply::Array(vec!["name".into(), name.into(), "inactive".into(), Reply::Integer(inactive)]);
    let reply = Reply::array([consumer("me", 7), consumer("you", -1)]);
    assert_eq!(normal(&Command::of("XINFO CONSUMERS _0 g"), reply, &world, UNIX_EPOCH), Reply::array(["me"]));
    let of_redis_7 = |name: &str, pending| Reply::Array(vec!["name".into(), name.into(), "pending".into(), Reply::Integer(pending)]);
    let reply = Reply::array([of_redis_7("me", 0), of_redis_7("you", 2)]);
    assert_eq!(normal(&Command::of("XINFO CONSUMERS _0 g"), reply, &World::named(1, "Migration"), UNIX_EPOCH), Reply::array(["you"]));

    let counters = Reply::array(["consumers", "2", "lag", "0"]);
    assert_eq!(group(&counters, &world), Reply::array(["lag", "0"]));
    assert_eq!(group(&counters, &World::named(1, "Valkey")), counters);
}
