//! The transactions that are committed at a cut, but not applied at all participants.
//!
//! The rule is the resolver's: committed if any participant has committed, or all are prepared. The pause does what fences would do.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use weft_redis::command::{self, Handling};
use weft_redis::resp::{Request, Value};
use weft_routing::route::is_internal;
use weft_routing::slot_map::Mode;
use weft_scripts::sandbox::Sandbox;
use weft_txn::protocol::record::Prepared;
use weft_txn::{Participant, TxnId, internal_keys};

use super::cut::Dropped;
use super::file::Record;
use crate::copier::{Code, Servers};

/// The keys and the commands that are left of such transactions at the paused `source`. `locked_slots` has the slots of a cluster with
/// locks.
pub(super) async fn read(source: &mut Servers, locked_slots: &BTreeSet<Participant>, code: &Code, now_ms: u64) -> Result<Vec<Record>> {
    let first = Vec::from_iter(source.databases.iter().flat_map(|db| source.participants(*db)).map(|(_, at)| at));
    let flush_locks = ask(source, first.iter().map(|at| (at, Request::new(&[&b"GET"[..], &internal_keys::flush_lock(at)])))).await?;
    let lease_end = |flush_lock: &Value| str::from_utf8(flush_lock.text()?).ok()?.rsplit(' ').next()?.parse::<u64>().ok();
    ensure!(flush_locks.iter().filter_map(lease_end).all(|end| end < now_ms), Dropped("a flush is under way"));

    let prepared = prepared(source, if source.map.mode() == Mode::Static { first } else { locked_slots.iter().cloned().collect() }).await?;
    let mut others = Vec::new();
    for (tid, parts) in &prepared {
        let named = BTreeSet::from_iter(parts.values().flat_map(|part| &part.participants));
        others.extend(named.into_iter().filter(|at| !parts.contains_key(at)).map(|at| (*tid, at)));
    }
    let state = |tid, at| Request::new(&[&b"GETRANGE"[..], &internal_keys::record(at, tid), b"0", b"1"]);
    let mut has_committed: HashMap<TxnId, bool> = HashMap::new();
    for ((tid, _), state) in others.iter().zip(ask(source, others.iter().map(|(tid, at)| (*at, state(*tid, at)))).await?) {
        *has_committed.entry(*tid).or_default() |= state.text().is_some_and(|state| state == "2c");
    }

    let mut records = Vec::new();
    for (at, part) in prepared.into_iter().filter(|(tid, _)| has_committed.get(tid) != Some(&false)).flat_map(|(_, parts)| parts) {
        records.extend(part.keys.into_iter().map(|key| Record::Locked(database(&at), key)));
        for words in without_spares(part.commands)? {
            records.extend(portable(words, source, code)?.map(|words| Record::Command(database(&at), words)));
        }
    }
    Ok(records)
}

/// The prepared records at `participants`.
async fn prepared(source: &mut Servers, participants: Vec<Participant>) -> Result<HashMap<TxnId, BTreeMap<Participant, Prepared>>> {
    let lock_sets =
        ask(source, participants.iter().map(|at| (at, Request::new(&[&b"SMEMBERS"[..], &internal_keys::lock_set(at)])))).await?;
    let mut holders: Vec<(TxnId, &Participant)> = Vec::new();
    for (at, lock_set) in participants.iter().zip(&lock_sets) {
        holders.extend(
            lock_set.items().unwrap_or_default().iter().filter_map(|tid| Some((str::from_utf8(tid.text()?).ok()?.parse().ok()?, at))),
        );
    }
    let texts = ask(source, holders.iter().map(|(tid, at)| (*at, Request::new(&[&b"GET"[..], &internal_keys::record(at, *tid)])))).await?;
    let mut prepared: HashMap<TxnId, BTreeMap<Participant, Prepared>> = HashMap::new();
    for ((tid, at), text) in holders.into_iter().zip(&texts) {
        if let Some(text) = text.text().filter(|text| !text.starts_with(b"2c") && !text.starts_with(b"2a")) {
            let part = Prepared::read(text).context(Dropped("a transaction has a record of another version"))?;
            prepared.entry(tid).or_default().insert(at.clone(), part);
        }
    }
    Ok(prepared)
}

/// The staged `commands`, with writes of the clients' keys in place of those that pass a value through an internal name for the sake of
/// their events (`crates/copies/src/replay/derived.rs`).
pub(super) fn without_spares(commands: Vec<Vec<Bytes>>) -> Result<Vec<Vec<Bytes>>> {
    let (mut plain, mut building) = (Vec::new(), Vec::new());
    for words in commands {
        let name = String::from_utf8_lossy(&words[0]).to_ascii_lowercase();
        let (source_at, key_at) = match &name[..] {
            "rename" | "copy" | "georadius" | "georadiusbymember" => (1, 2),
            "sort" => (1, words.len() - 1),
            "bitop" => (3, 2),
            "zdiffstore" | "zinterstore" | "zunionstore" => (3, 1),
            "geosearchstore" | "pfmerge" | "sdiffstore" | "sinterstore" | "sunionstore" | "zrangestore" => (2, 1),
            "xgroup" => (2, 2),
            _ => (1, 1),
        };
        let is_spare = |at: usize| words.get(at).is_some_and(|word| is_internal(word));
        let is_script = command::named(name.as_bytes()).is_some_and(|spec| spec.handling == Handling::Script);
        match (is_spare(source_at), is_spare(key_at)) {
            (true, true) if name == "unlink" => building.clear(),
            (true, true) if name != "lpop" && !is_script => building.push((words, key_at)),
            (false, true) => plain.push(vec!["UNLINK".into(), words[source_at].clone()]),
            (true, false) => {
                ensure!(!name.starts_with("geo"), Dropped("a transaction has staged a search that only its shard can run"));
                plain.push(vec!["UNLINK".into(), words[key_at].clone()]);
                for (mut built, at) in building.drain(..) {
                    built[at] = words[key_at].clone();
                    plain.push(built);
                }
            }
            _ => plain.push(words),
        }
    }
    Ok(plain)
}

/// The staged command `words` as a client of any shards can send it. `None` if it writes no client's key.
fn portable(words: Vec<Bytes>, source: &Servers, code: &Code) -> Result<Option<Vec<Bytes>>> {
    let request = Request::new(&words);
    // The command of a module.
    let Ok(spec) = command::lookup(&request) else { return Ok(Some(words)) };
    match spec.name {
        // It reads the notes of a script.
        "lpop" if is_internal(&words[1]) => Ok(None),
        _ if spec.handling != Handling::Script => Ok(spec.is_write().then_some(words)),
        "fcall" => Ok(Some(words)),
        // weft 0.2 reads the notes by a script of its own.
        "eval" | "evalsha" if words.len() > 2 && words.get(3).is_none_or(|key| !is_internal(key)) => {
            let sandbox =
                if source.map.is_one_server() { Sandbox::alone() } else { Sandbox::new(source.map.affinity(), source.map.mode()) };
            let call = sandbox.release(&request, code.loaded.values().chain(code.run.values()).chain(&code.functions));
            let call = call.context(Dropped("a transaction has staged a script that only its shard can run"))?;
            Ok(Some((0..call.argc()).map(|index| call.arg_bytes(index)).collect()))
        }
        _ => Ok(None),
    }
}

/// The reply to each of `questions` at its participant.
async fn ask<'a>(source: &mut Servers, questions: impl Iterator<Item = (&'a Participant, Request)>) -> Result<Vec<Value>> {
    let (mut answers, mut databases) = (Vec::new(), BTreeMap::<u32, (Vec<usize>, Vec<_>)>::new());
    for (at, request) in questions {
        let server = match at {
            Participant::Slot(..) => source.owner(request.arg(1))?,
            Participant::Shard { name, .. } => {
                source.position(source.map.shard_named(name)).ok().context(Dropped("a transaction names a shard that this file lacks"))?
            }
        };
        databases.entry(database(at)).or_default().extend([(answers.len(), (server, vec![request]))]);
        answers.push(Value::Null);
    }
    for (db, (positions, errands)) in databases {
        positions.into_iter().zip(source.ask(db, errands).await?.into_iter().flatten()).for_each(|(at, reply)| answers[at] = reply);
    }
    Ok(answers)
}

fn database((Participant::Slot(_, db) | Participant::Shard { db, .. }): &Participant) -> u32 {
    *db
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn a_value_that_passes_through_an_internal_name_goes_to_its_key() {
        let commands = |text: &str| {
            let words = |command: &str| Vec::from_iter(command.split(' ').map(|word| Bytes::from(word.replace('@', "__weft:c:1:"))));
            Vec::from_iter(text.split('|').map(words))
        };
        for (staged, expected) in [
            ("RENAME a @|UNLINK @|RENAME b c|LPOP @ 9", "UNLINK a|RENAME b c|LPOP @ 9"),
            ("RESTORE @ 0 x|PEXPIRE @ 9|RENAME @ a|UNLINK @|INCR a", "UNLINK a|RESTORE a 0 x|PEXPIRE a 9|INCR a"),
            ("RPUSH @ x|SORT @ BY nosort STORE a|UNLINK @|SORT @ BY nosort STORE b", "UNLINK a|RPUSH a x|UNLINK b"),
            ("UNLINK @|XADD @ 1-1 f v|XGROUP CREATE @ g 0|COPY @ a REPLACE", "UNLINK a|XADD a 1-1 f v|XGROUP CREATE a g 0"),
            ("SET @ x|BITOP OR a @|ZADD @ 1 x|ZUNIONSTORE b 1 @", "UNLINK a|SET a x|UNLINK b|ZADD b 1 x"),
        ] {
            assert_eq!(without_spares(commands(staged)).unwrap(), commands(expected));
        }
    }
}
