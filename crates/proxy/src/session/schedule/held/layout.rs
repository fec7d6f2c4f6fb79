//! Divides the jobs of a held group into its transaction, its chains and its snapshot, which have no key in common.

use std::collections::BTreeMap;
use std::rc::Rc;

use foldhash::HashMap;
use smallvec::SmallVec;
use weft_routing::order::components::{Components, Contents};
use weft_routing::route::Place;
use weft_routing::slot_map::{ShardId, SlotMap};
use weft_settings::ways::Optimization;
use weft_txn::part::{self, Parts};

use super::results::Portion;
use crate::execute::script::chain::Chained;
use crate::session::schedule::job::Job;

#[derive(Default)]
pub(super) struct Layout<'a> {
    /// The jobs of the transaction.
    pub(super) staged: Vec<Portion>,
    pub(super) shards: BTreeMap<ShardId, ShardChains<'a>>,
    /// The reads of the snapshot, which take no locks.
    pub(super) unlocked: Vec<Portion>,
    /// How many of the client's commands are in the chains, with MULTI and EXEC.
    pub(super) chained_commands: u64,
}

/// How a group treats the reads that share no key with its writes and scripts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Reads {
    Locked,
    /// They form a snapshot, if that saves enough to pay for its round trip.
    Unlocked,
}

/// The chains of one shard, which share a hold.
#[derive(Default)]
pub(super) struct ShardChains<'a> {
    /// In the order of their first jobs, so that few replies have to wait in memory for earlier ones.
    pub(super) chains: Vec<Chain<'a>>,
    indices: HashMap<ChainName, usize>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct ChainName {
    place: Place,
    /// A script that fails ends its chain, so each component with scripts has its own.
    component: Option<usize>,
}

pub(super) struct Chain<'a> {
    pub(super) place: Place,
    pub(super) links: Vec<Chained<'a>>,
    /// For each link.
    pub(super) portions: SmallVec<Portion, 1>,
}

impl<'a> Layout<'a> {
    pub(super) fn of(jobs: &'a [Rc<Job>], map: &SlotMap, reads: Reads) -> Self {
        let mut components = Components::with_capacity(jobs.len());
        for job in jobs {
            components.add(&job.profile);
        }
        let is_independent_read = |number| !components.contents(number).intersects(Contents::WRITE | Contents::SCRIPT);
        let independent_reads = || (0..jobs.len()).filter(|number| is_independent_read(*number)).map(|number| &*jobs[number]);
        let pays = have_many_participants(independent_reads()) && 2 * independent_reads().count() >= jobs.len();
        let has_snapshot = reads == Reads::Unlocked && Optimization::UnlockedReads.is_taken(pays);
        let mut layout = Self::default();
        for (number, job) in jobs.iter().enumerate().filter(|(_, job)| !job.profile.is_message()) {
            let contents = components.contents(number);
            let whole = Portion { job: number, positions: (0..job.commands().count()).collect() };
            if contents.contains(Contents::TRANSACTION) {
                layout.staged.push(whole);
            } else if has_snapshot && is_independent_read(number) {
                layout.unlocked.push(whole);
            } else {
                let component = contents.contains(Contents::SCRIPT).then(|| components.root(number));
                layout.add_to_chains(job, whole, component, map);
            }
        }
        layout
    }

    fn add_to_chains(&mut self, job: &'a Job, whole: Portion, component: Option<usize>, map: &SlotMap) {
        self.chained_commands += if job.is_exec { whole.positions.len() as u64 + 2 } else { 1 };
        let mut push = |place: Place, link, portion| {
            self.shards.entry(place.followed(map).shard).or_default().push(ChainName { place, component }, link, portion);
        };
        match (job.profile.unit_kind.place(), &job.call) {
            (Some(place), Some(call)) => push(place, Chained::Script(call), whole),
            (Some(place), None) => push(place, job.link_of(job.commands().cloned().collect()), whole),
            (None, _) => {
                for (place, part) in part::divide(job.commands().cloned().collect()) {
                    let (positions, commands) = part.commands.into_iter().unzip();
                    push(place, job.link_of(commands), Portion { job: whole.job, positions });
                }
            }
        }
    }
}

impl<'a> ShardChains<'a> {
    /// All that their hold must cover.
    pub(super) fn parts(&self) -> Parts {
        let mut parts = Parts::new();
        for chain in &self.chains {
            let part = parts.entry(chain.place).or_default();
            part.commands.reserve(chain.links.len());
            for link in chain.links.iter().map(Chained::link) {
                part.commands.extend(link.commands().iter().cloned().enumerate());
                part.conditions.extend_from_slice(link.conditions());
            }
        }
        parts
    }

    fn push(&mut self, name: ChainName, link: Chained<'a>, portion: Portion) {
        let index = *self.indices.entry(name).or_insert(self.chains.len());
        if index == self.chains.len() {
            self.chains.push(Chain { place: name.place, links: Vec::with_capacity(1), portions: SmallVec::new() });
        }
        self.chains[index].links.push(link);
        self.chains[index].portions.push(portion);
    }
}

fn have_many_participants<'a>(reads: impl Iterator<Item = &'a Job>) -> bool {
    let mut participants = Vec::with_capacity(SNAPSHOT_PARTICIPANTS_MIN);
    for place in reads.flat_map(Job::places) {
        if !participants.contains(&place) {
            participants.push(place);
        }
        if participants.len() == SNAPSHOT_PARTICIPANTS_MIN {
            return true;
        }
    }
    false
}

/// Locks cost much for each participant, and little for each further key there. At fewer participants, they take about as much CPU time as
/// a snapshot, and one round trip less.
const SNAPSHOT_PARTICIPANTS_MIN: usize = 8;
