//! Tells whether connections run out, at a server or in this process. All idle watches at a server share one question at a time.

use std::cell::RefCell;
use std::time::{Duration, Instant};

use foldhash::HashMap;
use weft_redis::resp::Request;
use weft_settings::node_addr::NodeAddr;
use weft_shards::upstream::ConnectionUsage;

use crate::policy::Policy;
use crate::watch::connection::Watching;

/// For each server: when it was last asked, its connections, and the descriptors of this process at that time.
#[derive(Default)]
pub(super) struct Scarcity(RefCell<HashMap<NodeAddr, (Instant, ConnectionUsage, ConnectionUsage)>>);

impl Scarcity {
    /// Whether `watching` should give its connection up.
    pub(super) async fn is_felt_by(&self, watching: &mut Watching) -> bool {
        let address = watching.leased.node().address().clone();
        let known = self.0.borrow().get(&address).copied().filter(|(asked, ..)| asked.elapsed() < FRESH);
        if let Some((_, server, process)) = known {
            return Policy::parks(server, process);
        }
        let asked = Instant::now();
        let process = ConnectionUsage::of_process();
        self.0.borrow_mut().retain(|_, (asked, ..)| asked.elapsed() < FRESH);
        self.0.borrow_mut().insert(address.clone(), (asked, ConnectionUsage::of_server(b""), process));
        let replies = watching.leased.call(&[Request::new(&["INFO", "clients"])]).await.unwrap_or_default();
        let server = ConnectionUsage::of_server(&replies.concat());
        self.0.borrow_mut().insert(address, (asked, server, process));
        Policy::parks(server, process)
    }
}

/// How long an answer serves.
const FRESH: Duration = Duration::from_millis(400);
