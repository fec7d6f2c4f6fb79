//! Commands about all keys of a database. They respect no locks, so each has to find its place between transactions in another way.

pub(super) mod flush;
mod owners;
pub(super) mod settle;
pub(super) mod swap;
