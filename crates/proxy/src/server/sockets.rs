//! The listening sockets of the process: opened here, or inherited from the process that had them before.
//!
//! For an IP address each worker has one of its own, and the kernel spreads the clients over them. They share the port by `SO_REUSEPORT`, which
//! would let another weft of the same user share it too. Each would get a part of the clients, with its own configuration. So the first socket
//! takes the port without that option, and gets it afterwards.
//!
//! systemd opens one socket for an address, which all workers share, as they share a unix socket. weft does the same on a system
//! that does not spread clients.
//!
//! A client that the kernel has accepted waits in the queue of one of these sockets. When the last descriptor of a socket closes, the kernel
//! resets the connections in its queue. So an heir takes over every socket, whatever number of workers it has.

use std::cell::Cell;
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileTypeExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use listenfd::ListenFd;
use socket2::{Domain, Protocol, Socket, Type};
use weft_settings::platform::BALANCES_SHARED_PORTS;

/// The listening sockets of the process.
#[derive(Default)]
pub(super) struct ListeningSockets {
    /// Those that no setting has asked for yet.
    inherited: Vec<Listening>,
    /// What the next weft gets.
    all: Vec<Listening>,
    /// Whether another process uses these sockets too, so that the files of unix sockets have to stay.
    is_shared: Cell<bool>,
}

/// A socket that listens.
#[derive(Debug)]
pub(super) struct Listening {
    pub(super) socket: Socket,
    /// Whether systemd has opened it. Then it stays open when weft ends, and so does the file of a unix socket.
    pub(super) is_lent: bool,
}

impl ListeningSockets {
    /// The sockets that systemd passes to this process. Changes the environment, so no other thread may run.
    ///
    /// # Errors
    /// One of them is for something else than connections.
    pub(super) fn passed() -> Result<Self> {
        let (mut passed, mut sockets) = (ListenFd::from_env(), Self::default());
        for index in 0..passed.len() {
            let socket = match passed.take_unix_listener(index) {
                Ok(unix) => unix.map(OwnedFd::from),
                Err(_) => passed.take_tcp_listener(index).context("systemd passes a socket that is none for clients")?.map(OwnedFd::from),
            };
            for socket in socket.into_iter().map(Socket::from) {
                socket.set_nonblocking(true)?;
                sockets.inherited.push(Listening { socket, is_lent: true });
            }
        }
        Ok(sockets)
    }

    /// Adds a socket of another weft, which still uses it.
    pub(super) fn inherit(&mut self, socket: Listening) {
        self.is_shared.set(true);
        self.inherited.push(socket);
    }

    /// The inherited sockets that listen on `address`, or else `count` new ones. With port 0 the kernel chooses one port for all of them.
    ///
    /// # Errors
    /// The kernel refuses the address: above all because another process listens there.
    pub(super) fn ip(&mut self, address: SocketAddr, count: usize, only_v6: bool) -> io::Result<Vec<Socket>> {
        let inherited = self.inherited.extract_if(.., |listening| listening.address() == Some(address)).collect::<Vec<_>>();
        match inherited.is_empty() {
            true => self.remember(bind_ip(address, count, only_v6)?.into_iter().map(Listening::own).collect()),
            false => self.remember(inherited),
        }
    }

    /// Binds `count` sockets to `address` now, for a later call of [`ip`](Self::ip). Returns the address with the port that they have got.
    ///
    /// # Errors
    /// As [`ip`](Self::ip), or another server answers at `address`.
    pub(super) fn reserve(&mut self, address: SocketAddr, count: usize) -> io::Result<SocketAddr> {
        if self.inherited.iter().any(|listening| listening.is_lent && listening.address() == Some(address)) {
            return Ok(address);
        }
        // macOS would let this process bind one address beside a server that listens on all, and so take that server's clients.
        if address.port() != 0 && TcpStream::connect_timeout(&address, PROBE_TIMEOUT).is_ok() {
            return Err(io::Error::new(io::ErrorKind::AddrInUse, "Address already in use by a server that accepts connections"));
        }
        self.inherited.extend(bind_ip(address, count, false)?.into_iter().map(Listening::own));
        Ok(self.inherited.last().and_then(Listening::address).unwrap_or(address))
    }

    /// The inherited socket at `path`, or else a new one.
    ///
    /// # Errors
    /// Another process listens there, or the file cannot be created.
    pub(super) fn unix(&mut self, path: &str) -> io::Result<Socket> {
        let inherited = self.inherited.extract_if(.., |listening| listening.path().is_some_and(|at| at == Path::new(path))).next();
        let listening = match inherited {
            Some(listening) => listening,
            None => Listening::own(OwnedFd::from(bind_unix(path)?).into()),
        };
        Ok(self.remember(vec![listening])?.swap_remove(0))
    }

    fn remember(&mut self, sockets: Vec<Listening>) -> io::Result<Vec<Socket>> {
        let clones = sockets.iter().map(|listening| listening.socket.try_clone()).collect();
        self.all.extend(sockets);
        clones
    }

    /// All sockets that were asked for.
    pub(super) fn all(&self) -> &[Listening] {
        &self.all
    }

    /// Where systemd listens although no setting asks for it.
    pub(super) fn unwanted(&self) -> Option<String> {
        let listening = self.inherited.iter().find(|listening| listening.is_lent)?;
        let path = listening.path().map(|path| path.display().to_string());
        listening.address().map(|address| address.to_string()).or(path)
    }

    /// Notes whether another process uses these sockets too.
    pub(super) fn set_shared(&self, is_shared: bool) {
        self.is_shared.set(is_shared);
    }

    /// Notes that the process that had the inherited sockets has given them up. Those that no setting has asked for close.
    pub(super) fn own(&mut self) {
        self.is_shared.set(false);
        self.inherited.drain(..).for_each(|listening| listening.remove_file());
    }
}

impl Drop for ListeningSockets {
    fn drop(&mut self) {
        if !self.is_shared.get() {
            self.all.iter().for_each(Listening::remove_file);
        }
    }
}

impl Listening {
    fn own(socket: Socket) -> Self {
        Self { socket, is_lent: false }
    }

    fn address(&self) -> Option<SocketAddr> {
        self.socket.local_addr().ok()?.as_socket()
    }

    /// The path of a unix socket.
    fn path(&self) -> Option<PathBuf> {
        Some(self.socket.local_addr().ok()?.as_pathname()?.to_owned())
    }

    /// Removes the file of a unix socket, unless it is systemd's. It may have been removed already.
    fn remove_file(&self) {
        if let Some(path) = self.path().filter(|_| !self.is_lent) {
            let _ = std::fs::remove_file(path);
        }
    }
}

/// Binds `count` sockets to `address`, or only one if the others would get no clients.
fn bind_ip(address: SocketAddr, count: usize, only_v6: bool) -> io::Result<Vec<Socket>> {
    let first = socket(address, only_v6)?;
    first.bind(&address.into())?;
    // Of two processes that have bound the port at the same moment, the kernel lets only one listen.
    first.listen(BACKLOG)?;
    if !BALANCES_SHARED_PORTS {
        return Ok(vec![first]);
    }
    first.set_reuse_port(true)?;
    let bound = first.local_addr()?;
    let others = (1..count).map(|_| {
        let socket = socket(address, only_v6)?;
        socket.set_reuse_port(true)?;
        socket.bind(&bound)?;
        socket.listen(BACKLOG)?;
        Ok(socket)
    });
    let others = others.collect::<io::Result<Vec<_>>>()?;
    Ok([first].into_iter().chain(others).collect())
}

fn socket(address: SocketAddr, only_v6: bool) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    if only_v6 {
        socket.set_only_v6(true)?;
    }
    // Connections of a weft that has ended may still be in TIME_WAIT.
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

/// Binds a unix socket. The file of a process that was killed is still there, but nothing accepts connections.
fn bind_unix(path: &str) -> io::Result<UnixListener> {
    let is_socket = std::fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket());
    if is_socket && UnixStream::connect(path).is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused) {
        std::fs::remove_file(path)?;
    }
    let listener = UnixListener::bind(path)?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

/// A port of this machine accepts or refuses at once, unless a firewall drops the packets.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The default of Redis's `tcp-backlog`.
const BACKLOG: i32 = 511;

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn workers_share_a_port_and_processes_do_not() {
        let sockets = bind_ip((Ipv4Addr::LOCALHOST, 0).into(), 3, false).unwrap();
        let addresses: Vec<_> = sockets.iter().map(|socket| socket.local_addr().unwrap().as_socket().unwrap()).collect();
        let address = addresses[0];
        assert_eq!(addresses, vec![address; if BALANCES_SHARED_PORTS { 3 } else { 1 }]);
        assert_eq!(bind_ip(address, 3, false).unwrap_err().kind(), io::ErrorKind::AddrInUse);
        drop(sockets);
        bind_ip(address, 3, false).unwrap();
    }

    /// A client may connect as soon as the first socket listens.
    #[cfg(target_os = "linux")]
    #[test]
    fn no_connection_is_reset_while_the_sockets_are_opened() {
        let any = (Ipv4Addr::LOCALHOST, 0).into();
        for _ in 0..50 {
            // A socket that does not listen keeps the port from outgoing connections, and lets others bind it.
            let reserved = socket(any, false).unwrap();
            reserved.bind(&any.into()).unwrap();
            let address = reserved.local_addr().unwrap().as_socket().unwrap();
            let client =
                std::thread::spawn(move || std::iter::repeat_with(|| std::net::TcpStream::connect(address)).find_map(Result::ok).unwrap());
            let sockets = bind_ip(address, 32, false).unwrap();
            let client = client.join().unwrap();
            client.set_nonblocking(true).unwrap();
            assert_eq!(client.peek(&mut [0]).unwrap_err().kind(), io::ErrorKind::WouldBlock);
            drop(sockets);
        }
    }

    #[test]
    fn a_unix_socket_is_taken_over_only_from_the_dead() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("weft.sock").to_str().unwrap().to_owned();
        let listener = bind_unix(&path).unwrap();
        assert_eq!(bind_unix(&path).unwrap_err().kind(), io::ErrorKind::AddrInUse);
        drop(listener);
        bind_unix(&path).unwrap();
        let file = folder.path().join("notes").to_str().unwrap().to_owned();
        std::fs::write(&file, "mine").unwrap();
        assert!(bind_unix(&file).is_err() && std::fs::read(&file).unwrap() == b"mine");
    }

    #[test]
    fn an_heir_gets_what_it_asks_for_and_keeps_the_files_until_it_owns_them() {
        let folder = tempfile::tempdir().unwrap();
        let [one, other] = ["one", "other"].map(|name| folder.path().join(name).to_str().unwrap().to_owned());
        let mut before = ListeningSockets::default();
        let count = before.ip((Ipv4Addr::LOCALHOST, 0).into(), 2, false).unwrap().len();
        let address = before.all()[0].address().unwrap();
        before.unix(&one).unwrap();
        before.unix(&other).unwrap();
        let heir = || {
            let mut heir = ListeningSockets::default();
            before.all().iter().for_each(|listening| heir.inherit(Listening::own(listening.socket.try_clone().unwrap())));
            assert_eq!(heir.ip(address, 5, false).unwrap().len(), count);
            heir.unix(&one).unwrap();
            heir
        };
        drop(heir());
        assert!(UnixStream::connect(&one).is_ok() && UnixStream::connect(&other).is_ok());
        let mut heir = heir();
        before.set_shared(true);
        drop(before);
        heir.own();
        assert!(UnixStream::connect(&one).is_ok() && !Path::new(&other).exists());
        drop(heir);
        assert!(!Path::new(&one).exists());
    }
}
