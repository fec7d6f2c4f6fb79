//! A backup is one transaction that reads all keys of the appends, at some instant while its command runs.

use std::collections::BTreeSet;

use super::Record;
use super::client::pair_name;
use super::history::{Operation, Outcome};
use super::keys::{self, answered};
use crate::support::{Reply, Server};
use crate::swarm::events::Saved;
use crate::swarm::finding::{Finding, Kind};

/// Restores `backup`, and returns that transaction. Also checks that no key has lost its time to live.
pub(super) fn read(mut backup: Saved, record: &Record) -> Result<Operation, Finding> {
    let (shards, keys) = (backup.restore()?, &record.keys);
    let mut clients = Vec::from_iter(shards.servers().iter().map(Server::client));
    let wrong = |evidence| Finding::new(Kind::Unexplained, "a restored backup", evidence);
    let accesses = record.notes.iter().flat_map(|notes| &notes.accesses).flat_map(|(_, operation)| &operation.steps);
    for name in BTreeSet::from_iter(accesses.map(|access| pair_name(keys, access.key()))) {
        if clients[shards.shard_of(&name)].call(&["PTTL", &name]) == Reply::Integer(-1) {
            return Err(wrong(format!("{name} has lost its time to live")));
        }
    }
    let mut steps = Vec::new();
    for step in keys.all().into_iter().map(keys::read) {
        let reply = clients[shards.shard_of(&keys.name(step.key()))].call(&keys.command(&step)[..]);
        steps.push(answered(&step, &reply).ok_or_else(|| wrong(format!("{reply:?} to {step:?}")))?);
    }
    Ok(Operation { client: CLIENT, steps, invoked: backup.from, completed: backup.until, outcome: Outcome::Ok })
}

/// The client by which a finding names a backup.
const CLIENT: usize = 999;
