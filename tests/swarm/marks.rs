//! The clients of a world with lossy failovers, partitions or outages. Only transactions over shards write: weft protects only those.
//!
//! Each transaction leaves a mark of its own at each of its shards. So the final data shows whether it is whole, absent or torn.
//! A list also shows whether the transactions of a pipeline have kept their order.

use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::thread::sleep;

use fastrand::Rng;

use crate::support::Reply;
use crate::swarm::finding::{Finding, Kind};
use crate::swarm::histories::history::Outcome;
use crate::swarm::rig::{Rig, info};
use crate::swarm::stage::{RETRY, Stage};
use crate::swarm::tally::{Count, Tally};
use crate::swarm::told;
use crate::swarm::world::Feature::InFlight;

/// A transaction, and what its client was told.
pub(crate) struct Transaction {
    client: usize,
    mark: String,
    form: Form,
    /// Each key with the index of its shard. No two have the same shard.
    keys: Vec<(usize, String)>,
    /// `None` if the connection broke.
    reply: Option<Reply>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Form {
    /// RPUSH in MULTI, to lists that all clients share. The reply says where the mark is.
    Push,
    /// INCRBY in MULTI, of new keys.
    Add,
    /// MSET of new keys.
    Set,
}

/// Some hash tags for each shard.
pub(crate) fn tags(rig: &Rig<'_>) -> Vec<Vec<String>> {
    let shards = &rig.servers.shards;
    (0..shards.servers().len()).map(|shard| (0..TAGS).map(|tag| shards.key_on(shard, &format!("t{tag}-"))).collect()).collect()
}

/// Runs the clients of a round.
pub(crate) fn play(stage: &Stage<'_>, tags: &[Vec<String>]) -> Vec<Transaction> {
    let mut rng = stage.world.dice("marks", stage.round);
    // A round may be played again.
    let (round, count) = (fastrand::u32(..), rng.usize(8..=24));
    std::thread::scope(|scope| {
        let start = |number| {
            let rng = rng.fork();
            scope.spawn(move || client(stage, tags, round, number, rng))
        };
        let clients: Vec<_> = (0..count).map(start).collect();
        clients.into_iter().flat_map(|client| client.join().expect("a client does not fail")).collect()
    })
}

fn client(stage: &Stage<'_>, tags: &[Vec<String>], round: u32, number: usize, mut rng: Rng) -> Vec<Transaction> {
    let (mut sent, form) = (Vec::new(), [Form::Push, Form::Add, Form::Set][number % 3]);
    let goes_on = || !stage.is_over() && !stage.is_spoilt();
    while goes_on() {
        let Some(mut line) = stage.connect(rng.usize(..stage.world.wefts()), &[]) else { continue };
        let mut is_open = true;
        while is_open && goes_on() {
            let (first, depth) = (sent.len(), if stage.world.has(InFlight) && number.is_multiple_of(2) { rng.usize(1..=6) } else { 1 });
            for serial in first..first + depth {
                let mark = format!("{round}-{number}-{serial}");
                let name = if form == Form::Push { round.to_string() } else { mark.clone() };
                let key = |(shard, tags): (usize, &Vec<String>)| (shard, format!("{{{}}}{name}", tags[rng.usize(..TAGS)]));
                let mut keys: Vec<_> = tags.iter().enumerate().map(key).collect();
                rng.shuffle(&mut keys);
                keys.truncate(rng.usize(2..=keys.len()));
                sent.push(Transaction { client: number, mark, form, keys, reply: None });
            }
            let mut replies = line.call(&sent[first..].iter().flat_map(Transaction::commands).collect::<Vec<_>>()).into_iter();
            for transaction in &mut sent[first..] {
                transaction.reply = replies.nth(transaction.commands().len() - 1).map(|(reply, _)| reply);
                is_open = transaction.reply.is_some();
                match transaction.reply {
                    None | Some(Reply::Error(_)) => sleep(RETRY),
                    Some(_) => drop(stage.marked.fetch_add(1, Ordering::Relaxed)),
                }
                if stage.world.has_network() {
                    // Such a round lasts for seconds, and bystanders must not queue behind a full load.
                    sleep(RETRY * rng.u32(..8));
                }
            }
        }
    }
    sent
}

/// Reads the final data when weft has released its locks, and checks each transaction.
pub(crate) fn judge(sent: &[Transaction], stage: &Stage<'_>, rig: &Rig<'_>, tally: &mut Tally) -> Result<(), Finding> {
    rig.settle()?;
    let mut shards: Vec<_> = rig.servers.shards.servers().iter().map(|server| server.client()).collect();
    let (mut values, mut latest, mut wrong) = (HashMap::new(), HashMap::new(), Vec::new());
    for transaction in sent {
        let Transaction { client, mark, form, keys, reply } = transaction;
        let places = keys.iter().map(|(shard, key)| {
            let read = if *form == Form::Push { format!("LRANGE {key} 0 -1") } else { format!("GET {key}") };
            transaction.places_in(values.entry(key).or_insert_with(|| shards[*shard].call(&read)))
        });
        let places: Vec<Vec<i64>> = places.collect();
        let outcome = transaction.outcome(stage);
        tally.count(Count::Operations, 1);
        tally.count(Count::Unknown, usize::from(outcome == Some(Outcome::Unknown)));
        tally.count(Count::AcrossShards, usize::from(outcome == Some(Outcome::Committed)));
        if !outcome.is_some_and(|outcome| transaction.fits(outcome, &places)) {
            wrong.push(format!("  {form:?} {mark} at {keys:?} was answered {reply:?}, and its marks are at {places:?}"));
        } else if outcome == Some(Outcome::Committed) {
            let passed = keys.iter().zip(&places).filter(|(key, at)| latest.insert((client, *key), at[0]) > Some(at[0]));
            wrong.extend(passed.map(|(key, _)| format!("  {mark} has passed an earlier transaction of its client at {key:?}")));
        }
    }
    if !wrong.is_empty() {
        let evidence = format!("{} of {} transactions:\n{}", wrong.len(), sent.len(), wrong[..wrong.len().min(10)].join("\n"));
        return Err(Finding::new(Kind::Unexplained, "the marks of transactions", evidence));
    }
    let counts: Vec<String> = rig.proxies.addresses().into_iter().map(|weft_index| info(weft_index, "weft", "txn_torn")).collect();
    match counts.iter().all(|count| count == "0") {
        true => Ok(()),
        false => Err(Finding::new(Kind::Unexplained, "weft counts torn transactions", format!("txn_torn of the wefts: {counts:?}"))),
    }
}

impl Transaction {
    fn commands(&self) -> Vec<Vec<&str>> {
        let (keys, mark) = (self.keys.iter().map(|(_, key)| key.as_str()), self.mark.as_str());
        match self.form {
            Form::Set => vec![["MSET"].into_iter().chain(keys.flat_map(|key| [key, mark])).collect()],
            form => {
                let writes = keys.map(|key| if form == Form::Push { vec!["RPUSH", key, mark] } else { vec!["INCRBY", key, "1"] });
                [vec!["MULTI"]].into_iter().chain(writes).chain([vec!["EXEC"]]).collect()
            }
        }
    }

    /// `None` for an error that has no reason in this world.
    fn outcome(&self, stage: &Stage<'_>) -> Option<Outcome> {
        match &self.reply {
            None => Some(Outcome::Unknown),
            Some(Reply::Error(text)) => told::outcome(text).or(told::is_refusal(text, stage.world).then_some(Outcome::Failed)),
            Some(_) => Some(Outcome::Committed),
        }
    }

    /// Where the `value` of one of its keys has the mark, counted from 1. Any other value of a new key counts as two marks.
    fn places_in(&self, value: &Reply) -> Vec<i64> {
        let mark = Reply::from(if self.form == Form::Add { "1" } else { self.mark.as_str() });
        match value {
            Reply::Array(items) => (1..).zip(items).filter(|(_, item)| **item == mark).map(|(place, _)| place).collect(),
            Reply::Nil => Vec::new(),
            _ if *value == mark => vec![1],
            _ => vec![1, 2],
        }
    }

    /// Whether the `places` of its mark in each key go with the reply.
    fn fits(&self, outcome: Outcome, places: &[Vec<i64>]) -> bool {
        let (is_whole, is_absent) = (places.iter().all(|places| places.len() == 1), places.iter().all(Vec::is_empty));
        match (outcome, &self.reply) {
            (Outcome::Failed, _) => is_absent,
            (Outcome::Unknown, _) => is_whole || is_absent,
            (_, Some(Reply::Error(_))) => is_whole,
            (_, reply) if self.form == Form::Set => is_whole && *reply == Some(Reply::ok()),
            (_, reply) => is_whole && *reply == Some(Reply::Array(places.concat().into_iter().map(Reply::Integer).collect())),
        }
    }
}

const TAGS: usize = 4;
