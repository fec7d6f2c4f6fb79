//! A client. It runs one operation after the other through any proxy that answers, and records the replies.
//!
//! It relies on replies alone. If a connection breaks, the outcome of the current operation is unknown, and the client continues with
//! another proxy.

mod flusher;
mod pairs;
mod queues;

use std::fmt::Debug;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use fastrand::Rng;

use super::keys::{Keys, answered};
use super::workload::{self, Kind, Plan};
use crate::support::{PATIENCE, Reply};
use crate::swarm::finding::Finding;
use crate::swarm::finding::Kind::Late;
use crate::swarm::histories::expiry::Access;
use crate::swarm::histories::history::{Operation, Outcome, Step, Value};
use crate::swarm::histories::nils::Nil;
use crate::swarm::histories::queues::Deed;
use crate::swarm::stage::{Line, Stage};
use crate::swarm::told;
pub(super) use flusher::flush_now_and_then;
pub(super) use pairs::pair_name;
pub(super) use queues::{GROUP, QUEUES, consumer, create_group, queue_name};

/// What all clients of a round share.
pub(super) struct Scene<'a> {
    pub(super) stage: &'a Stage<'a>,
    pub(super) keys: &'a Keys,
    /// How many operations of each client were answered.
    pub(super) progress: &'a [AtomicU64],
}

/// What a client has recorded.
#[derive(Default)]
pub(super) struct Notes {
    pub(super) operations: Vec<(Kind, Operation)>,
    /// The operations on queues.
    pub(super) deeds: Vec<(Kind, Operation<Deed>)>,
    /// The operations on keys with a time to live.
    pub(super) accesses: Vec<(Kind, Operation<Access>)>,
    pub(super) nils: Vec<Nil>,
    /// The times of pipelines whose reads miss values that the same pipeline had shown or written before. Only a flush explains such a
    /// read.
    pub(super) forgetful: Vec<(Duration, Duration, String)>,
    /// Replies that no server may give, whatever fault there is.
    pub(super) surprises: Vec<String>,
}

/// Runs operations until the events are over, and then until one more has been answered.
pub(super) fn run(scene: &Scene<'_>, number: usize, mut rng: Rng) -> Notes {
    let mut actor = Actor::new(scene, number);
    let (stage, answered, mut end) = (scene.stage, || scene.progress[number].load(Ordering::Relaxed), None);
    while end.is_none_or(|(_, before)| answered() == before) && !stage.is_spoilt() {
        end = end.or_else(|| (stage.is_over() && stage.now() > ROUND_MIN).then(|| (stage.now(), answered())));
        if end.is_some_and(|(since, _)| stage.now() > since + 3 * PATIENCE) {
            stage.report(Finding::new(Late, "a client gets only errors, although nothing is broken any more", ""));
        }
        let phase = stage.now().as_millis() % PERIOD_MS;
        if phase > BURST_MS {
            std::thread::sleep(Duration::from_millis((PERIOD_MS - phase) as u64));
        }
        // The client sometimes changes its proxy, so that a restarted proxy gets clients again.
        if actor.connection.is_none() || rng.u32(..STAY) == 0 {
            actor.connect(&mut rng);
            actor.watches_lost = actor.count_lost_watches();
        }
        if actor.connection.is_some() {
            let plan = workload::next(&mut rng, scene.keys);
            stage.use_keys(scene.keys.names(&plan.steps).into_iter().map(String::into_bytes));
            actor.carry_out(plan, &mut rng);
        }
    }
    actor.notes
}

struct Actor<'a> {
    scene: &'a Scene<'a>,
    number: usize,
    connection: Option<Line<'a>>,
    /// The proxy's count of lost watches at the last query.
    watches_lost: Option<u64>,
    /// The entries that it has taken from streams and not yet acknowledged, as far as it knows.
    taken: Vec<queues::Taken>,
    notes: Notes,
}

impl<'a> Actor<'a> {
    fn new(scene: &'a Scene<'a>, number: usize) -> Self {
        Self { scene, number, connection: None, watches_lost: None, taken: Vec::new(), notes: Notes::default() }
    }
}

impl Actor<'_> {
    /// Connects to any proxy, in either version of the protocol.
    fn connect(&mut self, rng: &mut Rng) {
        let stage = self.scene.stage;
        self.connection = stage.connect(rng.usize(..stage.world.wefts()), if rng.bool() { &["HELLO 3"] } else { &[] });
    }

    fn carry_out(&mut self, plan: Plan, rng: &mut Rng) {
        let commands: Vec<Vec<String>> = plan.steps.iter().map(|step| self.scene.keys.command(step)).collect();
        match plan.kind {
            Kind::Append | Kind::Read | Kind::Pipeline => self.plain(&plan, &commands),
            Kind::Set => self.set(&plan, &commands),
            Kind::Snapshot => self.snapshot(&plan),
            Kind::StreamSnapshot => self.stream_snapshot(&plan),
            Kind::Script | Kind::WideScript | Kind::OneSlot | Kind::Transaction | Kind::ReadTransaction => {
                self.transaction(&plan, &commands)
            }
            Kind::WatchLoop => self.watch_loop(&plan, &commands),
            Kind::Put => self.put(rng),
            Kind::Pop => self.pop(rng),
            Kind::GroupRead => self.read_group(rng),
            Kind::Acknowledge => self.acknowledge(rng),
            Kind::PendingRead => self.read_pending(rng),
            Kind::SetPair => self.set_pair(rng),
            Kind::GetPair => self.get_pair(rng),
            Kind::Flush => {}
        }
    }

    /// Several commands in one write, each an operation of its own. They are on one key, so they take effect in order.
    fn plain(&mut self, plan: &Plan, commands: &[Vec<String>]) {
        let invoked = self.now();
        let mut replies = self.call(commands).into_iter();
        // The order within the session. The history does not show it: there, pipelined operations count as concurrent.
        let (mut seen_before, mut own): (Vec<Value>, Vec<Value>) = (Vec::new(), Vec::new());
        for step in &plan.steps {
            let (outcome, steps) = self.one_reply(std::slice::from_ref(step), replies.next(), |reply| Some(vec![answered(step, reply)?]));
            match (&steps[0], outcome) {
                (Step::Append { value, .. }, Outcome::Ok) => own.push(*value),
                (Step::Read { seen, .. }, Outcome::Ok) => {
                    if !seen_before.iter().chain(&own).all(|value| seen.contains(value)) {
                        let what = format!("a pipelined read saw {seen:?} after {seen_before:?} and appends of {own:?}");
                        self.notes.forgetful.push((invoked, self.now(), what));
                    }
                    seen_before.clone_from(seen);
                }
                _ => {}
            }
            self.note(plan.kind, steps, invoked, outcome);
        }
    }

    /// MSET, or MULTI, SETs, EXEC, in place of APPENDs to keys that no other client writes.
    fn set(&mut self, plan: &Plan, appends: &[Vec<String>]) {
        let sets: Vec<_> = appends.iter().map(|append| [&["SET".to_owned()], &append[1..]].concat()).collect();
        if sets.len() > 2 {
            return self.transaction(plan, &sets);
        }
        let command = std::iter::once("MSET".to_owned()).chain(sets.into_iter().flat_map(|set| set.into_iter().skip(1))).collect();
        let invoked = self.now();
        let reply = self.call(&[command]).pop();
        let (outcome, steps) = self.one_reply(&plan.steps, reply, |reply| (*reply == Reply::ok()).then(|| plan.steps.clone()));
        self.note(plan.kind, steps, invoked, outcome);
    }

    /// MGET.
    fn snapshot(&mut self, plan: &Plan) {
        let command = [vec!["MGET".to_owned()], self.scene.keys.names(&plan.steps)].concat();
        let invoked = self.now();
        let reply = self.call(&[command]).pop();
        let (outcome, steps) = self.one_reply(&plan.steps, reply, |reply| all_answered(&plan.steps, reply.items()?));
        self.note(plan.kind, steps, invoked, outcome);
    }

    /// XREAD of whole streams. Its reply leaves out empty streams.
    fn stream_snapshot(&mut self, plan: &Plan) {
        let names = self.scene.keys.names(&plan.steps);
        let ids = vec!["0".to_owned(); names.len()];
        let command = [vec!["XREAD".to_owned(), "STREAMS".to_owned()], names.clone(), ids].concat();
        let invoked = self.now();
        let reply = self.call(&[command]).pop();
        let (outcome, steps) = self.one_reply(&plan.steps, reply, |reply| {
            let streams = streams(reply)?;
            let entries = names.iter().map(|name| {
                let found = streams.iter().find(|(other, _)| other == name);
                found.map_or(Reply::Array(Vec::new()), |(_, entries)| entries.clone())
            });
            all_answered(&plan.steps, &entries.collect::<Vec<_>>())
        });
        self.note(plan.kind, steps, invoked, outcome);
    }

    /// All steps in one transaction.
    fn transaction(&mut self, plan: &Plan, commands: &[Vec<String>]) {
        let names = matches!(plan.kind, Kind::Script | Kind::WideScript).then(|| self.scene.keys.names(&plan.steps));
        let invoked = self.now();
        let reply = self.together(commands, names);
        let (outcome, steps) = self.one_reply(&plan.steps, reply, |reply| all_answered(&plan.steps, reply.items()?));
        self.note(plan.kind, steps, invoked, outcome);
    }

    /// WATCH, the reads one after the other, then MULTI, the appends, EXEC. If it succeeds, all steps took effect together at some moment
    /// after EXEC was sent, because the watched keys had not changed.
    fn watch_loop(&mut self, plan: &Plan, commands: &[Vec<String>]) {
        let reads = plan.steps.iter().take_while(|step| matches!(step, Step::Read { .. })).count();
        let watch = [vec!["WATCH".to_owned()], self.scene.keys.names(&plan.steps[..reads])].concat();
        let since = self.now();
        if self.call(&[watch]) != [Reply::ok()] {
            self.call(&[vec!["UNWATCH".to_owned()]]);
            return;
        }
        let mut done = Vec::new();
        for (step, command) in plan.steps[..reads].iter().zip(commands) {
            let invoked = self.now();
            let reply = self.call(std::slice::from_ref(command)).pop();
            let (outcome, steps) = self.one_reply(std::slice::from_ref(step), reply, |reply| Some(vec![answered(step, reply)?]));
            self.note(Kind::Read, steps.clone(), invoked, outcome);
            if outcome != Outcome::Ok {
                self.call(&[vec!["UNWATCH".to_owned()]]);
                return;
            }
            done.extend(steps);
        }
        self.scene.stage.interlude.offer(self.scene.keys.names(&done).into_iter().map(String::into_bytes).collect());
        let appends = &plan.steps[reads..];
        let invoked = self.now();
        let reply = self.exec(&commands[reads..]);
        if matches!(reply, Some(Reply::Nil | Reply::NilArray)) {
            self.note(plan.kind, plan.steps.clone(), invoked, Outcome::Failed);
            return self.note_nil(&plan.steps[..reads], since);
        }
        let (outcome, appended) = self.one_reply(appends, reply, |reply| all_answered(appends, reply.items()?));
        let steps = if outcome == Outcome::Ok { [done, appended].concat() } else { plan.steps.clone() };
        self.note(plan.kind, steps, invoked, outcome);
    }

    /// Records that EXEC answered nil. Does not record it if the proxy has lost a watch since the last query, since it may have been this
    /// one.
    fn note_nil(&mut self, watched: &[Step], since: Duration) {
        let until = self.now();
        let lost = self.count_lost_watches();
        if lost.is_some() && lost == self.watches_lost {
            let watched = watched.iter().map(Step::key).collect();
            self.notes.nils.push(Nil { client: self.number, watched, since, until });
        }
        self.watches_lost = lost;
    }

    fn count_lost_watches(&mut self) -> Option<u64> {
        let info = self.call(&[vec!["INFO".to_owned(), "weft".to_owned()]]).pop()?.text()?;
        info.lines().find_map(|line| line.strip_prefix("watches_lost:"))?.trim().parse().ok()
    }

    /// Runs `commands` atomically and returns their replies. With `keys`, this is a script that declares them; otherwise it is MULTI ...
    /// EXEC.
    fn together(&mut self, commands: &[Vec<String>], keys: Option<Vec<String>>) -> Option<Reply> {
        let Some(keys) = keys else { return self.exec(commands) };
        if self.number.is_multiple_of(2) {
            return self.call(&[legible_call(commands, self.number.is_multiple_of(4))]).pop();
        }
        let words = commands.iter().flat_map(|command| std::iter::once(command.len().to_string()).chain(command.iter().cloned()));
        let head = ["EVAL".to_owned(), SCRIPT.to_owned(), keys.len().to_string()];
        self.call(&[head.into_iter().chain(keys).chain(words).collect()]).pop()
    }

    /// EXEC's reply to a transaction of `commands`; `None` if it did not arrive.
    fn exec(&mut self, commands: &[Vec<String>]) -> Option<Reply> {
        let [multi, exec] = ["MULTI", "EXEC"].map(|word| vec![vec![word.to_owned()]]);
        let replies = self.call(&[multi, commands.to_vec(), exec].concat());
        if replies.first().is_some_and(|reply| *reply != Reply::ok()) {
            self.surprise(&format!("{:?} to MULTI", replies[0]));
        }
        replies.into_iter().nth(commands.len() + 1)
    }

    /// The outcome of an operation with a single reply, and its steps with what they saw.
    fn one_reply<S: Clone + Debug>(
        &mut self,
        steps: &[S],
        reply: Option<Reply>,
        read: impl FnOnce(&Reply) -> Option<Vec<S>>,
    ) -> (Outcome, Vec<S>) {
        let Some(reply) = reply else { return (Outcome::Unknown, steps.to_vec()) };
        let outcome = match &reply {
            // NOGROUP and UNBLOCKED: a flush has deleted the stream with its group, before the command or while it waited.
            Reply::Error(text) if ["NOGROUP", "UNBLOCKED", "EXECABORT"].contains(&told::code(text)) => Some(Outcome::Failed),
            Reply::Error(text) => told::outcome(text),
            other => match read(other) {
                Some(steps) => return (Outcome::Ok, steps),
                None => None,
            },
        };
        if outcome.is_none() {
            self.surprise(&format!("{reply:?} to {steps:?}"));
        }
        (outcome.unwrap_or(Outcome::Unknown), steps.to_vec())
    }

    /// Sends `commands` in one write and returns their replies. There are fewer if the connection breaks.
    fn call(&mut self, commands: &[Vec<String>]) -> Vec<Reply> {
        let Some(line) = &mut self.connection else { return Vec::new() };
        let replies: Vec<Reply> = line.call(commands).into_iter().map(|(reply, _)| reply).collect();
        if replies.len() < commands.len() {
            self.connection = None;
        }
        replies
    }

    fn note(&mut self, kind: Kind, steps: Vec<Step>, invoked: Duration, outcome: Outcome) {
        let operation = self.finish(steps, invoked, outcome);
        self.notes.operations.push((kind, operation));
    }

    /// The record of an operation that ends now.
    fn finish<S>(&self, steps: Vec<S>, invoked: Duration, outcome: Outcome) -> Operation<S> {
        if let (Outcome::Ok, Some(progress)) = (outcome, self.scene.progress.get(self.number)) {
            progress.fetch_add(1, Ordering::Relaxed);
        }
        Operation { client: self.number, steps, invoked, completed: self.now(), outcome }
    }

    fn surprise(&mut self, what: &str) {
        if self.notes.surprises.len() < SURPRISES_MAX {
            self.notes.surprises.push(what.chars().take(500).collect());
        }
    }

    fn now(&self) -> Duration {
        self.scene.stage.now()
    }
}

/// `steps` with the values from `replies`, one reply for each step.
fn all_answered(steps: &[Step], replies: &[Reply]) -> Option<Vec<Step>> {
    let answers = steps.iter().zip(replies).map(|(step, reply)| answered(step, reply));
    answers.collect::<Option<Vec<_>>>().filter(|answers| answers.len() == steps.len() && replies.len() == steps.len())
}

/// The reply to XREAD or XREADGROUP: the name and the entries of each stream.
pub(super) fn streams(reply: &Reply) -> Option<Vec<(String, Reply)>> {
    match reply {
        Reply::Nil | Reply::NilArray => Some(Vec::new()),
        Reply::Map(streams) => streams.iter().map(|(name, entries)| Some((name.text()?, entries.clone()))).collect(),
        Reply::Array(streams) => {
            let stream = |stream: &Reply| Some((stream.items()?.first()?.text()?, stream.items()?.get(1)?.clone()));
            streams.iter().map(stream).collect()
        }
        _ => None,
    }
}

/// Runs several commands and returns all their replies. The number of its words precedes each command.
const SCRIPT: &str = "local at, replies = 1, {} \
    while at <= #ARGV do \
        local past = at + ARGV[at] \
        replies[#replies + 1] = redis.call(unpack(ARGV, at + 1, past)) \
        at = past + 1 \
    end \
    return replies";

/// An EVAL of `commands` with one key each, whose text shows all keys. If it `declares_all`, weft needs no sandbox, and can send it on the
/// direct route. Otherwise it declares only the first key, and reaches the others after a check.
fn legible_call(commands: &[Vec<String>], declares_all: bool) -> Vec<String> {
    let mut keys = Vec::new();
    let mut arguments = Vec::new();
    let mut calls = Vec::new();
    for command in commands {
        let mut words = Vec::new();
        for (position, word) in command.iter().enumerate() {
            let is_declared = position == 1 && (declares_all || keys.is_empty());
            let (table, name) = if is_declared { (&mut keys, "KEYS") } else { (&mut arguments, "ARGV") };
            table.push(word.clone());
            words.push(format!("{name}[{}]", table.len()));
        }
        calls.push(format!("redis.call({})", words.join(", ")));
    }
    let check = if declares_all { "" } else { "if not KEYS[1] then return end " };
    let head = vec!["EVAL".to_owned(), format!("{check}return {{{}}}", calls.join(", ")), keys.len().to_string()];
    [head, keys, arguments].concat()
}

/// The average number of operations between two changes of the proxy.
const STAY: u32 = 30;

/// All clients work for the first part of each period, and then rest. So they conflict often, and leave the machine some time.
const BURST_MS: u128 = 40;
const PERIOD_MS: u128 = 120;

const ROUND_MIN: Duration = Duration::from_millis(500);
const SURPRISES_MAX: usize = 10;
