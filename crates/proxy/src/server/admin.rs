//! The admin port: metrics for Prometheus, and probes for the service that starts and stops weft.
//!
//! | path | answer |
//! |---|---|
//! | `/metrics` | all counters, in Prometheus's text format |
//! | `/livez`, `/healthz` | 200 while weft starts, and while every worker runs; a process that fails this has to be restarted |
//! | `/readyz` | 200 while weft can serve clients, 503 with the reason while it cannot |
//! | `/` | the console, a page for operators; see [`console`] |
//!
//! It speaks HTTP. Only the console's data names keys and clients, and only the console can change something; [`guard`] says for whom. The
//! port is served on the control plane's thread, so it answers before there are workers, while they are busy, and while weft drains.

mod checks;
mod console;
mod exposition;
mod guard;
mod status;

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::future::join;
use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::header::{
    ALLOW, CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderName, HeaderValue, REFERRER_POLICY, WWW_AUTHENTICATE,
    X_CONTENT_TYPE_OPTIONS,
};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, watch};
use tokio::task::{JoinHandle, JoinSet};
use weft_metrics::Health;
use weft_routing::slot_map::{Mode, Shard};
use weft_shards::topology::{Silence, is_cluster_down};

use self::console::Console;
use self::guard::Caller;
use super::sockets::ListeningSockets;
use super::{Shared, Stop};

/// The admin port. Once it is open, it answers until it is dropped.
pub(super) struct AdminPort {
    stage: watch::Sender<Stage>,
    is_replaced: watch::Sender<bool>,
    task: Option<JoinHandle<()>>,
    console: Arc<Console>,
}

/// Where the process is in its life.
#[derive(Clone)]
pub(super) enum Stage {
    /// It has no workers yet. The text says what it waits for.
    Starting(String),
    Serving(Arc<Shared>),
    /// It has got the signal to stop, and serves on for `shutdown_delay_ms`.
    Stopping(Arc<Shared>),
}

impl AdminPort {
    /// A port that is not open yet, of a process that waits for `awaited`.
    pub(super) fn new(awaited: String) -> Self {
        Self {
            stage: watch::Sender::new(Stage::Starting(awaited)),
            is_replaced: watch::Sender::new(false),
            task: None,
            console: Arc::default(),
        }
    }

    /// Listens on `address`, unless there is none or the port is open already.
    ///
    /// # Errors
    /// The address is in use, or not this machine's.
    pub(super) fn open(&mut self, address: Option<SocketAddr>, sockets: &mut ListeningSockets) -> Result<()> {
        let (Some(address), None) = (address, &self.task) else { return Ok(()) };
        let failed = || format!("cannot listen on {address} (`admin`)");
        let socket = sockets.ip(address, 1, false).with_context(failed)?.swap_remove(0);
        let listener = TcpListener::from_std(socket.into()).with_context(failed)?;
        self.task = Some(tokio::spawn(serve(listener, Arc::clone(&self.console), self.stage.subscribe(), self.is_replaced.subscribe())));
        Ok(())
    }

    /// Answers by `stage` from now on, also on open connections.
    pub(super) fn enter(&self, stage: Stage) {
        self.stage.send_replace(stage);
    }

    /// Looks for problems, if the port is open to report them. It never returns.
    pub(super) async fn follow_problems(&self, shared: &Shared) {
        if self.task.is_some() {
            self.console.follow(shared).await;
        }
        std::future::pending().await
    }

    /// Leaves new connections to the weft that has taken over. The task ends when it has answered those that it has.
    pub(super) fn give_way(&mut self) -> Option<JoinHandle<()>> {
        self.is_replaced.send_replace(true);
        self.task.take()
    }
}

/// Answers requests until it is dropped, or another weft has taken over. Then it returns when the connections that it has are answered.
async fn serve(listener: TcpListener, console: Arc<Console>, stage: watch::Receiver<Stage>, mut is_replaced: watch::Receiver<bool>) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            _ = is_replaced.changed() => break,
            Some(_) = connections.join_next() => {}
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                Ok((stream, peer)) => {
                    connections.spawn(serve_connection(stream, peer, stage.clone(), Arc::clone(&console), is_replaced.clone()));
                }
                Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
            },
        }
    }
    drop(listener);
    while connections.join_next().await.is_some() {}
}

async fn serve_connection(
    stream: TcpStream,
    peer: SocketAddr,
    stage: watch::Receiver<Stage>,
    console: Arc<Console>,
    mut is_replaced: watch::Receiver<bool>,
) {
    let asked = Notify::new();
    let service = service_fn(async |request: Request<Incoming>| {
        asked.notify_one();
        let caller = Caller { headers: request.headers(), peer: peer.into() };
        let current = Stage::clone(&stage.borrow());
        Ok::<_, !>(answer(&current, &console, caller, request.method(), request.uri().path()).await)
    });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT).max_buf_size(REQUEST_BYTES_MAX);
    let mut connection = pin!(http.serve_connection(TokioIo::new(stream), service));
    // A client that breaks off, or sends something else than HTTP, has no one to be told.
    tokio::select! {
        _ = &mut connection => return,
        // A probe does not try again, so its first request is answered in any case.
        _ = join(is_replaced.changed(), asked.notified()) => connection.as_mut().graceful_shutdown(),
    }
    let _ = connection.await;
}

async fn answer(stage: &Stage, console: &Console, caller: Caller<'_>, method: &Method, path: &str) -> Response<Full<Bytes>> {
    let changes = method == Method::POST && path.starts_with(CHANGEABLE);
    let (status, kind, text) = match (path, stage) {
        _ if ![Method::GET, Method::HEAD].contains(method) && !changes => {
            (StatusCode::METHOD_NOT_ALLOWED, TEXT, "only GET and HEAD\n".to_owned())
        }
        ("/livez" | "/healthz", Stage::Starting(_)) => probe(Ok("alive".to_owned())),
        _ if let Some((kind, text)) = console::file(path) => (StatusCode::OK, kind, text.to_owned()),
        ("/console.json", Stage::Starting(awaited)) => {
            let answer = serde_json::json!({ "error": format!("starting: waiting for {awaited}"), "awaited": awaited });
            (StatusCode::SERVICE_UNAVAILABLE, JSON, answer.to_string())
        }
        (_, Stage::Starting(awaited)) => probe(Err(format!("starting: waiting for {awaited}"))),
        ("/readyz", Stage::Stopping(shared)) if is_accepting(shared) => {
            probe(Err("stopping: clients are served until `shutdown_delay_ms` has passed".to_owned()))
        }
        (_, Stage::Serving(shared) | Stage::Stopping(shared)) => match path {
            "/metrics" => {
                console.status.checks.note_scrape();
                (StatusCode::OK, exposition::CONTENT_TYPE, exposition::text(shared, &console.status))
            }
            "/livez" | "/healthz" => probe(liveness(shared)),
            "/readyz" => probe(readiness(shared)),
            _ => match console.answer(shared, caller, method, path).await {
                Some(Ok(data)) => (StatusCode::OK, JSON, data.to_string()),
                Some(Err((status, reason))) => (status, JSON, serde_json::json!({ "error": reason }).to_string()),
                None => (StatusCode::NOT_FOUND, TEXT, "there are /, /metrics, /livez and /readyz\n".to_owned()),
            },
        },
    };
    let mut response = Response::new(Full::from(text));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.extend(HEADERS.map(|(name, value)| (name, HeaderValue::from_static(value))));
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    match status {
        StatusCode::METHOD_NOT_ALLOWED => drop(headers.insert(ALLOW, HeaderValue::from_static("GET, HEAD"))),
        // Browsers do not know this scheme, so they leave it to the page to ask for the password.
        StatusCode::UNAUTHORIZED => drop(headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static("x-basic realm=\"weft\""))),
        _ => {}
    }
    response
}

fn probe(result: Result<String, String>) -> (StatusCode, &'static str, String) {
    match result {
        Ok(text) => (StatusCode::OK, TEXT, text + "\n"),
        Err(reason) => (StatusCode::SERVICE_UNAVAILABLE, TEXT, reason + "\n"),
    }
}

fn is_accepting(shared: &Shared) -> bool {
    *shared.stop.borrow() == Stop::No
}

/// Whether every worker has shown a sign of life of late.
fn liveness(shared: &Shared) -> Result<String, String> {
    match shared.pulses.iter().position(|pulse| pulse.age() > PULSE_AGE_MAX) {
        None => Ok("alive".to_owned()),
        Some(worker) => Err(format!("worker {worker} has not run for {} s", shared.pulses[worker].age().as_secs())),
    }
}

/// Whether weft can serve clients. It can while any shard serves keys: if one shard that many proxies share made all of them unready, the
/// other shards' keys would be lost as well.
fn readiness(shared: &Shared) -> Result<String, String> {
    // After a hand-over, another weft accepts clients.
    if *shared.stop.borrow() > Stop::HandedOver {
        return Err("stopping: no new clients are accepted".to_owned());
    }
    if let Some(finding) = weft_doctor::fatal(shared.config, &shared.topology) {
        return Err(finding.to_string());
    }
    let (map, silent) = (shared.topology.current(), shared.topology.silent());
    if let Some(bar) = map.moves().bar() {
        return Err(bar.to_owned());
    }
    let facts = shared.topology.facts();
    let is_loading = |shard: &Shard| !silent.contains(&shard.address) && facts.get(&shard.address).is_some_and(|facts| facts.is_loading);
    let lines = |shard: &Shard| {
        let state = match shared.metrics.health(&shard.name) {
            _ if is_loading(shard) => Some("is loading its data"),
            Health::Healthy => None,
            Health::Unable => Some("is unable to commit"),
            Health::Refused => Some("has refused a connection"),
            Health::Silent => Some("is silent"),
        };
        let states = shared.topology.silence(&shard.address).map(describe_silence).into_iter().chain(state);
        states.map(|state| format!("\nshard {} at {} {state}", shard.name, shard.address)).collect::<String>()
    };
    let lines: String = map.shards().iter().map(lines).collect();
    // The breakers would make weft unready during a long command at its only shard.
    if map.shards().iter().all(|shard| silent.contains(&shard.address)) {
        return Err(format!("no shard answers{lines}"));
    }
    if map.shards().iter().all(|shard| silent.contains(&shard.address) || is_loading(shard)) {
        return Err(format!("no shard serves keys{lines}"));
    }
    if map.mode() == Mode::Cluster && map.covered() == 0 {
        return Err(format!("no node of the cluster has slots{lines}"));
    }
    if map.mode() == Mode::Cluster && is_cluster_down(&facts, &silent) {
        return Err(format!("the cluster is down{lines}"));
    }
    Ok(format!("ready{lines}"))
}

fn describe_silence(silence: Silence) -> &'static str {
    if silence == Silence::Busy { "is busy with a script" } else { "does not answer" }
}

const TEXT: &str = "text/plain; charset=utf-8";
const JSON: &str = "application/json";

/// The headers of every answer. They keep browsers from storing it, from showing it in other sites' pages, and from running what it contains.
const HEADERS: [(HeaderName, &str); 5] = [
    (CACHE_CONTROL, "no-store"),
    (CONTENT_SECURITY_POLICY, console::CONTENT_SECURITY_POLICY),
    (X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (REFERRER_POLICY, "no-referrer"),
    (HeaderName::from_static("cross-origin-resource-policy"), "same-origin"),
];

/// The beginning of the only paths that take a POST.
const CHANGEABLE: &str = "/transactions/";

/// Prometheus and a few probes need less.
const CONNECTIONS_MAX: usize = 64;

/// How long a request's head may take, and how long a connection may be idle.
const HEADER_TIMEOUT: Duration = Duration::from_secs(90);

const REQUEST_BYTES_MAX: usize = 16 * 1024;

/// Before the next attempt when no connection can be accepted: the process may have run out of descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Workers run several times a second. A command that keeps one busy for so long is a fault.
const PULSE_AGE_MAX: Duration = Duration::from_secs(30);
