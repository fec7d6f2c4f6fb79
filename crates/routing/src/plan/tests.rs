//! Tables of requests and their plans. In the map of these tests, `a` and `d` are on one shard, and `b` and `c` on the other.
#![expect(clippy::unwrap_used, clippy::panic, reason = "tests")]

use weft_redis::command;
use weft_redis::resp::Proto;
use weft_settings::config::{MultiKey, MultiKeys};
use weft_settings::node_addr::NodeAddr;

use super::*;
use crate::slot_map::{Mode, Shard, SlotMap, share};

fn map() -> SlotMap {
    let shard = |index: u16| {
        let shard = Shard { name: index.to_string(), address: NodeAddr::new("shard", index + 1).unwrap(), replicas: Vec::new() };
        (shard, Vec::from_iter(share(index.into(), 2)))
    };
    SlotMap::new(Mode::Static, vec![shard(0), shard(1)])
}

fn plan(line: &str, setting: MultiKey, is_queued: bool) -> Result<Plan, Box<Refusal>> {
    let request = Request::new(&Vec::from_iter(line.split(' ')));
    let planner = Planner { map: &map(), multi_key: &MultiKeys::all(setting), databases: 16, db: 0, is_queued, is_cluster_client: false };
    planner.plan(Pending { spec: command::lookup(&request).unwrap(), request })
}

/// The name of the way, or the first word of the refusal.
fn outcome(line: &str, setting: MultiKey, is_queued: bool) -> String {
    match plan(line, setting, is_queued) {
        Ok(plan) => plan.way().name().to_owned(),
        Err(refusal) => refusal.text.split(' ').next().unwrap().to_owned(),
    }
}

#[test]
fn a_command_gets_its_way_from_its_keys_and_the_settings() {
    // With `atomic`, with `split`, with `reject`, and queued with `split`.
    let cases = [
        ("GET a", "one-shard one-shard one-shard one-shard"),
        ("RENAME a d", "one-shard one-shard one-shard one-shard"),
        ("EVAL text 2 b c", "one-shard one-shard one-shard one-shard"),
        ("EVAL text 9 a b", "one-shard one-shard one-shard one-shard"),
        ("MGET a b", "snapshot split CROSSSLOT snapshot"),
        ("MSET a 1 b 2", "two-phase split CROSSSLOT two-phase"),
        ("MSET a 1 b", "ERR ERR ERR proxy"),
        ("MSETNX a 1 b 2", "two-phase two-phase CROSSSLOT copies"),
        ("LMOVE a b LEFT LEFT", "lock-first lock-first CROSSSLOT copies"),
        ("XREAD STREAMS a b 0 0", "snapshot split CROSSSLOT copies"),
        ("XREADGROUP GROUP g c STREAMS a b > >", "lock-first split CROSSSLOT copies"),
        ("RENAME a b", "copies copies CROSSSLOT copies"),
        ("EVAL text 2 a b", "copies copies CROSSSLOT copies"),
        ("COPY a d DB 1", "copies copies CROSSSLOT copies"),
        ("MOVE a 16", "ERR ERR ERR proxy"),
        ("SORT a BY {d}*", "one-shard one-shard CROSSSLOT copies"),
        ("SORT a BY w*", "snapshot snapshot CROSSSLOT copies"),
        ("SORT a BY w* STORE d", "lock-first lock-first CROSSSLOT copies"),
        ("BLPOP a 0", "blocking blocking blocking one-shard"),
        ("XREAD BLOCK 0 STREAMS a b 0 0", "blocking blocking blocking copies"),
        ("DBSIZE", "all-shards all-shards all-shards all-shards"),
        ("PING", "proxy proxy proxy proxy"),
        ("GET __weft:g", "ERR ERR ERR ERR"),
    ];
    let settings = [(MultiKey::Atomic, false), (MultiKey::Split, false), (MultiKey::Reject, false), (MultiKey::Split, true)];
    for (line, expected) in cases {
        assert_eq!(settings.map(|(setting, is_queued)| outcome(line, setting, is_queued)).join(" "), expected, "{line}");
    }
}

#[test]
fn a_transaction_gets_its_way_from_its_commands_and_the_keys_that_it_checks() {
    let cases = [
        ("PING", None, Way::OneShard),
        ("INCR a; PING; RENAME a d", Some("d"), Way::OneShard),
        ("INCR a", Some("b"), Way::TwoPhase),
        ("GET a; GET b", None, Way::Snapshot),
        ("MGET a b; INCR a", None, Way::TwoPhase),
        ("GET a; SUNION a b", None, Way::Copies),
    ];
    for (lines, checked, way) in cases {
        let plans = Vec::from_iter(lines.split("; ").map(|line| plan(line, MultiKey::Atomic, true).unwrap()));
        let checked = checked.and_then(|key| Place::of(&map(), 0, key.as_bytes()));
        assert_eq!(Way::of_transaction(&plans, &checked), way, "{lines}");
    }
}

#[test]
fn parts_and_their_merged_replies_keep_the_order_of_the_keys() {
    let Ok(Plan::Parts(_, parts)) = plan("MGET a c d b a", MultiKey::Atomic, false) else { panic!("it has no parts") };
    let keys = Vec::from_iter(parts.to_commands().iter().map(|part| Vec::from_iter(part.key_names()).concat()));
    assert_eq!(keys, [&b"ada"[..], b"cb"]);
    let replies = ["*3\r\n:1\r\n:3\r\n:5\r\n", "*2\r\n:2\r\n:4\r\n"].map(Bytes::from);
    assert_eq!(parts.merge(&replies, Proto::Resp2).concat(), b"*5\r\n:1\r\n:2\r\n:3\r\n:4\r\n:5\r\n");
}
