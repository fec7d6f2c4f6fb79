//! The replica's side of PSYNC, as bytes.
//!
//! It announces no port, so no failover finds a server to promote. It only ever acknowledges offset 0, which keeps the connection alive and
//! confirms no write to any WAIT. So nothing else may wait for its acknowledgement either:
//!
//! | a server waits | so the reader |
//! |---|---|
//! | in Valkey's CLUSTER SETSLOT, for each replica that has told a version above 7.2 | tells its version only until the server has forked |
//! | at a shutdown, for all replicas, with writes paused | leaves: see [`Origin::await_shutdown`] |

use std::time::Duration;

use anyhow::{Context as _, Error, Result, anyhow, bail, ensure};
use bytes::BytesMut;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use weft_redis::resp::{Info, Request, ServerError};
use weft_settings::config::UpstreamConfig;
use weft_settings::node_addr::NodeAddr;
use weft_shards::topology::{introduce, set_name};
use weft_shards::transport::{self, ShardStream};

use super::method::Unfit;
use super::server::OUTAGE_MAX;

/// A server whose stream is read.
pub(super) struct Origin {
    pub(super) address: NodeAddr,
    pub(super) upstream: UpstreamConfig,
    /// It only passes on the stream of the primary that is copied.
    pub(super) is_replica: bool,
    /// Empty for Redis. Valkey writes its newer types only for a replica that tells such a version.
    pub(super) valkey_version: String,
}

impl Origin {
    /// Returns when the server has begun to shut down. Its stream does not tell, so this asks on another connection.
    pub(super) async fn await_shutdown(&self) {
        // The link notices by itself if the server is gone.
        while self.poll_shutdown().await.is_err() {
            sleep(SHUTDOWN_POLL).await;
        }
    }

    async fn poll_shutdown(&self) -> Result<()> {
        let (mut connection, _) = introduce(&self.upstream, &self.address).await?;
        let _ = set_name(&mut connection, NAME).await;
        loop {
            let info: String = redis::cmd("INFO").arg("server").query_async(&mut connection).await?;
            if Info::new(&info).get("shutdown_in_milliseconds").is_some() {
                return Ok(());
            }
            sleep(SHUTDOWN_POLL).await;
        }
    }
}

/// A place in a stream: its replication ID, and the number of bytes before.
#[derive(Clone)]
pub(super) struct Position {
    pub(super) replication_id: String,
    pub(super) offset: u64,
}

/// A connection on which PSYNC was answered.
pub(super) struct Psync {
    stream: ShardStream,
    input: BytesMut,
}

impl Psync {
    /// Asks for a snapshot, with the keys or without. Returns when the server has forked.
    pub(super) async fn full(origin: &Origin, has_keys: bool) -> Result<(Self, Position)> {
        let mut this = Self::connect(origin).await?;
        if !has_keys {
            this.call(&["REPLCONF", "rdb-filter-only", ""]).await?;
        }
        let tells_version = !origin.valkey_version.is_empty() && this.call(&["REPLCONF", "version", &origin.valkey_version]).await.is_ok();
        let reply = this.call(&["PSYNC", "?", "-1"]).await?;
        if tells_version {
            // A server closes the link of a replica that it would have to answer. With GETACK at its end, REPLCONF has no reply.
            this.send(&["REPLCONF", "version", "7.2.0", "GETACK", "*"]).await?;
        }
        let read = |(replication_id, offset): (&str, &str)| {
            Some(Position { replication_id: replication_id.to_owned(), offset: offset.parse().ok()? })
        };
        let position = reply.strip_prefix("+FULLRESYNC ").and_then(|rest| read(rest.split_once(' ')?));
        Ok((this, position.ok_or_else(|| Unfit("PSYNC has an unknown reply".into()))?))
    }

    /// Asks for the commands behind `position`.
    ///
    /// A promoted replica also continues its former primary's stream, but with writes of its own. Only the ID in its reply tells.
    pub(super) async fn partial(origin: &Origin, position: &Position) -> Result<Self> {
        let start = Instant::now();
        let (this, reply) = loop {
            let asked = async {
                let mut this = Self::connect(origin).await?;
                let reply = this.call(&["PSYNC", &position.replication_id, &position.offset.saturating_add(1).to_string()]).await?;
                anyhow::Ok((this, reply))
            };
            match asked.await {
                Err(error) if !error.is::<Unfit>() && start.elapsed() < OUTAGE_MAX => sleep(Duration::from_millis(50)).await,
                reply => break reply?,
            }
        };
        let replication_id = reply.strip_prefix("+CONTINUE").map(str::trim);
        let replication_id =
            replication_id.context("the server no longer has the writes that were missed; a higher `repl-backlog-size` keeps more")?;
        // A server that names no ID has only one.
        ensure!(
            replication_id.is_empty() || replication_id == position.replication_id,
            "the server was promoted, or follows another primary"
        );
        Ok(this)
    }

    /// Gives the bytes of the snapshot to `take`.
    pub(super) async fn snapshot(&mut self, take: impl Fn(&[u8]) -> Result<()>) -> Result<()> {
        let head = self.line().await?;
        if let Some(mark) = head.strip_prefix("$EOF:") {
            // The server sends nothing behind the mark until it gets an acknowledgement.
            loop {
                take(&self.input.split_to(self.input.len().saturating_sub(mark.len())))?;
                if self.input == mark.as_bytes() {
                    self.input.clear();
                    return Ok(());
                }
                self.receive().await?;
            }
        }
        let mut left: usize = head.strip_prefix('$').and_then(|len| len.parse().ok()).context("the server has made no snapshot")?;
        loop {
            let part = self.input.split_to(left.min(self.input.len()));
            take(&part)?;
            left -= part.len();
            if left == 0 {
                return Ok(());
            }
            self.receive().await?;
        }
    }

    /// Gives the bytes of the commands behind `position` to `take`. After a lost connection it goes on where it was.
    pub(super) async fn follow(mut self, origin: &Origin, mut position: Position, take: impl Fn(&[u8]) -> Result<()>) -> Result<!> {
        // The commands begin at the first acknowledgement that finds the server's child ended, so the first ones come quickly.
        let (mut due, mut interval, mut heard) = (Instant::now(), Duration::from_millis(2), Instant::now());
        loop {
            if !self.input.is_empty() {
                take(&self.input)?;
                (position.offset, heard) = (position.offset.saturating_add(self.input.len() as u64), Instant::now());
                self.input.clear();
            }
            let step = if Instant::now() >= due {
                (due, interval) = (Instant::now() + interval, (2 * interval).min(ACKS));
                self.send(&["REPLCONF", "ACK", "0"]).await
            } else {
                timeout_at(due, self.receive()).await.unwrap_or(Ok(()))
            };
            if step.is_err() || heard.elapsed() > SILENCE_MAX {
                drop(self);
                sleep(Duration::from_millis(10)).await;
                (self, heard) = (Self::partial(origin, &position).await?, Instant::now());
            }
        }
    }

    async fn connect(Origin { address, upstream, .. }: &Origin) -> Result<Self> {
        let stream = timeout(SILENCE_MAX, transport::dial(address, upstream).await?.secure()).await??;
        let mut this = Self { stream, input: BytesMut::new() };
        if let Some(login) = upstream.at(address).credentials.login() {
            this.call(&["AUTH", login.username.as_deref().unwrap_or("default"), &login.password.expose()]).await?;
        }
        let _ = this.call(&["CLIENT", "SETNAME", NAME]).await;
        // With `eof`, the snapshot needs no file at the server.
        this.call(&["REPLCONF", "capa", "eof", "capa", "psync2"]).await?;
        Ok(this)
    }

    async fn call(&mut self, words: &[&str]) -> Result<String> {
        self.send(words).await?;
        let reply = self.line().await?;
        // A server that lacks a command repeats its arguments, which may be a password.
        let Some(error) = reply.strip_prefix('-').and_then(|error| error.split(", with args").next()) else { return Ok(reply) };
        let text = format!("{} is answered with {error}", words[0]);
        Err(if ServerError::of_text(error).is_transient() { anyhow!(text) } else { Error::from(Unfit(text)) })
    }

    async fn send(&mut self, words: &[&str]) -> Result<()> {
        Ok(timeout(SILENCE_MAX, self.stream.write_all(Request::new(words).bytes())).await??)
    }

    /// The next line. A server sends empty ones while it prepares a snapshot.
    async fn line(&mut self) -> Result<String> {
        loop {
            match memchr::memchr(b'\n', &self.input) {
                Some(0) => _ = self.input.split_to(1),
                Some(end) => return Ok(String::from_utf8_lossy(&self.input.split_to(end + 1)).trim_end().replace(char::is_control, " ")),
                None if self.input.len() > READ_BYTES => bail!("a reply has no end"),
                None => self.receive().await?,
            }
        }
    }

    async fn receive(&mut self) -> Result<()> {
        self.input.reserve(READ_BYTES);
        let count = timeout(SILENCE_MAX, self.stream.read_buf(&mut self.input)).await.context("the server is silent")??;
        ensure!(count > 0, "the server has closed the connection, as it does at `client-output-buffer-limit replica`");
        Ok(())
    }
}

const NAME: &str = "weft-reader";

/// About so long, the reader delays a shutdown.
const SHUTDOWN_POLL: Duration = Duration::from_millis(200);

/// The default of `repl-timeout`. An idle server sends a PING every ten seconds.
const SILENCE_MAX: Duration = Duration::from_secs(60);
const ACKS: Duration = Duration::from_millis(500);
const READ_BYTES: usize = 64 * 1024;
