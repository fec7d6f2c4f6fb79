//! Records the requests that weft sends to its shards, and plays them to other servers.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;
use std::time::Duration;

use anyhow::{Result, anyhow};
use bytes::BytesMut;
use weft_redis::resp::{Limits, Request, RequestDecoder};
use weft_txn::Script;

use crate::client::Client;
use crate::keyspace;
use crate::process::free_address;

/// The number of a shard, and that of one of its connections.
type Connection = (usize, usize);

/// Requests that have arrived together.
pub(super) struct Burst {
    connection: Connection,
    requests: Vec<Request>,
}

/// Relays in front of the shards, which run until the bench ends.
pub(super) struct Recorder {
    pub(super) addresses: Vec<SocketAddr>,
    bursts: Receiver<Burst>,
    /// The connections that have carried a client's key. Those of the control plane never do.
    working: HashSet<Connection>,
}

impl Recorder {
    pub(super) fn start(shards: &[SocketAddr]) -> Result<Self> {
        let ((tape, bursts), mut addresses) = (mpsc::channel(), Vec::new());
        for (shard, server) in shards.iter().copied().enumerate() {
            let (listener, tape) = (TcpListener::bind(free_address())?, tape.clone());
            addresses.push(listener.local_addr()?);
            thread::spawn(move || {
                for (number, weft) in listener.incoming().flatten().enumerate() {
                    let tape = tape.clone();
                    thread::spawn(move || relay(weft, server, (shard, number), &tape));
                }
            });
        }
        Ok(Self { addresses, bursts, working: HashSet::new() })
    }

    /// All requests since the last call, in their order.
    pub(super) fn take(&mut self) -> Vec<Burst> {
        let bursts = Vec::from_iter(self.bursts.try_iter());
        let has_key = |request: &Request| request.args_from(1).any(|word| word.starts_with(keyspace::PREFIX));
        self.working.extend(bursts.iter().filter(|burst| burst.requests.iter().any(has_key)).map(|burst| burst.connection));
        bursts
    }

    /// Like [`take`](Self::take), without what weft sends because time has passed.
    pub(super) fn take_work(&mut self) -> Vec<Burst> {
        let mut bursts = self.take();
        bursts.retain_mut(|burst| {
            burst.requests.retain(|request| !is_chore(request));
            self.working.contains(&burst.connection) && !burst.requests.is_empty()
        });
        bursts
    }
}

/// Whether `request` is a worker's look at the replicas, or at an idle connection.
fn is_chore(request: &Request) -> bool {
    request.arg(0) == b"INFO" || request.arg(0) == b"PING" && request.argc() == 1
}

fn relay(mut weft: TcpStream, server: SocketAddr, connection: Connection, tape: &Sender<Burst>) -> Result<()> {
    let mut server = TcpStream::connect(server)?;
    weft.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (mut replies, mut back) = (server.try_clone()?, weft.try_clone()?);
    thread::spawn(move || io::copy(&mut replies, &mut back));
    let (mut decoder, mut buffer, mut chunk) = (RequestDecoder::new(), BytesMut::new(), vec![0; 64 * 1024]);
    while let Ok(count @ 1..) = weft.read(&mut chunk) {
        buffer.extend_from_slice(&chunk[..count]);
        let mut requests = Vec::new();
        while let Some(request) = decoder.decode(&mut buffer, &Limits::default()).map_err(|error| anyhow!("{error:?}"))? {
            requests.push(request);
        }
        // Before the server gets them, so that the tape has them before all that follows from their replies.
        tape.send(Burst { connection, requests })?;
        server.write_all(&chunk[..count])?;
    }
    Ok(server.shutdown(Shutdown::Both)?)
}

/// Has a connection to `servers` for each recorded one.
pub(super) struct Player {
    servers: Vec<SocketAddr>,
    clients: HashMap<Connection, Client>,
}

impl Player {
    pub(super) fn new(servers: Vec<SocketAddr>) -> Self {
        Self { servers, clients: HashMap::new() }
    }

    /// Sends each of `bursts` when the one before is answered. Returns their size.
    pub(super) fn play(&mut self, bursts: &[Burst]) -> Result<u64> {
        let mut size = 0;
        for Burst { connection, requests } in bursts {
            let client = match self.clients.entry(*connection) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(new) => new.insert(Client::connect_patiently(self.servers[connection.0], PATIENCE)?),
            };
            let bytes = Vec::from_iter(requests.iter().flat_map(in_time));
            client.send(&bytes)?;
            requests.iter().try_for_each(|_| client.skip())?;
            size += bytes.len() as u64;
        }
        Ok(size)
    }
}

/// The bytes of `request`. A tape plays after the deadlines of its prepares, so this moves them an hour on.
fn in_time(request: &Request) -> Vec<u8> {
    let mut words = Vec::from_iter(request.args_from(0).map(<[u8]>::to_vec));
    // The packed fields follow the keys. Their first time is the transaction's start, and a second one is the deadline.
    if let [_, script, keys, rest @ ..] = &mut words[..]
        && [Script::Prepare, Script::Prepares].iter().any(|prepare| script == prepare.sha1().as_bytes())
        && let Some(fields) = String::from_utf8_lossy(keys).parse().ok().and_then(|keys: usize| rest.get_mut(keys))
        && let Some(at) = (0..fields.len()).filter(|at| matches!(fields[*at..], [0xcf, 0, 0, 1 | 2, ..])).nth(1)
        && let Some(due) = fields[at + 1..].first_chunk_mut()
    {
        *due = (u64::from_be_bytes(*due) + 3_600_000).to_be_bytes();
    }
    Request::new(&words).bytes().to_vec()
}

/// Enough for a server under valgrind on a busy machine.
const PATIENCE: Duration = Duration::from_secs(60);
