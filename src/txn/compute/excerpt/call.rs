//! The calls that a run has made on excerpts, from its scripts or as commands of their own, and the hints that go the other way.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::Run;
use crate::command::{self, Flags, Keys};
use crate::resp::{Proto, ReplyWriter, Request, Value, elements};
use crate::txn::compute::copy::image::{Name, Words, texts, with_key};
use crate::txn::outcome::ExecError;
use crate::upstream::give_way;

/// The index of a command, and for a call of its script the name that `excerpts.lua` gives it.
type CallId = (usize, Bytes);

/// The hints for a run.
pub(crate) type Hints = BTreeMap<CallId, Hint>;

/// How the home carries out a call, so that it acts on an excerpt as on the whole value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Hint {
    /// A key and a read of its copy. It runs just before the call, and the review gets its reply.
    pub look: Option<(Bytes, Words)>,
    /// These words and the key replace so many of the call's first words.
    pub head: Option<(Words, usize)>,
    /// The reply. Unless there is a `head`, the call need not run.
    pub answer: Option<Bytes>,
    /// What is added to a count in the reply. By default that is the number of omitted elements, for the [`COUNTING`] commands.
    pub more: Option<i64>,
}

impl Hint {
    /// The request of its look, if the names of copies begin with `prefix`.
    pub(crate) fn look(&self, prefix: &[u8]) -> Option<Request> {
        self.look.as_ref().map(|(key, words)| with_key(words, &[prefix, key].concat()))
    }

    /// What the home runs for `request`, a command outside scripts.
    pub(crate) fn request(&self, request: Request) -> Request {
        let Some((head, cut)) = &self.head else { return request };
        with_key(&Vec::from_iter(head.iter().map(|word| &word[..]).chain(request.args_from(*cut))), request.arg(1))
    }

    /// The client's reply, if the home has given `reply` to the command `name` on an excerpt that has `omitted` so many elements.
    pub(crate) fn reply(&self, name: &str, omitted: Option<i64>, reply: Bytes) -> Bytes {
        let reply = self.answer.clone().filter(|_| self.head.is_none() || !reply.starts_with(b"-")).unwrap_or(reply);
        match self.more.or_else(|| omitted.filter(|_| is_among(name, COUNTING))) {
            Some(more @ 1..) if let Ok(Value::Integer(count @ 0..)) = Value::parse(&reply) => format!(":{}\r\n", count + more).into(),
            _ => reply,
        }
    }

    /// As `excerpts.lua` reads it.
    pub(crate) fn encoded(&self, prefix: &[u8]) -> Bytes {
        let mut out = b"*5\r\n".to_vec();
        for request in [self.look(prefix), self.head.as_ref().map(|(head, _)| with_key(head, b""))] {
            out.extend_from_slice(request.as_ref().map_or(&b"$-1\r\n"[..], |request| request.bytes()));
        }
        let mut writer = ReplyWriter::new(&mut out, Proto::Resp2);
        writer.integer(self.head.as_ref().map_or(0, |(_, cut)| *cut as i64));
        match &self.answer {
            Some(answer) => writer.bulk(answer),
            None => writer.null(),
        }
        match self.more {
            Some(more) => writer.integer(more),
            None => writer.null(),
        }
        out.into()
    }
}

/// The commands that answer the length of their key.
pub(crate) const COUNTING: &str = "append hlen linsert llen lpush lpushx rpush rpushx scard strlen xlen zcard";

/// The commands that write at an offset. A script's call of one runs only with a hint.
pub(crate) const PLACED: &str = "bitfield setbit setrange";

/// A command that has used an excerpt.
pub(super) struct Call {
    pub(super) id: CallId,
    /// As in the command table. Empty if weft cannot tell its keys.
    pub(super) name: &'static str,
    pub(super) request: Request,
    pub(super) db: u32,
    pub(super) proto: Proto,
    /// The positions of its keys.
    pub(super) keys: Vec<usize>,
    /// The keys with excerpts that it has used.
    pub(super) touched: BTreeSet<Name>,
    /// The reply to a write, also as a frame. Null before the first run.
    pub(super) reply: Value,
    pub(super) frame: Bytes,
    /// The reply to the look of its hint, or null.
    pub(super) look: Value,
    /// It only reads its one key, so that key's shard can answer it.
    pub(super) may_ask: bool,
    /// The look at its [`super::driver`].
    pub(super) driver: Option<(Bytes, Words)>,
}

/// The calls of `run` in their order, as far as they use a key for which `is_excerpt` holds.
pub(super) async fn all(run: Run<'_>, is_excerpt: impl Fn(&Name) -> bool) -> Result<Vec<Call>, ExecError> {
    let (mut calls, mut proto) = (Vec::new(), run.proto);
    for (index, command) in run.commands.iter().enumerate() {
        give_way().await;
        let request = &command.request;
        if command.is_script() {
            for [id, note] in run.worked.and_then(|worked| worked.notes.get(&index)).into_iter().flat_map(|notes| &notes.calls) {
                give_way().await;
                calls.push(Call::noted((index, id.clone()), command.db, note).ok_or(ExecError::Unreachable)?);
            }
            continue;
        }
        if command.spec.name == "hello" {
            proto = if request.arg(1) == b"3" { Proto::Resp3 } else { Proto::Resp2 };
        }
        let names = command.keys.iter().map(|(key, place)| (place.db, request.arg_bytes(key.index as usize)));
        let touched = BTreeSet::from_iter(names.filter(&is_excerpt));
        if !touched.is_empty() {
            let reply = run.worked.filter(|_| command.writes()).and_then(|worked| worked.replies.get(index));
            let replies = [reply, run.looks.get(&index)];
            calls.push(Call::new((index, Bytes::new()), request.clone(), command.db, proto, touched, replies));
        }
    }
    Ok(calls)
}

impl Call {
    fn new(id: CallId, request: Request, db: u32, proto: Proto, touched: BTreeSet<Name>, replies: [Option<&Bytes>; 2]) -> Self {
        let mut keys = Keys::new();
        let spec = command::lookup(&request).ok().filter(|spec| command::keys(spec, &request, &mut keys).is_ok());
        // PFCOUNT stores its result in the value. The home must be able to restore what DUMP answers.
        let only_reads = spec.is_some_and(|spec| {
            spec.flags.contains(Flags::READONLY) && !command::may_wait(spec, &request) && !is_among(spec.name, "dump pfcount")
        });
        let (name, may_ask) = (spec.map_or("", |spec| spec.name), only_reads && keys.len() == 1);
        let [reply, look] = replies.map(|frame| frame.and_then(|frame| Value::parse(frame).ok()).unwrap_or(Value::Null));
        let (keys, frame) = (keys.iter().map(|key| key.index as usize).collect(), replies[0].cloned().unwrap_or_default());
        Self { id, name, request, db, proto, keys, touched, reply, frame, look, may_ask, driver: None }
    }

    /// Reads a `note` of `excerpts.lua`.
    fn noted(id: CallId, db: u32, note: &Bytes) -> Option<Self> {
        let [proto, words, touched, reply, look] = &elements(note).ok()??[..] else { return None };
        let [words, touched] = [words, touched].map(|array| texts(&Value::parse(array).ok()?));
        let (proto, touched) = (if proto == ":3\r\n" { Proto::Resp3 } else { Proto::Resp2 }, touched?.into_iter().map(|key| (db, key)));
        Some(Self::new(id, Request::new(&words?), db, proto, touched.collect(), [Some(reply), Some(look)]))
    }

    pub(super) fn is_among(&self, names: &str) -> bool {
        is_among(self.name, names)
    }

    pub(super) fn argc(&self) -> usize {
        self.request.argc()
    }

    /// The word at position `at`; empty if there is none.
    pub(super) fn arg(&self, at: usize) -> &[u8] {
        if at < self.argc() { self.request.arg(at) } else { b"" }
    }

    /// The words from position `at` on.
    pub(super) fn args(&self, at: usize) -> impl Iterator<Item = &[u8]> {
        (at..self.argc()).map(|at| self.request.arg(at))
    }

    /// Whether the word at position `at` is one of `options`.
    pub(super) fn is(&self, at: usize, options: &str) -> bool {
        options.split(' ').any(|option| self.arg(at).eq_ignore_ascii_case(option.as_bytes()))
    }

    /// The position of the first word from `at` on that is none of `options`.
    pub(super) fn behind(&self, at: usize, options: &str) -> usize {
        (at..self.argc()).find(|at| !self.is(*at, options)).unwrap_or(self.argc())
    }

    /// The integer at position `at`, if a server reads it as one. It is cut to a size that no value reaches, so sums cannot overflow.
    pub(super) fn integer(&self, at: usize) -> Option<i64> {
        let text = std::str::from_utf8(self.arg(at)).ok()?;
        text.parse::<i64>().ok().filter(|number| number.to_string() == text).map(|number| number.clamp(-HUGE, HUGE))
    }

    /// The count at position `at`, which is the last word or missing.
    pub(super) fn count(&self, at: usize) -> Option<i64> {
        if self.argc() <= at { Some(1) } else { self.integer(at).filter(|count| *count >= 0 && self.argc() == at + 1) }
    }

    /// The number in its reply, or 0.
    pub(super) fn counted(&self) -> i64 {
        self.reply.integer().unwrap_or(0).clamp(0, HUGE)
    }

    /// Whether it has run, with a reply that is neither an error nor null.
    pub(super) fn has_result(&self) -> bool {
        !matches!(self.reply, Value::Null | Value::Error(_))
    }

    /// The position of the key that it overwrites without reading it.
    pub(super) fn destination(&self) -> Option<usize> {
        match self.name {
            "bitop" | "copy" | "rename" | "renamenx" => Some(2),
            "geosearchstore" | "restore" | "sdiffstore" | "sinterstore" | "sunionstore" | "zdiffstore" | "zinterstore" | "zrangestore"
            | "zunionstore" => Some(1),
            _ => None,
        }
    }
}

fn is_among(name: &str, names: &str) -> bool {
    names.split(' ').any(|listed| listed == name)
}

/// Above any length, and any time in milliseconds of this century.
pub(super) const HUGE: i64 = 1 << 42;
