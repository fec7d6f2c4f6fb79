//! Idle watches give their connections back where connections run out.
//!
//! If a client sends neither EXEC nor WATCH within [`IDLE`], and the [`Policy`] agrees, a task *parks* its watch. It moves the keys to a
//! connection that many watches [share](super::parked). Before EXEC, it moves them back to a connection of the client's own.
//!
//! Each move watches the keys on the new connection first, and then asks the old one whether they have changed. So no write can fall
//! between the two, and EXEC finds a watch that is as good as the first one.
//!
//! A watch keeps its connection if it has very many keys at the server, or if the server refuses CLIENT.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::{Rc, Weak};
use std::time::{Duration, Instant};

use tokio::sync::oneshot;
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::timeout;
use weft_metrics::Counter;
use weft_redis::resp::Request;
use weft_routing::slot_map::Mode;
use weft_settings::threshold::Threshold;

use super::parked::{Parked, Parking};
use super::{Fate, Watch, Watches, Watching, each};
use crate::policy::Policy;

/// The connections of a watch that may be parked. Dropping this ends them and their tasks.
#[derive(Default)]
pub(super) struct Away {
    waiting: Cell<Vec<Watching>>,
    tasks: Cell<Vec<Task>>,
}

/// The watch on a connection of its own again, or its fate. `None` if that is in doubt.
type Recalled = Result<Watching, Option<Fate>>;

struct Task {
    recall: oneshot::Sender<()>,
    result: JoinHandle<Recalled>,
}

/// The watches of a worker that may be parked, and since when. Most end before that, so they get neither a timer nor a task.
#[derive(Default)]
pub(crate) struct IdleWatches(RefCell<VecDeque<(Instant, Weak<Away>)>>);

impl Watches {
    /// Lets `watch` be parked, if one of its nodes has many.
    pub(super) fn send_away(&self, watch: &mut Watch) {
        let has_many = |watching: &Watching| Policy::may_park(watching.leased.node().watching());
        if watch.connections.iter().any(has_many) && self.shards.abilities().allow_tracking() {
            let away = watch.away.insert(Rc::default());
            away.waiting.set(std::mem::take(&mut watch.connections));
            self.idle.0.borrow_mut().push_back((Instant::now(), Rc::downgrade(away)));
        }
    }

    /// Parks the watches that have been idle for long enough.
    pub(crate) fn park_due(self: &Rc<Self>, now: Instant) {
        let mut idle = self.idle.0.borrow_mut();
        while let Some((_, away)) = idle.pop_front_if(|(since, _)| *since + IDLE.duration() < now) {
            let Some(away) = away.upgrade() else { continue };
            let task = |watching| {
                let (recall, recalled) = oneshot::channel();
                Task { recall, result: spawn_local(Rc::clone(self).park(watching, recalled)) }
            };
            away.tasks.set(away.waiting.take().into_iter().map(task).collect());
        }
    }

    /// Parks `watching` as soon as connections run out, until it is `recalled`.
    async fn park(self: Rc<Self>, mut watching: Watching, mut recalled: oneshot::Receiver<()>) -> Recalled {
        // Only a single static shard takes SWAPDB, which changes keys without an invalidation.
        let map = self.shards.upstreams.map();
        if map.mode() == Mode::Static && map.ids().count() == 1 {
            return Ok(watching);
        }
        while !Box::pin(self.scarcity.is_felt_by(&mut watching)).await {
            if timeout(LOOK, &mut recalled).await.is_ok() {
                return Ok(watching);
            }
        }
        match Box::pin(self.lots.park(watching)).await? {
            Parking::Refused(watching) => Ok(watching),
            Parking::Done(parked) => {
                self.shards.counts.count(Counter::WayParkedWatch);
                recalled.await.map_err(|_| Fate::Lost)?;
                Box::pin(self.unpark(parked)).await
            }
        }
    }

    async fn unpark(&self, parked: Parked) -> Recalled {
        let wait = self.shards.config.lock_wait_timeout;
        let mut watching = self.begin_watching(parked.shard, parked.db, parked.proto, wait).await.ok_or(Fate::Lost)?;
        let requests: Vec<Request> = each(b"WATCH", &parked.keys).collect();
        watching.leased.set_watching(true);
        watching.call(&requests).await.map_err(|_| Fate::Lost)?;
        match parked.fate(watching.leased.node()).await {
            Some(Fate::Unchanged) => Ok(Watching { keys: parked.keys, ..watching }),
            fate => Err(fate),
        }
    }
}

impl Watch {
    /// Takes the connections back from their tasks.
    pub(super) async fn recall(&mut self) {
        let Some(away) = self.away.take() else { return };
        self.connections = away.waiting.take();
        // A task that has ended already has its result.
        let tasks: Vec<_> = away.tasks.take().into_iter().map(|Task { recall, result }| (recall.send(()), result)).collect();
        for (_, task) in tasks {
            match task.await.unwrap_or(Err(Some(Fate::Lost))) {
                Ok(watching) => self.connections.push(watching),
                Err(fate) => {
                    (self.fate, self.is_in_doubt) = (self.fate.max(fate.unwrap_or(Fate::Lost)), self.is_in_doubt || fate.is_none())
                }
            }
        }
    }
}

/// A client in a WATCH loop is faster than this. For a slower one, two more round trips do not matter.
const IDLE: Threshold = Threshold::from_millis(200);

/// Other clients may use the connections up later, so an idle watch looks again after this.
const LOOK: Duration = Duration::from_millis(300);
