//! A primary's `INFO replication`.

use std::cmp::Reverse;
use std::time::Instant;

use weft_redis::resp::Info;
use weft_settings::node_addr::NodeAddr;

/// What a primary says about its replication.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// A moment before the server wrote it.
    pub asked: Instant,
    /// Its replication ID; empty if it tells none.
    pub(super) replication_id: String,
    /// The replication ID of the run whose data it has taken over.
    pub(super) predecessor: Option<String>,
    /// Up to which offset it has that data.
    pub(super) inherited: u64,
    /// How many bytes it has written for replicas.
    pub offset: u64,
    /// Its `connected_slaves`, without the tools that announce no port.
    pub connected: usize,
    /// The replicas that have got their first copy.
    pub(super) online: Vec<Listed>,
    /// How many bytes each tool has acknowledged that only reads the stream. Such a tool announces no port.
    readers: Vec<u64>,
}

/// A replica that is online.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Listed {
    /// The address that it announces.
    pub(super) address: Option<NodeAddr>,
    /// How many bytes it has acknowledged.
    pub(super) offset: u64,
    /// For how many seconds it has been silent.
    pub(super) silence: u64,
}

impl Report {
    /// Reads the text of `INFO`; `None` unless it is a primary's.
    pub fn read(info: &str, asked: Instant) -> Option<Self> {
        let mut report = Self {
            asked,
            replication_id: String::new(),
            predecessor: None,
            inherited: 0,
            offset: 0,
            connected: 0,
            online: Vec::new(),
            readers: Vec::new(),
        };
        let mut is_primary = false;
        for (name, value) in Info::new(info).fields() {
            match name {
                "role" => is_primary = value != "slave",
                "master_replid" => value.clone_into(&mut report.replication_id),
                "master_replid2" => report.predecessor = value.bytes().any(|digit| digit != b'0').then(|| value.to_owned()),
                "second_repl_offset" => report.inherited = value.parse().map_or(0, |next: u64| next.saturating_sub(1)),
                "master_repl_offset" => report.offset = value.parse().unwrap_or(0),
                "connected_slaves" => report.connected = value.parse().unwrap_or(0),
                _ if name.starts_with("slave") && value.contains(",port=0,") => {
                    report.connected = report.connected.saturating_sub(1);
                    report.readers.extend(listed(value).map(|tool| tool.offset))
                }
                _ if name.starts_with("slave") => report.online.extend(listed(value)),
                _ => {}
            }
        }
        is_primary.then_some(report)
    }

    /// How many replicas have got their first copy.
    pub fn online(&self) -> usize {
        self.online.len()
    }

    /// The addresses that the online replicas announce, of the one that has acknowledged most first. Anything may be at one of them.
    pub fn addresses(&self) -> Vec<NodeAddr> {
        let mut online = Vec::from_iter(&self.online);
        online.sort_by_key(|replica| Reverse(replica.offset));
        online.into_iter().filter_map(|replica| replica.address.clone()).collect()
    }

    /// Counts those that announce one of the addresses of `tools` as readers.
    pub fn set_apart(&mut self, tools: &[NodeAddr]) {
        let found = self.online.extract_if(.., |listed| listed.address.as_ref().is_some_and(|address| tools.contains(address)));
        self.readers.extend(found.map(|tool| tool.offset));
    }

    /// How many tools read the stream. WAIT counts them like replicas, but no failover promotes one.
    pub fn readers(&self) -> usize {
        self.readers.len()
    }

    /// What WAIT counts for `offset`: the replicas and the tools that have acknowledged it.
    pub fn acknowledging(&self, offset: u64) -> usize {
        self.having(offset) + self.readers.iter().filter(|read| **read >= offset).count()
    }

    /// How many replicas have everything up to `offset`.
    pub fn having(&self, offset: u64) -> usize {
        self.online.iter().filter(|replica| replica.offset >= offset).count()
    }
}

/// Reads `ip=10.0.0.2,port=6379,state=online,offset=14,lag=0`.
fn listed(fields: &str) -> Option<Listed> {
    let field = |name: &str| Info::part(fields, name);
    let number = |name| field(name).and_then(|text| text.parse::<u64>().ok()).unwrap_or(0);
    let address = || NodeAddr::new(field("ip")?, field("port")?.parse().ok()?);
    (field("state")? == "online").then(|| Listed { address: address(), offset: number("offset"), silence: number("lag") })
}
