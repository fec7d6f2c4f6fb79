//! One run of a server process, from start to exit, at its address.

use std::rc::Rc;

use bytes::Bytes;
use weft_redis::resp::Info;
use weft_routing::slot_map::{Mode, Shard, SlotMap};
use weft_settings::node_addr::NodeAddr;

/// The server run that a connection leads to. State of one run may be missing in the next, and in a replica that takes over.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerRun(Rc<Life>);

#[derive(Debug, PartialEq, Eq)]
struct Life {
    address: NodeAddr,
    id: String,
    may_stall: bool,
}

impl ServerRun {
    /// The run that the server at `address` reports in its reply to `INFO`; `None` if it reports none.
    pub(in crate::upstream) fn read(address: &NodeAddr, info: &Bytes) -> Option<Self> {
        let id = Info::new(info).get("run_id").filter(|id| !id.is_empty())?;
        let major = Info::new(info).get("valkey_version").and_then(|version| version.split('.').next()?.parse::<u32>().ok());
        Some(Self(Rc::new(Life { address: address.clone(), id: id.to_owned(), may_stall: major >= Some(9) })))
    }

    /// Whether it may stop in the middle of a pipeline, until more bytes come. Valkey 9.1 does after a pause, if it had read only a part of
    /// a request by then. So a connection whose replies have stopped *nudges* it with a PING.
    pub(in crate::upstream) fn may_stall(&self) -> bool {
        self.0.may_stall
    }

    /// The ID that the server gave itself when it started.
    pub(in crate::upstream) fn id(&self) -> &str {
        &self.0.id
    }

    /// Whether `later` took over from this run by a restart or a failover. After a failover, `map`, the map from before, lists `later` as a
    /// replica of this one. If it had joined just then, it was no primary, and this one is none `now`. Otherwise this run may still exist,
    /// and its data was moved to `later`. A static shard has only one server at a time.
    pub fn was_replaced_by(&self, later: &Self, map: &SlotMap, now: &SlotMap) -> bool {
        let (before, after) = (&self.0, &later.0);
        let succeeded = |shard: &Shard| shard.address == before.address && shard.replicas.contains(&after.address);
        let has_failed_over = map.shards().iter().any(succeeded) || !map.is_serving(&after.address) && !now.is_serving(&before.address);
        before.id != after.id && (map.mode() == Mode::Static || before.address == after.address || has_failed_over)
    }
}

/// Whether the reply to `INFO replication` is from a replica.
pub(in crate::upstream) fn is_replica(info: &Bytes) -> bool {
    memchr::memmem::find(info, b"\nrole:slave\r").is_some()
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn run(address: &str, id: &str) -> ServerRun {
        let info = format!("# Server\r\nredis_version:7.0.15\r\nrun_id:{id}\r\n");
        ServerRun::read(&address.parse().unwrap(), &format!("${}\r\n{info}\r\n", info.len()).into()).unwrap()
    }

    #[test]
    fn a_restart_and_a_failover_are_told_from_a_move() {
        let replicas = vec!["b:1".parse().unwrap()];
        let shard = Shard { name: "a".to_owned(), address: "a:1".parse().unwrap(), replicas };
        let map = SlotMap::new(Mode::Cluster, vec![(shard, vec![0..=9])]);
        let before = run("a:1", "x");
        assert!(!before.was_replaced_by(&run("a:1", "x"), &map, &map));
        assert!(before.was_replaced_by(&run("a:1", "y"), &map, &map));
        assert!(before.was_replaced_by(&run("b:1", "y"), &map, &map));
        assert!(!before.was_replaced_by(&run("c:1", "y"), &map, &map));
        assert!(before.was_replaced_by(&run("c:1", "y"), &map, &SlotMap::new(Mode::Cluster, vec![])));
        assert_eq!(ServerRun::read(&"a:1".parse().unwrap(), &Bytes::from_static(b"-NOPERM no\r\n")), None);
    }
}
