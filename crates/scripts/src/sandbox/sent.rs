//! The scripts that a worker has sent to a shard for runs on copies. With its sandbox a script has some 30 KB, so it travels once.

use std::cell::RefCell;

use bytes::Bytes;
use foldhash::HashMap;
use weft_routing::slot_map::ShardId;
use weft_txn::protocol::lua_text::digest;

/// A client's script in one of its sandboxes, at a shard.
#[derive(PartialEq, Eq, Hash)]
pub(crate) struct Variant {
    pub shard: ShardId,
    /// The digest of the client's text; empty for weft's script that reads the notes.
    pub source: String,
    pub is_checked: bool,
}

/// The digests by which the shards know scripts, unless they have forgotten them.
#[derive(Default)]
pub(crate) struct SentScripts(RefCell<HashMap<Variant, Bytes>>);

impl SentScripts {
    /// The first two words of a call of `variant`: its `text` the first time, and then its digest.
    pub(crate) fn head(&self, variant: Variant, text: impl FnOnce() -> Bytes) -> [Bytes; 2] {
        let mut digests = self.0.borrow_mut();
        if let Some(digest) = digests.get(&variant) {
            return ["EVALSHA".into(), digest.clone()];
        }
        if digests.len() >= SCRIPTS_MAX {
            digests.clear();
        }
        let text = text();
        digests.insert(variant, digest(&text).into());
        ["EVAL".into(), text]
    }
}

/// Some clients put their values into the text, and never repeat a script.
const SCRIPTS_MAX: usize = 4096;
