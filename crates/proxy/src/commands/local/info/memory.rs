//! `# Memory`: what all shards use together, because they have the data. The memory of weft itself is in `# Weft`.

use std::collections::BTreeMap;

use weft_redis::resp::Info;

use super::statistics::add;

/// The memory figures of the shards' primaries, added up. Without figures if a shard did not answer.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Memory {
    sums: BTreeMap<&'static str, u64>,
    /// Their `maxmemory` together. 0 if one of them has no limit.
    limit: Option<u64>,
    allocator: String,
}

impl Memory {
    /// Adds up the replies of all shards to INFO with the section `memory`.
    pub(crate) fn of_shards<S: AsRef<str>>(sections: &[S]) -> Self {
        let mut memory = Self::default();
        let mut limits = Vec::new();
        let fields = sections.iter().flat_map(|section| Info::new(section.as_ref()).fields());
        for (name, value) in fields {
            // A server prints a negative difference, such as the dataset of an empty one, as a number near 2^64.
            let bytes = || value.parse::<u64>().ok().filter(|bytes| *bytes < 1 << 63).unwrap_or(0);
            if let Some(name) = SUMMED.iter().find(|summed| **summed == name) {
                add(memory.sums.entry(name).or_default(), bytes());
            } else if name == "maxmemory" {
                limits.push(bytes());
            } else if name == "mem_allocator" {
                value.clone_into(&mut memory.allocator);
            }
        }
        memory.limit =
            (!limits.is_empty()).then(|| if limits.contains(&0) { 0 } else { limits.iter().copied().fold(0, u64::saturating_add) });
        memory
    }

    /// The figures, in Redis's order.
    pub(super) fn figures(&self) -> impl Iterator<Item = (&'static str, u64)> {
        SUMMED.iter().filter_map(|name| Some((*name, *self.sums.get(name)?)))
    }

    /// How much the shards may use together, if they have answered. 0 means no limit.
    pub(super) fn limit(&self) -> Option<u64> {
        self.limit
    }

    /// How much of the machine's memory the shards hold for each byte that they use.
    pub(super) fn fragmentation(&self) -> Option<f64> {
        self.ratio("used_memory_rss", "used_memory")
    }

    /// Which part of their peaks the shards use now.
    pub(super) fn share_of_peak(&self) -> Option<f64> {
        self.ratio("used_memory", "used_memory_peak")
    }

    fn ratio(&self, dividend: &str, divisor: &str) -> Option<f64> {
        let sum = |name: &str| self.sums.get(name).copied().filter(|sum| *sum > 0);
        Some(sum(dividend)? as f64 / sum(divisor)? as f64)
    }

    /// The shards' allocator, if they have answered.
    pub(super) fn allocator(&self) -> Option<&str> {
        (!self.allocator.is_empty()).then_some(&self.allocator)
    }
}

/// The fields that still make sense when they are added up.
const SUMMED: [&str; 9] = [
    "used_memory",
    "used_memory_rss",
    "used_memory_peak",
    "used_memory_overhead",
    "used_memory_startup",
    "used_memory_dataset",
    "used_memory_scripts",
    "mem_not_counted_for_evict",
    "lazyfree_pending_objects",
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_figure_of_a_shard_overflows_a_sum() {
        let memory = Memory::of_shards(&["used_memory_dataset:18446744073709550000", "used_memory_dataset:9000"]);
        assert_eq!(memory.figures().collect::<Vec<_>>(), [("used_memory_dataset", 9000)]);
        assert_eq!(Memory::of_shards(&["maxmemory:9000000000000000000"; 3]).limit(), Some(u64::MAX));
    }

    #[test]
    fn what_can_be_added_up_is_added_up() {
        let one = "# Memory\r\nused_memory:10\r\nused_memory_human:10B\r\nmaxmemory:100\r\nmem_allocator:jemalloc-5.3.0\r\n";
        let other = "used_memory:5\r\nmaxmemory:100\r\nlazyfree_pending_objects:2\r\nmem_fragmentation_ratio:13.68\r\n";
        let memory = Memory::of_shards(&[one, other]);
        assert_eq!(memory.figures().collect::<Vec<_>>(), [("used_memory", 15), ("lazyfree_pending_objects", 2)]);
        assert_eq!((memory.limit(), memory.allocator()), (Some(200), Some("jemalloc-5.3.0")));
        assert_eq!(memory.fragmentation(), None);
        assert_eq!(Memory::of_shards(&[one, "used_memory_rss:15\r\n"]).fragmentation(), Some(1.5));
        assert_eq!(Memory::of_shards(&[one, "maxmemory:0\r\n"]).limit(), Some(0));
        assert_eq!(Memory::of_shards::<&str>(&[]), Memory::default());
    }
}
