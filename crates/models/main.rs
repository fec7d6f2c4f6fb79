//! A model check of the state machines themselves: every schedule of small worlds, and a mutant for each rule that looks fussy.
//!
//! Each participant models the scripts' semantics over one key, which every transaction writes. A step may be executed and answered at any
//! time after it was sent. A sender may give up waiting. Then the step is executed later, or never, and its sender does not hear of it. If
//! the sender sends the step again meanwhile, the first one becomes a duplicate. A crash needs no action of its own. It is a schedule in
//! which no message of a process is delivered any more, and every prefix of a schedule is checked.
//!
//! A transaction may [hold](weft_txn::hold) its keys before anything is prepared. Its locks then exist without a record, any resolver may take
//! them away, and prepare requires them. The model leaves out the order in which locks are requested. It also leaves out a hold that is
//! executed after its sender gave up, which leaves a lock until another transaction meets it.
//!
//! Worlds that differ only in the numbering of participants or resolvers are explored once ([`symmetry`]). The largest worlds of these
//! tests have some 42,000 such states. `make model` explores larger ones to their end, in which more happens together:
//!
//! | participants | transactions | resolvers | losses | time passes | states |
//! |---|---|---|---|---|---|
//! | 3 | 1 | 2 | 1 | | 79,698 |
//! | 2 | 2 | 1 | 1 | yes | 411,237 |
//! | 2 | 2 | 2 | 1 | | 473,795 |
//! | 3 | 2 | 2 | | | 1,170,410 |
//! | 3 | 2 | 2 | 1 | | 23,872,059 |
//!
//! All but the last take a minute or two together. The last takes a quarter of an hour or more.
//!
//! This model checks these invariants of the protocol:
//!
//! - 1: a transaction is applied everywhere or nowhere. Where a record was lost, that is the final state, unless the transaction is
//!   reported as torn.
//! - 2: it is applied once.
//! - 3, for exclusive locks.
//! - 6, as far as locks go. Records are deleted by age, which no test here waits for.
//! - 7, for the outcome. Replies are not in the model.
//!
//! [`isolation`] checks 4 and 5: what plain commands see and do, and watched keys.

#![expect(clippy::unwrap_used, clippy::panic, reason = "tests")]

mod invariants;
mod isolation;
mod key_order;
mod pipeline;
mod script_group;
mod shard;
mod switch;
mod symmetry;
mod world;

use stateright::DiscoveryClassification::Counterexample;
use stateright::{Checker, HasDiscoveries, Model, Property};
use world::{Act, Told, World};

/// A world to explore.
#[derive(Clone, Debug)]
struct Spec {
    participants: usize,
    transactions: usize,
    /// How many resolvers may be started.
    resolvers: usize,
    /// How often a sender may give up waiting.
    losses: usize,
    /// Whether time passes, so that prepares are refused and records deleted for their age.
    ages: bool,
    /// How often a prepared participant may lose everything. Without resolvers, also how often a committed one may lose its record.
    wipes: usize,
    /// How often a participant may be replaced by its replica, which has what it had at some earlier moment.
    failovers: usize,
    /// Whether the participant that is replaced may first lose its replica, and go on answering.
    partitions: bool,
    /// Whether any record or lock may be evicted, at any moment and however often.
    evicts: bool,
    /// Whether a prepared participant loses only its record and keeps its lock.
    lone_locks: bool,
    /// Whether transactions after the first prepare in order, and wait for locks.
    ordered: bool,
    /// Whether one request has all of these prepares.
    bundled: bool,
    /// Whether the first participant prepares before the others, and clients may lose their patience.
    suspect: bool,
    /// How many participants are anchors. With 0, each record names all participants.
    anchors: usize,
    /// Whether resolvers use only the record that they met first. This shows that any one record is enough for the verdict.
    first_record_only: bool,
    /// Whether batches run natively. A lost part is then prepared again before it is applied again.
    native: bool,
    /// How many transactions, counted from the first, hold their keys before anything is prepared.
    held: usize,
    mutant: Option<Mutant>,
}

/// A rule that is left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mutant {
    /// A prepare that timed out counts as a no.
    AbortOnTimeout,
    /// fence turns prepared into aborted.
    FenceAbortsPrepared,
    /// Resolvers delete the records that they have committed.
    ResolverForgets,
    /// The coordinator forgets as soon as one participant has committed.
    ForgetBeforeAllCommits,
    /// fence leaves no tombstone.
    ResolveWithoutFencing,
    /// prepare does not check the transaction's age.
    NoAgeCheck,
    /// A locked participant counts as prepared.
    CommitWhenAnyPrepared,
    /// prepare does not check locks.
    NoLockCheck,
    /// abort deletes committed records.
    AbortDeletesCommitted,
    /// commit runs the batch again.
    CommitNotIdempotent,
    /// Committed records vanish.
    CommittedExpires,
    /// A prepare that timed out is sent again.
    PrepareResent,
    /// Tombstones vanish.
    TombstonesEvicted,
    /// A fence's answer is believed at any time, however late it comes.
    OldFenceBelieved,
    /// Anchors are prepared together with the others.
    AnchorsFirst,
    /// A participant without a record is applied to again, even if a commit to it went unanswered.
    ReapplyAfterLostCommit,
    /// prepare does not require the lock that its transaction holds.
    HoldTakenForGranted,
    /// A vote counts before the replica has it.
    VoteUnreplicated,
    /// A vote counts without a silent replica, whatever the voters have heard.
    SilentReplicaGivenUp,
    /// Only coordinators need evidence for that.
    ResolverNeedsNoEvidence,
    /// It is evidence that the voters heard from the primary before its replica fell silent.
    OldEvidence,
    /// Records are forgotten before the replicas have the commits.
    ForgetUnreplicated,
}

const SMALL: Spec = Spec {
    participants: 2,
    transactions: 1,
    resolvers: 1,
    losses: 1,
    ages: false,
    wipes: 0,
    failovers: 0,
    partitions: false,
    evicts: false,
    lone_locks: false,
    ordered: false,
    bundled: false,
    suspect: false,
    anchors: 0,
    first_record_only: false,
    native: false,
    held: 0,
    mutant: None,
};

impl Spec {
    /// Whether the participant `at` is an anchor. Anchors come last.
    fn is_anchor(&self, at: usize) -> bool {
        at + self.anchors >= self.participants
    }
}

impl Model for Spec {
    type State = World;
    type Action = Act;

    fn init_states(&self) -> Vec<World> {
        vec![World::new(self)]
    }

    fn actions(&self, world: &World, actions: &mut Vec<Act>) {
        world.possible(self, actions);
    }

    fn next_state(&self, world: &World, act: Act) -> Option<World> {
        let mut next = world.clone();
        next.perform(self, act);
        Some(next.in_order(!self.ordered && !self.suspect && self.anchors == 0))
    }

    fn properties(&self) -> Vec<Property<Self>> {
        if self.evicts {
            return vec![
                Property::always("no old value is left or comes back after the reply", |_: &Self, world: &World| world.is_fresh()),
                Property::sometimes("a client is answered", |_: &Self, world: &World| world.told.contains(&Told::Committed)),
            ];
        }
        vec![
            Property::always("invariant 1: a transaction is applied everywhere or nowhere", |spec: &Self, world: &World| {
                spec.wipes > 0 || world.agrees()
            }),
            Property::always("invariant 2: it is applied at most once", |_: &Self, world: &World| world.applied_once()),
            Property::always("invariant 3: every lock belongs to one prepared record", |spec: &Self, world: &World| {
                spec.wipes > 0 || if spec.held > 0 { world.records_have_locks() } else { world.locks_are_owned() }
            }),
            Property::always("what is held is as it was when its transaction commits", |_: &Self, world: &World| {
                world.shards.iter().all(|shard| !shard.overtaken)
            }),
            Property::always("the lock set names all who hold locks", |_: &Self, world: &World| world.lock_sets_name_owners()),
            Property::always("what was lost is made good in the end, or reported as torn", |spec: &Self, world: &World| {
                spec.failovers > 0 || world.torn || !world.is_quiet() || world.is_whole()
            }),
            Property::sometimes("what was lost is made good", |spec: &Self, world: &World| spec.wipes == 0 || world.is_repaired()),
            Property::sometimes("a transaction commits without a failed replica", |spec: &Self, world: &World| {
                !spec.partitions || world.has_committed_unprotected()
            }),
            // A part that is applied again comes after transactions that found its key unlocked meanwhile.
            Property::always("all participants see one order", |spec: &Self, world: &World| spec.wipes > 0 || world.is_serial()),
            Property::always("invariant 7: what a client is told is what happened", |spec: &Self, world: &World| {
                if spec.failovers > 0 { world.has_what_was_told() } else { world.told_the_truth() }
            }),
            Property::always("nothing is torn where nothing was lost", |spec: &Self, world: &World| spec.wipes > 0 || !world.torn),
            Property::always("invariant 6: whoever is heard out leaves no lock", |spec: &Self, world: &World| {
                // A lock without a record stays until another transaction meets it. So does one that a failover brings back.
                spec.lone_locks || spec.failovers > 0 || !world.is_quiet() || world.is_clean()
            }),
        ]
    }
}

/// Explores the whole world and requires every property. Depth first, because that keeps few worlds in memory besides the fingerprints of
/// all.
fn must_hold(spec: Spec) {
    let checker = spec.clone().checker().spawn_dfs().join();
    println!("{} states: {spec:?}", checker.unique_state_count());
    checker.assert_properties();
}

/// Finds a schedule that breaks a property.
fn must_break(spec: Spec, mutant: Mutant) {
    let spec = Spec { mutant: Some(mutant), ..spec };
    let checker = spec.checker().finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
    let is_broken = |name: &&str| matches!(checker.discovery_classification(name), Counterexample);
    let broken: Vec<_> = checker.discoveries().into_keys().filter(is_broken).collect();
    println!("{mutant:?}: {} states, {broken:?}", checker.unique_state_count());
    assert!(!broken.is_empty(), "{mutant:?} goes unnoticed in {} states", checker.unique_state_count());
}

#[test]
fn two_transactions_collide_at_two_participants() {
    must_hold(Spec { transactions: 2, ..SMALL });
}

#[test]
fn two_transactions_collide_and_the_second_waits_in_order() {
    must_hold(Spec { transactions: 2, ordered: true, resolvers: 0, ..SMALL });
}

#[test]
fn two_resolvers_and_the_coordinator_finish_one_transaction() {
    must_hold(Spec { resolvers: 2, losses: 2, ..SMALL });
}

#[test]
fn two_resolvers_at_three_participants() {
    must_hold(Spec { participants: 3, resolvers: 2, losses: 0, ..SMALL });
}

#[test]
fn two_transactions_at_three_participants() {
    must_hold(Spec { participants: 3, transactions: 2, resolvers: 1, losses: 0, ..SMALL });
}

#[test]
fn a_suspect_participant_prepares_first_and_ordered_prepares_share_a_request() {
    must_hold(Spec { participants: 3, suspect: true, ..SMALL });
    must_hold(Spec { transactions: 2, ordered: true, bundled: true, ..SMALL });
}

/// A resolver needs only records that name themselves and the anchors, whichever participant it begins at.
#[test]
fn the_last_participants_are_anchors() {
    let one = Spec { participants: 3, anchors: 1, ..SMALL };
    must_hold(one.clone());
    must_hold(Spec { wipes: 1, resolvers: 0, ..one.clone() });
    for first_record_only in [false, true] {
        must_hold(Spec { anchors: 2, first_record_only, ..one.clone() });
    }
    must_break(Spec { first_record_only: true, ..one }, Mutant::AnchorsFirst);
}

#[test]
fn records_grow_old() {
    must_hold(Spec { resolvers: 1, losses: 2, ages: true, ..SMALL });
}

/// The coordinator dies while it holds keys, or a resolver takes it for dead. The resolver takes its locks away, and its prepares come too
/// late.
#[test]
fn a_transaction_holds_its_keys_first() {
    must_hold(Spec { held: 1, resolvers: 2, losses: 0, ..SMALL });
    must_hold(Spec { held: 2, transactions: 2, losses: 0, ..SMALL });
}

#[test]
fn a_prepared_participant_loses_everything() {
    must_hold(Spec { wipes: 1, resolvers: 2, ..SMALL });
    must_hold(Spec { participants: 3, wipes: 1, ..SMALL });
}

/// A part that is applied again meets the lock of another transaction.
#[test]
fn a_prepared_participant_loses_everything_and_another_comes_first() {
    must_hold(Spec { transactions: 2, wipes: 1, resolvers: 0, losses: 0, ..SMALL });
}

/// reapply never applies these batches. A lost part is prepared again and committed.
#[test]
fn what_ran_natively_is_prepared_again() {
    must_hold(Spec { wipes: 1, native: true, ..SMALL });
    must_hold(Spec { wipes: 1, native: true, resolvers: 0, losses: 3, ..SMALL });
}

#[test]
fn a_prepared_participant_loses_its_record_and_keeps_its_lock() {
    must_hold(Spec { wipes: 1, lone_locks: true, resolvers: 2, losses: 0, ..SMALL });
}

#[test]
fn a_committed_participant_loses_its_record() {
    must_hold(Spec { wipes: 1, resolvers: 0, losses: 3, ..SMALL });
}

/// A vote waits for the replica, and a commit does not. What a failover takes back to *prepared*, a resolver commits again.
#[test]
fn a_failover_takes_a_transaction_whole_or_not_at_all() {
    let lagging = Spec { failovers: 1, ..SMALL };
    must_hold(Spec { resolvers: 2, losses: 0, failovers: 2, ..lagging.clone() });
    must_hold(lagging.clone());
    must_break(Spec { losses: 0, ..lagging.clone() }, Mutant::VoteUnreplicated);
    must_break(Spec { losses: 0, ..lagging }, Mutant::ForgetUnreplicated);
}

/// To a proxy, a replica that has failed looks like one that a partition hides. Only the voters tell the two apart.
#[test]
fn a_partition_tears_nothing() {
    let cut = Spec { failovers: 1, partitions: true, losses: 0, ..SMALL };
    must_hold(cut.clone());
    must_hold(Spec { resolvers: 0, losses: 1, ..cut.clone() });
    for mutant in [Mutant::SilentReplicaGivenUp, Mutant::ResolverNeedsNoEvidence, Mutant::OldEvidence] {
        must_break(cut.clone(), mutant);
    }
}

#[test]
fn a_cache_evicts_any_key_at_any_moment() {
    let cache = Spec { evicts: true, ..SMALL };
    must_hold(cache.clone());
    must_hold(Spec { transactions: 2, resolvers: 0, losses: 0, ..cache });
}

/// Larger worlds, in which everything happens together. `make model` runs them.
mod larger_worlds {
    use super::*;

    #[test]
    #[ignore = "minutes"]
    fn two_transactions_and_two_resolvers_at_two_participants() {
        must_hold(Spec { transactions: 2, resolvers: 2, ..SMALL });
    }

    #[test]
    #[ignore = "minutes"]
    fn two_transactions_and_two_resolvers_at_three_participants() {
        must_hold(Spec { participants: 3, transactions: 2, resolvers: 2, losses: 0, ..SMALL });
    }

    #[test]
    #[ignore = "minutes"]
    fn two_resolvers_and_a_loss_at_three_participants() {
        must_hold(Spec { participants: 3, resolvers: 2, ..SMALL });
    }

    #[test]
    #[ignore = "minutes"]
    fn the_last_participants_are_anchors() {
        let one = Spec { participants: 3, anchors: 1, losses: 0, ..SMALL };
        for first_record_only in [false, true] {
            must_hold(Spec { resolvers: 2, first_record_only, ..one.clone() });
            must_hold(Spec { transactions: 2, first_record_only, ..one.clone() });
        }
        must_hold(Spec { transactions: 2, ordered: true, resolvers: 0, ..one });
    }

    #[test]
    #[ignore = "minutes"]
    fn two_transactions_grow_old() {
        must_hold(Spec { transactions: 2, resolvers: 1, ages: true, ..SMALL });
    }

    #[test]
    #[ignore = "minutes"]
    fn one_of_two_transactions_holds_its_keys_first() {
        must_hold(Spec { held: 1, resolvers: 2, ..SMALL });
        must_hold(Spec { held: 1, transactions: 2, ..SMALL });
    }

    #[test]
    #[ignore = "a quarter of an hour and more"]
    fn two_transactions_two_resolvers_and_a_loss_at_three_participants() {
        must_hold(Spec { participants: 3, transactions: 2, resolvers: 2, ..SMALL });
    }
}

#[test]
fn each_rule_is_needed() {
    use Mutant::*;
    let two = Spec { transactions: 2, ..SMALL };
    let old = Spec { losses: 2, ages: true, ..SMALL };
    for (mutant, spec) in [
        (AbortOnTimeout, SMALL),
        (FenceAbortsPrepared, SMALL),
        (ResolverForgets, Spec { resolvers: 2, ..SMALL }),
        (ForgetBeforeAllCommits, SMALL),
        (ResolveWithoutFencing, SMALL),
        (NoAgeCheck, old.clone()),
        (CommitWhenAnyPrepared, two.clone()),
        (NoLockCheck, two.clone()),
        (AbortDeletesCommitted, Spec { wipes: 1, resolvers: 2, losses: 0, ..SMALL }),
        (CommitNotIdempotent, SMALL),
        (CommittedExpires, SMALL),
        (PrepareResent, two),
        (TombstonesEvicted, SMALL),
        (OldFenceBelieved, old),
        (ReapplyAfterLostCommit, Spec { wipes: 1, resolvers: 0, ..SMALL }),
        (HoldTakenForGranted, Spec { participants: 1, held: 1, transactions: 2, losses: 0, ..SMALL }),
    ] {
        must_break(spec, mutant);
    }
}

/// The coordinator may die after any step. A resolver that starts at any participant then finishes its transaction.
#[test]
fn a_crash_after_any_step_leaves_all_or_nothing() {
    let spec = Spec { participants: 3, resolvers: usize::MAX, ..SMALL };
    for home in 0..spec.participants {
        for steps in 0.. {
            let mut world = World::new(&spec);
            let alive = (0..steps).all(|_| world.deliver_next(&spec));
            world.crash();
            while let Some(prepared) = world.prepared_from(home) {
                world.perform(&spec, Act::Resolve(0, prepared));
                while world.deliver_next(&spec) {}
            }
            assert!(world.agrees() && world.applied_once() && world.locks_are_owned() && world.told_the_truth(), "{world:?}");
            if !alive {
                break;
            }
        }
    }
}

/// A record is lost after any step, its lock stays, and the coordinator dies. A resolver that meets the lock takes it away. If no
/// participant had applied the transaction, it is never applied.
#[test]
fn a_lock_without_a_record_goes_when_it_is_met() {
    let spec = Spec { participants: 3, resolvers: usize::MAX, ..SMALL };
    for home in 0..spec.participants {
        for steps in 0.. {
            let mut world = World::new(&spec);
            if !(0..steps).all(|_| world.deliver_next(&spec)) {
                break;
            }
            world.crash();
            if world.prepared_from(home) != Some(home) {
                continue;
            }
            let undecided = !world.is_applied();
            world.perform(&spec, Act::LoseRecord(0, home));
            world.perform(&spec, Act::Resolve(0, home));
            while world.deliver_next(&spec) {}
            assert!(world.locks_are_owned(), "{world:?}");
            while let Some(prepared) = world.prepared_from(home) {
                world.perform(&spec, Act::Resolve(0, prepared));
                while world.deliver_next(&spec) {}
            }
            assert!(world.locks_are_owned() && world.applied_once() && world.is_applied() != undecided, "{world:?}");
        }
    }
}
