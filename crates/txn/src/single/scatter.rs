//! Commands to several participants, without atomicity between them.
//!
//! Each first takes the [path](Path) that it would take in a client's pipeline, so it travels with the requests of other clients. Only one
//! that meets a lock or a redirect there goes on by itself.

use std::rc::Rc;

use bytes::Bytes;
use futures::future::try_join_all;
use weft_redis::resp::Proto;
use weft_shards::route::{Place, Routed};
use weft_shards::upstream::{
    ConnIndex, Node, SentCall, SharedConn, UpstreamError, WriteBatcher, call_by, give_way, needs_own_conn, overflow,
};

use crate::outcome::ExecError;
use crate::policy::Policy;
use crate::protocol::path::{Connections, Duty, InFlight, Path, Verdict};
use crate::protocol::{gate, runs};
use crate::shards::Shards;
use crate::wait::Waits;

/// Sends each command to its participant, all at once.
///
/// # Errors
/// See [`ExecError`]; what other participants did stays done.
pub(crate) async fn scatter(waits: &Waits, commands: Vec<Routed>, proto: Proto) -> Result<Vec<Bytes>, ExecError> {
    let mut sent = Vec::with_capacity(commands.len());
    for command in &commands {
        give_way().await;
        sent.push(send(&waits.shards, command, proto));
    }
    let (mut replies, mut again, mut failure) = (Vec::with_capacity(sent.len()), Vec::new(), None);
    for (command, sent) in commands.into_iter().zip(sent) {
        match reply(sent).await {
            Ok(Some(reply)) => {
                replies.push(reply);
                continue;
            }
            Err(UpstreamError::MaybeApplied) if command.writes() => failure = Some(ExecError::OutcomeUnknown),
            Err(UpstreamError::NotSent) => failure = failure.or(Some(ExecError::Unreachable)),
            Ok(None) | Err(UpstreamError::MaybeApplied) => again.push((replies.len(), command)),
        }
        replies.push(Bytes::new());
    }
    failure.map_or(Ok(()), Err)?;
    let again = again.into_iter().map(async |(at, command)| super::command(waits, command, proto, true).await.map(|reply| (at, reply)));
    try_join_all(again).await?.into_iter().for_each(|(at, reply)| replies[at] = reply);
    Ok(replies)
}

/// Sends `command`, unless it needs a connection of its own.
fn send(shards: &Shards, command: &Routed, proto: Proto) -> Option<(Path, SentCall)> {
    let (upstreams, abilities) = (&shards.upstreams, shards.abilities());
    let (place, map) = (command.place, upstreams.map());
    let node = upstreams.primary(place.shard).filter(|_| !needs_own_conn([&command.request]) && !overflow::reads_alone())?;
    let mut to = Towards { node: &node, place, proto, shards, batcher: None, tracked: None };
    let path = Path::choose([command].into_iter(), Duty::Strict, proto, InFlight::default(), &mut to)?;
    let conn = to.tracked.filter(|_| path.is_tracked()).unwrap_or_else(|| node.shared(place.db, proto));
    let sent = match path {
        Path::Native | Path::Replica => return None,
        Path::Scripted if !abilities.allow_undeclared_slots() => return None,
        Path::Batched => {
            let batcher = to.batcher?;
            call_by(batcher.conn(), 1, false, |sink| batcher.send_one(sink, 0, command.spec, &command.request))
        }
        Path::Scripted => call_by(&conn, 1, false, |sink| {
            let write = |out: &mut Vec<u8>| runs::write(out, map.affinity(), std::slice::from_ref(command), proto);
            conn.send_run(runs::script(proto), &sink, [(0, runs::coding(command, proto))].into_iter(), write);
        }),
        Path::Plain | Path::Gated | Path::Tracked | Path::TrackedChecked | Path::Checked | Path::Atomic => {
            call_by(&conn, path.frames(), true, |sink| _ = path.send(&conn, sink, 0, map.affinity(), command, proto))
        }
    };
    Some((path, sent))
}

/// The reply to what was `sent`; `None` if it has to go again.
async fn reply(sent: Option<(Path, SentCall)>) -> Result<Option<Bytes>, UpstreamError> {
    let Some((path, sent)) = sent else { return Ok(None) };
    let mut reader = path.reader();
    Ok(sent.replies().await?.into_iter().flatten().find_map(|frame| match reader.read(&frame)? {
        Verdict::Done(0) => Some(frame),
        Verdict::Done(from) => Some(frame.slice(from..)),
        Verdict::Locked | Verdict::Redirected | Verdict::Failed(_) => None,
    }))
}

/// The connections to one participant. It keeps those that choosing a path has looked up.
struct Towards<'a> {
    node: &'a Node,
    place: Place,
    proto: Proto,
    shards: &'a Shards,
    batcher: Option<Rc<WriteBatcher>>,
    tracked: Option<Rc<SharedConn>>,
}

impl Connections for Towards<'_> {
    fn is_batcher_ready(&mut self) -> bool {
        self.batcher.insert(self.node.write_batcher(self.place.db, self.proto, ConnIndex::default(), gate::watch_and_look())).is_ready()
    }

    fn trusts_gate(&mut self) -> bool {
        self.node.shared(self.place.db, self.proto).trusts_gate()
    }

    fn is_slot_free(&mut self) -> Option<bool> {
        // The connection for tracked reads has database 0.
        let slot = self.place.slot.filter(|_| self.place.db == 0)?;
        let from = self.shards.upstreams.config().track_locks_from;
        let pays = |in_flight| Policy::tracks_locks(in_flight, from) && self.shards.abilities().allow_tracking();
        let (conn, is_free) = self.node.tracked(slot, gate::of_slot, pays)?;
        self.tracked = Some(conn);
        Some(is_free)
    }
}
