//! Programs whose clients keep many requests of every kind in flight, while observers read the keys through another weft.
//!
//! Half of them use the world's topics. The others are *ledgers*: three strings and three lists, to which each write adds a new value. So
//! each read shows which writes have happened.

use fastrand::Rng;

use super::{Author, Place, Program, Turn, names};
use crate::swarm::orders::commands::{Command, Filler, GENERIC, Keys, Menu, Word, each};
use crate::swarm::world::Feature::{OrderNone, Watches};
use crate::swarm::world::World;

/// One request of a pipeline.
#[derive(Clone)]
pub(in crate::swarm::orders) enum Piped {
    One(Command),
    Transaction(Vec<Command>),
}

impl Program {
    /// Only the first client has dozens of requests in flight, since the search grows with the product of the lengths.
    pub(in crate::swarm::orders) fn of_pipelines(world: &World, menu: &Menu, mut rng: Rng) -> Self {
        let keys = names(world, KEYS, rng.bool(), &mut rng);
        let tagged = (0..KEYS).filter(|key| keys[*key].starts_with(b"{")).fold(0, |keys, key| keys | 1 << key);
        let author = Author::new(menu, Filler { world, rng: rng.fork(), keys: KEYS, many: 3, wait: 20, made: 0 });
        let mut piper = Piper { author, rng: rng.fork(), is_ledger: rng.bool(), is_legible: rng.bool(), tagged, edition: rng.u32(..) };
        let furniture = if piper.is_ledger { Vec::new() } else { piper.author.furniture() };
        let (weft_index, others) = (rng.usize(..world.wefts()), rng.usize(..3));
        let mut clients = vec![(weft_index, (0..2).flat_map(|_| piper.turns([48, 32, 16][others])).collect())];
        clients.extend((0..others).map(|_| (rng.usize(..world.wefts()), (0..3).flat_map(|_| piper.turns(8 / others)).collect())));
        Self { keys, resp3: rng.bool(), furniture, clients, looks: (0..LOOKS).map(|_| piper.look()).collect() }
    }
}

struct Piper<'a> {
    author: Author<'a>,
    rng: Rng,
    is_ledger: bool,
    /// weft can tell the keys of each script from its text, and so may lock them for a group.
    is_legible: bool,
    /// The keys that share a hash tag.
    tagged: Keys,
    /// It makes the program's scripts new to weft, which remembers those that have needed an undeclared key.
    edition: u32,
}

#[derive(Clone, Copy)]
enum Form {
    Command(Reach),
    Transaction(Reach),
    Script(Reach),
    /// A script that declares one key, and sometimes uses any other.
    Straying,
    /// A script that no server has.
    Missing,
    Message,
}

/// The keys that a request may use.
#[derive(Clone, Copy, PartialEq)]
enum Reach {
    Key,
    Tag,
    Any,
}

impl Piper<'_> {
    /// A pipeline of up to `most` requests, sometimes after WATCH. It has a few forms, or many.
    fn turns(&mut self, most: usize) -> Vec<Turn> {
        let count = self.rng.choice([1, 2, 3, 5, FORMS.len()]).unwrap();
        let mut forms = self.rng.choose_multiple(FORMS, count);
        forms.extend(vec![Form::Command(Reach::Key); self.rng.usize(..3)]);
        let length = self.rng.usize(2..=most);
        let request = |_| {
            let form = forms[self.rng.usize(..forms.len())];
            self.request(form)
        };
        let (mut requests, mut turns): (Vec<Piped>, _) = ((0..length).map(request).collect(), Vec::new());
        if self.author.sometimes(Watches, 15) {
            turns = vec![Turn::Watch(self.keys(Reach::Key)), Turn::Interlude(None)];
            requests.insert(self.rng.usize(..length), self.request(Form::Transaction(Reach::Any)));
        }
        turns.push(Turn::Pipeline(requests, if self.rng.bool() { usize::MAX } else { self.rng.usize(1..=length) }));
        turns
    }

    fn request(&mut self, form: Form) -> Piped {
        let mut command = match form {
            Form::Command(reach) => self.commands(Place::Alone, reach, 1).remove(0),
            Form::Transaction(reach) => {
                let commands = self.commands(Place::InTransaction, reach, 3);
                return Piped::Transaction(self.author.with_conditions(commands));
            }
            Form::Script(reach) => {
                let hides = reach == Reach::Tag && self.rng.bool();
                self.script(reach, hides)
            }
            Form::Straying if self.is_ledger && self.rng.bool() => self.with_second("EVAL _ 1 K K I", STRAYING.into()),
            Form::Straying => {
                let reach = if self.rng.u8(..4) == 0 { Reach::Any } else { Reach::Key };
                self.script(reach, true)
            }
            Form::Missing => self.with_second("EVALSHA _ 1 K", "0".repeat(40).as_str().into()),
            Form::Message => self.with_second("PUBLISH _ I", Word::Name(0)),
        };
        if [GENERIC, STRAYING].contains(&command.word(1)) {
            command.words[1] = format!("{} -- {}", command.word(1), self.edition).as_str().into();
        }
        Piped::One(command)
    }

    fn with_second(&mut self, template: &str, word: Word) -> Command {
        let mut command = self.author.filler.fill(template, ALL & !STRINGS);
        command.words[1] = word;
        command
    }

    /// One that `hides` keys declares only its first.
    fn script(&mut self, reach: Reach, hides: bool) -> Command {
        let inner = self.commands(Place::InScript, reach, 3);
        let declared = inner[0].key_list().next().filter(|_| hides).map_or(ALL, |key| 1 << key);
        if self.is_legible { Command::legible_script(inner, declared) } else { Command::script(inner, declared, &mut self.rng) }
    }

    fn commands(&mut self, place: Place, reach: Reach, most: usize) -> Vec<Command> {
        let (keys, count) = (self.keys(reach), self.rng.usize(1..=most));
        // The client reads no reply before it has sent all, so a pipeline must fit in the sockets' buffers.
        let is_large = |word: &Word| matches!(word, Word::Text(text) if text.len() > 20_000);
        let drawn = std::iter::repeat_with(|| if self.is_ledger { self.entry(place, keys) } else { self.author.command(place, keys) });
        drawn.filter(|command| command.keys() & !keys == 0 && !command.words.iter().any(is_large)).take(count).collect()
    }

    /// A command of a ledger, which prefers `keys`.
    fn entry(&mut self, place: Place, keys: Keys) -> Command {
        let key = self.rng.choice(Vec::from_iter(each(keys))).expect("there is a key");
        let (kin, templates) = if STRINGS & 1 << key != 0 { (STRINGS, OF_STRINGS) } else { (!STRINGS, OF_LISTS) };
        let fit = templates.split("; ").filter(|template| place != Place::InScript || !self.author.menu.is_refusable(template));
        let template = self.rng.choice(Vec::from_iter(fit)).expect("some command is allowed");
        self.author.filler.fill(template, keys & kin)
    }

    fn keys(&mut self, reach: Reach) -> Keys {
        match reach {
            Reach::Any => ALL,
            Reach::Tag if self.tagged != 0 => self.tagged,
            Reach::Key | Reach::Tag => 1 << self.rng.usize(..KEYS),
        }
    }

    /// An observer's read of whole values: of one key, of some in a pipeline, or a snapshot.
    fn look(&mut self) -> Turn {
        let read = |key: usize| {
            let write = match self.is_ledger {
                true if STRINGS & 1 << key != 0 => OF_STRINGS,
                true => OF_LISTS,
                false => self.author.topics[0][0],
            };
            let template = READS.iter().find(|(name, _)| write.starts_with(name)).map_or("EXISTS K", |(_, read)| read);
            self.author.filler.fill(template, 1 << key)
        };
        let mut reads: Vec<Command> = (0..KEYS).map(read).collect();
        self.rng.shuffle(&mut reads);
        // Where each key goes its own way, a snapshot of all makes the search try each combination of their states.
        let widest = if self.author.filler.world.has(OrderNone) { 2 } else { KEYS };
        match self.rng.choice([Some(1), Some(3), None]).unwrap() {
            Some(count) => Turn::Plain(reads[..count].to_vec()),
            None => Turn::Transaction(reads[..widest].to_vec()),
        }
    }
}

const KEYS: usize = 6;
const ALL: Keys = (1 << KEYS) - 1;
const LOOKS: usize = 20;

#[rustfmt::skip]
const FORMS: [Form; 13] = [
    Form::Command(Reach::Key), Form::Command(Reach::Tag), Form::Command(Reach::Any), Form::Transaction(Reach::Key),
    Form::Transaction(Reach::Tag), Form::Transaction(Reach::Any), Form::Script(Reach::Key), Form::Script(Reach::Tag),
    Form::Script(Reach::Any), Form::Straying, Form::Missing, Form::Message, Form::Message,
];

/// The strings of a ledger, and its commands. DECR and LSET mostly fail, which ends a script after its earlier writes.
const STRINGS: Keys = 0b111;
const OF_STRINGS: &str = "SET K I; SET K I GET; APPEND K I; APPEND K I; GET K; GET K; DECR K; MGET K K K; MGET K K; MSET K I K I; DEL K K";
const OF_LISTS: &str = "RPUSH K I; RPUSH K I; LPUSH K I; LPOP K; LRANGE K 0 -1; LSET K 9 I; LMOVE K K LEFT RIGHT; EXISTS K K";

/// The data decide whether it uses the key that it does not declare.
const STRAYING: &str =
    "local n = redis.call('RPUSH', KEYS[1], ARGV[2]) if n % 3 == 0 then redis.call('RPUSH', ARGV[1], ARGV[2]) end return n";

/// The read that shows all of a value, by the first command of its topic.
const READS: [(&str, &str); 6] = [
    ("SET ", "GET K"),
    ("RPUSH ", "LRANGE K 0 -1"),
    ("HSET ", "HGETALL K"),
    ("SADD ", "SMEMBERS K"),
    ("ZADD ", "ZRANGE K 0 -1 WITHSCORES"),
    ("XADD ", "XRANGE K - +"),
];
