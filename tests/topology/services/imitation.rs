//! The endpoint of a managed service, as its documents describe it. It has two plain servers behind it, which check no slots.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use weft_redis::resp::Request;
use weft_redis::slot::Slot;

use crate::support::{Client, Flavor, Reply, Setup, Shards, Weft, decode, encode};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Service {
    /// Redis Enterprise with its cluster API. A script without keys runs at the first server.
    Enterprise,
    /// The same without that API: it looks like one server.
    EnterpriseAsOneServer,
    /// ElastiCache Serverless.
    Serverless,
}

pub(super) struct Imitation {
    /// The servers behind the endpoint.
    pub(super) shards: Shards,
    pub(super) endpoint: Arc<Endpoint>,
}

pub(super) struct Endpoint {
    pub(super) service: Service,
    pub(super) address: SocketAddr,
    servers: [SocketAddr; 2],
    is_over: AtomicBool,
    /// The requests that it has refused for their slots.
    pub(super) crossings: Mutex<Vec<String>>,
}

impl Imitation {
    pub(super) fn start(service: Service) -> Self {
        let (shards, listener) = (Shards::fixed(Flavor::main(), 2), TcpListener::bind("127.0.0.1:0").unwrap());
        if service == Service::Serverless {
            shards.servers().iter().for_each(|server| server.client().must_ok(&format!("ACL SETUSER default {SERVERLESS_LACKS}")));
        }
        let (address, servers) = (listener.local_addr().unwrap(), [0, 1].map(|index| shards.servers()[index].address()));
        let endpoint = Arc::new(Endpoint { service, address, servers, is_over: false.into(), crossings: Mutex::default() });
        let shared = Arc::clone(&endpoint);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten().take_while(|_| !shared.is_over.load(Ordering::Relaxed)) {
                let endpoint = Arc::clone(&shared);
                std::thread::spawn(move || Session::new(endpoint).serve(stream));
            }
        });
        Self { shards, endpoint }
    }

    /// A weft before the endpoint.
    pub(super) fn weft(&self) -> Setup {
        let address = self.endpoint.address;
        Weft::setup(&self.shards).before(&match self.endpoint.service {
            Service::EnterpriseAsOneServer => format!("{{static: {{shards: [{{name: a, address: '{address}'}}]}}}}"),
            Service::Enterprise | Service::Serverless => format!("{{cluster: {{seeds: ['{address}']}}}}"),
        })
    }

    /// The keys that lie at the server which does not have their slot.
    pub(super) fn misplaced(&self) -> Vec<String> {
        let misplaced = |index: usize| {
            let page = self.shards.servers()[index].client().call("SCAN 0 COUNT 1000000");
            let keys = page.items().unwrap()[1].items().unwrap().iter().filter_map(Reply::text);
            Vec::from_iter(keys.filter(|key| server_of(Some(Slot::of(key.as_bytes()))) != index))
        };
        [0, 1].map(misplaced).concat()
    }
}

impl Drop for Imitation {
    fn drop(&mut self) {
        self.endpoint.is_over.store(true, Ordering::Relaxed);
        drop(TcpStream::connect(self.endpoint.address));
    }
}

type Words = Vec<Vec<u8>>;

/// One connection to the endpoint.
struct Session {
    endpoint: Arc<Endpoint>,
    servers: [Client; 2],
    /// The slot of its watch and its transaction.
    slot: Option<Slot>,
    queued: Option<Vec<Words>>,
}

impl Session {
    fn new(endpoint: Arc<Endpoint>) -> Self {
        Self { servers: endpoint.servers.map(Client::connect), endpoint, slot: None, queued: None }
    }

    fn serve(mut self, mut stream: TcpStream) -> Option<()> {
        let (mut input, mut chunk) = (Vec::new(), vec![0; 1 << 16]);
        stream.set_nodelay(true).ok()?;
        loop {
            let count = stream.read(&mut chunk).ok().filter(|count| *count > 0)?;
            input.extend_from_slice(&chunk[..count]);
            let (mut output, mut passed) = (Vec::new(), Vec::new());
            while let Some((Reply::Array(words), length)) = decode(&input) {
                input.drain(..length);
                let words = Vec::from_iter(words.into_iter().map(bytes));
                // weft sends a request for each of 16,384 slots, and a round trip for each would take too long.
                if let Some(server) = self.server_if_stateless(&words) {
                    self.servers[server].send(&words[..]);
                    passed.push(server);
                } else {
                    passed.drain(..).for_each(|server| output.extend(self.servers[server].receive_frame()));
                    output.extend(self.answer(words));
                }
            }
            passed.into_iter().for_each(|server| output.extend(self.servers[server].receive_frame()));
            stream.write_all(&output).ok()?;
        }
    }

    /// The server of a request that has keys of one slot, and no part in a watch or a transaction.
    fn server_if_stateless(&self, words: &Words) -> Option<usize> {
        let (slots, is_stateless) = (slots(words), self.slot.is_none() && self.queued.is_none() && words[0] != b"WATCH");
        slots.first().filter(|first| is_stateless && slots.iter().all(|slot| slot == *first)).map(|slot| server_of(Some(*slot)))
    }

    fn answer(&mut self, words: Words) -> Vec<u8> {
        let (name, slots) = (String::from_utf8_lossy(&words[0]).to_uppercase(), slots(&words));
        let slot = self.slot.or(slots.first().copied());
        if slots.iter().any(|other| Some(*other) != slot) {
            self.endpoint.crossings.lock().unwrap().push(String::from_utf8_lossy(&words.join(&b' ')).into_owned());
            return "-CROSSSLOT Keys in request don't hash to the same slot\r\n".into();
        }
        if self.endpoint.service == Service::Serverless && name.starts_with("EVAL") && slots.is_empty() {
            return "-ERR Lua scripts without any input keys are not supported.\r\n".into();
        }
        self.slot = slot.filter(|_| name == "WATCH" || self.queued.is_some() || self.slot.is_some());
        let server = server_of(slot);
        match (name.as_str(), &mut self.queued) {
            ("EXEC", queued) => {
                let all = [vec![vec!["MULTI".into()]], queued.take().unwrap(), vec![words]].concat();
                self.slot = None;
                Vec::from_iter(all.iter().map(|words| self.pass(server, words))).pop().unwrap()
            }
            (_, Some(queued)) => {
                queued.push(words);
                "+QUEUED\r\n".into()
            }
            ("MULTI", queued) => {
                *queued = Some(Vec::new());
                "+OK\r\n".into()
            }
            ("UNWATCH", _) => {
                self.slot = None;
                self.pass(server, &words)
            }
            _ if slots.is_empty() => self.answer_without_keys(&name, words),
            _ => self.pass(server, &words),
        }
    }

    fn answer_without_keys(&mut self, name: &str, mut words: Words) -> Vec<u8> {
        match name {
            "CLUSTER" if words[1] == b"SLOTS" => {
                let (port, id) = (self.endpoint.address.port(), "a".repeat(40));
                format!("*1\r\n*3\r\n:0\r\n:16383\r\n*3\r\n$9\r\n127.0.0.1\r\n:{port}\r\n$40\r\n{id}\r\n").into()
            }
            "INFO" => {
                let is_clustered = u8::from(self.endpoint.service != Service::EnterpriseAsOneServer);
                let text = format!("redis_version:7.1.0\r\nrun_id:0\r\nrole:master\r\ncluster_enabled:{is_clustered}\r\n");
                format!("${}\r\n{text}\r\n", text.len()).into()
            }
            "DBSIZE" => {
                let size = |server: &mut Client| if let Reply::Integer(size) = server.call("DBSIZE") { size } else { panic!("no size") };
                format!(":{}\r\n", self.servers.iter_mut().map(size).sum::<i64>()).into()
            }
            "SCAN" => {
                // The lowest bit of the cursor names the server.
                let cursor: usize = String::from_utf8_lossy(&words[1]).parse().unwrap();
                words[1] = (cursor / 2).to_string().into();
                let page = self.servers[cursor % 2].call(&words[..]);
                let Some([next, Reply::Array(keys)]) = page.items() else { panic!("{page:?}") };
                let next: usize = next.text().unwrap().parse().unwrap();
                let next = if next == 0 { 1 - cursor % 2 } else { 2 * next + cursor % 2 }.to_string();
                [format!("*2\r\n${}\r\n{next}\r\n", next.len()).into(), encode(&Vec::from_iter(keys.iter().cloned().map(bytes))[..])]
                    .concat()
            }
            "SCRIPT" | "HELLO" | "FLUSHDB" | "FLUSHALL" => {
                self.pass(1, &words);
                self.pass(0, &words)
            }
            // The imitation passes on no pushes.
            "CLIENT" if words[1] == b"TRACKING" => "-ERR unknown subcommand 'TRACKING'\r\n".into(),
            _ => self.pass(0, &words),
        }
    }

    fn pass(&mut self, server: usize, words: &Words) -> Vec<u8> {
        self.servers[server].send(&words[..]);
        self.servers[server].receive_frame()
    }
}

/// The slots of the keys that a request declares.
fn slots(words: &Words) -> Vec<Slot> {
    let (request, mut keys) = (Request::new(words), weft_redis::command::Keys::new());
    let _ = weft_redis::command::lookup(&request).map(|spec| weft_redis::command::keys(spec, &request, &mut keys));
    keys.iter().map(|key| Slot::of(&words[key.index as usize])).collect()
}

fn server_of(slot: Option<Slot>) -> usize {
    slot.map_or(0, |slot| slot.index() / 8192)
}

fn bytes(word: Reply) -> Vec<u8> {
    if let Reply::Bulk(bytes) = word { bytes } else { panic!("{word:?}") }
}

const SERVERLESS_LACKS: &str = "-keys -wait -memory -object -function -fcall -psubscribe -monitor -config \
    -client|tracking -client|caching -client|info -client|id -client|list -client|kill";
