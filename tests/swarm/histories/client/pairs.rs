//! Pairs of keys with a time to live, which transactions set on two shards.

use std::time::Duration;

use fastrand::Rng;

use super::{Actor, Kind};
use crate::support::Reply;
use crate::swarm::histories::expiry::Access;
use crate::swarm::histories::history::Key;
use crate::swarm::histories::keys::{Keys, number};

/// The name of such a key.
pub(in super::super) fn pair_name(keys: &Keys, key: Key) -> String {
    keys.other_name("pair", key)
}

impl Actor<'_> {
    /// Sets both keys of a pair, with SET and a time or with SET and PEXPIRE. It uses MULTI ... EXEC or a script.
    pub(super) fn set_pair(&mut self, rng: &mut Rng) {
        let value = self.scene.keys.new_value();
        let time = Duration::from_millis(rng.u64(TIMES));
        let (keys, millis) = (self.pick_pair(rng), time.as_millis());
        let names = keys.map(|key| pair_name(self.scene.keys, key));
        let commands = if rng.bool() {
            names.iter().map(|name| format!("SET {name} {value} PX {millis}")).collect::<Vec<_>>()
        } else {
            names.iter().flat_map(|name| [format!("SET {name} {value}"), format!("PEXPIRE {name} {millis}")]).collect()
        };
        let commands: Vec<Vec<String>> = commands.iter().map(|command| command.split(' ').map(str::to_owned).collect()).collect();
        let steps = keys.map(|key| Access::Set { key, value, time });
        let script = rng.u8(..4) == 0;
        let invoked = self.now();
        let reply = self.together(&commands, script.then(|| names.to_vec()));
        let is_done = |reply: &Reply| *reply == Reply::ok() || *reply == Reply::Integer(1);
        let (outcome, steps) = self.one_reply(&steps, reply, |reply| reply.items()?.iter().all(is_done).then(|| steps.to_vec()));
        let operation = self.finish(steps, invoked, outcome);
        self.notes.accesses.push((Kind::SetPair, operation));
    }

    /// MGET of a pair, or GET of one key.
    pub(super) fn get_pair(&mut self, rng: &mut Rng) {
        let keys = self.pick_pair(rng);
        let count = if rng.u8(..4) == 0 { 1 } else { 2 };
        let steps: Vec<Access> = keys[..count].iter().map(|&key| Access::Get { key, seen: None }).collect();
        let names = keys[..count].iter().map(|&key| pair_name(self.scene.keys, key));
        let command = std::iter::once("MGET".to_owned()).chain(names).collect();
        let invoked = self.now();
        let reply = self.call(&[command]).pop();
        let (outcome, steps) = self.one_reply(&steps, reply, |reply| {
            let get = |(&key, reply): (&Key, &Reply)| match reply {
                Reply::Nil => Some(Access::Get { key, seen: None }),
                reply => Some(Access::Get { key, seen: Some(number(reply)?) }),
            };
            keys[..count].iter().zip(reply.items()?).map(get).collect()
        });
        let operation = self.finish(steps, invoked, outcome);
        self.notes.accesses.push((Kind::GetPair, operation));
    }

    /// One of the pairs in use. From time to time a new pair replaces the oldest, because after a transaction without a reply the checker
    /// can tell less about its pair.
    fn pick_pair(&self, rng: &mut Rng) -> [Key; 2] {
        let answered = self.scene.progress[self.number].load(std::sync::atomic::Ordering::Relaxed);
        let pair = (answered / TURN) as Key + rng.u32(..PAIRS);
        [2 * pair, 2 * pair + 1]
    }
}

/// In milliseconds.
const TIMES: std::ops::Range<u64> = 200..4_000;
const PAIRS: u32 = 4;
/// For how many operations of a client a pair stays in use.
const TURN: u64 = 400;
