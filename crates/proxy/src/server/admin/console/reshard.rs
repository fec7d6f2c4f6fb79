//! What the console shows of a reshard: what moves where, when it will end, and how it has ended.
//!
//! The layout says only where slots are and where they go, and forgets a reshard at its end. So this follows the layout, and remembers.

use std::time::{Duration, Instant};

use serde_json::{Value as Json, json};
use weft_shards::topology::layout::{Layout, Member, Ranges};

use super::millis;

/// The last reshard that this weft has seen.
#[derive(Default)]
pub(super) struct ReshardHistory {
    /// The last layout that had it.
    seen: Option<Layout>,
    ended: Option<Ending>,
    /// The attempt of `weft reshard` that works now, when it first told how far it is, and that percentage.
    origin: Option<(u64, Instant, u8)>,
}

struct Ending {
    at: Instant,
    is_complete: bool,
}

impl ReshardHistory {
    /// Notes the present `layout`, and the `percent` that a running `weft reshard` has reported.
    pub(super) fn note(&mut self, layout: &Layout, percent: Option<u8>, now: Instant) {
        if let Some(reshard) = &layout.reshard {
            let known = self.origin.filter(|(mover, ..)| *mover == reshard.mover);
            self.origin = percent.map(|percent| known.unwrap_or((reshard.mover, now, percent)));
            self.seen = Some(layout.clone());
            self.ended = None;
        } else if let (Some(seen), None) = (&self.seen, &self.ended) {
            self.ended = Some(Ending { at: now, is_complete: has_reached_goal(seen, layout) });
        }
    }

    /// The reshard that is under way.
    pub(super) fn running(&self, percent: Option<u8>, now: Instant) -> Option<Json> {
        let layout = self.seen.as_ref().filter(|_| self.ended.is_none())?;
        let reshard = layout.reshard.as_ref()?;
        let is_paused = reshard.mover == 0;
        let percent = percent.filter(|_| !is_paused);
        Some(json!({
            "percent": percent,
            "keys": reshard.keys,
            "paused": is_paused,
            "cancelled": reshard.is_cancelled,
            "changes_rules": reshard.affinity.is_some(),
            "moves": moves(&layout.members),
            "left_ms": percent.and_then(|percent| self.time_left(percent, now)).map(millis),
        }))
    }

    /// The reshard that has ended lately.
    pub(super) fn ended(&self, now: Instant) -> Option<Json> {
        let ending = self.ended.as_ref().filter(|ending| now - ending.at < ENDED_AGE_MAX)?;
        Some(json!({ "complete": ending.is_complete, "ms_ago": millis(now - ending.at) }))
    }

    /// The rest at the speed that it has had since its origin.
    fn time_left(&self, percent: u8, now: Instant) -> Option<Duration> {
        let (_, since, first) = self.origin?;
        (now - since).checked_mul(100_u8.saturating_sub(percent).into())?.checked_div(percent.saturating_sub(first).into())
    }
}

/// Whether the layout `after` a reshard is what that wanted in the layout `during` it.
fn has_reached_goal(during: &Layout, after: &Layout) -> bool {
    let Some(reshard) = during.reshard.as_ref().filter(|reshard| !reshard.is_cancelled) else { return false };
    let has_goal = |member: &Member| after.member(&member.name).map_or(member.goal.is_empty(), |now| now.slots == member.goal);
    let has_rules = reshard.affinity.is_none() || reshard.affinity == after.affinity;
    has_rules && during.members.iter().all(has_goal)
}

/// How many slots still have to go from which shard to which.
fn moves(members: &[Member]) -> Vec<Json> {
    let mut moves = Vec::new();
    for source in members {
        for target in members.iter().filter(|target| target.name != source.name) {
            let slots = common_slots(&source.slots, &target.goal);
            if slots > 0 {
                moves.push(json!({ "from": source.name, "to": target.name, "slots": slots }));
            }
        }
    }
    moves
}

fn common_slots(one: &Ranges, other: &Ranges) -> usize {
    let pairs = one.iter().flat_map(|one| other.iter().map(move |other| (one, other)));
    pairs.map(|(one, other)| (*one.start().max(other.start())..=*one.end().min(other.end())).len()).sum()
}

const ENDED_AGE_MAX: Duration = Duration::from_secs(3600);
