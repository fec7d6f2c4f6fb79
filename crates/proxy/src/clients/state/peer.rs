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
            Self::Ip(address) => Some(address.ip()),
            Self::Unix(_) => None,
        }
    }
}

impl From<SocketAddr> for PeerAddr {
    /// A socket on `[::]` reports IPv4 addresses in the form `::ffff:10.0.0.1`. Clients and operators know them without that prefix.
    fn from(mut address: SocketAddr) -> Self {
        address.set_ip(address.ip().to_canonical());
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

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn only_a_mapped_address_is_shown_as_ipv4() {
        for (reported, shown) in [("[::ffff:10.0.0.1]:7", "10.0.0.1:7"), ("[::1]:7", "[::1]:7"), ("[fe80::1%2]:7", "[fe80::1%2]:7")] {
            assert_eq!(PeerAddr::from(reported.parse::<SocketAddr>().unwrap()).to_string(), shown);
        }
    }
}
