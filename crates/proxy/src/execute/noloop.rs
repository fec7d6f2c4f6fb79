//! Runs the writes of a client that uses CLIENT TRACKING with NOLOOP, so that it gets no invalidations for them.

use bytes::Bytes;
use weft_routing::route::Routed;
use weft_txn::{ExecError, single};

use super::Executor;
use crate::tracking::tracker::echo::Echo;

impl Executor {
    /// The invalidations that `commands` would cause for their own client, if it wants none and the tracker can suppress them.
    pub(crate) fn echo(&self, commands: &[Routed]) -> Option<Echo> {
        self.services.tracker.echo(self.noloop_client?, commands)
    }

    /// Runs `commands` in one step, as an EXEC if `is_exec`, and suppresses their `echo`. `None` means that nothing has run.
    pub(crate) async fn without_echo(&self, echo: Echo, commands: &[Routed], is_exec: bool) -> Result<Option<Vec<Bytes>>, ExecError> {
        self.services.tracker.without_echo(echo, commands, self.proto, is_exec).await
    }

    /// Runs one `command` at its participant, without an echo if that is wanted and possible.
    pub(crate) async fn single_without_echo(&self, command: &Routed) -> Result<Bytes, ExecError> {
        let commands = std::slice::from_ref(command);
        if let Some(echo) = self.echo(commands)
            && let Some(mut replies) = Box::pin(self.without_echo(echo, commands, false)).await?
        {
            return replies.pop().ok_or(ExecError::OutcomeUnknown);
        }
        if command.may_leave_database() {
            let mut replies = Box::pin(self.services.engine.batch_with_scripts(commands, self.proto)).await?;
            return replies.pop().ok_or(ExecError::OutcomeUnknown);
        }
        single::command(&self.services.engine.waits, command.clone(), self.proto, self.services.is_strict()).await
    }
}
