//! One server's replication stream, as keys and then as commands.
//!
//! A thread of its own receives it into a spool, as fast as the server sends. So neither a slow target nor a blocked pipe prolongs the
//! server's fork, or fills its output buffer.
//!
//! The spool of each server is limited to twice its memory plus 4 GiB. INFO lists the reader with `port=0`. It never counts for WAIT, and
//! cannot be promoted. A sentinel lists it as a replica that is down, until SENTINEL RESET. After an interruption of five seconds, or
//! beyond `repl-backlog-size`, the copy begins again.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Error, Result, anyhow};
use bytes::BytesMut;
use tokio::sync::{Notify, oneshot};
use tokio::time::timeout;
use weft_redis::dump::{Item, Snapshot};
use weft_redis::resp::{Limits, Request, RequestDecoder};

use super::Entry;
use super::method::{Broken, Unfit};
use super::psync::{Origin, Position, Psync};
use super::spool::Spool;

/// The reading end. Dropping it ends the thread.
pub(super) struct Link {
    name: String,
    is_replica: bool,
    inbox: Arc<Inbox>,
    failure: oneshot::Receiver<Error>,
    input: BytesMut,
    snapshot: Snapshot,
    decoder: RequestDecoder,
    /// Where the next command begins, and its database.
    pub(super) position: Position,
    pub(super) db: u32,
}

/// What the thread has received.
struct Inbox {
    spool: Mutex<Spool>,
    arrival: Notify,
}

impl Link {
    /// Reads `origin` from a position, or else from a new snapshot. At most `bytes_max` may wait to be read.
    pub(super) async fn open(origin: Origin, from: Option<Position>, bytes_max: u64) -> Result<Self> {
        let (name, spool) = (origin.address.to_string(), Spool::new(bytes_max).map_err(no_room)?);
        let is_replica = origin.is_replica;
        let inbox = Arc::new(Inbox { spool: Mutex::new(spool), arrival: Notify::new() });
        let ((begun, position), (mut failed, mut failure), filled) = (oneshot::channel(), oneshot::channel(), Arc::clone(&inbox));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        std::thread::Builder::new().name("reader".into()).spawn(move || {
            runtime.block_on(async {
                tokio::select! {
                    Err(error) = filled.fill(&origin, from, begun) => drop(failed.send(error)),
                    () = origin.await_shutdown() => drop(failed.send(anyhow!("the server shuts down"))),
                    () = failed.closed() => {}
                }
            })
        })?;
        let Ok(position) = position.await else { return Err(cause(&mut failure, &name).await) };
        let (input, snapshot, decoder) = Default::default();
        Ok(Self { name, is_replica, inbox, failure, input, snapshot, decoder, position, db: 0 })
    }

    /// The next key of the snapshot, with its database. Commands follow the first `None`.
    pub(super) async fn key(&mut self) -> Result<Option<(u32, Entry)>> {
        loop {
            match self.snapshot.next(&mut self.input).map_err(|why| Unfit(format!("cannot read the snapshot of {}: {why}", self.name)))? {
                Some(Item::Key { db, key, expiry, dump }) => return Ok(Some((db, Entry { expiry, dump, ..Entry::absent(key) }))),
                // A replica passes its primary's stream on, which may not select its database again.
                Some(Item::Aux { name, value }) if name == "repl-stream-db" => self.db = database(&value).unwrap_or(0),
                Some(Item::End) => return Ok(None),
                Some(_) => {}
                None => self.receive().await?,
            }
        }
    }

    /// The next command before offset `end`, which the primary has reached.
    pub(super) async fn command(&mut self, end: u64) -> Result<Option<Request>> {
        while self.position.offset < end {
            let len = self.input.len();
            let decoded = self.decoder.decode(&mut self.input, &LIMITS);
            self.position.offset = self.position.offset.saturating_add((len - self.input.len()) as u64);
            match decoded.map_err(|why| Unfit(format!("cannot read the stream of {}: {why}", self.name)))? {
                Some(request) if request.arg(0).eq_ignore_ascii_case(b"SELECT") => {
                    self.db = request.args_from(1).next().and_then(database).context("the stream selects no database")?
                }
                Some(request) => return Ok(Some(request)),
                // A replica that has lost its primary keeps the link open.
                None if self.is_replica => match timeout(RELAY_MAX, self.receive()).await {
                    Ok(received) => received?,
                    Err(_) => return Err(anyhow!("the replica does not get its primary's writes").context(Broken(self.name.clone()))),
                },
                None => self.receive().await?,
            }
        }
        Ok(None)
    }

    async fn receive(&mut self) -> Result<()> {
        // Other tasks keep connections alive.
        tokio::task::yield_now().await;
        while !self.inbox.spool().pop(&mut self.input).map_err(no_room)? {
            tokio::select! {
                biased;
                () = self.inbox.arrival.notified() => {}
                error = cause(&mut self.failure, &self.name) => return Err(error),
            }
        }
        Ok(())
    }
}

impl Inbox {
    async fn fill(&self, origin: &Origin, from: Option<Position>, begun: oneshot::Sender<Position>) -> Result<!> {
        let take = |bytes: &[u8]| self.spool().push(bytes).map(|()| self.arrival.notify_one()).map_err(no_room);
        let (mut psync, position) = match &from {
            Some(position) => (Psync::partial(origin, position).await?, position.clone()),
            None => Psync::full(origin, true).await?,
        };
        let _ = begun.send(position.clone());
        if from.is_none() {
            psync.snapshot(take).await?;
        }
        psync.follow(origin, position, take).await
    }

    fn spool(&self) -> MutexGuard<'_, Spool> {
        self.spool.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Why the thread for the server `name` has ended, as soon as it has.
async fn cause(failure: &mut oneshot::Receiver<Error>, name: &str) -> Error {
    failure.await.unwrap_or_else(|_| anyhow!("its reader has failed")).context(Broken(name.to_owned()))
}

fn no_room(error: std::io::Error) -> Error {
    Unfit(format!("cannot keep the stream in {} (TMPDIR): {error}", std::env::temp_dir().display())).into()
}

pub(super) fn database(digits: &[u8]) -> Option<u32> {
    str::from_utf8(digits).ok()?.parse().ok()
}

/// How long a replica may pass on nothing although its primary is ahead. A lost connection is made again in less.
const RELAY_MAX: Duration = Duration::from_secs(15);

/// The server has taken these commands by its own limits. The decoder takes memory only for bytes that have arrived.
const LIMITS: Limits = Limits { bulk_bytes_max: i32::MAX as u32, multibulk_len_max: i32::MAX as u32, ..Limits::UNAUTHENTICATED };
