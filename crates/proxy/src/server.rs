//! The process: worker threads and a control plane.
//!
//! Each worker is a thread with a single-threaded runtime and listeners of its own on the shared ports: see `listener`. The kernel spreads
//! new connections over them. Each worker also has its own connections to the shards, so a request never crosses threads. A
//! client can migrate to another worker between two requests: see `session/placement.rs`.
//!
//! The control plane runs on the calling thread. It maintains the topology and waits for the signal to stop, or for another weft that takes
//! over: see `hand_over`.

mod admin;
mod allowance;
mod anonymous;
mod certificates;
mod hand_over;
mod handshake;
mod listener;
mod proxy_header;
mod pulse;
mod signals;
mod sockets;
mod startup;
mod users;
mod worker;

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow};
use futures::future::OptionFuture;
use tokio::sync::{Notify, mpsc, watch};
use weft_metrics::{Metrics, WorkerMetrics};
use weft_settings::config::{Config, ConfigError, Running};
use weft_settings::platform;
use weft_shards::topology::{ProxyId, Topology};
use weft_txn::Latches;

use self::admin::{AdminPort, Stage};
use self::anonymous::AnonymousAccess;
use self::hand_over::Predecessor;
use self::pulse::Pulse;
use self::signals::Signals;
use self::sockets::ListeningSockets;
use self::startup::Startup;
use crate::blocking::waiters::WaitingRoom;
use crate::clients::{Budget, ClientRegistry, LongRequests, SlowLog, Users};
use crate::commands::info::KeyspaceCache;
use crate::commands::local::info::ServerIdentity;
use crate::commands::operator::console::Question;
use crate::monitor::Monitors;
use crate::pubsub::hub::subscriber_counts::SubscriberCounts;
use crate::pubsub::pending_subscribes::PendingSubscribes;
use crate::scripts::ScriptCache;
use crate::session::Placement;
use crate::tracking::invalidation_queue::InvalidationQueues;
use crate::tracking::totals::TrackingTotals;

/// State that all workers share.
#[derive(Clone)]
pub(crate) struct Shared {
    /// The configuration at the start.
    pub(crate) config: &'static Config,
    pub(crate) running: Arc<Running>,
    pub(crate) topology: Topology,
    pub(crate) registry: Arc<ClientRegistry>,
    pub(crate) users: Arc<Users>,
    pub(crate) placement: Arc<Placement>,
    pub(crate) budget: Arc<Budget>,
    pub(crate) scripts: Arc<ScriptCache>,
    pub(crate) waiting: Arc<WaitingRoom>,
    pub(crate) census: Arc<SubscriberCounts>,
    pub(crate) pending_subscribes: Arc<PendingSubscribes>,
    pub(crate) monitors: Arc<Monitors>,
    pub(crate) tracking: Arc<TrackingTotals>,
    pub(crate) invalidations: Arc<InvalidationQueues>,
    pub(crate) slow_log: Arc<SlowLog>,
    pub(crate) long_requests: Arc<LongRequests>,
    pub(crate) identity: Arc<ServerIdentity>,
    pub(crate) keyspace_cache: Arc<KeyspaceCache>,
    pub(crate) latches: Arc<Latches>,
    pub(crate) metrics: Arc<Metrics>,
    /// One for each worker.
    pub(crate) counts: Arc<[Arc<WorkerMetrics>]>,
    /// One for each worker.
    pub(crate) pulses: Arc<[Pulse]>,
    /// Whether the process is to stop.
    pub(crate) stop: watch::Receiver<Stop>,
    /// Each worker keeps a receiver of this channel while it listens for clients.
    pub(crate) accepting: watch::Sender<()>,
    /// What the admin port asks the first worker.
    pub(crate) questions: mpsc::Sender<Question>,
}

/// Whether the process is to stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stop {
    No,
    /// Another weft accepts the clients that come from now on. Stop as after a signal, but let those that have come just before finish.
    HandedOver,
    /// Stop when the connected clients have been answered.
    Gently,
    /// Stop at once.
    Now,
}

impl Stop {
    /// How long a client that has connected is served in any case. Its connection may have been accepted at the last moment, and a client that
    /// does not try again must not find it closed.
    pub(crate) fn newcomers(self) -> Duration {
        if self == Self::HandedOver { NEWCOMERS } else { Duration::ZERO }
    }
}

/// Serves clients as `running` says until SIGTERM or SIGINT, or until another weft takes over. With `takes_over`, it replaces the weft that
/// serves now.
///
/// After the first signal and `shutdown_delay_ms`, it accepts no more clients and runs all requests that were read. It closes each
/// connection as soon as no transaction is under way on it, and then returns. A further signal closes all connections at once.
///
/// # Errors
/// When the shards cannot be used or the port cannot be bound. Both happen before any client is served. Also when requests
/// do not end at the stop.
pub fn run(running: Arc<Running>, takes_over: bool) -> Result<()> {
    Ports::new()?.run(running, takes_over)
}

/// Ports that the process owns before it has its configuration.
pub struct Ports(ListeningSockets);

impl Ports {
    /// Those that systemd passes. No other thread may run yet.
    ///
    /// # Errors
    /// One of them is not a listening socket.
    pub fn new() -> Result<Self> {
        ListeningSockets::passed().map(Self)
    }

    /// Listens on `address` with a socket for each of `threads`. Returns the address for the configuration, which differs for port 0.
    ///
    /// # Errors
    /// The kernel refuses the address, usually because another process listens there.
    pub fn bind(&mut self, address: SocketAddr, threads: usize) -> io::Result<SocketAddr> {
        self.0.reserve(address, threads)
    }

    /// Like [`run`], on these ports where the configuration names them.
    ///
    /// # Errors
    /// As [`run`].
    pub fn run(self, running: Arc<Running>, takes_over: bool) -> Result<()> {
        let config = running.current();
        let served = runtime()?.block_on(async {
            let mut signals = Signals::handle(Some(&running))?;
            let startup = Startup::begin(config, takes_over, self.0)?;
            serve(running, startup, async || signals.stopped().await).await
        });
        served.map_err(|error| hand_over::explain(error, config.hand_over.as_deref(), takes_over))
    }
}

/// Like [`run`], for a configuration without a file, which `discovery` completes by asking the servers. Until then `provisional` counts.
///
/// # Errors
/// As [`run`], and those of `discovery`.
pub fn run_after(discovery: impl Future<Output = Result<Arc<Running>>>, provisional: &Config, takes_over: bool) -> Result<()> {
    let sockets = ListeningSockets::passed()?;
    let served = runtime()?.block_on(async {
        let mut signals = Signals::handle(None)?;
        let startup = Startup::begin(provisional, takes_over, sockets)?;
        let running = tokio::select! {
            running = discovery => running?,
            () = signals.stopped() => return Ok(()),
        };
        serve(running, startup, async || signals.stopped().await).await
    });
    served.map_err(|error| hand_over::explain(error, provisional.hand_over.as_deref(), takes_over))
}

/// Serves as `config` says within a command of the operator, which keeps the signals, until `stop` has a permit.
///
/// # Errors
/// As [`run`].
pub async fn serve_within(config: Config, stop: &Notify) -> Result<()> {
    let startup = Startup::begin(&config, false, ListeningSockets::default())?;
    serve(Running::new(config, None, |_| {}), startup, async || stop.notified().await).await
}

fn runtime() -> Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build().context("cannot start a runtime")
}

async fn serve(running: Arc<Running>, startup: Startup, mut stopped: impl AsyncFnMut()) -> Result<()> {
    let config = running.current();
    let file = running.file().map_or_else(|| "none".into(), |file| file.display().to_string());
    tracing::info!(version = env!("CARGO_PKG_VERSION"), config = file, "starting");
    log_passwords_from_environment(config);
    users::check_login(&running)?;
    let registry = Arc::new(ClientRegistry::new(config.limits.clients_max));
    let users = Arc::new(Users::new(config, Arc::clone(&registry)));
    if users::is_wrong_anyway(&users, config) {
        users::follow(&running, &users, None)?;
    }
    // A wrong certificate may be what keeps the shards from answering. This too goes on until the runtime ends.
    drop(tokio::spawn(certificates::follow(config)));
    let proxy_id = ProxyId::random();
    let topology = tokio::select! {
        topology = startup.find_shards(config, &users, proxy_id) => topology?,
        () = stopped() => return Ok(()),
    };
    users::follow(&running, &users, Some(topology.clone()))?;
    let mut anonymous = AnonymousAccess::default();
    anonymous.decide(&running, &users, &topology).await;
    users.warn_of_other_passwords();
    let workers = config.listen.worker_count().get();
    limit_clients(&registry, config, workers * topology.current().shards().len());
    let Startup { mut sockets, mut admin, replaces } = startup;
    let predecessor = match &replaces {
        Some(path) => Predecessor::ask(path, &mut sockets).await?,
        None => None,
    };
    let listeners = listener::bind(&config.listen, workers, &mut sockets).await?;
    admin.open(config.admin, &mut sockets)?;
    let successors = config.hand_over.as_deref().map(|path| hand_over::bind(path, &mut sockets)).transpose()?;
    if let Some(address) = sockets.unwanted() {
        let file = running.file().unwrap_or(Path::new("proxy.yaml")).display().to_string();
        let remedy = "name it there, or take it out of the socket unit".to_owned();
        return Err(ConfigError::new(&file, None, "listen", format!("systemd listens on {address}, which is not here"), remedy).into());
    }
    let (stop, stop_seen) = watch::channel(Stop::No);
    let metrics = Arc::new(Metrics::default());
    let (questions, asked) = mpsc::channel(QUESTIONS_MAX);
    let budget = Arc::new(budget(config));
    let shared = Shared {
        placement: Arc::new(Placement::new(config.listen.spread, workers)),
        scripts: Arc::new(ScriptCache::new(&topology.current(), topology.is_shared())),
        pending_subscribes: Arc::new(PendingSubscribes::new(Arc::clone(&registry))),
        invalidations: Arc::new(InvalidationQueues::new(workers, Arc::clone(&registry))),
        registry,
        users,
        waiting: Arc::default(),
        census: Arc::default(),
        monitors: Arc::default(),
        tracking: Arc::new(TrackingTotals::new(config.limits.tracked_keys_max, Arc::clone(&budget))),
        budget,
        keyspace_cache: Arc::default(),
        latches: Arc::default(),
        slow_log: Arc::default(),
        long_requests: Arc::default(),
        identity: Arc::new(identity(&running, proxy_id, workers)),
        counts: (0..workers).map(|_| metrics.worker()).collect(),
        metrics,
        pulses: (0..workers).map(|_| Pulse::start()).collect(),
        stop: stop_seen,
        accepting: watch::Sender::new(()),
        questions,
        config,
        running,
        topology,
    };
    let (mut threads, mut asked) = (Vec::new(), Some(asked));
    for (index, sockets) in listeners.into_iter().enumerate() {
        let (shared, asked) = (shared.clone(), asked.take());
        let accepting = shared.accepting.subscribe();
        let thread = std::thread::Builder::new().name(format!("weft-{index}"));
        threads.push(thread.spawn(move || worker::run(index, sockets, accepting, shared, asked)).context("cannot start a worker thread")?);
    }
    admin.enter(Stage::Serving(Arc::new(shared.clone())));
    let host = &shared.identity.host;
    tracing::info!(address = %shared.config.listen.names(), workers, %proxy_id, %host, "serving");
    if let Some(predecessor) = predecessor {
        predecessor.replace().await?;
        sockets.own();
    }
    let first = tokio::select! {
        () = await_stop(&mut stopped, &admin, &shared) => Stop::Gently,
        () = hand_over::give_way(successors, &sockets) => Stop::HandedOver,
        () = sample(&shared.metrics) => Stop::Gently,
        () = weft_doctor::log_findings(config, &shared.topology) => Stop::Gently,
        () = weft_doctor::log_function_differences(config, &shared.topology) => Stop::Gently,
        () = admin.follow_problems(&shared) => Stop::Gently,
        () = follow_config(&shared) => Stop::Gently,
        () = anonymous.follow(&shared.running, &shared.users, &shared.topology) => Stop::Gently,
        () = users::follow_passwords(&shared.users) => Stop::Gently,
    };
    tracing::info!(clients = shared.registry.connected(), %proxy_id, "stopping");
    // The next weft may listen there at once.
    drop(sockets);
    // The probes are about the new weft now.
    let last_probes = if first == Stop::HandedOver { admin.give_way() } else { None };
    let probes = OptionFuture::from(last_probes.map(|task| tokio::time::timeout(NEWCOMERS, task)));
    end_workers(threads, &stop, first, stopped, probes).await
}

/// Applies the limits on clients. `links` is the number of workers times that of the shards.
fn limit_clients(registry: &ClientRegistry, config: &Config, links: usize) {
    let possible = allowance::clients_possible(links);
    registry.set_clients_possible(possible);
    registry.set_clients_max(allowance::clients_max(config.limits.clients_max, possible));
    registry.times().set_idle_timeout(config.limits.client_idle_timeout);
    registry.times().set_keepalive(config.limits.client_keepalive);
}

fn log_passwords_from_environment(config: &Config) {
    for (key, credentials) in [("password", &config.listen.credentials), ("upstream.password", &config.upstream.credentials)] {
        // Before there were variables, such a password was meant as it is written.
        if let Some(variable) = credentials.login().and_then(|login| login.password.variable().map(str::to_owned)) {
            tracing::info!(variable, "`{key}` is from the environment");
        }
    }
}

/// Returns `shutdown_delay_ms` after the first signal, or at the second one. Meanwhile only `/readyz` shows that weft will stop.
async fn await_stop(stopped: &mut impl AsyncFnMut(), admin: &AdminPort, shared: &Shared) {
    stopped().await;
    let delay = shared.running.current().shutdown_delay;
    if delay.is_zero() {
        return;
    }
    admin.enter(Stage::Stopping(Arc::new(shared.clone())));
    tracing::info!("not ready any more; serving on for {} ms", delay.as_millis());
    let _ = tokio::time::timeout(delay, stopped()).await;
}

/// Stops the workers' `threads` as `first` says, and more firmly at each further signal. Unless that is at once, it waits for `probes` too.
async fn end_workers(
    threads: Vec<JoinHandle<Result<()>>>,
    stop: &watch::Sender<Stop>,
    first: Stop,
    mut stopped: impl AsyncFnMut(),
    probes: impl Future,
) -> Result<()> {
    // Fails only when all workers have ended already.
    let _ = stop.send(first);
    let mut ended = tokio::task::spawn_blocking(move || {
        // The failure of one worker must not cut the others short.
        let ends = Vec::from_iter(threads.into_iter().map(JoinHandle::join));
        ends.into_iter().try_for_each(|end| end.map_err(|_| anyhow!("a worker panicked"))?)
    });
    for next in [Stop::Gently, Stop::Now].into_iter().filter(|next| *next > first) {
        tokio::select! {
            ended = &mut ended => {
                probes.await;
                return ended?;
            }
            () = stopped() => {}
        }
        let _ = stop.send(next);
    }
    ended.await?
}

/// Checks the file of users that `running` names, and the memory of this process. Returns warnings: the file needs shards which do not
/// answer, it has invisible characters, or the memory is too small for the settings.
///
/// # Errors
/// What is wrong with the file.
pub fn check(running: &Running) -> Result<Vec<String>, ConfigError> {
    let config = running.current();
    let users = Arc::new(Users::new(config, Arc::new(ClientRegistry::new(0))));
    users::check_login(running)?;
    let of_users = users::check(running, &users)?;
    Ok(of_users
        .into_iter()
        .chain(users.invisible_characters())
        .chain(allowance::clients_bytes_warning(config.limits.clients_bytes_max))
        .collect())
}

/// The clients' budget, within the memory of the process.
fn budget(config: &Config) -> Budget {
    let configured = config.limits.clients_bytes_max;
    if let Some(warning) = allowance::clients_bytes_warning(configured) {
        tracing::warn!("{warning}");
    }
    Budget::new(allowance::clients_bytes_max(configured), allowance::client_bytes_max())
}

/// What INFO reports about this process.
fn identity(running: &Running, proxy_id: ProxyId, workers: usize) -> ServerIdentity {
    let config = running.current();
    ServerIdentity {
        proxy_id,
        host: platform::host_name(),
        run_id: format!("{proxy_id}{:027x}", fastrand::u128(..) >> 20),
        os: platform::description(),
        process_id: std::process::id(),
        tcp_port: Some(config.listen.port(false)).filter(|port| *port != 0).unwrap_or(config.listen.port(true)),
        config_file: running.file().map(|file| file.display().to_string()).unwrap_or_default(),
        started: Instant::now(),
        workers,
        isolation: config.isolation,
    }
}

/// Takes over changed settings that all workers share.
async fn follow_config(shared: &Shared) {
    let (mut versions, mut before) = (shared.running.subscribe(), &shared.config.limits);
    // The sender is in `shared`.
    while versions.changed().await.is_ok() {
        let now = &versions.borrow_and_update().limits;
        // What the file leaves as it was stays as CONFIG SET has set it.
        if now.clients_max != before.clients_max {
            let possible = allowance::clients_possible(shared.pulses.len() * shared.topology.current().shards().len());
            shared.registry.set_clients_possible(possible);
            shared.registry.set_clients_max(allowance::clients_max(now.clients_max, possible));
        }
        if now.client_idle_timeout != before.client_idle_timeout {
            shared.registry.times().set_idle_timeout(now.client_idle_timeout);
        }
        if now.client_keepalive != before.client_keepalive {
            shared.registry.times().set_keepalive(now.client_keepalive);
        }
        if now.tracked_keys_max != before.tracked_keys_max {
            shared.tracking.set_keys_max(now.tracked_keys_max);
        }
        if now.acl_log_entries_max != before.acl_log_entries_max {
            shared.users.set_log_max(now.acl_log_entries_max);
        }
        before = now;
    }
}

/// How many questions of the admin port may wait for the first worker.
const QUESTIONS_MAX: usize = 64;

/// A client connects, greets and sends its first command within much less.
const NEWCOMERS: Duration = Duration::from_secs(3);

/// Updates the per-second figures.
async fn sample(metrics: &Metrics) {
    let mut ticks = tokio::time::interval(Duration::from_millis(100));
    loop {
        metrics.sample(ticks.tick().await.into_std());
    }
}
