//! The work that suits each optimization best, chosen by its trigger: data only.

use crate::operation::Step::{AddJob, Eval, EvalSha, Exec, Get, MGet, Multi, QueuedGet, Set, StampJob};
use crate::operation::{A, B, Draw, Operation, Step, TRANSFER, WATCH_LOOP};

/// What the clients do, and where.
pub(super) struct Work {
    pub(super) title: &'static str,
    pub(super) is_cluster: bool,
    /// The value of `pipeline_order`.
    pub(super) order: &'static str,
    pub(super) operation: Operation,
    /// Operations that take its place at random, each with its part in percent.
    pub(super) mixed: Vec<(usize, Operation)>,
    pub(super) wefts: usize,
    /// Of all wefts together.
    pub(super) clients: usize,
    pub(super) kind: Kind,
}

/// What surrounds the operation, and which figure counts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Plain,
    /// A round trip to a shard takes a millisecond more.
    Distant,
    /// As `Distant`, but the figure is the latency of the slowest operation, which is the first to time out.
    LongestWait,
    /// Other clients read a large value all the time.
    BesideLargeReplies,
    /// There is no operation: clients watch a key and stay idle, until the server has no connection left.
    IdleWatches,
}

impl Kind {
    /// The unit of the figure.
    pub(super) fn unit(self) -> &'static str {
        match self {
            Self::Plain | Self::Distant => "operations in a second",
            Self::LongestWait => "longest wait in ms",
            Self::BesideLargeReplies => "p99 in µs",
            Self::IdleWatches => "watches that held",
        }
    }
}

/// The works for the optimization called `name`.
pub(super) fn suiting(name: &str) -> Vec<Work> {
    let gets = || work("GET, pipelines of 16", &[&[Get(A)]], Draw::TwoShards).pipelined(16).ordered("none");
    let sets = || work("SET, pipelines of 16", &[&[Set(A)]], Draw::TwoShards).pipelined(16).ordered("none");
    let hot_pair = || work("transfer between the same two keys", TRANSFER, Draw::HotPair);
    let many = |title, count| {
        let steps: Vec<Step> = [Multi].into_iter().chain((0..count).map(Set)).chain([Exec]).collect();
        work(title, &[&steps], Draw::Apart(3)).in_cluster().through(1, 1)
    };
    let one_connection = |title, step, draw| work(title, &[&[step]], draw).pipelined(64).through(1, 1).distant();
    match name {
        "gate" => vec![gets(), sets()],
        "runs" => vec![sets().in_cluster()],
        "overtaking" => vec![Work { kind: Kind::BesideLargeReplies, ..work("GET beside large replies", &[&[Get(A)]], Draw::TwoShards) }],
        "shared_snapshots" => vec![work("MGET of ten keys", &[&[MGet(10)]], Draw::Apart(3))],
        "groups" => vec![hot_pair()],
        "script_groups" => vec![
            work("a script's transfer between the same two keys, 1 ms away", &[&[Eval]], Draw::HotPair).distant(),
            work("scripts' transfers with one key in common, 1 ms away", &[&[Eval]], Draw::HotKey).through(2, CLIENTS).distant(),
            one_connection("64 scripts' transfers in flight, 1 ms away", Eval, Draw::Apart(2)),
        ],
        "bundles" => vec![many("MULTI of 100 SETs", 100)],
        "anchors" => vec![many("MULTI of 1,000 SETs", 1000)],
        "watch_at_once" => vec![
            work("WATCH loop across shards", WATCH_LOOP, Draw::Apart(2)),
            work("WATCH loop across shards, 1 ms away", WATCH_LOOP, Draw::Apart(2)).through(1, 1).distant(),
        ],
        "watch_turns" => vec![work("WATCH loop on the same two keys", WATCH_LOOP, Draw::HotPair)],
        "parking" => {
            let watches = work("idle watches, maxclients 600", &[], Draw::TwoShards).through(1, WATCHERS);
            vec![Work { kind: Kind::IdleWatches, ..watches }]
        }
        "chains" => vec![one_connection("64 scripts of one key in flight, 1 ms away", EvalSha(A), Draw::HotKey)],
        "lasting_batons" => vec![one_connection("64 unproven scripts that read the clock in flight, 1 ms away", StampJob, Draw::HotKey)],
        "held_pipelines" => vec![one_connection("64 scripts of a key each in flight, 1 ms away", EvalSha(A), Draw::Apart(3))],
        "shared_holds" => {
            let sets = || work("SET, pipelines of 16", &[&[Set(A)]], Draw::Apart(3)).pipelined(16);
            vec![sets(), sets().in_cluster()]
        }
        "lock_ahead" => {
            let steps = [Get(0), EvalSha(1), EvalSha(2), EvalSha(3), EvalSha(4), EvalSha(5)];
            vec![work("a pipeline of a GET and five scripts, 1 ms away", &[&steps], Draw::Apart(3)).through(1, 1).distant()]
        }
        "repeats_together" => {
            let sets = work("pipelines of 64 SETs on 200 keys, beside transactions, 1 ms away", &[&[Set(A)]], Draw::FewKeys);
            vec![sets.pipelined(64).ordered("none").beside(80, TWO_SETS).through(2, 8).distant()]
        }
        "convoys" => {
            let sets = |title| work(title, &[&[Set(A)]], Draw::HotKey).longest_wait();
            vec![
                sets("SET of one key, 5 % transactions that write it, 1 ms away").beside(5, TWO_SETS).through(2, CLIENTS),
                sets("SET of one key, 50 % transactions that read it, 1 ms away").beside(50, READ_AND_SET).through(2, 4 * CLIENTS),
            ]
        }
        "turnstiles" => {
            let readers = work("transactions that read one key, 5 % SETs of it, 1 ms away", READ_AND_SET, Draw::HotKey);
            vec![readers.beside(5, &[&[Set(A)]]).through(4, CLIENTS).longest_wait()]
        }
        "proofs" => vec![work("a queue's script under one hash tag", &[&[AddJob]], Draw::TwoShards)],
        "direct_calls" => {
            let limiter = |title| work(title, &[&[EvalSha(A)]], Draw::TwoShards);
            vec![
                limiter("a rate limiter's script"),
                limiter("the same in pipelines of 16, `pipeline_order: none`").pipelined(16).ordered("none"),
            ]
        }
        _ => Vec::new(),
    }
}

/// The labels of `weft_ways_total` that count the optimization called `name`.
pub(super) fn counters(name: &str) -> &'static [&'static str] {
    match name {
        "gate" => &["gated_read", "batched_write"],
        "runs" => &["run"],
        "overtaking" => &["overtaking"],
        "shared_snapshots" => &["shared_snapshot"],
        "groups" => &["group"],
        "script_groups" => &["script_group"],
        "bundles" => &["prepare_bundled", "commit_bundled"],
        "anchors" => &["anchors"],
        "watch_at_once" => &["watch_at_once"],
        "watch_turns" => &["watch_turn"],
        "parking" => &["parked_watch"],
        "chains" => &["chain"],
        "lasting_batons" => &["lasting_baton"],
        "held_pipelines" => &["held_pipeline"],
        "shared_holds" => &["shared_hold"],
        "lock_ahead" => &["lock_ahead"],
        "repeats_together" => &["repeated_together"],
        "convoys" => &["convoy"],
        "turnstiles" => &["turnstile"],
        "proofs" => &["proven_call"],
        "direct_calls" => &["direct_call"],
        _ => &[],
    }
}

fn work(title: &'static str, hops: &[&[Step]], draw: Draw) -> Work {
    Work {
        title,
        is_cluster: false,
        order: "all",
        operation: Operation::new(hops, draw),
        mixed: Vec::new(),
        wefts: 1,
        clients: CLIENTS,
        kind: Kind::Plain,
    }
}

impl Work {
    fn in_cluster(self) -> Self {
        Self { is_cluster: true, ..self }
    }

    fn ordered(self, order: &'static str) -> Self {
        Self { order, ..self }
    }

    fn distant(self) -> Self {
        Self { kind: Kind::Distant, ..self }
    }

    fn longest_wait(self) -> Self {
        Self { kind: Kind::LongestWait, ..self }
    }

    fn pipelined(self, pipeline: usize) -> Self {
        Self { operation: Operation { pipeline, ..self.operation }, ..self }
    }

    /// The same, but `percent` of the operations are `hops`, on the same keys.
    fn beside(self, percent: usize, hops: &[&[Step]]) -> Self {
        Self { mixed: vec![(percent, Operation::new(hops, self.operation.draw))], ..self }
    }

    fn through(self, wefts: usize, clients: usize) -> Self {
        Self { wefts, clients, ..self }
    }
}

const READ_AND_SET: &[&[Step]] = &[&[Multi, QueuedGet(A), Set(B), Exec]];
const TWO_SETS: &[&[Step]] = &[&[Multi, Set(A), Set(B), Exec]];

const CLIENTS: usize = 48;
const WATCHERS: usize = 900;
