//! Chooses the [`Path`] and the connection for commands of one participant, and sends them once. The caller handles locks and redirects.

use std::rc::Rc;

use bytes::Bytes;
use weft_redis::resp::Proto;
use weft_routing::route::Routed;
use weft_shards::upstream::{SentCall, SharedConn, call_by, needs_own_conn, overflow};

use crate::one_phase;
use crate::outcome::ExecError;
use crate::protocol::path::{Connections, Duty, InFlight, Path, Verdict};
use crate::protocol::{Batch, runs};
use crate::shards::Shards;
use crate::shards::target::{Attempt, Redirect, Target};

/// Sends one request to the node of a [`Target`].
pub(super) struct Sender<'a> {
    shards: &'a Shards,
    target: &'a Target,
    proto: Proto,
    /// False after the write batcher has returned the commands without running them.
    may_batch: bool,
}

/// A command that waits for its reply on a shared connection.
pub(super) struct Enqueued {
    path: Path,
    call: SentCall,
    writes: bool,
}

impl<'a> Sender<'a> {
    pub(super) fn new(shards: &'a Shards, target: &'a Target, proto: Proto) -> Self {
        Self { shards, target, proto, may_batch: true }
    }

    /// Runs `commands`, whose keys and locks `batch` names, in one atomic step. With `may_migrate`, a single write also runs while its
    /// slot moves key by key.
    pub(super) async fn run(mut self, commands: &[Routed], batch: &Batch, may_migrate: bool) -> Attempt<Vec<Bytes>> {
        let Self { shards, target, proto, .. } = self;
        let mut path = self.choose(commands, Duty::Atomic);
        if path == Path::Batched {
            if let Some(attempt) = one_phase::batched(target, proto, batch).await {
                return attempt;
            }
            self.may_batch = false;
            path = self.choose(commands, Duty::Atomic);
        }
        match path {
            Path::Atomic => {
                shards.counts.count_lock_check(batch.keys.len());
                one_phase::read(target, proto, batch, shards.config.lock_wait_timeout).await
            }
            Path::Scripted => match (one_phase::scripted(target, proto, batch).await, commands) {
                // A second command could find its key on another node after the first has run.
                (Attempt::Redirected(Redirect::TryAgain | Redirect::Ask(_)), [write]) if may_migrate => {
                    Box::pin(shards.write_migrating(write, batch, proto)).await
                }
                (attempt, _) => attempt,
            },
            // This path is rare. The box keeps it from enlarging the future of every transaction.
            _ => Box::pin(one_phase::native(shards, target, proto, batch)).await,
        }
    }

    /// Puts `command` on a shared connection, where it shares a lock check with the requests of other clients. `None` if it needs a
    /// connection or a script call of its own.
    pub(super) fn enqueue(mut self, command: &Routed) -> Option<Enqueued> {
        if needs_own_conn([&command.request]) || overflow::reads_alone() {
            return None;
        }
        let Self { shards, target, proto, .. } = self;
        let commands = std::slice::from_ref(command);
        let map = shards.upstreams.map();
        let path = self.choose(commands, Duty::Strict);
        let conn = self.shared();
        let call = match path {
            Path::Native | Path::Replica => return None,
            Path::Scripted if !shards.abilities().allow_undeclared_slots() => return None,
            Path::Batched => {
                let batcher = target.write_batcher(proto)?;
                call_by(batcher.conn(), 1, false, |sink| batcher.send_one(sink, 0, command.spec, &command.request))
            }
            Path::Scripted => call_by(&conn, 1, false, |sink| {
                let write = |out: &mut Vec<u8>| runs::write(out, map.affinity(), commands, proto);
                conn.send_run(runs::script(proto), &sink, [(0, runs::coding(command, proto))].into_iter(), write);
            }),
            Path::Plain | Path::BehindLockSet | Path::Checked | Path::Atomic => {
                call_by(&conn, path.frames(), true, |sink| _ = path.send(&conn, sink, 0, map.affinity(), command, &shards.counts))
            }
        };
        Some(Enqueued { path, call, writes: command.writes() })
    }

    fn choose(&mut self, commands: &[Routed], duty: Duty) -> Path {
        if overflow::writes_alone(commands.iter().map(|command| (command.spec, &command.request))) {
            return Path::Native;
        }
        Path::choose(commands.iter(), duty, self.proto, InFlight::default(), self).unwrap_or(Path::Native)
    }

    fn shared(&self) -> Rc<SharedConn> {
        self.target.node().shared(self.target.place.db, self.proto)
    }
}

impl Connections for Sender<'_> {
    fn is_batcher_ready(&mut self) -> bool {
        self.may_batch && self.target.write_batcher(self.proto).is_some_and(|batcher| batcher.is_ready())
    }

    fn prefers_lock_set(&mut self) -> bool {
        self.shared().prefers_lock_set()
    }
}

impl Enqueued {
    /// The command's result. `None` if it has changed nothing and must be sent again.
    pub(super) async fn result(self) -> Option<Result<Bytes, ExecError>> {
        let frames = match self.call.replies().await {
            Ok(frames) => frames?,
            Err(error) => {
                let Attempt::<()>::Failed(error) = one_phase::lost(error, self.writes) else { return None };
                return Some(Err(error));
            }
        };
        let mut reader = self.path.reader();
        frames.into_iter().find_map(|frame| match reader.read(&frame)? {
            Verdict::Done(0) => Some(Ok(frame)),
            Verdict::Done(from) => Some(Ok(frame.slice(from..))),
            Verdict::Locked | Verdict::Redirected | Verdict::Failed(_) => None,
        })
    }
}
