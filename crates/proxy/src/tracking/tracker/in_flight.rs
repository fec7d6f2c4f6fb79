//! What the tracker knows of a client's unanswered requests.
//!
//! A request's *end* is the number of the window's entry behind it. It is answered when the head of the window has reached that number.
//!
//! A key enters the table when its read is dispatched, which may be long before the read runs. A change in between removes the key, so its
//! invalidation must follow the reply. The window ensures that, except with REDIRECT. Those invalidations wait here.

use std::collections::VecDeque;
use std::hash::BuildHasher as _;

use bytes::Bytes;
use foldhash::HashMap;
use foldhash::fast::FixedState;

use super::{Invalidation, State, Tracker};

/// The unanswered requests of one client.
#[derive(Default)]
pub(super) struct InFlight {
    /// With REDIRECT: the end of the last read, until its reply has left.
    last_read: Option<u64>,
    redirected: VecDeque<Redirected>,
    /// With NOLOOP: the end of the last write of each key, by the key's hash. Keys with the same hash only wait unnecessarily.
    writes: HashMap<u64, u64>,
}

/// An invalidation that waits for a read.
struct Redirected {
    end: u64,
    /// The client that gets it.
    target: u64,
    news: Invalidation,
}

impl InFlight {
    /// Keeps `news` for the client `target` if a read is in flight. Returns whether it does.
    pub(super) fn keeps(&mut self, target: u64, news: &Invalidation) -> bool {
        let Some(end) = self.last_read else { return false };
        if self.redirected.len() < REDIRECTED_MAX {
            self.redirected.push_back(Redirected { end, target, news: news.clone() });
        } else if let Some(last) = self.redirected.back_mut() {
            *last = Redirected { end, target, news: Invalidation::All };
        }
        true
    }
}

impl Tracker {
    /// Client `id` has a read in flight until `end`.
    pub(in crate::tracking) fn note_read(&self, id: u64, end: u64) {
        let mut state = self.state.borrow_mut();
        if let Some(client) = state.clients.get_mut(&id).filter(|client| client.terms.redirect.is_some()) {
            client.in_flight.last_read = Some(end);
        }
    }

    /// Client `id` has a write of `keys` in flight until `end`.
    pub(in crate::tracking) fn note_writes<'a>(&self, id: u64, keys: impl Iterator<Item = &'a Bytes>, end: u64) {
        let mut state = self.state.borrow_mut();
        let Some(client) = state.clients.get_mut(&id) else { return };
        for key in keys {
            client.in_flight.writes.insert(hash(key), end);
        }
    }

    /// Whether client `id` has a write of one of `keys` in flight, when the head of its window is at `head`.
    pub(in crate::tracking) fn is_writing(&self, id: u64, keys: &[Bytes], head: u64) -> bool {
        let state = self.state.borrow();
        let Some(client) = state.clients.get(&id) else { return false };
        keys.iter().any(|key| client.in_flight.writes.get(&hash(key)).is_some_and(|end| *end > head))
    }

    /// Client `id` has been sent its replies up to `head`. Returns whether the tracker has to hear of further ones.
    pub(in crate::tracking) fn note_answered(&self, id: u64, head: u64) -> bool {
        let mut state = self.state.borrow_mut();
        let State { clients, scripting, .. } = &mut *state;
        if scripting.get(&id).is_some_and(|end| *end <= head) {
            scripting.remove(&id);
        }
        let Some(client) = clients.get_mut(&id) else { return false };
        let InFlight { last_read, redirected, writes } = &mut client.in_flight;
        let due = redirected.partition_point(|waiting| waiting.end <= head);
        for Redirected { target, news, .. } in redirected.drain(..due) {
            if let Some(queue) = self.queues.of_client(target) {
                queue.put(target, news);
            }
        }
        *last_read = last_read.filter(|end| *end > head);
        writes.retain(|_, end| *end > head);
        if last_read.is_none() && writes.is_empty() {
            // An idle client keeps no memory for its longest pipeline.
            client.in_flight = InFlight::default();
            return scripting.contains_key(&id);
        }
        true
    }
}

fn hash(key: &[u8]) -> u64 {
    FixedState::default().hash_one(key)
}

/// If more invalidations wait, the last one says that any key may have changed.
const REDIRECTED_MAX: usize = 4096;
