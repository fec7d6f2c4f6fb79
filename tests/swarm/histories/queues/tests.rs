//! Faulty queues, each with the name of its flaw.

use super::*;

const LIST: Queue = Queue::Popped(0);
const STREAM: Queue = Queue::Acknowledged(1);
const END: Duration = Duration::from_secs(100);

fn act(client: usize, invoked: u64, outcome: Outcome, steps: &[Deed]) -> Act {
    let [invoked, completed] = [invoked, invoked + 1].map(Duration::from_secs);
    Operation { client, steps: steps.to_vec(), invoked, completed, outcome }
}

fn ok(client: usize, invoked: u64, steps: &[Deed]) -> Act {
    act(client, invoked, Outcome::Ok, steps)
}

fn put(queue: Queue, value: Value) -> Deed {
    Deed::Put { queue, value }
}

fn take(queue: Queue, value: Value) -> Deed {
    Deed::Take { queue, value: Some(value) }
}

fn acknowledge(value: Value) -> Deed {
    Deed::Acknowledge { queue: STREAM, value, found: true }
}

fn hold(value: Value) -> Deed {
    Deed::Hold { queue: STREAM, value }
}

#[track_caller]
fn must_find(history: &[Act], flaws: &[Flaw]) {
    must_find_with(history, &[], flaws);
}

#[track_caller]
fn must_find_with(history: &[Act], flushes: &[Flush], flaws: &[Flaw]) {
    let findings = check(history, flushes, END);
    assert_eq!(findings.iter().map(|finding| finding.flaw).collect::<Vec<_>>(), flaws, "{findings:#?}");
}

#[test]
fn elements_that_are_accounted_for_are_fine() {
    must_find(
        &[
            ok(1, 0, &[put(LIST, 1), put(STREAM, 2), put(STREAM, 3)]),
            ok(2, 2, &[take(LIST, 1)]),
            ok(2, 4, &[take(STREAM, 2)]),
            ok(2, 6, &[acknowledge(2), put(LIST, 4)]),
            ok(9, 101, &[take(LIST, 4), take(STREAM, 3)]),
            ok(9, 103, &[hold(3)]),
        ],
        &[],
    );
}

#[test]
fn an_element_for_two_clients_is_reported() {
    must_find(&[ok(1, 0, &[put(LIST, 1)]), ok(2, 2, &[take(LIST, 1)]), ok(3, 2, &[take(LIST, 1)])], &[Flaw::TakenTwice]);
    must_find(&[ok(1, 0, &[put(STREAM, 1)]), ok(2, 2, &[take(STREAM, 1)]), ok(3, 101, &[hold(1)])], &[Flaw::PendingWithAnother]);
}

#[test]
fn an_element_without_a_put_is_reported() {
    must_find(&[ok(2, 2, &[take(LIST, 1)])], &[Flaw::FromNowhere]);
    must_find(&[act(1, 0, Outcome::Failed, &[put(LIST, 1)]), ok(2, 2, &[take(LIST, 1)])], &[Flaw::FromNowhere]);
}

#[test]
fn a_lost_element_is_reported_unless_a_lost_answer_may_have_had_it() {
    must_find(&[ok(1, 0, &[put(STREAM, 1)])], &[Flaw::Lost]);
    let lost = ok(1, 0, &[put(LIST, 1)]);
    must_find(std::slice::from_ref(&lost), &[Flaw::Lost]);
    let unanswered = act(2, 2, Outcome::Unknown, &[Deed::Take { queue: LIST, value: None }]);
    must_find(&[lost.clone(), unanswered.clone()], &[]);
    must_find(&[lost, unanswered, ok(1, 4, &[put(LIST, 2)])], &[Flaw::Lost]);
}

#[test]
fn what_was_acknowledged_and_is_pending_is_reported() {
    let taken = [ok(1, 0, &[put(STREAM, 1)]), ok(2, 2, &[take(STREAM, 1)])];
    must_find(&[&taken[..], &[ok(2, 4, &[acknowledge(1)]), ok(2, 6, &[hold(1)])]].concat(), &[Flaw::PendingAgain]);
    must_find(&taken, &[Flaw::NotPending]);
    let in_vain = ok(2, 4, &[Deed::Acknowledge { queue: STREAM, value: 1, found: false }]);
    must_find(&[&taken[..], &[in_vain]].concat(), &[Flaw::AcknowledgedInVain]);
}

#[test]
fn half_of_a_transaction_is_reported() {
    let taken = [ok(1, 0, &[put(STREAM, 1)]), ok(2, 2, &[take(STREAM, 1)])];
    let moves_on = act(2, 4, Outcome::Unknown, &[acknowledge(1), put(STREAM, 2)]);
    let (pending, next) = (ok(2, 101, &[hold(1)]), ok(9, 101, &[take(STREAM, 2), hold(2)]));
    must_find(&[&taken[..], &[moves_on.clone(), pending.clone()]].concat(), &[]);
    must_find(&[&taken[..], &[moves_on.clone(), next.clone()]].concat(), &[]);
    must_find(&[&taken[..], &[moves_on.clone(), pending, next]].concat(), &[Flaw::HalfOfTransaction]);
    must_find(&[&taken[..], &[moves_on]].concat(), &[Flaw::HalfOfTransaction]);
}

#[test]
fn a_flush_takes_all_that_was_answered_before() {
    let flush = [Flush { from: Duration::from_secs(10), until: Duration::from_secs(20) }];
    let transaction = |invoked| ok(1, invoked, &[put(STREAM, 1), put(LIST, 2)]);
    must_find_with(&[transaction(0)], &flush, &[]);
    must_find_with(&[transaction(0), ok(2, 30, &[take(LIST, 2)])], &flush, &[Flaw::SurvivedFlush, Flaw::HalfOfTransaction]);
    must_find_with(&[transaction(15), ok(2, 30, &[take(LIST, 2)])], &flush, &[Flaw::HalfOfTransaction]);
    must_find_with(&[transaction(21)], &flush, &[Flaw::Lost, Flaw::Lost]);
}
