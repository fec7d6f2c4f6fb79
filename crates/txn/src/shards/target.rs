//! Where a request for a participant goes, and what follows a redirect.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use weft_metrics::Counter;
use weft_redis::resp::{Frame, Proto, ServerError, is_error};
use weft_routing::route::Place;
use weft_shards::upstream::{ConnIndex, Leased, Node, ServerRun, UpstreamError, WriteBatcher, by_text, call_node, write_node};

use super::Shards;
use crate::outcome::ExecError;
pub use crate::protocol::path::Redirect;
use crate::protocol::{Locked, Participant, Script, lock_set, part};

/// The result of one attempt at a step that was not carried out yet.
pub enum Attempt<T> {
    /// The step was carried out.
    Done(T),
    /// Another transaction's lock blocks the step; its owner, if the answer said so.
    Locked(Option<Locked>),
    /// The slot is at another node, or is moving.
    Redirected(Redirect),
    /// A retry is pointless.
    Failed(ExecError),
}

impl<T> Attempt<T> {
    /// The same result with the value of [`Done`](Self::Done) replaced.
    pub(crate) fn map<U>(self, change: impl FnOnce(T) -> U) -> Attempt<U> {
        match self {
            Self::Done(value) => Attempt::Done(change(value)),
            Self::Locked(locked) => Attempt::Locked(locked),
            Self::Redirected(redirect) => Attempt::Redirected(redirect),
            Self::Failed(error) => Attempt::Failed(error),
        }
    }
}

/// Where an attempt sends its requests.
#[derive(Clone)]
pub(crate) struct Target {
    /// The participant.
    pub(crate) place: Place,
    /// The node: the slot's owner, or the node that ASK named.
    node: Rc<Node>,
    asking: bool,
    /// The server run that the last call went to.
    run: RefCell<Option<ServerRun>>,
}

impl Target {
    /// The node.
    pub(crate) fn node(&self) -> &Rc<Node> {
        &self.node
    }

    /// The server run that the last call went to, answered or not; `None` if it is not known.
    pub(crate) fn run(&self) -> Option<ServerRun> {
        self.run.borrow().clone()
    }

    /// Sends `requests` adjacent to each other and returns the reply frame of each. Very large requests get a connection of their own.
    ///
    /// # Errors
    /// As [`call`](weft_shards::upstream::call).
    pub(crate) async fn call(&self, proto: Proto, requests: &[impl Frame]) -> Result<Vec<Bytes>, UpstreamError> {
        let mut run = None;
        let result = if self.asking {
            let all: Vec<&dyn Frame> = std::iter::once(&ASKING as &dyn Frame).chain(requests.iter().map(|request| request as _)).collect();
            call_node(&self.node, self.place.db, proto, &all, &mut run).await.map(|mut replies| replies.split_off(1))
        } else {
            call_node(&self.node, self.place.db, proto, requests, &mut run).await
        };
        self.run.replace(run);
        result
    }

    /// Like [`call`](Self::call) for one EVALSHA of `script`. If the shard does not know the script, nothing ran, so this loads it and
    /// calls again. A server that is too full to load it gets the text with the call.
    ///
    /// # Errors
    /// As [`call`](weft_shards::upstream::call).
    pub(crate) async fn eval(&self, proto: Proto, script: Script, request: &impl Frame) -> Result<Bytes, UpstreamError> {
        let reply = if script.writes() && !self.asking {
            let mut run = None;
            let result = write_node(&self.node, self.place.db, proto, request, &mut run).await;
            self.run.replace(run);
            result?
        } else {
            self.call(proto, std::slice::from_ref(request)).await?.remove(0)
        };
        if !ServerError::NoScript.matches(&reply) {
            return Ok(reply);
        }
        // Rare: boxed, so that not every step reserves room for it.
        let again = Box::pin(async {
            loop {
                let loaded = self.call(proto, &[script.load()]).await.map_err(|_| UpstreamError::NotSent)?.remove(0);
                if ServerError::Oom.matches(&loaded) {
                    return Ok(self.call(proto, &[by_text(request, script.text().as_bytes())]).await?.remove(0));
                }
                let reply = self.call(proto, std::slice::from_ref(request)).await?.remove(0);
                // Another SCRIPT FLUSH may come between the two.
                if !ServerError::NoScript.matches(&reply) {
                    return Ok(reply);
                }
                if is_error(&loaded) {
                    return Ok(loaded);
                }
            }
        });
        again.await
    }

    /// The connection that batches writes under a WATCH of the lock set; none in a cluster.
    pub(crate) fn write_batcher(&self, proto: Proto) -> Option<Rc<WriteBatcher>> {
        self.place.slot.is_none().then(|| self.node.write_batcher(self.place.db, proto, ConnIndex::default(), lock_set::watch_and_look()))
    }

    /// Leases a connection of its own to the node.
    ///
    /// # Errors
    /// As [`Node::lease`].
    pub(crate) async fn lease(&self, proto: Proto, wait: Duration) -> Result<Leased, UpstreamError> {
        self.node.lease(self.place.db, proto, wait).await
    }

    /// Whether commands must be preceded by ASKING.
    pub(crate) fn is_asking(&self) -> bool {
        self.asking
    }
}

static ASKING: Bytes = Bytes::from_static(b"*1\r\n$6\r\nASKING\r\n");

impl Shards {
    /// Where a request for `participant` goes now; `None` while no node serves it.
    pub(crate) fn target(&self, participant: &Participant, ask: Option<Rc<Node>>) -> Option<Target> {
        let place = part::place(&self.upstreams.map(), participant)?;
        let asking = ask.is_some();
        let node = ask.or_else(|| self.upstreams.primary(place.shard))?;
        Some(Target { place, node, asking, run: RefCell::default() })
    }

    /// The primary of `place`'s shard, even if its slot has gone to another shard since.
    pub(crate) fn target_at(&self, place: Place) -> Option<Target> {
        Some(Target { place, node: self.upstreams.primary(place.shard)?, asking: false, run: RefCell::default() })
    }

    /// Does what a redirect asks for. Returns the node to ask next, if the redirect named one that the topology knows.
    pub async fn follow(&self, redirect: Redirect, tries: u32) -> Option<Rc<Node>> {
        self.counts.count(match redirect {
            Redirect::Refresh => Counter::RedirectMoved,
            Redirect::Ask(_) => Counter::RedirectAsk,
            Redirect::TryAgain => Counter::RedirectTryAgain,
        });
        if let Redirect::Ask(address) = &redirect
            && let Some(node) = self.upstreams.known(address)
        {
            return Some(node);
        }
        if !matches!(redirect, Redirect::TryAgain) {
            self.topology.request_refresh();
        }
        self.pause(tries).await;
        None
    }

    /// Sleeps for a moment, longer after more tries, with jitter.
    pub async fn pause(&self, tries: u32) {
        let most = (1 << tries.min(5)) as f64;
        let jitter = 0.5 + fastrand::f64() / 2.0;
        tokio::time::sleep(Duration::from_secs_f64(most * jitter / 1000.0)).await;
    }
}
