//! A text with a sandbox, as a shard compiles it.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use weft_txn::chain::Guarded;
use weft_txn::protocol::lua_text::digest;

/// The runner, or one script in a sandbox of its own.
#[derive(Debug)]
pub struct Form {
    /// The text.
    pub text: Bytes,
    /// Its digest.
    pub digest: String,
    /// Other scripts have the same text, and each is its last argument.
    pub is_runner: bool,
    guarded: OnceLock<Arc<Guarded>>,
}

impl Form {
    pub(super) fn new(text: Bytes, is_runner: bool) -> Self {
        Self { digest: digest(&text), text, is_runner, guarded: OnceLock::new() }
    }

    /// The text inside the lock check of a chain.
    pub fn guarded(&self) -> &Arc<Guarded> {
        self.guarded.get_or_init(|| Arc::new(Guarded::new(&self.text)))
    }
}
