//! Every client of the process, on all workers: admission, ids, and the data for `CLIENT LIST`.
//!
//! All workers share the registry. Its lock is taken when a client comes or goes, and for listings, but never by a command of the data
//! path.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use weft_metrics::Limit;

use crate::clients::filter::ClientFilter;
use crate::clients::pause::Pause;
use crate::clients::silence::Times;
use crate::clients::state::{ClientShared, ClientState, Peer};

/// The clients that are connected now.
#[derive(Debug)]
pub(crate) struct ClientRegistry {
    clients_max: AtomicUsize,
    /// For how many clients the process has descriptors.
    clients_possible: AtomicUsize,
    times: Times,
    table: Mutex<Table>,
    pause: Pause,
    /// How many [`SlowAdmission`]s exist.
    slow_admissions: AtomicUsize,
    draining: AtomicBool,
    overdue: AtomicBool,
    /// For how long a client that has connected is served in any case, in milliseconds.
    newcomers: AtomicU64,
}

#[derive(Debug, Default)]
struct Table {
    last_id: u64,
    /// By id, so that a listing is in the order of arrival.
    clients: BTreeMap<u64, Arc<ClientShared>>,
    /// Those of them that have closed their connections, and no longer count against `clients_max`.
    departed: BTreeSet<u64>,
}

impl ClientRegistry {
    /// A registry that admits `clients_max` clients at a time.
    pub(crate) fn new(clients_max: usize) -> Self {
        Self {
            clients_max: AtomicUsize::new(clients_max),
            clients_possible: AtomicUsize::new(usize::MAX),
            times: Times::default(),
            table: Mutex::default(),
            pause: Pause::default(),
            slow_admissions: AtomicUsize::new(0),
            draining: AtomicBool::new(false),
            overdue: AtomicBool::new(false),
            newcomers: AtomicU64::new(0),
        }
    }

    /// Admits a client, unless there are too many. It is listed until the registration is dropped. `worker` will serve it.
    pub(crate) fn admit(
        self: &Arc<Self>,
        peer: Peer,
        authenticated: bool,
        now: Instant,
        worker: usize,
    ) -> Option<(ClientState, Registration)> {
        let mut table = self.lock();
        let lacks_descriptors = table.clients.len() >= self.clients_possible();
        if lacks_descriptors || table.clients.len() - table.departed.len() >= self.clients_max() {
            drop(table);
            let limit = if lacks_descriptors { Limit::Descriptors } else { Limit::Clients };
            limit.log_for(None, Some(&peer.addr));
            return None;
        }
        table.last_id += 1;
        let id = table.last_id;
        let client = ClientState::new(id, peer, authenticated, now, worker);
        table.clients.insert(id, Arc::clone(client.shared()));
        Some((client, Registration { registry: Arc::clone(self), id }))
    }

    /// Frees the place of client `id`, which has closed although its session goes on, unless `departed_max` such clients exist already.
    pub(crate) fn note_departed(&self, id: u64, departed_max: usize) {
        let mut table = self.lock();
        if table.departed.len() < departed_max && table.clients.contains_key(&id) {
            table.departed.insert(id);
        }
    }

    /// Makes every session look at its user again, before it takes another request.
    pub(crate) fn note_user_change(&self) {
        self.lock().clients.values().for_each(|client| client.note_user_change());
    }

    /// Whether client `id` is connected.
    pub(crate) fn is_connected(&self, id: u64) -> bool {
        self.lock().clients.contains_key(&id)
    }

    /// The index of the worker that serves client `id`, if it is connected.
    pub(crate) fn worker_of(&self, id: u64) -> Option<usize> {
        self.lock().clients.get(&id).map(|client| client.worker())
    }

    /// How many clients are connected.
    pub(crate) fn connected(&self) -> usize {
        self.lock().clients.len()
    }

    /// How many clients may be connected.
    pub(crate) fn clients_max(&self) -> usize {
        self.clients_max.load(Ordering::Relaxed)
    }

    /// Admits `clients_max` clients from now on. Those that are connected stay.
    pub(crate) fn set_clients_max(&self, clients_max: usize) {
        self.clients_max.store(clients_max, Ordering::Relaxed);
    }

    /// For how many clients the process has descriptors.
    pub(crate) fn clients_possible(&self) -> usize {
        self.clients_possible.load(Ordering::Relaxed)
    }

    /// Notes for how many clients the process has descriptors.
    pub(crate) fn set_clients_possible(&self, clients: usize) {
        self.clients_possible.store(clients, Ordering::Relaxed);
    }

    /// How long clients may be silent.
    pub(crate) fn times(&self) -> &Times {
        &self.times
    }

    /// The state of CLIENT PAUSE.
    pub(crate) fn pause(&self) -> &Pause {
        &self.pause
    }

    /// Whether a command may have to wait for the end of a CLIENT PAUSE or for SUBSCRIBEs, or may be refused because of departed clients.
    pub(crate) fn may_hold(&self) -> bool {
        self.pause.is_on() | (self.slow_admissions.load(Ordering::Acquire) > 0)
    }

    /// Makes [`may_hold`](Self::may_hold) true until the result is dropped.
    pub(crate) fn slow_admission(self: &Arc<Self>) -> SlowAdmission {
        self.slow_admissions.fetch_add(1, Ordering::Release);
        SlowAdmission(Arc::clone(self))
    }

    /// Kills the clients that `filter` selects, except `own`. Returns how many, and whether it selects `own` too. Those that were killed before
    /// are gone for clients, although their sessions may take a moment to end.
    pub(crate) fn kill(&self, filter: &ClientFilter, own: u64, now: Instant) -> (usize, bool) {
        let table = self.lock();
        let mut met = (0, false);
        for client in
            table.clients.values().filter(|client| !client.is_killed() && filter.iter().all(|criterion| criterion.holds(client, now)))
        {
            match client.id == own {
                true => met.1 = true,
                false => {
                    client.kill();
                    met.0 += 1;
                }
            }
        }
        met
    }

    /// Wakes the sessions of clients that seem to have been idle for `timeout`. Each session checks whether that is so.
    pub(crate) fn wake_idle(&self, timeout: Duration, now: Instant) {
        self.lock().clients.values().filter(|client| client.is_idle(timeout, now)).for_each(|client| client.wake());
    }

    /// Makes every session end as soon as it owes its client nothing, and the client has been connected for `newcomers`. A session that goes
    /// on checks again at the next call.
    pub(crate) fn drain(&self, newcomers: Duration) {
        self.newcomers.store(newcomers.as_millis() as u64, Ordering::Relaxed);
        self.draining.store(true, Ordering::Release);
        self.lock().clients.values().for_each(|client| client.note_stop());
    }

    /// Makes sessions take no further input from the next [`drain`](Self::drain) on.
    pub(crate) fn set_overdue(&self) {
        self.overdue.store(true, Ordering::Release);
    }

    /// Whether sessions are to take no further input.
    pub(crate) fn is_overdue(&self) -> bool {
        self.overdue.load(Ordering::Acquire)
    }

    /// Whether sessions are to end.
    pub(crate) fn is_draining(&self) -> bool {
        self.draining.load(Ordering::Acquire)
    }

    /// For how long a client that has connected is served in any case, while sessions are to end.
    pub(crate) fn newcomers(&self) -> Duration {
        Duration::from_millis(self.newcomers.load(Ordering::Relaxed))
    }

    /// The lines of the clients that `filter` selects, oldest first.
    pub(crate) fn list(&self, filter: &ClientFilter, now: Instant) -> Vec<u8> {
        let clients = Vec::from_iter(self.lock().clients.values().cloned());
        lines(clients.iter().filter(|client| filter.iter().all(|criterion| criterion.holds(client, now))), now)
    }

    /// The lines of the clients with these `ids`, in their order. Ids without a client are left out, as in Redis.
    pub(crate) fn list_ids(&self, ids: impl Iterator<Item = u64>, now: Instant) -> Vec<u8> {
        lines(Vec::from_iter(ids.filter_map(|id| self.lock().clients.get(&id).cloned())).iter(), now)
    }

    fn lock(&self) -> MutexGuard<'_, Table> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn lines<'a>(clients: impl Iterator<Item = &'a Arc<ClientShared>>, now: Instant) -> Vec<u8> {
    let mut out = Vec::new();
    // The session of a killed client may take a moment to end.
    clients.filter(|client| !client.is_killed()).for_each(|client| client.write_line(&mut out, now));
    out
}

/// A reason for sessions to check each request before they dispatch it. All reasons share one counter, which is all that a request reads
/// while there is none.
pub(crate) struct SlowAdmission(Arc<ClientRegistry>);

impl Drop for SlowAdmission {
    fn drop(&mut self) {
        self.0.slow_admissions.fetch_sub(1, Ordering::Release);
    }
}

/// A client's entry in the registry, held by its session.
#[derive(Debug)]
pub(crate) struct Registration {
    registry: Arc<ClientRegistry>,
    id: u64,
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut table = self.registry.lock();
        table.clients.remove(&self.id);
        table.departed.remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;
    use crate::clients::state::PeerAddr;

    #[test]
    fn no_more_clients_are_admitted_than_allowed_and_ids_are_never_reused() {
        let registry = Arc::new(ClientRegistry::new(2));
        let peer = Peer { addr: PeerAddr::Ip("127.0.0.1:1".parse().unwrap()), laddr: PeerAddr::Ip("127.0.0.1:2".parse().unwrap()), fd: 3 };
        let admit = || registry.admit(peer, true, Instant::now(), 0);
        let (first, first_place) = admit().unwrap();
        let (second, _second_place) = admit().unwrap();
        assert!(admit().is_none());
        assert_eq!((first.id(), second.id(), registry.connected()), (1, 2, 2));
        drop(first_place);
        assert_eq!(registry.connected(), 1);
        assert_eq!(admit().unwrap().0.id(), 3);
    }

    #[test]
    fn a_listing_shows_what_was_published_last() {
        let registry = Arc::new(ClientRegistry::new(1));
        let peer = Peer { addr: PeerAddr::Ip("[::1]:1".parse().unwrap()), laddr: PeerAddr::Ip("[::1]:2".parse().unwrap()), fd: 3 };
        let now = Instant::now();
        let (mut client, _place) = registry.admit(peer, true, now, 0).unwrap();
        let shows = |field: &str| String::from_utf8(registry.list(&[], now)).unwrap().contains(field);
        assert!(shows("addr=[::1]:1 ") && shows(" cmd=NULL "));
        client.begin("get", now);
        assert!(shows(" cmd=NULL "));
        client.publish();
        assert!(shows(" cmd=get "));
    }

    #[test]
    fn a_publication_is_not_lost_to_a_listing_at_the_same_moment() {
        let registry = Arc::new(ClientRegistry::new(1));
        let peer = Peer { addr: PeerAddr::Ip("[::1]:1".parse().unwrap()), laddr: PeerAddr::Ip("[::1]:2".parse().unwrap()), fd: 3 };
        let (mut client, _place) = registry.admit(peer, true, Instant::now(), 0).unwrap();
        let shared = Arc::clone(client.shared());
        let session = std::thread::spawn(move || {
            for db in 0..200_000 {
                client.profile.db = db;
                client.publish();
                assert_eq!(client.shared().published().db, db);
            }
        });
        while !session.is_finished() {
            std::hint::black_box(shared.published());
        }
        session.join().unwrap();
    }

    #[test]
    fn a_client_is_killed_once_and_gone_before_its_session_has_ended() {
        let registry = Arc::new(ClientRegistry::new(1));
        let peer = Peer { addr: PeerAddr::Ip("[::1]:1".parse().unwrap()), laddr: PeerAddr::Ip("[::1]:2".parse().unwrap()), fd: 3 };
        let (_client, _place) = registry.admit(peer, true, Instant::now(), 0).unwrap();
        assert_eq!([1, 0].map(|killed| (killed, false)), [(); 2].map(|()| registry.kill(&[], 7, Instant::now())));
        assert_eq!(registry.list(&[], Instant::now()), b"");
    }
}
