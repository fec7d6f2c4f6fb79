//! A primary dies or is cut off, and a replica takes over or falls behind.

mod durable;
mod durable_failover;
mod failover;
mod half_forgotten;
mod lagging;
pub(crate) mod partition;
mod repeated;
pub(crate) mod semi_sync;
pub(crate) mod strangers;
pub(crate) mod torn;

use super::*;
