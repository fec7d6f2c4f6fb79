//! LMOVE and RPOPLPUSH between lists of two participants: a transaction whose second command depends on the result of the first.
//!
//! weft locks both keys and reads the element. Then it removes the element from one list and adds it to the other, under the same locks. If
//! the source has no elements, this costs only a read.
//!
//! A move keeps its source locked for four round trips. So the moves that wait for the same source share a hold and a commit
//! ([`HoldGroups`]).
//!
//! A group's record has all of its elements, and their sizes are known only under the locks. So a group ends at a large element, and its
//! other members queue again.

use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use bytes::Bytes;
use tokio::time::Instant;
use weft_metrics::{Counter, WorkerMetrics};
use weft_redis::command::{self, KeyRef, Keys};
use weft_redis::resp::{Proto, Request, Value, elements, error_reply, is_option};
use weft_routing::plan::Placed;
use weft_routing::route::{INTERNAL_PREFIX, Place, Reach, Routed};
use weft_settings::ways::Optimization;
use weft_txn::hold::{GroupFailure, HeldWork, Hold, HoldGroups, Turn};
use weft_txn::{ExecError, Executed, single};

use crate::blocking::Blocking;
use crate::execute::Services;

/// What to move, from where to where.
struct Transfer {
    source: (Place, Bytes),
    destination: (Place, Bytes),
    /// The commands that remove and add an element.
    take: &'static str,
    add: &'static str,
    blocking: Rc<Blocking>,
    counts: Arc<WorkerMetrics>,
}

/// The reply in RESP2. `Ok(None)` if nothing was applied, and the move has to be tried again.
type Outcome = Result<Option<Bytes>, ExecError>;

/// The groups of a worker's moves, for each end of a list from which some are taking now.
#[derive(Default)]
pub(crate) struct TransferGroups(RefCell<HashMap<ListEnd, Weak<HoldGroups<Transfer>>>>);

/// A list's place and key, and the command that takes from it.
type ListEnd = (Place, Vec<u8>, &'static str);

impl TransferGroups {
    /// Whether other moves take from the same end of the same list.
    fn is_busy(&self, transfer: &Transfer) -> bool {
        self.0.borrow().get(&transfer.list_end()).is_some_and(|groups| groups.strong_count() > 0)
    }

    fn of(&self, transfer: &Transfer, services: &Services) -> Rc<HoldGroups<Transfer>> {
        let mut all = self.0.borrow_mut();
        if all.len() == all.capacity() {
            all.retain(|_, groups| groups.strong_count() > 0);
        }
        let entry = all.entry(transfer.list_end()).or_default();
        let groups = entry.upgrade().unwrap_or_else(|| HoldGroups::new(Rc::clone(&services.engine.waits)));
        *entry = Rc::downgrade(&groups);
        groups
    }
}

impl Services {
    /// Runs an LMOVE or RPOPLPUSH whose keys are at different places.
    pub(crate) async fn transfer(&self, command: &Placed, proto: Proto) -> Result<Bytes, ExecError> {
        let transfer = Transfer::of(command, self).ok_or_else(|| ExecError::Rejected(error_reply::SYNTAX.to_owned()))?;
        let transfer = Rc::new(transfer);
        let deadline = Instant::now() + self.config.transactions.lock_wait_timeout;
        let mut may_group = Optimization::Groups.is_allowed() && command.request.bytes().len() <= REQUEST_BYTES_MAX;
        while Instant::now() < deadline {
            may_group &= self.engine.shards.is_well(transfer.destination.0.shard);
            // Most tries of blocked clients find nothing, and need no lock for that. But while other moves run, a read would wait for them.
            if !(may_group && self.transfers.is_busy(&transfer)) {
                let element = single::command(&self.engine.waits, transfer.read_next()?, proto, true).await?;
                if !element.starts_with(b"$") || element.starts_with(b"$-") {
                    return Ok(element);
                }
                may_group &= element.len() <= MEMBER_BYTES_MAX;
            }
            let outcome = if may_group {
                let groups = self.transfers.of(&transfer, self);
                match groups.admit(&transfer, Proto::Resp2).await? {
                    Turn::InGroup(outcome) => outcome,
                    Turn::Alone(hold) => transfer.run_alone(*hold).await,
                }
            } else {
                transfer.run_alone(Hold::of_keys(&self.engine.waits, transfer.keys()).await?).await
            };
            if let Some(reply) = outcome? {
                return Ok(in_words_of(proto, reply));
            }
        }
        Err(ExecError::LockWait)
    }
}

impl HeldWork for Transfer {
    type Output = Outcome;

    fn keys(&self) -> impl Iterator<Item = (Place, Bytes, bool)> {
        [&self.source, &self.destination].into_iter().map(|(place, key)| (*place, key.clone(), true))
    }

    fn is_several(&self) -> bool {
        false
    }

    fn fits_behind<'a>(&self, earlier: impl Iterator<Item = &'a Self>) -> bool {
        earlier.count() < GROUP_MAX
    }

    async fn run_together(members: &[&Self], hold: Hold) -> Result<Vec<Outcome>, GroupFailure> {
        let mut outcomes = move_elements(members, hold).await.map_err(GroupFailure::Error)?;
        outcomes.resize(members.len(), Ok(None));
        Ok(outcomes)
    }
}

/// Runs the moves of `group` under `hold`. Returns the outcomes of as many as have room in one transaction, or none if a slot was moving.
async fn move_elements(group: &[&Transfer], hold: Hold) -> Result<Vec<Outcome>, ExecError> {
    let first = group[0];
    let mut reads = vec![if group.len() == 1 { first.read_next()? } else { first.read_several(group.len())? }];
    for member in group {
        reads.push(command(&member.destination, &[b"TYPE", &member.destination.1])?);
    }
    let Some(replies) = hold.read(&reads).await? else { return Ok(Vec::new()) };
    let elements = match elements(&replies[0]) {
        _ if group.len() == 1 => vec![replies[0].clone()],
        Ok(Some(elements)) if !elements.is_empty() => elements,
        _ => return Err(ExecError::Refused(replies[0].clone())),
    };
    let mut commands = Vec::new();
    let mut outcomes = Vec::new();
    let mut moved = 0;
    for (Transfer { source, destination, take, add, .. }, destination_type) in group.iter().zip(&replies[1..]) {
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
        let Some(Executed::Replies(_)) = hold.exec(commands.clone(), None, Proto::Resp2).await? else { return Ok(Vec::new()) };
        commands.iter().for_each(|command| first.blocking.signal_key_ready(command));
        first.counts.add(Counter::TwoPhaseCommitted, moved as u64 - 1);
        first.counts.add(Counter::WayGroup, u64::from(moved > 1));
    }
    Ok(outcomes)
}

/// Converts `reply` from RESP2 to `proto`. It is an element, a null or an error.
fn in_words_of(proto: Proto, reply: Bytes) -> Bytes {
    if proto == Proto::Resp3 && reply.starts_with(b"$-") { Bytes::from_static(b"_\r\n") } else { reply }
}

impl Transfer {
    fn of(Placed { request, keys, .. }: &Placed, services: &Services) -> Option<Self> {
        let [source, destination] = &keys[..] else { return None };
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
            blocking: Rc::clone(&services.blocking),
            counts: Arc::clone(&services.counts),
        })
    }

    async fn run_alone(&self, hold: Hold) -> Outcome {
        move_elements(&[self], hold).await?.pop().unwrap_or(Ok(None))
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
