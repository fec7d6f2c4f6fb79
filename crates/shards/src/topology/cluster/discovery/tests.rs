//! Replies of real nodes, byte for byte, under `captured/`. There are four nodes. The first has slots 0-8191 and 16383, the second
//! 8192-16000 with the third as its replica, the fourth none. *alone*: before any slot was given. *unmet*: before nodes met.

#![expect(clippy::unwrap_used, reason = "tests")]

use weft_redis::slot::Slot;
use weft_routing::slot_map::ShardId;

use super::*;

macro_rules! captured {
    ($name:literal) => {
        &redis::parse_redis_value(include_bytes!(concat!("captured/", $name, ".resp"))).unwrap()
    };
}

/// As a client without TLS reads it.
fn from_shards(reply: &Value, asked: &NodeAddr) -> Result<SlotMap, DiscoveryError> {
    super::from_shards(reply, asked, false, None).map(as_named)
}

fn from_slots(reply: &Value, asked: &NodeAddr) -> Result<SlotMap, DiscoveryError> {
    super::from_slots(reply, asked).map(as_named)
}

fn as_named(report: Report) -> SlotMap {
    report.map(|id| report.nodes[id].clone())
}

fn node(port: u16) -> NodeAddr {
    NodeAddr::new("127.0.0.1", port).unwrap()
}

/// The map that both servers report once the four nodes know each other. Their ports count up from `first`.
fn must_be_the_full_map(map: &SlotMap, first: u16, replicas: &[NodeAddr]) {
    assert_eq!(map.mode(), Mode::Cluster);
    assert_eq!(map.ranges(ShardId::new(0)), [0..=8191, 16383..=16383]);
    assert_eq!(map.ranges(ShardId::new(1)), [8192..=16000]);
    assert_eq!(map.owner(Slot::new(16001).unwrap()), None);
    assert_eq!(map.shards()[0].address, node(first));
    assert_eq!(map.shards()[1].address, node(first + 1));
    assert_eq!(map.shards()[1].replicas, replicas);
    assert!(map.shards().iter().all(|shard| shard.name.len() == 40));
}

#[test]
fn shards_replicas_and_primaries_without_slots_are_read() {
    for (reply, first) in [(captured!("redis7-replica-shards"), 27321), (captured!("valkey9-replica-shards"), 27331)] {
        let map = from_shards(reply, &node(first)).unwrap();
        must_be_the_full_map(&map, first, &[node(first + 2)]);
        assert_eq!(map.shards().len(), 3);
        assert_eq!((map.find(&node(first + 3)), map.ranges(ShardId::new(2))), (Some(ShardId::new(2)), vec![]));
    }
}

#[test]
fn a_dead_replica_is_left_out() {
    for (reply, first) in [(captured!("redis7-replica-dead-shards"), 27321), (captured!("valkey9-replica-dead-shards"), 27331)] {
        must_be_the_full_map(&from_shards(reply, &node(first)).unwrap(), first, &[]);
    }
}

#[test]
fn cluster_slots_tells_the_same_but_for_primaries_without_slots() {
    for (reply, first) in [(captured!("redis7-replica-slots"), 27321), (captured!("valkey9-replica-slots"), 27331)] {
        let map = from_slots(reply, &node(first)).unwrap();
        must_be_the_full_map(&map, first, &[node(first + 2)]);
        assert_eq!(map.shards().len(), 2);
    }
}

#[test]
fn a_node_that_does_not_know_its_address_is_where_it_was_asked() {
    let asked = NodeAddr::new("redis-0.redis", 9).unwrap();
    for map in [
        from_shards(captured!("redis7-unmet-shards"), &asked).unwrap(),
        from_slots(captured!("redis7-unmet-slots"), &asked).unwrap(),
        from_shards(captured!("redis7-alone-shards"), &asked).unwrap(),
    ] {
        assert_eq!(map.shards()[0].address, NodeAddr::new("redis-0.redis", 27321).unwrap());
    }
    for map in [
        from_shards(captured!("valkey9-unmet-shards"), &asked).unwrap(),
        from_slots(captured!("valkey9-unmet-slots"), &asked).unwrap(),
        from_shards(captured!("valkey9-alone-shards"), &asked).unwrap(),
    ] {
        assert_eq!(map.shards()[0].address, NodeAddr::new("redis-0.redis", 27331).unwrap());
    }
}

/// One shard of `CLUSTER SHARDS` with all slots and these nodes, each given by endpoint, role and health.
fn one_shard(nodes: &[(Value, &str, &str)]) -> Value {
    shard_of(&[0, 16383], nodes)
}

fn shard_of(slots: &[i64], nodes: &[(Value, &str, &str)]) -> Value {
    let bulk = |text: &str| Value::BulkString(text.into());
    let nodes = nodes.iter().zip(1..).map(|((endpoint, role, health), port)| {
        let fields = [
            ("id", bulk(&format!("id{port}"))),
            ("port", Value::Int(port)),
            ("ip", bulk("10.0.0.1")),
            ("endpoint", endpoint.clone()),
            ("role", bulk(role)),
            ("health", bulk(health)),
        ];
        Value::Map(fields.into_iter().map(|(name, value)| (bulk(name), value)).collect())
    });
    let slots = Value::Array(slots.iter().copied().map(Value::Int).collect());
    Value::Array(vec![Value::Map(vec![(bulk("slots"), slots), (bulk("nodes"), Value::Array(nodes.collect()))])])
}

#[test]
fn an_endpoint_is_a_name_or_unset_or_unknown() {
    for (endpoint, host) in [
        (Value::BulkString(b"a.example".into()), "a.example"),
        (Value::BulkString(b"?".into()), "10.0.0.1"),
        (Value::BulkString(b"::1".into()), "::1"),
        (Value::BulkString(b"[::1]".into()), "::1"),
        (Value::BulkString(b"".into()), "127.0.0.1"),
        (Value::Nil, "127.0.0.1"),
    ] {
        let map = from_shards(&one_shard(&[(endpoint, "master", "online")]), &node(9)).unwrap();
        assert_eq!(map.shards()[0].address.host(), host);
    }
}

#[test]
fn cluster_slots_has_the_address_of_a_node_without_a_hostname_beside_it() {
    let bulk = |text: &str| Value::BulkString(text.into());
    let node = |endpoint| Value::Array(vec![endpoint, Value::Int(1), bulk("id"), Value::Array(vec![bulk("ip"), bulk("10.0.0.1")])]);
    for (endpoint, host) in [(bulk("?"), "10.0.0.1"), (Value::Nil, "127.0.0.1"), (bulk("a.example"), "a.example")] {
        let reply = Value::Array(vec![Value::Array(vec![Value::Int(0), Value::Int(5), node(endpoint)])]);
        assert_eq!(from_slots(&reply, &super::tests::node(9)).unwrap().shards()[0].address.host(), host);
    }
}

#[test]
fn the_primary_is_the_healthiest_and_a_failed_one_keeps_its_slots() {
    let nodes = |list: &[(&str, &str)]| {
        let nodes: Vec<_> = list.iter().map(|(role, health)| (Value::Nil, *role, *health)).collect();
        from_shards(&one_shard(&nodes), &node(9)).unwrap()
    };
    assert_eq!(nodes(&[("master", "fail"), ("master", "online"), ("replica", "online")]).shards()[0].name, "id2");
    let failed = nodes(&[("master", "fail"), ("replica", "loading")]);
    assert_eq!((failed.covered(), failed.shards()[0].replicas.len()), (16384, 0));
    let headless = nodes(&[("replica", "online")]);
    assert_eq!((headless.covered(), headless.shards().len()), (0, 0));
}

#[test]
fn cluster_slots_decides_between_two_primaries_of_a_shard() {
    let owner = Value::Array(vec![Value::Nil, Value::Int(2), Value::BulkString(b"id2".into())]);
    let slots = super::from_slots(&Value::Array(vec![Value::Array(vec![Value::Int(0), Value::Int(16383), owner])]), &node(9)).unwrap();
    for (listed_slots, health) in [(&[][..], "online"), (&[0, 16383], "online"), (&[], "fail")] {
        let nodes = [(Value::Nil, "master", health), (Value::Nil, "master", "online"), (Value::Nil, "replica", "online")];
        let reply = shard_of(listed_slots, &nodes);
        assert!(super::from_shards(&reply, &node(9), false, None).unwrap().is_doubtful());
        let map = as_named(super::from_shards(&reply, &node(9), false, Some(&slots)).unwrap());
        assert_eq!((map.covered(), map.shards().len()), (16384, 1));
        assert_eq!((&map.shards()[0].address, &map.shards()[0].replicas[..]), (&node(2), &[node(3)][..]));
    }
}

#[test]
fn a_failed_primary_whose_slots_another_took_over_is_no_shard() {
    let primary = |health| shard_of(&[], &[(Value::Nil, "master", health)]);
    for (health, shards) in [("online", 1), ("loading", 1), ("fail", 0)] {
        assert_eq!(from_shards(&primary(health), &node(9)).unwrap().shards().len(), shards, "{health}");
    }
}

#[test]
fn what_is_no_reply_of_the_command_is_an_error() {
    let nonsense = [
        Value::Nil,
        Value::Okay,
        Value::Array(vec![Value::Nil]),
        Value::Array(vec![Value::Array(vec![Value::Int(0), Value::Int(5)])]),
        Value::Array(vec![Value::Array(vec![Value::Int(5), Value::Int(0), Value::Array(vec![])])]),
        Value::Array(vec![Value::Array(vec![Value::BulkString(b"slots".into()), Value::Array(vec![Value::Int(1)])])]),
    ];
    for value in nonsense {
        assert!(from_shards(&value, &node(9)).is_err(), "{value:?}");
        assert!(from_slots(&value, &node(9)).is_err(), "{value:?}");
    }
    assert!(from_shards(&one_shard(&[(Value::BulkString(b"a b".into()), "master", "online")]), &node(9)).is_err());
}
