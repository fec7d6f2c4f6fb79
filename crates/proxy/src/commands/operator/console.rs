//! What the console at the admin port asks about clients and transactions, and which users may ask.
//!
//! The admin port has no connections to the shards. So a worker answers the questions that need one, with the replies that clients get.

use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use futures::future::join_all;
use futures::{StreamExt as _, stream};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use weft_metrics::Losses;
use weft_redis::acl::{self, Entry, Reason};
use weft_redis::command;
use weft_redis::resp::{Info, Proto, ReplyWriter, Request, Value};
use weft_routing::slot_map::ShardId;
use weft_shards::topology::Report;

use super::OperatorCommands;
use super::owners::Owner;
use super::sight::Sight;
use crate::clients::long_requests::LongRequest;
use crate::clients::registry::ClientRegistry;
use crate::clients::users::Users;
use crate::commands::local::weft::Inquiry;

/// A question to a worker, and where the answer goes.
#[derive(Debug)]
pub(crate) enum Question {
    /// What the shards say about themselves, in their order. `None` for one that does not answer soon.
    Shards(oneshot::Sender<Vec<Option<ShardReport>>>),
    /// The losses that are noted at the shards.
    Losses(oneshot::Sender<Losses>),
    /// The reply to a WEFT TXN, in RESP3.
    Transactions(Inquiry, Sight, oneshot::Sender<Bytes>),
    /// Which of these keys, each with its database, are locked, and by whom. It adds a key of each script that may be blocking a shard.
    Locks(Vec<(u32, Bytes)>, oneshot::Sender<Vec<LockedKey>>),
}

/// A key, and the transactions that lock it.
#[derive(Debug)]
pub(crate) struct LockedKey {
    pub(crate) db: u32,
    pub(crate) key: Bytes,
    pub(crate) owners: Vec<Owner>,
}

/// What a shard says about itself.
#[derive(Clone, Debug)]
pub(crate) struct ShardReport {
    /// How long a PING took, from this worker and back.
    pub(crate) latency: Duration,
    /// Fields of the shard's INFO, by their names.
    pub(crate) info: BTreeMap<String, String>,
    /// The addresses of its connected replicas, as it knows them.
    pub(crate) replicas: Vec<String>,
}

/// Answers questions as long as the process runs.
pub(crate) async fn answer_questions(operator: &OperatorCommands, questions: Option<mpsc::Receiver<Question>>) {
    if let Some(mut questions) = questions {
        let questions = stream::poll_fn(|cx| questions.poll_recv(cx));
        questions.for_each_concurrent(QUESTIONS_AT_ONCE, |question| operator.answer_question(question)).await;
    }
    std::future::pending().await
}

impl OperatorCommands {
    async fn answer_question(&self, question: Question) {
        // If the receiver is gone, nothing is left to do.
        match question {
            Question::Shards(answer) => {
                let reports = self.engine.shards.upstreams.map().ids().map(|shard| timeout(REPORT_TIME_MAX, self.report(shard)));
                let reports = join_all(reports).await.into_iter().map(|report| report.ok().flatten());
                let _ = answer.send(reports.collect());
            }
            Question::Losses(answer) => {
                let _ = answer.send(self.engine.recovery.operator.losses().await);
            }
            Question::Locks(keys, answer) => {
                let _ = answer.send(self.locked_keys(keys).await);
            }
            Question::Transactions(inquiry, sight, answer) => {
                let mut out = Vec::new();
                self.transactions(inquiry, &sight, &mut ReplyWriter::new(&mut out, Proto::Resp3)).await;
                let _ = answer.send(out.into());
            }
        }
    }

    async fn locked_keys(&self, keys: Vec<(u32, Bytes)>) -> Vec<LockedKey> {
        let asked = join_all(keys.into_iter().map(|(db, key)| self.locked_key(db, key)));
        let (asked, suspects) = tokio::join!(asked, timeout(LOCKS_TIME_MAX, self.scripts_at_silent_shards()));
        let mut locked = Vec::from_iter(asked.into_iter().flatten());
        for suspect in suspects.unwrap_or_default() {
            let is_listed = locked.iter().flat_map(|key| &key.owners).any(|owner| owner.transaction.tid == suspect.transaction.tid);
            if !is_listed {
                locked.push(LockedKey { db: suspect.db, key: suspect.transaction.lock.key.clone(), owners: vec![suspect] });
            }
        }
        locked
    }

    /// The cross-shard scripts of all wefts that run with a key of a silent or busy shard.
    ///
    /// The requests that such a script delays mostly have other keys, so asking for their locks would not find it.
    async fn scripts_at_silent_shards(&self) -> Vec<Owner> {
        let map = self.engine.shards.upstreams.map();
        let silent = Vec::from_iter(self.engine.shards.topology.silent().iter().filter_map(|address| map.find(address)));
        if silent.is_empty() {
            return Vec::new();
        }
        let is_suspect = |request: &LongRequest| {
            let is_there = request.shards.iter().filter_map(|name| map.shard_named(name)).any(|shard| silent.contains(&shard));
            is_there && request.ended_ms.is_none() && request.calls.iter().any(|call| call.script.is_some())
        };
        self.owners_elsewhere(&silent, is_suspect).await
    }

    /// `None` if `key` is free, or its shard does not tell soon.
    async fn locked_key(&self, db: u32, key: Bytes) -> Option<LockedKey> {
        let place = self.place_of(&key, db).ok()?;
        let owners = timeout(LOCKS_TIME_MAX, self.owners_at(place, &key)).await.ok()?.ok()?;
        (!owners.is_empty()).then_some(LockedKey { db, key, owners })
    }

    async fn report(&self, shard: ShardId) -> Option<ShardReport> {
        let ask = async |words: &[&str]| self.engine.shards.one_shard(shard, &Request::new(words), 0, Proto::Resp2).await.ok();
        let asked = Instant::now();
        ask(&["PING"]).await?;
        let latency = asked.elapsed();
        let info = Value::parse(&ask(&["INFO", "memory", "stats", "replication"]).await?).ok()?;
        let info = String::from_utf8_lossy(info.text()?).into_owned();
        let fields = Info::new(&info).fields().filter(|(name, _)| REPORTED.contains(name));
        let addresses = Report::read(&info, asked).map(|report| report.addresses()).unwrap_or_default();
        let mut replicas = Vec::from_iter(addresses.iter().map(ToString::to_string));
        replicas.sort();
        Some(ShardReport { latency, info: fields.map(|(name, value)| (name.to_owned(), value.to_owned())).collect(), replicas })
    }
}

/// Why the admin port refuses something.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OperatorRefusal {
    /// A password is needed.
    NoLogin,
    /// The user or the password is wrong.
    WrongLogin,
    /// weft has no password, and what is asked for needs one.
    NoPasswordSet,
    /// The user lacks the right to this command.
    Denied(&'static str),
}

/// The user that sends a request to the admin port.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Operator<'a> {
    /// The user's name and password, if the request has them.
    pub(crate) login: Option<(&'a [u8], &'a [u8])>,
    /// Whether the request comes from this machine.
    pub(crate) is_local: bool,
    /// The address that the request comes from.
    pub(crate) address: &'a str,
}

impl Users {
    /// Whether `operator` may see or do at the admin port what `commands` tell or do.
    ///
    /// The rules are those for clients, with one more: what `changes` something needs a password, even where clients need none.
    ///
    /// # Errors
    /// Why not.
    pub(crate) fn check_operator(&self, operator: Operator<'_>, commands: &[&[&str]], changes: bool) -> Result<Sight, OperatorRefusal> {
        let account = match operator.login {
            Some((name, password)) => self.authenticate(name, password).ok_or_else(|| {
                self.log_wrong_login(name, operator.address);
                OperatorRefusal::WrongLogin
            })?,
            None if self.admits_anyone() => self.default_user(),
            None => return Err(OperatorRefusal::NoLogin),
        };
        // Any password is right for a user without one, so that proves nothing.
        let is_proven = operator.login.is_some() && self.has_password(&account);
        if !is_proven && (changes || !operator.is_local) {
            return Err(OperatorRefusal::NoPasswordSet);
        }
        for words in commands {
            let request = Request::new(words);
            let Ok(spec) = command::lookup(&request) else { continue };
            account.check(spec, &request, 0).map_err(|_| OperatorRefusal::Denied(spec.name))?;
        }
        Ok(Sight(Some(account)))
    }

    fn log_wrong_login(&self, name: &[u8], address: &str) {
        self.log().add(Entry {
            count: 1,
            reason: Reason::Auth,
            context: acl::Context::Toplevel,
            object: Bytes::from_static(b"AUTH"),
            user: Bytes::copy_from_slice(name),
            time: SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default(),
            client: format!("addr={address} name=console").into(),
        });
    }
}

/// The fields of CLIENT LIST for `max` clients: first those that hold much memory, then those that were active last.
pub(crate) fn clients(registry: &ClientRegistry, max: usize) -> Vec<Vec<(String, String)>> {
    let lines = registry.list(&[], Instant::now());
    let number = |line: &str, name: &str| -> u64 {
        let value = line.split(' ').find_map(|field| field.strip_prefix(name)?.strip_prefix('='));
        value.and_then(|value| value.parse().ok()).unwrap_or(0)
    };
    let lines = String::from_utf8_lossy(&lines);
    let mut lines: Vec<&str> = lines.lines().collect();
    lines.sort_by_cached_key(|line| (std::cmp::Reverse(number(line, "tot-mem") / MUCH_MEMORY), number(line, "idle")));
    let fields =
        |line: &str| line.split(' ').filter_map(|field| field.split_once('=')).map(|(name, value)| (name.into(), value.into())).collect();
    lines.into_iter().take(max).map(fields).collect()
}

/// What the console shows of a shard's INFO.
const REPORTED: [&str; 3] = ["used_memory", "maxmemory", "instantaneous_ops_per_sec"];

/// A shard that takes longer has no time for its clients either.
const REPORT_TIME_MAX: Duration = Duration::from_secs(1);

/// Enough for the wait for a notice, and for a shard that does not show it.
const LOCKS_TIME_MAX: Duration = Duration::from_secs(3);

const QUESTIONS_AT_ONCE: usize = 16;

/// Clients are sorted by multiples of this, so that the order does not change with each request.
const MUCH_MEMORY: u64 = 64 * 1024;
