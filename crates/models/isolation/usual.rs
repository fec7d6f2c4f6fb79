//! Worlds with the usual EXEC over several participants whose client watches keys: it prepares at once, and renews the watches that this uses
//! up if a lock is in its way. And what breaks without each rule for that.

use std::collections::HashMap;

use super::Mutant::*;
use super::*;

const WATCH_A: &[Op] = &[Op::Watch(&[A]), Op::Reads(&[A]), Op::Exec { reads: &[], writes: &[(C, b'1')] }];
const BESIDE: Op = Op::Exec { reads: &[], writes: &[(B, b'2'), (C, b'2')] };
/// The participant of the watched key prepares, the other one may refuse.
const REFUSED_ELSEWHERE: &[&[Op]] = &[WATCH_A, &[BESIDE]];
const REFUSED_ELSEWHERE_THEN_A_WRITE: &[&[Op]] = &[WATCH_A, &[BESIDE, Op::Write(&[(A, b'3')]), Op::Reads(&[C])]];
/// Both may refuse.
const REFUSED: &[&[Op]] = &[&[Op::Watch(&[A]), Op::Exec { reads: &[], writes: &[(A, b'1'), (B, b'1'), (C, b'1')] }], &[BESIDE]];
const REFUSED_THEN_A_WRITE: &[&[Op]] = &[
    &[Op::Watch(&[A]), Op::Reads(&[A]), Op::Exec { reads: &[], writes: &[(B, b'1'), (C, b'1')] }],
    &[BESIDE, Op::Write(&[(A, b'3')]), Op::Reads(&[B])],
];
/// One participant refuses while a watched key of the other one has changed.
const BROKEN_ELSEWHERE: &[&[Op]] = &[&[Op::Watch(&[A, C]), Op::Exec { reads: &[], writes: &[(A, b'2')] }], &[TRANSFER]];
/// Each writes what the other one watches.
const CROSSWISE: &[&[Op]] = &[WATCH_A, &[Op::Watch(&[C]), Op::Reads(&[C]), Op::Exec { reads: &[], writes: &[(A, b'2')] }]];

const fn usual(clients: &'static [&'static [Op]]) -> Scenario {
    Scenario { at_once: true, ..of(clients) }
}

#[test]
fn prepares_that_meet_a_lock_cost_no_watch() {
    for clients in [WATCHED_IN_A_TRANSFER, REFUSED_ELSEWHERE, REFUSED] {
        must_hold(usual(clients));
    }
}

#[test]
fn each_rule_of_renewal_is_needed() {
    type Clients = &'static [&'static [Op]];
    let table: &[(Clients, &[Mutant], &'static str)] = &[
        (REFUSED, &[RefusedWithoutShares], NIL),
        (REFUSED, &[SharedGivenBackEarly], NIL),
        (REFUSED, &[SharedWhileItWaits], ANSWERED),
        (REFUSED_ELSEWHERE, &[AbortedBeforeRenewal], NIL),
        (REFUSED_ELSEWHERE_THEN_A_WRITE, &[AbortedWithoutRenewal], SERIALIZABLE),
        (WATCHED_IN_A_TRANSFER, &[OwnerNotAsked], SERIALIZABLE),
        (BROKEN_ELSEWHERE, &[SharesLeftBehind], UNLOCKED),
    ];
    for &(clients, mutants, rule) in table {
        must_break_rule(Scenario { mutants, ..usual(clients) }, rule);
    }
}

/// No client waits for another one for ever, nor do they hinder each other for ever.
#[test]
fn every_client_can_always_finish() {
    assert_eq!(stuck(usual(REFUSED_ELSEWHERE)), 0);
    assert_ne!(stuck(Scenario { mutants: &[SharedWhileItWaits], ..usual(REFUSED) }), 0);
}

/// `make model` runs it.
#[test]
#[ignore = "minutes"]
fn larger_worlds() {
    let all = [WATCHED_ELSEWHERE, REFUSED_ELSEWHERE_THEN_A_WRITE, REFUSED_THEN_A_WRITE, BROKEN_ELSEWHERE, CROSSWISE];
    for clients in all.into_iter().chain([WATCHED_AT_BOTH, WATCH_LOOPS]) {
        must_hold(usual(clients));
        assert_eq!(stuck(usual(clients)), 0, "{clients:?}");
    }
    for clients in [WATCHED_IN_A_TRANSFER, REFUSED_ELSEWHERE] {
        must_hold(Scenario { early: true, ..usual(clients) });
        must_hold(Scenario { leases: true, ..usual(clients) });
        must_hold(Scenario { resolvers: 1, ..usual(clients) });
    }
    must_break(Scenario { mutants: &[RefusedWithoutShares, LocksTakenForGranted], ..usual(REFUSED_THEN_A_WRITE) });
    must_break(Scenario { mutants: &[SharedGivenBackEarly, LocksTakenForGranted], ..usual(REFUSED_THEN_A_WRITE) });
    must_break(Scenario { mutants: &[AbortedBeforeRenewal, LocksTakenForGranted], ..usual(REFUSED_ELSEWHERE_THEN_A_WRITE) });
}

/// How many worlds there are from which no schedule leads to the end of all programs.
fn stuck(scenario: Scenario) -> usize {
    let mut worlds = scenario.init_states();
    let mut numbers: HashMap<World, usize> = worlds.iter().cloned().zip(0..).collect();
    let mut before = vec![Vec::new()];
    let mut at = 0;
    while at < worlds.len() {
        let mut acts = Vec::new();
        scenario.actions(&worlds[at], &mut acts);
        for next in Vec::from_iter(acts.into_iter().filter_map(|act| scenario.next_state(&worlds[at], act))) {
            let number = *numbers.entry(next).or_insert_with_key(|next| {
                worlds.push(next.clone());
                before.push(Vec::new());
                worlds.len() - 1
            });
            before[number].push(at);
        }
        at += 1;
    }
    let mut ends = Vec::from_iter((0..worlds.len()).filter(|world| worlds[*world].is_over(&scenario)));
    let mut can_end = vec![false; worlds.len()];
    while let Some(world) = ends.pop() {
        if !std::mem::replace(&mut can_end[world], true) {
            ends.extend(&before[world]);
        }
    }
    can_end.into_iter().filter(|can_end| !can_end).count()
}
