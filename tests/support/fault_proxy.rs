//! A TCP proxy that causes faults at a chosen moment. It passes bytes between weft and a shard until those come that a [`Fault`] waits for.
//! Then it holds them, closes the connection instead of passing them on, or adds other bytes.
//!
//! Held or cut bytes never reach the other side. So a request that was cut was not executed, and a reply that was cut belongs to an
//! executed request. The tests know what happened on the shard without a race.

use std::borrow::Cow;
use std::collections::HashMap;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock};
use std::thread;
use std::time::Duration;

use super::{PATIENCE, eventually};

/// The direction of the bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Way {
    /// From weft to the shard.
    Requests,
    /// From the shard to weft.
    Replies,
}

/// What happens to the matching bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// They are dropped, and the connection is closed on both sides.
    Cut,
    /// They pass, and the connection is closed in place of the next bytes that come back on it.
    CutAnswer,
    /// They, and all later bytes of the connection, wait until [`FaultProxy::release`].
    Hold,
    /// The same, but the bytes before them pass first. So the other side gets one write in two pieces.
    Split,
    /// These bytes are inserted before them.
    Insert(&'static [u8]),
    /// These bytes follow directly after them.
    Append(&'static [u8]),
}

/// A proxy before one server.
pub(crate) struct FaultProxy {
    address: SocketAddr,
    shared: Arc<Shared>,
}

struct Shared {
    server: Mutex<SocketAddr>,
    state: Mutex<State>,
    released: Condvar,
}

#[derive(Default)]
struct State {
    /// The traps of one direction spring in this order, each once.
    traps: Vec<Trap>,
    mangle: Option<Box<Mangle>>,
    holding: bool,
    /// The pause in the middle of each large piece.
    pause: Option<Duration>,
    latency: Duration,
    ended: bool,
    /// Both streams of each connection by the connection's number, so that they can be closed.
    streams: HashMap<u64, [TcpStream; 2]>,
    connections: u64,
}

type Mangle = dyn FnMut(&[u8]) -> Vec<u8> + Send;

struct Trap {
    way: Way,
    /// Any of these patterns matches.
    patterns: Vec<Vec<u8>>,
    /// How many more matches pass unchanged before the fault.
    passes: usize,
    fault: Fault,
}

impl FaultProxy {
    /// A proxy that passes everything to `server`.
    pub(crate) fn start(server: SocketAddr) -> Self {
        Self::start_at((Ipv4Addr::LOCALHOST, 0).into(), server)
    }

    /// The same at this address.
    pub(crate) fn start_at(address: SocketAddr, server: SocketAddr) -> Self {
        let listener = TcpListener::bind(address).unwrap();
        let address = listener.local_addr().unwrap();
        let shared = Arc::new(Shared { server: Mutex::new(server), state: Mutex::default(), released: Condvar::new() });
        let accepting = Arc::clone(&shared);
        thread::spawn(move || {
            for client in listener.incoming() {
                if accepting.lock().ended {
                    return;
                }
                if let Ok(client) = client {
                    accepting.serve(client);
                }
            }
        });
        Self { address, shared }
    }

    /// The address that it listens on.
    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Passes new connections to `server`. Those that exist stay where they are, as behind a virtual address that has moved.
    pub(crate) fn lead_to(&self, server: SocketAddr) {
        *self.shared.server.lock().unwrap() = server;
    }

    /// Causes `fault` at the next bytes that go `way` and contain `pattern`. It happens once, after all faults that were set before.
    pub(crate) fn set(&self, way: Way, pattern: impl AsRef<[u8]>, fault: Fault) {
        self.set_after(0, way, pattern, fault);
    }

    /// Like [`Self::set`], but after `passes` matches have passed unchanged.
    pub(crate) fn set_after(&self, passes: usize, way: Way, pattern: impl AsRef<[u8]>, fault: Fault) {
        self.shared.lock().traps.push(Trap { way, patterns: vec![pattern.as_ref().to_vec()], passes, fault });
    }

    /// Like [`Self::set_after`], for bytes that contain any of `patterns`.
    pub(crate) fn set_any_after(&self, passes: usize, way: Way, patterns: &[&str], fault: Fault) {
        let patterns = patterns.iter().map(|pattern| pattern.as_bytes().to_vec()).collect();
        self.shared.lock().traps.push(Trap { way, patterns, passes, fault });
    }

    /// From now on, every piece of a reply goes through `mangle` before it is passed on. If `mangle` returns fewer bytes, the proxy closes
    /// the connection after them.
    pub(crate) fn mangle(&self, mangle: impl FnMut(&[u8]) -> Vec<u8> + Send + 'static) {
        self.shared.lock().mangle = Some(Box::new(mangle));
    }

    /// From now on, each large piece passes in two halves with a `pause` between them, as on a slow network.
    pub(crate) fn slow_down(&self, pause: Duration) {
        self.shared.lock().pause = Some(pause);
    }

    /// From now on, each piece takes `latency` to pass, in both directions.
    pub(crate) fn set_latency(&self, latency: Duration) {
        self.shared.lock().latency = latency;
    }

    /// Ends [`Self::mangle`].
    pub(crate) fn leave_alone(&self) {
        self.shared.lock().mangle = None;
    }

    /// Waits until every fault has happened.
    #[track_caller]
    pub(crate) fn must_spring(&self) {
        eventually(PATIENCE, "the bytes that the fault waits for come along", || self.has_sprung());
    }

    /// Whether every fault has happened.
    pub(crate) fn has_sprung(&self) -> bool {
        self.shared.lock().traps.is_empty()
    }

    /// Removes the faults that have not happened.
    pub(crate) fn disarm(&self) {
        self.shared.lock().traps.clear();
    }

    /// Passes the held bytes on.
    pub(crate) fn release(&self) {
        self.shared.lock().holding = false;
        self.shared.released.notify_all();
    }

    /// Closes every connection, and drops the held bytes.
    pub(crate) fn cut_all(&self) {
        let mut state = self.shared.lock();
        state.holding = false;
        state.streams.drain().flat_map(|(_, both)| both).for_each(|stream| drop(stream.shutdown(Shutdown::Both)));
        self.shared.released.notify_all();
    }
}

impl Drop for FaultProxy {
    fn drop(&mut self) {
        self.shared.lock().ended = true;
        self.cut_all();
        // This connection wakes the accepting thread.
        drop(TcpStream::connect(self.address));
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    fn serve(self: &Arc<Self>, client: TcpStream) {
        let server = *self.server.lock().unwrap();
        let Ok(server) = TcpStream::connect(server) else { return };
        let both = |stream: &TcpStream| stream.set_nodelay(true).and_then(|()| stream.try_clone());
        let (Ok(client2), Ok(server2)) = (both(&client), both(&server)) else { return };
        let (Ok(client3), Ok(server3)) = (client.try_clone(), server.try_clone()) else { return };
        let mut state = self.lock();
        state.connections += 1;
        let number = state.connections;
        state.streams.insert(number, [client3, server3]);
        drop(state);
        let doomed = Arc::new(OnceLock::new());
        for (from, to, way) in [(client, server2, Way::Requests), (server, client2, Way::Replies)] {
            let (shared, doomed) = (Arc::clone(self), Arc::clone(&doomed));
            thread::spawn(move || {
                shared.pump(from, to, way, &doomed);
                shared.lock().streams.remove(&number);
            });
        }
    }

    /// Passes bytes on until the connection ends or is cut. `doomed` is the way whose answer must not arrive.
    fn pump(&self, mut from: TcpStream, mut to: TcpStream, way: Way, doomed: &OnceLock<Way>) {
        let mut chunk = vec![0; 1 << 20];
        while let Ok(length @ 1..) = from.read(&mut chunk) {
            let (fault, at) = self.spring(way, &chunk[..length]).unzip();
            let passed = at.filter(|_| fault == Some(Fault::Split)).unwrap_or(0);
            if to.write_all(&chunk[..passed]).is_err() {
                break;
            }
            let bytes = match fault {
                _ if doomed.get().is_some_and(|doomed| *doomed != way) => break,
                Some(Fault::Cut) => break,
                Some(Fault::CutAnswer) => {
                    doomed.get_or_init(|| way);
                    Cow::from(&chunk[..length])
                }
                Some(Fault::Hold | Fault::Split) => {
                    drop(self.released.wait_while(self.lock(), |state| state.holding).unwrap());
                    Cow::from(&chunk[passed..length])
                }
                Some(Fault::Insert(more)) => [more, &chunk[..length]].concat().into(),
                Some(Fault::Append(more)) => [&chunk[..length], more].concat().into(),
                None => Cow::from(&chunk[..length]),
            };
            let bytes = match &mut self.lock().mangle {
                Some(mangle) if way == Way::Replies => mangle(&bytes).into(),
                _ => bytes,
            };
            let latency = self.lock().latency;
            thread::sleep(latency);
            let pause = self.lock().pause.filter(|_| bytes.len() >= LARGE_PIECE_BYTES);
            let (first, rest) = bytes.split_at(if pause.is_some() { bytes.len() / 2 } else { bytes.len() });
            let sent = to.write_all(first).map(|()| pause.map(thread::sleep)).and_then(|_| to.write_all(rest));
            if sent.is_err() || passed + bytes.len() < length {
                break;
            }
        }
        let _ = from.shutdown(Shutdown::Both);
        let _ = to.shutdown(Shutdown::Both);
    }

    /// The fault that `chunk` causes, and where its pattern begins.
    fn spring(&self, way: Way, chunk: &[u8]) -> Option<(Fault, usize)> {
        let mut state = self.lock();
        let next = state.traps.iter().position(|trap| trap.way == way)?;
        let trap = &mut state.traps[next];
        let at = trap.patterns.iter().find_map(|pattern| memchr::memmem::find(chunk, pattern))?;
        if trap.passes > 0 {
            trap.passes -= 1;
            return None;
        }
        let fault = trap.fault;
        state.traps.remove(next);
        state.holding |= matches!(fault, Fault::Hold | Fault::Split);
        Some((fault, at))
    }
}

const LARGE_PIECE_BYTES: usize = 32 * 1024;
