//! Keys that a script does not declare, but whose names the analysis computes from the call, such as `'accounts:' .. ARGV[1]`.
//!
//! If one participant has these and the declared keys, the call [declares](declared) them, and is then like any other proven call. On
//! copies they are [hidden keys](CrossShardCommand::add_computed_keys) from the first run on. The analysis also names the keys of branches
//! that a call does not take. So such a run notes whether it has used them, which decides where the next call begins.
//! A key is *deferred* unless many calls use it: it gets its lock only after a run has asked for it. Otherwise all calls would queue for it,
//! and depend on its shard. For the same reason, a key is deferred while its shard is late.

use std::cell::Cell;
use std::collections::HashSet;
use std::future::pending;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use memchr::memmem;
use tokio::time::sleep;
use weft_redis::command::script::{Analysis, Unproven};
use weft_redis::command::{self, Keys};
use weft_redis::resp::{Request, is_error};
use weft_routing::route::{self, Located, Place, Routed};
use weft_routing::slot_map::{ShardId, SlotMap};
use weft_settings::affinity::Affinity;
use weft_settings::ways::Optimization;
use weft_txn::protocol::lua_text::{ARGUMENTS, keys_of};
use weft_txn::{ExecError, Shards};

use crate::CrossShardCommand;
use crate::sandbox::notes::Notes;
use crate::sandbox::{proven_reach, with_hidden};

/// The computed keys of a call on copies.
#[derive(Debug)]
pub(crate) struct ComputedKeys {
    pub(crate) names: Vec<Bytes>,
    deferred: Vec<Bytes>,
    /// No earlier run has found one of the keys, so `names` has the same positions as in other calls.
    is_complete: bool,
    /// A bit for each of `names` that the last run has used. `None` if that is unknown.
    used: Cell<Option<usize>>,
}

impl ComputedKeys {
    /// Takes over what a run with these `notes` and this `reply` has shown. A script that raises an error does not get to write its note.
    pub(crate) fn note_run(&self, notes: &Notes, reply: &[u8]) {
        let has_raised = is_error(reply) && memmem::find(reply, b" script: ").is_some();
        self.used.set((!has_raised).then_some(notes.used_computed));
    }

    /// Whether `name` is a computed key that the last run is not known to have used.
    fn is_unused(&self, name: &[u8]) -> bool {
        let Some(position) = self.names.iter().position(|other| other == name) else { return false };
        self.used.get().is_none_or(|used| used & (1 << position) == 0)
    }
}

/// A score for each position among the computed keys of a script. It rises with each call that skips the key, and falls with each other.
#[derive(Clone, Debug)]
pub(crate) struct Skips([u8; COMPUTED_MAX]);

impl Default for Skips {
    /// Each key is deferred until a call has used it.
    fn default() -> Self {
        Self([Self::DEFERRED_MIN; COMPUTED_MAX])
    }
}

impl Skips {
    /// A use undoes so many skips. So a key stays deferred if less than about a quarter of the calls use it.
    const PER_USE: u8 = 3;
    const DEFERRED_MIN: u8 = 2;
    const MAX: u8 = 6;

    /// Adds a call that has ended with these `keys`.
    pub(crate) fn note(&mut self, keys: &ComputedKeys) {
        if !keys.is_complete || keys.used.get().is_none() {
            return;
        }
        for (score, name) in self.0.iter_mut().zip(&keys.names) {
            *score = if keys.is_unused(name) { Self::MAX.min(*score + 1) } else { score.saturating_sub(Self::PER_USE) };
        }
    }

    fn deferred(&self, names: &[Bytes]) -> Vec<Bytes> {
        names.iter().zip(self.0).filter(|(_, score)| *score >= Self::DEFERRED_MIN).map(|(name, _)| name.clone()).collect()
    }
}

/// The keys that `call` may use beside its declared ones, by the `analysis` of its script. Empty if there are more than `count_max`, or so
/// many that a script which stops early would pay for them.
pub fn names(analysis: &Analysis, call: &Request, count_max: usize) -> Vec<Bytes> {
    names_beside(analysis, call, 0, count_max)
}

/// `call` with its computed keys among its KEYS. `None` unless that gives it a proof that it lacks, one participant has all of these keys,
/// and the script cannot see the difference.
pub fn declared(analysis: &Analysis, call: &Routed, map: &SlotMap, count_max: usize) -> Option<Routed> {
    let count = call.keys.len();
    if !analysis.ignores_keys_behind(count) || proven_reach(analysis, &call.request, map.affinity()) != Err(Unproven::ForeignKey) {
        return None;
    }
    let more = names(analysis, &call.request, count_max);
    if more.is_empty() || keys_of(&call.request) != Some(count) {
        return None;
    }
    let request = with_hidden(&call.request, count, &more);
    let Ok(Located::One(place, keys)) = route::locate(map, call.place.db, call.spec, &request) else { return None };
    proven_reach(analysis, &request, map.affinity()).ok()?;
    Some(Routed::new(call.spec, request, place, keys))
}

/// Whether `commands` have computed keys, and declare no key at `shard`.
pub(crate) fn may_do_without(commands: &[CrossShardCommand], shard: ShardId) -> bool {
    let is_declared = commands.iter().flat_map(CrossShardCommand::declared_places).any(|place| place.shard == shard);
    !is_declared && commands.iter().any(|command| command.computed.is_some())
}

/// Returns when one of `commands` has [unreachable keys](CrossShardCommand::has_unreachable_keys) that it may do without.
pub async fn until_unreachable(commands: &[CrossShardCommand], shards: &Shards) {
    if commands.iter().all(|command| command.computed.is_none()) {
        return pending().await;
    }
    while !commands.iter().any(|command| command.has_unreachable_keys(shards)) {
        sleep(HEALTH_CHECK_INTERVAL).await;
    }
}

/// The result of `step`, which applies nothing, unless `commands` have unreachable keys first.
///
/// # Errors
/// [`ExecError::Undeclared`] in that case. The caller then drops those keys, and tries again.
pub(crate) async fn unless_unreachable<T>(
    commands: &[CrossShardCommand],
    shards: &Shards,
    step: impl Future<Output = T>,
) -> Result<T, ExecError> {
    tokio::select! {
        biased;
        result = step => Ok(result),
        () = until_unreachable(commands, shards) => Err(ExecError::Undeclared),
    }
}

impl CrossShardCommand {
    /// Adds the computed keys of its script to its hidden ones, as long as these stay within `hidden_max`. Returns their names.
    pub fn add_computed_keys(&mut self, analysis: &Analysis, shards: &Shards, hidden_max: usize) -> Vec<Bytes> {
        let more = names_beside(analysis, &self.request, self.hidden, hidden_max.saturating_sub(self.hidden));
        if more.is_empty() {
            return more;
        }
        // The call may do without a key that is out of reach. If it does not, the search reports that.
        let map = &shards.upstreams.map();
        let is_in_reach = |name: &Bytes| Place::of(map, self.db, name).is_some_and(|place| shards.is_well(place.shard));
        if !more.iter().all(is_in_reach) || !self.may_declare(&more) || self.add_hidden_keys(&more, map).is_err() {
            return Vec::new();
        }
        let is_complete = self.hidden == more.len();
        // The scores go by position. Without them, the call asks for each further key, as it has for those that it has found.
        let mut deferred = if is_complete { self.profile.borrow().skips.deferred(&more) } else { more.clone() };
        for name in self.late_keys(&more, shards) {
            if !deferred.contains(&name) && deferred.len() + 1 < self.keys.len() {
                deferred.push(name);
            }
        }
        // A hold needs at least one key.
        if deferred.len() == self.keys.len() {
            deferred.clear();
        }
        self.computed = Some(Rc::new(ComputedKeys { names: more.clone(), deferred, is_complete, used: Cell::new(None) }));
        more
    }

    /// Whether its `key` is locked and fetched only after a run has asked for it.
    pub fn defers(&self, key: &Bytes) -> bool {
        self.computed.as_ref().is_some_and(|computed| computed.deferred.contains(key))
    }

    /// Drops its hidden keys, so that the search finds those that the call does use.
    pub fn drop_computed_keys(&mut self) {
        let (declared, count) = (self.declared(), self.declared().to_string());
        let mut words = vec![self.request.arg(0), self.request.arg(1), count.as_bytes()];
        words.extend(self.key_names().take(declared));
        words.extend(self.request.args_from(ARGUMENTS + self.keys.len()));
        self.request = Request::new(&words);
        self.keys.truncate(declared);
        self.hidden = 0;
        self.computed = None;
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
        for (key, name) in keys.iter().skip(self.keys.len()).zip(names) {
            placed.push((*key, Place::of(map, self.db, name).ok_or(ExecError::Unreachable)?));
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

    /// Whether its script has needed more than its declared keys and their groups.
    pub fn has_left_its_groups(&self, affinity: &Affinity) -> bool {
        let groups = self.declared_groups(affinity);
        let is_outside = |name: &[u8]| affinity.group(name).is_none_or(|group| !groups.contains(group));
        let is_unused = |name: &[u8]| self.computed.as_ref().is_some_and(|computed| computed.is_unused(name));
        !self.views.is_empty() || self.hidden_key_names().any(|name| is_outside(name) && !is_unused(name))
    }

    /// Whether only the shard of a computed key is known to have failed. The script may not need that key in this call.
    pub fn has_unreachable_keys(&self, shards: &Shards) -> bool {
        self.may_avoid_outage(shards) && !self.places().all(|place| shards.is_well(place.shard))
    }

    /// Whether it has computed keys, and nothing is known against the shards of its declared ones.
    pub fn may_avoid_outage(&self, shards: &Shards) -> bool {
        self.computed.is_some() && self.declared_places().all(|place| shards.is_well(place.shard))
    }

    /// Those of `names` that are at a late shard where it declares no key.
    fn late_keys(&self, names: &[Bytes], shards: &Shards) -> Vec<Bytes> {
        let map = shards.upstreams.map();
        let is_avoidable = |shard| shards.is_late(shard) && self.declared_places().all(|place| place.shard != shard);
        let is_late = |name: &&Bytes| Place::of(&map, self.db, name).is_some_and(|place| is_avoidable(place.shard));
        names.iter().filter(is_late).cloned().collect()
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
fn names_beside(analysis: &Analysis, call: &Request, hidden: usize, count_max: usize) -> Vec<Bytes> {
    if analysis.uses_only_keys() || !Optimization::Proofs.is_allowed() {
        return Vec::new();
    }
    let words = Vec::from_iter(call.args_from(ARGUMENTS));
    let Some((keys, args)) = keys_of(call).and_then(|count| words.split_at_checked(count)) else { return Vec::new() };
    let Ok(names) = analysis.names(&keys[..keys.len() - hidden], args) else { return Vec::new() };
    let mut more: Vec<Bytes> = Vec::new();
    for name in names {
        let text = &name.text[..];
        if name.is_prefix || route::is_internal(text) || keys.contains(&text) || more.iter().any(|other| other == text) {
            continue;
        }
        if more.len() == count_max.min(COMPUTED_MAX) {
            return Vec::new();
        }
        more.push(name.text.into());
    }
    more
}

/// A loop over ARGV may name many more keys than a call uses. The search finds those that it does.
const COMPUTED_MAX: usize = 16;

const HEALTH_CHECK_INTERVAL: Duration = Duration::from_millis(100);
