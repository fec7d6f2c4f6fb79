//! Slots move between the nodes of a cluster.

mod databases;
mod endpoints;
mod moves;
mod newcomers;
mod runs;

use super::*;
