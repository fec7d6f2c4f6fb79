//! Queues: lists, sorted sets, and streams with a consumer group. Each client is a consumer.

use fastrand::Rng;

use super::{Actor, Kind, streams};
use crate::support::Reply;
use crate::swarm::histories::history::{Outcome, Value};
use crate::swarm::histories::keys::{Keys, entries, number};
use crate::swarm::histories::queues::{Deed, Queue};

/// All queues.
pub(in super::super) const QUEUES: [Queue; 12] = [
    Queue::Popped(0),
    Queue::Popped(1),
    Queue::Popped(2),
    Queue::Popped(3),
    Queue::Popped(4),
    Queue::Popped(5),
    Queue::Popped(6),
    Queue::Popped(7),
    Queue::Acknowledged(8),
    Queue::Acknowledged(9),
    Queue::Acknowledged(10),
    Queue::Acknowledged(11),
];
const LISTS: &[Queue] = QUEUES.split_at(4).0;
const SORTED_SETS: &[Queue] = QUEUES.split_at(4).1.split_at(4).0;
const STREAMS: &[Queue] = QUEUES.split_at(8).1;

/// The group of each stream.
pub(in super::super) const GROUP: &str = "group";

/// The name of a client in each group.
pub(in super::super) fn consumer(number: usize) -> String {
    format!("c{number}")
}

/// The name of a queue.
pub(in super::super) fn queue_name(keys: &Keys, queue: Queue) -> String {
    let (Queue::Popped(number) | Queue::Acknowledged(number)) = queue;
    keys.other_name("queue", number)
}

/// The command that creates the group of a stream. The group starts before the stream's first entry.
pub(in super::super) fn create_group(keys: &Keys, queue: Queue) -> Vec<String> {
    words(&format!("XGROUP CREATE {} {GROUP} 0 MKSTREAM", queue_name(keys, queue)))
}

/// An entry that a client has taken from a stream.
pub(super) struct Taken {
    queue: Queue,
    id: String,
    value: Value,
}

impl Actor<'_> {
    /// Puts elements into different queues, and sometimes takes one from another queue.
    pub(super) fn put(&mut self, rng: &mut Rng) {
        let mut queues = QUEUES;
        rng.shuffle(&mut queues);
        let take = (rng.u8(..3) == 0).then_some(queues[0]);
        let puts: Vec<Deed> = queues[1..rng.usize(2..5)].iter().map(|&queue| self.new_element(queue)).collect();
        self.queue_transaction(Kind::Put, take, puts, rng.u8(..3) == 0);
    }

    /// XACK of an entry that the client has taken, alone or together with an element for another queue.
    pub(super) fn acknowledge(&mut self, rng: &mut Rng) {
        if self.taken.is_empty() {
            // So a short round has acknowledgements too.
            let queue = STREAMS[rng.usize(..STREAMS.len())];
            self.queue_transaction(Kind::Put, None, vec![self.new_element(queue)], false);
            self.queue_transaction(Kind::Put, Some(queue), Vec::new(), false);
        }
        if self.taken.is_empty() {
            return;
        }
        let Taken { queue, id, value } = self.taken.swap_remove(rng.usize(..self.taken.len()));
        let mut deeds = vec![Deed::Acknowledge { queue, value, found: true }];
        if rng.u8(..4) > 0 {
            deeds.push(self.new_element(QUEUES[rng.usize(..QUEUES.len())]));
        }
        let mut commands = vec![words(&format!("XACK {} {GROUP} {id}", queue_name(self.scene.keys, queue)))];
        commands.extend(deeds[1..].iter().map(|deed| self.command(deed)));
        let names = (rng.u8(..3) == 0).then(|| self.names(&deeds));
        let invoked = self.now();
        let reply = self.together(&commands, names);
        let (outcome, steps) = self.one_reply(&deeds, reply, |reply| {
            let Some((Reply::Integer(found @ 0..=1), rest)) = reply.items()?.split_first() else { return None };
            let acknowledgement = Deed::Acknowledge { queue, value, found: *found == 1 };
            let are_put = rest.len() == deeds.len() - 1 && deeds[1..].iter().zip(rest).all(|(deed, reply)| is_put(deed, reply));
            are_put.then(|| [&[acknowledgement], &deeds[1..]].concat())
        });
        self.note_deeds(Kind::Acknowledge, steps, invoked, outcome);
    }

    /// BLPOP, BRPOP, BZPOPMIN or BZPOPMAX of two queues.
    pub(super) fn pop(&mut self, rng: &mut Rng) {
        let (queues, command) = if rng.bool() {
            (LISTS, if rng.bool() { "BLPOP" } else { "BRPOP" })
        } else {
            (SORTED_SETS, if rng.bool() { "BZPOPMIN" } else { "BZPOPMAX" })
        };
        let queues = rng.choose_multiple(queues.iter().copied(), 2);
        let names: Vec<String> = queues.iter().map(|queue| queue_name(self.scene.keys, *queue)).collect();
        let command = words(&format!("{command} {} {} {WAIT_SECONDS}", names[0], names[1]));
        let steps: Vec<Deed> = queues.iter().map(|&queue| Deed::Take { queue, value: None }).collect();
        let invoked = self.now();
        let reply = self.call(&[command]).pop();
        let (outcome, steps) = self.one_reply(&steps, reply, |reply| {
            let [name, value, ..] = reply.items().unwrap_or_default() else {
                return matches!(reply, Reply::Nil | Reply::NilArray).then(Vec::new);
            };
            let queue = queues[names.iter().position(|other| Some(other) == name.text().as_ref())?];
            Some(vec![Deed::Take { queue, value: Some(number(value)?) }])
        });
        self.note_deeds(Kind::Pop, steps, invoked, outcome);
    }

    /// XREADGROUP of two streams, which waits for new entries.
    pub(super) fn read_group(&mut self, rng: &mut Rng) {
        let queues = rng.choose_multiple(STREAMS.iter().copied(), 2);
        let steps: Vec<Deed> = queues.iter().map(|&queue| Deed::Take { queue, value: None }).collect();
        let command = self.group_read(&queues, &format!("COUNT 2 BLOCK {WAIT_MILLIS}"), ">");
        let invoked = self.now();
        let reply = self.call(&[command]).pop();
        let is_gone = matches!(&reply, Some(Reply::Error(_)));
        let mut taken = Vec::new();
        let (outcome, steps) = self.one_reply(&steps, reply, |reply| {
            taken = taken_of(&queues, &queues.iter().map(|queue| queue_name(self.scene.keys, *queue)).collect::<Vec<_>>(), reply)?;
            Some(taken.iter().map(|Taken { queue, value, .. }| Deed::Take { queue: *queue, value: Some(*value) }).collect())
        });
        self.taken.extend(taken);
        self.note_deeds(Kind::GroupRead, steps, invoked, outcome);
        if is_gone {
            self.create_groups();
        }
    }

    /// XREADGROUP of the entries that are pending with this client. So the client learns which entries it got when a connection broke.
    pub(super) fn read_pending(&mut self, rng: &mut Rng) {
        let queue = STREAMS[rng.usize(..STREAMS.len())];
        let command = self.group_read(&[queue], "COUNT 100", "0");
        let invoked = self.now();
        let reply = self.call(&[command]).pop();
        let is_gone = matches!(&reply, Some(Reply::Error(_)));
        let mut pending = Vec::new();
        let (outcome, steps) = self.one_reply(&[], reply, |reply| {
            pending = taken_of(&[queue], &[queue_name(self.scene.keys, queue)], reply)?;
            Some(pending.iter().map(|Taken { queue, value, .. }| Deed::Hold { queue: *queue, value: *value }).collect())
        });
        if outcome == Outcome::Ok {
            self.taken.retain(|taken| taken.queue != queue);
            self.taken.extend(pending);
        }
        self.note_deeds(Kind::PendingRead, steps, invoked, outcome);
        if is_gone {
            self.create_groups();
        }
    }

    /// A transaction that first takes an element from the queue `take`, if given, and then does `puts`. It is MULTI ... EXEC or a script.
    fn queue_transaction(&mut self, kind: Kind, take: Option<Queue>, puts: Vec<Deed>, is_script: bool) {
        let take_deed = take.map(|queue| Deed::Take { queue, value: None });
        let deeds: Vec<Deed> = take_deed.into_iter().chain(puts.iter().cloned()).collect();
        let commands: Vec<Vec<String>> = deeds.iter().map(|deed| self.command(deed)).collect();
        let names = self.names(&deeds);
        let invoked = self.now();
        let reply = self.together(&commands, is_script.then(|| names.clone()));
        let mut is_gone = matches!(&reply, Some(Reply::Error(text)) if text.starts_with("NOGROUP"));
        let mut taken = Vec::new();
        let (outcome, steps) = self.one_reply(&deeds, reply, |reply| {
            let (first, rest) = reply.items()?.split_at_checked(usize::from(take.is_some()))?;
            let mut steps = Vec::new();
            match (take, first) {
                (Some(Queue::Acknowledged(_)), [Reply::Error(text)]) if text.starts_with("NOGROUP") => is_gone = true,
                (Some(queue @ Queue::Acknowledged(_)), [reply]) => {
                    taken = taken_of(&[queue], &names[..1], reply)?;
                    steps.extend(taken.iter().map(|taken| Deed::Take { queue, value: Some(taken.value) }));
                }
                // LPOP returns an element. ZPOPMIN returns one with its score, sometimes in a nested array.
                (Some(queue), [reply]) => {
                    let mut element = reply;
                    while let Some(items) = element.items() {
                        let Some(first) = items.first() else { break };
                        element = first;
                    }
                    if !matches!(element, Reply::Nil | Reply::NilArray | Reply::Array(_)) {
                        steps.push(Deed::Take { queue, value: Some(number(element)?) });
                    }
                }
                _ => {}
            }
            let are_put = rest.len() == puts.len() && puts.iter().zip(rest).all(|(deed, reply)| is_put(deed, reply));
            are_put.then(|| [steps, puts.clone()].concat())
        });
        self.taken.extend(taken);
        self.note_deeds(kind, steps, invoked, outcome);
        if is_gone {
            self.create_groups();
        }
    }

    fn new_element(&self, queue: Queue) -> Deed {
        Deed::Put { queue, value: self.scene.keys.new_value() }
    }

    /// The command for a put or a take within a transaction.
    fn command(&self, deed: &Deed) -> Vec<String> {
        let queue = deed.queue();
        let name = queue_name(self.scene.keys, queue);
        let is_list = LISTS.contains(&queue);
        match deed {
            Deed::Put { queue: Queue::Acknowledged(_), value } => words(&format!("XADD {name} * value {value}")),
            Deed::Put { value, .. } if is_list => words(&format!("RPUSH {name} {value}")),
            Deed::Put { value, .. } => words(&format!("ZADD {name} {value} {value}")),
            _ if is_list => words(&format!("LPOP {name}")),
            _ if SORTED_SETS.contains(&queue) => words(&format!("ZPOPMIN {name}")),
            _ => self.group_read(&[queue], "COUNT 1", ">"),
        }
    }

    fn group_read(&self, queues: &[Queue], options: &str, id: &str) -> Vec<String> {
        let names: Vec<String> = queues.iter().map(|queue| queue_name(self.scene.keys, *queue)).collect();
        let ids = vec![id; queues.len()].join(" ");
        words(&format!("XREADGROUP GROUP {GROUP} {} {options} STREAMS {} {ids}", consumer(self.number), names.join(" ")))
    }

    fn names(&self, deeds: &[Deed]) -> Vec<String> {
        deeds.iter().map(|deed| queue_name(self.scene.keys, deed.queue())).collect()
    }

    /// Creates the groups again after a flush. Another client may have created them already.
    fn create_groups(&mut self) {
        let commands: Vec<_> = STREAMS.iter().map(|queue| create_group(self.scene.keys, *queue)).collect();
        self.call(&commands);
    }

    fn note_deeds(&mut self, kind: Kind, steps: Vec<Deed>, invoked: std::time::Duration, outcome: Outcome) {
        let operation = self.finish(steps, invoked, outcome);
        self.notes.deeds.push((kind, operation));
    }
}

/// Whether `reply` says that `deed` was done exactly once.
fn is_put(deed: &Deed, reply: &Reply) -> bool {
    match deed {
        Deed::Put { queue: Queue::Acknowledged(_), .. } => matches!(reply, Reply::Bulk(_)),
        Deed::Put { queue, .. } if LISTS.contains(queue) => matches!(reply, Reply::Integer(1..)),
        _ => *reply == Reply::Integer(1),
    }
}

/// The entries in `reply` to XREADGROUP of `queues`, whose names are `names`.
fn taken_of(queues: &[Queue], names: &[String], reply: &Reply) -> Option<Vec<Taken>> {
    let mut taken = Vec::new();
    for (name, reply) in streams(reply)? {
        let queue = queues[names.iter().position(|other| *other == name)?];
        taken.extend(entries(&reply)?.into_iter().map(|(id, value)| Taken { queue, id, value }));
    }
    Some(taken)
}

fn words(command: &str) -> Vec<String> {
    command.split(' ').map(str::to_owned).collect()
}

/// How long a client waits for an element.
const WAIT_SECONDS: &str = "0.1";
const WAIT_MILLIS: &str = "100";
