//! One server: its shared connections, its batchers and listeners, and its pool of leased connections.
//!
//! | For | Connections to a shard |
//! |---|---|
//! | scripts and functions of one shard or slot | one for each database and protocol version |
//! | reads that overtake large replies | likewise |
//! | cross-shard reads, other scripts, and some commits | up to `upstream.leased_connections_max`; further requests queue |
//! | commands that block their connection, such as VSIM | as many again |
//! | a client that watches keys there | one of its own |
//! | a client that waits in BLPOP | none |
//!
//! After `upstream.idle_timeout_ms` without use, all but two are closed. A request of more than 1 MiB gets its own connection.

pub(super) mod call;
mod health;
mod idle;
pub(super) mod leased;
mod roles;
pub(super) mod several;

use std::cell::{Cell, RefCell};
use std::io;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;
use weft_metrics::{Counter, Failure, Limit, Seldom, WorkerMetrics};
use weft_redis::resp::{Proto, Request};
use weft_routing::primary_term::PrimaryTerm;
use weft_settings::config::UpstreamConfig;
use weft_settings::node_addr::NodeAddr;

use self::roles::{Role, SharedConns};
use super::conn::backoff::{Backoff, Scope, is_full};
use super::conn::handshake::Handshake;
use super::conn::link::{Link, is_passing};
use super::conn::meter::Meter;
use super::conn::pulse::{MUTE_FACTOR, Pulse};
use super::error::UpstreamError;
use super::feed::invalidation_conn::{InvalidationConn, InvalidationSink};
use super::feed::key_tracking_conn::{KeySink, KeyTrackingConn};
use super::feed::monitor_conn::{MonitorConn, MonitorSink};
use super::feed::subscriber::{MessageSink, Subscriber, Topic};
use super::node::leased::{Leased, LeasedConn, Seat};
use super::overload::{self, Unserved};
use super::pipeline::replica_wait_conn::ReplicaWaitConn;
use super::pipeline::shared::{FlushPolicy, SharedConn};
use super::pipeline::write_batcher::WriteBatcher;
use super::reply_room;

/// A server of the topology, as one worker sees it.
pub struct Node {
    this: Weak<Self>,
    address: NodeAddr,
    primary_term: Option<PrimaryTerm>,
    handshake: Handshake,
    config: UpstreamConfig,
    counts: Arc<WorkerMetrics>,
    shared: SharedConns,
    #[expect(clippy::vec_box, reason = "a connection keeps its box when it is leased again")]
    idle: RefCell<Vec<Box<LeasedConn>>>,
    /// Where the leased connections are between two calls. Those that no longer exist are removed now and then.
    seats: RefCell<Vec<Weak<Seat>>>,
    subscriber: RefCell<Option<Rc<Subscriber>>>,
    pulse: Rc<Pulse>,
    backoff: Rc<Backoff>,
    pub(super) meter: Rc<Meter>,
    complaints: Rc<Seldom>,
    /// The shard has another server, or the topology no longer names this one.
    closed: Cell<bool>,
    /// Its whole cluster has lost the keys, so it would not redirect anything.
    is_abandoned: Cell<bool>,
    /// It leaves the control plane unanswered too.
    pub(super) is_missed: Cell<bool>,
    pub(super) is_importing: Cell<bool>,
    failed_calls: Cell<u64>,
    leases: Arc<Semaphore>,
    blocking: Arc<Semaphore>,
    /// Permits for connections on which clients WATCH keys. They are unlimited, as at a server itself, and separate from `leases`, so that
    /// other leases do not wait for them.
    watches: Arc<Semaphore>,
    /// Limits how many connections to lease are made at once. A server that gets many at once greets none of them in time.
    dials: Semaphore,
}

/// The limit against which a leased connection counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pool {
    /// `leased_connections_max`.
    Leases,
    /// As many again for commands that block their connection, so that transactions do not queue behind slow searches.
    Blocking,
    /// None: a client that watches keys may keep its connection for as long as it likes.
    Watches,
}

/// The index of a write batcher among those for one database.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConnIndex(u8);

impl ConnIndex {
    /// All indexes. Sessions use the first batcher as long as it has room. With several batchers, weft builds one batch while the shard
    /// runs another.
    pub fn all() -> impl Iterator<Item = Self> {
        (0..4).map(Self)
    }
}

impl Node {
    /// A node that is not connected to yet. A `primary_term` says which server that is.
    pub fn new(
        address: NodeAddr,
        primary_term: Option<PrimaryTerm>,
        handshake: Handshake,
        config: UpstreamConfig,
        counts: Arc<WorkerMetrics>,
    ) -> Rc<Self> {
        let credentials = config.overrides.find(&address).map_or(handshake.credentials, |own| own.credentials);
        let handshake = Handshake { credentials, ..handshake };
        let leases = Arc::new(Semaphore::new(config.leased_connections_max));
        let blocking = Arc::new(Semaphore::new(config.leased_connections_max));
        Rc::new_cyclic(|this| Self {
            this: Weak::clone(this),
            meter: Meter::new(&handshake.shard, &counts),
            address,
            primary_term,
            handshake,
            config,
            counts,
            shared: SharedConns::default(),
            idle: RefCell::default(),
            seats: RefCell::default(),
            subscriber: RefCell::default(),
            pulse: Rc::default(),
            backoff: Rc::default(),
            complaints: Rc::default(),
            closed: Cell::new(false),
            is_abandoned: Cell::new(false),
            is_missed: Cell::new(false),
            is_importing: Cell::new(false),
            failed_calls: Cell::new(0),
            leases,
            blocking,
            watches: Arc::new(Semaphore::new(Semaphore::MAX_PERMITS)),
            dials: Semaphore::new(DIALS_MAX),
        })
    }

    /// Where the server is.
    pub fn address(&self) -> &NodeAddr {
        &self.address
    }

    /// What says which server this is; `None` in a cluster.
    pub fn primary_term(&self) -> Option<&PrimaryTerm> {
        self.primary_term.as_ref()
    }

    /// Whether the shard has another server, or the topology no longer names this one.
    #[inline]
    pub fn is_closed(&self) -> bool {
        self.closed.get()
    }

    /// Whether an ASK has named this server, and no map has given it a slot since.
    pub fn is_importing(&self) -> bool {
        self.is_importing.get()
    }

    /// Whether connections to the server fail or are slow to make, so that one more would only add to that.
    pub fn is_hard_to_reach(&self) -> bool {
        self.pulse.is_crowded()
    }

    /// How many calls have found their leased connection lost.
    #[inline]
    pub fn failed_calls(&self) -> u64 {
        self.failed_calls.get()
    }

    pub(super) fn note_failed_call(&self) {
        self.failed_calls.update(|count| count + 1);
        self.meter.fail(Failure::Lost);
    }

    /// Whether nothing may be sent to the server any more. A cluster's node redirects what is not for it, so there leased connections end by
    /// themselves.
    #[inline]
    pub(super) fn is_left(&self) -> bool {
        self.closed.get() && (self.primary_term.is_some() || self.is_abandoned.get())
    }

    /// What to send before requests that a replica would answer; see [`Handshake::role_check`].
    #[inline]
    pub fn role_check(&self) -> Option<&Request> {
        self.handshake.role_check.as_ref()
    }

    /// Returns when nothing may be sent to the server any more, which is a replica now; at the latest after some time.
    pub(super) async fn left(&self) {
        self.doubt_role();
        let start = Instant::now();
        while !self.is_left() && start.elapsed() < self.config.connect_timeout {
            tokio::time::sleep(LEFT_LOOK).await;
        }
    }

    /// Tells the control plane that the server has answered as a replica.
    pub(super) fn doubt_role(&self) {
        self.primary_term.iter().for_each(PrimaryTerm::doubt);
    }

    /// The limit on the time that a reply takes.
    pub(super) fn reply_timeout(&self) -> Duration {
        self.config.reply_timeout
    }

    /// The shared connection for database `db` and protocol `proto`.
    #[inline(always)]
    pub fn shared(&self, db: u32, proto: Proto) -> Rc<SharedConn> {
        let known = self.shared.find(db, proto, |entry| matches!(entry.role, Role::Common).then_some(&entry.conn));
        known.unwrap_or_else(|| self.open(db, proto, Role::Common))
    }

    /// The shared connection that has only reads, so that its [overflow](super::overflow) costs no write.
    pub fn reads(&self, db: u32, proto: Proto) -> Rc<SharedConn> {
        let known = self.shared.find(db, proto, |entry| matches!(entry.role, Role::Reads).then_some(&entry.conn));
        known.unwrap_or_else(|| self.open(db, proto, Role::Reads))
    }

    /// The shared connection for clients' scripts. Its senders check the server's role themselves.
    pub fn chains(&self, db: u32, proto: Proto) -> Rc<SharedConn> {
        let known = self.shared.find(db, proto, |entry| matches!(entry.role, Role::Chains).then_some(&entry.conn));
        known.unwrap_or_else(|| self.open(db, proto, Role::Chains))
    }

    /// A second shared connection, for small reads while large replies congest the first. `None` once the node is closed.
    pub fn bypass(&self, db: u32, proto: Proto) -> Option<Rc<SharedConn>> {
        let known = self.shared.find(db, proto, |entry| matches!(entry.role, Role::Bypass).then_some(&entry.conn));
        known.or_else(|| (!self.closed.get()).then(|| self.open(db, proto, Role::Bypass)))
    }

    /// Opens a connection on which all sessions send.
    #[cold]
    fn open(&self, db: u32, proto: Proto, role: Role) -> Rc<SharedConn> {
        let mut link = self.link(db, proto);
        if matches!(role, Role::Chains) {
            link.handshake.role_check = None;
        }
        let conn = SharedConn::open(link, FlushPolicy::Coalesce);
        if self.is_left() {
            // It could never connect, and would keep its requests from the next server until the time-out.
            conn.close();
        }
        self.shared.add(db, proto, role, &conn);
        conn
    }

    /// The write batcher `index` for database `db`. `tail` sets the watch on the lock set and checks it.
    ///
    /// There are several, because a batcher with a batch in flight sends the next one only after the reply.
    #[inline(always)]
    pub fn write_batcher(&self, db: u32, proto: Proto, index: ConnIndex, tail: &Bytes) -> Rc<WriteBatcher> {
        let known = self.shared.find(db, proto, |entry| match &entry.role {
            Role::Writes(at, batcher) if *at == index => Some(batcher),
            _ => None,
        });
        known.unwrap_or_else(|| self.open_write_batcher(db, proto, index, tail))
    }

    #[cold]
    fn open_write_batcher(&self, db: u32, proto: Proto, index: ConnIndex, tail: &Bytes) -> Rc<WriteBatcher> {
        let batcher = WriteBatcher::open(self.link(db, proto), tail.clone());
        self.shared.add(db, proto, Role::Writes(index, Rc::clone(&batcher)), batcher.conn());
        batcher
    }

    /// The connection that subscribes to the node's channels. It passes messages to the `sink` of the first call.
    pub fn subscriber(&self, sink: &Rc<dyn MessageSink>) -> Rc<Subscriber> {
        let mut subscriber = self.subscriber.borrow_mut();
        Rc::clone(subscriber.get_or_insert_with(|| Subscriber::open(self.link(0, Proto::Resp2), Rc::clone(sink))))
    }

    /// The channel for the notices of a [`Replacement`](super::Replacement) at this node.
    pub fn notice_channel(&self) -> Bytes {
        Topic::notices(&self.handshake).name
    }

    /// A new connection that tells `sink` which keys change. The caller closes it and calls its
    /// [`check_timeouts`](InvalidationConn::check_timeouts).
    pub fn feed(&self, sink: Rc<dyn InvalidationSink>) -> Rc<InvalidationConn> {
        InvalidationConn::open(self.link(0, Proto::Resp3), sink)
    }

    /// A new connection that tells `sink` when one of the keys given to it changes. The caller closes it and calls its
    /// [`check_timeouts`](KeyTrackingConn::check_timeouts).
    pub fn key_feed(&self, sink: Rc<dyn KeySink>) -> Rc<KeyTrackingConn> {
        KeyTrackingConn::open(self.link(0, Proto::Resp3), sink)
    }

    /// A new connection that tells `sink` which commands the server runs.
    pub fn monitor_conn(&self, sink: Box<dyn MonitorSink>) -> MonitorConn {
        MonitorConn::open(self.link(0, Proto::Resp2), sink)
    }

    /// The connection for shared calls in database 0, one call at a time. All calls fail once the node is closed.
    pub fn rounds(&self) -> Rc<ReplicaWaitConn> {
        let known = self.shared.find(0, Proto::Resp2, |entry| if let Role::Rounds(rounds) = &entry.role { Some(rounds) } else { None });
        known.unwrap_or_else(|| {
            // A wait for replicas is no round trip, and no sign of bad health, so it has a meter of its own.
            let link = Link { meter: Meter::new(&self.handshake.shard, &self.counts), ..self.link(0, Proto::Resp2) };
            let conn = SharedConn::open(link, FlushPolicy::Immediate);
            if self.closed.get() {
                conn.close();
            }
            let rounds = ReplicaWaitConn::new(Rc::clone(&conn));
            self.shared.add(0, Proto::Resp2, Role::Rounds(Rc::clone(&rounds)), &conn);
            rounds
        })
    }

    /// Leases a connection to the caller: one from the pool, or a new one while fewer than `leased_connections_max` are leased.
    /// The caller must not wait for another one while it has this one; see [`lease_several`](several::lease_several).
    ///
    /// # Errors
    /// [`UpstreamError::NotSent`] when no connection becomes free within `wait`, or when connecting fails.
    pub async fn lease(self: &Rc<Self>, db: u32, proto: Proto, wait: Duration) -> Result<Leased, UpstreamError> {
        self.lease_as(Pool::Leases, db, proto, wait).await
    }

    /// Like [`lease`](Self::lease), for a client that watches keys. The client may keep the connection for as long as it likes.
    ///
    /// # Errors
    /// [`UpstreamError::NotSent`] when connecting fails.
    pub async fn lease_to_watch(self: &Rc<Self>, db: u32, proto: Proto, wait: Duration) -> Result<Leased, UpstreamError> {
        self.lease_as(Pool::Watches, db, proto, wait).await
    }

    /// How many connections are leased for watching.
    #[inline]
    pub fn watching(&self) -> usize {
        Semaphore::MAX_PERMITS - self.watches.available_permits()
    }

    async fn lease_as(self: &Rc<Self>, pool: Pool, db: u32, proto: Proto, wait: Duration) -> Result<Leased, UpstreamError> {
        let end = Instant::now() + wait;
        let permit = self.permits(pool, 1, end).await?;
        loop {
            if let Some(mut leased) = self.try_lease(db, proto, end).await? {
                leased.permit = permit;
                return Ok(leased);
            }
            if Instant::now() >= end {
                return Err(UpstreamError::NotSent);
            }
            Box::pin(tokio::time::sleep(CROWD_PAUSE)).await;
        }
    }

    /// Takes `count` permits of `pool` at once, or all that it has. `None` if the caller goes on without them.
    async fn permits(&self, pool: Pool, count: usize, end: Instant) -> Result<Option<OwnedSemaphorePermit>, UpstreamError> {
        let (kind, count) = match pool {
            Pool::Leases => (&self.leases, count.min(self.config.leased_connections_max)),
            Pool::Blocking => (&self.blocking, count.min(self.config.leased_connections_max)),
            Pool::Watches => (&self.watches, count),
        };
        let count = u32::try_from(count).unwrap_or(u32::MAX);
        // What seldom happens is boxed. Otherwise each future that may lease a connection would contain it, and be moved with it.
        let permit = match Arc::clone(kind).try_acquire_many_owned(count) {
            Ok(permit) => permit,
            // The holders of the pool may be waiting for memory that this client frees only when it is done.
            Err(_) if reply_room::is_beyond() => return Ok(None),
            Err(_) => {
                let turn = Arc::clone(kind).acquire_many_owned(count);
                match Box::pin(overload::queue(Arc::as_ptr(kind).addr() as u64, end.into(), turn)).await {
                    Ok(Ok(permit)) => permit,
                    unserved => {
                        self.counts.add(Counter::Shed, u64::from(matches!(unserved, Err(Unserved::Shed))));
                        self.meter.fail(Failure::Exhausted);
                        Limit::Leases.log();
                        return Err(UpstreamError::NotSent);
                    }
                }
            }
        };
        Ok(Some(permit))
    }

    /// An idle connection or a new one, for a caller that has its permit. `None` while the shard has no primary, or its server no room.
    async fn try_lease(self: &Rc<Self>, db: u32, proto: Proto, end: Instant) -> Result<Option<Leased>, UpstreamError> {
        let conn = match self.take_idle(db, proto) {
            Some(conn) if !conn.is_stale() && !conn.may_still_watch() => conn,
            _ if self.closed.get() => return Err(UpstreamError::NotSent),
            stale => match Box::pin(self.connect(stale, db, proto, end)).await {
                Ok(conn) => conn,
                Err(error) if is_passing(&error) => return Ok(None),
                Err(_) => return Err(UpstreamError::NotSent),
            },
        };
        Ok(Some(Leased::new(conn, Rc::clone(self))))
    }

    /// Makes a connection, or checks the `idle` one. Waits until `end` for its turn to dial.
    async fn connect(&self, idle: Option<Box<LeasedConn>>, db: u32, proto: Proto, end: Instant) -> io::Result<Box<LeasedConn>> {
        match idle {
            Some(conn) if conn.may_still_watch() => conn.unwatched().await.map(Box::new),
            // A firewall or NAT on the path may have dropped the idle connection.
            Some(conn) => conn.or_another().await.map(Box::new),
            None => {
                let since = self.backoff.latest();
                let _turn = timeout(end.saturating_duration_since(Instant::now()), self.dials.acquire()).await?;
                match self.backoff.known_failure(Scope::Handshake { db, proto }, since) {
                    Some(error) => Err(error),
                    None => self.dial(db, proto).await,
                }
            }
        }
    }

    /// Makes a connection to lease. If there is no room for it, this closes the idle ones that cannot take its place.
    async fn dial(&self, db: u32, proto: Proto) -> io::Result<Box<LeasedConn>> {
        let connected = LeasedConn::connect(self.link(db, proto)).await;
        if connected.as_ref().is_err_and(is_full) {
            self.idle.borrow_mut().retain(|conn| conn.db() == db && conn.proto() == proto);
        }
        connected.map(Box::new)
    }

    fn take_idle(&self, db: u32, proto: Proto) -> Option<Box<LeasedConn>> {
        let mut idle = self.idle.borrow_mut();
        let place = idle.iter().rposition(|conn| conn.db() == db && conn.proto() == proto);
        let spare = (place.is_none() && idle.len() >= self.config.leased_connections_max).then(|| idle.remove(0));
        drop(spare);
        place.map(|place| idle.remove(place)).and_then(|mut conn| conn.is_alive().then_some(conn))
    }

    /// Puts a connection that carries no state back into the pool.
    pub(super) fn give_back(&self, conn: Box<LeasedConn>) {
        let mut idle = self.idle.borrow_mut();
        // Many clients may have watched keys at the same time. The pool does not keep all their connections.
        if idle.len() < self.config.leased_connections_max && !self.closed.get() {
            idle.push(conn);
        }
    }

    /// Notes where a leased connection is between two calls.
    pub(super) fn note_seat(&self, seat: &Rc<Seat>) {
        let mut seats = self.seats.borrow_mut();
        if seats.len() == seats.capacity() {
            // Half of the room stays free, so that this is rare.
            seats.retain(|seat| seat.strong_count() > 0);
            let live = seats.len();
            seats.reserve(live.max(SEATS_MIN));
        }
        seats.push(Rc::downgrade(seat));
    }

    /// Gives up connections that have not answered for the configured time, unless the server is busy. Leased connections check themselves.
    /// Also lets connections send a new password. Must be called regularly.
    pub fn check_timeouts(self: &Rc<Self>, now: Instant) {
        self.meter.wants_sample.set(true);
        let is_lost = |since| self.is_lost(since, now);
        self.shared.all().iter().for_each(|conn| conn.check_timeouts(now, is_lost));
        self.subscriber.borrow().iter().for_each(|subscriber| subscriber.check_timeouts(now, is_lost));
        if self.meter.breaker.tick() {
            self.probe();
        }
        self.idle.borrow_mut().retain_mut(|conn| conn.tend(now));
        if !self.handshake.credentials.is_none() {
            for seat in self.seats.borrow().iter().filter_map(Weak::upgrade) {
                // The holder of a broken one hears of it at its next call.
                seat.borrow_mut().iter_mut().for_each(|conn| _ = conn.tend(now));
            }
        }
    }

    /// Closes the connections that have gone unused for the configured time. If it `keeps_one`, the first shared one stays. Returns
    /// whether any is in use. Must be called after each [`check_timeouts`](Self::check_timeouts).
    pub fn close_idle(&self, now: Instant, keeps_one: bool) -> bool {
        let mut is_used = false;
        let mut is_spare = |idle: Duration| {
            is_used |= idle < USED_WITHIN;
            idle >= self.config.idle_timeout
        };
        let kept = self.shared.find(0, Proto::Resp2, |entry| (keeps_one && matches!(entry.role, Role::Common)).then_some(&entry.conn));
        for conn in self.shared.all() {
            if is_spare(conn.idle_for(now)) && !kept.as_ref().is_some_and(|kept| Rc::ptr_eq(kept, &conn)) {
                conn.hang_up();
            }
        }
        self.idle.borrow_mut().retain(|conn| !is_spare(conn.idle_for(now)));
        let unheard = self.subscriber.borrow_mut().take_if(|subscriber| is_spare(subscriber.idle_for(now)));
        unheard.iter().for_each(|subscriber| subscriber.close());
        is_used
    }

    /// Whether this is a cluster's node that could not be connected to since the last call. A static shard tells its primary term instead.
    pub(super) fn take_failure(&self) -> bool {
        self.pulse.has_failed.take() && self.primary_term.is_none()
    }

    /// How long a connection is kept if the server answers on none.
    pub fn silence_max(&self) -> Duration {
        self.config.reply_timeout * MUTE_FACTOR
    }

    /// Whether to give up a connection on which nothing was heard since `since`, although a reply was due.
    pub(super) fn is_lost(&self, since: Instant, now: Instant) -> bool {
        self.pulse.is_lost(|| self.link(0, Proto::Resp2), since, now, self.config.reply_timeout)
    }

    /// Ends all connections: the shard has another server, or the topology no longer names this one. Requests that have left are answered
    /// if that takes no longer than `LAST_REPLIES`.
    pub fn close(&self) {
        self.closed.set(true);
        self.meter.breaker.changed.notify_waiters();
        self.backoff.reset();
        let last = self.shared.close();
        self.subscriber.take().iter().for_each(|subscriber| subscriber.close());
        self.idle.borrow_mut().clear();
        if self.is_left() {
            // Connections that wait for a reply are not here. They see it themselves.
            self.seats.take().iter().filter_map(Weak::upgrade).for_each(|seat| drop(seat.take()));
        }
        tokio::task::spawn_local(async move {
            tokio::time::sleep(LAST_REPLIES).await;
            last.iter().for_each(|conn| conn.cut());
        });
    }

    /// Like [`close`](Self::close), and ends the leased connections of a cluster's node too.
    pub(super) fn leave(&self) {
        self.is_abandoned.set(true);
        self.close();
    }

    pub(super) fn link(&self, db: u32, proto: Proto) -> Link {
        Link {
            address: self.address.clone(),
            primary_term: self.primary_term.clone(),
            db,
            proto,
            handshake: self.handshake.clone(),
            config: self.config.clone(),
            counts: Arc::clone(&self.counts),
            complaints: Rc::clone(&self.complaints),
            pulse: Rc::clone(&self.pulse),
            backoff: Rc::clone(&self.backoff),
            meter: Rc::clone(&self.meter),
            idle: Weak::<Self>::clone(&self.this),
        }
    }
}

/// A connection counts as in use for a little longer than the time between two checks.
const USED_WITHIN: Duration = Duration::from_millis(150);

/// How many connections to lease are made at the same time.
const DIALS_MAX: usize = 16;

/// How often a caller that has found no room for a connection looks for an idle one.
const CROWD_PAUSE: Duration = Duration::from_millis(50);

/// How long a server that is given up may take for the replies that it still owes. Meanwhile the shard has no other server.
pub(super) const LAST_REPLIES: Duration = Duration::from_millis(100);

/// How often a request that a replica has refused looks whether the shard has another server.
const LEFT_LOOK: Duration = Duration::from_millis(10);

/// For so many leased connections there is room at first.
const SEATS_MIN: usize = 16;
