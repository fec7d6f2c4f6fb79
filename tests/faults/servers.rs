//! A server refuses requests, hangs, or loses scripts and records.

mod cache;
mod forgotten;
mod ill;
mod longest_wait;
mod lost;
mod refusal;
pub(crate) mod troubled_servers;

use super::*;
