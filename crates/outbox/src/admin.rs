//! The relay's admin port.
//!
//! | path | answer |
//! |---|---|
//! | `/metrics` | for Prometheus |
//! | `/readyz` | 200 while rows flow, and 503 with the reason while they do not |
//! | `/livez`, `/healthz` | 200; a restart cures nothing that stops a relay |
//!
//! The backlog is read on a connection of its own, so that it stays current while the relay waits for Redis.

use std::fmt::{Display, Write as _};
use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Response, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::database::{Backlog, Database, DatabaseAddress};

/// What a relay says about itself.
#[derive(Default)]
pub(crate) struct Status {
    pub(crate) activity: Activity,
    pub(crate) applied: usize,
    pub(crate) replays: usize,
}

#[derive(Default, PartialEq, Eq)]
pub(crate) enum Activity {
    #[default]
    Starting,
    Running,
    /// For a trouble that may pass.
    Waiting(String),
    /// Until an operator moves the cursor.
    Stopped(String),
}

/// Answers requests until it is dropped.
pub(crate) async fn serve(listener: TcpListener, database: DatabaseAddress, status: watch::Receiver<Status>, lag_max: Duration) {
    let (sampled, backlog) = watch::channel(None);
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        loop {
            // The relay reports what is wrong with the database.
            let _ = sample(&database, &sampled).await;
            sampled.send_replace(None);
            sleep(SAMPLE_INTERVAL).await;
        }
    });
    loop {
        tokio::select! {
            Some(_) = tasks.join_next() => {}
            accepted = listener.accept(), if tasks.len() <= CONNECTIONS_MAX => {
                let Ok((stream, _)) = accepted else {
                    sleep(ACCEPT_PAUSE).await;
                    continue;
                };
                let status = status.clone();
                let backlog = backlog.clone();
                let service = service_fn(move |request| {
                    let response = respond(request.method(), request.uri().path(), &status.borrow(), *backlog.borrow(), lag_max);
                    std::future::ready(Ok::<_, !>(response))
                });
                let connection = http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(stream), service);
                tasks.spawn(async { drop(timeout(REQUEST_TIMEOUT, connection).await) });
            }
        }
    }
}

/// Publishes the backlog until the connection fails.
async fn sample(address: &DatabaseAddress, sampled: &watch::Sender<Option<Backlog>>) -> Result<()> {
    let database = Database::connect(address).await?;
    loop {
        // This fails on a standby, whose backlog is outdated.
        database.state().await?;
        sampled.send_replace(Some(database.backlog().await?));
        sleep(SAMPLE_INTERVAL).await;
    }
}

fn respond(method: &Method, path: &str, status: &Status, backlog: Option<Backlog>, lag_max: Duration) -> Response<Full<Bytes>> {
    let (code, text) = match path {
        _ if method != Method::GET && method != Method::HEAD => (StatusCode::METHOD_NOT_ALLOWED, "use GET\n".to_owned()),
        "/metrics" => (StatusCode::OK, metrics(status, backlog)),
        "/readyz" => readiness(status, backlog, lag_max),
        "/livez" | "/healthz" => (StatusCode::OK, "ok\n".to_owned()),
        _ => (StatusCode::NOT_FOUND, "there are /metrics, /readyz and /livez\n".to_owned()),
    };
    let mut response = Response::new(Full::from(text));
    *response.status_mut() = code;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8"));
    response
}

fn readiness(status: &Status, backlog: Option<Backlog>, lag_max: Duration) -> (StatusCode, String) {
    let is_late = backlog.is_none_or(|backlog| backlog.age_seconds > lag_max.as_secs_f64());
    let (code, activity) = match &status.activity {
        Activity::Running if !is_late => (StatusCode::OK, "running".to_owned()),
        Activity::Running => (StatusCode::SERVICE_UNAVAILABLE, "behind".to_owned()),
        Activity::Starting => (StatusCode::SERVICE_UNAVAILABLE, "starting".to_owned()),
        Activity::Waiting(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("waiting: {reason}")),
        Activity::Stopped(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("stopped: {reason}")),
    };
    let rows = match backlog {
        Some(backlog) => format!("waiting rows: {}, the oldest for {:.1} s", backlog.waiting, backlog.age_seconds),
        None => "the waiting rows cannot be counted".to_owned(),
    };
    (code, format!("{activity}\n{rows}\n"))
}

fn metrics(status: &Status, backlog: Option<Backlog>) -> String {
    let mut text = String::new();
    let mut add = |name: &str, value: &dyn Display, help: &str| {
        let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
        // Writing to a string cannot fail.
        let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} {kind}\n{name} {value}");
    };
    let is_waiting = matches!(status.activity, Activity::Starting | Activity::Waiting(_));
    let is_stopped = matches!(status.activity, Activity::Stopped(_));
    add("weft_outbox_relay_waiting", &u8::from(is_waiting), "1 while a server cannot be reached, or refuses the next row.");
    add("weft_outbox_relay_stopped", &u8::from(is_stopped), "1 while the cursor does not fit the database, and an operator must decide.");
    add("weft_outbox_applied_rows_total", &status.applied, "Rows that this relay has applied.");
    add("weft_outbox_replays_total", &status.replays, "Replays that this relay has started because of --replay.");
    if let Some(backlog) = backlog {
        add("weft_outbox_position", &backlog.applied, "The position of the last row that any relay has applied.");
        add("weft_outbox_waiting_rows", &backlog.waiting, "Committed rows that are not applied yet; an estimate from 10,000 on.");
        add("weft_outbox_oldest_row_seconds", &backlog.age_seconds, "The time since the oldest of them was inserted, or 0.");
        add("weft_outbox_skipped_rows", &backlog.skipped, "Rows that were skipped, and are neither retried nor dismissed.");
        add("weft_outbox_failed_rows", &backlog.failed, "Applied rows with a failed command that are not dismissed.");
        add("weft_outbox_unanswered_rows", &backlog.unanswered, "Kept rows that were applied, but whose replies were lost.");
    }
    text
}

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
const CONNECTIONS_MAX: usize = 32;
