//! LMOVE and RPOPLPUSH between lists of two participants: a transaction whose second command depends on the result of the first.
//!
//! weft locks both keys and reads the element. Then it removes the element from one list and adds it to the other, under the same locks. If
//! the source has no elements, this costs only a read.
//!
//! A move keeps its source locked for four round trips. So the moves that wait for the same source commit as one group, like other
//! transactions that wait for a key. All are waiting when it starts, and none is answered before it ends, so they may take effect in their
//! order of arrival. If a group fails with nothing applied, each member runs alone and gets its own error.
//!
//! A group's record has all of its elements, and their sizes are known only under the locks. So a group ends at a large element, and its
//! other members go back to the queue.

use std::cell::RefCell;
use std::collections::{HashMap, VecDeque};
use std::pin::pin;
use std::rc::{Rc, Weak};

use bytes::Bytes;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout, timeout_at};
use weft_metrics::Counter;
use weft_redis::command::{self, KeyRef, Keys};
use weft_redis::resp::{Proto, Request, Value, elements, error_reply, is_option};
use weft_routing::plan::Placed;
use weft_routing::route::{INTERNAL_PREFIX, Place, Reach, Routed};
use weft_settings::ways::Optimization;
use weft_txn::hold::Hold;
use weft_txn::{ExecError, Executed, single};

use crate::execute::Services;

/// What to move, from where to where.
struct Transfer {
    source: (Place, Bytes),
    destination: (Place, Bytes),
    /// The commands that remove and add an element.
    take: &'static str,
    add: &'static str,
    /// Set from the moment when a group takes this move.
    outcome: RefCell<Option<Outcome>>,
}

/// The reply in RESP2. `Ok(None)` if nothing was applied, and the move has to be tried again.
type Outcome = Result<Option<Bytes>, ExecError>;

/// The moves of a worker that wait for their sources.
#[derive(Default)]
pub(crate) struct TransferQueues(RefCell<HashMap<ListEnd, Weak<Queue>>>);

/// A list's place and key, and the command that takes from it.
type ListEnd = (Place, Vec<u8>, &'static str);

#[derive(Default)]
struct Queue {
    waiting: RefCell<VecDeque<Weak<Transfer>>>,
    /// The move that runs a group holds this lock. It is fair, so the members get it next, and find their outcomes.
    leader: Mutex<()>,
}

impl TransferQueues {
    /// Whether other moves take from the same end of the same list.
    fn is_busy(&self, transfer: &Transfer) -> bool {
        self.0.borrow().get(&transfer.list_end()).is_some_and(|queue| queue.strong_count() > 0)
    }

    fn join(&self, transfer: &Rc<Transfer>) -> Rc<Queue> {
        let mut queues = self.0.borrow_mut();
        if queues.len() == queues.capacity() {
            queues.retain(|_, queue| queue.strong_count() > 0);
        }
        let entry = queues.entry(transfer.list_end()).or_default();
        let queue = entry.upgrade().unwrap_or_default();
        *entry = Rc::downgrade(&queue);
        queue.waiting.borrow_mut().push_back(Rc::downgrade(transfer));
        queue
    }
}

impl Queue {
    /// Takes `leader` and the first other moves out of the queue.
    fn next_group(&self, leader: &Rc<Transfer>) -> Vec<Rc<Transfer>> {
        let mut waiting = self.waiting.borrow_mut();
        waiting.retain(|member| member.as_ptr() != Rc::as_ptr(leader));
        let others = std::iter::from_fn(|| waiting.pop_front()).filter_map(|member| member.upgrade());
        std::iter::once(Rc::clone(leader)).chain(others).take(GROUP_MAX).collect()
    }

    /// Puts those of `members` that have no outcome back at the front.
    fn put_back(&self, members: &[Rc<Transfer>]) {
        let mut waiting = self.waiting.borrow_mut();
        for member in members.iter().rev().filter(|member| member.outcome.borrow().is_none()) {
            waiting.push_front(Rc::downgrade(member));
        }
    }
}

impl Services {
    /// Runs an LMOVE or RPOPLPUSH whose keys are at different places.
    pub(crate) async fn transfer(&self, command: &Placed, proto: Proto) -> Result<Bytes, ExecError> {
        let transfer = Transfer::of(&command.request, &command.keys).ok_or_else(|| ExecError::Rejected(error_reply::SYNTAX.to_owned()))?;
        let transfer = Rc::new(transfer);
        let deadline = Instant::now() + self.config.transactions.lock_wait_timeout;
        let mut may_group = Optimization::Groups.is_allowed()
            && command.request.bytes().len() <= REQUEST_BYTES_MAX
            && self.engine.shards.is_well(transfer.destination.0.shard);
        while Instant::now() < deadline {
            // Most tries of blocked clients find nothing, and need no lock for that. But while other moves run, a read would wait for them.
            if !(may_group && self.transfers.is_busy(&transfer)) {
                let element = single::command(&self.engine.waits, transfer.read_next()?, proto, true).await?;
                if !element.starts_with(b"$") || element.starts_with(b"$-") {
                    return Ok(element);
                }
                may_group &= element.len() <= MEMBER_BYTES_MAX;
            }
            let outcome = match std::mem::take(&mut may_group) {
                true => self.transfer_in_group(&transfer, deadline).await,
                false => self.run_group(std::slice::from_ref(&transfer)).await,
            };
            if let Some(reply) = outcome? {
                return Ok(in_words_of(proto, reply));
            }
        }
        Err(ExecError::LockWait)
    }

    /// Waits until an earlier move has run `transfer` in its group, or else runs the next group.
    async fn transfer_in_group(&self, transfer: &Rc<Transfer>, deadline: Instant) -> Outcome {
        let queue = self.transfers.join(transfer);
        let mut turn = pin!(queue.leader.lock());
        let _leader = match timeout_at(deadline, &mut turn).await {
            Ok(leader) => leader,
            Err(_) if transfer.outcome.borrow().is_some() => turn.await,
            Err(_) => return Err(ExecError::LockWait),
        };
        if let Some(outcome) = transfer.outcome.take() {
            return outcome;
        }
        let group = queue.next_group(transfer);
        let outcome = self.run_group(&group).await;
        queue.put_back(&group[1..]);
        outcome
    }

    /// Runs the moves of `group` in one transaction. Returns the outcome of the first, and stores those of the others. A move for
    /// which the transaction had no room gets none.
    async fn run_group(&self, group: &[Rc<Transfer>]) -> Outcome {
        // This outcome stays if the leader's task ends early.
        for member in group {
            member.outcome.replace(Some(Err(ExecError::TxnUnknown)));
        }
        let outcomes = match self.try_transfers(group).await {
            Ok(Some(outcomes)) => outcomes,
            Err(error) if group.len() == 1 || error.may_be_applied() => vec![Err(error); group.len()],
            Ok(None) | Err(_) => vec![Ok(None); group.len()],
        };
        let mut outcomes = outcomes.into_iter();
        for member in group {
            member.outcome.replace(outcomes.next());
        }
        group[0].outcome.take().unwrap_or(Err(ExecError::TxnUnknown))
    }

    /// The outcomes of the first moves of `group`, at least one. `None` if a slot was moving.
    async fn try_transfers(&self, group: &[Rc<Transfer>]) -> Result<Option<Vec<Outcome>>, ExecError> {
        let hold = self.hold_lists(group).await?;
        let mut reads = vec![if group.len() == 1 { group[0].read_next()? } else { group[0].read_several(group.len())? }];
        for member in group {
            reads.push(command(&member.destination, &[b"TYPE", &member.destination.1])?);
        }
        let Some(replies) = hold.read(&reads).await? else { return Ok(None) };
        let elements = match elements(&replies[0]) {
            _ if group.len() == 1 => vec![replies[0].clone()],
            Ok(Some(elements)) if !elements.is_empty() => elements,
            _ => return Err(ExecError::Refused(replies[0].clone())),
        };
        let mut commands = Vec::new();
        let mut outcomes = Vec::new();
        let mut moved = 0;
        for (member, destination_type) in group.iter().zip(&replies[1..]) {
            let Transfer { source, destination, take, add, .. } = &**member;
            let Some(element) = elements.get(moved) else { break };
            if let Ok(Value::Bulk(value)) = Value::parse(element) {
                if !matches!(&destination_type[..], b"+none\r\n" | b"+list\r\n") {
                    outcomes.push(Err(ExecError::Rejected(error_reply::WRONGTYPE.to_owned())));
                    continue;
                }
                commands.push(command(source, &[take.as_bytes(), &source.1])?);
                commands.push(command(destination, &[add.as_bytes(), &destination.1, &value])?);
                moved += 1;
            }
            outcomes.push(Ok(Some(element.clone())));
        }
        if moved > 0 {
            let Some(Executed::Replies(_)) = hold.exec(commands.clone(), None, Proto::Resp2).await? else { return Ok(None) };
            commands.iter().for_each(|command| self.blocking.signal_key_ready(command));
            self.counts.add(Counter::TwoPhaseCommitted, moved as u64 - 1);
            self.counts.add(Counter::WayGroup, u64::from(moved > 1));
        }
        Ok(Some(outcomes))
    }

    /// Locks the lists of `group`. Several moves wait only for a part of their time, because the lock in their way may concern only one.
    async fn hold_lists(&self, group: &[Rc<Transfer>]) -> Result<Hold, ExecError> {
        let lists = group.iter().flat_map(|member| [&member.source, &member.destination]);
        let hold = Hold::of_keys(&self.engine.waits, lists.map(|(place, key)| (*place, key.clone(), true)));
        if group.len() == 1 {
            return hold.await;
        }
        timeout(self.config.transactions.lock_wait_timeout / 4, hold).await.unwrap_or(Err(ExecError::LockWait))
    }
}

/// Converts `reply` from RESP2 to `proto`. It is an element, a null or an error.
fn in_words_of(proto: Proto, reply: Bytes) -> Bytes {
    if proto == Proto::Resp3 && reply.starts_with(b"$-") { Bytes::from_static(b"_\r\n") } else { reply }
}

impl Transfer {
    fn of(request: &Request, keys: &[(KeyRef, Place)]) -> Option<Self> {
        let [source, destination] = keys else { return None };
        let named = |(key, place): &(KeyRef, Place)| (*place, request.arg_bytes(key.index as usize));
        let from_left = match request.args_from(3).next() {
            Some(side) => is_left(side)?,
            None => false,
        };
        let to_left = match request.args_from(4).next() {
            Some(side) => is_left(side)?,
            None => true,
        };
        Some(Self {
            source: named(source),
            destination: named(destination),
            take: if from_left { "LPOP" } else { "RPOP" },
            add: if to_left { "LPUSH" } else { "RPUSH" },
            outcome: RefCell::default(),
        })
    }

    fn list_end(&self) -> ListEnd {
        (self.source.0, self.source.1.to_vec(), self.take)
    }

    /// Reads the element that this move takes.
    fn read_next(&self) -> Result<Routed, ExecError> {
        let index = if self.take == "LPOP" { "0" } else { "-1" };
        command(&self.source, &[b"LINDEX", &self.source.1, index.as_bytes()])
    }

    /// Reads the elements for a group of `count` such moves, as far as they may share it.
    fn read_several(&self, count: usize) -> Result<Routed, ExecError> {
        let count = count.to_string();
        let bytes_max = MEMBER_BYTES_MAX.to_string();
        command(
            &self.source,
            &[b"EVAL", ELEMENTS, b"1", &self.source.1, count.as_bytes(), self.take.as_bytes(), bytes_max.as_bytes(), INTERNAL_PREFIX],
        )
    }
}

fn is_left(side: &[u8]) -> Option<bool> {
    match () {
        () if is_option(side, "LEFT") => Some(true),
        () if is_option(side, "RIGHT") => Some(false),
        () => None,
    }
}

/// A command whose only key is at `place`.
fn command((place, _): &(Place, Bytes), args: &[&[u8]]) -> Result<Routed, ExecError> {
    let request = Request::new(args);
    let Ok(spec) = command::lookup(&request) else { return Err(ExecError::Unreachable) };
    let mut keys = Keys::new();
    command::keys(spec, &request, &mut keys).map_err(|_| ExecError::Unreachable)?;
    Ok(Routed { spec, request, place: *place, keys, reach: Reach::Keys })
}

/// A group's elements are in memory together, and its commit keeps a shard from other clients.
const GROUP_MAX: usize = 16;

/// A larger element is moved alone.
const MEMBER_BYTES_MAX: usize = 64 * 1024;

/// So is one between keys with longer names.
const REQUEST_BYTES_MAX: usize = 4 * 1024;

const ELEMENTS: &[u8] = include_bytes!("elements.lua");
