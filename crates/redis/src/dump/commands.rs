//! Writes the commands that build a value. What a server would refuse is an error here, before a part of the value has been written.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::Unreadable;
use super::content::{Field, Value};
use super::reader::digits;
use super::stream::{Counters, Id, Stream};

pub(super) fn build(value: &Value, key: &Bytes) -> Result<Vec<Vec<Bytes>>, Unreadable> {
    let mut builder = Builder { key, commands: Vec::new() };
    match value {
        Value::String(text) => builder.string(text),
        Value::List(elements) => builder.add_all("RPUSH", elements.iter().map(|element| [element.clone()])),
        Value::Set(members) => builder.add_all("SADD", members.iter().map(|member| [member.clone()])),
        // `Debug` writes the fewest digits that give the same double, and `inf` as servers do.
        Value::SortedSet(members) => {
            builder.add_all("ZADD", members.iter().map(|(name, score)| [format!("{score:?}").into(), name.clone()]))
        }
        Value::Hash(fields) => builder.hash(fields)?,
        Value::Stream(stream) => builder.stream(stream)?,
    }
    Ok(builder.commands)
}

struct Builder<'a> {
    key: &'a Bytes,
    commands: Vec<Vec<Bytes>>,
}

impl Builder<'_> {
    fn string(&mut self, text: &Bytes) {
        let mut parts = text.chunks(BATCH_BYTES_MAX).map(|part| text.slice_ref(part));
        self.add("SET", [parts.next().unwrap_or_default()]);
        parts.for_each(|part| self.add("APPEND", [part]));
    }

    fn hash(&mut self, fields: &[Field]) -> Result<(), Unreadable> {
        self.add_all("HSET", fields.iter().map(|field| [field.name.clone(), field.value.clone()]));
        let mut expiring: Vec<_> = fields.iter().filter_map(|field| Some((field.expires_ms?, &field.name))).collect();
        expiring.sort_unstable();
        for run in expiring.chunk_by(|one, next| one.0 == next.0) {
            let (time, _) = run[0];
            require(time <= FIELD_EXPIRY_MAX_MS, "a field expires later than Redis allows")?;
            for names in batches(run.iter().map(|&(_, name)| [name.clone()])) {
                self.add("HPEXPIREAT", [digits(time), "FIELDS".into(), digits(names.len())].into_iter().chain(names));
            }
        }
        Ok(())
    }

    fn stream(&mut self, stream: &Stream) -> Result<(), Unreadable> {
        require(!stream.has_producers, "it has idempotent producers")?;
        require(has_settable_counters(stream), "its counters are out of range")?;
        for (name, group) in &stream.groups {
            self.add_xgroup("CREATE", name, [Id::ZERO.word(), "MKSTREAM".into()]);
            group.consumers.iter().for_each(|consumer| self.add_xgroup("CREATECONSUMER", name, [consumer.clone()]));
        }
        if stream.groups.is_empty() && stream.entries.is_empty() {
            self.add("XADD", ["MAXLEN", "0", "0-1", "", ""].map(Bytes::from));
        }
        self.deliveries_of_deleted_entries(stream)?;
        for entry in &stream.entries {
            self.add("XADD", [entry.id.word()].into_iter().chain(entry.words.iter().cloned()));
        }
        self.deliveries(stream, |id| stream.contains(id))?;
        let Counters { last, max_deleted, entries_added, .. } = stream.counters;
        self.add("XSETID", [last.word(), "ENTRIESADDED".into(), digits(entries_added), "MAXDELETEDID".into(), max_deleted.word()]);
        // This comes last, because Redis 8 limits the entries read to the entries added.
        for (name, group) in &stream.groups {
            self.add_xgroup("SETID", name, [group.last_delivered.word(), "ENTRIESREAD".into(), digits(group.entries_read)]);
        }
        Ok(())
    }

    /// XCLAIM delivers only entries that exist. So placeholders are added to the empty stream, delivered and trimmed. XDEL would raise the
    /// greatest deleted id, which XSETID cannot reset.
    fn deliveries_of_deleted_entries(&mut self, stream: &Stream) -> Result<(), Unreadable> {
        let pending = stream.groups.values().flat_map(|group| group.pending.keys().copied());
        let deleted: BTreeSet<_> = pending.filter(|&id| !stream.contains(id)).collect();
        if !deleted.is_empty() {
            deleted.iter().for_each(|id| self.add("XADD", [id.word(), Bytes::new(), Bytes::new()]));
            self.deliveries(stream, |id| deleted.contains(&id))?;
            self.add("XTRIM", ["MAXLEN", "0"].map(Bytes::from));
            self.add("XSETID", [Id::ZERO.word()]);
        }
        Ok(())
    }

    fn deliveries(&mut self, stream: &Stream, is_selected: impl Fn(Id) -> bool) -> Result<(), Unreadable> {
        for (name, group) in &stream.groups {
            let pending: Vec<_> = group.pending.iter().filter(|&(&id, _)| is_selected(id)).collect();
            for run in pending.chunk_by(|one, next| one.1 == next.1).flat_map(|run| run.chunks(BATCH_WORDS_MAX)) {
                let (&first, delivery) = run[0];
                require(first != Id::ZERO && delivery.count >= 0, "a pending entry is out of range")?;
                let consumer = delivery.consumer.clone().ok_or(Unreadable("it has a pending entry without a consumer"))?;
                let claim = [name.clone(), consumer, "0".into()].into_iter().chain(run.iter().map(|(id, _)| id.word()));
                let history = ["TIME".into(), digits(delivery.time_ms), "RETRYCOUNT".into(), digits(delivery.count)];
                self.add("XCLAIM", claim.chain(history).chain(["FORCE", "JUSTID"].map(Bytes::from)));
            }
        }
        Ok(())
    }

    fn add(&mut self, name: &'static str, words: impl IntoIterator<Item = Bytes>) {
        self.commands.push([name.into(), self.key.clone()].into_iter().chain(words).collect());
    }

    fn add_all<const N: usize>(&mut self, name: &'static str, items: impl Iterator<Item = [Bytes; N]>) {
        batches(items).for_each(|words| self.add(name, words));
    }

    fn add_xgroup(&mut self, subcommand: &'static str, group: &Bytes, words: impl IntoIterator<Item = Bytes>) {
        self.commands.push(["XGROUP".into(), subcommand.into(), self.key.clone(), group.clone()].into_iter().chain(words).collect());
    }
}

/// Whether XSETID and XGROUP SETID accept them.
fn has_settable_counters(stream: &Stream) -> bool {
    let Counters { length, last, max_deleted, entries_added } = stream.counters;
    max_deleted <= last
        && stream.entries.last().is_none_or(|entry| entry.id <= last)
        && u64::try_from(entries_added).is_ok_and(|added| added >= length)
        && stream.groups.values().all(|group| group.entries_read >= -1)
}

fn require(holds: bool, otherwise: &'static str) -> Result<(), Unreadable> {
    if holds { Ok(()) } else { Err(Unreadable(otherwise)) }
}

/// Divides `items` among commands. An item that exceeds the limits gets its own.
fn batches<const N: usize>(items: impl Iterator<Item = [Bytes; N]>) -> impl Iterator<Item = Vec<Bytes>> {
    let mut items = items.map(|item| (item.iter().map(Bytes::len).sum::<usize>(), item)).peekable();
    std::iter::from_fn(move || {
        let (mut bytes, first) = items.next()?;
        let mut words = Vec::from(first);
        while let Some((size, item)) = items.next_if(|(size, _)| words.len() + N <= BATCH_WORDS_MAX && bytes + size <= BATCH_BYTES_MAX) {
            bytes += size;
            words.extend(item);
        }
        Some(words)
    })
}

/// These two keep a command from delaying the server's other clients, and within the lowest `client-query-buffer-limit`.
const BATCH_WORDS_MAX: usize = 1000;
const BATCH_BYTES_MAX: usize = 1 << 19;
/// The limit of Redis, in the year 4199. Valkey accepts later times.
const FIELD_EXPIRY_MAX_MS: u64 = (1 << 46) - 1;
