//! Early acknowledgement: a client gets its replies as soon as the transaction is decided, if they are known by then.
//!
//! Once every participant has been prepared, the transaction will be applied everywhere, whichever process dies; commit only carries it
//! out. A client waits for commit only because it needs the replies of its commands. The replies to MSET and to SET without options are
//! known before. So their client is answered one round trip sooner, as in CockroachDB's parallel commits (Taft et al., *CockroachDB: The
//! Resilient Geo-Distributed SQL Database*, SIGMOD 2020).
//!
//! From then on, other commands find the keys locked until commit has arrived, and wait. So this is for `isolation: strict`, where all
//! commands check locks. `model::isolation` explores it. Two cases need care:
//!
//! - **The client itself** waits for its commits before it sends anything but another such transaction ([`PendingAcks`]): meeting its own
//!   locks would cost more.
//! - **Commands over the whole keyspace** (KEYS, FLUSHALL …) respect no locks. They wait until all prepared transactions are finished
//!   ([`settle`](crate::txn::keyspace::settle)).
//!
//! The latches of the transaction's keys are held as long as its locks.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;

use crate::topology::Abilities;
use crate::txn::outcome::Executed;
use crate::txn::step::ParticipantDriver;
use crate::txn::wait::Admission;
use crate::ways::Optimization;

/// How many transactions of a client are unfinished and may be acknowledged early, or were.
#[derive(Default)]
pub struct PendingAcks {
    count: Cell<usize>,
    waker: RefCell<Option<Waker>>,
}

impl PendingAcks {
    /// Whether there are none.
    pub fn is_settled(&self) -> bool {
        self.count.get() == 0
    }

    /// Ready when there are none; otherwise the task of `cx` is woken then.
    pub fn poll_settled(&self, cx: &Context<'_>) -> Poll<()> {
        if self.is_settled() {
            return Poll::Ready(());
        }
        self.waker.replace(Some(cx.waker().clone()));
        Poll::Pending
    }
}

/// A transaction that may be acknowledged early. It lasts until its driver and its client's task have dropped this.
pub(in crate::txn) struct Early {
    client: Rc<PendingAcks>,
    turn: RefCell<Option<Admission>>,
}

impl Early {
    /// For a transaction of `members`; `None` if its replies are not known in advance.
    pub(in crate::txn) fn of(client: &Rc<PendingAcks>, members: &[ParticipantDriver], servers: Abilities) -> Option<Rc<Self>> {
        // Without its lock, a key would show the old value after the reply.
        if servers.evicts || !Optimization::EarlyReplies.is_allowed() || !members.iter().all(ParticipantDriver::answers_ok) {
            return None;
        }
        client.count.set(client.count.get() + 1);
        Some(Rc::new(Self { client: Rc::clone(client), turn: RefCell::default() }))
    }

    /// The replies for all `commands`. `turn` is kept until the commands are carried out.
    pub(in crate::txn) fn tell(&self, turn: Option<Admission>, commands: usize) -> Executed {
        self.turn.replace(turn);
        Executed::Replies(vec![Bytes::from_static(b"+OK\r\n"); commands])
    }
}

impl Drop for Early {
    fn drop(&mut self) {
        self.client.count.set(self.client.count.get() - 1);
        if self.client.is_settled() {
            self.client.waker.take().into_iter().for_each(Waker::wake);
        }
    }
}
