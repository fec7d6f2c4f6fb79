//! Records the requests that weft sends to its shards, and plays them to other servers.
//!
//! The player does not react to replies, so each request must have the same outcome as when it was recorded. Three things ensure that:
//!
//! - The recorder lets a server finish the requests of one connection before it gets those of another. So the tape has the order in which
//!   the server ran them, which decides whether a WATCH breaks or a lock is free.
//! - A chain ends after a slow script, and a group of scripts when its time is up. Under callgrind all scripts are slow, and slower on a
//!   busy machine. The recorder lifts these limits, for both servers.
//! - The player postpones the deadlines of prepares.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::AtomicU32;
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use anyhow::{Result, anyhow};
use bytes::BytesMut;
use weft_redis::resp::{Limits, Request, RequestDecoder};
use weft_txn::Script;

use crate::client::Client;
use crate::cost::relay::wait_until_asleep;
use crate::keyspace;
use crate::process::{Server, free_address};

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
    pub(super) fn start(shards: &[Server]) -> Result<Self> {
        let ((tape, bursts), mut addresses) = (mpsc::channel(), Vec::new());
        for (shard, server) in shards.iter().enumerate() {
            let relay = Relay { process: server.id().into(), tape: tape.clone(), last: None, scripts: UntimedScripts::default() };
            let relay = Arc::new(Mutex::new(relay));
            let server = server.address();
            let listener = TcpListener::bind(free_address())?;
            addresses.push(listener.local_addr()?);
            thread::spawn(move || {
                for (number, weft) in listener.incoming().flatten().enumerate() {
                    let relay = Arc::clone(&relay);
                    thread::spawn(move || record(weft, server, (shard, number), &relay));
                }
            });
        }
        Ok(Self { addresses, bursts, working: HashSet::new() })
    }

    /// All requests since the last call, in their order.
    pub(super) fn take(&mut self) -> Vec<Burst> {
        let bursts = Vec::from_iter(self.bursts.try_iter());
        let has_key = |request: &Request| request.args_from(1).any(names_key);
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

/// Whether `word` is a client's key, or contains a numbered one, as the name of a lock or a packed list does.
fn names_key(word: &[u8]) -> bool {
    word.starts_with(keyspace::PREFIX) || memchr::memmem::find(word, b"key:000").is_some()
}

/// Whether `request` is a worker's look at the replicas, or at an idle connection.
fn is_chore(request: &Request) -> bool {
    request.arg(0) == b"INFO" || request.arg(0) == b"PING" && request.argc() == 1
}

/// The state that all connections to one server share.
struct Relay {
    process: AtomicU32,
    tape: Sender<Burst>,
    /// The connection of the last burst.
    last: Option<Connection>,
    scripts: UntimedScripts,
}

impl Relay {
    /// Records `burst`, and sends it to `server`.
    fn forward(&mut self, mut burst: Burst, server: &mut TcpStream) -> Result<()> {
        if self.last.replace(burst.connection) != Some(burst.connection) {
            wait_until_asleep(&self.process);
        }
        let mut bytes = Vec::new();
        for request in &mut burst.requests {
            self.scripts.substitute(request);
            bytes.extend_from_slice(request.bytes());
        }
        // Before the server gets it, so that the tape has it before all that follows from its replies.
        self.tape.send(burst)?;
        Ok(server.write_all(&bytes)?)
    }
}

fn record(mut weft: TcpStream, server: SocketAddr, connection: Connection, relay: &Mutex<Relay>) -> Result<()> {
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
        relay.lock().unwrap_or_else(PoisonError::into_inner).forward(Burst { connection, requests }, &mut server)?;
    }
    Ok(server.shutdown(Shutdown::Both)?)
}

/// Replaces scripts that have [`TIME_LIMITS`] by copies that never reach theirs. The copies have the same length, and do the same work.
#[derive(Default)]
struct UntimedScripts {
    /// The digest of each copy, by that of its original.
    digests: HashMap<Vec<u8>, Vec<u8>>,
}

impl UntimedScripts {
    fn substitute(&mut self, request: &mut Request) {
        let index = match request.arg(0) {
            b"EVAL" | b"EVAL_RO" | b"EVALSHA" | b"EVALSHA_RO" => 1,
            b"SCRIPT" if request.argc() == 3 => 2,
            _ => return,
        };
        let Some(replacement) = self.replacement(request.arg(index)) else { return };
        let mut words = Vec::from_iter(request.args_from(0).map(<[u8]>::to_vec));
        words[index] = replacement;
        *request = Request::new(&words);
    }

    /// What takes the place of `script`, which is a text or a digest.
    fn replacement(&mut self, script: &[u8]) -> Option<Vec<u8>> {
        let text = str::from_utf8(script).ok()?;
        let copy = TIME_LIMITS.iter().fold(text.to_owned(), |copy, (limit, lifted)| copy.replace(limit, lifted));
        if copy == text {
            return self.digests.get(script).cloned();
        }
        self.digests.insert(digest(text).into_bytes(), digest(&copy).into_bytes());
        Some(copy.into_bytes())
    }
}

fn digest(script: &str) -> String {
    sha1_smol::Sha1::from(script).digest().to_string()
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
        && [Script::Prepare, Script::PrepareFull, Script::Prepares, Script::PreparesFull]
            .iter()
            .any(|prepare| script == prepare.sha1().as_bytes())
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

/// How `guard.lua` and the sandbox's `group.lua` spell their limits in seconds, and what takes their place.
const TIME_LIMITS: [(&str, &str); 2] = [("> 0.01", "> 1e99"), ("= 0.03, 4194304, 0.001", "= 1e99, 4194304, 1e+99")];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_script_loses_its_time_limit_and_later_calls_name_the_copy() {
        let guard = include_str!("../../../crates/txn/src/chain/guard.lua");
        let group = include_str!("../../../crates/scripts/src/sandbox/lua/lib/group.lua");
        for script in [guard, group] {
            let mut scripts = UntimedScripts::default();
            let mut by_text = Request::new(&["EVAL", script, "0"]);
            scripts.substitute(&mut by_text);
            let copy = String::from_utf8_lossy(by_text.arg(1));
            assert_ne!(copy, script, "TIME_LIMITS must match the script's text");
            assert_eq!(copy.len(), script.len());

            let mut by_digest = Request::new(&["EVALSHA", digest(script).as_str(), "0"]);
            scripts.substitute(&mut by_digest);
            assert_eq!(by_digest.arg(1), digest(&copy).as_bytes());
        }
    }
}
