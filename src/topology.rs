//! Which shard owns which slot, and how weft learns it.
//!
//! A [`SlotMap`] is an immutable snapshot with an epoch. It comes either from the [`layout`] of static shards or from the cluster's own reply
//! (`discovery`); both are pure. [`Topology`] is the control plane that keeps the current one. Workers hold a receiver, plan each
//! request against one snapshot and never wait for a refresh. A redirect in a reply is only a reason to ask the known nodes again. weft
//! dials only addresses that the configuration or a node's own answer has named.

mod abilities;
mod cluster;
mod facts;
mod inquiry;
pub mod layout;
mod output_limit;
mod probe;
mod published;
mod refresh;
mod replication;
pub mod rights;
mod slot_map;
mod standalone;

pub use crate::node_addr::NodeAddr;
pub use abilities::Abilities;
pub use cluster::discovery::DiscoveryError;
pub use cluster::numbering::Order;
pub use facts::{OLDEST_VERSION, ServerFacts, Unfit, Version};
pub use inquiry::{AskError, connect_primary, connect_shard, introduce, renew_login, set_name};
pub use layout::placement::{place, share};
pub use layout::register::{Disagreement, Register};
pub use layout::sides::cluster_map;
pub use output_limit::OutputLimit;
pub use probe::{Probed, ServerKind};
pub use published::Facts;
pub use refresh::{Topology, UnfitShards};
pub use replication::{Clearance, Need, Replication, Report, Roll, Server, Standing};
pub use slot_map::{Hold, IdCheck, Mode, Moves, Shard, ShardId, SlotMap};
pub use standalone::sentinels::monitored;
pub use standalone::tenure::{Pass, Tenure};
