//! Keeps requests from a static shard's server until it has shown its layout.
//!
//! A server that loads its data or runs a long script refuses the handshake's look at the layout. Clients still need the connection: for
//! INFO, for SCRIPT KILL, and to hear LOADING or BUSY. But the server may become ready between any two requests, and the keys may have left
//! it. So the loading guard looks again before each pipeline.
//!
//! | the server | the requests |
//! |---|---|
//! | still refuses | those that it allows in this state are sent, and touch no key; the loading guard answers the others with the refusal |
//! | has a layout that this process does not obey yet | the same, with LOADING |
//! | has one that it obeys | are sent, and the loading guard is gone |

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use weft_redis::command::{self, Flags};
use weft_redis::resp::{EXEC, Limits, MULTI, ReplyScanner, Request, RequestDecoder, ServerError, Value};
use weft_routing::primary_term::PrimaryTerm;

use super::link::Link;
use crate::topology::Register;
use crate::topology::layout::Head;
use crate::transport::{Filter, ShardStream};

/// Whether `reply` is from a server that will be ready later.
pub(in crate::upstream) fn is_unready(reply: &[u8]) -> bool {
    ServerError::of(reply).is_some_and(ServerError::is_occupied)
}

/// `stream` behind a loading guard. It was made along `link`, and its server has not shown `register` its layout.
pub(in crate::upstream) fn with_loading_guard(stream: ShardStream, link: &Link, register: &Arc<Register>) -> ShardStream {
    let line = Line {
        stream,
        register: Arc::clone(register),
        shard: link.handshake.shard.to_string(),
        primary_term: link.primary_term.clone(),
        db: link.db,
        requests: BytesMut::new(),
        decoder: RequestDecoder::new(),
        is_in_multi: false,
        refusal: Some(UNKNOWN),
        input: BytesMut::new(),
        scanner: ReplyScanner::default(),
        replies: BytesMut::new(),
    };
    ShardStream::Filtered(Box::new(LoadingGuard::Idle(Box::new(line))))
}

enum LoadingGuard {
    Idle(Box<Line>),
    /// It deals with what was written last. Reading and writing both drive it.
    Working(BoxFuture<'static, io::Result<Box<Line>>>),
    Gone,
}

/// The connection to the server, and what is on its way through the loading guard.
struct Line {
    stream: ShardStream,
    register: Arc<Register>,
    shard: String,
    primary_term: Option<PrimaryTerm>,
    db: u32,
    /// What was written, and is neither sent nor answered.
    requests: BytesMut,
    decoder: RequestDecoder,
    is_in_multi: bool,
    /// The answer to requests that are kept back. `None` once the server is admitted.
    refusal: Option<Bytes>,
    /// What the server has sent, from the beginning of a frame on.
    input: BytesMut,
    scanner: ReplyScanner,
    /// What the connection's user reads next.
    replies: BytesMut,
}

impl Line {
    /// Sends or answers the requests that end with `bytes`.
    async fn pass(mut self: Box<Self>, bytes: Vec<u8>) -> io::Result<Box<Self>> {
        // A MULTI would queue the look, and a request has one fate in all of its pieces.
        if self.requests.is_empty() && !self.is_in_multi {
            self.refusal = self.look().await?;
        }
        let Some(refusal) = self.refusal.clone() else {
            self.replies.unsplit(self.input.split());
            return self.stream.write_all(&bytes).await.map(|()| self);
        };
        self.requests.extend_from_slice(&bytes);
        while let Some(request) = self.decoder.decode(&mut self.requests, &ANY_SIZE).map_err(io::Error::other)? {
            let reply = if is_harmless(&request) {
                self.call(&request).await?
            } else {
                if self.is_in_multi {
                    // The server refuses an unknown command in any state, and then the EXEC.
                    self.call(&Request::new(&["weft-screened"])).await?;
                }
                refusal.clone()
            };
            self.is_in_multi = (self.is_in_multi || request.bytes() == &MULTI && reply.starts_with(b"+")) && request.bytes() != &EXEC;
            self.replies.extend_from_slice(&reply);
        }
        Ok(self)
    }

    /// Repeats the part of the handshake that the server has refused. Returns the answer to requests, unless they may be sent.
    async fn look(&mut self) -> io::Result<Option<Bytes>> {
        let named = self.call(&Request::new(&["CLIENT", "SETNAME", self.register.name()])).await?;
        if is_unready(&named) {
            return Ok(Some(named));
        }
        self.select(0).await?;
        let head = self.call(&Request::new(&Head::READ)).await?;
        self.select(self.db).await?;
        if is_unready(&head) {
            return Ok(Some(head));
        }
        if Value::parse(&head).map_err(io::Error::other)?.text().is_none_or(|head| self.register.admits(&self.shard, head)) {
            return Ok(None);
        }
        self.primary_term.iter().for_each(PrimaryTerm::doubt);
        Ok(Some(UNKNOWN))
    }

    /// A user that needs only database 0 may lack the right to SELECT.
    async fn select(&mut self, db: u32) -> io::Result<()> {
        if self.db != 0 && !self.call(&Request::new(&["SELECT", &db.to_string()])).await?.starts_with(b"+") {
            return Err(io::Error::other("the server refuses SELECT"));
        }
        Ok(())
    }

    /// The server's reply to `request`.
    async fn call(&mut self, request: &Request) -> io::Result<Bytes> {
        self.stream.write_all(request.bytes()).await?;
        loop {
            match self.frame().await? {
                push if push.starts_with(b">") => self.replies.extend_from_slice(&push),
                reply => return Ok(reply),
            }
        }
    }

    /// The next frame of the server. Dropping the future loses nothing.
    async fn frame(&mut self) -> io::Result<Bytes> {
        loop {
            if let Some(len) = self.scanner.scan(&self.input).map_err(io::Error::other)? {
                return Ok(self.input.split_to(len).freeze());
            }
            if self.stream.read_buf(&mut self.input).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }
}

/// Whether `request` may reach a server that the keys have left, and has exactly one frame for its reply.
fn is_harmless(request: &Request) -> bool {
    match command::lookup(request) {
        // None of these runs a script, so a line break in its error can only come from an argument.
        Ok(spec) => {
            let has_line_break = request.args_from(1).any(|arg| memchr::memchr2(b'\r', b'\n', arg).is_some());
            spec.flags.intersects(Flags::LOADING | Flags::ALLOW_BUSY) && !(has_line_break && spec.may_break_lines_of(request))
        }
        // Such are the delimiters, whose words the server has to repeat.
        Err(_) => request.argc() == 1,
    }
}

impl LoadingGuard {
    fn poll_idle(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<&mut Line>> {
        if let Self::Working(work) = self {
            let ended = ready!(work.as_mut().poll(cx));
            *self = Self::Gone;
            *self = Self::Idle(ended?);
            // A write may have waited for this, or a read.
            cx.waker().wake_by_ref();
        }
        Poll::Ready(if let Self::Idle(line) = self { Ok(line) } else { Err(io::ErrorKind::BrokenPipe.into()) })
    }
}

impl Filter for LoadingGuard {
    fn poll_read(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let line = ready!(self.poll_idle(cx))?;
        if line.replies.is_empty() {
            if line.refusal.is_none() {
                return Pin::new(&mut line.stream).poll_read(cx, buf);
            }
            let frame = ready!(std::pin::pin!(line.frame()).poll(cx))?;
            line.replies.extend_from_slice(&frame);
        }
        buf.put_slice(&line.replies.split_to(line.replies.len().min(buf.remaining())));
        Poll::Ready(Ok(()))
    }

    fn poll_write(&mut self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let line = ready!(self.poll_idle(cx))?;
        if line.refusal.is_none() {
            return Pin::new(&mut line.stream).poll_write(cx, bytes);
        }
        if let Self::Idle(line) = std::mem::replace(self, Self::Gone) {
            *self = Self::Working(Box::pin(line.pass(bytes.to_vec())));
        }
        Poll::Ready(Ok(bytes.len()))
    }

    fn lift(&mut self) -> Option<ShardStream> {
        match std::mem::replace(self, Self::Gone) {
            Self::Idle(line) if line.refusal.is_none() && line.replies.is_empty() => return Some(line.stream),
            other => *self = other,
        }
        None
    }
}

const UNKNOWN: Bytes = Bytes::from_static(b"-LOADING weft has yet to learn whether the keys are still at this server\r\n");

/// The requests have passed the limits for clients.
const ANY_SIZE: Limits = Limits { bulk_bytes_max: u32::MAX, multibulk_len_max: u32::MAX, inline_bytes_max: u32::MAX };
