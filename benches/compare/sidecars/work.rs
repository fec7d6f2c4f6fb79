//! What the clients of sidecars do: data only.

use crate::operation::Step::{Eval, Get, MGet, MSet, Multi, Set};
use crate::operation::{A, CHECKED_TRANSFER, Draw, Operation, Step, TRANSFER, WATCH_LOOP};

/// A row of the tables.
pub(super) struct Work {
    pub(super) name: &'static str,
    pub(super) title: &'static str,
    pub(super) operation: Operation,
    /// Other operations, each with its part in percent.
    pub(super) mixed: Vec<(usize, Operation)>,
    /// The value of `transactions.multi_key`.
    pub(super) multi_key: &'static str,
    /// From how many keys the clients draw.
    pub(super) keys: u32,
}

impl Work {
    /// Redis has no conditions on EXEC.
    pub(super) fn suits_server(&self) -> bool {
        !self.operation.hops.iter().any(|hop| hop.contains(&Step::ExecIfCovered))
    }

    /// The peers have no transaction and no script over shards.
    pub(super) fn suits_peers(&self) -> bool {
        let operations = self.mixed.iter().map(|(_, operation)| operation).chain([&self.operation]);
        !operations.flat_map(|operation| operation.hops.iter().flatten()).any(|step| matches!(step, Multi | Eval))
    }
}

/// All works.
pub(super) fn all() -> Vec<Work> {
    let any = |hops: &[&[Step]]| Operation::new(hops, Draw::TwoShards);
    let ten = |step: fn(usize) -> Step| Operation { draw: Draw::Apart(3), ..any(&[&[step(10)]]) };
    let work = |name, title, operation| Work { name, title, operation, mixed: Vec::new(), multi_key: "atomic", keys: KEYS };
    let split = |name, title, operation| Work { multi_key: "split", ..work(name, title, operation) };
    vec![
        work("get", "GET", any(&[&[Get(A)]])),
        work("set", "SET", any(&[&[Set(A)]])),
        work("mget", "MGET", ten(MGet)),
        work("mset", "MSET", ten(MSet)),
        split("mget-split", "MGET, split", ten(MGet)),
        split("mset-split", "MSET, split", ten(MSet)),
        work("transfer", "transfer in MULTI", any(TRANSFER)),
        work("checked", "transfer with conditions", any(CHECKED_TRANSFER)),
        work("watch", "transfer by a WATCH loop", any(WATCH_LOOP)),
        work("script", "transfer by a script", any(&[&[Eval]])),
        mixture("mix-0", "four GETs to one SET", 0),
        mixture("mix-5", "the same with 5 % transfers", 5),
    ]
}

/// Transfers between two shards, among plain commands of which a fifth are SETs and the rest GETs.
pub(super) fn mixture(name: &'static str, title: &'static str, transfer_percent: usize) -> Work {
    let any = |hops: &[&[Step]]| Operation::new(hops, Draw::TwoShards);
    let set_percent = (100 - transfer_percent).div_ceil(5);
    let mut mixed = vec![(set_percent, any(&[&[Set(A)]]))];
    if transfer_percent > 0 {
        mixed.push((transfer_percent, any(TRANSFER)));
    }
    Work { name, title, operation: any(&[&[Get(A)]]), mixed, multi_key: "atomic", keys: KEYS }
}

/// Enough that clients seldom meet, and few enough to write them before each window.
pub(super) const KEYS: u32 = 20_000;
