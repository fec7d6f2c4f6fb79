//! Hot path: how commands reach a participant that has all of their keys (protocol §3 and §7).
//!
//! [`Path::choose`] decides, [`Path::write`] writes the lock check around the commands, and a [`Reader`] judges the frames that come back.
//! A session's fast path, the engine and the isolation model drive these. They only know connections.
//!
//! | commands | path |
//! |---|---|
//! | a user's script | [`Native`](Path::Native) |
//! | in relaxed isolation, outside a transaction | [`Plain`](Path::Plain) |
//! | writes, while the gate of a static shard is free | [`Batched`](Path::Batched) |
//! | writes whose replies survive Lua; anything of that kind after WATCH | [`Scripted`](Path::Scripted) |
//! | other writes | [`Native`](Path::Native) |
//! | a read behind writes of its session | their path |
//! | a read of a slot for which its node has reported no lock | [`Tracked`](Path::Tracked) |
//! | a read of one key at a node that reports locks | [`TrackedChecked`](Path::TrackedChecked) |
//! | a read of one key | [`Gated`](Path::Gated) while the gate is free, else [`Checked`](Path::Checked) |
//! | reads of several keys | [`Atomic`](Path::Atomic) |
//!
//! The first row that applies is used. If one of two requests to a participant is a write, a session never has them in flight separately.
//! The first could meet a lock, and be sent again after the second.

use bytes::Bytes;
use weft_redis::command::differs_in_null_only;
use weft_redis::resp::{EXEC, MULTI, Proto};
use weft_shards::affinity::Affinity;
use weft_shards::route::{Place, Routed};
use weft_shards::upstream::needs_own_conn;

use super::lock::write_exists;
use super::part::reply_survives_lua;

/// How commands and their lock check reach a participant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Path {
    /// The command alone.
    Plain,
    /// The same to a replica. A session takes this path before it asks for another.
    Replica,
    /// The command, after one check of the [gate](super::gate) for all reads that leave together.
    Gated,
    /// The command, on a connection that knows the [free slots](weft_shards::upstream::FreeSlots) of a node.
    Tracked,
    /// As [`Checked`](Self::Checked), on that same connection. On a second one, fewer reads would leave together.
    TrackedChecked,
    /// `EXISTS` of the locks, then the command, adjacent in the pipeline.
    Checked,
    /// `MULTI, EXISTS locks, commands, EXEC`.
    Atomic,
    /// In the [write batcher](weft_shards::upstream::WriteBatcher)'s MULTI, under its watch of the gate.
    Batched,
    /// In a script that checks the locks first: [`runs`](super::runs) or [`guarded`](super::guarded).
    Scripted,
    /// In a MULTI on a leased connection that watches the locks.
    Native,
}

/// What commands owe to transactions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Duty {
    /// Nothing: a plain command in relaxed isolation.
    Relaxed,
    /// A plain command respects locks.
    Strict,
    /// The commands respect locks, and are one step.
    Atomic,
    /// The same, on the connection on which their client watches keys.
    Watched,
}

/// What a session has in flight to a participant.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InFlight {
    /// Reads that are not among writes.
    pub reads: bool,
    /// Writes outside the write batcher.
    pub writes: bool,
    /// Requests in the write batcher, which keeps their order.
    pub batched: bool,
    /// Reads on the connection of [`Path::Tracked`], which other reads could overtake.
    pub tracked: bool,
}

/// A request of a session's pipeline, as far as repeats concern it.
#[derive(Clone, Copy)]
pub struct Pipelined {
    /// Its participant.
    pub place: Option<Place>,
    /// It may change data, so it never runs twice.
    pub writes: bool,
    /// It did not run or its reply is void, and the session will send it again.
    pub is_repeated: bool,
}

impl Pipelined {
    /// Whether its reply is void: it has read its participant before one of the session's `earlier` requests will.
    pub fn came_too_early(self, mut earlier: impl Iterator<Item = Self>) -> bool {
        !self.writes && earlier.any(|earlier| earlier.is_repeated && earlier.place == self.place)
    }
}

/// What a driver knows of its connections. An answer may cost something, so [`Path::choose`] asks only what it needs.
pub trait Connections {
    /// Whether the write batcher has seen the gate free.
    fn is_batcher_ready(&mut self) -> bool {
        false
    }

    /// Whether a check of the gate will probably find it free.
    fn trusts_gate(&mut self) -> bool {
        false
    }

    /// Whether the node tracks the gate of the slot, and has reported no lock. `None`: it tracks no gates.
    fn is_slot_free(&mut self) -> Option<bool> {
        None
    }

    /// Whether a write may join the session's script call that has not left yet.
    fn has_open_run(&mut self) -> bool {
        false
    }

    /// Whether a read may go with the session's writes on `path`. Their replies arrive at once, however large.
    fn takes_read(&mut self, _path: Path) -> bool {
        false
    }
}

/// The connections of a driver that knows only whether the write batcher is ready.
pub struct Batcher<F>(pub F);

impl<F: FnMut() -> bool> Connections for Batcher<F> {
    fn is_batcher_ready(&mut self) -> bool {
        self.0()
    }
}

impl Path {
    /// The cheapest path on which every reply is what the server would give to a client of `proto`. `None`: something `in_flight` has to be
    /// answered first.
    #[inline(always)]
    pub fn choose<'a>(
        commands: impl Iterator<Item = &'a Routed> + Clone,
        duty: Duty,
        proto: Proto,
        in_flight: InFlight,
        connections: &mut impl Connections,
    ) -> Option<Self> {
        let (mut last, mut writes, mut has_script) = (None, false, false);
        commands.clone().for_each(|one| (last, writes, has_script) = (Some(one), writes || one.writes(), has_script || one.is_script()));
        let has_gate = last.is_some_and(|command| command.place.slot.is_none());
        let survives_lua = || commands.clone().all(|one| reply_survives_lua(one, proto));
        let is_clear = !(in_flight.batched || in_flight.writes || writes && (in_flight.reads || in_flight.tracked));
        let may_batch = has_gate && !in_flight.writes && !in_flight.reads;
        if has_script {
            Some(Self::Native)
        } else if duty == Duty::Relaxed {
            // Without lock checks, only a cluster's redirects and the batcher give a request back after later ones have run.
            (is_clear || has_gate && !in_flight.batched).then_some(Self::Plain)
        } else if writes || duty == Duty::Watched {
            match () {
                // A script or a batch would copy them in the server's memory.
                () if needs_own_conn(commands.clone().map(|command| &command.request)) => Some(Self::Native),
                () if may_batch && duty != Duty::Watched && connections.is_batcher_ready() => Some(Self::Batched),
                () if survives_lua() => (is_clear || connections.has_open_run()).then_some(Self::Scripted),
                () => Some(Self::Native),
            }
        } else if is_clear {
            let only = last.filter(|_| duty == Duty::Strict);
            let fits_resp3 = || proto == Proto::Resp3 || only.is_some_and(|command| differs_in_null_only(command.spec));
            let keys = only.map(|command| command.keys.len());
            // Asking makes a busy node track the slot, and a long pipeline nearly always has reads in flight.
            let is_free = if keys > Some(0) && !has_gate && fits_resp3() { connections.is_slot_free() } else { None };
            Some(match keys {
                _ if is_free == Some(true) && !in_flight.reads => Self::Tracked,
                Some(1) if is_free.is_some() && !in_flight.reads => Self::TrackedChecked,
                _ if in_flight.tracked => return None,
                Some(0) => Self::Plain,
                Some(1) if has_gate && connections.trusts_gate() => Self::Gated,
                Some(1) => Self::Checked,
                _ => Self::Atomic,
            })
        } else if may_batch && connections.takes_read(Self::Batched) && connections.is_batcher_ready() {
            Some(Self::Batched)
        } else {
            (connections.takes_read(Self::Scripted) && survives_lua()).then_some(Self::Scripted)
        }
    }

    /// Appends `command`, with the lock check if it has one of its own on this path.
    #[inline(always)]
    pub fn write(self, out: &mut Vec<u8>, affinity: &Affinity, command: &Routed) {
        if self == Self::Atomic {
            out.extend_from_slice(&MULTI);
        }
        if matches!(self, Self::Checked | Self::TrackedChecked | Self::Atomic) {
            write_exists(out, command.place.slot, affinity, command.key_names());
        }
        out.extend_from_slice(command.request.bytes());
        if self == Self::Atomic {
            out.extend_from_slice(&EXEC);
        }
    }

    /// Whether it uses the connection on which a node reports its locks.
    pub fn is_tracked(self) -> bool {
        matches!(self, Self::Tracked | Self::TrackedChecked)
    }

    /// How many frames answer what [`write`](Self::write) appends.
    pub fn frames(self) -> u32 {
        match self {
            Self::Checked | Self::TrackedChecked => 2,
            Self::Atomic => 4,
            Self::Plain | Self::Replica | Self::Gated | Self::Tracked | Self::Batched | Self::Scripted | Self::Native => 1,
        }
    }

    /// The reader of these frames.
    pub fn reader(self) -> Reader {
        match self {
            Self::Replica => Reader::Replica,
            Self::Checked | Self::TrackedChecked => Reader::Check,
            Self::Atomic => Reader::Atomic { queued: 0, error: None },
            Self::Plain | Self::Gated | Self::Tracked | Self::Batched | Self::Scripted | Self::Native => Reader::Reply,
        }
    }
}

/// Reads the frames that answer one command.
#[derive(Clone, Debug)]
pub enum Reader {
    /// The next frame is the reply.
    Reply,
    /// The same from a replica. Any error may be about the replica itself, so the primary is asked then.
    Replica,
    /// The next frame answers the lock check.
    Check,
    /// The lock check has found a lock or failed, so the next frame is void.
    Void,
    /// The frames of a MULTI.
    Atomic {
        /// How many of the three before EXEC's have come.
        queued: u8,
        /// The last error among them.
        error: Option<Bytes>,
    },
}

/// What has become of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// It ran. Its reply is the last frame from this offset on.
    Done(usize),
    /// A lock may be in its way. It has to be sent again.
    Locked,
    /// It did not run, and has to go to another node or in another way.
    Redirected,
    /// The server refused it with this error.
    Failed(Bytes),
}

impl Reader {
    /// Takes the next frame. The last one brings the verdict.
    #[inline(always)]
    pub fn read(&mut self, frame: &[u8]) -> Option<Verdict> {
        match self {
            Self::Reply => return Some(if is_redirect(frame) { Verdict::Redirected } else { Verdict::Done(0) }),
            Self::Replica => return Some(if frame.starts_with(b"-") { Verdict::Redirected } else { Verdict::Done(0) }),
            Self::Check => *self = if frame == b":0\r\n" { Self::Reply } else { Self::Void },
            Self::Void => return Some(Verdict::Locked),
            Self::Atomic { queued: queued @ ..3, error } => {
                *queued += 1;
                if frame.starts_with(b"-") {
                    *error = Some(Bytes::copy_from_slice(frame));
                }
            }
            // While its memory is full, a server takes no command after MULTI.
            Self::Atomic { error: Some(error), .. } if is_redirect(error) || error.starts_with(b"-OOM") => {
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
        let text = frame.strip_prefix(b"-")?;
        if text.starts_with(b"MOVED ") || text.starts_with(b"CLUSTERDOWN") || text.starts_with(b"READONLY") {
            Some(Self::Refresh)
        } else if text.starts_with(b"TRYAGAIN") {
            Some(Self::TryAgain)
        } else if text.starts_with(b"ASK ") {
            let address = text.split(|byte| *byte == b' ').nth(2)?;
            Some(Self::Ask(String::from_utf8_lossy(address).trim_end().to_owned()))
        } else {
            None
        }
    }
}

/// Whether `frame` says that the command did not run because its slot is on another node.
#[inline(always)]
pub fn is_redirect(frame: &[u8]) -> bool {
    frame.first() == Some(&b'-') && Redirect::parse(frame).is_some()
}

/// The start of EXEC's reply for a read of several keys, if none of them was locked.
const UNLOCKED: &[u8] = b"*2\r\n:0\r\n";
