//! Making one connection to a server, up to the end of the handshake.
//!
//! For a static shard the control plane says which server that is, and a connection that meets another one is refused (see
//! [`PrimaryTerm`]). A node of a cluster is reached by its name.

use std::io;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Instant;

use weft_metrics::{Counter, Failure, Seldom, WorkerMetrics};
use weft_redis::resp::Proto;
use weft_routing::primary_term::{Pass, PrimaryTerm};
use weft_routing::slot_map::IdCheck;
use weft_settings::config::{Renewal, UpstreamConfig};
use weft_settings::node_addr::NodeAddr;

use super::backoff::{Backoff, Scope, is_full};
use super::framed::FramedStream;
use super::handshake::Handshake;
use super::loading_guard::with_loading_guard;
use super::meter::Meter;
use super::pulse::Pulse;
use super::server_run::{self, ServerRun};
use super::usage::{ConnectionUsage, IdleConnections};
use crate::topology::Register;
use crate::transport::{Dialled, ShardStream, dial, dial_known, dial_server};

/// All that is needed to make one connection.
#[derive(Clone)]
pub struct Link {
    pub(in crate::upstream) address: NodeAddr,
    /// What decides which server that is; `None` in a cluster.
    pub(in crate::upstream) primary_term: Option<PrimaryTerm>,
    pub(in crate::upstream) db: u32,
    pub(in crate::upstream) proto: Proto,
    pub(in crate::upstream) handshake: Handshake,
    pub(in crate::upstream) config: UpstreamConfig,
    pub(in crate::upstream) counts: Arc<WorkerMetrics>,
    pub(in crate::upstream) complaints: Rc<Seldom>,
    pub(in crate::upstream) pulse: Rc<Pulse>,
    pub(in crate::upstream) backoff: Rc<Backoff>,
    pub(in crate::upstream) meter: Rc<Meter>,
    pub(in crate::upstream) idle: Weak<dyn IdleConnections>,
}

/// A new connection, on which no reply is outstanding.
pub(in crate::upstream) struct Connected {
    pub(in crate::upstream) stream: ShardStream,
    /// Which run of the server answered.
    pub(in crate::upstream) run: Option<ServerRun>,
    /// To be kept as long as `stream`.
    pub(in crate::upstream) pass: Option<Pass>,
    pub(in crate::upstream) renewal: Box<Renewal>,
}

/// The reply to the handshake's look at the layout, from a server that has none.
const NO_LAYOUT: &str = "$0\r\n\r\n";

/// See [`Handshake::unasked`].
type Unasked<'a> = Option<&'a Arc<Register>>;

/// The shard has no server that may be connected to. It will have one after a failover.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("the shard has no primary at the moment")]
struct NoPrimary;

/// The cluster has a mark, which a restore or a migration removes when it is complete.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("{0}")]
struct Marked(&'static str);

impl Link {
    /// The address of the server.
    pub fn address(&self) -> &NodeAddr {
        &self.address
    }

    /// Notes that connecting has failed. Logs it the first time, and then now and then with the number of failures since.
    pub(in crate::upstream) fn complain(&self, error: &io::Error) {
        self.pulse.note_failure();
        self.meter.fail(Failure::Connect);
        if let Some(times) = self.complaints.due(Instant::now()) {
            tracing::warn!(shard = %self.address, %error, times, "cannot connect");
        }
    }

    /// Logs now and then that the server has refused MULTI. Clients only learn that their outcome is unknown.
    #[cold]
    pub(in crate::upstream) fn complain_of_multi(&self) {
        if let Some(times) = self.complaints.due(Instant::now()) {
            tracing::error!(shard = %self.address, times, "weft's user lacks +multi at this shard, so no watch stops a command");
        }
    }

    /// Tells the node that only `free` more connections can be opened.
    fn make_room(&self, free: usize) {
        if let Some(idle) = self.idle.upgrade() {
            idle.make_room(self.db, free);
        }
    }

    /// Connects, without a handshake.
    pub(in crate::upstream) async fn dial(&self) -> io::Result<(Dialled<'_>, Option<Pass>)> {
        if let Some(bar) = self.handshake.bar {
            return Err(if self.handshake.is_marked { io::Error::other(Marked(bar)) } else { io::Error::other(bar) });
        }
        let Some(primary_term) = &self.primary_term else {
            let dialled = match self.handshake.id_check {
                IdCheck::None => dial(&self.address, &self.config).await?,
                IdCheck::Asked | IdCheck::Required => dial_known(&self.address, &self.config).await?,
            };
            return Ok((dialled, None));
        };
        let (server, mut pass) = primary_term.enter().ok_or_else(|| io::Error::other(NoPrimary))?;
        let dialled =
            before_end(Some(&mut pass), dial_server(server, &self.address, &self.config)).await.inspect_err(|_| primary_term.doubt());
        dialled.map(|dialled| (dialled, Some(pass)))
    }
}

/// The result of `making` a connection, or an error as soon as the primary term of `pass` ends.
async fn before_end<T>(pass: Option<&mut Pass>, making: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let Some(pass) = pass else { return making.await };
    tokio::select! {
        made = making => made,
        () = pass.ended() => Err(io::Error::other(NoPrimary)),
    }
}

/// Connects and sends the handshake, for requests that may be about keys.
pub(in crate::upstream) async fn connect(link: &Link) -> io::Result<Connected> {
    let (mut connected, unasked) = open(link).await?;
    if let Some(register) = unasked {
        link.counts.count(Counter::UpstreamLoadingGuard);
        connected.stream = with_loading_guard(connected.stream, link, register);
    }
    Ok(connected)
}

/// The same for a connection that only listens.
pub(in crate::upstream) async fn connect_listener(link: &Link) -> io::Result<Connected> {
    open(link).await.map(|(connected, _)| connected)
}

async fn open(link: &Link) -> io::Result<(Connected, Unasked<'_>)> {
    let _timer = link.meter.slow_replies.time(Instant::now());
    let scope = Scope::Handshake { db: link.db, proto: link.proto };
    let attempt = link.backoff.begin(scope).await?;
    let connected = introduce(link).await;
    // While the control plane forbids connections, none reaches the server.
    let failure = connected.as_ref().err().filter(|error| !is_left(error) && link.handshake.bar.is_none());
    link.backoff.end(attempt, scope, failure);
    if failure.is_some_and(is_full) {
        link.make_room(0);
    }
    link.counts.count(if connected.is_ok() { Counter::UpstreamOpened } else { Counter::UpstreamFailed });
    tracing::debug!(shard = %link.address, db = link.db, opened = connected.is_ok(), "a new connection to a shard");
    connected
}

/// The kernel accepts connections even while the server runs a long command. The server answers the handshake after that command.
async fn introduce(link: &Link) -> io::Result<(Connected, Unasked<'_>)> {
    let (dialled, mut pass) = link.dial().await?;
    let renewal = Box::new(Renewal::new(&link.handshake.credentials));
    let greeting = async {
        let mut wire = FramedStream::new(dialled.secure().await?);
        greet(&mut wire, link).await.map(|greeted| (wire, greeted))
    };
    let (wire, (run, unasked)) = before_end(pass.as_mut(), link.pulse.await_handshake(link.config.reply_timeout, greeting)).await?;
    let stream = wire.into_stream().ok_or_else(|| io::Error::other("more replies than requests"))?;
    Ok((Connected { stream, run, pass, renewal }, unasked))
}

/// Whether connecting has failed because the shard has no primary that may be used, or another one.
pub(in crate::upstream) fn is_left(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|error| error.is::<NoPrimary>() || error.is::<Marked>())
}

/// Whether connecting has failed for a reason that may soon be over: the shard has no primary, or there is no room for a connection.
pub(in crate::upstream) fn is_passing(error: &io::Error) -> bool {
    is_full(error) || is_left(error)
}

/// Sends the handshake of a new connection. Returns which run of the server answered.
pub(in crate::upstream) async fn greet<'a>(wire: &mut FramedStream, link: &'a Link) -> io::Result<(Option<ServerRun>, Unasked<'a>)> {
    let mut requests = link.handshake.requests(link.proto, link.db);
    let mut replies = wire.exchange(&requests).await?;
    if link.handshake.names_by_hello(link.proto, &mut requests, &replies) {
        replies = wire.exchange(&requests).await?;
    }
    let refusal = |(request, reply)| Some((link.handshake.refusal(&link.address, request, reply)?, reply));
    if let Some((text, reply)) = requests.iter().zip(&replies).find_map(refusal) {
        // The server lacks the layout. Requests wait while the control plane finds out whether it may serve.
        if let Some(primary_term) = link.primary_term.as_ref().filter(|_| reply == NO_LAYOUT) {
            primary_term.set_disputed(true);
            primary_term.doubt();
            return Err(io::Error::other(NoPrimary));
        }
        link.primary_term.iter().for_each(PrimaryTerm::doubt);
        return Err(io::Error::other(text));
    }
    if let Some(register) = link.handshake.register.as_ref().filter(|_| link.handshake.is_clustered)
        && !Box::pin(register.admits_to_cluster()).await
    {
        return Err(io::Error::other("the cluster has another layout than this proxy, or does not tell"));
    }
    let Some(info) = replies.last() else { return Ok((None, None)) };
    let run = ServerRun::read(&link.address, info);
    if let Some(primary_term) = &link.primary_term
        && (server_run::is_replica(info) || run.as_ref().is_some_and(|run| !primary_term.is_of(run.id())))
    {
        primary_term.set_disputed(true);
        primary_term.doubt();
        return Err(io::Error::other(NoPrimary));
    }
    if link.db != 0 {
        link.make_room(ConnectionUsage::of_server(info).free().min(ConnectionUsage::of_process().free()));
    }
    if let Some(scripts) = link.handshake.lacking(&replies) {
        // The scripts are a long pipeline, in which a pause can leave the server stalled.
        wire.may_stall = run.as_ref().is_some_and(ServerRun::may_stall);
        scripts.load(wire, link.config.reply_timeout / 4).await?;
    }
    Ok((run, link.handshake.unasked(&requests, &replies)))
}
