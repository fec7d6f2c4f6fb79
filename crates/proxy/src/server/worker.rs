//! One worker thread: accepts clients and maintains what their sessions share.

mod drain;

use std::cell::Cell;
use std::os::fd::AsRawFd;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use cpu_time::ThreadTime;
use futures::FutureExt as _;
use tokio::net::TcpStream;
use tokio::runtime::{Builder, LocalOptions};
use tokio::sync::{mpsc, watch};
use tokio::task::coop::unconstrained;
use tokio::task::{JoinError, JoinSet};
use tokio::time::MissedTickBehavior;
use weft_copies::Computations;
use weft_metrics::{Counter, Health, Metrics, Seldom};
use weft_routing::slot_map::{Mode, SlotMap};
use weft_settings::config::{Current, Endpoint, Isolation, Running, TopologyConfig};
use weft_settings::threshold::Threshold;
use weft_shards::transport::keep_alive;
use weft_shards::upstream::{
    Handshake, Replicas, ScriptSet, Upstreams, contained_task, delimit_by_echo, overflow, reply_room, trust_scripts,
};
use weft_txn::hold::HoldGroups;
use weft_txn::{Engine, Script, TRACE, TxnIds, lock_set};

use super::handshake::Handshakes;
use super::listener::{Accepted, Listeners, Sockets};
use super::proxy_header::Origin;
use super::pulse::Pulse;
use super::{Shared, Stop};
use crate::barrier::Barrier;
use crate::blocking::Blocking;
use crate::clients::budget::Kept;
use crate::clients::{ClientState, Clients, CommonRoom, Peer, Registration};
use crate::commands::Commands;
use crate::commands::all_shards::AllShardsCommands;
use crate::commands::all_shards::config::ConfigCommands;
use crate::commands::info::InfoCommand;
use crate::commands::learnt::LearntCommands;
use crate::commands::local::{Databases, LocalSettings};
use crate::commands::operator::OperatorCommands;
use crate::commands::operator::console::{Question, answer_questions};
use crate::commands::operator::notices::NoticePoster;
use crate::commands::revocation::RevocationGuard;
use crate::execute::Services;
use crate::execute::cross_shard::transfer::TransferGroups;
use crate::monitor::Monitor;
use crate::paused::Detours;
use crate::pubsub::PubSub;
use crate::scripts::Scripts;
use crate::session::{self, ActiveClients, ClientSockets, Context, MigratingClient, Warnings};
use crate::tracking::tracker::Tracker;
use crate::window::LongRequestSampler;

/// Runs worker `index` until the process stops. If it gets `questions`, it answers them.
///
/// # Errors
/// When the runtime or the listener cannot be set up, or requests do not end at the stop.
pub(super) fn run(
    index: usize,
    sockets: Sockets,
    accepting: watch::Receiver<()>,
    shared: Shared,
    questions: Option<mpsc::Receiver<Question>>,
) -> Result<()> {
    let runtime = Builder::new_current_thread().enable_all().build_local(LocalOptions::default()).context("cannot start a runtime")?;
    runtime.block_on(work(index, sockets, accepting, shared, questions))
}

async fn work(
    index: usize,
    sockets: Sockets,
    accepting: watch::Receiver<()>,
    shared: Shared,
    questions: Option<mpsc::Receiver<Question>>,
) -> Result<()> {
    let listeners = Listeners::new(sockets)?;
    reply_room::set_for_others(Rc::new(CommonRoom(Arc::clone(&shared.budget))));
    trust_scripts(Script::ALL.map(|script| script.head()[1]).into_iter().chain([TRACE]));
    shared.topology.report_drained(index, 0);
    let context = context(index, &shared);
    follow_abilities(&context);
    context.barrier.follow(context.upstreams.map().moves());
    context.services.scripts.cache.follow(&context.upstreams.map());
    check_health(index, &context, &shared.metrics, Instant::now());
    let handshakes = Rc::new(Handshakes::new(shared.config, Arc::clone(&shared.counts[index]), shared.stop.clone()));
    let mut sessions = JoinSet::new();
    let mut aborted = 0;
    tokio::select! {
        count = admit_all(index, listeners, accepting, &handshakes, &context, &mut sessions, &shared) => aborted = count,
        () = lasting(|| context.services.tracker.deliver()) => {}
        () = lasting(|| housekeeping(index, &context, &shared.metrics, &shared.pulses[index])) => {}
        () = lasting(|| forget(&context)) => {}
        () = lasting(|| context.engine.recovery.losses.forget_again()) => {}
        () = lasting(|| follow_topology(index, &context)) => {}
        () = lasting(|| follow_config(&context, &shared.running)) => {}
        () = answer_questions(&context.commands.operator, questions) => {}
        // One is enough for all workers.
        () = lasting(|| context.services.scripts.store_pending(&context.barrier)), if index == 0 => {}
        () = lasting(|| context.commands.config.follow_slow_log()), if index == 0 => {}
        () = lasting(|| context.engine.shards.tend_replicas()), if index == 0 => {}
        () = lasting(|| context.engine.recovery.sweeper.sweep(&context.config.sweep)), if index == 0 => {}
        () = lasting(|| context.engine.recovery.sweeper.count_doubts(&context.config.sweep, &shared.metrics)), if index == 0 => {}
    }
    sessions.shutdown().await;
    context.engine.shards.finish().await;
    if *shared.stop.borrow() != Stop::Now {
        context.engine.recovery.losses.report_last_losses().await;
    }
    ensure!(aborted == 0, "stopped although the requests of {aborted} clients had not ended");
    Ok(())
}

/// Runs a chore of the worker, and starts it again if it panics. Otherwise the worker would end, with all its clients.
async fn lasting<F: Future<Output = ()>>(chore: impl Fn() -> F) {
    while contained_task("a chore of a worker", pin!(chore())).await.is_none() {
        tokio::time::sleep(TICK).await;
    }
}

/// Logs a session that has `ended` by a panic. Its connection is closed.
fn note_end(ended: Result<(), JoinError>) {
    if ended.is_err_and(|error| error.is_panic()) {
        tracing::error!("a client's connection has ended because of a fault in weft; please report the line about the panic");
    }
}

/// Builds the features of this worker.
fn services(index: usize, shared: &Shared, engine: &Rc<Engine>) -> Rc<Services> {
    let upstreams = &engine.shards.upstreams;
    let detours = Detours::new(Rc::clone(upstreams), Rc::clone(engine));
    let scripts = Scripts::new(Arc::clone(&shared.scripts), Rc::clone(upstreams), Rc::clone(engine), Rc::clone(&detours));
    Rc::new(Services {
        config: Current::new(shared.config),
        upstreams: Rc::clone(upstreams),
        counts: Arc::clone(&shared.counts[index]),
        engine: Rc::clone(engine),
        computations: Computations::new(Rc::clone(engine), super::allowance::clients_bytes_max(shared.config.limits.clients_bytes_max)),
        transfers: TransferGroups::default(),
        script_groups: HoldGroups::new(Rc::clone(&engine.waits)),
        waiting_calls: Kept::new(&shared.budget),
        detours: Rc::clone(&detours),
        scripts,
        tracker: Tracker::new(
            Rc::clone(engine),
            Arc::clone(&shared.tracking),
            Arc::clone(&shared.invalidations),
            index,
            &shared.budget,
            shared.config,
        ),
        blocking: Blocking::new(
            Arc::clone(&shared.waiting),
            shared.config,
            Rc::clone(engine),
            detours,
            shared.topology.clone(),
            Arc::clone(&shared.metrics),
            Arc::clone(&shared.counts[index]),
        ),
        pubsub: PubSub::new(
            Rc::clone(engine),
            Arc::clone(&shared.census),
            Arc::clone(&shared.pending_subscribes),
            &shared.budget,
            shared.config,
        ),
        monitor: Monitor::new(Arc::clone(&shared.monitors), Rc::clone(upstreams)),
        users: Arc::clone(&shared.users),
    })
}

/// Builds the state that the sessions of this worker share.
fn context(index: usize, shared: &Shared) -> Rc<Context> {
    let upstream = &shared.config.upstream;
    let handshake = Handshake {
        credentials: upstream.credentials.clone(),
        scripts: Some(Rc::new(ScriptSet::new(&Script::ALL.map(Script::text)))),
        role_check: (shared.config.isolation == Isolation::Strict).then(lock_set::role_check),
        register: shared.topology.register().cloned(),
        name: Some(shared.identity.proxy_id.connection_name().into()),
        ..Handshake::default()
    };
    let upstreams = Upstreams::new(shared.topology.current(), handshake, upstream.clone(), Arc::clone(&shared.counts[index]));
    let ids = TxnIds::new(shared.identity.proxy_id.0, index as u32);
    let engine = Engine::new(
        Rc::clone(&upstreams),
        shared.topology.clone(),
        shared.config,
        ids,
        Arc::clone(&shared.counts[index]),
        Arc::clone(&shared.latches),
    );
    let services = services(index, shared, &engine);
    let databases = databases(&shared.config.topology, &upstreams.map());
    let settings = Rc::new(LocalSettings {
        databases: Cell::new(databases),
        default_database: shared.config.topology.default_database(),
        cluster_announce: shared.config.listen.cluster_announce.clone(),
    });
    let clients = Clients {
        registry: Arc::clone(&shared.registry),
        users: Arc::clone(&shared.users),
        budget: Arc::clone(&shared.budget),
        slow_log: Arc::clone(&shared.slow_log),
    };
    Rc::new(Context {
        config: Current::new(shared.config),
        replicas: Replicas::new(Rc::clone(&upstreams), Arc::clone(shared.topology.replication()), shared.config.replicas),
        upstreams,
        engine,
        counts: Arc::clone(&shared.counts[index]),
        blocking: Rc::clone(&services.blocking),
        monitor: services.monitor.clone(),
        commands: commands(shared, &services, &settings),
        services,
        barrier: Barrier::default(),
        contention: Rc::default(),
        load: Rc::new(session::Load::new(super::allowance::pipelines_bytes_max() / shared.counts.len())),
        sockets: ClientSockets::new(&clients),
        clients,
        placement: Arc::clone(&shared.placement),
        active_clients: ActiveClients::default(),
        warnings: Warnings::default(),
    })
}

/// Builds the handlers for commands without keys.
fn commands(shared: &Shared, services: &Services, settings: &Rc<LocalSettings>) -> Commands {
    let engine = &services.engine;
    let revocation = RevocationGuard {
        shards: Rc::clone(&engine.shards),
        running: Arc::clone(&shared.running),
        own: shared.identity.proxy_id,
        started: Instant::now(),
    };
    Commands {
        settings: Rc::clone(settings),
        all_shards: AllShardsCommands {
            engine: Rc::clone(engine),
            settings: Rc::clone(settings),
            scripts: Rc::clone(&services.scripts),
            blocking: Rc::clone(&services.blocking),
            metrics: Arc::clone(&shared.metrics),
        },
        config: ConfigCommands {
            revocation: revocation.clone(),
            shards: Rc::clone(&engine.shards),
            settings: Rc::clone(settings),
            running: Arc::clone(&shared.running),
            registry: Arc::clone(&shared.registry),
            users: Arc::clone(&shared.users),
            slow_log: Arc::clone(&shared.slow_log),
            tracking: Arc::clone(&shared.tracking),
        },
        info: InfoCommand {
            engine: Rc::clone(engine),
            isolation: shared.config.isolation,
            settings: Rc::clone(settings),
            identity: Arc::clone(&shared.identity),
            metrics: Arc::clone(&shared.metrics),
            registry: Arc::clone(&shared.registry),
            waiting: Arc::clone(&shared.waiting),
            tracking: Arc::clone(&shared.tracking),
            scripts: Arc::clone(&shared.scripts),
            keyspace_cache: Arc::clone(&shared.keyspace_cache),
        },
        learnt: LearntCommands::new(Rc::clone(&engine.shards)),
        operator: OperatorCommands {
            metrics: Arc::clone(&shared.metrics),
            engine: Rc::clone(engine),
            running: Arc::clone(&shared.running),
            users: Arc::clone(&shared.users),
            scripts: Arc::clone(&shared.scripts),
            revocation: revocation.clone(),
            proxy: shared.identity.proxy_id,
            long_requests: Arc::clone(&shared.long_requests),
        },
        revocation,
    }
}

/// The databases of the file, as far as the servers of `map` have them.
fn databases(topology: &TopologyConfig, map: &SlotMap) -> Databases {
    match topology.databases().min(map.moves().databases.unwrap_or(u16::MAX)) {
        1 if map.mode() == Mode::Cluster => Databases::Cluster,
        count => Databases::Count(count),
    }
}

/// Accepts clients until the process is to stop. Then [drains](drain::drain), and returns how many sessions that has aborted.
async fn admit_all(
    index: usize,
    listeners: Listeners,
    accepting: watch::Receiver<()>,
    handshakes: &Rc<Handshakes>,
    context: &Rc<Context>,
    sessions: &mut JoinSet<()>,
    shared: &Shared,
) -> usize {
    let mut stop = shared.stop.clone();
    tokio::select! {
        () = accept(index, &listeners, handshakes, context, sessions) => {}
        _ = stop.wait_for(|stop| *stop != Stop::No) => {}
    }
    // When a listener closes, the kernel resets connections that it has accepted and weft has not. So take those first.
    while let Some(Ok(accepted)) = unconstrained(listeners.accept()).now_or_never() {
        admit(index, accepted, handshakes, context, sessions);
    }
    drop(listeners);
    drop(accepting);
    let drained = async {
        // A client that is disconnected connects again at once. It must not reach another worker that is about to disconnect it too.
        shared.accepting.closed().await;
        drain::drain(index, context, sessions, &shared.stop).await
    };
    tokio::select! {
        aborted = drained => aborted,
        _ = stop.wait_for(|stop| *stop == Stop::Now) => {
            tracing::warn!(clients = context.clients.registry.connected(), "stopping at once: requests that have not begun are dropped");
            0
        }
    }
}

async fn accept(index: usize, listeners: &Listeners, handshakes: &Rc<Handshakes>, context: &Rc<Context>, sessions: &mut JoinSet<()>) {
    let failures = Seldom::default();
    loop {
        tokio::select! {
            accepted = listeners.accept() => match accepted {
                Ok(accepted) => admit(index, accepted, handshakes, context, sessions),
                Err(error) => {
                    // Most likely the process is out of file descriptors. Wait for one instead of spinning; the client waits too.
                    if let Some(times) = failures.due(Instant::now()) {
                        tracing::warn!(%error, times, "cannot accept a connection");
                    }
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            },
            migrants = context.placement.arrivals(index) => receive(migrants, context, sessions),
            Some(ended) = sessions.join_next(), if !sessions.is_empty() => note_end(ended),
        }
    }
}

/// Takes over clients that migrate from other workers.
fn receive(migrants: Vec<MigratingClient>, context: &Rc<Context>, sessions: &mut JoinSet<()>) {
    for migrant in migrants {
        // If the runtime does not take the socket, the connection closes, as if it could not have been accepted.
        let Ok(session) = session::receive(Rc::clone(context), migrant) else { continue };
        sessions.spawn_local(session);
    }
}

fn admit(index: usize, accepted: Accepted, handshakes: &Rc<Handshakes>, context: &Rc<Context>, sessions: &mut JoinSet<()>) {
    let Accepted { stream, addr, laddr, endpoint } = accepted;
    // Without TCP_NODELAY, replies wait for acknowledgements. A socket that refuses the option is a unix socket, or closed already.
    let _ = stream.set_nodelay(true);
    // Without keepalive, a vanished client could wait for a key for ever, and take the element that the next client waits for.
    if let Some(idle) = context.clients.registry.times().keepalive() {
        let _ = keep_alive(&stream, idle);
    }
    let peer = Peer { addr, laddr, fd: stream.as_raw_fd() };
    let authenticated = context.clients.users.admits_anyone();
    let home = context.placement.home(index);
    match context.clients.registry.admit(peer, authenticated, context.engine.now(), home) {
        Some((mut client, registration)) => {
            client.profile.db = context.commands.settings.default_database;
            client.cluster = endpoint.is_cluster().then_some(endpoint);
            context.counts.count(Counter::ConnectionsAccepted);
            if endpoint.is_tls() || endpoint.is_proxied() {
                sessions.spawn_local(greet(index, stream, endpoint, client, registration, Rc::clone(handshakes), Rc::clone(context)));
                return;
            }
            if home != index {
                // During a stop, the other worker may have ended.
                let home = if context.clients.registry.is_draining() { index } else { home };
                // A socket that cannot be handed over is closed.
                return stream
                    .into_std()
                    .map_or((), |stream| context.placement.send(home, MigratingClient::newcomer(client, registration, stream)));
            }
            sessions.spawn_local(session::serve(Rc::clone(context), client, registration, stream));
        }
        None => {
            context.counts.count(Counter::RejectedByLimit);
            // Without a handshake, a client that speaks TLS could not read it.
            if !endpoint.is_tls() {
                sessions.spawn_local(session::turn_away(stream));
            }
        }
    }
}

/// Hears from a load balancer which client this is, and shakes hands with one that speaks TLS. Then serves it, or sends it to the worker that
/// does.
async fn greet(
    index: usize,
    mut stream: TcpStream,
    endpoint: &'static Endpoint,
    client: ClientState,
    registration: Registration,
    handshakes: Rc<Handshakes>,
    context: Rc<Context>,
) {
    // Both are boxed, because their memory would otherwise stay as long as the session.
    if endpoint.is_proxied() {
        match Box::pin(handshakes.introduce(&mut stream, client.peer().addr)).await {
            Some(Some(Origin { client: addr, server: laddr })) => client.is_introduced(addr.into(), laddr.into()),
            Some(None) => {}
            None => return,
        }
    }
    let migrant = match endpoint.is_tls() {
        true => Box::pin(handshakes.perform(stream, client.peer().addr))
            .await
            .and_then(|(stream, tls)| MigratingClient::newcomer(client, registration, stream.into_std().ok()?).with_tls(tls).ok()),
        false => stream.into_std().ok().map(|stream| MigratingClient::newcomer(client, registration, stream)),
    };
    let Some(migrant) = migrant else { return };
    match context.placement.home(index) {
        home if home != index && !context.clients.registry.is_draining() => context.placement.send(home, migrant),
        _ => {
            if let Ok(session) = session::receive(context, migrant) {
                session.await;
            }
        }
    }
}

/// Periodic work: updates the clock that sessions read, checks connections for time-outs, and frees buffers of idle clients.
async fn housekeeping(index: usize, context: &Context, metrics: &Metrics, pulse: &Pulse) {
    // Do not tick at once. Over an empty interval the meter reports any thread as busy, and the first clients would migrate to another
    // worker.
    let mut ticks = tokio::time::interval_at(tokio::time::Instant::now() + TICK, TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut meter = Meter::start();
    let operator = &context.commands.operator;
    let sampler = LongRequestSampler { windows: &context.sockets.idle_buffers, worker: index as u32 };
    let mut notices = NoticePoster::new(operator.proxy);
    loop {
        ticks.tick().await;
        let now = Instant::now();
        let load = meter.read(now);
        context.engine.tick(now);
        follow_abilities(context);
        pulse.beat();
        context.placement.review(index, load, &context.active_clients);
        context.sockets.idle_buffers.look();
        if index == 0
            && let Some(timeout) = context.clients.registry.times().idle_timeout()
        {
            context.clients.registry.wake_idle(timeout, now);
        }
        context.clients.budget.check_timeouts(now);
        context.sockets.departed.tick(&context.counts, now);
        check_health(index, context, metrics, now);
        // The first worker's chores would connect again and again.
        if context.upstreams.close_idle(now, index == 0) {
            context.engine.shards.topology.note_use(now);
        }
        context.replicas.check_timeouts(now);
        if context.upstreams.take_doubt() {
            context.engine.shards.topology.request_refresh();
        }
        context.services.tracker.check_timeouts(now, context.config.upstream.reply_timeout);
        context.blocking.check_timeouts(now);
        operator.long_requests.set(sampler.worker, sampler.look(now).await);
        if index == 0 {
            notices.update(&operator.long_requests, &context.engine.shards);
        }
    }
}

/// Tells the connections what the servers allow.
fn follow_abilities(context: &Context) {
    let abilities = context.engine.shards.abilities();
    delimit_by_echo(abilities.allow_echo);
    overflow::follow(abilities.output_limit, Instant::now());
}

/// Lets the breakers of worker `index` know what the other workers and the control plane have found, and tells what they find.
fn check_health(index: usize, context: &Context, metrics: &Metrics, now: Instant) {
    let (map, silent) = (context.upstreams.map(), context.engine.shards.topology.silent());
    // The lease says how long others may be kept waiting for a lock.
    context.upstreams.set_patience(Threshold::new(context.config.transactions.lease / 2).duration());
    context.upstreams.distrust(|shard| silent.contains(&shard.address), |shard| metrics.health(&shard.name) >= Health::Refused);
    context.upstreams.check_timeouts(now);
    if index == 0 {
        // Without a client, nothing else would find out what ails a server that the control plane misses.
        silent.iter().filter_map(|address| context.upstreams.primary(map.find(address)?)).for_each(|node| node.examine());
    }
    let health = |id| Some((map.shard(id)?.name.as_str(), context.engine.shards.health(id)));
    metrics.set_health(index, map.ids().filter_map(health));
}

/// Measures how busy this thread is.
struct Meter {
    at: Instant,
    used: Option<ThreadTime>,
}

impl Meter {
    fn start() -> Self {
        Self { at: Instant::now(), used: ThreadTime::try_now().ok() }
    }

    /// How many thousandths of the time since the last reading the thread was busy. 1000 if the kernel does not tell.
    fn read(&mut self, now: Instant) -> u32 {
        let before = std::mem::replace(self, Self { at: now, used: ThreadTime::try_now().ok() });
        let passed = now.saturating_duration_since(before.at).as_nanos().max(1);
        let used = self.used.zip(before.used).map_or(passed, |(used, before)| used.duration_since(before).as_nanos());
        (used * 1000 / passed).min(1000) as u32
    }
}

/// Deletes the records of finished transactions. This is a task of its own because it can block while a shard does not answer. Meanwhile
/// [`housekeeping`] must go on, because it closes that connection.
async fn forget(context: &Context) {
    let mut ticks = tokio::time::interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        context.engine.recovery.losses.forget_due().await;
    }
}

/// Takes over changed settings. The first look finds those that changed before this worker started.
async fn follow_config(context: &Context, running: &Running) {
    let mut versions = running.subscribe();
    loop {
        let config = *versions.borrow_and_update();
        context.config.set(config);
        context.services.config.set(config);
        context.blocking.configure(config);
        context.engine.configure(&config.transactions);
        if versions.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

async fn follow_topology(index: usize, context: &Context) {
    loop {
        let before = context.upstreams.map();
        let map = tokio::select! {
            biased;
            map = context.engine.shards.topology.changed_since(before.epoch()) => map,
            () = context.barrier.drained(), if before.moves().hold.is_some() => {
                context.engine.shards.topology.report_drained(index, before.epoch());
                context.engine.shards.topology.changed_since(before.epoch()).await
            }
        };
        context.barrier.follow(map.moves());
        if map.moves().placement != before.moves().placement {
            context.services.scripts.cache.follow(&map);
            context.commands.settings.databases.set(databases(&context.config.topology, &map));
        }
        let is_switching = map.moves().hold.is_some();
        context.upstreams.apply(map);
        context.replicas.follow_topology();
        context.services.pubsub.follow_topology();
        context.services.tracker.follow_topology();
        // This makes all blocked clients look again, which a drain would have to wait for.
        if !is_switching {
            context.blocking.follow_topology();
        }
    }
}

/// How often a worker reads the clock. Ages in CLIENT LIST and time-outs of replies have this resolution.
const TICK: Duration = Duration::from_millis(100);

const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
