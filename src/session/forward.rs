//! Hot path: sends plain commands to a shard, with the lock check that they need (protocol §7).
//!
//! | command | strict | relaxed |
//! |---|---|---|
//! | read of one key, static shard | the command, after one check of the gate for all reads that leave together | the command |
//! | read of one key | `EXISTS` of its lock and its group's, then the command; adjacent in the pipeline | the command |
//! | read after writes of its session, static shard | in a batch, like those writes | the command |
//! | read directly after a write in a run | in that run | the command |
//! | read of several keys of one participant | `MULTI, EXISTS locks, command, EXEC` | the command |
//! | write, static shard | batched with other sessions' writes, under a WATCH on the gate | the command; SETs sent together as one MSET |
//! | write whose reply survives Lua | with its lock check, in one script for all writes that leave to the node together | the command |
//! | other writes | exclusively, natively on a leased connection | the command |
//!
//! The first row that applies is used. A request of more than a megabyte goes on a connection of its own.
//!
//! The rows with the [gate] work only while the gate is free. Where transactions over several shards keep it closed, the rows below them
//! apply. These cost no more than they would without a gate.
//!
//! Writes that the client pipelines to one participant go as one run. All or nothing of a run takes effect. So the order
//! of these writes needs no waiting between them.

use std::rc::Rc;
use std::time::Instant;

use smallvec::SmallVec;

use super::dispatch::Step;
use super::window::{RequestClass, Shape, Window};
use super::{Pending, Session, rescue};
use crate::command::{self, KeyError};
use crate::route::{self, Located, Place, RouteError, Routed};
use crate::topology::{Mode, SlotMap};
use crate::txn::{gate, lock, part, runs};
use crate::upstream::{ConnIndex, ReplySink, SharedConn, UpstreamError, WriteBatcher, needs_own_conn};

/// Writes that were dispatched since the session's task woke up. They are sent before it pauses, as one run for each participant.
#[derive(Default)]
pub(super) struct WriteRuns(Vec<WriteRun>);

struct WriteRun {
    place: Place,
    members: SmallVec<[u64; 4]>,
    commands: SmallVec<[Routed; 1]>,
}

/// So many writes are half a batch. Where they are queued, a new write had better use another connection. While fewer are queued, it joins
/// them, which costs less.
const CROWD: usize = 64;

/// With so many writes in flight or fewer, a new write does not wait for them. Otherwise the few clients that write would all wait for each
/// other.
const FEW: usize = 8;

/// A script must not keep the shard from other clients for long.
const RUN_COMMANDS_MAX: usize = 256;

impl Session {
    /// Sends a command to the participant that has all its keys.
    pub(super) fn forward(&mut self, pending: Pending) -> Step {
        let Pending { spec, request } = pending;
        if command::may_wait(spec, &request) {
            return Step::Alone(Pending { spec, request });
        }
        let map = self.context.upstreams.map();
        match route::locate(&map, self.client.profile.db, spec, &request) {
            Ok(Located::One(place, keys)) => self.send(Routed::new(spec, request, place, keys), &map),
            Ok(Located::Several(_)) => Step::Alone(Pending { spec, request }),
            Err(RouteError::Keys(error)) if rescue::is_the_shards_to_tell(error) => match route::anywhere(&map, spec, request) {
                Some(routed) => self.send(routed, &map),
                None => self.refuse(crate::resp::error_reply::CLUSTERDOWN_SLOT),
            },
            Err(RouteError::Keys(KeyError::OtherDatabase | KeyError::Pattern | KeyError::Get)) => Step::Alone(Pending { spec, request }),
            Err(error) => self.refuse(&rescue::route(&error, spec)),
        }
    }

    fn send(&mut self, routed: Routed, map: &SlotMap) -> Step {
        let (mode, affinity) = (map.mode(), map.affinity());
        let (place, write, strict) = (routed.place, routed.writes(), self.context.is_strict());
        if write && (self.context.serves(&routed) || self.context.is_preceded(&routed)) {
            return Step::Alone(routed.into());
        }
        if write {
            // This may signal before the write runs. A client that is woken too early looks again after a moment.
            self.context.signal_key_ready(&routed);
        }
        if needs_own_conn([&routed.request]) {
            return Step::Alone(routed.into());
        }
        if strict && write {
            if mode == Mode::Static
                && self.window.may_arm(place)
                && !self.runs.has(place)
                && let Some(armed) = self.armed(place)
            {
                return self.arm(&armed, routed, RequestClass::Armed);
            }
            return if part::reply_survives_lua(&routed, self.client.proto()) { self.join_run(routed) } else { Step::Alone(routed.into()) };
        }
        // Without lock checks, only a cluster's redirects make weft send a request again after later ones. And only EXEC uses another
        // connection.
        let in_order = !strict && mode == Mode::Static && !self.window.is_armed(place);
        if !in_order && !self.window.may_send(place, write) {
            // A read after its session's own writes goes in their batch. Otherwise it would have to wait until they are answered.
            let follows = strict && self.window.is_armed(place) && self.window.may_arm(place) && self.window.expected() == 0;
            let armed = if follows { self.armed(place) } else { None };
            return match armed {
                Some(armed) => self.arm(&armed, routed, RequestClass::ArmedRead),
                None if self.may_read_in_run(&routed) => self.join_run(routed),
                None => Step::Stalled(routed.into()),
            };
        }
        let Some(node) = self.context.upstreams.primary(place.shard) else {
            self.reply(|reply| rescue::upstream(reply, UpstreamError::NotSent, false));
            return Step::Sent;
        };
        let conn = node.shared(place.db, self.client.proto());
        let write_checks =
            |routed: &Routed, out: &mut Vec<u8>| lock::write_exists(out, place.slot, affinity.with_groups(routed.key_names()));
        match routed.keys.len() {
            1 if strict && mode == Mode::Static && conn.trusts_gate() => {
                self.transmit(&conn, Shape::Bare, routed, |routed, sink, ticket, _| {
                    conn.send_gated(sink, ticket, gate::look().bytes(), |out| out.extend_from_slice(routed.request.bytes()))
                })
            }
            1 if strict => self.transmit(&conn, Shape::Checked, routed, |routed, sink, ticket, frames| {
                conn.send(sink, ticket, frames, |out| {
                    write_checks(routed, out);
                    out.extend_from_slice(routed.request.bytes());
                })
            }),
            2.. if strict => self.transmit(&conn, Shape::Atomic, routed, |routed, sink, ticket, frames| {
                conn.send(sink, ticket, frames, |out| {
                    out.extend_from_slice(MULTI);
                    write_checks(routed, out);
                    out.extend_from_slice(routed.request.bytes());
                    out.extend_from_slice(EXEC);
                })
            }),
            _ if mode == Mode::Static && command::is_plain_set(routed.spec, &routed.request) => {
                self.transmit(&conn, Shape::Bare, routed, |routed, sink, ticket, _| {
                    conn.send_set(sink, ticket, routed.request.behind_name())
                });
            }
            _ => self.transmit(&conn, Shape::Bare, routed, |routed, sink, ticket, frames| {
                conn.send(sink, ticket, frames, |out| out.extend_from_slice(routed.request.bytes()))
            }),
        }
        Step::Sent
    }

    /// Puts `routed` on `conn` by calling `send` with the sink, ticket and number of frames of the reply. Then adds it to the window.
    fn transmit(
        &mut self,
        conn: &Rc<SharedConn>,
        shape: Shape,
        routed: Routed,
        send: impl FnOnce(&Routed, Rc<dyn ReplySink>, u64, u32) -> bool,
    ) {
        let class = if routed.writes() { RequestClass::Write } else { RequestClass::Read };
        let (ticket, is_quick) = (self.window.next(), self.context.slow_log.is_quick([&routed]));
        let is_open = send(&routed, Rc::<Window>::clone(&self.window), ticket, shape.frames());
        // The window keeps the request itself, which costs less than a copy. No frame can come before that.
        self.window.push(shape, routed.place, class, routed.request);
        if !is_quick {
            self.window.time(ticket, Instant::now());
        }
        if is_open {
            self.note_sent(conn);
        } else {
            self.window.gated(ticket);
        }
    }

    /// The write batcher for a write to `place`, if it is ready.
    pub(super) fn armed(&mut self, place: Place) -> Option<Rc<WriteBatcher>> {
        let node = self.context.upstreams.primary(place.shard)?;
        let connection = |index| node.armed(place.db, self.client.proto(), index, gate::watch_and_look());
        // With no write in flight, the session may change the connection: the new write cannot overtake an earlier one.
        if !self.window.has_writes() {
            self.conn_index = pick_conn(connection);
        }
        Some(connection(self.conn_index)).filter(|armed| armed.is_ready())
    }

    /// Gives a write, or a read after writes, to `armed`, which is the write batcher of its participant.
    fn arm(&mut self, armed: &WriteBatcher, routed: Routed, class: RequestClass) -> Step {
        let (ticket, sink): (_, Rc<dyn ReplySink>) = (self.window.next(), Rc::<Window>::clone(&self.window));
        let is_quick = self.context.slow_log.is_quick([&routed]);
        if command::is_plain_set(routed.spec, &routed.request) {
            armed.send_sets(sink, ticket, 1, |out| out.extend_from_slice(routed.request.behind_name()));
        } else {
            armed.send(sink, ticket, 1, |out| out.extend_from_slice(routed.request.bytes()));
        }
        self.window.push(Shape::Bare, routed.place, class, routed.request);
        if !is_quick {
            self.window.time(ticket, Instant::now());
        }
        self.note_sent(armed.conn());
        Step::Sent
    }

    /// Whether `read` may join a run. The replies of a run arrive at once, however large, so each write takes only one read along.
    fn may_read_in_run(&self, read: &Routed) -> bool {
        let last = self.runs.0.iter().rfind(|run| run.place == read.place).and_then(|run| run.commands.last());
        last.is_some_and(Routed::writes) && self.window.expected() == 0 && part::reply_survives_lua(read, self.client.proto())
    }

    /// Adds a command to the run for its participant.
    fn join_run(&mut self, routed: Routed) -> Step {
        let place = routed.place;
        let open = self.runs.0.iter().position(|run| run.place == place);
        let full = open.is_some_and(|run| self.runs.0[run].commands.len() >= RUN_COMMANDS_MAX);
        if full || (open.is_none() && !self.window.may_send(place, true)) {
            return Step::Stalled(routed.into());
        }
        let class = if routed.writes() { RequestClass::Write } else { RequestClass::RunRead };
        let ticket = self.window.push(Shape::Bare, place, class, routed.request.clone());
        if !self.context.slow_log.is_quick([&routed]) {
            self.window.time(ticket, Instant::now());
        }
        match open {
            Some(run) => {
                let run = &mut self.runs.0[run];
                run.members.push(ticket);
                run.commands.push(routed);
            }
            None => self.runs.0.push(WriteRun { place, members: SmallVec::from_slice(&[ticket]), commands: SmallVec::from_buf([routed]) }),
        }
        Step::Sent
    }

    /// Sends the runs that were collected.
    pub(super) fn flush_runs(&mut self) {
        if self.runs.0.is_empty() {
            return;
        }
        for WriteRun { place, members, commands } in std::mem::take(&mut self.runs).0 {
            self.send_run(place, &members, &commands);
        }
    }

    /// Sends `commands` to `place` as one run. `members` of the window get the replies: one each, or one all of them.
    pub(super) fn send_run(&mut self, place: Place, members: &[u64], commands: &[Routed]) {
        let (map, proto) = (self.context.upstreams.map(), self.client.proto());
        let Some(node) = self.context.upstreams.primary(place.shard) else {
            return members.iter().for_each(|member| self.window.failed(*member, UpstreamError::NotSent));
        };
        let (conn, sink): (_, Rc<dyn ReplySink>) = (node.shared(place.db, proto), Rc::<Window>::clone(&self.window));
        let tickets = members.iter().cycle().zip(commands).map(|(ticket, command)| (*ticket, runs::is_wide(command, proto)));
        conn.send_run(runs::script(proto), &sink, tickets, |out| runs::write(out, map.affinity(), commands, proto));
        self.note_sent(&conn);
    }
}

impl WriteRuns {
    fn has(&self, place: Place) -> bool {
        self.0.iter().any(|run| run.place == place)
    }
}

/// Which write batcher sends a write soonest. It is the first one, unless too many writes are queued there, or only a few are in flight on
/// it.
fn pick_conn(connection: impl Fn(ConnIndex) -> Rc<WriteBatcher>) -> ConnIndex {
    let first = connection(ConnIndex::default());
    let waiting = |index: &ConnIndex| connection(*index).waiting();
    let other = if first.waiting() >= CROWD {
        ConnIndex::all().find(|index| waiting(index) < CROWD).or_else(|| ConnIndex::all().min_by_key(waiting))
    } else if first.flying().is_some_and(|commands| commands <= FEW) {
        ConnIndex::all().nth(1).filter(|second| connection(*second).flying().is_none())
    } else {
        None
    };
    other.filter(|other| connection(*other).is_ready()).unwrap_or_default()
}

const MULTI: &[u8] = b"*1\r\n$5\r\nMULTI\r\n";
const EXEC: &[u8] = b"*1\r\n$4\r\nEXEC\r\n";

impl From<Routed> for Pending {
    fn from(routed: Routed) -> Self {
        Self { spec: routed.spec, request: routed.request }
    }
}
