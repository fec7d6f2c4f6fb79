//! One hold at each shard for the pipelines of all clients of a worker (protocol §7).
//!
//! A pipeline *claims* its keys at each shard. The claims of one turn of the worker share a transaction ID and one script call, which takes
//! the locks that are free and names the others. It never waits, and has no common verdict, so no claim depends on another. Claims share a
//! lock only if all of them read. A lock is released as soon as no claim uses it, usually by the script that runs its commands.
//!
//! `table` keeps track of the locks, and `driver` talks to the shard.
//!
//! A cache may have evicted a lock. So there the locks are released together in the end, by a script that looks at each. At an endpoint,
//! and at a cache under LFU, each claim has a hold of its own, and gets all of its locks at a participant or none.

mod driver;
mod table;

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::rc::Rc;
use std::slice;

use bytes::Bytes;
use foldhash::HashMap;
use smallvec::SmallVec;
use tokio::sync::oneshot;
use tokio::task::yield_now;
use weft_redis::resp::Proto;
use weft_routing::route::{Place, Routed, Site};
use weft_routing::slot_map::SlotMap;
use weft_settings::ways::Optimization;

use self::driver::{Run, SharedHold};
use crate::outcome::ExecError;
use crate::protocol::shared_hold::{self, Links, STEP_VALUES_MAX};
use crate::protocol::{Condition, KeyLock, TxnId, part};
use crate::shards::{Shards, requesters};
use crate::wait::Waits;

/// A worker's shared holds.
pub struct SharedHolds {
    waits: Rc<Waits>,
    /// Those that still take claims.
    open: RefCell<HashMap<(Site, Proto), Rc<SharedHold>>>,
}

/// The locks of one pipeline in one database of one shard. Dropping this releases them.
///
/// A *link* is what one request does at one participant. Links are numbered in the order in which they are [added](Self::add).
pub struct Claim {
    hold: Rc<SharedHold>,
    number: u32,
    links: SmallVec<ClaimedLink, LINKS_USUAL>,
    /// The index of a lock for each time that a link needs it.
    uses: SmallVec<usize, LINKS_USUAL>,
}

struct ClaimedLink {
    member: usize,
    uses: Range<usize>,
    is_released: Cell<bool>,
}

/// Why a link cannot ask for its locks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Unclaimed {
    /// Another claim of the hold has one of them.
    Taken,
    /// The hold is full, or has no shard that could keep its locks.
    NoRoom,
}

/// The replies to the commands of a link.
pub type Replies = SmallVec<Bytes, 1>;

impl SharedHolds {
    pub(crate) fn new(waits: Rc<Waits>) -> Self {
        Self { waits, open: RefCell::default() }
    }

    /// A claim without links at the site of `place`. It asks for its locks at the end of this turn. `None` if that shard cannot keep any.
    pub fn claim(self: &Rc<Self>, place: Place, proto: Proto) -> Option<Claim> {
        let hold = self.open_hold(place, proto)?;
        let number = hold.claims.replace(hold.claims.get() + 1);
        hold.live_claims.update(|count| count + 1);
        Some(Claim { hold, number, links: SmallVec::new(), uses: SmallVec::new() })
    }

    fn open_hold(self: &Rc<Self>, place: Place, proto: Proto) -> Option<Rc<SharedHold>> {
        let shards = &self.waits.shards;
        let name = (place.site(), proto);
        let has_room = |hold: &&Rc<SharedHold>| {
            let table = hold.table.borrow();
            table.locks.len() < SHARED_LOCKS_MAX && table.bytes < SHARED_BYTES_MAX && may_share(shards)
        };
        if let Some(hold) = self.open.borrow().get(&name).filter(has_room) {
            return Some(Rc::clone(hold));
        }
        shards.refuse_unfit([&place].into_iter(), || false).ok()?;
        let hold = Rc::new(SharedHold::new(&self.waits, place, shards.terms(proto)));
        self.open.borrow_mut().insert(name, Rc::clone(&hold));
        let (holds, driven) = (Rc::clone(self), Rc::clone(&hold));
        shards.spawn(async move {
            yield_now().await;
            holds.open.borrow_mut().retain(|_, open| !Rc::ptr_eq(open, &driven));
            driven.drive().await;
        });
        Some(hold)
    }
}

impl Claim {
    /// Adds the link of `commands` and their `conditions` at `place`. This is possible only in the turn in which the claim was made.
    ///
    /// # Errors
    /// The link is not added.
    pub fn add(&mut self, map: &SlotMap, place: Place, commands: &[&Routed], conditions: &[Condition]) -> Result<(), Unclaimed> {
        let mut table = self.hold.table.borrow_mut();
        if table.locks.len() >= LOCKS_MAX {
            return Err(Unclaimed::NoRoom);
        }
        let member = table.member(place, || part::participant(map, place)).ok_or(Unclaimed::NoRoom)?;
        let start = self.uses.len();
        let mut is_taken = false;
        let mut add_lock = |wanted: KeyLock| match table.add(member, wanted, self.number) {
            Some(lock) => self.uses.push(lock),
            None => is_taken = true,
        };
        for command in commands {
            part::for_each_lock_of(map.affinity(), slice::from_ref(*command), &[], &mut add_lock);
        }
        part::for_each_lock_of(map.affinity(), &[], conditions, add_lock);
        if is_taken {
            for lock in self.uses.drain(start..) {
                table.remove_use(lock);
            }
            return Err(Unclaimed::Taken);
        }
        if commands.iter().any(|command| command.is_script()) {
            requesters::note_transaction(self.hold.terms.tid);
        }
        self.links.push(ClaimedLink { member, uses: start..self.uses.len(), is_released: Cell::new(false) });
        Ok(())
    }

    /// Its shard and its database.
    pub fn site(&self) -> Site {
        self.hold.place.site()
    }

    /// The transaction that owns the locks.
    pub fn tid(&self) -> TxnId {
        self.hold.terms.tid
    }

    /// Whether the shard has answered, or never will.
    pub fn is_answered(&self) -> bool {
        self.hold.is_answered.get()
    }

    /// Waits until it [is answered](Self::is_answered).
    pub async fn answered(&self) {
        if !self.is_answered() {
            self.hold.answered.notified().await;
        }
    }

    /// The links that lack a lock.
    pub fn unlocked(&self) -> Vec<usize> {
        let table = self.hold.table.borrow();
        (0..self.links.len()).filter(|link| !self.locks_of(*link).iter().all(|lock| table.is_held(*lock))).collect()
    }

    /// Notes that the request of `link` may still reach the shard. It would check only that the hold stands, so the locks must stay for as
    /// long as that does.
    pub fn note_lost_reply(&self, link: usize) {
        self.hold.table.borrow_mut().doubt(self.links[link].member);
    }

    /// Releases the locks that only `link` needs.
    pub fn release(&self, link: usize) {
        if self.links[link].is_released.replace(true) {
            return;
        }
        let mut table = self.hold.table.borrow_mut();
        for lock in self.locks_of(link) {
            if table.remove_use(*lock) {
                self.hold.work.notify_one();
            }
        }
    }

    /// Whether [`run`](Self::run) takes a link of these plain `commands`.
    pub fn can_run(&self, commands: &[&Routed]) -> bool {
        let may_share = Optimization::SharedHolds.is_allowed() && self.hold.waits.shards.abilities().allow_undeclared_slots();
        may_share && shared_hold::can_carry(commands, self.hold.terms.proto)
    }

    /// Runs locked `links` with their commands in a script that other claims share, and then `releases` their locks. Returns `None` for
    /// each link that has not run. It keeps its locks, and no later link of its participant has run.
    ///
    /// # Errors
    /// [`ExecError::OutcomeUnknown`] if any of them may have run.
    pub async fn run<'a>(
        &self,
        links: impl Iterator<Item = (usize, &'a [&'a Routed])> + Clone,
        releases: bool,
    ) -> Result<Vec<Option<Replies>>, ExecError> {
        let proto = self.hold.terms.proto;
        let encoded = Links::of(links.clone().map(|(_, commands)| commands), proto);
        let locks = links.clone().map(|(link, _)| (self.links[link].member, self.locks_of(link).into())).collect();
        let are_sets = encoded.are_sets;
        let (answer, answered) = oneshot::channel();
        let run = Run { links: encoded, locks, releases, answer };
        if run.locks.is_empty() || run.values() > STEP_VALUES_MAX {
            return Ok(vec![None; run.locks.len()]);
        }
        self.hold.due.borrow_mut().push(run);
        self.hold.work.notify_one();
        let mut replies = answered.await.unwrap_or(Err(ExecError::OutcomeUnknown))?;
        for (replies, (_, commands)) in replies.iter_mut().zip(links).filter(|_| !are_sets) {
            for (reply, command) in replies.iter_mut().flatten().zip(commands) {
                shared_hold::restore(reply, command, proto);
            }
        }
        Ok(replies)
    }

    fn locks_of(&self, link: usize) -> &[usize] {
        &self.uses[self.links[link].uses.clone()]
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        for link in 0..self.links.len() {
            self.release(link);
        }
        self.hold.live_claims.update(|count| count - 1);
        if self.hold.live_claims.get() == 0 {
            self.hold.work.notify_one();
        }
    }
}

/// Whether one script may take the locks of many claims. Otherwise each claim has a hold of its own.
fn may_share(shards: &Shards) -> bool {
    Optimization::SharedHolds.is_allowed() && shards.abilities().allow_bundles()
}

/// A hold with so many locks, or with keys of this size, takes no further claim. Its scripts must not keep the shard for long.
const SHARED_LOCKS_MAX: usize = 256;
const SHARED_BYTES_MAX: usize = 32 * 1024;

/// With so many it takes no further link. A link has up to 256 locks, and the scripts pass two names for each of 1,024 to one command.
const LOCKS_MAX: usize = 768;

/// Most claims have no more links.
const LINKS_USUAL: usize = 8;
