//! Which shard owns which slot, and how weft learns it.
//!
//! A [`SlotMap`] is an immutable snapshot with an epoch. It comes either from the [`layout`] of static shards or from the cluster's own reply
//! (`discovery`); both are pure. [`Topology`] is the control plane that keeps the current one. Workers hold a receiver, plan each
//! request against one snapshot and never wait for a refresh. A redirect in a reply is only a reason to ask the known nodes again. weft
//! dials only addresses that the configuration or a node's own answer has named.

mod abilities;
mod census;
mod cluster;
mod discovery;
mod facts;
mod follower;
mod inquiry;
pub mod layout;
mod numbering;
mod output_limit;
mod placement;
mod primaries;
mod probe;
mod published;
mod refresh;
mod register;
mod replication;
pub mod rights;
mod sentinels;
mod sides;
mod slot_map;
mod tenure;

pub use crate::node_addr::NodeAddr;
pub use abilities::Abilities;
pub use discovery::DiscoveryError;
pub use facts::{OLDEST_VERSION, ServerFacts, Unfit, Version};
pub use inquiry::{AskError, connect_primary, connect_shard, introduce, renew_login, set_name};
pub use numbering::Order;
pub use output_limit::OutputLimit;
pub use placement::{place, share};
pub use probe::{Probed, ServerKind};
pub use published::Facts;
pub use refresh::{Topology, UnfitShards};
pub use register::{Disagreement, Register};
pub use replication::{Clearance, Need, Replication, Report, Roll, Server, Standing};
pub use sentinels::monitored;
pub use sides::cluster_map;
pub use slot_map::{Hold, IdCheck, Mode, Moves, Shard, ShardId, SlotMap};
pub use tenure::{Pass, Tenure};
