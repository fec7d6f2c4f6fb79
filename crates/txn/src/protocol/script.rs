//! The Lua scripts that make each step atomic at its participant.
//!
//! weft builds the names and the texts that a step needs, and the script checks and applies them. It checks everything before its first
//! write, because a script that fails half way is not undone. It answers with the state that it found.
//!
//! A server redirects a call and checks its rights by the keys that it declares. Each costs some 2,000 instructions, so the usual prepare
//! and commit declare no lock and no record. Scripts for many slots cannot declare any (`bundle.rs`, `runs.rs`).
//!
//! The flags in its first line make the server refuse the whole script or none of it. With `allow-oom`, steps that a full memory must not
//! stop run then, too. Some scripts have a twin that differs in this flag alone, for commands that need no memory (`memory.rs`).

use std::sync::LazyLock;

use weft_redis::resp::{FrameWriter, Request};

use super::internal_keys::{EXCLUSIVE, LOCK_SET, RECORD, SHARED, write};
use super::{KeyLock, Participant, TxnId, linker};

/// Declares the scripts: variant, file in `lua/`, and flags.
macro_rules! scripts {
    ($($(#[$doc:meta])* $variant:ident = $name:literal, $flags:literal;)*) => {
        /// One of the scripts. `make lua` writes each out as a shard gets it.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum Script {
            $($(#[$doc])* $variant,)*
        }

        impl Script {
            /// Every script. A new connection loads them if its server lacks them.
            pub const ALL: [Self; [$($name),*].len()] = [$(Self::$variant),*];

            /// Its name, its flags and its source.
            const fn file(self) -> [&'static str; 3] {
                match self { $(Self::$variant => [$name, $flags, include_str!(concat!("lua/", $name, ".lua"))],)* }
            }
        }
    };
}

scripts! {
    /// Commands in one step, unless a lock blocks them.
    Guarded = "guarded", "";
    /// Absent to prepared.
    Prepare = "prepare", "";
    /// Takes locks without a record.
    Hold = "hold", "allow-oom";
    /// Prepared to committed.
    Commit = "commit", "allow-oom";
    /// Lost to committed.
    Reapply = "reapply", "allow-oom";
    /// Prepared to gone.
    Abort = "abort", "allow-oom";
    /// Absent to aborted.
    Fence = "fence", "allow-oom";
    /// Reads the record.
    Inspect = "inspect", "no-writes";
    /// Committed or aborted to gone.
    Forget = "forget", "allow-oom";
    /// Enters a closed record in the record index.
    Enlist = "enlist", "allow-oom";
    /// Deletes locks without a record.
    Unlock = "unlock", "allow-oom";
    /// Reads the record and the names of its commands.
    Show = "show", "no-writes";
    /// Lists the prepared transactions of a whole shard.
    Standing = "standing", "no-writes,allow-cross-slot-keys";
    /// Prevents a whole shard from preparing.
    Close = "close", "allow-oom,allow-cross-slot-keys";
    /// Lets it prepare again.
    Open = "open", "allow-oom,allow-cross-slot-keys";
    /// Deletes all keys of a shard that is closed.
    Flush = "flush", "allow-oom,allow-cross-slot-keys";
    /// Counts the clients' keys.
    Keyspace = "keyspace", "no-writes,allow-cross-slot-keys";
    /// Guarded, also when memory is full.
    GuardedFull = "guarded", "allow-oom";
    /// Prepare, also when memory is full.
    PrepareFull = "prepare", "allow-oom";
    /// Prepare for many participants.
    Prepares = "prepares", "allow-cross-slot-keys";
    /// Prepares, also when memory is full.
    PreparesFull = "prepares", "allow-oom,allow-cross-slot-keys";
    /// Commit for many participants.
    Commits = "commit", "allow-oom,allow-cross-slot-keys";
    /// Abort for many participants.
    Aborts = "abort", "allow-oom,allow-cross-slot-keys";
    /// Forget for many participants.
    Forgets = "forget", "allow-oom,allow-cross-slot-keys";
    /// Guarded for many participants.
    Runs = "runs", "allow-cross-slot-keys";
    /// One command in a slot that moves key by key.
    Migrating = "migrating", "";
    /// Makes flushes keep a record.
    Resolving = "resolving", "allow-oom";
    /// Hold for many participants.
    Holds = "holds", "allow-oom,allow-cross-slot-keys";
    /// Unlock for many participants.
    Unlocks = "unlocks", "allow-oom,allow-cross-slot-keys";
    /// Asks whether the server would queue commands.
    Vet = "vet", "no-writes";
    /// Copies watched keys that expire soon.
    Expiring = "expiring", "no-writes";
    /// Notes that a part is lost for good.
    Tear = "tear", "allow-oom";
    /// Reads values and partial copies for a computation.
    Fetch = "fetch", "no-writes";
    /// Gives a chore at a shard to one proxy.
    Turn = "turn", "allow-oom";
    /// Asks whether another proxy has it.
    Peek = "peek", "no-writes";
    /// Names the lock sets and record indexes of a whole shard.
    Lists = "lists", "no-writes,allow-cross-slot-keys";
    /// Counts weft's keys at one participant.
    Own = "own", "no-writes";
    /// Asks whether a flush still has its flush locks.
    Closed = "closed", "no-writes,allow-cross-slot-keys";
    /// Migrating, also when memory is full.
    MigratingFull = "migrating", "allow-oom";
    /// A step of a scan in any database.
    Page = "page", "no-writes";
    /// Shared locks in place of a consumed watch.
    Protect = "protect", "allow-oom";
    /// Names the locked keys that a listing cannot see.
    Absent = "absent", "no-writes,allow-cross-slot-keys";
    /// Asks whether a hold's lease still runs.
    Leased = "leased", "no-writes";
    /// Runs plain commands at many participants under a hold.
    Held = "held", "allow-cross-slot-keys";
    /// A blocked client's pop or move, or the push that undoes a pop, unless its deadline has passed.
    Pop = "pop", "";
    /// Pop, also when memory is full.
    PopFull = "pop", "allow-oom";
    /// Stops a native commit if a client's script would lack a right.
    Recheck = "recheck", "allow-oom";
}

impl Script {
    /// The whole text.
    pub fn text(self) -> &'static str {
        &TEXTS[self as usize]
    }

    fn linked(self) -> String {
        let [name, flags, source] = self.file();
        let (flags, code) = (if flags.is_empty() { String::new() } else { format!(" flags={flags}") }, linker::link(source));
        match self {
            // A server computes the digest of a text at each call.
            Self::Protect => format!("#!lua{flags}\n{}", linker::squeezed(&code)),
            _ => format!("#!lua{flags}\n-- weft {name} 2\n{code}"),
        }
    }

    /// Whether its flags let it write. A replica refuses such a script before it runs.
    #[inline]
    pub fn writes(self) -> bool {
        let [_, flags, _] = self.file();
        !flags.starts_with("no-writes")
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
    pub fn head(self) -> [&'static str; 2] {
        self.head_by(self.travels_as_text())
    }

    /// Whether other requests rely on it in the same write, so that it must run even if the server has forgotten it.
    fn travels_as_text(self) -> bool {
        matches!(self, Self::Protect | Self::Recheck)
    }

    fn head_by(self, by_text: bool) -> [&'static str; 2] {
        if by_text { ["EVAL", self.text()] } else { ["EVALSHA", self.sha1()] }
    }

    /// Begins the call of this script. The caller then writes `keys` keys and `args` arguments, of about `size` bytes.
    pub(crate) fn begin(self, keys: usize, args: usize, size: usize) -> FrameWriter {
        self.begin_by(self.travels_as_text(), keys, args, size)
    }

    /// Like [`begin`](Self::begin), by the script's text or by its digest.
    pub(super) fn begin_by(self, by_text: bool, keys: usize, args: usize, size: usize) -> FrameWriter {
        let [verb, script] = self.head_by(by_text);
        let mut call = FrameWriter::new(3 + keys + args, HEAD_BYTES + script.len() + size);
        call.arg(verb.as_bytes());
        call.arg(script.as_bytes());
        call.number(keys as u64);
        call
    }

    /// Like [`begin`](Self::begin), and declares the client's `keys`. With the participant `lock_set_at`, it also declares the lock set
    /// there, so that the server checks the rights to weft's own keys.
    pub(super) fn declaring(self, keys: &[KeyLock], lock_set_at: Option<&Participant>, args: usize, size: usize) -> FrameWriter {
        let mut call = self.begin(keys.len() + usize::from(lock_set_at.is_some()), args, size + size_of_keys(keys));
        KeyLock::exclusive_first(keys).for_each(|lock| call.arg(&lock.key));
        lock_set_at.inspect(|at| write(&mut call, at, LOCK_SET, b""));
        call
    }

    /// Declares all keys of a step: the record, the `locks`, the client's `keys`, and the lock set. While a slot moves key by key, such a
    /// call runs at the node that has all of them.
    pub(super) fn declaring_all(self, tid: TxnId, at: &Participant, keys: &[KeyLock], locks: Locks, args: usize) -> FrameWriter {
        let per_key = if locks == Locks::All { 3 } else { 2 };
        let mut call = self.begin(2 + per_key * keys.len(), args, 2 * per_key * size_of_keys(keys));
        write(&mut call, at, RECORD, tid.name().as_bytes());
        for (kind, is_exclusive) in [(EXCLUSIVE, true), (SHARED, false)] {
            let locked = keys.iter().filter(|lock| locks == Locks::All || lock.is_exclusive() == is_exclusive);
            locked.for_each(|lock| write(&mut call, at, kind, &lock.key));
        }
        keys.iter().for_each(|lock| call.arg(&lock.key));
        write(&mut call, at, LOCK_SET, b"");
        call
    }

    /// `EVALSHA` of this script.
    pub(crate) fn call(self, keys: &[impl AsRef<[u8]>], args: &[impl AsRef<[u8]>]) -> Request {
        let count = keys.len().to_string();
        let mut words: Vec<&[u8]> = vec![b"EVALSHA", self.sha1().as_bytes(), count.as_bytes()];
        words.extend(keys.iter().map(AsRef::as_ref));
        words.extend(args.iter().map(AsRef::as_ref));
        Request::new(&words)
    }
}

/// The approximate size of `keys` and one more name in a call.
fn size_of_keys(keys: &[KeyLock]) -> usize {
    NAME_BYTES + keys.iter().map(|lock| lock.key.len() + NAME_BYTES).sum::<usize>()
}

/// Which locks of its keys a script uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Locks {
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

static TEXTS: LazyLock<[String; Script::ALL.len()]> = LazyLock::new(|| Script::ALL.map(Script::linked));
