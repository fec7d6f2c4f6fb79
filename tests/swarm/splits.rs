//! Clients whose MSET, DEL and XREADGROUP are split over the shards. Such a command is not atomic, but its reply must be true.
//!
//! Each write has keys of its own. So their state after the round shows which of its parts were applied.

use std::thread::sleep;
use std::time::Instant;

use fastrand::Rng;

use crate::support::{Args, PATIENCE, Reply};
use crate::swarm::finding::{Finding, Kind};
use crate::swarm::histories::history::Outcome;
use crate::swarm::rig::Rig;
use crate::swarm::stage::{Line, RETRY, Stage};
use crate::swarm::tally::{Count, Tally};
use crate::swarm::told;

/// A command over several keys.
pub(crate) struct Write {
    verb: Verb,
    keys: [String; 3],
    /// `None` if the connection broke.
    reply: Option<Reply>,
}

#[derive(Clone, Copy, PartialEq)]
enum Verb {
    Set,
    Delete,
    Consume,
}

/// Runs the clients of a round.
pub(crate) fn play(stage: &Stage<'_>) -> Vec<Write> {
    let mut rng = stage.world.dice("splits", stage.round);
    std::thread::scope(|scope| {
        let mut clients = Vec::new();
        for _ in 0..CLIENTS {
            let rng = rng.fork();
            clients.push(scope.spawn(move || client(stage, rng)));
        }
        clients.into_iter().flat_map(|client| client.join().expect("a client does not fail")).collect()
    })
}

/// Compares the reply to each write with the state of its keys.
pub(crate) fn judge(writes: &[Write], stage: &Stage<'_>, rig: &Rig<'_>, tally: &mut Tally) -> Result<(), Finding> {
    rig.settle()?;
    for chunk in writes.chunks(64) {
        let reads = Vec::from_iter(chunk.iter().flat_map(|write| write.keys.iter().map(|key| write.read(key))));
        let mut states = read_all(&reads, stage)?.into_iter();
        for write in chunk {
            let applied = Vec::from_iter(states.by_ref().take(write.keys.len()).map(|state| write.is_applied(&state)));
            let outcome = write.outcome(stage);
            tally.count(Count::Operations, 1);
            tally.count(Count::Unknown, usize::from(outcome == Some(Outcome::Unknown)));
            tally.count(Count::AcrossShards, usize::from(outcome == Some(Outcome::Committed)));
            let is_true = match outcome {
                Some(Outcome::Unknown) => true,
                Some(Outcome::Failed) => !applied.contains(&true),
                Some(Outcome::Ok | Outcome::Committed) => {
                    write.keys.iter().zip(&applied).all(|(key, is_applied)| write.reports(key) == *is_applied)
                }
                None => false,
            };
            if !is_true {
                let evidence = format!("{} was answered {:?}, and applied to its keys: {applied:?}", write.command(), write.reply);
                return Err(Finding::new(Kind::Unexplained, "the reply to a split write", evidence));
            }
        }
    }
    Ok(())
}

fn client(stage: &Stage<'_>, mut rng: Rng) -> Vec<Write> {
    let mut writes = Vec::new();
    while (!stage.is_over() || writes.len() < WRITES_MIN) && !stage.is_spoilt() {
        let Some(mut line) = stage.connect(rng.usize(..stage.world.wefts()), &[]) else { continue };
        // The keys of many writes are prepared first, so that a fault also meets deletes and consumers.
        let mut prepared = Vec::new();
        for _ in 0..WRITES_MIN {
            let write = Write::draw(&mut rng);
            if call_without_error(&mut line, &write.preparation()).is_some() {
                prepared.push(write);
            }
        }
        for pipeline in prepared.chunks_mut([1, 2, WRITES_MIN][rng.usize(..3)]) {
            stage.use_keys(pipeline[0].keys.iter().map(|key| key.clone().into_bytes()));
            let replies = line.call(&Vec::from_iter(pipeline.iter().map(|write| write.command().args())));
            for (write, (reply, _)) in pipeline.iter_mut().zip(replies) {
                write.reply = Some(reply);
            }
        }
        if prepared.iter().any(|write| matches!(write.reply, None | Some(Reply::Error(_)))) {
            sleep(RETRY);
        }
        writes.append(&mut prepared);
    }
    writes
}

impl Write {
    fn draw(rng: &mut Rng) -> Self {
        // The names do not come from the seed, because a round may be played again.
        let keys = [(); 3].map(|()| format!("split:{}", fastrand::u64(..)));
        Self { verb: [Verb::Set, Verb::Delete, Verb::Consume][rng.usize(..3)], keys, reply: None }
    }

    /// The commands that create its keys.
    fn preparation(&self) -> Vec<String> {
        let commands = self.keys.iter().flat_map(|key| match self.verb {
            Verb::Set => Vec::new(),
            Verb::Delete => vec![format!("SET {key} 1")],
            Verb::Consume => vec![format!("XADD {key} 1 job 1"), format!("XGROUP CREATE {key} g 0")],
        });
        commands.collect()
    }

    fn command(&self) -> String {
        match self.verb {
            Verb::Set => format!("MSET {} 1", self.keys.join(" 1 ")),
            Verb::Delete => format!("DEL {}", self.keys.join(" ")),
            Verb::Consume => format!("XREADGROUP GROUP g me STREAMS {} > > >", self.keys.join(" ")),
        }
    }

    /// The command that reads the state of `key`.
    fn read(&self, key: &str) -> String {
        if self.verb == Verb::Consume { format!("XPENDING {key} g - + 1") } else { format!("GET {key}") }
    }

    fn is_applied(&self, state: &Reply) -> bool {
        match self.verb {
            Verb::Set => *state != Reply::Nil,
            Verb::Delete => *state == Reply::Nil,
            Verb::Consume => state.items().is_some_and(|pending| !pending.is_empty()),
        }
    }

    /// Whether its successful reply covers `key`. XREADGROUP leaves out a stream whose shard has failed.
    fn reports(&self, key: &str) -> bool {
        let streams = self.reply.as_ref().and_then(Reply::items).unwrap_or_default();
        self.verb != Verb::Consume || streams.iter().any(|stream| stream.items().is_some_and(|parts| parts[0] == Reply::from(key)))
    }

    /// What its reply claims. `None` for an error that no fault of this world explains.
    fn outcome(&self, stage: &Stage<'_>) -> Option<Outcome> {
        match &self.reply {
            None => Some(Outcome::Unknown),
            Some(Reply::Error(text)) => told::outcome(text).filter(|_| !stage.world.is_faultless()),
            Some(_) => Some(Outcome::Committed),
        }
    }
}

/// Repeats `reads` until none fails, because a weft may not have noticed yet that the fault is over.
fn read_all(reads: &[String], stage: &Stage<'_>) -> Result<Vec<Reply>, Finding> {
    let began = Instant::now();
    while began.elapsed() < PATIENCE {
        if let Some(replies) = stage.connect(0, &[]).and_then(|mut line| call_without_error(&mut line, reads)) {
            return Ok(replies);
        }
        sleep(RETRY);
    }
    Err(Finding::new(Kind::Late, "the keys of split writes cannot be read", reads.join("\n")))
}

fn call_without_error(line: &mut Line<'_>, commands: &[String]) -> Option<Vec<Reply>> {
    let replies = line.call(&Vec::from_iter(commands.iter().map(|command| command.args())));
    let replies = Vec::from_iter(replies.into_iter().map(|(reply, _)| reply).filter(|reply| !matches!(reply, Reply::Error(_))));
    (replies.len() == commands.len()).then_some(replies)
}

const CLIENTS: usize = 4;

/// Each client makes this many writes, even in a round without an event.
const WRITES_MIN: usize = 12;
