//! The work that suits each optimization best, chosen by its trigger: data only.

use crate::operation::Step::{Exec, Get, MGet, Multi, Set};
use crate::operation::{A, B, Draw, Operation, Step, TRANSFER, WATCH_LOOP};

/// What the clients do, and where.
pub(super) struct Work {
    pub(super) title: &'static str,
    pub(super) is_cluster: bool,
    pub(super) operation: Operation,
    /// The numbers of wefts, each with the number of clients in all.
    pub(super) sizes: [(usize, usize); 2],
    pub(super) kind: Kind,
}

/// What surrounds the operation, and which figure counts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Plain,
    /// The operations are long, and so is the window.
    Long,
    /// A round trip to a shard takes a millisecond more.
    Distant,
    /// Other clients read a large value all the time.
    BesideLargeReplies,
    /// There is no operation: clients watch a key and stay idle, until the server has no connection left.
    IdleWatches,
}

impl Kind {
    /// The length of its window, if a usual one has `seconds`.
    pub(super) fn stretch(self, seconds: f64) -> f64 {
        if matches!(self, Self::Long | Self::BesideLargeReplies) { seconds * 4.0 } else { seconds }
    }

    /// The unit of the figure.
    pub(super) fn unit(self) -> &'static str {
        match self {
            Self::Plain | Self::Long | Self::Distant => "operations in a second",
            Self::BesideLargeReplies => "p99 in µs",
            Self::IdleWatches => "watches that held",
        }
    }
}

/// The works for the optimization called `name`.
pub(super) fn suiting(name: &str) -> Vec<Work> {
    let gets = || work("GET, pipelines of 16", &[&[Get(A)]], Draw::TwoShards).pipelined();
    let sets = || work("SET, pipelines of 16", &[&[Set(A)]], Draw::TwoShards).pipelined();
    let hot_pair = || work("transfer between the same two keys", TRANSFER, Draw::HotPair);
    let many = |title, count| {
        let steps: Vec<Step> = [Multi].into_iter().chain((0..count).map(Set)).chain([Exec]).collect();
        Work { sizes: [(1, 1), (FLEET, FLEET)], ..work(title, &[&steps], Draw::Apart(3)).in_cluster() }
    };
    match name {
        "gate" => vec![gets(), sets()],
        "runs" => vec![sets().in_cluster()],
        "tracked_reads" => vec![gets().in_cluster()],
        "overtaking" => vec![Work { kind: Kind::BesideLargeReplies, ..work("GET beside large replies", &[&[Get(A)]], Draw::TwoShards) }],
        "corking" => vec![gets(), gets().in_cluster()],
        "shared_snapshots" => {
            let reads = |shards| work("MGET of ten keys", &[&[MGet(10)]], Draw::Apart(shards));
            vec![reads(2), reads(3).in_cluster()]
        }
        "groups" => vec![hot_pair()],
        "ordered_first" => {
            [hot_pair(), work("transfer from the same key", TRANSFER, Draw::HotKey)].map(|work| work.first(2, CLIENTS)).into()
        }
        "bundles" => vec![many("MULTI of 100 SETs", 100)],
        "anchors" => vec![Work { kind: Kind::Long, ..many("MULTI of 1,000 SETs", 1000) }],
        "watch_turns" => vec![work("WATCH loop on the same two keys", WATCH_LOOP, Draw::HotPair)],
        "parking" => {
            let sizes = [(1, WATCHERS), (FLEET, WATCHERS)];
            vec![Work { kind: Kind::IdleWatches, sizes, ..work("idle watches, maxclients 600", &[], Draw::TwoShards) }]
        }
        _ => Vec::new(),
    }
}

/// The work that every optimization is measured on.
pub(super) fn transfer(is_cluster: bool) -> Work {
    Work { is_cluster, ..work("transfer", TRANSFER, Draw::TwoShards) }
}

/// The labels of `weft_ways_total` that count the optimization called `name`.
pub(super) fn counters(name: &str) -> &'static [&'static str] {
    match name {
        "gate" => &["gated_read", "batched_write"],
        "runs" => &["run"],
        "tracked_reads" => &["tracked_read"],
        "overtaking" => &["overtaking"],
        "corking" => &["corking"],
        "shared_snapshots" => &["shared_snapshot"],
        "groups" => &["group"],
        "ordered_first" => &["ordered_first"],
        "bundles" => &["prepare_bundled", "commit_bundled"],
        "anchors" => &["anchors"],
        "watch_turns" => &["watch_turn"],
        "parking" => &["parked_watch"],
        _ => &[],
    }
}

fn work(title: &'static str, hops: &[&[Step]], draw: Draw) -> Work {
    let operation = Operation { hops: hops.iter().map(|hop| hop.to_vec()).collect(), pipeline: 1, draw };
    Work { title, is_cluster: false, operation, sizes: [(1, CLIENTS), (FLEET, CLIENTS)], kind: Kind::Plain }
}

impl Work {
    fn in_cluster(self) -> Self {
        Self { is_cluster: true, ..self }
    }

    fn pipelined(self) -> Self {
        Self { operation: Operation { pipeline: 16, ..self.operation }, ..self }
    }

    /// The same with another first size.
    fn first(self, wefts: usize, clients: usize) -> Self {
        Self { sizes: [(wefts, clients), self.sizes[1]], ..self }
    }
}

/// A fleet of sidecars, with three clients each.
const FLEET: usize = 16;
const CLIENTS: usize = 48;
const WATCHERS: usize = 900;
