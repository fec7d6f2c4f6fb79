//! Watches of clients that think for long give their connections back.
//!
//! A worker leaves the first [`OWN_MAX`] watches at a node alone. Each further one goes to a task. If its client sends neither EXEC nor
//! WATCH within [`THINKING`], the task *parks* the watch: it moves the keys to a connection that many watches [share](super::lot). Before
//! EXEC, it moves them back to a connection of the client's own.
//!
//! Each move watches the keys on the new connection first, and then asks the old one whether they have changed. So no write can fall
//! between the two, and EXEC finds a watch that is as good as the first one.

use std::rc::Rc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::timeout;

use super::lot::{Parked, Parking};
use super::{Fate, Watch, Watching, each};
use crate::resp::Request;
use crate::topology::Mode;
use crate::txn::engine::{Engine, Executed};

/// A watch that a task has. Dropping this ends both.
pub(super) struct Away {
    recall: oneshot::Sender<()>,
    task: JoinHandle<Result<Watching, Fate>>,
}

impl Engine {
    /// Hands the connections of `watch` to tasks, where their node has many.
    pub(super) fn send_away(self: &Rc<Self>, watch: &mut Watch) {
        for watching in watch.connections.extract_if(.., |watching| watching.leased.node().watching() > OWN_MAX) {
            let (recall, recalled) = oneshot::channel();
            watch.away.push(Away { recall, task: spawn_local(Rc::clone(self).keep(Box::new(watching), recalled)) });
        }
    }

    /// Gives `watch` a connection to each of its shards again. Returns the result of EXEC if the watch is known to be broken.
    pub async fn recall(&self, watch: &mut Watch) -> Option<Executed> {
        watch.recall().await;
        match watch.fate {
            Fate::Unchanged => None,
            Fate::Changed => Some(Executed::WatchBroken),
            Fate::Lost => Some(self.watch_lost()),
        }
    }

    /// Keeps `watching` until it is `recalled`.
    async fn keep(self: Rc<Self>, watching: Box<Watching>, mut recalled: oneshot::Receiver<()>) -> Result<Watching, Fate> {
        if timeout(THINKING, &mut recalled).await.is_ok() {
            return Ok(*watching);
        }
        // Only a single static shard takes SWAPDB, which changes keys without an invalidation.
        let map = self.upstreams.map();
        if map.mode() == Mode::Static && map.ids().count() == 1 {
            return Ok(*watching);
        }
        match Box::pin(self.lots.park(*watching)).await? {
            Parking::Refused(watching) => Ok(watching),
            Parking::Done(parked) => {
                recalled.await.map_err(|_| Fate::Lost)?;
                Box::pin(self.unpark(parked)).await
            }
        }
    }

    async fn unpark(&self, parked: Parked) -> Result<Watching, Fate> {
        let mut watching = self.begin_watching(parked.shard, parked.db, parked.proto).await.ok_or(Fate::Lost)?;
        let requests: Vec<Request> = each(b"WATCH", &parked.keys).collect();
        watching.leased.set_watching(true);
        watching.call(&requests).await.map_err(|_| Fate::Lost)?;
        match parked.fate(watching.leased.node()).await {
            Fate::Unchanged => Ok(Watching { keys: parked.keys, ..watching }),
            fate => Err(fate),
        }
    }
}

impl Watch {
    /// Takes the connections back from their tasks.
    pub(super) async fn recall(&mut self) {
        // A task that has ended already has its result.
        let tasks: Vec<_> = self.away.drain(..).map(|Away { recall, task }| (recall.send(()), task)).collect();
        for (_, task) in tasks {
            match task.await.unwrap_or(Err(Fate::Lost)) {
                Ok(watching) => self.connections.push(watching),
                Err(fate) => self.fate = self.fate.max(fate),
            }
        }
    }
}

/// So many watches of a worker keep their connections to a node for as long as they like.
const OWN_MAX: usize = 16;

/// A client in a WATCH loop is faster than this. For a slower one, two more round trips do not matter.
const THINKING: Duration = Duration::from_millis(200);
