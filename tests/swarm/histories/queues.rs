//! The checker of queues: each element goes to one client, and none is lost.
//!
//! An element is a value that is put into one queue once. At the end, a judge takes what is left, and reads what is pending with each
//! client. So every element is accounted for, except after a lost reply: a pop without a reply may have taken one element.
//!
//! Transactions put elements into several queues. They also acknowledge an element of one queue while they put one into another. If one
//! part of such a transaction is there, all of it must be.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use super::flushes::Flush;
use super::history::{Operation, Outcome, Value};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Queue {
    /// A list or a sorted set: an element that is taken is gone.
    Popped(u32),
    /// A stream with a consumer group: an element that is taken is pending until it is acknowledged.
    Acknowledged(u32),
}

/// One part of an operation on queues.
#[derive(Clone, Debug)]
pub(crate) enum Deed {
    Put {
        queue: Queue,
        value: Value,
    },
    /// `value` is the element; `None` if the reply is not known.
    Take {
        queue: Queue,
        value: Option<Value>,
    },
    /// `found`: the element was pending, or the reply is not known.
    Acknowledge {
        queue: Queue,
        value: Value,
        found: bool,
    },
    /// The element is pending with the client.
    Hold {
        queue: Queue,
        value: Value,
    },
}

impl Deed {
    /// The queue of this deed.
    pub(crate) fn queue(&self) -> Queue {
        match self {
            Deed::Put { queue, .. } | Deed::Take { queue, .. } | Deed::Acknowledge { queue, .. } | Deed::Hold { queue, .. } => *queue,
        }
    }
}

/// What is wrong with an element.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Flaw {
    FromNowhere,
    TakenTwice,
    PendingWithAnother,
    PendingAgain,
    NotPending,
    AcknowledgedInVain,
    SurvivedFlush,
    HalfOfTransaction,
    Lost,
}

/// A flaw, and the element or elements that have it.
#[derive(Debug)]
pub(crate) struct Finding {
    pub(crate) flaw: Flaw,
    story: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "queues: {:?}: {}", self.flaw, self.story)
    }
}

type Act = Operation<Deed>;

/// Finds what is wrong in `history`. Operations that begin after `end` are the judge's.
pub(crate) fn check(history: &[Act], flushes: &[Flush], end: Duration) -> Vec<Finding> {
    let mut elements: BTreeMap<(Queue, Value), Element<'_>> = BTreeMap::new();
    for act in history {
        for deed in &act.steps {
            match *deed {
                Deed::Put { queue, value } => elements.entry((queue, value)).or_default().put = Some(act),
                Deed::Take { queue, value: Some(value) } => elements.entry((queue, value)).or_default().takes.push(act),
                Deed::Take { .. } => {}
                Deed::Acknowledge { queue, value, found } => {
                    elements.entry((queue, value)).or_default().acknowledgements.push((act, found));
                }
                Deed::Hold { queue, value } => elements.entry((queue, value)).or_default().holds.push(act),
            }
        }
    }
    let judge = Judge { elements, flushes, end };
    let mut findings: Vec<Finding> = Vec::new();
    for (name, element) in &judge.elements {
        findings.extend(judge.flaw(name.0, element).map(|flaw| Finding { flaw, story: format!("{name:?}, {element}") }));
    }
    judge.look_at_transactions(history, &mut findings);
    findings
}

/// The operations on an element.
#[derive(Default)]
struct Element<'h> {
    put: Option<&'h Act>,
    takes: Vec<&'h Act>,
    acknowledgements: Vec<(&'h Act, bool)>,
    holds: Vec<&'h Act>,
}

impl Element<'_> {
    /// Whether it was seen in its queue.
    fn is_there(&self) -> bool {
        !self.takes.is_empty() || !self.holds.is_empty()
    }
}

impl fmt::Display for Element<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let acknowledgements: Vec<&Act> = self.acknowledgements.iter().map(|(act, _)| *act).collect();
        let put: Vec<&Act> = self.put.into_iter().collect();
        for (what, acts) in [("put", &put), ("taken", &self.takes), ("acknowledged", &acknowledgements), ("pending", &self.holds)] {
            acts.iter().try_for_each(|act| write!(f, "\n  {what}: {}", act.when()))?;
        }
        Ok(())
    }
}

struct Judge<'h> {
    elements: BTreeMap<(Queue, Value), Element<'h>>,
    flushes: &'h [Flush],
    end: Duration,
}

impl Judge<'_> {
    /// The first flaw of `element` by itself.
    fn flaw(&self, queue: Queue, element: &Element<'_>) -> Option<Flaw> {
        let Element { put, takes, acknowledgements, holds } = element;
        let Some(put) = put.filter(|put| put.outcome != Outcome::Failed) else {
            return element.is_there().then_some(Flaw::FromNowhere);
        };
        let sightings = || takes.iter().chain(holds);
        let is_survivor = |flush: &Flush| {
            let was_there = std::iter::once(&put).filter(|put| put.happened()).chain(sightings()).any(|act| act.completed < flush.from);
            was_there && sightings().any(|act| act.invoked > flush.until)
        };
        let is_pending_again =
            |(act, found): &(&Act, bool)| *found && act.happened() && holds.iter().any(|hold| hold.invoked > act.completed);
        let is_in_vain =
            |(act, found): &(&Act, bool)| !found && !self.flushes.iter().any(|flush| flush.overlaps(put.invoked, act.completed));
        let attempts = acknowledgements.iter().filter(|(act, _)| act.outcome != Outcome::Failed).count();
        let flaws = [
            (Flaw::TakenTwice, takes.len() > 1),
            (Flaw::PendingWithAnother, holds.iter().any(|hold| sightings().any(|act| act.client != hold.client))),
            (Flaw::PendingAgain, acknowledgements.iter().any(is_pending_again)),
            (Flaw::AcknowledgedInVain, attempts == 1 && acknowledgements.iter().any(is_in_vain)),
            (Flaw::SurvivedFlush, self.flushes.iter().any(is_survivor)),
            (Flaw::NotPending, self.lasts(put) && takes.len() == 1 && attempts == 0 && self.is_gone(queue, element)),
        ];
        flaws.into_iter().find(|(_, is_so)| *is_so).map(|(flaw, _)| flaw)
    }

    /// Whether no flush can have deleted what `act` wrote.
    fn lasts(&self, act: &Act) -> bool {
        self.flushes.last().is_none_or(|flush| flush.until < act.invoked)
    }

    /// Whether an element that needs an acknowledgement is no longer pending at the end.
    fn is_gone(&self, queue: Queue, element: &Element<'_>) -> bool {
        matches!(queue, Queue::Acknowledged(_)) && !element.holds.iter().any(|hold| hold.invoked > self.end)
    }

    /// Reports transactions of which only a part is there, and missing elements.
    fn look_at_transactions(&self, history: &[Act], findings: &mut Vec<Finding>) {
        let mut missing: BTreeMap<Queue, Vec<Value>> = BTreeMap::new();
        for act in history.iter().filter(|act| act.outcome != Outcome::Failed) {
            let is_certain = act.happened() && self.lasts(act);
            if !is_certain && !act.steps.iter().any(|deed| self.is_proof(deed)) {
                continue;
            }
            let parts: Vec<_> = act.steps.iter().filter_map(|deed| Some((deed, self.is_done(deed)?))).collect();
            for (deed, _) in parts.iter().filter(|(_, is_done)| !is_done) {
                let flaw = if is_certain { Flaw::Lost } else { Flaw::HalfOfTransaction };
                match deed {
                    // A pop whose reply was lost may have taken it.
                    Deed::Put { queue: queue @ Queue::Popped(_), value } => missing.entry(*queue).or_default().push(*value),
                    Deed::Acknowledge { .. } if is_certain => {}
                    _ => findings.push(Finding { flaw, story: format!("{deed:?} of {}, which did {:?}", act.when(), act.steps) }),
                }
            }
        }
        for (queue, values) in missing {
            let may_have_taken = |act: &&Act| {
                let asks = |deed: &Deed| matches!(deed, Deed::Take { queue: other, value: None } if *other == queue);
                !matches!(act.outcome, Outcome::Ok | Outcome::Failed) && act.steps.iter().any(asks)
            };
            let unanswered = history.iter().filter(may_have_taken).count();
            if values.len() > unanswered {
                let story = format!("{values:?} of {queue:?} are missing, and only {unanswered} pops were not answered");
                findings.push(Finding { flaw: Flaw::Lost, story });
            }
        }
    }

    /// Whether the trace of `deed` proves that it happened after all flushes.
    fn is_proof(&self, deed: &Deed) -> bool {
        match deed {
            Deed::Put { queue, value } => {
                let element = &self.elements[&(*queue, *value)];
                element.takes.iter().chain(&element.holds).any(|act| self.lasts(act))
            }
            _ => self.is_done(deed) == Some(true),
        }
    }

    /// Whether `deed` has left its trace; `None` if that cannot be told.
    fn is_done(&self, deed: &Deed) -> Option<bool> {
        match deed {
            Deed::Put { queue, value } => Some(self.elements[&(*queue, *value)].is_there()),
            Deed::Acknowledge { queue, value, found: true } => {
                let element = &self.elements[&(*queue, *value)];
                (element.acknowledgements.len() == 1 && element.put.is_some_and(|put| self.lasts(put)))
                    .then(|| self.is_gone(*queue, element))
            }
            _ => None,
        }
    }
}

mod tests;
