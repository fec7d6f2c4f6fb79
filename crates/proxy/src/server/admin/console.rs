//! The console: a page for operators, and its data as JSON.
//!
//! | path | answer |
//! |---|---|
//! | `/`, `/console.css`, `/console.js` | the page, which is part of the program and loads nothing from elsewhere |
//! | `/console.json` | what the page shows |
//! | `/transactions/<tid>` | GET: the reply to WEFT TXN SHOW; POST: that to WEFT TXN RESOLVE |
//!
//! All figures are those of INFO, `/metrics`, CLIENT LIST and WEFT, under the same names. The page computes rates from two answers.
//! `guard` decides who gets the data.
//!
//! The list has only the transactions that still hold locks. It asks all of their participants. So all pages share one list, and one moment
//! in [`LOOK_SHARE`] is spent on it.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use hyper::{Method, StatusCode};
use serde_json::{Map, Value as Json, json};
use tokio::sync::oneshot;
use tokio::time::timeout;
use weft_doctor::problems::STRAYS;
use weft_metrics::{ONE_IN, Timed};
use weft_redis::resp::{Proto, ReplyWriter, Value};
use weft_routing::slot_map::{Mode, ShardId};
use weft_settings::threshold::Threshold;
use weft_txn::Scope;

use super::guard::{Caller, Refusal};
use super::status::Status;
use super::{exposition, readiness};
use crate::commands::local::weft::Inquiry;
use crate::commands::operator;
use crate::commands::operator::console::{OperatorRefusal, Question, ShardReport};
use crate::commands::operator::sight::Sight;
use crate::server::Shared;

/// A file of the page: its media type and its text.
pub(super) fn file(path: &str) -> Option<(&'static str, &'static str)> {
    Some(match path {
        "/" => ("text/html; charset=utf-8", include_str!("console/page.html")),
        "/console.css" => ("text/css; charset=utf-8", include_str!("console/style.css")),
        "/console.js" => ("text/javascript; charset=utf-8", include_str!("console/script.js")),
        _ => return None,
    })
}

/// What the page may load and do: only its own files and requests, no scripts in texts, no frames around it.
pub(super) const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; \
     base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'";

/// What the requests for the console share.
#[derive(Default)]
pub(super) struct Console {
    look: Mutex<Look>,
    pub(super) status: Status,
}

/// The last look for transactions.
#[derive(Default)]
struct Look {
    is_running: bool,
    /// When it ended, how long it took, and the reply to WEFT TXN LIST.
    last: Option<(Instant, Duration, Json)>,
}

impl Console {
    /// The answer to a request for `path`. `None` if there is nothing.
    pub(super) async fn answer(
        self: &Arc<Self>,
        shared: &Shared,
        caller: Caller<'_>,
        method: &Method,
        path: &str,
    ) -> Option<Result<Json, Refusal>> {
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
            self.look().last = None;
        }
        Some(reply.ok_or_else(|| (StatusCode::SERVICE_UNAVAILABLE, "The shards have not answered in time.".to_owned())))
    }

    async fn overview(self: &Arc<Self>, shared: &Shared, caller: Caller<'_>, sight: &Sight) -> Json {
        self.status.checks.note_view();
        let ((), shards, hot_keys) = tokio::join!(self.look_for_transactions(shared), shards(shared), hot_keys(shared, sight));
        let (identity, snapshot, readiness) = (&shared.identity, shared.metrics.snapshot(), readiness(shared));
        let counters = snapshot.rows().into_iter().map(|(metric, labels, value)| (exposition::name(metric, labels), json!(value)));
        let gauges = exposition::process_gauges(shared, &snapshot).map(|(name, _, value)| (name.to_owned(), json!(value)));
        let latencies = shared.metrics.latencies(Timed::Command).into_iter().map(|(command, latency)| {
            let buckets: Vec<_> = latency.buckets().map(|(bound, count)| json!([bound.as_secs_f64(), count])).collect();
            (command.to_owned(), json!({ "count": latency.count(), "buckets": buckets }))
        });
        let transactions = self.look().last.as_ref().map(|(at, _, list)| json!({ "looked_ms_ago": millis(at.elapsed()), "list": list }));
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
            "logged_in": caller.is_logged_in(),
            "may_resolve": may_resolve.is_ok(),
            "needs_login": may_resolve == Err(OperatorRefusal::NoPasswordSet) && !caller.is_logged_in(),
            "metrics": counters.chain(gauges).collect::<Map<_, _>>(),
            "latencies": latencies.collect::<Map<_, _>>(),
            "cross_shard_calls": shared.metrics.cross_shard_calls(),
            "shards": shards,
            "migration": migration(shared),
            "reshard": reshard(shared, self.status.checks.reshard_percent()),
            "transactions": transactions,
            "scripts": scripts(shared, caller),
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

    /// Lists the transactions, if it is time for that. Waits only for a short time. The list comes with a later answer then.
    async fn look_for_transactions(self: &Arc<Self>, shared: &Shared) {
        {
            let mut look = self.look();
            let is_recent =
                |(at, took, _): &(Instant, Duration, Json)| at.elapsed() < (*took * LOOK_SHARE).clamp(LOOK_PAUSE_MIN, LOOK_PAUSE_MAX);
            if look.is_running || look.last.as_ref().is_some_and(is_recent) {
                return;
            }
            look.is_running = true;
        }
        let (this, shared) = (Arc::clone(self), shared.clone());
        let looking = tokio::spawn(async move {
            let begun = Instant::now();
            let inquiry = Inquiry::List { scope: Scope::Prepared, count: TRANSACTIONS_LISTED, least_age: AGE_MIN };
            // All users share the list, so it names no key.
            let list = ask(&shared, inquiry, Sight::default()).await;
            *this.look() = Look { is_running: false, last: list.map(|list| (Instant::now(), begun.elapsed(), list)) };
        });
        let _ = timeout(LOOK_WAIT.duration(), looking).await;
    }

    fn look(&self) -> MutexGuard<'_, Look> {
        self.look.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The reply to a WEFT TXN. `None` if the worker does not answer in time.
async fn ask(shared: &Shared, inquiry: Inquiry, sight: Sight) -> Option<Json> {
    let (answer, answered) = oneshot::channel();
    shared.questions.try_send(Question::Transactions(inquiry, sight, answer)).ok()?;
    let reply = timeout(ANSWER_TIME_MAX, answered).await.ok()?.ok()?;
    Value::parse(&reply).ok().map(|reply| of_reply(&reply))
}

/// How far the reshard is, if one is under way. Only its running command knows the `percent`.
fn reshard(shared: &Shared, percent: Option<u8>) -> Option<Json> {
    let layout = shared.topology.register()?.layout();
    let keys = layout.reshard.as_ref()?.keys;
    Some(json!({ "percent": percent, "keys": keys }))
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
    let (sight, mut out) = (caller.has_rights(shared, &[&["WEFT", "SCRIPTS"]], false).ok()?, Vec::new());
    shared.scripts.usages.write(
        &mut ReplyWriter::new(&mut out, Proto::Resp3),
        shared.topology.current().mode(),
        sight.has_keys_of_scripts(),
    );
    Value::parse(&out.into()).ok().map(|reply| of_reply(&reply))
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
const KEYS_SHOWN: usize = 10;
const TRANSACTIONS_LISTED: usize = 100;

/// Younger transactions are many, and end by themselves.
const AGE_MIN: Duration = Duration::from_secs(1);

/// One part in so many of the time is spent on looking for transactions.
const LOOK_SHARE: u32 = 20;
const LOOK_PAUSE_MIN: Duration = Duration::from_secs(2);
/// A look also takes long when a shard has just frozen. Then the next one is needed most.
const LOOK_PAUSE_MAX: Duration = Duration::from_secs(10);

/// How long an answer waits for the list.
const LOOK_WAIT: Threshold = Threshold::from_millis(500);

/// Longer than a shard may take, so that the others' reports come.
const REPORTS_TIME_MAX: Duration = Duration::from_millis(1500);

/// Longer than a search through all shards may take.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(30);
