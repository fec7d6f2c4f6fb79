//! The value of an option that names a file or a folder.
//!
//! To the system, `s3://bucket/monday` is a relative path. A backup would make that folder and report success.

use std::path::PathBuf;

use clap::builder::{PathBufValueParser, TypedValueParser};

/// Takes any path but one that begins like `scheme://` or `host:/`.
pub(super) fn local() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().try_map(|path| {
        let is_remote = path.to_string_lossy().split_once('/').is_some_and(|(first, _)| first.ends_with(':'));
        if is_remote { Err(REMOTE) } else { Ok(path) }
    })
}

const REMOTE: &str = "this is an address, and weft uses only local paths here. \
    A backup can go through a pipe, by `--to -` and `--from -`. Put ./ in front of a local path that has this name";
