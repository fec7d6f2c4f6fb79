//! Clients that have come to a stream and have not read it yet.
//!
//! When a stream is deleted, a client that blocks in XREADGROUP is told, and one that blocks in XREAD waits for another stream. But a
//! client that comes after the deletion gets an error. A server has one thread, so the order of arrival decides. Here both commands travel
//! to the shard on different connections, and either may get there first.
//!
//! So a command that deletes streams or groups first waits for clients of the same process that have yet to read the key. That costs such a
//! command one more round trip. A command that adds to a stream makes no difference to those clients, and does not wait.

use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard, PoisonError};

use tokio::sync::oneshot;

use super::{Family, Key, QueueName, Ticket, Tokens, Waiter, WaitingRoom, WakeToken};

/// Ready when the clients have read that came before. The channel then closes; nothing is sent on it.
pub(crate) type Arrivals = oneshot::Receiver<()>;

impl WaitingRoom {
    /// Whether any client has come to a stream and has not read it yet. Every write reads this, without the lock.
    pub(crate) fn has_arrivals(&self) -> bool {
        self.arriving.load(Ordering::Relaxed) > 0
    }

    /// Waits for the clients that have come to one of the streams `keys`. `None` if there are none.
    pub(crate) fn arrivals(&self, keys: impl Iterator<Item = Key>) -> Option<Arrivals> {
        let state = self.has_arrivals().then(|| self.lock())?;
        waited_for(
            keys.flat_map(|(db, key)| state.at(db, &key)).filter(|(name, _)| name.family == Family::Stream).flat_map(|(_, queue)| queue),
        )
    }

    /// Waits for the clients that have come to any stream. `None` if there are none.
    pub(crate) fn arrivals_anywhere(&self) -> Option<Arrivals> {
        let state = self.has_arrivals().then(|| self.lock())?;
        waited_for(state.by_client.values())
    }

    /// Notes that a client comes to `names`. If a stream is among them, returns the set for the tokens of commands that let it read
    /// first.
    pub(super) fn arrive(&self, names: &[QueueName]) -> Option<Tokens> {
        names.iter().any(|name| name.family == Family::Stream).then(|| {
            self.arriving.fetch_add(1, Ordering::Relaxed);
            Tokens::default()
        })
    }
}

impl Ticket {
    /// Notes that the client has read its streams, or is gone.
    pub(super) fn settle(&self) {
        if self.waiter.arrival().take().is_some() {
            self.room.arriving.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

impl Waiter {
    fn arrival(&self) -> MutexGuard<'_, Option<Tokens>> {
        self.arrival.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn waited_for<'a>(waiters: impl Iterator<Item = &'a Arc<Waiter>>) -> Option<Arrivals> {
    let (token, done) = oneshot::channel();
    let token = WakeToken::new(token);
    for waiter in waiters {
        waiter.arrival().iter_mut().for_each(|tokens| tokens.add(WakeToken::clone(&token).into()));
    }
    (WakeToken::strong_count(&token) > 1).then_some(done)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;

    #[test]
    fn who_takes_a_stream_away_waits_for_those_who_came_before_and_for_nobody_else() {
        let room = Arc::new(WaitingRoom::default());
        let name = |family, key: &'static str| vec![QueueName { family, db: 0, key: Bytes::from_static(key.as_bytes()), group: None }];
        let arrivals = |key: &'static str| room.arrivals([(0, Bytes::from_static(key.as_bytes()))].into_iter());
        let _list = room.join(1, name(Family::List, "k"));
        assert!(!room.has_arrivals() && arrivals("k").is_none());
        let (mut first, second) = (room.join(2, name(Family::Stream, "k")), room.join(3, name(Family::Stream, "k")));
        assert!(arrivals("other").is_none());
        let mut both = arrivals("k").into_iter().chain(room.arrivals_anywhere()).collect::<Vec<_>>();
        assert_eq!(both.len(), 2);
        first.block();
        both.iter_mut().for_each(|done| assert_eq!(done.try_recv(), Err(TryRecvError::Empty)));
        drop(second);
        both.iter_mut().for_each(|done| assert_eq!(done.try_recv(), Err(TryRecvError::Closed)));
        // The first client has read its stream, and waits.
        assert!(!room.has_arrivals() && arrivals("k").is_none());
    }
}
