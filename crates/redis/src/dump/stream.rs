//! Reads streams: their entries, counters and consumer groups.
//!
//! Left out are the times when consumers were seen and active, which no command sets. So are the settings and statistics for idempotent
//! producers, which Redis writes for every stream since 8.6, and other servers lack.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::formats::{Encoding, Format, Revision, format};
use super::listpack::Listpack;
use super::reader::Reader;

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Stream {
    /// In ascending order.
    pub(super) entries: Vec<Entry>,
    pub(super) counters: Counters,
    pub(super) groups: BTreeMap<Bytes, ConsumerGroup>,
    /// Whether it remembers a message of an idempotent producer.
    pub(super) has_producers: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Entry {
    pub(super) id: Id,
    /// Each field, followed by its value.
    pub(super) words: Vec<Bytes>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Counters {
    pub(super) length: u64,
    pub(super) last: Id,
    pub(super) max_deleted: Id,
    pub(super) entries_added: i64,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct ConsumerGroup {
    pub(super) last_delivered: Id,
    /// It is -1 if the server does not know.
    pub(super) entries_read: i64,
    pub(super) consumers: BTreeSet<Bytes>,
    pub(super) pending: BTreeMap<Id, Delivery>,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Delivery {
    pub(super) time_ms: i64,
    pub(super) count: i64,
    /// `None` after XNACK.
    pub(super) consumer: Option<Bytes>,
}

/// The milliseconds and the sequence number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Id(pub(super) u64, pub(super) u64);

/// Whether `dump` holds a stream with consumer groups; `true` if that cannot be told. It decompresses nothing.
pub fn has_groups(dump: &Bytes) -> bool {
    match format(dump).map(Format::encoding) {
        Some(Ok(Encoding::Stream(_))) => count_groups(dump) != Some(0),
        Some(Ok(_)) => false,
        Some(Err(_)) | None => true,
    }
}

impl Stream {
    pub(super) fn read(revision: Revision, reader: &mut Reader) -> Option<Self> {
        let mut entries = Vec::new();
        for _ in 0..reader.length()? {
            let base = Id::from_bytes(reader.string()?.as_ref().try_into().ok()?);
            entries.extend(node(base, Listpack::new(&reader.string()?)?)?.into_iter().flatten());
        }
        let counters = Counters::read(reader)?;
        let groups = reader.counted(|reader| Some((reader.string()?, ConsumerGroup::read(revision, reader)?)))?;
        let has_producers = revision >= Revision::Producers && has_producers(reader)?;
        let is_sound = counters.length == entries.len() as u64 && entries.is_sorted_by(|one, next| one.id < next.id);
        is_sound.then_some(Self { entries, counters, groups, has_producers })
    }

    pub(super) fn contains(&self, id: Id) -> bool {
        self.entries.binary_search_by_key(&id, |entry| entry.id).is_ok()
    }

    /// Removes what can differ in a faithful copy.
    pub(super) fn make_comparable(&mut self) {
        // Each server forgets the messages of producers by its own clock.
        self.has_producers = false;
        for group in self.groups.values_mut() {
            // XGROUP of Redis 8 applies this limit.
            group.entries_read = group.entries_read.min(self.counters.entries_added);
            // XCLAIM replaces a time that is ahead of its server's clock.
            group.pending.values_mut().for_each(|delivery| delivery.time_ms = 0);
        }
    }
}

impl Counters {
    fn read(reader: &mut Reader) -> Option<Self> {
        let (length, last, _first) = (reader.length()?, Id::read(reader)?, Id::read(reader)?);
        Some(Self { length, last, max_deleted: Id::read(reader)?, entries_added: reader.length()?.cast_signed() })
    }
}

impl ConsumerGroup {
    fn read(revision: Revision, reader: &mut Reader) -> Option<Self> {
        let (last_delivered, entries_read) = (Id::read(reader)?, reader.length()?.cast_signed());
        let mut pending: BTreeMap<_, _> = reader.counted(|reader| {
            let id = Id::from_bytes(reader.array()?);
            Some((id, Delivery { time_ms: reader.integer(8)?, count: reader.length()?.cast_signed(), consumer: None }))
        })?;
        let consumers = reader.counted(|reader| {
            let name = reader.string()?;
            let _times = reader.take(if revision >= Revision::ActiveTimes { 16 } else { 8 })?;
            for _ in 0..reader.length()? {
                pending.get_mut(&Id::from_bytes(reader.array()?))?.consumer = Some(name.clone());
            }
            Some(name)
        })?;
        if revision >= Revision::Releases {
            // These ids name the deliveries that no consumer has listed.
            let count = reader.length()?;
            reader.take(count.checked_mul(16)?)?;
        }
        Some(Self { last_delivered, entries_read, consumers, pending })
    }
}

impl Id {
    pub(super) const ZERO: Self = Self(0, 0);

    pub(super) fn word(self) -> Bytes {
        format!("{}-{}", self.0, self.1).into()
    }

    fn read(reader: &mut Reader) -> Option<Self> {
        Some(Self(reader.length()?, reader.length()?))
    }

    fn from_bytes(bytes: [u8; 16]) -> Self {
        let both = u128::from_be_bytes(bytes);
        Self((both >> 64) as u64, both as u64)
    }
}

fn count_groups(dump: &Bytes) -> Option<u64> {
    let mut reader = Reader::of_value(dump)?;
    for _ in 0..reader.length()? {
        reader.skip_string()?;
        reader.skip_string()?;
    }
    Counters::read(&mut reader)?;
    reader.length()
}

/// The entries of a node, with `None` for deleted ones. Their ids count from `base`, and they can share the fields in the node's header.
fn node(base: Id, mut pack: Listpack) -> Option<Vec<Option<Entry>>> {
    let (_live, _deleted) = (pack.integer()?, pack.integer()?);
    let shared: Vec<_> = (0..pack.unsigned()?).map(|_| pack.string()).collect::<Option<_>>()?;
    let _end_of_header = pack.integer()?;
    pack.items(|pack| {
        let flags = pack.integer()?;
        let id = Id(base.0.wrapping_add_signed(pack.integer()?), base.1.wrapping_add_signed(pack.integer()?));
        let pairs: Option<Vec<_>> = if flags & SHARES_FIELDS == 0 {
            (0..pack.unsigned()?).map(|_| Some([pack.string()?, pack.string()?])).collect()
        } else {
            shared.iter().map(|field| Some([field.clone(), pack.string()?])).collect()
        };
        let (words, _elements) = (pairs?.into_flattened(), pack.integer()?);
        (id != Id::ZERO && !words.is_empty()).then(|| (flags & DELETED == 0).then_some(Entry { id, words }))
    })
}

fn has_producers(reader: &mut Reader) -> Option<bool> {
    let (_duration, _size_max) = (reader.length()?, reader.length()?);
    let mut has_messages = false;
    for _ in 0..reader.length()? {
        reader.skip_string()?;
        for _ in 0..reader.length()? {
            reader.skip_string()?;
            Id::read(reader)?;
            has_messages = true;
        }
    }
    let (_added, _duplicates) = (reader.length()?, reader.length()?);
    Some(has_messages)
}

const DELETED: i64 = 1;
const SHARES_FIELDS: i64 = 2;
