//! Which watched keys a server tracks for one connection, and since when, by what the connection has received so far.
//!
//! The server reports a tracked key once, inside the command that changes it, and then forgets it. So a key is unchanged for a watch as
//! long as the table has the entry that the watch found or made.
//!
//! `txn::model::tracked_watch` explores this table.

use bytes::Bytes;
use foldhash::HashMap;

/// The table of one connection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrackedKeys {
    since: HashMap<Bytes, Mark>,
    last: Mark,
    /// Marks up to this one are from before a flush, or from an earlier socket.
    lost: Mark,
    bytes: usize,
}

/// The moment at which a watch began.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Mark(u64);

impl TrackedKeys {
    /// The server tracks `names` from the last received frame on.
    pub fn track(&mut self, names: &[Bytes]) -> Mark {
        self.last.0 += 1;
        for name in names {
            if !self.since.contains_key(name) {
                self.bytes += ENTRY_BYTES + name.len();
                // Copied, because the entry may outlive the request that has the name.
                self.since.insert(Bytes::copy_from_slice(name), self.last);
            }
        }
        self.last
    }

    /// The server has reported `name`.
    pub fn invalidate(&mut self, name: &[u8]) {
        if self.since.remove(name).is_some() {
            self.bytes -= ENTRY_BYTES + name.len();
        }
    }

    /// The server tracks no key any more, and has not said which ones have changed.
    pub fn forget(&mut self) {
        *self = Self { last: self.last, lost: self.last, ..Self::default() };
    }

    /// Whether the server has reported none of `names` since `mark`.
    pub fn is_unchanged(&self, names: &[Bytes], mark: Mark) -> bool {
        names.iter().all(|name| self.since.get(name).is_some_and(|since| *since <= mark))
    }

    /// Whether `names` are unchanged since `mark`, once the server has said whether `as_many` of them exist as then. `None` if that is not
    /// known any more. The count tells of keys that the question itself has found expired: their report comes behind the answer.
    pub fn verdict(&self, names: &[Bytes], mark: Mark, as_many: bool) -> Option<bool> {
        (!as_many || mark > self.lost).then(|| as_many && self.is_unchanged(names, mark))
    }

    /// Whether to track no further keys. Only a write ends the tracking of a key, so watches that write nothing leave their keys here and
    /// at the server.
    pub fn is_full(&self) -> bool {
        self.bytes >= BYTES_MAX
    }
}

/// Roughly what an entry takes beside its name.
const ENTRY_BYTES: usize = 64;

const BYTES_MAX: usize = 1024 * 1024;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_that_are_never_written_fill_the_table_until_they_are() {
        let (mut table, mut names) = (TrackedKeys::default(), Vec::new());
        while !table.is_full() {
            names.push(Bytes::from(format!("{:064}", names.len())));
            table.track(&names[names.len().saturating_sub(2)..]);
        }
        assert_eq!(names.len(), 8192);
        table.invalidate(b"unknown");
        assert!(table.is_full());
        table.invalidate(&names[0]);
        assert!(!table.is_full());
    }
}
