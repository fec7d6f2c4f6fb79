//! Reads the payloads of DUMP, as Redis 7.0 to 8.8 and Valkey 7.2 to 9.1 write them.
//!
//! A server refuses the DUMP of a newer one, and equal values can have different payloads. With its [`Content`], a value can be copied by
//! commands and compared with its copy.
//!
//! Payloads come from files, so no length in them is trusted: every loop consumes input, and memory grows only with what has been read.
//! The checksum is not verified, so damage that leaves a well-formed value goes unnoticed.

mod commands;
mod content;
mod formats;
mod listpack;
mod lzf;
mod memory;
mod reader;
mod stream;
#[cfg(test)]
mod tests;

pub use content::Content;
pub use formats::{Format, format};
pub use memory::memory;
pub use stream::has_groups;

/// Why a payload cannot be read, or why no commands build its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Unreadable(&'static str);

const DAMAGED: Unreadable = Unreadable("its DUMP is damaged");
