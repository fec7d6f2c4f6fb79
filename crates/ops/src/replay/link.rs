//! One connection to one side of a replay, with requests in a pipeline.
//!
//! The target is under test, so its failures are results: each request that it leaves without a reply gets the error [`LOST`].

use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;
use weft_redis::resp::{ReplyScanner, Request, Value};
use weft_settings::config::UpstreamConfig;
use weft_settings::node_addr::NodeAddr;
use weft_shards::transport::ShardStream;

use super::compare::LOST;
use crate::listen::connection::Connection;

/// A server or a proxy, and how to connect to it.
#[derive(Clone, Debug)]
pub struct Endpoint {
    /// Where it listens.
    pub address: NodeAddr,
    /// Its login and TLS.
    pub upstream: UpstreamConfig,
}

impl Endpoint {
    /// One of the replay's own servers.
    pub(super) fn temporary(address: &NodeAddr) -> Rc<Self> {
        Rc::new(Self { address: address.clone(), upstream: UpstreamConfig { connect_timeout: PATIENCE, ..UpstreamConfig::default() } })
    }
}

pub(super) struct Link {
    endpoint: Rc<Endpoint>,
    /// `None` until the first exchange, and after a loss.
    stream: Option<ShardStream>,
    /// `None` if it is not known.
    pub(super) db: Option<u32>,
    output: Vec<u8>,
    awaited: VecDeque<Awaited>,
    input: Input,
    replies: VecDeque<Value>,
}

#[derive(Clone, Copy, PartialEq)]
enum Awaited {
    Reply,
    /// The reply to a SELECT of the link's own.
    Selection,
    /// All replies up to that to a PING, as one array.
    Pong,
}

#[derive(Default)]
struct Input {
    buffer: BytesMut,
    scanner: ReplyScanner,
    /// Whether arrays may be messages, as they are for a subscriber in RESP2.
    is_subscribed: bool,
    messages: Vec<Value>,
}

impl Link {
    pub(super) fn new(endpoint: &Rc<Endpoint>) -> Self {
        Self {
            endpoint: Rc::clone(endpoint),
            stream: None,
            db: Some(0),
            output: Vec::new(),
            awaited: VecDeque::new(),
            input: Input::default(),
            replies: VecDeque::new(),
        }
    }

    /// Makes the next requests run in `db`.
    pub(super) fn select(&mut self, db: u32) {
        if self.db.replace(db) != Some(db) {
            self.output.extend_from_slice(Request::new(&["SELECT", &db.to_string()]).bytes());
            self.awaited.push_back(Awaited::Selection);
        }
    }

    pub(super) fn queue(&mut self, request: &Request) {
        self.output.extend_from_slice(request.bytes());
        self.awaited.push_back(Awaited::Reply);
    }

    /// Queues a command with any number of replies, such as SUBSCRIBE. Without one, it only collects the messages so far.
    pub(super) fn queue_with_ping(&mut self, request: Option<&Request>) {
        if let Some(request) = request {
            self.output.extend_from_slice(request.bytes());
        }
        self.output.extend_from_slice(Request::new(&["PING", PING_TEXT]).bytes());
        self.awaited.push_back(Awaited::Pong);
    }

    /// Sends what is queued, and waits for all replies. Fails only if there is no new connection.
    pub(super) async fn exchange(&mut self) -> Result<()> {
        let Self { endpoint, stream, output, awaited, input, replies, .. } = self;
        let stream = match stream {
            Some(stream) => stream,
            None => stream.insert(Box::pin(connect(endpoint)).await.with_context(|| format!("cannot connect to {}", endpoint.address))?),
        };
        // A proxy may stop reading until its replies are read.
        let (mut reader, mut writer) = tokio::io::split(stream);
        let sending = async {
            writer.write_all(output).await?;
            anyhow::Ok(writer.flush().await?)
        };
        let exchanged = timeout(PATIENCE, async { tokio::try_join!(sending, input.receive(&mut reader, awaited, replies)) }).await;
        self.output.clear();
        self.output.shrink_to(BUFFER_BYTES);
        if !matches!(exchanged, Ok(Ok(_))) {
            let unanswered = self.awaited.drain(..).filter(|awaited| *awaited != Awaited::Selection);
            self.replies.extend(unanswered.map(|_| lost()));
            self.stream = None;
            self.db = Some(0);
            self.input = Input::default();
        }
        Ok(())
    }

    /// The oldest reply that has not been taken.
    pub(super) fn reply(&mut self) -> Value {
        self.replies.pop_front().unwrap_or_else(lost)
    }

    /// The replies to `requests`, each in its database.
    pub(super) async fn ask(&mut self, requests: impl IntoIterator<Item = (u32, Request)>) -> Result<Vec<Value>> {
        for (db, request) in requests {
            self.select(db);
            self.queue(&request);
        }
        if self.has_work() {
            self.exchange().await?;
        }
        Ok(self.replies.drain(..).collect())
    }

    pub(super) async fn call(&mut self, db: u32, words: &[&[u8]]) -> Result<Value> {
        Ok(self.ask([(db, Request::new(words))]).await?.pop().unwrap_or_else(lost))
    }

    /// The text of INFO, or `None` if the other end refuses it.
    pub(super) async fn info(&mut self, section: &str) -> Result<Option<String>> {
        let reply = self.call(self.db.unwrap_or(0), &[b"INFO", section.as_bytes()]).await?;
        Ok(reply.text().map(|text| String::from_utf8_lossy(text).into_owned()))
    }

    /// Takes the messages so far. If they are fewer than `count`, it waits a while for more.
    pub(super) async fn messages(&mut self, count: usize) -> Vec<Value> {
        while self.input.messages.len() < count
            && let Some(stream) = &mut self.stream
            && let Ok(Ok(_)) = timeout(MESSAGE_PATIENCE, self.input.read(stream)).await
        {}
        std::mem::take(&mut self.input.messages)
    }

    pub(super) fn has_work(&self) -> bool {
        !self.awaited.is_empty()
    }

    pub(super) fn is_connected(&self) -> bool {
        self.stream.is_some()
    }

    /// Whether it has subscribed in RESP2, and so accepts no other commands.
    pub(super) fn is_subscribed(&self) -> bool {
        self.input.is_subscribed
    }
}

async fn connect(endpoint: &Endpoint) -> Result<ShardStream> {
    let connection = timeout(PATIENCE, Connection::open(&endpoint.address, &endpoint.upstream)).await.context("it does not answer")??;
    Ok(connection.0.into_inner())
}

impl Input {
    async fn receive(
        &mut self,
        reader: &mut (impl AsyncRead + Unpin),
        awaited: &mut VecDeque<Awaited>,
        replies: &mut VecDeque<Value>,
    ) -> Result<()> {
        let mut confirmations = Vec::new();
        let mut refused_selection = None;
        while let Some(next) = awaited.front() {
            self.is_subscribed |= *next == Awaited::Pong;
            let Some(reply) = self.read(reader).await? else { continue };
            match next {
                // The request has run in the wrong database, so its own reply means nothing.
                Awaited::Reply => replies.push_back(refused_selection.take().unwrap_or(reply)),
                Awaited::Selection => refused_selection = reply.error().is_some().then_some(reply),
                Awaited::Pong if !is_pong(&reply) => {
                    confirmations.push(reply);
                    continue;
                }
                Awaited::Pong => {
                    self.is_subscribed = reply.items().is_some();
                    let all = std::mem::take(&mut confirmations);
                    replies.push_back(all.iter().find(|reply| reply.error().is_some()).cloned().unwrap_or(Value::Array(all)));
                }
            }
            awaited.pop_front();
        }
        Ok(())
    }

    /// Reads one frame. A message is kept instead of returned.
    async fn read(&mut self, reader: &mut (impl AsyncRead + Unpin)) -> Result<Option<Value>> {
        let len = loop {
            if let Some(len) = self.scanner.scan(&self.buffer)? {
                break len;
            }
            ensure!(self.buffer.len() <= REPLY_BYTES_MAX, "the reply is too long");
            self.buffer.reserve(BUFFER_BYTES);
            ensure!(reader.read_buf(&mut self.buffer).await? > 0, "the connection is closed");
        };
        let frame = self.buffer.split_to(len).freeze();
        // What is nested too deeply for a tree is compared byte by byte.
        let value = Value::parse(&frame).unwrap_or(Value::Verbatim(frame));
        let may_be_message = self.is_subscribed || matches!(value, Value::Push(_));
        let kind = value.items().and_then(<[Value]>::first).and_then(Value::text);
        if may_be_message && kind.is_some_and(|kind| kind.ends_with(b"message")) {
            ensure!(self.messages.len() < MESSAGES_MAX, "there are too many messages");
            self.messages.push(value);
            return Ok(None);
        }
        Ok(Some(value))
    }
}

fn is_pong(reply: &Value) -> bool {
    match reply.items() {
        Some([_, text]) => is_pong(text),
        _ => reply.text().is_some_and(|text| text == PING_TEXT),
    }
}

fn lost() -> Value {
    Value::Error(Bytes::from_static(LOST))
}

const PING_TEXT: &str = "weft-replay";

/// Longer than weft waits for a lock or a shard.
const PATIENCE: Duration = Duration::from_secs(60);
const MESSAGE_PATIENCE: Duration = Duration::from_secs(5);

const BUFFER_BYTES: usize = 4 << 10;
const REPLY_BYTES_MAX: usize = 1 << 30;
const MESSAGES_MAX: usize = 1 << 20;
