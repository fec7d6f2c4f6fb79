//! The keys of a history: which are in use, their names, and the commands that append to them and read them.
//!
//! Keys form groups. A group has a key of each type, all in one slot. After some appends, a new group replaces an old one, so that reads
//! stay short in a long history. The first groups of the pool are much hotter than the last.
//!
//! In a group that is not in the pool, only the string may be written, once, by SET. It is read soon afterwards.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use fastrand::Rng;

use crate::support::Reply;
use crate::swarm::histories::history::{Key, SET, Step, Value};

/// How a key stores its values on the shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Type {
    /// A blank follows each value.
    String,
    List,
    Stream,
    /// The values are the fields. The hash's own values count how often each was appended.
    Hash,
    /// The values are the members. Their scores count how often each was appended.
    SortedSet,
}

const TYPES: [Type; 5] = [Type::String, Type::List, Type::Stream, Type::Hash, Type::SortedSet];

/// The keys of one round. Names of different rounds are different.
pub(super) struct Keys {
    round: u64,
    pool: Mutex<Pool>,
    values: AtomicU64,
}

struct Pool {
    /// The groups in use, hot ones first, each with its number of appends.
    groups: Vec<(u32, usize)>,
    next: u32,
    /// Every group that was ever in use.
    used: Vec<u32>,
    /// The strings that are written once, latest last.
    once: Vec<Key>,
}

impl Keys {
    /// Keys that no earlier round has used.
    pub(super) fn new() -> Self {
        static ROUNDS: AtomicU64 = AtomicU64::new(0);
        let round = ROUNDS.fetch_add(1, Ordering::Relaxed);
        let groups: Vec<_> = (0..GROUPS).map(|group| (group, 0)).collect();
        let pool = Pool { groups, next: GROUPS, used: (0..GROUPS).collect(), once: vec![key(0, Type::String)] };
        Self { round, pool: Mutex::new(pool), values: AtomicU64::new(1) }
    }

    /// Some different keys, hot ones more often.
    pub(super) fn pick(&self, rng: &mut Rng, count: usize) -> Vec<Key> {
        different(count, || key(self.pick_group(rng), TYPES[rng.usize(..TYPES.len())]))
    }

    /// Some different strings, hot ones more often.
    pub(super) fn pick_strings(&self, rng: &mut Rng, count: usize) -> Vec<Key> {
        different(count, || key(self.pick_group(rng), Type::String))
    }

    /// Some different streams, hot ones more often.
    pub(super) fn pick_streams(&self, rng: &mut Rng, count: usize) -> Vec<Key> {
        different(count, || key(self.pick_group(rng), Type::Stream))
    }

    /// Two keys of a group.
    pub(super) fn pick_both(&self, rng: &mut Rng) -> Vec<Key> {
        let group = self.pick_group(rng);
        different(2, || key(group, TYPES[rng.usize(..TYPES.len())]))
    }

    /// This many new strings, which are written once.
    pub(super) fn new_strings(&self, count: usize) -> Vec<Key> {
        let mut pool = self.pool.lock().unwrap();
        let keys: Vec<Key> = (pool.next..).take(count).map(|group| key(group, Type::String)).collect();
        pool.next += count as u32;
        pool.once.extend(&keys);
        keys
    }

    /// The latest strings that are written once: `count`, or fewer at the beginning.
    pub(super) fn newest_strings(&self, count: usize) -> Vec<Key> {
        let pool = self.pool.lock().unwrap();
        pool.once[pool.once.len().saturating_sub(count)..].to_vec()
    }

    fn pick_group(&self, rng: &mut Rng) -> u32 {
        let pool = self.pool.lock().unwrap();
        let place = (rng.f64().powi(2) * pool.groups.len() as f64) as usize;
        pool.groups[place].0
    }

    /// A step that appends a new value to `key`.
    pub(super) fn append(&self, key: Key) -> Step {
        let mut pool = self.pool.lock().unwrap();
        let Pool { groups, next, used, .. } = &mut *pool;
        if let Some(place) = groups.iter_mut().find(|(group, _)| *group == group_of(key)) {
            place.1 += 1;
            if place.1 == APPENDS_MAX {
                *place = (*next, 0);
                used.push(*next);
                *next += 1;
            }
        }
        Step::Append { key, value: self.new_value() }
    }

    /// A value that is unique in this round.
    pub(super) fn new_value(&self) -> Value {
        self.values.fetch_add(1, Ordering::Relaxed)
    }

    /// Every key that was ever in use.
    pub(super) fn all(&self) -> Vec<Key> {
        let pool = self.pool.lock().unwrap();
        let grown = pool.used.iter().flat_map(|group| TYPES.map(|kind| key(*group, kind)));
        grown.chain(pool.once.iter().skip(1).copied()).collect()
    }

    /// The name of `key` on the shards.
    pub(super) fn name(&self, key: Key) -> String {
        format!("{{h{}:{}}}{:?}", self.round, group_of(key), type_of(key))
    }

    /// The names of the keys of `steps`.
    pub(super) fn names(&self, steps: &[Step]) -> Vec<String> {
        steps.iter().map(|step| self.name(step.key())).collect()
    }

    /// The name of another kind of thing in this round, by its number.
    pub(super) fn other_name(&self, kind: &str, number: u32) -> String {
        format!("{kind}{}:{number}", self.round)
    }

    /// The command for `step`.
    pub(super) fn command(&self, step: &Step) -> Vec<String> {
        let name = &self.name(step.key());
        let command = match (step, type_of(step.key())) {
            (Step::Append { value, .. }, Type::String) => return ["APPEND", name, &format!("{value} ")].map(str::to_owned).to_vec(),
            (Step::Append { value, .. }, Type::List) => format!("RPUSH {name} {value}"),
            (Step::Append { value, .. }, Type::Stream) => format!("XADD {name} * value {value}"),
            (Step::Append { value, .. }, Type::Hash) => format!("HINCRBY {name} {value} 1"),
            (Step::Append { value, .. }, Type::SortedSet) => format!("ZINCRBY {name} 1 {value}"),
            (Step::Read { .. }, Type::String) => format!("GET {name}"),
            (Step::Read { .. }, Type::List) => format!("LRANGE {name} 0 -1"),
            (Step::Read { .. }, Type::Stream) => format!("XRANGE {name} - +"),
            (Step::Read { .. }, Type::Hash) => format!("HGETALL {name}"),
            (Step::Read { .. }, Type::SortedSet) => format!("ZRANGE {name} 0 -1 WITHSCORES"),
        };
        command.split(' ').map(str::to_owned).collect()
    }
}

/// `step` with the values from `reply`; `None` if that is not a valid reply to such a step.
pub(super) fn answered(step: &Step, reply: &Reply) -> Option<Step> {
    let key = step.key();
    let Step::Read { .. } = step else {
        let is_done = match type_of(key) {
            Type::String => matches!(reply, Reply::Integer(1..)) || *reply == Reply::ok(),
            Type::List => matches!(reply, Reply::Integer(1..)),
            Type::Stream => matches!(reply, Reply::Bulk(_)),
            // Each value is appended once.
            Type::Hash | Type::SortedSet => number(reply) == Some(1),
        };
        return is_done.then(|| step.clone());
    };
    let seen = match type_of(key) {
        Type::String => match reply {
            Reply::Nil | Reply::Bulk(_) => {
                reply.text().unwrap_or_default().split_terminator(' ').map(|word| word.parse().ok()).collect::<Option<_>>()?
            }
            _ => return None,
        },
        Type::List => reply.items()?.iter().map(number).collect::<Option<_>>()?,
        Type::Stream => entries(reply)?.into_iter().map(|(_, value)| value).collect(),
        Type::Hash | Type::SortedSet => {
            let counted = counts(reply)?.into_iter().flat_map(|(value, count)| std::iter::repeat_n(value, count as usize));
            counted.collect()
        }
    };
    Some(Step::Read { key, seen })
}

/// The entries of a stream, each with its id and its only value.
pub(super) fn entries(reply: &Reply) -> Option<Vec<(String, Value)>> {
    let entry = |entry: &Reply| match entry.items()? {
        [id, fields] => Some((id.text()?, number(fields.items()?.get(1)?)?)),
        _ => None,
    };
    reply.items()?.iter().map(entry).collect()
}

/// Pairs of numbers, in any form that scripts or a version of the protocol return.
fn counts(reply: &Reply) -> Option<Vec<(u64, u64)>> {
    if let Reply::Map(pairs) = reply {
        return pairs.iter().map(|(value, count)| Some((number(value)?, number(count)?))).collect();
    }
    let items = reply.items()?;
    if items.iter().all(|item| item.items().is_some()) {
        return items.iter().map(|pair| Some((number(pair.items()?.first()?)?, number(pair.items()?.get(1)?)?))).collect();
    }
    items.chunks(2).map(|pair| Some((number(&pair[0])?, number(pair.get(1)?)?))).collect()
}

/// A whole number, in any type of reply.
pub(super) fn number(reply: &Reply) -> Option<u64> {
    match reply {
        Reply::Integer(number) => u64::try_from(*number).ok(),
        Reply::Double(text) => text.parse().ok(),
        other => other.text()?.parse().ok(),
    }
}

/// A read of `key` before it has a result.
pub(super) fn read(key: Key) -> Step {
    Step::Read { key, seen: Vec::new() }
}

fn key(group: u32, kind: Type) -> Key {
    let key = TYPES.len() as u32 * group + kind as u32;
    if matches!(kind, Type::Hash | Type::SortedSet) { key | SET } else { key }
}

fn group_of(key: Key) -> u32 {
    (key & !SET) / TYPES.len() as u32
}

fn type_of(key: Key) -> Type {
    TYPES[(key & !SET) as usize % TYPES.len()]
}

/// `count` different keys from `pick`.
fn different(count: usize, mut pick: impl FnMut() -> Key) -> Vec<Key> {
    let mut keys = Vec::new();
    while keys.len() < count {
        let key = pick();
        if !keys.contains(&key) {
            keys.push(key);
        }
    }
    keys
}

/// Few enough for transactions to conflict, and enough for most not to.
const GROUPS: u32 = 8;
const APPENDS_MAX: usize = 150;
