//! Undoes a pop whose client has left before weft could answer it.
//!
//! A server pops and replies in one step. Here a round trip lies between the two, which a slow shard can stretch to seconds, just when
//! workers give up and reconnect. So weft pushes such elements back where they came from, and the key keeps its expiry.
//!
//! An element stays gone if a client of this process has deleted its key meanwhile. No shard could tell that: the pop may have emptied the
//! key, and the deletion of an absent key leaves no trace.
//!
//! Nothing else needs this: BLMOVE leaves its element in the destination, and XREADGROUP leaves its entries pending.
//!
//! A client that closes within 0.15 s of its request is still answered. weft logs an element that its shard has not taken back within
//! `transactions.patience_ms`.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep};
use weft_redis::resp::{Request, is_error};
use weft_txn::ExecError;

use super::attempt::Attempt;
use super::form::Operation;
use super::store::is_transient;

impl Attempt<'_> {
    /// If the client has left, gives back the elements in `reply`. Returns whether the reply is not to be delivered.
    pub(super) async fn give_back_if_abandoned(&self, reply: &Bytes) -> bool {
        let Operation::Pop(pop) = &self.client.form.operation else { return false };
        if is_error(reply) || !self.is_abandoned() {
            return false;
        }
        let Some(pushes) = pop.undo(reply) else { return false };
        let deadline = Instant::now() + self.blocking.config.transactions.patience;
        for push in &pushes {
            self.push_back(push, deadline).await;
        }
        true
    }

    /// Runs `push`, and repeats it until `deadline` while it fails for a reason that may pass.
    async fn push_back(&self, push: &Request, deadline: Instant) {
        while !self.blocking.waiting.is_deleted_since(self.client.db, push.arg(1), self.begun)
            && let Err(error) = Box::pin(self.store.give_back(push, self.expiry_ms.get())).await
        {
            if !may_pass(&error) || Instant::now() >= deadline {
                tracing::warn!(%error, "an element may be lost: its client has left, and it could not be given back");
                break;
            }
            sleep(RETRY_PAUSE).await;
        }
    }
}

/// Whether a push that has failed with `error` has had no effect, and may succeed later.
fn may_pass(error: &ExecError) -> bool {
    match error {
        ExecError::Refused(reply) => is_transient(reply),
        error => !error.may_be_applied(),
    }
}

const RETRY_PAUSE: Duration = Duration::from_millis(100);
