//! Shared calls to one node, such as waiting for replicas.
//!
//! Such a call takes as long for one caller as for a thousand, and its reply covers everything before it. One call runs at a time. A caller
//! that comes while a call is in flight joins the next one. The call delays every later reply on its connection, so it has a connection of
//! its own.
//!
//! A call is sent only after all its callers have joined. When a call is lost with its connection, the next one fails too. Its callers
//! joined while the old connection still stood, and the server may have come back without the writes that they ask about.

use std::cell::RefCell;
use std::rc::Rc;

use futures::future::{FutureExt as _, LocalBoxFuture, Shared};

use super::shared::SharedConn;
use crate::upstream::error::UpstreamError;

/// The shared calls to one node.
pub struct ReplicaWaitConn {
    conn: Rc<SharedConn>,
    /// The call that has not begun. New callers join it.
    next: RefCell<Option<Round>>,
    /// The call that was created last. The next one begins after it.
    last: RefCell<Option<Round>>,
}

/// What a shard says about its replicas and its file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Confirmation {
    /// They have what was asked for, or the configuration asks for nothing.
    Enough,
    /// Too few have it.
    TooFew,
    /// No answer: the shard was unreachable, or was no longer a primary.
    Lost,
}

/// A call. Every caller that awaits it drives it.
type Round = Shared<LocalBoxFuture<'static, Result<Confirmation, UpstreamError>>>;

impl ReplicaWaitConn {
    pub(in crate::upstream) fn new(conn: Rc<SharedConn>) -> Rc<Self> {
        Rc::new(Self { conn, next: RefCell::default(), last: RefCell::default() })
    }

    /// Joins a call that begins after this. The first caller's `make` builds it for the connection; for later callers it is not called.
    pub async fn join<F>(self: &Rc<Self>, make: impl FnOnce(Rc<SharedConn>) -> F) -> Confirmation
    where
        F: Future<Output = Result<Confirmation, UpstreamError>> + 'static,
    {
        let joined = self.next.borrow().clone();
        let round = joined.unwrap_or_else(|| self.begin(make(Rc::clone(&self.conn))));
        round.await.unwrap_or(Confirmation::Lost)
    }

    fn begin(self: &Rc<Self>, call: impl Future<Output = Result<Confirmation, UpstreamError>> + 'static) -> Round {
        let this = Rc::downgrade(self);
        let before = self.last.take().filter(|round| round.peek().is_none());
        let round = async move {
            let mut failed = None;
            if let Some(before) = before {
                failed = before.await.err();
            }
            if let Some(this) = this.upgrade() {
                this.next.take();
            }
            match failed {
                Some(error) => Err(error),
                None => call.await,
            }
        };
        let round = round.boxed_local().shared();
        self.next.replace(Some(round.clone()));
        self.last.replace(Some(round.clone()));
        round
    }
}
