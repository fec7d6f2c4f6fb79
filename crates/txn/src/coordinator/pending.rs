//! The steps of an attempt that wait to be sent, and which of them travel together.

use std::collections::{BTreeMap, VecDeque};

use weft_routing::route::Site;

use super::Driver;
use crate::policy::Policy;
use crate::protocol::bundle::STEPS_MAX;
use crate::protocol::{Locked, Refused, Step};
use crate::state::Order;

/// A step that takes a while, and ends in one event for each participant.
pub(super) enum PendingStep {
    /// Send a step to a participant. After a refusal, first do what the refusal asks for.
    Send(usize, Step, Option<Refused>),
    /// Wait for a lock at a participant.
    Wait(usize, Locked),
    /// Send a step to several participants of a shard.
    Bundle(Step, Vec<usize>),
}

impl PendingStep {
    /// The participants that it concerns.
    pub(super) fn members(&self) -> &[usize] {
        match self {
            Self::Send(at, ..) | Self::Wait(at, _) => std::slice::from_ref(at),
            Self::Bundle(_, members) => members,
        }
    }

    /// Whether it would prepare participants.
    pub(super) fn prepares(&self) -> bool {
        matches!(self, Self::Send(_, Step::Prepare, _) | Self::Bundle(Step::Prepare, _))
    }
}

impl Driver {
    /// Bundles those of `queue` from number `first` on that can travel together.
    pub(super) fn bundle(&self, queue: &mut VecDeque<PendingStep>, first: usize) {
        if !Policy::bundles(self.members.len()) || queue.len() == first {
            return;
        }
        let map = self.waits.shards.upstreams.map();
        let mut shards: BTreeMap<(Site, Step), Vec<usize>> = BTreeMap::new();
        for pending in queue.split_off(first) {
            match pending {
                // The state machine bundles the prepares of an ordered attempt.
                PendingStep::Send(_, Step::Prepare, None) if self.order == Order::Ordered => queue.push_back(pending),
                PendingStep::Send(at, step, None) => match self.members[at].bundles_at(&map, step) {
                    Some(shard) => shards.entry((shard, step)).or_default().push(at),
                    None => queue.push_back(pending),
                },
                _ => queue.push_back(pending),
            }
        }
        let mut bundles: Vec<_> = shards.iter().map(|((_, step), members)| (*step, members.chunks(STEPS_MAX))).collect();
        // One for each shard in turn, so that all shards work at the same time.
        while !bundles.is_empty() {
            bundles.retain_mut(|(step, chunks)| {
                let next = chunks.next();
                queue.extend(next.map(|members| PendingStep::Bundle(*step, members.to_vec())));
                next.is_some()
            });
        }
    }
}
