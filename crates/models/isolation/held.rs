//! Worlds whose transactions hold their keys before they prepare, or share them in place of a watch; and what breaks without each rule for
//! that.

use super::Mutant::*;
use super::*;

const WATCH_A: Op = Op::Watch(&[A]);
/// One participant has all keys of the first client. Another transaction may have a lock there, on another key or on the watched one.
const BESIDE: &[&[Op]] = &[
    &[WATCH_A, Op::Reads(&[A]), Op::Exec { reads: &[], writes: &[(B, b'1')] }],
    &[Op::Exec { reads: &[], writes: &[(B, b'2'), (C, b'2')] }],
];
const BESIDE_A_WRITE: &[&[Op]] = &[BESIDE[0], BESIDE[1], &[Op::Write(&[(A, b'3')]), Op::Reads(&[B])]];
const BESIDE_THEN_A_BATCHED_WRITE: &[&[Op]] =
    &[BESIDE[0], &[Op::Exec { reads: &[], writes: &[(B, b'2'), (C, b'2')] }, Op::Piped(&[Op::Write(&[(A, b'3')])]), Op::Reads(&[B])]];
const BESIDE_THEN_A_WRITE: &[&[Op]] =
    &[BESIDE[0], &[Op::Exec { reads: &[], writes: &[(B, b'2'), (C, b'2')] }, Op::Write(&[(A, b'3')]), Op::Reads(&[B])]];
const ON_IT: &[&[Op]] = &[BESIDE[0], &[TRANSFER, Op::Reads(&[B])]];
/// The other transaction holds the watched key first, because its client watches too, or because it computes.
const HELD_ON_IT: &[&[Op]] = &[BESIDE[0], &[Op::Watch(&[C]), TRANSFER]];
const COMPUTED_ON_IT: &[&[Op]] = &[BESIDE[0], &[COMPUTED]];
/// The other transaction has a lock on the watched key and changes nothing.
const IN_VAIN_ON_IT: &[&[Op]] = &[BESIDE[0], &[Op::Exec { reads: &[], writes: &[(A, IN_VAIN), (C, b'1')] }]];
/// Two clients watch a key that both write, and a third transaction has a lock that both meet.
const BOTH_BESIDE: &[&[Op]] = &[
    &[WATCH_A, Op::Exec { reads: &[], writes: &[(A, b'1'), (B, b'1')] }],
    &[WATCH_A, Op::Exec { reads: &[], writes: &[(A, b'2'), (B, b'2')] }],
    &[Op::Exec { reads: &[], writes: &[(B, b'3'), (C, b'3')] }],
];
/// The watched key and the written one are at different participants.
const APART: &[&[Op]] = &[&[WATCH_A, Op::Reads(&[A]), Op::Exec { reads: &[], writes: &[(C, b'1')] }], BESIDE[1]];
const APART_CROSSWISE: &[&[Op]] = &[APART[0], &[Op::Watch(&[C]), Op::Exec { reads: &[], writes: &[(A, b'2')] }]];
const APART_BESIDE_A_WRITE: &[&[Op]] = &[APART[0], BESIDE[1], &[Op::Write(&[(A, b'3')]), Op::Reads(&[C])]];
/// The transaction may be over before the other client watches a key that it has written.
const AFTER_IT: &[&[Op]] = &[&[TRANSFER], BESIDE[0]];
const AFTER_IT_APART: &[&[Op]] = &[&[TRANSFER], APART[0]];

const COMPUTED: Op = Op::Compute { reads: &[A], writes: &[(A, 1), (C, 1)] };
const COMPUTE: &[&[Op]] = &[&[COMPUTED], &[Op::Write(&[(A, b'5')]), Op::Reads(&[C])]];
const COMPUTE_ELSEWHERE: &[&[Op]] = &[&[Op::Compute { reads: &[A], writes: &[(C, 1)] }], &[Op::Write(&[(A, b'5')]), Op::Reads(&[C])]];
const COMPUTE_IN_A_TRANSFER: &[&[Op]] = &[&[Op::Compute { reads: &[A], writes: &[(C, 2)] }], &[TRANSFER]];
const COMPUTE_TWICE: &[&[Op]] = &[&[COMPUTED], &[Op::Compute { reads: &[C], writes: &[(A, 2)] }]];

#[test]
fn a_lock_in_the_way_costs_no_watch() {
    for clients in [BESIDE, BESIDE_THEN_A_WRITE, ON_IT, HELD_ON_IT, COMPUTED_ON_IT, BOTH_BESIDE, APART, APART_CROSSWISE] {
        must_hold(of(clients));
    }
}

#[test]
fn what_was_over_before_breaks_no_watch() {
    for clients in [AFTER_IT, AFTER_IT_APART, HELD_ON_IT, APART_CROSSWISE] {
        must_hold(Scenario { early: true, ..of(clients) });
    }
}

#[test]
fn what_is_computed_under_locks_is_serializable() {
    for clients in [COMPUTE, COMPUTE_ELSEWHERE, COMPUTE_IN_A_TRANSFER, COMPUTE_TWICE] {
        must_hold(of(clients));
    }
}

#[test]
fn locks_are_taken_away_from_who_holds_them() {
    for clients in [BESIDE, ON_IT, WATCHED_IN_A_TRANSFER, COMPUTE, COMPUTE_ELSEWHERE, COMPUTE_IN_A_TRANSFER] {
        must_hold(Scenario { leases: true, ..of(clients) });
    }
    must_hold(Scenario { leases: true, renewals: true, ..of(COMPUTE) });
}

/// Plain writes that rely on the lock set do not see a lock whose owner is no longer in it.
#[test]
fn locks_without_their_lock_set_protect_nothing() {
    must_hold(Scenario { leases: true, ..of(BESIDE_THEN_A_BATCHED_WRITE) });
}

#[test]
fn a_resolver_meets_who_holds_keys() {
    for clients in [HELD_ON_IT, COMPUTE_TWICE] {
        must_hold(Scenario { resolvers: 1, ..of(clients) });
    }
}

/// `make model` runs it.
#[test]
#[ignore = "minutes"]
fn larger_worlds() {
    for clients in [BESIDE_A_WRITE, APART_BESIDE_A_WRITE] {
        must_hold(of(clients));
        must_hold(Scenario { leases: true, ..of(clients) });
    }
    for clients in [ON_IT, APART_CROSSWISE] {
        must_hold(Scenario { resolvers: 1, ..of(clients) });
    }
}

#[test]
fn each_rule_of_holding_is_needed() {
    type Clients = &'static [&'static [Op]];
    let table: &[(Clients, &[Mutant], &'static str)] = &[
        (BESIDE, &[LockCountsAsNil], NIL),
        (APART, &[LockCountsAsNil], NIL),
        (BESIDE, &[SharedGivenBackEarly], NIL),
        (BESIDE_THEN_A_WRITE, &[SharedGivenBackEarly, LocksTakenForGranted], SERIALIZABLE),
        (BOTH_BESIDE, &[SharedWhileItWaits], ANSWERED),
        (ON_IT, &[OwnerNotAsked], SERIALIZABLE),
        (HELD_ON_IT, &[HolderGivesWay], NIL),
        (WATCHED_IN_A_TRANSFER, &[SharedForAMoment], NIL),
        (WATCHED_IN_A_TRANSFER, &[SharedForAMoment, LocksTakenForGranted], SERIALIZABLE),
        (WATCHED_IN_A_TRANSFER, &[WatchesAskedFirst], SERIALIZABLE),
        (COMPUTE, &[ReadBeforeHold], SERIALIZABLE),
        (COMPUTE_TWICE, &[WaitsOutOfOrder], ANSWERED),
    ];
    for &(clients, mutants, rule) in table {
        must_break_rule(Scenario { mutants, ..of(clients) }, rule);
    }
    for clients in [AFTER_IT, AFTER_IT_APART] {
        for mutants in [&[WatchBeforeLook], &[WatchIgnoresLocks]] {
            must_break_rule(Scenario { early: true, mutants, ..of(clients) }, NIL);
        }
    }
    let leases = |clients, mutants| Scenario { leases: true, mutants, ..of(clients) };
    must_break(leases(COMPUTE, &[HoldTakenForGranted]));
    must_break(leases(COMPUTE_IN_A_TRANSFER, &[LocksTakenForGranted]));
    must_break(leases(WATCHED_IN_A_TRANSFER, &[LocksTakenForGranted]));
    must_break(leases(BESIDE_THEN_A_BATCHED_WRITE, &[LockSetTakenForGranted]));
    must_break(Scenario { renewals: true, ..leases(COMPUTE, &[RenewalTakesAnew]) });
}

/// The record of the owner of an exclusive lock tells only that it has committed. That counts as a write, although it may have changed
/// nothing. But it is needed only if the commit comes between EXEC and the WATCH behind it.
#[test]
fn a_lock_for_writing_counts_as_a_write_only_if_a_server_gets_exec_without_the_next_watch() {
    must_hold(Scenario { in_one_piece: true, ..of(IN_VAIN_ON_IT) });
    must_break_rule(of(IN_VAIN_ON_IT), NIL);
}
