//! Prepare on a watching connection, as `MULTI, prepare, protect, EXEC`. The server runs it only if no watched key has changed, and ends the watch.
//!
//! Prepare runs in the coordinator's task, so the client's task lends it the connection. If the attempt is aborted, the client's task needs
//! the watch for the next one, and gets a [`ReturnedWatch`]. Under a hold neither that nor protect is needed, because no lock can be in the way.

use std::cell::RefCell;
use std::rc::Rc;

use tokio::sync::oneshot;
use tokio::time::Instant;
use weft_redis::resp::Pieces;
use weft_shards::upstream::Node;

use super::connection::Watching;
use super::protection::Protection;
use crate::protocol::protect::After;
use crate::protocol::renewal::Renewal;
use crate::protocol::watch::{Conditional, Fate, Safeguard};
use crate::protocol::{Batch, Refused, State, Terms, TxnId, denial, prepare};
use crate::shards::Shards;

/// The watch at one participant, which prepare consumes and abort renews.
pub(crate) struct LentWatch {
    watching: RefCell<Option<Watching>>,
    is_under_hold: bool,
    /// The client's task has the other end.
    client: RefCell<Option<oneshot::Sender<ReturnedWatch>>>,
}

type Vote = Result<prepare::Answer, Conditional>;

/// A watch after an attempt that has failed.
pub(crate) enum ReturnedWatch {
    /// The participant had prepared, and the connection watches the keys again.
    Watching(Watching),
    /// The participant has refused. The receiver must watch the keys again, or release the locks.
    Locked(Watching, Box<SharedLocks>),
    /// The watch is over, for this reason.
    Ended(Conditional),
}

/// The locks that stand in for a watch after a refused prepare.
pub(crate) struct SharedLocks {
    pub(crate) batch: Batch,
    /// The transactions that had an exclusive lock on a watched key already.
    pub(crate) owners: Vec<TxnId>,
    pub(crate) since: Instant,
}

impl LentWatch {
    /// Also returns where the watch arrives after a failed attempt.
    pub(crate) fn new(watching: Watching) -> (Self, oneshot::Receiver<ReturnedWatch>) {
        assert!(watching.is_apart(), "a prepare renews the watch of its own participant only");
        let (client, returned) = oneshot::channel();
        (Self { watching: RefCell::new(Some(watching)), is_under_hold: false, client: RefCell::new(Some(client)) }, returned)
    }

    /// For a transaction that holds its keys.
    pub(crate) fn under_hold(watching: Watching) -> Self {
        Self { watching: RefCell::new(Some(watching)), is_under_hold: true, client: RefCell::default() }
    }

    /// The node of the watching connection.
    pub(crate) fn node(&self) -> Option<Rc<Node>> {
        self.watching.borrow().as_ref().map(|watching| Rc::clone(watching.leased.node()))
    }

    /// Sends the prepare `request` of `batch`. The error says why there is no answer. `None`: no key has changed, and the hold keeps it so,
    /// but the server could not run the script. The caller then sends it on a shared connection.
    pub(crate) async fn prepare(&self, shards: &Shards, terms: &Terms, batch: &Batch, request: &Pieces) -> Option<Vote> {
        if !self.is_under_hold {
            return Some(self.prepare_or_protect(shards, terms, batch, request).await);
        }
        match self.watching.take()?.run_if_unchanged(request, None).await {
            Conditional::Ran(reply) => match prepare::answer(&reply) {
                Err(refusal) if refusal.kind.is_passing() => None,
                answer => Some(answer.map_err(|_| Conditional::Unknown)),
            },
            ended => Some(Err(ended)),
        }
    }

    /// Sends prepare, and behind it the script that takes shared locks on the watched keys if prepare has refused.
    async fn prepare_or_protect(&self, shards: &Shards, terms: &Terms, batch: &Batch, request: &Pieces) -> Vote {
        let Some(mut watching) = self.watching.take() else { return Err(Conditional::Lost) };
        let safeguard = Safeguard::new(terms, &batch.participant, After::Prepare, shards.upstreams.map().affinity(), &watching.keys);
        let reply = match watching.run_if_unchanged(request, Some(&safeguard)).await {
            Conditional::Ran(reply) => reply,
            // No further attempt can succeed.
            Conditional::Protected(reply, _) if denial::is_denial(&reply) => {
                let protection = Protection { shards, tid: terms.tid, batch, since: Instant::now() };
                Box::pin(protection.release()).await;
                reply
            }
            Conditional::Protected(reply, owners) => {
                let locks = SharedLocks { batch: batch.clone(), owners, since: Instant::now() };
                self.give_back(ReturnedWatch::Locked(watching, Box::new(locks)));
                return prepare::answer(&reply).or_else(|refusal| match refusal.kind {
                    // The next attempt holds the keys, and can load the script under these locks.
                    Refused::NoScript => Ok(prepare::Answer::Found(State::Gone)),
                    kind if kind.is_passing() => Err(Conditional::Refused(reply)),
                    _ => Err(Conditional::Unknown),
                });
            }
            ended => return Err(self.end(ended)),
        };
        match prepare::answer(&reply) {
            Ok(answer) => {
                self.watching.replace(Some(watching));
                Ok(answer)
            }
            Err(refusal) if refusal.kind == Refused::NoScript || denial::is_denial(&refusal.text) => {
                Err(self.end(Conditional::Refused(reply)))
            }
            // Nothing ran, and nothing protects the keys from changes any more.
            Err(refusal) if refusal.kind.is_passing() => Err(Conditional::Lost),
            // The script may have stopped half way: only a fence can tell.
            Err(_) => Err(Conditional::Unknown),
        }
    }

    /// Watches the keys again while `tid` still has its locks. Call it before abort is sent.
    pub(crate) async fn renew(&self, shards: &Shards, tid: TxnId, batch: &Batch) {
        let Some(mut watching) = self.watching.take() else { return };
        let protection = Protection { shards, tid, batch, since: Instant::now() };
        if protection.renew(Renewal::Prepared, &mut watching).await == Fate::Unchanged {
            self.give_back(ReturnedWatch::Watching(watching));
        }
    }

    /// Tells the client's task what has `ended` the watch. The attempt may have been aborted for a lock elsewhere, before this answer came.
    fn end(&self, ended: Conditional) -> Conditional {
        self.give_back(ReturnedWatch::Ended(ended.clone()));
        ended
    }

    fn give_back(&self, watch: ReturnedWatch) {
        if let Some(client) = self.client.take() {
            // The client does not wait for this if the transaction is committed or in doubt.
            let _ = client.send(watch);
        }
    }
}
