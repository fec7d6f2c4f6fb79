//! Small random programs: three clients at the same time, with a few keys on different shards.

use fastrand::Rng;

use super::commands::{Command, Topic, fill};

/// A random program of several clients.
#[derive(Clone, Debug)]
pub(super) struct Program {
    pub(super) keys: Vec<String>,
    /// The index of each client's weft.
    pub(super) doors: Vec<usize>,
    /// Whether the clients speak RESP3.
    pub(super) resp3: bool,
    /// Whether it flushes or counts the whole keyspace. No other program may then run at the same time.
    pub(super) alone: bool,
    /// The turns of each client, one after the other.
    pub(super) clients: Vec<Vec<Turn>>,
}

/// The content of one write. The client then waits for all replies.
#[derive(Clone, Debug)]
pub(super) enum Turn {
    /// Separate commands, mostly one.
    Plain(Vec<Command>),
    /// MULTI, these commands, EXEC.
    Transaction(Vec<Command>),
}

/// How many clients there are.
pub(super) const CLIENTS: usize = 3;

impl Program {
    /// The program of this seed. `key` returns the name of a key from a letter and a shard.
    pub(super) fn new(seed: u64, wefts: usize, shards: usize, key: impl Fn(char, usize) -> String) -> Self {
        let mut rng = Rng::with_seed(seed);
        let keys: Vec<String> = ('a'..'f').take(rng.usize(3..6)).enumerate().map(|(place, letter)| key(letter, place % shards)).collect();
        let topics = topics(&mut rng);
        let mut next = 0;
        let mut clients = vec![Vec::new(); CLIENTS];
        for _ in 0..rng.usize(3..8) {
            for turns in &mut clients {
                next += 1;
                turns.extend(turn(&topics, &keys, next, &mut rng));
            }
        }
        let doors = (0..CLIENTS).map(|_| rng.usize(..wefts)).collect();
        Self { keys, doors, resp3: rng.u8(..4) == 0, alone: topics.contains(&Topic::Keyspace), clients }
    }
}

impl Turn {
    /// The commands as they are sent.
    pub(super) fn sent(&self) -> Vec<Command> {
        let word = |word: &str| vec![vec![word.to_owned()]];
        match self {
            Self::Plain(commands) => commands.clone(),
            Self::Transaction(commands) => [word("MULTI"), commands.clone(), word("EXEC")].concat(),
        }
    }
}

/// The topics of a program: one or two types of values, and some commands that work on any type.
fn topics(rng: &mut Rng) -> Vec<Topic> {
    let mut topics: Vec<Topic> = (0..rng.usize(1..3)).filter_map(|_| rng.choice(Topic::TYPES)).collect();
    topics.extend([Topic::Keys, Topic::Copies, Topic::Scripts].into_iter().filter(|_| rng.bool()));
    if rng.u8(..5) == 0 {
        topics.push(Topic::Keyspace);
    }
    topics
}

/// A client's next turns: mostly one, or WATCH, reads and a transaction.
fn turn(topics: &[Topic], keys: &[String], next: u32, rng: &mut Rng) -> Vec<Turn> {
    let command = |rng: &mut Rng| {
        let templates = rng.choice(topics).expect("a program has a topic").templates();
        fill(rng.choice(templates).expect("a topic has commands"), keys, next, rng)
    };
    let transaction = |rng: &mut Rng| {
        let commands = (0..rng.usize(2..5)).map(|_| command(rng));
        // weft refuses these in a transaction, because they reach every shard separately.
        Turn::Transaction(commands.filter(|command| !["FLUSHDB", "KEYS"].contains(&command[0].as_str())).collect())
    };
    match rng.u32(..20) {
        0..11 => vec![Turn::Plain(vec![command(rng)])],
        11..13 => vec![Turn::Plain((0..rng.usize(2..5)).map(|_| command(rng)).collect())],
        13..17 => vec![transaction(rng)],
        _ => {
            let watch = fill(["WATCH K", "WATCH K K"][rng.usize(..2)], keys, next, rng);
            vec![Turn::Plain(vec![watch]), Turn::Plain(vec![command(rng)]), transaction(rng)]
        }
    }
}
