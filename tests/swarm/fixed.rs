//! The worlds that every run of all tests has.

use super::finding::Kind;
use super::must_hold;
use super::run::{self, Length};
use super::tally::{Count, Tally};
use super::world::World;
use crate::support;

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
fn an_unhealthy_shard_holds_up_no_bystander() {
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
fn the_scripts_of_a_worker_keep_their_order_while_their_slot_moves() {
    let tally = must_hold(&World::named(1, "Seekers,Cluster,Delay,MoveByKeys"), Length::Usual);
    assert!(tally.ways["lasting_baton"] > 0, "no chain follows another\n{tally}");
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
    for features in ["Splits,ShardRestarted", "Splits,Cluster,Cut"] {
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
    for features in ["Delay", "Cluster,Delay", "OrderNone"] {
        tally.add(must_hold(&World::named(1, &format!("InFlight,SeveralWefts,{features}")), Length::Usual));
    }
    assert!(tally.of(Count::Heard) > 0, "no message is judged\n{tally}");
}

/// Checks the test itself: it finds requests that pass each other.
#[test]
fn a_weft_that_keeps_less_order_is_noticed() {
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

#[track_caller]
fn must_be_unexplained(features: &str) {
    let (_, findings) = run::run(&World::named(1, features), Length::UntilItFails { first: 0, time: 15 * support::PATIENCE });
    assert!(!findings.is_empty(), "nothing is found");
    for finding in findings {
        println!("{finding}");
        assert_eq!(finding.kind, Kind::Unexplained);
    }
}

/// Their worlds have little in common.
const SEEDS: [u64; 4] = [304, 307, 309, 316];

const DEATHS: &str = "Histories,SeveralWefts,Forced,Roving,Delay,Cut,WeftKilled,WeftDies,WeftPaused,ShardRestarted,ShardPaused,Flush";
