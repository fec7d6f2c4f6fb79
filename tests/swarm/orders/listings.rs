//! The checks of SCAN, KEYS and DBSIZE that concern the whole round. The search checks what they say about a program's own keys.

use weft_redis::slot::Slot;

use super::Record;
use super::limits::Circumstances;
use super::play::{Actor, What};
use crate::support::Reply;
use crate::swarm::finding::{Finding, Kind};
use crate::swarm::rig::Rig;
use crate::swarm::stage::Stage;
use crate::swarm::world::Event::MoveByKeys;
use crate::swarm::world::Feature::{Keyspace, SecondDatabase, ShortLives, With};

/// Writes keys that no program uses, so that a listing has several pages.
pub(super) fn write_bystanders(stage: &Stage<'_>) -> Vec<Vec<u8>> {
    let keys: Vec<Vec<u8>> = (0..BYSTANDERS).filter(|_| stage.world.has(Keyspace)).map(|number| format!("still{number}").into()).collect();
    let sets: Vec<Vec<&[u8]>> = keys.iter().map(|key| vec![b"SET", &key[..], b"1"]).collect();
    // The round's event may have begun, and a shard may refuse the write.
    let replies = Actor::insist(stage, &sets).unwrap_or_default();
    keys.into_iter().zip(replies).filter(|(_, reply)| *reply == Reply::ok()).map(|(key, _)| key).collect()
}

/// Checks that no listing shows weft's own keys or misses a bystander, and that DBSIZE is exact when nothing changes.
pub(super) fn check(record: &Record, known: &Circumstances<'_>, stage: &Stage<'_>, rig: &Rig<'_>, is_certain: bool) -> Result<(), Finding> {
    let wrong = |gist: &str, evidence: String| Err(Finding::new(Kind::Unexplained, gist, evidence));
    let staying: Vec<&Vec<u8>> = record.bystanders.iter().filter(|_| record.flushes.is_empty()).collect();
    // `docs/reference/differences.md` lets DBSIZE be wrong by some records after such a move.
    let counts_exactly = !known.world.has(With(MoveByKeys));
    for request in record.plays.iter().flat_map(|(_, requests)| requests) {
        let when = format!("from {:.3?} to {:.3?}, through weft {}", request.invoked, request.completed, request.weft_index);
        match (&request.what, &request.reply) {
            (What::List { is_scan }, Some(Reply::Array(names))) => {
                if let Some(own) = names.iter().filter_map(Reply::text).find(|name| name.starts_with("__weft:")) {
                    return wrong("a listing shows a key of weft's", format!("{own}, {when}"));
                }
                let is_missed = |key: &&&Vec<u8>| !names.contains(&Reply::Bulk(key.to_vec()));
                if let Some(key) = staying.iter().find(is_missed) {
                    let listing = if *is_scan { "SCAN" } else { "KEYS" };
                    let missed = Vec::from_iter(staying.iter().filter(is_missed).map(|key| Slot::of(key).to_string()));
                    let now = Actor::insist(stage, &[vec![b"GET", &key[..]]])?;
                    let evidence = format!("{listing} lacks keys of the slots {missed:?}, {when}; {} is {now:?} now", key.escape_ascii());
                    return wrong("a listing misses a key", evidence);
                }
            }
            (What::Count, Some(Reply::Integer(count))) if *count < staying.len() as i64 && counts_exactly => {
                return wrong("DBSIZE misses keys", format!("{count} for {} or more, {when}", staying.len()));
            }
            _ => {}
        }
    }
    if !known.world.has(Keyspace) || known.world.has_any(&[ShortLives, SecondDatabase]) || !is_certain || !counts_exactly {
        return Ok(());
    }
    let counted = Actor::insist(stage, &[vec!["DBSIZE"]])?;
    let there = rig.servers.keys("*").iter().filter(|(_, name)| !name.starts_with(b"__weft:")).count();
    if counted == [Reply::Integer(there as i64)] {
        return Ok(());
    }
    let (unlisted, again) = (unlisted(rig), Actor::insist(stage, &[vec!["DBSIZE"]])?);
    wrong("DBSIZE is wrong", format!("{counted:?} and then {again:?} for {there} keys; no record index names {unlisted:?}"))
}

/// weft's keys, without the record indexes and the records that these name.
fn unlisted(rig: &Rig<'_>) -> Vec<(usize, String)> {
    let mut clients = Vec::from_iter(rig.servers.shards.servers().iter().map(|server| server.client()));
    let keys = rig.servers.keys("__weft:*").into_iter().map(|(shard, name)| (shard, name.escape_ascii().to_string()));
    let is_unlisted = |(shard, name): &(usize, String)| {
        let (prefix, rest) = name.split_at(name.find('}').filter(|_| name.starts_with("__weft:{")).map_or("__weft:".len(), |end| end + 1));
        let is_listed = |tid| clients[*shard].call(&["SISMEMBER", &format!("{prefix}r"), tid]) == Reply::Integer(1);
        rest != "r" && !rest.strip_prefix("t:").is_some_and(is_listed)
    };
    keys.filter(is_unlisted).collect()
}

const BYSTANDERS: usize = 40;
