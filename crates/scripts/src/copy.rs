//! The way of a value: from its shard (`fetch`) to the shard that computes (`home`), and back (`written`, `trial`).

pub(super) mod fetch;
pub(super) mod home;
pub(super) mod image;
pub(super) mod trial;
pub(super) mod written;
