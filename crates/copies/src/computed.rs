//! The [computed keys](weft_scripts::plan::CopiesPlan::computed_keys) of a script on copies.
//!
//! On copies, a key that every path through the script uses is a [hidden key](CrossShardCommand::set_script) from the first run on.
//! The others are *conditional*: the [search](crate::Search) locks each when a run has reached it. Otherwise a call would wait for the lock
//! or the shard of a key that it skips. Their names still let the call join a group, and keep its place in a pipeline.

use std::collections::HashSet;
use std::rc::Rc;

use bytes::Bytes;
use memchr::memmem;
use weft_redis::command::script::KeyName;
use weft_redis::command::{self, Access, Keys};
use weft_redis::resp::is_error;
use weft_routing::route::Place;
use weft_routing::slot_map::SlotMap;
use weft_scripts::plan::Ungrouped;
use weft_scripts::sandbox::with_hidden;
use weft_settings::affinity::Affinity;
use weft_txn::{ExecError, Shards};

use crate::command::{CrossShardCommand, ScriptOnCopies};

impl CrossShardCommand {
    /// Lets it call `script`. Adds the computed keys that it is certain to use to its hidden keys, and returns their names. A key that it
    /// only reads gets a shared lock.
    pub fn set_script(&mut self, mut script: ScriptOnCopies, shards: &Shards) -> Vec<Bytes> {
        let plan = &mut script.plan;
        let certain = plan.computed_keys.iter().filter(|name| name.is_certain);
        let mut certain = Vec::from_iter(certain.map(|name| Bytes::copy_from_slice(&name.text)));
        // With later keys but without its first one, the first run would follow a guess.
        if self.keys.is_empty() && plan.computed_keys.first().is_some_and(|first| !first.is_certain) {
            certain.clear();
        }
        // The call may end before it needs a key that is out of reach. If it does not, the search reports that.
        let map = &shards.upstreams.map();
        let is_in_reach = |name: &KeyName| Place::of(map, self.db, &name.text).is_some_and(|place| shards.is_well(place.shard));
        if !plan.computed_keys.iter().all(is_in_reach) || !certain.is_empty() && self.add_hidden_keys(&certain, map).is_err() {
            plan.computed_keys.clear();
            plan.ungrouped = Some(Ungrouped::UnknownKeys);
            certain.clear();
        }
        for (key, _) in &mut self.keys {
            if !plan.may_write(self.request.arg(key.index as usize)) {
                key.access = Access::Read;
            }
        }
        self.script = Some(Rc::new(script));
        certain
    }

    /// The names of the computed keys that no run has reached yet.
    pub fn conditional_keys(&self) -> impl Iterator<Item = &[u8]> {
        let names = self.computed_keys().iter().map(|name| &name.text[..]);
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
            if self.computed_keys().iter().any(|computed| computed.text == *name) && !self.may_write(name) {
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
        // A script that raises an error may not have come to the keys that weft has added beforehand.
        let has_raised = is_error(reply) && memmem::find(reply, b" script: ").is_some();
        let may_be_unused =
            |name: &[u8]| has_raised && self.computed_keys().iter().any(|computed| computed.is_certain && computed.text == name);
        !self.views.is_empty() || !self.foreign_keys(affinity).all(may_be_unused)
    }

    /// Whether it is a script that may use the keys of a group without declaring them.
    pub fn has_groups(&self, affinity: &Affinity) -> bool {
        self.is_script() && !self.declared_groups(affinity).is_empty()
    }

    /// Its hidden keys outside the groups of its declared ones.
    pub fn foreign_keys(&self, affinity: &Affinity) -> impl Iterator<Item = &[u8]> {
        let groups = self.declared_groups(affinity);
        self.hidden_key_names().filter(move |name| affinity.group(name).is_none_or(|group| !groups.contains(group)))
    }

    fn computed_keys(&self) -> &[KeyName] {
        self.plan().map_or(&[], |plan| &plan.computed_keys)
    }

    fn declared_groups(&self, affinity: &Affinity) -> HashSet<&[u8]> {
        self.key_names().take(self.declared()).filter_map(|name| affinity.group(name)).collect()
    }
}
