//! The two ends of a client's connection.

use std::fmt::{self, Display, Formatter};
use std::net::{IpAddr, SocketAddr};

/// The two ends of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Peer {
    /// The client's address.
    pub(crate) addr: PeerAddr,
    /// The address that the client connected to.
    pub(crate) laddr: PeerAddr,
    /// The socket's file descriptor, to look it up in `/proc`.
    pub(crate) fd: i32,
}

/// One end of a connection, shown as Redis does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PeerAddr {
    /// An IP address and a port.
    Ip(SocketAddr),
    /// The path of the unix socket, which both ends have.
    Unix(&'static str),
}

impl PeerAddr {
    /// The host at this end. `None` is this host, by a unix socket.
    pub(crate) fn host(self) -> Option<IpAddr> {
        match self {
            Self::Ip(address) => Some(address.ip().to_canonical()),
            Self::Unix(_) => None,
        }
    }
}

impl From<SocketAddr> for PeerAddr {
    fn from(address: SocketAddr) -> Self {
        Self::Ip(address)
    }
}

impl Display for PeerAddr {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ip(address) => address.fmt(f),
            Self::Unix(path) => write!(f, "{path}:0"),
        }
    }
}
