//! ACL LOG: what was denied lately. It is bounded in number and size, and what repeats is counted instead of kept twice.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;

/// The latest denials, the newest first.
#[derive(Debug)]
pub struct Log {
    entries: VecDeque<Entry>,
    max: usize,
}

/// One denial, or several of the same kind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// How many there were.
    pub count: u64,
    /// What was lacking.
    pub reason: Reason,
    /// Where the request came from.
    pub context: Context,
    /// The name of the command, key or channel. A long one is cut off.
    pub object: Bytes,
    /// The user.
    pub user: Bytes,
    /// The time of the last one, since 1970.
    pub time: Duration,
    /// The client's line in CLIENT LIST then.
    pub client: Bytes,
}

/// What was lacking.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the words are Redis's")]
pub enum Reason {
    Command,
    Database,
    Key,
    Channel,
    Auth,
}

/// Where a request came from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Context {
    /// The client.
    Toplevel,
    /// A transaction.
    Multi,
    /// A script.
    Lua,
}

impl Log {
    /// An empty log for `max` entries.
    pub fn new(max: usize) -> Self {
        Self { entries: VecDeque::new(), max }
    }

    /// How many entries are kept.
    pub fn max(&self) -> usize {
        self.max
    }

    /// Changes how many entries are kept, from the next one on.
    pub fn set_max(&mut self, max: usize) {
        self.max = max;
    }

    /// Adds `entry`, or counts it if one of the latest entries is of the same kind.
    pub fn add(&mut self, entry: Entry) {
        let entry = Entry { object: cut(&entry.object), user: cut(&entry.user), client: cut(&entry.client), ..entry };
        let is_same = |other: &Entry| {
            (other.reason, other.context, &other.object, &other.user) == (entry.reason, entry.context, &entry.object, &entry.user)
                && entry.time.abs_diff(other.time) <= TOGETHER
        };
        let before = self.entries.iter().take(COMPARED).position(is_same).and_then(|index| self.entries.remove(index));
        let count = before.map_or(entry.count, |before| before.count.saturating_add(entry.count));
        self.entries.push_front(Entry { count, ..entry });
        self.entries.truncate(self.max);
    }

    /// The entries, the newest first.
    pub fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.entries.iter()
    }

    /// Removes all entries.
    pub fn clear(&mut self) {
        self.entries.clear();
    }
}

/// A copy, so that an entry does not keep the buffer that a request was read into.
fn cut(text: &Bytes) -> Bytes {
    Bytes::copy_from_slice(&text[..text.len().min(TEXT_BYTES_MAX)])
}

/// Denials of the same kind within this time are one entry.
const TOGETHER: Duration = Duration::from_secs(60);

/// With how many entries a new one is compared.
const COMPARED: usize = 10;

/// Keys may be large, and there may be many entries.
const TEXT_BYTES_MAX: usize = 1024;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_repeats_is_counted_and_the_oldest_go() {
        let mut log = Log::new(3);
        let entry = |object: &str, seconds| Entry {
            count: 1,
            reason: Reason::Key,
            context: Context::Toplevel,
            object: object.to_owned().into(),
            user: Bytes::new(),
            time: Duration::from_secs(seconds),
            client: Bytes::new(),
        };
        for (object, seconds) in [("a", 0), ("b", 1), ("a", 2), ("c", 3), ("a", 63), ("d", 64)] {
            log.add(entry(object, seconds));
        }
        let told: Vec<_> = log.entries().map(|entry| (entry.object.clone(), entry.count)).collect();
        assert_eq!(told, [("d".into(), 1), ("a".into(), 1), ("c".into(), 1)]);
        log.add(entry(&"x".repeat(5000), 65));
        assert_eq!(log.entries().next().map(|entry| entry.object.len()), Some(TEXT_BYTES_MAX));
    }
}
