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
//! | a request on healthy, unlocked keys succeeds promptly, whatever else is unhealthy | [`bystanders`] |
//! | a request on keys of its own at a healthy shard gets one Redis's reply, whatever is pipelined beside it | [`fates`] |
//! | more clients at once than a pool has room for are all served | [`herds`] |
//! | a script that finds its keys in data that others change never gives up | [`seekers`] |
//! | unproven scripts of one connection keep their order, with many in flight | [`workers`] |
//! | the reply to a split write tells the truth about its parts | [`splits`] |
//! | every request is answered within its time-outs | [`stage`] |
//! | the writes of a client that closes without waiting apply | [`leavers`] |
//! | weft stays within its memory, and no assertion fires | [`rig`] |
//! | no lock outlasts a round, and none of weft's keys outlasts the world | [`rig`] |
//! | a move of a slot or a shard can finish, and so can a backup and a migration | [`events`] |
//! | a restored backup is one instant of the order | [`histories`] |
//!
//! A seed repeats the world, the programs and the choice of events, but not the timing of threads. So a repetition runs until it fails.
//!
//! To test the checks themselves, worlds with `wait_replicas: 0` or too weak a `pipeline_order` must fail. The swarm has these limits:
//!
//! - It allows the documented differences in `tests/swarm/orders/limits.rs`. A flush that is over 4 s late is
//!   not among them, so it can cause a finding.
//! - It may give up the search for one program in a hundred, and allows 25 s beyond the timeouts for a busy machine.
//! - Where a failover can lose writes, it judges only cross-shard transactions, because Redis itself loses plain writes there.
//! - Worlds with lagging replicas have no Sentinel and no older weft, and their frozen primaries never wake.
//! - A partition begins while every shard is protected. After a lossless failover, the next event waits until
//!   each weft has reached each primary.
//! - It does not judge the queues in a backup, or a backup that overlaps a flush.
//!
//! `make soak` also fails if some way of `weft_ways_total` was never taken. `WEFT_WITH=Partition,Elections` selects worlds by their
//! features. `WEFT_PROGRAM` and `WEFT_EARLIER` name other builds for this release and the previous one.

mod bystanders;
mod events;
mod fates;
mod finding;
#[cfg(feature = "all-tests")]
mod fixed;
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
mod workers;
mod world;

use std::time::{Duration, Instant};

use run::Length;
use tally::Tally;
use world::{Feature, World};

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

fn minutes() -> Duration {
    Duration::from_secs_f64(60.0 * setting("WEFT_MINUTES").unwrap_or(1.0))
}

/// The value of an environment variable; `None` if it is missing or empty.
fn setting<T: std::str::FromStr>(name: &str) -> Option<T> {
    let text = std::env::var(name).ok().filter(|text| !text.is_empty())?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name} cannot be {text}")))
}
