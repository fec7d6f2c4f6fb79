//! The steps of an attempt that are in flight.

use std::pin::Pin;
use std::task::{Context, Poll};

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;

/// Futures that run concurrently.
///
/// Most attempts have two or three participants. Their steps run in slots that the caller has pinned, so they need neither allocations nor
/// wakers of their own. Each wake-up polls all slots, which does not scale, so further steps go to a [`FuturesUnordered`].
pub(super) struct InFlight<'a, F> {
    slots: [Pin<&'a mut Option<F>>; 3],
    overflow: Option<FuturesUnordered<F>>,
}

impl<'a, F: Future> InFlight<'a, F> {
    pub(super) fn new(slots: [Pin<&'a mut Option<F>>; 3]) -> Self {
        Self { slots, overflow: None }
    }

    /// Adds the future that `make` returns. It is large, and the closure lets the compiler build it in place.
    pub(super) fn push(&mut self, make: impl FnOnce() -> F) {
        match self.slots.iter_mut().find(|slot| slot.is_none()) {
            Some(slot) => slot.set(Some(make())),
            None => self.overflow.get_or_insert_default().push(make()),
        }
    }

    /// Returns the output of a future that has finished, or `None` if no future is left.
    pub(super) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<F::Output>> {
        let mut is_pending = false;
        for slot in &mut self.slots {
            let Some(future) = slot.as_mut().as_pin_mut() else { continue };
            if let Poll::Ready(output) = future.poll(cx) {
                slot.set(None);
                return Poll::Ready(Some(output));
            }
            is_pending = true;
        }
        match &mut self.overflow {
            Some(overflow) if !overflow.is_empty() => overflow.poll_next_unpin(cx),
            _ if is_pending => Poll::Pending,
            _ => Poll::Ready(None),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::Waker;

    use tokio::sync::oneshot;

    use super::*;

    #[test]
    fn futures_finish_in_any_order_in_the_slots_and_beyond_them() {
        let mut cx = Context::from_waker(Waker::noop());
        let slots = [pin!(None), pin!(None), pin!(None)];
        let mut in_flight = InFlight::new(slots);
        for ranks in [[0, 1, 2, 3, 4], [4, 3, 2, 1, 0], [1, 4, 2, 0, 3]] {
            let mut senders = Vec::new();
            for rank in ranks {
                let (sender, receiver) = oneshot::channel::<u8>();
                in_flight.push(|| receiver);
                senders.push((rank, sender));
            }
            senders.sort_by_key(|(rank, _)| *rank);
            for (rank, sender) in senders {
                assert_eq!(in_flight.poll_next(&mut cx), Poll::Pending);
                assert_eq!(sender.send(rank), Ok(()));
                assert_eq!(in_flight.poll_next(&mut cx), Poll::Ready(Some(Ok(rank))));
            }
            assert_eq!(in_flight.poll_next(&mut cx), Poll::Ready(None));
        }
    }
}
