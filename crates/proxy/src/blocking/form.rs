//! Parses a blocking command: how long it waits, and which commands try it without waiting.
//!
//! Pure. The order in which arguments are checked, and the texts of the errors, are those of Redis 7.0.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use weft_redis::resp::{Proto, ReplyWriter, Request, Value, elements, error_reply, is_error, is_option};

use crate::blocking::waiters::{Family, QueueName};

/// A push of so many words fits into a script, which alone restores the key's expiry. It is even, because scores and members are pairs.
const UNDO_WORDS_MAX: usize = 7_800;

/// A parsed blocking command.
#[derive(Debug)]
pub(super) struct Form {
    /// How long to wait. `None` means for ever.
    pub(super) timeout: Option<Duration>,
    /// The type that its keys must have.
    pub(super) family: Family,
    /// The keys that the command waits for. It succeeds when one of them has something.
    pub(super) keys: Vec<Bytes>,
    /// The consumer group, if it is an XREADGROUP that asks only for new entries. With an option such as CLAIM, it may get others too.
    pub(super) group: Option<Arc<[u8]>>,
    /// What the command does then.
    pub(super) operation: Operation,
}

/// What a blocking command does when a key has something.
#[derive(Debug)]
pub(super) enum Operation {
    /// It takes something from the first of its keys that has something.
    Pop(Pop),
    /// It moves an element from its only key, by this LMOVE.
    Move(Request),
    /// It reads its streams, by this XREAD or XREADGROUP.
    Read(Request),
}

/// How to take something from a key.
#[derive(Debug)]
pub(super) struct Pop {
    /// The command for a single key. `None` if the blocking command replies like the command for several keys.
    single: Option<&'static str>,
    /// The command that chooses among several keys.
    several: &'static str,
    /// The arguments after the keys in that command.
    options: Vec<Bytes>,
}

/// One command that does not wait.
#[derive(Debug)]
pub(super) struct Try {
    /// The command.
    pub(super) request: Request,
    answer: Answer,
}

/// How the reply of a [`Try`] becomes that of the blocking command.
#[derive(Debug)]
enum Answer {
    /// It is the same.
    Same,
    /// Put the key in front: `value` becomes `[key, value]`, and `[member, score]` becomes `[key, member, score]`.
    Behind(Bytes),
    /// Flatten it: `[key, [value]]` becomes `[key, value]`, and `[key, [[member, score]]]` becomes `[key, member, score]`.
    Nested,
}

impl Form {
    /// The queue of each key in database `db`.
    pub(super) fn queues(&self, db: u32) -> Vec<QueueName> {
        self.keys.iter().map(|key| QueueName { db, key: key.clone(), family: self.family, group: self.group.clone() }).collect()
    }

    /// The key to which the command moves an element.
    pub(super) fn destination(&self) -> Option<Bytes> {
        match &self.operation {
            Operation::Move(lmove) => Some(lmove.arg_bytes(2)),
            Operation::Pop(_) | Operation::Read(_) => None,
        }
    }
}

impl Pop {
    /// The command that takes something from the first of `keys` that has something. All of them are at one participant.
    pub(super) fn from(&self, keys: &[Bytes]) -> Try {
        if let (Some(command), [key]) = (self.single, keys) {
            return Try { request: Request::new(&[command.as_bytes(), key]), answer: Answer::Behind(key.clone()) };
        }
        let count = keys.len().to_string();
        let mut args: Vec<&[u8]> = vec![self.several.as_bytes(), count.as_bytes()];
        args.extend(keys.iter().chain(&self.options).map(|arg| &arg[..]));
        Try { request: Request::new(&args), answer: if self.single.is_some() { Answer::Nested } else { Answer::Same } }
    }

    /// The commands that put the elements in `reply`, that of the blocking command, back where they were.
    pub(super) fn undo(&self, reply: &Bytes) -> Option<Vec<Request>> {
        let frames = items(reply.clone()).into_iter().flat_map(items).flat_map(items);
        let words: Vec<Bytes> = frames.map(|frame| word(&frame)).collect::<Option<_>>()?;
        let (key, taken) = words.split_first()?;
        let head: Vec<&[u8]> = match self.options.first()? {
            side if is_option(side, "LEFT") => vec![b"LPUSH", key],
            side if is_option(side, "RIGHT") => vec![b"RPUSH", key],
            // A member that has been added again keeps its new score.
            _ => vec![b"ZADD", key, b"NX"],
        };
        // In reverse, the first element of a list ends up outermost again, and each score comes before its member.
        let reversed: Vec<&[u8]> = taken.iter().rev().map(|word| &word[..]).collect();
        Some(reversed.chunks(UNDO_WORDS_MAX).map(|chunk| Request::new(&[&head[..], chunk].concat())).collect())
    }
}

impl Try {
    /// The reply of the blocking command, made from the reply `frame` of this try. `None` if there was nothing.
    pub(super) fn reply(&self, frame: Bytes, proto: Proto) -> Option<Bytes> {
        if is_nothing(&frame) {
            return None;
        }
        let parts = match &self.answer {
            _ if is_error(&frame) => return Some(frame),
            Answer::Same => return Some(frame),
            Answer::Behind(key) => {
                let mut name = Vec::new();
                ReplyWriter::new(&mut name, proto).bulk(key);
                [vec![name.into()], items(frame)].concat()
            }
            Answer::Nested => items(frame).into_iter().flat_map(items).flat_map(items).collect(),
        };
        let mut out = Vec::new();
        ReplyWriter::new(&mut out, proto).array(parts.len());
        parts.iter().for_each(|part| out.extend_from_slice(part));
        Some(out.into())
    }
}

/// `request`, an XREADGROUP, so that it takes entries only from those of its streams for which `takes` says so.
///
/// It asks the others for the consumer's pending entries after the last id but one. So the server still checks these streams and their groups.
pub(super) fn sparing(request: &Request, takes: &[bool]) -> Request {
    let mut args: Vec<&[u8]> = request.args_from(0).collect();
    for (id, _) in args.iter_mut().rev().zip(takes.iter().rev()).filter(|(_, takes)| !**takes) {
        *id = b"18446744073709551615-18446744073709551614";
    }
    Request::new(&args)
}

/// `request`, an XREADGROUP, with only those of its streams for which `stays` says so.
pub(super) fn narrowed(request: &Request, stays: &[bool]) -> Request {
    let options = std::iter::repeat_n(&true, request.argc() - 2 * stays.len());
    let args = request.args_from(0).zip(options.chain(stays).chain(stays));
    Request::new(&args.filter_map(|(arg, stays)| stays.then_some(arg)).collect::<Vec<_>>())
}

/// The reply `frame` of an XREADGROUP without the streams that have no entries.
pub(super) fn without_empty_streams(frame: Bytes, proto: Proto) -> Bytes {
    let Ok(Some(parts)) = elements(&frame) else { return frame };
    let has_entries = |stream: &&[Bytes]| match proto {
        Proto::Resp2 => !items(stream[0].clone()).last().is_some_and(|entries| is_nothing(entries)),
        Proto::Resp3 => !is_nothing(&stream[1]),
    };
    let streams: Vec<&[Bytes]> = parts.chunks_exact(if proto == Proto::Resp2 { 1 } else { 2 }).filter(has_entries).collect();
    let mut out = Vec::new();
    match proto {
        Proto::Resp2 => ReplyWriter::new(&mut out, proto).array(streams.len()),
        Proto::Resp3 => ReplyWriter::new(&mut out, proto).map(streams.len()),
    }
    streams.into_iter().flatten().for_each(|part| out.extend_from_slice(part));
    out.into()
}

/// The elements of `frame`. If it has none, `frame` itself.
fn items(frame: Bytes) -> Vec<Bytes> {
    elements(&frame).ok().flatten().unwrap_or_else(|| vec![frame])
}

/// The text of `frame`, which is a string or a score.
fn word(frame: &Bytes) -> Option<Bytes> {
    match frame.strip_prefix(b",") {
        Some(score) => Some(frame.slice_ref(score.trim_ascii_end())),
        None => Value::parse(frame).ok()?.text().cloned(),
    }
}

/// Whether `frame` says that there was nothing: a null of any form, or an empty array or map.
pub(super) fn is_nothing(frame: &[u8]) -> bool {
    matches!(frame, b"$-1\r\n" | b"*-1\r\n" | b"_\r\n" | b"*0\r\n" | b"%0\r\n")
}

/// The `error` of [`form`] as servers give it since 7.2, which no longer take a time-out that overflows for a negative one.
pub(super) fn in_newer_words(error: &'static str, name: &str, request: &Request) -> &'static str {
    let timeout = match name {
        "xread" | "xreadgroup" => return error,
        "blmpop" | "bzmpop" => request.arg(1),
        _ => request.arg(request.argc() - 1),
    };
    if error == error_reply::TIMEOUT_NEGATIVE && !timeout.starts_with(b"-") { error_reply::TIMEOUT_OUT_OF_RANGE } else { error }
}

/// Parses the blocking command `name`.
///
/// # Errors
/// The text of the error reply.
pub(super) fn form(name: &str, request: &Request) -> Result<Form, &'static str> {
    let last = request.argc() - 1;
    match name {
        "blpop" => pops(request, Family::List, ["LPOP", "LMPOP", "LEFT"]),
        "brpop" => pops(request, Family::List, ["RPOP", "LMPOP", "RIGHT"]),
        "bzpopmin" => pops(request, Family::SortedSet, ["ZPOPMIN", "ZMPOP", "MIN"]),
        "bzpopmax" => pops(request, Family::SortedSet, ["ZPOPMAX", "ZMPOP", "MAX"]),
        "blmove" if !(3..=4).all(|index| is_one_of(request.arg(index), ["LEFT", "RIGHT"])) => Err(error_reply::SYNTAX),
        "blmove" => moves(request, &[request.arg(3), request.arg(4)], last),
        "brpoplpush" => moves(request, &[b"RIGHT", b"LEFT"], last),
        "blmpop" => pops_several(request, "LMPOP", Family::List, ["LEFT", "RIGHT"]),
        "bzmpop" => pops_several(request, "ZMPOP", Family::SortedSet, ["MIN", "MAX"]),
        _ => streams(request),
    }
}

/// `BLPOP key [key ...] timeout`
fn pops(request: &Request, family: Family, [single, several, side]: [&'static str; 3]) -> Result<Form, &'static str> {
    let last = request.argc() - 1;
    let pop = Pop { single: Some(single), several, options: vec![Bytes::from_static(side.as_bytes())] };
    let keys = (1..last).map(|index| request.arg_bytes(index)).collect();
    Ok(Form { timeout: seconds(request.arg(last))?, family, keys, group: None, operation: Operation::Pop(pop) })
}

/// `BLMOVE source destination from to timeout`
fn moves(request: &Request, sides: &[&[u8]; 2], timeout: usize) -> Result<Form, &'static str> {
    let command = Request::new(&[b"LMOVE", request.arg(1), request.arg(2), sides[0], sides[1]]);
    let (timeout, keys) = (seconds(request.arg(timeout))?, vec![request.arg_bytes(1)]);
    Ok(Form { timeout, family: Family::List, keys, group: None, operation: Operation::Move(command) })
}

/// `BLMPOP timeout numkeys key [key ...] LEFT|RIGHT [COUNT count]`
fn pops_several(request: &Request, several: &'static str, family: Family, sides: [&str; 2]) -> Result<Form, &'static str> {
    let count = positive(request.arg(2)).ok_or(error_reply::NUMKEYS)?;
    let side = usize::try_from(count)
        .ok()
        .and_then(|count| count.checked_add(3))
        .filter(|&side| side < request.argc())
        .ok_or(error_reply::SYNTAX)?;
    if !is_one_of(request.arg(side), sides) {
        return Err(error_reply::SYNTAX);
    }
    match request.argc() - side {
        1 => {}
        3 if is_one_of(request.arg(side + 1), ["COUNT"]) => drop(positive(request.arg(side + 2)).ok_or(error_reply::COUNT)?),
        _ => return Err(error_reply::SYNTAX),
    }
    let args = |range: std::ops::Range<usize>| range.map(|index| request.arg_bytes(index)).collect();
    let pop = Pop { single: None, several, options: args(side..request.argc()) };
    Ok(Form { timeout: seconds(request.arg(1))?, family, keys: args(3..side), group: None, operation: Operation::Pop(pop) })
}

/// `XREAD [COUNT count] BLOCK milliseconds STREAMS key [key ...] id [id ...]`, and XREADGROUP.
fn streams(request: &Request) -> Result<Form, &'static str> {
    let (mut timeout, mut group, mut is_plain, mut index) = (None, None, true, 1);
    let mut args: Vec<&[u8]> = vec![request.arg(0)];
    while index < request.argc() && !is_one_of(request.arg(index), ["STREAMS"]) {
        let values = match request.arg(index) {
            word if is_one_of(word, ["BLOCK"]) => {
                timeout = milliseconds(request.args_from(index + 1).next().ok_or(error_reply::SYNTAX)?)?;
                index += 2;
                continue;
            }
            word if is_one_of(word, ["COUNT"]) => 1,
            word if is_one_of(word, ["GROUP"]) => {
                group = request.args_from(index + 1).next();
                2
            }
            word => {
                is_plain &= is_one_of(word, ["NOACK"]);
                0
            }
        };
        args.extend(request.args_from(index).take(values + 1));
        index += values + 1;
    }
    if index >= request.argc() {
        return Err(error_reply::SYNTAX);
    }
    // Without BLOCK too, it could be so short that a server complains of that instead.
    if group.is_none() && is_plain && is_one_of(request.arg(0), ["XREADGROUP"]) {
        return Err(error_reply::MISSING_GROUP);
    }
    args.extend(request.args_from(index));
    let first = index + 1;
    let keys: Vec<Bytes> = (first..first + (request.argc() - first) / 2).map(|index| request.arg_bytes(index)).collect();
    let group = group.filter(|_| is_plain && request.args_from(first + keys.len()).all(|id| id == b">")).map(Arc::from);
    Ok(Form { timeout, family: Family::Stream, keys, group, operation: Operation::Read(Request::new(&args)) })
}

fn is_one_of<const N: usize>(arg: &[u8], words: [&str; N]) -> bool {
    words.iter().any(|word| is_option(arg, word))
}

fn positive(arg: &[u8]) -> Option<i64> {
    integer(arg).filter(|&value| value > 0)
}

/// A time in seconds, perhaps with a fraction, as C parses it.
fn seconds(arg: &[u8]) -> Result<Option<Duration>, &'static str> {
    let text = std::str::from_utf8(arg).ok().filter(|text| !text.is_empty() && !text.starts_with(char::is_whitespace));
    let seconds = text.and_then(float).ok_or(error_reply::TIMEOUT_NOT_A_FLOAT)?;
    let milliseconds = seconds * 1000.0;
    match () {
        // Redis converts to a 64-bit integer before it checks the sign, so a value that overflows looks negative.
        () if !(0.0..i64::MAX as f64).contains(&milliseconds) => Err(error_reply::TIMEOUT_NEGATIVE),
        () => Ok(wait(milliseconds.ceil() as u64)),
    }
}

fn milliseconds(arg: &[u8]) -> Result<Option<Duration>, &'static str> {
    match integer(arg).ok_or(error_reply::TIMEOUT_NOT_AN_INTEGER)? {
        ..0 => Err(error_reply::TIMEOUT_NEGATIVE),
        milliseconds => Ok(wait(milliseconds.unsigned_abs())),
    }
}

fn wait(milliseconds: u64) -> Option<Duration> {
    (milliseconds > 0).then(|| Duration::from_millis(milliseconds))
}

fn float(text: &str) -> Option<f64> {
    let digits = text.strip_prefix(['-', '+']).unwrap_or(text);
    match digits.strip_prefix("0x").or_else(|| digits.strip_prefix("0X")) {
        Some(hex) => {
            let value = u64::from_str_radix(hex, 16).ok()? as f64;
            Some(if text.starts_with('-') { -value } else { value })
        }
        None => text.parse().ok().filter(|value: &f64| !value.is_nan()),
    }
}

/// `arg` as an integer by Redis's rules: without a plus sign, leading zeros or spaces.
fn integer(arg: &[u8]) -> Option<i64> {
    let value: i64 = std::str::from_utf8(arg).ok()?.parse().ok()?;
    (itoa::Buffer::new().format(value).as_bytes() == arg).then_some(value)
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    fn parse(line: &str) -> Result<Form, &'static str> {
        let args: Vec<&str> = line.split(' ').collect();
        form(&args[0].to_lowercase(), &Request::new(&args))
    }

    /// What is tried for all keys, and for the first alone.
    fn tries(line: &str) -> [String; 2] {
        let text = |request: &Request| request.args_from(0).map(String::from_utf8_lossy).collect::<Vec<_>>().join(" ");
        let form = parse(line).unwrap();
        match &form.operation {
            Operation::Pop(pop) => [&form.keys[..], &form.keys[..1]].map(|keys| text(&pop.from(keys).request)),
            Operation::Move(request) | Operation::Read(request) => [text(request), text(request)],
        }
    }

    #[test]
    fn each_command_is_tried_by_one_that_does_not_wait() {
        assert_eq!(tries("BLPOP a b 0"), ["LMPOP 2 a b LEFT", "LPOP a"]);
        assert_eq!(tries("BZPOPMAX z 1.5"), ["ZPOPMAX z"; 2]);
        assert_eq!(tries("BLMOVE a b left RIGHT 0"), ["LMOVE a b left RIGHT"; 2]);
        assert_eq!(tries("BRPOPLPUSH a b 0"), ["LMOVE a b RIGHT LEFT"; 2]);
        assert_eq!(tries("BLMPOP 0 2 a b LEFT COUNT 3"), ["LMPOP 2 a b LEFT COUNT 3", "LMPOP 1 a LEFT COUNT 3"]);
        assert_eq!(tries("BZMPOP 0 1 z min"), ["ZMPOP 1 z min"; 2]);
        assert_eq!(tries("XREAD COUNT 2 BLOCK 10 STREAMS a b 0 $"), ["XREAD COUNT 2 STREAMS a b 0 $"; 2]);
        assert_eq!(tries("XREADGROUP GROUP BLOCK c BLOCK 5 STREAMS s >"), ["XREADGROUP GROUP BLOCK c STREAMS s >"; 2]);
    }

    #[test]
    fn replies_take_the_shape_of_the_blocking_command() {
        let reply = |line: &str, keys: usize, frame: &'static str| {
            let form = parse(line).unwrap();
            let Operation::Pop(pop) = &form.operation else { unreachable!("{line}") };
            pop.from(&form.keys[..keys]).reply(Bytes::from_static(frame.as_bytes()), Proto::Resp2)
        };
        let (one, nested) = ("*2\r\n$1\r\na\r\n$1\r\nv\r\n", "*2\r\n$1\r\na\r\n*1\r\n$1\r\nv\r\n");
        assert_eq!(reply("BLPOP a b 0", 1, "$1\r\nv\r\n").unwrap(), one);
        assert_eq!(reply("BLPOP a b 0", 2, nested).unwrap(), one);
        assert_eq!(reply("BLMPOP 0 1 a LEFT", 1, nested).unwrap(), nested);
        let scored = "*3\r\n$1\r\na\r\n$1\r\nm\r\n$1\r\n1\r\n";
        assert_eq!(reply("BZPOPMIN a b 0", 1, "*2\r\n$1\r\nm\r\n$1\r\n1\r\n").unwrap(), scored);
        assert_eq!(reply("BZPOPMIN a b 0", 2, "*2\r\n$1\r\na\r\n*1\r\n*2\r\n$1\r\nm\r\n$1\r\n1\r\n").unwrap(), scored);
        assert_eq!(reply("BLPOP a b 0", 2, "*-1\r\n"), None);
        assert_eq!(reply("BLPOP a b 0", 2, "-WRONGTYPE x\r\n").unwrap(), "-WRONGTYPE x\r\n");
    }

    #[test]
    fn time_is_read_as_redis_reads_it() {
        let timeout = |text: &str| parse(&format!("BLPOP k {text}")).map(|form| form.timeout);
        assert_eq!(timeout("0"), Ok(None));
        assert_eq!(timeout("0.0001"), Ok(Some(Duration::from_millis(1))));
        assert_eq!(timeout("1.5"), Ok(Some(Duration::from_millis(1500))));
        assert_eq!(timeout("-1"), Err(error_reply::TIMEOUT_NEGATIVE));
        for text in ["x", "nan", "1 "] {
            assert_eq!(timeout(text), Err(error_reply::TIMEOUT_NOT_A_FLOAT), "{text}");
        }
        for text in ["inf", "1e30", "0x7FFFFFFFFFFFFFFF", "-0.1"] {
            assert_eq!(timeout(text), Err(error_reply::TIMEOUT_NEGATIVE), "{text}");
        }
        assert_eq!(parse("XREAD BLOCK 1.5 STREAMS s 0").unwrap_err(), error_reply::TIMEOUT_NOT_AN_INTEGER);
        assert_eq!(parse("XREAD BLOCK -1 STREAMS s 0").unwrap_err(), error_reply::TIMEOUT_NEGATIVE);
    }

    #[test]
    fn what_is_wrong_is_said_in_redis_words() {
        assert_eq!(parse("BLMPOP 0 0 k LEFT").unwrap_err(), error_reply::NUMKEYS);
        assert_eq!(parse("BLMPOP 0 1 k UP").unwrap_err(), error_reply::SYNTAX);
        assert_eq!(parse("BLMPOP 0 9 k LEFT").unwrap_err(), error_reply::SYNTAX);
        assert_eq!(parse("BLMPOP 0 1 k LEFT COUNT 0").unwrap_err(), error_reply::COUNT);
        assert_eq!(parse("BLMOVE a b UP LEFT x").unwrap_err(), error_reply::SYNTAX);
        assert_eq!(parse("XREAD BLOCK 1 k 0").unwrap_err(), error_reply::SYNTAX);
    }
}
