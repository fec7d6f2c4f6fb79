//! Divides the jobs of a held group into its transaction and its portions, which have no key in common with that.

use std::cell::Cell;
use std::rc::Rc;

use smallvec::SmallVec;
use weft_routing::order::components::{Components, Contents};
use weft_routing::route::{Place, Routed};
use weft_txn::part::{self, Parts};

use crate::session::schedule::job::Job;

pub(super) struct Layout<'a> {
    /// The numbers of the jobs that commit as one transaction.
    pub(super) staged: Vec<usize>,
    /// Those of the other jobs, in their order.
    pub(super) portions: Vec<Portion<'a>>,
}

/// What a job does at one participant.
pub(super) struct Portion<'a> {
    /// The number of the job.
    pub(super) job: usize,
    pub(super) place: Place,
    pub(super) commands: SmallVec<&'a Routed, 1>,
    /// Their positions among the job's commands, if the job has several participants.
    pub(super) positions: Option<Box<[usize]>>,
    /// The first job that common keys connect it with, if any of those is a script. A script that fails ends its chain, so each such
    /// component has its own.
    pub(super) component: Option<usize>,
    /// The script that all clients share can run it.
    pub(super) is_plain: bool,
    /// It is not in flight, and will not be sent.
    pub(super) has_ended: Cell<bool>,
}

impl<'a> Layout<'a> {
    pub(super) fn of(jobs: &'a [Rc<Job>]) -> Self {
        // Plain commands of one participant need not be told apart, because all of them run together.
        let components = jobs.iter().any(|job| !job.profile.is_plain).then(|| {
            let mut components = Components::with_capacity(jobs.len());
            for job in jobs {
                components.add(&job.profile);
            }
            components
        });
        let mut layout = Self { staged: Vec::new(), portions: Vec::with_capacity(jobs.len()) };
        for (number, job) in jobs.iter().enumerate().filter(|(_, job)| !job.profile.is_message()) {
            let root_if = |contents| components.as_ref().filter(|all| all.contents(number).contains(contents)).map(|all| all.root(number));
            if root_if(Contents::TRANSACTION).is_some() {
                layout.staged.push(number);
                continue;
            }
            let component = root_if(Contents::SCRIPT);
            let mut push = |place, commands, positions| {
                let is_plain = component.is_none() && job.conditions.is_empty();
                layout.portions.push(Portion { job: number, place, commands, positions, component, is_plain, has_ended: Cell::new(false) });
            };
            if let Some(place) = job.profile.unit_kind.place() {
                push(place, job.sent_commands(), None);
                continue;
            }
            let mut commands = Vec::from_iter(job.commands().enumerate());
            commands.sort_by_key(|(_, command)| command.place);
            for part in commands.chunk_by(|(_, one), (_, next)| one.place == next.place) {
                let positions = part.iter().map(|(position, _)| *position).collect();
                push(part[0].1.place, part.iter().map(|(_, command)| *command).collect(), Some(positions));
            }
        }
        layout
    }
}

/// The transaction of the `staged` ones among `jobs`.
pub(super) fn parts(jobs: &[Rc<Job>], staged: &[usize]) -> Parts {
    let staged = staged.iter().map(|number| &*jobs[*number]);
    part::divide_if(staged.clone().flat_map(Job::commands).cloned().collect(), staged.flat_map(|job| &job.conditions).cloned())
}
