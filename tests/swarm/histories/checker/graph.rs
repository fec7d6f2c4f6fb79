//! The dependency graph: which operation comes before which, and why.
//!
//! Each operation is a node, numbered by its place in the history. The barriers of real time follow. A barrier stands between completions
//! and the invocations after them. Each operation points to the first barrier after its completion, and each barrier to the next one. The
//! last barrier before an operation's invocation points to that operation.
//!
//! So a path over barriers alone leads from one operation to another exactly if the one was completed before the other was invoked. This
//! takes three edges for each operation.

use super::orders::{NOBODY, Order, Orders};
use crate::swarm::histories::history::{Operation, Outcome};

/// Why one operation comes before another. The values are bits of a set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Why {
    /// Its append stands right before the other's.
    Ww = 1,
    /// The other read a version that ends with its append.
    Wr = 2,
    /// It read the version that the other's append ended.
    Rw = 4,
    /// It was completed before the other was invoked.
    Rt = 8,
}

/// Stands in place of the key for an edge of real time.
const NO_KEY: u32 = u32::MAX;

/// An edge.
#[derive(Debug, Clone, Copy)]
pub(super) struct Edge {
    pub(super) from: u32,
    pub(super) to: u32,
    pub(super) why: Why,
    /// The key of the edge, by its place in [`Orders`].
    pub(super) key: u32,
    /// The place in the key's order: of the second append (ww), of the last value read (wr), of the first value not read (rw).
    pub(super) at: u32,
}

pub(super) struct Graph {
    /// How many nodes are operations.
    pub(super) operations: usize,
    /// How many nodes there are.
    pub(super) nodes: usize,
    edges: Vec<Edge>,
    /// The start of each node's edges in `by_source`, and the end of the last node's.
    starts: Vec<u32>,
    by_source: Vec<u32>,
}

impl Graph {
    /// The graph of those operations of `history` that took effect.
    pub(super) fn of(history: &[Operation], orders: &Orders<'_>, took_effect: &[bool]) -> Graph {
        let mut edges = Vec::new();
        for (order, key) in orders.keys.iter().zip(0..) {
            if order.is_order {
                let batches = batches(order);
                add_writes(&batches, key, &mut edges);
                add_reads(order, &batches, key, &mut edges);
            }
        }
        let barriers = add_real_time(history, took_effect, &mut edges);
        Graph::new(history.len(), history.len() + barriers, edges)
    }

    fn new(operations: usize, nodes: usize, edges: Vec<Edge>) -> Graph {
        let mut starts = vec![0; nodes + 1];
        for edge in &edges {
            starts[edge.from as usize + 1] += 1;
        }
        for node in 0..nodes {
            starts[node + 1] += starts[node];
        }
        let mut next = starts.clone();
        let mut by_source = vec![0; edges.len()];
        for (edge, number) in edges.iter().zip(0..) {
            let place = &mut next[edge.from as usize];
            by_source[*place as usize] = number;
            *place += 1;
        }
        Graph { operations, nodes, edges, starts, by_source }
    }

    /// The places of the edges that leave `node`, for [`Graph::edge`].
    pub(super) fn places(&self, node: u32) -> std::ops::Range<u32> {
        self.starts[node as usize]..self.starts[node as usize + 1]
    }

    /// The edge at a place.
    pub(super) fn edge(&self, place: u32) -> &Edge {
        &self.edges[self.by_source[place as usize] as usize]
    }

    /// Whether `node` is an operation, not a barrier.
    pub(super) fn is_operation(&self, node: u32) -> bool {
        (node as usize) < self.operations
    }
}

/// The writers between two [cuts](Order::cuts), each with its place.
type Batch = Vec<(u32, u32)>;

/// The batches of `order` that have writers, each with the place of its end.
fn batches(order: &Order<'_>) -> Vec<(usize, Batch)> {
    let cuts = order.cuts();
    let batch = |ends: &[usize]| -> Batch {
        let places = ends[0]..ends[1];
        places.map(|at| (order.writers[at], at as u32)).filter(|(writer, _)| *writer != NOBODY).collect()
    };
    cuts.windows(2).map(|ends| (ends[1], batch(ends))).filter(|(_, batch)| !batch.is_empty()).collect()
}

fn add_writes(batches: &[(usize, Batch)], key: u32, edges: &mut Vec<Edge>) {
    for pair in batches.windows(2) {
        for (from, _) in &pair[0].1 {
            let others = pair[1].1.iter().filter(|(to, _)| to != from);
            edges.extend(others.map(|&(to, at)| Edge { from: *from, to, why: Why::Ww, key, at }));
        }
    }
}

fn add_reads(order: &Order<'_>, batches: &[(usize, Batch)], key: u32, edges: &mut Vec<Edge>) {
    for (reader, base) in order.reads.iter().filter_map(|read| Some((read.op, read.base?))) {
        let (seen, unseen) = batches.split_at(batches.partition_point(|(end, _)| *end <= base));
        let last_seen = seen.last().into_iter().flat_map(|(_, batch)| batch).filter(|(writer, _)| *writer != reader);
        edges.extend(last_seen.map(|&(from, at)| Edge { from, to: reader, why: Why::Wr, key, at }));
        // The reader's own append already orders everything after it behind the reader.
        let first_unseen = unseen.first().into_iter().flat_map(|(_, batch)| batch).filter(|(writer, _)| *writer != reader);
        edges.extend(first_unseen.map(|&(to, at)| Edge { from: reader, to, why: Why::Rw, key, at }));
    }
}

/// Adds the edges of real time, and returns how many barriers they need.
fn add_real_time(history: &[Operation], took_effect: &[bool], edges: &mut Vec<Edge>) -> usize {
    // Events at the same instant are not ordered, so invocations (false) come first.
    let mut events = Vec::with_capacity(2 * history.len());
    for ((operation, op), _) in history.iter().zip(0_u32..).zip(took_effect).filter(|(_, took_effect)| **took_effect) {
        events.push((operation.invoked, false, op));
        if operation.outcome != Outcome::Unknown {
            events.push((operation.completed, true, op));
        }
    }
    events.sort_unstable();

    let mut barriers = 0;
    let mut completed = Vec::new();
    let mut add = |from, to| edges.push(Edge { from, to, why: Why::Rt, key: NO_KEY, at: 0 });
    for (_, is_completion, op) in events {
        if is_completion {
            completed.push(op);
            continue;
        }
        let barrier = (history.len() + barriers) as u32;
        if !completed.is_empty() {
            if barriers > 0 {
                add(barrier - 1, barrier);
            }
            barriers += 1;
            completed.drain(..).for_each(|before| add(before, barrier));
        }
        if barriers > 0 {
            add((history.len() + barriers - 1) as u32, op);
        }
    }
    barriers
}
