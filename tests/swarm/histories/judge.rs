//! Reads the final state, and checks all that the clients have recorded.

use std::time::Duration;

use weft_redis::slot::Slot;

use super::client::{GROUP, Notes, QUEUES, consumer, create_group, pair_name, queue_name, streams};
use super::keys::{Keys, answered, entries, number, read};
use super::workload::Kind;
use crate::support::{Client, Reply};
use crate::swarm::histories::checker;
use crate::swarm::histories::expiry::{self, Access};
use crate::swarm::histories::flushes::{Flush, split};
use crate::swarm::histories::history::{Key, Operation, Outcome, Step};
use crate::swarm::histories::nils;
use crate::swarm::histories::queues::{self, Deed, Queue};
use crate::swarm::rig::{Servers, covers};
use crate::swarm::tally::{Count, Tally};

/// Reads the shards when no operation is running any more.
pub(super) struct Judge<'a> {
    servers: &'a Servers<'a>,
    keys: &'a Keys,
    shards: Vec<Client>,
    /// The slots of each shard.
    slots: Vec<Vec<[u16; 2]>>,
    /// When the clients were done.
    end: Duration,
    /// Its client number, greater than those of the clients.
    number: usize,
}

impl<'a> Judge<'a> {
    /// Connects to the shards.
    pub(super) fn new(servers: &'a Servers<'a>, keys: &'a Keys, end: Duration, number: usize) -> Self {
        let shards: Vec<Client> = servers.shards.servers().iter().map(|server| server.client()).collect();
        Self { servers, keys, slots: (0..shards.len()).map(|index| servers.slots(index)).collect(), shards, end, number }
    }

    /// Describes everything that is wrong. `flushes` are in order of time. `history` begins with the reads of backups.
    pub(super) fn judge(mut self, clients: Vec<Notes>, mut history: Vec<Operation>, flushes: &[Flush], tally: &mut Tally) -> Vec<String> {
        let (mut deeds, mut accesses, mut nils, mut wrong) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        for notes in clients {
            wrong.extend(notes.surprises);
            let forgetful =
                notes.forgetful.into_iter().filter(|(from, until, _)| !flushes.iter().any(|flush| flush.overlaps(*from, *until)));
            wrong.extend(forgetful.map(|(.., what)| what));
            let transactions = notes.operations.iter().filter(|(kind, operation)| kind.is_transaction() && operation.happened());
            tally.count(Count::AcrossShards, transactions.filter(|(_, operation)| self.is_across_shards(operation)).count());
            history.extend(count(notes.operations, tally));
            deeds.extend(count(notes.deeds, tally));
            accesses.extend(count(notes.accesses, tally));
            nils.extend(notes.nils);
        }
        let steps = self.keys.all().into_iter().map(|key| self.read_key(key)).collect();
        history.push(self.saw(self.number, steps));
        deeds.extend(self.read_queues());
        wrong.extend(nils::unfounded(&history, &nils, flushes));
        wrong.extend(queues::check(&deeds, flushes, self.end).iter().map(ToString::to_string));
        wrong.extend(expiry::check(&accesses, flushes).iter().map(ToString::to_string));
        wrong.extend(self.find_immortals(&accesses));
        for part in split(history, flushes) {
            wrong.extend(checker::check(&part).anomalies.iter().map(ToString::to_string));
        }
        wrong
    }

    fn is_across_shards(&self, operation: &Operation) -> bool {
        let mut shards = operation.steps.iter().map(|step| self.servers.shards.shard_of(&self.keys.name(step.key())));
        let first = shards.next();
        shards.any(|shard| Some(shard) != first)
    }

    /// The reply to `command` directly from the shard that has `key`.
    fn ask(&mut self, key: &str, command: &[String]) -> Reply {
        let owner = self.slots.iter().position(|ranges| covers(ranges, Slot::of(key.as_bytes())));
        self.shards[owner.expect("some shard has the slot")].call(command)
    }

    /// An operation after all others.
    fn saw<S>(&self, client: usize, steps: Vec<S>) -> Operation<S> {
        let invoked = self.end + Duration::from_millis(1);
        Operation { client, steps, invoked, completed: invoked + Duration::from_millis(1), outcome: Outcome::Ok }
    }

    #[track_caller]
    fn read_key(&mut self, key: Key) -> Step {
        let step = read(key);
        let reply = self.ask(&self.keys.name(key), &self.keys.command(&step));
        answered(&step, &reply).unwrap_or_else(|| panic!("{reply:?} to {step:?}"))
    }

    /// Takes the remaining elements from the queues, and reads which entries are pending with each client.
    fn read_queues(&mut self) -> Vec<Operation<Deed>> {
        let mut seen = Vec::new();
        for queue in QUEUES {
            let name = queue_name(self.keys, queue);
            let (create, own) = (create_group(self.keys, queue).join(" "), consumer(self.number));
            let mut ask = |command: &str| self.ask(&name, &command.split(' ').map(str::to_owned).collect::<Vec<_>>());
            let Queue::Acknowledged(_) = queue else {
                let is_list = ask(&format!("TYPE {name}")).text().as_deref() == Some("list");
                let reply = ask(&if is_list { format!("LRANGE {name} 0 -1") } else { format!("ZRANGE {name} 0 -1") });
                let left = reply.items().expect("a queue is a list or a sorted set").iter().map(number);
                let takes = left.map(|value| Deed::Take { queue, value }).collect();
                seen.push(self.saw(self.number, takes));
                continue;
            };
            // The group already exists, unless a flush has deleted it.
            ask(&create);
            let new = streams(&ask(&format!("XREADGROUP GROUP {GROUP} {own} COUNT {ALL} STREAMS {name} >"))).expect("it is a stream");
            let new = new.first().map_or(Vec::new(), |(_, stream)| entries(stream).expect("each entry has a value"));
            let all = entries(&ask(&format!("XRANGE {name} - +"))).expect("it is a stream");
            let pending = ask(&format!("XPENDING {name} {GROUP} - + {ALL}"));
            seen.push(self.saw(self.number, new.iter().map(|(_, value)| Deed::Take { queue, value: Some(*value) }).collect()));
            for entry in pending.items().expect("the group is there") {
                let [id, owner, ..] = entry.items().unwrap_or_default() else { panic!("{entry:?} is pending") };
                let owner = owner.text().and_then(|owner| owner.strip_prefix('c')?.parse().ok()).expect("clients have numbers");
                let (_, value) = all.iter().find(|(other, _)| Some(other) == id.text().as_ref()).expect("nothing is deleted from a stream");
                seen.push(self.saw(owner, vec![Deed::Hold { queue, value: *value }]));
            }
        }
        seen
    }

    /// Keys that should have a time to live and have none.
    fn find_immortals(&mut self, accesses: &[Operation<Access>]) -> Vec<String> {
        let mut keys: Vec<Key> = accesses.iter().flat_map(|access| &access.steps).map(Access::key).collect();
        keys.sort_unstable();
        keys.dedup();
        let names: Vec<String> = keys.into_iter().map(|key| pair_name(self.keys, key)).collect();
        let is_immortal = |name: &String| self.ask(name, &["PTTL".to_owned(), name.clone()]) == Reply::Integer(-1);
        names.into_iter().filter(is_immortal).map(|name| format!("{name} has lost its time to live")).collect()
    }
}

/// Counts `operations`, and returns them without their kinds.
fn count<S>(operations: Vec<(Kind, Operation<S>)>, tally: &mut Tally) -> impl Iterator<Item = Operation<S>> + use<S> {
    tally.count(Count::Operations, operations.len());
    for (kind, operation) in &operations {
        *tally.operations.entry(*kind).or_default() += u64::from(operation.outcome == Outcome::Ok);
        tally.count(Count::Unknown, usize::from(operation.outcome == Outcome::Unknown));
    }
    operations.into_iter().map(|(_, operation)| operation)
}

/// More than the entries of any stream.
const ALL: usize = 1_000_000;
