//! The operator's commands that move data or watch it. Each is a process of its own, which needs no running proxy.

pub mod backup;
mod copier;
mod declare_lost;
pub mod diagnose;
mod fleet;
mod job;
mod listen;
pub mod migrate;
#[cfg(feature = "replay")]
pub mod replay;
pub mod reshard;

pub use copier::{Accepted, Reading};
pub use declare_lost::declare_lost;
pub use listen::{listen, read_log};
