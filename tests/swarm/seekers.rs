//! Clients whose scripts find their keys in data that all the others change. A script that gives up is a finding.
//!
//! An *order* takes the next number, stores its mark under a key that is named after it, and lists the number as open. Other scripts move
//! the marks of open orders to one list. So each mark must end there once, if its order has happened.

use std::collections::HashMap;
use std::thread::sleep;
use std::time::Instant;

use fastrand::Rng;

use crate::support::{PATIENCE, Reply};
use crate::swarm::finding::{Finding, Kind};
use crate::swarm::histories::history::Outcome;
use crate::swarm::rig::Rig;
use crate::swarm::stage::{Line, RETRY, Stage};
use crate::swarm::tally::{Count, Tally};
use crate::swarm::told;

/// The prefix of a round's keys, and its calls.
pub(crate) struct Record(String, Vec<Call>);

struct Call {
    script: &'static str,
    mark: String,
    /// `None` if the connection broke.
    reply: Option<Reply>,
}

/// Runs the clients of a round.
pub(crate) fn play(stage: &Stage<'_>) -> Record {
    // A round may be played again.
    let (prefix, mut rng) = (&format!("seek{}:", fastrand::u32(..)), stage.world.dice("seekers", stage.round));
    let calls = std::thread::scope(|scope| {
        let clients = Vec::from_iter((0..rng.usize(4..=8)).map(|number| {
            let rng = rng.fork();
            scope.spawn(move || client(stage, prefix, number, rng))
        }));
        clients.into_iter().flat_map(|client| client.join().expect("a client does not fail")).collect()
    });
    Record(prefix.clone(), calls)
}

fn client(stage: &Stage<'_>, prefix: &str, number: usize, mut rng: Rng) -> Vec<Call> {
    let (mut calls, mut line) = (Vec::new(), None);
    while (!stage.is_over() || calls.len() < CALLS_MIN) && !stage.is_spoilt() {
        let Some(mut open) = line.take().or_else(|| stage.connect(rng.usize(..stage.world.wefts()), &[])) else { continue };
        let (script, mark) =
            ([ORDER, ORDER, ORDER, ORDER, CLOSE_ONE, CLOSE_ALL, AUDIT][rng.usize(..7)], format!("{number}-{}", calls.len()));
        let mut declared = ["count", "open", "closed"].map(|name| format!("{prefix}{name}"));
        rng.shuffle(&mut declared);
        stage.use_keys(declared.iter().map(|key| key.clone().into_bytes()));
        let reply = eval(&mut open, script, &declared[..rng.usize(..=3)], [prefix, &mark]);
        if matches!(reply, None | Some(Reply::Error(_))) {
            sleep(RETRY);
        }
        line = reply.is_some().then_some(open);
        calls.push(Call { script, mark, reply });
    }
    calls
}

fn eval(line: &mut Line<'_>, script: &str, keys: &[String], args: [&str; 2]) -> Option<Reply> {
    let (verb, text, count) = (if script == AUDIT { "EVAL_RO" } else { "EVAL" }, format!("{COMMON} {script}"), keys.len().to_string());
    let words = Vec::from_iter([verb, &text, &count].into_iter().chain(keys.iter().map(String::as_str)).chain(args));
    line.call(&[words]).pop().map(|(reply, _)| reply)
}

/// Closes the last orders when weft has released its locks, and checks each call.
pub(crate) fn judge(Record(prefix, calls): &Record, stage: &Stage<'_>, rig: &Rig<'_>, tally: &mut Tally) -> Result<(), Finding> {
    rig.settle()?;
    let (began, mut closed) = (Instant::now(), HashMap::<_, usize>::new());
    let marks = loop {
        match stage.connect(0, &[]).and_then(|mut line| eval(&mut line, LAST, &[], [prefix, ""])) {
            Some(Reply::Array(marks)) => break marks,
            // The weft may not have noticed yet that the fault is over.
            reply if outcome(reply.as_ref(), stage).is_some() && began.elapsed() < PATIENCE => sleep(RETRY),
            reply => return Err(Finding::new(Kind::Unexplained, "the last script that finds its keys", format!("{reply:?}"))),
        }
    };
    marks.iter().filter_map(Reply::text).for_each(|mark| *closed.entry(mark).or_default() += 1);
    for Call { script, mark, reply } in calls {
        let (outcome, times) = (outcome(reply.as_ref(), stage), closed.get(mark).copied().unwrap_or(0));
        tally.count(Count::Operations, 1);
        tally.count(Count::Unknown, usize::from(outcome == Some(Outcome::Unknown)));
        tally.count(Count::AcrossShards, usize::from(outcome == Some(Outcome::Committed)));
        let gist = match outcome {
            None => "a script that finds its keys has failed or given up",
            Some(Outcome::Unknown) if times <= 1 => continue,
            Some(outcome) if times == usize::from(outcome == Outcome::Committed && *script == ORDER) => continue,
            Some(_) => "the marks of scripts that find their keys",
        };
        return Err(Finding::new(Kind::Unexplained, gist, format!("{script}\nwas answered {reply:?}, and {mark} is closed {times} times")));
    }
    Ok(())
}

/// `None` for an error that no fault of this world explains. No fault explains the end of a search.
pub(super) fn outcome(reply: Option<&Reply>, stage: &Stage<'_>) -> Option<Outcome> {
    match reply {
        None => Some(Outcome::Unknown),
        Some(Reply::Error(text)) => told::outcome(text).filter(|_| !stage.world.is_faultless()),
        Some(_) => Some(Outcome::Committed),
    }
}

const COMMON: &str = "local function call(command, name, ...) return redis.call(command, ARGV[1] .. name, ...) end
    local function marks(ids) local all = {} for at, id in ipairs(ids) do all[at] = call('GET', id) end return all end
    local function close(ids)
        for at, mark in ipairs(marks(ids)) do call('RPUSH', 'closed', (assert(mark))) call('DEL', ids[at]) call('SREM', 'open', ids[at]) end
    end";
const ORDER: &str = "local id = call('INCR', 'count') assert(call('SET', id, ARGV[2], 'NX')) call('SADD', 'open', id)";
const CLOSE_ONE: &str = "close(call('SPOP', 'open', 1))";
const CLOSE_ALL: &str = "close(call('SMEMBERS', 'open'))";
const LAST: &str = "close(call('SMEMBERS', 'open')) return call('LRANGE', 'closed', 0, -1)";
const AUDIT: &str = "local count, open = 0 + (call('GET', 'count') or 0), marks(call('SMEMBERS', 'open'))
    assert(#open + call('LLEN', 'closed') == count and not call('GET', count + 1)) for _, mark in ipairs(open) do assert(mark) end";

/// Each client makes so many calls, even in a round without an event.
const CALLS_MIN: usize = 12;
