//! Tracks the client-side caches of a worker's clients: which client is to be told about which keys, and the connections that report
//! changes.
//!
//! There is one [`InvalidationConn`] to each primary. It is opened when the first client of the worker turns tracking on, and closed soon
//! after the last one has turned it off. Whenever a connection breaks, or the primaries change, every client is told that any key may have
//! changed.

pub(crate) mod echo;
mod in_flight;
mod own;
mod undeclared;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::future::poll_fn;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use bytes::Bytes;
use weft_redis::resp::{Proto, ReplyWriter};
use weft_routing::route;
use weft_settings::config::Config;
use weft_shards::upstream::{InvalidationConn, InvalidationSink, Node, Upstreams};
use weft_txn::Engine;

use self::in_flight::InFlight;
use self::own::Own;
use self::undeclared::Undeclared;
use super::table::Table;
use super::totals::{Totals, TrackingTotals};
use crate::clients::Budget;
use crate::clients::tracking_options::{Kind, TrackingOptions};
use crate::pubsub::hub::Listener;
use crate::tracking::invalidation_queue::{Invalidation, InvalidationQueues};
use crate::writer::{Bodies, Message};

/// CLIENT TRACKING for the clients of one worker.
pub(crate) struct Tracker {
    me: Weak<Self>,
    upstreams: Rc<Upstreams>,
    engine: Rc<Engine>,
    totals: Arc<TrackingTotals>,
    queues: Arc<InvalidationQueues>,
    /// The index of this tracker's worker.
    worker: usize,
    /// A client is disconnected when more than this waits for it.
    output_bytes_max: usize,
    /// The lists of keys that several clients are told, by the clients' ids.
    bodies: Bodies<u64>,
    feeds: RefCell<Vec<(Rc<Node>, Rc<InvalidationConn>)>>,
    /// The most flushes that one of them has reported.
    flushes: Cell<u64>,
    /// Sessions that wait until all connections report changes.
    waiting: RefCell<Vec<Waker>>,
    state: RefCell<State>,
}

#[derive(Default)]
struct State {
    /// All clients of the worker. Any of them may get another client's invalidations.
    listeners: HashMap<u64, Rc<Listener>>,
    /// Invalidations for clients that are migrating to this worker.
    early: HashMap<u64, Vec<Invalidation>>,
    /// The clients that use CLIENT TRACKING.
    clients: HashMap<u64, Client>,
    table: Table,
    /// The clients whose scripts may have read keys that the table lacks.
    undeclared: HashMap<u64, Undeclared>,
    /// Those that have such a script in flight, each with the [end](in_flight) of its last one.
    scripting: HashMap<u64, u64>,
    /// Which clients are told about keys with which prefix.
    prefixes: BTreeMap<Bytes, HashSet<u64>>,
    /// This worker's part of the process's totals.
    told: Totals,
}

struct Client {
    terms: TrackingOptions,
    /// The client may have cached something since it was last told that any key may have changed.
    owed: bool,
    /// `Some` while a command runs exclusively: the invalidations that go behind its reply.
    deferred: Option<Deferred>,
    /// What the client has written itself, with NOLOOP and BCAST.
    own: Own,
    in_flight: InFlight,
}

#[derive(Default)]
struct Deferred {
    keys: BTreeSet<Bytes>,
    all: bool,
    /// With NOLOOP: the keys that the command reads, and that the client had not cached before.
    first_read: HashSet<Bytes>,
}

impl Deferred {
    fn add(&mut self, news: &Invalidation) {
        match news {
            Invalidation::Keys(keys) if !self.all => self.keys.extend(keys.iter().cloned()),
            Invalidation::Keys(_) => {}
            Invalidation::All => self.all = true,
        }
        if self.all || self.keys.len() > DEFERRED_KEYS_MAX {
            (self.all, self.keys) = (true, BTreeSet::new());
        }
    }
}

/// If more keys have changed behind one reply, the client is told that any key may have changed.
const DEFERRED_KEYS_MAX: usize = 65536;

impl Tracker {
    /// A tracker without clients. All workers share `totals` and `queues`.
    pub(crate) fn new(
        engine: Rc<Engine>,
        totals: Arc<TrackingTotals>,
        queues: Arc<InvalidationQueues>,
        worker: usize,
        budget: &Arc<Budget>,
        config: &Config,
    ) -> Rc<Self> {
        Rc::new_cyclic(|me| Self {
            me: me.clone(),
            upstreams: Rc::clone(&engine.shards.upstreams),
            engine,
            totals,
            queues,
            worker,
            output_bytes_max: config.limits.client_output_bytes_max,
            bodies: Bodies::new(budget),
            feeds: RefCell::default(),
            flushes: Cell::new(0),
            waiting: RefCell::default(),
            state: RefCell::default(),
        })
    }

    /// Adds client `id`, which this worker serves from now on.
    pub(super) fn connect(&self, id: u64, listener: Rc<Listener>) {
        let early = self.state.borrow_mut().early.remove(&id).unwrap_or_default();
        early.iter().for_each(|news| self.send(&listener, news, true));
        self.state.borrow_mut().listeners.insert(id, listener);
    }

    /// Removes client `id`.
    pub(super) fn disconnect(&self, id: u64) {
        self.end(id);
        self.state.borrow_mut().listeners.remove(&id);
    }

    /// Turns tracking on for client `id`, with these options.
    pub(super) fn begin(&self, id: u64, terms: TrackingOptions, prefixes: &[Bytes]) {
        let mut state = self.state.borrow_mut();
        let client = state.clients.entry(id).or_insert(Client {
            terms,
            owed: false,
            deferred: None,
            own: Own::default(),
            in_flight: InFlight::default(),
        });
        client.terms = terms;
        for prefix in prefixes {
            state.prefixes.entry(prefix.clone()).or_default().insert(id);
        }
        self.count(&mut state);
        drop(state);
        self.follow();
    }

    /// Turns tracking off for client `id`.
    pub(super) fn end(&self, id: u64) {
        self.note_answered(id, u64::MAX);
        let mut state = self.state.borrow_mut();
        state.undeclared.remove(&id);
        if state.clients.remove(&id).is_some_and(|client| client.terms.kind == Kind::Broadcast) {
            state.prefixes.retain(|_, clients| {
                clients.remove(&id);
                !clients.is_empty()
            });
        }
        self.count(&mut state);
    }

    /// Whether the client that `id` redirects to was gone when an invalidation was due.
    pub(super) fn is_broken(&self, id: u64) -> bool {
        self.state.borrow().clients.get(&id).is_some_and(|client| client.terms.is_broken)
    }

    /// Whether every change is reported from now on.
    pub(super) fn is_armed(&self) -> bool {
        let feeds = self.feeds.borrow();
        !feeds.is_empty() && feeds.iter().all(|(_, feed)| feed.is_armed())
    }

    /// Waits until the shards report every change. Gives up at an outage, or after the connect timeout.
    pub(super) async fn wait_until_armed(&self) {
        let armed = poll_fn(|cx| {
            if self.is_armed() {
                return Poll::Ready(());
            }
            self.waiting.borrow_mut().push(cx.waker().clone());
            Poll::Pending
        });
        let _ = tokio::time::timeout(self.upstreams.config().connect_timeout, self.engine.shards.unless_outage(armed)).await;
    }

    /// Notes that client `id` is about to read `keys`.
    pub(super) fn remember(&self, id: u64, keys: &[Bytes]) {
        let mut state = self.state.borrow_mut();
        let State { clients, table, .. } = &mut *state;
        let Some(client) = clients.get_mut(&id).filter(|_| !keys.is_empty()) else { return };
        client.owed = true;
        if let Some(deferred) = client.deferred.as_mut().filter(|_| client.terms.noloop) {
            deferred.first_read.extend(keys.iter().filter(|key| !table.has(key, id)).cloned());
        }
        keys.iter().for_each(|key| table.insert(key, id));
        self.count(&mut state);
    }

    /// Keeps the table within its limit. When a key has to go, the clients that have read it are told that it has changed.
    pub(super) fn make_room(&self) {
        let mut state = self.state.borrow_mut();
        while self.totals.is_over()
            && let Some(key) = state.table.pick(|count| fastrand::usize(..count))
        {
            self.tell_readers(&mut state, &key);
            self.count(&mut state);
        }
    }

    /// Client `id` has itself changed `keys`. If it had read them, it is told that they have changed.
    pub(super) fn changed_by(&self, id: u64, keys: &[Bytes]) {
        let mut state = self.state.borrow_mut();
        for key in keys {
            if state.table.take_one(key, id) {
                self.tell(&mut state, id, &Invalidation::Keys([key.clone()].into()));
            }
        }
        self.count(&mut state);
    }

    /// Client `id` has itself written `keys`, and knows their values. It gets no invalidation for them.
    pub(super) fn skip_own_write(&self, id: u64, keys: &[Bytes]) {
        let mut state = self.state.borrow_mut();
        for key in keys {
            state.table.take_one(key, id);
            if let Some(deferred) = state.clients.get_mut(&id).and_then(|client| client.deferred.as_mut()) {
                deferred.keys.remove(key);
            }
        }
        self.count(&mut state);
    }

    /// Client `id` has read `keys`, whose changes would not be reported. It is told at once that they have changed, so that it does not
    /// cache them.
    pub(super) fn invalidate_now(&self, id: u64, keys: &[Bytes]) {
        let mut state = self.state.borrow_mut();
        keys.iter().for_each(|key| {
            state.table.take_one(key, id);
        });
        match state.clients.get(&id).map(|client| client.terms.kind) {
            Some(Kind::Broadcast) => {
                for (prefix, matching) in by_prefix(&state.prefixes, keys) {
                    if state.prefixes[&prefix].contains(&id) {
                        self.tell(&mut state, id, &Invalidation::Keys(matching));
                    }
                }
            }
            _ => {
                for key in BTreeSet::from_iter(keys) {
                    self.tell(&mut state, id, &Invalidation::Keys([key.clone()].into()));
                }
            }
        }
        self.count(&mut state);
    }

    /// Tells client `id` that any key may have changed.
    pub(super) fn invalidate_all(&self, id: u64) {
        self.tell(&mut self.state.borrow_mut(), id, &Invalidation::All);
    }

    /// Holds the invalidations of client `id` back until [`release`](Self::release). Returns false if they are held already, or the client
    /// does not use tracking.
    pub(super) fn hold(&self, id: u64) -> bool {
        let mut state = self.state.borrow_mut();
        let Some(client) = state.clients.get_mut(&id).filter(|client| client.deferred.is_none()) else { return false };
        client.deferred = Some(Deferred::default());
        true
    }

    /// Sends client `id` the invalidations that were held back.
    pub(super) fn release(&self, id: u64) {
        let mut state = self.state.borrow_mut();
        let Some(client) = state.clients.get_mut(&id) else { return };
        let (Some(deferred), kind) = (client.deferred.take(), client.terms.kind) else { return };
        let keys: Vec<Bytes> = deferred.keys.into_iter().collect();
        match kind {
            _ if deferred.all => self.tell(&mut state, id, &Invalidation::All),
            Kind::Broadcast => {
                for (prefix, matching) in by_prefix(&state.prefixes, &keys) {
                    if state.prefixes[&prefix].contains(&id) {
                        self.tell(&mut state, id, &Invalidation::Keys(matching));
                    }
                }
            }
            Kind::Read | Kind::OptIn | Kind::OptOut => {
                keys.into_iter().for_each(|key| self.tell(&mut state, id, &Invalidation::Keys([key].into())));
            }
        }
    }

    /// Connects to the primaries of the current topology, and applies its affinity rules.
    pub(crate) fn follow_topology(&self) {
        if self.follow() {
            self.forget_all();
        }
        self.follow_affinity();
    }

    /// Closes connections that do not answer within `limit`, and all if no client needs them. Keeps the table within its limit. Call it
    /// periodically.
    pub(crate) fn check_timeouts(&self, now: Instant, limit: Duration) {
        self.follow();
        self.feeds.borrow().iter().for_each(|(_, feed)| feed.check_timeouts(now, limit));
        self.make_room();
    }

    /// Delivers invalidations from other workers. Never ends.
    pub(crate) async fn deliver(&self) {
        loop {
            for (id, letters) in self.queues.of_worker(self.worker).take().await {
                let listener = self.state.borrow().listeners.get(&id).cloned();
                match listener {
                    Some(listener) => letters.iter().for_each(|news| self.send(&listener, news, true)),
                    None => self.send_on(id, letters),
                }
            }
        }
    }

    /// Forwards the invalidations of a client that has migrated, or keeps them for one that is about to arrive.
    fn send_on(&self, id: u64, letters: Vec<Invalidation>) {
        match self.queues.of_client(id) {
            Some(queue) if std::ptr::eq(queue, self.queues.of_worker(self.worker)) => {
                let mut state = self.state.borrow_mut();
                state.early.retain(|id, _| self.queues.of_client(*id).is_some());
                state.early.entry(id).or_default().extend(letters);
            }
            Some(queue) => letters.into_iter().for_each(|news| queue.put(id, news)),
            None => {}
        }
    }

    /// Opens and closes connections until there is one to each primary, or none if no client uses tracking. Returns whether this changed
    /// anything.
    fn follow(&self) -> bool {
        let Some(me) = self.me.upgrade() else { return false };
        let wanted = if self.state.borrow().clients.is_empty() { Vec::new() } else { self.upstreams.primaries() };
        let mut feeds = self.feeds.borrow_mut();
        let before = feeds.len();
        feeds.retain(|(node, feed)| {
            let stays = wanted.iter().any(|other| Rc::ptr_eq(node, other));
            if !stays {
                feed.close();
            }
            stays
        });
        let left = feeds.len();
        self.flushes.set(most_flushes(&feeds));
        for node in wanted {
            if !feeds.iter().any(|(other, _)| Rc::ptr_eq(other, &node)) {
                let sink: Rc<dyn InvalidationSink> = Rc::<Self>::clone(&me);
                let feed = node.feed(sink);
                feeds.push((node, feed));
            }
        }
        if feeds.is_empty() && before > 0 {
            let mut state = self.state.borrow_mut();
            state.table = Table::default();
            self.count(&mut state);
        }
        left < before || feeds.len() > left
    }

    /// Tells every client that any key may have changed.
    fn forget_all(&self) {
        let mut state = self.state.borrow_mut();
        state.table = Table::default();
        state.undeclared.clear();
        let owed: Vec<u64> = state
            .clients
            .iter_mut()
            .filter_map(|(id, client)| (std::mem::take(&mut client.owed) || client.terms.kind == Kind::Broadcast).then_some(*id))
            .collect();
        owed.into_iter().for_each(|id| self.tell(&mut state, id, &Invalidation::All));
        self.count(&mut state);
    }

    fn tell_readers(&self, state: &mut State, key: &Bytes) {
        for id in state.table.take(key) {
            // A client that has switched to BCAST meanwhile is told by prefix.
            if state.clients.get(&id).is_some_and(|client| client.terms.kind != Kind::Broadcast) {
                self.tell(state, id, &Invalidation::Keys([key.clone()].into()));
            }
        }
    }

    /// Sends `news` to client `id`, or to the client that it redirects to.
    fn tell(&self, state: &mut State, id: u64, news: &Invalidation) {
        let Some(client) = state.clients.get_mut(&id) else { return };
        if let Some(deferred) = &mut client.deferred {
            return deferred.add(news);
        }
        match client.own.without(news) {
            None => self.pass(state, id, news),
            Some((others, own)) => {
                self.look(id, own);
                if !others.is_empty() {
                    self.pass(state, id, &Invalidation::Keys(others.into()));
                }
            }
        }
    }

    /// Tells it, whatever the client has written itself.
    fn pass(&self, state: &mut State, id: u64, news: &Invalidation) {
        let Some(client) = state.clients.get_mut(&id) else { return };
        let Some(listener) = state.listeners.get(&id) else { return };
        let Some(other) = client.terms.redirect else { return self.send(listener, news, false) };
        if let Some(queue) = self.queues.of_client(other) {
            if !client.in_flight.keeps(other, news) {
                queue.put(other, news.clone());
            }
            return;
        }
        client.terms.is_broken = true;
        if listener.proto.get() == Proto::Resp3 {
            let mut frame = Vec::new();
            let mut reply = ReplyWriter::new(&mut frame, Proto::Resp3);
            reply.push(2);
            reply.bulk(b"tracking-redir-broken");
            reply.integer(other as i64);
            listener.window.message_behind(Message::copied(frame.into()), self.output_bytes_max);
        }
    }

    /// Writes `news` to `listener`. A RESP2 client can only get them `instead` of another client, and only while it has a subscription.
    fn send(&self, listener: &Listener, news: &Invalidation, instead: bool) {
        let proto = listener.proto.get();
        let mut frame = Vec::new();
        let mut head = ReplyWriter::new(&mut frame, proto);
        match proto {
            Proto::Resp3 => {
                head.push(2);
                head.bulk(b"invalidate");
            }
            Proto::Resp2 if instead && listener.listens.get() => {
                head.array(3);
                head.bulk(b"message");
                head.bulk(b"__redis__:invalidate");
            }
            Proto::Resp2 => return,
        }
        let head_len = frame.len();
        write_news(&mut ReplyWriter::new(&mut frame, proto), news);
        let message = self.bodies.share(frame.into(), head_len, &listener.client.id);
        listener.window.message_behind(message, self.output_bytes_max);
    }

    /// Updates the process's totals.
    fn count(&self, state: &mut State) {
        let now =
            Totals { clients: state.clients.len(), keys: state.table.len(), items: state.table.items(), prefixes: state.prefixes.len() };
        self.totals.replace(std::mem::replace(&mut state.told, now), now);
    }
}

impl InvalidationSink for Tracker {
    fn changed(&self, mut keys: Vec<Bytes>) {
        keys.retain(|key| !route::is_internal(key));
        let mut state = self.state.borrow_mut();
        self.tell_of_undeclared(&mut state, &keys);
        // The shard does not tell in which order the keys have changed. The one that was read last is the most likely to be in use.
        let read = state.table.read_among(&keys);
        read.iter().for_each(|key| self.tell_readers(&mut state, key));
        for (prefix, matching) in by_prefix(&state.prefixes, &keys) {
            let clients: Vec<u64> = state.prefixes[&prefix].iter().copied().collect();
            clients.into_iter().for_each(|id| self.tell(&mut state, id, &Invalidation::Keys(Arc::clone(&matching))));
        }
        self.count(&mut state);
    }

    fn flushed(&self) {
        // A server tells even the clients that have read nothing. Every shard reports the same flush, so they hear only of the first report.
        let flushes = most_flushes(&self.feeds.borrow());
        if self.flushes.replace(flushes) < flushes {
            self.state.borrow_mut().clients.values_mut().for_each(|client| client.owed = true);
        }
        self.forget_all();
    }

    fn armed(&self) {
        self.waiting.take().into_iter().for_each(Waker::wake);
    }
}

fn most_flushes(feeds: &[(Rc<Node>, Rc<InvalidationConn>)]) -> u64 {
    feeds.iter().map(|(_, feed)| feed.flushes()).max().unwrap_or(0)
}

/// For each of `prefixes`, those of `keys` that begin with it, if there are any.
fn by_prefix(prefixes: &BTreeMap<Bytes, HashSet<u64>>, keys: &[Bytes]) -> Vec<(Bytes, Arc<[Bytes]>)> {
    let matching = |prefix: &Bytes| keys.iter().filter(|key| key.starts_with(prefix)).cloned().collect::<Arc<[Bytes]>>();
    prefixes.keys().map(|prefix| (prefix.clone(), matching(prefix))).filter(|(_, keys)| !keys.is_empty()).collect()
}

fn write_news(reply: &mut ReplyWriter<'_>, news: &Invalidation) {
    match news {
        Invalidation::Keys(keys) => {
            reply.array(keys.len());
            keys.iter().for_each(|key| reply.bulk(key));
        }
        Invalidation::All => reply.null(),
    }
}
