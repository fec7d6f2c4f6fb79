//! A weft with an admin port, and HTTP requests to that port.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};

use super::{PATIENCE, Reservation, Setup, Shards, Weft, reserved_port};

/// A weft with an admin port.
pub(crate) struct Administered {
    pub(crate) weft: Weft,
    pub(crate) address: SocketAddr,
    pub(crate) _reservation: Reservation,
}

impl Administered {
    pub(crate) fn start(shards: &Shards) -> Self {
        Self::with(Weft::setup(shards))
    }

    pub(crate) fn with(setup: Setup) -> Self {
        let (port, reservation) = reserved_port();
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        Self { weft: setup.set("admin", port).start(), address, _reservation: reservation }
    }

    /// The answer to `request`: its status, and what is behind the head.
    pub(crate) fn answer(&self, request: &str) -> (u16, String) {
        let (status, _, body) = self.answer_to(request, "Host: weft\r\n");
        (status, body)
    }

    /// The answer to `request` with these header lines: its status, its head in small letters, and the rest.
    pub(crate) fn answer_to(&self, request: &str, headers: &str) -> (u16, String, String) {
        answer_at(self.address, request, headers)
    }

    pub(crate) fn metric(&self, name: &str) -> f64 {
        metric_at(self.address, name)
    }
}

pub(crate) fn answer_at(address: SocketAddr, request: &str, headers: &str) -> (u16, String, String) {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    stream.write_all(format!("{request} HTTP/1.1\r\n{headers}Connection: close\r\n\r\n").as_bytes()).unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").expect("a head and a body");
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok()).expect("a status");
    (status, head.to_ascii_lowercase(), body.to_owned())
}

/// The value of the metric `name` at an admin port.
pub(crate) fn metric_at(address: SocketAddr, name: &str) -> f64 {
    let (status, _, text) = answer_at(address, "GET /metrics", "Host: weft\r\n");
    assert_eq!(status, 200);
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok());
    value.unwrap_or_else(|| panic!("no {name} in\n{text}"))
}
