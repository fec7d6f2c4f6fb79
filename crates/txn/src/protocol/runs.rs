//! Hot path: [`guarded`](super::guarded) for the writes of many sessions, whatever their slots, in one script call.
//!
//! A *run* is what one session sends to one participant at once. The script does for each run what guarded does: it checks the same locks,
//! and runs all commands or none. So a call is a sequence of guarded steps with nothing in between, which is one of the schedules that the
//! isolation model explores. Each run has a check of its own: nothing stands for a whole node, and no proxy's slot map matters. A lone SET
//! checks the [lock set](super::lock_set) of its participant first, and its own locks only if that exists.
//!
//! Calling a script costs a server more than a SET with its check. This way the writes that leave together share that cost.

use std::sync::LazyLock;

use weft_redis::command::{Access, is_mset};
use weft_redis::resp::{Proto, write_head};
use weft_routing::route::Routed;
use weft_settings::affinity::Affinity;
use weft_shards::upstream::{Coding, RunScript};

use super::internal_keys::{EXCLUSIVE, LOCK_SET, SHARED, write_name};
use super::{Kind, Script, batch, part};

/// How to call the script for clients of `proto`.
#[inline]
pub fn script(proto: Proto) -> &'static RunScript {
    static SCRIPTS: LazyLock<[RunScript; 2]> = LazyLock::new(|| {
        [Proto::Resp2, Proto::Resp3]
            .map(|proto| RunScript { call: Script::Runs.call(&[""; 0], &[batch::proto(proto)]), load: Script::Runs.load() })
    });
    &SCRIPTS[usize::from(proto == Proto::Resp3)]
}

/// How the script may write the reply of `command`.
#[inline]
pub fn coding(command: &Routed, proto: Proto) -> Coding {
    match () {
        () if is_one_set(command) => Coding::OneForOk,
        () if matches!(part::kind(command, proto), Kind::WideInteger(_)) => Coding::StringForInteger,
        () => Coding::AsItIs,
    }
}

/// Appends the arguments for the run of `commands`, and returns their number.
pub fn write(out: &mut Vec<u8>, affinity: &Affinity, commands: &[Routed], proto: Proto) -> usize {
    let Some(first) = commands.first() else { return 0 };
    if commands.len() == 1 && is_one_set(first) && affinity.group(first.request.arg(1)).is_none() {
        write_name(out, first.place.slot, LOCK_SET, b"");
        out.extend_from_slice(first.request.behind_name());
        return 3;
    }
    let mut count = 0;
    locks(affinity, commands, |_, _| count += 1);
    let is_short = count == 2 && commands.len() == 1 && coding(first, proto) != Coding::StringForInteger;
    number(out, if is_short { -(first.request.argc() as i64) } else { count as i64 });
    locks(affinity, commands, |kind, key| write_name(out, first.place.slot, kind, key));
    if is_short {
        out.extend_from_slice(first.request.behind_count());
        return 3 + first.request.argc();
    }
    number(out, commands.len() as i64);
    for command in commands {
        number(out, command.request.argc() as i64);
        word(out, part::kind(command, proto).letter());
        out.extend_from_slice(command.request.behind_count());
    }
    let words: usize = commands.iter().map(|command| 2 + command.request.argc()).sum();
    2 + count + words
}

/// Whether `command` is a SET without options, or the same as an MSET. Most parts of a split MSET are, in a cluster.
#[inline]
fn is_one_set(command: &Routed) -> bool {
    command.request.argc() == 3 && is_mset(command.spec, &command.request)
}

/// Calls `lock` with the kind and the key of each lock that blocks `commands`.
fn locks(affinity: &Affinity, commands: &[Routed], mut lock: impl FnMut(&[u8], &[u8])) {
    for command in commands {
        if command.keys.is_empty() {
            // A run needs a lock. That of the empty key will do.
            lock(EXCLUSIVE, b"");
        }
        for (key, name) in command.keys.iter().zip(command.key_names()) {
            lock(EXCLUSIVE, name);
            if key.access == Access::Write {
                lock(SHARED, name);
            }
            affinity.group(name).into_iter().for_each(|group| lock(EXCLUSIVE, group));
        }
    }
}

fn number(out: &mut Vec<u8>, number: i64) {
    word(out, itoa::Buffer::new().format(number).as_bytes());
}

fn word(out: &mut Vec<u8>, word: &[u8]) {
    write_head(out, b'$', word.len());
    out.extend_from_slice(word);
    out.extend_from_slice(b"\r\n");
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::collections::BTreeSet;

    use weft_redis::command;
    use weft_redis::resp::{Request, Value};
    use weft_routing::route::{Routing, route};
    use weft_routing::slot_map::{Mode, Shard, SlotMap};

    use super::super::{guarded, internal_keys};
    use super::*;

    #[test]
    fn a_run_checks_the_locks_that_guarded_checks() {
        for mode in [Mode::Static, Mode::Cluster] {
            let shard = Shard { name: "a".into(), address: "h:1".parse().unwrap(), replicas: vec![] };
            let map = SlotMap::new(mode, vec![(shard, vec![0..=16383])]);
            for run in ["SET a 1 NX", "INCR a", "SET {t} 1", "SUNIONSTORE {t}a {t}b {t}a", "SET {t}a 1;GET {t}b;DEL t"] {
                let routed = |text: &str| {
                    let request = Request::new(&text.split(' ').collect::<Vec<_>>());
                    let Ok(Routing::One(routed)) = route(&map, 0, command::lookup(&request).unwrap(), &request) else { unreachable!() };
                    routed
                };
                let (commands, mut out) = (run.split(';').map(routed).collect::<Vec<_>>(), Vec::new());
                let count = write(&mut out, map.affinity(), &commands, Proto::Resp2);
                let words = Value::parse(&[format!("*{count}\r\n").as_bytes(), &out].concat().into()).unwrap();
                let named = words.items().unwrap().iter().filter_map(Value::text).filter(|word| internal_keys::is_internal(word));
                let at = part::participant(&map, commands[0].place).unwrap();
                let batch = part::batch(at, map.affinity(), commands.iter(), &[], Proto::Resp2);
                assert_eq!(named.cloned().collect::<BTreeSet<_>>(), guarded::locks(&batch.participant, &batch.keys).into_iter().collect());
            }
        }
    }
}
