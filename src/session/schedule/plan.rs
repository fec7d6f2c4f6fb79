//! Chooses which of a connection's waiting requests run next, and how they keep their order (pure).
//!
//! Order is free where requests wait for each other, or travel together. Locks are taken only where that would cost more round trips.

use foldhash::HashMap;
use smallvec::SmallVec;

use crate::config::PipelineOrder;
use crate::route::Place;
use crate::session::order::Class;

/// What the plan needs to know of a request.
pub(super) struct Profile {
    pub(super) class: Class,
    /// A hash of each key, or of its group if it has one.
    pub(super) keys: SmallVec<[u64; 4]>,
    /// A hash of each key that it writes, or of each group that a script may write.
    pub(super) written: SmallVec<[u64; 4]>,
    /// The hashes of each key of its conditions, and of that key's group.
    pub(super) checked: Vec<u64>,
    pub(super) span: Span,
    /// It is a message, or a script that may publish one.
    pub(super) publishes: bool,
    /// The locks of its keys and their groups certainly cover all that it uses.
    pub(super) is_confined: bool,
    /// It does the same on copies of its keys.
    pub(super) may_copy: bool,
}

impl Profile {
    /// Whether both can be in one unit. A script that has to find its keys would make all others of its computation run again.
    fn goes_with(&self, other: &Self) -> bool {
        self.span == other.span && (!matches!(self.span, Span::Computed(_)) || self.is_confined && other.is_confined)
    }

    /// Whether `earlier` may change what its conditions say. Requests that run together have all conditions checked before any command.
    fn depends_on(&self, earlier: &Self) -> bool {
        self.checked.iter().any(|key| earlier.written.contains(key))
    }
}

/// Where and how a request runs. Requests of an equal span can travel together, and no shard can fail for one that the others do not need.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Span {
    /// At one participant, where it can be a link of a chain.
    Chained(Place),
    /// The same for a script that serves blocked clients, before any plain command can take what it brings them.
    Serving(Place),
    /// At one participant, where no chain can carry it: it runs outside Lua, or has conditions.
    Native(Place),
    /// A snapshot of the shards with these bits.
    Snapshot(u64),
    /// A transaction over them.
    Transaction(u64),
    /// A computation on copies from them.
    Computed(u64),
    /// At several participants, which need not act at one moment.
    Scattered,
    /// A message.
    Published,
}

impl Span {
    fn place(self) -> Option<Place> {
        if let Self::Chained(place) | Self::Serving(place) | Self::Native(place) = self { Some(place) } else { None }
    }

    fn round_trips(self) -> usize {
        match self {
            Self::Chained(_) | Self::Serving(_) | Self::Scattered | Self::Published => 1,
            Self::Native(_) | Self::Snapshot(_) | Self::Transaction(_) => 2,
            Self::Computed(_) => 5,
        }
    }
}

/// An unfinished request.
#[derive(Clone, Copy)]
pub(super) struct Waiting<'a> {
    /// The number by which a [`Round`] names it.
    pub(super) number: usize,
    pub(super) profile: &'a Profile,
    pub(super) is_running: bool,
}

/// Requests that begin together.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Round {
    /// *Units* that may pass each other. The requests of one unit have one span, and keep their order by travelling together.
    Free(Vec<Vec<usize>>),
    /// A group that holds all of its keys before any request runs.
    Held(Vec<usize>),
}

/// The settings that a plan follows.
#[derive(Clone, Copy)]
pub(super) struct Planner {
    pub(super) order: PipelineOrder,
    /// Plain commands respect locks, so locks can keep an order.
    pub(super) is_strict: bool,
    /// How many requests may share locks.
    pub(super) group_max: usize,
}

impl Planner {
    /// Whether `later` must take effect after `earlier`.
    fn follows(self, earlier: &Profile, later: &Profile) -> bool {
        let is_ordered = self.order != PipelineOrder::None;
        earlier.class.followers(self.order).contains(later.class)
            || earlier.class == Class::MESSAGE && later.publishes
            || is_ordered && earlier.span.place().is_some() && earlier.span.place() == later.span.place()
            || earlier.keys.iter().any(|key| later.keys.contains(key))
    }

    /// The next round of `requests`. `may_lock` says by its number whether a request's keys may be locked for order's sake.
    pub(super) fn next(self, requests: &[Waiting<'_>], may_lock: impl Fn(usize) -> bool) -> Round {
        let units = self.units(requests);
        let is_message = |request: &Waiting<'_>| request.profile.class == Class::MESSAGE;
        let rest = &requests[requests.iter().take_while(|request| is_message(request)).count()..];
        if self.order == PipelineOrder::None
            || !self.is_strict
            || units.iter().map(Vec::len).sum::<usize>() == requests.len()
            || requests.iter().any(|request| request.is_running && !is_message(request))
        {
            return Round::Free(units);
        }
        if rest.len() < requests.len() && !requests[0].is_running {
            return Round::Free(units.into_iter().take(1).collect());
        }
        // Messages follow the group, so it ends before a script whose own messages would pass them.
        let mut has_message = false;
        let fits = |request: &&Waiting<'_>| {
            has_message |= is_message(request);
            is_message(request) || !(has_message && request.profile.publishes) && request.profile.is_confined && may_lock(request.number)
        };
        let mut group =
            Vec::from_iter(requests.iter().take_while(fits).filter(|request| !is_message(request)).take(self.group_max).copied());
        let dependent = (0..group.len()).find(|at| group[..*at].iter().any(|earlier| group[*at].profile.depends_on(earlier.profile)));
        group.truncate(dependent.unwrap_or(usize::MAX));
        let is_computed = |request: &Waiting<'_>| matches!(request.profile.span, Span::Computed(_));
        if let Some(computed) = group.iter().position(is_computed) {
            let (_, staged) = components(&Vec::from_iter(group.iter().map(|request| request.profile)));
            let unfit = group.iter().zip(staged).position(|(request, is_staged)| is_staged && !request.profile.may_copy);
            group.truncate(unfit.map_or(usize::MAX, |unfit| unfit.max(computed)));
        }
        match self.exceeds(&group, if group.iter().any(is_computed) { COMPUTED_TRIPS } else { HELD_TRIPS }) {
            true => Round::Held(group.iter().map(|request| request.number).collect()),
            false => Round::Free(units),
        }
    }

    /// Whether `requests` take more round trips than `limit` without a group.
    fn exceeds(self, requests: &[Waiting<'_>], limit: usize) -> bool {
        let (mut rest, mut sum) = (requests.to_vec(), 0);
        while !rest.is_empty() && sum <= limit {
            let next = self.units(&rest).concat();
            sum += rest
                .extract_if(.., |request| next.contains(&request.number))
                .map(|request| request.profile.span.round_trips())
                .max()
                .unwrap_or(1);
        }
        sum > limit
    }

    /// The units that can begin now. A request can if all that it must follow is in its own unit.
    fn units(self, requests: &[Waiting<'_>]) -> Vec<Vec<usize>> {
        let (mut units, mut unit_of): (Vec<Vec<usize>>, Vec<Option<usize>>) = Default::default();
        for Waiting { number, profile, is_running } in requests {
            let size_max = match profile.span {
                Span::Chained(_) | Span::Serving(_) | Span::Native(_) | Span::Published => usize::MAX,
                Span::Snapshot(_) | Span::Transaction(_) | Span::Computed(_) if self.is_strict => self.group_max,
                _ => 1,
            };
            let followed = requests.iter().zip(&unit_of).rev().filter(|(earlier, _)| self.follows(earlier.profile, profile));
            let mut joined = followed.map(|(earlier, unit)| {
                unit.filter(|unit| {
                    earlier.profile.goes_with(profile) && !profile.depends_on(earlier.profile) && units[*unit].len() < size_max
                })
            });
            let unit = match (!is_running).then(|| joined.next()) {
                // One request over shards costs about as much as many. At one participant, they share a connection anyway.
                Some(None) if profile.span.place().is_none() => {
                    let alike = requests.iter().zip(&unit_of).rev().filter(|(earlier, _)| earlier.profile.goes_with(profile));
                    alike.filter_map(|(_, unit)| *unit).find(|unit| units[*unit].len() < size_max).or(Some(units.len()))
                }
                Some(None) => Some(units.len()),
                Some(Some(Some(unit))) if joined.all(|other| other == Some(unit)) => Some(unit),
                _ => None,
            };
            match unit {
                Some(unit) if unit < units.len() => units[unit].push(*number),
                Some(_) => units.push(vec![*number]),
                None if profile.class.followers(self.order).is_all() => break,
                None => {}
            }
            unit_of.push(unit);
        }
        units
    }
}

/// For each request of a group, the number of one that stands for all that common keys connect with it. Also whether it is *staged*:
/// one of these needs a transaction.
pub(super) fn components(group: &[&Profile]) -> (Vec<usize>, Vec<bool>) {
    let (mut parents, mut users) = (Vec::from_iter(0..group.len()), HashMap::<u64, usize>::default());
    let root = |parents: &[usize], mut at: usize| {
        while parents[at] != at {
            at = parents[at];
        }
        at
    };
    for (number, profile) in group.iter().enumerate() {
        for key in &profile.keys {
            let (own, other) = (root(&parents, number), root(&parents, *users.entry(*key).or_insert(number)));
            parents[own.max(other)] = own.min(other);
        }
    }
    let (roots, mut is_staged) = (Vec::from_iter((0..group.len()).map(|number| root(&parents, number))), vec![false; group.len()]);
    for (profile, root) in group.iter().zip(&roots) {
        is_staged[*root] |=
            !profile.checked.is_empty() || matches!(profile.span, Span::Native(_) | Span::Transaction(_) | Span::Computed(_));
    }
    roots.iter().map(|root| (*root, is_staged[*root])).unzip()
}

/// A held group takes its locks, runs, and releases them.
const HELD_TRIPS: usize = 3;

/// The same with a computation in between.
const COMPUTED_TRIPS: usize = 7;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::topology::ShardId;

    /// Each word is a request: a letter for its kind, a digit for its shard, and a letter for its key.
    fn plan(order: PipelineOrder, words: &str, may_lock: impl Fn(usize) -> bool) -> Round {
        let profile = |word: &str| {
            let [kind, shard, key] = [0, 1, 2].map(|at| word.as_bytes()[at]);
            let chained = Span::Chained(Place { slot: None, shard: ShardId::new(shard.into()), db: 0 });
            let (class, span) = match kind {
                b'R' => (Class::READ, chained),
                b'W' => (Class::WRITE, chained),
                b'P' => (Class::PUSH, chained),
                b'S' => (Class::ATOMIC, chained),
                b'C' => (Class::ATOMIC, Span::Computed(shard.into())),
                _ => (Class::MESSAGE, Span::Published),
            };
            let keys = (kind != b'M').then_some(u64::from(key)).into_iter().collect();
            Profile {
                class,
                keys,
                written: SmallVec::new(),
                checked: Vec::new(),
                span,
                publishes: kind == b'M',
                is_confined: true,
                may_copy: kind != b'R',
            }
        };
        let profiles = Vec::from_iter(words.split(' ').map(profile));
        let requests = Vec::from_iter(profiles.iter().enumerate().map(|(number, profile)| Waiting { number, profile, is_running: false }));
        Planner { order, is_strict: true, group_max: 64 }.next(&requests, may_lock)
    }

    fn free(units: &[&[usize]]) -> Round {
        Round::Free(units.iter().map(|unit| unit.to_vec()).collect())
    }

    #[test]
    fn locks_are_taken_only_where_waiting_would_cost_more() {
        for (order, words, expected) in [
            (PipelineOrder::Transactions, "S0a S0b R0c S0a W0d", free(&[&[0, 1, 2, 3, 4]])),
            (PipelineOrder::Transactions, "S0a R1b R2c W1d", free(&[&[0]])),
            (PipelineOrder::Transactions, "W1a P0q W2b P0q W1c M0- P0q", free(&[&[0, 4], &[2]])),
            (PipelineOrder::Transactions, "S0a S1b M0- S2c S0d", Round::Held(vec![0, 1, 3, 4])),
            (PipelineOrder::Transactions, "M0- S0a S1b S2c S0d", free(&[&[0]])),
            (PipelineOrder::Transactions, "C0a S1b C1c", Round::Held(vec![0, 1, 2])),
            (PipelineOrder::Transactions, "C0a C1b R0c R0a", Round::Held(vec![0, 1, 2])),
            (PipelineOrder::All, "W0a R1b W2c R0d", Round::Held(vec![0, 1, 2, 3])),
            (PipelineOrder::None, "C0a C1b C0c", free(&[&[0, 2], &[1]])),
            (PipelineOrder::None, "S0a S1b S0c R0a M0- C0b", free(&[&[0, 3], &[1], &[2], &[4]])),
        ] {
            assert_eq!(plan(order, words, |_| true), expected, "{words}");
        }
    }

    #[test]
    fn a_group_ends_before_a_request_that_may_not_be_locked() {
        let before = |end| plan(PipelineOrder::Transactions, "S0a S1b S2c S0d S1e S2f", |number| number != end);
        assert_eq!([before(4), before(2)], [Round::Held(vec![0, 1, 2, 3]), free(&[&[0]])]);
    }
}
