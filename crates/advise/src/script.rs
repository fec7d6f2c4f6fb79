//! The advice of a running weft for one script, from the keys of its latest calls across shards.

use std::collections::VecDeque;
use std::sync::LazyLock;

use weft_routing::slot_map::Mode;

use crate::call::{Call, Key, Kind};
use crate::cost::MEASURED_SHARDS;
use crate::cure::{Cure, Remedy};
use crate::forecast::{Plan, Target};
use crate::grouping::Bond;
use crate::workload::Workload;

/// The latest calls of a script, in a few kilobytes.
#[derive(Clone, Debug, Default)]
pub struct ScriptCalls(VecDeque<Call>);

/// What would keep the keys of each call together. Blanks separate several entries.
#[derive(Debug)]
pub struct ScriptAdvice {
    /// How the keys would begin with a hash tag, such as `cart:{id}`.
    pub hash_tag: String,
    /// For the setting `affinity`, if a rule can do the same.
    pub affinity: Option<String>,
}

impl ScriptCalls {
    /// Notes a call with these `keys`, of which the first so many are `declared`.
    pub fn note<'a>(&mut self, keys: impl Iterator<Item = &'a [u8]>, declared: usize) {
        let mut call = Call { kind: Kind::Computed, commands: 1, scripts: 1, ..Call::default() };
        for (position, name) in keys.take(KEYS_MAX).enumerate() {
            call.add_key(Key { is_declared: position < declared, ..Key::new(name, 0) });
        }
        self.0.push_back(call);
        while self.0.len() > 1 && self.0.iter().map(Call::bytes).sum::<usize>() > BYTES_MAX {
            self.0.pop_front();
        }
    }

    /// `None` if no grouping cures most of the calls without crowding a shard.
    pub fn advice(&self) -> Option<ScriptAdvice> {
        // In a cluster no keys meet by luck, so the advice holds for any number of shards.
        static TARGET: LazyLock<Option<Target>> = LazyLock::new(|| Target::new(Mode::Cluster, MEASURED_SHARDS));
        let workload = Workload::new(self.0.iter().map(|call| (call, 1.0)), &[]);
        let cure = Cure::find(&workload, TARGET.as_ref()?, &Plan::default());
        let trial = cure.taken.first().filter(|trial| trial.after.crossing < trial.before.crossing / 2.0)?;
        let Remedy::Tags(grouping) = &trial.remedy else { return None };
        // A bare prefix, or a rule that begins with its ID, may also catch the keys of other requests, which are not known here.
        if matches!(grouping.bond, Bond::Prefix(_)) {
            return None;
        }
        let affinity = Some(grouping.affinity().join(" ")).filter(|rules| !rules.is_empty() && !rules.starts_with('{'));
        Some(ScriptAdvice { hash_tag: grouping.tags().join(" "), affinity })
    }
}

const KEYS_MAX: usize = 32;
const BYTES_MAX: usize = 6 << 10;
