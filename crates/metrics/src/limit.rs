//! The limits that make weft refuse a request or disconnect a client, and their lines in the log.
//!
//! A client can hit a limit thousands of times a second, and lines that name different clients do not repeat. So each worker logs each limit
//! [seldom](Seldom), with a count. The level `debug` has the events in between.
//!
//! | `limit` | What exceeded it |
//! |---|---|
//! | a setting under `limits`, `transactions` or `upstream` | what that setting limits; `limits.client_idle_timeout_ms` has the level `info` |
//! | `memory` | a request, a reply, or what clients keep |
//! | `descriptors` | a new client |
//! | `unauthenticated` | a request of more than 10 arguments, or an argument of more than 16 KiB, before AUTH |
//! | `protocol` | the number of a request's arguments, or 4 GiB |
//! | `proto-max-bulk-len` | a value that weft must copy to a shard with this limit |
//! | `users`, `explain` | the number or size of all ACL users, or the command of a WEFT EXPLAIN |

use std::cell::RefCell;
use std::collections::HashMap;
use std::fmt::Display;
use std::time::Instant;

use tracing::field::display;

use crate::Seldom;

/// A limit, with what exceeds it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Limit {
    /// A connection beyond the number of clients.
    Clients,
    /// A connection beyond the file descriptors.
    Descriptors,
    /// A client that has sent nothing for long.
    IdleTime,
    /// The length of an argument.
    BulkBytes,
    /// The length of a line in a request.
    InlineBytes,
    /// The length of a request.
    QueryBytes,
    /// The size of a request before AUTH.
    Unauthenticated,
    /// What RESP can express.
    Protocol,
    /// Unread replies.
    OutputBytes,
    /// Unread messages.
    MessageBytes,
    /// The budget of all clients.
    ClientsBytes,
    /// The memory for the bytes of a request.
    InputMemory,
    /// The memory for running a request.
    RequestMemory,
    /// The memory for a reply.
    ReplyMemory,
    /// The memory for subscriptions, watches and the like.
    KeptMemory,
    /// The number of commands after MULTI.
    QueueCommands,
    /// The bytes of commands after MULTI.
    QueueBytes,
    /// The number of watched keys or of conditions.
    WatchKeys,
    /// The bytes that are copied between shards.
    ComputeBytes,
    /// The longest value that a shard takes.
    ShardBulkBytes,
    /// The number of keys that a script finds.
    UndeclaredKeys,
    /// The time in which a script finds its keys.
    UndeclaredTime,
    /// The wait for a lock.
    LockWait,
    /// The wait for a leased connection.
    Leases,
    /// The number and the size of users.
    Users,
    /// The size of a command to explain.
    Explain,
}

impl Limit {
    /// Logs that the limit has struck, where the client is not known.
    pub fn log(self) {
        self.log_for(None, None);
    }

    /// Logs that the limit has struck the `client` with this ID, or at this `address`.
    #[cold]
    pub fn log_for(self, client: Option<u64>, address: Option<&dyn Display>) {
        let (limit, event) = self.description();
        let address = address.map(display);
        match LOGGED.with_borrow_mut(|logged| logged.entry(self).or_default().due(Instant::now())) {
            // Pools leave idle connections to this limit on purpose.
            Some(times) if self == Self::IdleTime => tracing::info!(limit, client, address, times, "{event}"),
            Some(times) => tracing::warn!(limit, client, address, times, "{event}"),
            None => tracing::debug!(limit, client, address, "{event}"),
        }
    }

    /// The name of the setting, or a word if there is none, and what has happened.
    fn description(self) -> (&'static str, &'static str) {
        match self {
            Self::Clients => ("limits.clients_max", "refused a connection: too many clients are connected"),
            Self::Descriptors => ("descriptors", "refused a connection: the process has too few file descriptors"),
            Self::IdleTime => ("limits.client_idle_timeout_ms", "disconnected a client: it was idle"),
            Self::BulkBytes => ("limits.bulk_bytes_max", "disconnected a client: the length of an argument is too large, or no number"),
            Self::InlineBytes => ("limits.inline_bytes_max", "disconnected a client: a line of its request is too long"),
            Self::QueryBytes => ("limits.client_query_bytes_max", "disconnected a client: its request is too long"),
            Self::Unauthenticated => ("unauthenticated", "disconnected a client: its request is too large for one that has not logged in"),
            Self::Protocol => ("protocol", "disconnected a client: its request has too many arguments or bytes"),
            Self::OutputBytes => ("limits.client_output_bytes_max", "disconnected a client: it sends more and reads no replies"),
            Self::MessageBytes => {
                ("limits.client_output_bytes_max", "disconnected a client: its unread messages exceed this limit, or weft's memory")
            }
            Self::ClientsBytes => {
                ("limits.clients_bytes_max", "disconnected a client: it holds memory that others need, and neither sends nor reads")
            }
            Self::InputMemory => ("memory", "disconnected a client: its request is too large for weft's memory"),
            Self::RequestMemory => ("memory", "refused a request: it is too large for weft's memory"),
            Self::ReplyMemory => ("memory", "dropped a reply: it is too large for weft's memory"),
            Self::KeptMemory => {
                ("memory", "refused a request: clients would keep more channels, keys and prefixes than fit into weft's memory")
            }
            Self::QueueCommands => ("transactions.queue_commands_max", "refused a transaction: it has too many commands"),
            Self::QueueBytes => ("transactions.queue_bytes_max", "refused a transaction: it has too many bytes"),
            Self::WatchKeys => ("transactions.watch_keys_max", "refused a request: it watches or tests too many keys"),
            Self::ComputeBytes => {
                ("transactions.compute_bytes_max", "refused a request: its values are too large to be copied between shards")
            }
            Self::ShardBulkBytes => ("proto-max-bulk-len", "refused a request: a value is too large for the shard that must take it"),
            Self::UndeclaredKeys => {
                ("transactions.undeclared_keys_max", "refused a script: it uses too many keys that it does not declare")
            }
            Self::UndeclaredTime => ("transactions.patience_ms", "refused a script: it takes too long to find its keys"),
            Self::LockWait => ("transactions.lock_wait_timeout_ms", "refused a request: it has waited too long for other transactions"),
            Self::Leases => ("upstream.leased_connections_max", "refused a request: no connection to its shard became free"),
            Self::Users => ("users", "refused a user: there are as many as weft stores"),
            Self::Explain => ("explain", "refused a WEFT EXPLAIN: its command is too large"),
        }
    }
}

thread_local! {
    static LOGGED: RefCell<HashMap<Limit, Seldom>> = RefCell::default();
}
