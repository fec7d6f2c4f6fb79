//! The ways of an EXEC after WATCH.

pub(super) mod at_once;
mod at_one;
