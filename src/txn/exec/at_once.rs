//! EXEC over several participants where no lock is expected: they prepare at once, without [holding](crate::txn::hold) the keys first.
//!
//! Prepare runs inside `MULTI … EXEC` on the watching connections, which consumes the watches. If the transaction fails although no watched
//! key has changed, each participant's watch is renewed before anything can change the keys:
//!
//! - A participant that has prepared keeps its locks until abort. The connection watches the keys again before abort is sent.
//! - A participant that refuses to prepare gives the transaction [shared locks](Renewal) on the watched keys in the same step.

use std::cell::RefCell;
use std::rc::Rc;

use futures::future::join_all;
use smallvec::SmallVec;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use crate::resp::Proto;
use crate::txn::coordinator::early_ack::PendingAcks;
use crate::txn::coordinator::{self, Parts};
use crate::txn::engine::{Engine, Executed};
use crate::txn::outcome::ExecError;
use crate::txn::protocol::renewal::Renewal;
use crate::txn::protocol::watch::Conditional;
use crate::txn::protocol::{Batch, Terms, TxnId, denial, prepare};
use crate::txn::step::ParticipantDriver;
use crate::txn::watch::{Fate, Watch, Watching};
use crate::txn::watching::protection::Protection;
use crate::upstream::Node;

/// The watch at one participant, which prepare consumes and abort renews.
pub(in crate::txn) struct Renewable {
    watching: RefCell<Option<Watching>>,
    tell: RefCell<Option<oneshot::Sender<Renewed>>>,
}

/// The result of a consumed watch. It is an error if nothing can renew the watch.
type Renewed = Result<Consumed, Fate>;

/// A watch after prepare has consumed it.
struct Consumed {
    watching: Watching,
    /// The shared locks that the transaction has at the participant until the watch is renewed; `None` if the watch is renewed already.
    shared: Option<(Batch, Vec<TxnId>, Instant)>,
}

impl Renewable {
    fn new(watching: Watching) -> (Self, oneshot::Receiver<Renewed>) {
        let (tell, renewal) = oneshot::channel();
        (Self { watching: RefCell::new(Some(watching)), tell: RefCell::new(Some(tell)) }, renewal)
    }

    /// The node of the watching connection.
    pub(in crate::txn) fn node(&self) -> Option<Rc<Node>> {
        self.watching.borrow().as_ref().map(|watching| Rc::clone(watching.leased.node()))
    }

    /// Prepares `batch` if no watched key has changed. The error says why there is no answer.
    pub(in crate::txn) async fn prepare(&self, terms: &Terms, batch: &Batch, run_id: &str) -> Result<prepare::Answer, Conditional> {
        let Some(mut watching) = self.watching.take() else { return Err(Conditional::Lost) };
        let mut watched: SmallVec<[&[u8]; 4]> = watching.keys.iter().flat_map(|(_, keys)| keys).map(|key| &key[..]).collect();
        watched.sort_unstable();
        let request = prepare::watched(terms, batch, run_id, |key| watched.binary_search(&key).is_ok());
        drop(watched);
        let reply = match watching.run_if_unchanged(&request).await {
            Conditional::Ran(reply) => reply,
            Conditional::Changed => {
                self.tell(Err(Fate::Changed));
                return Err(Conditional::Changed);
            }
            other => return Err(other),
        };
        match prepare::watched_answer(&reply) {
            Ok((answer @ prepare::Answer::Locked(_), owners)) => {
                self.tell(Ok(Consumed { watching, shared: Some((batch.clone(), owners, Instant::now())) }));
                Ok(answer)
            }
            Ok((answer, _)) => {
                self.watching.replace(Some(watching));
                Ok(answer)
            }
            Err(refusal) if denial::is_denial(&refusal.text) => Err(Conditional::Refused(reply)),
            Err(refusal) if refusal.kind.is_passing() => {
                // Nothing ran, and nothing protects the keys from changes any more.
                prepare::watched_script(batch).load_again(&mut watching.leased).await;
                Err(Conditional::Lost)
            }
            // The script may have stopped half way: only a fence can tell.
            Err(_) => Err(Conditional::Unknown),
        }
    }

    /// Watches the keys again while `tid` still has its locks. Call it before abort is sent.
    pub(in crate::txn) async fn renew(&self, engine: &Engine, tid: TxnId, batch: &Batch) {
        let Some(mut watching) = self.watching.take() else { return };
        let protection = Protection { engine, tid, batch, since: Instant::now() };
        if protection.renew(Renewal::Prepared, &mut watching).await == Fate::Unchanged {
            self.tell(Ok(Consumed { watching, shared: None }));
        }
    }

    fn tell(&self, renewed: Renewed) {
        if let Some(tell) = self.tell.take() {
            // The client does not wait for this if the transaction is committed or in doubt.
            let _ = tell.send(renewed);
        }
    }
}

impl Watch {
    /// Whether each connection watches keys of one participant only.
    pub(in crate::txn) fn is_apart(&self) -> bool {
        self.connections.iter().all(|watching| watching.keys.windows(2).all(|pair| pair[0].0 == pair[1].0))
    }
}

impl Engine {
    /// Carries out `parts` if no key of `watch` has changed. `None`: another transaction blocked it, and `watch` is as it was before.
    ///
    /// # Errors
    /// See [`ExecError`].
    pub(in crate::txn) async fn exec_at_once(
        self: &Rc<Self>,
        parts: &Parts,
        watch: &mut Watch,
        proto: Proto,
        client: Option<&Rc<PendingAcks>>,
    ) -> Result<Option<Executed>, ExecError> {
        self.refuse_eviction(parts.keys())?;
        let deadline = Instant::now() + self.config.lock_wait_timeout;
        let turn = self.turn(&self.latches.wanted(parts), deadline).await?.into();
        let terms = self.terms(proto);
        let (mut members, mut renewals) = (Vec::with_capacity(parts.len()), Vec::new());
        for (place, part) in parts {
            let batch = self.batch_of_part(*place, part, proto)?;
            members.push(match watch.take_apart(*place) {
                Some(watching) => {
                    let (renewable, renewal) = Renewable::new(watching);
                    renewals.push(renewal);
                    ParticipantDriver::watched(batch, renewable)
                }
                None => ParticipantDriver::eager(batch),
            });
        }
        let executed = coordinator::exec_once(self, terms.tid, parts, members, proto, &mut Some(turn), client).await;
        match executed {
            Ok(None) => {}
            // Every participant has prepared, so none shares anything.
            Ok(Some(Executed::Replies(_))) => return executed,
            Ok(Some(Executed::WatchBroken)) | Err(_) => {
                self.release_shared(terms.tid, renewals);
                return executed;
            }
        }
        // Rare: boxed, so that not every EXEC reserves room for it.
        Ok(Box::pin(self.renew_all(watch, &terms, renewals, deadline)).await)
    }

    /// Returns the connections to `watch` when they watch their keys again; otherwise the result of EXEC.
    async fn renew_all(
        &self,
        watch: &mut Watch,
        terms: &Terms,
        renewals: Vec<oneshot::Receiver<Renewed>>,
        deadline: Instant,
    ) -> Option<Executed> {
        let renewed = renewals.into_iter().map(async |renewal| match timeout_at(deadline, renewal).await {
            Ok(Ok(Ok(renewal))) => self.renewed(terms, renewal).await,
            Ok(Ok(Err(fate))) => Err(fate),
            _ => Err(Fate::Lost),
        });
        let mut failed = Vec::new();
        for renewed in join_all(renewed).await {
            match renewed {
                Ok(watching) => watch.connections.push(watching),
                Err(fate) => failed.push(fate),
            }
        }
        match () {
            () if failed.is_empty() => None,
            () if failed.contains(&Fate::Changed) => Some(Executed::WatchBroken),
            () => Some(self.watch_lost()),
        }
    }

    /// Gives back what refusing participants share, although the watch is over: a key had changed at another participant, for example.
    fn release_shared(self: &Rc<Self>, tid: TxnId, renewals: Vec<oneshot::Receiver<Renewed>>) {
        let engine = Rc::clone(self);
        self.tasks.borrow_mut().spawn_local(async move {
            // Each ends at the latest with the transaction's driver. No participant waits for another that does not answer.
            let released = renewals.into_iter().map(async |renewal| {
                if let Ok(Ok(Consumed { shared: Some((batch, _, since)), .. })) = renewal.await {
                    Protection { engine: &engine, tid, batch: &batch, since }.release().await;
                }
            });
            join_all(released).await;
        });
    }

    /// Returns the connection when it watches the keys again, or else why it does not.
    async fn renewed(&self, terms: &Terms, renewal: Consumed) -> Result<Watching, Fate> {
        let Consumed { mut watching, shared } = renewal;
        let Some((batch, owners, since)) = shared else { return Ok(watching) };
        let fate = Protection { engine: self, tid: terms.tid, batch: &batch, since }.renew(Renewal::Shared(owners), &mut watching).await;
        if fate == Fate::Unchanged { Ok(watching) } else { Err(fate) }
    }
}
