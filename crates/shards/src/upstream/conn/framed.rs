//! Requests and their replies on a socket that has one caller at a time.

use std::cell::Cell;
use std::future::poll_fn;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use weft_redis::resp::{Frame, ReplyError, Request, read_buffer};
use weft_settings::config::Renewal;

use super::PING;
use crate::transport::ShardStream;
use crate::upstream::delimiter::{Cutter, Plan};
use crate::upstream::give_way::give_way;
use crate::upstream::reply_room;

/// A socket with a buffer from which whole replies are split off.
pub(in crate::upstream) struct FramedStream {
    pub(in crate::upstream) stream: ShardStream,
    pub(in crate::upstream) input: BytesMut,
    scanner: Cutter,
    /// How often bytes of requests or replies have moved. Pushes do not count.
    pub(in crate::upstream) moved: Rc<Cell<u64>>,
    /// The pushes that have arrived, if they are kept.
    pub(in crate::upstream) pushes: Option<Vec<Bytes>>,
    /// Whether the server has carried out the last UNWATCH. `None` before the first.
    pub(in crate::upstream) unwatches: Option<bool>,
    /// An UNWATCH that leaves with the next request, or nothing.
    pub(in crate::upstream) unsent: &'static [u8],
    /// `None` during the handshake.
    pub(in crate::upstream) renewal: Option<Box<Renewal>>,
    /// While an AUTH is in flight: how many ignored replies come before its own.
    pub(in crate::upstream) before_login: Option<usize>,
    /// See [`may_stall`](super::server_run::ServerRun::may_stall).
    pub(super) may_stall: bool,
    /// While a call may nudge the server: how often it has, and whether the replies have begun.
    nudges: Option<(usize, bool)>,
    /// How often the last call has.
    pub(in crate::upstream) nudged: usize,
}

impl FramedStream {
    /// For a connection whose handshake is done.
    pub(in crate::upstream) fn greeted(stream: ShardStream, renewal: Box<Renewal>, may_stall: bool) -> Self {
        Self { renewal: Some(renewal), may_stall, ..Self::new(stream) }
    }

    pub(in crate::upstream) fn new(stream: ShardStream) -> Self {
        Self {
            stream,
            input: BytesMut::new(),
            scanner: Cutter::default(),
            moved: Rc::default(),
            pushes: None,
            unwatches: None,
            unsent: &[],
            renewal: None,
            before_login: None,
            may_stall: false,
            nudges: None,
            nudged: 0,
        }
    }

    /// The socket alone; `None` if an unexpected reply was received.
    pub(in crate::upstream) fn into_stream(self) -> Option<ShardStream> {
        self.input.is_empty().then_some(self.stream)
    }

    /// Sends `requests`, which contain no text of clients, and reads one reply for each.
    pub(in crate::upstream) async fn exchange(&mut self, requests: &[impl Frame]) -> io::Result<Vec<Bytes>> {
        self.exchange_after(0, None, requests, Plan::default()).await.map(|(_, replies)| replies)
    }

    /// Does the same behind `ignored` replies that are still to come, with `check` before the requests, and with the delimiters of `plan`.
    pub(in crate::upstream) async fn exchange_after(
        &mut self,
        ignored: usize,
        check: Option<&Request>,
        requests: &[impl Frame],
        mut plan: Plan,
    ) -> io::Result<Answered> {
        let check = check.map_or(&[][..], |check| check.bytes());
        let small = |piece: &&Bytes| piece.len() < LARGE_BYTES;
        let size = requests.iter().flat_map(Frame::pieces).filter(small).map(Bytes::len).sum::<usize>();
        let mut out = Vec::with_capacity(self.unsent.len() + check.len() + size);
        out.extend_from_slice(std::mem::take(&mut self.unsent));
        out.extend_from_slice(check);
        for (index, request) in requests.iter().enumerate() {
            for piece in request.pieces() {
                if small(&piece) {
                    out.extend_from_slice(piece);
                } else {
                    self.send(&out).await?;
                    out.clear();
                    self.send(piece).await?;
                }
            }
            plan.write_behind(index, &mut out);
        }
        self.send(&out).await?;
        // Freed now, the next call gets the same memory while it is in the processor's cache.
        drop(out);
        self.nudges = self.may_stall.then_some((0, false));
        let mut ignored = ignored;
        while ignored > 0 {
            let reply = self.reply(&mut Room::default()).await?;
            ignored -= usize::from(self.note_ignored(&reply));
        }
        let (mut replies, mut room) = (Vec::with_capacity(requests.len()), Room::default());
        let checked = if check.is_empty() { Bytes::new() } else { self.reply(&mut room).await? };
        while replies.len() < requests.len() {
            if replies.len() >= FEW_REPLIES {
                give_way().await;
            }
            if let Some((_, cut)) = plan.cuts.pop_front_if(|(index, _)| *index == replies.len()) {
                self.scanner.expect(Some(cut));
            }
            // The replies mostly arrive together, so this needs no future.
            let reply = match self.arrived()? {
                Some(reply) => reply,
                None => self.reply(&mut room).await?,
            };
            if reply.is_empty() {
                continue;
            }
            if reply.len() >= LARGE_BYTES {
                room.arrived += reply.len();
            }
            if room.arrived > room.taken + LARGE_BYTES {
                Box::pin(self.take(&mut room, 0)).await?;
            }
            replies.push(reply);
        }
        assert!(plan.cuts.is_empty() && !self.scanner.has_cut(), "every delimiter was answered with the requests");
        self.nudged = self.nudges.take().map_or(0, |(count, _)| count);
        for _ in 0..self.nudged {
            self.reply(&mut room).await?;
        }
        if self.input.is_empty() && replies.iter().any(|reply| reply.len() >= LARGE_BYTES) {
            // Otherwise the reply's memory would stay as long as the connection.
            self.input = BytesMut::new();
        }
        if self.input.is_empty() || self.skip(&mut 0) {
            Ok((checked, replies))
        } else {
            Err(io::Error::new(io::ErrorKind::InvalidData, "more replies than requests"))
        }
    }

    async fn send(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let sent = self.stream.write(bytes).await?;
            if sent == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
            self.moved.set(self.moved.get() + 1);
            bytes = &bytes[sent..];
        }
        Ok(())
    }

    /// Takes in the reply to an UNWATCH or a renewal. Returns whether it is one of those that are counted.
    fn note_ignored(&mut self, reply: &[u8]) -> bool {
        match (self.before_login, &mut self.renewal) {
            (Some(0), Some(renewal)) => {
                if !renewal.ends(reply) {
                    return false;
                }
            }
            _ => self.unwatches = Some(reply.starts_with(b"+")),
        }
        self.before_login = self.before_login.and_then(|count| count.checked_sub(1));
        true
    }

    fn keep(&mut self, push: &[u8]) {
        // A server sends the same push for each flush, so these do not pile up.
        if let Some(pushes) = self.pushes.as_mut().filter(|pushes| pushes.last().is_none_or(|last| last != push)) {
            pushes.push(Bytes::copy_from_slice(push));
        }
    }

    /// Passes over received pushes and up to `ignored` received replies. False if any other reply was received.
    pub(in crate::upstream) fn skip(&mut self, ignored: &mut usize) -> bool {
        loop {
            match self.scanner.scan(&self.input) {
                Ok(Some(len)) => match self.input.split_to(len) {
                    push if push.starts_with(b">") => self.keep(&push),
                    reply if *ignored > 0 => *ignored -= usize::from(self.note_ignored(&reply)),
                    _ => break,
                },
                Ok(None) if *ignored > 0 || matches!(self.input.first(), None | Some(b'>')) => return true,
                Ok(None) | Err(_) => break,
            }
        }
        tracing::warn!("a shard sent a reply that nobody asked for; closing the connection");
        false
    }

    /// The next frame that is no push. It is empty if it answers a delimiter.
    async fn reply(&mut self, room: &mut Room) -> io::Result<Bytes> {
        loop {
            if let Some(reply) = self.arrived()? {
                return Ok(reply);
            }
            match if self.input.is_empty() { 0 } else { self.scanner.needed() } {
                needed if self.input.len() + needed < LARGE_BYTES => {
                    let before = self.input.capacity();
                    // While the caller still has earlier replies, more room would need a new buffer. Half as much will do then.
                    if !self.input.try_reclaim(READ_BYTES.max(needed)) && before - self.input.len() < needed.max(READ_BYTES / 2) {
                        self.input.reserve(READ_BYTES.max(needed));
                    }
                    if self.input.capacity() > before {
                        room.arrived += self.input.capacity();
                    }
                }
                needed => {
                    let wanted = read_buffer::wanted(&self.input, needed);
                    Box::pin(self.take(room, wanted)).await?;
                    read_buffer::make_room(&mut self.input, needed).map_err(|_| out_of_memory())?;
                }
            }
            let received = match self.nudges {
                // Rare: boxed, so that not every call reserves room for a timer.
                Some((count, true)) => Box::pin(self.read_or_nudge(count)).await?,
                _ => self.stream.read_buf(&mut self.input).await?,
            };
            if received == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            self.nudges.iter_mut().for_each(|(_, has_begun)| *has_begun = true);
            self.moved.set(self.moved.get() + u64::from(!self.input.starts_with(b">")));
        }
    }

    /// Reads more. If nothing comes soon, it first nudges the server, as `count` times before.
    async fn read_or_nudge(&mut self, count: usize) -> io::Result<usize> {
        if let Ok(received) = tokio::time::timeout(STALL, self.stream.read_buf(&mut self.input)).await {
            return received;
        }
        self.nudges = Some((count + 1, true));
        self.stream.write_all(PING).await?;
        self.stream.read_buf(&mut self.input).await
    }

    /// The next frame that is no push, if it is in the buffer.
    #[inline(always)]
    fn arrived(&mut self) -> io::Result<Option<Bytes>> {
        while !self.input.is_empty()
            && let Some(len) = self.scanner.scan(&self.input).map_err(malformed)?
        {
            let frame = self.input.split_to(len);
            if frame.starts_with(b">") {
                self.keep(&frame);
                continue;
            }
            self.moved.set(self.moved.get() + 1);
            if !self.scanner.has_cut() {
                return Ok(Some(frame.freeze()));
            }
            let (frame, pushes) = self.scanner.mend(frame).map_err(malformed)?.unwrap_or_default();
            pushes.iter().for_each(|push| self.keep(push));
            return Ok(Some(frame));
        }
        Ok(None)
    }

    /// Takes the memory for what has arrived and for `coming` more bytes. Until the client may have so much, the rest stays at the server.
    async fn take(&mut self, room: &mut Room, coming: usize) -> io::Result<()> {
        let more = (room.arrived + coming).saturating_sub(room.taken);
        if more > 0
            && let Some(client) = reply_room::current()
        {
            let fits = poll_fn(|cx| {
                let taken = client.poll_take(more, cx);
                // The server need not answer meanwhile.
                self.moved.set(self.moved.get() + u64::from(taken.is_pending()));
                taken
            });
            if !fits.await {
                return Err(out_of_memory());
            }
        }
        room.taken += more;
        Ok(())
    }
}

fn out_of_memory() -> io::Error {
    io::Error::new(io::ErrorKind::OutOfMemory, reply_room::refuse())
}

fn malformed(error: ReplyError) -> io::Error {
    tracing::warn!(%error, "a shard sent a malformed reply");
    io::Error::new(io::ErrorKind::InvalidData, error)
}

/// The reply to the check that went before the requests, empty if there was none, and the replies to the requests.
pub(in crate::upstream) type Answered = (Bytes, Vec<Bytes>);

/// The memory of the replies to one call.
#[derive(Default)]
struct Room {
    /// The size of the large replies that are complete, and of the buffers that the small ones share.
    arrived: usize,
    /// What they, and the one in progress, have taken from the client's [room](reply_room).
    taken: usize,
}

/// A piece of a request of at least this size is written separately, not copied. After a reply of this size the read buffer is freed.
const LARGE_BYTES: usize = 64 * 1024;

const READ_BYTES: usize = 8 * 1024;

/// Reading so many replies keeps no other client waiting.
const FEW_REPLIES: usize = 32;

/// The replies to one pipeline seldom come so far apart.
const STALL: Duration = Duration::from_millis(20);
