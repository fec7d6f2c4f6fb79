//! What weft makes of a client's script before any shard gets it. This crate uses no connection.

pub mod computed;
pub mod sandbox;
mod ungrouped;

pub use self::ungrouped::Ungrouped;
