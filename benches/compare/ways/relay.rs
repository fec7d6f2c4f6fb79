//! A network that takes time: a relay on the loopback that delays each request. It runs until the bench ends.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use crate::process::free_address;

/// Starts a relay to `server` that adds a millisecond, and returns its address.
pub(crate) fn start(server: SocketAddr) -> io::Result<SocketAddr> {
    start_with_delay(server, DELAY)
}

pub(crate) fn start_with_delay(server: SocketAddr, delay: Duration) -> io::Result<SocketAddr> {
    let listener = TcpListener::bind(free_address())?;
    let address = listener.local_addr()?;
    // A connection that cannot be relayed is closed, which fails the window.
    thread::spawn(move || listener.incoming().flatten().for_each(|client| drop(relay(client, server, delay))));
    Ok(address)
}

fn relay(mut client: TcpStream, server: SocketAddr, delay: Duration) -> io::Result<()> {
    let mut server = TcpStream::connect(server)?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (mut from_client, mut from_server) = (client.try_clone()?, server.try_clone()?);
    let (under_way, arrivals) = mpsc::sync_channel(CHUNKS_MAX);
    thread::spawn(move || {
        let mut chunk = [0; 16 * 1024];
        while let Ok(count @ 1..) = from_client.read(&mut chunk)
            && under_way.send((Instant::now() + delay, chunk[..count].to_vec())).is_ok()
        {}
    });
    thread::spawn(move || {
        let sent = arrivals.iter().try_for_each(|(due, chunk): (Instant, Vec<u8>)| {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            server.write_all(&chunk)
        });
        server.shutdown(Shutdown::Both).and(sent)
    });
    thread::spawn(move || io::copy(&mut from_server, &mut client));
    Ok(())
}

pub(crate) const DELAY: Duration = Duration::from_millis(1);
const CHUNKS_MAX: usize = 1024;
