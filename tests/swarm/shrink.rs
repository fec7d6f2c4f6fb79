//! Shrinks a world with a finding to the features that the finding needs.
//!
//! A feature goes if the world without it shows a finding of the same kind. Timing decides about some findings, so a feature may stay that
//! is not needed. But the world that is reported has always shown the finding.

use std::time::{Duration, Instant};

use crate::swarm::finding::Finding;
use crate::swarm::run::{Length, run};
use crate::swarm::world::{Feature, World};

/// Prints `finding`, shrinks its world, and returns the text for the failure.
pub(crate) fn report(world: &World, mut finding: Finding) -> String {
    println!("seed {}, {finding}\n{}\nshrinking …", world.seed, world.command());
    let (began, kind, first) = (Instant::now(), finding.kind, finding.round);
    let least = shrink(world.clone(), |smaller| {
        let time = TRIAL.min(PATIENCE.checked_sub(began.elapsed())?);
        let (_, findings) = run(smaller, Length::UntilItFails { first, time });
        Some(findings.into_iter().find(|again| again.kind == kind).map(|again| finding = again).is_some())
    });
    format!("seed {}, {finding}\nthe seed's world: {world}\nenough for it: {least}\n{}", world.seed, least.command())
}

/// Takes features away while the world still `fails`, many at a time first. `fails` gives `None` when the time is over.
fn shrink(mut world: World, mut fails: impl FnMut(&World) -> Option<bool>) -> World {
    for size in [4, 1] {
        let features: Vec<Feature> = world.features().collect();
        for some in features.chunks(size) {
            let smaller = some.iter().fold(world.clone(), |smaller, feature| smaller.without(*feature));
            if smaller != world {
                match fails(&smaller) {
                    Some(true) => world = smaller,
                    Some(false) => {}
                    None => return world,
                }
            }
        }
    }
    world
}

/// How long a smaller world has to show the finding.
const TRIAL: Duration = Duration::from_secs(10);
const PATIENCE: Duration = Duration::from_secs(180);

#[test]
fn a_world_shrinks_to_the_features_that_its_finding_needs() {
    let world = World::named(7, "Cluster,Valkey,SeveralWefts,Forced,Teams,Watches,Scripts,OddBytes,Cut,MoveByKeys,Flush");
    let needed = [Feature::Watches, Feature::With(crate::swarm::world::Event::MoveByKeys)];
    let least = shrink(world, |world| Some(needed.iter().all(|feature| world.has(*feature))));
    assert_eq!(least.to_string(), "Cluster,Watches,MoveByKeys");
}
