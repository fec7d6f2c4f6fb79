//! Where clients connect: an address, a name or a unix socket, with TLS or without, behind a load balancer or not, each with its spelling in
//! `listen`.

use std::fmt::{self, Display, Formatter};
use std::net::{Ipv4Addr, SocketAddr};
use std::str::FromStr;

use crate::node_addr::NodeAddr;

/// One thing to listen on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Endpoint {
    /// `127.0.0.1:6380`, `[::1]:6380`, or only a port, which is on loopback.
    Ip(SocketAddr),
    /// `localhost:6380`. It is resolved when weft starts, and may stand for several addresses.
    Name(NodeAddr),
    /// `unix:/run/weft.sock`, or only the path.
    Unix(String),
    /// `tls:0.0.0.0:6380`: any of the others, where clients speak TLS.
    Tls(Box<Self>),
    /// `proxy:0.0.0.0:6380`, `proxy:tls:0.0.0.0:6380`: any of the others, where a load balancer first says by the PROXY protocol which client a
    /// connection is from.
    Proxied(Box<Self>),
    /// `cluster:0.0.0.0:6380`, `cluster:proxy:tls:0.0.0.0:6380`: any of the others that has a port, where weft is a cluster of one node.
    Cluster(Box<Self>),
}

impl Endpoint {
    /// Whether only this machine reaches it. A name other than `localhost` may mean any address.
    pub fn is_local(&self) -> bool {
        match self {
            Self::Ip(address) => address.ip().is_loopback(),
            Self::Name(name) => name.host().eq_ignore_ascii_case("localhost"),
            Self::Unix(_) => true,
            Self::Tls(place) | Self::Proxied(place) | Self::Cluster(place) => place.is_local(),
        }
    }

    /// Whether clients speak TLS there.
    pub fn is_tls(&self) -> bool {
        match self {
            Self::Tls(_) => true,
            Self::Proxied(place) | Self::Cluster(place) => place.is_tls(),
            _ => false,
        }
    }

    /// Whether each connection begins with a header of the PROXY protocol.
    pub fn is_proxied(&self) -> bool {
        match self {
            Self::Cluster(place) => place.is_proxied(),
            _ => matches!(self, Self::Proxied(_)),
        }
    }

    /// Whether its clients expect a cluster.
    pub fn is_cluster(&self) -> bool {
        matches!(self, Self::Cluster(_))
    }

    /// The same place without its prefixes. Only one of them can be listened on.
    pub fn place(&self) -> &Self {
        match self {
            Self::Tls(place) | Self::Proxied(place) | Self::Cluster(place) => place.place(),
            _ => self,
        }
    }

    /// The TCP port.
    pub fn port(&self) -> Option<u16> {
        match self {
            Self::Ip(address) => Some(address.port()),
            Self::Name(name) => Some(name.port()),
            Self::Unix(_) => None,
            Self::Tls(place) | Self::Proxied(place) | Self::Cluster(place) => place.port(),
        }
    }

    /// The IP address or the name.
    pub fn host(&self) -> Option<String> {
        match self {
            Self::Ip(address) => Some(address.ip().to_string()),
            Self::Name(name) => Some(name.host().to_owned()),
            Self::Unix(_) => None,
            Self::Tls(place) | Self::Proxied(place) | Self::Cluster(place) => place.host(),
        }
    }
}

impl FromStr for Endpoint {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        // `cluster:6380` is a host of that name.
        if let Some(place) = text.strip_prefix("cluster:").filter(|place| place.parse::<u16>().is_err()) {
            let place: Self = place.strip_prefix("//").unwrap_or(place).parse()?;
            return if place.is_cluster() || place.port().is_none() { Err(()) } else { Ok(Self::Cluster(Box::new(place))) };
        }
        if let Some(place) = text.strip_prefix("proxy:") {
            let place: Self = place.strip_prefix("//").unwrap_or(place).parse()?;
            return if place.is_proxied() || place.is_cluster() { Err(()) } else { Ok(Self::Proxied(Box::new(place))) };
        }
        if let Some(place) = text.strip_prefix("tls:") {
            let place: Self = place.strip_prefix("//").unwrap_or(place).parse()?;
            return if *place.place() != place { Err(()) } else { Ok(Self::Tls(Box::new(place))) };
        }
        let path = text.strip_prefix("unix:").map(|path| path.strip_prefix("//").unwrap_or(path)).unwrap_or(text);
        if path.starts_with('/') {
            return (path.len() <= PATH_BYTES_MAX && !path.contains(char::is_control)).then(|| Self::Unix(path.to_owned())).ok_or(());
        }
        if let Ok(address) = text.parse() {
            return Ok(Self::Ip(address));
        }
        if let Ok(port @ 1..) = text.parse::<u16>() {
            return Ok(Self::Ip((Ipv4Addr::LOCALHOST, port).into()));
        }
        let name: NodeAddr = text.parse().map_err(|_| ())?;
        let is_name = name.host().chars().all(|c| c.is_ascii_alphanumeric() || ".-_".contains(c));
        // `10.0.0.300` and `0` are mistyped addresses.
        let is_number = name.host().rsplit('.').next().is_some_and(|label| label.bytes().all(|byte| byte.is_ascii_digit()));
        (is_name && !is_number).then_some(Self::Name(name)).ok_or(())
    }
}

impl Display for Endpoint {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ip(address) => address.fmt(f),
            Self::Name(name) => name.fmt(f),
            Self::Unix(path) => write!(f, "unix:{path}"),
            Self::Tls(place) => write!(f, "tls:{place}"),
            Self::Proxied(place) => write!(f, "proxy:{place}"),
            Self::Cluster(place) => write!(f, "cluster:{place}"),
        }
    }
}

/// Reads an IP address with a port. A port alone, or with `localhost`, is on loopback.
pub fn socket_address(text: &str) -> Option<SocketAddr> {
    match text.strip_prefix("localhost:").unwrap_or(text).parse::<u16>() {
        Ok(port @ 1..) => Some((Ipv4Addr::LOCALHOST, port).into()),
        _ => text.parse().ok(),
    }
}

/// What fits into the kernel's `sun_path`, with its final zero.
const PATH_BYTES_MAX: usize = 107;

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn an_endpoint_is_an_address_a_name_or_a_path() {
        for (text, local) in
            [("127.0.0.1:6380", true), ("[::1]:6380", true), ("0.0.0.0:1", false), ("localhost:1", true), ("weft.internal:1", false)]
        {
            let endpoint: Endpoint = text.parse().unwrap();
            assert_eq!((endpoint.to_string(), endpoint.is_local()), (text.to_owned(), local));
        }
        for text in ["/run/weft.sock", "unix:/run/weft.sock", "unix:///run/weft.sock"] {
            assert_eq!(text.parse(), Ok(Endpoint::Unix("/run/weft.sock".to_owned())));
        }
        for (text, shown) in [("tls:0.0.0.0:1", "tls:0.0.0.0:1"), ("tls://localhost:1", "tls:localhost:1"), ("tls:/a", "tls:unix:/a")] {
            let endpoint: Endpoint = text.parse().unwrap();
            assert_eq!((endpoint.is_tls(), endpoint.place().is_tls(), &*endpoint.to_string()), (true, false, shown));
        }
        for (text, is_tls) in
            [("proxy:0.0.0.0:1", false), ("proxy:tls:[::1]:1", true), ("proxy:unix:/a", false), ("cluster:proxy:tls:h:1", true)]
        {
            let endpoint: Endpoint = text.parse().unwrap();
            assert_eq!((endpoint.is_tls(), endpoint.is_proxied(), endpoint.place().is_proxied()), (is_tls, true, false));
            assert_eq!(endpoint.to_string(), text);
        }
        let long = format!("/{}", "x".repeat(PATH_BYTES_MAX));
        for text in [
            "",
            "localhost",
            "65536",
            ":6380",
            "10.0.0.300:1",
            "a b:1",
            "a@b:1",
            "localhost:0",
            "unix:weft.sock",
            "tls:",
            "tls:tls:h:1",
            "tls:proxy:h:1",
            "proxy:proxy:h:1",
            "tls:cluster:h:1",
            "cluster:unix:/a",
            &long,
        ] {
            assert_eq!(text.parse::<Endpoint>(), Err(()), "{text:?}");
        }
    }
}
