//! Tells clients which transactions run on their behalf, so that an operator can get from a lock to its client.
//!
//! This stays in the proxy's memory: no id, request or record carries the client.

use std::pin::Pin;
use std::rc::Rc;

use weft_shards::upstream::overload::{Requester, with_requester};

use crate::protocol::TxnId;

tokio::task_local! {
    static MEMBERS: Vec<Rc<dyn Requester>>;
}

/// Runs the `work` of a group, whose transactions belong to all of its `clients`.
pub(crate) fn for_clients<F: Future>(clients: Vec<Rc<dyn Requester>>, work: Pin<&mut F>) -> impl Future<Output = F::Output> {
    MEMBERS.scope(clients, work)
}

/// Notes `tid` at the client of the running request, or at those of the running group.
#[inline]
pub(crate) fn note_transaction(tid: TxnId) {
    if with_requester(|client| client.note_transaction(tid.sequence)).is_some() {
        return;
    }
    // weft's own chores have no client.
    let _ = MEMBERS.try_with(|clients| {
        for client in clients {
            client.note_transaction(tid.sequence);
        }
    });
}
