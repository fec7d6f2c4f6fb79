//! The text of a finding: the requests that matter with their times and replies, and where the explanations end.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::time::{Duration, Instant};

use weft_redis::slot::Slot;

use super::commands::{Command, Word, each};
use super::plain::Plain;
use super::play::{Request, What};
use super::program::shard_of;
use super::search::{Impasse, Verdict, explain};
use super::step::{Case, Role};
use crate::support::Reply;
use crate::swarm::finding::{Finding, Kind};

/// Describes a `case` that no order explains.
pub(super) fn finding(mut case: Case<'_>, impasse: Impasse, requests: &[Request], plain: &mut Plain) -> Finding {
    let (impasse, needless) = simplify(&mut case, impasse, plain);
    let (due, world) = (&case.steps[impasse.due], case.known.world);
    let mut text = String::new();
    for (index, key) in case.program.keys.iter().enumerate().take(6) {
        let _ = writeln!(text, "k{index} is {}, of slot {}, at first on shard {}", key.escape_ascii(), Slot::of(key), shard_of(key, world));
    }
    // A transaction matters from its first WATCH on.
    let begin = |request: &Request| match &request.what {
        What::Exec(_, watches) => watches.first().map_or(request.invoked, |watch| watch.invoked),
        _ => request.invoked,
    };
    let is_shown = |(index, request): &(usize, &Request)| begin(request) <= due.completed && !needless.contains(index);
    let mut shown: Vec<_> = requests.iter().enumerate().filter(is_shown).collect();
    shown.sort_by_key(|(_, request)| request.invoked);
    for (index, request) in shown {
        let (reply, client, weft_index) = (request.reply.as_ref().map_or("no reply".to_owned(), show), request.client, request.weft_index);
        let times = times(request.invoked, request.completed);
        let _ = writeln!(text, "  #{index:<3} client {client} at weft {weft_index}, {times}: {:.600} → {reply:.400}", asked(request));
    }
    let placed = impasse.order.iter().map(|index| &case.steps[*index]).filter(|step| !step.commands.is_empty());
    let order: Vec<String> = placed.map(|step| format!("#{}", step.request)).collect();
    let _ = write!(text, "a plain server answers the same as far as {}; then it answers #{} with ", order.join(" "), due.request);
    let own = |reply: &Reply| due.reply.as_ref() != Some(reply);
    let (gist, answer) = match impasse.reply.filter(own) {
        Some(reply) => (due.commands.iter().map(Command::name).collect::<Vec<_>>().join(" "), show(&reply)),
        None if due.role == Role::Nil => ("EXEC answers nil".to_owned(), "an array".to_owned()),
        None if due.after.iter().any(|earlier| !impasse.order.contains(earlier)) => {
            ("a request passes another".to_owned(), "the same, but only before an earlier request of its pipeline".to_owned())
        }
        None => ("a watch or an expiry is missed".to_owned(), "the same, but a watch breaks or a key expires first".to_owned()),
    };
    Finding::new(Kind::Unexplained, gist, format!("{text}{answer:.600}"))
}

/// Takes away the reads that do not matter, and returns their requests. That only removes requirements, so the rest is a finding by itself.
fn simplify(case: &mut Case<'_>, mut impasse: Impasse, plain: &mut Plain) -> (Impasse, BTreeSet<usize>) {
    let (began, mut needless) = (Instant::now(), BTreeSet::new());
    for index in (0..case.steps.len()).rev().take_while(|_| began.elapsed() < PATIENCE) {
        let step = &mut case.steps[index];
        if step.is_inert && step.role == Role::Plain && !step.commands.is_empty() && index != impasse.due {
            let (request, commands) = (step.request, std::mem::take(&mut step.commands));
            let encoded = std::mem::take(&mut step.encoded);
            plain.begin(case.program.resp3);
            match explain(case, plain) {
                Verdict::Unexplained(shorter) => (impasse, _) = (shorter, needless.insert(request)),
                _ => (case.steps[index].commands, case.steps[index].encoded) = (commands, encoded),
            }
        }
    }
    needless.retain(|request| !case.steps.iter().any(|step| step.request == *request && !step.commands.is_empty()));
    (impasse, needless)
}

fn asked(request: &Request) -> String {
    match &request.what {
        What::One(command) => spelt(command),
        What::Exec(commands, watches) => {
            let watches = watches.iter().map(|watch| {
                let keys: String = each(watch.keys).take(8).map(|key| format!(" k{key}")).collect();
                format!("WATCH{keys} ({}); ", times(watch.invoked, watch.completed))
            });
            format!("{}MULTI; {}; EXEC", watches.collect::<String>(), commands.iter().map(spelt).collect::<Vec<_>>().join("; "))
        }
        What::List { is_scan } => if *is_scan { "SCAN" } else { "KEYS" }.to_owned(),
        What::Heard(moment) => format!("PUBLISH, heard at {:.3} ms", moment.as_secs_f64() * 1_000.0),
        What::Count => "DBSIZE".to_owned(),
        What::Flush => "a flush".to_owned(),
    }
}

fn spelt(command: &Command) -> String {
    let word = |word: &Word| match word {
        Word::Text(text) => short(text),
        Word::Key(index) | Word::Name(index) => format!("k{index}"),
        Word::Pattern(_) => "*".to_owned(),
        Word::Life(time) | Word::Wait(time, _) => format!("{time}ms"),
    };
    if command.inner.is_empty() {
        return command.words.iter().take(WORDS_MAX).map(word).collect::<Vec<_>>().join(" ");
    }
    let declared = 3 + command.word(2).parse::<usize>().unwrap_or(0).min(WORDS_MAX);
    let head: Vec<String> = command.words[..declared].iter().map(word).collect();
    format!("{} {{{}}}", head.join(" "), command.inner.iter().map(spelt).collect::<Vec<_>>().join("; "))
}

/// A reply on one line, in the style of redis-cli.
fn show(reply: &Reply) -> String {
    let list = |items: &[Reply]| items.iter().map(show).collect::<Vec<_>>().join(" ");
    match reply {
        Reply::Integer(number) => number.to_string(),
        Reply::Bulk(bytes) => format!("\"{}\"", short(bytes)),
        Reply::Nil | Reply::NilArray => "nil".to_owned(),
        Reply::Array(items) | Reply::Push(items) => format!("[{}]", list(items)),
        Reply::Set(items) => format!("~[{}]", list(items)),
        Reply::Map(pairs) => {
            format!("{{{}}}", pairs.iter().map(|(key, value)| format!("{} {} ", show(key), show(value))).collect::<String>())
        }
        Reply::Error(text) => format!("({})", text.replace(" Operation against a key holding the wrong kind of value", "")),
        Reply::Simple(text) | Reply::Double(text) => text.clone(),
        other => format!("{other:?}"),
    }
}

fn short(bytes: &[u8]) -> String {
    if bytes.len() > 40 { format!("{}…({} bytes)", bytes[..20].escape_ascii(), bytes.len()) } else { bytes.escape_ascii().to_string() }
}

fn times(from: Duration, to: Duration) -> String {
    format!("{:.3} to {:.3} ms", from.as_secs_f64() * 1_000.0, to.as_secs_f64() * 1_000.0)
}

const WORDS_MAX: usize = 14;
const PATIENCE: Duration = Duration::from_secs(3);
