//! One hold at each shard for the pipelines of all clients of a worker (protocol §7).
//!
//! A pipeline *claims* the keys of each of its chains. The claims of one turn of the worker share a transaction ID and one script call,
//! which takes the locks that are free and names the others. It never waits, and has no common verdict, so no claim depends on another.
//! Claims share a lock only if all of them read. A lock is released as soon as no claim uses it, usually by the script that runs its
//! commands.
//!
//! `table` keeps track of the locks, and `driver` talks to the shard.
//!
//! A cache may have evicted a lock. So there the locks are released together in the end, by a script that looks at each. At an endpoint,
//! and at a cache under LFU, each chain has a hold of its own, and gets all of its locks or none.

mod driver;
mod table;

use std::cell::RefCell;
use std::rc::Rc;

use bytes::Bytes;
use foldhash::HashMap;
use smallvec::SmallVec;
use tokio::sync::oneshot;
use tokio::task::yield_now;
use weft_redis::resp::Proto;
use weft_routing::route::{Place, Site};
use weft_settings::ways::Optimization;

use self::driver::{Run, SharedHold};
use crate::chain::Link;
use crate::outcome::ExecError;
use crate::protocol::shared_hold::{Chain, STEP_VALUES_MAX};
use crate::protocol::{TxnId, part};
use crate::shards::{Shards, requesters};
use crate::wait::Waits;

/// A worker's shared holds.
pub struct SharedHolds {
    waits: Rc<Waits>,
    /// Those that still take claims.
    open: RefCell<HashMap<(Site, Proto), Rc<SharedHold>>>,
}

/// The locks for the links of one chain. Dropping this releases them.
pub struct Claim {
    hold: Rc<SharedHold>,
    member: usize,
    uses: RefCell<SmallVec<Use, 2>>,
    /// How many of the first links have all of their locks among the `uses`.
    complete: usize,
    /// The next link has met the lock of another claim. Otherwise the hold had no room for it.
    has_met_claim: bool,
}

/// A link needs a lock.
struct Use {
    link: usize,
    lock: usize,
}

impl SharedHolds {
    pub(crate) fn new(waits: Rc<Waits>) -> Self {
        Self { waits, open: RefCell::default() }
    }

    /// Asks for the locks of `links`, which are at `place`, at the end of this turn. `None` if no shard has that place.
    pub fn claim<'a>(self: &Rc<Self>, place: Place, links: impl Iterator<Item = &'a Link>, proto: Proto) -> Option<Claim> {
        let map = self.waits.shards.upstreams.map();
        let place = place.followed(&map);
        let hold = self.open_hold(place, proto);
        let mut table = hold.table.borrow_mut();
        let member = table.member(place, || part::participant(&map, place))?;
        let number = hold.claims.replace(hold.claims.get() + 1);
        hold.live_claims.update(|count| count + 1);
        let mut uses = SmallVec::new();
        let (mut complete, mut has_met_claim) = (0, false);
        for link in links {
            if table.locks.len() >= LOCKS_MAX {
                break;
            }
            if link.is_script() {
                requesters::note_transaction(hold.terms.tid);
            }
            part::for_each_lock_of(map.affinity(), link.commands(), link.conditions(), |wanted| match table.add(member, wanted, number) {
                Some(lock) => uses.push(Use { link: complete, lock }),
                None => has_met_claim = true,
            });
            if has_met_claim {
                break;
            }
            complete += 1;
        }
        drop(table);
        Some(Claim { hold, member, uses: uses.into(), complete, has_met_claim })
    }

    fn open_hold(self: &Rc<Self>, place: Place, proto: Proto) -> Rc<SharedHold> {
        let shards = &self.waits.shards;
        let name = (place.site(), proto);
        let has_room = |hold: &&Rc<SharedHold>| {
            let table = hold.table.borrow();
            table.locks.len() < SHARED_LOCKS_MAX && table.bytes < SHARED_BYTES_MAX && may_share(shards)
        };
        if let Some(hold) = self.open.borrow().get(&name).filter(has_room) {
            return Rc::clone(hold);
        }
        let hold = Rc::new(SharedHold::new(&self.waits, place, shards.terms(proto)));
        self.open.borrow_mut().insert(name, Rc::clone(&hold));
        let (holds, driven) = (Rc::clone(self), Rc::clone(&hold));
        shards.spawn(async move {
            yield_now().await;
            holds.open.borrow_mut().retain(|_, open| !Rc::ptr_eq(open, &driven));
            driven.drive().await;
        });
        hold
    }
}

impl Claim {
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

    /// How many of the first links have their locks.
    pub fn locked(&self) -> usize {
        let table = self.hold.table.borrow();
        self.uses.borrow().iter().find(|used| !table.is_held(used.lock)).map_or(self.complete, |used| used.link)
    }

    /// The numbers of the links that have been refused a lock.
    pub fn refused(&self) -> Vec<usize> {
        let table = self.hold.table.borrow();
        let uses = self.uses.borrow();
        let by_shard = uses.iter().filter(|used| self.is_answered() && !table.is_held(used.lock)).map(|used| used.link);
        by_shard.chain(self.has_met_claim.then_some(self.complete)).collect()
    }

    /// Notes that a request under these locks may still reach the shard. It would check only that the hold stands, so the locks must stay for
    /// as long as that does.
    pub fn note_lost_reply(&self) {
        self.hold.table.borrow_mut().doubt(self.member);
    }

    /// Releases the locks that the first `kept` links do not need.
    pub fn release_behind(&self, kept: usize) {
        let mut table = self.hold.table.borrow_mut();
        let mut uses = self.uses.borrow_mut();
        let mut has_work = false;
        while let Some(used) = uses.pop_if(|used| used.link >= kept) {
            has_work |= table.remove_use(used.lock);
        }
        if has_work {
            self.hold.work.notify_one();
        }
    }

    /// Runs its locked `links` in a script that other claims share, and then `releases` their locks. Returns the replies to the first
    /// commands, which form whole links. The others have not run and keep their locks, as do all that such a script cannot take.
    ///
    /// # Errors
    /// [`ExecError::OutcomeUnknown`] if any of them may have run.
    pub async fn run<'a>(&self, links: impl Iterator<Item = &'a Link> + Clone, releases: bool) -> Result<Vec<Bytes>, ExecError> {
        let proto = self.hold.terms.proto;
        let shards = &self.hold.waits.shards;
        let may_share = Optimization::SharedHolds.is_allowed() && shards.abilities().allow_undeclared_slots();
        if !may_share || !links.clone().all(|link| link.may_share_script(proto)) {
            return Ok(Vec::new());
        }
        let (answer, answered) = oneshot::channel();
        let locks = self.uses.borrow().iter().map(|used| used.lock).collect();
        let run = Run { member: self.member, chain: Chain::of(links.map(Link::commands), proto), locks, releases, answer };
        if run.values() > STEP_VALUES_MAX {
            return Ok(Vec::new());
        }
        self.hold.due.borrow_mut().push(run);
        self.hold.work.notify_one();
        answered.await.unwrap_or(Err(ExecError::OutcomeUnknown))
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.release_behind(0);
        self.hold.live_claims.update(|count| count - 1);
        if self.hold.live_claims.get() == 0 {
            self.hold.work.notify_one();
        }
    }
}

/// Whether one script may take the locks of many claims. Otherwise each claim has a hold of its own, and gets all of its locks or none.
fn may_share(shards: &Shards) -> bool {
    Optimization::SharedHolds.is_allowed() && shards.abilities().allow_bundles()
}

/// A hold with so many locks, or with keys of this size, takes no further claim. Its scripts must not keep the shard for long.
const SHARED_LOCKS_MAX: usize = 256;
const SHARED_BYTES_MAX: usize = 32 * 1024;

/// With so many it takes no further link. A link has up to 256 locks, and the scripts pass two names for each of 1,024 to one command.
const LOCKS_MAX: usize = 768;
