//! What a seed draws: a set of features. Everything else follows from the seed and that set.
//!
//! Each choice has [dice](World::dice) of its own. So a world without one of its features keeps its other choices, and can be shrunk.

use std::collections::BTreeSet;
use std::fmt;

use fastrand::Rng;

use crate::support::{Flavor, Mode};
use Event::*;
use Feature::*;

/// A seed and its features. Without any, three clients send single commands through one weft to three static shards of Redis 7.0.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct World {
    pub(crate) seed: u64,
    features: BTreeSet<Feature>,
}

/// One way in which a world differs from the plainest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Feature {
    Cluster,
    OneShard,
    Redis8,
    Valkey,
    /// The shards have servers of different versions.
    Mixed,
    /// Each shard has a replica. Unless the next two say otherwise, a static shard's address leads to its present primary.
    Replicas,
    /// A sentinel names the first shard's primary. With partitions or outages, three sentinels watch all shards.
    Sentinel,
    /// Each shard has a replica, which sentinels or nodes promote by themselves during a partition or an outage.
    Elections,
    /// The first shard has a DNS name.
    Name,
    /// `wait_replicas: 1` in place of the default.
    WaitReplicas,
    /// `wait_replicas: 0`, which no seed draws.
    NoWait,
    /// The servers have a `maxmemory-policy` that evicts.
    Eviction,
    /// One shard or all of them forbid or lack a command.
    MissingRight,

    /// Two to four wefts.
    SeveralWefts,
    /// The first weft is the program that `WEFT_EARLIER` names, if it names one.
    Earlier,
    /// Each weft has some optimizations forced on, and some off.
    Forced,
    /// All optimizations are forced on.
    Eager,
    OneWorker,
    /// Clients move between the workers.
    Roving,
    /// weft asks a cluster for its slots ten times a second.
    EagerMap,
    /// The sweepers look at all records twice a second.
    EagerSweeper,
    TinyLimits,
    TinyTimeouts,
    /// `isolation: relaxed`, which no seed draws.
    Relaxed,
    /// `pipeline_order: none`.
    OrderNone,
    /// The wefts have `pipeline_order: none`, whatever the checks demand. No seed draws it.
    Disorder,

    /// The clients record long histories in place of short programs.
    Histories,
    /// The clients call scripts that find their keys, in place of short programs. One keeps many in flight.
    Seekers,
    /// The clients write and close without waiting, in place of short programs.
    EarlyClose,
    /// Clients with keys of their own send pipelines while a shard becomes unhealthy, in place of short programs and events.
    Fates,
    /// The wefts have `multi_key: split`, and the clients send writes of several keys in place of short programs.
    Splits,
    /// Up to ten programs run at a time.
    Teams,
    /// Up to 38 clients of a program send the same commands.
    Crowd,
    /// The pools are small, and herds of further clients exceed them.
    Stampedes,
    Resp3,
    SecondDatabase,
    Pipelines,
    /// Clients keep up to dozens of requests of every kind in flight.
    InFlight,
    Transactions,
    Watches,
    /// Some transactions have conditions.
    Conditions,
    Scripts,
    Blocking,
    /// Keys expire while their program runs.
    ShortLives,
    LargeValues,
    /// Keys begin with many elements, and the wefts take every value for a large one.
    Excerpts,
    /// One more client reads large values all the time, and the wires pass them slowly.
    Congestion,
    /// Some programs have about a hundred keys.
    ManyKeys,
    /// Keys and values have line breaks, zeros and bytes that are no UTF-8.
    OddBytes,
    /// Some keys of a program have the same hash tag.
    SharedSlots,
    /// SCAN, KEYS and DBSIZE.
    Keyspace,
    /// Commands without keys.
    Keyless,
    /// Commands and options that Redis 7.0 lacks.
    NewCommands,

    With(Event),
}

/// Something that happens while clients work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Event {
    Delay,
    Cut,
    WeftKilled,
    WeftDies,
    WeftStopped,
    WeftPaused,
    ShardRestarted,
    ShardPaused,
    Failover,
    /// Each shard has a replica that lags, and a primary dies with writes that its replica lacks. The clients leave marks.
    LossyFailover,
    /// Some wefts, servers or sentinels cannot reach some others.
    Partition,
    /// A server is frozen or refuses connections, for so long that each weft must notice.
    Outage,
    MoveByKeys,
    MoveAtOnce,
    Reshard,
    /// A reshard that adds affinity rules, and one that removes them.
    Regroup,
    Flush,
    FullMemory,
    ScriptFlush,
    /// `weft backup`. What it has saved is restored, and is one more read in the history.
    Backup,
    /// `weft migrate` to other servers, and back.
    Migration,
}

/// The order that a weft promises for a pipeline: a value of `pipeline_order`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Order {
    None,
    All,
}

impl World {
    /// The world that `seed` draws.
    pub(crate) fn of(seed: u64) -> Self {
        let plain = Self { seed, features: BTreeSet::new() };
        let drawn = CHANCES.iter().filter(|(feature, percent)| plain.dice(&feature.to_string(), 0).u8(..100) < *percent);
        let (needed, harmful) = RECIPES.get((seed % RECIPES_PERIOD) as usize).copied().unwrap_or_default();
        let drawn = drawn.map(|(feature, _)| *feature).filter(|feature| !harmful.contains(feature));
        let drawn = drawn
            .filter(|feature| needed.is_empty() || !DOMINANT.contains(feature) && ![Seekers, EarlyClose, Fates, Splits].contains(feature));
        Self::fitted(seed, drawn.chain(needed.iter().copied()).collect())
    }

    /// The world of `seed` with these features, which commas separate.
    pub(crate) fn named(seed: u64, names: &str) -> Self {
        let features: BTreeSet<Feature> = names.split(',').filter(|name| *name != "none").map(Feature::named).collect();
        let world = Self::fitted(seed, features.clone());
        assert_eq!(world.features, features, "these features do not go together");
        world
    }

    /// This world without `feature`, and without those that need it.
    pub(crate) fn without(&self, feature: Feature) -> Self {
        Self::fitted(self.seed, self.features().filter(|other| *other != feature).collect())
    }

    fn fitted(seed: u64, mut features: BTreeSet<Feature>) -> Self {
        let exclude = |features: &mut BTreeSet<Feature>, rules: &[(Feature, &[Feature])]| {
            for (feature, excluded) in rules {
                if features.contains(feature) {
                    features.retain(|other| !excluded.contains(other));
                }
            }
        };
        if features.contains(&Fates) {
            features.retain(|feature| WITH_FATES.contains(feature));
        }
        exclude(&mut features, EXCLUDES);
        for (feature, any_of) in NEEDS {
            if !any_of.iter().any(|needed| features.contains(needed)) {
                features.remove(feature);
            }
        }
        exclude(&mut features, EXCLUDES_LAST);
        Self { seed, features }
    }

    pub(crate) fn features(&self) -> impl DoubleEndedIterator<Item = Feature> {
        self.features.iter().copied()
    }

    pub(crate) fn has(&self, feature: Feature) -> bool {
        self.features.contains(&feature)
    }

    pub(crate) fn has_any(&self, features: &[Feature]) -> bool {
        features.iter().any(|feature| self.has(*feature))
    }

    pub(crate) fn events(&self) -> Vec<Event> {
        self.features().filter_map(|feature| if let With(event) = feature { Some(event) } else { None }).collect()
    }

    /// Random numbers that depend only on the seed, their `purpose` and a `number`.
    pub(crate) fn dice(&self, purpose: &str, number: usize) -> Rng {
        let digest = sha1_smol::Sha1::from(format!("{} {purpose} {number}", self.seed)).digest().bytes();
        Rng::with_seed(u64::from_le_bytes(digest[..8].try_into().unwrap()))
    }

    pub(crate) fn mode(&self) -> Mode {
        if self.has(Cluster) { Mode::Cluster } else { Mode::Static }
    }

    /// Whether clients may work at a cluster at some time.
    pub(crate) fn may_use_cluster(&self) -> bool {
        self.has_any(&[Cluster, With(Migration)])
    }

    pub(crate) fn shards(&self) -> usize {
        if self.has(OneShard) { 1 } else { 3 }
    }

    pub(crate) fn wefts(&self) -> usize {
        if self.has(SeveralWefts) { [2, 2, 3, 4][self.dice("wefts", 0).usize(..4)] } else { 1 }
    }

    pub(crate) fn order(&self) -> Order {
        if self.has(OrderNone) { Order::None } else { Order::All }
    }

    /// The server of each shard. Redis 8 and Valkey form no cluster together.
    pub(crate) fn flavors(&self) -> Vec<Flavor> {
        let newest = self.newest_flavor();
        if !self.has(Mixed) {
            return vec![newest; self.shards()];
        }
        let mut rng = self.dice("flavors", 0);
        let third = rng.choice([Flavor::Redis7, newest, if self.has(Cluster) { newest } else { Flavor::Redis8 }]).unwrap();
        let mut flavors = vec![Flavor::Redis7, newest, third];
        rng.shuffle(&mut flavors);
        flavors
    }

    /// The server that has each command of weft's table that any shard has.
    pub(crate) fn newest_flavor(&self) -> Flavor {
        match () {
            () if self.has(Valkey) => Flavor::Valkey,
            () if self.has_any(&[Redis8, Mixed]) => Flavor::Redis8,
            () => Flavor::main(),
        }
    }

    /// The command that [`MissingRight`] takes away. weft's user needs none of them, by `docs/reference/access.md`.
    pub(crate) fn denied(&self) -> Option<&'static str> {
        const SPARE: [&str; 12] =
            ["append", "incr", "incrby", "setnx", "getex", "pfadd", "zincrby", "hincrby", "hsetnx", "lrem", "ltrim", "client|tracking"];
        self.dice("denied", 0).choice(SPARE).filter(|_| self.has(MissingRight))
    }

    pub(crate) fn has_replicas(&self) -> bool {
        self.has_any(&[Replicas, Elections, With(LossyFailover)])
    }

    /// Whether its processes reach each other through a network that can be cut.
    pub(crate) fn has_network(&self) -> bool {
        self.has_any(&[With(Partition), With(Outage)])
    }

    /// Whether that network has sentinels.
    pub(crate) fn has_sentinels(&self) -> bool {
        self.has_network() && !self.has(Cluster) && self.has_any(&[Sentinel, Elections])
    }

    /// Whether its clients leave marks.
    pub(crate) fn has_marks(&self) -> bool {
        self.has_any(&DOMINANT) && !self.has(Histories)
    }

    /// Whether weft may lose a connection to a shard, or give up waiting for one.
    pub(crate) fn breaks_connections(&self) -> bool {
        self.has_network()
            || self.has_any(&[TinyTimeouts, Fates, With(Cut), With(ShardRestarted), With(Failover), With(LossyFailover), With(Reshard)])
    }

    /// Whether a weft may end.
    pub(crate) fn ends_wefts(&self) -> bool {
        self.has_any(&[With(WeftKilled), With(WeftDies), With(WeftStopped)])
    }

    /// Whether keys may change their shard.
    pub(crate) fn moves_keys(&self) -> bool {
        self.has_any(&[With(MoveByKeys), With(MoveAtOnce), With(Reshard), With(Migration)])
    }

    /// Whether nothing gives weft a reason for an error of its own.
    pub(crate) fn is_calm(&self) -> bool {
        self.events().is_empty() && self.is_faultless()
    }

    /// Whether it is calm but for backups and migrations, which may only make clients wait.
    pub(crate) fn is_faultless(&self) -> bool {
        self.events().iter().all(|event| matches!(event, Backup | Migration)) && !self.has_any(&[TinyTimeouts, TinyLimits, WaitReplicas])
    }

    /// The command that runs this world again.
    pub(crate) fn command(&self) -> String {
        format!("WEFT_SEED={} WEFT_FEATURES={self} cargo test --test main swarm::again -- --ignored --nocapture", self.seed)
    }
}

impl Feature {
    pub(crate) fn named(name: &str) -> Self {
        Self::all().find(|feature| feature.to_string() == name).unwrap_or_else(|| panic!("{name} is no feature"))
    }

    pub(crate) fn all() -> impl Iterator<Item = Self> {
        CHANCES.iter().map(|(feature, _)| *feature)
    }
}

impl fmt::Display for World {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<String> = self.features().map(|feature| feature.to_string()).collect();
        if names.is_empty() { f.write_str("none") } else { f.write_str(&names.join(",")) }
    }
}

impl fmt::Display for Feature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let With(event) = self { write!(f, "{event:?}") } else { write!(f, "{self:?}") }
    }
}

/// In how many of a hundred worlds each feature is drawn.
#[rustfmt::skip]
const CHANCES: &[(Feature, u8)] = &[
    (Cluster, 55), (OneShard, 8), (Redis8, 30), (Valkey, 30), (Mixed, 15), (Replicas, 18), (Sentinel, 35), (Name, 50), (WaitReplicas, 30),
    (Eviction, 10), (MissingRight, 15), (Elections, 50), (Stampedes, 15),
    (SeveralWefts, 70), (Earlier, 15), (Forced, 55), (Eager, 10), (OneWorker, 40), (Roving, 15), (EagerMap, 45), (TinyLimits, 15), (TinyTimeouts, 12),
    (EagerSweeper, 10), (Relaxed, 0), (NoWait, 0), (OrderNone, 30), (Disorder, 0),
    (Histories, 10), (Teams, 30), (Crowd, 30), (Resp3, 25), (SecondDatabase, 15), (Pipelines, 45), (Transactions, 70), (Watches, 60),
    (Scripts, 40), (Blocking, 40), (ShortLives, 25), (LargeValues, 12), (ManyKeys, 15), (OddBytes, 20), (SharedSlots, 30), (Keyspace, 30),
    (Congestion, 12), (Keyless, 15), (NewCommands, 25), (Excerpts, 30), (InFlight, 50), (Seekers, 8), (Conditions, 45),
    (With(Delay), 25), (With(Cut), 12), (With(WeftKilled), 10), (With(WeftDies), 10), (With(WeftStopped), 6), (With(WeftPaused), 10),
    (With(ShardRestarted), 10), (With(ShardPaused), 10), (With(Failover), 75), (With(MoveByKeys), 45), (With(MoveAtOnce), 40),
    (With(Reshard), 12), (With(Regroup), 70), (With(Flush), 15), (With(FullMemory), 10), (With(ScriptFlush), 10), (With(LossyFailover), 6),
    (With(Backup), 75), (With(Migration), 30), (With(Partition), 5), (With(Outage), 4), (EarlyClose, 10),
    (Fates, 8), (Splits, 6),
];

/// Some ways need several features at once, which chance seldom gives. So the first seeds of each period get those on the left, and none
/// of those on the right. Nor do they draw one of [`DOMINANT`], [`Seekers`], [`EarlyClose`], [`Fates`] or [`Splits`].
#[rustfmt::skip]
const RECIPES: [(&[Feature], &[Feature]); 7] = [
    // Groups in a cluster.
    (&[Cluster, Forced, Eager, OneWorker, Teams, Crowd, Transactions], &[Histories, Earlier, Replicas, Eviction]),
    // Parked watches and turns.
    (&[Forced, Eager, Teams, Watches], &[Cluster, OneShard, Histories, Earlier, SecondDatabase, Eviction]),
    // Anchors.
    (&[Cluster, Forced, Eager, Teams, ManyKeys], &[Histories, Earlier, SharedSlots, Crowd, Eviction]),
    // Reads that overtake.
    (&[Forced, Eager, OneWorker, Teams, Congestion], &[Histories, Earlier, TinyLimits, SeveralWefts]),
    // Partial copies, and values that travel as commands.
    (&[Scripts, Transactions, Excerpts, Mixed], &[OneShard, Histories, Earlier, Eviction]),
    // Primaries that are cut off and replaced.
    (&[With(Partition), Elections], &[]),
    // Shards that are unhealthy in each way.
    (&[With(Partition), With(Outage), Replicas], &[Elections]),
];
const RECIPES_PERIOD: u64 = 20;

/// The events that rule out most other features.
const DOMINANT: [Feature; 3] = [With(LossyFailover), With(Partition), With(Outage)];

/// What a world with a network lacks. Its clients leave marks or record histories, it has no wires, and its keys stay at their shards.
#[rustfmt::skip]
const NOT_WITH_NETWORK: &[Feature] = &[
    OneShard, Name, Eviction, MissingRight, Earlier, TinyLimits, TinyTimeouts, Teams, Crowd, Resp3, SecondDatabase, Pipelines, Transactions,
    Watches, Scripts, Blocking, ShortLives, LargeValues, Congestion, ManyKeys, OddBytes, SharedSlots, Keyspace, Keyless, NewCommands, Mixed,
    With(Delay), With(Cut), With(ShardRestarted), With(ShardPaused), With(Failover), With(MoveByKeys), With(MoveAtOnce), With(Reshard),
    With(Flush), With(FullMemory), With(Backup), With(Migration), Seekers, EarlyClose, Splits,
];

/// All that a world with [`Fates`] can have. It brings its own requests and faults, and two of its shards stay healthy.
const WITH_FATES: &[Feature] = &[Fates, Cluster, Redis8, Valkey, Mixed, SeveralWefts, Forced, Eager, OneWorker, EagerMap, OrderNone];

/// Each feature on the left rules out those on its right.
#[rustfmt::skip]
const EXCLUDES: &[(Feature, &[Feature])] = &[
    // It has its own replicas and clients. Each transaction must span shards, and each weft must wait for a replica that lags.
    (With(LossyFailover), &[
        OneShard, Replicas, Eviction, MissingRight, Earlier, TinyLimits, TinyTimeouts, Histories, Teams, Crowd, Resp3, SecondDatabase,
        Pipelines, Transactions, Watches, Scripts, Blocking, ShortLives, LargeValues, Congestion, ManyKeys, OddBytes, SharedSlots, Keyspace,
        Keyless, NewCommands, Mixed, With(MoveByKeys), With(MoveAtOnce), With(Reshard), With(Flush), With(FullMemory), With(Migration),
        With(Partition), With(Outage), Seekers, EarlyClose, Splits,
    ]),
    (With(Partition), NOT_WITH_NETWORK),
    (With(Outage), NOT_WITH_NETWORK),
    // Their checker knows neither refusals nor flushes.
    (Seekers, &[Histories, Eviction, MissingRight, TinyLimits, TinyTimeouts, With(Flush), With(FullMemory)]),
    (Seekers, &[EarlyClose, Splits]),
    (Histories, &[EarlyClose, Splits]),
    (EarlyClose, &[Splits]),
    // Their checker knows neither refusals nor flushes. Herds expect atomic commands.
    (Splits, &[Eviction, MissingRight, TinyLimits, Stampedes, With(Flush), With(FullMemory)]),
    // Nothing tells these clients of a failure. So their world has no fault that is meant to cause one.
    (EarlyClose, &[
        Eviction, MissingRight, WaitReplicas, TinyLimits, TinyTimeouts, With(Cut), With(WeftKilled), With(WeftDies),
        With(ShardRestarted), With(Failover), With(Reshard), With(Flush), With(FullMemory), Stampedes,
    ]),
    (Cluster, &[OneShard, Sentinel, Name, SecondDatabase, With(Reshard), With(Migration)]),
    (OneShard, &[Mixed, Histories]),
    (Valkey, &[Redis8]),
    (Sentinel, &[Name]),
    // Histories have commands of their own, and their checkers know no refusals.
    (Histories, &[
        Mixed, Eviction, MissingRight, TinyLimits, TinyTimeouts, Teams, Crowd, Resp3, SecondDatabase, Pipelines, Transactions, Watches,
        Scripts, Blocking, ShortLives, LargeValues, ManyKeys, OddBytes, SharedSlots, Keyspace, Keyless, NewCommands, With(FullMemory),
        InFlight,
    ]),
    // The reader of large values checks for no refusal, and takes part in no history.
    (TinyLimits, &[Congestion]),
    (Histories, &[Congestion]),
    // An older server cannot read what a newer one sends it.
    (Mixed, &[With(MoveAtOnce), With(Reshard), With(Migration)]),
    // The new shard has no replica, and `weft reshard` needs all rights and has no file of hosts.
    (Replicas, &[With(Reshard)]),
    (MissingRight, &[With(Reshard), With(Migration)]),
];

/// Each feature on the left needs one of those on its right.
const NEEDS: &[(Feature, &[Feature])] = &[
    (Earlier, &[SeveralWefts]),
    (Eager, &[Forced]),
    (Conditions, &[Transactions]),
    (With(Backup), &[Histories]),
    (With(Regroup), &[With(Reshard)]),
    (EagerMap, &[Cluster]),
    (WaitReplicas, &[Replicas]),
    (With(Failover), &[Replicas]),
    (Sentinel, &[Replicas]),
    (Sentinel, &[With(Failover), With(Partition), With(Outage)]),
    (Elections, &[With(Partition), With(Outage)]),
    (Name, &[With(Failover)]),
    (With(MoveByKeys), &[Cluster]),
    (With(MoveAtOnce), &[Cluster]),
    (With(MoveAtOnce), &[Redis8, Valkey]),
];

/// Like [`EXCLUDES`], for the features that are left after [`NEEDS`].
const EXCLUDES_LAST: &[(Feature, &[Feature])] = &[
    // `weft migrate` refuses servers that evict, and its target has no replica.
    (Eviction, &[With(Migration)]),
    (WaitReplicas, &[With(Migration)]),
    // A primary that is cut off loses plain writes and serves stale reads. With a number, weft commits what no replica has confirmed.
    (Elections, &[Histories, WaitReplicas]),
    // Bystanders must not queue behind herds, and nor must a switch or a cut.
    (With(Partition), &[Stampedes]),
    (With(Outage), &[Stampedes]),
    (With(Backup), &[Stampedes]),
    (With(Migration), &[Stampedes]),
    // These commands have no file of hosts either.
    (Name, &[With(Backup), With(Migration)]),
];

#[test]
fn each_feature_is_drawn_and_most_are_off() {
    let worlds: Vec<World> = (0..500).map(World::of).collect();
    for feature in Feature::all() {
        assert_eq!(worlds.iter().any(|world| world.has(feature)), ![Relaxed, NoWait, Disorder].contains(&feature), "{feature}");
    }
    assert!(worlds.iter().all(|world| 2 * world.features().count() < CHANCES.len()));
    assert!(worlds.iter().all(|world| World::named(world.seed, &world.to_string()) == *world));
}
