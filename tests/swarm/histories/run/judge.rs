//! Reads the final state, and checks all that the clients have recorded.

use std::time::Duration;

use super::account::Account;
use super::client::{GROUP, Notes, QUEUES, consumer, create_group, pair_name, queue_name, streams};
use super::keys::{Keys, answered, entries, number, read};
use super::world::World;
use crate::histories::checker;
use crate::histories::expiry::{self, Access};
use crate::histories::flushes::{Flush, split};
use crate::histories::history::{Key, Operation, Outcome, Step};
use crate::histories::nils;
use crate::histories::queues::{self, Deed, Queue};
use crate::support::{Client, Reply};

/// Reads the shards when no operation is running any more.
pub(super) struct Judge<'a> {
    world: &'a World,
    keys: &'a Keys,
    shards: Vec<Client>,
    /// When the clients were done.
    end: Duration,
    /// Its client number, greater than those of the clients.
    number: usize,
}

impl<'a> Judge<'a> {
    /// Connects to the shards of `world`.
    pub(super) fn new(world: &'a World, keys: &'a Keys, end: Duration, number: usize) -> Self {
        Self { world, keys, shards: world.shards.servers().iter().map(|server| server.client()).collect(), end, number }
    }

    /// Adds everything that is wrong to `account`. `flushes` are in order of time.
    pub(super) fn judge(mut self, clients: Vec<Notes>, flushes: &[Flush], account: &mut Account) {
        let shard_of = |key| self.world.shards.shard_of(&self.keys.name(key));
        let (mut history, mut deeds, mut accesses, mut nils) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        for notes in clients {
            account.surprises.extend(notes.surprises);
            let forgetful =
                notes.forgetful.into_iter().filter(|(from, until, _)| !flushes.iter().any(|flush| flush.overlaps(*from, *until)));
            account.surprises.extend(forgetful.map(|(.., what)| what));
            account.count_across_shards(&notes.operations, shard_of);
            history.extend(account.count(notes.operations));
            deeds.extend(account.count(notes.deeds));
            accesses.extend(account.count(notes.accesses));
            nils.extend(notes.nils);
        }
        account.nils += nils.len();

        let steps = self.keys.all().into_iter().map(|key| self.read_key(key)).collect();
        history.push(self.saw(self.number, steps));
        deeds.extend(self.read_queues());
        account.anomalies.extend(nils::unfounded(&history, &nils, flushes));
        account.anomalies.extend(queues::check(&deeds, flushes, self.end).iter().map(ToString::to_string));
        account.anomalies.extend(expiry::check(&accesses, flushes).iter().map(ToString::to_string));
        account.anomalies.extend(self.find_immortals(&accesses));
        for part in split(history, flushes) {
            account.anomalies.extend(checker::check(&part).anomalies.iter().map(ToString::to_string));
        }
    }

    /// An operation after all others.
    fn saw<S>(&self, client: usize, steps: Vec<S>) -> Operation<S> {
        let invoked = self.end + Duration::from_millis(1);
        Operation { client, steps, invoked, completed: invoked + Duration::from_millis(1), outcome: Outcome::Ok }
    }

    #[track_caller]
    fn read_key(&mut self, key: Key) -> Step {
        let step = read(key);
        let reply = self.world.ask(&mut self.shards, &self.keys.name(key), &self.keys.command(&step));
        answered(&step, &reply).unwrap_or_else(|| panic!("{reply:?} to {step:?}"))
    }

    /// Takes the remaining elements from the queues, and reads which entries are pending with each client.
    fn read_queues(&mut self) -> Vec<Operation<Deed>> {
        let mut seen = Vec::new();
        for queue in QUEUES {
            let name = queue_name(self.keys, queue);
            let mut ask =
                |command: &str| self.world.ask(&mut self.shards, &name, &command.split(' ').map(str::to_owned).collect::<Vec<_>>());
            let Queue::Acknowledged(_) = queue else {
                let is_list = ask(&format!("TYPE {name}")).text().as_deref() == Some("list");
                let reply = ask(&if is_list { format!("LRANGE {name} 0 -1") } else { format!("ZRANGE {name} 0 -1") });
                let left = reply.items().expect("a queue is a list or a sorted set").iter().map(number);
                let takes = left.map(|value| Deed::Take { queue, value }).collect();
                seen.push(self.saw(self.number, takes));
                continue;
            };
            // The group already exists, unless a flush has deleted it.
            ask(&create_group(self.keys, queue).join(" "));
            let own = consumer(self.number);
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
        let names = keys.into_iter().map(|key| pair_name(self.keys, key));
        let is_immortal = |name: &String| self.world.ask(&mut self.shards, name, &["PTTL".to_owned(), name.clone()]) == Reply::Integer(-1);
        names.filter(is_immortal).map(|name| format!("{name} has lost its time to live")).collect()
    }
}

/// More than the entries of any stream.
const ALL: usize = 1_000_000;
