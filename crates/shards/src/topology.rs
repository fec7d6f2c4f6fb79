//! Which shard owns which slot, and how weft learns it.
//!
//! A `SlotMap` is an immutable snapshot with an epoch. It comes either from the [`layout`] of static shards or from the cluster's own reply
//! (`discovery`); both are pure. [`Topology`] is the control plane that keeps the current one. Workers hold a receiver, plan each
//! request against one snapshot and never wait for a refresh. A redirect in a reply is only a reason to ask the known nodes again. weft
//! dials only addresses that the configuration or a node's own answer has named.
//!
//! These requests go to the shards in the background:
//!
//! | For | When | Sent by |
//! |---|---|---|
//! | the layout of a static shard | every second; every five while idle | each weft |
//! | its server's role and identity | every 1 to 30 s | each weft |
//! | the slots of a cluster | every `topology.cluster.refresh_interval_ms`; up to ten times a second after redirects or failures | each weft |
//! | the sweeper, which scans 50,000 keys a round | every `sweep.interval_ms` | one weft at a time |
//! | the transactions in doubt | the same; every second during trouble | one weft at a time |

mod abilities;
mod anonymous;
mod cluster;
mod facts;
mod inquiry;
pub mod layout;
mod output_limit;
mod proxy_id;
mod published;
mod refresh;
mod replication;
pub mod rights;
mod standalone;

pub use abilities::{Abilities, CLOCK_TOLERANCE_MS};
pub use anonymous::are_open_to_anyone;
pub use cluster::discovery::DiscoveryError;
pub use facts::probe::{NOTIFICATIONS, Probed, ServerKind, has_write_events};
pub use facts::{Disagreement, OLDEST_VERSION, ServerFacts, Unfit, Version};
pub use inquiry::{AskError, connect_primary, introduce, renew_login, set_name};
pub use layout::placement::place;
pub use layout::register::Register;
pub use layout::register::rules::{Objection, RulesVerdict};
pub use layout::register::sides::cluster_map;
pub use layout::register::strays::Extent;
pub use output_limit::OutputLimit;
pub use proxy_id::ProxyId;
pub use published::{Facts, Silence, is_cluster_down};
pub use refresh::{Topology, UnfitShards};
pub use replication::{Clearance, Identity, Need, Replication, Report, Roll, Server, Standing};
pub use standalone::lookup::connect_shard;
pub use standalone::sentinels::monitored;
