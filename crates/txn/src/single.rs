//! Commands and transactions of one participant: chooses their path, and repeats them after locks and redirects.

mod scatter;
mod sender;

use std::rc::Rc;

use bytes::Bytes;
use futures::future::OptionFuture;
use weft_metrics::Counter;
use weft_redis::command::Handling;
use weft_redis::resp::Proto;
use weft_routing::route::{Place, Routed};
use weft_shards::upstream::{Confirmation, Node, call_written, needs_own_conn, overflow};

pub use self::scatter::{scatter, scatter_each};
use self::sender::Sender;
use crate::one_phase;
use crate::outcome::{ExecError, Executed};
use crate::protocol::part::Part;
use crate::protocol::path::{Batcher, Duty, InFlight, Path};
use crate::protocol::{LockKeys, Participant, denial, part};
use crate::shards::target::{Attempt, Target};
use crate::wait::Waits;

/// Carries out one command at its participant, respecting locks if `strict`. Users' scripts always respect them: they need a connection
/// of their own anyway, and an error that a script makes up must not be taken for a redirect.
pub async fn command(waits: &Waits, command: Routed, proto: Proto, strict: bool) -> Result<Bytes, ExecError> {
    // A message changes no key, but it may have been delivered although its reply is lost.
    let write = command.writes() || command.spec.handling == Handling::PubSub;
    let duty = if strict { Duty::Strict } else { Duty::Relaxed };
    let path = Path::choose([&command].into_iter(), duty, proto, InFlight::default(), &mut Batcher(|| false));
    if !matches!(path, Some(Path::Plain | Path::Checked)) || overflow::writes_alone([(command.spec, &command.request)].into_iter()) {
        return batch(waits, &[command], proto).await.map(|mut replies| replies.pop().unwrap_or_default());
    }
    let batch = waits.shards.batch_of(command.place, std::iter::once(&command), &[], proto)?;
    if path == Some(Path::Checked) {
        // Check the key's lock and its group's lock one by one, then read the key. While a slot moves key by key, the three may be on
        // different nodes, and no node answers for several. A transaction that takes a lock after its check prepares after the read
        // began. So the read may stand before it in the order.
        for exists in LockKeys::against(&batch).each() {
            waits.persist(&batch, async |target| one_phase::check(&target, proto, &exists).await).await?;
        }
    }
    waits.persist(&batch, async |target| one_phase::unguarded(&target, proto, &command.request, write).await).await
}

/// Runs `commands` in one atomic step, only if their static shard has no lock at all. So they may read keys that they do not name. Returns
/// `None` if the caller has to run them in another way.
pub async fn if_unlocked(waits: &Waits, commands: &[Routed], proto: Proto) -> Result<Option<Vec<Bytes>>, ExecError> {
    let batch = waits.shards.batch_of(commands[0].place, commands.iter(), &[], proto)?;
    let only_reads = commands.iter().all(|command| command.written().next().is_none());
    waits
        .persist(&batch, async |target| match one_phase::batched(&target, proto, &batch).await {
            None => Attempt::Done(None),
            // A read can be repeated.
            Some(Attempt::Failed(ExecError::OutcomeUnknown)) if only_reads => Attempt::Done(None),
            Some(attempt) => attempt.map(Some),
        })
        .await
}

/// Carries out `commands`, at least one and all at one participant, in one atomic step.
pub async fn batch(waits: &Waits, commands: &[Routed], proto: Proto) -> Result<Vec<Bytes>, ExecError> {
    batch_at(waits, commands, proto, Manner::Usual).await.map(|(replies, _)| replies)
}

/// Like [`batch`], but a lock or a redirect ends it at once, with [`ExecError::LockWait`].
pub async fn try_batch(waits: &Waits, commands: &[Routed], proto: Proto) -> Result<Vec<Bytes>, ExecError> {
    batch_at(waits, commands, proto, Manner::Once).await.map(|(replies, _)| replies)
}

/// Asks at once whether a lock is in the way of `command`.
pub fn is_locked(waits: &Waits, command: &Routed) -> impl Future<Output = bool> + use<> {
    let (place, batch) = (command.place, waits.shards.batch_of(command.place, [command].into_iter(), &[], Proto::Resp2));
    let asked = waits.shards.upstreams.primary(place.shard).zip(batch.ok()).map(|(node, batch)| {
        call_written(&node.shared(place.db, Proto::Resp2), 1, |out| out.extend_from_slice(LockKeys::against(&batch).exists().bytes()))
    });
    async move { OptionFuture::from(asked).await.flatten().is_some_and(|found| found.iter().any(|count| count != ":0\r\n")) }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Manner {
    Usual,
    /// The caller confirms the commands at the node that has carried them out.
    Confirmed,
    /// A lock or a redirect is final.
    Once,
}

/// Like [`batch`], with the node that carried it out.
async fn batch_at(waits: &Waits, commands: &[Routed], proto: Proto, manner: Manner) -> Result<(Vec<Bytes>, Option<Rc<Node>>), ExecError> {
    let Some(first) = commands.first() else { return Ok((Vec::new(), None)) };
    let batch = waits.shards.batch_of(first.place, commands.iter(), &[], proto)?;
    let attempt =
        async |target: Target| match Sender::new(&waits.shards, &target, proto).run(commands, &batch, manner == Manner::Usual).await {
            Attempt::Locked(_) | Attempt::Redirected(_) if manner == Manner::Once => Attempt::Failed(ExecError::LockWait),
            attempt => attempt.map(|replies| (replies, Some(Rc::clone(target.node())))),
        };
    waits.persist(&batch, attempt).await
}

/// Carries out EXEC where one participant has all keys and nothing is watched.
pub(super) async fn exec(waits: &Waits, commands: &[Routed], proto: Proto) -> Result<Executed, ExecError> {
    let writes = commands.iter().any(Routed::writes);
    let Some(place) = commands.first().map(|command| command.place).filter(|_| writes) else {
        // A full server takes no MULTI, so these reads may have run without one.
        let replies = batch(waits, commands, proto).await?;
        return match replies.iter().zip(commands).find(|(reply, command)| denial::test_for(command)(reply)) {
            Some((denial, _)) => Err(ExecError::Refused(denial.clone())),
            None => Ok(Executed::Replies(replies)),
        };
    };
    waits.shards.refuse_unconfirmable(std::iter::once(&place)).await?;
    let participant = part::participant(&waits.shards.upstreams.map(), place).ok_or(ExecError::Unreachable)?;
    let manner = if waits.shards.config.wait.is_required() { Manner::Confirmed } else { Manner::Usual };
    let (replies, node) = batch_at(waits, commands, proto, manner).await?;
    confirmed(waits, Ok(Executed::Replies(replies)), node, &participant).await
}

/// Like [`exec`], for a `part` with conditions. `None`: other clients have got in its way, and it should take locks instead.
pub(super) async fn exec_if(waits: &Waits, place: Place, part: &Part, proto: Proto) -> Result<Option<Executed>, ExecError> {
    let (shards, commands) = (&waits.shards, part.commands.iter().map(|(_, one)| (one.spec, &one.request)));
    shards.refuse_unconfirmable(std::iter::once(&place)).await?;
    // Only a script checks conditions in one round trip, so it also takes the commands whose replies weft can restore.
    let is_scripted = part.commands.iter().all(|(_, one)| part::reply_survives_lua(one, proto) || part::is_reply_always_restorable(one))
        && !needs_own_conn(commands.clone().map(|(_, request)| request))
        && !overflow::writes_alone(commands);
    let batch = shards.batch_of_part(place, part, proto)?;
    let attempt = async |target: Target| {
        let attempt = match is_scripted {
            true => one_phase::scripted(&target, proto, &batch).await,
            false => Box::pin(one_phase::native(shards, &target, proto, &batch)).await,
        };
        match attempt {
            // Writes of a condition's key could break the watch at every try.
            Attempt::Locked(None) if shards.may_lock(std::iter::once(&place)) => Attempt::Done(None),
            attempt => attempt.map(|replies| Some((replies, Rc::clone(target.node())))),
        }
    };
    let Some((replies, node)) = waits.persist(&batch, attempt).await? else { return Ok(None) };
    confirmed(waits, Ok(Executed::Replies(replies)), Some(node), &batch.participant).await.map(Some)
}

/// Holds `executed` back until replicas of the node that carried it out have confirmed it.
pub(super) async fn confirmed(
    waits: &Waits,
    executed: Result<Executed, ExecError>,
    node: Option<Rc<Node>>,
    participant: &Participant,
) -> Result<Executed, ExecError> {
    // A failover takes one step whole or not at all, so `auto` has nothing to wait for.
    let (Ok(Executed::Replies(_)), Some(node)) = (&executed, node.filter(|_| waits.shards.config.wait.is_required())) else {
        return executed;
    };
    match waits.shards.confirm(&node, participant).await {
        Confirmation::Enough => executed,
        Confirmation::TooFew => Err(ExecError::Unconfirmed),
        // The node's successor may not have it.
        Confirmation::Lost => Err(ExecError::OutcomeUnknown),
    }
}

/// Counts the result of an EXEC that one participant could carry out.
pub(super) fn counted(waits: &Waits, executed: Result<Executed, ExecError>) -> Result<Executed, ExecError> {
    waits.shards.counts.count(match &executed {
        Ok(Executed::Replies(_)) | Err(ExecError::Unconfirmed) => Counter::OnePhaseCommitted,
        Ok(Executed::WatchBroken) => Counter::OnePhaseWatch,
        Err(ExecError::OutcomeUnknown) => Counter::OnePhaseUnknown,
        Err(_) => Counter::OnePhaseRefused,
    });
    executed
}
