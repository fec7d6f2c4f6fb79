//! What a session tells the [slow log](crate::clients::SlowLog) about requests that run exclusively.

use std::time::Instant;

use weft_redis::resp::Request;
use weft_txn::lock_time;

use crate::clients::slow_log::{Answered, Words, cut};
use crate::queue::Queue;
use crate::session::Session;

impl Queue {
    /// What the client has sent from MULTI to EXEC.
    pub(crate) fn words(&self) -> Words {
        let (multi, exec) = (Request::new(&["MULTI"]), Request::new(&["EXEC"]));
        let queued: Vec<&Request> = self.commands().map(|(_, request)| request).collect();
        Words::Transaction(cut([&multi].into_iter().chain(queued.iter().copied()).chain([&exec])))
    }
}

impl Session {
    /// Logs the command that began at `begun` and has its reply now, if it is slow. A large reply still has to go to the client.
    pub(crate) fn note_time(&self, begun: Instant, words: impl FnOnce() -> Words) {
        let log = &self.context.slow_log;
        if log.is_slow(begun.elapsed()) || self.window.with_out(|out| out.has_large()) {
            let answered = Answered::new(log, self.client.shared(), words(), begun, lock_time());
            self.window.with_out(|out| out.note_written(answered));
        }
    }
}
