//! Tells whether connections run out, at a server or in this process. All idle watches at a server share one question at a time.

use std::cell::RefCell;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::time::{Duration, Instant};

use foldhash::HashMap;
use rustix::process::{Resource, getrlimit};
use weft_redis::resp::Request;
use weft_shards::node_addr::NodeAddr;

use crate::policy::{Connections, Policy};
use crate::watching::Watching;

/// For each server: when it was last asked, its connections, and the descriptors of this process at that time.
#[derive(Default)]
pub(super) struct Scarcity(RefCell<HashMap<NodeAddr, (Instant, Connections, Connections)>>);

impl Scarcity {
    /// Whether `watching` should give its connection up.
    pub(super) async fn is_felt_by(&self, watching: &mut Watching) -> bool {
        let address = watching.leased.node().address().clone();
        let known = self.0.borrow().get(&address).copied().filter(|(asked, ..)| asked.elapsed() < FRESH);
        if let Some((_, server, process)) = known {
            return Policy::parks(server, process);
        }
        let (asked, process) = (Instant::now(), descriptors());
        self.0.borrow_mut().retain(|_, (asked, ..)| asked.elapsed() < FRESH);
        self.0.borrow_mut().insert(address.clone(), (asked, connections(b""), process));
        let replies = watching.leased.call(&[Request::new(&["INFO", "clients"])]).await.unwrap_or_default();
        let server = connections(&replies.concat());
        self.0.borrow_mut().insert(address, (asked, server, process));
        Policy::parks(server, process)
    }
}

/// Reads a reply to `INFO clients`. A server that names no limit has Redis's default.
fn connections(reply: &[u8]) -> Connections {
    let text = String::from_utf8_lossy(reply);
    let field = |name: &str| text.lines().find_map(|line| line.strip_prefix(name)?.parse().ok());
    Connections { open: field("connected_clients:").unwrap_or(0), max: field("maxclients:").unwrap_or(10_000) }
}

/// The file descriptors of this process. A new one gets the lowest free number, so at least that many are open.
fn descriptors() -> Connections {
    let next = std::io::stderr().as_fd().try_clone_to_owned().map_or(u64::MAX, |new| new.as_raw_fd().unsigned_abs().into());
    Connections { open: next, max: getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX) }
}

/// How long an answer serves.
const FRESH: Duration = Duration::from_millis(400);
