//! Decides how a request runs (pure).
//!
//! [`Planner::plan`] makes the plan of every request. The session, the pipeline scheduler, the executor, `WEFT EXPLAIN` and
//! `weft advise` all read the [`Plan`] that it returns. A transaction gets its [`Way`] from the plans of its commands.
//!
//! A plan depends only on the request, the slot map and the settings. Two choices are made later, because they need more than that. The
//! lock check of a command at one participant depends on the load. And a script may turn out to use undeclared keys while it runs, and then
//! starts again on copies.

mod parts;
mod planner;
#[cfg(test)]
mod tests;

use bytes::Bytes;
use weft_redis::command::{Access, CommandSpec, Flags, Handling, KeyRef};
use weft_redis::resp::Request;

pub use self::parts::{PART_KEYS_MAX, Parts};
pub use self::planner::{Planner, Refusal, database_index, is_cluster_command};
use crate::route::{self, Place, Routed};

/// A request whose command is known and has the right number of arguments.
#[derive(Clone, Debug)]
pub struct Pending {
    /// Its row in the command table.
    pub spec: &'static CommandSpec,
    /// The request as the client sent it.
    pub request: Request,
}

/// How a request runs. The plan owns the request.
#[derive(Clone, Debug)]
pub enum Plan {
    /// One participant has all keys of a command or a script.
    OneShard(Routed),
    /// MGET, MSET, DEL and the like: each participant runs the command for its own keys.
    Parts(Way, Box<Parts>),
    /// XREAD or XREADGROUP over several participants.
    Streams(Way, Placed),
    /// LMOVE or RPOPLPUSH between two participants.
    Move(Placed),
    /// SORT with patterns, which reads keys that its arguments do not name.
    Sort(Way, Placed),
    /// Any other command or script over several participants. One shard runs it on copies of the keys.
    Copies(Placed),
    /// WATCH.
    Watch(Placed),
    /// EXEC. Its way follows from the plans that the session has queued: see [`Way::of_transaction`].
    Exec(Pending),
    /// The client may have to wait for a key.
    Blocking(Pending),
    /// The arguments do not say which ones are keys. A shard refuses the command, because only the server knows its exact error text.
    Malformed(Pending),
    /// Every shard would give the same answer.
    AnyShard(Pending),
    /// The command concerns all shards.
    AllShards(Pending),
    /// weft handles the command itself.
    Proxy(Pending),
    /// A queued HELLO that changes the protocol version. A server has to see it too, because it changes the replies after it.
    Hello(Pending),
    /// A queued command that changes nothing, and whose reply is known already. The reply may be an error.
    Reply(Bytes),
}

/// The ways to run a request, as `WEFT EXPLAIN` names them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Way {
    /// One atomic step at one participant.
    OneShard,
    /// Independent steps at several participants.
    Split,
    /// Reads at several participants that see one moment.
    Snapshot,
    /// A two-phase commit.
    TwoPhase,
    /// weft locks and reads the keys, and then commits writes that depend on their values.
    LockFirst,
    /// One shard runs the request on copies of all keys, and weft commits the changes.
    Copies,
    /// weft tries the command again whenever one of its keys is written.
    Blocking,
    /// Every shard gets the command.
    AllShards,
    /// weft handles it.
    Proxy,
}

/// A command with the place of each of its keys.
#[derive(Clone, Debug)]
pub struct Placed {
    /// Its row in the command table.
    pub spec: &'static CommandSpec,
    /// The request as the client sent it.
    pub request: Request,
    /// The database that it was sent to.
    pub db: u32,
    /// The keys. MOVE has one argument twice, in two databases.
    pub keys: Vec<(KeyRef, Place)>,
}

impl Plan {
    /// The way in which it runs outside a transaction.
    #[inline]
    pub fn way(&self) -> Way {
        match self {
            Self::Watch(watch) if watch.crosses_shards() => Way::Split,
            Self::OneShard(_) | Self::Watch(_) | Self::Malformed(_) | Self::AnyShard(_) => Way::OneShard,
            Self::Parts(way, _) | Self::Streams(way, _) | Self::Sort(way, _) => *way,
            Self::Move(_) => Way::LockFirst,
            Self::Copies(_) => Way::Copies,
            Self::Blocking(_) => Way::Blocking,
            Self::AllShards(_) => Way::AllShards,
            Self::Proxy(_) | Self::Exec(_) | Self::Hello(_) | Self::Reply(_) => Way::Proxy,
        }
    }

    /// The command, if its keys may be at several participants.
    #[inline]
    pub fn placed(&self) -> Option<&Placed> {
        match self {
            Self::Parts(_, parts) => Some(&parts.whole),
            Self::Streams(_, placed) | Self::Move(placed) | Self::Sort(_, placed) | Self::Copies(placed) | Self::Watch(placed) => {
                Some(placed)
            }
            _ => None,
        }
    }

    /// The command and its request. A [`Reply`](Self::Reply) has none.
    #[inline]
    pub fn request(&self) -> Option<(&'static CommandSpec, &Request)> {
        match self {
            Self::OneShard(routed) => Some((routed.spec, &routed.request)),
            Self::Blocking(pending)
            | Self::Malformed(pending)
            | Self::AnyShard(pending)
            | Self::AllShards(pending)
            | Self::Proxy(pending)
            | Self::Exec(pending)
            | Self::Hello(pending) => Some((pending.spec, &pending.request)),
            _ => self.placed().map(|placed| (placed.spec, &placed.request)),
        }
    }

    /// Copies the request out of the buffer that it was read into, so that a plan that stays for long does not keep that buffer.
    pub fn detach(&mut self) {
        match self {
            Self::OneShard(routed) => routed.request.detach(),
            Self::Parts(_, parts) => parts.whole.request.detach(),
            Self::Streams(_, placed) | Self::Move(placed) | Self::Sort(_, placed) | Self::Copies(placed) | Self::Watch(placed) => {
                placed.request.detach()
            }
            Self::Blocking(pending)
            | Self::Malformed(pending)
            | Self::AnyShard(pending)
            | Self::AllShards(pending)
            | Self::Proxy(pending)
            | Self::Exec(pending)
            | Self::Hello(pending) => pending.request.detach(),
            Self::Reply(_) => {}
        }
    }

    /// The database that the command was sent to, if the plan has routed it.
    #[inline]
    pub fn db(&self) -> Option<u32> {
        match self {
            Self::OneShard(routed) => Some(routed.place.db),
            _ => self.placed().map(|placed| placed.db),
        }
    }

    /// The commands that participants run by themselves. Only [`OneShard`](Self::OneShard) and [`Parts`](Self::Parts) have any.
    #[inline]
    pub fn commands(&self) -> &[Routed] {
        match self {
            Self::OneShard(routed) => std::slice::from_ref(routed),
            Self::Parts(_, parts) => parts.commands(),
            _ => &[],
        }
    }

    /// The places of its keys. A command at one participant has its place once, even without keys.
    #[inline]
    pub fn places(&self) -> impl Iterator<Item = &Place> {
        let several = self.placed().map_or(&[][..], |placed| &placed.keys);
        self.routed().map(|routed| &routed.place).into_iter().chain(several.iter().map(|(_, place)| place))
    }

    /// Its keys, each with its place.
    pub fn keys(&self) -> impl Iterator<Item = (&Place, &[u8])> {
        let at_one = self.routed().into_iter().flat_map(|routed| routed.key_names().map(|name| (&routed.place, name)));
        at_one.chain(self.placed().into_iter().flat_map(Placed::key_names))
    }

    /// The keys that it may write, each with its place.
    pub fn written(&self) -> impl Iterator<Item = (&Place, &[u8])> {
        let at_one = self.routed().into_iter().flat_map(Routed::written);
        at_one.chain(self.placed().into_iter().flat_map(Placed::written))
    }

    /// Whether it may write its keys.
    #[inline]
    pub fn writes(&self) -> bool {
        match self {
            Self::OneShard(routed) => routed.writes(),
            _ => self.placed().is_some_and(Placed::writes),
        }
    }

    /// Whether it is certain to change no data and to publish nothing, even if its outcome is unknown.
    pub fn only_reads(&self) -> bool {
        match self {
            Self::Sort(_, sort) => sort.written().next().is_none(),
            Self::Watch(_) | Self::Hello(_) | Self::Reply(_) => true,
            // A transaction runs these only after it has succeeded.
            Self::Proxy(_) | Self::AnyShard(_) => self.message().is_none(),
            _ => self.request().is_some_and(|(spec, _)| spec.flags.contains(Flags::READONLY)),
        }
    }

    /// Whether it needs several participants.
    #[inline]
    pub fn crosses_shards(&self) -> bool {
        match self {
            Self::Sort(way, _) => *way != Way::OneShard,
            _ => self.placed().is_some_and(Placed::crosses_shards),
        }
    }

    /// The command, if it is PUBLISH or SPUBLISH.
    #[inline]
    pub fn message(&self) -> Option<&Pending> {
        match self {
            Self::Proxy(pending) if matches!(pending.spec.name, "publish" | "spublish") => Some(pending),
            _ => None,
        }
    }

    /// The command, if one participant has all of its keys.
    #[inline]
    pub fn routed(&self) -> Option<&Routed> {
        if let Self::OneShard(routed) = self { Some(routed) } else { None }
    }
}

impl Way {
    /// The way of a transaction with these queued `plans`. `checked` has the places of its conditions and of its watched keys.
    pub fn of_transaction<'a>(plans: &'a [Plan], checked: impl IntoIterator<Item = &'a Place>) -> Self {
        let mut writes = false;
        for plan in plans {
            match plan {
                Plan::Copies(_) | Plan::Sort(..) => return Self::Copies,
                // The replies before and after it differ in their protocol, which only one connection to one server can do.
                Plan::Hello(_) if plans.iter().any(|other| other.db().is_some()) => return Self::Copies,
                _ => writes = writes || plan.writes(),
            }
        }
        let places = plans.iter().flat_map(Plan::commands).map(|command| &command.place);
        Self::atomic(route::are_several(places.chain(checked)), writes)
    }

    /// The way to run commands atomically, if each participant can run its own.
    #[inline]
    pub fn atomic(crosses_shards: bool, writes: bool) -> Self {
        match (crosses_shards, writes) {
            (false, _) => Self::OneShard,
            (true, false) => Self::Snapshot,
            (true, true) => Self::TwoPhase,
        }
    }

    /// Its name in `WEFT EXPLAIN`.
    pub fn name(self) -> &'static str {
        match self {
            Self::OneShard => "one-shard",
            Self::Split => "split",
            Self::Snapshot => "snapshot",
            Self::TwoPhase => "two-phase",
            Self::LockFirst => "lock-first",
            Self::Copies => "copies",
            Self::Blocking => "blocking",
            Self::AllShards => "all-shards",
            Self::Proxy => "proxy",
        }
    }
}

impl Placed {
    /// Whether it may change data. The flags of its keys do not tell: PFCOUNT updates a single key, but only reads several.
    #[inline]
    pub fn writes(&self) -> bool {
        self.spec.is_write() || self.spec.handling == Handling::Script && !self.spec.flags.contains(Flags::READONLY)
    }

    /// Whether its keys are at several participants.
    pub fn crosses_shards(&self) -> bool {
        route::are_several(self.keys.iter().map(|(_, place)| place))
    }

    /// The keys that it may write, each with its place.
    pub fn written(&self) -> impl Iterator<Item = (&Place, &[u8])> {
        let written = self.keys.iter().filter(|(key, _)| key.access == Access::Write && self.writes());
        written.map(|(key, place)| (place, self.request.arg(key.index as usize)))
    }

    fn key_names(&self) -> impl Iterator<Item = (&Place, &[u8])> {
        self.keys.iter().map(|(key, place)| (place, self.request.arg(key.index as usize)))
    }
}

impl From<Plan> for Pending {
    /// Takes the request back, to plan it again when its turn comes. Its keys may have moved by then.
    fn from(plan: Plan) -> Self {
        match plan {
            Plan::OneShard(routed) => routed.into(),
            Plan::Parts(_, parts) => parts.whole.into(),
            Plan::Streams(_, placed) | Plan::Move(placed) | Plan::Sort(_, placed) | Plan::Copies(placed) | Plan::Watch(placed) => {
                placed.into()
            }
            Plan::Blocking(pending)
            | Plan::Malformed(pending)
            | Plan::AnyShard(pending)
            | Plan::AllShards(pending)
            | Plan::Proxy(pending)
            | Plan::Exec(pending)
            | Plan::Hello(pending) => pending,
            Plan::Reply(_) => unreachable!("a known reply is never planned again"),
        }
    }
}

impl From<Routed> for Pending {
    #[inline]
    fn from(routed: Routed) -> Self {
        Self { spec: routed.spec, request: routed.request }
    }
}

impl From<Placed> for Pending {
    #[inline]
    fn from(placed: Placed) -> Self {
        Self { spec: placed.spec, request: placed.request }
    }
}
