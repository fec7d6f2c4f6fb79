//! The plain commands of a transaction that need no copies.
//!
//! A transaction may run on copies only because one of its scripts has no proof. A plain command that shares no key with a script, neither
//! directly nor through other commands, then has no influence on the run. It commits as the client has sent it, under the same locks and
//! together with the result of the run. So its values do not travel, and its reply and its keyspace notifications are the server's own.
//!
//! A script may turn out to use such a key. The next round then runs those commands on copies too.
//!
//! These commands see the time of the commit, and the others that of the run. On one server, no key expires between two commands of a
//! transaction. So all commands run on copies if a copied key may expire before commit.

use std::collections::{BTreeSet, HashMap};

use bytes::Bytes;
use weft_redis::command::Access;
use weft_routing::route::{self, Place, Routed};
use weft_txn::watch::Watch;

use crate::command::CrossShardCommand;
use crate::search::Search;

/// A command that commits as the client has sent it.
pub(crate) struct AsSent {
    /// Its index among the client's commands.
    pub index: usize,
    /// How many of the commands that run on copies come before it.
    pub position: usize,
    pub command: Routed,
}

impl AsSent {
    /// `command`, whose keys are at one place.
    pub(crate) fn new(index: usize, position: usize, command: &CrossShardCommand) -> Self {
        let keys = command.keys.iter().map(|(key, _)| *key).collect();
        Self { index, position, command: Routed::new(command.spec, command.request.clone(), command.keys[0].1, keys) }
    }

    /// Each of its keys with its place, and whether its lock is exclusive.
    pub(crate) fn locked_keys(&self) -> impl Iterator<Item = (Place, Bytes, bool)> {
        let Routed { request, place, keys, .. } = &self.command;
        keys.iter().map(|key| (*place, request.arg_bytes(key.index as usize), key.access == Access::Write))
    }
}

/// The indices of those `commands` that can commit as they are. `evicts` tells whether a shard may evict records.
pub(crate) fn choose(commands: &[&CrossShardCommand], search: &Search, watch: Option<&Watch>, evicts: bool) -> BTreeSet<usize> {
    // A listing has to show what all commands have done, and HELLO changes the later replies.
    let concerns_all = |command: &&CrossShardCommand| !command.views.is_empty() || command.keys.is_empty() && !command.is_script();
    // A transaction that only reads may take no locks.
    if search.has_expiring_copies || commands.iter().any(concerns_all) || !commands.iter().any(|command| command.writes()) {
        return BTreeSet::new();
    }
    // Across the shards of a cache, only the run can show that the writes are harmless.
    let checked = search.watched.iter().chain(search.conditions.iter().map(|condition| &condition.place));
    if evicts && route::are_several(commands.iter().flat_map(|command| command.places()).chain(checked)) {
        return BTreeSet::new();
    }
    let mut users: HashMap<&[u8], Vec<usize>> = HashMap::new();
    for (index, command) in commands.iter().enumerate() {
        command.key_names().for_each(|name| users.entry(name).or_default().push(index));
    }
    let mut chosen = BTreeSet::from_iter((0..commands.len()).filter(|index| !needs_copies(commands[*index])));
    let mut copied = Vec::from_iter(commands.iter().filter(|command| needs_copies(command)).flat_map(|command| command.key_names()));
    // A key that a watch or a condition has found alive may expire before commit. Its copy is from before that check.
    copied.extend(watch.iter().flat_map(|watch| watch.keys()).map(|(_, name)| name));
    copied.extend(search.conditions.iter().map(|condition| &condition.key[..]));
    while let Some(name) = copied.pop() {
        for index in users.remove(name).unwrap_or_default() {
            if chosen.remove(&index) {
                copied.extend(commands[index].key_names());
            }
        }
    }
    chosen
}

/// Whether `command` runs on copies, whatever keys the others use. A time series may pass a write on to a key that a script reads.
fn needs_copies(command: &CrossShardCommand) -> bool {
    command.is_script() || route::are_several(command.places()) || command.spec.name.starts_with("ts.")
}
