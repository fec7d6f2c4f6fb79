//! Requests sorted by their kind, so that [two builds](crate::swarm::orders::release) can be compared kind by kind.

use std::collections::BTreeSet;

use fastrand::Rng;

use super::{INGREDIENTS, OWN, SHARED, Writer};
use crate::swarm::orders::commands::{Command, Filler, Keys, Menu};
use crate::swarm::orders::program::{Author, Piped, Place};
use crate::swarm::orders::templates::{COPIES, GROWTH, KEYS, PLAIN_WRITES, SCRIPTS, TYPES, Topic};
use crate::swarm::world::World;

/// Some requests of one kind.
pub(in crate::swarm::orders) struct Sample {
    pub(in crate::swarm::orders) kind: String,
    /// The commands that give the keys their values first.
    pub(in crate::swarm::orders) setup: Vec<Command>,
    pub(in crate::swarm::orders) requests: Vec<Piped>,
}

impl Sample {
    /// How many keys a sample needs.
    pub(in crate::swarm::orders) const KEYS: usize = OWN + 2 * SHARED;

    /// Draws `length` requests of each kind: of each template alone, of each topic in transactions and in scripts, and of each ingredient
    /// of a session alone and in transactions. The values grow with `length` too.
    pub(in crate::swarm::orders) fn draw_all(world: &World, length: usize, rng: &mut Rng) -> Vec<Self> {
        let menu = Menu::new(world, [].into());
        let mut new_author = || Author::new(&menu, Filler { world, rng: rng.fork(), keys: OWN, many: 3 * length, wait: WAIT_MS, made: 0 });
        let mut samples = Vec::new();
        for topic in TYPES {
            samples.extend(of_topic(new_author(), topic, topic, length));
        }
        for topic in [KEYS, COPIES, SCRIPTS] {
            samples.extend(of_topic(new_author(), topic, PLAIN_WRITES, length));
        }
        for ingredient in INGREDIENTS {
            let mut author = new_author();
            author.topics = vec![menu.of(PLAIN_WRITES)];
            let mut writer = Writer { rng: author.filler.rng.fork(), author, ingredients: &[ingredient], number: 0 };
            for (place, transaction_percent) in [("alone", 0), ("in MULTI", 100)] {
                let requests = Vec::from_iter((0..length).map(|_| writer.request(transaction_percent)));
                samples.push(Self { kind: format!("{ingredient:?} {place}"), setup: Vec::new(), requests });
            }
        }
        let mut seen = BTreeSet::new();
        samples.retain(|sample| seen.insert(sample.kind.clone()));
        samples
    }
}

/// The samples of `topic`, on keys of the type `values`.
fn of_topic(mut author: Author<'_>, topic: Topic, values: Topic, length: usize) -> Vec<Sample> {
    let setup = fill_keys(&mut author, values, length);
    let mut templates = author.menu.of(topic);
    // A read of a stream may find nothing and block. What that costs depends on time.
    templates.retain(|template| !template.contains(" BLOCK "));
    let mut samples = Vec::new();
    for template in &templates {
        let requests = Vec::from_iter((0..length).map(|_| Piped::One(author.filler.fill(template, 0))));
        samples.push(Sample { kind: (*template).to_owned(), setup: setup.clone(), requests });
    }
    if topic == SCRIPTS {
        return samples;
    }

    let first = templates[0];
    author.topics = vec![templates];
    for (name, wrap) in WRAPPERS {
        let mut requests = Vec::new();
        for _ in 0..length {
            let commands = Vec::from_iter((0..3).map(|_| author.command(Place::InScript, 0)));
            requests.push(wrap(commands, &mut author.filler.rng));
        }
        samples.push(Sample { kind: format!("{name} on the topic of {first}"), setup: setup.clone(), requests });
    }
    samples
}

/// Commands that give each key a value of the type `values`, with enough elements for `length` pops.
fn fill_keys(author: &mut Author<'_>, values: Topic, length: usize) -> Vec<Command> {
    let first = author.menu.of(values)[0];
    let mut templates = vec![first; length];
    for (_, growth) in GROWTH.iter().filter(|(start, _)| first.starts_with(start)) {
        templates.extend(growth.split(';'));
    }
    let mut commands = Vec::new();
    for key in 0..OWN {
        commands.extend(templates.iter().map(|template| author.filler.fill(template, 1 << key)));
    }
    commands
}

/// Makes one request of several commands.
type Wrapper = fn(Vec<Command>, &mut Rng) -> Piped;

const WRAPPERS: [(&str, Wrapper); 4] = [
    ("MULTI", |commands, _| Piped::Transaction(commands)),
    ("literal script", |commands, _| Piped::One(Command::legible_script(commands, Keys::MAX))),
    ("any script", |commands, rng| Piped::One(Command::script(commands, Keys::MAX, rng))),
    ("undeclared keys", |commands, rng| Piped::One(Command::script(commands, 0, rng))),
];

/// The time-out of blocking commands. They always find an element.
const WAIT_MS: u64 = 60_000;
