//! Delivers what the sandbox has recorded during a script: published messages, calls for MONITOR, and ACL denials.

use std::cell::RefCell;
use std::collections::VecDeque;

use bytes::Bytes;
use weft_redis::resp::{Proto, Request};
use weft_scripts::sandbox::Caller;
use weft_scripts::sandbox::notes::{CALL, DENIED};

use crate::execute::{Executor, Services};

/// The notes of a transaction's scripts, in their order. Each has the index of its script's reply.
pub(crate) type DeferredNotes = RefCell<VecDeque<(usize, [Bytes; 3])>>;

impl Executor {
    /// Passes on the `notes` of a transaction's scripts, unless they are [deferred](Self::deferred_notes).
    pub(super) async fn pass_on_or_defer(&self, notes: Vec<(usize, [Bytes; 3])>) {
        match &self.deferred_notes {
            Some(deferred) => deferred.borrow_mut().extend(notes),
            None => self.services.pass_on(notes.into_iter().map(|(_, note)| note).collect(), self.caller.as_deref()).await,
        }
    }

    /// Passes on the deferred notes of the scripts among the first `reply_count` replies.
    pub(crate) async fn pass_on_deferred(&self, reply_count: usize) {
        let Some(deferred) = &self.deferred_notes else { return };
        let due = deferred.borrow().partition_point(|(index, _)| *index < reply_count);
        let notes = deferred.borrow_mut().drain(..due).map(|(_, note)| note).collect();
        self.services.pass_on(notes, self.caller.as_deref()).await;
    }
}

impl Services {
    /// Passes on what scripts that have taken effect have published, or called on copies. A message can get lost, as for any subscriber.
    /// What they were denied goes to the log, for `caller`.
    pub(crate) async fn pass_on(&self, notes: Vec<[Bytes; 3]>, caller: Option<&Caller>) {
        let mut messages = Vec::new();
        for note in notes {
            match &note[0][..] {
                DENIED => caller.iter().for_each(|caller| self.users.log_script_denial(caller, &note[1], &note[2])),
                CALL => self.monitor.show_call(&note[1], &note[2]),
                _ => messages.push(Request::new(&note)),
            }
        }
        for some in messages.chunks(MESSAGES_AT_ONCE) {
            self.pubsub.count_requests(some);
            if let Some(error) = Box::pin(self.pubsub.publish(some, Proto::Resp2)).await.into_iter().find_map(Result::err) {
                tracing::warn!(%error, "a message that a script has published is lost");
            }
        }
    }
}

const MESSAGES_AT_ONCE: usize = 256;
