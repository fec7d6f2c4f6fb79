//! The copier's one connection to a primary, and what that has said about itself.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Error, Result, anyhow, ensure};
use bytes::Bytes;
use tokio::sync::Mutex;
use tokio::task::{AbortHandle, spawn_local};
use tokio::time::{sleep, timeout};
use weft_redis::resp::{Info, Proto, Request, ServerError, Value};
use weft_routing::slot_map::ShardId;
use weft_settings::config::UpstreamConfig;
use weft_settings::node_addr::NodeAddr;
use weft_shards::topology::{OutputLimit, Replication, Report};
use weft_shards::upstream::{Leased, Node};

use super::busy;
use super::read::LARGE_BYTES;
use super::replicas::{NoReplica, Replicas};
use super::room::Memory;
use crate::job::{Lasting, say};

/// A replica of this primary has not confirmed in time. The copies are as good as before.
#[derive(Debug, thiserror::Error)]
#[error("a replica of `{0}` is behind or gone")]
pub(crate) struct Lagging(String);

/// A primary. All of its replies are from one run of one server.
pub(crate) struct Server {
    pub(crate) shard: ShardId,
    /// What an operator calls it.
    pub(crate) name: String,
    node: Rc<Node>,
    conn: Conn,
    db: u32,
    /// Its INFO at the last look.
    info: String,
    replicas: Replicas,
    /// Whether it closes connections whose buffers hold a large value.
    pub(super) is_tight: bool,
    pub(super) role: Role,
    /// Whether it has told of a flush that nobody has dealt with.
    pub(super) is_flushed: bool,
}

/// How changes at a server are noticed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    /// They are not, but a flush is an error.
    Plain,
    /// It names the keys that change, and a flush is an error.
    Guarded,
    /// It names the keys that change, and tells of flushes.
    Tracked,
    /// By its replication stream. The connection carries neither copies nor news then, so a lost one is made again.
    Followed,
}

/// A connection that is never idle for as long as a server's `timeout`.
struct Conn {
    leased: Rc<Mutex<Leased>>,
    pushes: Vec<Bytes>,
    heartbeat: AbortHandle,
}

impl Conn {
    async fn open(node: &Rc<Node>, wait: Duration) -> Result<Self> {
        let mut leased = node.lease_to_watch(0, Proto::Resp3, wait).await?;
        leased.poison();
        leased.take_pushes();
        // A server may lack or withhold it.
        leased.write(&[Request::new(&["CLIENT", "NO-TOUCH", "ON"])]).await?;
        let leased = Rc::new(Mutex::new(leased));
        let beating = Rc::clone(&leased);
        let heartbeat = spawn_local(async move {
            loop {
                sleep(HEARTBEAT).await;
                // The next call finds out if this one has failed.
                let _ = beating.lock().await.write(&[Request::new(&["TIME"])]).await;
            }
        });
        Ok(Self { leased, pushes: Vec::new(), heartbeat: heartbeat.abort_handle() })
    }

    async fn exchange(&mut self, requests: &[Request]) -> Option<Vec<Bytes>> {
        let (mut leased, start) = (self.leased.lock().await, Instant::now());
        let replies = leased.write(requests).await.ok()?;
        if requests.first().is_some_and(|request| request.arg(0) != b"WAIT") {
            busy::note(start.elapsed());
        }
        self.pushes.extend(leased.take_pushes());
        Some(replies)
    }
}

impl Drop for Conn {
    fn drop(&mut self) {
        self.heartbeat.abort();
    }
}

impl Server {
    /// Connects to `node`. `None` if that fails.
    pub(crate) async fn connect(
        shard: ShardId,
        name: String,
        node: Rc<Node>,
        upstream: &UpstreamConfig,
        replication: &Arc<Replication>,
    ) -> Result<Option<Self>> {
        let Ok(conn) = Conn::open(&node, upstream.connect_timeout).await else { return Ok(None) };
        let replicas = Replicas::new(node.address(), upstream, replication);
        let mut this =
            Self { shard, name, node, conn, db: 0, info: String::new(), replicas, role: Role::Plain, is_flushed: false, is_tight: false };
        let limits = this.call(&OutputLimit::QUESTION).await.unwrap_or(Value::Null);
        let words = limits.pairs().unwrap_or_default().into_iter().flat_map(|(name, value)| [name, value]).filter_map(Value::text);
        this.is_tight = OutputLimit::read(&Vec::from_iter(words.map(|word| String::from_utf8_lossy(word)))) == OutputLimit::Tight;
        this.look().await.map(|()| Some(this))
    }

    /// Goes on in `role`.
    pub(super) async fn assume(&mut self, role: Role) -> Result<()> {
        let tracks = |role| matches!(role, Role::Guarded | Role::Tracked);
        match (tracks(std::mem::replace(&mut self.role, role)), tracks(role)) {
            (false, true) => self.call(&["CLIENT", "TRACKING", "ON", "BCAST", "NOLOOP"]).await.map(drop),
            (true, false) => self.call(&["CLIENT", "TRACKING", "OFF"]).await.map(|_| self.conn.pushes.clear()),
            _ => Ok(()),
        }
    }

    /// Goes on in database `db`. This waits for the reply, because writes behind a refused SELECT would go to another one.
    pub(crate) async fn select(&mut self, db: u32) -> Result<()> {
        if self.db != db {
            self.call(&["SELECT", &db.to_string()]).await.with_context(|| format!("database {db}"))?;
            self.db = db;
        }
        Ok(())
    }

    /// The reply to `words`, unless it is an error.
    pub(crate) async fn call(&mut self, words: &[impl AsRef<[u8]>]) -> Result<Value> {
        let reply = self.exchange(&[Request::new(words)]).await?.pop().context("a reply is missing")?;
        reply.error().map(|error| self.refusal(error)).map_or(Ok(reply), Err)
    }

    /// The same as text.
    pub(crate) async fn text(&mut self, words: &[&str]) -> Result<String> {
        Ok(String::from_utf8_lossy(&self.call(words).await?.text().cloned().unwrap_or_default()).into_owned())
    }

    /// The replies to `requests`, errors too.
    pub(super) async fn exchange(&mut self, requests: &[Request]) -> Result<Vec<Value>> {
        let mut replies = self.conn.exchange(requests).await;
        if replies.is_none() && self.role == Role::Followed && self.reconnect().await.is_some() {
            replies = self.conn.exchange(requests).await;
        }
        let replies = replies.with_context(|| format!("the connection to `{}` is lost", self.name))?;
        Ok(replies.iter().map(Value::parse).collect::<Result<_, _>>()?)
    }

    /// Replaces the connection, if the same run of the server answers soon.
    async fn reconnect(&mut self) -> Option<()> {
        let start = Instant::now();
        let mut conn = loop {
            match Conn::open(&self.node, OUTAGE_MAX.checked_sub(start.elapsed())?).await {
                Ok(conn) => break conn,
                Err(_) => sleep(Duration::from_millis(50)).await,
            }
        };
        let replies = conn.exchange(&[Request::new(&["SELECT", &self.db.to_string()]), Request::new(&["INFO", "server"])]).await?;
        let run = format!("\nrun_id:{}\r", self.field("run_id"));
        (replies[0].starts_with(b"+") && memchr::memmem::find(&replies[1], run.as_bytes()).is_some()).then(|| self.conn = conn)
    }

    /// What it means that the server has answered `error`.
    pub(crate) fn refusal(&self, error: &[u8]) -> Error {
        let text = format!("`{}` answers {}", self.name, String::from_utf8_lossy(error).replace(char::is_control, " "));
        let needs_operator = matches!(ServerError::of_text(error), ServerError::Err | ServerError::Oom | ServerError::NoPerm);
        if needs_operator { Lasting(text).into() } else { anyhow!(text) }
    }

    /// The keys that it has reported as changed since the last call, as far as the replies so far have brought them.
    pub(super) fn take_changes(&mut self) -> Result<Vec<Bytes>> {
        let mut changed = Vec::new();
        for push in std::mem::take(&mut self.conn.pushes) {
            let Value::Push(parts) = Value::parse(&push)? else { continue };
            let keys = parts.get(1).and_then(Value::items);
            ensure!(keys.is_some() || self.role == Role::Tracked, "a database of `{}` was flushed", self.name);
            self.is_flushed |= keys.is_none();
            changed.extend(keys.unwrap_or_default().iter().filter_map(Value::text).cloned());
        }
        Ok(changed)
    }

    /// Asks for its INFO.
    ///
    /// # Errors
    /// Keys may have changed since the last look in a way that no tracker names.
    pub(crate) async fn look(&mut self) -> Result<()> {
        let now =
            self.text(&["INFO", "server", "memory", "persistence", "stats", "replication", "modules", "commandstats", "keyspace"]).await?;
        ensure!(
            now.contains("# Commandstats") && now.contains("# Keyspace"),
            Lasting(format!("the INFO of `{}` lacks sections", self.name))
        );
        let before = std::mem::replace(&mut self.info, now);
        ensure!(self.field("role") != "slave", "`{}` is a replica now", self.name);
        // A new reader of its stream would delay that.
        ensure!(self.field("shutdown_in_milliseconds").is_empty(), "`{}` shuts down", self.name);
        let unnoticed = &EMPTYING[usize::from(matches!(self.role, Role::Tracked | Role::Followed))..];
        let [then, now] = [&before, &self.info].map(|info| BTreeSet::from_iter(statistics(info, unnoticed)));
        ensure!(before.is_empty() || then == now, "the databases of `{}` were flushed or swapped", self.name);
        Ok(())
    }

    /// A field of its INFO; empty if it lacks that.
    pub(crate) fn field(&self, name: &str) -> &str {
        Info::new(&self.info).get(name).unwrap_or_default()
    }

    /// A figure of its INFO; 0 if it lacks that.
    pub(crate) fn number(&self, name: &str) -> u64 {
        self.field(name).parse().unwrap_or(0)
    }

    /// How often it has run the commands whose names begin like one of `commands`, without an error.
    pub(crate) fn calls(&self, commands: &[&str]) -> u64 {
        calls(&self.info, commands)
    }

    /// The same for one `command`, as of now.
    pub(crate) async fn count_calls(&mut self, command: &str) -> Result<u64> {
        let info = self.text(&["INFO", "commandstats"]).await?;
        Ok(calls(&info, &[command]))
    }

    /// Whether it lets a write pass within `limit`. The question has a connection of its own, because a pause blocks that.
    pub(crate) async fn takes_writes(&self, limit: Duration) -> bool {
        let probe = async {
            let conn = Conn::open(&self.node, limit).await.ok()?;
            // A script without flags waits for a pause, but a server that is full or cannot save runs it.
            let replies = conn.leased.lock().await.write(&[Request::new(&["EVAL", "return 1", "0"])]).await.ok()?;
            replies.first().map(|reply| reply.starts_with(b":"))
        };
        timeout(limit, probe).await == Ok(Some(true))
    }

    /// Its memory at the last look.
    pub(crate) fn memory(&self) -> Memory {
        Memory::read(&self.name, &self.info)
    }

    /// Its memory now.
    pub(super) async fn ask_memory(&mut self) -> Result<Memory> {
        let info = self.text(&["INFO", "memory", "stats"]).await?;
        Ok(Memory::read(&self.name, &info))
    }

    /// The databases that have keys, each with their number.
    pub(crate) fn sizes(&self) -> impl Iterator<Item = (u32, u64)> {
        Info::new(&self.info).databases().map(|(db, count)| (db, count.unsigned_abs()))
    }

    /// How many keys it has.
    pub(crate) fn size(&self) -> u64 {
        self.sizes().map(|(_, count)| count).fold(0, u64::saturating_add)
    }

    /// A longer DUMP has to come as several commands.
    pub(crate) fn dump_bytes_max(&self) -> usize {
        if self.is_tight { LARGE_BYTES as usize } else { usize::MAX }
    }

    /// Whether a field of any hash expires.
    pub(super) fn has_expiring_fields(&self) -> bool {
        ["subexpiry=", "volatile_items="].iter().any(|name| self.info.split(name).skip(1).any(|count| !count.starts_with('0')))
    }

    /// The replica to read in its place.
    pub(super) async fn replica(&self) -> Result<NodeAddr, NoReplica> {
        self.replicas.choose(&self.info).await
    }

    /// The names of its modules. Valkey's engine for scripts has no values.
    pub(crate) fn modules(&self) -> impl Iterator<Item = &str> {
        Info::new(&self.info).modules()
    }

    /// The value of a setting. Managed services refuse CONFIG.
    pub(crate) async fn setting(&mut self, name: &str) -> Option<Bytes> {
        self.call(&["CONFIG", "GET", name]).await.ok()?.pairs()?.first()?.1.text().cloned()
    }

    /// Returns when it has its keys in a snapshot, if it relies on these. Otherwise a crash would take keys that were safe elsewhere.
    pub(crate) async fn save(&mut self, mut meanwhile: impl AsyncFnMut() -> Result<()>) -> Result<()> {
        if self.setting("save").await.is_none_or(|points| points.is_empty()) || self.number("aof_enabled") > 0 {
            return Ok(());
        }
        self.await_snapshot(&mut meanwhile).await?;
        match self.call(&["BGSAVE"]).await {
            // The server has begun one by itself just now.
            Err(error) if error.to_string().contains("already in progress") => {}
            Err(error) if error.is::<Lasting>() => say(&format!("warning: there is no new snapshot: {error}")),
            begun => _ = begun?,
        }
        self.await_snapshot(&mut meanwhile).await?;
        ensure!(self.field("rdb_last_bgsave_status") == "ok", Lasting(format!("`{}` cannot save a snapshot", self.name)));
        Ok(())
    }

    /// Returns when it writes no snapshot.
    async fn await_snapshot(&mut self, meanwhile: &mut impl AsyncFnMut() -> Result<()>) -> Result<()> {
        while self.look().await.map(|()| self.number("rdb_bgsave_in_progress") > 0)? {
            meanwhile().await?;
            sleep(Duration::from_millis(50)).await;
        }
        Ok(())
    }

    /// Returns when its replicas have what it has. `trace` is a key of weft's own that it may write.
    pub(super) async fn replicate(&mut self, trace: &[u8]) -> Result<()> {
        let confirmed = self.await_confirmations(trace).await;
        // Clients may be held, so the replicas are asked who they are only when one is late.
        if confirmed.as_ref().is_err_and(Error::is::<Lagging>) {
            let now = self.text(&["INFO", "replication"]).await?;
            if self.replicas.find_tools(&[&self.info, &now]).await {
                return self.await_confirmations(trace).await;
            }
        }
        confirmed
    }

    /// WAIT also counts the tools that read the stream, and one may come and go while it blocks. So only the replicas' offsets decide.
    async fn await_confirmations(&mut self, trace: &[u8]) -> Result<()> {
        let listed = self.replicas.report(&self.info, Instant::now()).map_or(0, |report| report.online());
        if listed == 0 && self.replication().await?.online() == 0 {
            return Ok(());
        }
        // In one pipeline, so that the offset is usually that of this write, which the first WAIT covers.
        let asked = Instant::now();
        let requests = [Request::new(&[b"EVAL", TRACE.as_bytes(), b"1", trace]), Request::new(&["INFO", "replication"])];
        let replies = self.exchange(&requests).await?;
        let info = replies.last().and_then(Value::text).with_context(|| format!("`{}` does not answer INFO", self.name))?;
        let written = self.report(&String::from_utf8_lossy(info), asked)?;
        let replicas = listed.max(written.online());
        self.call(&["WAIT", &replicas.to_string(), &LAG_MAX.as_millis().to_string()]).await?;
        loop {
            // A newcomer must not stand in for a replica that is behind.
            let now = self.replication().await?;
            if now.having(written.offset) >= listed.max(now.online()) {
                return Ok(());
            }
            ensure!(asked.elapsed() < LAG_MAX, Lagging(self.name.clone()));
            // Only a WAIT that blocks asks the replicas to acknowledge at once.
            self.call(&["WAIT", &i32::MAX.to_string(), "1"]).await?;
        }
    }

    async fn replication(&mut self) -> Result<Report> {
        let (asked, info) = (Instant::now(), self.text(&["INFO", "replication"]).await?);
        self.report(&info, asked)
    }

    fn report(&self, info: &str, asked: Instant) -> Result<Report> {
        self.replicas.report(info, asked).with_context(|| format!("`{}` is a replica now", self.name))
    }
}

/// See [`Server::calls`].
fn calls(info: &str, commands: &[&str]) -> u64 {
    let count = |line: &str, name| line.split([':', ',']).find_map(|field| field.strip_prefix(name)?.parse::<u64>().ok()).unwrap_or(0);
    statistics(info, commands).map(|line| count(line, "calls=").saturating_sub(count(line, "failed_calls="))).fold(0, u64::wrapping_add)
}

/// The lines of `info` about the commands whose names begin like one of `commands`.
fn statistics<'a>(info: &'a str, commands: &[&str]) -> impl Iterator<Item = &'a str> {
    info.lines().filter(|line| line.strip_prefix("cmdstat_").is_some_and(|rest| commands.iter().any(|name| rest.starts_with(name))))
}

/// Commands that change whole databases or slots; a copier can follow the first. Resetting the counts may hide one.
const EMPTYING: [&str; 5] = ["flush", "swapdb", "sflush", "cluster|flushslot", "config|resetstat"];

/// For how long a lost connection is tried again before the attempt fails.
pub(crate) const OUTAGE_MAX: Duration = Duration::from_secs(5);

/// The least `timeout` of a server is a second.
pub(crate) const HEARTBEAT: Duration = Duration::from_millis(500);

/// How long a replica may take to confirm.
const LAG_MAX: Duration = Duration::from_secs(2);

/// A write for WAIT to wait for.
pub(super) const TRACE: &str = "#!lua flags=allow-oom\nredis.call('SET', KEYS[1], '') redis.call('DEL', KEYS[1])";
