//! CLUSTER at a `cluster:` endpoint: weft is one node that has all slots, so a client is never redirected.
//!
//! `redis-benchmark --cluster` of Redis 7.0 and 8.8 refuses any cluster of one node. `valkey-benchmark --cluster` works.

use weft_redis::resp::{ReplyWriter, error_reply};
use weft_redis::slot::{SLOT_COUNT, Slot};
use weft_settings::config::Endpoint;

use super::{Call, LocalOutcome};
use crate::clients::state::{ClientState, PeerAddr};

/// Whether `name` is a command of clusters, and `client` sees one.
pub(crate) fn answers(client: &ClientState, name: &str) -> bool {
    client.cluster.is_some() && weft_routing::plan::is_cluster_command(name)
}

/// What HELLO and INFO call the server.
pub(super) fn mode(is_cluster: bool) -> &'static str {
    if is_cluster { "cluster" } else { "standalone" }
}

pub(super) fn answer(name: &str, mut call: Call<'_>) -> LocalOutcome {
    let (node, request) = (Node::of(&call), call.request);
    if matches!(name, "readonly" | "readwrite") {
        call.client.reads_replicas = Some(name == "readonly");
    }
    let mut reply = call.reply();
    match name {
        "asking" | "readonly" | "readwrite" => reply.simple("OK"),
        "cluster|info" => reply.verbatim("txt", INFO.as_bytes()),
        "cluster|keyslot" => reply.integer(Slot::of(request.arg(2)).index() as i64),
        "cluster|myid" | "cluster|myshardid" => reply.bulk(node.id.as_bytes()),
        "cluster|nodes" => reply.verbatim("txt", node.line().as_bytes()),
        "cluster|shards" => node.shards(&mut reply),
        "cluster|slots" => node.slots(&mut reply),
        "cluster|links" | "cluster|replicas" | "cluster|slaves" => reply.array(0),
        _ => reply.error(&error_reply::refused(name, "it shows one node that has all slots; ask the shards themselves")),
    }
    LocalOutcome::Replied
}

struct Node {
    /// A digest of the address. So it outlasts a restart, and all wefts behind a load balancer are the same node.
    id: String,
    host: String,
    port: u16,
    is_tls: bool,
}

impl Node {
    fn of(call: &Call<'_>) -> Self {
        let (host, port) = match (&call.context.settings.cluster_announce, call.client.peer().laddr) {
            (Some(address), _) => (address.host().to_owned(), address.port()),
            (None, PeerAddr::Ip(address)) => (address.ip().to_string(), address.port()),
            (None, PeerAddr::Unix(path)) => (path.to_owned(), 0),
        };
        let id = sha1_smol::Sha1::from(format!("{host}:{port}")).digest().to_string();
        Self { id, host, port, is_tls: call.client.cluster.is_some_and(Endpoint::is_tls) }
    }

    fn line(&self) -> String {
        let Self { id, host, port, .. } = self;
        format!("{id} {host}:{port}@0 myself,master - 0 0 1 connected 0-{LAST_SLOT}\n")
    }

    fn slots(&self, reply: &mut ReplyWriter<'_>) {
        reply.array(1);
        reply.array(3);
        reply.integer(0);
        reply.integer(LAST_SLOT);
        reply.array(4);
        reply.bulk(self.host.as_bytes());
        reply.integer(self.port.into());
        reply.bulk(self.id.as_bytes());
        reply.map(0);
    }

    fn shards(&self, reply: &mut ReplyWriter<'_>) {
        let texts = |reply: &mut ReplyWriter<'_>, texts: &[&str]| texts.iter().for_each(|text| reply.bulk(text.as_bytes()));
        reply.array(1);
        reply.map(2);
        reply.bulk(b"slots");
        reply.array(2);
        reply.integer(0);
        reply.integer(LAST_SLOT);
        reply.bulk(b"nodes");
        reply.array(1);
        reply.map(7);
        texts(reply, &["id", &self.id, if self.is_tls { "tls-port" } else { "port" }]);
        reply.integer(self.port.into());
        texts(reply, &["ip", &self.host, "endpoint", &self.host, "role", "master", "replication-offset"]);
        reply.integer(0);
        texts(reply, &["health", "online"]);
    }
}

const LAST_SLOT: i64 = SLOT_COUNT as i64 - 1;

/// The state is `ok` while a shard is down, too. After `fail`, clients would give up the keys of the other shards.
const INFO: &str = "cluster_state:ok\r\ncluster_slots_assigned:16384\r\ncluster_slots_ok:16384\r\ncluster_slots_pfail:0\r\n\
    cluster_slots_fail:0\r\ncluster_known_nodes:1\r\ncluster_size:1\r\ncluster_current_epoch:1\r\ncluster_my_epoch:1\r\n\
    cluster_stats_messages_sent:0\r\ncluster_stats_messages_received:0\r\ntotal_cluster_links_buffer_limit_exceeded:0\r\n";
