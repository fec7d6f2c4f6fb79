//! Sets, whose reads do not show the order of the values. What several reads show together is checked like a list.

use super::*;

const S: Key = 2 | SET;

#[test]
fn what_no_read_tells_apart_has_any_order() {
    must_pass(&[
        op(1, (0, 1), &[append(S, 9), append(X, 5)]),
        op(2, (2, 3), &[append(S, 1), read(X, &[5])]),
        op(3, (2, 3), &[append(S, 4), read(S, &[1, 4, 9]), append(S, 2), read(S, &[1, 2, 4, 9])]),
        finally(&[(S, &[1, 2, 4, 9]), (X, &[5])]),
    ]);
}

#[test]
fn sets_of_which_neither_holds_the_other_are_incompatible() {
    let appends = [1, 2].map(|value| op(1, ONCE, &[append(S, value)]));
    let reads = [op(2, ONCE, &[read(S, &[1])]), op(3, ONCE, &[read(S, &[2])])];
    must_find(&[&appends[..], &reads, &[finally(&[(S, &[1, 2])])]].concat(), &[Kind::IncompatibleOrders]);
}

#[test]
fn a_lost_update_of_a_set_is_named() {
    let both = [1, 2].map(|value| op(value as usize, ONCE, &[read(S, &[]), append(S, value)]));
    must_find(&[&both[..], &[finally(&[(S, &[1, 2])])]].concat(), &[Kind::WriteSkew]);
    must_find(&[op(1, ONCE, &[append(S, 1)]), finally(&[(S, &[])])], &[Kind::LostAppend]);
}

#[test]
fn half_of_a_transaction_on_sets_is_named() {
    let history = [op(1, ONCE, &[append(S, 1), append(X, 2)]), op(2, ONCE, &[read(S, &[1]), read(X, &[])])];
    must_find(&[&history[..], &[finally(&[(S, &[1]), (X, &[2])])]].concat(), &[Kind::FracturedRead]);
}

#[test]
fn a_value_that_was_added_twice_is_named() {
    must_find(&[op(1, ONCE, &[append(S, 1)]), finally(&[(S, &[1, 1])])], &[Kind::DuplicateAppend]);
}
