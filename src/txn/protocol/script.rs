//! The Lua scripts that make each step atomic at its participant.
//!
//! A script declares in KEYS every key it may touch, so that a shard redirects it before it runs. It checks everything before its first
//! write, because a script that fails half way is not undone. It answers with the state it found. Scripts for many slots cannot declare keys
//! (`bundle.rs`, `runs.rs`).
//!
//! The flags in its first line make the server refuse the whole script or none of it. With `allow-oom`, steps that a full memory must not
//! stop run then, too. Some scripts have a twin that differs in this flag alone, for commands that need no memory (`memory.rs`).

use std::sync::LazyLock;

use super::internal_keys::{EXCLUSIVE, GATE, RECORD, SHARED, write};
use super::lua_text::code;
use super::{KeyLock, Participant, Step, TxnId};
use crate::resp::{FrameWriter, Request};

/// One of the scripts. Each is put together from fragments in `lua/`. The last one begins with the script's name and format version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Script {
    /// Commands in one step, unless a lock blocks them.
    Guarded,
    /// The same for a client that watches keys.
    Watching,
    /// Absent to prepared.
    Prepare,
    /// The same for a client that watches keys.
    PrepareWatched,
    /// Takes locks without a record.
    Hold,
    /// Prepared to committed.
    Commit,
    /// Lost to committed.
    Reapply,
    /// Prepared to gone.
    Abort,
    /// Absent to aborted.
    Fence,
    /// Reads the record.
    Inspect,
    /// Committed or aborted to gone.
    Forget,
    /// Enters a closed record in the ledger.
    Enlist,
    /// Deletes locks without a record.
    Unlock,
    /// Reads the record and the names of its commands.
    Show,
    /// Lists the prepared transactions of a whole shard.
    Standing,
    /// Prevents a whole shard from preparing.
    Close,
    /// Lets it prepare again.
    Open,
    /// Deletes all keys of a shard that is closed.
    Flush,
    /// Counts the clients' keys.
    Keyspace,
    /// Guarded, also when memory is full.
    GuardedFull,
    /// Watching, also when memory is full.
    WatchingFull,
    /// Prepare, also when memory is full.
    PrepareFull,
    /// PrepareWatched, also when memory is full.
    PrepareWatchedFull,
    /// Prepare for many participants.
    Prepares,
    /// Prepares, also when memory is full.
    PreparesFull,
    /// Commit for many participants.
    Commits,
    /// Abort for many participants.
    Aborts,
    /// Forget for many participants.
    Forgets,
    /// Guarded for many participants.
    Runs,
    /// One command in a slot that moves key by key.
    Migrating,
    /// Makes flushes keep a record.
    Resolving,
    /// Hold for many participants.
    Holds,
    /// Unlock for many participants.
    Unlocks,
    /// Asks whether the server would queue commands.
    Vet,
    /// Copies watched keys that expire soon.
    Expiring,
    /// Notes that a part is lost for good.
    Tear,
    /// Reads values and excerpts for a computation.
    Fetch,
    /// Turns a DUMP into commands.
    Respell,
    /// Gives a chore at a shard to one proxy.
    Turn,
    /// Asks whether another proxy has it.
    Peek,
    /// Names the gates and ledgers of a whole shard.
    Lists,
    /// Counts weft's keys at one participant.
    Own,
    /// Asks whether a flush still has its doors.
    Closed,
    /// Migrating, also when memory is full.
    MigratingFull,
    /// A step of a scan in any database.
    Page,
}

impl Script {
    /// Every script. A new connection loads them if its server lacks them.
    pub const ALL: [Self; 45] = [
        Self::Guarded,
        Self::Watching,
        Self::Prepare,
        Self::PrepareWatched,
        Self::Hold,
        Self::Commit,
        Self::Reapply,
        Self::Abort,
        Self::Fence,
        Self::Inspect,
        Self::Forget,
        Self::Enlist,
        Self::Unlock,
        Self::Show,
        Self::Standing,
        Self::Close,
        Self::Open,
        Self::Flush,
        Self::Keyspace,
        Self::GuardedFull,
        Self::WatchingFull,
        Self::PrepareFull,
        Self::PrepareWatchedFull,
        Self::Prepares,
        Self::PreparesFull,
        Self::Commits,
        Self::Aborts,
        Self::Forgets,
        Self::Runs,
        Self::Migrating,
        Self::Resolving,
        Self::Holds,
        Self::Unlocks,
        Self::Vet,
        Self::Expiring,
        Self::Tear,
        Self::Fetch,
        Self::Respell,
        Self::Turn,
        Self::Peek,
        Self::Lists,
        Self::Own,
        Self::Closed,
        Self::MigratingFull,
        Self::Page,
    ];

    /// The whole text.
    pub const fn text(self) -> &'static str {
        match self {
            Self::Guarded => guarded!("#!lua\n"),
            Self::GuardedFull => guarded!("#!lua flags=allow-oom\n"),
            Self::Watching => watching!("#!lua\n"),
            Self::WatchingFull => watching!("#!lua flags=allow-oom\n"),
            Self::Prepare => prepare!("#!lua\n"),
            Self::PrepareFull => prepare!("#!lua flags=allow-oom\n"),
            Self::Hold => HOLD,
            Self::PrepareWatched => prepare_watched!("#!lua\n"),
            Self::PrepareWatchedFull => prepare_watched!("#!lua flags=allow-oom\n"),
            Self::Commit => COMMIT,
            Self::Reapply => REAPPLY,
            Self::Prepares => {
                source!("#!lua flags=allow-cross-slot-keys\n", "clock", "number", "claims", "denial", "staged_denial", "prepares")
            }
            Self::PreparesFull => {
                source!("#!lua flags=allow-oom,allow-cross-slot-keys\n", "clock", "number", "claims", "denial", "staged_denial", "prepares")
            }
            Self::Commits => {
                source!("#!lua flags=allow-oom,allow-cross-slot-keys\n", "run", "ledger", "finish", "batch", "number", "commits")
            }
            Self::Aborts => source!("#!lua flags=allow-oom,allow-cross-slot-keys\n", "aborts"),
            Self::Forgets => source!("#!lua flags=allow-oom,allow-cross-slot-keys\n", "forgets"),
            Self::Holds => source!("#!lua flags=allow-oom,allow-cross-slot-keys\n", "clock", "number", "claims", "holds"),
            Self::Unlocks => source!("#!lua flags=allow-oom,allow-cross-slot-keys\n", "number", "unlocks"),
            Self::Runs => source!("#!lua flags=allow-cross-slot-keys\n", "usual_runs", "run", "denial", "runs"),
            Self::Vet => source!("#!lua flags=no-writes\n", "denial", "vet"),
            Self::Expiring => source!("#!lua flags=no-writes\n", "clock", "denial", "expiring"),
            Self::Fetch => source!("#!lua flags=no-writes\n", "clock", "spell", "fetch"),
            Self::Respell => source!("#!lua flags=allow-oom\n", "clock", "spell", "respell"),
            Self::Turn => source!("#!lua flags=allow-oom\n", "clock", "turns", "turn"),
            Self::Peek => source!("#!lua flags=no-writes\n", "clock", "turns", "peek"),
            Self::Lists => source!("#!lua flags=no-writes,allow-cross-slot-keys\n", "participants", "lists"),
            Self::Migrating => source!("#!lua\n", "run", "denial", "stand_in", "migrating"),
            Self::MigratingFull => source!("#!lua flags=allow-oom\n", "run", "denial", "stand_in", "migrating"),
            Self::Page => source!("#!lua flags=no-writes\n", "page"),
            Self::Resolving => source!("#!lua flags=allow-oom\n", "resolving"),
            Self::Abort => source!("#!lua flags=allow-oom\n", "record", "many", "release", "abort"),
            Self::Fence => source!("#!lua flags=allow-oom\n", "clock", "record", "state", "describe", "frequent", "fence"),
            Self::Inspect => source!("#!lua flags=no-writes\n", "clock", "record", "state", "describe", "inspect"),
            Self::Forget => source!("#!lua flags=allow-oom\n", "clock", "record", "state", "forget"),
            Self::Tear => source!("#!lua flags=allow-oom\n", "clock", "record", "state", "tear"),
            Self::Enlist => source!("#!lua flags=allow-oom\n", "enlist"),
            Self::Unlock => source!("#!lua flags=allow-oom\n", "clock", "record", "state", "describe", "unlock"),
            Self::Show => source!("#!lua flags=no-writes\n", "clock", "record", "state", "describe", "show"),
            Self::Standing => {
                source!("#!lua flags=no-writes,allow-cross-slot-keys\n", "record", "state", "participants", "look", "standing")
            }
            Self::Close => {
                source!("#!lua flags=allow-oom,allow-cross-slot-keys\n", "clock", "record", "state", "participants", "look", "close")
            }
            Self::Open => source!("#!lua flags=allow-oom,allow-cross-slot-keys\n", "participants", "open"),
            Self::Flush => source!("#!lua flags=allow-oom,allow-cross-slot-keys\n", "clock", "participants", "is_closed", "flush"),
            Self::Closed => source!("#!lua flags=no-writes,allow-cross-slot-keys\n", "clock", "participants", "is_closed", "closed"),
            Self::Own => source!("#!lua flags=no-writes\n", "record", "state", "own", "own_count"),
            Self::Keyspace => {
                source!("#!lua flags=no-writes,allow-cross-slot-keys\n", "record", "state", "participants", "own", "keyspace")
            }
        }
    }

    /// The script that carries out `step`, at a server whose memory may be `full`.
    pub(in crate::txn) fn of(step: Step, full: bool) -> Self {
        match step {
            Step::Prepare if full => Self::PrepareFull,
            Step::Prepare => Self::Prepare,
            Step::Commit => Self::Commit,
            Step::Reapply => Self::Reapply,
            Step::Abort => Self::Abort,
            Step::Fence => Self::Fence,
            Step::Inspect => Self::Inspect,
            Step::Unlock => Self::Unlock,
        }
    }

    /// The digest by which a server knows the loaded script.
    pub fn sha1(self) -> &'static str {
        &DIGESTS[self as usize]
    }

    /// `SCRIPT LOAD` of this script.
    pub fn load(self) -> Request {
        Request::new(&["SCRIPT", "LOAD", self.text()])
    }

    /// The first two words of its call.
    ///
    /// A script under a client's watch travels with its text. After a SCRIPT FLUSH its digest would fail, in an EXEC that consumes the watch.
    pub fn head(self) -> [&'static str; 2] {
        match self {
            Self::Watching | Self::WatchingFull | Self::PrepareWatched | Self::PrepareWatchedFull => ["EVAL", &SHORT_TEXTS[self as usize]],
            _ => ["EVALSHA", self.sha1()],
        }
    }

    /// Begins the call of this script. The caller then writes `keys` keys and `args` arguments, of about `size` bytes.
    pub(in crate::txn) fn begin(self, keys: usize, args: usize, size: usize) -> FrameWriter {
        let [verb, script] = self.head();
        let mut call = FrameWriter::new(3 + keys + args, HEAD_BYTES + script.len() + size);
        call.arg(verb.as_bytes());
        call.arg(script.as_bytes());
        call.number(keys as u64);
        call
    }

    /// Begins the call of a script that uses the locks of `keys`. Its KEYS are the record, the locks, the keys, then the gate. The first of
    /// its ARGV is the transaction. The caller then writes `args` more, of about `size` bytes.
    pub(in crate::txn) fn begin_with_locks(
        self,
        tid: TxnId,
        at: &Participant,
        keys: &[KeyLock],
        locks: Locks,
        args: usize,
        size: usize,
    ) -> FrameWriter {
        let per_key = match locks {
            Locks::All => 3,
            Locks::Own => 2,
        };
        let names: usize = keys.iter().map(|lock| per_key * (lock.key.len() + NAME_BYTES)).sum();
        let mut call = self.begin(2 + per_key * keys.len(), 1 + args, names + 4 * NAME_BYTES + size);
        let name = tid.name();
        write(&mut call, at, RECORD, name.as_bytes());
        match locks {
            Locks::All => {
                KeyLock::exclusive_first(keys).for_each(|lock| write(&mut call, at, EXCLUSIVE, &lock.key));
                KeyLock::exclusive_first(keys).for_each(|lock| write(&mut call, at, SHARED, &lock.key));
            }
            Locks::Own => KeyLock::exclusive_first(keys).for_each(|lock| {
                write(&mut call, at, if lock.is_exclusive() { EXCLUSIVE } else { SHARED }, &lock.key);
            }),
        }
        KeyLock::exclusive_first(keys).for_each(|lock| call.arg(&lock.key));
        write(&mut call, at, GATE, b"");
        call.arg(name.as_bytes());
        call
    }

    /// `EVALSHA` of this script.
    pub(in crate::txn) fn call(self, keys: &[impl AsRef<[u8]>], args: &[impl AsRef<[u8]>]) -> Request {
        let count = keys.len().to_string();
        let mut words: Vec<&[u8]> = vec![b"EVALSHA", self.sha1().as_bytes(), count.as_bytes()];
        words.extend(keys.iter().map(AsRef::as_ref));
        words.extend(args.iter().map(AsRef::as_ref));
        Request::new(&words)
    }
}

/// Which locks of its keys a script uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::txn) enum Locks {
    /// Both locks of each key: all x-locks, then all s-locks.
    All,
    /// The lock that the transaction holds on each key: x-locks, then s-locks.
    Own,
}

/// The approximate size of a call's head without its script, and of a transaction's name or the overhead of a key's name.
const HEAD_BYTES: usize = 56;
const NAME_BYTES: usize = 32;

/// How many arguments a command in a script may have: `unpack` puts them on Lua's stack, which holds 8,000 values.
pub(super) const SCRIPT_ARGS_MAX: usize = 7_900;

/// Whether `request` is short enough for a script; otherwise it must run natively.
pub fn fits_script(request: &Request) -> bool {
    request.argc() <= SCRIPT_ARGS_MAX
}

static DIGESTS: LazyLock<[String; Script::ALL.len()]> =
    LazyLock::new(|| Script::ALL.map(|script| sha1_smol::Sha1::from(script.text()).digest().to_string()));

/// The texts without comments and indentation, because a server computes the digest of a text at each call.
static SHORT_TEXTS: LazyLock<[String; Script::ALL.len()]> = LazyLock::new(|| {
    Script::ALL.map(|script| script.text().split_once('\n').map(|(flags, rest)| format!("{flags}\n{}", code(rest))).unwrap_or_default())
});

const HOLD: &str =
    source!("#!lua flags=allow-oom\n", "frequent", "clock", "held", "many", "record", "state", "take", "owned", "obstacle", "hold");
const COMMIT: &str =
    source!("#!lua flags=allow-oom\n", "ledger", "finish", "record", "run", "many", "release", "batch", "stand_in", "commit");
const REAPPLY: &str = source!(
    "#!lua flags=allow-oom\n",
    "frequent",
    "clock",
    "held",
    "many",
    "record",
    "take",
    "stage",
    "run",
    "release",
    "ledger",
    "finish",
    "batch",
    "reapply"
);

macro_rules! source {
    ($flags:literal, $($fragment:literal),+) => {
        concat!($flags, $(include_str!(concat!("lua/", $fragment, ".lua"))),+)
    };
}
use source;

macro_rules! guarded {
    ($flags:literal) => {
        source!($flags, "clock", "held", "run", "denial", "stand_in", "plainly", "guarded")
    };
}
use guarded;

macro_rules! watching {
    ($flags:literal) => {
        source!($flags, "denial", "clock", "held", "run", "share", "stand_in", "watching", "guarded")
    };
}
use watching;

macro_rules! prepare {
    ($flags:literal) => {
        source!(
            $flags,
            "frequent",
            "denial",
            "staged_denial",
            "prepare_denied",
            "clock",
            "held",
            "many",
            "record",
            "state",
            "take",
            "stage",
            "owned",
            "obstacle",
            "prepare"
        )
    };
}
use prepare;

macro_rules! prepare_watched {
    ($flags:literal) => {
        source!(
            $flags,
            "frequent",
            "denial",
            "staged_denial",
            "prepare_denied",
            "clock",
            "held",
            "many",
            "record",
            "state",
            "take",
            "stage",
            "obstacle",
            "share",
            "preparewatched"
        )
    };
}
use prepare_watched;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_script_says_its_format_version() {
        for (index, script) in Script::ALL.into_iter().enumerate() {
            assert_eq!(script as usize, index, "ALL is in the order of the variants");
            assert!(script.text().starts_with("#!lua"));
            let name = format!("-- weft {} 2\n", format!("{script:?}").trim_end_matches("Full").to_lowercase());
            assert!(script.text().contains(&name), "{script:?}");
            assert_eq!(script.sha1().len(), 40);
        }
    }
}
