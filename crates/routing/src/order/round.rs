//! Chooses which of a connection's waiting requests run next, and how they keep their order (pure).
//!
//! Two requests keep their order if the later one waits for the reply to the earlier one, or if both go to their shard in one unit. Where
//! that would take more than three round trips, a group of requests locks its keys instead, and then runs at all shards at once.
//!
//! A message has no key to lock. So a group keeps its locks until its messages are sent, and no client sees a later write before them.
//!
//! Running together must never delay the first request. So a write does not join a read, and a commit does not join a plain write: the
//! first request would then wait for a paused shard or for votes that it does not need (see `Profile::demand`).

use weft_settings::config::PipelineOrder;

use super::components::{Components, Contents};
use super::predecessors::{EarlierRequests, Predecessors};
use super::profile::{Profile, UnitKind};

/// An unfinished request.
#[derive(Clone, Copy)]
pub struct Waiting<'a> {
    /// The number by which a [`Round`] names it.
    pub number: usize,
    /// What it does.
    pub profile: &'a Profile,
    /// An earlier round has it.
    pub is_running: bool,
    /// The most requests that a unit with it may have, after a larger unit has met a lock. If this is set, it joins no group.
    pub unit_max: Option<usize>,
}

/// Requests that begin together.
#[derive(Debug, PartialEq, Eq)]
pub enum Round {
    /// *Units* that may pass each other. The requests of one unit have one kind, and keep their order by being sent together.
    Free(Vec<Vec<usize>>),
    /// A group that holds all of its keys before any request runs.
    Held(Vec<usize>),
}

/// The settings by which rounds are chosen.
#[derive(Clone, Copy)]
pub struct RoundPolicy {
    /// The setting `pipeline_order`.
    pub order: PipelineOrder,
    /// Plain commands respect locks, so locks can keep an order.
    pub is_strict: bool,
    /// A request may run under its lock before an earlier message is sent. No shard's notification would give it away, and no shard would
    /// keep the lock waiting.
    pub may_defer_messages: bool,
    /// How many requests may share locks.
    pub group_max: usize,
    /// How many scripts on copies may share a commit.
    pub script_group_max: usize,
}

impl RoundPolicy {
    /// The next round of `requests`. `may_lock` says by its number whether a request's keys may be locked to keep the order.
    pub fn next(self, requests: &[Waiting<'_>], may_lock: impl Fn(usize) -> bool) -> Round {
        let units = self.units(requests);
        let is_ordered = self.order == PipelineOrder::All || requests.iter().any(|request| request.profile.publishes_inside());
        let all_can_begin = units.iter().map(Vec::len).sum::<usize>() == requests.len();
        let is_any_running = requests.iter().any(|request| request.is_running);
        if !self.is_strict || !is_ordered || all_can_begin || is_any_running || requests[0].profile.is_message() {
            return Round::Free(units);
        }
        let group = self.group(requests, may_lock);
        if self.saves_round_trips(&group) { Round::Held(numbers(&group)) } else { Round::Free(units) }
    }

    /// As many of the first `requests` as can be a held group.
    fn group<'a>(self, requests: &[Waiting<'a>], may_lock: impl Fn(usize) -> bool) -> Vec<Waiting<'a>> {
        let mut group: Vec<Waiting<'a>> = Vec::with_capacity(requests.len());
        let mut components = Components::with_capacity(requests.len());
        let mut follows_message = false;
        let mut has_transaction = false;
        for request in requests {
            let profile = request.profile;
            if group.len() == self.group_max || request.unit_max.is_some() || !profile.is_confined || !may_lock(request.number) {
                break;
            }
            // The group would keep all of its locks for one more round trip with each such script.
            if profile.reads_clock && components.has_key_of(profile) {
                break;
            }
            // A commit releases its locks, so it cannot wait for a message.
            has_transaction |= matches!(profile.unit_kind, UnitKind::TwoPhase(_));
            let passes_message = follows_message && (has_transaction || !self.may_defer_messages);
            let delays_first = group.first().is_some_and(|first| profile.demand() > first.profile.demand());
            if passes_message || delays_first || depends_on_any(profile, &group) || !can_run_held(profile, components.add(profile)) {
                break;
            }
            group.push(*request);
            follows_message |= profile.publishes;
        }
        // Nothing has to stay locked for the last messages.
        while group.pop_if(|last| last.profile.is_message()).is_some() {}
        group
    }

    /// Whether the requests of `group` would take longer as units.
    fn saves_round_trips(self, group: &[Waiting<'_>]) -> bool {
        let runs = group.chunk_by(|one, next| one.profile.unit_kind == next.profile.unit_kind);
        if self.order == PipelineOrder::All && runs.count() > HELD_ROUND_TRIPS {
            return true;
        }
        let mut rest = group.to_vec();
        let mut round_trips = 0;
        while !rest.is_empty() && round_trips <= HELD_ROUND_TRIPS {
            let mut round = self.units(&rest).concat();
            round.sort_unstable();
            let begun = rest.extract_if(.., |request| round.binary_search(&request.number).is_ok());
            round_trips += begun.map(|request| request.profile.unit_kind.round_trips()).fold(1, usize::max);
        }
        round_trips > HELD_ROUND_TRIPS
    }

    /// The units that can begin now. A request can if all that it must follow is in its own unit.
    fn units(self, requests: &[Waiting<'_>]) -> Vec<Vec<usize>> {
        let mut units: Vec<Vec<Waiting<'_>>> = Vec::new();
        let mut earlier = EarlierRequests::new(self.order);
        for request in requests {
            let new = units.len();
            let chosen = match earlier.predecessors(request.profile) {
                _ if request.is_running => None,
                // At one participant, units share a connection anyway.
                Predecessors::None if request.profile.unit_kind.place().is_some() => Some(new),
                // A snapshot or a commit costs about the same for many requests as for one, so they share it.
                Predecessors::None => Some(units.iter().rposition(|unit| self.may_join(request, unit)).unwrap_or(new)),
                Predecessors::InUnit(index) if self.may_join(request, &units[index]) => Some(index),
                Predecessors::InUnit(_) | Predecessors::Elsewhere => None,
            };
            match chosen {
                Some(index) if index == new => units.push(vec![*request]),
                Some(index) => units[index].push(*request),
                None if self.order == PipelineOrder::All => break,
                None => {}
            }
            earlier.add(request.profile, chosen);
        }
        for unit in units.iter_mut().filter(|unit| unit[0].profile.unit_kind == UnitKind::Copies) {
            // Scripts of one participant cost less in place, so they stay only between scripts that need copies.
            unit.truncate(unit.len() - trailing_in_place(unit));
        }
        units.iter().map(|unit| numbers(unit)).collect()
    }

    fn may_join(self, request: &Waiting<'_>, unit: &[Waiting<'_>]) -> bool {
        let first = &unit[0];
        let profile = request.profile;
        // A chain checks each condition after the commands before it. Any other unit checks all conditions first.
        let is_chain = matches!(profile.unit_kind, UnitKind::Chained(_));
        let passes_message = self.order != PipelineOrder::None && unit[unit.len() - 1].profile.publishes_inside();
        (profile.unit_kind == first.profile.unit_kind || may_join_copies(profile, unit))
            && !passes_message
            && !profile.reads_clock
            && profile.demand() <= first.profile.demand()
            && unit.len() < self.unit_max(first).min(self.unit_max(request))
            && (is_chain || !depends_on_any(profile, unit))
    }

    /// How many requests a unit with `request` may have.
    fn unit_max(self, request: &Waiting<'_>) -> usize {
        let by_kind = match request.profile.unit_kind {
            UnitKind::Native(_) | UnitKind::Snapshot(_) if request.profile.has_conditions() => 1,
            UnitKind::Chained(_) | UnitKind::Waking(_) | UnitKind::Native(_) | UnitKind::Message => usize::MAX,
            UnitKind::Snapshot(_) | UnitKind::TwoPhase(_) if self.is_strict => self.group_max,
            UnitKind::Copies if self.is_strict => self.group_max.min(self.script_group_max),
            UnitKind::Snapshot(_) | UnitKind::TwoPhase(_) | UnitKind::Copies | UnitKind::Solo | UnitKind::Split => 1,
        };
        by_kind.min(request.unit_max.unwrap_or(usize::MAX))
    }
}

/// Whether a group has a way to run a request in a component with these `contents`: in its transaction, or in chains.
fn can_run_held(profile: &Profile, contents: Contents) -> bool {
    match profile.unit_kind {
        UnitKind::Waking(_) | UnitKind::Copies | UnitKind::Solo => false,
        // Records would keep the values of a read, which has nothing to recover. A script could hold up the commit.
        _ if contents.contains(Contents::TRANSACTION) => !contents.intersects(Contents::READ | Contents::SCRIPT),
        UnitKind::Chained(_) | UnitKind::Split | UnitKind::Message => true,
        UnitKind::Snapshot(_) => !profile.has_conditions(),
        UnitKind::Native(_) | UnitKind::TwoPhase(_) => false,
    }
}

/// Whether a script of one participant may join a `unit` of scripts on copies. It then shares their commit, so a common key must connect it.
/// A script can tell that it runs on copies, so only further calls of the unit's first script join.
fn may_join_copies(profile: &Profile, unit: &[Waiting<'_>]) -> bool {
    let first = unit[0].profile;
    let is_same_script = profile.script_on_copies.is_some() && profile.script_on_copies == first.script_on_copies;
    if !is_same_script || first.unit_kind != UnitKind::Copies || !matches!(profile.unit_kind, UnitKind::Chained(_)) {
        return false;
    }
    let shares_key = |other: &Waiting<'_>| other.profile.keys.iter().any(|key| profile.keys.contains(key));
    trailing_in_place(unit) < IN_PLACE_RUN_MAX && unit.iter().any(shares_key)
}

/// How many scripts of one participant stand at the end of a `unit` of scripts on copies.
fn trailing_in_place(unit: &[Waiting<'_>]) -> usize {
    unit.iter().rev().take_while(|request| request.profile.unit_kind != UnitKind::Copies).count()
}

fn depends_on_any(profile: &Profile, earlier: &[Waiting<'_>]) -> bool {
    profile.has_conditions() && earlier.iter().any(|request| profile.depends_on(request.profile))
}

fn numbers(requests: &[Waiting<'_>]) -> Vec<usize> {
    requests.iter().map(|request| request.number).collect()
}

/// More scripts of one participant in a row are worth a chain of their own.
const IN_PLACE_RUN_MAX: usize = 8;

/// A held group takes its locks, runs, and releases them.
const HELD_ROUND_TRIPS: usize = 3;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::route::Place;
    use crate::slot_map::ShardId;

    /// Each word is a request: a letter for its kind, a digit for its shard, and a letter for its key.
    fn plan(order: PipelineOrder, words: &str, may_lock: impl Fn(usize) -> bool) -> Round {
        let profile = |word: &str| {
            let [kind, shard, key] = [0, 1, 2].map(|at| word.as_bytes()[at]);
            let chained = UnitKind::Chained(Place { slot: None, shard: ShardId::new(shard.into()), db: 0 });
            let unit_kind = match kind {
                b'T' => UnitKind::TwoPhase(shard.into()),
                b'X' => UnitKind::Copies,
                b'M' => UnitKind::Message,
                _ => chained,
            };
            Profile {
                is_plain: matches!(kind, b'R' | b'W' | b'M'),
                unit_kind,
                keys: (kind != b'M').then_some(u64::from(key)).into_iter().collect(),
                used: smallvec::SmallVec::new(),
                checked: Vec::new(),
                writes: kind != b'R',
                is_script: matches!(kind, b'S' | b'C' | b'N' | b'O'),
                reads_clock: kind == b'C',
                script_on_copies: matches!(kind, b'S' | b'X' | b'O').then_some(u64::from(kind == b'O')),
                publishes: matches!(kind, b'M' | b'N'),
                is_confined: true,
            }
        };
        let profiles = Vec::from_iter(words.split(' ').map(profile));
        let requests = profiles.iter().enumerate().map(|(number, profile)| Waiting { number, profile, is_running: false, unit_max: None });
        RoundPolicy { order, is_strict: true, may_defer_messages: true, group_max: 64, script_group_max: 64 }
            .next(&Vec::from_iter(requests), may_lock)
    }

    fn free(units: &[&[usize]]) -> Round {
        Round::Free(units.iter().map(|unit| unit.to_vec()).collect())
    }

    #[test]
    fn locks_are_taken_only_where_waiting_would_cost_more() {
        for (order, words, expected) in [
            (PipelineOrder::All, "S0a S0b R0c S0a W0d", free(&[&[0, 1, 2, 3, 4]])),
            (PipelineOrder::All, "S0a R1b W2c", free(&[&[0]])),
            (PipelineOrder::All, "M0- S0a S1b S2c S0d", free(&[&[0]])),
            (PipelineOrder::All, "T0a S1b T1c", Round::Held(vec![0, 1, 2])),
            (PipelineOrder::All, "W0a R1b W2c R0d", Round::Held(vec![0, 1, 2, 3])),
            (PipelineOrder::None, "T0a T1b T0c", free(&[&[0, 2], &[1]])),
            (PipelineOrder::None, "S0a S1b S0c R0a M0- T0b", free(&[&[0, 3], &[1], &[2], &[4]])),
        ] {
            assert_eq!(plan(order, words, |_| true), expected, "{words}");
        }
    }

    #[test]
    fn no_request_is_tied_to_what_it_does_not_need() {
        for (words, expected) in [
            ("R0a R0b S0c", free(&[&[0, 1]])),
            ("S0a T0b T1c", free(&[&[0]])),
            ("T0a T1b W0a R0c R0a", Round::Held(vec![0, 1, 2, 3])),
            ("T0a T1b S0c T0c", Round::Held(vec![0, 1, 2])),
        ] {
            assert_eq!(plan(PipelineOrder::All, words, |_| true), expected, "{words}");
        }
    }

    #[test]
    fn a_script_that_reads_the_clock_follows_no_request_in_a_chain() {
        for (words, expected) in [("C0a S0a C0a", free(&[&[0, 1]])), ("C0a C0b C0c C0d C0a", Round::Held(vec![0, 1, 2, 3]))] {
            assert_eq!(plan(PipelineOrder::All, words, |_| true), expected, "{words}");
        }
    }

    #[test]
    fn only_a_group_that_keeps_its_locks_runs_requests_behind_a_message() {
        for (order, words, expected) in [
            (PipelineOrder::All, "S0a N0a W0a", free(&[&[0, 1]])),
            (PipelineOrder::All, "W0a M0- W1b N2c W0d M0-", Round::Held(vec![0, 1, 2, 3, 4])),
            (PipelineOrder::All, "T0a S1b S2c N0d W1e", Round::Held(vec![0, 1, 2, 3])),
            (PipelineOrder::All, "T0a S1b S2c M0- W1e", Round::Held(vec![0, 1, 2])),
            (PipelineOrder::None, "N0a N1b N2c N0d N1e", Round::Held(vec![0, 1, 2, 3, 4])),
        ] {
            assert_eq!(plan(order, words, |_| true), expected, "{words}");
        }
    }

    #[test]
    fn scripts_on_copies_share_a_unit_with_the_scripts_between_them_that_use_their_keys() {
        for (words, expected) in [
            ("X0a X1b X2c", free(&[&[0, 1, 2]])),
            ("X0a S0a X1b S0a S0a", free(&[&[0, 1, 2]])),
            ("X0a S0b X1a", free(&[&[0]])),
            ("X0a C0a X1a", free(&[&[0]])),
            ("X0a O0a X1a", free(&[&[0]])),
            ("S0a X0a X0a", free(&[&[0]])),
        ] {
            assert_eq!(plan(PipelineOrder::All, words, |_| true), expected, "{words}");
        }
    }

    #[test]
    fn a_group_ends_before_a_request_that_may_not_be_locked() {
        let before = |end| plan(PipelineOrder::All, "S0a S1b S2c S0d S1e S2f", |number| number != end);
        assert_eq!([before(4), before(2)], [Round::Held(vec![0, 1, 2, 3]), free(&[&[0]])]);
    }
}
