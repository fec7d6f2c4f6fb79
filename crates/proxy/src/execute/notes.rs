//! Delivers what the sandbox has recorded during a script: published messages, calls for MONITOR, and ACL denials.

use std::cell::RefCell;
use std::collections::VecDeque;

use weft_redis::resp::{Proto, Request};
use weft_scripts::sandbox::Caller;
use weft_scripts::sandbox::notes::{CALL, DENIED, Message};

use crate::execute::{Executor, Services};

/// The notes of a transaction's scripts, in their order. Each has the index of its script's reply.
pub(crate) type DeferredNotes = RefCell<VecDeque<(usize, Message)>>;

impl Executor {
    /// Passes on the `notes` of a transaction's scripts, unless they are [deferred](Self::deferred_notes).
    pub(super) async fn pass_on_or_defer(&self, notes: Vec<(usize, Message)>) {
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
    pub(crate) async fn pass_on(&self, notes: Vec<Message>, caller: Option<&Caller>) {
        let mut messages = Vec::new();
        for note in notes {
            let [kind, name, text] = note.words();
            match &kind[..] {
                DENIED => caller.iter().for_each(|caller| self.users.log_script_denial(caller, &name, &text)),
                CALL => self.monitor.show_call(&name, &text),
                _ => messages.push(note),
            }
        }
        let mut messages = messages.into_iter();
        while let Some(batch) = next_batch(&mut messages) {
            self.pubsub.count_requests(&batch);
            if let Some(error) = Box::pin(self.pubsub.publish(&batch, Proto::Resp2)).await.into_iter().find_map(Result::err) {
                tracing::warn!(%error, "a message that a script has published is lost");
            }
        }
    }
}

/// The requests for the next `messages`, if there are any. A request is a copy, so the requests for all at once could double the memory.
fn next_batch(messages: &mut impl Iterator<Item = Message>) -> Option<Vec<Request>> {
    let (mut batch, mut bytes) = (Vec::new(), 0);
    while batch.len() < MESSAGES_AT_ONCE && bytes < BYTES_AT_ONCE {
        let Some(message) = messages.next() else { break };
        let request = Request::new(&message.words());
        bytes += request.bytes().len();
        batch.push(request);
    }
    (!batch.is_empty()).then_some(batch)
}

const MESSAGES_AT_ONCE: usize = 256;
const BYTES_AT_ONCE: usize = 2 * 1024 * 1024;
