//! What a request needs of its client while it runs. It borrows nothing from the session, so many can run at once.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use super::Context;
use crate::resp::Proto;
use crate::txn::compute::sandbox::Caller;

/// Runs commands with keys for one client, and returns their replies.
pub(super) struct Executor {
    pub(super) context: Rc<Context>,
    pub(super) db: u32,
    pub(super) proto: Proto,
    /// The rights to which scripts are held. `None` if the client may do everything.
    pub(super) caller: Option<Arc<Caller>>,
    /// The client's id, if it uses CLIENT TRACKING with NOLOOP.
    pub(super) noloop_client: Option<u64>,
    /// When its requests began to run.
    pub(super) begun: Instant,
}
