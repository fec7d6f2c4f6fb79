//! Finds the keys and libraries on which several RDB files disagree. No rule could tell which file is right.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};

use anyhow::{Result, ensure};
use bytes::Bytes;
use weft_redis::dump::Content;
use weft_shards::topology::layout::key_text;

use super::output::has_expired;
use crate::copier::Entry;

/// What the files so far have: for each name a digest, and the first file.
#[derive(Default)]
pub(super) struct Conflicts<'a> {
    /// The digest is `None` if the key has expired.
    keys: HashMap<(u32, Bytes), (Option<u64>, &'a str)>,
    libraries: HashMap<Bytes, (u64, &'a str)>,
    hasher: RandomState,
}

impl<'a> Conflicts<'a> {
    /// Fails if an earlier file has another value or expiry for the key than `file`.
    pub(super) fn note_key(&mut self, db: u32, entry: &Entry, file: &'a str) -> Result<()> {
        let digest = (!has_expired(entry)).then(|| self.digest(entry));
        // A copy, because the name may share its memory with a large value.
        let name = (db, Bytes::copy_from_slice(&entry.key));
        let (known, first) = *self.keys.entry(name).or_insert((digest, file));
        ensure!(known == digest, "{first} and {file} have different values or expiry times for {}; {REMEDY}", key_text(db, &entry.key));
        Ok(())
    }

    /// Fails if an earlier file has another text for the library than `file`.
    pub(super) fn note_library(&mut self, name: &Bytes, text: &Bytes, file: &'a str) -> Result<()> {
        let digest = self.hasher.hash_one(text);
        let (known, first) = *self.libraries.entry(name.clone()).or_insert((digest, file));
        ensure!(known == digest, "{first} and {file} have different code for the library `{}`; {REMEDY}", name.escape_ascii());
        Ok(())
    }

    /// Servers may encode one value differently, so this uses the commands that build it wherever there are any.
    fn digest(&self, entry: &Entry) -> u64 {
        let content = Content::read(&entry.dump).ok().and_then(|content| content.comparable(0));
        match content.and_then(|content| content.commands(&entry.key).ok()) {
            Some(commands) => self.hasher.hash_one((entry.expiry, commands)),
            None => self.hasher.hash_one((entry.expiry, &entry.dump)),
        }
    }
}

const REMEDY: &str = "restore one file first, and then the other with --live, which replaces keys and leaves functions alone";
