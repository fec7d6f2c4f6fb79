//! Leased connections: one holder at a time, because WATCH and MULTI are state of the connection.
//!
//! A connection goes back to the pool only when all its replies have been read. If it watches keys, UNWATCH goes ahead of its next call, or at
//! the next tick. A connection whose exchange was cancelled, timed out or broke is closed instead. After some idle time a connection must
//! answer a PING before it is leased again.
//!
//! A server may refuse UNWATCH to weft's user. The keys would then stay watched, and break the EXEC of the next holder. So a connection is
//! leased again only after its first UNWATCH has succeeded, and is closed when one is refused.
//!
//! An AUTH may go out between any two calls, and no holder waits for its reply. So no call may end inside a MULTI.

use std::cell::RefCell;
use std::io;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::{Either, select};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Sleep;
use weft_metrics::Counter;
use weft_redis::resp::{Frame, MULTI, Proto, Request, ServerError};
use weft_routing::primary_term::Pass;
use weft_settings::config::Renewal;

use crate::upstream::conn::framed::{Answered, FramedStream};
use crate::upstream::conn::link::{Connected, Link, connect, is_left};
use crate::upstream::conn::server_run::ServerRun;
use crate::upstream::conn::{DOUBT, IDLE};
use crate::upstream::contain::{CONNECTION, contained_task};
use crate::upstream::delimiter::Plan;
use crate::upstream::error::UpstreamError;
use crate::upstream::node::Node;

/// A leased connection; dropping it returns it to the pool.
pub struct Leased {
    seat: Rc<Seat>,
    node: Rc<Node>,
    is_poisoned: bool,
    /// One of the node's permits for leased connections, unless this one is beyond their limit.
    pub(super) permit: Option<OwnedSemaphorePermit>,
}

/// Where a leased connection is between two calls. When its node is closed, the node takes it away.
pub(in crate::upstream) type Seat = RefCell<Option<Box<LeasedConn>>>;

impl Leased {
    pub(in crate::upstream) fn new(conn: Box<LeasedConn>, node: Rc<Node>) -> Self {
        assert!(conn.clean && !conn.watching, "a connection is leased without the replies and watches of its last holder");
        let seat = Rc::new(RefCell::new(Some(conn)));
        node.note_seat(&seat);
        Self { seat, node, is_poisoned: false, permit: None }
    }

    /// Sends `requests` adjacent to each other and returns the reply frame of each.
    ///
    /// # Errors
    /// When the connection is already lost or gets lost. It stays lost, and so do its watches.
    pub fn call<'a>(&'a mut self, requests: &'a [impl Frame]) -> impl Future<Output = Result<Vec<Bytes>, UpstreamError>> {
        self.exchange(requests, true)
    }

    /// Like [`call`](Self::call), for requests that a replica refuses by itself.
    pub fn write<'a>(&'a mut self, requests: &'a [impl Frame]) -> impl Future<Output = Result<Vec<Bytes>, UpstreamError>> {
        self.exchange(requests, false)
    }

    async fn exchange(&mut self, requests: &[impl Frame], checks_role: bool) -> Result<Vec<Bytes>, UpstreamError> {
        let Some(mut conn) = self.seat.take() else { return Err(UpstreamError::NotSent) };
        let answered = conn.call(self.node.role_check().filter(|_| checks_role), requests, &self.node).await;
        if let Ok((role, replies)) = &answered
            && ServerError::ReadOnly.matches(role)
        {
            return Err(Box::pin(self.met_replica(conn, replies)).await);
        }
        if !self.node.is_left() {
            self.seat.replace(Some(conn));
        }
        answered.map(|(_, replies)| replies).inspect_err(|_| self.node.note_failed_call())
    }

    /// The result of a call that began at a replica. Its `replies` to reads may be old. It has refused every write, unless it became a
    /// primary again in the middle of the call.
    async fn met_replica(&self, mut conn: Box<LeasedConn>, replies: &[Bytes]) -> UpstreamError {
        let is_refused = replies.last().is_some_and(|last| ServerError::ReadOnly.matches(last) || ServerError::ExecAbort.matches(last))
            || conn
                .call(self.node.role_check(), &[] as &[Request], &self.node)
                .await
                .is_ok_and(|(role, _)| ServerError::ReadOnly.matches(&role));
        self.node.left().await;
        if is_refused { UpstreamError::NotSent } else { UpstreamError::MaybeApplied }
    }

    /// The node that the connection leads to.
    pub fn node(&self) -> &Rc<Node> {
        &self.node
    }

    /// The run of the server that the connection leads to, if known.
    pub fn run(&self) -> Option<ServerRun> {
        self.seat.borrow().as_ref()?.run.clone()
    }

    /// Notes whether the connection watches keys.
    #[inline]
    pub fn set_watching(&mut self, watching: bool) {
        if let Some(conn) = &mut *self.seat.borrow_mut() {
            conn.watching = watching;
        }
    }

    /// The pushes that have arrived since the last call of this method. Before the first call, the connection drops them.
    pub fn take_pushes(&mut self) -> Vec<Bytes> {
        self.seat.borrow_mut().as_mut().and_then(|conn| conn.wire.pushes.replace(Vec::new())).unwrap_or_default()
    }

    /// Notes that the connection carries state that UNWATCH does not clear. Its holder may go on, but it will not return to the pool.
    pub fn poison(&mut self) {
        self.is_poisoned = true;
    }
}

impl Drop for Leased {
    fn drop(&mut self) {
        let Some(mut conn) = self.seat.take() else { return };
        if conn.clean && !self.is_poisoned && conn.unwatch() {
            self.node.give_back(conn);
        }
    }
}

/// A connection of the pool.
pub struct LeasedConn {
    link: Link,
    run: Option<ServerRun>,
    wire: FramedStream,
    _pass: Option<Pass>,
    /// Every reply has been read.
    clean: bool,
    watching: bool,
    /// Outstanding replies to ignore.
    ignored: usize,
    /// When it was last known to work.
    used: Instant,
    /// When a call checks next whether to wait on. It outlives the calls, because setting a timer costs as much as a short call.
    look: Pin<Box<Sleep>>,
}

impl LeasedConn {
    pub(in crate::upstream) async fn connect(link: Link) -> io::Result<Self> {
        match connect(&link).await {
            Ok(Connected { stream, run, pass, renewal }) => Ok(Self {
                link,
                wire: FramedStream::greeted(stream, renewal, run.as_ref().is_some_and(ServerRun::may_stall)),
                run,
                _pass: pass,
                clean: true,
                watching: false,
                ignored: 0,
                used: Instant::now(),
                look: Box::pin(tokio::time::sleep(LOOK)),
            }),
            Err(error) => {
                link.complain(&error);
                Err(error)
            }
        }
    }

    pub(in crate::upstream) fn db(&self) -> u32 {
        self.link.db
    }

    pub(in crate::upstream) fn proto(&self) -> Proto {
        self.link.proto
    }

    /// Whether the server has neither closed the idle connection nor sent an unexpected reply. After such a reply, replies could not be
    /// matched to requests.
    pub(in crate::upstream) fn is_alive(&mut self) -> bool {
        self.catch_up() && self.wire.unwatches != Some(false)
    }

    /// Takes in what has arrived since the last call. False if the connection is closed, or a reply is unexpected.
    fn catch_up(&mut self) -> bool {
        let read = self.wire.stream.try_read_buf(&mut self.wire.input);
        let open = matches!(read, Ok(received) if received > 0) || matches!(read, Err(error) if error.kind() == io::ErrorKind::WouldBlock);
        open && self.wire.skip(&mut self.ignored)
    }

    /// Keeps the connection authenticated between two calls, and clears its last holder's watches. Returns whether it can still be used.
    /// Must be called regularly.
    pub(in crate::upstream) fn tend(&mut self, now: Instant) -> bool {
        self.clean = self.clean && (self.wire.before_login.is_none() || self.catch_up()) && self.renew(now) && self.flush();
        self.clean
    }

    /// Sends the UNWATCH that waits for a call. False when the connection can no longer be used.
    fn flush(&mut self) -> bool {
        let unsent = std::mem::take(&mut self.wire.unsent);
        unsent.is_empty() || matches!(self.wire.stream.try_write(unsent), Ok(sent) if sent == unsent.len())
    }

    /// Sends AUTH if the password has changed, without waiting for the reply. False when the connection can no longer be used.
    fn renew(&mut self, now: Instant) -> bool {
        let Some(words) = self.wire.renewal.as_mut().and_then(|renewal| renewal.due(now)) else { return true };
        let auth = [std::mem::take(&mut self.wire.unsent), Request::new(&words).bytes(), Renewal::END].concat();
        self.wire.before_login = Some(self.ignored);
        self.ignored += 1;
        matches!(self.wire.stream.try_write(&auth), Ok(sent) if sent == auth.len())
    }

    /// Whether the reply to its first UNWATCH has yet to come.
    pub(in crate::upstream) fn may_still_watch(&self) -> bool {
        self.ignored > usize::from(self.wire.before_login.is_some()) && self.wire.unwatches.is_none()
    }

    /// This connection if that reply says soon that it watches nothing. Otherwise a new one.
    pub(in crate::upstream) async fn unwatched(mut self) -> io::Result<Self> {
        let answer =
            tokio::time::timeout(DOUBT.duration(), self.wire.exchange_after(self.ignored, None, &[] as &[Request], Plan::default())).await;
        if matches!(answer, Ok(Ok(_))) && self.wire.unwatches == Some(true) {
            self.ignored = 0;
            return Ok(self);
        }
        let link = self.link.clone();
        drop(self);
        Self::connect(link).await
    }

    /// Whether it was idle for so long that it may have been dropped silently.
    pub(in crate::upstream) fn is_stale(&self) -> bool {
        self.used.elapsed() >= IDLE
    }

    /// For how long it has not been used at `now`.
    pub(in crate::upstream) fn idle_for(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.used)
    }

    /// This connection, or a new one if that can be made before this one answers.
    pub(in crate::upstream) async fn or_another(mut self) -> io::Result<Self> {
        let (link, limit) = (self.link.clone(), self.link.config.reply_timeout);
        let another = async {
            tokio::time::sleep(DOUBT.duration()).await;
            Self::connect(link).await
        };
        let ping = [Request::new(&["PING"])];
        let another = {
            let answer = pin!(self.wire.exchange_after(self.ignored, None, &ping, Plan::default()));
            match select(answer, pin!(another)).await {
                Either::Left((Ok(_), _)) => None,
                Either::Left((Err(_), another)) => Some(another.await),
                Either::Right((Ok(another), _)) => Some(Ok(another)),
                Either::Right((Err(error), _)) if is_left(&error) => Some(Err(error)),
                // A busy server answers on this connection first; a dead one does not.
                Either::Right((Err(error), answer)) => match tokio::time::timeout(limit, answer).await {
                    Ok(Ok(_)) => None,
                    _ => Some(Err(error)),
                },
            }
        };
        self.ignored = 0;
        another.unwrap_or(Ok(self))
    }

    /// Sends `check` and `requests`, and waits for the replies as long as their bytes move or `node` is busy.
    async fn call(&mut self, check: Option<&Request>, requests: &[impl Frame], node: &Node) -> Result<Answered, UpstreamError> {
        let start = Instant::now();
        // A busy connection is seldom between two calls when its node looks.
        if !std::mem::replace(&mut self.clean, false) || !self.renew(start) {
            return Err(UpstreamError::NotSent);
        }
        let _timer = node.meter.slow_replies.time(start);
        let is_timed = node.meter.wants_sample.take();
        let moved = Rc::clone(&self.wire.moved);
        let (mut seen, mut since) = (moved.get(), start);
        let answered = {
            let exchange = pin!(self.wire.exchange_after(self.ignored, check, requests, Plan::of(requests)));
            let mut exchange = pin!(contained_task(CONNECTION, exchange));
            loop {
                if let Either::Left((ended, _)) = select(exchange.as_mut(), self.look.as_mut()).await {
                    break ended.and_then(Result::ok).ok_or(UpstreamError::MaybeApplied)?;
                }
                let now = Instant::now();
                self.look.as_mut().reset((now + LOOK).into());
                if node.is_left() && now >= start + LOOK {
                    return Err(UpstreamError::MaybeApplied);
                }
                if std::mem::replace(&mut seen, moved.get()) != moved.get() {
                    since = now;
                } else if node.is_lost(since, now) {
                    return Err(UpstreamError::MaybeApplied);
                }
                node.meter.breaker.note_silence(now - since, false);
            }
        };
        node.meter.breaker.note_reply();
        (self.ignored, self.clean, self.used) = (0, true, since);
        self.link.counts.add(Counter::UpstreamNudged, self.wire.nudged as u64);
        if is_timed {
            node.meter.time(start);
        }
        if let (Some(request), Some(reply)) = (requests.first(), answered.1.first())
            && ServerError::NoPerm.matches(reply)
            && request.pieces().first() == Some(&MULTI)
        {
            self.link.complain_of_multi();
        }
        Ok(answered)
    }

    /// Clears the watches without waiting for the reply. False when the connection can no longer be used.
    fn unwatch(&mut self) -> bool {
        if !std::mem::replace(&mut self.watching, false) {
            return true;
        }
        (self.wire.unsent, self.ignored) = (UNWATCH, self.ignored + 1);
        // The next holder waits for the reply to the first one.
        self.wire.unwatches.is_some() || self.flush()
    }
}

/// How often a long call checks whether to wait on.
const LOOK: Duration = Duration::from_millis(100);

const UNWATCH: &[u8] = b"*1\r\n$7\r\nUNWATCH\r\n";
