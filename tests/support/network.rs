//! A network on loopback that can be cut between any two processes, without privileges.
//!
//! Servers tell each other their addresses, so a relay that stands before a server cannot know who calls. Here each *party* has relays of
//! its own, one for each port of the others, at an address of its own. A preloaded library (`network.c`) leads its connections there. So
//! all parties know each other by their true addresses, and the test itself reaches them whatever is cut.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::LazyLock;

use socket2::SockRef;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;

use super::programs::library;
use super::{POLL_MIN, Way};

/// The relays of all parties, which have numbers from 0.
pub(crate) struct Network {
    runtime: Runtime,
    cuts: watch::Sender<Cuts>,
}

/// What is broken, by the party that connects and the party that listens.
pub(crate) type Cuts = BTreeMap<(usize, usize), Cut>;

/// What happens to the connections from one party to another. As with TCP, bytes that were held arrive when the cut has healed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cut {
    /// Nothing passes, and an attempt to connect gets no answer.
    BlackHole,
    /// Nothing passes, but new connections are accepted, as by a load balancer.
    Silent,
    /// The same for the bytes of one direction only.
    Holds(Way),
    /// Connections are closed, new ones as soon as they are accepted.
    Closes,
    /// Connections are closed, and new ones are refused.
    Refuses,
}

impl Network {
    /// A network without cuts. Each party listens on its `ports` of 127.0.0.1.
    pub(crate) fn start(ports: &[Vec<u16>]) -> Self {
        let (runtime, cuts) = (Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap(), watch::Sender::default());
        for from in 0..ports.len() {
            for (to, port) in ports.iter().enumerate().flat_map(|(to, ports)| ports.iter().map(move |port| (to, *port))) {
                let address = SocketAddr::from(([127, 0, u8::try_from(from + 1).unwrap(), 1], port));
                let listener = runtime.block_on(TcpListener::bind(address)).unwrap();
                runtime.spawn(Relay { route: (from, to), address, cuts: cuts.subscribe() }.listen(listener));
            }
        }
        Self { runtime, cuts }
    }

    /// The environment of the process that is `party`.
    pub(crate) fn environment(party: usize) -> [(String, String); 2] {
        [("LD_PRELOAD".to_owned(), LIBRARY.display().to_string()), ("NETWORK_PARTY".to_owned(), (party + 1).to_string())]
    }

    /// Makes these the only cuts, all at one moment.
    pub(crate) fn set(&self, cuts: &Cuts) {
        self.cuts.send_replace(cuts.clone());
        self.await_turn();
    }

    /// Returns when the relays' thread has had a turn.
    pub(crate) fn await_turn(&self) {
        self.runtime.block_on(self.runtime.spawn(tokio::task::yield_now())).unwrap();
    }
}

/// Leads one party to one port of another.
#[derive(Clone)]
struct Relay {
    route: (usize, usize),
    address: SocketAddr,
    cuts: watch::Receiver<Cuts>,
}

impl Relay {
    async fn listen(self, mut listener: TcpListener) {
        loop {
            tokio::select! {
                biased;
                () = self.until(|cut| cut == Some(Cut::Refuses)) => {
                    drop(listener);
                    self.until(|cut| cut != Some(Cut::Refuses)).await;
                    listener = self.bind_again().await;
                }
                () = self.until(|cut| cut == Some(Cut::BlackHole)) => {
                    // The kernel ignores attempts to connect while the backlog is full, and one connection fills this one.
                    SockRef::from(&listener).listen(0).unwrap();
                    let filler = tokio::spawn(TcpStream::connect(self.address));
                    self.until(|cut| cut != Some(Cut::BlackHole)).await;
                    filler.abort();
                    SockRef::from(&listener).listen(BACKLOG).unwrap();
                }
                accepted = listener.accept() => drop(accepted.map(|(caller, _)| tokio::spawn(self.clone().serve(caller)))),
            }
        }
    }

    /// A child that is just starting may still have a copy of the last listener.
    async fn bind_again(&self) -> TcpListener {
        loop {
            match TcpListener::bind(self.address).await {
                Ok(listener) => return listener,
                Err(_) => tokio::time::sleep(POLL_MIN).await,
            }
        }
    }

    async fn serve(self, mut caller: TcpStream) {
        let relay = async {
            self.until_open(Way::Requests).await;
            let Ok(mut callee) = TcpStream::connect((Ipv4Addr::LOCALHOST, self.address.port())).await else { return };
            [&caller, &callee].into_iter().for_each(|stream| drop(stream.set_nodelay(true)));
            let ((requests, to_caller), (replies, to_callee)) = (caller.split(), callee.split());
            tokio::join!(self.pump(requests, to_callee, Way::Requests), self.pump(replies, to_caller, Way::Replies));
        };
        tokio::select! {
            biased;
            () = self.until(|cut| matches!(cut, Some(Cut::Closes | Cut::Refuses))) => {}
            () = relay => {}
        }
    }

    /// Passes bytes on, and then their end. A cut holds that back too.
    async fn pump(&self, mut from: ReadHalf<'_>, mut to: WriteHalf<'_>, way: Way) {
        let mut chunk = vec![0; 16 << 10];
        loop {
            let length = from.read(&mut chunk).await.unwrap_or(0);
            self.until_open(way).await;
            if length == 0 || to.write_all(&chunk[..length]).await.is_err() {
                return drop(to.shutdown().await);
            }
        }
    }

    async fn until_open(&self, way: Way) {
        self.until(|cut| cut.is_none_or(|cut| matches!(cut, Cut::Holds(held) if held != way))).await;
    }

    async fn until(&self, condition: impl Fn(Option<Cut>) -> bool) {
        // The runtime is dropped before the sender, so this does not fail.
        let _ = self.cuts.clone().wait_for(|cuts| condition(cuts.get(&self.route).copied())).await;
    }
}

static LIBRARY: LazyLock<PathBuf> = LazyLock::new(|| library("network"));

const BACKLOG: i32 = 128;
