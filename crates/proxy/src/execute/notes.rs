//! Delivers what the sandbox has recorded during a script: published messages, calls for MONITOR, and ACL denials.
//!
//! A script's messages go to their shard after the script has taken effect, and before its client is answered. If that shard does not
//! confirm one, the client gets `UNKNOWN` in place of the script's reply.

use std::cell::RefCell;
use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use weft_copies::notes::{CALL, DENIED, Message};
use weft_redis::resp::{Proto, Request, error_reply, is_error};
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
        let services = &self.services;
        let mut messages = Vec::new();
        for (script, note) in notes {
            let [kind, name, text] = note.words();
            match &kind[..] {
                DENIED => self.caller.iter().for_each(|caller| services.users.log_script_denial(caller, &name, &text)),
                CALL => services.monitor.show_call(&name, &text),
                _ => messages.push((script, note)),
            }
        }
        let mut lost = BTreeSet::new();
        let mut messages = messages.into_iter();
        while let Some((scripts, batch)) = next_batch(&mut messages) {
            services.pubsub.count_requests(&batch);
            let results = Box::pin(services.pubsub.publish(&batch, Proto::Resp2)).await;
            for (script, result) in scripts.into_iter().zip(results) {
                if !result.is_ok_and(|reply| !is_error(&reply)) {
                    lost.insert(script);
                }
            }
        }
        lost
    }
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

/// The scripts and the requests of the next `messages`, if there are any. A request is a copy, so the requests for all at once could double
/// the memory.
fn next_batch(messages: &mut impl Iterator<Item = (usize, Message)>) -> Option<(Vec<usize>, Vec<Request>)> {
    let mut scripts = Vec::new();
    let mut batch = Vec::new();
    let mut bytes = 0;
    while batch.len() < MESSAGES_AT_ONCE && bytes < BYTES_AT_ONCE {
        let Some((script, message)) = messages.next() else { break };
        let request = Request::new(&message.words());
        bytes += request.bytes().len();
        scripts.push(script);
        batch.push(request);
    }
    (!batch.is_empty()).then_some((scripts, batch))
}

const MESSAGES_AT_ONCE: usize = 256;
const BYTES_AT_ONCE: usize = 2 * 1024 * 1024;
