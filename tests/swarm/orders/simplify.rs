//! Removes from a finding whatever does not matter for it.
//!
//! Each step only removes requirements, so the remaining contradiction is valid by itself. A step removes a read, an EXEC that answered nil
//! together with its WATCH, or a WATCH that broke nothing. An event that may have written must stay, but then any reply to it is accepted.

use std::time::{Duration, Instant};

use super::account::Finding;
use super::event::Event;
use super::plain::Plain;
use super::search::{self, Verdict};

/// The smallest form of `finding` that the search finds in a few seconds.
pub(super) fn simplify(mut finding: Finding, plain: &mut Plain) -> Finding {
    let began = Instant::now();
    for _ in 0..ROUNDS {
        for number in (0..finding.events.len()).rev() {
            if is_last(&finding, number) {
                finding.events[number].commands.clear();
                finding.events[number].replies.clear();
                finding.order.retain(|other| *other != number);
                continue;
            }
            let Some(events) = less(&finding.events, number, plain) else { continue };
            if let Verdict::Unexplained { order, next } = search::explain(&events, plain) {
                finding = Finding { events, order, next, ..finding };
            }
            if began.elapsed() > PATIENCE {
                return finding;
            }
        }
    }
    finding
}

/// Whether the event at `number` has no required reply and comes after all other events on its keys. Then none of them depends on it.
fn is_last(finding: &Finding, number: usize) -> bool {
    let keys = |event: &Event| -> Vec<String> {
        event.commands.iter().flatten().filter(|word| finding.program.keys.contains(word)).cloned().collect()
    };
    let event = &finding.events[number];
    let own = keys(event);
    let depends =
        |(other, one): (usize, &Event)| other != number && !one.precedes(other, event) && keys(one).iter().any(|key| own.contains(key));
    event.replies.iter().all(Option::is_none)
        && !finding.next.iter().any(|(next, _)| *next == number)
        && !finding.events.iter().enumerate().any(depends)
}

/// `events` with fewer requirements for the event at `number`; `None` if nothing can be removed.
fn less(events: &[Event], number: usize, plain: &mut Plain) -> Option<Vec<Event>> {
    let event = &events[number];
    let own = |other: &usize| events[*other].client == event.client;
    let watches: Vec<usize> =
        (0..number).rev().filter(own).take_while(|other| !events[*other].ends_watch()).filter(|other| events[*other].watches()).collect();
    let ends_in_vain = event.is_broken() || event.ends_watch() && event.commands.len() == 1;
    let gone = match () {
        () if ends_in_vain => [&watches[..], &[number]].concat(),
        () if event.ends_watch() => watches,
        () if event.watches() && (number..events.len()).filter(own).any(|other| events[other].ends_watch()) => return None,
        () if event.watches() || event.commands.iter().all(|command| plain.only_reads(command)) => vec![number],
        () => Vec::new(),
    };
    let mut less = events.to_vec();
    for other in &gone {
        less[*other].commands.clear();
        less[*other].replies.clear();
    }
    if gone.is_empty() {
        less[number].replies.iter_mut().for_each(|reply| *reply = None);
    }
    let is_less = |(less, event): (&Event, &Event)| less.commands.len() < event.commands.len() || less.replies != event.replies;
    less.iter().zip(events).any(is_less).then_some(less)
}

/// The second round can remove events whose client's later events the first round has removed.
const ROUNDS: usize = 2;
const PATIENCE: Duration = Duration::from_secs(8);
