//! The long run: the worlds of one seed after the other.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::swarm::finding::{Finding, Kind};
use crate::swarm::run::{Length, run};
use crate::swarm::shrink;
use crate::swarm::tally::{Count, Tally};
use crate::swarm::world::{Feature, World};

/// Runs worlds from the seed `first` on for `time`, so many `at_once`. It ends at the first finding, unless it `goes_on`. It skips
/// those that lack a `wanted` feature.
pub(crate) fn soak(first: u64, wanted: &[Feature], time: Duration, at_once: usize, goes_on: bool) {
    let (began, next) = (Instant::now(), AtomicU64::new(first));
    let (tally, found) = (Mutex::new(Tally::default()), Mutex::new(Vec::<(World, Finding)>::new()));
    let work = || {
        while began.elapsed() < time && (goes_on || found.lock().unwrap().is_empty()) {
            let (world, since) = (World::of(next.fetch_add(1, Ordering::Relaxed)), Instant::now());
            if !wanted.iter().all(|feature| world.has(*feature)) {
                continue;
            }
            let (mut own, findings) = run(&world, Length::Usual);
            let (took, operations) = (since.elapsed(), own.of(Count::Operations));
            println!("{:4} s  seed {}, {took:.1?}, {operations} operations: {world}", began.elapsed().as_secs(), world.seed);
            if let Some(finding) = findings.into_iter().next() {
                if goes_on || finding.kind == Kind::Rig {
                    println!("seed {}, {finding}\n{}\n", world.seed, world.command());
                }
                match finding.kind {
                    Kind::Rig => own.count(Count::Abandoned, 1),
                    _ => found.lock().unwrap().push((world, finding)),
                }
            }
            let mut tally = tally.lock().unwrap();
            let new: Vec<_> = own.ways.iter().filter(|(way, count)| **count > 0 && tally.ways.get(*way) < Some(&1)).collect();
            if !new.is_empty() {
                println!("        ways taken for the first time: {new:?}");
            }
            tally.add(own);
        }
    };
    std::thread::scope(|scope| (0..at_once).for_each(|_| drop(scope.spawn(work))));
    let (tally, mut found) = (tally.into_inner().unwrap(), found.into_inner().unwrap());
    println!("{tally}");
    if !goes_on && !found.is_empty() {
        let (world, finding) = found.swap_remove(0);
        panic!("{}", shrink::report(&world, finding));
    }
    assert!(found.is_empty(), "\n{}", grouped(&found));
    assert!(tally.of(Count::Worlds) > 0, "no world has run");
    tally.must_have_judged();
    // Another program may have no counters. A choice of worlds does not take all ways.
    if std::env::var_os("WEFT_PROGRAM").is_none() && wanted.is_empty() {
        let untaken: Vec<_> = tally.ways.iter().filter(|(_, count)| **count == 0).map(|(way, _)| way).collect();
        assert!(!tally.ways.is_empty() && untaken.is_empty(), "these ways were never taken: {untaken:?}");
    }
}

/// A line for each title, with the seeds that have shown it.
fn grouped(found: &[(World, Finding)]) -> String {
    let mut seeds: BTreeMap<String, Vec<u64>> = BTreeMap::new();
    found.iter().for_each(|(world, finding)| seeds.entry(finding.title()).or_default().push(world.seed));
    seeds.iter().map(|(title, seeds)| format!("{title}, seeds {seeds:?}\n")).collect()
}
