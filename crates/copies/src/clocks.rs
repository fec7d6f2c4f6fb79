//! The clocks that a computation meets: those of its keys' shards, and that of the compute shard.
//!
//! **Expiries.** A copy has as much time left as its key, whatever the two clocks show, and so has the value that goes back. Only a point in
//! time that the client has named stays as it is, as in a command that goes straight to the key's shard.
//!
//! **TIME.** A script that runs again gets the same replies to TIME, so that it finds the keys which it has named after them. But it must
//! not read a value that was written later than its time. So those replies last only while each key that exists has been locked since.
//! The exception is a script for which each new time leads to further keys that exist. It keeps its third time, or it would never end.

use std::collections::HashSet;

use weft_redis::resp::parse_integer;
use weft_txn::TxnId;
use weft_txn::hold::Hold;

use crate::command::CrossShardCommand;
use crate::copy::image::{Image, Item, Name};
use crate::worked::Worked;

/// Converts times from the compute shard's clock to those of the keys.
pub(crate) struct Conversion {
    clock_ahead_ms: i64,
    /// The numbers in the clients' requests, as milliseconds.
    named: HashSet<i64>,
}

impl Conversion {
    /// For the run of `commands` on `items` that has `worked`. `None` if all of these clocks agree.
    pub(crate) fn of(commands: &[CrossShardCommand], items: &[Item], worked: &Worked) -> Option<Self> {
        let clock_ahead_ms = worked.clock_ahead_ms;
        if items.iter().all(|item| item.clock_lag_ms(clock_ahead_ms) == 0) {
            return None;
        }
        let numbers = commands.iter().flat_map(|command| command.request.args_from(2)).filter_map(parse_integer);
        Some(Self { clock_ahead_ms, named: numbers.flat_map(|number| [number, number.saturating_mul(1000)]).collect() })
    }

    /// Prepares `image` for the shard of `item`.
    pub(crate) fn apply(&self, image: &mut Image, item: &Item) {
        let lag_ms = item.clock_lag_ms(self.clock_ahead_ms);
        if lag_ms != 0 {
            *image = image.with_times(|time_ms| if self.named.contains(&time_ms) { time_ms } else { time_ms.saturating_sub(lag_ms) });
        }
    }
}

/// Prepares the copies of `items` in `worked`, the run of `commands`, for their shards.
pub(crate) fn convert_copies(commands: &[CrossShardCommand], items: &[Item], worked: &mut Worked) {
    let Some(conversion) = Conversion::of(commands, items, worked) else { return };
    for (item, after) in items.iter().zip(&mut worked.after) {
        let before = worked.before.get_mut(&item.name());
        for image in after.iter_mut().chain(before).flatten() {
            conversion.apply(image, item);
        }
    }
}

/// Decides when the scripts of a computation read the time anew.
#[derive(Default)]
pub(crate) struct ScriptTime {
    /// `None` if no reply to TIME is kept.
    reading: Option<Reading>,
    /// How many times have been followed by further keys that exist.
    outdated: u32,
    /// The present time is one of these.
    is_outdated: bool,
}

/// What was locked in the last run.
struct Reading {
    /// The transaction whose hold had `keys`.
    holder: Option<TxnId>,
    keys: HashSet<Name>,
}

impl ScriptTime {
    /// Whether the next run would repeat a reply to TIME.
    pub(crate) fn is_kept(&self) -> bool {
        self.reading.is_some()
    }

    /// Notes a run of `commands` on `items`, which come from under `hold`.
    pub(crate) fn note_run(&mut self, commands: &[CrossShardCommand], items: &[Item], hold: Option<&Hold>) {
        let has_times = commands.iter().any(|command| entries(&command.draws.borrow()).any(is_time));
        self.reading = has_times.then(|| Reading { holder: hold.map(Hold::tid), keys: items.iter().map(Item::name).collect() });
    }

    /// Prepares a run of `commands` on `items`, which come from under `hold`. If a value may be newer than the time, the run reads that
    /// anew. From the second find of further keys on, that waits [until all are found](Self::renew_at_end).
    pub(crate) fn prepare_run(&mut self, commands: &[CrossShardCommand], items: &[Item], hold: Option<&Hold>) {
        let Some(reading) = self.reading.as_ref().filter(|_| !self.is_outdated) else { return };
        let mut existing = items.iter().filter(|item| item.copy.is_some());
        let is_same_hold = hold.is_some_and(|hold| reading.holder == Some(hold.tid()));
        if existing.clone().any(|item| !reading.keys.contains(&item.name())) {
            self.outdated += 1;
            self.is_outdated = true;
            if self.outdated == 1 {
                self.renew(commands);
            }
        } else if !is_same_hold && existing.next().is_some() {
            self.renew(commands);
        }
    }

    /// After a run of `commands` that has had all of its keys. Returns whether they have to run again, with a new time.
    pub(crate) fn renew_at_end(&mut self, commands: &[CrossShardCommand]) -> bool {
        let must_renew = self.is_outdated && self.outdated < TIMES_MAX;
        if must_renew {
            self.renew(commands);
        }
        must_renew
    }

    fn renew(&mut self, commands: &[CrossShardCommand]) {
        self.reading = None;
        self.is_outdated = false;
        for command in commands {
            let mut draws = command.draws.borrow_mut();
            *draws = entries(&draws).filter(|entry| !is_time(entry)).flatten().copied().collect();
        }
    }
}

/// The entries of `draws`, in the form of `chance.lua`.
fn entries(draws: &[u8]) -> impl Iterator<Item = &[u8]> {
    draws.split_inclusive(|byte| *byte == b',')
}

/// An entry begins with the escaped length of its name.
fn is_time(entry: &[u8]) -> bool {
    entry.get("%a5".len()..).is_some_and(|name| name.starts_with(b"time"))
}

/// If so many times have each led to further keys, the script names its keys after the time.
const TIMES_MAX: u32 = 3;
