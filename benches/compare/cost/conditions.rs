//! Counts what conditions add to a transaction at its [shards](super::shards). Both shards get the same work, so a share holds for each.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use anyhow::ensure;
use redis::Value;
use weft_redis::slot::{SLOT_COUNT, Slot};
use weft_routing::slot_map::Mode;

use crate::cost::callgrind::Callgrind;
use crate::cost::served::Stage;
use crate::cost::shards::{Rig, Setup, WARM_UP};
use crate::records;

/// The name of these counts for `--only`.
pub(crate) const NAME: &str = "conditions";

/// What a transaction with conditions is compared with.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Base {
    /// The same commands. The difference is the check, and the lock of a key that they do not use.
    Commands,
    /// The same commands, and a shared lock on one more key. The difference is the check.
    SharedLock,
}

/// The hashes have names as long as `:text`, with which they are compared: a longer name makes the lock dearer.
const SET_UP: &str = "SET :number 5; SET :second 5; SET :third 5; SET :fourth 5; SET :expiring 5 EX 36000; SET :text 5; \
                      HSET :hash field 5; CONFIG SET hash-max-listpack-entries 0; HSET :wide field 5; HSET :aged field 5; \
                      EXPIRE :aged 36000";

/// The title, the commands and the conditions at one shard. A word that begins with a colon is a key there, and `#` a new number.
type Case = (&'static str, &'static str, &'static str, Base);

const ADD: &str = "INCRBY :number 0";
const FOUR: &str = "INCRBY :number 0; INCRBY :second 0; INCRBY :third 0; INCRBY :fourth 0";

const CASES: [Case; 12] = [
    ("IFEQ", ADD, "IFEQ :number 5", Base::Commands),
    ("IFNE", ADD, "IFNE :number 6", Base::Commands),
    ("XX", ADD, "XX :number", Base::Commands),
    ("NX of a marker", "INCRBY :number 0; SET :done# 1 EX 3600", "NX :done#", Base::Commands),
    ("IFEQ of a key with a TTL", "INCRBY :expiring 0", "IFEQ :expiring 5", Base::Commands),
    ("IFEQ of a further key with a TTL", ADD, "IFEQ :expiring 5", Base::SharedLock),
    ("XX of a further hash", ADD, "XX :hash", Base::SharedLock),
    ("XX of a further large hash", ADD, "XX :wide", Base::SharedLock),
    ("XX of a further large hash with a TTL", ADD, "XX :aged", Base::SharedLock),
    ("IFEQ, and NX of a marker", "INCRBY :number 0; SET :done# 1 EX 3600", "IFEQ :number 5 NX :done#", Base::Commands),
    ("IFEQ of four keys", FOUR, "IFEQ :number 5 IFEQ :second 5 IFEQ :third 5 IFEQ :fourth 5", Base::Commands),
    ("IFEQ of a further key, and its lock", ADD, "IFEQ :expiring 5", Base::Commands),
];

const TIMES: u64 = 300;

/// Prints what each case adds at shards of `mode`.
pub(super) fn count(mode: Mode, callgrind: &Callgrind) -> anyhow::Result<()> {
    let (mut rig, mut numbers) = (Rig::start(Setup::Weft(mode, ""), callgrind)?, 0..);
    for command in at_both(SET_UP, 0) {
        rig.stage.client.call(&Vec::from_iter(command.split(' ')))?;
    }
    let mut repeat = |stage: &mut Stage, commands, conditions, times| {
        numbers.by_ref().take(times as usize).try_for_each(|number| transact(stage, commands, conditions, number))
    };
    for (_, commands, conditions, _) in CASES {
        [conditions, ""].into_iter().try_for_each(|conditions| repeat(&mut rig.stage, commands, conditions, WARM_UP))?;
    }
    records::wait_until_deleted(&mut rig.stage.direct)?;
    let mut known = HashMap::new();
    let mut cost = |commands, conditions| -> anyhow::Result<f64> {
        if let Entry::Vacant(new) = known.entry((commands, conditions)) {
            new.insert(rig.count(&format!("{commands}; EXEC {conditions}"), TIMES, |stage| repeat(stage, commands, conditions, TIMES))?);
        }
        Ok(known[&(commands, conditions)].instructions as f64)
    };
    // Only a condition locks a key without a command. So this takes one, and subtracts its check.
    let with_shared_lock = cost(ADD, "IFNE :text 6")? - (cost(ADD, "IFNE :number 6")? - cost(ADD, "")?);
    for (title, commands, conditions, base) in CASES {
        let share = cost(commands, conditions)? / if base == Base::SharedLock { with_shared_lock } else { cost(commands, "")? } - 1.0;
        // These commands leave their keys as they were, so no comparison shows a prepare that the tape has got refused.
        ensure!(share > 0.0, "the tape of {title} has not committed: WEFT_PROGRAM must have this bench's scripts");
        println!("{title:<40}{:+6.1} %  {mode:?}", 100.0 * share);
    }
    Ok(())
}

fn transact(stage: &mut Stage, commands: &str, conditions: &str, number: u64) -> anyhow::Result<()> {
    let exec = format!("EXEC {}", at_both(conditions, number).join(" "));
    let mut reply = Value::Nil;
    for command in ["MULTI".to_owned()].into_iter().chain(at_both(commands, number)).chain([exec]) {
        reply = stage.client.call(&Vec::from_iter(command.split_whitespace()))?;
    }
    ensure!(matches!(reply, Value::Array(_)), "EXEC {conditions} has got {reply:?}");
    Ok(())
}

/// Each of `commands`, which semicolons separate, for the keys of both shards.
fn at_both(commands: &str, number: u64) -> Vec<String> {
    // A hash tag would add a lock, and so make the check seem cheaper.
    let key = |name: &str, shard| {
        let mut names = (0..u8::MAX).map(|suffix| format!("key:{}:{suffix}", name.replace('#', &format!("{number:06}"))));
        names.find(|key| Slot::of(key.as_bytes()).index() / usize::from(SLOT_COUNT / 2) == shard).unwrap_or_default()
    };
    let word = |word: &str, shard| word.strip_prefix(':').map_or_else(|| word.to_owned(), |name| key(name, shard));
    let at = |command: &str, shard| Vec::from_iter(command.split(' ').map(|one| word(one, shard))).join(" ");
    commands.split("; ").flat_map(|command| [0, 1].map(|shard| at(command, shard))).collect()
}
