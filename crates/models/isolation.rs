//! A model check of what clients see. It runs plain reads and writes, reads of several keys, snapshots and WATCH against transactions,
//! under every schedule of small worlds. Every history must be strictly serializable. For each rule that these commands follow there is a
//! mutant.
//!
//! Plain commands use both methods that they have. One checks the locks of their own keys. The other relies on the lock set
//! ([`lock_set`](weft_txn::protocol::lock_set)), where clients share one check or one watch. So clients share connections in this case
//! (`pool`), and a client sends one command of its pipeline after another (`window`). Sending, running and answering a request are separate
//! events, because their order decides whether a check covers a read. If a client was told that the outcome of a write is unknown, the
//! write may still take effect later, or never.
//!
//! There are two participants, with keys *a* and *b* at one of them and *c* at the other. The servers are small models of Redis that run
//! the requests weft sends:
//!
//! - The choice of a path, the requests and the reading of their replies come from `txn::protocol` and `txn::one_phase`. So do the steps
//!   of WATCH, of its renewal, and of the attempts to hold keys.
//! - What a shared connection knows of the lock set is `upstream::LockSet` and `upstream::arming`.
//! - The model stands in for the tasks that await replies and call these. A mutant changes what goes in or comes out.
//! - Transactions are the state machines of `txn::state`. A transaction that computes holds its keys first (`exec`). So does one that
//!   watches keys, after an attempt without that (`at_one`, `at_once`) has met a lock (`renewal`).
//!
//! The other model ([`super`]) checks the commit protocol itself, with losses and crashes.
//!
//! EXEC may answer nil only if a watched key was written by a command that was not over when its client began to watch. With expiring
//! leases (`Scenario::leases`) any lock without a record may be taken away at any time. Such watches count as lost, whatever their client is told.
//!
//! The model leaves out:
//!
//! - clusters, where slots move
//! - blocking commands and flushes; conditions together with WATCH; conditions that an expiry meets; watched keys that expire
//! - further attempts of an EXEC that watches nothing and met a lock, or of one that computes and lost its locks
//! - the third try of a snapshot, which is an EXEC that reads
//! - several workers: they meet only at the servers, like clients on connections of their own
//!
//! The largest world of these tests has some 11,000 states, the larger ones of `make model` up to 346,000.
//!
//! Of the protocol's invariants this model checks 3, 4 and 5. Of 6 it checks that no lock is left, and of 7 that values and refusals are
//! true.

mod at_once;
mod at_one;
mod client;
mod conditions;
mod exec;
mod fields;
mod held;
mod history;
mod lock_set;
mod pool;
mod renewal;
mod scripts;
mod server;
mod transaction;
mod usual;
mod watch;
mod window;
mod world;

use stateright::{Checker, HasDiscoveries, Model, Property};
use world::{Act, World};

type Key = &'static str;
const A: Key = "a";
const B: Key = "b";
const C: Key = "c";

/// A write of this value changes nothing: SETNX.
const IN_VAIN: u8 = b'-';

/// A request of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Op {
    /// Reads of one key each, pipelined.
    Reads(&'static [Key]),
    /// One read of several keys of one participant.
    ReadMany(&'static [Key]),
    /// One read of keys of both participants.
    Snapshot(&'static [Key]),
    /// A write at one participant, by script.
    Write(&'static [(Key, u8)]),
    /// A write at one participant that no script can do.
    NativeWrite(&'static [(Key, u8)]),
    /// A key expires, which is a write of 1 that no lock stops. Every deadline is over by then.
    Expire(&'static [(Key, u8)]),
    Watch(&'static [Key]),
    /// A transaction from MULTI to EXEC.
    Exec {
        reads: &'static [Key],
        writes: &'static [(Key, u8)],
    },
    /// A transaction with the condition that each of the `unchanged` keys has its first value. Others set these keys to 1 only.
    ExecIf {
        unchanged: &'static [Key],
        writes: &'static [(Key, u8)],
    },
    /// Adds to the value of the first key that it reads and writes the sum, all under locks that it holds.
    Compute {
        reads: &'static [Key],
        writes: &'static [(Key, u8)],
    },
    /// Reads of one key and writes at one participant, pipelined. They share connections with those of other clients and rely on the lock
    /// set.
    Piped(&'static [Op]),
}

impl Op {
    fn reads(&self) -> &'static [Key] {
        match *self {
            Self::Reads(keys) | Self::ReadMany(keys) | Self::Snapshot(keys) => keys,
            Self::Exec { reads, .. } | Self::Compute { reads, .. } => reads,
            Self::Write(_) | Self::NativeWrite(_) | Self::Expire(_) | Self::Watch(_) | Self::Piped(_) | Self::ExecIf { .. } => &[],
        }
    }

    fn writes(&self) -> &'static [(Key, u8)] {
        match *self {
            Self::Write(writes)
            | Self::NativeWrite(writes)
            | Self::Expire(writes)
            | Self::Exec { writes, .. }
            | Self::ExecIf { writes, .. }
            | Self::Compute { writes, .. } => writes,
            Self::Reads(_) | Self::ReadMany(_) | Self::Snapshot(_) | Self::Watch(_) | Self::Piped(_) => &[],
        }
    }

    /// The parts that have entries of their own in a history.
    fn parts(&self) -> Vec<Self> {
        match *self {
            Self::Reads(keys) => keys.chunks(1).map(Self::Reads).collect(),
            Self::Piped(ops) => ops.to_vec(),
            Self::Watch(_) => Vec::new(),
            op => vec![op],
        }
    }

    fn entries(&self) -> usize {
        match self {
            Self::Reads(keys) => keys.len(),
            Self::Piped(ops) => ops.len(),
            Self::Watch(_) => 0,
            _ => 1,
        }
    }

    /// The kind of connection that it uses; 1 is a leased one.
    fn connection(&self, watching: bool) -> usize {
        match self {
            Self::Reads(_) | Self::ReadMany(_) | Self::Write(_) | Self::Expire(_) => 0,
            Self::Snapshot(_) | Self::NativeWrite(_) | Self::Watch(_) => 1,
            Self::Exec { .. } => usize::from(watching),
            Self::Piped(_) | Self::ExecIf { .. } | Self::Compute { .. } => 0,
        }
    }
}

/// A world to explore.
#[derive(Clone, Copy, Debug)]
struct Scenario {
    /// The requests of each client, one after the other.
    clients: &'static [&'static [Op]],
    /// How many resolvers may be started.
    resolvers: usize,
    /// How often each pool may lose its connection for writes.
    losses: usize,
    /// Whether clients watch the lock set instead of locks.
    by_lock_set: bool,
    /// Whether clients of transactions that only write learn of the decision before commit, by `TXNPENDING`.
    early: bool,
    /// Whether an EXEC that watches keys of several participants prepares at once, as it usually does. Otherwise
    /// it takes its locks first.
    at_once: bool,
    /// Whether leases end: locks without a record may be taken away at any time.
    leases: bool,
    /// Whether leases are renewed while their owner computes.
    renewals: bool,
    /// Whether a server runs all requests that a client has sent together, with no other client's in between.
    in_one_piece: bool,
    /// Whether the keys of conditions may expire before the deadline. Otherwise an expiry means that it has passed.
    short_lives: bool,
    mutants: &'static [Mutant],
}

/// A rule that is left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mutant {
    /// A read checks no lock.
    UncheckedRead,
    /// A read checks the lock after reading.
    ReadBeforeCheck,
    /// A read of several keys checks the locks before it, not in the same step.
    CheckThenRead,
    /// A write checks no lock.
    UncheckedWrite,
    /// Locks are checked before they are watched.
    CheckBeforeWatch,
    /// A snapshot is one checked read at each participant.
    GuardedReadsInParallel,
    /// A snapshot checks no lock.
    UncheckedSnapshot,
    /// A snapshot watches its keys after it has read them.
    ReadBeforeWatch,
    /// A snapshot checks the locks after it has asked its watch.
    LocksAfterWatchEnds,
    /// A snapshot sends its final check to a participant without waiting for the others.
    NoBarrier,
    /// A snapshot reads twice and compares.
    ReadTwice,
    /// Requests after WATCH do not wait for its answers.
    WatchIsNoBarrier,
    /// A WATCH that meets a lock starts over, even if its connection watches other keys.
    WatchAnewAlways,
    /// prepare is not sent on the connection that watches.
    PrepareOutsideOfTheWatch,
    /// prepare checks no lock.
    PrepareIgnoresLocks,
    /// prepare refuses for a condition before it has found the key unlocked.
    ConditionBeforeLocks,
    /// prepare has no deadline although the transaction depends on a key that expires.
    NoDeadline,
    /// prepare accepts a key that may expire before the deadline.
    ShortLifeAccepted,
    /// A late transaction that has taken its locks does not check its conditions again.
    HolderChecksNothing,
    /// Keys that a transaction only reads, watches or checks are not locked.
    NothingShared,
    /// After a read that met a lock, only that read is sent again, not the later ones.
    LaterReadsStay,
    /// prepare joins the lock set in a separate step, after the one that takes the locks.
    LockSetBehindLocks,
    /// A transaction leaves the lock set in a separate step, before commit.
    LockSetBeforeCommit,
    /// A transaction that releases its locks empties the whole lock set.
    LockSetOfOne,
    /// Keys that a transaction only reads or watches do not put it into the lock set.
    LockSetOfWriters,
    /// A lock set check counts for reads that are requested before its answer is known.
    LookUntilAnswered,
    /// A check that found the lock set empty counts for later reads.
    LookForGood,
    /// The connection for writes does not watch the lock set.
    LockSetUnwatched,
    /// The connection for writes is armed whatever its lock set check found.
    ArmedWhateverFound,
    /// It stays armed although it was lost.
    ArmedForGood,
    /// A batch of writes is sent before the previous one was answered.
    BatchUnderBatch,
    /// A batch of writes is sent although the previous one was refused.
    BatchBehindRefused,
    /// Writes are sent again when their connection was lost before it answered.
    SentAgainInDoubt,
    /// A client's next command is sent whatever it has in flight.
    NothingWaits,
    /// EXEC answers nil whenever it meets a lock.
    LockCountsAsNil,
    /// Shared locks that stand in for a watch are released before the keys are watched again.
    SharedGivenBackEarly,
    /// They are kept while the client waits for the lock that it met.
    SharedWhileItWaits,
    /// EXEC does not ask what the owner of an exclusive lock has done to a watched key.
    OwnerNotAsked,
    /// prepare does not require the locks that its transaction holds.
    HoldTakenForGranted,
    /// A transaction does not check that it still has its locks at participants where it prepares nothing.
    LocksTakenForGranted,
    /// It does not check that it is still in the lock set there.
    LockSetTakenForGranted,
    /// A renewal takes locks again that were taken away.
    RenewalTakesAnew,
    /// Locks on keys that are only read or watched are released before all locks are taken.
    SharedForAMoment,
    /// The watches are checked before the locks are taken.
    WatchesAskedFirst,
    /// A transaction reads the keys from which it computes before it holds them.
    ReadBeforeHold,
    /// WATCH does not wait for the transactions that have locks on its keys.
    WatchIgnoresLocks,
    /// WATCH checks locks after it watches.
    WatchBeforeLook,
    /// A prepare that meets a lock leaves no shared locks on the watched keys.
    RefusedWithoutShares,
    /// An abort releases locks on watched keys, which are not watched again.
    AbortedWithoutRenewal,
    /// They are watched again only when the abort was sent.
    AbortedBeforeRenewal,
    /// Shared locks stay when the client is told nil because of another participant.
    SharesLeftBehind,
    /// prepare yields to shared locks although its transaction holds the keys.
    HolderGivesWay,
    /// An attempt that has asked all participants at once waits while it holds keys.
    WaitsOutOfOrder,
}

impl Scenario {
    fn has(&self, mutant: Mutant) -> bool {
        self.mutants.contains(&mutant)
    }
}

impl Model for Scenario {
    type State = World;
    type Action = Act;

    fn init_states(&self) -> Vec<World> {
        vec![World::new(self)]
    }

    fn actions(&self, world: &World, actions: &mut Vec<Act>) {
        if world.explained {
            world.possible(self, actions);
        }
    }

    fn next_state(&self, world: &World, act: Act) -> Option<World> {
        let mut next = world.clone();
        next.perform(self, act);
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(SERIALIZABLE, |scenario: &Self, world: &World| {
                world.explained && (!world.is_quiet(scenario) || world.end_is_explained())
            }),
            Property::always(
                "invariant 3: locks exclude each other, and go before their transaction is over",
                |_: &Self, world: &World| world.locks_exclude(),
            ),
            Property::always("invariant 4: no plain write between prepare and commit", |_: &Self, world: &World| {
                world.servers.iter().all(|server| !server.trespassed)
            }),
            Property::always(NIL, |_: &Self, world: &World| world.nil_is_true),
            Property::always("the lock set names all who hold locks", |scenario: &Self, world: &World| {
                world.lock_sets_name_owners(scenario)
            }),
            Property::always(UNLOCKED, |scenario: &Self, world: &World| {
                scenario.leases || !world.is_quiet(scenario) || world.is_unlocked()
            }),
            Property::always(ANSWERED, |scenario: &Self, world: &World| !world.is_quiet(scenario) || world.is_over(scenario)),
            Property::sometimes("all of it can take effect", |_: &Self, world: &World| world.history.is_full()),
        ]
    }
}

/// This includes invariant 5 (a watched key still has the value that its client read) and, of invariant 7, that clients get true answers.
const SERIALIZABLE: &str = "every history is strictly serializable";

/// The other half of invariant 5.
const NIL: &str = "EXEC answers nil only if a watched key was written since";

const ANSWERED: &str = "whoever asks is answered";

const UNLOCKED: &str = "invariant 6: whoever is heard out leaves no lock";

const TRANSFER: Op = Op::Exec { reads: &[], writes: &[(A, b'1'), (C, b'1')] };

const READS: &[&[Op]] = &[&[TRANSFER], &[Op::Reads(&[C]), Op::Reads(&[A])]];
const READS_OF_TWO: &[&[Op]] = &[&[TRANSFER], &[Op::Reads(&[C]), Op::Reads(&[A])], &[Op::Reads(&[A]), Op::Reads(&[C])]];
const READS_OF_SEVERAL_KEYS: &[&[Op]] =
    &[&[TRANSFER], &[Op::ReadMany(&[A, B])], &[Op::Reads(&[C]), Op::Write(&[(B, b'2')]), Op::ReadMany(&[A, B])]];
const PIPELINED_READS: &[&[Op]] = &[&[TRANSFER], &[Op::Reads(&[A, B])], &[Op::Write(&[(B, b'2')]), Op::Reads(&[C])]];
const WRITES: &[&[Op]] = &[&[TRANSFER], &[Op::Reads(&[C]), Op::Write(&[(A, b'2')])], &[Op::Reads(&[A])]];
const NATIVE_WRITES: &[&[Op]] = &[&[TRANSFER], &[Op::NativeWrite(&[(A, b'2'), (B, b'2')])], &[Op::Reads(&[C]), Op::Reads(&[B])]];
const SNAPSHOTS: &[&[Op]] = &[&[TRANSFER], &[Op::Snapshot(&[A, C])]];
const SNAPSHOTS_AMONG_ALL: &[&[Op]] = &[&[TRANSFER], &[Op::Snapshot(&[A, C])], &[Op::Write(&[(A, b'2')])]];
const SNAPSHOTS_OF_WRITES: &[&[Op]] = &[
    &[Op::Snapshot(&[A, C])],
    &[
        Op::Write(&[(A, b'1')]),
        Op::Write(&[(C, b'1')]),
        Op::Write(&[(C, b'0')]),
        Op::Write(&[(A, b'0')]),
        Op::Write(&[(A, b'1')]),
        Op::Write(&[(C, b'1')]),
    ],
];
/// Each reads what the other writes.
const SKEW: &[&[Op]] = &[&[Op::Exec { reads: &[A], writes: &[(C, b'1')] }], &[Op::Exec { reads: &[C], writes: &[(A, b'2')] }]];
const WATCHED_ELSEWHERE: &[&[Op]] =
    &[&[Op::Watch(&[A]), Op::Reads(&[A]), Op::Exec { reads: &[], writes: &[(C, b'1')] }], &[Op::Write(&[(A, b'2')]), Op::Reads(&[C])]];
const WATCHED_IN_A_TRANSFER: &[&[Op]] = &[&[Op::Watch(&[A]), Op::Reads(&[A]), Op::Exec { reads: &[], writes: &[(C, b'2')] }], &[TRANSFER]];
const WATCHED_AT_BOTH: &[&[Op]] = &[
    &[Op::Watch(&[A, C]), Op::Reads(&[A, C]), Op::Exec { reads: &[], writes: &[(A, b'1')] }],
    &[Op::Write(&[(C, b'2')]), Op::Reads(&[A])],
];
const WATCHED_ONE_BY_ONE: &[&[Op]] = &[
    &[Op::Watch(&[A]), Op::Reads(&[A]), Op::Watch(&[B]), Op::Reads(&[B]), Op::Exec { reads: &[], writes: &[(B, b'1')] }],
    &[Op::Exec { reads: &[], writes: &[(B, b'2'), (C, b'2')] }],
    &[Op::Write(&[(A, b'3')])],
];
const WATCH_LOOPS: &[&[Op]] = &[
    &[Op::Watch(&[A]), Op::Reads(&[A]), Op::Exec { reads: &[], writes: &[(A, b'1'), (C, b'1')] }],
    &[Op::Watch(&[A]), Op::Reads(&[A]), Op::Exec { reads: &[], writes: &[(A, b'2'), (B, b'2')] }],
];

const fn of(clients: &'static [&'static [Op]]) -> Scenario {
    Scenario {
        clients,
        resolvers: 0,
        losses: 0,
        short_lives: false,
        by_lock_set: false,
        early: false,
        at_once: false,
        leases: false,
        renewals: false,
        in_one_piece: false,
        mutants: &[],
    }
}

fn must_hold(scenario: Scenario) {
    let checker = scenario.checker().spawn_bfs().join();
    println!("{} states: {scenario:?}", checker.unique_state_count());
    checker.assert_properties();
}

fn must_break(scenario: Scenario) {
    must_break_rule(scenario, SERIALIZABLE);
}

fn must_break_rule(scenario: Scenario, rule: &'static str) {
    let checker = scenario.checker().finish_when(HasDiscoveries::AnyOf([rule].into())).spawn_bfs().join();
    let states = checker.unique_state_count();
    println!("{:?}: {states} states, {:?}", scenario.mutants, checker.discoveries().keys());
    assert!(checker.discoveries().contains_key(rule), "{scenario:?} goes unnoticed in {states} states");
}

#[test]
fn reads_see_all_of_a_transaction_or_nothing() {
    must_hold(of(READS_OF_TWO));
    must_hold(of(READS_OF_SEVERAL_KEYS));
}

#[test]
fn pipelined_reads_keep_their_order() {
    must_hold(of(PIPELINED_READS));
}

#[test]
fn writes_stay_out_of_transactions() {
    must_hold(of(WRITES));
    must_hold(of(NATIVE_WRITES));
}

#[test]
fn snapshots_are_of_one_moment() {
    must_hold(of(SNAPSHOTS_AMONG_ALL));
    must_hold(of(SNAPSHOTS_OF_WRITES));
}

#[test]
fn the_lock_set_is_watched_in_place_of_many_locks() {
    must_hold(Scenario { by_lock_set: true, ..of(NATIVE_WRITES) });
    must_break(Scenario { by_lock_set: true, mutants: &[Mutant::LockSetBehindLocks], ..of(NATIVE_WRITES) });
}

#[test]
fn what_is_watched_has_not_changed() {
    for clients in [WATCHED_ELSEWHERE, WATCHED_IN_A_TRANSFER, WATCHED_AT_BOTH, WATCHED_ONE_BY_ONE, WATCH_LOOPS] {
        must_hold(of(clients));
    }
}

#[test]
fn transactions_that_read_what_others_write() {
    must_hold(of(SKEW));
}

#[test]
fn a_resolver_in_the_middle_of_it() {
    for clients in [READS, SNAPSHOTS, WATCHED_ELSEWHERE, SKEW] {
        must_hold(Scenario { resolvers: 1, ..of(clients) });
    }
}

/// A client learns of the decision before commit. Any request after that, its own included, meets the locks or sees the new values.
#[test]
fn clients_are_told_when_it_is_decided() {
    let itself: &[&[Op]] = &[&[TRANSFER, Op::Reads(&[C]), Op::Write(&[(A, b'3')])], &[Op::Reads(&[C]), Op::Reads(&[A])]];
    for clients in [READS_OF_TWO, READS_OF_SEVERAL_KEYS, PIPELINED_READS, WRITES, NATIVE_WRITES, SNAPSHOTS_AMONG_ALL, itself] {
        must_hold(Scenario { early: true, ..of(clients) });
    }
    for clients in [READS, SNAPSHOTS, WATCHED_ELSEWHERE] {
        must_hold(Scenario { early: true, resolvers: 1, ..of(clients) });
    }
}

/// `make model` runs it.
#[test]
#[ignore = "minutes"]
fn larger_worlds() {
    must_hold(of(&[&[TRANSFER], &[Op::Snapshot(&[A, C])], &[Op::Write(&[(A, b'2')]), Op::Reads(&[C])]]));
    must_hold(Scenario { resolvers: 1, ..of(READS_OF_TWO) });
}

#[test]
fn each_rule_is_needed() {
    use Mutant::*;
    let table: &[(&[&[Op]], &[Mutant])] = &[
        (READS, &[UncheckedRead]),
        (READS, &[ReadBeforeCheck]),
        (READS_OF_SEVERAL_KEYS, &[CheckThenRead]),
        (PIPELINED_READS, &[LaterReadsStay]),
        (WRITES, &[UncheckedWrite]),
        (NATIVE_WRITES, &[CheckBeforeWatch]),
        (SNAPSHOTS, &[GuardedReadsInParallel]),
        (SNAPSHOTS, &[UncheckedSnapshot]),
        (SNAPSHOTS, &[ReadBeforeWatch]),
        (SNAPSHOTS, &[LocksAfterWatchEnds]),
        (SNAPSHOTS, &[NoBarrier]),
        (SNAPSHOTS_OF_WRITES, &[ReadTwice]),
        (SKEW, &[NothingShared]),
        (SKEW, &[PrepareIgnoresLocks]),
        (WATCHED_IN_A_TRANSFER, &[NothingShared]),
        (WATCH_LOOPS, &[PrepareOutsideOfTheWatch]),
        (WATCHED_AT_BOTH, &[WatchIsNoBarrier]),
        (WATCHED_ONE_BY_ONE, &[WatchAnewAlways]),
    ];
    for &(clients, mutants) in table {
        must_break(Scenario { mutants, ..of(clients) });
    }
}
