//! Reads the values of a computation at their shards: small ones whole, and of large ones [what is wanted](crate::partial_copy::wanted::Wanted).
//!
//! The key's own server tells them apart (`crates/txn/src/protocol/lua/fetch.lua`), so that takes no round trip of its own. For tests, `WEFT_SMALL_BYTES`
//! in the environment sets another limit between the two.

use std::sync::LazyLock;

use bytes::Bytes;
use weft_redis::command::{self, Access, Handling, KeyRef, Keys, ValueType};
use weft_redis::dump;
use weft_redis::resp::{Proto, Request, ServerError, Value};
use weft_routing::route::Routed;
use weft_shards::upstream::{give_way, reply_room};
use weft_txn::hold::Hold;
use weft_txn::protocol::linker::{Linker, SCANS};
use weft_txn::protocol::{Script, internal_keys};
use weft_txn::{ExecError, KEYS_PER_CONNECTION, is_watchable};

use super::image::{self, Content, Image, Item, PartialCopy, Question, SMALL_BYTES_DEFAULT, Words, digits, on_key, texts};
use crate::computations::Computations;
use crate::partial_copy::wanted::{END_MIN, Wanted, Wants};
use crate::round::{Round, Setback};

impl Computations {
    /// Brings `items` up to their `wants`. Returns whether a copy has changed.
    ///
    /// Under a `hold` the values stand still, so it reads only what is missing. Without one it reads everything, as a snapshot.
    pub(crate) async fn fetch(&self, hold: Option<&Hold>, items: &mut [Item], wants: &mut Wants) -> Round<bool> {
        if hold.is_none() {
            reply_room::start_over();
            items.iter_mut().filter_map(|item| item.partial_copy.as_mut()).for_each(|partial_copy| partial_copy.answers.clear());
        }
        let stale = items.iter_mut().filter(|item| hold.is_none() || wants.is_stale(item));
        let (opaque, mut stale): (Vec<_>, Vec<_>) = stale.partition(|item| item.is_opaque);
        let places = stale.chunk_by_mut(|one, next| one.place == next.place);
        let mut groups = Vec::from_iter(places.flat_map(|alike| alike.chunks_mut(KEYS_PER_CONNECTION)));
        let (proto, mut replies) = (wants.proto.unwrap_or(Proto::Resp2), Vec::new());
        for script in [Script::Fetch.head(), ["EVAL", Script::Fetch.text()]] {
            let mut commands = Vec::new();
            for group in &groups {
                give_way().await;
                commands.extend(reads(group, wants, script)?);
            }
            for item in &opaque {
                give_way().await;
                commands.push(read_expiry(item)?);
            }
            replies = match hold {
                Some(hold) => hold.read_as(&commands, proto).await?.ok_or(Setback::Again)?,
                None => self.engine.snapshots.try_read(commands, proto).await?.ok_or(Setback::UnderLocks)?,
            };
            if !replies.iter().any(|reply| ServerError::NoScript.matches(reply)) {
                break;
            }
        }
        let (mut replies, mut has_changed) = (replies.into_iter(), false);
        for group in &mut groups {
            give_way().await;
            has_changed |= fill(group, wants, &mut replies)?;
        }
        for item in opaque {
            let copy = Image::of(&Value::Bulk(EMPTY_STRING.clone()), &replies.next().ok_or(ExecError::Unreachable)?)?;
            has_changed |= item.copy != copy;
            item.copy = copy;
            item.revision = Some(wants.of(item).revision());
        }
        if hold.is_some() || items.iter().all(is_safe_in_snapshot) { Ok(has_changed) } else { Err(Setback::UnderLocks) }
    }
}

/// The commands that read `group`, keys of one participant. The expiries come last: a key that lives then has lived for the other reads.
fn reads(group: &[&mut Item], wants: &Wants, script: [&'static str; 2]) -> Result<Vec<Routed>, ExecError> {
    let mut words = Words::from_iter(script.map(Bytes::from));
    words.push(digits(group.len()));
    words.extend(group.iter().map(|item| item.key.clone()));
    words.extend([Bytes::from_static(internal_keys::PREFIX), digits(*SMALL_BYTES)]);
    group.iter().for_each(|item| describe(wants.of(item), &mut words));
    // To the layers below it is a DUMP of several keys, and no script of a client.
    let spec = command::named(b"dump").ok_or(ExecError::Unreachable)?;
    let keys = (3..).take(group.len()).map(|index| KeyRef { index, access: Access::Read }).collect();
    let mut reads = vec![Routed::new(spec, Request::new(&words), group[0].place, keys)];
    for item in group {
        for question in unanswered(item, wants.of(item)) {
            reads.push(ask(item, question)?);
        }
        reads.push(read_expiry(item)?);
    }
    Ok(reads)
}

/// The command that answers `question` about `item`. A scan goes through a script that checks and tags its cursor.
fn ask(item: &Item, question: &Question) -> Result<Routed, ExecError> {
    let read = on_key(item, Request::new(&question.words))?;
    if read.spec.handling != Handling::Cursor {
        return Ok(read);
    }
    let head = [&b"EVAL"[..], PAGE.as_bytes(), b"1", &item.key, internal_keys::PREFIX];
    let words = Vec::from_iter(head.into_iter().chain(read.request.args_from(0)));
    let spec = command::named(b"dump").ok_or(ExecError::Unreachable)?;
    Ok(Routed::new(spec, Request::new(&words), item.place, Keys::inline([KeyRef { index: 3, access: Access::Read }])))
}

fn read_expiry(item: &Item) -> Result<Routed, ExecError> {
    on_key(item, Request::new(&[&b"PEXPIRETIME"[..], &item.key]))
}

/// Appends `wanted` to the script's arguments.
fn describe(wanted: &Wanted, words: &mut Words) {
    if wanted.revision() == 0 {
        return words.push(Bytes::new());
    }
    let letters = [(wanted.is_whole, 'w'), (wanted.as_commands, 'c'), (wanted.has_groups, 'g')];
    let letters = String::from_iter(letters.into_iter().filter_map(|(is_set, letter)| is_set.then_some(letter)));
    words.push(format!("{letters} {} {} {}", END_MIN + wanted.ends[0], END_MIN + wanted.ends[1], wanted.draws).into());
    words.push(digits(wanted.names.len() + wanted.pages.len()));
    words.extend(wanted.names.iter().cloned().chain(wanted.pages.iter().map(digits)));
    words.push(digits(wanted.drawn.len()));
    words.extend(wanted.drawn.iter().cloned());
    words.push(digits(wanted.ranges.len()));
    for range in &wanted.ranges {
        words.push(digits(range.len()));
        words.extend(range.iter().cloned());
    }
    words.push(digits(wanted.scans.len()));
    words.extend(wanted.scans.iter().cloned());
}

fn unanswered<'a>(item: &'a Item, wanted: &'a Wanted) -> impl Iterator<Item = &'a Question> {
    wanted
        .questions
        .iter()
        .filter(|question| item.partial_copy.as_ref().is_none_or(|partial_copy| !partial_copy.answers.contains_key(question)))
}

/// Takes the `replies` to [`reads`]. Returns whether a copy has changed.
fn fill(group: &mut [&mut Item], wants: &mut Wants, replies: &mut impl Iterator<Item = Bytes>) -> Result<bool, ExecError> {
    let reply = replies.next().ok_or(ExecError::Unreachable)?;
    let Ok(Value::Array(answer)) = Value::parse(&reply) else { return Err(ExecError::Refused(reply)) };
    let [Value::Integer(redis), Value::Integer(valkey), found @ ..] = &answer[..] else { return Err(ExecError::Unreachable) };
    let mut has_changed = false;
    for (at, item) in group.iter_mut().enumerate() {
        let found = found.get(at).and_then(Value::items).ok_or(ExecError::Unreachable)?;
        let (answers, omitted) = (Vec::from_iter(unanswered(item, wants.of(item)).cloned().zip(replies.by_ref())), item.omitted());
        let copy = Image::of(found.first().unwrap_or(&Value::Null), &replies.next().ok_or(ExecError::Unreachable)?)?;
        let earlier = item.partial_copy.take().map(|partial_copy| partial_copy.answers).unwrap_or_default();
        if let (Some(_), [_, Value::Bulk(kind), Value::Integer(length), Value::Integer(count), Value::Integer(bytes), drawn, nodes]) =
            (&copy, found)
        {
            wants.of_mut(item).note_drawn(texts(drawn).unwrap_or_default());
            let (kind, answers) = (ValueType::named(kind), earlier.into_iter().chain(answers).collect());
            item.partial_copy = Some(Box::new(PartialCopy {
                kind,
                length: *length,
                omitted: length - count,
                bytes: *bytes,
                nodes: nodes.integer().unwrap_or(0),
                answers,
            }));
        }
        item.pages = found.get(1).and_then(texts).unwrap_or_default();
        has_changed |= !image::is_same(item.copy.as_ref(), copy.as_ref()) || omitted != item.omitted();
        (item.copy, item.revision, item.version) = (copy, Some(wants.of(item).revision()), [*redis, *valkey]);
    }
    Ok(has_changed)
}

/// Whether a watch notices every change of `item`.
fn is_safe_in_snapshot(item: &Item) -> bool {
    item.copy.as_ref().is_none_or(|copy| match &copy.content {
        Content::Dump(payload) => is_watchable(payload),
        Content::Commands(_) => {
            copy.arguments("XADD").next().is_none()
                && item.partial_copy.as_ref().is_none_or(|partial_copy| partial_copy.kind != ValueType::Other)
        }
    })
}

static SMALL_BYTES: LazyLock<i64> =
    LazyLock::new(|| std::env::var("WEFT_SMALL_BYTES").ok().and_then(|bytes| bytes.parse().ok()).unwrap_or(SMALL_BYTES_DEFAULT));

static PAGE: LazyLock<String> = LazyLock::new(|| format!("#!lua flags=no-writes\n{}", Linker::new([SCANS]).link(include_str!("page.lua"))));

/// The DUMP that stands in for an opaque value.
static EMPTY_STRING: LazyLock<Bytes> = LazyLock::new(|| dump::of_string(b""));
