//! Serves operators: lists transactions ([`overview`]), finds who locks a key ([`owners`]), counts losses ([`audit`]), and finishes the
//! transactions of a [`lost_shard`].

mod audit;
pub(super) mod lost_shard;
pub(super) mod overview;
pub(super) mod owners;
