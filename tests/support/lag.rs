//! A relay before a server that delays what the server sends to its replicas. Other connections pass at once.
//!
//! What is still delayed when the server dies never arrives, so a failover really loses writes.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Condvar, Mutex, mpsc};
use std::thread;
use std::time::{Duration, Instant};

/// The relay. A replica lags if it names this address as its primary's.
pub(crate) struct Lag {
    address: SocketAddr,
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    delay: Mutex<Duration>,
    changed: Condvar,
    is_ended: AtomicBool,
}

impl Lag {
    /// A relay before `server`, without a delay yet.
    pub(crate) fn start(server: SocketAddr) -> Self {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let (address, shared) = (listener.local_addr().unwrap(), Arc::<Shared>::default());
        let accepting = Arc::clone(&shared);
        thread::spawn(move || {
            for client in listener.incoming().flatten().take_while(|_| !accepting.is_ended.load(Relaxed)) {
                if let Ok(server) = TcpStream::connect(server) {
                    relay(client, server, &accepting);
                }
            }
        });
        Self { address, shared }
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Sets how far replicas are behind, also for the bytes that are delayed now.
    pub(crate) fn set(&self, delay: Duration) {
        *self.shared.delay.lock().unwrap() = delay;
        self.shared.changed.notify_all();
    }
}

impl Drop for Lag {
    fn drop(&mut self) {
        self.shared.is_ended.store(true, Relaxed);
        self.set(Duration::ZERO);
        // The thread that accepts sees the end at the next connection.
        let _ = TcpStream::connect(self.address);
    }
}

fn relay(client: TcpStream, server: TcpStream, shared: &Arc<Shared>) {
    let (is_replica, (delayed, due)) = (Arc::new(AtomicBool::new(false)), mpsc::channel::<(Instant, Vec<u8>)>());
    [&client, &server].into_iter().for_each(|stream| drop(stream.set_nodelay(true)));
    let (client, server, shared, replicates) = (Arc::new(client), Arc::new(server), Arc::clone(shared), Arc::clone(&is_replica));
    let (from, to) = (Arc::clone(&client), Arc::clone(&server));
    thread::spawn(move || {
        pump(&from, &to, |bytes| {
            replicates.fetch_or(memchr::memmem::find(bytes, b"\r\nPSYNC\r\n").is_some(), Relaxed);
            (&*to).write_all(bytes).is_ok()
        });
    });
    let to = Arc::clone(&client);
    thread::spawn(move || {
        pump(&server, &to, |bytes| match is_replica.load(Relaxed) {
            true => delayed.send((Instant::now(), bytes.to_vec())).is_ok(),
            false => (&*to).write_all(bytes).is_ok(),
        });
    });
    thread::spawn(move || {
        for (sent, bytes) in due {
            let mut delay = shared.delay.lock().unwrap();
            while let Some(left) = delay.checked_sub(sent.elapsed()) {
                delay = shared.changed.wait_timeout(delay, left).unwrap().0;
            }
            drop(delay);
            if (&*client).write_all(&bytes).is_err() {
                return;
            }
        }
    });
}

/// Gives what comes `from` one side to `pass`, until either ends. Then it closes both sides.
fn pump(mut from: &TcpStream, to: &TcpStream, mut pass: impl FnMut(&[u8]) -> bool) {
    let mut buffer = vec![0; 64 * 1024];
    while from.read(&mut buffer).is_ok_and(|len| len > 0 && pass(&buffer[..len])) {}
    [from, to].into_iter().for_each(|stream| drop(stream.shutdown(Shutdown::Both)));
}
