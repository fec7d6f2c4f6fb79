//! The search for what the scripts of a computation need of which keys.
//!
//! A run on copies takes each key that it lacks for absent, and notes it. The next round locks and reads these keys too, each as far as its
//! [need](needs) goes. Suppose they are all absent, and the other keys have the values that the run saw. Then the run is one that a server
//! could have made under the new locks, and its result counts. That saves a run. For a script that names keys after a new stream ID, it is
//! the only way to end: each further run would name other keys. The same holds for channels whose subscribers it counts.
//!
//! The [limits](Limits) of a run serve three kinds of script that guesses mislead:
//!
//! | The script | would | so a run |
//! |---|---|---|
//! | reads keys until it finds what it looks for | show all keys that it might read | keeps only the first ones, more in each round |
//! | has no key yet | choose its keys by guesses alone, such as a fallback for an absent first key | ends at the second key, like one in place |
//! | fails at an absent key | show one key in each run | uses stand-ins: the values of similar keys |
//!
//! The search keeps its locks from one round to the next, so other clients cannot lead each run to other keys. That is only for progress:
//! each round reads all values anew under all of its locks.
//!
//! A script whose loops have no exit is not cut. A run with stand-ins never counts. Among keys that are locked already, weft fetches ahead
//! instead: 8 keys after the second such run, then 64, and so on.

mod needs;

use std::collections::HashMap;

use bytes::Bytes;
use weft_routing::route::Place;
use weft_scripts::plan::Ungrouped;
use weft_txn::ExecError;
use weft_txn::hold::Hold;
use weft_txn::protocol::Condition;

use self::needs::Needs;
use crate::clocks::ScriptTime;
use crate::command::CrossShardCommand;
use crate::copy::image::{self, Image, Item, Name};
use crate::notes::Guess;
use crate::partial_copy::wanted::Wants;
use crate::round::{Round, Setback};
use crate::sandboxed::Limits;
use crate::worked::Worked;

/// What the runs of one call have found so far.
#[derive(Default)]
pub struct Search {
    guessed: Option<Guessed>,
    /// The locks of the last round.
    pub(super) hold: Option<Hold>,
    /// The commands run only if these hold.
    pub conditions: Vec<Condition>,
    /// The places of the keys that their client watches.
    pub watched: Vec<Place>,
    /// What the commands are to each other.
    pub mode: Mode,
    /// A client of this process subscribes to keyspace notifications, so they may have been switched on since the last probe.
    pub has_subscribers: bool,
    /// A run has noted too little for its writes to commit as they were called (`replay.rs`).
    pub(super) notes_all_writes: bool,
    /// How many of its commands have avoided copies in the last round.
    pub(super) as_sent: usize,
    /// A key that it has copied may expire before commit, so none of its commands can avoid copies.
    pub(super) has_expiring_copies: bool,
    /// After an error of a group: the index of each script that has to leave it, because it is slow.
    pub unfit: Vec<usize>,
    /// After an error of a group: the index of each script that its last run has not begun.
    pub skipped: Vec<usize>,
    /// After an error of a group: why it has too many calls.
    pub excess: Option<Ungrouped>,
    /// How many scripts have written in the last run.
    pub(super) writers: usize,
    /// How many undeclared keys the scripts may use together.
    pub undeclared_max: usize,
    pub(super) time: ScriptTime,
    pub(super) needs: Needs,
    pub(super) wants: Wants,
    /// How many runs were cut, and how many others have found keys.
    cuts: u64,
    finds: u32,
    /// How often the commands have run.
    pub runs: u64,
    /// How many of these runs were repeated for the sake of a partial copy, and how many of those for their number of steps.
    pub(super) misses: i64,
    pub(super) stops: u32,
    /// A shard has denied a command that the compute shard has run, so keys get the values of their copies.
    pub(super) by_value: bool,
    /// After [`ExecError::Undeclared`]: the index of each script that lacked something, and what its caller has to add.
    pub lacking: Vec<(usize, Lacking)>,
    /// The views that the last run has lacked are just what it has guessed.
    pub has_guessed_views: bool,
}

/// What the commands of a computation are to each other.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    /// There is only one.
    #[default]
    Alone,
    /// The same, but it may [join a group](Ungrouped) if it finds a key that others wait for.
    MayJoin,
    /// They are the scripts of a group (`group.rs`), and each is a request of its own. They may join another group in the same way.
    Group {
        /// Several of them come from one pipeline.
        has_pipeline: bool,
    },
    /// They are those of one EXEC.
    Exec {
        /// It runs on copies only for the sake of its scripts. Its other commands avoid copies if they can (`as_sent.rs`), and heavy copies
        /// must not make a shard evict keys.
        is_for_scripts: bool,
    },
}

/// What a script needs before it runs again.
pub struct Lacking {
    /// The keys that it has used, and does not have among its own.
    pub keys: Vec<Bytes>,
    /// Its questions about all keys, as the sandbox names them.
    pub views: Vec<Bytes>,
}

/// A run that has taken keys for absent.
struct Guessed {
    /// The values that it was given, and those that it left if it may write. The keys that it lacked are only in the notes of `worked`,
    /// because there may be far more of them, and only the next round takes the room for them.
    values: HashMap<Name, Change>,
    worked: Worked,
}

/// The copy, how many elements that has omitted, and the copy afterwards.
type Change = (Option<Image>, Option<i64>, Option<Option<Image>>);

impl Search {
    /// For the commands of an EXEC, which run only if `conditions` hold.
    pub fn on(conditions: Vec<Condition>, is_for_scripts: bool) -> Self {
        Self { conditions, mode: Mode::Exec { is_for_scripts }, ..Self::default() }
    }

    /// Whether the commands are those of one EXEC.
    pub fn is_exec(&self) -> bool {
        matches!(self.mode, Mode::Exec { .. })
    }

    /// Whether they are the scripts of a group.
    pub fn is_group(&self) -> bool {
        matches!(self.mode, Mode::Group { .. })
    }

    /// Whether they may join a group, or another one.
    pub fn may_group(&self) -> bool {
        self.is_group() || self.mode == Mode::MayJoin
    }

    pub(super) fn is_for_scripts(&self) -> bool {
        self.mode == Mode::Exec { is_for_scripts: true }
    }

    /// Lets the first round use `hold`, which has the keys of the commands.
    pub fn begin_with(&mut self, hold: Hold) {
        self.hold = Some(hold);
    }

    /// Whether the next round can lock the keys of `commands` without waiting for other requests of this process. If so, it has their
    /// latches now.
    pub async fn try_latch(&mut self, commands: &[CrossShardCommand]) -> bool {
        let Some(hold) = &mut self.hold else { return false };
        hold.try_latch(commands.iter().flat_map(CrossShardCommand::locked_keys)).await
    }

    /// Releases the locks of the last round.
    pub async fn release(&mut self) {
        if let Some(hold) = self.hold.take() {
            hold.release().await;
        }
    }

    /// Lets the next rounds fetch only what their runs lack. Returns false if they have done so already.
    pub(super) fn fetch_less(&mut self) -> bool {
        self.guessed = None;
        !self.is_group() && self.needs.drop_expectations()
    }

    /// Whether even commands that only read take locks now. Values that change between snapshots may lead each run to other keys.
    pub(super) fn needs_locks(&self) -> bool {
        self.runs - self.cuts >= 2 || self.hold.is_some()
    }

    /// The limits for a run of `commands` on `items`.
    pub(super) fn limits(&self, commands: &[CrossShardCommand], items: &[Item]) -> Limits {
        let hidden: usize = commands.iter().map(|command| command.hidden).sum();
        // A run with stand-ins cannot count, so the one after it has none.
        let has_stand_ins = self.finds >= PLAIN_FINDS && self.finds.is_multiple_of(2);
        // Stand-ins may lead a script to keys that it does not need. So they grow with the others, and leave half of the setting to those.
        let stand_ins = (STAND_INS_PER_KEY * hidden).min((self.undeclared_max / 2).saturating_sub(hidden));
        let reads_kept = READS_KEPT_MIN.max(GROWTH * items.len());
        let may_stop_early = commands.iter().any(|command| command.plan().is_some_and(|plan| plan.may_stop_early));
        // The calls of a group do not share the setting. Each is known to stay within it.
        let spent = if self.is_group() { 0 } else { hidden };
        // One more than the setting allows shows that there are too many.
        let undeclared = if self.undeclared_max == 0 { 0 } else { (self.undeclared_max + 1).saturating_sub(spent) };
        Limits {
            undeclared: if self.seeks_first_key(commands) { undeclared.min(1) } else { undeclared },
            stand_ins: if has_stand_ins { stand_ins } else { 0 },
            reads: if may_stop_early { READS_PER_KEPT * reads_kept } else { usize::MAX },
            reads_kept,
        }
    }

    /// Whether the present run is the first one of a call that has no keys.
    fn seeks_first_key(&self, commands: &[CrossShardCommand]) -> bool {
        self.runs == 1 && !self.is_exec() && commands.iter().any(|command| command.keys.is_empty())
    }

    /// The result of the last run of `commands`, if it has seen just what `items` hold.
    pub(super) fn confirm(&mut self, commands: &[CrossShardCommand], items: &[Item]) -> Option<Worked> {
        let Guessed { values, worked } = self.guessed.take()?;
        // A listing does not show the keys that earlier commands have guessed.
        let is_listed_later = |at: usize| commands.iter().skip(at + 1).any(|command| !command.views.is_empty());
        if worked.notes.iter().any(|(at, notes)| !notes.lacks.is_empty() && is_listed_later(*at)) {
            return None;
        }
        if !self.has_guessed_views && worked.notes.values().any(|notes| !notes.views.is_empty()) {
            return None;
        }
        let mut values = with_guesses(values, commands, &worked)?;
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
        let error = worked.final_error.take();
        if !worked.has_guessed() {
            return error.map_or(Ok(worked), Err);
        }
        self.lacking.clear();
        for (at, notes) in worked.notes.iter().filter(|(_, notes)| notes.lacks_any()) {
            let keys = self.needs.follow(&commands[*at], notes);
            self.lacking.push((*at, Lacking { keys, views: notes.views.clone() }));
        }
        if self.seeks_first_key(commands) || worked.notes.values().any(|notes| notes.was_cut) {
            self.cuts += 1;
        } else if self.lacking.iter().any(|(_, lacking)| !lacking.keys.is_empty()) {
            self.finds += 1;
        }
        if error.is_none() && !worked.was_stopped() {
            let change = |(item, after): (&Item, &Option<_>)| (item.name(), (item.copy.clone(), item.omitted(), after.clone()));
            let values = items.iter().zip(&worked.after).map(change).collect();
            self.guessed = Some(Guessed { values, worked });
        }
        Err(ExecError::Undeclared)
    }

    /// Checks that the expiries which `worked` has set can commit without the values of their keys. They cannot if a shard denies the
    /// command, or if they prolong the life of a key that may expire within `soon_ms`, before commit.
    ///
    /// # Errors
    /// [`ExecError::Undeclared`] if they cannot. The next round fetches these values.
    pub(super) fn check_expiries(&mut self, commands: &[CrossShardCommand], items: &[Item], worked: &Worked, soon_ms: i64) -> Round<()> {
        let mut names = Vec::new();
        for (item, after) in items.iter().zip(&worked.after).filter(|(item, _)| item.is_opaque) {
            let Some(Some(after)) = after else { continue };
            let is_at_risk = |before: i64| {
                let is_prolonged = after.expires_ms == 0 || after.expires_ms > before;
                is_prolonged && worked.now_at(item).is_none_or(|now| before < now + soon_ms)
            };
            if self.by_value || item.expires_ms().is_some_and(is_at_risk) {
                names.push(item.name());
            }
        }
        if names.is_empty() {
            return Ok(());
        }
        self.needs.require_values(commands, &names);
        Err(Setback::Failed(ExecError::Undeclared))
    }

    /// Checks that the commands which avoid copies could not find a key expired that expires with one of `items`.
    ///
    /// # Errors
    /// [`ExecError::Undeclared`] if they could. The next round runs them on copies too.
    pub(super) fn check_one_instant(&mut self, items: &[Item], worked: &Worked, soon_ms: i64) -> Round<()> {
        let expires_soon = |item: &Item| item.expires_ms().is_some_and(|time| worked.now_at(item).is_none_or(|now| time < now + soon_ms));
        if self.as_sent == 0 || !items.iter().any(expires_soon) {
            return Ok(());
        }
        self.has_expiring_copies = true;
        Err(Setback::Failed(ExecError::Undeclared))
    }

    /// Drops the last run, because the next one has other commands.
    pub(super) fn forget(&mut self) {
        self.guessed = None;
    }
}

/// Adds to `values` what `worked` has made of the keys that it lacked. `None` if that run cannot count: it made a value up, wrote
/// beyond `maxmemory`, or two commands saw different copies of a key.
fn with_guesses(mut values: HashMap<Name, Change>, commands: &[CrossShardCommand], worked: &Worked) -> Option<HashMap<Name, Change>> {
    for (at, notes) in &worked.notes {
        let command = commands.get(*at).filter(|_| !notes.overdrew)?;
        for lack in notes.lacks.iter().filter(|lack| lack.guess != Guess::Earlier) {
            let Guess::Absent(after) = &lack.guess else { return None };
            let left = command.may_write(&lack.key).then(|| after.clone());
            if values.insert((command.db, lack.key.clone()), (None, None, left)).is_some() {
                return None;
            }
        }
    }
    Some(values)
}

/// Most scripts have found their keys after so many runs. The others get stand-ins.
const PLAIN_FINDS: u32 = 2;

const STAND_INS_PER_KEY: usize = 4;

/// A run that is cut adds the keys of so many reads, or `GROWTH` times the keys that it had.
const READS_KEPT_MIN: usize = 32;
const GROWTH: usize = 8;

/// A run is cut only if that saves most of its keys, because a script that does read them all takes one more round.
const READS_PER_KEPT: usize = 4;
