//! Decides which worker serves a client.
//!
//! Requests that go to a shard together cost less: the clients of a worker share one write, one read and one lock check. So clients are
//! *packed* on as few workers as can carry them:
//!
//! - A new client goes to the first worker that has room.
//! - A busy worker hands a part of its clients to the least busy one.
//! - Two workers that together would not fill one are merged.
//!
//! Ten times a second, each worker reads the loads of all workers and decides for itself. It acts only when it has come to the same result
//! several times in a row. A single measurement is off by a tenth of a core. A decision based on stale loads is corrected in a later round.
//!
//! A client migrates between two requests, when nothing is in flight for it. Its socket, its unread input and its state go with it. It
//! stays while the worker holds something for it: MULTI, WATCH, channels, tracking, MONITOR. Once a client is chosen to migrate, weft stops
//! reading from it until it has its replies. So clients that always have something in flight migrate too.
//!
//! Load is CPU time, not the number of clients. A worker that waits for a core that other processes use is not busy, and a second worker
//! would only wait beside it.
//!
//! For tests, `WEFT_ROVING=1` in the environment makes each client migrate ten times a second.

use std::cell::Cell;
use std::io;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, PoisonError};

use bytes::BytesMut;
use tokio::sync::Notify;
use weft_redis::resp::RequestDecoder;
use weft_routing::plan::Pending;
use weft_settings::config::Spread;
use weft_settings::tls::TlsSession;
use weft_txn::ContentionHint;

use crate::clients::{ClientState, Registration};
use crate::commands::all_shards::Writes;

/// Which worker serves each client of the process.
pub(crate) struct Placement {
    policy: Policy,
    /// One for each worker.
    desks: Box<[WorkerInbox]>,
}

enum Policy {
    Packed,
    Even,
    Roving,
}

/// What other workers know about one worker, and send to it.
#[derive(Default)]
struct WorkerInbox {
    load: AtomicU32,
    arrivals: Mutex<Vec<MigratingClient>>,
    arrived: Notify,
}

/// A client that migrates to another worker.
pub(crate) struct MigratingClient {
    pub(crate) client: ClientState,
    pub(crate) registration: Registration,
    pub(crate) stream: std::net::TcpStream,
    pub(crate) state: SessionState,
}

/// The session's state that migrates with the client.
#[derive(Default)]
pub(crate) struct SessionState {
    /// Whether a worker has served the client before.
    pub(crate) has_past: bool,
    /// Whether weft has failed to serve one of its muted requests.
    pub(crate) has_failed_muted: bool,
    pub(crate) socket: SocketState,
    /// A request that was admitted, and has not started.
    pub(crate) waiting: Option<Box<Pending>>,
    pub(crate) contention_hint: ContentionHint,
    pub(crate) writes: Writes,
}

/// What was read from a client's socket, and its TLS session.
#[derive(Default)]
pub(crate) struct SocketState {
    pub(crate) input: BytesMut,
    pub(crate) decoder: RequestDecoder,
    pub(crate) tls: Option<Box<TlsSession>>,
}

impl Placement {
    /// Places clients on `workers` workers according to `spread`.
    pub(crate) fn new(spread: Spread, workers: usize) -> Self {
        let policy = match spread {
            _ if std::env::var_os("WEFT_ROVING").is_some() => Policy::Roving,
            Spread::Packed => Policy::Packed,
            Spread::Even => Policy::Even,
        };
        Self { policy, desks: (0..workers).map(|_| WorkerInbox::default()).collect() }
    }

    /// Which worker serves a client that `index` has accepted.
    pub(crate) fn home(&self, index: usize) -> usize {
        match self.policy {
            Policy::Packed => home(&self.loads()),
            Policy::Even | Policy::Roving => index,
        }
    }

    /// Hands `migrant` over to worker `index`.
    pub(crate) fn send(&self, index: usize, migrant: MigratingClient) {
        let desk = &self.desks[index];
        migrant.client.set_worker(index);
        desk.arrivals.lock().unwrap_or_else(PoisonError::into_inner).push(migrant);
        desk.arrived.notify_one();
    }

    /// The clients that have migrated to worker `index`. Waits if there are none.
    pub(crate) async fn arrivals(&self, index: usize) -> Vec<MigratingClient> {
        let desk = &self.desks[index];
        desk.arrived.notified().await;
        std::mem::take(&mut *desk.arrivals.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Notes that worker `index` was busy for `load` thousandths of the time since the last call. Decides which clients are to leave it.
    pub(crate) fn review(&self, index: usize, load: u32, active_clients: &ActiveClients) {
        self.desks[index].load.store(load, Ordering::Relaxed);
        let active = active_clients.active.replace(0);
        active_clients.turn.set(active_clients.turn.get().wrapping_add(1));
        let leaving = match self.policy {
            Policy::Packed => active_clients.steadily(departures(index, active, &self.loads())),
            Policy::Even => None,
            Policy::Roving => Some(((index + 1) % self.desks.len(), active)),
        };
        active_clients.leaving.set(leaving.unwrap_or_default());
    }

    fn loads(&self) -> Vec<u32> {
        self.desks.iter().map(|desk| desk.load.load(Ordering::Relaxed)).collect()
    }
}

/// How many of a worker's clients were recently active, and how many of them are to leave.
#[derive(Default)]
pub(crate) struct ActiveClients {
    /// Counts the worker's reviews.
    turn: Cell<u32>,
    active: Cell<u32>,
    /// How many reviews in a row have found that clients should leave.
    urged: Cell<u32>,
    /// The target worker, and how many clients are still to leave.
    leaving: Cell<(usize, u32)>,
}

impl ActiveClients {
    /// Counts an active client, once for each review. `seen` belongs to the client.
    fn see(&self, seen: &mut u32) {
        if *seen != self.turn.get() {
            *seen = self.turn.get();
            self.active.set(self.active.get() + 1);
        }
    }

    /// Returns `wanted` once as many reviews in a row as [`STEADY`] have wanted something.
    fn steadily(&self, wanted: Option<(usize, u32)>) -> Option<(usize, u32)> {
        let urged = wanted.map_or(0, |_| self.urged.get() + 1);
        self.urged.set(urged % STEADY);
        wanted.filter(|_| urged == STEADY)
    }

    /// Takes one of the clients that are to leave off the count, and returns its target.
    fn pick(&self) -> Option<usize> {
        let (target, left) = self.leaving.get();
        self.leaving.set((target, left.checked_sub(1)?));
        Some(target)
    }
}

/// A session's part in balancing the workers.
pub(super) struct Migration {
    /// The worker that the client is to migrate to.
    pub(super) target: Option<usize>,
    /// The last review in which the client was counted as active.
    seen: u32,
}

impl Migration {
    /// A client that comes and goes between two reviews does not count as active.
    pub(super) fn new(clients: &ActiveClients) -> Self {
        Self { target: None, seen: clients.turn.get() }
    }

    /// Counts the client as active. Returns whether the worker wants it to leave.
    #[inline]
    pub(super) fn note_activity(&mut self, clients: &ActiveClients) -> bool {
        clients.see(&mut self.seen);
        self.target.is_none() && clients.leaving.get().1 > 0
    }

    /// Makes the client one of those that leave the worker.
    pub(super) fn start(&mut self, clients: &ActiveClients) {
        self.target = clients.pick();
    }
}

impl MigratingClient {
    /// A client that has just connected.
    pub(crate) fn newcomer(client: ClientState, registration: Registration, stream: std::net::TcpStream) -> Self {
        Self { client, registration, stream, state: SessionState::default() }
    }

    /// The same client, which speaks TLS. Its handshake is over.
    ///
    /// # Errors
    /// It has broken the protocol since.
    pub(crate) fn with_tls(mut self, mut tls: TlsSession) -> io::Result<Self> {
        // Requests may have come together with the end of the handshake.
        tls.receive(&[], &mut self.state.socket.input)?;
        self.state.socket.tls = Some(Box::new(tls));
        Ok(self)
    }
}

/// The worker for a new client.
fn home(loads: &[u32]) -> usize {
    loads.iter().position(|load| *load <= BUSY).or_else(|| least(loads, |_| true)).unwrap_or_default()
}

/// Where clients of worker `me` are to migrate, and how many. `active` of its clients were active.
fn departures(me: usize, active: u32, loads: &[u32]) -> Option<(usize, u32)> {
    let mine = loads[me];
    if mine <= BUSY {
        return (0..me).find(|other| loads[*other] + mine <= BUSY).map(|target| (target, active));
    }
    let target = least(loads, |other| other != me)?;
    let surplus = mine.saturating_sub(loads[target]) / 2;
    // A single client keeps any worker as busy as this one.
    (active > 1 && surplus >= SURPLUS_MIN).then(|| (target, (active * surplus).div_ceil(mine)))
}

fn least(loads: &[u32], of: impl Fn(usize) -> bool) -> Option<usize> {
    (0..loads.len()).filter(|index| of(*index)).min_by_key(|index| loads[*index])
}

/// Above this load, in thousandths of a core, a worker hands clients to others. Two workers whose loads add up to no more are merged.
///
/// A merge does not follow a split at once, because two workers need up to twice as much CPU time for the same clients. For the same reason
/// the limit is not lower. While a worker's load nears it, its batches still grow, and each request costs less.
const BUSY: u32 = 950;

/// How many reviews in a row have to find that clients should leave before they do.
const STEADY: u32 = 5;

/// The smallest surplus of load that is worth a migration.
const SURPLUS_MIN: u32 = 100;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newcomers_go_to_the_first_worker_with_room_or_to_the_least_busy() {
        assert_eq!([home(&[0, 0]), home(&[BUSY, 0]), home(&[BUSY + 1, 0]), home(&[990, 970, 980])], [0, 0, 1, 1]);
    }

    #[test]
    fn a_busy_worker_sends_half_of_what_it_has_too_much_to_the_least_busy() {
        assert_eq!(departures(0, 50, &[1000, 0]), Some((1, 25)));
        assert_eq!(departures(1, 50, &[600, 1000, 200, 900]), Some((2, 20)));
        assert_eq!(departures(0, 50, &[1000, 850]), None, "it would gain nothing");
        assert_eq!(departures(0, 1, &[1000, 0]), None, "a client cannot be divided");
        assert_eq!(departures(0, 50, &[1000]), None, "there is nobody else");
    }

    #[test]
    fn workers_that_one_can_replace_send_all_clients_to_the_first_with_room() {
        assert_eq!(departures(2, 7, &[600, 400, 400]), Some((1, 7)));
        assert_eq!(departures(1, 7, &[600, 400, 0]), None);
        assert_eq!(departures(0, 7, &[0, 0]), None, "the first one stays");
    }

    #[test]
    fn what_was_divided_stays_so() {
        let (half, other) = (1000 / 2, 1000 / 2);
        assert_eq!((departures(0, 25, &[half, other]), departures(1, 25, &[half, other])), (None, None));
    }

    #[test]
    fn as_many_leave_as_were_told_to_and_each_client_is_counted_once_a_review() {
        let (placement, active_clients) = (Placement::new(Spread::Packed, 2), ActiveClients::default());
        placement.review(0, 0, &active_clients);
        let mut clients = [0; 3];
        for _ in 0..2 {
            clients.iter_mut().for_each(|seen| active_clients.see(seen));
        }
        assert_eq!((active_clients.active.get(), active_clients.pick()), (3, None));
        let review = |load, active| {
            active_clients.active.set(active);
            placement.review(0, load, &active_clients);
            active_clients.leaving.get().1
        };
        assert_eq!([1000, 1000, 1000, 1000, 0].map(|load| review(load, 3)), [0; 5], "not for long enough");
        assert_eq!([1000; 5].map(|load| review(load, 3)), [0, 0, 0, 0, 2]);
        assert_eq!([active_clients.pick(), active_clients.pick(), active_clients.pick()], [Some(1), Some(1), None]);
        assert_eq!([1000; 5].map(|load| review(load, 3)), [0, 0, 0, 0, 2], "they have five looks to make a difference");
    }
}
