//! The Redis side: connections to the shards.
//!
//! Every worker has its own connections. They fall into these kinds:
//!
//! - **Shared**: one for each database and RESP version in use at a node. It pipelines the requests of all sessions of the worker.
//!   A bypass lets small reads overtake large replies.
//! - **Leased**: a pool for each node. One transaction or script holds a connection at a time, because it carries state (WATCH, MULTI) that
//!   must not mix with other clients' requests. A request that is very large or may block also gets one, so that none waits behind it.
//! - **Batchers**: [`WriteBatcher`] sends the writes of all sessions in batches under a WATCH.
//! - **Listeners**, where they are needed: [`Subscriber`] receives messages of a node's channels. [`InvalidationConn`] hears which keys
//!   change, [`KeyTrackingConn`] does so for certain keys only. Each client of MONITOR has a [`MonitorConn`].
//! - [`ReplicaWaitConn`] waits for a node's replicas.
//!
//! Replies cannot be mixed up. A connection answers in order, and each request announces how many frames will answer it. Whatever breaks
//! that count ends the connection: an error in the framing, an unexpected reply, a time-out, a panic (`contain`). Where a client's text
//! could break the count, a `delimiter` marks the reply's end. A request without a reply may have been executed if its first byte was handed to
//! the kernel.
//!
//! Every kind sends AUTH again when the password changes ([`Renewal`](weft_settings::config::Renewal)), between two whole requests.
//!
//! weft dials only addresses that the topology names. A redirect found in a reply is a reason to refresh the topology, never an address to
//! connect to.

mod catalogue;
mod conn;
mod contain;
mod delimiter;
mod error;
mod feed;
mod give_way;
mod node;
pub mod overflow;
pub mod overload;
mod pipeline;
mod replicas;
pub mod reply_room;
mod rerouted;
mod set;

pub use catalogue::learn_catalogue;
pub use conn::handshake::Handshake;
pub use conn::link::Link;
pub use conn::script_set::{ScriptSet, by_text};
pub use conn::server_run::ServerRun;
pub use conn::usage::ConnectionUsage;
pub use contain::contained_task;
pub use delimiter::{delimit_by_echo, trust_scripts};
pub use error::UpstreamError;
pub use feed::invalidation_conn::{InvalidationConn, InvalidationSink};
pub use feed::key_tracking_conn::{KeySink, KeyTrackingConn};
pub use feed::listener_conn::note_fan_out;
pub use feed::monitor_conn::{MonitorConn, MonitorSink};
pub use feed::subscriber::{Fence, MessageSink, Published, Replacement, SHARING_LEASE, Subscriber, Topic, TopicKind};
pub use give_way::{give_way, give_way_after};
pub use node::call::{call_dedicated, call_node, needs_own_conn, read_node, write_node};
pub use node::leased::{Leased, LeasedConn};
pub use node::several::{Wanted, lease_several};
pub use node::{ConnIndex, Node, Pool};
pub use pipeline::call::{SentCall, call, call_armed, call_by, call_noting, call_written};
pub use pipeline::replica_wait_conn::{Confirmation, ReplicaWaitConn};
pub use pipeline::shared::{Coding, LARGE_FRAME_BYTES, LockSet, ReplyPart, ReplySink, RunScript, SharedConn};
pub use pipeline::write_batcher::{WriteBatcher, arming};
pub use replicas::{Pin, Replicas};
pub use rerouted::{Rerouted, ShardSet};
pub use set::Upstreams;
