//! Runs a group of jobs in their order, over several participants, by two-phase locking (protocol §7).
//!
//! The group first holds all of its keys. No other client can then see in which order its jobs run, so only those with a common key need
//! one. The group is not atomic: each shard runs its chains and releases its keys by itself, and no record is written for them.
//!
//! Writes over several participants must be atomic. They commit as one transaction, with the jobs that share their keys. That goes first,
//! because a refusal releases its locks. Nothing of the group is applied then, and it can start again in smaller parts.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::time::Instant;

use bytes::Bytes;
use foldhash::HashMap;
use futures::future::{join, join_all};
use tokio::time::timeout;

use super::job::{Job, Stage, key_id};
use super::plan::Span;
use super::unit::{Unit, counter, may_be_applied, set_apart};
use crate::clients::budget::Claim;
use crate::metrics::Counter;
use crate::route::{Place, Routed};
use crate::session::executor::Executor;
use crate::session::script::call::{Chained, FirstRun};
use crate::topology::ShardId;
use crate::txn::chain::{self, Form, Link};
use crate::txn::hold::Hold;
use crate::txn::{ExecError, Executed, TxnId, lock_time, part};

/// Runs `jobs`. Those that it leaves unanswered have changed nothing.
pub(super) async fn run(executor: &Executor, jobs: &[Rc<Job>], claim: &Rc<Claim>) {
    let (context, begun) = (&executor.context, Instant::now());
    if jobs.iter().all(|job| !job.writes && job.call.is_none()) {
        let unit = Unit::new(executor, jobs, claim, true);
        unit.supervise(Box::pin(snapshot(&unit))).await;
    }
    if jobs[0].stage.get() == Stage::Running && context.engine.shards.may_lock(jobs.iter().flat_map(|job| job.places())) {
        let group = Group { unit: Unit::new(executor, jobs, claim, false), gathered: jobs.iter().map(|job| Gathered::of(job)).collect() };
        group.unit.supervise(Box::pin(context.writing(&mut { jobs }, async |_| group.run().await))).await;
    }
    if jobs[0].stage.get() == Stage::Running {
        context.contention.note_failure(jobs.len(), begun.elapsed(), Instant::now());
    }
}

/// Reads of one moment are in any order, and mostly need no locks.
async fn snapshot(unit: &Unit<'_>) {
    let reads = Vec::from_iter(unit.jobs.iter().flat_map(|job| job.commands()).cloned());
    match unit.executor.context.engine.snapshots.try_read(reads, unit.executor.proto).await.transpose() {
        // A server might have refused to queue that command, and discarded its transaction.
        Some(Ok(replies)) if unit.jobs.iter().any(|job| job.is_exec) && replies.iter().any(|reply| reply.starts_with(b"-")) => {}
        Some(replies) => unit.conclude(replies),
        None => {}
    }
}

struct Group<'a> {
    unit: Unit<'a>,
    /// For each job.
    gathered: Vec<RefCell<Gathered>>,
}

/// What the participants of a job have answered so far.
#[derive(Default)]
struct Gathered {
    replies: Vec<Bytes>,
    missing: usize,
    error: Option<ExecError>,
    messages: Vec<[Bytes; 3]>,
    strayed: Option<(Routed, FirstRun)>,
}

impl Gathered {
    fn of(job: &Job) -> RefCell<Self> {
        let missing = job.commands().count();
        RefCell::new(Self { replies: vec![Bytes::new(); missing], missing, ..Self::default() })
    }
}

/// Links at one participant. Each belongs to the job with a number, and has the commands at some positions of that.
#[derive(Default)]
struct Chain<'a> {
    links: Vec<Chained<'a>>,
    owners: Vec<(usize, Vec<usize>)>,
}

/// The chains of one shard, by participant and by the component of their scripts.
type Chains<'a> = BTreeMap<(Place, Option<usize>), Chain<'a>>;

impl<'a> Group<'a> {
    async fn run(&self) {
        let (jobs, context) = (self.unit.jobs, &self.unit.executor.context);
        let (staged, shards) = self.divide();
        let commands = Vec::from_iter(staged.iter().flat_map(|number| staged_commands(&jobs[*number])));
        let sets = shards.values().map(|chains| chains.values().flat_map(|chain| &chain.links).flat_map(|one| one.link().commands()));
        let sets = Vec::from_iter(sets.map(Vec::from_iter).chain((!staged.is_empty()).then(|| commands.iter().collect())));
        self.find_popular_keys();
        let Some(mut holds) = context.engine.hold_each(&sets).await else { return };
        if !lock_time().is_zero() {
            context.contention.note_wait(Instant::now());
        }
        context.counts.count(Counter::WayHeldPipeline);
        let mut commit = pin!(self.commit(holds.split_off(shards.len()).pop(), &staged, commands));
        // The other jobs need not wait for a shard that has failed under the transaction.
        let early = timeout(context.config.transactions.lease, &mut commit).await;
        if let Ok(Err(error)) = &early {
            if !matches!(error, ExecError::LockWait) {
                set_apart(jobs);
            }
            return drop(join_all(holds.into_iter().map(Hold::release)).await);
        }
        let late = async {
            if early.is_err()
                && let Err(error) = commit.await
            {
                staged.iter().for_each(|number| jobs[*number].fail(&error, &context.upstreams));
            }
        };
        let shards = shards.values().zip(holds).map(async |(chains, hold)| {
            join_all(chains.values().map(|chain| self.run_chain(chain, hold.tid()))).await;
            hold.release().await;
        });
        join(late, join_all(shards)).await;
        self.publish().await;
    }

    /// The jobs for the transaction, and the chains of the others.
    fn divide(&self) -> (Vec<usize>, BTreeMap<ShardId, Chains<'a>>) {
        let (jobs, map, proto) = (self.unit.jobs, self.unit.executor.context.upstreams.map(), self.unit.executor.proto);
        let components = components(jobs);
        let (mut is_staged, mut has_script) = (vec![false; jobs.len()], vec![false; jobs.len()]);
        for (job, component) in jobs.iter().zip(&components) {
            is_staged[*component] |= match job.profile.span {
                Span::Scattered => job.writes && !job.commands().all(|command| part::reply_survives_lua(command, proto)),
                span => matches!(span, Span::Transaction(_) | Span::Native(_)),
            };
            has_script[*component] |= job.call.is_some();
        }
        let (staged, chained): (Vec<usize>, Vec<usize>) = (0..jobs.len()).partition(|number| is_staged[components[*number]]);
        let mut shards: BTreeMap<ShardId, Chains<'a>> = BTreeMap::new();
        for number in chained {
            for (place, part) in part::divide(jobs[number].commands().cloned().collect()) {
                // A script that fails ends its chain, so those with other keys have their own.
                let name = (place, Some(components[number]).filter(|component| has_script[*component]));
                let chain = shards.entry(place.followed(&map).shard).or_default().entry(name).or_default();
                let (positions, commands) = part.commands.into_iter().unzip();
                chain
                    .links
                    .push(jobs[number].call.as_ref().map_or_else(|| Chained::Commands(Link::of_commands(commands)), Chained::Script));
                chain.owners.push((number, positions));
            }
        }
        (staged, shards)
    }

    /// Notes which keys others have locked. The questions travel ahead of the group's own locks.
    fn find_popular_keys(&self) {
        let context = Rc::clone(&self.unit.executor.context);
        if !context.contention.is_recent(Instant::now()) {
            return;
        }
        let map = context.upstreams.map();
        let ask =
            |command: &Routed| (Vec::from_iter(command.key_names().map(|name| key_id(&map, name))), context.engine.is_locked(command));
        let asked = Vec::from_iter(self.unit.jobs.iter().flat_map(|job| job.commands()).map(ask));
        // The group must not keep its locks for the answer of a silent shard.
        tokio::task::spawn_local(async move {
            for (keys, is_locked) in asked {
                if is_locked.await {
                    context.contention.note_locked(&keys, Instant::now());
                }
            }
        });
    }

    /// Commits the `staged` jobs. An error says that nothing was applied.
    async fn commit(&self, hold: Option<Hold>, staged: &[usize], commands: Vec<Routed>) -> Result<(), ExecError> {
        let (Some(hold), Unit { executor, jobs, .. }, begun) = (hold, &self.unit, Instant::now()) else { return Ok(()) };
        let mut replies = match Box::pin(hold.exec(commands, None, executor.proto, None)).await {
            Ok(Some(Executed::Replies(replies))) => replies.into_iter(),
            Ok(Some(Executed::WatchBroken) | None) => return Err(ExecError::LockWait),
            Err(error) if !may_be_applied(&error) => return Err(error),
            Err(error) => {
                staged.iter().for_each(|number| jobs[*number].fail(&error, &executor.context.upstreams));
                return Ok(());
            }
        };
        // The coordinator has counted one transaction.
        let counted = staged.iter().find(|number| matches!(jobs[**number].profile.span, Span::Transaction(_)));
        for number in staged {
            let (job, mut gathered) = (&jobs[*number], self.gathered[*number].borrow_mut());
            let count = job.call.as_ref().map_or(gathered.missing, |call| call.link.commands().len());
            gathered.replies = replies.by_ref().take(count).collect();
            match job.call.as_ref().map(|call| call.read(executor, &gathered.replies, begun)) {
                Some(Ok((reply, messages))) => (gathered.replies, gathered.messages) = (vec![reply], messages),
                Some(Err(strayed)) => gathered.strayed = Some(*strayed),
                None => {}
            }
            self.conclude(job, &mut gathered, Some(number) != counted);
        }
        Ok(())
    }

    async fn run_chain(&self, chain: &Chain<'_>, holder: TxnId) {
        let (mut next, mut form) = (0, Form::Digest);
        while next < chain.links.len() {
            let count = if form == Form::Bare { 1 } else { chain::reach(chain.links[next..].iter().map(Chained::link)) };
            let result = self.unit.executor.advance(&chain.links[next..next + count], Some(holder), form).await;
            let mut gather = |change: &mut dyn FnMut(&mut Gathered, &[usize])| {
                let (number, positions) = &chain.owners[next];
                let mut gathered = self.gathered[*number].borrow_mut();
                change(&mut gathered, positions);
                (gathered.missing, next) = (gathered.missing - positions.len(), next + 1);
                if gathered.missing == 0 {
                    self.conclude(&self.unit.jobs[*number], &mut gathered, true);
                }
            };
            match result {
                Ok(mut ran) => {
                    for (replies, mut messages) in ran.replies.into_iter().zip(ran.messages) {
                        gather(&mut |gathered, positions| {
                            positions.iter().zip(&replies).for_each(|(at, reply)| gathered.replies[*at] = reply.clone());
                            gathered.messages.append(&mut messages);
                        });
                    }
                    if ran.strayed.is_some() {
                        gather(&mut |gathered, _| gathered.strayed = ran.strayed.take());
                    }
                }
                // The server may refuse one link only, or only the MULTI around them.
                Err(ExecError::Refused(_)) if form != Form::Bare => form = Form::Bare,
                Err(error) => (0..count).for_each(|_| gather(&mut |gathered, _| gathered.error = Some(error.clone()))),
            }
        }
    }

    /// Answers `job`, which has run everywhere, unless [`publish`](Self::publish) has to.
    fn conclude(&self, job: &Job, gathered: &mut Gathered, counts: bool) {
        let context = &self.unit.executor.context;
        if let Some(error) = &gathered.error {
            job.fail(error, &context.upstreams);
        } else if gathered.messages.is_empty() && gathered.strayed.is_none() {
            counter(job).filter(|_| counts).into_iter().for_each(|counter| context.counts.count(counter));
            job.answer(&mut gathered.replies.drain(..));
        }
    }

    /// Publishes the scripts' messages in their order, and answers these scripts.
    async fn publish(&self) {
        let Unit { executor, jobs, .. } = &self.unit;
        let mut gathered = Vec::from_iter(self.gathered.iter().map(RefCell::take));
        let messages = gathered.iter_mut().flat_map(|gathered| gathered.messages.drain(..)).collect();
        executor.context.pass_on(messages, executor.caller.as_deref()).await;
        for (job, Gathered { replies, strayed, .. }) in jobs.iter().zip(gathered).filter(|(job, _)| job.stage.get() == Stage::Running) {
            match strayed {
                // The sandbox has stopped it although it kept to its keys, and later jobs have passed it.
                Some((script, run)) => self.unit.deliver(job, Box::pin(executor.script_after(script, Some(run))).await),
                None => job.answer(&mut replies.into_iter()),
            }
        }
    }
}

/// What a record keeps of `job`.
fn staged_commands(job: &Job) -> Vec<Routed> {
    job.call.as_ref().map_or_else(|| job.commands().cloned().collect(), |call| call.by_text())
}

/// For each job, the number of one that stands for all that common keys connect with it.
fn components(jobs: &[Rc<Job>]) -> Vec<usize> {
    let (mut parents, mut users) = (Vec::from_iter(0..jobs.len()), HashMap::<u64, usize>::default());
    let root = |parents: &[usize], mut at: usize| {
        while parents[at] != at {
            at = parents[at];
        }
        at
    };
    for (number, job) in jobs.iter().enumerate() {
        for key in &job.profile.keys {
            let (own, other) = (root(&parents, number), root(&parents, *users.entry(*key).or_insert(number)));
            parents[own.max(other)] = own.min(other);
        }
    }
    (0..jobs.len()).map(|number| root(&parents, number)).collect()
}
