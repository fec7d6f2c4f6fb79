//! Delivers what the sandbox has recorded during a script: published messages, calls for MONITOR, and ACL denials.

use bytes::Bytes;
use weft_redis::resp::{Proto, Request};
use weft_scripts::sandbox::Caller;
use weft_scripts::sandbox::notes::{CALL, DENIED};

use crate::execute::Services;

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
            if let Some(error) = Box::pin(self.pubsub.publish(some, Proto::Resp2)).await.into_iter().find_map(Result::err) {
                tracing::warn!(%error, "a message that a script has published is lost");
            }
        }
    }
}

const MESSAGES_AT_ONCE: usize = 256;
