//! Requests that wait to hold the same key share one hold and one commit (protocol §9). They form [groups](crate::group) as transactions do.
//!
//! The group holds the keys of all members, and runs their work in the order of arrival. All members are waiting when it takes its locks,
//! and none is answered before it has committed or released them. So that order agrees with real time.
//!
//! No member fails for a reason of another one, unless their common commit has an unknown outcome:
//!
//! | The group finds | Then |
//! |---|---|
//! | that another latch of a member is taken | that member waits for it in another group, and in the end for all of its latches |
//! | that members are unfit, such as slow scripts | they run alone, and the others try again |
//! | the same in a later try | the order decides which are unfit, so those at all such positions run alone between the others, and no other request comes between the parts |
//! | that it has no room for all members any more | the later ones follow as a part of their own |
//! | that its members take too much together, that one owner keeps a lock for long, or any other error with nothing applied | it tries again in four parts, down to single members |
//! | an unhealthy shard | each member goes on alone |
//!
//! A member that is alone runs in its own task, with its own limits, and gets its own error.

use std::collections::VecDeque;
use std::pin::pin;
use std::rc::Rc;

use bytes::Bytes;
use tokio::time::{Instant, timeout_at};
use weft_redis::resp::Proto;
use weft_routing::route::Place;

use super::bundles::Bundling;
use super::{Hold, Waiting, batches, locks_by_place};
use crate::group::queue::clients;
use crate::group::queue::{Awaited, Candidate, Group, GroupKey, Member, OpenGroups, Work, add_latches, databases};
use crate::outcome::ExecError;
use crate::protocol::Batch;
use crate::shards::health::Need;
use crate::shards::requesters::for_clients;
use crate::wait::Waits;
use crate::wait::latch::{LatchGuard, LatchRequest};

/// Work that needs a hold of its keys, and can share that with other work of its type.
pub trait HeldWork: 'static {
    /// What it gets from its group.
    type Output;

    /// Its keys at their places, each with whether it may be written.
    fn keys(&self) -> impl Iterator<Item = (Place, Bytes, bool)>;

    /// Whether it consists of several requests, none of which should wait long for the keys of another.
    fn is_several(&self) -> bool;

    /// Whether a group of the `earlier` members has room for it. The answer may change while it waits.
    fn fits_behind<'a>(&self, earlier: impl Iterator<Item = &'a Self>) -> bool;

    /// Runs `members` in their order as one transaction under `hold`, and returns the output of each.
    fn run_together(members: &[&Self], hold: Hold) -> impl Future<Output = Result<Vec<Self::Output>, GroupFailure>>;
}

/// Why a group has no outputs.
pub enum GroupFailure {
    /// The members with these indexes must run alone. Nothing was applied.
    Unfit(Vec<usize>),
    /// The transaction has failed.
    Error(ExecError),
}

/// How work was admitted.
pub enum Turn<T> {
    /// It has its keys, and has to run by itself.
    Alone(Box<Hold>),
    /// Its group has run it.
    InGroup(T),
}

/// The work of a worker that waits for a hold.
pub struct HoldGroups<W: HeldWork> {
    waits: Rc<Waits>,
    open: OpenGroups<Queued<W>>,
}

struct Queued<W> {
    work: Rc<W>,
    places: Vec<Place>,
    /// It joins no further group if one of its latches is taken.
    is_last_join: bool,
    /// An earlier try has found the member at its position unfit.
    is_suspect: bool,
}

/// What a group tells a member.
enum Told<T> {
    /// It is the only member, and gets the latches.
    Latched(LatchGuard),
    /// It has to run without any group.
    Unfit,
    Done(Result<T, ExecError>),
}

type Members<W> = Vec<Member<Queued<W>>>;

impl<W: HeldWork> Work for Queued<W> {
    type Outcome = Told<W::Output>;

    fn places(&self) -> impl ExactSizeIterator<Item = &Place> {
        self.places.iter()
    }

    fn may_follow(&self, earlier: &[Member<Self>]) -> bool {
        self.work.fits_behind(earlier.iter().map(|member| &*member.work.work))
    }
}

impl<W: HeldWork> HoldGroups<W> {
    /// Creates the groups of the worker that owns `waits`.
    pub fn new(waits: Rc<Waits>) -> Rc<Self> {
        Rc::new(Self { waits, open: OpenGroups::new() })
    }

    /// Returns when `work` has a hold of its own, or when a group has run it. If its latches are free, it waits for no other work.
    ///
    /// # Errors
    /// See [`ExecError`]. An error of its group is returned only if the group's commit may have been applied.
    pub async fn admit(self: &Rc<Self>, work: &Rc<W>, proto: Proto) -> Result<Turn<W::Output>, ExecError> {
        let waits = &self.waits;
        let deadline = Instant::now() + waits.shards.config.lock_wait_timeout;
        let batches = batches(&waits.shards, locks_by_place(&waits.shards, work.keys()).await)?;
        let wanted = waits.latches.wanted_by(batches.iter().map(|(place, batch)| (place, &batch.keys[..])));
        let places = batches.iter().map(|(place, _)| place);
        let mut latched = None;
        for join in 1..=JOINS_MAX {
            if waits.shards.is_unhealthy(places.clone(), Need::Votes) {
                break;
            }
            let taken = match waits.latches.try_take(&wanted) {
                Ok(free) => {
                    latched = Some(free);
                    break;
                }
                Err(taken) => taken,
            };
            let key = GroupKey { awaited: Awaited::Latch(taken), places: databases(places.clone()), proto };
            let is_last_join = join == JOINS_MAX;
            let candidate = Candidate {
                work: Queued { work: Rc::clone(work), places: places.clone().copied().collect(), is_last_join, is_suspect: false },
                wanted: wanted.clone(),
                deadline,
                timer: Some(waits.time_latch(&batches[..], taken)),
            };
            let spawn = |key, group| {
                waits.shards.spawn(Rc::clone(self).run_group(key, taken.into(), group));
            };
            match Box::pin(self.open.wait(waits, key, candidate, spawn)).await? {
                Some(Told::Done(output)) => return output.map(Turn::InGroup),
                Some(Told::Latched(given)) => {
                    latched = Some(given);
                    break;
                }
                Some(Told::Unfit) => break,
                None => {}
            }
        }
        let waiting = Waiting { deadline, latched, is_shared: work.is_several() };
        let hold = Box::pin(self.acquire(batches, waiting)).await?;
        Ok(Turn::Alone(Box::new(hold)))
    }

    /// Waits for the `awaited` latch of `group`, and tells each member.
    async fn run_group(self: Rc<Self>, key: GroupKey, awaited: LatchRequest, group: Rc<Group<Queued<W>>>) {
        let latches = &self.waits.latches;
        let mut latched = latches.take(&awaited).await;
        let mut members = self.open.start(&key, &group).await;
        // If calls have several busy keys, these are seldom free at once. Alone, each such member would take a commit of its own.
        let is_blocked = |member: &mut Member<Queued<W>>| member.work.is_last_join && latched.try_add(&member.wanted).is_err();
        let blocked = Vec::from_iter(members.extract_if(.., is_blocked));
        add_latches(&mut members, &mut latched);
        let mut parts = VecDeque::from_iter((!blocked.is_empty()).then_some(blocked));
        let mut kept = latches.take_after(&awaited, pin!(self.attempt(members, latched, &mut parts, false))).await;
        while let Some(members) = parts.pop_front() {
            // A request between two parts would change the data, and with it the positions of the unfit members.
            let has_suspects = members.iter().chain(parts.iter().flatten()).any(|member| member.work.is_suspect);
            let turn = kept.take().filter(|_| has_suspects);
            match self.latch_part(&members, turn).await {
                Some(latched) => kept = latches.take_after(&awaited, pin!(self.attempt(members, latched, &mut parts, true))).await,
                None => tell_unfit(members),
            }
        }
    }

    /// Takes the latches of `members`, one of which their group may have `kept`. Returns `None` at their deadline.
    async fn latch_part(&self, members: &Members<W>, kept: Option<LatchGuard>) -> Option<LatchGuard> {
        let wanted = LatchRequest::union(members.iter().map(|member| &member.wanted));
        if let Some(mut latched) = kept
            && latched.try_add(&wanted).is_ok()
        {
            return Some(latched);
        }
        // These members have had their turn, so they do not queue again behind later groups.
        timeout_at(earliest_deadline(members), self.waits.latches.take_ahead(&wanted)).await.ok()
    }

    /// Runs `members` under one hold. Those that have to try again go before the `later` parts of their group.
    async fn attempt(&self, mut members: Members<W>, latched: LatchGuard, later: &mut VecDeque<Members<W>>, is_retry: bool) {
        if let Some(room) = (1..members.len()).find(|at| !members[*at].work.may_follow(&members[..*at])) {
            later.push_front(members.split_off(room));
        }
        if members.len() <= 1 {
            if let Some(member) = members.pop() {
                member.tell(Told::Latched(latched));
            }
            return;
        }
        if self.waits.shards.is_unhealthy(members.iter().flat_map(|member| &member.work.places), Need::Votes) {
            return tell_unfit(members);
        }
        let result = for_clients(clients(&members), Box::pin(self.run(&members, latched)).as_mut()).await;
        let parts = match result {
            Ok(outputs) => {
                assert_eq!(outputs.len(), members.len(), "each member has its own output");
                for (member, output) in members.into_iter().zip(outputs) {
                    member.tell(Told::Done(Ok(output)));
                }
                return;
            }
            Err(GroupFailure::Error(error)) if error.may_be_applied() => {
                for member in members {
                    member.tell(Told::Done(Err(error.clone())));
                }
                return;
            }
            Err(GroupFailure::Error(_)) => divide(members),
            // The data may decide which call is slow, such as every tenth one. If these left again, others would take their places.
            Err(GroupFailure::Unfit(unfit)) if is_retry => {
                mark_suspects(&mut members, &unfit);
                std::iter::once(members).chain(later.drain(..)).flat_map(isolate_suspects).collect()
            }
            Err(GroupFailure::Unfit(unfit)) => evict(members, &unfit),
        };
        for part in parts.into_iter().rev() {
            later.push_front(part);
        }
    }

    async fn run(&self, members: &Members<W>, latched: LatchGuard) -> Result<Vec<W::Output>, GroupFailure> {
        let shards = &self.waits.shards;
        let works = Vec::from_iter(members.iter().map(|member| &*member.work.work));
        let locks = locks_by_place(shards, works.iter().flat_map(|work| work.keys())).await;
        let batches = batches(shards, locks).map_err(GroupFailure::Error)?;
        let waiting = Waiting { deadline: earliest_deadline(members), latched: Some(latched), is_shared: true };
        let hold = self.acquire(batches, waiting).await.map_err(GroupFailure::Error)?;
        W::run_together(&works, hold).await
    }

    /// Holds the keys of `batches`. A hold for several requests gives up at an unhealthy shard, which may concern only one of them.
    async fn acquire(&self, batches: Rc<[(Place, Batch)]>, waiting: Waiting) -> Result<Hold, ExecError> {
        let is_shared = waiting.is_shared;
        let acquiring = Hold::acquire(&self.waits, Rc::clone(&batches), Bundling::ManySlots, waiting);
        if !is_shared {
            return acquiring.await;
        }
        let acquired = self.waits.shards.unless_unhealthy(batches.iter().map(|(place, _)| place), acquiring).await;
        acquired.unwrap_or(Err(ExecError::LockWait))
    }
}

/// The parts in which `members` try again after an error. If some have reached their deadlines, these leave, and the others stay together.
fn divide<W: HeldWork>(mut members: Members<W>) -> Vec<Members<W>> {
    let now = Instant::now();
    let expired = Vec::from_iter(members.extract_if(.., |member| member.deadline <= now));
    let size = if expired.is_empty() { members.len().div_ceil(PARTS) } else { members.len() };
    tell_unfit(expired);
    let mut parts: Vec<Members<W>> = Vec::new();
    for member in members {
        match parts.last_mut() {
            Some(part) if part.len() < size => part.push(member),
            _ => parts.push(vec![member]),
        }
    }
    parts
}

/// Lets the members with the indexes `unfit` leave, and returns the parts in which the others try again.
///
/// The members that move up to these positions may be unfit too. If there are several, the first part ends at one of them, so that a
/// second failure wastes little.
fn evict<W: HeldWork>(members: Members<W>, unfit: &[usize]) -> Vec<Members<W>> {
    let mut others = Vec::new();
    for (index, member) in members.into_iter().enumerate() {
        if unfit.contains(&index) {
            member.tell(Told::Unfit);
        } else {
            others.push(member);
        }
    }
    mark_suspects(&mut others, unfit);
    // A part of one member would run alone, and show nothing.
    let suspects = Vec::from_iter((1..others.len()).filter(|index| others[*index].work.is_suspect));
    match suspects[..] {
        [first, _, ..] => {
            let rest = others.split_off(first + 1);
            vec![others, rest]
        }
        _ if others.is_empty() => Vec::new(),
        _ => vec![others],
    }
}

fn mark_suspects<W: HeldWork>(members: &mut Members<W>, positions: &[usize]) {
    for (index, member) in members.iter_mut().enumerate() {
        member.work.is_suspect = positions.contains(&index);
    }
}

/// The parts in which `members` try again in the same order. Each suspect is a part of its own.
fn isolate_suspects<W: HeldWork>(members: Members<W>) -> Vec<Members<W>> {
    let mut parts: Vec<Members<W>> = Vec::new();
    for member in members {
        match parts.last_mut() {
            Some(part) if !member.work.is_suspect && !part[0].work.is_suspect => part.push(member),
            _ => parts.push(vec![member]),
        }
    }
    parts
}

fn tell_unfit<W: HeldWork>(members: Members<W>) {
    for member in members {
        member.tell(Told::Unfit);
    }
}

fn earliest_deadline<W: HeldWork>(members: &Members<W>) -> Instant {
    members.iter().map(|member| member.deadline).min().unwrap_or_else(Instant::now)
}

/// A request that has found a further latch taken in so many groups queues for all of its latches in order, with the others
/// of its last group.
const JOINS_MAX: usize = 4;

/// With two parts, a failure that concerns all members would double their work. With four, it adds a third.
const PARTS: usize = 4;
