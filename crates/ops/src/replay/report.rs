//! The result of a replay. It displays as a page that begins with the verdict, and serializes as the same in JSON.
//!
//! `--json` prints `verdict`; the counts of `requests`, `messages` and `keys`; all `differences`; what is `unjudged`, by reason;
//! `missing_scripts`; `measured`; and the `notes`. Each command of a transaction counts as a request.

use std::collections::BTreeMap;
use std::fmt::{Display, Formatter, Result};

use serde::Serialize;
use weft_advise::{counted, percent, size, times, wrapped};

use super::compare::Problem;
use super::measure::Measured;
use super::step::Doubt;
use super::tally::{Counts, Difference, Subject, Tally, Unjudged};

/// What a replay has found.
#[derive(Debug, Serialize)]
pub struct Report {
    /// All of it in one word.
    pub verdict: Verdict,
    target: String,
    requests: Counts,
    messages: Counts,
    keys: Counts,
    equal_nils: u64,
    equal_errors: u64,
    differences: Vec<Difference>,
    unjudged: Vec<Explained>,
    missing_scripts: BTreeMap<String, u64>,
    /// How long the requests took.
    seconds: f64,
    measured: Option<Measured>,
    notes: Vec<String>,
}

/// Whether the target has behaved like one server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// Nothing differs, and nearly all was judged.
    Equal,
    /// A reply, a message or a key differs.
    Different,
    /// Nothing differs, but too much could not be judged.
    Inconclusive,
    /// Nothing had differed when a signal stopped the replay.
    Interrupted,
}

#[derive(Debug, Serialize)]
struct Explained {
    subject: Subject,
    reason: Doubt,
    explanation: &'static str,
    #[serde(flatten)]
    unjudged: Unjudged,
}

/// What a replay has gathered so far.
#[derive(Default)]
pub(super) struct Findings {
    pub(super) tally: Tally,
    pub(super) differences: Vec<Difference>,
    pub(super) seconds: f64,
    pub(super) measured: Option<Measured>,
    pub(super) notes: Vec<String>,
}

impl Report {
    pub(super) fn new(findings: Findings, target: String, is_complete: bool) -> Self {
        let Findings { mut tally, mut differences, seconds, measured, mut notes } = findings;
        differences.extend(tally.take_differences());
        differences.sort_by_key(|difference| difference.line.unwrap_or(u64::MAX));
        let is_much = |part: u64, counts: Counts| part as f64 > UNJUDGED_SHARE_MAX * counts.total() as f64;
        let unreadable = tally.unjudged.get(&(Subject::Key, Doubt::Unreadable)).map_or(0, |keys| keys.count);
        let verdict = if !differences.is_empty() {
            Verdict::Different
        } else if !is_complete {
            Verdict::Interrupted
        } else if is_much(tally.requests.unjudged, tally.requests) || is_much(unreadable, tally.keys) {
            Verdict::Inconclusive
        } else {
            Verdict::Equal
        };
        if !is_complete {
            notes.insert(0, "The replay was stopped early. The rest of the log and the keys were not compared.".to_owned());
        }
        notes.push(NO_CONCURRENCY.to_owned());
        let explain = |((subject, reason), unjudged)| Explained { subject, reason, explanation: explanation(reason), unjudged };
        let mut unjudged = Vec::from_iter(tally.unjudged.into_iter().map(explain));
        unjudged.sort_by_key(|explained| std::cmp::Reverse(explained.unjudged.count));
        let Tally { requests, messages, keys, equal_nils, equal_errors, missing_scripts, .. } = tally;
        Self {
            verdict,
            target,
            requests,
            messages,
            keys,
            equal_nils,
            equal_errors,
            differences,
            unjudged,
            missing_scripts,
            seconds,
            measured,
            notes,
        }
    }

    fn write_verdict(&self, f: &mut Formatter<'_>) -> Result {
        let headline = match self.verdict {
            Verdict::Equal => "no difference",
            Verdict::Different => "there are differences",
            Verdict::Inconclusive => "no difference, but too much cannot be judged",
            Verdict::Interrupted => "no difference until the replay was stopped",
        };
        writeln!(f, "VERDICT: {headline}")?;
        for (counts, thing) in [(self.requests, "request"), (self.messages, "message"), (self.keys, "key")] {
            let [equal, different, unjudged] = [counts.equal, counts.different, counts.unjudged].map(number);
            if counts.total() > 0 || thing != "message" {
                writeln!(f, "  {}: {equal} equal, {different} different, {unjudged} not judged", counted(counts.total(), thing))?;
            }
        }
        let share = |count: u64| percent(count as f64 / self.requests.equal.max(1) as f64);
        let (nils, errors) = (share(self.equal_nils), share(self.equal_errors));
        wrapped(f, "  ", &format!("Compared one server with {}, in {:.1} s.", self.target, self.seconds))?;
        wrapped(f, "  ", &format!("Of the equal replies, {nils} are nil or empty, and {errors} are errors."))
    }

    fn write_differences(&self, f: &mut Formatter<'_>) -> Result {
        writeln!(f, "\nDIFFERENCES, in the order of the log")?;
        for (difference, position) in self.differences.iter().take(SHOWN_MAX).zip(1..) {
            let Difference { group, count, line, error, remedy, values, .. } = difference;
            let (title, place) = match group.subject {
                Subject::Request => (format!("{} {}", group.command, group.shape), "at"),
                Subject::Message => (format!("channel {}", group.shape), "for the subscriber of"),
                Subject::Key => (format!("key {}", group.shape), "of them was last used at"),
            };
            let code = error.as_ref().map(|code| format!(" ({code})")).unwrap_or_default();
            let first = line.map(|line| format!("; the first {place} line {line}")).unwrap_or_default();
            let text =
                format!("{}: {}{code}. {}{first}", title.trim_end(), description(group.problem), counted(*count, noun(group.subject)));
            wrapped(f, &format!("{position:>3}. "), &text)?;
            if let Some(values) = values {
                writeln!(f, "       {}\n       one server: {}\n       target:     {}", values.of, values.reference, values.target)?;
            }
            if let Some(remedy) = remedy {
                wrapped(f, "     remedy: ", remedy)?;
            }
        }
        if self.differences.len() > SHOWN_MAX {
            writeln!(f, "  --json lists all {} groups.", self.differences.len())?;
        }
        if self.differences.iter().all(|difference| difference.values.is_none()) {
            writeln!(f, "  --values shows the words of the keys, and the first request and both replies of each group.")?;
        }
        Ok(())
    }

    fn write_unjudged(&self, f: &mut Formatter<'_>) -> Result {
        writeln!(f, "\nNOT JUDGED")?;
        for Explained { subject, explanation, unjudged, .. } in &self.unjudged {
            let commands = Vec::from_iter(unjudged.commands.iter().map(String::as_str)).join(", ");
            let commands = if commands.is_empty() { commands } else { format!(" ({commands})") };
            wrapped(f, &format!("  {}: ", counted(unjudged.count, noun(*subject))), &format!("{explanation}{commands}"))?;
        }
        if !self.missing_scripts.is_empty() {
            writeln!(f, "  Name the files of these with --script:")?;
        }
        for (name, calls) in self.missing_scripts.iter().take(SHOWN_MAX) {
            writeln!(f, "    {name}  {}", counted(*calls, "call"))?;
        }
        Ok(())
    }
}

impl Display for Report {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        self.write_verdict(f)?;
        if !self.differences.is_empty() {
            self.write_differences(f)?;
        }
        if !self.unjudged.is_empty() {
            self.write_unjudged(f)?;
        }
        if let Some(measured) = &self.measured {
            let multiple =
                |factor: Option<f64>| factor.map_or("too few requests to tell".to_owned(), |factor| times(factor) + " one server's");
            let shards = Vec::from_iter(measured.shard_bytes.iter().copied().map(size)).join(", ");
            writeln!(f, "\nMEASURED on all shards together")?;
            writeln!(f, "  commands: {}\n  CPU time: {}", multiple(measured.commands), multiple(measured.cpu))?;
            wrapped(f, "  memory:   ", &format!("{shards} on the shards; {} on one server", size(measured.server_bytes)))?;
        }
        writeln!(f)?;
        self.notes.iter().try_for_each(|note| wrapped(f, "Note: ", note))
    }
}

fn number(count: u64) -> String {
    counted(count, "").trim_end_matches([' ', 's']).to_owned()
}

fn noun(subject: Subject) -> &'static str {
    match subject {
        Subject::Request => "request",
        Subject::Message => "message",
        Subject::Key => "key",
    }
}

fn description(problem: Problem) -> &'static str {
    match problem {
        Problem::Reply => "the target gives another reply",
        Problem::Error => "the target answers with an error",
        Problem::Connection => "the target closes the connection, or does not answer",
        Problem::Missing => "it is missing at the target",
        Problem::Extra => "only the target has it",
        Problem::Value => "the target has another value",
        Problem::Expiry => "the target has another expiry",
    }
}

fn explanation(doubt: Doubt) -> &'static str {
    match doubt {
        Doubt::Clock => "the result depends on the server's clock",
        Doubt::Expiry => "a key or a field may have expired between the runs on the two sides",
        Doubt::Random => "each server makes its own random choice",
        Doubt::Order => "SORT or a script uses the order of a set or a hash, which is each server's own",
        Doubt::Cursor => "a cursor is valid only at its server; the first call of a scan compares all of it",
        Doubt::Trimming => "each server trims a stream with ~ at a place of its own",
        Doubt::ServerState => "the reply describes the server itself",
        Doubt::Wording => "both sides answer with the same kind of error, in other words",
        Doubt::NotSent => "a replay does not send commands that administer a server, log in or change how replies arrive",
        Doubt::NoScript => "the text of a script is not known, so only its recorded writes were run",
        Doubt::UnknownCommand => "the temporary server cannot run the command; name another one with --server",
        Doubt::Incomplete => "the log lacks the other end of the transaction",
        Doubt::Unreadable => "DUMP failed, or its two results cannot be compared, as for the values of modules",
        Doubt::EarlierScript => "a clock or chance has sent an earlier script another way, and it writes such keys without declaring them",
        Doubt::EarlierDifference => "the result follows from another difference",
    }
}

const NO_CONCURRENCY: &str =
    "A replay in order tests no concurrency: no two clients compete for a key, none is blocked, and nothing fails.";

const UNJUDGED_SHARE_MAX: f64 = 0.1;
const SHOWN_MAX: usize = 30;
