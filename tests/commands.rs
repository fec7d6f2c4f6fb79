//! The commands as clients see them: their replies, the order of these, and the refusals.
//!
//! Most of these tests send the same commands to a plain server. Every reply must be the same byte for byte, in RESP2 and RESP3, one by one
//! and pipelined.

mod compute;
mod connection;
mod excerpts;
mod groups;
mod heavy;
mod pipeline;
mod protocol;
mod reruns;
mod scripts;
mod scripts_over_shards;
mod several_keys;
mod sort;
mod values;
mod write_back;
