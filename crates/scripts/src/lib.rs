//! What weft makes of a client's script before any shard gets it. This crate uses no connection.
//!
//! A [`Script`] has all that weft knows of one text. Only [`plan`] reads its analysis, and chooses the way of each call. The [`sandbox`]
//! confines a call that has no proof.

pub mod plan;
pub mod sandbox;
mod script;

pub use self::script::{Reads, Script, has_database_word, spells_database_word};
