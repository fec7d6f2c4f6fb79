//! The address of a server, as it is written in `proxy.yaml` and in the cluster's own replies: `host:port`, `[v6]:port`.
//! A static shard may also be at a unix socket. No reply of a cluster or a sentinel can name one.
//!
//! A host stays the text that was given. A name may move to another address, and `transport::dns` follows it. Two addresses are
//! the same node only if their spelling is the same.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

/// Where a server listens. The host is never empty. The port is zero only for a unix socket, whose path is the host.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeAddr {
    host: Box<str>,
    port: u16,
}

impl NodeAddr {
    /// The address `host:port`, unless the host is empty, has a blank or control character in it, or the port is zero.
    pub fn new(host: &str, port: u16) -> Option<Self> {
        let usable = !host.is_empty() && port != 0 && !host.contains(|c: char| c.is_whitespace() || c.is_control());
        usable.then(|| Self { host: host.into(), port })
    }

    /// The unix socket at `path`, unless that is relative or has a colon, a blank or a control character in it.
    pub fn socket(path: &str) -> Option<Self> {
        Self::new(path, 1).filter(|_| path.starts_with('/') && !path.contains(':')).map(|address| Self { port: 0, ..address })
    }

    /// The path, if this is a unix socket.
    pub fn path(&self) -> Option<&str> {
        (self.port == 0).then_some(&self.host)
    }

    /// A name or an IP address without brackets.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// Whether `host` is another spelling of the same name or IP address.
    pub fn is_at(&self, host: &str) -> bool {
        let host = host.strip_circumfix('[', ']').unwrap_or(host);
        let ip = |text: &str| text.parse::<IpAddr>().ok();
        self.host.eq_ignore_ascii_case(host) || ip(host).is_some_and(|host| ip(&self.host) == Some(host))
    }

    /// The TCP port.
    pub fn port(&self) -> u16 {
        self.port
    }
}

impl fmt::Display for NodeAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(path) = self.path() {
            return write!(f, "unix:{path}");
        }
        if self.host.contains(':') { write!(f, "[{}]:{}", self.host, self.port) } else { write!(f, "{}:{}", self.host, self.port) }
    }
}

/// The text is not `host:port`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not an address of the form host:port")]
pub struct NotAnAddress;

impl FromStr for NodeAddr {
    type Err = NotAnAddress;

    fn from_str(text: &str) -> Result<Self, NotAnAddress> {
        let (host, port) = text.rsplit_once(':').ok_or(NotAnAddress)?;
        let host = match host.strip_prefix('[') {
            Some(rest) => rest.strip_suffix(']').ok_or(NotAnAddress)?,
            None if host.contains(':') => return Err(NotAnAddress),
            None => host,
        };
        Self::new(host, port.parse().map_err(|_| NotAnAddress)?).ok_or(NotAnAddress)
    }
}

/// Whether the scheme of `text` asks for TLS, and what follows it. A text without a scheme says nothing about TLS. `None` for a URL of
/// something else than a server.
pub fn split_scheme(text: &str) -> Option<(Option<bool>, &str)> {
    let Some((scheme, rest)) = text.split_once("://") else { return Some((None, text)) };
    match &*scheme.to_ascii_lowercase() {
        "redis" | "valkey" => Some((Some(false), rest)),
        "rediss" | "valkeys" => Some((Some(true), rest)),
        _ => None,
    }
}

/// A shard's server as people name it: `host:port`, or a URL without a login or a database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerUrl {
    /// Its host and port.
    pub address: NodeAddr,
    /// Whether its scheme asks for TLS.
    pub is_tls: Option<bool>,
}

impl FromStr for ServerUrl {
    type Err = NotAnAddress;

    fn from_str(text: &str) -> Result<Self, NotAnAddress> {
        let (is_tls, server) = split_scheme(text).ok_or(NotAnAddress)?;
        let server = server.strip_suffix("/0").or(server.strip_suffix('/')).unwrap_or(server);
        if server.contains(['/', '?', '#', '@', ',']) {
            return Err(NotAnAddress);
        }
        let has_port = server.rsplit(']').next().is_some_and(|end| end.contains(':'));
        let address = if has_port || is_tls.is_none() { server.parse() } else { format!("{server}:6379").parse() }?;
        Ok(Self { address, is_tls })
    }
}

impl serde::Serialize for NodeAddr {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> serde::Deserialize<'de> for NodeAddr {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(|_| serde::de::Error::custom("not an address"))
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn an_address_is_displayed_as_it_was_written() {
        for text in ["127.0.0.1:7001", "redis-0.redis.svc:6379", "[::1]:7001"] {
            assert_eq!(text.parse::<NodeAddr>().unwrap().to_string(), text);
        }
        assert_eq!("[::1]:7001".parse::<NodeAddr>().unwrap().host(), "::1");
    }

    #[test]
    fn a_host_has_several_spellings() {
        let address = |text: &str| text.parse::<NodeAddr>().unwrap();
        for host in ["::1", "[::1]", "0:0:0:0:0:0:0:1"] {
            assert!(address("[::1]:7001").is_at(host), "{host}");
        }
        assert!(address("Redis-0.redis:1").is_at("redis-0.REDIS") && !address("10.0.0.1:1").is_at("10.0.0.2") && !address("a:1").is_at(""));
    }

    #[test]
    fn what_is_no_address_is_refused() {
        for text in ["", "localhost", ":7001", "localhost:", "localhost:0", "localhost:70000", "::1:7001", "[::1:7001", "a b:7001"] {
            assert_eq!(text.parse::<NodeAddr>(), Err(NotAnAddress), "{text:?}");
        }
    }
}
