//! The search for an order of all steps and expiries in which a plain server gives weft's replies.
//!
//! It is a depth-first search that never visits a state twice (Lowe, "Testing for linearizability", 2017). Of the steps without a place,
//! the one that was completed first is *due*. Three rules keep the choices few, and none loses an order:
//!
//! - A step that changes nothing gets its place as soon as its reply fits.
//! - Only steps that are connected with the due one by their keys can come before it. The others can as well come after it.
//! - Of equal steps, the one that was completed first comes first.
//!
//! A broken connection leaves dozens of writes with an unknown outcome, and their subsets and orders are too many. So a first search
//! *presumes* that each key has had the first few of them, in the order sent. Only if that explains nothing does a second try the rest.

use std::collections::HashSet;
use std::time::Duration;

use super::commands::{Keys, each};
use super::plain::{ABSENT, Plain, Value};
use super::step::{Case, NEVER, Role, Step};
use crate::support::Reply;

pub(super) enum Verdict {
    Explained,
    Unexplained(Impasse),
    /// The search took too long.
    GivenUp,
}

/// The farthest that any order gets.
#[derive(Default)]
pub(super) struct Impasse {
    pub(super) order: Vec<usize>,
    /// The step that cannot come next, and the plain server's reply to it.
    pub(super) due: usize,
    pub(super) reply: Option<Reply>,
}

/// Looks for an order of the steps of `case`.
pub(super) fn explain(case: &Case<'_>, plain: &mut Plain) -> Verdict {
    let may_presume = case.steps.iter().any(|step| !step.likely_after.is_empty());
    if may_presume && matches!(search(case, plain, true), Verdict::Explained) { Verdict::Explained } else { search(case, plain, false) }
}

fn search(case: &Case<'_>, plain: &mut Plain, presumes: bool) -> Verdict {
    let steps = &case.steps;
    let mut by_end: Vec<usize> = (0..steps.len()).collect();
    by_end.sort_by_key(|index| end(&steps[*index]));
    let twin = |step: &Step| {
        steps.iter().position(|other| {
            (&other.encoded, &other.conditions, other.is_transaction) == (&step.encoded, &step.conditions, step.is_transaction)
        })
    };
    let twins = steps.iter().filter_map(twin).collect();
    let mut search = Search { case, plain, presumes, by_end, twins, seen: HashSet::new(), order: Vec::new(), farthest: None };
    let start = State { placed: vec![false; steps.len()], broken: vec![false; steps.len()], values: vec![ABSENT; case.program.keys.len()] };
    match search.run(start) {
        Some(true) => Verdict::Explained,
        Some(false) => Verdict::Unexplained(search.farthest.expect("some step was due")),
        None => Verdict::GivenUp,
    }
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct State {
    placed: Vec<bool>,
    /// For each EXEC without a place, whether one of its watches is broken.
    broken: Vec<bool>,
    values: Vec<Value>,
}

struct Search<'a> {
    case: &'a Case<'a>,
    plain: &'a mut Plain,
    presumes: bool,
    /// The indexes of the steps, in the order of their ends.
    by_end: Vec<usize>,
    /// For each step, the first one with the same commands.
    twins: Vec<usize>,
    seen: HashSet<State>,
    order: Vec<usize>,
    farthest: Option<Impasse>,
}

impl Search<'_> {
    /// Whether some order leads from `state` to the end; `None` if the search takes too long.
    fn run(&mut self, mut state: State) -> Option<bool> {
        let before = self.order.len();
        let Some(due) = self.place_inert(&mut state) else { return Some(true) };
        if self.seen.len() > STATES_MAX || self.plain.questions() > QUESTIONS_MAX {
            return None;
        }
        if self.seen.insert(state.clone()) {
            let (choices, keys) = self.choices(&state, due);
            for index in choices {
                for expired in self.expiries_during(&state, index) {
                    let Some(next) = self.after_step(&state, index, expired) else { continue };
                    self.order.push(index);
                    if self.run(next)? {
                        return Some(true);
                    }
                    self.order.pop();
                }
            }
            for key in each(keys & self.may_be_gone(&state, self.case.steps[due].completed)) {
                let mut next = state.clone();
                self.expire(&mut next, 1 << key);
                if self.run(next)? {
                    return Some(true);
                }
            }
            self.note_impasse(&state, due);
        }
        self.order.truncate(before);
        Some(false)
    }

    /// Places the steps that need no choice. Returns the step that is due then; `None` if all that have happened have their place.
    fn place_inert(&mut self, state: &mut State) -> Option<usize> {
        let steps = &self.case.steps;
        loop {
            let due = self.by_end.iter().copied().find(|index| !state.placed[*index]).filter(|index| !steps[*index].is_optional)?;
            let before = self.order.len();
            for (index, _) in steps.iter().enumerate().filter(|(_, step)| step.is_inert && step.invoked <= steps[due].completed) {
                if !state.placed[index]
                    && let Some(next) = self.after_step(state, index, 0)
                {
                    *state = next;
                    self.order.push(index);
                }
            }
            if self.order.len() == before {
                return Some(due);
            }
        }
    }

    /// The steps that may come next, likely ones first, and all keys that they concern.
    fn choices(&self, state: &State, due: usize) -> (Vec<usize>, Keys) {
        let steps = &self.case.steps;
        let is_open = |index: &usize| !state.placed[*index] && steps[*index].invoked <= steps[due].completed;
        let open: Vec<(usize, Keys)> = self.by_end.iter().copied().filter(is_open).map(|index| (index, self.reach(state, index))).collect();
        let (mut keys, mut before) = (self.reach(state, due), 0);
        while keys != before {
            before = keys;
            keys = open.iter().filter(|(_, reach)| reach & before != 0).fold(keys, |keys, (_, reach)| keys | reach);
        }
        let mut choices: Vec<usize> = Vec::new();
        for (index, _) in open.into_iter().filter(|(index, reach)| *index == due || reach & keys != 0) {
            if self.awaited(state, index).next().is_none() && !choices.iter().any(|other| self.are_equal(*other, index)) {
                choices.push(index);
            }
        }
        choices.sort_by_key(|index| (steps[*index].is_optional, steps[*index].keys & steps[due].keys == 0));
        (choices, keys)
    }

    /// The keys on which the place of a step depends.
    fn reach(&self, state: &State, index: usize) -> Keys {
        let (steps, step) = (&self.case.steps, &self.case.steps[index]);
        let watches = steps[..index].iter().rev().take_while(|other| other.role == Role::Watch(index));
        let own = if step.role == Role::Flush { Keys::MAX } else { step.keys };
        watches.map(|watch| watch.keys).chain(self.awaited(state, index).map(|other| steps[other].keys)).fold(own, |keys, more| keys | more)
    }

    /// The steps of its pipeline that must get their place before the one at `index`.
    fn awaited(&self, state: &State, index: usize) -> impl Iterator<Item = usize> {
        let step = &self.case.steps[index];
        let presumed = if self.presumes { &step.likely_after[..] } else { &[] };
        step.after.iter().chain(presumed).rev().copied().filter(|other| !state.placed[*other])
    }

    fn are_equal(&self, one: usize, other: usize) -> bool {
        let steps = &self.case.steps;
        let is_free = |index: usize| {
            steps[index].role == Role::Plain
                && steps[index].after.is_empty()
                && !steps[index..].iter().any(|later| later.after.contains(&index))
        };
        let looks = |index: usize| (self.twins[index], &steps[index].reply, steps[index].is_optional, steps[index].awaits);
        looks(one) == looks(other) && is_free(one) && is_free(other)
    }

    /// The keys that may have expired by `time`.
    fn may_be_gone(&self, state: &State, time: Duration) -> Keys {
        let may_go = |value: Value| {
            self.plain.life(value).is_some_and(|life| self.case.lives[life].0 <= time)
                || self.case.known.evicts() && self.plain.is_volatile(value)
        };
        if self.case.lives.is_empty() && !self.case.known.evicts() {
            return 0;
        }
        state.values.iter().enumerate().filter(|(_, value)| may_go(**value)).fold(0, |keys, (key, _)| keys | 1 << key)
    }

    /// The sets of keys that a step may find expired at its shards, although they still live at its place in the order.
    ///
    /// A time to live runs on its shard's clock, and the shards of a transaction run their parts at different moments.
    fn expiries_during(&self, state: &State, index: usize) -> Vec<Keys> {
        let step = &self.case.steps[index];
        let mut keys =
            if step.keys.count_ones() > 1 || step.is_transaction { step.keys & self.may_be_gone(state, step.applied) } else { 0 };
        if !self.case.known.may_miss_expiry() {
            keys &= !self.watched(state).filter(|(exec, _)| *exec == index).fold(0, |keys, (_, more)| keys | more);
        }
        if keys.count_ones() > 5 {
            return [0, keys].into_iter().chain(each(keys).map(|key| 1 << key)).collect();
        }
        each(keys).fold(vec![0], |sets, key| sets.iter().copied().chain(sets.iter().map(|set| set | 1 << key)).collect())
    }

    /// The state after the step at `index`, if it can come next and finds the `expired` keys absent.
    fn after_step(&mut self, state: &State, index: usize, expired: Keys) -> Option<State> {
        let step = &self.case.steps[index];
        let is_overdue = |key: usize| self.plain.life(state.values[key]).is_some_and(|life| self.case.lives[life].1 < step.invoked);
        let is_allowed = self.awaited(state, index).next().is_none()
            && state.broken[index] == (step.role == Role::Nil)
            && self.case.steps[..index]
                .iter()
                .zip(&state.placed)
                .rev()
                .take_while(|(other, _)| other.role == Role::Watch(index))
                .all(|(_, is)| *is)
            && (self.case.lives.is_empty() || !each(step.keys & !expired).any(is_overdue))
            && !self.is_inside_flush(state, step);
        if !is_allowed {
            return None;
        }
        let mut next = state.clone();
        (next.placed[index], next.broken[index]) = (true, false);
        if step.commands.is_empty() {
            return Some(next);
        }
        let values = self.seen_by(step, state, expired);
        let effect = self.plain.effect(self.case, self.twins[index], &values);
        // A consumer that waits in vain does not notice at once that its group is gone.
        let is_in_vain = step.awaits.is_some() && step.reply == Some(Reply::Nil) && matches!(effect.reply, Reply::Error(_));
        if step.reply.as_ref().is_some_and(|reply| *reply != effect.reply) && !(is_in_vain && step.commands[0].name() == "XREADGROUP") {
            return None;
        }
        self.expire(&mut next, expired & step.writes);
        for ((key, seen), after) in each(step.keys).zip(&values).zip(&effect.values).filter(|_| !step.is_inert) {
            if seen != after {
                next.values[key] = *after;
            }
            let watchers: Vec<usize> =
                self.watched(&next).filter(|(_, keys)| keys & step.writes & 1 << key != 0).map(|(exec, _)| exec).collect();
            for exec in watchers {
                let must_break = self.case.steps[exec].role == Role::Nil;
                let is_doubtful = step.unnoticed & 1 << key != 0 || seen == after && !self.case.known.has_one_version();
                next.broken[exec] |= if is_doubtful { must_break } else { self.plain.touches(self.case, self.twins[index], &values, key) };
            }
        }
        let is_doomed =
            |(exec, _): (usize, Keys)| next.broken[exec] && self.case.steps[exec].role == Role::Exec && !self.case.steps[exec].is_optional;
        let is_useless = step.is_optional && (&next.values, &next.broken) == (&state.values, &state.broken) && step.role != Role::Flush;
        let is_awaited = || self.presumes && self.case.steps[index..].iter().any(|later| later.likely_after.contains(&index));
        (!self.watched(&next).any(is_doomed) && (!is_useless || is_awaited())).then_some(next)
    }

    /// The values of the keys of `step`, as it sees them.
    fn seen_by(&self, step: &Step, state: &State, expired: Keys) -> Vec<Value> {
        let value = |key: usize| {
            let is_other = step.awaits.is_some_and(|(kind, keys)| keys & 1 << key != 0 && self.plain.kind(state.values[key]) != kind);
            if is_other || (expired | step.unread) & 1 << key != 0 { ABSENT } else { state.values[key] }
        };
        each(step.keys).map(value).collect()
    }

    fn expire(&self, state: &mut State, keys: Keys) {
        each(keys).for_each(|key| state.values[key] = ABSENT);
        let watchers: Vec<usize> = self.watched(state).filter(|(_, watched)| watched & keys != 0).map(|(exec, _)| exec).collect();
        for exec in watchers {
            state.broken[exec] |= self.case.steps[exec].role == Role::Nil || !self.case.known.may_miss_expiry();
        }
    }

    /// The watches that have begun and not ended: the index of each one's EXEC, and its keys.
    fn watched<'s>(&'s self, state: &'s State) -> impl Iterator<Item = (usize, Keys)> + 's {
        self.case.steps.iter().zip(&state.placed).filter_map(|(step, is_placed)| match step.role {
            Role::Watch(exec) if *is_placed && !state.placed[exec] => Some((exec, step.keys)),
            _ => None,
        })
    }

    /// Whether `step` is a transaction over shards, and would come after one part of a flush but before that for a key of its own.
    fn is_inside_flush(&self, state: &State, step: &Step) -> bool {
        let parts = || self.case.steps.iter().zip(&state.placed).rev().take_while(|(part, _)| part.role == Role::Flush);
        let is_begun = |(part, is_placed): (&Step, &bool)| {
            *is_placed
                && !part.is_optional
                && parts().any(|(other, is_placed)| other.request == part.request && !is_placed && other.keys & step.keys != 0)
        };
        let mut shards = each(step.writes).map(|key| super::program::shard_of(&self.case.program.keys[key], self.case.known.world));
        step.role != Role::Flush
            && !step.is_inert
            && parts().any(is_begun)
            && shards.next().is_some_and(|first| shards.any(|shard| shard != first))
    }

    fn note_impasse(&mut self, state: &State, due: usize) {
        let (steps, step) = (&self.case.steps, &self.case.steps[due]);
        if self.farthest.as_ref().is_none_or(|other| steps[other.due].completed < step.completed) {
            let values = self.seen_by(step, state, 0);
            let reply = (!step.commands.is_empty()).then(|| self.plain.effect(self.case, self.twins[due], &values).reply.clone());
            self.farthest = Some(Impasse { order: self.order.clone(), due, reply });
        }
    }
}

/// The latest moment at which `step` takes effect.
fn end(step: &Step) -> Duration {
    if step.is_optional { NEVER } else { step.completed }
}

const STATES_MAX: usize = 10_000;
const QUESTIONS_MAX: usize = 5_000;
