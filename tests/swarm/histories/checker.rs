//! The checker of list-append histories: is there one order of all operations that agrees with real time and explains every reply?
//!
//! The method is Elle's (Kingsbury and Alvaro, "Elle: Inferring Isolation Anomalies from Experimental Observations", VLDB 2020). The names
//! are Adya's ("Weak Consistency: A Generalized Theory and Optimistic Implementations for Distributed Transactions", MIT 1999).
//!
//! Every value is appended once, so a read of a key names all its writers in order. The longest read of a key is the order of its versions.
//! These orders and the clock show which operation comes before which:
//!
//! - *ww*: its append stands right before the other's,
//! - *wr*: the other read a version that ends with its append,
//! - *rw*: it read the version that the other's append ended,
//! - *rt*: it was completed before the other was invoked.
//!
//! Reads of a [set](super::history::SET) order two values only where one read saw the first and not the second (`sets.rs`). Between two
//! such places there are no *ww* edges, and the other edges lead to all of the writers there.
//!
//! # What is reported is wrong
//! Each of these edges holds in every order that explains the history. An operation has edges only if it certainly took effect: its client
//! was told so, or a read saw one of its appends. So a cycle proves that there is no such order. An operation of unknown outcome never
//! ends, so it comes before an operation only if that saw it. If no read saw it, it is left out.
//!
//! # What is wrong is reported
//! This holds if one client reads every key at the end, after all others are done. Then every append that took effect has its place in an
//! order, or is reported as lost. If the checker finds nothing, sorting the operations along the edges gives the order that explains the
//! history. In that order, every read finds the version it saw right before itself. (`tests/exhaustive.rs` compares the verdict with trying
//! all orders.)
//!
//! Without the final reads, the checker only misses an append that no read saw; it does not misjudge it. It also does not list every
//! anomaly. A read that is reported by itself gives no edges. A key whose order holds a value twice gives none at all. Of a strongly
//! connected component, the checker shows one short cycle of each kind.
//!
//! # What it costs
//! Time and memory are linear in the history's steps and seen values, except for one sort by time. Real time is a chain of barriers, not an
//! edge for each pair of operations. Each barrier comes after the completions before it and before the invocations after it.

mod alone;
mod components;
mod effects;
mod explain;
mod graph;
mod orders;
mod report;
mod search;
mod sets;
mod tests;

pub(crate) use report::{Kind, Report};

use super::history::Operation;
use graph::Graph;
use orders::Orders;
use report::Findings;

/// Finds what no strictly serializable store could have answered in `history`. The order of the operations does not matter.
pub(crate) fn check(history: &[Operation]) -> Report {
    let history = &sets::in_order(history);
    let mut findings = Findings::new(history);
    let mut orders = Orders::of(history, &mut findings);
    alone::check(history, &mut orders, &mut findings);
    let took_effect = effects::check(history, &orders, &mut findings);
    let graph = Graph::of(history, &orders, &took_effect);
    search::check(history, &orders, &graph, &mut findings);
    findings.report
}
