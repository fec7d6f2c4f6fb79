//! What a request needs of its client while it runs. It borrows nothing from the session, so many can run at once.

pub(crate) mod cross_shard;
pub(crate) mod keyed;
mod noloop;
mod notes;
pub(crate) mod script;

use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures::future::LocalBoxFuture;
use weft_redis::command::Handling;
use weft_redis::resp::Proto;
use weft_scripts::sandbox::Caller;
use weft_txn::ExecError;

use crate::blocking::CrossShardRunner;
use crate::blocking::wake::PlacedRequest;
use crate::session::Context;

/// Runs commands with keys for one client, and returns their replies.
pub(crate) struct Executor {
    pub(crate) context: Rc<Context>,
    pub(crate) db: u32,
    pub(crate) proto: Proto,
    /// The rights to which scripts are held. `None` if the client may do everything.
    pub(crate) caller: Option<Arc<Caller>>,
    /// The client's id, if it uses CLIENT TRACKING with NOLOOP.
    pub(crate) noloop_client: Option<u64>,
    /// When its requests began to run.
    pub(crate) begun: Instant,
}

impl CrossShardRunner for Executor {
    fn run_attempt<'a>(&'a self, command: PlacedRequest<'a>) -> LocalBoxFuture<'a, Result<Bytes, ExecError>> {
        let PlacedRequest { spec, request, keys } = command;
        match spec.handling {
            Handling::Move => Box::pin(self.context.transfer(request, keys, self.proto)),
            _ => Box::pin(self.context.read_streams(spec, request, keys, self.proto)),
        }
    }
}
