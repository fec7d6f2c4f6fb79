//! Host names. This is the one place that resolves them, and the whole process shares its answers.
//!
//! **Guarantee:** once a name has had an answer, a slow or failing name server delays [`resolve`] by `RENEWAL_WAIT` at most, and does not
//! make it fail.
//!
//! "No such name" is an answer, not a failure. It *withdraws* the name's addresses, because another application may get them: Kubernetes
//! removes the record of a pod that is gone or not ready. Only a caller that recognizes its server may use a withdrawn address.
//!
//! **Not guaranteed:** that an address is current. The system's resolver tells no TTL, so each caller says how old an answer may be. Callers
//! also check which server they have met.
//!
//! A name has one lookup at a time, on a thread of its own. So the answer is kept although its caller has timed out, and no runtime waits
//! for `getaddrinfo` when it ends.
//!
//! | The name | Is looked up |
//! |---|---|
//! | of a server that fails | at once |
//! | of a static shard that has a new or restarted server | before weft uses that server; it waits up to 2 s for the answer |
//! | of a static shard that clients have used in the last ten seconds | every second |
//! | of an idle static shard | every `upstream.dns_refresh_ms`; with 0, every second |
//! | of a cluster's node, a replica or a sentinel | for a new connection, if the answer is older than `upstream.dns_refresh_ms` |

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use dns_lookup::{AddrInfoHints, LookupErrorKind, SockType, getaddrinfo};
use tokio::sync::watch;
use tokio::time::{timeout, timeout_at};
use weft_settings::node_addr::NodeAddr;
use weft_settings::threshold::Threshold;

/// The servers that `address` leads to, at least one. An answer that is older than `age_max` is renewed.
///
/// # Errors
/// The name does not exist, or has never had an answer.
pub async fn resolve(address: &NodeAddr, age_max: Duration) -> io::Result<Vec<SocketAddr>> {
    if let Some(server) = literal(address) {
        return Ok(vec![server]);
    }
    let name = Name::of(address);
    name.renew(age_max);
    name.await_lookup().await;
    name.servers(address.port())
}

/// Whether `address` leads to `server` by a recent answer. Callers ask this before they accept a server that they do not know yet, so it
/// waits longer for the name server than [`resolve`] does. If that fails, the last answer counts.
pub async fn verify(address: &NodeAddr, server: SocketAddr) -> bool {
    if let Some(literal) = literal(address) {
        return literal == server;
    }
    let name = Name::of(address);
    name.renew(RECENT);
    let mut entry = name.entry.subscribe();
    let _ = timeout(VERIFY_WAIT, entry.wait_for(|entry| entry.is_recent() || !matches!(entry.lookup, Lookup::Running { .. }))).await;
    name.servers(address.port()).is_ok_and(|servers| servers.contains(&server))
}

/// The server that `address` led to last, if its name does not exist any more.
pub fn withdrawn(address: &NodeAddr) -> Option<SocketAddr> {
    if literal(address).is_some() {
        return None;
    }
    let mut server = Name::of(address).entry.borrow().withdrawn?;
    server.set_port(address.port());
    Some(server)
}

/// Waits for the first answers about `addresses`. Callers do that before a time-out begins that is meant for a server.
pub async fn prefetch(addresses: &[NodeAddr]) {
    let mut names = Vec::new();
    for address in addresses {
        if literal(address).is_none() {
            let name = Name::of(address);
            name.renew(Duration::MAX);
            names.push(name);
        }
    }
    for name in names {
        name.await_lookup().await;
    }
}

/// Reports that the server at `address` has failed, so that the next use of its name renews the answer.
pub fn doubt(address: &NodeAddr) {
    if literal(address).is_none() {
        Name::of(address).entry.send_modify(|entry| entry.is_doubted = true);
    }
}

/// Returns when a lookup finds a new server for `address`. It begins no lookup.
pub async fn moved(address: &NodeAddr) {
    if literal(address).is_some() {
        return std::future::pending().await;
    }
    let name = Name::of(address);
    let before = name.entry.borrow().servers.clone();
    let mut entry = name.entry.subscribe();
    let _ = entry.wait_for(|entry| entry.servers.iter().any(|server| !before.contains(server))).await;
}

/// The server of an `address` that has no name. That of a unix socket has no IP address.
pub(super) fn literal(address: &NodeAddr) -> Option<SocketAddr> {
    let ip: IpAddr = if address.path().is_some() { Ipv4Addr::UNSPECIFIED.into() } else { address.host().parse().ok()? };
    Some(SocketAddr::new(ip, address.port()))
}

/// Puts `server`, which has accepted a connection, first among those of `address`, until the next answer.
pub(super) fn prefer(address: &NodeAddr, server: SocketAddr) {
    Name::of(address).entry.send_modify(|entry| entry.servers.sort_by_key(|known| known.ip() != server.ip()));
}

/// Whether an answer of the last second leads from `address` to none but `servers`.
pub(super) fn confirms(address: &NodeAddr, servers: &[SocketAddr]) -> bool {
    let name = Name::of(address);
    let is_recent = name.entry.borrow().is_recent();
    is_recent && name.servers(address.port()).is_ok_and(|now| now.iter().all(|server| servers.contains(server)))
}

/// A host name, and its place in [`NAMES`].
#[derive(Clone)]
struct Name {
    host: String,
    entry: watch::Sender<Entry>,
}

/// What is known of a name.
#[derive(Default)]
struct Entry {
    /// The last answer, with port 0. It is empty if the name does not exist.
    servers: Vec<SocketAddr>,
    /// When that came.
    answered: Option<Instant>,
    /// While the name does not exist, the first server of the answer before.
    withdrawn: Option<SocketAddr>,
    /// Why the last lookup has failed, if it has.
    failure: Option<String>,
    lookup: Lookup,
    /// Whether a server of the name has failed since the last lookup began.
    is_doubted: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Lookup {
    #[default]
    Never,
    Running {
        awaited_until: Instant,
    },
    Ended(Instant),
}

impl Name {
    fn of(address: &NodeAddr) -> Self {
        let host = address.host().to_owned();
        let mut names = NAMES.lock().unwrap_or_else(PoisonError::into_inner);
        if names.len() >= NAMES_MAX && !names.contains_key(&host) {
            let oldest = names.iter().min_by_key(|(_, entry)| entry.borrow().answered).map(|(host, _)| host.clone());
            names.remove(&oldest.unwrap_or_default());
        }
        let entry = names.entry(host.clone()).or_default().clone();
        Self { host, entry }
    }

    /// Begins a lookup, unless one is running or has ended within `age_max`.
    fn renew(&self, age_max: Duration) {
        if !self.entry.send_if_modified(|entry| entry.begin_lookup(age_max)) {
            return;
        }
        let name = self.clone();
        let thread = std::thread::Builder::new().name("dns".to_owned()).stack_size(STACK_BYTES);
        if let Err(error) = thread.spawn(move || name.end_lookup(ask_system(&name.host))) {
            self.end_lookup(Err(error));
        }
    }

    fn end_lookup(&self, answer: io::Result<Vec<SocketAddr>>) {
        let mut was_good = false;
        self.entry.send_modify(|entry| {
            was_good = entry.failure.is_none() && !entry.servers.is_empty();
            entry.lookup = Lookup::Ended(Instant::now());
            entry.failure = answer.as_ref().err().map(ToString::to_string);
            if let Ok(servers) = &answer {
                entry.withdrawn = if servers.is_empty() { entry.servers.first().copied().or(entry.withdrawn) } else { None };
                entry.servers.clone_from(servers);
                entry.answered = Some(Instant::now());
            }
        });
        match answer {
            Err(error) if was_good => {
                tracing::warn!(host = %self.host, %error, "the name cannot be resolved; its last addresses stay in use");
            }
            Ok(servers) if was_good && servers.is_empty() => {
                tracing::warn!(host = %self.host, "the name does not exist any more; weft accepts no other server at its last address");
            }
            Ok(_) | Err(_) => {}
        }
    }

    /// Returns when the running lookup has ended, or has been awaited for long enough.
    async fn await_lookup(&self) {
        let lookup = self.entry.borrow().lookup;
        if let Lookup::Running { awaited_until } = lookup {
            let mut entry = self.entry.subscribe();
            let _ = timeout_at(awaited_until.into(), entry.wait_for(|entry| entry.lookup != lookup)).await;
        }
    }

    fn servers(&self, port: u16) -> io::Result<Vec<SocketAddr>> {
        let entry = self.entry.borrow();
        if entry.servers.is_empty() {
            let reason = if entry.answered.is_some() { "no such host" } else { "the name server does not answer" };
            return Err(io::Error::other(entry.failure.as_deref().unwrap_or(reason)));
        }
        let mut servers = entry.servers.clone();
        for server in &mut servers {
            server.set_port(port);
        }
        Ok(servers)
    }
}

impl Entry {
    fn is_recent(&self) -> bool {
        self.answered.is_some_and(|at| at.elapsed() < RECENT)
    }

    /// Notes that a lookup begins, if one is due. Returns whether it is.
    fn begin_lookup(&mut self, age_max: Duration) -> bool {
        let age_max = if self.is_doubted || self.servers.is_empty() { age_max.min(RETRY_PAUSE) } else { age_max };
        let wait = match self.lookup {
            Lookup::Never => FIRST_WAIT,
            Lookup::Ended(at) if at.elapsed() >= age_max => RENEWAL_WAIT.duration(),
            Lookup::Ended(_) | Lookup::Running { .. } => return false,
        };
        self.lookup = Lookup::Running { awaited_until: Instant::now() + wait };
        self.is_doubted = false;
        true
    }
}

/// Blocks until the system's resolver answers. The list is empty if the name does not exist or has no address.
fn ask_system(host: &str) -> io::Result<Vec<SocketAddr>> {
    let hints = AddrInfoHints { socktype: SockType::Stream.into(), ..AddrInfoHints::default() };
    match getaddrinfo(Some(host), None, Some(hints)) {
        Ok(found) => found.map(|info| info.map(|info| info.sockaddr)).collect(),
        Err(error) if matches!(error.kind(), LookupErrorKind::NoName | LookupErrorKind::NoData) => Ok(Vec::new()),
        Err(error) => Err(error.into()),
    }
}

static NAMES: Mutex<BTreeMap<String, watch::Sender<Entry>>> = Mutex::new(BTreeMap::new());

/// A cluster has at most 1000 nodes, but may tell new names for ever.
const NAMES_MAX: usize = 4096;

/// How long callers wait for the first lookup of a name. The system repeats a lost query after 5 s.
const FIRST_WAIT: Duration = Duration::from_secs(10);

/// How long they wait for a later one. A healthy name server is quicker, so they seldom use an outdated answer.
const RENEWAL_WAIT: Threshold = Threshold::from_millis(100);

/// How long [`verify`] waits. A silent name server delays the use of a restarted server by this time.
const VERIFY_WAIT: Duration = Duration::from_secs(2);

/// How long an answer counts as the present state of its name.
const RECENT: Duration = Duration::from_secs(1);

/// The shortest time between two lookups that failures cause.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Stacks count against a limit on the process's data, and all names may have a lookup at once.
const STACK_BYTES: usize = 256 * 1024;
