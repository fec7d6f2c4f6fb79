//! Reads the payloads of DUMP, as Redis 7.0 to 8.8 and Valkey 7.2 to 9.1 write them, and cuts RDB snapshots into such payloads.
//!
//! A server refuses the DUMP of a newer one, and equal values can have different payloads. With its [`Content`], a value can be copied by
//! commands and compared with its copy.
//!
//! Payloads come from files, so no length in them is trusted: every loop consumes input, and memory grows only with what has been read.
//! A payload's checksum is not verified, so damage that leaves a well-formed value goes unnoticed.

mod commands;
mod content;
mod extent;
mod formats;
mod listpack;
mod lzf;
mod memory;
mod payload;
mod reader;
mod snapshot;
mod stream;
#[cfg(test)]
mod tests;
mod writer;

pub use content::Content;
pub use formats::{Format, format};
pub use memory::memory;
pub use payload::{is_compacted_series, is_empty_hash, is_same, is_time_series};
pub use snapshot::{Item, Snapshot};
pub use stream::has_groups;
pub use writer::{checksum, of_string, with_field_times, with_footer};

/// Why a payload or a snapshot cannot be read, or why no commands build its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Unreadable(&'static str);

const DAMAGED: Unreadable = Unreadable("its DUMP is damaged");
