//! Ports for servers that need a fixed port.
//!
//! The ports are below the range that the kernel gives to outgoing connections. An outgoing connection could take a port of that range
//! while its server is down, and then the server could not restart. This process hands out a port again only after all
//! others. To avoid other processes, the search starts at a random place, and a server whose start fails gets another port.
//!
//! A server that a test kills and restarts must find its port free. Otherwise, another process's server could start there meanwhile, and be
//! taken for the first one. So servers and wefts both keep a [`Reservation`].

use std::collections::VecDeque;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, Once, PoisonError};

/// A free port of the loopback address, different at each call.
pub(crate) fn free_port() -> u16 {
    // Until its user listens there, another process that searches the same ports would find it free.
    static RECENT: Mutex<VecDeque<Reservation>> = Mutex::new(VecDeque::new());
    let ((port, reservation), mut recent) = (reserved_port(), RECENT.lock().unwrap_or_else(PoisonError::into_inner));
    recent.push_front(reservation);
    recent.truncate(64);
    port
}

/// Such a port, which no other process of these tests gets while the reservation lives.
pub(crate) fn reserved_port() -> (u16, Reservation) {
    static HANDED_OUT: AtomicU32 = AtomicU32::new(0);
    // All sockets of a test follow from a port. Some systems allow only 256 descriptors by default.
    static LIMIT_RAISED: Once = Once::new();
    LIMIT_RAISED.call_once(|| _ = rlimit::increase_nofile_limit(u64::MAX));
    let first = std::process::id().wrapping_mul(GOLDEN);
    let mut tried = 0;
    loop {
        assert!(tried < COUNT, "no port is free");
        tried += 1;
        let step = HANDED_OUT.fetch_add(1, Ordering::Relaxed);
        let port = LOWEST + (first.wrapping_add(step) % COUNT) as u16;
        // The reservation comes first: its previous owner may have started to listen on the port.
        if let Ok(socket) = UdpSocket::bind((Ipv4Addr::LOCALHOST, port))
            && TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok()
        {
            return (port, Reservation { _socket: socket });
        }
    }
}

/// Keeps a port from other processes of these tests while it lives. It binds the UDP port of the same number, which no test uses.
pub(crate) struct Reservation {
    _socket: UdpSocket,
}

const LOWEST: u16 = 10_000;
const COUNT: u32 = 22_000;
/// Spreads neighbouring process ids far apart.
const GOLDEN: u32 = 0x9E37_79B9;
