//! A connection to a server that need not be fit to be a shard. It sends no handshake but AUTH.

use anyhow::{Context as _, Result, bail, ensure};
use bytes::BytesMut;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use weft_redis::resp::{ReplyScanner, Request, ServerError, Value};
use weft_settings::config::UpstreamConfig;
use weft_settings::node_addr::NodeAddr;
use weft_shards::transport::{ShardStream, dial};

pub(crate) struct Connection(pub(crate) BufReader<ShardStream>);

impl Connection {
    pub(crate) async fn open(server: &NodeAddr, upstream: &UpstreamConfig) -> Result<Self> {
        let stream = dial(server, upstream).await?.secure().await?;
        let mut this = Self(BufReader::with_capacity(READ_BYTES, stream));
        if let Some(login) = upstream.credentials.login() {
            let password = login.password.expose();
            let words = Vec::from_iter(["AUTH"].into_iter().chain(login.username.as_deref()).chain([&*password]));
            // The reply is not shown: a server that lacks a command repeats its arguments.
            if this.status(&words).await? != "+OK" {
                bail!("it refuses the user or the password; correct WEFT_UPSTREAM_PASSWORD, or unset it if the server needs none");
            }
        }
        Ok(this)
    }

    /// Sends MONITOR, and returns the stream of its lines.
    pub(super) async fn monitor(mut self) -> Result<BufReader<ShardStream>> {
        let reply = self.status(&["MONITOR"]).await?;
        match reply.strip_prefix('-') {
            None if reply == "+OK" => Ok(self.0),
            None => bail!("it does not answer like Redis; for TLS, write rediss://"),
            Some(error) if ServerError::of_text(error) == ServerError::NoAuth => bail!("it needs a password; set WEFT_UPSTREAM_PASSWORD"),
            Some(error) => bail!("it refuses MONITOR: {error}"),
        }
    }

    /// The reply to `words`, which may be an error reply.
    pub(super) async fn call(&mut self, words: &[&str]) -> Result<Value> {
        self.pipeline(&[Request::new(words)]).await?.pop().context("there is no reply")
    }

    /// The replies to a few `requests`.
    pub(super) async fn pipeline(&mut self, requests: &[Request]) -> Result<Vec<Value>> {
        self.0.write_all(&Vec::from_iter(requests.iter().map(|request| &request.bytes()[..])).concat()).await?;
        let mut scanner = ReplyScanner::new();
        let mut input = BytesMut::new();
        let mut replies = Vec::new();
        while replies.len() < requests.len() {
            if let Some(len) = scanner.scan(&input)? {
                replies.push(Value::parse(&input.split_to(len).freeze())?);
                continue;
            }
            ensure!(self.0.read_buf(&mut input).await? > 0, "the server closed the connection");
            ensure!(input.len() <= REPLY_BYTES_MAX, "the reply is too long");
        }
        Ok(replies)
    }

    /// The first line of the reply to `words`, from a peer that may not speak Redis's protocol.
    async fn status(&mut self, words: &[&str]) -> Result<String> {
        self.0.write_all(Request::new(words).bytes()).await?;
        let mut line = Vec::new();
        (&mut self.0).take(STATUS_BYTES_MAX).read_until(b'\n', &mut line).await?;
        Ok(String::from_utf8_lossy(&line).replace(char::is_control, ""))
    }
}

const READ_BYTES: usize = 64 << 10;
const STATUS_BYTES_MAX: u64 = 512;
/// The longest usual reply, that to COMMAND, has some hundred kilobytes.
const REPLY_BYTES_MAX: usize = 4 << 20;
