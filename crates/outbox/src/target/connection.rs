//! Requests and their replies on one stream.
//!
//! The connection of the `redis` crate would fail on an error that is not UTF-8, and a server's error may repeat any bytes of a row.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::{Bytes, BytesMut};
use redis::{Cmd, Pipeline};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::time::timeout;
use weft_redis::resp::ReplyScanner;

pub(super) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// Speaks RESP2. An error of the server is a reply like any other.
pub(super) struct Connection {
    stream: Box<dyn Stream>,
}

impl Connection {
    pub(super) fn new(stream: Box<dyn Stream>) -> Self {
        Self { stream }
    }

    pub(super) async fn call(&mut self, command: &Cmd) -> Result<Bytes> {
        self.exchange(&command.get_packed_command(), 1).await?.pop().context("Redis: no reply")
    }

    pub(super) async fn call_all(&mut self, pipeline: &Pipeline) -> Result<Vec<Bytes>> {
        self.exchange(&pipeline.get_packed_pipeline(), pipeline.len()).await
    }

    /// Reads while it writes, because a server may stop reading until its replies are taken.
    async fn exchange(&mut self, requests: &[u8], count: usize) -> Result<Vec<Bytes>> {
        let (reader, mut writer) = tokio::io::split(&mut self.stream);
        let writing = async {
            writer.write_all(requests).await?;
            anyhow::Ok(writer.flush().await?)
        };
        let both = async { tokio::try_join!(writing, read_replies(reader, count)) };
        let ((), replies) = timeout(REPLY_TIMEOUT, both).await.context("Redis: no answer")?.context("Redis")?;
        Ok(replies)
    }
}

async fn read_replies(mut reader: impl AsyncRead + Unpin, count: usize) -> Result<Vec<Bytes>> {
    let mut scanner = ReplyScanner::new();
    let mut input = BytesMut::new();
    let mut replies = Vec::with_capacity(count);
    let mut bytes_read = 0;
    while replies.len() < count {
        if let Some(length) = scanner.scan(&input)? {
            replies.push(input.split_to(length).freeze());
            continue;
        }
        input.reserve(READ_BYTES);
        let length = reader.read_buf(&mut input).await?;
        ensure!(length > 0, "the server has closed the connection{}", last_words(replies.last()));
        bytes_read += length;
        ensure!(bytes_read <= REPLY_BYTES_MAX, "the replies are too large");
    }
    ensure!(input.is_empty(), "more replies than requests");
    Ok(replies)
}

/// The error with which a server has explained why it closes the connection, if any.
fn last_words(reply: Option<&Bytes>) -> String {
    let error = reply.and_then(|reply| reply.strip_prefix(b"-"));
    error.map(|error| format!(" after {}", String::from_utf8_lossy(error).trim_end())).unwrap_or_default()
}

const READ_BYTES: usize = 16 * 1024;
const REPLY_BYTES_MAX: usize = 256 * 1024 * 1024;

/// Longer than weft waits for a shard that fails over.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);
