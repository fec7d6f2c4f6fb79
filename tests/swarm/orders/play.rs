//! Runs a program through weft, and records the replies and their times.

use std::collections::BTreeMap;
use std::sync::Barrier;
use std::time::{Duration, Instant};

use super::commands::Command;
use super::event::{Event, all_normal};
use super::limits;
use super::program::{Program, Turn};
use crate::support::{Client, Reply, Shards, Weft, encode};

/// The record of a program.
#[derive(Default)]
pub(super) struct Record {
    pub(super) events: Vec<Event>,
    /// Errors that say that nothing was applied.
    pub(super) refused: Vec<String>,
    /// How often EXEC answered nil.
    pub(super) nils: usize,
}

/// One write, and the replies to it.
struct Exchange {
    client: usize,
    turn: Turn,
    replies: Vec<Reply>,
    invoked: Duration,
    completed: Duration,
}

/// Runs `program`. When all its clients are done, another client reads all keys and then removes them.
pub(super) fn play(program: &Program, shards: &Shards, wefts: &[Weft]) -> Record {
    let (start, began) = (Barrier::new(program.clients.len()), Instant::now());
    let connect = |door: usize| if program.resp3 { wefts[door].client_resp3() } else { wefts[door].client() };
    let run = |(number, (turns, door)): (usize, (&Vec<Turn>, &usize))| {
        let mut client = connect(*door);
        start.wait();
        turns.iter().map(|turn| exchange(&mut client, number, turn, began)).collect::<Vec<_>>()
    };
    let mut exchanges: Vec<Exchange> = std::thread::scope(|scope| {
        let run = &run;
        let programs = program.clients.iter().zip(&program.doors).enumerate();
        let clients: Vec<_> = programs.map(|program| scope.spawn(move || run(program))).collect();
        clients.into_iter().flat_map(|client| client.join().expect("a client does not fail")).collect()
    });
    let mut reader = connect(program.keys.len() % wefts.len());
    exchanges.extend(read_all(&mut reader, program, began));
    reader.call(&[vec!["DEL".to_owned()], program.keys.clone()].concat()[..]);

    let mut record = Record::default();
    exchanges.into_iter().for_each(|exchange| record.add(exchange, program, shards));
    limits::excuse(&mut record.events, &program.keys);
    record
}

fn exchange(client: &mut Client, number: usize, turn: &Turn, began: Instant) -> Exchange {
    let commands = turn.sent();
    let invoked = began.elapsed();
    client.send_raw(commands.iter().flat_map(|command| encode(command.as_slice())).collect::<Vec<u8>>());
    let replies = commands.iter().map(|_| client.receive()).collect();
    Exchange { client: number, turn: turn.clone(), replies, invoked, completed: began.elapsed() }
}

/// Reads all keys of `program`.
fn read_all(client: &mut Client, program: &Program, began: Instant) -> Vec<Exchange> {
    let mut exchanges = Vec::new();
    let mut ask = |text: &str| {
        let turn = Turn::Plain(vec![text.split(' ').map(str::to_owned).collect()]);
        exchanges.push(exchange(client, program.clients.len(), &turn, began));
        exchanges.last().and_then(|exchange| exchange.replies[0].text()).unwrap_or_default()
    };
    for key in &program.keys {
        match ask(&format!("TYPE {key}")).as_str() {
            "string" => ask(&format!("GET {key}")),
            "list" => ask(&format!("LRANGE {key} 0 -1")),
            "hash" => ask(&format!("HGETALL {key}")),
            "set" => ask(&format!("SMEMBERS {key}")),
            "zset" => ask(&format!("ZRANGE {key} 0 -1 WITHSCORES")),
            "stream" => ask(&format!("XRANGE {key} - +")) + &ask(&format!("XINFO GROUPS {key}")) + &ask(&format!("XPENDING {key} g")),
            _ => continue,
        };
        ask(&format!("TTL {key}"));
    }
    if program.alone {
        ask("DBSIZE");
    }
    exchanges
}

impl Record {
    /// Splits an exchange into events, each with its own place in the order.
    fn add(&mut self, exchange: Exchange, program: &Program, shards: &Shards) {
        let Exchange { client, turn, replies, invoked, completed } = exchange;
        let sent = turn.sent();
        let sent = with_ids(&sent, &replies);
        let replies = all_normal(&sent, replies);
        let first = self.events.len();
        let event = |commands: Vec<Command>, replies: Vec<Reply>| {
            let shards =
                commands.iter().flatten().filter(|word| program.keys.contains(word)).fold(0, |bits, key| bits | 1 << shards.shard_of(key));
            Event {
                client,
                commands,
                replies: replies.into_iter().map(Some).collect(),
                invoked,
                completed,
                after: vec![],
                shards,
                part_of: None,
                in_vain: false,
            }
        };
        if let Turn::Transaction(_) = turn {
            let answer = replies.last().cloned().unwrap_or(Reply::Nil);
            self.nils += usize::from(answer == Reply::Nil);
            let is_refused = self.is_refused(&sent, &answer);
            self.events.push(if is_refused { event(vec![vec!["UNWATCH".to_owned()]], vec![Reply::ok()]) } else { event(sent, replies) });
            return;
        }
        for (command, reply) in sent.into_iter().zip(replies) {
            if self.is_refused(&command, &reply) {
                continue;
            }
            let number = self.events.len();
            let mut parts = match command[0].as_str() {
                "FLUSHDB" | "KEYS" => by_shard(&command[0], &reply, program, shards, &event, number),
                _ if let Some((commands, replies)) = served(&command, &reply, program) => vec![event(commands, replies)],
                _ => vec![event(vec![command.clone()], vec![reply.clone()])],
            };
            if let (Some(patience), Reply::Nil) = (patience(&command), &reply) {
                // The blocking command found nothing at its start, and nothing that it could take at its time-out.
                let mut end = Event { in_vain: true, ..parts[0].clone() };
                end.invoked += patience - TIMER_STEP;
                if end.invoked > completed {
                    end.replies = vec![Some(Reply::Simple("nil before its time is over".to_owned()))];
                }
                parts.push(end);
            }
            for mut part in parts {
                // Commands of one write count as concurrent if they are on different shards.
                let earlier = first..if part.in_vain { number + 1 } else { number };
                part.after = earlier.filter(|earlier| self.events[*earlier].shards & part.shards != 0).collect();
                self.events.push(part);
            }
        }
    }

    /// Whether `reply` says that nothing was applied; records it if so.
    fn is_refused(&mut self, sent: &impl std::fmt::Debug, reply: &Reply) -> bool {
        let Reply::Error(text) = reply else { return false };
        let is_refused = text.starts_with("LOCKWAIT") || text.starts_with("UNAVAILABLE");
        if is_refused {
            self.refused.push(format!("{sent:?}: {text}"));
        }
        is_refused
    }
}

/// A blocking pop of several keys that was served, as a look for the first key with elements and a pop of that key. While the client
/// waited, another of its keys may have got a value of another type, which is an error only for a pop that begins then.
fn served(command: &Command, reply: &Reply, program: &Program) -> Option<(Vec<Command>, Vec<Reply>)> {
    const FIRST: &str = "for _, key in ipairs(KEYS) do if redis.call('TYPE', key).ok == ARGV[1] then return key end end";
    let keys: Vec<&str> = command.iter().filter(|word| program.keys.contains(word)).map(String::as_str).collect();
    let key = reply.items()?.first()?.text().filter(|_| patience(command).is_some() && keys.len() > 1)?;
    let (count, kind) = (keys.len().to_string(), if command[0].starts_with("BZ") { "zset" } else { "list" });
    let look = [&["EVAL", FIRST, &count], &keys[..], &[kind]].concat().into_iter().map(str::to_owned).collect();
    let pop = command.iter().filter(|word| **word == key || !program.keys.contains(word));
    let pop = pop.map(|word| if *word == count { "1".to_owned() } else { word.clone() }).collect();
    Some((vec![look, pop], vec![key.as_str().into(), reply.clone()]))
}

/// A command that reaches every shard, not at one instant, as an event for each shard.
fn by_shard(
    name: &str,
    reply: &Reply,
    program: &Program,
    shards: &Shards,
    event: &impl Fn(Vec<Command>, Vec<Reply>) -> Event,
    number: usize,
) -> Vec<Event> {
    let mut keys: BTreeMap<usize, Vec<&String>> = BTreeMap::new();
    program.keys.iter().for_each(|key| keys.entry(shards.shard_of(key)).or_default().push(key));
    let listed = |key: &String| reply.items().is_some_and(|items| items.contains(&Reply::from(key.as_str())));
    let part = |keys: Vec<&String>| {
        let command = |key: &&String| vec![if name == "KEYS" { "EXISTS" } else { "DEL" }.to_owned(), (*key).clone()];
        let mut part = event(keys.iter().map(command).collect(), vec![]);
        part.replies = keys.iter().map(|key| (name == "KEYS").then(|| Reply::from(i64::from(listed(key))))).collect();
        part.part_of = (name != "KEYS").then_some(number);
        part
    };
    keys.into_values().map(part).collect()
}

/// `commands` with the ids that the server chose in place of the asterisks. A plain server accepts these if they fit.
fn with_ids(commands: &[Command], replies: &[Reply]) -> Vec<Command> {
    let results = match replies.last() {
        Some(Reply::Array(items)) if commands[0][0] == "MULTI" => [&[Reply::ok()], &items[..]].concat(),
        _ => replies.to_vec(),
    };
    let with_id = |(place, command): (usize, &Command)| match (command[0].as_str(), results.get(place)) {
        ("XADD", Some(Reply::Bulk(id))) => {
            let id = String::from_utf8_lossy(id);
            command.iter().map(|word| if word == "*" { id.to_string() } else { word.clone() }).collect()
        }
        _ => command.clone(),
    };
    commands.iter().enumerate().map(with_id).collect()
}

/// The resolution of the servers' time-outs.
const TIMER_STEP: Duration = Duration::from_millis(2);

/// The time-out of `command`.
fn patience(command: &Command) -> Option<Duration> {
    let seconds = match command[0].as_str() {
        "BLMPOP" | "BZMPOP" => command.get(1),
        name if name.starts_with("BL") || name.starts_with("BR") || name.starts_with("BZ") => command.last(),
        _ => None,
    };
    Some(Duration::from_secs_f64(seconds?.parse().ok()?))
}
