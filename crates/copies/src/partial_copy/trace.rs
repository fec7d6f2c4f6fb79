//! One key on its way through the calls of a run, and what the rules for all types share.
//!
//! A *rule* takes a call, adds what it wants, and returns its hint. `None` means that no partial copy serves the call. A rule
//! accepts only the options of Redis 7.0, because the key's shard may be older than the compute shard.

use std::cmp::Reverse;
use std::collections::HashSet;

use bytes::Bytes;
use memchr::memmem;
use weft_redis::command::{Part, ValueType};
use weft_redis::resp::{Request, Value, is_error};
use weft_txn::protocol::denial;

use super::hint::Hint;
use super::wanted::{End, Wanted, Wants};
use super::{SPARE, key, list, set, sorted_set, stream, string};
use crate::call::{Call, HUGE};
use crate::copy::image::{Item, PartialCopy, Question, Words, digits, with_key};
use crate::effects::Effects;
use crate::worked::Worked;

/// A key with a partial copy, after some of the calls.
pub(super) struct Trace<'a> {
    pub(super) index: usize,
    pub(super) item: &'a Item,
    pub(super) partial_copy: &'a PartialCopy,
    pub(super) wanted: Wanted,
    pub(super) effects: Effects,
    pub(super) calls: i64,
    /// The bytes of the answers that these get from the key's shard.
    pub(super) answered: i64,
    /// A call has deleted or overwritten the key. From then on its copy is its whole value.
    pub(super) is_replaced: bool,
    /// At most so many elements were added, and removed. A new score counts as both. For lists, sets and streams the numbers are exact.
    pub(super) added: i64,
    pub(super) removed: i64,
    pub(super) draws: set::Draws,
    /// How many entries of a stream were delivered or acknowledged, at most.
    pub(super) handled: i64,
    /// A call has set where a group stands, which the key's shard does not know.
    pub(super) has_moved_group: bool,
    /// The first element that the last call has named, if no call had named it before.
    pub(super) missed: Option<Bytes>,
    /// The earliest time at which the copy was to expire.
    pub(super) expires_ms: Option<i64>,
}

impl<'a> Trace<'a> {
    /// `None` unless `item` has a partial copy.
    pub(super) fn new(index: usize, item: &'a Item, wants: &Wants) -> Option<Self> {
        Some(Self {
            index,
            item,
            partial_copy: item.partial_copy.as_ref()?,
            wanted: wants.of(item).clone(),
            effects: Effects::default(),
            calls: 0,
            answered: 0,
            is_replaced: false,
            added: 0,
            removed: 0,
            draws: set::Draws::default(),
            handled: 0,
            has_moved_group: false,
            missed: None,
            expires_ms: item.expires_ms(),
        })
    }

    /// The rule for any `call`.
    pub(super) fn follow(&mut self, call: &Call) -> Option<Hint> {
        self.calls += 1;
        if self.is_replaced {
            if call.written.contains(&self.item.name()) {
                self.effects.add_writer(call);
            }
            return Some(Hint { more: call.touch.answers_length().then_some(0), ..Hint::default() });
        }
        if self.wanted.is_whole || call.name.is_empty() {
            return None;
        }
        let of_key = key::rule(self, call);
        let hint = of_key.clone().or_else(|| self.rule(call)).or_else(|| self.ask(call));
        self.is_replaced |= key::is_overwritten(self, call);
        if call.written.contains(&self.item.name()) && !self.persists_nothing(call) {
            let is_replayed = self.effects.add(call, &self.item.key).is_some();
            (is_replayed || self.is_replaced || of_key.is_some() || call.touch.destination().is_some()).then_some(())?;
        }
        if matches!(self.partial_copy.kind, ValueType::List | ValueType::SortedSet) {
            // A server deletes a partial copy that has lost all its elements.
            self.want_end(End::First, 1);
        }
        hint
    }

    /// The rule for a `call` on elements.
    fn rule(&mut self, call: &Call) -> Option<Hint> {
        match (self.partial_copy.kind, call.touch.part) {
            (ValueType::Set | ValueType::SortedSet, _) if call.driver.is_some() => self.combine(call),
            (kind, _) if kind != call.touch.kind => None,
            (_, Part::Length) => plain(),
            // No partial copy is empty, so a pop of several keys picks the same one as among the whole values.
            (_, Part::Pop) => {
                let (is_last, count) = call.pop(&self.item.key)?;
                self.want_end(End::First.flipped(is_last), count);
                self.remove(if call.reply.error().is_some() { 0 } else { count });
                plain()
            }
            (ValueType::Hash, _) => self.want(call.elements()?).and(plain()),
            (ValueType::String, _) => string::rule(self, call),
            (ValueType::List, _) => list::rule(self, call),
            (ValueType::Set, _) => set::rule(self, call),
            (ValueType::SortedSet, _) => sorted_set::rule(self, call),
            (ValueType::Stream, _) => stream::rule(self, call),
            (ValueType::Any | ValueType::Other, _) => None,
        }
    }

    /// Whether `call` is an HGETEX PERSIST of fields without a time to live, which its reply does not tell.
    fn persists_nothing(&self, call: &Call) -> bool {
        let expiring = || self.item.copy.iter().flat_map(|copy| copy.arguments("HPEXPIREAT")).filter_map(<[Bytes]>::last);
        let may_expire = |field: &[u8]| self.effects.fields.contains(field) || expiring().any(|other| other == field);
        call.name == "hgetex" && call.is(2, "persist") && !call.args(5).any(may_expire)
    }

    /// Whether the partial copy has all that the calls so far want.
    pub(super) fn is_fetched(&self) -> bool {
        self.item.revision == Some(self.wanted.revision())
    }

    /// Whether only the whole value is safe from an expiry. The partial copy may have expired during the run. Or the calls prolong the life
    /// of a key that may expire before commit: their effects would not bring back the omitted elements.
    pub(super) fn is_short_lived(&self, worked: &Worked, soon_ms: i64) -> bool {
        let (Some(now), true) = (worked.now_ms, self.calls > 0) else { return false };
        let is_prolonged = |before: i64, after: i64| before < now + soon_ms && (after == 0 || after > before);
        self.expires_ms.is_some_and(|expires_ms| expires_ms <= now)
            || match worked.after.get(self.index).filter(|_| !self.is_replaced) {
                Some(Some(Some(after))) => self.item.expires_ms().is_some_and(|before| is_prolonged(before, after.expires_ms)),
                Some(Some(None)) => true,
                Some(None) | None => false,
            }
    }

    /// Whether the word at position `at` of `call` names this key.
    pub(super) fn is_at(&self, call: &Call, at: usize) -> bool {
        self.item.key == call.arg(at)
    }

    /// The length of a list or stream now.
    pub(super) fn length(&self) -> i64 {
        (self.partial_copy.length + self.added - self.removed).max(0)
    }

    pub(super) fn remove(&mut self, count: i64) {
        self.removed = (self.removed + count).min(HUGE);
    }

    /// Whether the key's shard can answer `call`.
    pub(super) fn may_ask(&self, call: &Call) -> bool {
        call.may_ask && self.effects.commands.is_empty()
    }

    /// The rule for a read that the key's shard answers. A page or a random pick stays right after deletions of other elements.
    fn ask(&mut self, call: &Call) -> Option<Hint> {
        let deletes = |effect: &Request| [&b"hdel"[..], b"srem", b"zrem"].iter().any(|name| effect.arg(0).eq_ignore_ascii_case(name));
        let is_random = call.is_among("hrandfield srandmember vrandmember zrandmember");
        let is_sample = call.may_ask && (is_random || call.is_among("hscan sscan zscan"));
        if !(self.may_ask(call) || is_sample && self.effects.commands.iter().all(deletes)) {
            return None;
        }
        let answer = self
            .answer(Question { words: call.args(0).map(Bytes::copy_from_slice).collect(), number: if is_random { self.calls } else { 0 } });
        self.answered += answer.as_ref().map_or(0, Bytes::len) as i64;
        let deleted = HashSet::from_iter(self.effects.commands.iter().flat_map(|effect| effect.args_from(2)));
        let is_stale = |answer: &Bytes| !deleted.is_empty() && Value::parse(answer).is_ok_and(|answer| has_any(&answer, &deleted));
        // The shard may lack or forbid the command. Its refusal is no reply: the compute shard decides then, as for a small value.
        let is_unusable = |answer: &Bytes| is_stale(answer) || is_error(answer) && denial::is_denial(answer);
        (!answer.as_ref().is_some_and(is_unusable)).then(|| Hint { answer, more: Some(0), ..Hint::default() })
    }

    /// The reply of the value before all calls to the read `words`. Null until it is fetched.
    pub(super) fn original(&mut self, words: &[&[u8]]) -> Value {
        let words = with_key(words, &self.item.key).args_from(0).map(Bytes::copy_from_slice).collect();
        self.answer(Question { words, number: 0 }).and_then(|answer| Value::parse(&answer).ok()).unwrap_or(Value::Null)
    }

    fn answer(&mut self, question: Question) -> Option<Bytes> {
        let answer = self.partial_copy.answers.get(&question).cloned();
        self.wanted.questions.insert(question);
        answer
    }

    /// Wants the elements of these `names`. Returns their number.
    pub(super) fn want<'n>(&mut self, names: impl IntoIterator<Item = &'n [u8]>) -> Option<i64> {
        let mut names = names.into_iter().peekable();
        self.missed = names.peek().filter(|name| !self.wanted.names.contains(**name)).map(|name| Bytes::copy_from_slice(name));
        names.map(|name| (name != SPARE).then(|| self.wanted.names.insert(Bytes::copy_from_slice(name))).map(|_| 1)).sum()
    }

    /// If the element `missed` is named after an argument of `script`, wants those that the following arguments name in the same way. A
    /// script that ends at the first missing element would otherwise take a run for each. An argument may also be a list, as in JSON.
    pub(super) fn want_alike(&mut self, missed: &[u8], script: &Request) {
        let pieces = script.args_from(3).flat_map(|arg| arg.split(|byte| !byte.is_ascii_graphic() || b"\",;[]{}|".contains(byte)));
        let is_name = |word: &&[u8]| (1..=NAME_BYTES_MAX).contains(&word.len());
        let lists = [Vec::from_iter(script.args_from(3).filter(is_name)), pieces.filter(is_name).collect()];
        let rests = lists.iter().flat_map(|words| (0..words.len()).map(move |first| &words[first..]));
        let found = rests.filter_map(|rest| Some((rest, memmem::rfind(missed, rest[0])?))).min_by_key(|(rest, _)| Reverse(rest[0].len()));
        let Some((rest, at)) = found else { return };
        // With many more, `values.lua` would give the whole value.
        let room = (self.partial_copy.length as usize / 20).max(800).saturating_sub(self.wanted.names.len());
        let names = rest.iter().take(room).map(|word| [&missed[..at], word, &missed[at + rest[0].len()..]].concat());
        self.wanted.names.extend(names.filter(|name| name != SPARE).map(Bytes::from));
    }

    /// Wants the `count` elements that are at this `end` now.
    pub(super) fn want_end(&mut self, end: End, count: i64) {
        self.wanted.end(end, self.removed + count);
    }

    /// The rule for a `call` with so many `indexes` after its key, which count from the end `from`.
    /// `fits` gets the end near which each index lies, and tells whether the call can do without the elements between the two ends.
    pub(super) fn by_index(&mut self, call: &Call, indexes: usize, from: End, fits: impl Fn(&[End]) -> bool) -> Option<Hint> {
        let (mut head, mut ends, mut depths) = (Words::from([call.request.arg_bytes(0)]), Vec::new(), Vec::new());
        for at in 2..2 + indexes {
            let index = call.integer(at)?;
            let (own, distance) = (from.flipped(index < 0), if index < 0 { -index - 1 } else { index });
            // No omitted element may lie between the index and its own end, or else all of them must.
            let (near, far) = (distance + self.removed + 1, self.partial_copy.length + self.added - distance);
            let is_moved = (1..near).contains(&far);
            head.push(if is_moved { digits(index - index.signum() * self.partial_copy.omitted) } else { call.request.arg_bytes(at) });
            ends.push(own.flipped(far < near));
            depths.push(near.min(far));
        }
        if !fits(&ends) || self.may_ask(call) && depths.iter().any(|depth| *depth > ASKED_DEPTH_MIN) {
            return None;
        }
        ends.into_iter().zip(depths).for_each(|(end, depth)| self.wanted.end(end, depth));
        let is_moved = head[1..].iter().zip(call.args(2)).any(|(moved, given)| moved != given);
        Some(Hint { head: is_moved.then_some((head, 2 + indexes)), ..Hint::default() })
    }

    /// The rule for an intersection or a difference: of all sources but one, it needs only the members of that one.
    fn combine(&mut self, call: &Call) -> Option<Hint> {
        let look = call.driver.clone().filter(|(driver, _)| *driver != self.item.key)?;
        self.want(call.look.items().unwrap_or_default().iter().filter_map(|member| Some(&member.text()?[..])))?;
        Some(Hint { look: Some(look), ..Hint::default() })
    }
}

fn has_any(reply: &Value, texts: &HashSet<&[u8]>) -> bool {
    reply.text().is_some_and(|text| texts.contains(&text[..])) || reply.items().unwrap_or_default().iter().any(|item| has_any(item, texts))
}

/// The result of a rule whose call needs no hint.
pub(super) fn plain() -> Option<Hint> {
    Some(Hint::default())
}

/// A longer argument is taken for a value.
pub(super) const NAME_BYTES_MAX: usize = 256;

/// A read that lies further from both ends goes to the key's shard, if it can.
const ASKED_DEPTH_MIN: i64 = 16;
