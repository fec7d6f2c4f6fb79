//! Keys that a script does not declare, but whose names the analysis computes from the call, such as `'accounts:' .. ARGV[1]`.
//!
//! If one participant has these and the declared keys, the call [declares](declared) them, and is then like any other proven call.
//!
//! On copies, a key that every path through the script uses is a [hidden key](CrossShardCommand::add_computed_keys) from the first run on.
//! The others are *conditional*: the [search](crate::Search) locks each when a run has reached it. Otherwise a call would wait for the lock
//! or the shard of a key that it skips. Their names still let the call join a group, and keep its place in a pipeline.
//!
//! If the keys are at several participants, the call begins in place, because it may not take the branch that uses such a key. After a call
//! has used one, later calls begin on copies, until one of them needs no such key. A script that uses `#KEYS` or loops over KEYS does not
//! get its computed keys declared.

use std::collections::HashSet;

use bytes::Bytes;
use memchr::memmem;
use weft_redis::command::script::{Analysis, KeyName, Unproven};
use weft_redis::command::{self, Access, Keys};
use weft_redis::resp::{Request, is_error};
use weft_routing::route::{self, Located, Place, Routed};
use weft_routing::slot_map::SlotMap;
use weft_settings::affinity::Affinity;
use weft_settings::ways::Optimization;
use weft_txn::protocol::lua_text::{ARGUMENTS, keys_of};
use weft_txn::{ExecError, Shards};

use crate::CrossShardCommand;
use crate::sandbox::{proven_reach, with_hidden};

/// The keys that `call` may use beside its declared ones, by the `analysis` of its script. Empty if there are more than `count_max`, or
/// more than a call usually uses.
pub fn names(analysis: &Analysis, call: &Request, count_max: usize) -> Vec<KeyName> {
    names_beside(analysis, call, 0, count_max)
}

/// `call` with its computed keys among its KEYS. `None` unless that gives it a proof that it lacks, one participant has all of these keys,
/// and the script cannot see the difference.
pub fn declared(analysis: &Analysis, call: &Routed, map: &SlotMap, count_max: usize) -> Option<Routed> {
    let count = call.keys.len();
    if !analysis.ignores_keys_behind(count) || proven_reach(analysis, &call.request, map.affinity()) != Err(Unproven::ForeignKey) {
        return None;
    }
    let more = Vec::from_iter(names(analysis, &call.request, count_max).into_iter().map(|name| Bytes::from(name.text)));
    if more.is_empty() || keys_of(&call.request) != Some(count) {
        return None;
    }
    let request = with_hidden(&call.request, count, &more);
    let Ok(Located::One(place, keys)) = route::locate(map, call.place.db, call.spec, &request) else { return None };
    proven_reach(analysis, &request, map.affinity()).ok()?;
    Some(Routed::new(call.spec, request, place, keys))
}

impl CrossShardCommand {
    /// Notes the computed keys of its script, if its hidden keys would stay within `hidden_max` with all of them. Adds the certain ones to
    /// its hidden keys, and returns their names.
    pub fn add_computed_keys(&mut self, analysis: &Analysis, shards: &Shards, hidden_max: usize) -> Vec<Bytes> {
        let computed = names_beside(analysis, &self.request, self.hidden, hidden_max.saturating_sub(self.hidden));
        if computed.is_empty() {
            return Vec::new();
        }
        let text = |name: &KeyName| Bytes::copy_from_slice(&name.text);
        let all = Vec::from_iter(computed.iter().map(text));
        let mut certain = Vec::from_iter(computed.iter().filter(|name| name.is_certain).map(text));
        // With later keys but without its first one, the first run would follow a guess.
        if self.keys.is_empty() && !computed[0].is_certain {
            certain.clear();
        }
        // The call may end before it needs a key that is out of reach. If it does not, the search reports that.
        let map = &shards.upstreams.map();
        let is_in_reach = |name: &Bytes| Place::of(map, self.db, name).is_some_and(|place| shards.is_well(place.shard));
        if !all.iter().all(is_in_reach) || !self.may_declare(&all) || self.add_hidden_keys(&certain, map).is_err() {
            return Vec::new();
        }
        self.computed = computed.into();
        certain
    }

    /// The names of the computed keys that no run has reached yet.
    pub fn conditional_keys(&self) -> impl Iterator<Item = &[u8]> {
        let names = self.computed.iter().map(|name| &name.text[..]);
        names.filter(|name| self.hidden_key_names().all(|hidden| hidden != *name))
    }

    /// Adds `names` to its hidden keys.
    ///
    /// # Errors
    /// No shard has one of them. The command is unchanged then.
    pub fn add_hidden_keys(&mut self, names: &[Bytes], map: &SlotMap) -> Result<(), ExecError> {
        let request = with_hidden(&self.request, self.keys.len(), names);
        let mut keys = Keys::new();
        command::keys(self.spec, &request, &mut keys).map_err(|_| ExecError::Unreachable)?;
        let mut placed = Vec::with_capacity(names.len());
        for (mut key, name) in keys.iter().copied().skip(self.keys.len()).zip(names) {
            if self.computed.iter().any(|computed| computed.text == *name) && !self.may_write(name) {
                key.access = Access::Read;
            }
            placed.push((key, Place::of(map, self.db, name).ok_or(ExecError::Unreachable)?));
        }
        self.keys.extend(placed);
        self.request = request;
        self.hidden += names.len();
        Ok(())
    }

    /// The names of its hidden keys.
    pub fn hidden_key_names(&self) -> impl Iterator<Item = &[u8]> {
        self.key_names().skip(self.declared())
    }

    /// Whether its script, which has ended with `reply`, has needed more than its declared keys and their groups.
    pub fn has_left_its_groups(&self, reply: &[u8], affinity: &Affinity) -> bool {
        let groups = self.declared_groups(affinity);
        let is_outside = |name: &[u8]| affinity.group(name).is_none_or(|group| !groups.contains(group));
        // A script that raises an error may not have come to the keys that weft has added beforehand.
        let has_raised = is_error(reply) && memmem::find(reply, b" script: ").is_some();
        let may_be_unused = |name: &[u8]| has_raised && self.computed.iter().any(|computed| computed.is_certain && computed.text == name);
        !self.views.is_empty() || self.hidden_key_names().any(|name| is_outside(name) && !may_be_unused(name))
    }

    /// Whether it is a script that may use the keys of a group without declaring them.
    pub fn has_groups(&self, affinity: &Affinity) -> bool {
        self.is_script() && !self.declared_groups(affinity).is_empty()
    }

    /// How many of its hidden keys are outside the groups of its declared ones.
    pub fn count_foreign_keys(&self, affinity: &Affinity) -> usize {
        let groups = self.declared_groups(affinity);
        self.hidden_key_names().filter(|name| affinity.group(name).is_none_or(|group| !groups.contains(group))).count()
    }

    /// Whether its caller could have declared `names`. No user may lock the keys of others.
    fn may_declare(&self, names: &[Bytes]) -> bool {
        let Some(caller) = &self.caller else { return true };
        caller.user.check(self.spec, &with_hidden(&self.request, self.keys.len(), names), self.db).is_ok()
    }

    fn declared_groups(&self, affinity: &Affinity) -> HashSet<&[u8]> {
        self.key_names().take(self.declared()).filter_map(|name| affinity.group(name)).collect()
    }
}

/// Like [`names`], for a `call` whose last `hidden` keys the script does not see. These are left out.
fn names_beside(analysis: &Analysis, call: &Request, hidden: usize, count_max: usize) -> Vec<KeyName> {
    if analysis.uses_only_keys() || !Optimization::Proofs.is_allowed() {
        return Vec::new();
    }
    let words = Vec::from_iter(call.args_from(ARGUMENTS));
    let Some((keys, args)) = keys_of(call).and_then(|count| words.split_at_checked(count)) else { return Vec::new() };
    let Ok(names) = analysis.names(&keys[..keys.len() - hidden], args) else { return Vec::new() };
    let mut more: Vec<KeyName> = Vec::new();
    for name in names {
        if name.is_prefix || route::is_internal(&name.text) || keys.contains(&&name.text[..]) {
            continue;
        }
        match more.iter_mut().find(|known| known.text == name.text) {
            Some(known) => known.is_certain |= name.is_certain,
            None => more.push(name),
        }
        if more.len() > count_max.min(COMPUTED_MAX) {
            return Vec::new();
        }
    }
    more
}

/// A loop over ARGV may name many more keys than a call uses. The search finds those that it does.
const COMPUTED_MAX: usize = 16;
