//! What a server carries out although its memory is full.
//!
//! At `maxmemory` a server refuses the commands that have the flag DENYOOM and carries out the others, because some free memory. Redis 7.0
//! also refuses all commands behind MULTI, and every server refuses scripts without the flag `allow-oom`. Most of weft's requests are one
//! or the other. So weft first sends a request as always. If a server refuses it for its memory, and no command has DENYOOM, weft sends it
//! again. Then it uses a twin of the script that has the flag. While memory is not full that costs nothing.
//!
//! Commands that normally run natively use the script, too. `txn/protocol/native_reply.rs` restores what Lua changes in their replies.
//!
//! A script cannot call a user's script. That one runs by itself, after a check of the locks ([`Guard`]), and the server decides about it.

use bytes::Bytes;

use crate::command::{self, Handling};
use crate::resp::Proto;
use crate::txn::one_phase::guard::Guard;
use crate::txn::one_phase::{guarded_answer, lost, refused};
use crate::txn::outcome::ExecError;
use crate::txn::protocol::{Batch, Script, guarded, memory};
use crate::txn::shards::target::{Attempt, Target};
use crate::upstream::Leased;

/// Carries out `batch` after the server did not queue it, with the error `refusal`, because its memory is full.
pub(in crate::txn) async fn unqueued(
    target: &Target,
    mut leased: Leased,
    proto: Proto,
    batch: &Batch,
    refusal: &Bytes,
) -> Attempt<Vec<Bytes>> {
    match &batch.commands[..] {
        _ if memory::needs_no_memory(batch) => {
            drop(leased);
            scripted(target, proto, batch).await
        }
        [only]
            if batch.conditions.is_empty()
                && !target.is_asking()
                && command::lookup(&only.request).is_ok_and(|spec| spec.handling == Handling::Script) =>
        {
            // The session calls it again by its text.
            let Some(guard) = Guard::new(&only.request, &guarded::locks(&batch.participant, &batch.keys)) else {
                return Attempt::Failed(ExecError::Refused(refusal.clone()));
            };
            match leased.call(std::slice::from_ref(&guard.request)).await {
                Ok(replies) => match replies.into_iter().next().map(|reply| guard.read(reply)) {
                    Some(Some(reply)) => Attempt::Done(vec![reply]),
                    _ => Attempt::Locked(None),
                },
                Err(error) => lost(error, true),
            }
        }
        _ => refused(refusal.clone()),
    }
}

/// Carries out `batch`, which needs no memory, in one step.
pub(in crate::txn) async fn scripted(target: &Target, proto: Proto, batch: &Batch) -> Attempt<Vec<Bytes>> {
    let request = guarded::request_though_full(batch, proto);
    match target.eval(proto, Script::GuardedFull, &request).await {
        Ok(reply) => guarded_answer(&reply, batch),
        Err(error) => lost(error, true),
    }
}
