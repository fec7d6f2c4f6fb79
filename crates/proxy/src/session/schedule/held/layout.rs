//! Divides the jobs of a held group into its transaction and its chains, which have no key in common.

use std::cell::Cell;
use std::rc::Rc;

use foldhash::HashMap;
use smallvec::SmallVec;
use weft_routing::order::components::{Components, Contents};
use weft_routing::route::Place;
use weft_txn::part::{self, Parts};

use super::results::Portion;
use crate::execute::script::chain::Chained;
use crate::session::schedule::job::Job;

#[derive(Default)]
pub(super) struct Layout<'a> {
    /// The jobs of the transaction.
    pub(super) staged: Vec<Portion>,
    /// In the order of their first jobs, so that few replies have to wait in memory for earlier ones.
    pub(super) chains: Vec<Chain<'a>>,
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
    /// No link is in flight, or will be sent.
    pub(super) has_ended: Cell<bool>,
}

impl<'a> Layout<'a> {
    pub(super) fn of(jobs: &'a [Rc<Job>]) -> Self {
        // Plain commands of one participant need not be told apart, because all of them share a chain.
        let components = jobs.iter().any(|job| !job.profile.is_plain).then(|| {
            let mut components = Components::with_capacity(jobs.len());
            for job in jobs {
                components.add(&job.profile);
            }
            components
        });
        let mut layout = Self::default();
        let mut indices = HashMap::default();
        for (number, job) in jobs.iter().enumerate().filter(|(_, job)| !job.profile.is_message()) {
            let root_if = |contents| components.as_ref().filter(|all| all.contents(number).contains(contents)).map(|all| all.root(number));
            let whole = Portion { job: number, positions: (0..job.commands().count()).collect() };
            if root_if(Contents::TRANSACTION).is_some() {
                layout.staged.push(whole);
                continue;
            }
            let component = root_if(Contents::SCRIPT);
            let mut push = |place, link, portion| {
                let index = *indices.entry(ChainName { place, component }).or_insert(layout.chains.len());
                if index == layout.chains.len() {
                    layout.chains.push(Chain { place, links: Vec::new(), portions: SmallVec::new(), has_ended: Cell::new(false) });
                }
                layout.chains[index].links.push(link);
                layout.chains[index].portions.push(portion);
            };
            match job.profile.unit_kind.place() {
                Some(place) => push(place, job.link_of(job.commands().cloned()), whole),
                None => {
                    for (place, part) in part::divide(job.commands().cloned().collect()) {
                        let (positions, commands): (_, Vec<_>) = part.commands.into_iter().unzip();
                        push(place, job.link_of(commands), Portion { job: number, positions });
                    }
                }
            }
        }
        layout
    }
}

impl Chain<'_> {
    /// Keeps only the links of the first `count` jobs.
    pub(super) fn truncate(&mut self, count: usize) {
        let kept = self.portions.partition_point(|portion| portion.job < count);
        self.links.truncate(kept);
        self.portions.truncate(kept);
    }
}

/// The transaction of the `staged` ones among `jobs`.
pub(super) fn parts<'a>(jobs: &[Rc<Job>], staged: impl Iterator<Item = &'a Portion> + Clone) -> Parts {
    let staged = staged.map(|portion| &*jobs[portion.job]);
    part::divide_if(staged.clone().flat_map(Job::commands).cloned().collect(), staged.flat_map(|job| &job.conditions).cloned())
}
