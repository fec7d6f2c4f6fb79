//! Small random programs: a few clients at the same time, with a few keys on different shards.

mod pipelines;
mod sessions;

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use fastrand::Rng;
use weft_redis::slot::{SLOT_COUNT, Slot};

use super::commands::{Command, Filler, Keys, Menu, each};
use super::templates::{COPIES, GROWTH, KEYLESS, KEYS, PLAIN_WRITES, QUEUES, SCRIPTS, SKETCHES, TYPES};
use crate::swarm::world::Feature::*;
use crate::swarm::world::{Feature, World};
pub(super) use pipelines::Piped;
pub(super) use sessions::{Sample, Session, shared_keys};

/// A random program of several clients.
#[derive(Default)]
pub(super) struct Program {
    pub(super) keys: Vec<Vec<u8>>,
    pub(super) resp3: bool,
    /// These give some keys a value before the clients begin.
    pub(super) furniture: Vec<Command>,
    /// Each client's weft, and its turns.
    pub(super) clients: Vec<(usize, Vec<Turn>)>,
    /// What observers read while the clients work.
    pub(super) looks: Vec<Turn>,
}

/// What a client does before it waits for all replies.
#[derive(Clone)]
pub(super) enum Turn {
    Think(Duration),
    /// Separate commands in one write, mostly one.
    Plain(Vec<Command>),
    /// MULTI, these commands, and EXEC unless it is the last of them.
    Transaction(Vec<Command>),
    /// Requests of any kind, and how many commands go in one write.
    Pipeline(Vec<Piped>, usize),
    /// WATCH of these keys. A transaction follows later.
    Watch(Keys),
    /// A point between WATCH and EXEC at which an event may happen. Then a guest may send a command through this weft.
    Interlude(Option<(usize, Command)>),
    /// KEYS, or SCAN with this COUNT to its end.
    List(Option<usize>),
    Count,
}

impl Program {
    /// Draws a program with keys that no other has. In a crowd, all clients but two do the same.
    pub(super) fn draw(world: &World, menu: &Menu, is_crowd: bool, mut rng: Rng) -> Self {
        let count = if world.has(ManyKeys) && !is_crowd && rng.u8(..3) == 0 { rng.usize(70..120) } else { rng.usize(3..6) };
        let keys = names(world, count, world.has(SharedSlots), &mut rng);
        let crowd = if is_crowd { rng.usize(8..=38) } else { 0 };
        let many = if world.has(LargeValues) && rng.u8(..4) == 0 { 200 } else { crowd.max(3) };
        let filler = Filler { world, rng: rng.fork(), keys: count, many, wait: if is_crowd { 400 } else { 60 }, made: 0 };
        let mut author = Author::new(menu, filler);
        let furniture = author.furniture();
        let (own, turns) = if is_crowd { (2, rng.usize(3..7)) } else { (rng.usize(2..5), rng.usize(3..8)) };
        let mut clients = vec![Vec::new(); own];
        if is_crowd {
            clients.iter_mut().for_each(|turns| turns.push(Turn::Think(Duration::from_millis(rng.u64(..80)))));
        }
        // Clients that think between their turns are still at work when an event has happened.
        let think = rng.choice([0, 0, 3, 15]).unwrap();
        for _ in 0..turns {
            for turns in &mut clients {
                turns.extend(author.turn());
                turns.push(Turn::Think(Duration::from_millis(rng.u64(..=think))));
            }
        }
        clients.extend(vec![author.turns_of_crowd(); crowd]);
        let only = rng.bool().then(|| rng.usize(..world.wefts())).filter(|_| is_crowd);
        let clients = clients.into_iter().map(|turns| (only.unwrap_or_else(|| rng.usize(..world.wefts())), turns)).collect();
        Self { keys, resp3: world.has(Resp3) && rng.bool(), furniture, clients, looks: Vec::new() }
    }
}

/// The shard that has `key` at the start of `world`.
pub(super) fn shard_of(key: &[u8], world: &World) -> usize {
    let border = |index| index * usize::from(SLOT_COUNT) / world.shards();
    (0..world.shards()).rfind(|index| border(*index) <= Slot::of(key).index()).expect("the first shard has slot 0")
}

/// New names for keys, mostly on one shard after the other.
fn names(world: &World, count: usize, has_tag: bool, rng: &mut Rng) -> Vec<Vec<u8>> {
    const ODD: [&[u8]; 6] = [b"", b"\r\n", b"\0", b"\xff ", b"{}", b"}*"];
    static PROGRAMS: AtomicU64 = AtomicU64::new(0);
    let (program, is_dealt) = (PROGRAMS.fetch_add(1, Ordering::Relaxed), rng.u8(..3) > 0);
    let name = |index: usize| {
        let shard = if is_dealt { index } else { rng.usize(..) } % world.shards();
        let odd = rng.choice(ODD).filter(|_| world.has(OddBytes)).unwrap_or_default();
        let tag = if has_tag && rng.bool() { format!("{{p{program}}}") } else { String::new() };
        let mut names = (0..u32::MAX).map(|number| [format!("{tag}k{index}.{program}.{number}").as_bytes(), odd].concat());
        names.find(|name| !tag.is_empty() || shard_of(name, world) == shard).expect("some name is there")
    };
    (0..count).map(name).collect()
}

/// Draws the turns of one program.
struct Author<'a> {
    menu: &'a Menu,
    filler: Filler<'a>,
    /// The templates of each topic. The first is the type of most keys.
    topics: Vec<Vec<&'static str>>,
}

/// Where a command stands.
#[derive(Clone, Copy, PartialEq)]
enum Place {
    Alone,
    InTransaction,
    InScript,
}

impl<'a> Author<'a> {
    /// Draws the topics: one or two types of values, and some commands that work on any type.
    fn new(menu: &'a Menu, mut filler: Filler<'a>) -> Self {
        let (world, rng) = (filler.world, &mut filler.rng);
        let mut first: Vec<_> = TYPES.into_iter().filter(|topic| menu.of(*topic).iter().any(|one| menu.is_refusable(one))).collect();
        if first.is_empty() || rng.bool() {
            first = if world.has(Blocking) && rng.bool() { QUEUES.into() } else { TYPES.into() };
        }
        if world.has(Eager) && rng.bool() {
            // Most optimizations concern plain writes.
            first = vec![PLAIN_WRITES];
        }
        let mut topics = vec![rng.choice(first).unwrap(); 2];
        // Commands for strings would show the count that PFCOUNT may store in a value.
        topics.extend(rng.choice(TYPES).filter(|second| rng.u8(..3) == 0 && ![topics[0], *second].contains(&SKETCHES)));
        let others = [(KEYS, true), (COPIES, true), (SCRIPTS, world.has(Scripts)), (KEYLESS, world.has(Keyless))];
        topics.extend(others.into_iter().filter(|(_, is_offered)| rng.u8(..5) < 2 && *is_offered).map(|(topic, _)| topic));
        Self { menu, filler, topics: topics.into_iter().map(|topic| menu.of(topic)).collect() }
    }

    /// Gives no key a value, or some, or all. Some of these get a time to live.
    fn furniture(&mut self) -> Vec<Command> {
        let (mut commands, quarters) = (Vec::new(), self.filler.rng.choice([0, 0, 2, 4]).unwrap());
        let is_rich = self.filler.world.has(Excerpts) && self.filler.keys < 10;
        for key in 0..self.filler.keys {
            if self.filler.rng.u8(..4) < if is_rich { 3 } else { quarters } {
                commands.push(self.filler.fill(self.topics[0][0], 1 << key));
                let growth = GROWTH.iter().filter(|(first, _)| is_rich && self.topics[0][0].starts_with(first));
                commands.extend(growth.flat_map(|(_, more)| more.split(';')).map(|template| self.filler.fill(template, 1 << key)));
                let expiry = if self.sometimes(ShortLives, 70) { "PEXPIRE K S" } else { "EXPIRE K T" };
                commands.extend((expiry.ends_with('S') || self.filler.rng.u8(..4) == 0).then(|| self.filler.fill(expiry, 1 << key)));
            }
        }
        commands
    }

    /// A client's next turns: mostly one, or WATCH, reads and a transaction.
    fn turn(&mut self) -> Vec<Turn> {
        if self.sometimes(Watches, 25) {
            return self.watched();
        }
        vec![match () {
            () if self.sometimes(Keyspace, 10) => {
                self.filler.rng.choice([Turn::List(None), Turn::List(Some(5)), Turn::List(Some(30)), Turn::Count]).unwrap()
            }
            () if self.sometimes(Transactions, 30) => self.transaction(0),
            () if self.sometimes(Pipelines, 25) => {
                Turn::Plain((0..self.filler.rng.usize(2..5)).map(|_| self.command(Place::Alone, 0)).collect())
            }
            () => Turn::Plain(vec![self.command(Place::Alone, 0)]),
        }]
    }

    /// What all clients of a crowd do. Workers mostly wait for something.
    fn turns_of_crowd(&mut self) -> Vec<Turn> {
        let waiting: Vec<_> = self.topics[0].iter().copied().filter(|one| one.split(' ').any(|word| word == "W" || word == "M")).collect();
        match self.filler.rng.choice(waiting) {
            Some(template) if self.filler.rng.u8(..4) > 0 => vec![Turn::Plain(vec![self.filler.fill(template, 0)])],
            _ => self.turn(),
        }
    }

    fn watched(&mut self) -> Vec<Turn> {
        let (mut turns, mut watched) = (Vec::new(), 0);
        for _ in 0..self.filler.rng.choice([1, 1, 1, 2]).unwrap() {
            let template = self.filler.rng.choice(["WATCH K", "WATCH K K", "WATCH K K", "WATCH K*"]).unwrap();
            let keys = self.filler.fill(template, 0).keys();
            watched |= keys;
            turns.push(Turn::Watch(keys));
        }
        if self.sometimes(ShortLives, 60) {
            // The key's time is meant to end near the EXEC.
            let key = self.filler.fill("WATCH K", watched).keys();
            turns.insert(0, Turn::Plain(vec![self.filler.fill(self.topics[0][0], key), self.filler.fill("PEXPIRE K S", key)]));
        }
        if self.filler.rng.bool() {
            turns.push(Turn::Plain(vec![self.command(Place::Alone, watched)]));
        }
        if self.filler.rng.u8(..15) == 0 {
            turns.push(Turn::Think(Duration::from_millis(self.filler.rng.u64(150..400))));
        }
        let (weft_index, write) = (self.filler.rng.usize(..self.filler.world.wefts()), self.filler.fill(self.topics[0][0], watched));
        turns.push(Turn::Interlude(self.filler.rng.bool().then_some((weft_index, write))));
        // Most transactions write what they have watched.
        let favoured = if self.filler.rng.u8(..3) > 0 { watched } else { 0 };
        turns.push(self.transaction(favoured));
        turns
    }

    fn transaction(&mut self, favoured: Keys) -> Turn {
        let count = self.filler.rng.choice([1, 2, 2, 3, 3, 4]).unwrap();
        if self.topics[0][0].starts_with("SET ") && self.filler.rng.u8(..3) == 0 {
            // A transaction of plain SETs has ways of its own. This one writes all that it has watched.
            let sets = each(favoured).chain(0..count.min(self.filler.keys)).take(count.max(favoured.count_ones() as usize));
            let sets = sets.map(|key| self.filler.fill("SET K V", 1 << key)).collect();
            return Turn::Transaction(self.with_conditions(sets));
        }
        let command = |_| {
            let favoured = if self.filler.rng.u8(..3) > 0 { favoured } else { 0 };
            self.command(Place::InTransaction, favoured)
        };
        let commands = (0..count).map(command).collect();
        Turn::Transaction(self.with_conditions(commands))
    }

    /// Sometimes ends `commands` with an EXEC that has conditions, on their own keys or on any.
    fn with_conditions(&mut self, mut commands: Vec<Command>) -> Vec<Command> {
        const TESTS: [&str; 8] = ["NX K", "NX K", "XX K", "XX K", "XX K NX K", "IFEQ K V", "IFNE K V", "IFNE K V XX K"];
        if self.filler.world.has(Conditions) && self.filler.rng.bool() {
            let (tests, favoured) = (self.filler.rng.choice(TESTS).unwrap(), if self.filler.rng.bool() { commands[0].keys() } else { 0 });
            commands.push(self.filler.fill(&format!("EXEC {tests}"), favoured));
        }
        commands
    }

    fn command(&mut self, place: Place, favoured: Keys) -> Command {
        let world = self.filler.world;
        // Redis 7.0 lets a key expire between two scripts of one transaction.
        let may_be_script = place == Place::Alone || place == Place::InTransaction && !world.has(ShortLives);
        if may_be_script && self.sometimes(Scripts, 20) {
            let inner = (0..self.filler.rng.usize(1..4)).map(|_| self.command(Place::InScript, favoured)).collect();
            // In a transaction, such a script may fail alone (`docs/reference/scripts.md`). Only its reply tells, which must arrive.
            let may_hide = place == Place::Alone || world.is_calm();
            let declared = if may_hide && self.filler.rng.u8(..3) == 0 { self.filler.rng.u128(..) } else { Keys::MAX };
            return Command::script(inner, declared, &mut self.filler.rng);
        }
        loop {
            let topic = &self.topics[self.filler.rng.usize(..self.topics.len())];
            let refusable: Vec<_> = topic.iter().filter(|template| self.menu.is_refusable(template)).collect();
            let favourite = self.filler.rng.choice(refusable).filter(|_| self.filler.rng.u8(..8) == 0);
            let template = *favourite.or_else(|| self.filler.rng.choice(topic)).expect("a topic has commands");
            let command = self.filler.fill(template, favoured);
            let fits = match place {
                Place::Alone => true,
                Place::InTransaction => (command.keys() != 0 || command.name() == "ECHO") && (may_be_script || !command.is_script()),
                Place::InScript => {
                    let is_special = command.is_script() || command.wait().is_some() || template.contains(" * ") || template.contains('%');
                    // The nodes of a cluster refuse that in a script.
                    let is_special = is_special || world.may_use_cluster() && template.contains(" GET #");
                    command.keys() != 0 && !is_special && !self.menu.is_refusable(template)
                }
            };
            if fits {
                return command;
            }
        }
    }

    /// Whether a `feature` of the world shows now. It does in so many cases of a hundred.
    fn sometimes(&mut self, feature: Feature, percent: u8) -> bool {
        self.filler.rng.u8(..100) < percent && self.filler.world.has(feature)
    }
}
