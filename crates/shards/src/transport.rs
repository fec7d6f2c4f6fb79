//! Connections to the shards, with TLS or without. This is the one place that opens them; `tests/tidy.rs` checks that.

pub mod dns;
mod stagger;

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::BytesMut;
use futures::future::Either;
use rustix::net::sockopt;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, BufReader, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::{self, InvalidMessage};
use weft_settings::config::UpstreamConfig;
use weft_settings::node_addr::NodeAddr;

pub use self::stagger::first_success;

/// A connection to a shard on which nothing was sent yet.
pub struct Dialled<'a> {
    stream: TcpStream,
    address: &'a NodeAddr,
    config: &'a UpstreamConfig,
}

/// Connects to the server at `address`. The kernel accepts connections for a server even while that runs a long command.
///
/// # Errors
/// The server cannot be reached within the configured time.
pub async fn dial<'a>(address: &'a NodeAddr, config: &'a UpstreamConfig) -> io::Result<Dialled<'a>> {
    match dns::literal(address) {
        Some(server) => dial_server(server, address, config).await,
        // Boxed, so that the future of a request reserves no room for it.
        None => dialled(Box::pin(connect_by_name(address, config)), address, config).await,
    }
}

/// Like [`dial`], but also tries an address that its name has [withdrawn](dns::withdrawn). The caller must check the server's identity.
///
/// # Errors
/// As for [`dial`].
pub async fn dial_known<'a>(address: &'a NodeAddr, config: &'a UpstreamConfig) -> io::Result<Dialled<'a>> {
    let error = match dial(address, config).await {
        Ok(dialled) => return Ok(dialled),
        Err(error) => error,
    };
    let Some(server) = dns::withdrawn(address) else { return Err(error) };
    // A refusal at that address would not prove that the server is down, so the first error stays.
    dial_server(server, address, config).await.map_err(|_| error)
}

/// Connects to `server`, which is one that `address` leads to. With TLS, its certificate has to name the host of `address`.
///
/// # Errors
/// As for [`dial`].
pub async fn dial_server<'a>(server: SocketAddr, address: &'a NodeAddr, config: &'a UpstreamConfig) -> io::Result<Dialled<'a>> {
    dialled(TcpStream::connect(server), address, config).await
}

async fn dialled<'a>(
    connecting: impl Future<Output = io::Result<TcpStream>>,
    address: &'a NodeAddr,
    config: &'a UpstreamConfig,
) -> io::Result<Dialled<'a>> {
    if let Some(path) = address.path() {
        // It gets the type of the others, so that no read or write has to tell them apart.
        let socket = OwnedFd::from(timeout(config.connect_timeout, UnixStream::connect(path)).await??.into_std()?);
        return Ok(Dialled { stream: TcpStream::from_std(socket.into())?, address, config });
    }
    let stream = timeout(config.connect_timeout, connecting).await??;
    stream.set_nodelay(true)?;
    keep_alive(&stream, KEEPALIVE)?;
    Ok(Dialled { stream, address, config })
}

/// Tries the known servers of a name, and then those that a new lookup adds.
async fn connect_by_name(address: &NodeAddr, config: &UpstreamConfig) -> io::Result<TcpStream> {
    let known = dns::resolve(address, config.dns_refresh).await?;
    let mut attempts = Vec::new();
    for server in &known {
        attempts.push(Either::Left(connect_server(*server, address)));
    }
    attempts.push(Either::Right(connect_moved(address, &known, config)));
    let error = match first_success(attempts, config.connect_timeout).await {
        Ok(stream) => return Ok(stream),
        Err(mut errors) => errors.swap_remove(known.len() - 1),
    };
    // Callers take a refusal as proof that no server runs at the name. A refusal at an outdated address proves nothing.
    if error.kind() == io::ErrorKind::ConnectionRefused && !dns::confirms(address, &known) {
        return Err(io::Error::other(format!("{error}, at the last known address of the name")));
    }
    Err(error)
}

/// Renews the name, and tries its servers that are not among the `tried` ones.
async fn connect_moved(address: &NodeAddr, tried: &[SocketAddr], config: &UpstreamConfig) -> io::Result<TcpStream> {
    dns::doubt(address);
    let mut attempts = Vec::new();
    for server in dns::resolve(address, config.dns_refresh).await? {
        if !tried.contains(&server) {
            attempts.push(connect_server(server, address));
        }
    }
    first_success(attempts, config.connect_timeout).await.map_err(|_| io::Error::other("the name leads to no other server"))
}

async fn connect_server(server: SocketAddr, address: &NodeAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(server).await?;
    dns::prefer(address, server);
    Ok(stream)
}

impl Dialled<'_> {
    /// Where it leads.
    pub fn address(&self) -> &NodeAddr {
        self.address
    }

    /// The IP address that it has reached, if it was made by a host name.
    pub fn resolved(&self) -> Option<SocketAddr> {
        match dns::literal(self.address) {
            Some(_) => None,
            None => self.stream.peer_addr().ok(),
        }
    }

    /// Begins TLS if the configuration says so. A server that runs a long command answers only after it, so callers limit the time as that
    /// of a reply.
    ///
    /// # Errors
    /// The server does not speak TLS, or its certificate or weft's is refused.
    pub async fn secure(self) -> io::Result<ShardStream> {
        let Some(tls) = self.config.at(self.address).tls else { return Ok(ShardStream::Plain(self.stream)) };
        let name = tls.settings().name_of(self.address.host()).ok_or_else(|| io::Error::other("the host is no name for a certificate"))?;
        let stream = BufReader::with_capacity(READ_BYTES, self.stream);
        match TlsConnector::from(tls.current()).connect(name, stream).await {
            Ok(stream) => Ok(ShardStream::Tls(Secured(Box::new(stream)))),
            Err(error) if is_plain(&error) => Err(io::Error::other("the server does not speak TLS on this port")),
            Err(error) => Err(error),
        }
    }
}

/// Whether a handshake failed because the other side sent something else than TLS.
fn is_plain(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>());
    matches!(cause, Some(rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType)))
}

/// A connection to a shard.
///
/// With TLS, a write may leave encrypted bytes behind that the socket did not take. Reading sends them first, and a connection that expects a
/// reply reads.
pub enum ShardStream {
    /// Without TLS.
    Plain(TcpStream),
    /// With TLS.
    Tls(Secured),
    /// Either of them, behind a filter for the time being.
    Filtered(Box<dyn Filter>),
}

/// Stands between a connection and its user. Like TLS, it may keep what was written until the user reads.
pub trait Filter: Send {
    /// As [`AsyncRead::poll_read`].
    fn poll_read(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>>;

    /// As [`AsyncWrite::poll_write`].
    fn poll_write(&mut self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>>;

    /// The connection itself, as soon as it needs no filter any more.
    fn lift(&mut self) -> Option<ShardStream>;
}

/// A connection with TLS. When it is dropped, it tells the server that this is the end.
pub struct Secured(Box<TlsStream<BufReader<TcpStream>>>);

impl Drop for Secured {
    fn drop(&mut self) {
        let _ = Pin::new(&mut self.0).poll_shutdown(&mut Context::from_waker(Waker::noop()));
    }
}

impl ShardStream {
    /// Reads what has arrived.
    ///
    /// # Errors
    /// `WouldBlock` if there is nothing.
    pub fn try_read_buf(&mut self, buf: &mut BytesMut) -> io::Result<usize> {
        match self {
            Self::Plain(stream) => stream.try_read_buf(buf),
            Self::Tls(_) | Self::Filtered(_) => now(|cx| std::pin::pin!(self.read_buf(buf)).poll(cx)),
        }
    }

    /// Writes what the socket takes.
    ///
    /// # Errors
    /// `WouldBlock` if that is nothing.
    pub fn try_write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::Plain(stream) => stream.try_write(bytes),
            Self::Tls(Secured(stream)) => now(|cx| Pin::new(stream).poll_write(cx, bytes)),
            Self::Filtered(filter) => now(|cx| filter.poll_write(cx, bytes)),
        }
    }

    #[cold]
    fn poll_read_filtered(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if let Self::Filtered(filter) = self {
            let Some(bare) = filter.lift() else { return filter.poll_read(cx, buf) };
            *self = bare;
        }
        Pin::new(self).poll_read(cx, buf)
    }
}

/// The result of `poll`, without waiting for it.
fn now<T>(poll: impl FnOnce(&mut Context<'_>) -> Poll<io::Result<T>>) -> io::Result<T> {
    match poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => result,
        Poll::Pending => Err(io::ErrorKind::WouldBlock.into()),
    }
}

impl AsyncRead for ShardStream {
    #[inline]
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_read(cx, buf),
            Self::Tls(Secured(stream)) => {
                if let Poll::Ready(Err(error)) = Pin::new(&mut *stream).poll_flush(cx) {
                    return Poll::Ready(Err(error));
                }
                Pin::new(stream).poll_read(cx, buf)
            }
            filtered @ Self::Filtered(_) => filtered.poll_read_filtered(cx, buf),
        }
    }
}

impl AsyncWrite for ShardStream {
    #[inline]
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_write(cx, bytes),
            Self::Tls(Secured(stream)) => Pin::new(stream).poll_write(cx, bytes),
            Self::Filtered(filter) => filter.poll_write(cx, bytes),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_flush(cx),
            Self::Tls(Secured(stream)) => Pin::new(stream).poll_flush(cx),
            Self::Filtered(_) => Poll::Ready(Ok(())),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_shutdown(cx),
            Self::Tls(Secured(stream)) => Pin::new(stream).poll_shutdown(cx),
            Self::Filtered(_) => Poll::Ready(Ok(())),
        }
    }
}

/// Enables TCP keepalive on `stream`. Once nothing was heard for `idle`, the kernel sends three probes within the same time again.
///
/// # Errors
/// When the socket is closed already.
pub fn keep_alive(stream: &TcpStream, idle: Duration) -> io::Result<()> {
    // The kernel counts in seconds, and not further.
    let idle = idle.clamp(Duration::from_secs(1), Duration::from_secs(32767));
    sockopt::set_tcp_keepidle(stream, idle)?;
    sockopt::set_tcp_keepintvl(stream, (idle / 3).max(Duration::from_secs(1)))?;
    sockopt::set_tcp_keepcnt(stream, 3)?;
    Ok(sockopt::set_socket_keepalive(stream, true)?)
}

/// Firewalls and NATs between weft and a shard drop an idle connection after a minute at the earliest.
const KEEPALIVE: Duration = Duration::from_secs(30);

/// What is read from a socket at once. `rustls` itself would read 4 KiB.
const READ_BYTES: usize = 16 * 1024;
