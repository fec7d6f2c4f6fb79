//! The search for the keys that scripts do not declare: whether a run that had to guess may count after all.
//!
//! A run on copies takes each undeclared key for absent, and notes it. The next round locks and reads these keys too. Suppose they are all
//! absent, and the other keys have the values that the run saw. Then the run is one that a server could have made under the new locks, and
//! its result counts. That saves a run. For a script that names keys after a new stream ID, it is the only way to end: each further run
//! would name other keys.
//!
//! The search keeps its locks from one round to the next, so other clients cannot lead each run to other keys. That is only for progress:
//! each round reads all values anew under all of its locks.

use std::collections::{HashMap, HashSet};

use bytes::Bytes;
use weft_txn::ExecError;
use weft_txn::hold::Hold;
use weft_txn::protocol::Condition;

use crate::CrossShardCommand;
use crate::copy::home::Worked;
use crate::copy::image::{self, Image, Item};
use crate::excerpt::Wants;
use crate::sandbox::notes::{Guess, Notes};

/// What the runs of one call have found so far.
#[derive(Default)]
pub struct Search {
    guessed: Option<Guessed>,
    /// The locks of the last round.
    pub(super) hold: Option<Hold>,
    /// The commands run only if these hold.
    pub conditions: Vec<Condition>,
    /// The commands are those of one EXEC. Otherwise each is a request of its own.
    pub is_exec: bool,
    pub(super) wants: Wants,
    /// How often the commands have run.
    pub runs: u64,
    /// How many of these runs were repeated for the sake of an excerpt, and how many of those for their number of steps.
    pub(super) misses: i64,
    pub(super) stops: u32,
    /// A script has needed a value that weft had not fetched, so all values are fetched.
    pub(super) reads_all: bool,
    /// A shard has denied a command that the home has run, so keys get the values of their copies.
    pub(super) by_value: bool,
    /// The declared keys that scripts have used then, or at their first call.
    pub used: HashSet<Bytes>,
    /// The undeclared keys that scripts have deleted without reading them.
    pub(super) deleted: HashSet<Bytes>,
    /// After [`ExecError::Undeclared`]: the index of each script that lacked something, and its notes.
    pub lacking: Vec<(usize, Notes)>,
}

/// A run that has taken keys for absent.
struct Guessed {
    /// The values that it saw, and those that it left if it may write, by database and key.
    values: HashMap<(u32, Bytes), Change>,
    worked: Worked,
}

/// The copy, how many elements that has omitted, and the copy afterwards.
type Change = (Option<Image>, Option<i64>, Option<Option<Image>>);

impl Search {
    /// For the commands of an EXEC, which run only if `conditions` hold.
    pub fn on(conditions: Vec<Condition>) -> Self {
        Self { conditions, is_exec: true, ..Self::default() }
    }

    /// Releases the locks of the last round.
    pub async fn release(&mut self) {
        if let Some(hold) = self.hold.take() {
            hold.release().await;
        }
    }

    /// Whether even commands that only read take locks now. Values that change between snapshots may lead each run to other keys.
    pub(super) fn needs_locks(&self) -> bool {
        self.runs >= 2 || self.hold.is_some()
    }

    /// The result of the last run, if it has seen just what `items` hold.
    pub(super) fn confirm(&mut self, items: &[Item]) -> Option<Worked> {
        let Guessed { mut values, worked } = self.guessed.take()?;
        let after = items.iter().map(|item| {
            let (before, omitted, after) = values.remove(&item.name())?;
            (image::is_same(before.as_ref(), item.copy.as_ref()) && omitted == item.omitted() && after.is_some() == item.write)
                .then_some(after)
        });
        let after = after.collect::<Option<_>>()?;
        values.is_empty().then_some(Worked { after, ..worked })
    }

    /// Returns `worked`, the run of `commands` on `items`, if it had all that it needed.
    ///
    /// # Errors
    /// What its scripts lacked, or else the error with which one of them has ended the transaction.
    pub(super) fn judge(&mut self, commands: &[CrossShardCommand], items: &[Item], mut worked: Worked) -> Result<Worked, ExecError> {
        let lacking = Vec::from_iter(worked.notes.iter().filter(|(_, notes)| notes.lacks_any()).map(|(at, notes)| (*at, notes.clone())));
        match worked.final_error.take() {
            error if lacking.is_empty() => return error.map_or(Ok(worked), Err),
            Some(_) => {}
            None if worked.was_stopped() => {}
            None => self.guessed = changes(commands, items, &worked).map(|values| Guessed { values, worked }),
        }
        self.lacking = lacking;
        Err(ExecError::Undeclared)
    }

    /// Drops the last run, because the next one has other commands.
    pub(super) fn forget(&mut self) {
        self.guessed = None;
    }
}

/// What `worked` has made of each key. `None` if it cannot count: it lacked a view, used stand-ins, wrote beyond `maxmemory`, or two
/// commands saw different copies of a key.
fn changes(commands: &[CrossShardCommand], items: &[Item], worked: &Worked) -> Option<HashMap<(u32, Bytes), Change>> {
    let known = items.iter().zip(&worked.after).map(|(item, after)| (item.name(), (item.copy.clone(), item.omitted(), after.clone())));
    let mut values: HashMap<_, _> = known.collect();
    for (at, notes) in &worked.notes {
        let command = commands.get(*at).filter(|_| notes.views.is_empty() && !notes.overdrew)?;
        for (key, guess) in notes.keys.iter().zip(&notes.guesses) {
            let Guess::Absent(after) = guess else { return None };
            if values.insert((command.db, key.clone()), (None, None, command.writes().then(|| after.clone()))).is_some() {
                return None;
            }
        }
    }
    Some(values)
}
