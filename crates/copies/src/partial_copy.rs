//! Partial copies: copies of large values that have only the elements that the commands touch.
//!
//! The compute shard runs each command on the partial copy, so replies and errors are a server's own. Nothing writes the key itself before
//! commit. After a run, [`review`] follows its calls in order, and finds three things for each:
//!
//! | | | example |
//! |---|---|---|
//! | what is [`Wanted`](wanted::Wanted) | the elements without which the call may act otherwise than on the whole value | the field of an HGET |
//! | a [`Hint`] | what makes up for the elements that are omitted | an index moves by their number |
//! | its [`Effects`] | commands on this one key that do the same at any later time | SREM for SPOP, XADD with its ID |
//!
//! **A run counts only if it had all that its calls want, and just these hints.** Then its first call has acted as on the whole value. So
//! its second call is the right one, and so on. Otherwise weft fetches the rest. If that changes no copy and no hint, the run counts after
//! all: so it is with a new field. If not, the commands run again.
//!
//! A read of a key that no earlier call has written needs no rule: it becomes a [`Question`](crate::copy::image::Question) to the key's shard. Any other call without a
//! rule wants the whole value. So a missing rule costs time, and never gives a wrong result.
//!
//! | Value | Calls that cost only what they touch |
//! |---|---|
//! | any, also of a module | every read of one key, except DUMP and PFCOUNT, before the first write to it; EXISTS, DEL, EXPIRE and similar commands; being overwritten |
//! | hash | all that name their fields; HLEN |
//! | set | all that name their members; SCARD, SPOP, SRANDMEMBER; SMOVE |
//! | list | pushes, pops, LMOVE, LMPOP, LLEN; LINDEX, LSET, LRANGE, LTRIM, LREM and LINSERT cost the distance from the nearer end |
//! | sorted set | all that name their members; pops, ZMPOP, ZCARD, ZCOUNT, ranges by score or name; ranges by rank cost the distance from the nearer end, and ZRANK after a write the members of equal score |
//! | several sets or sorted sets | an intersection costs its smallest source, and a difference its first |
//! | stream | XADD, XTRIM, XDEL, XLEN, XRANGE, XREVRANGE, XACK, XCLAIM, XAUTOCLAIM, XREAD, XREADGROUP, XPENDING, XGROUP |
//! | string | APPEND, SETRANGE, GETRANGE, SETBIT, GETBIT, BITFIELD, STRLEN, BITCOUNT of a range; offsets count from the start |
//!
//! weft copies the whole value in these cases:
//!
//! - Any other call uses it, or one with an option that Redis 7.0 lacks. Examples are RENAME, a union, JSON.SET, and HSCAN after HSET.
//! - The runs or calls so far have cost more than that copy. So it is when each element names the next one, or the calls touch a
//!   sixteenth of the value.
//! - It is a set on a server whose members can expire, and STTL does not show that those of the partial copy stay.
//! - The call prolongs the life of a key that would expire within `lock_wait_timeout_ms` and `patience_ms` together, 15 s.
//!
//! weft could instead send each call to its key's shard, and undo the writes there. But a tried write breaks other clients' watches and
//! sends keyspace notifications, and a tried XTRIM takes time in proportion to the stream.

pub(crate) mod hint;
mod key;
mod list;
mod set;
mod sorted_set;
mod stream;
mod string;
mod trace;
pub(crate) mod wanted;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use weft_redis::command::ValueType;
use weft_redis::dump::Format;
use weft_redis::resp::Proto;
use weft_shards::upstream::give_way;
use weft_txn::ExecError;

use self::hint::{Hint, Hints};
use self::trace::{NAME_BYTES_MAX, Trace};
use self::wanted::Wants;
use crate::call::{Call, Calls};
use crate::command::CrossShardCommand;
use crate::copy::image::{Item, Name, SMALL_BYTES_DEFAULT, Words, digits};
use crate::effects::Effects;
use crate::worked::Worked;

/// What the calls of a run need and do.
#[derive(Default)]
pub(crate) struct Review {
    pub(super) hints: Hints,
    /// What each key gets at commit.
    pub(super) effects: BTreeMap<Name, Effects>,
    /// Some key has kept its partial copy to the end.
    pub(super) has_partial_copies: bool,
    /// An evicted lock could make one of the writes wrong.
    pub(super) needs_locks: bool,
}

impl Review {
    /// The size of the answers in its hints.
    pub(crate) fn answered_bytes(&self) -> usize {
        self.hints.values().filter_map(|hint| hint.answer.as_ref()).map(Bytes::len).sum()
    }
}

/// The run to review.
#[derive(Clone, Copy)]
pub(super) struct Run<'a> {
    pub(super) commands: &'a [CrossShardCommand],
    pub(super) proto: Proto,
    /// `None` before the first one. Then only the commands outside scripts are known.
    pub(super) worked: Option<&'a Worked>,
    /// The replies to the looks of commands outside scripts. Before the first run they are guesses.
    pub(super) looks: &'a BTreeMap<usize, Bytes>,
    /// The copies are still those that it had.
    pub(super) is_current: bool,
    /// How many runs of this call have not counted for the sake of a partial copy.
    pub(super) misses: i64,
    /// Within so many milliseconds, a key may expire before commit.
    pub(super) soon_ms: i64,
}

/// Follows the calls of `run`, and adds what the partial copies among `items` lack to `wants`.
pub(super) async fn review(run: Run<'_>, items: &[Item], wants: &mut Wants) -> Result<Review, ExecError> {
    let traces = items.iter().enumerate().filter_map(|(index, item)| Some((item.name(), Trace::new(index, item, wants)?)));
    let (mut traces, mut review): (BTreeMap<Name, Trace<'_>>, _) = (traces.collect(), Review::default());
    if traces.is_empty() && run.worked.is_none() {
        return Ok(review);
    }
    let named = BTreeMap::from_iter(items.iter().filter(|_| !traces.is_empty()).map(|item| (item.name(), item)));
    let (mut is_sound, mut foreseen) = (run.is_current, BTreeSet::new());
    let mut calls = Calls::of(run.commands, run.proto, run.worked, run.looks);
    while let Some(mut call) = calls.next(|name| traces.contains_key(name)).await? {
        review.needs_locks = review.needs_locks || !call.is_harmless(&run.commands[call.id.0]);
        for name in call.written.iter().filter(|name| !traces.contains_key(name)) {
            give_way().await;
            review.effects.entry(name.clone()).or_default().add_on_whole(&call, &name.1);
        }
        if call.touched.is_empty() {
            continue;
        }
        call.may_ask &= *wants.proto.get_or_insert(call.proto) == call.proto;
        call.driver = driver(&call, &traces, &named).and_then(|key| listing(run, &call, key, &named));
        // After a wrong reply a script may make calls that it otherwise would not. Those must not cost a whole value.
        let (mut hint, is_real) = (Hint::default(), is_sound || !run.commands[call.id.0].is_script());
        for name in &call.touched {
            let Some(trace) = traces.get_mut(name) else { continue };
            let own = trace.follow(&call).filter(|_| !is_cheaper_whole(trace, run.misses));
            // Most scripts name all of their elements in their first run.
            if let Some(missed) = trace.missed.take().filter(|missed| run.misses > 0 && missed.len() <= NAME_BYTES_MAX)
                && trace.partial_copy.kind != ValueType::Stream
                && run.commands[call.id.0].is_script()
                && foreseen.insert((call.id.0, trace.index))
            {
                trace.want_alike(&missed, &run.commands[call.id.0].request);
            }
            if own.is_none() && is_real {
                trace.wanted.whole();
            }
            is_sound &= own.is_some() && trace.is_fetched();
            hint = own.filter(|own| *own != Hint::default()).unwrap_or(hint);
        }
        if call.touch.writes_bytes() {
            hint.more.get_or_insert(0);
        }
        let hint = Some(hint).filter(|hint| *hint != Hint::default());
        is_sound &= hint.as_ref() == run.worked.and_then(|worked| worked.hints.get(&call.id));
        review.hints.extend(hint.map(|hint| (call.id, hint)));
    }
    for mut trace in traces.into_values() {
        // A script deletes the copy of a key that it has taken for absent, also if other commands have that key. Such a run does not count.
        let is_short_lived = |worked| trace.is_short_lived(worked, run.soon_ms) && !has_lacked(run, worked, trace.item);
        if is_cheaper_whole(&trace, run.misses) || is_sound && run.worked.is_some_and(is_short_lived) {
            trace.wanted.whole();
        }
        review.has_partial_copies |= !trace.is_replaced;
        review.effects.insert(trace.item.name(), Effects { needs_value: trace.is_replaced, ..trace.effects });
        *wants.of_mut(trace.item) = trace.wanted;
    }
    Ok(review)
}

/// Whether a script of `run`, which has `worked`, has used `item` without having it among its keys.
fn has_lacked(run: Run<'_>, worked: &Worked, item: &Item) -> bool {
    let in_database = worked.notes.iter().filter(|(index, _)| run.commands[**index].db == item.place.db);
    in_database.flat_map(|(_, notes)| &notes.lacks).any(|lack| lack.key == item.key)
}

/// For an intersection or a difference, the source that has every member of the result: the smallest, or the first.
fn driver(call: &Call, traces: &BTreeMap<Name, Trace<'_>>, items: &BTreeMap<Name, &Item>) -> Option<Bytes> {
    let mut sources = call.keys.iter().filter(|at| Some(**at) != call.touch.destination()).map(|at| (call.db, call.request.arg_bytes(*at)));
    let size = |name: &Name| {
        (
            traces.get(name).filter(|trace| !trace.is_replaced).map(|trace| trace.partial_copy.length),
            items.get(name).map(|item| item.bytes()),
        )
    };
    match call.name {
        "sdiff" | "sdiffstore" | "zdiff" | "zdiffstore" => sources.next(),
        "sinter" | "sintercard" | "sinterstore" | "zinter" | "zintercard" | "zinterstore" => sources.min_by_key(size),
        _ => None,
    }
    .map(|(_, key)| key)
}

/// The look that lists the members of `key` before `call`. SORT_RO would serve both types, but it expands a compact sorted set.
fn listing(run: Run<'_>, call: &Call, key: Bytes, items: &BTreeMap<Name, &Item>) -> Option<(Bytes, Words)> {
    let mut looks = [vec!["ZRANGE".into(), digits(0), digits(-1)], vec!["SMEMBERS".into()]].map(|words| (key.clone(), words));
    if call.name.starts_with('s') || items.get(&(call.db, key)).is_some_and(|item| item.is(Format::is_set, "SADD")) {
        looks.reverse();
    }
    // An earlier call may have given the key the other type.
    let [likely, other] = looks;
    match (run.worked.and_then(|worked| worked.hints.get(&call.id)?.look.as_ref()) == Some(&other), call.look.error().is_some()) {
        (false, false) => Some(likely),
        (true, true) => None,
        _ => Some(other),
    }
}

/// Whether the runs or the calls so far have cost more than the whole value would. So a script that follows a chain of elements ends.
fn is_cheaper_whole(trace: &Trace<'_>, misses: i64) -> bool {
    let bytes = trace.partial_copy.bytes.max(SMALL_BYTES_DEFAULT);
    let has_costly_runs = trace.calls > 0 && misses > MISSES_FREE && misses * misses * SMALL_BYTES_DEFAULT > bytes;
    let has_costly_answers = trace.calls > 1 && trace.answered > ANSWERED_VALUES_MAX * bytes;
    has_costly_runs || has_costly_answers || trace.calls * CALL_BYTES > bytes
}

/// A field or member that `values.lua` adds to the partial copy of a hash or set. It keeps the partial copy from becoming empty, like those
/// omitted.
const SPARE: &[u8] = b"__weft:";

const MISSES_FREE: i64 = 6;

/// How many times the size of a value its calls may get as answers.
const ANSWERED_VALUES_MAX: i64 = 4;

/// Noting and following a call costs at least as much as copying so many bytes.
const CALL_BYTES: i64 = 128;
