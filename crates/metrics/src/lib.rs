//! weft's own counters, for INFO and for Prometheus.
//!
//! The counters are one list of rows with name and labels, and no label ever contains a client's data. Each worker counts in cells of its
//! own that no other thread writes, so counting is a plain addition. A [`Snapshot`] sums them. Gauges are differences of two counters, so
//! that there is no third cell that could disagree.

mod calls;
mod doubts;
mod hot_keys;
mod latency;
mod limit;
mod seldom;
mod shards;
mod throughput;

use std::collections::BTreeMap;
use std::ops::Index;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

pub use calls::Joined;
use calls::{Calls, Tally};
pub use doubts::{Doubts, Losses};
use hot_keys::{History, Sketches};
pub use hot_keys::{HotKey, HotKeys, Ranking, SampledKey};
pub use latency::{Latency, ONE_IN, Timed, is_sampled};
pub use limit::Limit;
pub use seldom::Seldom;
pub use shards::{Failure, Health, ShardMetrics};
use throughput::Gauge;
pub use throughput::Throughput;

/// All counters of the process.
#[derive(Debug, Default)]
pub struct Metrics {
    workers: Mutex<Vec<Arc<WorkerMetrics>>>,
    gauge: Mutex<Gauge>,
    /// The counters at the last reset. INFO shows the difference.
    reset: Mutex<Option<Snapshot>>,
    /// How many of the workers' extra lock lookups the shards' statistics no longer contain.
    forgotten_lookups: AtomicU64,
    hot_keys: Mutex<History>,
    doubts: Mutex<Doubts>,
    /// The shards that are not healthy: the worker that has found so, the shard's name, and its state.
    unhealthy: Mutex<Vec<(usize, String, Health)>>,
}

impl Metrics {
    /// Cells for one more thread that counts.
    pub fn worker(&self) -> Arc<WorkerMetrics> {
        let worker = Arc::new(WorkerMetrics::default());
        lock(&self.workers).push(Arc::clone(&worker));
        worker
    }

    /// The sums over all workers. Counters are read one after the other. A sum may miss events that happen meanwhile, but never has extra
    /// ones.
    pub fn snapshot(&self) -> Snapshot {
        let mut values = [0u64; Counter::COUNT];
        for worker in lock(&self.workers).iter() {
            for (value, cell) in values.iter_mut().zip(&worker.cells) {
                *value = value.wrapping_add(cell.load(Ordering::Relaxed));
            }
        }
        Snapshot { values, throughput: lock(&self.gauge).throughput(), doubts: *lock(&self.doubts) }
    }

    /// Notes what the last look at the shards has found.
    pub fn set_doubts(&self, doubts: Doubts) {
        *lock(&self.doubts) = doubts;
    }

    /// Like [`snapshot`](Self::snapshot), counted since the last [`reset`](Self::reset).
    pub fn since_reset(&self) -> Snapshot {
        let mut snapshot = self.snapshot();
        if let Some(reset) = &*lock(&self.reset) {
            snapshot.values.iter_mut().zip(&reset.values).for_each(|(value, before)| *value = value.wrapping_sub(*before));
        }
        snapshot
    }

    /// Restarts the counters of INFO. Those that Prometheus reads continue, because they must never decrease.
    pub fn reset(&self) {
        *lock(&self.reset) = Some(self.snapshot());
        lock(&self.workers).iter().for_each(|worker| *lock(&worker.calls) = Calls::default());
        self.forgotten_lookups.fetch_max(self.extra_lock_lookups(), Ordering::Relaxed);
    }

    /// How many locks the [lock checks](WorkerMetrics::count_lock_check) of this process have named, beside the first of each.
    pub fn extra_lock_lookups(&self) -> u64 {
        lock(&self.workers).iter().map(|worker| worker.extra_lock_lookups.load(Ordering::Relaxed)).sum()
    }

    /// The shards' `misses` without those of `lookups`, an earlier result of [`extra_lock_lookups`](Self::extra_lock_lookups).
    ///
    /// A shard that restarts forgets its misses. Lookups that exceed `misses` are therefore written off, or they would hide later misses.
    pub fn without_lock_lookups(&self, misses: u64, lookups: u64) -> u64 {
        let excess = lookups.saturating_sub(misses);
        let forgotten = self.forgotten_lookups.fetch_max(excess, Ordering::Relaxed).max(excess);
        misses - lookups.saturating_sub(forgotten)
    }

    /// The calls that [`count_call`](WorkerMetrics::count_call) has counted for each command since the last reset.
    pub fn calls(&self) -> BTreeMap<&'static str, u64> {
        self.sums(|calls| &calls.made)
    }

    /// The tries that [`count_try`](WorkerMetrics::count_try) has counted for each command since the last reset.
    pub fn tries(&self) -> BTreeMap<&'static str, u64> {
        self.sums(|calls| &calls.tried)
    }

    /// How often each error code was answered since the last reset, without zeros.
    pub fn errors(&self) -> BTreeMap<String, u64> {
        let counters = self.since_reset();
        let known = counters.errors().filter(|(code, _)| Some(*code) != Counter::ErrorOther.error_code());
        let mut sums = BTreeMap::from_iter(known.map(|(code, count)| (code.to_owned(), count)));
        for worker in lock(&self.workers).iter() {
            for (code, count) in &lock(&worker.calls).other_errors {
                *sums.entry(code.clone()).or_default() += count;
            }
        }
        sums
    }

    /// How many calls of each command have crossed shards. A reset leaves them.
    pub fn cross_shard_calls(&self) -> BTreeMap<&'static str, u64> {
        let mut sums = BTreeMap::new();
        for worker in lock(&self.workers).iter() {
            lock(&worker.cross_shard_calls).add_to(&mut sums);
        }
        sums
    }

    /// The commands that were sent to shards as MSETs since the last reset.
    pub fn joined(&self) -> Joined {
        lock(&self.workers).iter().map(|worker| lock(&worker.calls).joined).sum()
    }

    /// The histograms of one family, by their names.
    pub fn latencies(&self, timed: Timed) -> BTreeMap<&'static str, Latency> {
        let mut sums: BTreeMap<&'static str, Latency> = BTreeMap::new();
        for worker in lock(&self.workers).iter() {
            lock(&worker.latencies[timed as usize]).iter().for_each(|(name, latency)| sums.entry(*name).or_default().merge(latency));
        }
        sums
    }

    fn sums(&self, of: impl Fn(&Calls) -> &Tally) -> BTreeMap<&'static str, u64> {
        let mut sums = BTreeMap::new();
        for worker in lock(&self.workers).iter() {
            of(&lock(&worker.calls)).add_to(&mut sums);
        }
        sums
    }

    /// Takes a sample for the figures per second. Called ten times a second by one thread.
    pub fn sample(&self, now: Instant) {
        let snapshot = self.snapshot();
        lock(&self.gauge).sample(now, &snapshot);
        self.rotate_hot_keys(now);
    }
}

/// How often an assertion has failed in this process, or anything else has panicked.
pub static FAILED_ASSERTIONS: AtomicU64 = AtomicU64::new(0);

/// The counters of one thread. It has whole cache lines to itself.
#[derive(Debug)]
#[repr(align(128))]
pub struct WorkerMetrics {
    cells: [AtomicU64; Counter::COUNT],
    extra_lock_lookups: AtomicU64,
    /// Calls by the name of the command.
    calls: Mutex<Calls>,
    cross_shard_calls: Mutex<Tally>,
    /// How long commands took, by their names.
    latencies: [Mutex<Vec<(&'static str, Latency)>>; 3],
    /// The number of the next command whose keys are sampled.
    next_sample: AtomicU64,
    hot_keys: Mutex<Sketches>,
    shards: Mutex<BTreeMap<String, ShardMetrics>>,
}

impl WorkerMetrics {
    /// Counts one.
    #[inline]
    pub fn count(&self, counter: Counter) {
        self.add(counter, 1);
    }

    /// Counts `amount`.
    #[inline]
    pub fn add(&self, counter: Counter, amount: u64) {
        // No other thread writes the cell, so it needs no lock.
        let cell = &self.cells[counter as usize];
        cell.store(cell.load(Ordering::Relaxed).wrapping_add(amount), Ordering::Relaxed);
    }

    /// The value of `counter`.
    #[inline]
    pub fn get(&self, counter: Counter) -> u64 {
        self.cells[counter as usize].load(Ordering::Relaxed)
    }

    /// Counts an EXISTS that checks so many `locks` for a read. A shard counts a miss for each free one, but its statistics show only one
    /// call. Writes do not count, because a shard may refuse one before its check, which would then hide a client's miss.
    #[inline]
    pub fn count_lock_check(&self, locks: usize) {
        if locks > 1 {
            let cell = &self.extra_lock_lookups;
            cell.store(cell.load(Ordering::Relaxed) + (locks as u64 - 1), Ordering::Relaxed);
        }
    }

    /// Counts a call of the command `name`. Only for the few commands that no shard counts.
    pub fn count_call(&self, name: &'static str) {
        lock(&self.calls).made.add(name);
    }

    /// Counts a client's call of the command `name` that has keys at several participants. A transaction is one call of `exec`.
    pub fn count_cross_shard(&self, name: &'static str) {
        lock(&self.cross_shard_calls).add(name);
    }

    /// Counts that weft sent the command `name` to a shard in place of a blocking one. The shard counts that as a call, although no client
    /// has made it.
    pub fn count_try(&self, name: &'static str) {
        lock(&self.calls).tried.add(name);
    }

    /// Notes how long `name` took. Except of waits for locks, only one in [`ONE_IN`] may be noted.
    pub fn time(&self, timed: Timed, name: &'static str, took: Duration) {
        let mut latencies = lock(&self.latencies[timed as usize]);
        // By address, as in `Tally`.
        let known = latencies.iter().position(|(other, _)| std::ptr::eq(*other, name));
        let index = known.unwrap_or_else(|| {
            latencies.push((name, Latency::default()));
            latencies.len() - 1
        });
        latencies[index].1.add(took, timed.weight());
    }

    /// Counts a client's command. Returns true for one in [`ONE_IN`], which the caller passes to the sampler.
    #[inline(always)]
    pub fn count_command(&self) -> bool {
        let number = self.get(Counter::Commands);
        self.cells[Counter::Commands as usize].store(number + 1, Ordering::Relaxed);
        if number < self.next_sample.load(Ordering::Relaxed) {
            return false;
        }
        let block = number / ONE_IN + 1;
        self.next_sample.store(block * ONE_IN + latency::sampled_offset(block), Ordering::Relaxed);
        true
    }

    /// Counts commands that were sent to a shard as MSETs.
    pub fn count_joined(&self, joined: Joined) {
        if joined != Joined::default() {
            let mut calls = lock(&self.calls);
            calls.joined = [calls.joined, joined].into_iter().sum();
        }
    }

    /// Counts an error reply, weft's own or a shard's, by the code it begins with. `text` lacks the leading `-`.
    pub fn count_error(&self, text: &[u8]) {
        let counter = Counter::of_error(text);
        self.count(counter);
        if counter == Counter::ErrorOther {
            lock(&self.calls).count_other_error(text);
        }
    }
}

impl Default for WorkerMetrics {
    fn default() -> Self {
        Self {
            cells: [const { AtomicU64::new(0) }; Counter::COUNT],
            extra_lock_lookups: AtomicU64::new(0),
            calls: Mutex::default(),
            cross_shard_calls: Mutex::default(),
            latencies: Default::default(),
            next_sample: AtomicU64::new(0),
            hot_keys: Mutex::default(),
            shards: Mutex::default(),
        }
    }
}

/// The counters at one moment.
#[derive(Clone, Debug)]
pub struct Snapshot {
    values: [u64; Counter::COUNT],
    /// The figures per second.
    pub throughput: Throughput,
    /// The transactions in doubt.
    pub doubts: Doubts,
}

impl Snapshot {
    /// Resolutions that are under way.
    pub fn resolving(&self) -> u64 {
        self[Counter::InDoubtBegan].saturating_sub(self[Counter::InDoubtEnded])
    }

    /// How often each error code was answered, without zeros.
    pub fn errors(&self) -> impl Iterator<Item = (&'static str, u64)> {
        Counter::ALL.iter().filter_map(|&counter| counter.error_code().map(|code| (code, self[counter]))).filter(|&(_, count)| count > 0)
    }

    /// The metric, labels and value of each counter. Rows of one metric are adjacent.
    pub fn rows(&self) -> Vec<(&'static str, &'static str, u64)> {
        let mut rows = Vec::from_iter(Counter::ALL.iter().map(|&counter| (counter.metric(), counter.labels(), self[counter])));
        rows.sort_by_key(|&(metric, ..)| metric);
        rows
    }
}

impl Index<Counter> for Snapshot {
    type Output = u64;

    fn index(&self, counter: Counter) -> &u64 {
        &self.values[counter as usize]
    }
}

/// Declares the counters: variant, metric, label.
macro_rules! counters {
    ($($(#[$doc:meta])* $variant:ident = $metric:literal $($label:literal)?;)*) => {
        /// All counters: a metric and, where it has labels, their values.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum Counter {
            $($(#[$doc])* $variant,)*
        }

        impl Counter {
            /// All counters, in the order of the list.
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            const COUNT: usize = Self::ALL.len();

            /// The metric's name in Prometheus.
            pub const fn metric(self) -> &'static str {
                match self { $(Self::$variant => $metric,)* }
            }

            /// Its labels in Prometheus (`kind="moved"`); empty if it has none.
            pub const fn labels(self) -> &'static str {
                match self { $(Self::$variant => concat!($($label)?),)* }
            }
        }
    };
}

counters! {
    /// A command was answered, whatever the answer.
    Commands = "weft_commands_total";
    /// A client was admitted.
    ConnectionsAccepted = "weft_client_connections_accepted_total";
    /// A client moved to another worker.
    ClientsMoved = "weft_client_moves_total";
    /// A client was refused because of `clients_max`.
    RejectedByLimit = "weft_client_connections_rejected_total" r#"reason="clients_max""#;
    /// A client came from another host while no password is set.
    RejectedByProtectedMode = "weft_client_connections_rejected_total" r#"reason="protected_mode""#;
    /// The TLS handshake of a client failed.
    RejectedByTls = "weft_client_connections_rejected_total" r#"reason="tls""#;
    /// Bytes read from clients.
    BytesRead = "weft_client_bytes_total" r#"direction="in""#;
    /// Bytes written to clients.
    BytesWritten = "weft_client_bytes_total" r#"direction="out""#;
    /// A connection to a shard was opened.
    UpstreamOpened = "weft_upstream_connections_total" r#"event="opened""#;
    /// Connecting to a shard failed.
    UpstreamFailed = "weft_upstream_connections_total" r#"event="failed""#;
    /// A connection to a shard broke, or was given up because a reply was late or unexpected.
    UpstreamLost = "weft_upstream_connections_total" r#"event="lost""#;
    /// A new connection got a loading guard, because its server was loading or busy.
    UpstreamLoadingGuard = "weft_upstream_connections_total" r#"event="screened""#;
    /// A server whose replies had stopped got a PING, which makes Valkey 9 go on.
    UpstreamNudged = "weft_upstream_nudges_total";
    /// A command over several participants was computed again, because one of its keys had changed meanwhile.
    ComputeAgain = "weft_compute_retries_total";
    /// A shard answered that the slot is at another node.
    RedirectMoved = "weft_redirects_total" r#"kind="moved""#;
    /// A shard answered that the key may have moved to another node already.
    RedirectAsk = "weft_redirects_total" r#"kind="ask""#;
    /// A shard answered that the keys are on two nodes for now.
    RedirectTryAgain = "weft_redirects_total" r#"kind="tryagain""#;
    /// An EXEC on one participant was applied.
    OnePhaseCommitted = "weft_txn_total" r#"kind="one_phase",outcome="committed""#;
    /// An EXEC on one participant found a watched key changed.
    OnePhaseWatch = "weft_txn_total" r#"kind="one_phase",outcome="aborted_watch""#;
    /// An EXEC on one participant was refused or waited too long for a lock; nothing was applied.
    OnePhaseRefused = "weft_txn_total" r#"kind="one_phase",outcome="aborted_refused""#;
    /// The reply to an EXEC on one participant was lost.
    OnePhaseUnknown = "weft_txn_total" r#"kind="one_phase",outcome="unknown""#;
    /// A transaction over several participants was applied on all.
    TwoPhaseCommitted = "weft_txn_total" r#"kind="two_phase",outcome="committed""#;
    /// It was aborted because of locks, in each of its attempts.
    TwoPhaseLocked = "weft_txn_total" r#"kind="two_phase",outcome="aborted_locked""#;
    /// It found a watched key changed.
    TwoPhaseWatch = "weft_txn_total" r#"kind="two_phase",outcome="aborted_watch""#;
    /// A shard refused to prepare it (memory, permission, cluster state), or could not be reached.
    TwoPhaseRefused = "weft_txn_total" r#"kind="two_phase",outcome="aborted_refused""#;
    /// A resolver aborted it before all participants were prepared.
    TwoPhaseFenced = "weft_txn_total" r#"kind="two_phase",outcome="aborted_fenced""#;
    /// It is decided, but its replies or a shard could not be reached for as long as the client may wait.
    TwoPhasePending = "weft_txn_total" r#"kind="two_phase",outcome="pending""#;
    /// Whether it was applied could not be found out for as long as the client may wait.
    TwoPhaseUnknown = "weft_txn_total" r#"kind="two_phase",outcome="unknown""#;
    /// A worker began to resolve a transaction.
    InDoubtBegan = "weft_txn_in_doubt_total" r#"event="began""#;
    /// It has resolved the transaction, or has given up for now.
    InDoubtEnded = "weft_txn_in_doubt_total" r#"event="ended""#;
    /// A transaction of another coordinator was found and committed.
    RecoveredCommitted = "weft_txn_recovered_total" r#"outcome="committed""#;
    /// A transaction of another coordinator was found and aborted.
    RecoveredAborted = "weft_txn_recovered_total" r#"outcome="aborted""#;
    /// A committed batch was applied again, at a shard that had lost it.
    Reapplied = "weft_txn_reapplied_total";
    /// A shard was asked whether its replicas, or its file, have all writes so far. One call may serve many transactions.
    WaitRounds = "weft_wait_rounds_total";
    /// They did not confirm in time: a transaction was committed unconfirmed, or refused.
    WaitTimeouts = "weft_wait_timeouts_total";
    /// A shard lost its part of a committed transaction for good.
    Torn = "weft_txn_torn_total";
    /// A shard may have lost its parts of the transactions of a span of time, and their records are deleted.
    Unvouched = "weft_txn_unvouched_spans_total";
    /// A committed record that was not needed any more was deleted for its age.
    SweptCommitted = "weft_txn_swept_total" r#"state="committed""#;
    /// A tombstone was deleted for its age.
    SweptAborted = "weft_txn_swept_total" r#"state="aborted""#;
    /// A lock without a record was taken away: its owner only held the key, or the record was lost.
    LocksOrphaned = "weft_locks_orphaned_total";
    /// EXEC answered nil because a watched key had changed.
    WatchAborts = "weft_watch_aborts_total";
    /// One of these happened because the watch was lost with its connection, server or slot.
    WatchesLost = "weft_watches_lost_total";
    /// A command met a lock and waited.
    LockWaits = "weft_lock_waits_total";
    /// A transaction waited to run together with others over the same shards.
    GroupCommitWaits = "weft_lane_waits_total";
    /// A command waited for a lock until its time-out.
    LockTimeouts = "weft_lock_timeouts_total";
    /// A command took locks only to keep its place in the order of a pipeline.
    LockedForOrder = "weft_pipeline_locked_commands_total";
    /// A transaction has locked at a shard in doubt before the others.
    DoubtedFirst = "weft_doubted_first_total";
    /// A request was shed: by an overloaded queue, or at the end of its session.
    Shed = "weft_requests_shed_total";
    /// Reads shared one check of the lock set.
    WayLockSetRead = "weft_ways_total" r#"way="gated_read""#;
    /// Writes went as one MULTI under a watch of the lock set.
    WayBatchedWrite = "weft_ways_total" r#"way="batched_write""#;
    /// Writes went as one script call.
    WayRun = "weft_ways_total" r#"way="run""#;
    /// Reads overtook large replies.
    WayOvertaking = "weft_ways_total" r#"way="overtaking""#;
    /// The reads of several clients were one snapshot.
    WaySharedSnapshot = "weft_ways_total" r#"way="shared_snapshot""#;
    /// Several transactions ran as one.
    WayGroup = "weft_ways_total" r#"way="group""#;
    /// Several scripts shared one hold and one run on copies.
    WayScriptGroup = "weft_ways_total" r#"way="script_group""#;
    /// Chains in which several requests of a client have run.
    WayChain = "weft_ways_total" r#"way="chain""#;
    /// Chains that were sent before an earlier one of their client was answered.
    WayLastingBaton = "weft_ways_total" r#"way="lasting_baton""#;
    /// Groups of a client's requests that have kept their order under locks.
    WayHeldPipeline = "weft_ways_total" r#"way="held_pipeline""#;
    /// Holds that several chains of such groups have shared.
    WaySharedHold = "weft_ways_total" r#"way="shared_hold""#;
    /// Rounds that have begun while earlier ones of their connection were under way.
    WayLockAhead = "weft_ways_total" r#"way="lock_ahead""#;
    /// Plain commands that had met a lock or a redirect went again in one step.
    WayRepeatedTogether = "weft_ways_total" r#"way="repeated_together""#;
    /// A plain command has followed a write through a latch.
    WayConvoy = "weft_ways_total" r#"way="convoy""#;
    /// A writer has stopped new shared locks on its keys.
    WayTurnstile = "weft_ways_total" r#"way="turnstile""#;
    /// The undeclared keys of a script's call were provably in the groups of its keys.
    WayProvenCall = "weft_ways_total" r#"way="proven_call""#;
    /// A script, or a pipelined MULTI, was sent like a plain write.
    WayDirectCall = "weft_ways_total" r#"way="direct_call""#;
    /// An attempt had anchors.
    WayAnchors = "weft_ways_total" r#"way="anchors""#;
    /// A client got a turn at WATCH.
    WayWatchTurn = "weft_ways_total" r#"way="watch_turn""#;
    /// A watch moved to a shared connection.
    WayParkedWatch = "weft_ways_total" r#"way="parked_watch""#;
    /// A participant was prepared by the script.
    PrepareScript = "weft_ways_total" r#"way="prepare_script""#;
    /// It was prepared in a bundle.
    PrepareBundled = "weft_ways_total" r#"way="prepare_bundled""#;
    /// It was prepared under its client's watch.
    PrepareWatched = "weft_ways_total" r#"way="prepare_watched""#;
    /// It was prepared under locks that the transaction held already.
    PrepareHeld = "weft_ways_total" r#"way="prepare_held""#;
    /// It was prepared under both.
    PrepareHeldWatched = "weft_ways_total" r#"way="prepare_held_watched""#;
    /// A participant was committed by the script.
    CommitScript = "weft_ways_total" r#"way="commit_script""#;
    /// It was committed in a bundle.
    CommitBundled = "weft_ways_total" r#"way="commit_bundled""#;
    /// Its commands ran as they are, in a MULTI.
    CommitNative = "weft_ways_total" r#"way="commit_native""#;
    /// An EXEC after WATCH began as one step at its only participant.
    ExecAtOne = "weft_ways_total" r#"way="watch_at_one""#;
    /// It began by preparing under its watches.
    ExecAtOnce = "weft_ways_total" r#"way="watch_at_once""#;
    /// It held its keys first.
    ExecHolding = "weft_ways_total" r#"way="watch_holding""#;
    /// Rounds of a computation over shards that had a partial copy of a large value.
    ComputedOnPartialCopies = "weft_ways_total" r#"way="excerpt""#;
    /// Values that went to a server of another version as commands.
    CopiedByCommands = "weft_ways_total" r#"way="copy_by_commands""#;
    /// The request was wrong, or Redis has no specific code for the error.
    ErrorErr = "weft_errors_total" r#"code="ERR""#;
    /// The key holds another type.
    ErrorWrongType = "weft_errors_total" r#"code="WRONGTYPE""#;
    /// Not authenticated.
    ErrorNoAuth = "weft_errors_total" r#"code="NOAUTH""#;
    /// A wrong user or password.
    ErrorWrongPass = "weft_errors_total" r#"code="WRONGPASS""#;
    /// The user may not do this.
    ErrorNoPerm = "weft_errors_total" r#"code="NOPERM""#;
    /// A protocol version that does not exist.
    ErrorNoProto = "weft_errors_total" r#"code="NOPROTO""#;
    /// Refused by protected mode.
    ErrorDenied = "weft_errors_total" r#"code="DENIED""#;
    /// A queued command was refused.
    ErrorExecAbort = "weft_errors_total" r#"code="EXECABORT""#;
    /// A script that is not loaded.
    ErrorNoScript = "weft_errors_total" r#"code="NOSCRIPT""#;
    /// Keys of several slots.
    ErrorCrossSlot = "weft_errors_total" r#"code="CROSSSLOT""#;
    /// The cluster, or the slot, is down.
    ErrorClusterDown = "weft_errors_total" r#"code="CLUSTERDOWN""#;
    /// The shard's memory is full.
    ErrorOom = "weft_errors_total" r#"code="OOM""#;
    /// The shard is a replica.
    ErrorReadOnly = "weft_errors_total" r#"code="READONLY""#;
    /// The shard loads its data.
    ErrorLoading = "weft_errors_total" r#"code="LOADING""#;
    /// The shard runs a slow script.
    ErrorBusy = "weft_errors_total" r#"code="BUSY""#;
    /// The shard cannot persist.
    ErrorMisconf = "weft_errors_total" r#"code="MISCONF""#;
    /// The shard has too few replicas.
    ErrorNoReplicas = "weft_errors_total" r#"code="NOREPLICAS""#;
    /// The shard cannot be reached.
    ErrorUnavailable = "weft_errors_total" r#"code="UNAVAILABLE""#;
    /// The reply to a write was lost.
    ErrorUnknown = "weft_errors_total" r#"code="UNKNOWN""#;
    /// A lock was held for too long.
    ErrorLockWait = "weft_errors_total" r#"code="LOCKWAIT""#;
    /// A transaction over several shards was refused.
    ErrorTxnRefused = "weft_errors_total" r#"code="TXNREFUSED""#;
    /// All shards lost a transaction.
    ErrorTxnLost = "weft_errors_total" r#"code="TXNLOST""#;
    /// A transaction committed, its replies are gone.
    ErrorTxnPending = "weft_errors_total" r#"code="TXNPENDING""#;
    /// A transaction committed, too few replicas have confirmed it.
    ErrorTxnUnconfirmed = "weft_errors_total" r#"code="TXNUNCONFIRMED""#;
    /// A shard has lost its part of a transaction for good.
    ErrorTxnTorn = "weft_errors_total" r#"code="TXNTORN""#;
    /// It is not known whether a transaction was applied.
    ErrorTxnUnknown = "weft_errors_total" r#"code="TXNUNKNOWN""#;
    /// Any other code: of a module, of a user's script, of a server newer than this list.
    ErrorOther = "weft_errors_total" r#"code="OTHER""#;
}

impl Counter {
    /// The counter of error replies that begin with the code in `text`.
    fn of_error(text: &[u8]) -> Self {
        let code = text.split(|&byte| byte == b' ').next().unwrap_or_default();
        let is_code = |counter: &&Self| counter.error_code().is_some_and(|known| known.as_bytes() == code);
        Self::ALL.iter().find(is_code).copied().unwrap_or(Self::ErrorOther)
    }

    /// The code, if this counts error replies.
    pub fn error_code(self) -> Option<&'static str> {
        self.labels().strip_circumfix("code=\"", '"')
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn a_snapshot_sums_the_workers() {
        let metrics = Metrics::default();
        let (one, other) = (metrics.worker(), metrics.worker());
        one.count(Counter::Commands);
        other.add(Counter::Commands, 2);
        other.count(Counter::InDoubtBegan);
        let snapshot = metrics.snapshot();
        assert_eq!((snapshot[Counter::Commands], snapshot[Counter::LockWaits], snapshot.resolving()), (3, 0, 1));
        one.count(Counter::InDoubtEnded);
        assert_eq!(metrics.snapshot().resolving(), 0);
    }

    #[test]
    fn errors_are_counted_by_code_and_unknown_codes_together() {
        let metrics = Metrics::default();
        let worker = metrics.worker();
        for text in [&b"ERR x"[..], b"ERR y", b"BUSY", b"BUSYGROUP exists", b"", b"TXNPENDING z"] {
            worker.count_error(text);
        }
        let errors: Vec<_> = metrics.snapshot().errors().collect();
        assert_eq!(errors, [("ERR", 2), ("BUSY", 1), ("TXNPENDING", 1), ("OTHER", 2)]);
    }

    #[test]
    fn info_gets_a_limited_number_of_other_codes_until_a_reset() {
        let metrics = Metrics::default();
        let worker = metrics.worker();
        for text in ["ERR x", "OWN x", "OWN y", "A:B x", "nocode", "A_CODE_THAT_IS_TOO_LONG_FOR_A_SERVER x"] {
            worker.count_error(text.as_bytes());
        }
        assert_eq!(metrics.errors(), [("A_B".to_owned(), 1), ("ERR".to_owned(), 3), ("OWN".to_owned(), 2)].into());
        for number in 0..1000 {
            worker.count_error(format!("CODE{number} x").as_bytes());
        }
        assert_eq!(metrics.errors().len(), 128);
        metrics.reset();
        assert!(metrics.errors().is_empty());
    }

    #[test]
    fn every_counter_has_a_name_of_its_own() {
        let rows = Metrics::default().snapshot().rows();
        assert_eq!(rows.iter().collect::<HashSet<_>>().len(), rows.len());
    }
}
