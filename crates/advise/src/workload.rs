//! The sampled calls with their keys numbered, so that each forecast places a key only once.

use foldhash::HashMap;

use crate::call::{Call, Kind};
use crate::pattern::{self, Pattern};

pub(super) struct Workload<'a> {
    pub(super) calls: Vec<Sampled<'a>>,
    /// The names of all keys, by their numbers: those of the calls, and then those that are only stored.
    pub(super) names: Vec<&'a [u8]>,
    pub(super) patterns: Vec<Pattern>,
    pub(super) usage: Vec<Usage>,
    /// How many calls the sample stands for.
    pub(super) requests: f64,
}

pub(super) struct Sampled<'a> {
    pub(super) call: &'a Call,
    /// How many calls it stands for.
    pub(super) weight: f64,
    /// The number of each of its keys.
    pub(super) keys: Vec<usize>,
    /// How many of them it uses atomically. A blocking pop uses those up to the one that serves it.
    pub(super) atomic_keys: usize,
}

/// Where a key was found.
#[derive(Clone, Copy, Default)]
pub(super) struct Usage {
    pub(super) requests: f64,
    /// Whether it is in the sample of the server's keyspace.
    pub(super) is_stored: bool,
}

impl<'a> Workload<'a> {
    /// Takes calls with their weights, and a sample of the `keyspace`, which may be empty.
    pub(super) fn new(weighted: impl Iterator<Item = (&'a Call, f64)>, keyspace: &'a [Box<[u8]>]) -> Self {
        let mut numbers: HashMap<&[u8], usize> = HashMap::default();
        let mut names: Vec<&[u8]> = Vec::new();
        let mut is_filled = Vec::new();
        let mut usage = Vec::new();
        let mut calls = Vec::new();
        for (call, weight) in weighted {
            let mut keys = Vec::with_capacity(call.keys.len());
            for key in &call.keys {
                let number = *numbers.entry(&key.name).or_insert(names.len());
                if number == names.len() {
                    names.push(&key.name);
                    is_filled.push(false);
                    usage.push(Usage::default());
                }
                usage[number].requests += weight;
                is_filled[number] |= key.is_written && call.kind != Kind::Blocking;
                keys.push(number);
            }
            calls.push(Sampled { call, weight, atomic_keys: keys.len(), keys });
        }
        for name in keyspace {
            let number = *numbers.entry(name).or_insert(names.len());
            if number == names.len() {
                names.push(name);
                usage.push(Usage::default());
            }
            usage[number].is_stored = true;
        }
        // MONITOR shows no replies. So the keys that other calls write take turns at serving a pop.
        for (turn, pop) in calls.iter_mut().filter(|sampled| sampled.call.kind == Kind::Blocking).enumerate() {
            let filled = Vec::from_iter((0..pop.keys.len()).filter(|at| is_filled[pop.keys[*at]]));
            pop.atomic_keys = turn.checked_rem(filled.len()).map_or(0, |chosen| filled[chosen] + 1);
        }
        Self { requests: calls.iter().map(|sampled| sampled.weight).sum(), patterns: pattern::learn(&names), calls, names, usage }
    }
}
