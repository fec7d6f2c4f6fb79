//! The scripts that a worker has sent to a shard for runs on copies. With its sandbox a script has some 45 KB, so it travels once.

use std::cell::RefCell;

use bytes::Bytes;
use foldhash::HashMap;
use weft_routing::slot_map::ShardId;
use weft_txn::protocol::lua_text::digest;

/// The digests by which the shards know scripts, unless they have forgotten them.
#[derive(Default)]
pub(crate) struct SentScripts {
    /// By the shard, the name of the script, and whether its sandbox checks rights.
    digests: RefCell<HashMap<(ShardId, String, bool), Bytes>>,
    /// How often each client's script has run, by its digest.
    runs: RefCell<HashMap<String, usize>>,
}

/// The shard that gets the scripts of one run.
#[derive(Clone, Copy)]
pub(crate) struct Recipient<'a> {
    pub scripts: &'a SentScripts,
    pub shard: ShardId,
    /// It has just answered NOSCRIPT.
    pub needs_texts: bool,
}

impl SentScripts {
    /// Counts a run of the client's script with this `digest`, and returns their number.
    pub(super) fn count_run(&self, digest: &str) -> usize {
        let mut runs = self.runs.borrow_mut();
        if runs.len() >= SCRIPTS_MAX {
            runs.clear();
        }
        let count = runs.entry(digest.to_owned()).or_default();
        *count += 1;
        *count
    }
}

impl Recipient<'_> {
    /// The first two words of a call of the script `name`: its `text` the first time, and then its digest.
    pub(super) fn head(self, name: String, is_checked: bool, text: impl FnOnce() -> Bytes) -> [Bytes; 2] {
        let variant = (self.shard, name, is_checked);
        let mut digests = self.scripts.digests.borrow_mut();
        if let Some(digest) = digests.get(&variant).filter(|_| !self.needs_texts) {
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
