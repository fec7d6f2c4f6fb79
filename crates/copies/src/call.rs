//! The calls of a run that write or use a partial copy, from its scripts or as commands of their own, and what their words mean.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use weft_redis::command::{self, Flags, Keys, Part, Touch, Writes, is_harmless_write};
use weft_redis::resp::{Proto, Request, Value, is_option, parse_integer, parse_number};
use weft_shards::upstream::give_way;
use weft_txn::ExecError;
use weft_txn::protocol::packed::Packed;

use crate::command::CrossShardCommand;
use crate::copy::image::{Content, Image, Name, Words};
use crate::notes::CUT;
use crate::partial_copy::hint::CallId;
use crate::worked::Worked;

/// A command that has run, or will.
pub(super) struct Call {
    pub(super) id: CallId,
    /// As in the command table. Empty if weft cannot tell its keys, or if its note has cut words.
    pub(super) name: &'static str,
    pub(super) touch: Touch,
    pub(super) request: Request,
    pub(super) db: u32,
    pub(super) proto: Proto,
    /// The positions of its keys.
    pub(super) keys: Vec<usize>,
    /// The keys with partial copies that it has used, and the keys that it may have written.
    pub(super) touched: BTreeSet<Name>,
    pub(super) written: BTreeSet<Name>,
    /// The reply to a write, also as a frame. Null before the first run.
    pub(super) reply: Value,
    pub(super) frame: Bytes,
    /// The reply to the look of its hint, or null.
    pub(super) look: Value,
    /// It only reads its one key, so that key's shard can answer it.
    pub(super) may_ask: bool,
    /// For an intersection or a difference, the look at the source that has every member of the result.
    pub(super) driver: Option<(Bytes, Words)>,
    /// The value from which it can be [repeated](crate::replay), if the run has noted that.
    pub(super) derived: Option<Option<Image>>,
}

/// The calls of a run in their order. They are read one at a time, because a [`Call`] takes several times the memory of its note.
pub(super) struct Calls<'a> {
    commands: &'a [CrossShardCommand],
    worked: Option<&'a Worked>,
    looks: &'a BTreeMap<usize, Bytes>,
    /// The index of the next command.
    index: usize,
    /// The unread notes of the script before that command.
    notes: &'a [[Bytes; 2]],
    proto: Proto,
}

impl<'a> Calls<'a> {
    /// The calls of `commands` in the run that has `worked`. The other arguments are as in [`Run`](crate::partial_copy::Run).
    pub(super) fn of(
        commands: &'a [CrossShardCommand],
        proto: Proto,
        worked: Option<&'a Worked>,
        looks: &'a BTreeMap<usize, Bytes>,
    ) -> Self {
        Self { commands, worked, looks, index: 0, notes: &[], proto }
    }

    /// The next call that writes, or uses a key for which `is_partial_copy` holds.
    pub(super) async fn next(&mut self, is_partial_copy: impl Fn(&Name) -> bool) -> Result<Option<Call>, ExecError> {
        loop {
            give_way().await;
            if let Some([id, note]) = self.notes.split_off_first() {
                let script = self.index - 1;
                return Call::noted((script, id.clone()), self.commands[script].db, note).map(Some).ok_or(ExecError::Unreachable);
            }
            let index = self.index;
            let Some(command) = self.commands.get(index) else { return Ok(None) };
            self.index += 1;
            if command.is_script() {
                self.notes = self.worked.and_then(|worked| worked.notes.get(&index)).map_or(&[], |notes| &notes.calls);
                continue;
            }
            let request = &command.request;
            if command.spec.name == "hello" {
                self.proto = if request.arg(1) == b"3" { Proto::Resp3 } else { Proto::Resp2 };
            }
            let names = command.keys.iter().map(|(key, place)| (place.db, request.arg_bytes(key.index as usize)));
            let touched = BTreeSet::from_iter(names.filter(&is_partial_copy));
            if !touched.is_empty() || command.writes() {
                let written = command.written().map(|(place, key)| (place.db, request.bytes().slice_ref(key))).collect();
                let reply = self.worked.filter(|_| command.writes()).and_then(|worked| worked.replies.get(index));
                let replies = [reply, self.looks.get(&index)];
                let call = Call::new((index, Bytes::new()), request.clone(), command.db, self.proto, [touched, written], replies);
                return Ok(Some(Call { derived: self.worked.and_then(|worked| worked.derived.get(&index).cloned()), ..call }));
            }
        }
    }
}

impl Call {
    fn new(
        id: CallId,
        request: Request,
        db: u32,
        proto: Proto,
        [touched, written]: [BTreeSet<Name>; 2],
        replies: [Option<&Bytes>; 2],
    ) -> Self {
        let mut keys = Keys::new();
        let spec = command::lookup(&request).ok().filter(|spec| id.1 != CUT && command::keys(spec, &request, &mut keys).is_ok());
        // PFCOUNT stores its result in the value. The compute shard must be able to restore what DUMP answers.
        let only_reads = spec.is_some_and(|spec| {
            spec.flags.contains(Flags::READONLY) && !command::may_wait(spec, &request) && !matches!(spec.name, "dump" | "pfcount")
        });
        let (name, may_ask) = (spec.map_or("", |spec| spec.name), only_reads && keys.len() == 1);
        let [reply, look] = replies.map(|frame| frame.and_then(|frame| Value::parse(frame).ok()).unwrap_or(Value::Null));
        let (keys, frame) = (keys.iter().map(|key| key.index as usize).collect(), replies[0].cloned().unwrap_or_default());
        let touch = Touch::of(name.as_bytes());
        Self { id, name, touch, request, db, proto, keys, touched, written, reply, frame, look, may_ask, driver: None, derived: None }
    }

    /// Reads a `note` of `calls.lua`.
    fn noted(id: CallId, db: u32, note: &Bytes) -> Option<Self> {
        let mut note = note.clone();
        let prefix = Packed::read(&mut note, b"")?.text()?;
        let [version, words, touched, written, reply, look, derived] = std::array::from_fn(|_| Packed::read(&mut note, &prefix));
        let proto = if matches!(version?, Packed::Number(3)) { Proto::Resp3 } else { Proto::Resp2 };
        let words = words?.texts().filter(|words| !words.is_empty())?;
        let keys = [touched?.texts()?, written?.texts()?].map(|keys| keys.into_iter().map(|key| (db, key)).collect());
        let derived = match &derived?.texts()?[..] {
            [_, payload] if payload.is_empty() => Some(None),
            [expires, payload] => Some(Image::new(Content::Dump(payload.clone()), parse_integer(expires)?.max(0))),
            _ => None,
        };
        Some(Self { derived, ..Self::new(id, Request::new(&words), db, proto, keys, [Some(&reply?.reply()), Some(&look?.reply())]) })
    }

    /// Whether this call of `command` stays right if a shard evicts its locks.
    pub(super) fn is_harmless(&self, command: &CrossShardCommand) -> bool {
        // A new expiry commits with the value that was read. A cut note also stands for calls with other options.
        let rests_on_reads = command.is_script() && !command.plan().is_some_and(|plan| plan.only_sets)
            || self.touch.part == Part::Expiry
            || self.id.1 == CUT;
        self.written.is_empty() || command::lookup(&self.request).is_ok_and(|spec| is_harmless_write(spec, &self.request, rests_on_reads))
    }

    pub(super) fn is_among(&self, names: &str) -> bool {
        names.split(' ').any(|name| name == self.name)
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
        options.split(' ').any(|option| is_option(self.arg(at), option))
    }

    /// The position of the first word from `at` on that is none of `options`.
    pub(super) fn behind(&self, at: usize, options: &str) -> usize {
        (at..self.argc()).find(|at| !self.is(*at, options)).unwrap_or(self.argc())
    }

    /// The integer at position `at`, if a server reads it as one. It is cut to a size that no value reaches, so sums cannot overflow.
    pub(super) fn integer(&self, at: usize) -> Option<i64> {
        parse_integer(self.arg(at)).map(|number| number.clamp(-HUGE, HUGE))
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

    /// The elements that its words name. `None` if it has an unknown option, here and below.
    pub(super) fn elements(&self) -> Option<impl Iterator<Item = &[u8]>> {
        let (first, step, count) = match self.touch.part {
            Part::Named(first, step) => (first, step, HUGE),
            Part::Move | Part::Ack => (3, 1, HUGE),
            Part::Scored(width) => {
                let first = self.behind(2, "nx xx gt lt ch incr");
                parse_number::<f64>(self.arg(first)).map(|_| (first + width - 1, width, HUGE))?
            }
            Part::Fields(step) => {
                let at = (2..self.argc()).find(|at| self.is(*at, "fields"))?;
                (at + 2, step, self.integer(at + 1)?)
            }
            _ => return None,
        };
        Some(self.args(first).step_by(step).take(count.try_into().ok()?))
    }

    /// For a pop: whether it takes the last elements, and at most how many of `key`.
    pub(super) fn pop(&self, key: &[u8]) -> Option<(bool, i64)> {
        let (options, is_last) = (self.keys.last()? + 1, self.name.ends_with("rpop") || self.name.ends_with("max"));
        let (is_last, count) = match self.name {
            name if name.ends_with("mpop") => (self.is(options, "right max"), self.count(options + 2)?),
            name if name.starts_with('b') => (is_last, 1),
            _ => (is_last, self.count(options)?),
        };
        let is_named = self.reply.items().and_then(|reply| reply.first()?.text()).is_some_and(|name| name == key);
        Some((is_last, if is_named || self.touch.writes != Writes::SomeIfAny { count } else { 0 }))
    }

    /// For a move between lists: whether it takes the last element, and whether that becomes the last.
    pub(super) fn sides(&self) -> [bool; 2] {
        if self.name.ends_with("lmove") { [3, 4].map(|at| self.is(at, "right")) } else { [true, false] }
    }

    /// For XADD and XTRIM: the positions of the trim's first word, of its threshold, and behind it. There XADD has its ID.
    pub(super) fn trim(&self) -> Option<[usize; 3]> {
        let first = if self.name == "xadd" { self.behind(2, "nomkstream") } else { 2 };
        let threshold = first + 1 + usize::from(self.is(first + 1, "~ ="));
        let has_limit = self.is(first + 1, "~") && self.is(threshold + 1, "limit");
        let end = if self.is(first, "maxlen minid") { threshold + 1 + 2 * usize::from(has_limit) } else { first };
        let is_known = if self.name == "xadd" { matches!(self.arg(end), b"*" | [b'0'..=b'9', ..]) } else { end == self.argc() };
        is_known.then_some([first, threshold, end])
    }

    /// For XREAD and XREADGROUP: its count, and the words that read just `key` without waiting.
    pub(super) fn read(&self, key: &[u8]) -> Option<(i64, Vec<&[u8]>)> {
        let (mut at, mut count) = (if self.name == "xread" { 1 } else { self.is(1, "group").then_some(4)? }, HUGE);
        let mut words = Vec::from_iter(self.args(0).take(at));
        while !self.is(at, "streams") {
            let width = if self.is(at, "noack") { 1 } else { self.is(at, "block count").then_some(2)? };
            if self.is(at, "count") {
                count = Some(self.integer(at + 1)?).filter(|count| *count > 0).unwrap_or(HUGE);
            }
            words.extend(self.args(at).take(width).filter(|_| !self.is(at, "block")));
            at += width;
        }
        let [own] = Vec::from_iter(self.keys.iter().filter(|at| self.arg(**at) == key))[..] else { return None };
        words.extend([at, *own, own + self.keys.len()].map(|at| self.arg(at)));
        Some((count, words))
    }

    /// For a claim: the position of the options that XCLAIM takes.
    pub(super) fn claim(&self) -> Option<usize> {
        let options = if self.name == "xclaim" { "force idle justid retrycount time" } else { "justid" };
        let end = (6..self.argc()).find(|at| self.is(*at, options)).unwrap_or(self.argc());
        (end..self.argc()).all(|at| self.is(at, options) || self.integer(at).is_some()).then_some(end)
    }
}

/// Above any length, and any time in milliseconds of this century.
pub(super) const HUGE: i64 = 1 << 42;
