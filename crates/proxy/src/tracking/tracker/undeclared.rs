//! Keys that a client's script may have read without declaring them.
//!
//! weft does not see which keys a script uses within the groups of its keys, or anywhere in front of a single server. So its client hears
//! of every change there. When that has become too much, it is told once that any key may have changed, and hears no more of them.
//! A key outside these groups has to be given to the script, and is tracked by its name.

use std::collections::HashSet;

use bytes::Bytes;
use weft_settings::affinity::Affinity;

use super::{Invalidation, Own, State, Tracker};

/// Where the scripts of one client may have read.
#[derive(Default)]
pub(super) struct Undeclared {
    groups: HashSet<Bytes>,
    /// The rules that `groups` were derived from.
    affinity: Affinity,
    is_anywhere: bool,
    /// How many invalidations it has got for that.
    told: usize,
}

impl Tracker {
    /// Client `id` runs a script that may read other keys than the `declared` ones, until the head of its window is at `end`.
    pub(in crate::tracking) fn begin_script(&self, id: u64, declared: &[Bytes], end: u64) {
        self.state.borrow_mut().scripting.insert(id, end);
        self.remember_around(id, declared);
    }

    fn remember_around(&self, id: u64, declared: &[Bytes]) {
        let map = self.upstreams.map();
        let mut state = self.state.borrow_mut();
        let Some(client) = state.clients.get_mut(&id) else { return };
        client.owed = true;
        let undeclared =
            state.undeclared.entry(id).or_insert_with(|| Undeclared { affinity: map.affinity().clone(), ..Undeclared::default() });
        undeclared.is_anywhere |= map.is_one_server();
        undeclared.groups.extend(declared.iter().filter_map(|key| map.affinity().group(key)).map(Bytes::copy_from_slice));
        if undeclared.groups.len() > GROUPS_MAX || undeclared.groups.iter().any(|group| group.len() > GROUP_BYTES_MAX) {
            undeclared.is_anywhere = true;
        }
        if undeclared.is_anywhere {
            undeclared.groups.clear();
        }
    }

    /// Client `id`, which uses BCAST, is about to run such a script.
    pub(in crate::tracking) fn reads_any(&self, id: u64) {
        if let Some(client) = self.state.borrow_mut().clients.get_mut(&id) {
            client.own = Own::default();
        }
    }

    /// A script is about to run again with the undeclared `keys`. They count as read by each client that is running such a script.
    pub(crate) fn remember_given(&self, keys: &[Bytes]) {
        let scripting = self.state.borrow().scripting.clone();
        for id in scripting.into_keys() {
            self.remember(id, keys);
            self.remember_around(id, keys);
        }
    }

    /// Drops the groups that were derived from earlier affinity rules, because changed keys no longer map to them. Their clients are told
    /// that any key may have changed. That message also follows the reply of each script that was dispatched under the earlier rules.
    pub(super) fn follow_affinity(&self) {
        let map = self.upstreams.map();
        let mut state = self.state.borrow_mut();
        let outdated = state.undeclared.extract_if(|_, undeclared| undeclared.affinity != *map.affinity());
        let clients: Vec<u64> = outdated.map(|(id, _)| id).collect();
        for id in clients {
            self.tell(&mut state, id, &Invalidation::All);
        }
    }

    /// Tells those clients of the changed `keys` whose scripts may have read them, unless the table will.
    pub(super) fn tell_of_undeclared(&self, state: &mut State, keys: &[Bytes]) {
        let map = self.upstreams.map();
        let mut due = Vec::new();
        for (id, undeclared) in &mut state.undeclared {
            for key in keys {
                let is_near = undeclared.is_anywhere || map.affinity().group(key).is_some_and(|group| undeclared.groups.contains(group));
                if !is_near || state.table.has(key, *id) {
                    continue;
                }
                undeclared.told += 1;
                if undeclared.told > TOLD_MAX {
                    due.push((*id, Invalidation::All));
                    break;
                }
                due.push((*id, Invalidation::Keys([key.clone()].into())));
            }
        }
        state.undeclared.retain(|_, undeclared| undeclared.told <= TOLD_MAX);
        for (id, news) in due {
            self.tell(state, id, &news);
        }
    }
}

/// With more groups or longer names, a client counts as having read anywhere.
const GROUPS_MAX: usize = 256;
const GROUP_BYTES_MAX: usize = 256;

const TOLD_MAX: usize = 1024;
