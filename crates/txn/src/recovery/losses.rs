//! Detects the parts of committed transactions that a shard has lost by a failover or a restart.
//!
//! The [`journal`] keeps a transaction until no shard can lose it any more, and then [`forget`] deletes its records. If a shard gets another
//! history before that, [`repair`] checks its [`effects`], and applies a lost part again or notes it as [`torn`]. [`unvouched`] reports
//! the losses that come later.

pub(super) mod effects;
pub(super) mod forget;
pub(super) mod journal;
mod repair;
mod tally;
pub(super) mod torn;
pub(super) mod unvouched;
