//! Delivers what the sandbox has recorded during a script: published messages, calls for MONITOR, and ACL denials.
//!
//! A script's messages go to their shard after the script has taken effect, and before its client is answered. If that shard does not
//! confirm one, the client gets `UNKNOWN` in place of the script's reply.

use std::cell::RefCell;
use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use weft_copies::notes::{CALL, DENIED, Message};
use weft_redis::resp::{Request, error_reply, is_error};
use weft_txn::ExecError;

use crate::execute::Executor;

/// The notes of a transaction's scripts, in their order. Each has the index of its script's reply.
pub(crate) type DeferredNotes = RefCell<VecDeque<(usize, Message)>>;

impl Executor {
    /// Passes on the `notes` of a transaction's scripts, unless they are [deferred](Self::deferred_notes). If a message is lost, an error
    /// replaces its script's reply among the `replies`.
    pub(super) async fn pass_on_or_defer(&self, notes: Vec<(usize, Message)>, replies: &mut [Bytes]) {
        if let Some(deferred) = &self.deferred_notes {
            return deferred.borrow_mut().extend(notes);
        }
        for index in self.pass_on(notes).await {
            if let Some(reply) = replies.get_mut(index) {
                *reply = message_lost_reply();
            }
        }
    }

    /// Passes on the deferred notes of the scripts among the first `reply_count` replies. Returns the error that replaces the last of these
    /// replies, if a message is lost.
    pub(crate) async fn pass_on_deferred(&self, reply_count: usize) -> Option<Bytes> {
        let deferred = self.deferred_notes.as_ref()?;
        let due = deferred.borrow().partition_point(|(index, _)| *index < reply_count);
        let notes = deferred.borrow_mut().drain(..due).collect();
        let lost = self.pass_on(notes).await;
        (!lost.is_empty()).then(message_lost_reply)
    }

    /// Passes on what scripts that have taken effect have published, called on copies, or been denied. Each note has the number of its
    /// script. Returns the numbers of those that have to fail with [`message_lost`].
    pub(crate) async fn pass_on(&self, notes: Vec<(usize, Message)>) -> BTreeSet<usize> {
        let messages = notes.into_iter().filter_map(|(script, note)| Some((script, self.take_note(&note)?)));
        let results = self.publish_in_order(messages).await;
        results.into_iter().filter(|(_, result)| !is_published(result)).map(|(script, _)| script).collect()
    }

    /// Shows or logs a script's `note`. If it is a message, returns the request that publishes it.
    pub(crate) fn take_note(&self, note: &Message) -> Option<Request> {
        let services = &self.services;
        let [kind, name, text] = note.words();
        match &kind[..] {
            DENIED => self.caller.iter().for_each(|caller| services.users.log_script_denial(caller, &name, &text)),
            CALL => services.monitor.show_call(&name, &text),
            _ => {
                let request = Request::new(&[kind, name, text]);
                services.pubsub.count_requests(std::slice::from_ref(&request));
                return Some(request);
            }
        }
        None
    }

    /// Publishes `messages`, and returns the result of each with its number.
    pub(crate) async fn publish_in_order(&self, mut messages: impl Iterator<Item = (usize, Request)>) -> Vec<(usize, Published)> {
        let mut results = Vec::new();
        while let Some((numbers, batch)) = next_batch(&mut messages) {
            results.extend(numbers.into_iter().zip(Box::pin(self.services.pubsub.publish(&batch, self.proto)).await));
        }
        results
    }
}

/// The reply to a PUBLISH.
pub(crate) type Published = Result<Bytes, ExecError>;

/// Whether a shard has confirmed the message with this `result`.
pub(crate) fn is_published(result: &Published) -> bool {
    result.as_ref().is_ok_and(|reply| !is_error(reply))
}

/// The error of a script that has run, but whose message a shard has not confirmed.
pub(crate) fn message_lost() -> ExecError {
    ExecError::Rejected(error_reply::MESSAGE_LOST.to_owned()).after_partial_write()
}

/// The reply for [`message_lost`].
pub(super) fn message_lost_reply() -> Bytes {
    format!("-{}\r\n", error_reply::partly_applied(error_reply::MESSAGE_LOST)).into()
}

/// Gives each note the number of its script, from the `notes` of each script.
pub(crate) fn numbered(notes: impl IntoIterator<Item = Vec<Message>>) -> Vec<(usize, Message)> {
    let mut all = Vec::new();
    for (script, own) in notes.into_iter().enumerate() {
        all.extend(own.into_iter().map(|note| (script, note)));
    }
    all
}

/// The numbers and the requests of the next `messages`, if there are any. A script's request is a copy, so making all at once could double
/// the memory.
fn next_batch(messages: &mut impl Iterator<Item = (usize, Request)>) -> Option<(Vec<usize>, Vec<Request>)> {
    let mut numbers = Vec::new();
    let mut batch = Vec::new();
    let mut bytes = 0;
    while batch.len() < MESSAGES_AT_ONCE && bytes < BYTES_AT_ONCE {
        let Some((number, request)) = messages.next() else { break };
        bytes += request.bytes().len();
        numbers.push(number);
        batch.push(request);
    }
    (!batch.is_empty()).then_some((numbers, batch))
}

const MESSAGES_AT_ONCE: usize = 256;
const BYTES_AT_ONCE: usize = 2 * 1024 * 1024;
