//! What concerns all clients of the process, on all workers. A [session](crate::session) has only what belongs to one connection.
//!
//! Nothing here uses a client's socket or asks a shard.
//!
//! | module | what it knows |
//! |---|---|
//! | `state`, `tracking_options` | what a client keeps between commands, and the part of it that others may see |
//! | `registry`, `silence` | which clients are connected, and how long they may be silent |
//! | `users` | who they may authenticate as |
//! | `budget` | how much memory they may hold together |
//! | `pause` | whose commands wait during CLIENT PAUSE |
//! | `slow_log` | their commands that took long |
//! | `long_requests`, `call` | their requests that take long now, and what operators see of these |

pub(crate) mod budget;
pub(crate) mod call;
pub(crate) mod filter;
pub(crate) mod long_requests;
pub(crate) mod pause;
pub(crate) mod registry;
pub(crate) mod silence;
pub(crate) mod slow_log;
pub(crate) mod state;
pub(crate) mod tracking_options;
pub(crate) mod users;

use std::sync::Arc;

pub(crate) use budget::{Budget, CommonRoom};
pub(crate) use long_requests::LongRequests;
pub(crate) use registry::{ClientRegistry, Registration};
pub(crate) use slow_log::SlowLog;
pub(crate) use state::{ClientState, Peer, PeerAddr};
pub(crate) use users::Users;

/// What the clients of all workers share.
pub(crate) struct Clients {
    pub(crate) registry: Arc<ClientRegistry>,
    pub(crate) users: Arc<Users>,
    pub(crate) budget: Arc<Budget>,
    pub(crate) slow_log: Arc<SlowLog>,
}
