//! Where workers accept clients. Each worker has listening sockets of its own, as far as there are enough: see `sockets`.

use std::cell::Cell;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::task::{Context, Poll};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use socket2::Socket;
use tokio::net::TcpStream;
use weft_settings::config::{Endpoint, ListenConfig};
use weft_shards::transport::dns;

use super::sockets::ListeningSockets;
use crate::clients::PeerAddr;

/// What one worker accepts clients from, before its runtime knows it.
pub(super) type Sockets = Vec<Bound>;

/// A listening socket, and the endpoint that it is for.
pub(super) struct Bound {
    socket: Socket,
    endpoint: &'static Endpoint,
}

/// A client that was accepted.
pub(super) struct Accepted {
    pub(super) stream: TcpStream,
    pub(super) addr: PeerAddr,
    /// The address that it connected to.
    pub(super) laddr: PeerAddr,
    pub(super) endpoint: &'static Endpoint,
}

/// Listens on all that `config` names, for each of `workers`.
///
/// # Errors
/// A name is unknown, or the kernel refuses an address: above all because another process listens there.
pub(super) async fn bind(config: &'static ListenConfig, workers: usize, sockets: &mut ListeningSockets) -> Result<Vec<Sockets>> {
    let mut of_workers: Vec<Sockets> = (0..workers).map(|_| Vec::new()).collect();
    for endpoint in &config.endpoints {
        let failed = || format!("cannot listen on {endpoint}");
        let place = endpoint.place();
        if let Endpoint::Unix(path) = place {
            let socket = sockets.unix(path).with_context(failed)?;
            distribute(&[socket], endpoint, &mut of_workers).with_context(failed)?;
            continue;
        }
        let addresses = resolve(place).await.with_context(failed)?;
        let is_open = addresses.iter().any(|address| !address.ip().is_loopback());
        let is_guarded = !config.credentials.is_none() || config.is_guarded_by_users();
        ensure!(!is_open || is_guarded, "{}: it is open to other machines and there is no password", failed());
        let mut bound = 0;
        for address in &addresses {
            // Without its own port for IPv6, `[::]` would take IPv4's too.
            let only_v6 =
                address.is_ipv6() && config.endpoints.iter().any(|other| other.place() != place && other.port() == endpoint.port());
            match sockets.ip(*address, workers, only_v6) {
                Ok(listeners) => {
                    bound += 1;
                    distribute(&listeners, endpoint, &mut of_workers).with_context(failed)?;
                }
                // `localhost` has an address of IPv6 also where the kernel has no IPv6.
                Err(error) if addresses.len() > 1 && error.kind() == io::ErrorKind::AddrNotAvailable => {}
                Err(error) => return Err(error).with_context(failed),
            }
        }
        ensure!(bound > 0, "{}: none of its addresses is this machine's", failed());
    }
    Ok(of_workers)
}

/// Gives each worker one of `sockets` at least, and each socket to one worker at least. Inherited sockets may be more than workers, or fewer.
fn distribute(sockets: &[Socket], endpoint: &'static Endpoint, workers: &mut [Sockets]) -> io::Result<()> {
    let count = workers.len();
    for index in 0..count.max(sockets.len()) {
        let socket = sockets[index % sockets.len()].try_clone()?;
        workers[index % count].push(Bound { socket, endpoint });
    }
    Ok(())
}

async fn resolve(endpoint: &Endpoint) -> io::Result<Vec<SocketAddr>> {
    let mut addresses: Vec<SocketAddr> = match endpoint {
        Endpoint::Ip(address) => vec![*address],
        Endpoint::Name(name) => dns::resolve(name, Duration::MAX).await?,
        Endpoint::Unix(_) | Endpoint::Tls(_) | Endpoint::Proxied(_) | Endpoint::Cluster(_) => Vec::new(),
    };
    addresses.sort_unstable();
    addresses.dedup();
    Ok(addresses)
}

/// The listening sockets of one worker.
pub(super) struct Listeners {
    all: Vec<(Listener, &'static Endpoint)>,
    /// Which is asked first, so that each has its turn.
    next: Cell<usize>,
}

enum Listener {
    Ip(tokio::net::TcpListener),
    Unix(tokio::net::UnixListener, &'static str),
}

impl Listeners {
    /// Registers `sockets` with the current runtime.
    ///
    /// # Errors
    /// The runtime refuses one.
    pub(super) fn new(sockets: Sockets) -> io::Result<Self> {
        let listeners = sockets.into_iter().map(|bound| {
            let listener = match bound.endpoint.place() {
                Endpoint::Unix(path) => Listener::Unix(tokio::net::UnixListener::from_std(OwnedFd::from(bound.socket).into())?, path),
                _ => Listener::Ip(tokio::net::TcpListener::from_std(bound.socket.into())?),
            };
            Ok((listener, bound.endpoint))
        });
        Ok(Self { all: listeners.collect::<io::Result<_>>()?, next: Cell::new(0) })
    }

    /// The next client. A connection through a unix socket has the type of others, so that sessions need not tell them apart.
    ///
    /// # Errors
    /// Those of `accept`: most likely the process is out of file descriptors.
    pub(super) async fn accept(&self) -> io::Result<Accepted> {
        poll_fn(|cx| {
            let (count, first) = (self.all.len(), self.next.get());
            for index in (first..first + count).map(|index| index % count) {
                let (listener, endpoint) = &self.all[index];
                if let Poll::Ready(accepted) = listener.poll_accept(cx) {
                    self.next.set(index + 1);
                    return Poll::Ready(accepted.map(|(stream, addr, laddr)| Accepted { stream, addr, laddr, endpoint }));
                }
            }
            Poll::Pending
        })
        .await
    }
}

impl Listener {
    fn poll_accept(&self, cx: &mut Context<'_>) -> Poll<io::Result<(TcpStream, PeerAddr, PeerAddr)>> {
        match self {
            Self::Ip(listener) => listener.poll_accept(cx).map(|accepted| {
                let (stream, addr) = accepted?;
                let laddr = stream.local_addr()?;
                Ok((stream, addr.into(), laddr.into()))
            }),
            Self::Unix(listener, path) => listener.poll_accept(cx).map(|accepted| {
                let stream = std::net::TcpStream::from(OwnedFd::from(accepted?.0.into_std()?));
                Ok((TcpStream::from_std(stream)?, PeerAddr::Unix(path), PeerAddr::Unix(path)))
            }),
        }
    }
}
