//! The commands that MULTI queues.

use bytes::Bytes;
use weft_redis::command::{CommandSpec, Handling};
use weft_redis::resp::{Proto, Request};
use weft_scripts::CrossShardCommand;
use weft_shards::route::{self, Place, Routed};
use weft_shards::topology::ShardId;
use weft_txn::Condition;
use weft_txn::watch::Watch;

use crate::clients::budget::FREE_BYTES;
use crate::clients::pause;
use crate::clients::slow_log::{Words, cut};
use crate::split;
use crate::weight::Weight;

/// A request whose command is known and has the right number of arguments.
#[derive(Clone)]
pub(crate) struct Pending {
    pub(crate) spec: &'static CommandSpec,
    pub(crate) request: Request,
}

/// What was queued since MULTI.
pub(crate) struct Queue {
    pub(crate) elements: Vec<Element>,
    /// How many elements, counted from the first, no longer share the read buffer's memory.
    detached: usize,
    /// The size of the requests, for the limit.
    pub(crate) bytes: usize,
    /// What EXEC will need for the commands, beside their bytes. The first light commands are not weighed.
    pub(crate) weight: Weight,
    /// A command was refused, so EXEC will fail.
    pub(crate) is_aborted: bool,
    /// The database for the next queued command.
    pub(crate) db: u32,
    /// The protocol version for the next command's reply.
    pub(crate) proto: Proto,
    /// The [placement](weft_shards::topology::Moves::placement) at MULTI.
    pub(crate) placement: u64,
    /// The name of a queued FLUSHDB or FLUSHALL.
    pub(crate) flush: Option<&'static str>,
    /// What was queued while a client monitored.
    pub(crate) shown: Vec<Shown>,
    /// The EXEC, once it has come with conditions.
    pub(crate) conditional: Option<Box<Request>>,
}

/// A queued command for MONITOR, and the database that it is for.
pub(crate) type Shown = (u32, Request);

/// One queued command.
#[derive(Clone)]
pub(crate) enum Element {
    /// Answered when EXEC comes, by weft or by the shards that it asks.
    Local(Pending),
    /// For one participant.
    Single(Routed),
    /// For several participants, each of which does its part.
    Split(split::Plan),
    /// For several participants. It runs on copies of all keys in one place.
    CrossShardCommand(Box<CrossShardCommand>),
    /// A HELLO that changes the protocol version. It also changes the replies after it, so a server has to get it as well.
    Greeting(Pending),
    /// Changes nothing, and has this reply whatever the other commands do.
    Answered(Bytes),
    /// Has wrong arguments, which shows only when EXEC comes. The error is its reply.
    Wrong(String),
}

impl Queue {
    /// Whether CLIENT PAUSE counts one of the commands as a write.
    pub(crate) fn may_replicate(&self) -> bool {
        self.elements.iter().any(|element| match element {
            Element::Local(pending) | Element::Greeting(pending) => pause::may_replicate(pending.spec),
            Element::Single(routed) => pause::may_replicate(routed.spec),
            Element::Split(plan) => plan.writes(),
            Element::CrossShardCommand(spread) => spread.writes(),
            Element::Answered(_) | Element::Wrong(_) => false,
        })
    }

    #[inline]
    pub(crate) fn new(db: u32, proto: Proto, placement: u64) -> Self {
        Self {
            elements: Vec::with_capacity(4),
            detached: 0,
            bytes: 0,
            weight: Weight::default(),
            is_aborted: false,
            db,
            proto,
            placement,
            flush: None,
            shown: Vec::new(),
            conditional: None,
        }
    }

    /// Notes the conditions of `exec`.
    pub(crate) fn close(&mut self, exec: &Request) {
        self.conditional = (exec.argc() > 1).then(|| Box::new(exec.clone()));
    }

    /// The commands that EXEC would run.
    pub(crate) fn commands(&self) -> impl Iterator<Item = (&'static CommandSpec, &Request)> {
        self.elements.iter().flat_map(Element::requests)
    }

    /// What the client has sent from MULTI to EXEC.
    pub(crate) fn words(&self) -> Words {
        let (multi, exec) = (Request::new(&["MULTI"]), Request::new(&["EXEC"]));
        let queued = Vec::from_iter(self.commands().map(|(_, request)| request.clone()));
        Words::Transaction { args: cut([&multi].into_iter().chain(&queued).chain([&exec])), queued }
    }

    /// The commands without keys that weft passes on to shards.
    pub(crate) fn keyless(&self) -> impl Iterator<Item = &Pending> {
        let local = self.elements.iter().filter_map(|element| if let Element::Local(pending) = element { Some(pending) } else { None });
        local.filter(|Pending { spec, .. }| match spec.handling {
            Handling::PubSub => matches!(spec.name, "publish" | "spublish"),
            handling => !matches!(handling, Handling::Local | Handling::Disabled(_)),
        })
    }

    /// Whether any of the commands has keys.
    pub(crate) fn names_keys(&self) -> bool {
        self.elements.iter().any(|element| matches!(element, Element::Single(_) | Element::Split(_) | Element::CrossShardCommand(_)))
    }

    /// Whether the keys of the commands, of the `conditions` and of the `watch` are at several participants.
    pub(crate) fn crosses_shards(&self, conditions: &[Condition], watch: Option<&Watch>) -> bool {
        let used = self.elements.iter().flat_map(Element::keys).map(|(place, _)| place);
        let checked = conditions.iter().map(|condition| &condition.place);
        let watched = watch.into_iter().flat_map(Watch::places).map(|(place, _)| place);
        route::are_several(used.chain(checked).chain(watched))
    }

    /// Whether the transaction has to run on copies of its keys in one place, because participants cannot run their parts by themselves.
    pub(crate) fn is_computed(&self) -> bool {
        let any = |is: fn(&Element) -> bool| self.elements.iter().any(is);
        any(|element| matches!(element, Element::CrossShardCommand(_)))
            || (any(|element| matches!(element, Element::Greeting(_))) && any(|element| !element.commands().is_empty()))
    }

    /// The commands for participants.
    pub(crate) fn routed(&self) -> impl Iterator<Item = &Routed> {
        self.elements.iter().flat_map(Element::commands)
    }

    /// The same, and faster, if there is an [`only_place`](Self::only_place).
    pub(crate) fn singles(&self) -> impl Iterator<Item = &Routed> + Clone {
        self.elements.iter().filter_map(|element| if let Element::Single(routed) = element { Some(routed) } else { None })
    }

    /// The participant that has all keys. `None` unless the transaction consists only of commands for it.
    pub(crate) fn only_place(&self) -> Option<Place> {
        let first = self.singles().next()?.place;
        let is_plain = |element: &Element| matches!(element, Element::Single(routed) if routed.place == first);
        (!self.is_aborted && self.elements.iter().all(is_plain)).then_some(first)
    }

    /// The length of the replies to MULTI and to all queued commands together.
    pub(crate) fn answers_len(&self) -> usize {
        "+OK\r\n".len() + "+QUEUED\r\n".len() * self.elements.len()
    }

    /// Notes that `shown` is to be shown to clients that monitor, once it has run.
    pub(crate) fn note(&mut self, shown: Shown) {
        self.shown.push(shown);
    }

    /// How much memory the queue takes until EXEC has ended.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes + self.weight.total()
    }

    /// Whether each further command has to claim its weight.
    #[inline]
    pub(crate) fn is_heavy(&self) -> bool {
        self.elements.len() >= LIGHT_COMMANDS || self.bytes > FREE_BYTES
    }

    /// Frees the commands of a transaction that is too large to run.
    pub(crate) fn forget(&mut self) {
        *self = Self { is_aborted: true, ..Self::new(self.db, self.proto, self.placement) };
    }

    /// Copies the requests out of the read buffer. EXEC has not come yet, so they may stay for long.
    pub(crate) fn detach(&mut self) {
        self.elements.iter_mut().skip(self.detached).filter_map(Element::read).for_each(Request::detach);
        self.detached = self.elements.len();
    }

    /// Makes EXEC fail.
    pub(crate) fn flag_aborted(&mut self) {
        self.is_aborted = true;
    }
}

impl Element {
    /// A command that only answers OK.
    pub(crate) fn ok() -> Self {
        Self::Answered(Bytes::from_static(b"+OK\r\n"))
    }

    pub(crate) fn spread_over(spread: CrossShardCommand) -> Self {
        Self::CrossShardCommand(Box::new(spread))
    }

    /// The command and its database, if it was routed.
    pub(crate) fn unrouted(&self) -> Option<(Pending, u32)> {
        let (spec, request, db) = match (self, self.commands()) {
            (Self::CrossShardCommand(spread), _) => (spread.spec, spread.request.clone(), spread.db),
            (Self::Split(plan), [first, ..]) => (first.spec, plan.whole(), first.place.db),
            (_, [only]) => (only.spec, only.request.clone(), only.place.db),
            _ => return None,
        };
        Some((Pending { spec, request }, db))
    }

    /// The requests that it consists of.
    pub(crate) fn requests(&self) -> impl Iterator<Item = (&'static CommandSpec, &Request)> {
        let other = match self {
            Self::Local(pending) | Self::Greeting(pending) => Some((pending.spec, &pending.request)),
            Self::CrossShardCommand(spread) => Some((spread.spec, &spread.request)),
            Self::Single(_) | Self::Split(_) | Self::Answered(_) | Self::Wrong(_) => None,
        };
        other.into_iter().chain(self.commands().iter().map(|command| (command.spec, &command.request)))
    }

    /// The request as the client sent it, if it is kept.
    fn read(&mut self) -> Option<&mut Request> {
        match self {
            Self::Local(pending) | Self::Greeting(pending) => Some(&mut pending.request),
            Self::Single(routed) => Some(&mut routed.request),
            Self::CrossShardCommand(spread) => Some(&mut spread.request),
            // The commands of a split are requests of their own.
            Self::Split(_) | Self::Answered(_) | Self::Wrong(_) => None,
        }
    }

    pub(crate) fn commands(&self) -> &[Routed] {
        match self {
            Self::Single(command) => std::slice::from_ref(command),
            Self::Split(plan) => &plan.commands,
            Self::Local(_) | Self::Greeting(_) | Self::Answered(_) | Self::Wrong(_) | Self::CrossShardCommand(_) => &[],
        }
    }

    /// The shards that have its keys.
    pub(crate) fn shards(&self) -> Vec<ShardId> {
        match self {
            Self::CrossShardCommand(spread) => spread.keys.iter().map(|(_, place)| place.shard).collect(),
            other => other.commands().iter().map(|command| command.place.shard).collect(),
        }
    }

    /// Its keys, each with its place.
    pub(crate) fn keys(&self) -> impl Iterator<Item = (&Place, &[u8])> {
        let spread = if let Self::CrossShardCommand(spread) = self { Some(spread) } else { None };
        let spread =
            spread.into_iter().flat_map(|spread| spread.keys.iter().map(|(key, place)| (place, spread.request.arg(key.index as usize))));
        self.commands().iter().flat_map(|command| command.key_names().map(|name| (&command.place, name))).chain(spread)
    }

    /// Whether it may write keys.
    pub(crate) fn writes(&self) -> bool {
        match self {
            Self::CrossShardCommand(spread) => spread.writes(),
            other => other.commands().iter().any(Routed::writes),
        }
    }

    /// The keys that it may write.
    pub(crate) fn written(&self) -> impl Iterator<Item = (&Place, &[u8])> {
        let spread = if let Self::CrossShardCommand(spread) = self { Some(spread.written()) } else { None };
        self.commands().iter().flat_map(Routed::written).chain(spread.into_iter().flatten())
    }

    /// Its commands, for a transaction that runs on copies in one place.
    pub(crate) fn spread(&self) -> Vec<CrossShardCommand> {
        match self {
            Self::CrossShardCommand(spread) => vec![CrossShardCommand::clone(spread)],
            Self::Greeting(Pending { spec, request }) => vec![CrossShardCommand::hello(request, spec)],
            other => other.commands().iter().cloned().map(CrossShardCommand::from).collect(),
        }
    }
}

/// Whether the command takes effect at once even between MULTI and EXEC.
pub(crate) fn acts_at_once(name: &str) -> bool {
    matches!(name, "exec" | "discard" | "multi" | "watch" | "quit" | "reset")
}

/// So many commands at the start of a queue are weighed only if they have many arguments.
const LIGHT_COMMANDS: usize = 32;

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use bytes::BytesMut;
    use weft_redis::command;
    use weft_redis::resp::{Limits, RequestDecoder};

    use super::*;

    /// Where the bytes of each queued request are in memory.
    fn places(queue: &mut Queue) -> Vec<*const u8> {
        queue.elements.iter_mut().filter_map(Element::read).map(|request| request.bytes().as_ptr()).collect()
    }

    #[test]
    fn what_waits_for_exec_leaves_the_buffer_it_was_read_into_once() {
        let mut read = BytesMut::from("*1\r\n$4\r\nPING\r\n*1\r\n$4\r\nPING\r\n");
        let mut queue = Queue::new(0, Proto::Resp2, 0);
        let mut enqueue = |queue: &mut Queue| {
            let request = RequestDecoder::new().decode(&mut read, &Limits::UNAUTHENTICATED).unwrap().unwrap();
            queue.elements.push(Element::Local(Pending { spec: command::lookup(&request).unwrap(), request }));
        };
        enqueue(&mut queue);
        let read_into = places(&mut queue);
        queue.detach();
        let own = places(&mut queue);
        assert_ne!(own, read_into);
        enqueue(&mut queue);
        queue.detach();
        assert_eq!(places(&mut queue)[..1], own);
    }
}
