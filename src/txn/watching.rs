//! A connection that watches keys.

pub(super) mod protection;
