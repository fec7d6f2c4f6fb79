//! Clients that keep many unproven scripts in flight on one connection, as a queue's worker does.
//!
//! Each call appends its number to the list of its connection, and a few then read a key of another group. So the list must rise, and have
//! each number once if its call has happened.

use std::thread::sleep;

use fastrand::Rng;

use crate::support::{PATIENCE, Reply, eventually};
use crate::swarm::finding::{Finding, Kind};
use crate::swarm::histories::history::Outcome;
use crate::swarm::seekers::outcome;
use crate::swarm::stage::{Line, RETRY, Stage};
use crate::swarm::tally::{Count, Tally};

/// The calls of one connection.
pub(crate) struct Connection {
    list: String,
    /// For each call. `None` if the connection broke.
    replies: Vec<Option<Reply>>,
}

/// Runs the client of a round.
pub(crate) fn play(stage: &Stage<'_>) -> Vec<Connection> {
    let mut rng = stage.world.dice("workers", stage.round);
    // A round may be played again.
    let tag = format!("{{work{}}}", fastrand::u32(..));
    let mut connections = Vec::new();
    while (!stage.is_over() || connections.is_empty()) && !stage.is_spoilt() {
        let Some(mut line) = stage.connect(rng.usize(..stage.world.wefts()), &[]) else { continue };
        let list = format!("{tag}{}", connections.len());
        stage.use_keys([list.clone().into_bytes()]);
        let replies = stream(&mut line, &tag, &list, &mut rng);
        connections.push(Connection { list, replies });
        sleep(RETRY);
    }
    connections
}

/// Sends [`CALLS`] calls without waiting for more than the oldest one.
fn stream(line: &mut Line<'_>, tag: &str, list: &str, rng: &mut Rng) -> Vec<Option<Reply>> {
    let depth = rng.usize(2..=16);
    // A script that reads the clock shares no chain with an earlier one.
    let script = if rng.bool() { format!("redis.call('TIME') {APPEND}") } else { APPEND.to_owned() };
    let (mut sent, mut replies) = (0, Vec::new());
    while replies.len() < CALLS {
        while sent < CALLS.min(replies.len() + depth) {
            let read = if rng.u8(..20) == 0 { "elsewhere" } else { list };
            line.send(&[vec!["EVAL", &script, "1", tag, &format!("[{list:?}, {sent}, {read:?}]")]]);
            sent += 1;
        }
        let Some((reply, _)) = line.receive("EVAL") else { break };
        replies.push(Some(reply));
    }
    replies.resize(sent, None);
    replies
}

/// Checks the list of each connection. The wefts must have settled.
pub(crate) fn judge(connections: &[Connection], stage: &Stage<'_>, tally: &mut Tally) -> Result<(), Finding> {
    for Connection { list, replies } in connections {
        let numbers = read(list, stage);
        let fits = |(number, reply): (usize, &Option<Reply>)| {
            let position = numbers.iter().position(|listed| *listed == number);
            match outcome(reply.as_ref(), stage) {
                Some(Outcome::Committed) if matches!(reply, Some(Reply::Error(_))) => position.is_some(),
                Some(Outcome::Ok | Outcome::Committed) => *reply == position.map(|position| Reply::Integer(position as i64 + 1)),
                Some(Outcome::Failed) => position.is_none(),
                Some(Outcome::Unknown) => true,
                None => false,
            }
        };
        if !numbers.is_sorted_by(|one, next| one < next) || !replies.iter().enumerate().all(fits) {
            let evidence = format!("{list} has {numbers:?} after the replies {replies:?}");
            return Err(Finding::new(Kind::Unexplained, "the order of a worker's scripts", evidence));
        }
        tally.count(Count::Operations, replies.len());
    }
    Ok(())
}

fn read(list: &str, stage: &Stage<'_>) -> Vec<usize> {
    let mut numbers = None;
    // The weft may not have noticed yet that the fault is over.
    eventually(PATIENCE, "a worker's list is read", || {
        let reply = stage.connect(0, &[]).and_then(|mut line| line.call(&[vec!["LRANGE", list, "0", "-1"]]).pop());
        numbers = reply.and_then(|(reply, _)| reply.items()?.iter().map(|number| number.text()?.parse().ok()).collect());
        numbers.is_some()
    });
    numbers.unwrap_or_default()
}

const APPEND: &str = "local call = cjson.decode(ARGV[1]) local length = redis.call('RPUSH', call[1], call[2]) \
    redis.call('EXISTS', call[3]) return length";

const CALLS: usize = 64;
