//! Rounds that real nodes do not give on demand. A node is a letter, and an address is a port.

#![expect(clippy::unwrap_used, reason = "tests")]

use redis::Value;

use super::*;
use crate::topology::ServerFacts;
use crate::topology::cluster::discovery::from_slots;

fn at(port: u16) -> NodeAddr {
    NodeAddr::new("h", port).unwrap()
}

/// The answer of the node `id`, whose view gives ten slots to each of `nodes`.
fn answer(id: &str, cluster_epoch: u64, nodes: &[(&str, u16)]) -> Answer {
    let entry = |((id, port), first): (&(&str, u16), i64)| {
        let node = vec![Value::Nil, Value::Int((*port).into()), Value::SimpleString((*id).to_owned())];
        Value::Array(vec![Value::Int(first), Value::Int(first + 9), Value::Array(node)])
    };
    let report = from_slots(&Value::Array(nodes.iter().zip((0..).step_by(10)).map(entry).collect()), &at(1)).unwrap();
    let facts = ServerFacts::from_info(&format!("redis_version:7.0.0\nrun_id:{id}")).unwrap();
    Answer { facts, id: Some(id.to_owned()), view: Some(View { cluster_epoch, report }) }
}

fn round<const N: usize>(silent: &[u16], answers: [(u16, Answer); N]) -> Round {
    let answers: BTreeMap<_, _> = answers.into_iter().map(|(port, answer)| (at(port), answer)).collect();
    Round { asked: answers.keys().cloned().chain(silent.iter().copied().map(at)).collect(), answers }
}

const OURS: [(&str, u16); 3] = [("a", 1), ("b", 2), ("c", 3)];

/// What weft knows after the node `a` has answered at the seed 9.
fn seeded() -> Census {
    let (mut census, first) = (Census::new(vec![at(9)]), round(&[], [(9, answer("a", 3, &OURS))]));
    assert!(census.adopt(&first) && census.take_in(&first));
    census
}

fn shards(census: &Census) -> String {
    census.map().shards().iter().map(|shard| format!("{}{}", shard.name, shard.address.port())).collect()
}

#[test]
fn the_newest_then_fullest_then_most_shared_view_is_believed() {
    let (mut census, other) = (seeded(), [OURS[1], OURS[0], OURS[2]]);
    census.take_in(&round(&[], [(1, answer("a", 3, &OURS)), (2, answer("b", 4, &other)), (3, answer("c", 9, &[]))]));
    assert_eq!(shards(&census), "b2a1c3");
    census.take_in(&round(&[], [(1, answer("a", 4, &OURS[..2])), (2, answer("b", 4, &OURS)), (3, answer("c", 4, &OURS[..2]))]));
    assert_eq!(shards(&census), "a1b2c3");
    census.take_in(&round(&[], [(1, answer("a", 4, &OURS)), (2, answer("b", 4, &other)), (3, answer("c", 4, &other))]));
    assert_eq!(shards(&census), "b2a1c3");
}

#[test]
fn a_node_that_has_joined_another_cluster_does_not_lead_there() {
    let mut census = seeded();
    assert!(!census.take_in(&round(&[1, 2], [(3, answer("c", 20, &[("x", 7), ("c", 3)]))])));
    assert!(census.take_in(&round(&[2], [(1, answer("a", 3, &OURS)), (3, answer("c", 20, &[("c", 3)]))])));
    assert_eq!(shards(&census), "a1b2c3");
}

#[test]
fn a_node_that_is_left_alone_counts_only_by_adoption_which_can_be_undone() {
    let (mut census, alone) = (seeded(), round(&[1, 2], [(3, answer("c", 20, &[("c", 3)]))]));
    assert!(!census.take_in(&alone));
    assert_eq!(shards(&census), "a1b2c3");
    assert!(census.adopt(&alone) && census.take_in(&alone) && !census.go_back(&alone));
    assert_eq!(shards(&census), "c3");
    let back = round(&[], [(9, answer("a", 3, &OURS[..2]))]);
    assert!(census.go_back(&back) && census.take_in(&back));
    assert_eq!(shards(&census), "a1b2");
}

#[test]
fn a_cluster_that_was_only_down_is_gone_back_to() {
    let (mut census, theirs) = (seeded(), || answer("x", 20, &[("x", 7)]));
    assert!(!census.adopt(&round(&[1, 2, 9], [(3, theirs())])), "no seed");
    let foreign = round(&[1, 2, 3], [(9, theirs())]);
    assert!(census.adopt(&foreign) && census.take_in(&foreign) && !census.go_back(&foreign));
    assert_eq!(shards(&census), "x7");
    let back = round(&[], [(7, theirs()), (9, answer("a", 3, &OURS))]);
    assert!(census.go_back(&back) && census.take_in(&back));
    assert_eq!(shards(&census), "a1b2c3");
}

#[test]
fn a_seed_takes_the_place_of_no_address_that_has_served_this_run() {
    let mut census = seeded();
    assert_eq!(shards(&census), "a1b2c3");
    census.take_in(&round(&[], [(1, answer("a", 3, &OURS)), (9, answer("a", 3, &OURS))]));
    census.take_in(&round(&[1], [(9, answer("a", 3, &OURS))]));
    assert_eq!(shards(&census), "a1b2c3");
}

#[test]
fn a_node_is_at_the_seed_until_it_answers_where_it_is_named() {
    let mut census = seeded();
    census.take_in(&round(&[1], [(9, answer("a", 3, &OURS))]));
    assert_eq!(shards(&census), "a9b2c3");
    assert!(census.leads().any(|lead| *lead == at(1)));
    census.take_in(&round(&[], [(1, answer("a", 3, &OURS)), (9, answer("a", 3, &OURS))]));
    assert_eq!(shards(&census), "a1b2c3");
}
