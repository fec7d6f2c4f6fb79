//! Requests whose replies do not depend on timing or on other clients, so that [two runs](crate::swarm::orders::equivalence) must agree.
//!
//! A session has its own keys and its own channel. To the keys that it shares with other sessions, it only adds new members.

mod samples;

use fastrand::Rng;

use super::{Author, Piped, Place, names};
use crate::swarm::orders::commands::{Command, Filler, Keys, Menu, Word};
use crate::swarm::world::World;
pub(in crate::swarm::orders) use samples::Sample;

/// What one client sends.
pub(in crate::swarm::orders) struct Session {
    /// Its own keys, the shared sets, and then the sets of times. The first key also names its channel.
    pub(in crate::swarm::orders) keys: Vec<Vec<u8>>,
    pub(in crate::swarm::orders) resp3: bool,
    pub(in crate::swarm::orders) is_restricted: bool,
    pub(in crate::swarm::orders) requests: Vec<Piped>,
}

/// New names for the keys that the sessions of a round share.
pub(in crate::swarm::orders) fn shared_keys(world: &World, rng: &mut Rng) -> Vec<Vec<u8>> {
    names(world, 2 * SHARED, false, rng)
}

impl Session {
    /// Draws `count` sessions of `length` requests. All have the same few ingredients, because only similar requests form batches.
    /// `turn` chooses one of these, so that each gets its share whatever the seed.
    pub(in crate::swarm::orders) fn draw(
        world: &World,
        shared: &[Vec<u8>],
        count: usize,
        length: usize,
        turn: usize,
        rng: &mut Rng,
    ) -> Vec<Self> {
        let menu = Menu::new(world, [].into());
        let variety = rng.choice([0, 0, 1, 2, INGREDIENTS.len()]).unwrap();
        let mut ingredients = rng.choose_multiple(INGREDIENTS, variety);
        ingredients.push(INGREDIENTS[turn % INGREDIENTS.len()]);
        let transaction_percent = rng.choice([0, 30, 70]).unwrap();
        let mut sessions = Vec::new();
        for number in 0..count {
            let author = Author::new(&menu, Filler { world, rng: rng.fork(), keys: OWN, many: 3, wait: 0, made: 0 });
            let mut writer = Writer { author, ingredients: &ingredients, rng: rng.fork(), number };
            let mut requests = Vec::from_iter(writer.author.furniture().into_iter().map(Piped::One));
            requests.extend((0..length).map(|_| writer.request(transaction_percent)));
            let keys = [&names(world, OWN, rng.bool(), rng), shared].concat();
            sessions.push(Self { keys, resp3: rng.u8(..3) == 0, is_restricted: rng.u8(..4) == 0, requests });
        }
        sessions
    }

    /// The keys whose values are the same after each run.
    pub(in crate::swarm::orders) fn comparable_keys(&self) -> &[Vec<u8>] {
        &self.keys[..OWN + SHARED]
    }
}

/// A kind of command. Each can stand alone or in a transaction.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Ingredient {
    /// Any command or script of the swarm's templates.
    Template,
    Read,
    ReadAcrossShards,
    SharedWrite,
    /// A write across shards for whose keys all sessions compete.
    ContendedWrite,
    Keyless,
    Message,
    ScriptWithMessage,
    /// A script that logs its call by the microsecond, as rate limiters do. It answers 0 if another call has read the same time.
    ScriptWithTime,
    FailingScript,
}

struct Writer<'a> {
    author: Author<'a>,
    ingredients: &'a [Ingredient],
    rng: Rng,
    number: usize,
}

impl Writer<'_> {
    fn request(&mut self, transaction_percent: u8) -> Piped {
        if self.rng.u8(..100) >= transaction_percent {
            let ingredient = self.ingredient();
            return Piped::One(self.command(ingredient, Place::Alone));
        }
        let mut ingredients = Vec::new();
        for _ in 0..self.rng.usize(1..=4) {
            let ingredient = self.ingredient();
            // Whether the clock runs within a transaction depends on the server.
            if ingredient != Ingredient::ScriptWithTime || !ingredients.contains(&ingredient) {
                ingredients.push(ingredient);
            }
        }
        let commands = ingredients.into_iter().map(|ingredient| self.command(ingredient, Place::InTransaction)).collect();
        Piped::Transaction(self.author.with_conditions(commands))
    }

    fn ingredient(&mut self) -> Ingredient {
        *self.rng.choice(self.ingredients).unwrap()
    }

    fn command(&mut self, ingredient: Ingredient, place: Place) -> Command {
        let shared = OWN + self.rng.usize(..SHARED);
        match ingredient {
            Ingredient::Template => std::iter::repeat_with(|| self.author.command(place, 0)).find(is_repeatable).unwrap(),
            Ingredient::Read => self.fill("TYPE K"),
            Ingredient::ReadAcrossShards => self.fill("EXISTS K*"),
            Ingredient::SharedWrite => Command::of(&format!("SADD _{shared} {}-{}", self.number, self.rng.u64(..))),
            Ingredient::ContendedWrite => self.fill("MSET K V a 1 b 1 c 1"),
            Ingredient::Keyless => self.fill("ECHO V"),
            Ingredient::Message => self.message(),
            Ingredient::ScriptWithMessage => Command::legible_script(vec![self.fill("DEL K"), self.message()], Keys::MAX),
            Ingredient::ScriptWithTime => Command::of(&format!("EVAL {LOG_TIME} 1 _{}", shared + SHARED)),
            Ingredient::FailingScript => self.fill(&format!("EVAL {FAIL} 1 K V")),
        }
    }

    fn message(&mut self) -> Command {
        let mut command = self.fill("PUBLISH channel I");
        command.words[1] = Word::Name(0);
        command
    }

    fn fill(&mut self, template: &str) -> Command {
        self.author.filler.fill(template, 0)
    }
}

/// Whether the manual promises one result for `command`. A server takes the ID `*` from its clock. Undeclared keys have no order with
/// `pipeline_order: none`, and may fail their script inside a transaction.
fn is_repeatable(command: &Command) -> bool {
    !command.words.contains(&"*".into()) && !command.hides_keys()
}

/// Templates come several times, because they are the most varied.
const INGREDIENTS: [Ingredient; 12] = [
    Ingredient::Template,
    Ingredient::Read,
    Ingredient::ReadAcrossShards,
    Ingredient::SharedWrite,
    Ingredient::ContendedWrite,
    Ingredient::Keyless,
    Ingredient::Message,
    Ingredient::ScriptWithMessage,
    Ingredient::ScriptWithTime,
    Ingredient::FailingScript,
    Ingredient::Template,
    Ingredient::Template,
];

const OWN: usize = 6;
const SHARED: usize = 2;

const LOG_TIME: &str = "return(redis.call('SADD',KEYS[1],table.concat(redis.call('TIME'),':')))";
const FAIL: &str = "redis.call('SET',KEYS[1],ARGV[1])return(redis.call('LPOP',KEYS[1]))";
