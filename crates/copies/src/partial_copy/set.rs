//! The rules for sets. A partial copy has the members that the calls name, and some that the key's shard has drawn at random.

use std::collections::BTreeSet;

use bytes::Bytes;
use weft_redis::command::Part;
use weft_redis::resp::ReplyWriter;

use super::hint::Hint;
use super::trace::{Trace, plain};
use super::wanted::generous;
use crate::call::Call;
use crate::copy::image::Words;

/// What the calls so far mean for the next pick.
#[derive(Default)]
pub(super) struct Draws {
    /// The members that they have added, removed or picked, and those of them that the set has now.
    seen: BTreeSet<Bytes>,
    present: BTreeSet<Bytes>,
    /// How many of the shard's draws are used up, and how many picks were made.
    used: usize,
    picks: u64,
}

pub(super) fn rule(trace: &mut Trace<'_>, call: &Call) -> Option<Hint> {
    if call.touch.part == Part::Draw {
        return draw(trace, call);
    }
    trace.want(call.elements()?)?;
    if !call.written.is_empty() && call.counted() > 0 {
        let adds = call.name == "sadd" || call.name == "smove" && trace.is_at(call, 2);
        *(if adds { &mut trace.added } else { &mut trace.removed }) += call.counted();
        for member in call.elements()?.map(Bytes::copy_from_slice) {
            _ = if adds { trace.draws.present.insert(member.clone()) } else { trace.draws.present.remove(&member) };
            trace.draws.seen.insert(member);
        }
    }
    plain()
}

/// The compute shard would pick among the few members of the partial copy. So weft picks a rank in the whole set. The members that the
/// calls have seen have the first ranks, and for any other rank it takes the next unseen member that the shard has drawn.
fn draw(trace: &mut Trace<'_>, call: &Call) -> Option<Hint> {
    let count = usize::try_from(call.count(2)?).ok().filter(|count| *count <= DRAWN_MAX)?;
    let (mut members, length) = (Words::new(), trace.length());
    let (Draws { seen, present, used, picks }, wanted) = (&mut trace.draws, &mut trace.wanted);
    while members.len() < count {
        *picks += 1;
        let rank = (fastrand::Rng::with_seed(wanted.seed ^ *picks).fork().f64() * (length - members.len() as i64) as f64) as usize;
        let known = if rank < present.len() { present.iter().nth(rank) } else { None };
        let unseen = || wanted.drawn.iter().skip(*used).inspect(|_| *used += 1).find(|member| seen.insert(Bytes::clone(member)));
        let Some(member) = known.or_else(unseen).cloned() else {
            *used += count - members.len();
            wanted.draws = wanted.draws.max(generous(2 * *used as i64));
            // A set that has no more to draw comes whole.
            return plain().filter(|_| !trace.is_fetched());
        };
        present.remove(&member);
        members.push(member);
    }
    match call.name {
        "spop" => trace.removed += count as i64,
        _ => present.extend(members.iter().cloned()),
    }
    let mut answer = Vec::new();
    let mut writer = ReplyWriter::new(&mut answer, call.proto);
    match call.name {
        _ if call.argc() == 2 => {}
        "spop" => writer.set(count),
        _ => writer.array(count),
    }
    members.iter().for_each(|member| writer.bulk(member));
    let removal = (call.name == "spop" && count > 0).then(|| [vec!["SREM".into()], members].concat());
    Some(Hint { head: removal.map(|words| (words, call.argc())), answer: Some(answer.into()), ..Hint::default() })
}

/// Lua passes on some 8,000 arguments.
const DRAWN_MAX: usize = 7_000;
