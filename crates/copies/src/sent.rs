//! The scripts that a worker has sent to a shard for runs on copies. With its sandbox a script has some 45 KB, so it travels once.

use std::cell::RefCell;

use bytes::Bytes;
use foldhash::HashSet;
use weft_routing::slot_map::ShardId;

/// The digests of the texts that each shard has, unless it has forgotten them.
#[derive(Default)]
pub(crate) struct SentScripts(RefCell<HashSet<(ShardId, String)>>);

/// The shard that gets the scripts of one run.
#[derive(Clone, Copy)]
pub(crate) struct Recipient<'a> {
    pub scripts: &'a SentScripts,
    pub shard: ShardId,
    /// It has just answered NOSCRIPT.
    pub needs_texts: bool,
}

impl Recipient<'_> {
    /// The first two words of a call of a script: its `text` the first time, and then its `digest`.
    pub(super) fn head(self, text: &Bytes, digest: &str) -> [Bytes; 2] {
        let mut digests = self.scripts.0.borrow_mut();
        if digests.len() >= SCRIPTS_MAX {
            digests.clear();
        }
        let is_new = digests.insert((self.shard, digest.to_owned()));
        if is_new || self.needs_texts { ["EVAL".into(), text.clone()] } else { ["EVALSHA".into(), digest.to_owned().into()] }
    }
}

/// Some clients put their values into the text, and never repeat a script.
const SCRIPTS_MAX: usize = 4096;
