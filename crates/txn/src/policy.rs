//! All that load decides. Counts go in, and a choice comes out.
//!
//! No choice here changes a reply, so [`WEFT_WAYS`](weft_settings::ways) may overrule each. The exception is `parks`: it chooses between
//! an EXEC that may fail after a flush and a WATCH that fails.

use foldhash::HashSet;
use smallvec::SmallVec;
use weft_routing::route::Place;
use weft_settings::ways::Optimization;
use weft_shards::upstream::{ConnIndex, ConnectionUsage, LARGE_FRAME_BYTES};

/// Places without their slots, in order. The slots of a node count as one, because their steps travel together.
pub(super) type Databases = SmallVec<Place, 4>;

/// What the groups of a worker have found since its last tick, and the thresholds of all optimizations.
#[derive(Default)]
pub struct Policy {
    /// The shards whose last group was large.
    crowded: HashSet<Databases>,
}

impl Policy {
    /// How many transactions over the same shards a worker runs at once. Few enough that groups form under load, and enough that the
    /// shards have work while answers are on their way.
    pub(super) const PERMITS: usize = 2;

    /// Whether a transaction over `places` joins a group although a permit is free. The clients of a large group come back together, and
    /// the first ones would each take a permit for themselves.
    pub(super) fn joins_at_once(&self, places: &Databases) -> bool {
        Optimization::Groups.is_taken(self.crowded.contains(places))
    }

    /// Whether a group of so many `members` takes all free permits. A second group beside it would be half as large, at the same cost.
    pub(super) fn is_large(members: usize) -> bool {
        members >= LARGE_GROUP_MIN
    }

    /// Notes that a group over `places` has so many `members`.
    pub(super) fn note_group(&mut self, places: &Databases, members: usize) {
        let _ = if Self::is_large(members) { self.crowded.insert(places.clone()) } else { self.crowded.remove(places) };
    }

    /// Whether a transaction with so many `participants` sends its steps in bundles.
    #[inline]
    pub(super) fn bundles(participants: usize) -> bool {
        Optimization::Bundles.is_taken(participants >= BUNDLED_MIN)
    }

    /// Whether a client that writes its watched keys starts a queue for them.
    #[inline]
    pub(super) fn starts_queue(last_exec_was_broken: bool) -> bool {
        Optimization::WatchTurns.is_taken(last_exec_was_broken)
    }

    /// Whether weft asks how many connections are left when a watch stays idle, at a server with so many `watches` of this worker.
    pub(super) fn may_park(watches: usize) -> bool {
        Optimization::Parking.is_taken(watches > OWN_WATCHES_MAX)
    }

    /// Whether an idle watch gives up its connection, by those of its `server` and the descriptors of this `process`. A flush may leave a
    /// parked watch in doubt. So a busy worker is no reason, only that WATCH would soon fail.
    pub(super) fn parks(server: ConnectionUsage, process: ConnectionUsage) -> bool {
        Optimization::Parking.is_taken([server, process].iter().any(|connections| connections.open >= connections.max / 2))
    }
}

/// How many reads share a snapshot. One change of any key fails it for all, so the number halves then, and grows again slowly.
#[derive(Clone, Copy)]
pub(super) struct Sharing {
    /// [`READS_PER_READER`] for each reader.
    credit: usize,
}

impl Sharing {
    pub(super) const FULL: Self = Self { credit: READERS_MAX * READS_PER_READER };

    pub(super) fn readers(self) -> usize {
        let readers = self.credit / READS_PER_READER;
        if Optimization::SharedSnapshots.is_taken(readers > 1) { readers.max(2) } else { 1 }
    }

    /// After a read whose replies had so many `bytes`.
    pub(super) fn after_read(self, bytes: usize) -> Self {
        let fitting = (SHARED_BYTES / bytes.max(1)).clamp(1, READERS_MAX);
        Self { credit: (self.credit + 1).min(fitting * READS_PER_READER) }
    }

    /// After a snapshot of so many `readers` has failed.
    pub(super) fn after_failure(self, readers: usize) -> Self {
        Self { credit: self.credit.min(readers * READS_PER_READER / 2) }
    }
}

/// A server compares each key of a WATCH with all before it, which soon costs more than the saved round trips.
const READERS_MAX: usize = 16;

/// After so many reads, one more reader may join.
const READS_PER_READER: usize = 32;

/// With more bytes in a snapshot, its round trips matter little.
const SHARED_BYTES: usize = 256 * 1024;

/// Plain commands.
impl Policy {
    /// The write batcher that sends a write sooner than the first one, if any. The arguments tell how many writes are `waiting` at a batcher,
    /// and how many are `flying` if it has a batch in flight.
    #[inline(always)]
    pub fn other_batcher(waiting: impl Fn(ConnIndex) -> usize, flying: impl Fn(ConnIndex) -> Option<usize>) -> Option<ConnIndex> {
        let first = ConnIndex::default();
        if waiting(first) >= WAITING_WRITES_MAX {
            ConnIndex::all()
                .find(|index| waiting(*index) < WAITING_WRITES_MAX)
                .or_else(|| ConnIndex::all().min_by_key(|index| waiting(*index)))
        } else if flying(first).is_some_and(|writes| writes <= SMALL_BATCH_MAX) {
            ConnIndex::all().nth(1).filter(|second| flying(*second).is_none())
        } else {
            None
        }
    }

    /// Whether a write waits for the batch in flight, if its shard has so many `unanswered` writes. Otherwise a script takes it at once.
    #[inline]
    pub fn waits_for_batch(unanswered: usize) -> bool {
        Optimization::LockSet.is_taken(unanswered > SMALL_BATCH_MAX)
    }

    /// Below how many bytes the reads of a client overtake a reply of `ahead` bytes. `None` if its `recent` replies were larger.
    pub fn overtakes_below(ahead: usize, recent: usize) -> Option<usize> {
        let small = (ahead / OVERTAKING_RATIO_MIN).clamp(LARGE_FRAME_BYTES, OVERTAKING_BYTES_MAX);
        Optimization::Overtaking.is_taken(recent < small).then_some(small)
    }
}

/// With half a batch waiting at a batcher, a new write uses another one. Until then it joins that batch, which costs less.
const WAITING_WRITES_MAX: usize = 64;

/// A new write does not wait for so small a batch in flight. Otherwise the few clients that write would all wait for each other.
const SMALL_BATCH_MAX: usize = 8;

/// Reads that are so many times smaller than the reply before them add little to the shard's work.
const OVERTAKING_RATIO_MIN: usize = 16;

/// A connection carries this in about a millisecond.
const OVERTAKING_BYTES_MAX: usize = 1024 * 1024;

const LARGE_GROUP_MIN: usize = 4;

/// With fewer participants, a node seldom has two of them.
const BUNDLED_MIN: usize = 4;

const OWN_WATCHES_MAX: usize = 16;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_group_makes_the_next_transactions_join_until_a_small_one() {
        let (mut policy, places) = (Policy::default(), Databases::new());
        for (members, joins) in [(3, false), (4, true), (64, true), (1, false)] {
            policy.note_group(&places, members);
            assert_eq!(policy.joins_at_once(&places), joins, "{members}");
        }
    }

    #[test]
    fn a_write_leaves_the_first_batcher_when_that_is_crowded_or_waits_for_a_small_batch() {
        let at = |index| ConnIndex::all().take_while(|known| *known != index).count();
        for (waiting, flying, other) in [
            ([0; 4], [None; 4], None),
            ([63, 0, 0, 0], [Some(9), None, None, None], None),
            ([0; 4], [Some(8), None, None, None], Some(1)),
            ([0; 4], [Some(8), Some(1), None, None], None),
            ([64, 64, 63, 0], [Some(128); 4], Some(2)),
            ([90, 80, 70, 64], [Some(128); 4], Some(3)),
        ] {
            assert_eq!(
                Policy::other_batcher(|index| waiting[at(index)], |index| flying[at(index)]).map(at),
                other,
                "{waiting:?} {flying:?}"
            );
        }
    }

    #[test]
    fn only_much_smaller_reads_overtake() {
        for (ahead_kib, recent_kib, below_kib) in
            [(100, 0, Some(64)), (4_096, 0, Some(256)), (4_096, 256, None), (65_536, 256, Some(1_024))]
        {
            assert_eq!(Policy::overtakes_below(ahead_kib << 10, recent_kib << 10).map(|bytes| bytes >> 10), below_kib);
        }
    }

    #[test]
    fn watches_are_parked_only_when_half_of_the_connections_are_taken() {
        let (few, half) = (ConnectionUsage { open: 4_999, max: 10_000 }, ConnectionUsage { open: 5_000, max: 10_000 });
        assert_eq!([(few, few), (half, few), (few, half)].map(|(server, process)| Policy::parks(server, process)), [false, true, true]);
    }
}
