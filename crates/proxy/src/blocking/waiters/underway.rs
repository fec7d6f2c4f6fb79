//! Writes and moves in flight, and the keys where the elements that they bring may be by now.
//!
//! Waiting clients also poll, so one may find an element before the element's writer has the shard's answer. If that client moves the
//! element on and leaves, the writer finds an empty queue. It would then get its reply while other clients still move the element from key
//! to key.
//!
//! So a writer registers, before it writes, the keys to which it may bring something. A waiting client does the same before a move. A
//! client that was served by a move adds the move's destination to all writes and moves that may have brought the element. When a writer
//! has its answer, it hands its token to the first client at each of its keys. The element is at one of these keys, or the first client
//! there is just moving it on and takes the token along.
//!
//! A key too many costs one attempt. The keys are forgotten with the write, so a circle of moves ends like any other chain.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::{Key, QueueName, Tokens, WaitingRoom, WakeToken, hand};

/// A write, or a move by a waiting client, that is not answered yet.
#[derive(Debug)]
pub(crate) struct Underway {
    room: Arc<WaitingRoom>,
    number: u64,
}

/// All writes and moves in flight.
#[derive(Debug, Default)]
pub(super) struct InFlight {
    /// For each of them, by its number: the keys to which it may have brought something.
    places: HashMap<u64, Vec<Key>>,
    /// The same by key, so that a move does not look at all others.
    numbers: HashMap<Key, HashSet<u64>>,
    /// The number of the next one.
    next: u64,
}

impl WaitingRoom {
    /// Registers a command that is about to bring something to `keys`.
    pub(crate) fn begin_write(self: &Arc<Self>, keys: impl IntoIterator<Item = Key>) -> Underway {
        let in_flight = &mut self.lock().in_flight;
        let number = in_flight.next;
        in_flight.next += 1;
        in_flight.add(number, keys);
        Underway { room: Arc::clone(self), number }
    }
}

impl Underway {
    /// The write was answered, and may have brought something to `keys` too. Hands `token` to the clients that may have what it brought.
    pub(crate) fn finish(self, keys: impl IntoIterator<Item = Key>, token: WakeToken) {
        let mut state = self.room.lock();
        let places = state.in_flight.remove(self.number).into_iter().chain(keys);
        let (awaited, draining): (Vec<_>, Vec<_>) = places
            .flat_map(|place| state.firsts(&place))
            .cloned()
            .partition(|first| !first.is_draining.load(Ordering::Relaxed) || state.has_blocked(&first.names));
        hand(token.into(), awaited);
        hand(Tokens::default(), draining);
    }
}

impl Drop for Underway {
    fn drop(&mut self) {
        self.room.lock().in_flight.remove(self.number);
    }
}

impl InFlight {
    /// A client has taken something from one of `names`, and its move is over. Returns where the element may be now.
    pub(super) fn moved_on(&mut self, names: &[QueueName], moving: &Underway) -> Vec<Key> {
        let places = self.remove(moving.number);
        let bringing: Vec<u64> =
            names.iter().filter_map(|name| self.numbers.get(&(name.db, name.key.clone()))).flatten().copied().collect();
        for number in bringing {
            self.add(number, places.iter().cloned());
        }
        places
    }

    fn add(&mut self, number: u64, keys: impl IntoIterator<Item = Key>) {
        let new = keys.into_iter().filter(|key| self.numbers.entry(key.clone()).or_default().insert(number));
        self.places.entry(number).or_default().extend(new);
    }

    fn remove(&mut self, number: u64) -> Vec<Key> {
        let places = self.places.remove(&number).unwrap_or_default();
        for place in &places {
            if self.numbers.get_mut(place).is_some_and(|numbers| numbers.remove(&number) && numbers.is_empty()) {
                self.numbers.remove(place);
            }
        }
        places
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use tokio::sync::oneshot::{self, error::TryRecvError};

    use super::super::{Family, Ticket};
    use super::*;

    fn wait(room: &Arc<WaitingRoom>, id: u64, key: &'static str) -> Ticket {
        room.join(id, vec![QueueName { family: Family::List, db: 0, key: Bytes::from_static(key.as_bytes()), group: None }])
    }

    fn to(room: &Arc<WaitingRoom>, key: &'static str) -> Underway {
        room.begin_write([(0, Bytes::from_static(key.as_bytes()))])
    }

    fn must_be_empty(room: &WaitingRoom) {
        let state = room.lock();
        assert!(state.in_flight.places.is_empty() && state.in_flight.numbers.is_empty());
        assert!(state.by_key.is_empty() && state.by_client.is_empty());
    }

    #[test]
    fn a_writer_waits_for_moves_that_were_ahead_of_its_answer() {
        let room = Arc::new(WaitingRoom::default());
        let (mut first, mut second, third) = (wait(&room, 1, "a"), wait(&room, 2, "b"), wait(&room, 3, "c"));
        let write = to(&room, "a");
        // Both have found the element by themselves, and the second was even answered before the first.
        let (one, other) = (to(&room, "b"), to(&room, "c"));
        second.leave(Some(&other), Tokens::default());
        first.leave(Some(&one), Tokens::default());
        let (token, mut done) = oneshot::channel();
        write.finish([], Arc::new(token));
        assert_eq!(done.try_recv(), Err(TryRecvError::Empty));
        assert_eq!(third.tokens().len(), 1);
        assert_eq!(done.try_recv(), Err(TryRecvError::Closed));
        drop((first, second, third, one, other));
        must_be_empty(&room);
    }

    #[test]
    fn who_moves_what_somebody_has_taken_already_passes_errands_to_where_it_is() {
        let room = Arc::new(WaitingRoom::default());
        let (mut first, mut second, third) = (wait(&room, 1, "a"), wait(&room, 2, "b"), wait(&room, 3, "c"));
        let write = to(&room, "a");
        let (one, other) = (to(&room, "b"), to(&room, "c"));
        second.leave(Some(&other), Tokens::default());
        // The first client's move is not answered when the write is.
        let (token, mut done) = oneshot::channel();
        write.finish([], Arc::new(token));
        first.leave(Some(&one), Tokens::default());
        assert_eq!(done.try_recv(), Err(TryRecvError::Empty));
        drop(third);
        assert_eq!(done.try_recv(), Err(TryRecvError::Closed));
        drop((first, second, one, other));
        must_be_empty(&room);
    }

    #[test]
    fn a_circle_of_moves_ends() {
        let room = Arc::new(WaitingRoom::default());
        let (mut first, mut second) = (wait(&room, 1, "a"), wait(&room, 2, "b"));
        let write = to(&room, "a");
        let (one, other) = (to(&room, "b"), to(&room, "a"));
        first.leave(Some(&one), Tokens::default());
        let (token, mut done) = oneshot::channel();
        write.finish([], Arc::new(token));
        assert_eq!(done.try_recv(), Err(TryRecvError::Empty));
        second.leave(Some(&other), second.tokens());
        assert_eq!(done.try_recv(), Err(TryRecvError::Closed));
        drop((first, second, one, other));
        must_be_empty(&room);
    }
}
