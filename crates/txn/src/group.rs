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
//! members. If one is unmet, or its key expires soon, the members go on without the group. If all have the same conditions, an unmet
//! one is the answer to each.
//!
//! A client that has waited for `lock_wait_timeout` leaves its group unless the group has started, and is told that nothing was applied. A
//! client that closes its connection stays in the queue: its EXEC was received, and is carried out as Redis would. Only an
//! [overload](weft_shards::upstream::overload) sheds it.

pub(crate) mod queue;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;

use bytes::Bytes;
use tokio::task::yield_now;
use tokio::time::{Instant, timeout};
use weft_metrics::Counter;
use weft_redis::resp::Proto;
use weft_routing::route::Place;
use weft_settings::ways::Optimization;
use weft_shards::upstream::overflow;

use self::queue::{Awaited, Candidate, Group, GroupKey, Member, OpenGroups, Work, add_latches, databases};
use crate::coordinator::{Attempts, COMMANDS_AT_ONCE};
use crate::outcome::{ExecError, Executed};
use crate::policy::Policy;
use crate::protocol::Condition;
use crate::protocol::part::{Parts, conditions, reply_survives_lua};
use crate::shards::Shards;
use crate::shards::health::Need;
use crate::shards::requesters::for_clients;
use crate::wait::latch::LatchRequest;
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
    open: OpenGroups<Rc<Parts>>,
    policy: RefCell<Policy>,
}

impl Groups {
    pub(super) fn new(waits: Rc<Waits>) -> Self {
        Self { shards: Rc::clone(&waits.shards), waits, permits: Permits::default(), open: OpenGroups::new(), policy: RefCell::default() }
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
        let key = GroupKey { awaited: Awaited::Permit, places: databases(parts.keys()), proto };
        let mut needs_permit = joins && (self.policy.borrow().joins_at_once(&key.places) || self.open.contains(&key));
        if !needs_permit && let Ok(latched) = self.waits.latches.try_take(&wanted) {
            let permit = if joins { self.permits.try_enter(&key.places) } else { None };
            needs_permit = joins && permit.is_none();
            if !needs_permit {
                return Ok(Admitted::Alone(Admission::new(latched, permit), deadline));
            }
        }
        if needs_permit {
            self.shards.counts.count(Counter::GroupCommitWaits);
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

impl Work for Rc<Parts> {
    type Outcome = Result<Executed, ExecError>;

    fn places(&self) -> impl ExactSizeIterator<Item = &Place> {
        self.keys()
    }

    fn may_follow(&self, earlier: &[Member<Self>]) -> bool {
        // Prepare checks all conditions before any command, so no earlier member may write their keys, or find them expired.
        let is_used = |condition: &Condition| {
            let commands = earlier.iter().filter_map(|other| other.work.get(&condition.place)).flat_map(|part| &part.commands);
            commands.flat_map(|(_, command)| command.key_names()).any(|key| key == condition.key)
        };
        earlier.len() < GROUP_MAX && !conditions(self).any(is_used)
    }
}

/// What a member is told: nothing when it has to go on without the group.
type ClientOutcome = Option<Result<Executed, ExecError>>;

impl Groups {
    /// Carries out `parts` in a group; `None` if it has to go on without that group, with nothing done.
    async fn exec_together(self: &Rc<Self>, key: GroupKey, parts: &Rc<Parts>, wanted: LatchRequest, deadline: Instant) -> ClientOutcome {
        let timer = match key.awaited {
            Awaited::Latch(taken) => Some(self.waits.time_latch(&**parts, taken)),
            Awaited::Permit => None,
        };
        let candidate = Candidate { work: Rc::clone(parts), wanted, deadline, timer };
        let spawn = |key, group| {
            self.shards.spawn(Rc::clone(self).run_group(key, group));
        };
        let told = match self.open.wait(&self.waits, key, candidate, spawn).await {
            Ok(told) => told,
            Err(unserved) => return Some(Err(unserved)),
        };
        match told {
            // Nothing was applied, and a member with time left tries again alone.
            Some(Err(ExecError::LockWait | ExecError::Unreachable)) if Instant::now() < deadline => None,
            Some(Err(ExecError::LockWait)) => Some(Err(self.waits.unserved(GiveUp::TimedOut))),
            result => result,
        }
    }

    /// Waits until the group is admitted, carries out its commands and tells every member.
    async fn run_group(self: Rc<Self>, key: GroupKey, group: Rc<Group<Rc<Parts>>>) {
        let (mut latched, mut permit) = match key.awaited {
            Awaited::Latch(taken) => (self.waits.latches.take(&taken.into()).await, None),
            Awaited::Permit => (self.waits.latches.nothing(), self.permits.enter(&key.places).await),
        };
        let mut members = self.open.start(&key, &group).await;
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
        if self.shards.is_unhealthy(parts.keys(), Need::Votes) {
            return members.into_iter().for_each(Member::dismiss);
        }
        let deadline = if key.awaited == Awaited::Permit { Instant::now() + BRIEFLY.duration() } else { deadline };
        let result = {
            let mut attempts = Attempts::new(&self.waits, &parts, key.proto, Admission::new(latched, permit), deadline).of_group();
            for_clients(queue::clients(&members), pin!(attempts.run())).await
        };
        let Ok(Executed::Replies(replies)) = result else {
            let is_own = match result {
                Err(ExecError::Unmet(_)) if have_same_conditions(&members) => {
                    self.shards.counts.add(Counter::TwoPhaseRefused, members.len() as u64 - 1);
                    true
                }
                // A shard may have refused another member: for its conditions, or for commands that need memory.
                Err(ExecError::Refused(_) | ExecError::Unmet(_) | ExecError::Late) => members.len() == 1,
                _ => true,
            };
            for member in members {
                if is_own { member.tell(result.clone()) } else { member.dismiss() }
            }
            return;
        };
        self.shards.counts.add(Counter::TwoPhaseCommitted, members.len() as u64 - 1);
        self.shards.counts.add(Counter::WayGroup, u64::from(members.len() > 1));
        assert_eq!(replies.len(), commands_of(&parts).count(), "each member takes its share of the replies by count");
        let mut replies = replies.into_iter();
        for member in members {
            let count = commands_of(&member.work).count();
            let share: Vec<Bytes> = replies.by_ref().take(count).collect();
            member.tell(Ok(Executed::Replies(share)));
        }
    }
}

/// Whether a condition that is unmet for one of `members` is unmet for all, as for the workers of one queue. Running them one by one
/// would only keep their keys locked for long.
fn have_same_conditions(members: &[Member<Rc<Parts>>]) -> bool {
    members.windows(2).all(|pair| conditions(&pair[0].work).eq(conditions(&pair[1].work)))
}

/// One transaction of all commands, in the order of `members`.
fn merged(members: &[Member<Rc<Parts>>]) -> Parts {
    let (mut parts, mut before): (Parts, usize) = (BTreeMap::new(), 0);
    for member in members {
        for (place, part) in &*member.work {
            let all = parts.entry(*place).or_default();
            part.commands.iter().for_each(|(position, command)| all.push(before + position, command.clone()));
            all.watched.extend_from_slice(&part.watched);
            all.conditions.extend_from_slice(&part.conditions);
        }
        before += commands_of(&member.work).count();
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
