//! What the calls of a run do to one key, as commands that do the same at commit: SREM for SPOP, XADD with its ID.
//!
//! That is the same for a whole copy and for a [partial copy](crate::partial_copy). If a call overwrites the key, or has no such command,
//! the key gets the value of its copy instead.
//!
//! weft also prefers the value of a whole copy where commands might give another result, or cost more:
//!
//! - The key or its fields may expire or be evicted before commit, or its DUMP has a type that weft does not know.
//! - Its shard has another version than the one that ran the script, or denies one of the commands.
//! - The script's writes exceed 64 KiB, or some 200 calls.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use weft_redis::command::{self, Effect, Part, ValueType, Writes};
use weft_redis::resp::{Request, Value};

use crate::call::Call;
use crate::copy::image::{Words, digits, with_key};
use crate::notes::CUT;
use crate::partial_copy::hint::CallId;

#[derive(Default)]
pub(crate) struct Effects {
    /// The greatest effect of a call.
    pub written: Effect,
    pub commands: Vec<Request>,
    /// The commands of the run that may have written the key, in order.
    pub writers: Vec<Writer>,
    /// The commands do not give the key its value.
    pub needs_value: bool,
    /// A call has set or removed its time to live.
    pub sets_expiry: bool,
    /// If the commands write a string, how long they make it at most.
    pub reach: Option<usize>,
    /// The fields of a hash that the commands write.
    pub fields: BTreeSet<Bytes>,
    /// Some of them may expire before commit. So they get their last state, in place of the commands.
    pub has_expiring_fields: bool,
    /// The lengths that the trims of a partial copy leave.
    pub trims_to: BTreeMap<CallId, i64>,
    /// A trim with `~` commits as it is, because the copy has the very nodes of the stream.
    pub keeps_rough_trims: bool,
}

/// A command or script that may have written a key.
#[derive(Clone, Copy)]
pub(crate) struct Writer {
    /// Its index among the commands of the run.
    pub index: usize,
    /// The position of its first effect among the key's [`Effects::commands`].
    pub first: usize,
}

impl Effects {
    /// The commands that do to `key` what `call` alone has done. `trims_to` is the length that its trim has left, unless the copy
    /// `is_whole`.
    pub(super) fn of_call(call: &Call, key: &[u8], trims_to: Option<i64>, is_whole: bool) -> Option<Vec<Request>> {
        let trims_to = trims_to.map(|length| (call.id.clone(), length)).into_iter().collect();
        let mut effects = Self { trims_to, keeps_rough_trims: is_whole, ..Self::default() };
        if is_whole {
            effects.add_on_whole(call, key);
        } else {
            effects.add(call, key)?;
        }
        (!effects.needs_value && !effects.has_expiring_fields).then_some(effects.commands)
    }

    /// Adds `call`, which has run on the whole value of `key`.
    pub(super) fn add_on_whole(&mut self, call: &Call, key: &[u8]) {
        let (count, is_replayed) = (self.commands.len(), self.add(call, key).is_some());
        // The copy may have expired before this call. XCLAIM does not tell which deliveries of deleted entries it has ended, and among
        // different scores a range of names depends on the encoding.
        let is_unsure = self.sets_expiry || call.name == "xclaim" && call.integer(4) != Some(0) || call.name == "zremrangebylex";
        self.needs_value |= !is_replayed || is_unsure && self.commands.len() > count;
    }

    /// Notes that the command of `call` may have written the key.
    pub(super) fn add_writer(&mut self, call: &Call) {
        if self.writers.last().is_none_or(|last| last.index != call.id.0) {
            self.writers.push(Writer { index: call.id.0, first: self.commands.len() });
        }
    }

    /// Adds what `call` has done to `key`. `None` if no command does the same.
    pub(super) fn add(&mut self, call: &Call, key: &[u8]) -> Option<()> {
        // A cut note stands for calls that may have answered other arrays.
        let least = if call.id.1 == CUT && call.frame.starts_with(b"*") { Effect::Perhaps } else { Effect::Nothing };
        let effect = command::effect(&call.request, &call.frame, key).max(least);
        let effect = if effect == Effect::Perhaps && is_refused_set(call) { Effect::Nothing } else { effect };
        self.written = self.written.max(effect);
        if effect > Effect::Nothing {
            self.add_writer(call);
        }
        let mut record = |words: &[&[u8]]| self.commands.push(with_key(words, key));
        match (call.touch.kind, call.touch.part) {
            _ if effect == Effect::Nothing => {}
            (_, Part::Expiry) => self.sets_expiry |= call.counted() > 0,
            (ValueType::Hash, part) => {
                let fields = Vec::from_iter(call.elements()?);
                match call.name {
                    "hgetex" if call.argc() == 4 + fields.len() => return Some(()),
                    "hgetdel" => record(&[&[&b"HDEL"[..]], &fields[..]].concat()),
                    _ => self.commands.push(call.request.clone()),
                }
                self.has_expiring_fields |= matches!(part, Part::Fields(_)) && call.name != "hgetdel";
                self.fields.extend(fields.into_iter().map(Bytes::copy_from_slice));
            }
            (ValueType::String, part) if matches!((part, call.touch.writes), (Part::Push | Part::Bytes, _) | (_, Writes::Total(_))) => {
                self.reach.get_or_insert(0);
                self.commands.push(call.request.clone());
            }
            (_, Part::Named(..) | Part::Scored(_) | Part::Push | Part::Index | Part::Range | Part::Insert | Part::Equal)
            | (_, Part::Ack | Part::ConsumerGroup) => self.commands.push(call.request.clone()),
            (kind, Part::Pop) => {
                let names = if kind == ValueType::List { ["LPOP", "RPOP"] } else { ["ZPOPMIN", "ZPOPMAX"] };
                if let (is_last, count @ 1..) = call.pop(key)? {
                    record(&[names[usize::from(is_last)].as_bytes(), &digits(count)]);
                }
            }
            (_, Part::Draw) => names(&call.reply).chunks(1000).for_each(|some| record(&[&[&b"SREM"[..]], some].concat())),
            (ValueType::Set, Part::Move) => record(&[if call.arg(1) == key { b"SREM" } else { b"SADD" }, call.arg(3)]),
            (_, Part::Move) => {
                // The push comes first, so that a list of one element can rotate and keep its time to live.
                let ([from_last, to_last], element) = (call.sides(), call.reply.text());
                element.iter().filter(|_| call.arg(2) == key).for_each(|one| record(&[if to_last { b"RPUSH" } else { b"LPUSH" }, one]));
                element.iter().filter(|_| call.arg(1) == key).for_each(|_| record(&[if from_last { b"RPOP" } else { b"LPOP" }]));
            }
            (_, Part::Trim) => {
                let [first, _, end] = call.trim()?;
                // With `~` a server trims by its own nodes.
                let trim: Words = match call.is(first + 1, "~") && end > first && !self.keeps_rough_trims {
                    true => vec!["MAXLEN".into(), digits(self.trims_to.get(&call.id)?)],
                    false => (first..end).map(|at| call.request.arg_bytes(at)).collect(),
                };
                let head = [call.arg(0)].into_iter().chain(trim.iter().chain(call.reply.text()).map(Bytes::as_ref));
                record(&Vec::from_iter(head.chain(call.args(end + 1))));
            }
            // Under the key's lock, it delivers the same entries at commit.
            (_, Part::Read) => self.commands.push(Request::new(&call.read(key)?.1)),
            // What a claim takes depends on the time. So it commits as an XCLAIM of those entries, however long they were idle.
            (_, Part::Claim) => {
                let taken = match call.name {
                    "xclaim" if call.integer(4)? > 0 => names(&call.reply),
                    "xclaim" => call.args(5).take(call.claim()? - 5).collect(),
                    _ => call.reply.items().unwrap_or_default().iter().skip(1).flat_map(names).collect(),
                };
                // No entry has the ID 0-0. Later servers make the consumer even if it takes nothing.
                let head = [b"XCLAIM", call.arg(2), call.arg(3), b"0", b"0-0"];
                record(&Vec::from_iter(head.into_iter().chain(taken).chain(call.args(call.claim()?))));
            }
            _ => return None,
        }
        Some(())
    }
}

/// Whether `call` is a SET whose condition has not held. A cut note has no name, so this one stands for no other call.
fn is_refused_set(call: &Call) -> bool {
    call.name == "set" && matches!(call.reply, Value::Null) && !(3..call.argc()).any(|at| call.is(at, "get"))
}

/// The members in `reply`, or the IDs of its entries.
fn names(reply: &Value) -> Vec<&[u8]> {
    let entries = reply.items().unwrap_or(std::slice::from_ref(reply)).iter();
    entries.filter_map(|entry| Some(&entry.items().and_then(<[Value]>::first).unwrap_or(entry).text()?[..])).collect()
}
