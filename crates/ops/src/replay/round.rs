//! Steps that run without a judgement between them, and are in flight together where no order among them can change a reply.
//!
//! A proxy keeps no order between connections, and may keep none between the keys of one. It does keep that of one connection's requests
//! for one key. So two steps share a round if they write no common key, or are of the same client.
//!
//! A script may use other keys than it did in the recording, so nothing is in flight beside it. It has a *stage* of the round to itself, and
//! each side runs the stages one after another.

use std::collections::{HashMap, HashSet};

use bytes::Bytes;
use weft_redis::command::Access;

use super::step::{Call, Key, Step};

#[derive(Default)]
pub(super) struct Round {
    pub(super) stages: Vec<Vec<Step>>,
    pub(super) keys: HashMap<Key, Use>,
    clients: HashSet<Bytes>,
    steps: usize,
    bytes: usize,
}

pub(super) struct Use {
    /// The only client that uses the key. `None` if there are several, or if the key may get an expiry, which must be looked at first.
    client: Option<Bytes>,
    is_written: bool,
}

impl Round {
    /// Whether `step` may join. Unless the target `takes_pipelines`, each client has one step in a round.
    pub(super) fn admits(&self, step: &Step, takes_pipelines: bool) -> bool {
        let has_script = step.has_script();
        let fits = |(key, access): (&Key, Access)| match self.keys.get(key) {
            Some(used) => !used.is_written && access == Access::Read || !has_script && used.client.as_ref() == Some(&step.client),
            None => true,
        };
        let has_room = self.steps < STEPS_MAX && self.stages.len() < STAGES_MAX && self.bytes < BYTES_MAX;
        has_room && (takes_pipelines || !self.clients.contains(&step.client)) && step.keys().all(fits)
    }

    pub(super) fn add(&mut self, step: Step) {
        let may_set_expiry = step.calls.iter().any(Call::may_set_expiry);
        for (key, access) in step.keys() {
            let used = self.keys.entry(key.clone()).or_insert_with(|| Use { client: Some(step.client.clone()), is_written: false });
            used.client.take_if(|client| may_set_expiry || *client != step.client);
            used.is_written |= access == Access::Write;
        }
        self.bytes += step.bytes();
        self.clients.insert(step.client.clone());
        self.steps += 1;
        match self.stages.last_mut() {
            Some(stage) if !step.has_script() && !stage[0].has_script() => stage.push(step),
            _ => self.stages.push(vec![step]),
        }
    }
}

/// The longer a round takes, the less exactly TTLs can be compared.
const STEPS_MAX: usize = 128;
const STAGES_MAX: usize = 8;
const BYTES_MAX: usize = 1 << 20;
