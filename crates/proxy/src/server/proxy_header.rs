//! The PROXY protocol, versions 1 and 2: a load balancer says first which client a connection is from.
//!
//! Nothing behind the header is read, so that a session or a TLS handshake begins there.
//!
//! The crate `proxy-header` does not serve. It needs the whole header in memory, up to 64 KiB before a client is known. It waits for more
//! after a bare `PING`. And it rejects a health check that names a protocol but no addresses, where the specification ignores both.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};

use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;

/// The two ends of the connection that a load balancer passes on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Origin {
    pub(super) client: SocketAddr,
    pub(super) server: SocketAddr,
}

/// Reads the header that `stream` begins with. `None` if it names no client: then the connection is the load balancer's own, or the client
/// does not use TCP.
///
/// # Errors
/// `InvalidData` if the connection begins with something else.
pub(super) async fn read(stream: &mut TcpStream) -> io::Result<Option<Origin>> {
    let (mut start, mut len) = ([0; SIGNATURE.len()], 0);
    while len < start.len() {
        match stream.read(&mut start[len..]).await? {
            0 => return Err(ErrorKind::UnexpectedEof.into()),
            read => len += read,
        }
        // A client that sends a request instead may wait for its reply now.
        if !SIGNATURE.starts_with(&start[..len]) && start[..len.min(WORD.len())] != WORD[..len.min(WORD.len())] {
            return Err(malformed());
        }
    }
    if start == SIGNATURE { read_binary(stream).await } else { read_line(stream, &start).await }
}

/// Version 1: a line of text, which begins with `start`.
async fn read_line(stream: &mut TcpStream, start: &[u8]) -> io::Result<Option<Origin>> {
    let mut line = [0; LINE_MAX];
    line[..start.len()].copy_from_slice(start);
    let mut len = start.len();
    while len < LINE_MAX {
        let peeked = stream.peek(&mut line[len..]).await?;
        if peeked == 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        let end = line[len..len + peeked].iter().position(|byte| *byte == b'\n');
        let more = end.map_or(peeked, |end| end + 1);
        stream.read_exact(&mut line[len..len + more]).await?;
        len += more;
        if end.is_some() {
            return parse_line(&line[..len]).ok_or_else(malformed);
        }
    }
    Err(malformed())
}

/// The meaning of a line of version 1 with its end. `None` if it is malformed.
fn parse_line(line: &[u8]) -> Option<Option<Origin>> {
    let line = std::str::from_utf8(line).ok()?.strip_circumfix("PROXY ", "\r\n")?;
    if line == "UNKNOWN" || line.starts_with("UNKNOWN ") {
        return Some(None);
    }
    let mut words = line.split(' ');
    let is_v6 = match words.next()? {
        "TCP4" => false,
        "TCP6" => true,
        _ => return None,
    };
    let mut host = || words.next()?.parse::<IpAddr>().ok().filter(|host| host.is_ipv6() == is_v6);
    let (client, server) = (host()?, host()?);
    let mut port = || {
        let word = words.next()?;
        word.parse::<u16>().ok().filter(|port| port.to_string() == word)
    };
    let origin = Origin { client: (client, port()?).into(), server: (server, port()?).into() };
    words.next().is_none().then_some(Some(origin))
}

/// Version 2, behind its signature.
async fn read_binary(stream: &mut TcpStream) -> io::Result<Option<Origin>> {
    let mut head = [0; 4];
    stream.read_exact(&mut head).await?;
    let [command, protocol, high, low] = head;
    let mut left = usize::from(u16::from_be_bytes([high, low]));
    let mut addresses = [0; ADDRESSES_MAX];
    let known = left.min(ADDRESSES_MAX);
    stream.read_exact(&mut addresses[..known]).await?;
    left -= known;
    // Further facts about the connection follow, of which weft needs none.
    let mut rest = [0; 256];
    while left > 0 {
        let chunk = left.min(rest.len());
        stream.read_exact(&mut rest[..chunk]).await?;
        left -= chunk;
    }
    parse_binary(command, protocol, &addresses[..known]).ok_or_else(malformed)
}

/// The meaning of a header of version 2. `None` if it is malformed.
fn parse_binary(command: u8, protocol: u8, addresses: &[u8]) -> Option<Option<Origin>> {
    match (command, protocol) {
        (LOCAL, _) => Some(None),
        (PROXY, TCP_V4) => {
            let ([client, server], ports) = (split::<4>(addresses)?, addresses.get(8..)?);
            origin(client.into(), server.into(), ports).map(Some)
        }
        (PROXY, TCP_V6) => {
            let ([client, server], ports) = (split::<16>(addresses)?, addresses.get(32..)?);
            origin(client.into(), server.into(), ports).map(Some)
        }
        // An unspecified protocol, datagrams, or unix sockets.
        (PROXY, 0x00 | 0x12 | 0x22 | 0x31 | 0x32) => Some(None),
        _ => None,
    }
}

/// Two addresses of `N` bytes each.
fn split<const N: usize>(addresses: &[u8]) -> Option<[[u8; N]; 2]> {
    Some([*addresses.first_chunk()?, *addresses.get(N..)?.first_chunk()?])
}

fn origin(client: IpAddr, server: IpAddr, ports: &[u8]) -> Option<Origin> {
    let [client_port, server_port] = split::<2>(ports)?.map(u16::from_be_bytes);
    Some(Origin { client: (client, client_port).into(), server: (server, server_port).into() })
}

fn malformed() -> io::Error {
    io::Error::new(ErrorKind::InvalidData, "the connection does not begin with a header of the PROXY protocol")
}

/// What version 1 begins with.
const WORD: &[u8] = b"PROXY ";

/// The longest line of version 1.
const LINE_MAX: usize = 107;

/// What version 2 begins with.
const SIGNATURE: [u8; 12] = *b"\r\n\r\n\0\r\nQUIT\n";

/// The version, and the command: the load balancer's own connection, or one that it passes on.
const LOCAL: u8 = 0x20;
const PROXY: u8 = 0x21;

const TCP_V4: u8 = 0x11;
const TCP_V6: u8 = 0x21;

/// Two addresses of IPv6 and their ports.
const ADDRESSES_MAX: usize = 36;

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn named(client: &str, server: &str) -> Option<Option<Origin>> {
        Some(Some(Origin { client: client.parse().unwrap(), server: server.parse().unwrap() }))
    }

    #[test]
    fn a_line_names_both_ends_or_none() {
        assert_eq!(parse_line(b"PROXY TCP4 192.0.2.1 192.0.2.2 1 65535\r\n"), named("192.0.2.1:1", "192.0.2.2:65535"));
        assert_eq!(parse_line(b"PROXY TCP6 2001:db8::1 ::1 5 6\r\n"), named("[2001:db8::1]:5", "[::1]:6"));
        for line in ["PROXY UNKNOWN\r\n", "PROXY UNKNOWN ffff::1 what ever\r\n"] {
            assert_eq!(parse_line(line.as_bytes()), Some(None));
        }
        for line in [
            "PROXY TCP4 192.0.2.1 192.0.2.2 1 2\n",
            "PROXY TCP4 192.0.2.1 192.0.2.2 1\r\n",
            "PROXY TCP4 192.0.2.1 192.0.2.2 1 2 3\r\n",
            "PROXY TCP4 192.0.2.1 192.0.2.2 1 65536\r\n",
            "PROXY TCP4 192.0.2.1 192.0.2.2 01 2\r\n",
            "PROXY TCP4 ::1 ::1 1 2\r\n",
            "PROXY TCP4  192.0.2.1 192.0.2.2 1 2\r\n",
            "PROXY UDP4 192.0.2.1 192.0.2.2 1 2\r\n",
            "PROXY UNKNOWNS\r\n",
        ] {
            assert_eq!(parse_line(line.as_bytes()), None, "{line:?}");
        }
    }

    #[test]
    fn a_binary_header_names_both_ends_or_none() {
        let v4 = [192, 0, 2, 1, 192, 0, 2, 2, 0, 1, 0xFF, 0xFF];
        assert_eq!(parse_binary(PROXY, TCP_V4, &v4), named("192.0.2.1:1", "192.0.2.2:65535"));
        let mut v6 = [0; ADDRESSES_MAX];
        (v6[15], v6[31], v6[33], v6[35]) = (1, 2, 3, 4);
        assert_eq!(parse_binary(PROXY, TCP_V6, &v6), named("[::1]:3", "[::2]:4"));
        assert_eq!(parse_binary(LOCAL, TCP_V4, &[]), Some(None));
        assert_eq!(parse_binary(PROXY, 0, &[]), Some(None));
        for (command, protocol) in [(0x11, TCP_V4), (0x22, TCP_V4), (PROXY, 0x13), (PROXY, 0x41)] {
            assert_eq!(parse_binary(command, protocol, &v4), None);
        }
        assert_eq!(parse_binary(PROXY, TCP_V4, &v4[..11]), None);
        assert_eq!(parse_binary(PROXY, TCP_V6, &v4), None);
    }
}
