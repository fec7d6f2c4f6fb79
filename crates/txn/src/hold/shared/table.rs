//! The locks of one shared hold: who uses each, and which can be released (pure).

use std::collections::hash_map::Entry;
use std::hash::BuildHasher as _;

use foldhash::{HashMap, HashMapExt as _};
use smallvec::SmallVec;
use weft_routing::route::Place;

use crate::protocol::bundle::{Members, Taken};
use crate::protocol::{Batch, KeyLock, LockMode, Participant};

/// Indices of locks. In a cluster, most participants of a hold have one.
pub(super) type Indices = SmallVec<usize, 2>;

pub(super) struct Table {
    pub(super) members: Vec<Member>,
    /// The index of each member.
    places: HashMap<Place, usize>,
    pub(super) locks: Vec<Lock>,
    /// The index of each lock, by a hash of its member and its key.
    names: HashMap<u64, usize>,
    /// The size of all keys.
    pub(super) bytes: usize,
}

/// A participant of the hold.
pub(super) struct Member {
    pub(super) place: Place,
    pub(super) at: Participant,
    /// The indices of its locks.
    locks: Indices,
    /// How many calls in flight may release some of them.
    calls: u32,
    standing: Standing,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Standing {
    /// The shard has exactly the locks that count as held.
    Sure,
    /// It may have more or fewer. So all are released together in the end, by a script that looks at each.
    Unsure,
    /// The hold is not in its lock set.
    Gone,
}

pub(super) struct Lock {
    pub(super) lock: KeyLock,
    member: usize,
    /// The claim that uses it, unless several do.
    claim: Option<u32>,
    uses: u32,
    status: Status,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Status {
    Asked,
    Held,
    /// A call in flight may release it.
    Releasing,
    /// It was refused or released.
    Gone,
}

/// The locks that one call releases at one member.
pub(super) struct Release {
    pub(super) member: usize,
    pub(super) locks: Indices,
    /// The hold then leaves the lock set.
    pub(super) is_last: bool,
    /// The script has to look at each lock.
    pub(super) is_unsure: bool,
}

/// What has become of a [`Release`].
#[derive(Clone, Copy)]
pub(super) enum Ending {
    Released,
    /// The call has released nothing.
    Kept,
    Unknown,
}

impl Table {
    pub(super) fn new() -> Self {
        let (locks, names) = (Vec::with_capacity(LOCKS_USUAL), HashMap::with_capacity(LOCKS_USUAL));
        Self { members: Vec::new(), places: HashMap::new(), locks, names, bytes: 0 }
    }

    /// The index of the member at `place`. `at` names it if it is new.
    pub(super) fn member(&mut self, place: Place, at: impl FnOnce() -> Option<Participant>) -> Option<usize> {
        match self.places.entry(place) {
            Entry::Occupied(known) => Some(*known.get()),
            Entry::Vacant(new) => {
                self.members.push(Member { place, at: at()?, locks: Indices::new(), calls: 0, standing: Standing::Sure });
                Some(*new.insert(self.members.len() - 1))
            }
        }
    }

    /// Notes that `claim` uses the lock `wanted`, and returns its index. `None` if another claim is in the way.
    pub(super) fn add(&mut self, member: usize, wanted: KeyLock, claim: u32) -> Option<usize> {
        let name = self.names.hasher().hash_one((member, &wanted.key));
        let index = *self.names.entry(name).or_insert(self.locks.len());
        let Some(known) = self.locks.get_mut(index) else {
            self.bytes += wanted.key.len();
            self.members[member].locks.push(index);
            self.locks.push(Lock { lock: wanted, member, claim: Some(claim), uses: 1, status: Status::Asked });
            return Some(index);
        };
        // Two names may have the same hash.
        if known.member != member || known.lock.key != wanted.key {
            return None;
        }
        if known.claim != Some(claim) {
            if known.lock.is_exclusive() || wanted.is_exclusive() {
                return None;
            }
            known.claim = None;
        } else if wanted.is_exclusive() {
            known.lock.mode = LockMode::Exclusive;
        }
        known.uses += 1;
        Some(index)
    }

    /// Ends one use of the lock `index`. Returns whether the shard may have to hear of it.
    pub(super) fn remove_use(&mut self, index: usize) -> bool {
        let lock = &mut self.locks[index];
        lock.uses -= 1;
        lock.uses == 0 && lock.status != Status::Gone
    }

    pub(super) fn is_held(&self, index: usize) -> bool {
        self.locks[index].status == Status::Held
    }

    /// Takes no further lock, and leaves out those that are no longer used. Returns the members that have any.
    pub(super) fn close(&mut self) -> Vec<usize> {
        self.names = HashMap::new();
        for member in &mut self.members {
            member.locks.retain(|index| self.locks[*index].uses > 0);
            // The answer numbers the locks in this order.
            member.locks.sort_by_key(|index| !self.locks[*index].lock.is_exclusive());
            if member.locks.is_empty() {
                member.standing = Standing::Gone;
            }
        }
        (0..self.members.len()).filter(|member| !self.members[*member].locks.is_empty()).collect()
    }

    /// What to ask of these `members`.
    pub(super) fn questions<'a>(&'a self, members: &'a [usize]) -> impl Members<'a> {
        members.iter().map(|member| (&self.members[*member].at, self.key_locks(&self.members[*member].locks)))
    }

    /// The same for one of them.
    pub(super) fn question(&self, member: usize) -> Batch {
        self.batch(member, &self.members[member].locks).1
    }

    /// The locks with these `indices`.
    pub(super) fn key_locks<'a>(&'a self, indices: &'a [usize]) -> impl Iterator<Item = &'a KeyLock> + Clone {
        indices.iter().map(|index| &self.locks[*index].lock)
    }

    /// Notes what `member` has answered, or that its answer is lost. If it `may_evict`, its locks can vanish at any time.
    pub(super) fn note_answer(&mut self, member: usize, answer: Option<Taken>, may_evict: bool) {
        let member = &mut self.members[member];
        let mut has_any = false;
        for (position, index) in member.locks.iter().enumerate() {
            let is_held = answer.as_ref().is_some_and(|taken| taken.has(position));
            self.locks[*index].status = if is_held { Status::Held } else { Status::Gone };
            has_any |= is_held;
        }
        member.standing = match answer {
            Some(_) if !has_any => Standing::Gone,
            Some(_) if !may_evict => Standing::Sure,
            _ => Standing::Unsure,
        };
    }

    /// Begins a call at `member` after which these `uses` are over. It releases the locks that have no other use.
    pub(super) fn begin_call(&mut self, member: usize, mut uses: Indices) -> Release {
        uses.sort_unstable();
        let is_sure = self.members[member].standing == Standing::Sure;
        let ending =
            uses.chunk_by(usize::eq).filter(|same| is_sure && self.is_held(same[0]) && self.locks[same[0]].uses as usize == same.len());
        let locks = ending.map(|same| same[0]).collect();
        self.begin_release(member, locks)
    }

    /// Begins to release the locks that are no longer used.
    pub(super) fn begin_releases(&mut self) -> Vec<Release> {
        let mut releases = Vec::new();
        for index in 0..self.members.len() {
            let member = &self.members[index];
            if member.standing == Standing::Gone {
                continue;
            }
            let unused = Indices::from_iter(self.held(index).filter(|lock| self.locks[*lock].uses == 0));
            let is_over = member.calls == 0 && unused.len() == self.held(index).count();
            if is_over && member.standing == Standing::Unsure {
                let locks = member.locks.clone();
                releases.push(Release { is_last: true, is_unsure: true, ..self.begin_release(index, locks) });
            } else if is_over || !unused.is_empty() && member.standing == Standing::Sure {
                releases.push(self.begin_release(index, unused));
            }
        }
        releases
    }

    fn begin_release(&mut self, member: usize, locks: Indices) -> Release {
        for index in &locks {
            self.locks[*index].status = Status::Releasing;
        }
        let Member { calls, standing, .. } = self.members[member];
        let is_last = standing == Standing::Sure && calls == 0 && self.held(member).next().is_none();
        self.members[member].calls += 1;
        Release { member, locks, is_last, is_unsure: false }
    }

    /// Notes what has become of each of `releases`.
    pub(super) fn end_calls(&mut self, releases: &[Release], endings: impl Iterator<Item = Ending>) {
        for (release, ending) in releases.iter().zip(endings) {
            self.end_call(release, ending);
        }
    }

    fn end_call(&mut self, release: &Release, ending: Ending) {
        for index in &release.locks {
            self.locks[*index].status = if matches!(ending, Ending::Kept) { Status::Held } else { Status::Gone };
        }
        let member = &mut self.members[release.member];
        member.calls -= 1;
        match ending {
            Ending::Released if release.is_last => member.standing = Standing::Gone,
            Ending::Released | Ending::Kept => {}
            Ending::Unknown => self.doubt(release.member),
        }
    }

    /// Releases no further lock of `member` before all of them.
    pub(super) fn doubt(&mut self, member: usize) {
        let standing = &mut self.members[member].standing;
        if *standing == Standing::Sure {
            *standing = Standing::Unsure;
        }
    }

    /// The locks that are held at each member.
    pub(super) fn all_held(&self) -> Vec<(Place, Batch)> {
        let batches = (0..self.members.len()).map(|member| self.batch(member, &Vec::from_iter(self.held(member))));
        batches.filter(|(_, batch)| !batch.keys.is_empty()).collect()
    }

    /// These `locks` of `member`.
    pub(super) fn batch(&self, member: usize, locks: &[usize]) -> (Place, Batch) {
        let Member { place, at, .. } = &self.members[member];
        (*place, Batch::new(at.clone(), self.key_locks(locks).cloned().collect(), Vec::new()))
    }

    fn held(&self, member: usize) -> impl Iterator<Item = usize> {
        self.members[member].locks.iter().copied().filter(|index| self.is_held(*index))
    }
}

/// A busy worker's holds have about so many locks.
const LOCKS_USUAL: usize = 56;
