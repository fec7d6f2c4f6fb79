//! Lets each round of a connection wait until the one before it is fixed, by the rules of [`Progress`].

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use tokio::sync::oneshot;
use weft_routing::order::progress::Progress;

/// The rounds of a connection that are under way and keep their order.
#[derive(Default)]
pub(super) struct Turns {
    progress: Rc<RefCell<Progress>>,
    /// Resolves when the last round is fixed.
    last: Option<oneshot::Receiver<()>>,
    /// The number of the last round that takes no locks.
    last_free: u64,
}

/// The place of one round among them. Dropping it before it is [fixed](Self::fix) cancels all later rounds.
pub(super) struct Turn {
    round: u64,
    is_first: bool,
    progress: Rc<RefCell<Progress>>,
    earlier: Cell<Option<oneshot::Receiver<()>>>,
    fixed: Cell<Option<oneshot::Sender<()>>>,
}

impl Turns {
    /// The turn of the next round, which has this number. It takes no locks if it `is_free`.
    pub(super) fn next(&mut self, round: u64, is_free: bool) -> Turn {
        if is_free {
            self.last_free = round;
        }
        let (fixed, last) = oneshot::channel();
        let earlier = self.last.replace(last);
        Turn { round, is_first: earlier.is_none(), progress: Rc::clone(&self.progress), earlier: earlier.into(), fixed: Some(fixed).into() }
    }

    /// Whether a further round may begin. Each round without locks takes a round trip of its own. So later ones ask for their locks only when
    /// it is sent, or they would keep other clients from their keys for all of that time.
    pub(super) fn may_go_on(&self) -> bool {
        let progress = self.progress.borrow();
        progress.may_go_on() && progress.has_sent(self.last_free)
    }
}

impl Turn {
    /// Whether no earlier round was under way when this one began.
    pub(super) fn is_first(&self) -> bool {
        self.is_first
    }

    /// Waits until the earlier rounds are fixed. Returns whether this one may be sent. After `false` or a cancellation, it must not be.
    pub(super) async fn take(&self) -> bool {
        if let Some(earlier) = self.earlier.take()
            && earlier.await.is_err()
        {
            return false;
        }
        self.progress.borrow_mut().send(self.round)
    }

    /// Lets the next round be sent.
    pub(super) fn fix(&self) {
        // The next round may have given up.
        let _ = self.fixed.take().map(|fixed| fixed.send(()));
    }

    /// See [`Progress::leave_unrun`].
    pub(super) fn leave_unrun(&self) -> bool {
        self.fixed.take();
        self.progress.borrow_mut().leave_unrun(self.round)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn no_round_begins_behind_one_without_locks_until_that_is_sent() {
        let mut turns = Turns::default();
        let locked = turns.next(1, false);
        assert!(turns.may_go_on());
        let free = turns.next(2, true);
        assert_eq!(locked.take().now_or_never(), Some(true));
        locked.fix();
        assert!(!turns.may_go_on());
        assert_eq!(free.take().now_or_never(), Some(true));
        assert!(turns.may_go_on());
    }
}
