//! Serves operators: lists transactions ([`overview`]), finds who locks a key ([`owners`]), counts losses ([`audit`]), and finishes the
//! transactions of a [`lost_shard`].

mod audit;
pub(super) mod lost_shard;
pub(super) mod overview;
pub(super) mod owners;

use std::rc::Rc;

use super::{Inspector, LossDetector, Resolver};
use crate::shards::Shards;

/// Answers `WEFT TXN`, `weft doctor` and `weft declare-lost`.
pub struct Operator {
    pub(super) shards: Rc<Shards>,
    pub(super) inspector: Rc<Inspector>,
    pub(super) resolver: Rc<Resolver>,
    pub(super) losses: Rc<LossDetector>,
}
