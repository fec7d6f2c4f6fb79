//! Slots move between the nodes of a cluster.

mod databases;
mod endpoints;
mod moves;
mod runs;

use super::*;
