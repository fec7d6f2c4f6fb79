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

use bytes::Bytes;
use futures::future::{FutureExt as _, LocalBoxFuture, Shared};

use super::call::call;
use super::error::UpstreamError;
use super::shared::SharedConn;
use crate::resp::Request;

/// The shared calls to one node.
pub struct ReplicaWaitConn {
    conn: Rc<SharedConn>,
    /// The call that has not begun. New callers join it.
    next: RefCell<Option<Round>>,
    /// The call that was created last. The next one begins after it.
    last: RefCell<Option<Round>>,
}

/// A call, with the frame that answers each of its requests. Every caller that awaits it drives it.
type Round = Shared<LocalBoxFuture<'static, Result<Rc<[Bytes]>, UpstreamError>>>;

impl ReplicaWaitConn {
    pub(super) fn new(conn: Rc<SharedConn>) -> Rc<Self> {
        Rc::new(Self { conn, next: RefCell::default(), last: RefCell::default() })
    }

    /// Joins a call that begins after this, and returns the frames that answer it. The first caller provides its `requests`; for later
    /// callers the closure is not called.
    ///
    /// # Errors
    /// As [`call`].
    pub async fn join(self: &Rc<Self>, requests: impl FnOnce() -> Vec<Request>) -> Result<Rc<[Bytes]>, UpstreamError> {
        let joined = self.next.borrow().clone();
        let round = joined.unwrap_or_else(|| self.begin(requests()));
        round.await
    }

    fn begin(self: &Rc<Self>, requests: Vec<Request>) -> Round {
        let (this, conn) = (Rc::downgrade(self), Rc::clone(&self.conn));
        let before = self.last.take().filter(|round| round.peek().is_none());
        let round = async move {
            if let Some(before) = before {
                before.await?;
            }
            if let Some(this) = this.upgrade() {
                this.next.take();
            }
            call(&conn, &requests).await.map(Rc::from)
        };
        let round = round.boxed_local().shared();
        self.next.replace(Some(round.clone()));
        self.last.replace(Some(round.clone()));
        round
    }
}
