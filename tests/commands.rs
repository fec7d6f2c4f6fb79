//! The commands as clients see them: their replies, the order of these, and the refusals.
//!
//! Most of these tests send the same commands to a plain server. Every reply must be the same byte for byte, in RESP2 and RESP3, one by one
//! and pipelined.

mod blocking;
mod busy;
mod command_table;
mod compute;
mod configuring;
mod connection;
mod groups;
mod heavy;
mod info;
mod keyspace;
mod learnt_commands;
mod managing_clients;
mod monitor;
mod partial_copies;
mod paused_writes;
mod pipeline;
pub(crate) mod pipelines;
mod protocol;
mod pubsub;
mod reruns;
mod script_costs;
mod script_needs;
mod script_reply;
mod scripts;
mod scripts_over_shards;
mod server_commands;
mod several_keys;
mod slow_log;
mod sort;
mod tracking;
mod users;
mod values;
pub(crate) mod write_back;
