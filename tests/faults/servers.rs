//! A server refuses requests, hangs, or loses scripts and records.

mod cache;
mod forgotten;
mod longest_wait;
mod lost;
mod refusal;
pub(crate) mod troubled_servers;
mod unhealthy;

use super::*;
