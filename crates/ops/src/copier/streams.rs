//! The streams that may change without a word to trackers. A server only counts such commands, and does not say which stream they were for.
//!
//! | a server has counted | what is read again |
//! |---|---|
//! | a consumer's command | the streams that have groups; all their names are kept |
//! | XGROUP CREATE, XSETID and the like | all streams; if there are too many to keep their names, SCAN has to find them |
//!
//! A script over shards builds its copies of streams with the same commands, so such a search would never end. Proxies follow each of those
//! by XGROUP HELP, whose count is subtracted.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use weft_redis::dump;

use super::{Entry, Servers};

/// The streams that were copied.
pub(super) struct Streams {
    /// By database and name: the checksum of the last copy, and whether that has groups.
    known: BTreeMap<u32, HashMap<Bytes, ([u8; 8], bool)>>,
    /// How many copies without groups are not among them.
    others: u64,
    /// The counts of [`CONSUMING`] and [`SHAPING`] commands that the copies reflect.
    consumed: u64,
    shaped: u64,
}

impl Streams {
    pub(super) fn new(source: &Servers) -> Self {
        let (consumed, shaped) = counts(source);
        Self { known: BTreeMap::new(), others: 0, consumed, shaped }
    }

    /// For a copy that others have made. It needs a search.
    pub(super) fn unknown(source: &Servers) -> Self {
        let this = Self::new(source);
        Self { others: 1, shaped: this.shaped ^ (1 << 63), ..this }
    }

    /// Notes that the copies are those of `source` at its last look.
    pub(super) fn count_at(&mut self, source: &Servers) {
        (self.consumed, self.shaped) = counts(source);
    }

    /// Notes that `entry` is copied. Returns false for a stream that is the same as its last copy.
    pub(super) fn note(&mut self, db: u32, entry: &Entry) -> bool {
        let known = self.known.entry(db).or_default();
        let before = known.remove(&entry.key);
        if entry.is_stream {
            match dump::has_groups(&entry.dump) {
                false if known.len() >= NAMES_MAX => self.others += 1,
                has_groups => _ = known.insert(Bytes::copy_from_slice(&entry.key), (entry.checksum(), has_groups)),
            }
        }
        before.is_none_or(|(checksum, _)| checksum != entry.checksum())
    }

    pub(super) fn are_current(&self, source: &Servers) -> bool {
        (self.consumed, self.shaped) == counts(source)
    }

    /// Whether a stream may have changed whose name is not kept.
    pub(super) fn need_search(&self, source: &Servers) -> bool {
        self.others > 0 && self.shaped != counts(source).1
    }

    /// About how many streams there are, if the caller has to copy all now.
    pub(super) fn begin_search(&mut self, source: &Servers) -> Option<u64> {
        self.need_search(source).then(|| {
            self.count_at(source);
            std::mem::take(&mut self.others) + self.known.values().map(|known| known.len() as u64).sum::<u64>()
        })
    }

    /// The known streams that the caller has to read again, by database.
    pub(super) fn take_suspects(&mut self, source: &Servers) -> Vec<(u32, Vec<Bytes>)> {
        let (consumed, shaped) = counts(source);
        let are_all = self.shaped != shaped && self.others == 0;
        if self.consumed == consumed && !are_all {
            return Vec::new();
        }
        (self.consumed, self.shaped) = (consumed, if are_all { shaped } else { self.shaped });
        let names = |known: &HashMap<Bytes, (_, bool)>| {
            known.iter().filter(|(_, (_, has_groups))| are_all || *has_groups).map(|(key, _)| key.clone()).collect()
        };
        self.known.iter().map(|(db, known)| (*db, names(known))).collect()
    }
}

fn counts(source: &Servers) -> (u64, u64) {
    let calls = |commands: &[&str]| source.sum(|server| server.calls(commands));
    let of_proxies = calls(&["xgroup|help"]);
    (calls(&CONSUMING).wrapping_sub(of_proxies), calls(&SHAPING).wrapping_sub(of_proxies))
}

/// The beginnings of the names of commands that change only streams with groups.
const CONSUMING: [&str; 7] = ["xreadgroup", "xack", "xnack", "xclaim", "xautoclaim", "xgroup", "xdelex"];

/// The same for any stream.
const SHAPING: [&str; 4] = ["xgroup|create:", "xsetid", "xcfgset", "xidmprecord"];

/// Reading so many small streams holds clients for about a tenth of a second.
const NAMES_MAX: usize = 10_000;
