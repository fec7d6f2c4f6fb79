//! The scripts that a worker has sent to a shard for runs on copies. With its sandbox a script has some 45 KB, so it travels once.

use std::cell::RefCell;
use std::rc::Rc;

use bytes::Bytes;
use foldhash::HashMap;
use weft_routing::slot_map::ShardId;
use weft_scripts::sandbox::Demand;
use weft_txn::protocol::lua_text::digest;

/// The digests by which the shards know scripts, unless they have forgotten them.
#[derive(Default)]
pub(crate) struct SentScripts {
    /// By the shard, the name of the script, and whether its sandbox checks rights.
    digests: RefCell<HashMap<(ShardId, String, bool), Bytes>>,
    /// The runs of each client's script, by its digest and whether its sandbox checks rights.
    demands: RefCell<HashMap<(String, bool), Rc<Demand>>>,
    /// For a shard, a script that has just become due for its own sandbox there.
    pub due: RefCell<HashMap<ShardId, Due>>,
}

pub(crate) struct Due {
    pub source: Bytes,
    pub is_checked: bool,
    pub demand: Rc<Demand>,
}

/// The shard that gets the scripts of one run.
#[derive(Clone, Copy)]
pub(crate) struct Recipient<'a> {
    pub scripts: &'a SentScripts,
    pub shard: ShardId,
    /// It has just answered NOSCRIPT.
    pub needs_texts: bool,
}

impl Recipient<'_> {
    /// Counts a run of the client's script `source`, which has this `digest`. Returns whether that run has to use the runner.
    pub(super) fn count_run(self, digest: &str, source: &Bytes, is_checked: bool) -> bool {
        let mut demands = self.scripts.demands.borrow_mut();
        if demands.len() >= SCRIPTS_MAX {
            demands.clear();
        }
        let demand = demands.entry((digest.to_owned(), is_checked)).or_insert_with(|| Rc::new(Demand::new(source)));
        if demand.is_loaded_at(self.shard) {
            return false;
        }
        demand.count_call();
        if demand.is_due_at(self.shard) {
            let due = Due { source: source.clone(), is_checked, demand: Rc::clone(demand) };
            self.scripts.due.borrow_mut().insert(self.shard, due);
        }
        true
    }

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
