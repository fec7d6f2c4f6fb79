//! Slow start for a connection's scripts, and for its commands that return stored data (pure).
//!
//! Requests in flight share a time-out and their client's memory, and a write whose reply is lost cannot be repeated. Nothing tells
//! beforehand how long a script runs, or how large a value is. So each *kind* of request, a script or a command's name, has a limit. It
//! begins small, and grows while the replies are small and quick. A request takes its part of [`CAPACITY`] by the limit of its kind.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::hash::BuildHasher as _;
use std::rc::Rc;
use std::time::Duration;

use foldhash::fast::FixedState;

/// How many requests of each kind a connection may have in flight.
#[derive(Default)]
pub(crate) struct Pace {
    limits: RefCell<BTreeMap<Kind, usize>>,
    /// How many permits exist, and what they take of [`CAPACITY`].
    permits: Cell<usize>,
    permitted_load: Cell<usize>,
}

/// The part of [`CAPACITY`] that a script takes while the direct route has it in flight.
pub(crate) struct Permit {
    pace: Rc<Pace>,
    kind: Kind,
    load: usize,
    /// How many scripts were in flight with it when it was sent, itself included.
    in_flight: usize,
}

/// Requests that share a limit.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Kind {
    hash: u64,
    first_limit: usize,
}

/// A request that has been answered.
pub(super) struct Sample {
    pub(super) kind: Kind,
    pub(super) reply_bytes: usize,
}

impl Pace {
    /// The part of [`CAPACITY`] that a request of `kind` takes.
    pub(super) fn load(&self, kind: Kind) -> usize {
        CAPACITY / self.limits.borrow().get(&kind).copied().unwrap_or(kind.first_limit)
    }

    /// Notes requests that have run together, behind requests of the `earlier` kinds. Any of their kinds may have taken all of the time that
    /// has `elapsed`.
    pub(super) fn note(&self, mut samples: Vec<Sample>, earlier: &[Kind], elapsed: Duration, reply_timeout: Duration) {
        samples.sort_unstable_by_key(|sample| sample.kind);
        for alike in samples.chunk_by(|one, next| one.kind == next.kind) {
            let largest = alike.iter().map(|sample| sample.reply_bytes).fold(0, usize::max);
            let kind = alike[0].kind;
            let in_flight = alike.len() + earlier.iter().filter(|other| **other == kind).count();
            self.grow(kind, alike.len(), ceiling(in_flight, largest, elapsed, reply_timeout));
        }
    }

    /// A permit for one more call of `script`, which is a text or a digest. `None` if replies have to come first.
    pub(crate) fn admit(self: &Rc<Self>, script: &[u8]) -> Option<Permit> {
        let kind = Kind::new(&[script], false);
        let load = self.load(kind);
        if self.permitted_load.get() + load > CAPACITY {
            return None;
        }
        self.permitted_load.update(|total| total + load);
        self.permits.update(|count| count + 1);
        Some(Permit { pace: Rc::clone(self), kind, load, in_flight: self.permits.get() })
    }

    /// Whether the direct route has pipelined scripts in flight.
    pub(crate) fn has_permits(&self) -> bool {
        self.permits.get() > 0
    }

    /// Raises the limit of `kind` for so many `replies`, and cuts it to `ceiling`.
    fn grow(&self, kind: Kind, replies: usize, ceiling: usize) {
        let mut limits = self.limits.borrow_mut();
        if limits.len() == KINDS_MAX && !limits.contains_key(&kind) {
            limits.pop_first();
        }
        let limit = limits.entry(kind).or_insert(kind.first_limit);
        *limit = (*limit + GROWTH * replies).min(ceiling).clamp(1, CAPACITY);
    }
}

impl Permit {
    /// Notes the reply to its script.
    pub(crate) fn note(&self, reply_bytes: usize, elapsed: Duration, reply_timeout: Duration) {
        self.pace.grow(self.kind, 1, ceiling(self.in_flight, reply_bytes, elapsed, reply_timeout));
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.pace.permitted_load.update(|total| total - self.load);
        self.pace.permits.update(|count| count - 1);
    }
}

impl Kind {
    /// The kind of a request with these scripts, or with commands of these names.
    pub(super) fn new(names: &[&[u8]], is_quick_read: bool) -> Self {
        Self { hash: FixedState::default().hash_one(names), first_limit: if is_quick_read { QUICK_READS_FIRST } else { LIMIT_FIRST } }
    }
}

/// How many requests fit into the time-out and the memory, if `count` of them have taken `elapsed`, with replies of up to `reply_bytes`.
fn ceiling(count: usize, reply_bytes: usize, elapsed: Duration, reply_timeout: Duration) -> usize {
    let by_size = REPLY_BYTES_MAX / reply_bytes.max(1);
    let by_time = ((reply_timeout / 4).div_duration_f32(elapsed) * count as f32) as usize;
    by_size.min(by_time)
}

/// What all requests in flight may take together.
pub(super) const CAPACITY: usize = 1 << 16;

const LIMIT_FIRST: usize = 2;

/// A read such as GET takes no time, and can be repeated if its reply is too large.
const QUICK_READS_FIRST: usize = 64;

/// Each reply allows so many more requests.
const GROWTH: usize = 8;

/// The replies in flight stay below this, if they are as large as the last ones.
pub(super) const REPLY_BYTES_MAX: usize = 8 * 1024 * 1024;

/// A client may generate scripts without end.
const KINDS_MAX: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_that_come_one_by_one_from_afar_may_still_fill_the_way() {
        let [own, other] = [b"own", b"foe"].map(|name| Kind::new(&[name], false));
        let limit_behind = |earlier: &[Kind]| {
            let pace = Pace::default();
            for _ in 0..20 {
                pace.note(vec![Sample { kind: own, reply_bytes: 10 }], earlier, Duration::from_millis(100), Duration::from_secs(4));
            }
            CAPACITY / pace.load(own)
        };
        assert_eq!([limit_behind(&[]), limit_behind(&[other; 3]), limit_behind(&[own; 3])], [10, 10, 40]);
    }
}
