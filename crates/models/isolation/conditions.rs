//! Worlds with conditions on EXEC. A transaction that runs has read the values that it demands. One that gets nil has read another value.

use weft_redis::command::Test;
use weft_redis::resp::Proto;
use weft_settings::affinity::Affinity;
use weft_txn::protocol::condition::RevivalLimits;
use weft_txn::protocol::part::Part;
use weft_txn::protocol::{Batch, Condition, Unmet};

use super::server::Server;
use super::world::{home, participant, place, routed};
use super::*;

impl Op {
    pub(super) fn unchanged(&self) -> &'static [Key] {
        if let Self::ExecIf { unchanged, .. } = self { unchanged } else { &[] }
    }

    pub(super) fn conditional_batch(&self, server: usize) -> Batch {
        let place = place(server);
        let own = self.unchanged().iter().zip(0..).filter(|(key, _)| home(key) == server);
        let conditions =
            own.map(|(key, number)| Condition { place, key: (*key).into(), test: Test::Equal("0".into()), number, revival: None });
        let commands = self.requests(server).iter().map(|request| routed(server, request)).enumerate().collect();
        let part = Part { commands, conditions: conditions.collect(), ..Part::default() };
        part.batch(participant(server), &Affinity::default(), Proto::Resp2, RevivalLimits::default)
    }
}

impl Server {
    pub(super) fn has_changed(&self, key: &[u8]) -> bool {
        self.keys.get(key).is_some_and(|value| value != "0")
    }
}

impl World {
    /// Whether a prepare of `batch` that has a deadline is refused as late.
    pub(super) fn misses_deadline(&self, scenario: &Scenario, batch: &Batch) -> bool {
        if scenario.short_lives {
            !batch.conditions.is_empty() && !scenario.has(Mutant::ShortLifeAccepted)
        } else {
            self.servers.iter().any(|server| server.has_expired) && !scenario.has(Mutant::NoDeadline)
        }
    }

    /// Notes that `entry` has written nothing, and returns what it has read.
    pub(super) fn unmet(&mut self, entry: usize, op: Op, unmet: Unmet) -> Vec<(Key, u8)> {
        self.history.decide(entry, Vec::new(), Vec::new());
        vec![(op.unchanged()[unmet.number as usize], b'1')]
    }
}

const ONCE: Op = Op::ExecIf { unchanged: &[A], writes: &[(A, b'1'), (C, b'2')] };
const IF_A: Op = Op::ExecIf { unchanged: &[A], writes: &[(C, b'1')] };
/// A client repeats its transaction through another proxy.
const REPEATED: &[&[Op]] = &[&[ONCE], &[ONCE, Op::Reads(&[C])]];
/// Each has a condition on what the other writes, at a participant without commands.
const CROSSWISE: &[&[Op]] = &[&[IF_A], &[Op::ExecIf { unchanged: &[C], writes: &[(A, b'1')] }]];
/// A transaction that the client has seen makes its condition true again.
const RESTORED: &[&[Op]] =
    &[&[Op::Write(&[(A, b'1')]), Op::Exec { reads: &[], writes: &[(A, b'0'), (C, b'2')] }], &[Op::Reads(&[C]), IF_A]];
/// A client finds the key of a condition expired, and then reads what the transaction writes.
const EXPIRING: &[&[Op]] = &[&[IF_A], &[Op::Expire(&[(A, b'1')])], &[Op::Reads(&[A]), Op::Reads(&[C])]];
const AT_ONE: &[&[Op]] = &[&[TRANSFER], &[Op::Reads(&[C]), Op::ExecIf { unchanged: &[A], writes: &[(B, b'2')] }]];
const AT_BOTH: &[&[Op]] = &[&[Op::ExecIf { unchanged: &[C, A], writes: &[(B, b'2')] }], &[TRANSFER, Op::Reads(&[B])]];

#[test]
fn conditions_are_judged_at_the_place_of_their_transaction() {
    for clients in [REPEATED, CROSSWISE, RESTORED, AT_ONE, AT_BOTH] {
        must_hold(Scenario { early: true, ..of(clients) });
    }
    must_hold(Scenario { resolvers: 1, ..of(REPEATED) });
}

#[test]
fn a_condition_needs_its_lock() {
    must_break(Scenario { mutants: &[Mutant::NothingShared], ..of(CROSSWISE) });
    must_break(Scenario { mutants: &[Mutant::ConditionBeforeLocks], ..of(RESTORED) });
}

#[test]
fn a_key_that_expires_needs_the_deadline() {
    must_hold(Scenario { early: true, resolvers: 1, ..of(EXPIRING) });
    must_break(Scenario { mutants: &[Mutant::NoDeadline], ..of(EXPIRING) });
}

#[test]
fn a_key_that_expires_before_the_deadline_needs_a_hold() {
    for clients in [EXPIRING, REPEATED, CROSSWISE] {
        must_hold(Scenario { short_lives: true, early: true, ..of(clients) });
    }
    must_hold(Scenario { short_lives: true, resolvers: 1, ..of(EXPIRING) });
    must_break(Scenario { short_lives: true, mutants: &[Mutant::ShortLifeAccepted], ..of(EXPIRING) });
    must_break(Scenario { short_lives: true, mutants: &[Mutant::HolderChecksNothing], ..of(EXPIRING) });
}
