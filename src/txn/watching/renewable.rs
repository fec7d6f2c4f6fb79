//! The watch at one participant during a prepare that may meet a lock.

use std::cell::RefCell;
use std::rc::Rc;

use tokio::sync::oneshot;
use tokio::time::Instant;

use super::Watching;
use super::protection::Protection;
use crate::txn::protocol::protect::After;
use crate::txn::protocol::renewal::Renewal;
use crate::txn::protocol::watch::{Conditional, Fate, Safeguard};
use crate::txn::protocol::{Batch, Refused, State, Terms, TxnId, denial, prepare};
use crate::txn::shards::Shards;
use crate::upstream::Node;

/// The watch at one participant, which prepare consumes and abort renews.
pub(in crate::txn) struct Renewable {
    watching: RefCell<Option<Watching>>,
    tell: RefCell<Option<oneshot::Sender<Renewed>>>,
}

/// The result of a consumed watch. If nothing can renew the watch, the error is what has ended it.
pub(in crate::txn) type Renewed = Result<Consumed, Conditional>;

/// A watch after prepare has consumed it.
pub(in crate::txn) struct Consumed {
    pub(in crate::txn) watching: Watching,
    /// The shared locks that the transaction has at the participant until the watch is renewed; `None` if the watch is renewed already.
    pub(in crate::txn) shared: Option<(Batch, Vec<TxnId>, Instant)>,
}

impl Renewable {
    /// Also returns where the watch arrives after a failed attempt.
    pub(in crate::txn) fn new(watching: Watching) -> (Self, oneshot::Receiver<Renewed>) {
        assert!(watching.is_apart(), "a prepare renews the watch of its own participant only");
        let (tell, renewal) = oneshot::channel();
        (Self { watching: RefCell::new(Some(watching)), tell: RefCell::new(Some(tell)) }, renewal)
    }

    /// The node of the watching connection.
    pub(in crate::txn) fn node(&self) -> Option<Rc<Node>> {
        self.watching.borrow().as_ref().map(|watching| Rc::clone(watching.leased.node()))
    }

    /// Prepares `batch` if no watched key has changed. The error says why there is no answer.
    pub(in crate::txn) async fn prepare(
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
                self.tell(Ok(Consumed { watching, shared: Some((batch.clone(), owners, Instant::now())) }));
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
    pub(in crate::txn) async fn renew(&self, shards: &Shards, tid: TxnId, batch: &Batch) {
        let Some(mut watching) = self.watching.take() else { return };
        let protection = Protection { shards, tid, batch, since: Instant::now() };
        if protection.renew(Renewal::Prepared, &mut watching).await == Fate::Unchanged {
            self.tell(Ok(Consumed { watching, shared: None }));
        }
    }

    /// Tells the client's task what has `ended` the watch. The attempt may have been aborted for a lock elsewhere, before this answer came.
    fn end(&self, ended: Conditional) -> Conditional {
        self.tell(Err(ended.clone()));
        ended
    }

    fn tell(&self, renewed: Renewed) {
        if let Some(tell) = self.tell.take() {
            // The client does not wait for this if the transaction is committed or in doubt.
            let _ = tell.send(renewed);
        }
    }
}
