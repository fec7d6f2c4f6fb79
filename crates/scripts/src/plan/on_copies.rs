//! What a call on copies needs of its keys, and whether it may share its run and its commit with other calls.

use bytes::Bytes;
use weft_redis::command::CommandSpec;
use weft_redis::command::script::{Analysis, KeyName, KeySet};
use weft_settings::ways::Optimization;

use super::call::{Call, Circumstances};
use super::computed;
use super::ungrouped::Ungrouped;
use crate::sandbox::with_hidden;
use crate::script::Script;

/// The part of a plan that only a call on copies needs.
#[derive(Debug)]
pub struct CopiesPlan {
    /// The further keys that it may use, if their names follow from its arguments and its caller could have declared them.
    pub computed_keys: Vec<KeyName>,
    /// The keys that its script may write, and those whose content it may use. `None` if it may be any key.
    pub written: Option<KeySet>,
    /// See `written`.
    pub opened: Option<KeySet>,
    /// Its script calls nothing but SET and the like, so no value decides what it writes.
    pub only_sets: bool,
    /// See [`Analysis::is_straight_line`].
    pub is_straight_line: bool,
    /// See [`Analysis::may_stop_early`].
    pub may_stop_early: bool,
    /// Its script may use the reply to a PUBLISH.
    pub counts_receivers: bool,
    /// Why it cannot join a group. `None` if it may.
    pub ungrouped: Option<Ungrouped>,
}

impl CopiesPlan {
    /// Plans `call` of `script` on copies.
    pub fn new(script: &Script, call: &Call<'_>, circumstances: &Circumstances<'_>) -> Self {
        let analysis = &script.analysis;
        let is_set = |spec: &&CommandSpec| matches!(spec.name, "set" | "setex" | "psetex" | "mset");
        let mut plan = Self {
            computed_keys: declarable_keys(analysis, call, circumstances),
            written: None,
            opened: None,
            only_sets: analysis.commands().is_some_and(|commands| commands.iter().all(is_set)),
            is_straight_line: analysis.is_straight_line(),
            may_stop_early: analysis.may_stop_early(),
            counts_receivers: analysis.may_count_receivers(call.request) || script.spells_pubsub,
            ungrouped: None,
        };
        if Optimization::Proofs.is_allowed() {
            let (keys, args) = call.lists();
            plan.written = analysis.written(&keys, &args);
            plan.opened = analysis.opened(&keys, &args);
        }
        plan.ungrouped = plan.group_obstacle(analysis, call);
        plan
    }

    /// Whether its script may write `key`, if its command allows writes.
    pub fn may_write(&self, key: &[u8]) -> bool {
        self.written.as_ref().is_none_or(|written| written.contains(key))
    }

    fn group_obstacle(&self, analysis: &Analysis, call: &Call<'_>) -> Option<Ungrouped> {
        if call.is_function() {
            return Some(Ungrouped::UnknownKeys);
        }
        if let Some(obstacle) = Ungrouped::of_request(call.request, call.keys + self.computed_keys.len()) {
            return Some(obstacle);
        }
        let mut keys = Vec::from_iter(call.key_names());
        keys.extend(self.computed_keys.iter().map(|name| &name.text[..]));
        let is_known = |name: &KeyName| !name.is_prefix && keys.contains(&&name.text[..]);
        if !computed::all_names(analysis, call).is_ok_and(|names| names.iter().all(is_known)) {
            return Some(Ungrouped::UnknownKeys);
        }
        let is_costly = |spec: &&CommandSpec| COSTLY.iter().any(|prefix| spec.name.starts_with(prefix));
        if analysis.commands().is_none_or(|commands| commands.iter().any(is_costly)) {
            return Some(Ungrouped::CostlyCommand);
        }
        if analysis.may_read_clock(call.request) {
            return Some(Ungrouped::ReadsClock);
        }
        let may_write = call.may_write() && keys.iter().any(|key| self.may_write(key));
        (!may_write).then_some(Ungrouped::OnlyReads)
    }
}

/// The computed keys of `call`, if its caller could have declared them. No user may lock the keys of others.
fn declarable_keys(analysis: &Analysis, call: &Call<'_>, circumstances: &Circumstances<'_>) -> Vec<KeyName> {
    let names = computed::names(analysis, call, circumstances.undeclared_keys_max);
    let Some(user) = circumstances.user.filter(|_| !names.is_empty()) else { return names };
    let more = Vec::from_iter(names.iter().map(|name| Bytes::copy_from_slice(&name.text)));
    let is_allowed = user.check(call.spec, &with_hidden(call.request, call.keys, &more), call.db).is_ok();
    if is_allowed { names } else { Vec::new() }
}

/// How the names of the commands begin that compute on whole values. One such call can take long, and the meter cannot interrupt it.
const COSTLY: [&str; 14] = [
    "bitop",
    "copy",
    "georadius",
    "geosearch",
    "lcs",
    "pfmerge",
    "sdiff",
    "sinter",
    "sort",
    "sunion",
    "zdiff",
    "zinter",
    "zrangestore",
    "zunion",
];
