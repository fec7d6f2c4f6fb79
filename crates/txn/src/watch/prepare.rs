//! The watch at one participant during a prepare that may meet a lock.
//!
//! Prepare runs in the coordinator's task, and consumes the watch. If the attempt fails, the client's task needs the connection back for the
//! next one. It gets a [`ReturnedWatch`].

use std::cell::RefCell;
use std::rc::Rc;

use tokio::sync::oneshot;
use tokio::time::Instant;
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
    /// The client's task has the other end.
    client: RefCell<Option<oneshot::Sender<ReturnedWatch>>>,
}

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
        (Self { watching: RefCell::new(Some(watching)), client: RefCell::new(Some(client)) }, returned)
    }

    /// The node of the watching connection.
    pub(crate) fn node(&self) -> Option<Rc<Node>> {
        self.watching.borrow().as_ref().map(|watching| Rc::clone(watching.leased.node()))
    }

    /// Prepares `batch` if no watched key has changed. The error says why there is no answer.
    pub(crate) async fn prepare(
        &self,
        shards: &Shards,
        terms: &Terms,
        batch: &Batch,
        run_id: &str,
    ) -> Result<prepare::Answer, Conditional> {
        let Some(mut watching) = self.watching.take() else { return Err(Conditional::Lost) };
        let safeguard = Safeguard::new(terms, &batch.participant, After::Prepare, shards.upstreams.map().affinity(), &watching.keys);
        let reply = match watching.run_if_unchanged(&prepare::watched(terms, batch, run_id), Some(&safeguard)).await {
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
