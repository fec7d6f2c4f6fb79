//! Hot path: chooses how commands check the locks of their keys, when one participant has all of them (protocol §3 and §7).
//!
//! [`Path::choose`] picks the cheapest safe check, [`Path::write`] encodes it with the command, and a [`Reader`] interprets the replies.
//! This module does no I/O, so the isolation model runs the same code as the proxy. The first row that applies is used:
//!
//! | commands | path |
//! |---|---|
//! | a client's script, outside a [chain](crate::chain) | [`Native`](Path::Native) |
//! | in relaxed isolation, outside a transaction | [`Plain`](Path::Plain) |
//! | writes, while a static shard has no locks, unless they would wait for a small batch | [`Batched`](Path::Batched) |
//! | writes, or any commands after WATCH, if Lua returns their replies unchanged | [`Scripted`](Path::Scripted) |
//! | other writes | [`Native`](Path::Native) |
//! | a read that follows unanswered writes of its client | the path of those writes |
//! | a read of one key that leaves with others, while a static shard has no locks | [`BehindLockSet`](Path::BehindLockSet) |
//! | a read of one key | [`Checked`](Path::Checked) |
//! | reads of several keys | [`Atomic`](Path::Atomic) |
//!
//! A request that meets a lock is retried, so a later request of the same client could run before it. Therefore, if either of the two is a
//! write, they are sent in one batch or script, or the later one waits for the reply to the earlier one.

use bytes::Bytes;
use weft_redis::resp::{EXEC, MULTI, Proto, ServerError, is_error};
use weft_routing::route::{Place, Routed};
use weft_settings::affinity::Affinity;
use weft_shards::upstream::needs_own_conn;

use super::lock::write_exists;
use super::part::reply_survives_lua;

/// How commands and their lock check reach a participant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Path {
    /// The command, without a lock check.
    Plain,
    /// A read from a replica, without a lock check. The session picks this path itself: [`Path::choose`] never returns it.
    Replica,
    /// The command, after a check that the shard's [lock set](super::lock_set) is empty. Reads that are sent together share that check.
    BehindLockSet,
    /// A check of the key's own locks, then the command, adjacent in the pipeline.
    Checked,
    /// `MULTI, EXISTS locks, commands, EXEC`.
    Atomic,
    /// In the [write batcher](weft_shards::upstream::WriteBatcher)'s MULTI, which fails if the shard's lock set has changed.
    Batched,
    /// In a script that checks the locks first: [`runs`](super::runs) or [`guarded`](super::guarded).
    Scripted,
    /// Outside Lua: in a MULTI, on a dedicated connection that watches the locks.
    Native,
}

/// How strongly commands must be isolated from transactions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Duty {
    /// A single command that ignores locks, with `isolation: relaxed`.
    Relaxed,
    /// A single command that waits for locks.
    Strict,
    /// Commands that wait for locks and run atomically, as in a MULTI.
    Atomic,
    /// As `Atomic`, but they must run on the connection that has their client's WATCH.
    Watched,
}

/// The kinds of unanswered requests that a client has at one participant.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InFlight {
    /// Reads that were sent on their own, outside a batch or script of writes.
    pub reads: bool,
    /// Writes outside the write batcher.
    pub writes: bool,
    /// Requests in the write batcher, which keeps their order.
    pub batched: bool,
}

/// The facts about a pipelined request that decide whether it must be retried.
#[derive(Clone, Copy)]
pub struct Pipelined {
    /// Its participant.
    pub place: Option<Place>,
    /// It may change data, so it never runs twice.
    pub writes: bool,
    /// It did not run or its reply was discarded, and the session will send it again.
    pub is_repeated: bool,
}

impl Pipelined {
    /// Whether this is a read that ran ahead of an `earlier` request to the same participant, which has yet to be retried. The session
    /// then discards the reply and retries the read too, to keep the client's order.
    pub fn ran_ahead_of_retry(self, mut earlier: impl Iterator<Item = Self>) -> bool {
        !self.writes && earlier.any(|earlier| earlier.is_repeated && earlier.place == self.place)
    }
}

/// The state of the caller's connections to the participant. A method may open a connection, so [`Path::choose`] calls only those it needs.
pub trait Connections {
    /// Whether the write batcher watches the shard's lock set, and has found it empty.
    fn is_batcher_ready(&mut self) -> bool {
        false
    }

    /// Whether the write batcher, which is ready, would make a write wait although few others share its batch.
    fn would_wait_needlessly(&mut self) -> bool {
        false
    }

    /// Whether a read is likely to share a check of the shard's lock set with others, and to find it empty.
    fn prefers_lock_set(&mut self) -> bool {
        false
    }

    /// Whether the client's earlier writes are in a script call that is not sent yet, and has room for another.
    fn has_unsent_script(&mut self) -> bool {
        false
    }

    /// Whether a read may join the client's writes on `path`. Their replies arrive as one frame, so the caller limits the reads in it.
    fn may_join_writes(&mut self, _path: Path) -> bool {
        false
    }
}

/// [`Connections`] for a caller that knows only whether the write batcher is ready.
pub struct Batcher<F>(pub F);

impl<F: FnMut() -> bool> Connections for Batcher<F> {
    fn is_batcher_ready(&mut self) -> bool {
        self.0()
    }
}

impl Path {
    /// The cheapest path that gives a client of `proto` the same replies as a plain server. Returns `None` if the commands must wait until
    /// the requests `in_flight` are answered.
    #[inline(always)]
    pub fn choose<'a>(
        commands: impl Iterator<Item = &'a Routed> + Clone,
        duty: Duty,
        proto: Proto,
        in_flight: InFlight,
        connections: &mut impl Connections,
    ) -> Option<Self> {
        let mut last = None;
        let mut writes = false;
        let mut has_script = false;
        for command in commands.clone() {
            last = Some(command);
            writes = writes || command.writes();
            has_script = has_script || command.is_script();
        }
        if has_script {
            return Some(Self::Native);
        }
        let is_static = last.is_some_and(|command| command.place.slot.is_none());
        let may_send_alone = !(in_flight.batched || in_flight.writes || writes && in_flight.reads);
        if duty == Duty::Relaxed {
            // Without lock checks, a request is retried only after a cluster's redirect or a failed batch.
            return (may_send_alone || is_static && !in_flight.batched).then_some(Self::Plain);
        }

        let may_batch = is_static && !in_flight.writes && !in_flight.reads;
        let may_use_lua = || commands.clone().all(|command| reply_survives_lua(command, proto));
        if writes || duty == Duty::Watched {
            // A script or a batch would make the server keep a second copy of large arguments.
            if needs_own_conn(commands.clone().map(|command| &command.request)) {
                return Some(Self::Native);
            }
            if may_batch && duty != Duty::Watched && connections.is_batcher_ready() {
                let prefers_script = may_send_alone && connections.would_wait_needlessly() && may_use_lua();
                return Some(if prefers_script { Self::Scripted } else { Self::Batched });
            }
            if !may_use_lua() {
                return Some(Self::Native);
            }
            return (may_send_alone || connections.has_unsent_script()).then_some(Self::Scripted);
        }
        if may_send_alone {
            let single_read = last.filter(|_| duty == Duty::Strict);
            return Some(match single_read.map(|read| read.keys.len()) {
                Some(0) => Self::Plain,
                Some(1) if is_static && connections.prefers_lock_set() => Self::BehindLockSet,
                Some(1) => Self::Checked,
                _ => Self::Atomic,
            });
        }

        // The reads follow unanswered writes, so they either join those or wait.
        if may_batch && connections.may_join_writes(Self::Batched) && connections.is_batcher_ready() {
            return Some(Self::Batched);
        }
        (connections.may_join_writes(Self::Scripted) && may_use_lua()).then_some(Self::Scripted)
    }

    /// Appends `command`, with the lock check if it has one of its own on this path. Returns how many locks that check names.
    #[inline(always)]
    pub fn write(self, out: &mut Vec<u8>, affinity: &Affinity, command: &Routed) -> usize {
        let mut locks = 0;
        if self == Self::Atomic {
            out.extend_from_slice(&MULTI);
        }
        if matches!(self, Self::Checked | Self::Atomic) {
            locks = write_exists(out, command.place.slot, affinity, command.key_names());
        }
        out.extend_from_slice(command.request.bytes());
        if self == Self::Atomic {
            out.extend_from_slice(&EXEC);
        }
        locks
    }

    /// How many frames answer what [`write`](Self::write) appends.
    pub fn frames(self) -> u32 {
        match self {
            Self::Checked => 2,
            Self::Atomic => 4,
            Self::Plain | Self::Replica | Self::BehindLockSet | Self::Batched | Self::Scripted | Self::Native => 1,
        }
    }

    /// A reader for the frames that answer a command on this path.
    pub fn reader(self) -> Reader {
        match self {
            Self::Replica => Reader::Replica,
            Self::Checked => Reader::Check,
            Self::Atomic => Reader::Atomic { queued: 0, error: None },
            Self::Plain | Self::BehindLockSet | Self::Batched | Self::Scripted | Self::Native => Reader::Reply,
        }
    }
}

/// Reads the frames that answer one command.
#[derive(Clone, Debug)]
pub enum Reader {
    /// The next frame is the reply.
    Reply,
    /// The next frame is a replica's reply. An error may concern only the replica, so the caller then retries at the primary.
    Replica,
    /// The next frame answers the lock check.
    Check,
    /// The lock check has found a lock or failed, so the next frame is discarded.
    Discard,
    /// The frames of a MULTI.
    Atomic {
        /// How many of the replies to MULTI, EXISTS and the command have arrived.
        queued: u8,
        /// The last error among them.
        error: Option<Bytes>,
    },
}

/// The outcome of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// It ran. Its reply is the last frame from this offset on.
    Done(usize),
    /// One of its keys may be locked. The caller must retry it.
    Locked,
    /// It did not run, and the caller must retry it at another node or on another path.
    Redirected,
    /// The server refused it with this error.
    Failed(Bytes),
}

impl Reader {
    /// Consumes the next frame. Returns the outcome if that was the command's last frame.
    #[inline(always)]
    pub fn read(&mut self, frame: &[u8]) -> Option<Verdict> {
        match self {
            Self::Reply => return Some(if is_redirect(frame) { Verdict::Redirected } else { Verdict::Done(0) }),
            Self::Replica => return Some(if is_error(frame) { Verdict::Redirected } else { Verdict::Done(0) }),
            Self::Check => *self = if frame == b":0\r\n" { Self::Reply } else { Self::Discard },
            Self::Discard => return Some(Verdict::Locked),
            Self::Atomic { queued: queued @ ..3, error } => {
                *queued += 1;
                if is_error(frame) {
                    *error = Some(Bytes::copy_from_slice(frame));
                }
            }
            // While its memory is full, a server refuses to queue even a read.
            Self::Atomic { error: Some(error), .. } if is_redirect(error) || ServerError::Oom.matches(error) => {
                return Some(Verdict::Redirected);
            }
            Self::Atomic { error: Some(error), .. } => return Some(Verdict::Failed(error.clone())),
            Self::Atomic { .. } => return Some(if frame.starts_with(UNLOCKED) { Verdict::Done(UNLOCKED.len()) } else { Verdict::Locked }),
        }
        None
    }

    /// Whether the next frame may contain the reply.
    pub fn awaits_reply(&self) -> bool {
        matches!(self, Self::Reply | Self::Replica | Self::Atomic { queued: 3, error: None })
    }
}

/// What a node answered instead of carrying out a command.
pub enum Redirect {
    /// Another node owns the slot, or no node does at the moment, or the server is a replica now: refresh the topology.
    Refresh,
    /// This command, and only this one, goes to the node that imports the slot.
    Ask(String),
    /// Some of the keys have moved already, and some have not.
    TryAgain,
}

impl Redirect {
    /// Parses `frame` as a redirect, if it is one.
    pub fn parse(frame: &[u8]) -> Option<Self> {
        match ServerError::of(frame)? {
            ServerError::Moved | ServerError::ClusterDown | ServerError::ReadOnly => Some(Self::Refresh),
            ServerError::TryAgain => Some(Self::TryAgain),
            ServerError::Ask => Some(Self::Ask(String::from_utf8_lossy(frame).split_whitespace().nth(2)?.to_owned())),
            _ => None,
        }
    }
}

/// Whether `frame` says that the command did not run because its slot is on another node.
#[inline(always)]
pub fn is_redirect(frame: &[u8]) -> bool {
    is_error(frame) && Redirect::parse(frame).is_some()
}

/// The start of EXEC's reply for a read of several keys, if none of them was locked.
const UNLOCKED: &[u8] = b"*2\r\n:0\r\n";
