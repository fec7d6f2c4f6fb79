//! The console: a page for operators, and its data as JSON.
//!
//! | path | answer |
//! |---|---|
//! | `/`, `/console.css`, `/console/*.js` | the page, which is part of the program and loads nothing from elsewhere |
//! | `/console.json` | what the page shows |
//! | `/transactions/<tid>` | GET: the reply to WEFT TXN SHOW; POST: that to WEFT TXN RESOLVE |
//!
//! All figures are those of INFO, `/metrics`, CLIENT LIST and WEFT, under the same names. The page computes rates from two answers.
//! `guard` decides who gets the data.
//!
//! The list has only the transactions that still hold locks. It asks all of their participants, so all pages [share](look) one list. They
//! also share the owners of the keys for which requests wait.

mod look;
mod reshard;

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use hyper::{Method, StatusCode};
use serde_json::{Map, Value as Json, json};
use tokio::sync::oneshot;
use tokio::time::timeout;
use weft_doctor::problems::STRAYS;
use weft_metrics::{ONE_IN, Ranking, Timed};
use weft_redis::resp::{Proto, ReplyWriter, Value};
use weft_routing::slot_map::{Mode, ShardId};
use weft_shards::topology::Silence;
use weft_txn::Scope;

use self::look::Look;
use self::reshard::ReshardHistory;
use super::guard::{Caller, Refusal};
use super::status::Status;
use super::{exposition, readiness};
use crate::commands::local::weft::Inquiry;
use crate::commands::operator;
use crate::commands::operator::console::{LockedKey, OperatorRefusal, Question, ShardReport};
use crate::commands::operator::owners::OwnerView;
use crate::commands::operator::sight::Sight;
use crate::server::Shared;
use crate::window;

/// A file of the page: its media type and its text.
pub(super) fn file(path: &str) -> Option<(&'static str, &'static str)> {
    Some(match path {
        "/" => ("text/html; charset=utf-8", include_str!("console/page.html")),
        "/console.css" => ("text/css; charset=utf-8", include_str!("console/style.css")),
        "/console/main.js" => (SCRIPT, include_str!("console/main.js")),
        "/console/state.js" => (SCRIPT, include_str!("console/state.js")),
        "/console/api.js" => (SCRIPT, include_str!("console/api.js")),
        "/console/render.js" => (SCRIPT, include_str!("console/render.js")),
        "/console/rates.js" => (SCRIPT, include_str!("console/rates.js")),
        "/console/text.js" => (SCRIPT, include_str!("console/text.js")),
        "/console/dom.js" => (SCRIPT, include_str!("console/dom.js")),
        "/console/status.js" => (SCRIPT, include_str!("console/status.js")),
        "/console/traffic.js" => (SCRIPT, include_str!("console/traffic.js")),
        "/console/shards.js" => (SCRIPT, include_str!("console/shards.js")),
        "/console/jobs.js" => (SCRIPT, include_str!("console/jobs.js")),
        "/console/waits.js" => (SCRIPT, include_str!("console/waits.js")),
        "/console/transactions.js" => (SCRIPT, include_str!("console/transactions.js")),
        "/console/keys.js" => (SCRIPT, include_str!("console/keys.js")),
        "/console/scripts.js" => (SCRIPT, include_str!("console/scripts.js")),
        "/console/clients.js" => (SCRIPT, include_str!("console/clients.js")),
        "/console/login.js" => (SCRIPT, include_str!("console/login.js")),
        _ => return None,
    })
}

const SCRIPT: &str = "text/javascript; charset=utf-8";

/// What the page may load and do: only its own files and requests, no scripts in texts, no frames around it.
pub(super) const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; \
     base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'";

/// What the requests for the console share.
#[derive(Default)]
pub(super) struct Console {
    /// The reply to WEFT TXN LIST.
    transactions: Look<Json>,
    locks: Look<Vec<LockedKey>>,
    history: Mutex<History>,
    pub(super) status: Status,
}

/// What a page that has just been opened cannot know.
#[derive(Default)]
struct History {
    /// The [`calls`] during the last half minute, the oldest first.
    calls: VecDeque<Json>,
    reshard: ReshardHistory,
}

impl Console {
    /// Keeps the history and the status up to date. It never returns.
    pub(super) async fn follow(&self, shared: &Shared) {
        let record = async {
            loop {
                self.note_calls(shared);
                for _ in 0..CALLS_INTERVAL_S {
                    self.note_reshard(shared);
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
            }
        };
        tokio::join!(record, self.status.follow(shared));
    }

    /// The answer to a request for `path`. `None` if there is nothing.
    pub(super) async fn answer(&self, shared: &Shared, caller: Caller<'_>, method: &Method, path: &str) -> Option<Result<Json, Refusal>> {
        let Some(tid) = path.strip_prefix("/transactions/") else {
            return match path {
                "/console.json" if method != Method::POST => Some(match caller.may_see(shared, SEEN) {
                    Ok(sight) => Ok(self.overview(shared, caller, &sight).await),
                    Err(refusal) => Err(refusal),
                }),
                _ => None,
            };
        };
        let changes = method == Method::POST;
        let allowed = if changes { caller.may_change(shared, &["WEFT", "TXN", "RESOLVE", tid]) } else { caller.may_see(shared, SEEN) };
        let sight = match allowed {
            Ok(sight) => sight,
            Err(refusal) => return Some(Err(refusal)),
        };
        let Ok(tid) = tid.parse() else { return Some(Err((StatusCode::BAD_REQUEST, "That is not the id of a transaction.".to_owned()))) };
        let reply = ask(shared, if changes { Inquiry::Resolve(tid) } else { Inquiry::Show(tid) }, sight).await;
        if changes {
            // The next list is to show the result.
            self.transactions.forget();
            self.locks.forget();
        }
        Some(reply.ok_or_else(|| (StatusCode::SERVICE_UNAVAILABLE, "The shards have not answered in time.".to_owned())))
    }

    async fn overview(&self, shared: &Shared, caller: Caller<'_>, sight: &Sight) -> Json {
        self.status.checks.note_view();
        let view = OwnerView { sight, scripts: &shared.scripts };
        let (transactions, locks, shards, hot_keys) =
            tokio::join!(self.transactions(shared), self.locks(shared, view), shards(shared), hot_keys(shared, sight));
        self.note_reshard(shared);
        let (identity, snapshot, readiness) = (&shared.identity, shared.metrics.snapshot(), readiness(shared));
        let counters = snapshot.rows().into_iter().map(|(metric, labels, value)| (exposition::name(metric, labels), json!(value)));
        let gauges = exposition::process_gauges(shared, &snapshot).map(|(name, _, value)| (name.to_owned(), json!(value)));
        let mut waiting = shared.long_requests.running();
        waiting.truncate(REQUESTS_SHOWN);
        let scripts = scripts(shared, caller);
        let calls = calls(shared);
        let history = self.history();
        let may_resolve = caller.has_rights(shared, &[&["WEFT", "TXN", "RESOLVE", "0"]], true).map(drop);
        json!({
            "version": env!("CARGO_PKG_VERSION"),
            "run_id": identity.run_id,
            "proxy_id": identity.proxy_id.to_string(),
            "host": identity.host,
            "address": shared.config.listen.names(),
            "uptime_ms": millis(identity.started.elapsed()),
            "ready": readiness.is_ok(),
            "readiness": readiness.unwrap_or_else(|reason| reason),
            "problems": self.problems(shared, sight),
            "logged_in": caller.is_logged_in() && caller.has_rights(shared, &[], true).is_ok(),
            "may_resolve": may_resolve.is_ok(),
            "needs_login": may_resolve == Err(OperatorRefusal::NoPasswordSet),
            "metrics": counters.chain(gauges).collect::<Map<_, _>>(),
            "latencies": calls["latencies"],
            "cross_shard_calls": calls["cross_shard_calls"],
            "slowest_ms": shared.slow_log.slowest_within(SLOWEST_PERIOD).map(millis),
            "earlier": history.calls.front(),
            "shards": shards,
            "migration": migration(shared),
            "reshard": history.reshard.running(self.status.checks.reshard_percent(), Instant::now()),
            "last_reshard": history.reshard.ended(Instant::now()),
            "waiting": written(|reply| view.clients(reply, &waiting)),
            "locks": locks,
            "transactions": transactions,
            "script_details": scripts.as_ref().map(|scripts| script_details(shared, view, scripts)),
            "scripts": scripts,
            "clients": operator::console::clients(&shared.registry, CLIENTS_SHOWN).into_iter().map(|fields| {
                fields.into_iter().map(|(name, value)| (name, value.into())).collect::<Map<_, _>>()
            }).collect::<Vec<_>>(),
            "hot_keys": hot_keys,
        })
    }

    /// The findings as `weft doctor --json` prints them, each with the summary and the kind of its problem.
    fn problems(&self, shared: &Shared, sight: &Sight) -> Vec<Json> {
        let mut entries = Vec::new();
        for (problem, finding) in self.status.findings(shared) {
            let mut entry = json!(finding);
            entry["summary"] = problem.summary.into();
            entry["kind"] = problem.kind.label().into();
            // This check names a key as an example.
            if problem.check == STRAYS.check && !sight.has_all_keys() {
                entry["problem"] = problem.summary.into();
            }
            entries.push(entry);
        }
        entries
    }

    /// The transactions that have held locks for a while.
    async fn transactions(&self, shared: &Shared) -> Option<Json> {
        let shared = shared.clone();
        let inquiry = Inquiry::List { scope: Scope::Prepared, count: TRANSACTIONS_LISTED, least_age: AGE_MIN };
        // All users share the list, so it names no key.
        let (age, list) = self.transactions.renew(LIST_PAUSE_MAX, async move { ask(&shared, inquiry, Sight::default()).await }).await?;
        Some(json!({ "looked_ms_ago": millis(age), "list": *list }))
    }

    /// The locked ones among the keys for which requests wait, each with its reply to WEFT TXN LOCKS.
    async fn locks(&self, shared: &Shared, view: OwnerView<'_>) -> Option<Json> {
        let (age, locked) = self.locks.renew(LOCKS_PAUSE_MAX, ask_for_locks(shared.clone())).await?;
        let visible = locked.iter().filter(|locked| view.sight.has_key(&locked.key, Some(locked.db)));
        let keys = Vec::from_iter(visible.map(
            |locked| json!({ "key": text(&locked.key), "db": locked.db, "owners": written(|reply| view.locks(reply, &locked.owners)) }),
        ));
        Some(json!({ "looked_ms_ago": millis(age), "hidden": locked.len() - keys.len(), "keys": keys }))
    }

    fn note_calls(&self, shared: &Shared) {
        let recorded = &mut self.history().calls;
        recorded.push_back(calls(shared));
        if recorded.len() > CALLS_KEPT {
            recorded.pop_front();
        }
    }

    fn note_reshard(&self, shared: &Shared) {
        if let Some(register) = shared.topology.register() {
            self.history().reshard.note(&register.layout(), self.status.checks.reshard_percent(), Instant::now());
        }
    }

    fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The calls of each command since the start: their sampled durations, and how many have crossed shards.
fn calls(shared: &Shared) -> Json {
    let latencies = shared.metrics.latencies(Timed::Command).into_iter().map(|(command, latency)| {
        let buckets: Vec<_> = latency.buckets().map(|(bound, count)| json!([bound.as_secs_f64(), count])).collect();
        (command.to_owned(), json!({ "count": latency.count(), "buckets": buckets }))
    });
    json!({
        "uptime_ms": millis(shared.identity.started.elapsed()),
        "latencies": latencies.collect::<Map<_, _>>(),
        "cross_shard_calls": shared.metrics.cross_shard_calls(),
    })
}

/// Asks who locks the keys for which requests have waited longest, and those of the requests that take long now.
async fn ask_for_locks(shared: Shared) -> Option<Vec<LockedKey>> {
    let metrics = Arc::clone(&shared.metrics);
    let is_exact = |key: &weft_metrics::HotKey| !key.is_pattern && !key.may_be_cut();
    let hot = tokio::task::spawn_blocking(move || metrics.hot_keys().top(Ranking::LockWaits, LOCKS_ASKED / 2, is_exact)).await.ok()?;
    // A hot key has no database.
    let db = shared.config.topology.default_database();
    let mut keys = Vec::from_iter(hot.into_iter().map(|key| (db, Bytes::from(key.name))));
    for request in shared.long_requests.running() {
        for name in request.keys() {
            let key = (request.db, name);
            if keys.len() < LOCKS_ASKED && !keys.contains(&key) {
                keys.push(key);
            }
        }
    }
    let (answer, answered) = oneshot::channel();
    shared.questions.try_send(Question::Locks(keys, answer)).ok()?;
    timeout(ANSWER_TIME_MAX, answered).await.ok()?.ok()
}

/// The reply to a WEFT TXN. `None` if the worker does not answer in time.
async fn ask(shared: &Shared, inquiry: Inquiry, sight: Sight) -> Option<Json> {
    let (answer, answered) = oneshot::channel();
    shared.questions.try_send(Question::Transactions(inquiry, sight, answer)).ok()?;
    let reply = timeout(ANSWER_TIME_MAX, answered).await.ok()?.ok()?;
    Value::parse(&reply).ok().map(|reply| of_reply(&reply))
}

/// Where the migration stands, if one is under way.
fn migration(shared: &Shared) -> Option<Json> {
    let (layout, now_ms) = (shared.topology.register()?.layout(), millis(std::time::UNIX_EPOCH.elapsed().ok()?));
    let migration = layout.migration.as_ref()?;
    let is_running = migration.is_heard(now_ms);
    Some(json!({
        "switched": migration.is_switched,
        "running": is_running,
        "bypassed": migration.bypassed,
        "lines": layout.migration_text(is_running),
    }))
}

/// The reply to WEFT HOTKEYS. `noted` and `count` give its requests as numbers of samples.
async fn hot_keys(shared: &Shared, sight: &Sight) -> Option<Json> {
    let reply = operator::hot_keys::reply(&shared.metrics, sight.clone(), KEYS_SHOWN, Proto::Resp3).await;
    let mut lists = of_reply(&Value::parse(&reply).ok()?);
    lists["noted"] = (lists["requests"].as_u64()? / ONE_IN).into();
    lists["restricted"] = (!sight.has_all_keys()).into();
    for key in lists["keys"].as_array_mut()? {
        key["count"] = (key["requests"].as_u64()? / ONE_IN).into();
    }
    Some(lists)
}

/// The reply to WEFT SCRIPTS. `None` if `caller` may not run that.
fn scripts(shared: &Shared, caller: Caller<'_>) -> Option<Json> {
    let sight = caller.has_rights(shared, &[&["WEFT", "SCRIPTS"]], false).ok()?;
    written(|reply| shared.scripts.usages.write(reply, shared.topology.current().mode(), sight.has_keys_of_scripts()))
}

/// For each of `scripts`, by its name: its first line, and its slowest call in the slow log.
fn script_details(shared: &Shared, view: OwnerView<'_>, scripts: &Json) -> Map<String, Json> {
    let mut details = Map::new();
    for name in scripts.as_array().into_iter().flatten().filter_map(|script| script["script"].as_str()) {
        let slowest = shared.slow_log.slowest_call(name).filter(|_| view.sight.may_run(&["SLOWLOG", "GET"]));
        let slowest =
            slowest.map(|call| json!({ "took_ms": millis(call.took), "ms_ago": millis(call.ended.elapsed()), "caller": call.caller }));
        details.insert(name.to_owned(), json!({ "first_line": view.first_line(name), "slowest": slowest }));
    }
    details
}

/// All shards: what weft knows of each, and what it says itself.
async fn shards(shared: &Shared) -> Vec<Json> {
    let (answer, answered) = oneshot::channel();
    let reports = match shared.questions.try_send(Question::Shards(answer)) {
        Ok(()) => timeout(REPORTS_TIME_MAX, answered).await.ok().and_then(Result::ok).unwrap_or_default(),
        Err(_) => Vec::new(),
    };
    let (map, silent) = (shared.topology.current(), shared.topology.silent());
    let counted = shared.metrics.shards();
    let shard = |id: ShardId| {
        let (shard, report) = (map.shard(id)?, reports.get(map.position(id)?).and_then(Option::as_ref));
        let figure = |name: &str| report.and_then(|report: &ShardReport| report.info.get(name)?.parse::<u64>().ok());
        let replicas = match map.mode() {
            Mode::Cluster => shard.replicas.iter().map(ToString::to_string).collect(),
            Mode::Static => report.map(|report| report.replicas.clone()).unwrap_or_default(),
        };
        Some(json!({
            "name": shard.name,
            "address": shard.address.to_string(),
            "replicas": replicas,
            "unprotected": shared.topology.replication().is_unprotected(&shard.address),
            "slots": map.ranges(id).iter().map(|range| [*range.start(), *range.end()]).collect::<Vec<_>>(),
            "up": !silent.contains(&shard.address),
            "busy": shared.topology.silence(&shard.address) == Some(Silence::Busy),
            "health": shared.metrics.health(&shard.name).label(),
            "requests": counted.get(&shard.name).map_or(0, |counted| counted.requests),
            "latency_us": report.map(|report| u64::try_from(report.latency.as_micros()).unwrap_or(u64::MAX)),
            "used_memory": figure("used_memory"),
            "maxmemory": figure("maxmemory"),
            "instantaneous_ops_per_sec": figure("instantaneous_ops_per_sec"),
        }))
    };
    map.ids().filter_map(shard).collect()
}

/// The reply that `write` produces, as JSON.
fn written(write: impl FnOnce(&mut ReplyWriter<'_>)) -> Option<Json> {
    Value::parse(&window::written(Proto::Resp3, write)).ok().map(|reply| of_reply(&reply))
}

/// A reply as JSON.
fn of_reply(reply: &Value) -> Json {
    match reply {
        Value::Simple(bytes) | Value::Bulk(bytes) | Value::BigNumber(bytes) | Value::Verbatim(bytes) | Value::Error(bytes) => {
            text(bytes).into()
        }
        Value::Integer(number) => (*number).into(),
        Value::Double(number) => (*number).into(),
        Value::Boolean(value) => (*value).into(),
        Value::Null => Json::Null,
        Value::Array(items) | Value::Set(items) | Value::Push(items) => items.iter().map(of_reply).collect(),
        Value::Map(pairs) => {
            let name = |name: &Value| name.text().map(|name| text(name)).unwrap_or_default();
            pairs.iter().map(|(key, value)| (name(key), of_reply(value))).collect::<Map<_, _>>().into()
        }
    }
}

/// `bytes` as text. What is no text is escaped.
fn text(bytes: &[u8]) -> String {
    std::str::from_utf8(bytes).map_or_else(|_| bytes.escape_ascii().to_string(), str::to_owned)
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// The commands that tell clients what the console shows.
const SEEN: &[&[&str]] = &[&["INFO"], &["CLIENT", "LIST"], &["WEFT", "TXN", "LIST"]];

const CLIENTS_SHOWN: usize = 100;
const REQUESTS_SHOWN: usize = 20;
/// Each key that is locked costs its shard a CLIENT LIST or two.
const LOCKS_ASKED: usize = 6;

/// A look also takes long when a shard has just frozen. Then the next one is needed most, and that at a few locks costs little.
const LIST_PAUSE_MAX: Duration = Duration::from_secs(10);
const LOCKS_PAUSE_MAX: Duration = Duration::from_secs(2);
const KEYS_SHOWN: usize = 10;
const TRANSACTIONS_LISTED: usize = 100;

/// Younger transactions are many, and end by themselves.
const AGE_MIN: Duration = Duration::from_secs(1);

/// The calls are recorded so often, and so many records make half a minute.
const CALLS_INTERVAL_S: u64 = 5;
const CALLS_KEPT: usize = 7;
const SLOWEST_PERIOD: Duration = Duration::from_secs(30);

/// Longer than a shard may take, so that the others' reports come.
const REPORTS_TIME_MAX: Duration = Duration::from_millis(1500);

/// Longer than a search through all shards may take.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(30);
