//! How much has happened in some worlds. A run that has judged too little fails.

use std::collections::BTreeMap;
use std::fmt;

use crate::swarm::histories::workload::{Kind, OFTEN};
use crate::swarm::world::Event;

#[derive(Default)]
pub(crate) struct Tally {
    counts: BTreeMap<Count, u64>,
    /// How often each event has happened, and the longest time of a request in its rounds, in milliseconds.
    events: BTreeMap<Event, (u64, u64)>,
    /// How many operations of each kind were answered in histories.
    pub(crate) operations: BTreeMap<Kind, u64>,
    /// How often weft has taken each way.
    pub(crate) ways: BTreeMap<String, u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Count {
    Worlds,
    /// Worlds that ended early because the test's own servers failed.
    Abandoned,
    Programs,
    /// Programs without a verdict: the search took too long, or needed a reply that was lost.
    GivenUp,
    /// Commands and transactions of programs, and operations of histories.
    Operations,
    Unknown,
    /// Messages of pipelines that a subscriber has heard.
    Heard,
    /// Programs with an error of weft, although neither their world nor a starved machine gives it a reason for one.
    Unprovoked,
    /// Clients of herds that got no error.
    InHerds,
    /// Transactions of histories that committed on several shards.
    AcrossShards,
    /// Backups that were restored and judged. Like any read, one that overlaps a flush has no verdict.
    Restored,
    /// Requests of bystanders that succeeded in time during a partition or an outage.
    Prompt,
    /// Pipelined requests that got one Redis's reply beside an unhealthy shard or large replies.
    OwnFates,
    /// Primaries that sentinels or nodes replaced by themselves.
    Elections,
    /// Forced failovers in clusters of newer servers, which the wefts had to follow before the old primary was marked as failed.
    ForcedFailovers,
}

impl Tally {
    pub(crate) fn count(&mut self, what: Count, more: usize) {
        *self.counts.entry(what).or_default() += more as u64;
    }

    pub(crate) fn of(&self, what: Count) -> u64 {
        self.counts.get(&what).copied().unwrap_or(0)
    }

    pub(crate) fn note_event(&mut self, event: Event, longest_ms: u64) {
        self.add(Self { events: [(event, (1, longest_ms))].into(), ..Self::default() });
    }

    pub(crate) fn add(&mut self, other: Self) {
        fn sum<K: Ord>(all: &mut BTreeMap<K, u64>, more: BTreeMap<K, u64>) {
            more.into_iter().for_each(|(key, count)| *all.entry(key).or_default() += count);
        }
        sum(&mut self.counts, other.counts);
        sum(&mut self.operations, other.operations);
        sum(&mut self.ways, other.ways);
        for (event, (times, longest)) in other.events {
            let all = self.events.entry(event).or_default();
            *all = (all.0 + times, all.1.max(longest));
        }
    }

    /// Checks that hardly any program or world has gone without a verdict.
    #[track_caller]
    pub(crate) fn must_have_judged(&self) {
        let allowed = 1 + self.of(Count::Programs) / 100;
        assert!(self.of(Count::GivenUp) <= allowed, "too many searches were given up\n{self}");
        assert!(self.of(Count::Unprovoked) <= allowed, "nothing was broken, and yet weft has refused requests\n{self}");
        assert!(self.of(Count::Abandoned) <= self.of(Count::Worlds) / 50, "too many worlds were abandoned\n{self}");
    }

    /// Whether the histories have enough in them to mean something.
    pub(crate) fn has_each_operation(&self) -> bool {
        self.of(Count::AcrossShards) >= 30 && OFTEN.iter().all(|(kind, _)| self.operations.get(kind) > Some(&0))
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{:?}\nevents, with the longest request in ms: {:?}", self.counts, self.events)?;
        write!(f, "answered in histories: {:?}\nways: {:?}", self.operations, self.ways)
    }
}
