//! The replicas that a worker reads from, and how recent each of them is.
//!
//! While clients read, the worker asks the primary for its replication offset, and then each replica. A replica with that offset has
//! everything from before the question. So its age needs no clock but this process's. The question goes on the connection that carries the
//! reads, and counts only as long as that lasts: a replica that restarts may have less.
//!
//! A static primary lists whatever address a follower announces. The worker connects to one only after it knows its [`Identity`].

use std::cell::{Cell, RefCell};
use std::collections::{HashMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::join_all;
use tokio::sync::Mutex;
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};
use weft_redis::resp::{Info, Proto, Request, is_error};
use weft_routing::slot_map::{Mode, ShardId};
use weft_settings::config::{ReadFrom, ReplicaConfig};
use weft_settings::node_addr::NodeAddr;
use weft_settings::threshold::Threshold;

use super::node::Node;
use super::node::call::call_dedicated;
use super::pipeline::call::call;
use super::pipeline::shared::SharedConn;
use super::set::Upstreams;
use crate::topology::{Identity, Replication, Report};

/// All that a worker knows of replicas under its present map.
pub struct Replicas {
    upstreams: Rc<Upstreams>,
    replication: Arc<Replication>,
    config: ReplicaConfig,
    replica_sets: RefCell<HashMap<Key, Rc<ReplicaSet>>>,
}

/// Connections differ by database and protocol version.
type Key = (ShardId, u32, Proto);

/// The replicas of one shard.
struct ReplicaSet {
    upstreams: Rc<Upstreams>,
    replication: Arc<Replication>,
    /// The version of the map that it belongs to.
    version: u64,
    lag_max: Duration,
    key: Key,
    /// When the primary was asked, and its answers; the newest first.
    samples: RefCell<VecDeque<(Instant, Position)>>,
    /// When it was last asked. The lock lets one question serve all clients that wait.
    asked: Mutex<Option<Instant>>,
    due: Cell<Instant>,
    round_trip: Cell<Duration>,
    listed: RefCell<HashMap<NodeAddr, Candidate>>,
    replicas: RefCell<Vec<Rc<Replica>>>,
}

/// What is known of an address that a static primary lists.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Candidate {
    /// It was last asked then, and has not answered as a replica.
    Asked(Instant),
    Admitted,
}

/// A replication ID and an offset.
type Position = (String, u64);

struct Replica {
    node: Rc<Node>,
    conn: Rc<SharedConn>,
    /// It has all that the primary had then, as long as the connection has been lost so often.
    as_of: Cell<Option<(Instant, u64)>>,
    round_trip: Cell<Duration>,
    is_asked: Cell<bool>,
}

/// A client's choice of a replica. As long as the client stays with it, its reads cannot go back in time.
pub struct Pin {
    replica_set: Rc<ReplicaSet>,
    replica: Rc<Replica>,
    losses: u64,
    /// With `read_from: nearest`, when to check next whether another server is nearer.
    review: Cell<Option<Instant>>,
}

impl Replicas {
    /// None are known yet.
    pub fn new(upstreams: Rc<Upstreams>, replication: Arc<Replication>, config: ReplicaConfig) -> Self {
        Self { upstreams, replication, config, replica_sets: RefCell::default() }
    }

    /// A replica that is recent enough, if one should be read. `has_past`: it must have everything from before this call.
    pub async fn pin(&self, key: Key, has_past: bool) -> Option<Pin> {
        let (now, replica_set) = (Instant::now(), self.replica_set(key));
        let choose = || {
            let replicas = replica_set.replicas.borrow();
            let fit = replicas.iter().filter(|replica| replica.as_of(replica_set.lag_max).is_some_and(|at| !has_past || at >= now));
            let replica = match self.config.read_from {
                ReadFrom::Nearest => fit.min_by_key(|one| one.round_trip.get()).filter(|one| one.round_trip < replica_set.round_trip),
                ReadFrom::Replicas | ReadFrom::Primary => fastrand::choice(fit.collect::<Vec<_>>()),
            };
            let review = Cell::new(matches!(self.config.read_from, ReadFrom::Nearest).then(|| Instant::now() + REVIEW_INTERVAL));
            replica.map(|replica| Pin {
                replica_set: Rc::clone(&replica_set),
                replica: Rc::clone(replica),
                losses: replica.conn.losses(),
                review,
            })
        };
        if choose().is_none() && (replica_set.due.get() <= now || has_past && !replica_set.replicas.borrow().is_empty()) {
            let _ = timeout(PATIENCE.duration(), spawn_local(Rc::clone(&replica_set).sample(now))).await;
        }
        choose()
    }

    fn replica_set(&self, key: Key) -> Rc<ReplicaSet> {
        let new = || ReplicaSet {
            upstreams: Rc::clone(&self.upstreams),
            replication: Arc::clone(&self.replication),
            version: self.upstreams.version(),
            lag_max: self.config.lag_max,
            key,
            samples: RefCell::default(),
            asked: Mutex::default(),
            due: Cell::new(Instant::now()),
            round_trip: Cell::new(Duration::MAX),
            listed: RefCell::default(),
            replicas: RefCell::default(),
        };
        Rc::clone(self.replica_sets.borrow_mut().entry(key).or_insert_with(|| Rc::new(new())))
    }

    /// Forgets everything, because shards may have other primaries or other keys.
    pub fn follow_topology(&self) {
        self.replica_sets.take().values().flat_map(|replica_set| replica_set.replicas.take()).for_each(|replica| replica.node.close());
    }

    /// Gives up replicas that do not answer, so that their reads go to the primary. Call it periodically.
    pub fn check_timeouts(&self, now: Instant) {
        for replica_set in self.replica_sets.borrow().values() {
            let is_lost = |since| now.duration_since(since) >= SILENCE_MAX;
            for replica in replica_set.replicas.borrow().iter() {
                replica.conn.check_timeouts(now, is_lost);
                replica.node.close_idle(now, false);
            }
        }
    }
}

impl Pin {
    /// The connection for a read at `key`, while the replica is recent enough and still a good choice.
    pub fn conn(&self, key: Key) -> Option<&Rc<SharedConn>> {
        let Self { replica_set, replica, losses, review } = self;
        let now = Instant::now();
        if replica_set.due.get() <= now {
            replica_set.due.set(now + replica_set.lag_max / SAMPLES_PER_LAG);
            spawn_local(Rc::clone(replica_set).sample(now));
        }
        if review.get().is_some_and(|due| due <= now) {
            if replica_set.has_nearer_than(replica) {
                return None;
            }
            review.set(Some(now + REVIEW_INTERVAL));
        }
        (replica_set.key == key && *losses == replica.conn.losses() && replica.as_of(replica_set.lag_max).is_some())
            .then_some(&replica.conn)
    }

    /// The replica's reply to `request` on a leased connection. `None` if the primary has to answer instead.
    pub async fn read_leased(&self, request: &Request) -> Option<Bytes> {
        let key @ (_, db, proto) = self.replica_set.key;
        let outdated = async {
            while self.conn(key).is_some() {
                sleep(self.replica_set.lag_max / SAMPLES_PER_LAG).await;
            }
        };
        let mut run = None;
        let reply = tokio::select! {
            replies = call_dedicated(&self.replica.node, db, proto, std::slice::from_ref(request), &mut run) => replies.ok()?.pop()?,
            () = outdated => return None,
        };
        // The replica's age is known only for the server behind the shared connection. Any error may be about the replica itself.
        let is_same_server = run.is_some() && run == self.conn(key)?.run();
        (is_same_server && !is_error(&reply)).then_some(reply)
    }
}

impl ReplicaSet {
    /// Whether the primary or a recent replica answers a third sooner than `replica`. The margin keeps jitter from moving clients.
    fn has_nearer_than(&self, replica: &Replica) -> bool {
        let limit = replica.round_trip.get() / 3 * 2;
        let is_nearer = |other: &Rc<Replica>| other.round_trip.get() < limit && other.as_of(self.lag_max).is_some();
        self.round_trip.get() < limit || self.replicas.borrow().iter().any(is_nearer)
    }

    /// Asks the primary and its replicas, unless that has begun `since`.
    async fn sample(self: Rc<Self>, since: Instant) -> Option<()> {
        let mut asked = self.asked.lock().await;
        if asked.is_some_and(|asked| asked >= since) {
            return None;
        }
        let now = *asked.insert(Instant::now());
        self.due.set(now + self.lag_max / SAMPLES_PER_LAG);
        let info = ask(&self.upstreams.primary(self.key.0)?.shared(self.key.1, self.key.2), &self.round_trip).await?;
        if self.version != self.upstreams.version() || Info::new(&info).get("role") != Some("master") {
            return None;
        }
        self.samples.borrow_mut().retain(|(at, _)| at.elapsed() <= self.lag_max);
        self.samples.borrow_mut().truncate(SAMPLES_MAX);
        self.samples.borrow_mut().push_front((now, position(&info, "master_repl_offset")?));
        // A replica that owes an answer is not waited for again.
        let replicas = self.replicas_in(&info).into_iter().filter(|replica| !replica.is_asked.replace(true));
        timeout(PATIENCE.duration(), join_all(replicas.map(|replica| spawn_local(Rc::clone(&self).probe(replica))))).await.ok().map(drop)
    }

    async fn probe(self: Rc<Self>, replica: Rc<Replica>) {
        let losses = replica.conn.losses();
        let info = ask(&replica.conn, &replica.round_trip).await.filter(|info| Info::new(info).get("master_link_status") == Some("up"));
        let as_of = info.and_then(|info| position(&info, "slave_repl_offset")).and_then(|(id, offset)| {
            self.samples.borrow().iter().find(|(_, sample)| sample.0 == id && sample.1 <= offset).map(|(at, _)| (*at, losses))
        });
        replica.as_of.set(as_of);
        replica.is_asked.set(false);
    }

    /// Takes over the replicas that the primary's `info` or the cluster names.
    fn replicas_in(self: &Rc<Self>, info: &str) -> Vec<Rc<Replica>> {
        let map = self.upstreams.map();
        let addresses = match (map.shard(self.key.0), map.mode()) {
            (Some(shard), Mode::Cluster) => shard.replicas.clone(),
            (Some(shard), Mode::Static) => self.admitted(&shard.address, info),
            (None, _) => Vec::new(),
        };
        let mut replicas = self.replicas.borrow_mut();
        replicas.extract_if(.., |replica| !addresses.contains(replica.node.address())).for_each(|replica| replica.node.close());
        for address in addresses {
            if replicas.iter().all(|replica| *replica.node.address() != address) {
                let node = self.upstreams.replica(address);
                let (conn, round_trip) = (node.shared(self.key.1, self.key.2), Cell::new(Duration::MAX));
                replicas.push(Rc::new(Replica { node, conn, as_of: Cell::default(), round_trip, is_asked: Cell::default() }));
            }
        }
        replicas.clone()
    }

    /// The addresses in the `info` of `primary` that may be read. It begins to ask the others who they are.
    fn admitted(self: &Rc<Self>, primary: &NodeAddr, info: &str) -> Vec<NodeAddr> {
        let Some(report) = Report::read(info, Instant::now()) else { return Vec::new() };
        let mut addresses = report.addresses();
        let mut listed = self.listed.borrow_mut();
        listed.retain(|address, _| addresses.contains(address));
        for address in &addresses {
            match listed.get(address) {
                Some(Candidate::Admitted) => {}
                Some(Candidate::Asked(at)) if at.elapsed() < IDENTIFY_PAUSE => {}
                Some(Candidate::Asked(_)) | None => {
                    listed.insert(address.clone(), Candidate::Asked(report.asked));
                    spawn_local(Rc::clone(self).admit(primary.clone(), report.clone(), address.clone()));
                }
            }
        }
        addresses.retain(|address| listed.get(address) == Some(&Candidate::Admitted));
        addresses
    }

    /// Lets reads go to `address` if a replica of `primary` answers there.
    async fn admit(self: Rc<Self>, primary: NodeAddr, report: Report, address: NodeAddr) {
        let identity = self.replication.identify(&primary, &report, &address, self.upstreams.config()).await;
        if matches!(identity, Identity::Replica { .. }) {
            self.listed.borrow_mut().insert(address, Candidate::Admitted);
            self.due.set(Instant::now());
        }
    }
}

impl Replica {
    fn as_of(&self, lag_max: Duration) -> Option<Instant> {
        let (at, losses) = self.as_of.get()?;
        (losses == self.conn.losses() && !self.node.is_closed() && at.elapsed() <= lag_max).then_some(at)
    }
}

/// INFO replication. Waiting in queues is no distance, so `round_trip` falls at once and rises slowly.
async fn ask(conn: &Rc<SharedConn>, round_trip: &Cell<Duration>) -> Option<String> {
    let start = Instant::now();
    let reply = call(conn, &[Request::new(&["INFO", "replication"])]).await.ok()?.pop()?;
    round_trip.update(|before| start.elapsed().min(before.saturating_add(before / 8)));
    Some(String::from_utf8_lossy(&reply).into_owned())
}

fn position(info: &str, offset: &str) -> Option<Position> {
    Some((Info::new(info).get("master_replid")?.to_owned(), Info::new(info).get(offset)?.parse().ok()?))
}

/// A replica that lags by three quarters of the limit still counts as recent.
const SAMPLES_PER_LAG: u32 = 8;
const SAMPLES_MAX: usize = 1024;

/// How long a read waits for the offsets before it goes to the primary.
const PATIENCE: Threshold = Threshold::from_millis(100);

/// A client leaves a replica for a nearer server at most this often, because a new choice costs two round trips.
const REVIEW_INTERVAL: Duration = Duration::from_secs(1);

/// How long it takes until an address is asked again at which no replica has answered.
const IDENTIFY_PAUSE: Duration = Duration::from_secs(5);

/// How long a replica may owe a reply. A read can be repeated, so this is far below `reply_timeout`.
const SILENCE_MAX: Duration = Duration::from_secs(1);
