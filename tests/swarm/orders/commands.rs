//! Commands, and how they are drawn from the [templates](super::templates).
//!
//! A reply depends only on the order of the commands and of the expiries, or [`normal`](super::normal) removes what does not.

use std::collections::BTreeSet;

use fastrand::Rng;

use super::templates::{TEXTS, Topic};
use crate::swarm::world::Feature::*;
use crate::swarm::world::World;

/// A set of a program's keys, as bits.
pub(super) type Keys = u128;

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Command {
    pub(super) words: Vec<Word>,
    /// If it is a script that is made of commands, these.
    pub(super) inner: Vec<Command>,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Word {
    Text(Vec<u8>),
    /// The program's key with this index.
    Key(usize),
    /// The name of that key, as a value.
    Name(usize),
    /// A pattern that may lead to any of these keys.
    Pattern(Keys),
    /// A time to live that ends during the program, in milliseconds.
    Life(u64),
    /// The time-out of a blocking command in milliseconds, and whether the command takes it in seconds.
    Wait(u64, bool),
}

impl Command {
    /// The command of these words. `0` to `9` after an underscore is a key: `GET _0`.
    pub(super) fn of(text: &str) -> Self {
        let word = |word: &str| word.strip_prefix('_').map_or_else(|| word.into(), |index| Word::Key(index.parse().expect("an index")));
        Self { words: text.split(' ').map(word).collect(), inner: Vec::new() }
    }

    /// The word at `place`, if it is text; otherwise nothing.
    pub(super) fn word(&self, place: usize) -> &str {
        if let Some(Word::Text(text)) = self.words.get(place) { str::from_utf8(text).unwrap_or_default() } else { "" }
    }

    pub(super) fn name(&self) -> &str {
        self.word(0)
    }

    pub(super) fn is_script(&self) -> bool {
        self.name().starts_with("EVAL") || self.name().starts_with("FCALL")
    }

    /// Whether it is a script that does not declare all of its keys.
    pub(super) fn hides_keys(&self) -> bool {
        self.hidden_keys() > 0
    }

    /// How many keys it uses as a script without declaring them.
    pub(super) fn hidden_keys(&self) -> u32 {
        self.word(2).parse().ok().filter(|_| self.is_script()).map_or(0, |declared| self.keys().count_ones().saturating_sub(declared))
    }

    /// Its keys, in their order.
    pub(super) fn key_list(&self) -> impl Iterator<Item = usize> {
        self.words.iter().filter_map(|word| if let Word::Key(index) = word { Some(*index) } else { None })
    }

    pub(super) fn keys(&self) -> Keys {
        self.words.iter().fold(self.named_keys(), |keys, word| if let Word::Pattern(more) = word { keys | more } else { keys })
    }

    fn named_keys(&self) -> Keys {
        self.key_list().fold(0, |keys, index| keys | 1 << index)
    }

    /// The keys that it may write.
    pub(super) fn writes(&self) -> Keys {
        let is_write = match self.name() {
            _ if !self.inner.is_empty() => return self.inner.iter().fold(0, |keys, command| keys | command.writes()),
            // PFCOUNT stores its result in the value.
            "EVAL" | "XGROUP" | "PFCOUNT" => true,
            name => weft_redis::command::named(name.as_bytes()).is_some_and(|spec| spec.is_write()),
        };
        if is_write { self.named_keys() } else { 0 }
    }

    /// It and the commands in it.
    pub(super) fn all(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(&self.inner)
    }

    /// Its time-out in milliseconds, if it blocks.
    pub(super) fn wait(&self) -> Option<u64> {
        self.words.iter().find_map(|word| if let Word::Wait(time, _) = word { Some(*time) } else { None })
    }

    /// Its arguments with the names of `keys`. `life` gives the number that stands for a short time to live.
    pub(super) fn spelt(&self, keys: &[Vec<u8>], mut life: impl FnMut(u64) -> u64) -> Vec<Vec<u8>> {
        let word = |word: &Word| match word {
            Word::Text(text) => text.clone(),
            Word::Key(index) | Word::Name(index) => keys[*index].clone(),
            Word::Pattern(_) => b"*".to_vec(),
            Word::Life(time) => life(*time).to_string().into_bytes(),
            Word::Wait(time, true) => (*time as f64 / 1_000.0).to_string().into_bytes(),
            Word::Wait(time, false) => time.to_string().into_bytes(),
        };
        self.words.iter().map(word).collect()
    }

    /// A script or a function that runs `inner`, and declares only the keys among `declared`.
    pub(super) fn script(inner: Vec<Self>, declared: Keys, rng: &mut Rng) -> Self {
        let all = inner.iter().fold(0, |keys, command| keys | command.keys());
        let keys: Vec<usize> = each(all & declared).collect();
        let suffix = if inner.iter().all(|command| command.writes() == 0) && rng.bool() { "_RO" } else { "" };
        let is_literal = all & !declared == 0 && inner.iter().map(|command| command.words.len()).sum::<usize>() < LITERAL_WORDS_MAX;
        let counted = |command: &Self| [vec![command.words.len().to_string().as_str().into()], command.words.clone()].concat();
        let mut arguments: Vec<Word> = inner.iter().flat_map(counted).collect();
        let (name, body) = match rng.u8(..6) {
            0..3 if is_literal => ("EVAL", literal(&inner, &keys, &mut arguments)),
            0..4 => ("EVAL", GENERIC.to_owned()),
            4 => ("EVALSHA", sha1_smol::Sha1::from(GENERIC).digest().to_string()),
            _ => ("FCALL", format!("run{suffix}")),
        };
        Self::call(format!("{name}{suffix}"), body, keys, arguments, inner)
    }

    /// The same as a script whose text shows each command, and where the name of each key comes from.
    pub(super) fn legible_script(inner: Vec<Self>, declared: Keys) -> Self {
        let keys: Vec<usize> = each(inner.iter().fold(0, |keys, command| keys | command.keys()) & declared).collect();
        let mut arguments = Vec::new();
        Self::call("EVAL".to_owned(), literal(&inner, &keys, &mut arguments), keys, arguments, inner)
    }

    fn call(name: String, body: String, keys: Vec<usize>, arguments: Vec<Word>, inner: Vec<Self>) -> Self {
        let head = [name, body, keys.len().to_string()].map(|word| word.as_str().into());
        Self { words: head.into_iter().chain(keys.into_iter().map(Word::Key)).chain(arguments).collect(), inner }
    }
}

/// The queued commands of a transaction, and its EXEC if that has conditions.
pub(super) fn split_exec(commands: &[Command]) -> (&[Command], Option<&Command>) {
    commands.split_last().filter(|(last, _)| last.name() == "EXEC").map_or((commands, None), |(exec, queued)| (queued, Some(exec)))
}

impl From<&str> for Word {
    fn from(text: &str) -> Self {
        Self::Text(text.as_bytes().to_vec())
    }
}

/// The indexes of `keys`.
pub(super) fn each(mut keys: Keys) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let index = (keys != 0).then(|| keys.trailing_zeros() as usize)?;
        keys &= keys - 1;
        Some(index)
    })
}

/// A script that names each command and key of `inner` in its text. Replaces `arguments` by those that it needs.
fn literal(inner: &[Command], keys: &[usize], arguments: &mut Vec<Word>) -> String {
    arguments.clear();
    let mut word = |word: &Word| match word {
        Word::Key(index) if let Some(place) = keys.iter().position(|key| key == index) => format!(", KEYS[{}]", 1 + place),
        other => {
            arguments.push(other.clone());
            // The name of an undeclared key is computed, as from a prefix.
            format!(", ARGV[{}]{}", arguments.len(), if matches!(other, Word::Key(_)) { " .. ''" } else { "" })
        }
    };
    let call =
        |command: &Command| format!("redis.call('{}'{})", command.name(), command.words[1..].iter().map(&mut word).collect::<String>());
    let calls = inner.iter().map(call).collect::<Vec<_>>().join(", ");
    // Behind a check that may end the script, weft locks a computed key only when a run has reached it.
    let check = if arguments.len().is_multiple_of(2) { "if not ARGV then return end " } else { "" };
    format!("{check}return {{{calls}}}")
}

/// The templates that a world may use.
pub(super) struct Menu {
    world: World,
    /// The names of the commands that some shard lacks or forbids.
    pub(super) refusable: BTreeSet<String>,
}

impl Menu {
    pub(super) fn new(world: &World, refusable: BTreeSet<String>) -> Self {
        Self { world: world.clone(), refusable }
    }

    /// The templates of `topic`, without their marks.
    pub(super) fn of(&self, topic: Topic) -> Vec<&'static str> {
        let world = &self.world;
        let is_offered = |template: &&str| {
            let has = |wanted: &str| template.split(' ').any(|word| word == wanted);
            (world.has(NewCommands) || !template.starts_with('+'))
                && !(world.has(Mixed) && template.starts_with('!'))
                && (world.has(ShortLives) || !has("S"))
                && (world.has(Blocking) || !has("W") && !has("M"))
                // The plain server needs the id that the shard has chosen, so the reply must not get lost.
                && (world.is_calm() || !has("*"))
                // MEMORY USAGE also answers for a key that has expired and is not deleted yet.
                && !(world.has(ShortLives) && has("MEMORY"))
                // LCS takes memory for each pair of bytes.
                && !(world.has(LargeValues) && has("LCS"))
        };
        topic.templates().filter(is_offered).map(|template| template.trim_start_matches(['+', '!'])).collect()
    }

    pub(super) fn is_refusable(&self, template: &str) -> bool {
        self.refusable.contains(template.split(' ').next().unwrap_or_default())
    }
}

/// Fills in templates for one program.
pub(super) struct Filler<'a> {
    pub(super) world: &'a World,
    pub(super) rng: Rng,
    /// How many keys the program has.
    pub(super) keys: usize,
    /// How many values are many.
    pub(super) many: usize,
    /// The longest time-out of a blocking command, in milliseconds.
    pub(super) wait: u64,
    /// How many commands it has made.
    pub(super) made: u32,
}

impl Filler<'_> {
    /// A command of `template`. It uses the `favoured` keys first.
    pub(super) fn fill(&mut self, template: &str, favoured: Keys) -> Command {
        self.made += 1;
        let mut left: Vec<usize> = (0..self.keys).collect();
        self.rng.shuffle(&mut left);
        left.sort_by_key(|index| favoured & 1 << index != 0);
        let mut words = Vec::new();
        for word in template.split(' ') {
            let keys = if self.rng.bool() { left.len() } else { self.rng.usize(2..=left.len().max(2)) };
            let values = if self.rng.bool() { self.many } else { self.rng.usize(1..4) };
            let number = |number: u64| Word::from(number.to_string().as_str());
            match word {
                "K" => words.extend(left.pop().map(Word::Key)),
                "K*" => words.extend(left.drain(..).rev().take(keys).map(Word::Key)),
                "#K*" => words.extend([number(keys as u64)].into_iter().chain(left.drain(..).rev().take(keys).map(Word::Key))),
                "KV*" => words.extend(left.drain(..).rev().take(keys).flat_map(|key| [Word::Key(key), self.value(keys > 5)])),
                "R" => words.push(Word::Name(self.rng.usize(..NAMED_KEYS))),
                "%" => words.push(Word::Pattern((1 << NAMED_KEYS) - 1)),
                "V" => words.push(self.value(false)),
                "V*" => words.extend((0..values).map(|place| self.element(place))),
                "NV*" => words.extend((0..values).flat_map(|place| [number(self.rng.u64(1..4)), self.element(place)])),
                "F" => words.push(["f", "g"][self.rng.usize(..2)].into()),
                "N" => words.push(number(self.rng.u64(1..4))),
                "T" => words.push(number(1_000 * self.rng.u64(1..4))),
                "P" => words.push(number(1_000_000 * self.rng.u64(1..4))),
                "S" => words.push(Word::Life(self.rng.u64(5..10) << self.rng.u8(..6))),
                "W" | "M" => words.push(Word::Wait(self.rng.u64(self.wait / 2..=self.wait), word == "W")),
                "I" => words.push(format!("{}-0", self.made).as_str().into()),
                "J" => words.push(format!("{}-0", self.rng.u32(..=self.made)).as_str().into()),
                "D" => words.push(Word::Text(b"\x00\xc0\n\t\x00\xbem\x06\x89Z(\x00\n".to_vec())),
                _ => words.push(word.strip_prefix('@').map_or(word, |script| TEXTS[script.parse::<usize>().expect("a number")]).into()),
            }
        }
        Command { words, inner: Vec::new() }
    }

    /// One of several values of a command. From the fourth on they are unique.
    fn element(&mut self, place: usize) -> Word {
        if place < 3 { self.value(false) } else { format!("e{}.{place}", self.made).as_str().into() }
    }

    /// One of a few values, so that commands meet each other's.
    fn value(&mut self, is_small: bool) -> Word {
        const ODD: [&[u8]; 7] = [b"", b"a\r\n+OK\r\n", b"\r\n$-1", b"\0", b"\xff\xfe", b"a b", b"'\"\\"];
        if self.world.has(LargeValues) && !is_small && self.rng.u8(..6) == 0 {
            // Around the sizes at which weft changes its way. Random bytes stay large in a DUMP.
            let size = [600, 600, 20_000, 20_000, 70_000, 70_000, 300_000, 1_100_000][self.rng.usize(..if self.many > 3 { 6 } else { 8 })];
            let mut bytes = vec![0; size];
            self.rng.fill(&mut bytes);
            return Word::Text(bytes);
        }
        if self.world.has(OddBytes) && self.rng.u8(..3) == 0 {
            return Word::Text(self.rng.choice(ODD).unwrap().to_vec());
        }
        ["a", "b", "c", "1", "2"][self.rng.usize(..5)].into()
    }
}

/// Runs several commands and returns all their replies. The number of its words precedes each command.
pub(super) const GENERIC: &str = "local at, replies = 1, {} while at <= #ARGV do local past = at + ARGV[at] \
    replies[#replies + 1] = redis.call(unpack(ARGV, at + 1, past)) at = past + 1 end return replies";

/// The same as functions.
pub(super) const LIBRARY: &str = "#!lua name=swarm
local function run(_, ARGV) local at, replies = 1, {} while at <= #ARGV do local past = at + ARGV[at] \
    replies[#replies + 1] = redis.call(unpack(ARGV, at + 1, past)) at = past + 1 end return replies end
redis.register_function('run', run)
redis.register_function{function_name = 'run_RO', callback = run, flags = {'no-writes'}}";

/// Values name the first so many keys, which every program has.
const NAMED_KEYS: usize = 3;

/// Lua limits the arguments of a call.
const LITERAL_WORDS_MAX: usize = 60;
