//! The swarm: one seeded test that draws its own set-up, clients and faults (Groce et al., "Swarm Testing", ISSTA 2012).
//!
//! A seed draws a [`world`]: a set of features, most of them off. A feature that is on occurs often, so rare combinations get their turn. A
//! [`rig`] runs the world's servers and wefts. In each round clients work, and [`events`] happen between their steps.
//!
//! | what must hold | what checks it |
//! |---|---|
//! | some order on a plain server explains every reply and the final data | [`orders`] for short programs, [`histories`] for long ones |
//! | that order keeps what `pipeline_order` promises | [`orders`] |
//! | no partition, and no failover that loses writes, tears a transaction | [`marks`] |
//! | a request on healthy, unlocked keys succeeds promptly, whatever else is ill | [`bystanders`] |
//! | a request on keys of its own at a healthy shard gets one Redis's reply, whatever is pipelined beside it | [`fates`] |
//! | more clients at once than a pool has room for are all served | [`herds`] |
//! | a script that finds its keys in data that others change never gives up | [`seekers`] |
//! | the reply to a split write tells the truth about its parts | [`splits`] |
//! | every request is answered within its time-outs | [`stage`] |
//! | the writes of a client that closes without waiting apply | [`leavers`] |
//! | weft stays within its memory, and no assertion fires | [`rig`] |
//! | no lock outlasts a round, and none of weft's keys outlasts the world | [`rig`] |
//! | a move of a slot or a shard can finish, and so can a backup and a migration | [`events`] |
//! | a restored backup is one instant of the order | [`histories`] |
//!
//! A seed repeats the world, the programs and the choice of events, but not the timing of threads. So a repetition runs until it fails.

mod bystanders;
mod events;
mod fates;
mod finding;
mod herds;
mod histories;
mod leavers;
mod marks;
mod orders;
mod rig;
mod run;
mod seekers;
mod shrink;
mod soak;
mod splits;
mod stage;
mod tally;
mod told;
mod world;

use std::time::{Duration, Instant};

use crate::support;
use finding::Kind;
use run::Length;
use tally::{Count, Tally};
use world::{Feature, World};

#[test]
fn the_worlds_of_some_seeds_hold() {
    let mut tally = Tally::default();
    SEEDS.into_iter().for_each(|seed| tally.add(must_hold(&World::of(seed), Length::Usual)));
    tally.must_have_judged();
}

#[test]
fn histories_over_static_shards_hold_whatever_dies() {
    let tally = must_hold(&World::named(1, &format!("{DEATHS},Reshard")), Length::Thorough);
    assert!(tally.has_each_operation(), "some kind of operation never succeeds\n{tally}");
}

#[test]
fn histories_over_a_cluster_hold_whatever_dies() {
    let tally = must_hold(&World::named(2, &format!("{DEATHS},Cluster,MoveByKeys")), Length::Thorough);
    assert!(tally.has_each_operation(), "some kind of operation never succeeds\n{tally}");
}

#[test]
fn transactions_over_static_shards_stay_whole_when_failovers_lose_writes() {
    let tally = must_hold(&World::named(1, "SeveralWefts,Forced,WeftKilled,LossyFailover"), Length::Usual);
    assert!(tally.of(Count::AcrossShards) >= 20, "hardly any transaction succeeds\n{tally}");
}

#[test]
fn transactions_over_a_cluster_stay_whole_when_failovers_lose_writes() {
    let tally = must_hold(&World::named(2, "Cluster,SeveralWefts,LossyFailover"), Length::Usual);
    assert!(tally.of(Count::AcrossShards) >= 20, "hardly any transaction succeeds\n{tally}");
}

#[test]
fn transactions_stay_whole_when_a_primary_is_cut_off_and_replaced() {
    for features in ["Elections,SeveralWefts,Partition", "Cluster,Elections,SeveralWefts,Partition"] {
        let tally = must_hold(&World::named(145, features), Length::Thorough);
        assert!(tally.of(Count::Elections) > 0, "no replica is elected\n{tally}");
    }
}

#[test]
fn wefts_follow_the_forced_failovers_of_newer_servers() {
    for server in ["Redis8", "Valkey"] {
        let tally = must_hold(&World::named(1, &format!("{server},Cluster,Replicas,Transactions,Failover")), Length::Thorough);
        assert!(tally.of(Count::ForcedFailovers) > 0, "no failover is forced\n{tally}");
    }
}

#[test]
fn an_ill_shard_holds_up_no_bystander() {
    let tally = must_hold(&World::named(26, "SeveralWefts,Partition,Outage"), Length::Usual);
    assert!(tally.of(Count::Prompt) > 0, "no bystander is judged\n{tally}");
}

#[test]
fn each_request_of_a_pipeline_has_its_own_fate() {
    for (seed, features) in [(1, "Fates"), (2, "Fates,Cluster")] {
        let tally = must_hold(&World::named(seed, features), Length::Usual);
        assert!(tally.of(Count::OwnFates) >= 100, "hardly any request is judged\n{tally}");
    }
}

#[test]
fn herds_that_exceed_each_pool_are_served() {
    for features in ["Stampedes,OneWorker,Transactions", "Stampedes,Cluster,Transactions,Watches,ShardPaused"] {
        let tally = must_hold(&World::named(1, features), Length::Usual);
        assert!(tally.of(Count::InHerds) > 0, "no herd is served\n{tally}");
    }
}

#[test]
fn scripts_find_their_keys_in_data_that_others_change() {
    for features in ["Seekers,SeveralWefts", "Seekers,Cluster,SeveralWefts,Excerpts,WeftKilled,ScriptFlush"] {
        let tally = must_hold(&World::named(1, features), Length::Usual);
        assert!(tally.of(Count::AcrossShards) >= 20, "hardly any script succeeds\n{tally}");
    }
}

#[test]
fn the_writes_of_clients_that_leave_apply() {
    for features in ["EarlyClose,SeveralWefts,Roving,WeftStopped", "EarlyClose,Cluster,SeveralWefts,Delay,MoveByKeys"] {
        let tally = must_hold(&World::named(1, features), Length::Usual);
        assert!(tally.of(Count::Operations) > 2 * tally.of(Count::Unknown), "hardly any write succeeds\n{tally}");
    }
}

#[test]
fn the_replies_to_split_writes_are_true() {
    for features in ["Splits,ShardRestarted", "Splits,Cluster,OrderAll,Cut"] {
        let tally = must_hold(&World::named(1, features), Length::Usual);
        assert!(tally.of(Count::AcrossShards) > 0, "no write succeeds\n{tally}");
    }
}

#[test]
fn a_backup_is_one_instant_of_a_history() {
    let tally = must_hold(&World::named(1, "Histories,SeveralWefts,WeftKilled,Backup"), Length::Usual);
    assert!(tally.of(Count::Restored) > 0, "no backup is judged\n{tally}");
}

#[test]
fn a_history_goes_through_a_migration_without_an_error() {
    must_hold(&World::named(1, "Histories,SeveralWefts,Migration"), Length::Usual);
}

#[test]
fn pipelines_keep_the_order_of_each_setting() {
    let mut tally = Tally::default();
    for features in ["Delay", "OrderAll,Cluster,Delay", "OrderNone"] {
        tally.add(must_hold(&World::named(1, &format!("InFlight,SeveralWefts,{features}")), Length::Usual));
    }
    assert!(tally.of(Count::Heard) > 0, "no message is judged\n{tally}");
}

/// Checks the test itself: it finds requests that pass each other.
#[test]
fn a_weft_that_keeps_less_order_is_noticed() {
    must_be_unexplained("Disorder,InFlight,SeveralWefts,Delay,OrderAll");
    must_be_unexplained("Disorder,InFlight,SeveralWefts,Delay");
}

/// Checks the test itself: its failovers lose what weft does not wait for.
#[test]
fn a_weft_that_waits_for_no_replica_is_noticed() {
    must_be_unexplained("NoWait,SeveralWefts,LossyFailover");
}

/// Checks the test itself: with weaker isolation, it finds replies that no order explains.
#[test]
fn relaxed_isolation_is_noticed() {
    must_be_unexplained("Relaxed,SeveralWefts,Histories,Delay");
}

/// Repeats the world of `WEFT_SEED`, or only its `WEFT_FEATURES`, until it fails or `WEFT_MINUTES` are over.
#[test]
#[ignore = "a failure prints the command that runs it"]
fn again() {
    let seed = setting("WEFT_SEED").expect("WEFT_SEED names the world");
    let world = setting::<String>("WEFT_FEATURES").map_or_else(|| World::of(seed), |names| World::named(seed, &names));
    let (began, time) = (Instant::now(), minutes());
    while began.elapsed() < time {
        let tally = must_hold(&world, Length::Usual);
        println!("{tally}");
        tally.must_have_judged();
    }
}

/// `make soak`: runs the worlds of new seeds for `WEFT_MINUTES`, or only those that have all features of `WEFT_WITH`.
#[test]
#[ignore = "it runs for minutes: make soak MINUTES=n"]
fn soak() {
    let first = setting("WEFT_SEED").unwrap_or_else(|| fastrand::u64(..1_000_000_000));
    let wanted: Vec<_> = setting::<String>("WEFT_WITH").iter().flat_map(|names| names.split(',').map(Feature::named)).collect();
    soak::soak(first, &wanted, minutes(), setting("WEFT_WORLDS").unwrap_or(1), setting("WEFT_GO_ON").unwrap_or(0) > 0);
}

/// Runs `world` once. After a finding it shrinks the world, and fails.
#[track_caller]
fn must_hold(world: &World, length: Length) -> Tally {
    let (tally, findings) = run::run(world, length);
    if let Some(finding) = findings.into_iter().next() {
        panic!("{}", shrink::report(world, finding));
    }
    tally
}

#[track_caller]
fn must_be_unexplained(features: &str) {
    let (_, findings) = run::run(&World::named(1, features), Length::UntilItFails { first: 0, time: 15 * support::PATIENCE });
    assert!(!findings.is_empty(), "nothing is found");
    for finding in findings {
        println!("{finding}");
        assert_eq!(finding.kind, Kind::Unexplained);
    }
}

fn minutes() -> Duration {
    Duration::from_secs_f64(60.0 * setting("WEFT_MINUTES").unwrap_or(1.0))
}

/// The value of an environment variable; `None` if it is missing or empty.
fn setting<T: std::str::FromStr>(name: &str) -> Option<T> {
    let text = std::env::var(name).ok().filter(|text| !text.is_empty())?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name} cannot be {text}")))
}

/// Their worlds have little in common.
const SEEDS: [u64; 4] = [304, 307, 309, 316];

const DEATHS: &str = "Histories,SeveralWefts,Forced,Roving,Delay,Cut,WeftKilled,WeftDies,WeftPaused,ShardRestarted,ShardPaused,Flush";
