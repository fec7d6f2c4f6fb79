//! Chooses which of a connection's waiting requests run next, and how they keep their order (pure).
//!
//! **A request is sent when all earlier ones of its connection are locked or answered.** A *run* of requests for one participant goes to its
//! shard as one unit. One or two runs just follow each other. With more, a group of requests locks its keys, and then runs at all shards at
//! once. It asks for these locks while earlier rounds are still under way.
//!
//! No lock covers a script that may use keys beyond its own. Chains of such scripts for one participant follow each other without waiting,
//! and its shard keeps their order by a baton.
//!
//! A message has no key to lock. So a group keeps its locks until its messages are sent, and no client sees a later write before them.
//!
//! The first request must not wait for what it does not need (see `Profile::demand`). So a write does not join the unit of a read, which a
//! paused shard still answers, and a commit joins neither the unit nor the group of a plain request.

use foldhash::{HashMap, HashMapExt as _};
use weft_settings::config::PipelineOrder;

use super::components::{Components, Contents};
use super::predecessors::{EarlierRequests, Predecessors};
use super::profile::{Demand, Profile, UnitKind};
use crate::route::Place;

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
    /// A chain that passes its baton on to the next one. It awaits that of the running requests.
    Continued(Vec<usize>),
}

/// The settings by which rounds are chosen.
#[derive(Clone, Copy)]
pub struct RoundPolicy {
    /// The setting `pipeline_order`.
    pub order: PipelineOrder,
    /// Plain commands respect locks, so locks can keep an order.
    pub is_strict: bool,
    /// A round may begin while earlier ones are under way.
    pub may_lock_ahead: bool,
    /// The last round was a chain of scripts that can [pass a baton](Profile::baton_place) there. It has ended, or does pass one on.
    pub baton_place: Option<Place>,
    /// A request may run under its lock before an earlier message is sent, since no shard would keep that lock waiting.
    pub may_defer_messages: bool,
    /// A shard sends keyspace notifications for writes. None may then come before an earlier message.
    pub notifies_writes: bool,
    /// How many requests may share locks.
    pub group_max: usize,
    /// How many scripts on copies may share a commit.
    pub script_group_max: usize,
}

impl RoundPolicy {
    /// The next round of `requests`. `may_lock` says by its number whether a request's keys may be locked to keep the order.
    pub fn next(self, requests: &[Waiting<'_>], may_lock: impl Fn(usize) -> bool) -> Round {
        let (running, waiting) = requests.split_at(requests.iter().take_while(|request| request.is_running).count());
        if let Some(chain) = self.continued(waiting) {
            return Round::Continued(chain);
        }
        if self.order == PipelineOrder::All && !running.is_empty() {
            return self.ahead(running, waiting, may_lock).unwrap_or(Round::Free(Vec::new()));
        }
        let units = self.units(requests);
        let is_ordered = self.order == PipelineOrder::All || requests.iter().any(|request| request.profile.publishes_inside());
        let all_can_begin = units.iter().map(Vec::len).sum::<usize>() == requests.len();
        let is_any_running = requests.iter().any(|request| request.is_running);
        if !self.is_strict || !is_ordered || all_can_begin || is_any_running || requests[0].profile.is_message() {
            return Round::Free(units);
        }
        let group = self.group(requests, may_lock);
        let free = (0..FREE_ROUNDS_MAX).fold(0, |free, _| free + self.first_unit(&group[free..]).len());
        if free < group.len() { Round::Held(numbers(group)) } else { Round::Free(units) }
    }

    /// The next unit of the `waiting` requests, if all of it can follow the last round by a baton.
    fn continued(self, waiting: &[Waiting<'_>]) -> Option<Vec<usize>> {
        let place = self.baton_place.filter(|_| self.order == PipelineOrder::All)?;
        let unit = self.first_unit(&waiting[..waiting.len().min(CONTINUED_MAX)]);
        let may_follow = !unit.is_empty() && unit.iter().all(|request| request.profile.baton_place() == Some(place));
        may_follow.then(|| numbers(unit))
    }

    /// The round of the first `waiting` requests, if it can begin while the `running` ones are under way. It is sent when those are fixed.
    fn ahead(self, running: &[Waiting<'_>], waiting: &[Waiting<'_>], may_lock: impl Fn(usize) -> bool) -> Option<Round> {
        let first = waiting.first()?.profile;
        let profiles = || running.iter().chain(waiting).map(|request| request.profile);
        let changes = profiles().zip(profiles().skip(1)).filter(|(one, next)| one.unit_kind != next.unit_kind);
        // Reads alone take a snapshot, which writes nothing to the shards.
        let needs_locks = changes.count() >= FREE_ROUNDS_MAX && profiles().any(|profile| profile.writes);
        // Locks must not stand in the way of the connection's own earlier requests, whose keys have to be known for that.
        if !self.is_strict || !self.may_lock_ahead || !needs_locks || !running.iter().all(|request| request.profile.names_its_keys()) {
            return None;
        }
        let mut is_written: HashMap<u64, bool> = HashMap::with_capacity(running.len());
        for Waiting { profile, .. } in running {
            for key in &profile.keys {
                *is_written.entry(*key).or_default() |= profile.writes;
            }
        }
        let is_independent = |Waiting { profile, .. }: &&Waiting<'_>| {
            let meets_earlier = profile.keys.iter().any(|key| is_written.get(key).is_some_and(|is_written| *is_written || profile.writes));
            profile.names_its_keys() && !meets_earlier && !self.must_send_at_once(profile)
        };
        let waiting = &waiting[..waiting.iter().take_while(is_independent).count()];
        if waiting.is_empty() || first.is_message() {
            return None;
        }
        let group = self.group(waiting, may_lock);
        if !group.is_empty() {
            return Some(Round::Held(numbers(group)));
        }
        matches!(first.unit_kind, UnitKind::Chained(_)).then(|| Round::Free(self.units(waiting)))
    }

    /// As many of the first `requests` as can be a held group.
    fn group<'a>(self, requests: &'a [Waiting<'a>], may_lock: impl Fn(usize) -> bool) -> &'a [Waiting<'a>] {
        let mut group = &requests[..0];
        let minds_common_keys = |profile: &Profile| profile.reads_clock || matches!(profile.unit_kind, UnitKind::TwoPhase(_));
        let needs_components = requests.iter().any(|request| minds_common_keys(request.profile));
        let mut components = needs_components.then(|| Components::with_capacity(requests.len()));
        let mut last_publisher = None;
        let mut has_transaction = false;
        for request in requests {
            let profile = request.profile;
            if group.len() == self.group_max || request.unit_max.is_some() || !profile.is_confined || !may_lock(request.number) {
                break;
            }
            // The group would keep all of its locks for one more round trip with each such script.
            if profile.reads_clock && components.as_ref().is_some_and(|all| all.has_key_of(profile)) {
                break;
            }
            // A commit releases its locks, so it cannot wait for a message.
            has_transaction |= matches!(profile.unit_kind, UnitKind::TwoPhase(_));
            let passes_message = last_publisher.is_some_and(|publisher| has_transaction || self.must_send_at_once(publisher));
            let delays_first =
                profile.demand() == Demand::Commit && group.first().is_some_and(|first| first.profile.demand() < Demand::Commit);
            let contents = components.as_mut().map_or(Contents::empty(), |all| all.add(profile));
            if passes_message || delays_first || depends_on_any(profile, group) || !can_run_held(profile, contents) {
                break;
            }
            group = &requests[..=group.len()];
            if profile.publishes {
                last_publisher = Some(profile);
            }
        }
        // Nothing has to stay locked for the last messages.
        without_last(group, |last| last.is_message())
    }

    /// Whether `profile` has a message that no other request may run beside.
    fn must_send_at_once(self, profile: &Profile) -> bool {
        profile.publishes && (!self.may_defer_messages || self.notifies_writes)
    }

    /// As many of the first `requests` as can be one unit.
    fn first_unit<'a>(self, requests: &'a [Waiting<'a>]) -> &'a [Waiting<'a>] {
        let ends_unit = |at: &usize| requests[*at].is_running || !self.may_join(&requests[*at], &requests[..*at]);
        trimmed(&requests[..(1..requests.len()).find(ends_unit).unwrap_or(requests.len())])
    }

    /// The units that can begin now. A request can if all that it must follow is in its own unit.
    fn units(self, requests: &[Waiting<'_>]) -> Vec<Vec<usize>> {
        if self.order == PipelineOrder::All {
            return requests.first().map_or_else(Vec::new, |_| vec![numbers(self.first_unit(requests))]);
        }
        let mut units: Vec<Vec<Waiting<'_>>> = Vec::new();
        let mut earlier = EarlierRequests::default();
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
                None => {}
            }
            earlier.add(request.profile, chosen);
        }
        units.iter().map(|unit| numbers(trimmed(unit))).collect()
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
    unit.len() - trimmed(unit).len() < IN_PLACE_RUN_MAX && unit.iter().any(shares_key)
}

/// Scripts of one participant cost less in place, so a `unit` of scripts on copies does not end with them.
fn trimmed<'a>(unit: &'a [Waiting<'a>]) -> &'a [Waiting<'a>] {
    let is_on_copies = unit.first().is_some_and(|first| first.profile.unit_kind == UnitKind::Copies);
    without_last(unit, |last| is_on_copies && last.unit_kind != UnitKind::Copies)
}

/// `requests` without those at their end for which `is_dropped` holds.
fn without_last<'a>(requests: &'a [Waiting<'a>], is_dropped: impl Fn(&Profile) -> bool) -> &'a [Waiting<'a>] {
    &requests[..requests.iter().rposition(|request| !is_dropped(request.profile)).map_or(0, |last| last + 1)]
}

fn depends_on_any(profile: &Profile, earlier: &[Waiting<'_>]) -> bool {
    profile.has_conditions() && earlier.iter().any(|request| profile.depends_on(request.profile))
}

fn numbers(requests: &[Waiting<'_>]) -> Vec<usize> {
    requests.iter().map(|request| request.number).collect()
}

/// More scripts of one participant in a row are worth a chain of their own.
const IN_PLACE_RUN_MAX: usize = 8;

/// So many requests fit in one chain. The next chain awaits the baton of the last of them.
const CONTINUED_MAX: usize = 64;

/// A held group takes its locks in one round trip, and runs in a second one.
const FREE_ROUNDS_MAX: usize = 2;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::slot_map::ShardId;

    fn place(shard: u8) -> Place {
        Place { slot: None, shard: ShardId::new(shard.into()), db: 0 }
    }

    /// Each word is a request: a letter for its kind, a digit for its shard, and a letter for its key. It is running if a `!` follows.
    /// A last `^` says that the last round has a baton at shard 0.
    fn plan(order: PipelineOrder, words: &str, may_lock: impl Fn(usize) -> bool) -> Round {
        let profile = |word: &str| {
            let [kind, shard, key] = [0, 1, 2].map(|at| word.as_bytes()[at]);
            let chained = UnitKind::Chained(place(shard));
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
                is_script: matches!(kind, b'S' | b'C' | b'N' | b'O' | b'U' | b'P'),
                reads_clock: kind == b'C',
                script_on_copies: matches!(kind, b'S' | b'X' | b'O').then_some(u64::from(kind == b'O')),
                publishes: matches!(kind, b'M' | b'N' | b'P'),
                is_confined: !matches!(kind, b'U' | b'P'),
            }
        };
        let profiles = Vec::from_iter(words.split(' ').map(profile));
        let running = words.matches('!').count();
        let requests =
            profiles.iter().enumerate().map(|(number, profile)| Waiting { number, profile, is_running: number < running, unit_max: None });
        RoundPolicy {
            order,
            is_strict: true,
            may_lock_ahead: true,
            baton_place: words.ends_with('^').then(|| place(b'0')),
            may_defer_messages: true,
            notifies_writes: false,
            group_max: 64,
            script_group_max: 64,
        }
        .next(&Vec::from_iter(requests), may_lock)
    }

    fn free(units: &[&[usize]]) -> Round {
        Round::Free(units.iter().map(|unit| unit.to_vec()).collect())
    }

    #[test]
    fn locks_are_taken_only_where_waiting_would_cost_more() {
        for (order, words, expected) in [
            (PipelineOrder::All, "S0a S0b R0c S0a W0d", free(&[&[0, 1, 2, 3, 4]])),
            (PipelineOrder::All, "S0a R1b R1c", free(&[&[0]])),
            (PipelineOrder::All, "M0- S0a S1b S2c S0d", free(&[&[0]])),
            (PipelineOrder::All, "T0a S1b T1c", Round::Held(vec![0, 1, 2])),
            (PipelineOrder::All, "W0a R1b W2c R0d", Round::Held(vec![0, 1, 2, 3])),
            (PipelineOrder::All, "R0a R1b W2c", Round::Held(vec![0, 1, 2])),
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
    fn unproven_scripts_follow_a_chain_that_passes_its_baton_on() {
        for (words, expected) in [
            ("U0a U0b", free(&[&[0, 1]])),
            ("U0a! U0b", free(&[])),
            ("U0a U0b^", Round::Continued(vec![0, 1])),
            ("U0a! U0a U0b U1c^", Round::Continued(vec![1, 2])),
            ("U0a! U1b^", free(&[])),
            ("U0a! U0b R0c^", free(&[])),
            ("U0a! P0b^", free(&[])),
            ("U0a R0b U0c^", free(&[&[0, 1, 2]])),
        ] {
            assert_eq!(plan(PipelineOrder::All, words, |_| true), expected, "{words}");
        }
    }

    #[test]
    fn a_group_ends_before_a_request_that_may_not_be_locked() {
        let before = |end| plan(PipelineOrder::All, "S0a S1b S2c S0d S1e S2f", |number| number != end);
        assert_eq!([before(4), before(2)], [Round::Held(vec![0, 1, 2, 3]), free(&[&[0]])]);
    }

    #[test]
    fn later_requests_lock_ahead_unless_earlier_ones_need_their_keys() {
        for (words, expected) in [
            ("W0a! W1b", free(&[])),
            ("R0a! R1b R2c", free(&[])),
            ("R0a! R1b W2c", Round::Held(vec![1, 2])),
            ("R0a! W1b! R0a W2c R1b W0d", Round::Held(vec![2, 3])),
            ("W0a! W1b! M0- W2c", free(&[])),
            ("X0a! W1b W2c W0d", free(&[])),
        ] {
            assert_eq!(plan(PipelineOrder::All, words, |_| true), expected, "{words}");
        }
        assert_eq!(plan(PipelineOrder::All, "W0a! W1b! W2c W2d W0e", |number| number != 2), free(&[&[2, 3]]));
    }
}
