//! The search for an order of all events in which a plain server gives weft's replies.
//!
//! It is a depth-first search. It goes deeper while the replies agree, and backtracks where the server's reply to every possible next event
//! differs. At most one event of each client can come next, so there are few sets of events that can be placed first. If the search reaches
//! such a set again in the same state, it backtracks at once.

use std::collections::HashSet;

use super::event::Event;
use super::plain::Plain;
use crate::support::Reply;

/// The result of the search.
pub(super) enum Verdict {
    /// Some order explains all replies.
    Explained,
    /// No order does. This is the longest one that holds, with the plain server's replies to each event that could come next.
    Unexplained { order: Vec<usize>, next: Vec<(usize, Vec<Reply>)> },
    /// The search took too long.
    GivenUp,
}

/// Looks for an order of `events`.
pub(super) fn explain(events: &[Event], plain: &mut Plain) -> Verdict {
    assert!(events.len() <= EVENTS_MAX, "{} events are too many", events.len());
    let before = events.iter().enumerate().map(|(own, event)| {
        let earlier = events.iter().enumerate().filter(|(number, other)| *number != own && other.precedes(*number, event));
        earlier.fold(0, |bits, (number, _)| bits | 1 << number)
    });
    let before = before.collect();
    let mut search =
        Search { events, plain, before, order: Vec::new(), hopeless: HashSet::new(), longest: (Vec::new(), Vec::new()), asked: 0 };
    match search.run() {
        Some(true) => Verdict::Explained,
        Some(false) => Verdict::Unexplained { order: search.longest.0, next: search.longest.1 },
        None => Verdict::GivenUp,
    }
}

struct Search<'a> {
    events: &'a [Event],
    plain: &'a mut Plain,
    /// For each event, the events that come before it in every order, as bits.
    before: Vec<u128>,
    /// The events placed so far, in order.
    order: Vec<usize>,
    /// Sets of placed events, each with the server's state, from which no order explains the rest.
    hopeless: HashSet<(u128, String)>,
    longest: (Vec<usize>, Vec<(usize, Vec<Reply>)>),
    /// How often the plain server was asked.
    asked: usize,
}

impl Search<'_> {
    /// Whether an order that begins with `order` explains everything; `None` if the search takes too long.
    fn run(&mut self) -> Option<bool> {
        if self.order.len() == self.events.len() {
            return Some(true);
        }
        let placed = self.order.iter().fold(0, |bits, number| bits | 1 << number);
        // The first descent mostly succeeds, and needs no states.
        let state = (self.asked > 2 * self.events.len()).then(|| (placed, self.plain.state(self.events, &self.order)));
        if state.as_ref().is_some_and(|state| self.hopeless.contains(state)) {
            return Some(false);
        }
        let mut answers = Vec::new();
        for next in self.next(placed) {
            self.asked += 1;
            if self.asked > ASKED_MAX {
                return None;
            }
            let replies = self.plain.ask(self.events, &self.order, next);
            if self.events[next].is_explained_by(&replies) {
                self.order.push(next);
                if self.run()? {
                    return Some(true);
                }
                self.order.pop();
            } else {
                answers.push((next, replies));
            }
        }
        if self.order.len() >= self.longest.0.len() && !answers.is_empty() {
            self.longest = (self.order.clone(), answers);
        }
        self.hopeless.extend(state);
        Some(false)
    }

    /// The events that can come next, likely ones first.
    fn next(&self, placed: u128) -> Vec<usize> {
        // No transaction over several shards can come between the parts of a flush.
        let parts = |number: usize| self.events.iter().enumerate().filter(move |(_, event)| event.part_of == Some(number));
        let is_begun = |event: &Event| {
            event.part_of.is_some_and(|number| {
                parts(number).any(|(part, _)| placed & 1 << part != 0) && parts(number).any(|(part, _)| placed & 1 << part == 0)
            })
        };
        let is_flushing = self.events.iter().any(is_begun);
        let is_next = |number: &usize| {
            placed & 1 << number == 0
                && self.before[*number] & !placed == 0
                && !(is_flushing && self.events[*number].shards.count_ones() > 1)
        };
        let mut next: Vec<usize> = (0..self.events.len()).filter(is_next).collect();
        next.sort_by_key(|number| self.events[*number].completed);
        next
    }
}

/// The number of bits in a set of events.
const EVENTS_MAX: usize = 128;
const ASKED_MAX: usize = 80_000;
