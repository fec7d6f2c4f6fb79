//! The connection to a shard loses, delays or garbles messages.

mod at_one;
mod desync;
mod fuzz;
mod overtaking;
mod partly_applied;
mod renewal;
mod silence;
mod wire;

use super::*;
