//! Divides the jobs of a held group into its transaction and its chains, which have no key in common.

use std::collections::BTreeMap;
use std::rc::Rc;

use weft_shards::route::Place;
use weft_shards::topology::{ShardId, SlotMap};
use weft_txn::chain::Link;
use weft_txn::part::{self, Parts};

use super::results::Portion;
use crate::execute::script::chain::Chained;
use crate::session::schedule::components::{Components, Contents};
use crate::session::schedule::job::Job;

#[derive(Default)]
pub(super) struct Layout<'a> {
    /// The jobs of the transaction.
    pub(super) staged: Vec<Portion>,
    pub(super) shards: BTreeMap<ShardId, ShardChains<'a>>,
    /// How many of the client's commands are in the chains, with MULTI and EXEC.
    pub(super) chained_commands: u64,
}

/// The chains of one shard, which share a hold.
#[derive(Default)]
pub(super) struct ShardChains<'a>(BTreeMap<ChainName, Chain<'a>>);

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ChainName {
    place: Place,
    /// A script that fails ends its chain, so each component with scripts has its own.
    component: Option<usize>,
}

#[derive(Default)]
pub(super) struct Chain<'a> {
    pub(super) links: Vec<Chained<'a>>,
    /// For each link.
    pub(super) portions: Vec<Portion>,
}

impl<'a> Layout<'a> {
    pub(super) fn of(jobs: &'a [Rc<Job>], map: &SlotMap) -> Self {
        let mut components = Components::default();
        for job in jobs {
            components.add(&job.profile);
        }
        let mut layout = Self::default();
        for (number, job) in jobs.iter().enumerate() {
            let contents = components.contents(number);
            if contents.contains(Contents::TRANSACTION) {
                layout.staged.push(Portion { job: number, positions: (0..job.commands().count()).collect() });
                continue;
            }
            layout.chained_commands += if job.is_exec { job.commands().count() as u64 + 2 } else { 1 };
            let component = contents.contains(Contents::SCRIPT).then(|| components.root(number));
            for (place, part) in part::divide(job.commands().cloned().collect()) {
                let (positions, commands) = part.commands.into_iter().unzip();
                let shard = layout.shards.entry(place.followed(map).shard).or_default();
                let chain = shard.0.entry(ChainName { place, component }).or_default();
                chain.links.push(job.link_of(commands));
                chain.portions.push(Portion { job: number, positions });
            }
        }
        layout
    }
}

impl<'a> ShardChains<'a> {
    /// By their first jobs, so that few replies have to wait in memory for earlier ones.
    pub(super) fn in_order(&self) -> Vec<&Chain<'a>> {
        let mut chains = Vec::from_iter(self.0.values());
        chains.sort_unstable_by_key(|chain| chain.portions[0].job);
        chains
    }

    /// All that their hold must cover.
    pub(super) fn parts(&self) -> Parts {
        let links = || self.0.values().flat_map(|chain| &chain.links).map(Chained::link);
        part::divide_if(links().flat_map(Link::commands).cloned().collect(), links().flat_map(Link::conditions).cloned())
    }
}
