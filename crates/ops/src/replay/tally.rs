//! Counts outcomes in bounded memory, and groups the differences by their command and the shape of their key.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::Serialize;
use weft_advise::{printable, shapes_of};
use weft_redis::command::Handling;
use weft_redis::resp::Value;

use super::compare::{Outcome, Problem, State, code, spelt_out};
use super::sides::{Compared, TARGET};
use super::step::{Call, Doubt, Key, Step};

#[derive(Default)]
pub(super) struct Tally {
    pub(super) shows_values: bool,
    pub(super) requests: Counts,
    pub(super) messages: Counts,
    pub(super) keys: Counts,
    /// How many of the equal replies are nil or empty, and how many are errors.
    pub(super) equal_nils: u64,
    pub(super) equal_errors: u64,
    pub(super) unjudged: BTreeMap<(Subject, Doubt), Unjudged>,
    /// The calls of each script or function whose text is not known.
    pub(super) missing_scripts: BTreeMap<String, u64>,
    differences: BTreeMap<Group, Difference>,
}

#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(super) struct Counts {
    pub(super) equal: u64,
    pub(super) different: u64,
    pub(super) unjudged: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Subject {
    Request,
    Message,
    Key,
}

#[derive(Debug, Default, Serialize)]
pub(super) struct Unjudged {
    pub(super) count: u64,
    /// The first few.
    pub(super) commands: BTreeSet<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(super) struct Group {
    pub(super) subject: Subject,
    /// Empty for messages and keys.
    pub(super) command: String,
    /// Of the first key, or of the channel.
    pub(super) shape: String,
    pub(super) problem: Problem,
}

/// The differences of one group, and the first of them.
#[derive(Debug, Serialize)]
pub(super) struct Difference {
    #[serde(flatten)]
    pub(super) group: Group,
    pub(super) count: u64,
    /// Of the request, of the subscription, or of the last write of the key.
    pub(super) line: Option<u64>,
    /// The first word of the target's error.
    pub(super) error: Option<String>,
    pub(super) remedy: Option<String>,
    /// Only on request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) values: Option<Values>,
    #[serde(skip)]
    pub(super) key: Key,
}

#[derive(Debug, Serialize)]
pub(super) struct Values {
    /// The request, the channel or the key.
    pub(super) of: String,
    pub(super) reference: String,
    pub(super) target: String,
}

impl Counts {
    pub(super) fn total(self) -> u64 {
        self.equal + self.different + self.unjudged
    }
}

impl Tally {
    pub(super) fn request(&mut self, step: &Step, call: &Call, outcome: Outcome, replies: &[Value; 2]) {
        if outcome == Outcome::Equal {
            let is_empty = replies[TARGET] == Value::Null || replies[TARGET].items().is_some_and(<[Value]>::is_empty);
            self.equal_nils += u64::from(is_empty && !call.keys.is_empty());
            self.equal_errors += u64::from(replies[TARGET].error().is_some());
        }
        let Some(problem) = self.count(Subject::Request, outcome, Some(call)) else { return };
        let key = call.keys.first().map(|(key, _)| key).or(step.keys().next().map(|(key, _)| key)).cloned().unwrap_or_default();
        let shows_values = self.shows_values;
        let Some(first) = self.add(Subject::Request, call.title(), &key, problem) else { return };
        let error = replies[TARGET].error().filter(|_| problem == Problem::Error);
        first.line = Some(call.line);
        // A script chooses its own error, whose first word may be a value.
        first.error =
            error.map(|error| code(error)).filter(|code| code.iter().all(u8::is_ascii_uppercase)).map(|code| quoted(code).replace('"', ""));
        first.remedy = remedy(call, problem, error);
        let request = || shortened(Vec::from_iter(call.request.args_from(0).map(quoted)).join(" "));
        first.values = shows_values.then(|| Values::new(request(), replies.each_ref().map(shown)));
    }

    /// Counts a request that was not sent.
    pub(super) fn omit(&mut self, call: &Call, doubt: Doubt) {
        self.count(Subject::Request, Outcome::Unjudged(doubt), Some(call));
    }

    pub(super) fn note_missing(&mut self, script: &Call) {
        let name = if script.is_function() { script.title() } else { printable(script.request.arg(1)) };
        if self.missing_scripts.len() < GROUPS_MAX || self.missing_scripts.contains_key(&name) {
            *self.missing_scripts.entry(name).or_default() += 1;
        }
    }

    /// Counts a message for the subscriber of `line`.
    pub(super) fn message(&mut self, line: u64, channel: &Bytes, outcome: Outcome, messages: [Option<&Value>; 2]) {
        let Some(problem) = self.count(Subject::Message, outcome, None) else { return };
        let shows_values = self.shows_values;
        let Some(first) = self.add(Subject::Message, String::new(), &(0, channel.clone()), problem) else { return };
        first.line = Some(line);
        first.values = shows_values.then(|| Values::new(quoted(channel), messages.map(|message| message.map_or("none".to_owned(), shown))));
    }

    pub(super) fn key(&mut self, compared: &Compared, line: Option<u64>) {
        let Some(problem) = self.count(Subject::Key, compared.outcome, None) else { return };
        let shows_values = self.shows_values;
        let Some(first) = self.add(Subject::Key, String::new(), &compared.key, problem) else { return };
        first.line = line;
        first.values = shows_values.then(|| Values::new(quoted(&compared.key.1), compared.states.each_ref().map(shown_state)));
    }

    /// The groups in the order of the log. Some IDs show only in several names together, so their groups are joined here.
    pub(super) fn take_differences(&mut self) -> Vec<Difference> {
        let mut all = Vec::from_iter(std::mem::take(&mut self.differences).into_values());
        all.sort_by_key(|difference| difference.line.unwrap_or(u64::MAX));
        let shapes = shapes_of(&Vec::from_iter(all.iter().map(|difference| name_for_shape(&difference.key))));
        let mut joined: Vec<Difference> = Vec::new();
        for (mut difference, shape) in all.into_iter().zip(shapes) {
            if difference.group.shape != OTHER_SHAPES && shape.contains("{id}") {
                difference.group.shape = shape;
            }
            match joined.iter_mut().find(|earlier| earlier.group == difference.group) {
                Some(earlier) => earlier.count += difference.count,
                None => joined.push(difference),
            }
        }
        if !self.shows_values {
            for difference in joined.iter_mut().filter(|difference| difference.group.shape != OTHER_SHAPES) {
                difference.group.shape = masked(&difference.group.shape);
            }
        }
        joined
    }

    /// Counts `outcome`, and returns its problem if it is a difference.
    fn count(&mut self, subject: Subject, outcome: Outcome, call: Option<&Call>) -> Option<Problem> {
        let counts = match subject {
            Subject::Request => &mut self.requests,
            Subject::Message => &mut self.messages,
            Subject::Key => &mut self.keys,
        };
        match outcome {
            Outcome::Equal => counts.equal += 1,
            Outcome::Different(problem) => {
                counts.different += 1;
                return Some(problem);
            }
            Outcome::Unjudged(doubt) => {
                counts.unjudged += 1;
                let unjudged = self.unjudged.entry((subject, doubt)).or_default();
                unjudged.count += 1;
                if unjudged.commands.len() < COMMANDS_MAX {
                    unjudged.commands.extend(call.map(Call::title));
                }
            }
        }
        None
    }

    /// Adds a difference to its group. Returns that if it is new.
    fn add(&mut self, subject: Subject, command: String, key: &Key, problem: Problem) -> Option<&mut Difference> {
        let shape = shapes_of(&[name_for_shape(key)]).concat();
        let mut group = Group { subject, command, shape, problem };
        if self.differences.len() >= GROUPS_MAX && !self.differences.contains_key(&group) {
            group.shape = OTHER_SHAPES.to_owned();
        }
        if self.differences.len() >= 2 * GROUPS_MAX && !self.differences.contains_key(&group) {
            group.command = "other commands".to_owned();
        }
        let difference = self.differences.entry(group.clone()).or_insert_with(|| {
            let key = (key.0, Bytes::copy_from_slice(&key.1));
            Difference { group, count: 0, line: None, error: None, remedy: None, values: None, key }
        });
        difference.count += 1;
        (difference.count == 1).then_some(difference)
    }
}

impl Values {
    /// Long texts are shown from a little before the place where they part.
    fn new(of: String, texts: [String; 2]) -> Self {
        let common = texts[0].bytes().zip(texts[1].bytes()).take_while(|(one, other)| one == other).count();
        let start = if common < SHOWN_BYTES_MAX / 2 { 0 } else { common - SHOWN_BYTES_MAX / 4 };
        let [reference, target] = texts.map(|text| shortened(format!("{}{}", if start > 0 { "..." } else { "" }, &text[start..])));
        Self { of: shortened(of), reference, target }
    }
}

/// What the user can do about a difference in the reply to `call`.
fn remedy(call: &Call, problem: Problem, error: Option<&Bytes>) -> Option<String> {
    let says = |words: &str| error.is_some_and(|error| memchr::memmem::find(error, words.as_bytes()).is_some());
    let remedy = match call.spec.map(|spec| spec.handling) {
        _ if problem == Problem::Connection => "A proxy may close the connection at a command that it does not support.",
        _ if problem != Problem::Error => return None,
        Some(Handling::Refused(reason) | Handling::Later(reason)) => return Some(format!("Do without this command: {reason}.")),
        Some(Handling::Disabled(_)) => "Do without this command. weft answers like a server that has it switched off.",
        _ if says("__weft:") => "Rename the keys that begin with __weft:, which are weft's own.",
        _ if says("DB index") || says("SELECT is not allowed") => "Use static shards or a cluster of Valkey 9, and raise `databases`.",
        _ if says("allow_eviction") => "Give the shards a volatile-* policy or noeviction, or set transactions.allow_eviction.",
        _ if says("compute_bytes_max") => {
            "Keep these keys together by an affinity rule or a hash tag, or raise transactions.compute_bytes_max."
        }
        _ if says("CROSSSLOT") || call.script.is_some() => {
            "Keep its keys together by an affinity rule or a hash tag; `weft advise` finds one."
        }
        _ => return None,
    };
    Some(remedy.to_owned())
}

fn name_for_shape(key: &Key) -> &[u8] {
    &key.1[..key.1.len().min(SHOWN_BYTES_MAX)]
}

/// `shape` with `*` for each of its words. No rule can tell a word of the program, such as `cart`, from the name of a user.
fn masked(shape: &str) -> String {
    let fields = shape.split(':').map(|field| if matches!(field, "" | "{id}") { field } else { "*" });
    Vec::from_iter(fields).join(":")
}

/// `value` in printable ASCII.
fn shown(value: &Value) -> String {
    match value {
        Value::Null => "nil".to_owned(),
        Value::Integer(number) => number.to_string(),
        Value::Simple(text) => text.escape_ascii().to_string(),
        Value::Error(text) => format!("(error) {}", text.escape_ascii()),
        Value::Bulk(text) | Value::Verbatim(text) | Value::BigNumber(text) => quoted(text),
        Value::Array(items) | Value::Set(items) | Value::Push(items) => format!("[{}]", Vec::from_iter(items.iter().map(shown)).join(", ")),
        Value::Map(pairs) => {
            format!("{{{}}}", Vec::from_iter(pairs.iter().map(|(key, value)| shown(key) + ": " + &shown(value))).join(", "))
        }
        Value::Boolean(truth) => truth.to_string(),
        Value::Double(number) => format!("{number:?}"),
    }
}

/// A key as the commands that would build it.
fn shown_state(state: &State) -> String {
    let Some(words) = state.dump.text().and_then(spelt_out) else { return shown(&state.dump) };
    let words = Vec::from_iter(words.iter().filter(|word| !word.is_empty()).map(|word| quoted(word)));
    format!("{}, PTTL {}", words.join(" "), shown(&state.ttl))
}

fn quoted(text: &[u8]) -> String {
    format!("\"{}\"", text.escape_ascii())
}

/// `text` must be ASCII.
fn shortened(text: String) -> String {
    if text.len() > SHOWN_BYTES_MAX { format!("{}...", &text[..SHOWN_BYTES_MAX]) } else { text }
}

const OTHER_SHAPES: &str = "(other keys)";

const GROUPS_MAX: usize = 1000;
const COMMANDS_MAX: usize = 8;
const SHOWN_BYTES_MAX: usize = 400;
