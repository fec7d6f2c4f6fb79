//! Hot path: puts plain commands on the connection that their [`Path`] needs, and proven scripts on the connection for scripts.
//!
//! A request of more than a megabyte runs exclusively, on a connection of its own.
//!
//! Writes that the client pipelines to one participant go as one run. All or nothing of a run takes effect. So the order
//! of these writes needs no waiting between them.

mod apart;
pub(super) mod backoff;
mod overtake;
mod script;

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use smallvec::SmallVec;
use weft_redis::acl::User;
use weft_redis::command::{self, Handling};
use weft_routing::order::Class;
use weft_routing::plan::{Pending, Plan};
use weft_routing::route::{Place, Routed};
use weft_routing::slot_map::SlotMap;
use weft_settings::config::ReadFrom;
use weft_settings::ways::Optimization;
use weft_shards::topology::OutputLimit;
use weft_shards::upstream::{ConnIndex, ReplySink, ShardSet, SharedConn, UpstreamError, WriteBatcher, needs_own_conn, overflow};
use weft_txn::chain::SingleCall;
use weft_txn::path::{Connections, Duty, InFlight, Path};
use weft_txn::policy::Policy;
use weft_txn::{lock_set, runs};

use self::apart::AppliedLimit;
use self::overtake::Overtaking;
use self::script::ScriptInFlight;
use super::Session;
use super::replica_reads::{ReplicaReads, Target};
use super::state::Step;
use super::submit::REQUEST_BYTES_MAX;
use crate::errors;
use crate::scripts::ProvenCall;
use crate::window::{RequestClass, Shape, Window};

/// The fast path's choice of connections for one session.
pub(super) struct Forwarding {
    /// The connection that the last request was sent on, if it was full then. The session takes no more requests until that connection has
    /// room.
    pub(super) full_conn: Option<Rc<SharedConn>>,
    /// Set if reads may go to replicas.
    pub(super) replica_reads: Option<Box<ReplicaReads>>,
    /// Which write batcher sends the session's writes while any of them is in flight.
    conn_index: ConnIndex,
    /// The limit by which the requests in flight have got their connections.
    output_limit: AppliedLimit,
    /// Writes that were dispatched but not sent yet.
    runs: WriteRuns,
}

impl Forwarding {
    /// `has_past` says whether another worker has served the client before.
    pub(super) fn new(read_from: ReadFrom, has_past: bool) -> Self {
        Self {
            full_conn: None,
            replica_reads: (read_from != ReadFrom::Primary).then(|| ReplicaReads::new(has_past)),
            conn_index: ConnIndex::default(),
            output_limit: AppliedLimit::NONE,
            runs: WriteRuns::default(),
        }
    }
}

/// Writes that were dispatched since the session's task woke up. They are sent before it pauses, as one run for each participant.
#[derive(Default)]
struct WriteRuns(Vec<WriteRun>);

struct WriteRun {
    place: Place,
    members: SmallVec<[u64; 4]>,
    commands: SmallVec<[Routed; 1]>,
}

thread_local! {
    /// An empty list for the next session that collects runs. A list that each session kept would cost memory for idle clients.
    static SPARE_RUNS: Cell<Vec<WriteRun>> = const { Cell::new(Vec::new()) };
}

/// A longer list is freed.
const SPARE_RUNS_MAX: usize = 1024;

/// A script must not keep the shard from other clients for long.
const RUN_COMMANDS_MAX: usize = 256;

impl Session {
    /// Whether `routed` would block a shared connection. Only a command that weft has learnt from the shards gets here if it can.
    fn would_block(&self, Routed { spec, request, .. }: &Routed) -> bool {
        // In strict isolation a write runs inside MULTI, where nothing blocks.
        command::may_wait(spec, request) || command::blocks_connection(spec, request) && !(spec.is_write() && self.context.is_strict())
    }

    /// Sends a command to the participant that has all of its keys.
    #[inline(always)]
    pub(super) fn forward(&mut self, routed: Routed, map: &SlotMap) -> Step {
        if matches!(routed.spec.handling, Handling::Learnt(_)) && self.would_block(&routed) {
            return Step::Exclusive(routed.into());
        }
        let (place, write) = (routed.place, routed.writes());
        if write {
            self.writes.note(ShardSet::of(place.shard), &self.context.upstreams);
        }
        let class = Class::of(routed.spec, write);
        if !self.may_pass_with_keys(class, &routed, map) {
            return self.submit_barred(Plan::OneShard(routed), class);
        }
        if write && !self.context.blocking.lets_pass(&routed) || needs_own_conn([&routed.request]) {
            return Step::Exclusive(routed.into());
        }
        if self.forwarding.replica_reads.is_some()
            && let Some(step) = self.send_to_replica(&routed, map)
        {
            return step;
        }
        if self.forwarding.output_limit.needs_check()
            && let Some(step) = self.forwarding.output_limit.keep_apart(&routed, &self.window)
        {
            return step(routed.into());
        }
        let (duty, proto, in_flight) = (self.duty(), self.client.proto(), self.window.in_flight(place));
        let mut to = Towards { session: self, place, batcher: None, shared: None };
        let path = Path::choose(std::iter::once(&routed), duty, proto, in_flight, &mut to).or_else(|| to.choose_exactly(&routed));
        match (path, to.batcher, to.shared) {
            (None, ..) => Step::Stalled(routed.into()),
            (Some(path), ..)
                if self.intake.has_more_input && needs_credit(&routed, write, path, in_flight) && !self.window.take_credit() =>
            {
                Step::Stalled(routed.into())
            }
            (Some(Path::Batched), Some(batcher), _) => {
                self.send_batched(&batcher, routed, if write { RequestClass::Batched } else { RequestClass::BatchedRead })
            }
            (Some(Path::Scripted), ..) => self.join_run(routed, write, in_flight.writes),
            (Some(Path::Native | Path::Batched), ..) => self.submit(Plan::OneShard(routed)),
            (Some(path), _, conn) => {
                match conn.or_else(|| self.shared(place, write)) {
                    Some(conn) => self.transmit(&conn, path, routed, if write { RequestClass::Write } else { RequestClass::Read }, map),
                    None => self.reply(|reply| errors::upstream(reply, UpstreamError::NotSent, false, None)),
                }
                Step::Handled
            }
        }
    }

    /// Sends a script whose keys are at one participant, if it is no more than a write with keys. Any other script goes to the scheduler.
    #[inline(never)]
    pub(super) fn forward_script(&mut self, sent: Routed) -> Step {
        if !Optimization::DirectCalls.is_allowed() || !self.may_forward_atomic() {
            return self.submit(Plan::OneShard(sent));
        }
        let map = self.context.upstreams.map();
        let Some((mut routed, proven)) = self.direct_call(&sent, &map) else { return self.submit(Plan::OneShard(sent)) };
        let Some(node) = self.context.upstreams.primary(routed.place.shard) else { return self.submit(Plan::OneShard(sent)) };
        let mut permit = None;
        if !self.is_alone() {
            permit = self.pipeline.pace.get_or_insert_default().admit(routed.request.arg(1));
            // Without a wait for its jobs, a busy connection would never get back to the fast path.
            if permit.is_none() || self.pipeline.schedule.is_some() {
                return Step::Stalled(sent.into());
            }
        }
        if !self.opens_to_keys(Class::ATOMIC, &routed, &map) {
            return self.submit(Plan::OneShard(sent));
        }
        routed.reach = proven.reach;
        self.writes.note(ShardSet::of(routed.place.shard), &self.context.upstreams);
        self.leave_replicas();
        let reads_clock = proven.script.analysis().may_read_clock(&routed.request);
        let call = SingleCall::new(Arc::clone(proven.script.guarded()), reads_clock);
        let script = Box::new(ScriptInFlight::new(&self.context.services, &routed, proven, call.clone(), permit));
        let begun = script.sent;
        let ticket = self.window.push(Shape::Script(script), routed.place, RequestClass::Script, sent.request);
        self.window.time(ticket, begun);
        let conn = call.send(&node, self.client.proto(), Rc::<Window>::clone(&self.window), ticket, map.affinity(), &routed);
        self.note_sent(&conn);
        Step::Handled
    }

    /// The call that the fast path can send for what the client has `sent`, and its script. It may declare further, computed keys.
    fn direct_call(&self, sent: &Routed, map: &SlotMap) -> Option<(Routed, ProvenCall)> {
        let restricted = if self.client.is_unrestricted { None } else { Some(&*self.client.account()?.user) };
        if let Some(proven) = self.proven_call(sent, map, restricted) {
            return Some((sent.clone(), proven));
        }
        let declared = self.context.services.with_computed_keys(sent, restricted)?;
        let proven = self.proven_call(&declared, map, restricted)?;
        Some((declared, proven))
    }

    /// The script of `routed`, if the fast path can send it.
    fn proven_call(&self, routed: &Routed, map: &SlotMap, restricted: Option<&User>) -> Option<ProvenCall> {
        let context = &self.context;
        let cache = &context.services.scripts.cache;
        let shard = routed.place.shard;
        // Behind another client's long script on the shared connection, the call could not get the server's `BUSY`.
        let is_behind_own = self.pipeline.pace.as_ref().is_some_and(|pace| pace.has_permits());
        let may_share_conn = routed.request.bytes().len() <= REQUEST_BYTES_MAX
            && overflow::limit() != OutputLimit::Tight
            && context.engine.shards.is_well(shard)
            && (is_behind_own || !cache.running.is_long_at(shard, Instant::now()));
        if !may_share_conn {
            return None;
        }
        cache.proven_call(routed, map.affinity(), restricted).filter(|_| context.blocking.lets_pass(routed))
    }

    #[inline(always)]
    fn duty(&self) -> Duty {
        if self.context.is_strict() { Duty::Strict } else { Duty::Relaxed }
    }

    /// The shared connection to `place`, for a `write` or a read.
    #[inline(always)]
    fn shared(&self, place: Place, write: bool) -> Option<Rc<SharedConn>> {
        if self.forwarding.output_limit.is_set() && !write && self.forwarding.output_limit.reads_apart(place, self.context.is_strict()) {
            return self.context.upstreams.with_primary(place.shard, |node| node.reads(place.db, self.client.proto()));
        }
        self.context.upstreams.with_primary(place.shard, |node| node.shared(place.db, self.client.proto()))
    }

    /// Puts `routed` on `conn`, and adds it to the window.
    #[inline(always)]
    pub(super) fn transmit(&mut self, conn: &Rc<SharedConn>, path: Path, routed: Routed, class: RequestClass, map: &SlotMap) {
        let (ticket, is_quick) = (self.window.next(), self.context.clients.slow_log.is_quick([&routed]));
        let is_open = path.send(conn, Rc::<Window>::clone(&self.window), ticket, map.affinity(), &routed, &self.context.counts);
        // The window keeps the request itself, which costs less than a copy. No frame can come before that.
        self.window.push(Shape::Command(path), routed.place, class, routed.request);
        if !is_quick {
            self.window.time(ticket, Instant::now());
        }
        if is_open {
            self.note_sent(conn);
        } else {
            self.window.declined(ticket);
        }
    }

    /// The write batcher for a write to `place`, if it is ready.
    #[inline(always)]
    pub(super) fn write_batcher(&mut self, place: Place) -> Option<Rc<WriteBatcher>> {
        let batcher = self.context.upstreams.with_primary(place.shard, |node| {
            let batcher = |index| node.write_batcher(place.db, self.client.proto(), index, lock_set::watch_and_look());
            if self.window.has_writes() {
                return batcher(self.forwarding.conn_index);
            }
            // With no write in flight, the session may change the connection: the new write cannot overtake an earlier one.
            let picked;
            (self.forwarding.conn_index, picked) = pick_batcher(batcher);
            picked
        });
        let batcher = batcher?;
        batcher.is_ready().then_some(batcher)
    }

    /// Gives a write, or a read after writes, to `batcher`, which is the write batcher of its participant.
    fn send_batched(&mut self, batcher: &WriteBatcher, routed: Routed, class: RequestClass) -> Step {
        let (ticket, sink): (_, Rc<dyn ReplySink>) = (self.window.next(), Rc::<Window>::clone(&self.window));
        let is_quick = self.context.clients.slow_log.is_quick([&routed]);
        batcher.send_one(sink, ticket, routed.spec, &routed.request);
        self.window.push(Shape::Command(Path::Batched), routed.place, class, routed.request);
        if !is_quick {
            self.window.time(ticket, Instant::now());
        }
        self.note_sent(batcher.conn());
        Step::Handled
    }

    /// Adds a command to the run for its participant. There can only be one already if the command `follows_writes`.
    #[inline(always)]
    fn join_run(&mut self, routed: Routed, writes: bool, follows_writes: bool) -> Step {
        let place = routed.place;
        let open = if follows_writes { self.forwarding.runs.0.iter().rposition(|run| run.place == place) } else { None };
        let class = if writes { RequestClass::Write } else { RequestClass::RunRead };
        let ticket = self.window.push(Shape::Command(Path::Scripted), place, class, routed.request.clone());
        if !self.context.clients.slow_log.is_quick([&routed]) {
            self.window.time(ticket, Instant::now());
        }
        match open {
            Some(run) => {
                let run = &mut self.forwarding.runs.0[run];
                run.members.push(ticket);
                run.commands.push(routed);
            }
            None => {
                if self.forwarding.runs.0.is_empty() {
                    self.forwarding.runs.0 = SPARE_RUNS.take();
                }
                self.forwarding.runs.0.push(WriteRun {
                    place,
                    members: SmallVec::from_slice(&[ticket]),
                    commands: SmallVec::from_buf([routed]),
                });
            }
        }
        Step::Handled
    }

    /// Sends the runs that were collected.
    #[inline(always)]
    pub(super) fn flush_runs(&mut self) {
        if !self.forwarding.runs.0.is_empty() {
            self.send_runs();
        }
    }

    fn send_runs(&mut self) {
        let mut runs = std::mem::take(&mut self.forwarding.runs.0);
        for WriteRun { place, members, commands } in &runs {
            self.send_run(*place, members, commands);
        }
        runs.clear();
        if runs.capacity() <= SPARE_RUNS_MAX {
            SPARE_RUNS.set(runs);
        }
    }

    /// Sends `commands` to `place` as one run. `members` of the window get the replies: one each, or one all of them.
    pub(super) fn send_run(&mut self, place: Place, members: &[u64], commands: &[Routed]) {
        let (map, proto) = (self.context.upstreams.map(), self.client.proto());
        let Some(conn) = self.context.upstreams.with_primary(place.shard, |node| node.shared(place.db, proto)) else {
            return members.iter().for_each(|member| self.window.failed(*member, UpstreamError::NotSent));
        };
        if !self.context.engine.shards.abilities().allow_undeclared_slots() {
            // Each goes again alone, in a script that declares its keys.
            return members.iter().for_each(|member| self.window.declined(*member));
        }
        assert!(members.len() == 1 || members.len() == commands.len(), "a run has one member, or one for each command");
        let sink: Rc<dyn ReplySink> = Rc::<Window>::clone(&self.window);
        let tickets = members.iter().cycle().zip(commands).map(|(ticket, command)| (*ticket, runs::coding(command, proto)));
        conn.send_run(runs::script(proto), &sink, tickets, |out| {
            let run = runs::write(out, map.affinity(), commands, proto);
            self.context.counts.count_lock_check(run.locks);
            run.args
        });
        self.note_sent(&conn);
    }

    fn may_use_replica(&self) -> bool {
        // WATCH and invalidations are those of the primary.
        let needs_primary = self.watched.keys.is_some() || self.client.profile.tracking.is_some() || self.mode.queue().is_some();
        !needs_primary && self.client.reads_replicas.unwrap_or(!self.context.is_strict())
    }

    /// Sends `routed` to a replica, or makes it wait. `None` if it is to go to the primary now.
    #[cold]
    fn send_to_replica(&mut self, routed: &Routed, map: &SlotMap) -> Option<Step> {
        let may_use_replica = self.may_use_replica();
        let reads = self.forwarding.replica_reads.as_mut()?;
        match reads.target(routed, self.client.proto(), may_use_replica, self.context.upstreams.version(), &self.window) {
            Target::Primary => None,
            Target::Replica(conn) => {
                self.transmit(&conn, Path::Replica, routed.clone(), RequestClass::Read, map);
                Some(Step::Handled)
            }
            Target::Wait => Some(Step::Stalled(routed.clone().into())),
            Target::Undecided => Some(Step::Exclusive(routed.clone().into())),
        }
    }

    /// Chooses a replica if `pending` waits for that, and puts it back to be dispatched. A command that blocks its connection
    /// is answered here instead. Returns `pending` if it is to run exclusively at the primary.
    pub(super) async fn choose_replica(&mut self, pending: Pending) -> Option<Pending> {
        let may_use_replica = self.may_use_replica();
        let Some(reads) = &mut self.forwarding.replica_reads else { return Some(pending) };
        if may_use_replica
            && let Some(reply) = reads.read_blocking(&pending, &self.client, &self.context.upstreams, &self.context.replicas).await
        {
            self.deliver(Ok(reply));
            self.advance_reply_mode();
            return None;
        }
        if !reads.choose(&pending, &self.client, &self.context.upstreams.map(), &self.context.replicas).await {
            return Some(pending);
        }
        self.intake.stalled = Some(Box::new(pending));
        None
    }

    /// Notes that the client does something at any of the primaries.
    pub(super) fn leave_replicas(&mut self) {
        if let Some(reads) = &mut self.forwarding.replica_reads {
            reads.leave();
        }
    }

    /// Answers the reads in flight on other connections, if it can.
    pub(super) async fn overtake(&self) {
        Overtaking { context: &self.context, client: &self.client, window: &self.window, claim: &self.claim, duty: self.duty() }
            .run()
            .await;
    }
}

/// A session's connections to one participant. It keeps those that choosing a path has looked up.
struct Towards<'a> {
    session: &'a mut Session,
    place: Place,
    batcher: Option<Rc<WriteBatcher>>,
    shared: Option<Rc<SharedConn>>,
}

impl Towards<'_> {
    fn open_run(&self) -> Option<&WriteRun> {
        let last = self.session.forwarding.runs.0.iter().rfind(|run| run.place == self.place);
        last.filter(|run| run.commands.len() < RUN_COMMANDS_MAX && Optimization::Runs.is_allowed())
    }

    /// Chooses again by what is in flight to exactly this slot. Many slots share a counter, so most pipelines would wait for nothing.
    #[inline(never)]
    fn choose_exactly(&mut self, routed: &Routed) -> Option<Path> {
        let in_flight = self.session.window.in_flight_exactly(self.place)?;
        Path::choose(std::iter::once(routed), self.session.duty(), self.session.client.proto(), in_flight, self)
    }
}

impl Connections for Towards<'_> {
    #[inline(always)]
    fn is_batcher_ready(&mut self) -> bool {
        self.batcher = self.session.write_batcher(self.place);
        self.batcher.is_some()
    }

    /// A pipeline always waits, because its later writes follow the path of the first.
    #[inline(always)]
    fn would_wait_needlessly(&mut self) -> bool {
        let session = &self.session;
        if session.intake.has_more_input {
            return false;
        }
        let Some(batcher) = &self.batcher else { return false };
        let Some(flying) = batcher.flying() else { return false };
        let scripted = session.shared(self.place, true).map_or(0, |conn| conn.commands_in_runs());
        !Policy::waits_for_batch(flying + batcher.waiting() + scripted)
            && session.context.engine.shards.abilities().allow_undeclared_slots()
    }

    #[inline(always)]
    fn prefers_lock_set(&mut self) -> bool {
        self.shared = self.session.shared(self.place, false);
        self.shared.as_ref().is_some_and(|conn| conn.prefers_lock_set())
    }

    #[inline(always)]
    fn has_unsent_script(&mut self) -> bool {
        self.open_run().is_some()
    }

    /// In a run, each write takes only one read along.
    fn may_join_writes(&mut self, path: Path) -> bool {
        let follows_write = || self.open_run().and_then(|run| run.commands.last()).is_some_and(Routed::writes);
        self.session.window.writer().flow.expected() == 0 && (path == Path::Batched || follows_write())
    }
}

/// Whether the reply to `routed` may be large, and could not be asked for again.
#[inline(always)]
fn needs_credit(routed: &Routed, write: bool, path: Path, in_flight: InFlight) -> bool {
    if write {
        !command::is_plain_set(routed.spec, &routed.request) && path != Path::Native && command::returns_data(routed.spec, &routed.request)
    } else {
        matches!(path, Path::Batched | Path::Scripted) || path == Path::Plain && in_flight.writes
    }
}

/// The write batcher that sends a write soonest, with its index.
fn pick_batcher(batcher: impl Fn(ConnIndex) -> Rc<WriteBatcher>) -> (ConnIndex, Rc<WriteBatcher>) {
    let first = batcher(ConnIndex::default());
    let at = |index| if index == ConnIndex::default() { Rc::clone(&first) } else { batcher(index) };
    let other = Policy::other_batcher(|index| at(index).waiting(), |index| at(index).flying());
    other.map(|index| (index, at(index))).filter(|(_, other)| other.is_ready()).unwrap_or((ConnIndex::default(), first))
}
