//! The operator's commands that move data. Each is a process of its own, which talks to the shards and not to the proxies.

pub mod backup;
mod copier;
mod declare_lost;
mod fleet;
mod job;
pub mod migrate;
pub mod reshard;

pub use copier::Reading;
pub use declare_lost::declare_lost;
