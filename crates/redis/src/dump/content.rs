//! A value, apart from the encoding that its server chose.

use bytes::Bytes;

use super::formats::Encoding;
use super::listpack::Listpack;
use super::reader::{Reader, digits};
use super::stream::Stream;
use super::{DAMAGED, Unreadable, commands, format};

/// The value in a DUMP. Compare only results of [`Self::comparable`].
#[derive(Clone, Debug, PartialEq)]
pub struct Content(pub(super) Value);

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Value {
    String(Bytes),
    List(Vec<Bytes>),
    Set(Vec<Bytes>),
    /// No score is NaN. The scores -0 and 0 must be equal, because a listpack can lose the sign.
    SortedSet(Vec<(Bytes, f64)>),
    Hash(Vec<Field>),
    Stream(Box<Stream>),
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Field {
    pub(super) name: Bytes,
    pub(super) value: Bytes,
    pub(super) expires_ms: Option<u64>,
}

impl Content {
    /// Reads a payload. Fails for the values and metadata of modules, arrays, unknown encodings and damage.
    pub fn read(dump: &Bytes) -> Result<Self, Unreadable> {
        let encoding = format(dump).ok_or(DAMAGED)?.encoding()?;
        let mut reader = Reader::of_value(dump).ok_or(DAMAGED)?;
        Value::read(encoding, &mut reader).filter(|value| reader.remaining() == 0 && value.is_possible()).map(Self).ok_or(DAMAGED)
    }

    /// Commands that build the value under `key`, which must not exist. They do not set the key's own expiry.
    ///
    /// Fields that expire need a server with HPEXPIREAT. If all of them have expired, the commands leave no key.
    pub fn commands(&self, key: &Bytes) -> Result<Vec<Vec<Bytes>>, Unreadable> {
        commands::build(&self.0, key)
    }

    /// The form that is equal for a value and its copies. It lacks the fields that expire at or before `horizon_ms`, and is `None` if no
    /// field is left.
    pub fn comparable(mut self, horizon_ms: u64) -> Option<Self> {
        match &mut self.0 {
            Value::String(_) | Value::List(_) => {}
            Value::Set(members) => members.sort_unstable(),
            Value::SortedSet(members) => members.sort_unstable_by(|one, other| one.0.cmp(&other.0)),
            Value::Hash(fields) => {
                fields.retain(|field| field.expires_ms.is_none_or(|time| time > horizon_ms));
                if fields.is_empty() {
                    return None;
                }
                fields.sort_unstable();
            }
            Value::Stream(stream) => stream.make_comparable(),
        }
        Some(self)
    }

    /// Without what a server does not tell its replicas: consumers that have nothing pending, and how often one has read its own history.
    pub fn replicated(mut self) -> Self {
        if let Value::Stream(stream) = &mut self.0 {
            for group in stream.groups.values_mut() {
                group.consumers.clear();
                group.pending.values_mut().for_each(|delivery| delivery.count = 0);
            }
        }
        self
    }

    /// The value, if it is a string.
    pub fn as_string(&self) -> Option<&Bytes> {
        if let Value::String(text) = &self.0 { Some(text) } else { None }
    }
}

impl Value {
    fn read(encoding: Encoding, reader: &mut Reader) -> Option<Self> {
        Some(match encoding {
            Encoding::String => Self::String(reader.string()?),
            Encoding::List => Self::List(reader.counted(Reader::string)?),
            Encoding::Quicklist => Self::List(quicklist(reader)?),
            Encoding::Set => Self::Set(reader.counted(Reader::string)?),
            Encoding::Intset => Self::Set(intset(&reader.string()?)?),
            Encoding::SetListpack => Self::Set(packed(reader, |pack| pack.string())?),
            Encoding::SortedSet => Self::SortedSet(reader.counted(|reader| Some((reader.string()?, f64::from_le_bytes(reader.array()?))))?),
            Encoding::SortedSetListpack => Self::SortedSet(packed(reader, |pack| Some((pack.string()?, pack.score()?)))?),
            Encoding::Hash => Self::Hash(reader.counted(|reader| Some(Field::new(reader.string()?, reader.string()?, None)))?),
            Encoding::HashListpack => Self::Hash(packed(reader, |pack| Some(Field::new(pack.string()?, pack.string()?, None)))?),
            Encoding::RedisExpiringHash => Self::Hash(redis_expiring_hash(reader)?),
            Encoding::RedisExpiringHashListpack => Self::Hash(redis_expiring_listpack(reader)?),
            Encoding::ValkeyExpiringHash => Self::Hash(valkey_expiring_hash(reader)?),
            Encoding::Stream(revision) => Self::Stream(Box::new(Stream::read(revision, reader)?)),
        })
    }

    /// Whether a server can have written it. A hash can be empty once its fields have expired.
    fn is_possible(&self) -> bool {
        match self {
            Self::String(_) | Self::Hash(_) | Self::Stream(_) => true,
            Self::List(items) | Self::Set(items) => !items.is_empty(),
            Self::SortedSet(members) => !members.is_empty() && members.iter().all(|(_, score)| !score.is_nan()),
        }
    }
}

impl Field {
    fn new(name: Bytes, value: Bytes, expires_ms: Option<u64>) -> Self {
        Self { name, value, expires_ms }
    }
}

fn packed<T>(reader: &mut Reader, item: impl FnMut(&mut Listpack) -> Option<T>) -> Option<Vec<T>> {
    Listpack::new(&reader.string()?)?.items(item)
}

fn quicklist(reader: &mut Reader) -> Option<Vec<Bytes>> {
    let mut elements = Vec::new();
    for _ in 0..reader.length()? {
        match reader.length()? {
            PLAIN_NODE => elements.push(reader.string()?),
            PACKED_NODE => elements.extend(packed(reader, |pack| pack.string())?),
            _ => return None,
        }
    }
    Some(elements)
}

fn intset(buffer: &Bytes) -> Option<Vec<Bytes>> {
    let mut reader = Reader::new(buffer, 0..buffer.len())?;
    let width @ (2 | 4 | 8) = u32::from_le_bytes(reader.array()?) else { return None };
    let members = (0..u32::from_le_bytes(reader.array()?)).map(|_| reader.integer(width.into()).map(digits)).collect::<Option<_>>()?;
    (reader.remaining() == 0).then_some(members)
}

/// The earliest time comes first. A number before each field counts from there, beginning with 1, or is 0 for never.
fn redis_expiring_hash(reader: &mut Reader) -> Option<Vec<Field>> {
    let earliest = u64::from_le_bytes(reader.array()?);
    reader.counted(|reader| {
        // The server's subtraction wraps too.
        let expires_ms = reader.length()?.checked_sub(1).map(|later| earliest.wrapping_add(later));
        Some(Field::new(reader.string()?, reader.string()?, expires_ms))
    })
}

/// The earliest time comes first, but the time after each value is absolute, or 0 for never.
fn redis_expiring_listpack(reader: &mut Reader) -> Option<Vec<Field>> {
    reader.take(8)?;
    packed(reader, |pack| Some(Field::new(pack.string()?, pack.string()?, Some(pack.unsigned()?).filter(|&time| time != 0))))
}

/// The time after each value is -1 for never.
fn valkey_expiring_hash(reader: &mut Reader) -> Option<Vec<Field>> {
    reader.counted(|reader| Some(Field::new(reader.string()?, reader.string()?, reader.integer(8)?.try_into().ok())))
}

const PLAIN_NODE: u64 = 1;
const PACKED_NODE: u64 = 2;
