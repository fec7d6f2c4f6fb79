//! Forms groups of the requests that wait for the same latch or permit. What a group does once it is admitted is up to the caller:
//! [transactions](super) commit as one, and [scripts](crate::hold::HoldGroups) also share a hold.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use foldhash::HashMap;
use tokio::sync::oneshot;
use tokio::task::yield_now;
use tokio::time::Instant;
use weft_redis::resp::Proto;
use weft_routing::route::Place;
use weft_shards::upstream::overload::{self, Requester, with_requester};

use crate::outcome::ExecError;
use crate::policy::Databases;
use crate::protocol::NAMED_MAX;
use crate::wait::Waits;
use crate::wait::key_timer::KeyTimer;
use crate::wait::latch::{LatchGuard, LatchRequest, Want};
use crate::wait::lock_time::add_lock_time;

/// What a member brings to its group.
pub(crate) trait Work: Sized {
    /// What the group tells the member.
    type Outcome;

    /// Its participants, each once.
    fn places(&self) -> impl ExactSizeIterator<Item = &Place>;

    /// Whether it may join a group behind the `earlier` members.
    fn may_follow(&self, earlier: &[Member<Self>]) -> bool;
}

/// What all members of a group have in common.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct GroupKey {
    pub(crate) awaited: Awaited,
    pub(crate) places: Databases,
    pub(crate) proto: Proto,
}

/// What a group waits for.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Awaited {
    Latch(Want),
    Permit,
}

/// A request that is about to join a group.
pub(crate) struct Candidate<W> {
    pub(crate) work: W,
    pub(crate) wanted: LatchRequest,
    pub(crate) deadline: Instant,
    /// Runs until the group has its latch.
    pub(crate) timer: Option<KeyTimer>,
}

/// One request of a group. Its client waits at the other end of `tell`.
pub(crate) struct Member<W: Work> {
    pub(crate) work: W,
    pub(crate) wanted: LatchRequest,
    pub(crate) deadline: Instant,
    timer: Option<KeyTimer>,
    client: Option<Rc<dyn Requester>>,
    tell: oneshot::Sender<Option<W::Outcome>>,
}

/// Requests that wait together.
pub(crate) struct Group<W: Work> {
    members: RefCell<Vec<Member<W>>>,
    /// The participants of all members, in order.
    places: RefCell<Vec<Place>>,
    /// When the group has started: from then on no request joins or leaves.
    started: Cell<Option<Instant>>,
}

/// The groups of a worker that can still be joined.
pub(crate) struct OpenGroups<W: Work>(RefCell<HashMap<GroupKey, Rc<Group<W>>>>);

impl<W: Work> OpenGroups<W> {
    pub(crate) fn new() -> Self {
        Self(RefCell::default())
    }

    pub(crate) fn contains(&self, key: &GroupKey) -> bool {
        self.0.borrow().contains_key(key)
    }

    /// Lets `candidate` join the group with this `key`, and waits for what that tells it. `None` if it has to go on without the group,
    /// with nothing done. If the group is new, `spawn` has to start its task.
    ///
    /// # Errors
    /// [`ExecError::LockWait`] if the group has not started by the candidate's deadline.
    pub(crate) async fn wait(
        &self,
        waits: &Waits,
        key: GroupKey,
        candidate: Candidate<W>,
        spawn: impl FnOnce(GroupKey, Rc<Group<W>>),
    ) -> Result<Option<W::Outcome>, ExecError> {
        let Candidate { work, wanted, deadline, timer } = candidate;
        let (tell, mut told) = oneshot::channel();
        let joined = Instant::now();
        let queue = waits.latches.number_of(&key);
        let client = with_requester(Rc::clone);
        let group = self.join(key, Member { work, wanted, deadline, timer, client, tell }, spawn);
        let outcome = match overload::queue(queue, deadline, &mut told).await {
            Err(unserved) if group.started.get().is_none() => {
                // The group may start during the search for the owner, and must not run this member then.
                told.close();
                add_lock_time(joined.elapsed());
                // All members wait for the same latch.
                let awaited = group.members.borrow().iter().find_map(|member| member.timer.as_ref()?.key());
                Box::pin(waits.find_owner(awaited, unserved)).await;
                return Err(waits.unserved(unserved));
            }
            Err(_) => told.await,
            Ok(outcome) => outcome,
        };
        add_lock_time(group.started.get().map_or(Duration::ZERO, |started| started - joined));
        // The group's task ends without an answer only when the worker stops.
        outcome.map_err(|_| ExecError::TxnUnknown)
    }

    /// Starts `group`, which has been admitted. Returns the members that still wait, in their order of arrival.
    pub(crate) async fn start(&self, key: &GroupKey, group: &Rc<Group<W>>) -> Vec<Member<W>> {
        // Let requests that arrive now join: the larger the group, the less each member costs.
        let mut before = 0;
        while std::mem::replace(&mut before, group.members.borrow().len()) < before {
            yield_now().await;
        }
        let mut groups = self.0.borrow_mut();
        // A group that was full has been replaced.
        if groups.get(key).is_some_and(|open| Rc::ptr_eq(open, group)) {
            groups.remove(key);
        }
        group.started.set(Some(Instant::now()));
        let mut members = group.members.take();
        for member in &mut members {
            member.timer = None;
        }
        // Their clients have given up.
        members.retain(|member| !member.tell.is_closed());
        members
    }

    /// Adds `member` to the group that waits for the same, or to a new one.
    fn join(&self, key: GroupKey, member: Member<W>, spawn: impl FnOnce(GroupKey, Rc<Group<W>>)) -> Rc<Group<W>> {
        let mut groups = self.0.borrow_mut();
        if let Some(group) = groups.get(&key)
            && group.has_room(&member.work)
        {
            group.add(member);
            return Rc::clone(group);
        }
        let group = Rc::new(Group { members: RefCell::default(), places: RefCell::default(), started: Cell::new(None) });
        group.add(member);
        groups.insert(key.clone(), Rc::clone(&group));
        spawn(key, Rc::clone(&group));
        group
    }
}

/// The clients of `members`.
pub(crate) fn clients<W: Work>(members: &[Member<W>]) -> Vec<Rc<dyn Requester>> {
    let mut clients = Vec::with_capacity(members.len());
    clients.extend(members.iter().filter_map(|member| member.client.clone()));
    clients
}

impl<W: Work> Group<W> {
    /// Whether `work` may join. A group that needs [anchors](crate::coordinator::anchor) would take a third round trip.
    fn has_room(&self, work: &W) -> bool {
        self.places.borrow().len() + work.places().len() <= NAMED_MAX && work.may_follow(&self.members.borrow())
    }

    fn add(&self, member: Member<W>) {
        let mut places = self.places.borrow_mut();
        for place in member.work.places() {
            if let Err(at) = places.binary_search(place) {
                places.insert(at, *place);
            }
        }
        self.members.borrow_mut().push(member);
    }
}

impl<W: Work> Member<W> {
    pub(crate) fn tell(self, outcome: W::Outcome) {
        // The client may have gone.
        let _ = self.tell.send(Some(outcome));
    }

    /// Lets the member go on without the group, which has done nothing for it.
    pub(crate) fn dismiss(self) {
        let _ = self.tell.send(None);
    }
}

/// The shards and databases of `places`.
pub(crate) fn databases<'a>(places: impl Iterator<Item = &'a Place>) -> Databases {
    let mut databases: Databases = places.map(|place| Place { slot: None, ..*place }).collect();
    databases.sort_unstable();
    databases.dedup();
    databases
}

/// Keeps the `members` whose latches are free, and adds these to `latched`. The others go on without the group.
pub(crate) fn add_latches<W: Work>(members: &mut Vec<Member<W>>, latched: &mut LatchGuard) {
    for member in members.extract_if(.., |member| latched.try_add(&member.wanted).is_err()) {
        member.dismiss();
    }
}
