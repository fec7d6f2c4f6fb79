//! Admission and group commit (protocol §9). A transaction over several participants first takes the latches of its keys and a
//! [permit](crate::wait::permits). Transactions of one worker that wait for the same latch or permit commit as one group.
//!
//! A transaction holds its keys for two round trips. A queue that admits one at a time would limit a hot key to a few thousand writes a
//! second, however many clients there are. So a transaction that finds a latch taken joins the group of its worker that waits for the same
//! latch, over the same shards. If there is none, it starts one. When the group is admitted, its commands become one transaction, in
//! order of arrival. That transaction is prepared and committed once, and each client gets its share of the replies. The longer the queue,
//! the larger the groups, so the work for each write of a hot key falls as its load grows. Transactions whose keys are free but that find
//! no free permit form groups in the same way. So the work for each client falls as there are more of them.
//!
//! A group that waits for a latch takes further latches only if they are free, so it breaks no lock order. A member whose other keys are
//! not free runs alone and waits for its latches one by one.
//!
//! While a group waits for a permit, every small transaction over its shards joins it, whatever its latches. Otherwise a few hundred keys
//! would split the clients into many small groups. Such a group waits for all its latches, in their order, and for locks at the shards. It
//! waits only [briefly](BRIEFLY): what lasts longer concerns one member, not all. Then the members go on without it.
//!
//! A group stays strictly serializable. All its members are waiting when it starts, and none is answered before it ends, so any order
//! between them respects real time. Every shard carries out the same order, because a batch runs as a whole. The outcome is the same for
//! all members: applied, not applied, or not known. An error of a single command stays the reply of that command.
//!
//! Two kinds run alone (see [`joins`]): transactions that need the native way, and large ones. A group has the conditions of all its
//! members. If one is unmet, or its key expires soon, the members go on without the group.
//!
//! A client that has waited for `lock_wait_timeout` leaves its group unless the group has started, and is told that nothing was applied. A
//! client that closes its connection stays in the queue: its EXEC was received, and is carried out as Redis would. Only an
//! [overload] sheds it.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use foldhash::HashMap;
use tokio::sync::oneshot;
use tokio::task::yield_now;
use tokio::time::{Instant, timeout};
use weft_metrics::Counter;
use weft_redis::resp::Proto;
use weft_routing::route::Place;
use weft_settings::ways::Optimization;
use weft_shards::upstream::{overflow, overload};

use crate::coordinator::{Attempts, COMMANDS_AT_ONCE};
use crate::outcome::{ExecError, Executed};
use crate::policy::{Databases, Policy};
use crate::protocol::part::{Parts, conditions, reply_survives_lua};
use crate::protocol::{Condition, NAMED_MAX};
use crate::shards::Shards;
use crate::shards::health::Need;
use crate::wait::key_timer::KeyTimer;
use crate::wait::latch::{LatchGuard, LatchRequest, Want};
use crate::wait::lock_time::add_lock_time;
use crate::wait::permits::{Permit, Permits};
use crate::wait::{Admission, BRIEFLY, GiveUp, Waits};

/// How a transaction was admitted.
pub(super) enum Admitted {
    /// It has its latches, and may wait for locks until this time.
    Alone(Admission, Instant),
    /// Its group has committed.
    InGroup(Executed),
}

/// The transactions of a worker that wait to be admitted.
pub(super) struct Groups {
    shards: Rc<Shards>,
    waits: Rc<Waits>,
    permits: Permits,
    /// The groups that can still be joined.
    open: RefCell<HashMap<GroupKey, Rc<Group>>>,
    policy: RefCell<Policy>,
}

impl Groups {
    pub(super) fn new(waits: Rc<Waits>) -> Self {
        Self { shards: Rc::clone(&waits.shards), waits, permits: Permits::default(), open: RefCell::default(), policy: RefCell::default() }
    }

    /// Forgets what earlier groups have found.
    pub(super) fn tick(&self) {
        self.policy.take();
    }

    /// Returns when the transaction of `parts` may prepare, or when it has run as a member of a group.
    pub(super) async fn admit(self: &Rc<Self>, parts: &Rc<Parts>, proto: Proto) -> Result<Admitted, ExecError> {
        if parts.len() > COMMANDS_AT_ONCE {
            yield_now().await;
        }
        let mut deadline = Instant::now() + self.shards.config.lock_wait_timeout;
        self.shards.admit(parts.keys(), Need::Votes, &mut deadline).await?;
        let wanted = self.waits.latches.wanted(&**parts);
        let joins = Optimization::Groups.is_allowed() && wanted.len() <= MEMBER_KEYS_MAX && joins(parts, proto);
        let key = GroupKey { awaited: Awaited::Permit, places: databases(parts), proto };
        let mut needs_permit = joins && (self.policy.borrow().joins_at_once(&key.places) || self.open.borrow().contains_key(&key));
        if !needs_permit && let Ok(latched) = self.waits.latches.try_take(&wanted) {
            let permit = if joins { self.permits.try_enter(&key.places) } else { None };
            needs_permit = joins && permit.is_none();
            if !needs_permit {
                return Ok(Admitted::Alone(Admission::new(latched, permit), deadline));
            }
        }
        if needs_permit {
            self.shards.counts.count(Counter::LaneWaits);
            if let Some(result) = self.exec_together(key.clone(), parts, wanted.clone(), deadline).await {
                return result.map(Admitted::InGroup);
            }
            self.shards.admit(parts.keys(), Need::Votes, &mut deadline).await?;
        }
        let latched = match self.waits.latches.try_take(&wanted) {
            Ok(latched) => latched,
            Err(taken) => {
                self.shards.counts.count(Counter::LockWaits);
                let key = GroupKey { awaited: Awaited::Latch(taken), ..key };
                if joins && let Some(result) = self.exec_together(key, parts, wanted.clone(), deadline).await {
                    return result.map(Admitted::InGroup);
                }
                Box::pin(self.waits.turn(parts.keys(), Need::Votes, &wanted, &**parts, &mut deadline)).await?
            }
        };
        Ok(Admitted::Alone(latched.into(), deadline))
    }
}

/// The shards and databases of `parts`.
fn databases(parts: &Parts) -> Databases {
    let mut places: Databases = parts.keys().map(|place| Place { slot: None, ..*place }).collect();
    places.sort_unstable();
    places.dedup();
    places
}

/// Whether `parts` may join a group.
fn joins(parts: &Parts, proto: Proto) -> bool {
    let checks = conditions(parts).map(|condition| CHECK_BYTES + condition.key.len() + condition.value().map_or(0, Bytes::len));
    commands_of(parts).map(|command| command.request.bytes().len()).chain(checks).sum::<usize>() <= MEMBER_BYTES_MAX
        && commands_of(parts).all(|command| reply_survives_lua(command, proto))
        && !overflow::commits_alone(commands_of(parts).map(|command| &command.request))
}

fn commands_of(parts: &Parts) -> impl Iterator<Item = &weft_routing::route::Routed> {
    parts.values().flat_map(|part| part.commands.iter().map(|(_, command)| command))
}

/// What all members of a group have in common.
#[derive(Clone, PartialEq, Eq, Hash)]
struct GroupKey {
    awaited: Awaited,
    places: Databases,
    proto: Proto,
}

/// What a group waits for.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Awaited {
    Latch(Want),
    Permit,
}

/// Transactions that wait together.
#[derive(Default)]
struct Group {
    members: RefCell<Vec<GroupMember>>,
    /// The participants of all members, in order.
    places: RefCell<Vec<Place>>,
    /// When the group has started: from then on no transaction joins or leaves.
    started: Cell<Option<Instant>>,
}

impl Group {
    /// Whether `member` may join. A group that needs [anchors](crate::coordinator::anchor) would take a third round trip.
    fn has_room(&self, member: &GroupMember) -> bool {
        let members = self.members.borrow();
        // Prepare checks all conditions before any command, so no earlier member may write their keys, or find them expired.
        let is_used = |condition: &Condition| {
            let earlier = members.iter().filter_map(|other| other.parts.get(&condition.place)).flat_map(|part| &part.commands);
            earlier.flat_map(|(_, command)| command.key_names()).any(|key| key == condition.key)
        };
        members.len() < GROUP_MAX && self.places.borrow().len() + member.parts.len() <= NAMED_MAX && !conditions(&member.parts).any(is_used)
    }

    fn add(&self, member: GroupMember) {
        let mut places = self.places.borrow_mut();
        for place in member.parts.keys() {
            if let Err(at) = places.binary_search(place) {
                places.insert(at, *place);
            }
        }
        self.members.borrow_mut().push(member);
    }
}

/// One transaction of a group.
struct GroupMember {
    parts: Rc<Parts>,
    wanted: LatchRequest,
    deadline: Instant,
    tell: oneshot::Sender<ClientOutcome>,
    /// Runs until the group has its latch.
    timer: Option<KeyTimer>,
}

/// What a member is told: nothing when it has to go on without the group.
type ClientOutcome = Option<Result<Executed, ExecError>>;

impl Groups {
    /// Carries out `parts` in a group; `None` if it has to go on without that group, with nothing done.
    async fn exec_together(self: &Rc<Self>, key: GroupKey, parts: &Rc<Parts>, wanted: LatchRequest, deadline: Instant) -> ClientOutcome {
        let (tell, mut told) = oneshot::channel();
        let joined = Instant::now();
        let queue = self.waits.latches.number_of(&key);
        let timer = match key.awaited {
            Awaited::Latch(taken) => Some(self.waits.time_latch(&**parts, taken)),
            Awaited::Permit => None,
        };
        let group = self.join(key, GroupMember { parts: Rc::clone(parts), wanted, deadline, tell, timer });
        let result = match overload::queue(queue, deadline, &mut told).await {
            Err(unserved) if group.started.get().is_none() => {
                add_lock_time(joined.elapsed());
                return Some(Err(self.waits.unserved(unserved)));
            }
            Err(_) => told.await,
            Ok(result) => result,
        };
        add_lock_time(group.started.get().map_or(Duration::ZERO, |started| started - joined));
        // The group's task ends without an answer only when the worker stops.
        match result.unwrap_or(Some(Err(ExecError::TxnUnknown))) {
            // Nothing was applied, and a member with time left tries again alone.
            Some(Err(ExecError::LockWait | ExecError::Unreachable)) if Instant::now() < deadline => None,
            Some(Err(ExecError::LockWait)) => Some(Err(self.waits.unserved(GiveUp::TimedOut))),
            result => result,
        }
    }

    /// Adds `member` to the group that waits for the same, or to a new one.
    fn join(self: &Rc<Self>, key: GroupKey, member: GroupMember) -> Rc<Group> {
        let mut groups = self.open.borrow_mut();
        if let Some(group) = groups.get(&key)
            && group.has_room(&member)
        {
            group.add(member);
            return Rc::clone(group);
        }
        let group = Rc::<Group>::default();
        group.add(member);
        groups.insert(key.clone(), Rc::clone(&group));
        let (this, waiting) = (Rc::clone(self), Rc::clone(&group));
        self.shards.spawn(async move { this.run_group(key, waiting).await });
        group
    }

    /// Waits until the group is admitted, carries out its commands and tells every member.
    async fn run_group(self: Rc<Self>, key: GroupKey, group: Rc<Group>) {
        let (mut latched, mut permit) = match key.awaited {
            Awaited::Latch(taken) => (self.waits.latches.take(&taken.into()).await, None),
            Awaited::Permit => (self.waits.latches.nothing(), self.permits.enter(&key.places).await),
        };
        // Let transactions that arrive now join: the larger the group, the less each member costs.
        let mut before = 0;
        while std::mem::replace(&mut before, group.members.borrow().len()) < before {
            yield_now().await;
        }
        {
            let mut groups = self.open.borrow_mut();
            // A group that was full has been replaced.
            if groups.get(&key).is_some_and(|open| Rc::ptr_eq(open, &group)) {
                groups.remove(&key);
            }
        }
        group.started.set(Some(Instant::now()));
        let mut members = group.members.take();
        for member in &mut members {
            member.timer = None;
        }
        // Their clients have given up.
        members.retain(|member| !member.tell.is_closed());
        let is_large = Policy::is_large(members.len());
        permit.iter_mut().filter(|_| is_large).for_each(Permit::widen);
        match key.awaited {
            Awaited::Latch(_) => add_latches(&mut members, &mut latched),
            Awaited::Permit => {
                let all = LatchRequest::union(members.iter().map(|member| &member.wanted));
                match timeout(BRIEFLY.duration(), self.waits.latches.take(&all)).await {
                    Ok(all) => latched = all,
                    Err(_) => add_latches(&mut members, &mut latched),
                }
                self.policy.borrow_mut().note_group(&key.places, members.len());
            }
        }
        let Some(deadline) = members.iter().map(|member| member.deadline).min() else { return };
        let parts = merged(&members);
        if self.shards.is_ill(parts.keys(), Need::Votes) {
            return members.into_iter().for_each(|member| member.told(None));
        }
        let deadline = if key.awaited == Awaited::Permit { Instant::now() + BRIEFLY.duration() } else { deadline };
        let result = Attempts::new(&self.waits, &parts, key.proto, Admission::new(latched, permit), deadline).of_group().run().await;
        let Ok(Executed::Replies(replies)) = result else {
            // A shard may have refused another member: for its conditions, or for commands that need memory.
            let is_own = members.len() == 1 || !matches!(result, Err(ExecError::Refused(_) | ExecError::Unmet(_) | ExecError::Late));
            members.into_iter().for_each(|member| member.told(is_own.then(|| result.clone())));
            return;
        };
        self.shards.counts.add(Counter::TwoPhaseCommitted, members.len() as u64 - 1);
        self.shards.counts.add(Counter::WayGroup, u64::from(members.len() > 1));
        assert_eq!(replies.len(), commands_of(&parts).count(), "each member takes its share of the replies by count");
        let mut replies = replies.into_iter();
        for member in members {
            let count = commands_of(&member.parts).count();
            let share: Vec<Bytes> = replies.by_ref().take(count).collect();
            member.told(Some(Ok(Executed::Replies(share))));
        }
    }
}

/// Keeps the `members` whose latches are free, and adds these to `latched`. The others go on without the group.
fn add_latches(members: &mut Vec<GroupMember>, latched: &mut LatchGuard) {
    members.extract_if(.., |member| latched.try_add(&member.wanted).is_err()).for_each(|member| member.told(None));
}

impl GroupMember {
    fn told(self, result: ClientOutcome) {
        // The client may have gone.
        let _ = self.tell.send(result);
    }
}

/// One transaction of all commands, in the order of `members`.
fn merged(members: &[GroupMember]) -> Parts {
    let (mut parts, mut before): (Parts, usize) = (BTreeMap::new(), 0);
    for member in members {
        for (place, part) in &*member.parts {
            let all = parts.entry(*place).or_default();
            part.commands.iter().for_each(|(position, command)| all.push(before + position, command.clone()));
            all.watched.extend_from_slice(&part.watched);
            all.conditions.extend_from_slice(&part.conditions);
            all.due_ms = all.due_ms.into_iter().chain(part.due_ms).min();
        }
        before += commands_of(&member.parts).count();
    }
    parts
}

/// A group's script must not block the shards for other clients for long.
const GROUP_MAX: usize = 64;

/// A transaction with more keys would often have to run alone after all.
const MEMBER_KEYS_MAX: usize = 16;

/// A larger transaction gains little from a group.
const MEMBER_BYTES_MAX: usize = 4 * 1024;

/// What a condition counts for, apart from its key and its value: about as much as a short command.
const CHECK_BYTES: usize = 16;
