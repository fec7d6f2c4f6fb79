//! The last agent optimisation: one node of a cluster commits its share of a large group without preparing it.
//!
//! In a cluster, each slot of a [group](crate::txn::group) has locks and a record of its own. A node spends many times
//! more on these than on the commands. But when all other participants are prepared, the last prepare decides the transaction, and commit
//! may follow it at once. So the slots of one node become a single participant, which is asked last. One script checks all of them as
//! prepare does, and runs their commands. It takes no lock, and writes one committed record.
//!
//! | what happens | then |
//! |---|---|
//! | a slot has a lock or a door, moves, or is elsewhere | a definite no: the others abort, and the members go on without the group |
//! | the request or its reply is lost | a fence finds the record or leaves a tombstone, as after any prepare |
//! | the coordinator dies | a resolver of any version does the same; the other records name the slot of this one |
//! | the slots move apart afterwards | nothing: no step is left to do there |
//!
//! This takes a third round trip, so it pays only for many slots. A node whose replicas are waited for is no last agent: its writes would
//! be visible before replicas have the decision.

use std::rc::Rc;

use super::{ParticipantDriver, Role, unreachable};
use crate::metrics::Counter;
use crate::route::Site;
use crate::txn::plan::Facts;
use crate::txn::policy::Policy;
use crate::txn::protocol::part::Parts;
use crate::txn::protocol::{Batch, Command, KeyLock, Kind, Refusal, Script, State, Step, Terms, bundle, prepare};
use crate::txn::shards::Shards;
use crate::txn::state::Event;
use crate::upstream::UpstreamError;

/// The node that is to be the last agent of `parts`, if any. It is that of the last command, so that the nodes take turns.
pub(in crate::txn) fn choose(shards: &Shards, parts: &Parts) -> Option<Site> {
    let (last, _) = parts.iter().max_by_key(|(_, part)| part.commands.last().map(|(position, _)| *position))?;
    let slots = parts.keys().filter(|place| place.site() == last.site() && place.slot.is_some()).count();
    let pays = shards.abilities().allow_bundles() && Policy::has_last_agent(slots);
    (pays && !shards.confirms_at(&*shards.upstreams.primary(last.shard)?)).then_some(last.site())
}

/// The slots of a node that commit in one step.
pub(in crate::txn) struct LastAgent {
    site: Site,
    /// Their keys. The participant's own batch has the commands of all.
    slots: Vec<Batch>,
}

impl ParticipantDriver {
    /// The last agent that carries out the `slots` at `site`. Its own batch is what its record holds: all commands, and no lock.
    pub(in crate::txn) fn last_agent(site: Site, mut slots: Vec<Batch>) -> Option<Self> {
        // SETs of different slots cannot be staged as one MSET.
        let apart = |command: Command| if command.kind == Kind::Set { Command { kind: Kind::Plain, ..command } } else { command };
        let mut commands = Vec::with_capacity(slots.iter().map(|slot| slot.commands.len()).sum());
        commands.extend(slots.iter_mut().flat_map(|slot| slot.commands.drain(..)).map(apart));
        let batch = Batch { participant: slots.first()?.participant.clone(), keys: Vec::new(), commands };
        assert!(!batch.is_native(), "a last agent runs its commands in a script");
        Some(Self::planned(batch, Role::LastAgent(Box::new(LastAgent { site, slots })), Facts::default()))
    }

    /// The keys of its part; those of all slots if it is a last agent.
    pub(in crate::txn) fn keys(&self) -> impl Iterator<Item = &KeyLock> {
        let slots = if let Role::LastAgent(agent) = &self.role { &agent.slots[..] } else { &[] };
        self.batch.keys.iter().chain(slots.iter().flat_map(|slot| &slot.keys))
    }

    /// Whether its prepare commits it.
    pub(in crate::txn) fn is_last_agent(&self) -> bool {
        self.agent_of().is_some()
    }

    /// The site whose slots it carries out, if it is a last agent.
    pub(in crate::txn) fn agent_of(&self) -> Option<Site> {
        if let Role::LastAgent(agent) = &self.role { Some(agent.site) } else { None }
    }

    /// Prepare and commit in one step.
    pub(super) async fn decide(&self, shards: &Shards, terms: &Terms, at: usize, agent: &LastAgent) -> Result<Event, Event> {
        let target = shards.target(&self.batch.participant, None).ok_or_else(|| unreachable(at, Step::Prepare))?;
        self.reached.replace(Some(Rc::clone(target.node())));
        let request = bundle::decide(terms, &agent.slots, &self.batch, &self.run_id(shards));
        let result = target.eval(terms.proto, Script::Decide, &request).await;
        self.run.replace(target.run());
        match result {
            Ok(reply) if reply != bundle::IN_THE_WAY && !bundle::has_not_run(Script::Decide, &reply) => match prepare::answer(&reply) {
                Ok(prepare::Answer::Found(state @ State::Committed(_))) => {
                    shards.counts.count(Counter::CommitWithPrepare);
                    Ok(Event::Prepare(at, prepare::Answer::Found(state.restored(&self.batch.commands))))
                }
                _ => Err(Event::Lost(at, Step::Prepare)),
            },
            Err(UpstreamError::MaybeApplied) => Err(Event::Lost(at, Step::Prepare)),
            // Each member finds the reason when it finally runs alone.
            Ok(_) | Err(UpstreamError::NotSent) => Err(Event::Refused(at, Step::Prepare, Refusal::moving())),
        }
    }
}
