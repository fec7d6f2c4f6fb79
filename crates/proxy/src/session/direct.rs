//! Hot path: the direct route. The session writes a request to a connection that all clients of its worker share, and goes on to the next
//! one. The connection delivers the reply to the window, so the request needs no future.
//!
//! The route takes plain commands, messages, proven scripts, and transactions of one participant. It never waits. If a request cannot be sent
//! now, the route names the [`Obstacle`]. If the request meets a lock at its shard, the window leaves it to the scheduler to try again.

#![expect(clippy::result_large_err, reason = "a declined plan moves on to another route, and a box would cost an allocation")]

mod apart;
mod atomic;
mod backoff;
mod overtake;
mod runs;
mod script;

use std::iter::{empty, once};
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use smallvec::SmallVec;
use weft_redis::command::{self, Handling};
use weft_routing::order::lane::{Destination, Lane};
use weft_routing::order::route::{Kind, Obstacle};
use weft_routing::order::{Jobs, Pipeline};
use weft_routing::plan::{Pending, Plan};
use weft_routing::route::{Place, Routed};
use weft_routing::slot_map::SlotMap;
use weft_settings::config::PipelineOrder;
use weft_shards::upstream::{ConnIndex, ReplySink, ShardSet, SharedConn, UpstreamError, WriteBatcher, needs_own_conn};
use weft_txn::key_order::{KeyOrder, Use};
use weft_txn::lock_set;
use weft_txn::path::{Connections, Duty, InFlight, Path};
use weft_txn::policy::Policy;

use self::apart::AppliedLimit;
use self::backoff::Backoff;
use self::overtake::Overtaking;
use self::runs::WriteRuns;
use super::client::Client;
use super::replica_reads::Target;
use super::schedule::key_id;
use super::transaction::Transaction;
use crate::errors;
use crate::window::{RequestClass, Sent, Shape, Window};

/// What the direct route remembers of one client's requests.
pub(super) struct Direct {
    lane: Lane,
    /// The connection that the last request was sent on, if it was full then. The session takes no more requests until it has room.
    full_conn: Option<Rc<SharedConn>>,
    /// Which write batcher sends the client's writes while any of them is in flight.
    conn_index: ConnIndex,
    /// The limit by which the requests in flight have got their connections.
    output_limit: AppliedLimit,
    runs: WriteRuns,
    /// With `pipeline_order: none`, the keys in flight. Only a client that has sent a script needs them.
    keys: Option<Box<KeyOrder>>,
    backoff: Backoff,
}

/// Sends one request.
pub(super) struct Sender<'a> {
    pub(super) direct: &'a mut Direct,
    pub(super) client: &'a mut Client,
    pub(super) transaction: &'a mut Transaction,
    pub(super) jobs: Jobs,
    pub(super) has_more_input: bool,
}

/// A request that the direct route gives back unsent.
pub(super) struct Declined {
    pub(super) plan: Plan,
    pub(super) obstacle: Obstacle,
}

/// What takes a plain command to its participant.
enum Carrier {
    /// A connection, with the lock check of this path.
    Conn(Rc<SharedConn>, Path),
    Batcher(Rc<WriteBatcher>),
    /// A run of writes. The client can only have one for that participant already if the command `follows_writes`.
    Run {
        follows_writes: bool,
    },
    /// The shard has no primary.
    Unavailable,
}

impl Direct {
    pub(super) fn new() -> Self {
        Self {
            lane: Lane::EMPTY,
            full_conn: None,
            conn_index: ConnIndex::default(),
            output_limit: AppliedLimit::NONE,
            runs: WriteRuns::default(),
            keys: None,
            backoff: Backoff::default(),
        }
    }

    /// Ready when the connection of the last request can take another one.
    #[inline(always)]
    pub(super) fn poll_room(&mut self, client: &Client, cx: &Context<'_>) -> Poll<()> {
        if let Some(conn) = &self.full_conn {
            ready!(conn.poll_room(cx, client.context.config.upstream.pending_bytes_max));
            self.full_conn = None;
        }
        Poll::Ready(())
    }

    /// Notes that the request of this `kind` with the number `ticket` has become a job, behind the `earlier` ones.
    pub(super) fn note_job(&mut self, ticket: u64, kind: Kind, earlier: Jobs) {
        self.lane.close();
        if kind != Kind::Plain {
            self.lane.note_other();
        }
        if earlier == Jobs::None {
            self.backoff.start(ticket);
        }
    }

    /// Notes that a request goes again. Those behind it may have become jobs.
    pub(super) fn note_retry(&mut self) {
        self.lane.close();
    }

    /// Whether a script or an EXEC with the number `ticket` should stay with the scheduler.
    pub(super) fn is_backing_off(&self, ticket: u64) -> bool {
        self.backoff.covers(ticket)
    }

    /// Notes that a request was sent on `conn`.
    #[inline(always)]
    fn note_sent(&mut self, client: &Client, conn: &Rc<SharedConn>) {
        if conn.is_full(client.context.config.upstream.pending_bytes_max) {
            self.full_conn = Some(Rc::clone(conn));
        }
    }

    /// Checks that the next request, with its `destination` and its `commands`, need not follow one in flight. Notes what will have to follow it.
    fn enter<'a>(
        &mut self,
        client: &Client,
        pipeline: Pipeline,
        destination: Destination,
        commands: impl Iterator<Item = &'a Routed> + Clone,
    ) -> Result<(), Obstacle> {
        if !self.lane.enter(destination, pipeline) {
            return Err(Obstacle::Order);
        }
        if pipeline.order != PipelineOrder::None {
            return Ok(());
        }
        // Without an order, a script still keeps its order with the requests on its keys.
        let request = Use { ticket: client.window.next_ticket(), is_script: commands.clone().any(Routed::is_script) };
        if request.is_script && self.keys.is_none() {
            self.keys = Some(Box::new(KeyOrder::new(request.ticket)));
        }
        let Some(key_order) = &mut self.keys else { return Ok(()) };
        self.lane.close();
        let map = client.context.upstreams.map();
        let mut keys = SmallVec::<u64, 8>::new();
        for name in commands.flat_map(Routed::key_names) {
            keys.push(key_id(&map, name));
        }
        if key_order.admit(request, &keys, client.window.head()) { Ok(()) } else { Err(Obstacle::Order) }
    }

    /// The shared connection to `place`, for a `write` or a read.
    #[inline(always)]
    fn shared_conn(&self, client: &Client, place: Place, write: bool) -> Option<Rc<SharedConn>> {
        let upstreams = &client.context.upstreams;
        if self.output_limit.is_set() && !write && self.output_limit.reads_apart(place, client.context.is_strict()) {
            return upstreams.with_primary(place.shard, |node| node.reads(place.db, client.proto()));
        }
        upstreams.with_primary(place.shard, |node| node.shared(place.db, client.proto()))
    }

    /// The write batcher for a write to `place`, if it is ready.
    #[inline(always)]
    fn write_batcher(&mut self, client: &Client, place: Place) -> Option<Rc<WriteBatcher>> {
        let batcher = client.context.upstreams.with_primary(place.shard, |node| {
            let batcher = |index| node.write_batcher(place.db, client.proto(), index, lock_set::watch_and_look());
            if client.window.has_writes() {
                return batcher(self.conn_index);
            }
            // With no write in flight, the client may change the connection: the new write cannot overtake an earlier one.
            let (index, picked) = pick_batcher(batcher);
            self.conn_index = index;
            picked
        })?;
        batcher.is_ready().then_some(batcher)
    }
}

impl Sender<'_> {
    /// Sends a request for which the table has chosen the direct route.
    pub(super) fn send(&mut self, plan: Plan, map: &SlotMap) -> Result<(), Declined> {
        let sent = match plan {
            Plan::OneShard(script) if script.is_script() => return self.send_script(script, map),
            Plan::OneShard(command) => return self.send_command(command, map),
            Plan::Exec(ref exec) => self.send_exec(exec),
            Plan::Proxy(ref message) => self.send_message(message),
            _ => Err(Obstacle::NeedsSteps),
        };
        sent.map_err(|obstacle| Declined { plan, obstacle })
    }

    /// Sends a plain command to the participant that has all of its keys.
    #[inline(always)]
    pub(super) fn send_command(&mut self, command: Routed, map: &SlotMap) -> Result<(), Declined> {
        let writes = command.writes();
        let carrier = match self.carrier(&command, writes) {
            Ok(carrier) => carrier,
            Err(obstacle) => return Err(Declined { plan: Plan::OneShard(command), obstacle }),
        };
        let client = &*self.client;
        let place = command.place;
        let ticket = client.window.next_ticket();
        let is_quick = client.context.clients.slow_log.is_quick([&command]);
        // The entry is added after the send, so that it can have the request itself instead of a copy. No reply can come in between.
        match carrier {
            Carrier::Conn(conn, path) => {
                let is_open = path.send(&conn, self.sink(), ticket, map.affinity(), &command, &client.context.counts);
                let class = if writes { RequestClass::Write } else { RequestClass::Read };
                self.add_entry(Shape::Command(path), place, class, Sent::Command(command.into()), is_quick);
                if is_open {
                    self.direct.note_sent(client, &conn);
                } else {
                    client.window.declined(ticket);
                }
            }
            Carrier::Batcher(batcher) => {
                batcher.send_one(self.sink(), ticket, command.spec, &command.request);
                let class = if writes { RequestClass::Batched } else { RequestClass::BatchedRead };
                self.add_entry(Shape::Command(Path::Batched), place, class, Sent::Command(command.into()), is_quick);
                self.direct.note_sent(client, batcher.conn());
            }
            Carrier::Run { follows_writes } => {
                let class = if writes { RequestClass::Write } else { RequestClass::RunRead };
                let copy = Pending { spec: command.spec, request: command.request.clone() };
                self.add_entry(Shape::Command(Path::Scripted), place, class, Sent::Command(copy), is_quick);
                self.direct.runs.join(ticket, command, follows_writes);
            }
            Carrier::Unavailable => client.reply(|reply| errors::upstream(reply, UpstreamError::NotSent, false, None)),
        }
        Ok(())
    }

    /// Checks that `command` can be sent now, and chooses what takes it.
    #[inline(always)]
    fn carrier(&mut self, command: &Routed, writes: bool) -> Result<Carrier, Obstacle> {
        if matches!(command.spec.handling, Handling::Learnt(_)) && would_block(self.client, command) {
            return Err(Obstacle::Blocking);
        }
        if writes {
            self.client.writes.note(ShardSet::of(command.place.shard), &self.client.context.upstreams);
        }
        let destination = Destination::Participant(command.place);
        if !self.direct.lane.is_open_to(destination) {
            self.direct.enter(self.client, self.pipeline(), destination, once(command))?;
        }
        if writes && !self.client.context.blocking.lets_pass(command) {
            return Err(Obstacle::Blocking);
        }
        if needs_own_conn([&command.request]) {
            return Err(Obstacle::Size);
        }
        if self.client.replica_reads.is_some()
            && let Some(conn) = replica_conn(self.client, self.transaction, command)?
        {
            return Ok(Carrier::Conn(conn, Path::Replica));
        }
        if self.direct.output_limit.needs_check() {
            self.direct.output_limit.keep_apart(command, &self.client.window)?;
        }
        self.carrier_to_primary(command, writes)
    }

    /// Chooses the lock check of `command`, and the connection that this needs.
    #[inline(always)]
    fn carrier_to_primary(&mut self, command: &Routed, writes: bool) -> Result<Carrier, Obstacle> {
        let client = &*self.client;
        let place = command.place;
        let in_flight = client.window.in_flight(place);
        let mut conns =
            ParticipantConns { direct: self.direct, client, place, has_more_input: self.has_more_input, batcher: None, shared: None };
        let path = Path::choose(once(command), duty(client), client.proto(), in_flight, &mut conns);
        let path = path.or_else(|| conns.choose_exactly(command)).ok_or(Obstacle::InFlight)?;
        if self.has_more_input && needs_credit(command, writes, path, in_flight) && !client.window.take_credit() {
            return Err(Obstacle::SlowStart);
        }
        match path {
            Path::Native => Err(Obstacle::NeedsSteps),
            Path::Batched => conns.batcher.map(Carrier::Batcher).ok_or(Obstacle::NeedsSteps),
            Path::Scripted => Ok(Carrier::Run { follows_writes: in_flight.writes }),
            _ => {
                let conn = conns.shared.or_else(|| self.direct.shared_conn(client, place, writes));
                Ok(conn.map_or(Carrier::Unavailable, |conn| Carrier::Conn(conn, path)))
            }
        }
    }

    /// Sends PUBLISH or SPUBLISH.
    fn send_message(&mut self, message: &Pending) -> Result<(), Obstacle> {
        self.direct.enter(self.client, self.pipeline(), Destination::Channel, empty())?;
        match self.client.context.services.pubsub.try_forward(message, &self.client.window, self.client.proto()) {
            Ok(true) => {}
            Ok(false) => return Err(Obstacle::NeedsSteps),
            Err(text) => self.client.reply_error(text),
        }
        Ok(())
    }

    /// Adds the entry of a request to the window. The slow log has to know whether it `is_quick` by its kind.
    #[inline(always)]
    fn add_entry(&self, shape: Shape, place: Place, class: RequestClass, sent: Sent, is_quick: bool) {
        self.client.window.push_direct(shape, place, class, sent);
        if !is_quick {
            self.client.window.note_costly();
        }
    }

    /// Where a connection delivers the client's replies.
    #[inline(always)]
    fn sink(&self) -> Rc<dyn ReplySink> {
        Rc::<Window>::clone(&self.client.window)
    }

    #[inline(always)]
    fn pipeline(&self) -> Pipeline {
        self.client.pipeline(self.jobs, self.has_more_input)
    }
}

/// Answers the client's delayed reads on other connections, if it can.
pub(super) async fn overtake(client: &Client) {
    let Client { context, state, window, claim, .. } = client;
    Overtaking { context, client: state, window, claim, duty: duty(client) }.run().await;
}

/// The connections to one participant, as [`Path::choose`] asks for them. This keeps those that it has looked up.
struct ParticipantConns<'a> {
    direct: &'a mut Direct,
    client: &'a Client,
    place: Place,
    has_more_input: bool,
    batcher: Option<Rc<WriteBatcher>>,
    shared: Option<Rc<SharedConn>>,
}

impl ParticipantConns<'_> {
    /// Chooses again by what is in flight to exactly this slot. Many slots share a counter, so most pipelines would wait for nothing.
    #[inline(never)]
    fn choose_exactly(&mut self, command: &Routed) -> Option<Path> {
        let in_flight = self.client.window.in_flight_exactly(self.place)?;
        Path::choose(once(command), duty(self.client), self.client.proto(), in_flight, self)
    }
}

impl Connections for ParticipantConns<'_> {
    #[inline(always)]
    fn is_batcher_ready(&mut self) -> bool {
        self.batcher = self.direct.write_batcher(self.client, self.place);
        self.batcher.is_some()
    }

    /// A pipeline always waits, because its later writes follow the path of the first.
    #[inline(always)]
    fn would_wait_needlessly(&mut self) -> bool {
        if self.has_more_input {
            return false;
        }
        let Some(batcher) = &self.batcher else { return false };
        let Some(flying) = batcher.flying() else { return false };
        let scripted = self.direct.shared_conn(self.client, self.place, true).map_or(0, |conn| conn.commands_in_runs());
        !Policy::waits_for_batch(flying + batcher.waiting() + scripted)
            && self.client.context.engine.shards.abilities().allow_undeclared_slots()
    }

    #[inline(always)]
    fn prefers_lock_set(&mut self) -> bool {
        self.shared = self.direct.shared_conn(self.client, self.place, false);
        self.shared.as_ref().is_some_and(|conn| conn.prefers_lock_set())
    }

    #[inline(always)]
    fn has_unsent_script(&mut self) -> bool {
        self.direct.runs.last_command(self.place).is_some()
    }

    /// In a run, each write takes only one read along.
    fn may_join_writes(&mut self, path: Path) -> bool {
        if self.client.window.writer().flow.expected() > 0 {
            return false;
        }
        path == Path::Batched || self.direct.runs.last_command(self.place).is_some_and(Routed::writes)
    }
}

#[inline(always)]
fn duty(client: &Client) -> Duty {
    if client.context.is_strict() { Duty::Strict } else { Duty::Relaxed }
}

/// Whether a command would block a shared connection. Only a command that weft has learnt from the shards gets here if it can.
fn would_block(client: &Client, Routed { spec, request, .. }: &Routed) -> bool {
    // In strict isolation a write runs inside MULTI, where nothing blocks.
    command::may_wait(spec, request) || command::blocks_connection(spec, request) && !(spec.is_write() && client.context.is_strict())
}

/// The connection to the replica that is to answer `command`. `None` if the primary is.
#[cold]
fn replica_conn(client: &mut Client, transaction: &Transaction, command: &Routed) -> Result<Option<Rc<SharedConn>>, Obstacle> {
    // A watch guards only what was read at the primary.
    let may_use_replica = client.allows_replica() && !transaction.has_begun();
    let Some(reads) = &mut client.replica_reads else { return Ok(None) };
    match reads.target(command, client.state.proto(), may_use_replica, client.context.upstreams.version(), &client.window) {
        Target::Primary => Ok(None),
        Target::Replica(conn) => Ok(Some(conn)),
        Target::Wait => Err(Obstacle::InFlight),
        Target::Undecided => Err(Obstacle::NeedsSession),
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
