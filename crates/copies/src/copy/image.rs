//! The keys of a computation, and their values on the way between servers.

use std::collections::BTreeMap;

use bytes::Bytes;
use weft_redis::command::{self, Keys, ValueType};
use weft_redis::dump;
use weft_redis::resp::{Request, Value};
use weft_routing::route::{Place, Reach, Routed};
use weft_txn::ExecError;

/// A key, and its value.
#[derive(Clone, Debug)]
pub(crate) struct Item {
    pub place: Place,
    pub key: Bytes,
    /// The commands may write it.
    pub write: bool,
    /// The client watches it, or has a condition on it.
    pub is_watched: bool,
    /// No command uses its content, so its copy is an empty string with its expiry. Its `version` stays unknown.
    pub is_opaque: bool,
    /// `None`: the key does not exist.
    pub copy: Option<Image>,
    /// What the copy lacks, if it is not the whole value.
    pub partial_copy: Option<Box<PartialCopy>>,
    /// What its shard has answered to the [scans](crate::partial_copy::wanted::Wanted::scans) of a whole value.
    pub pages: Words,
    /// The [revision](crate::partial_copy::wanted::Wanted::revision) for which it was fetched.
    pub revision: Option<i64>,
    /// The version of its server.
    pub version: Version,
}

/// What is known of a value beside its partial copy.
#[derive(Clone, Debug)]
pub(crate) struct PartialCopy {
    pub kind: ValueType,
    /// The value's elements, or the bytes of a string.
    pub length: i64,
    /// How much shorter the partial copy is. No call changes that, since it touches only what the partial copy has.
    pub omitted: i64,
    /// The value's size in its server's memory.
    pub bytes: i64,
    /// In how many nodes its server keeps a stream.
    pub nodes: i64,
    pub answers: BTreeMap<Question, Bytes>,
}

/// A read that the key's own shard answers.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Question {
    /// With the key.
    pub words: Vec<Bytes>,
    /// Tells equal reads apart that pick at random.
    pub number: i64,
}

/// What a server tells scripts as its version of Redis, and of Valkey.
pub(crate) type Version = [i64; 2];

/// A database, and a key's name in it.
pub(crate) type Name = (u32, Bytes);

/// The words of a command without its key.
pub(crate) type Words = Vec<Bytes>;

impl Item {
    /// A key that was not fetched yet.
    pub(crate) fn new(place: Place, key: Bytes, write: bool, is_watched: bool) -> Self {
        Self {
            place,
            key,
            write,
            is_watched,
            is_opaque: false,
            copy: None,
            partial_copy: None,
            pages: Vec::new(),
            revision: None,
            version: Version::default(),
        }
    }

    pub(crate) fn name(&self) -> Name {
        (self.place.db, self.key.clone())
    }

    /// When it expires, if it does.
    pub(crate) fn expires_ms(&self) -> Option<i64> {
        self.copy.as_ref().map(|copy| copy.expires_ms).filter(|expires_ms| *expires_ms > 0)
    }

    /// How much longer the value is than its copy, if that is a partial copy.
    pub(crate) fn omitted(&self) -> Option<i64> {
        self.partial_copy.as_ref().map(|partial_copy| partial_copy.omitted)
    }

    /// The bytes that were fetched of it.
    pub(crate) fn bytes(&self) -> usize {
        let answers = self.partial_copy.iter().flat_map(|partial_copy| partial_copy.answers.values());
        self.copy.as_ref().map_or(0, Image::bytes) + answers.chain(&self.pages).map(Bytes::len).sum::<usize>()
    }

    /// Whether its copy is a DUMP whose format passes `test`, or has a `command` of this name.
    pub(crate) fn is(&self, test: fn(dump::Format) -> bool, command: &str) -> bool {
        self.copy
            .iter()
            .any(|copy| copy.dump().and_then(|dump| dump::format(dump)).is_some_and(test) || copy.arguments(command).next().is_some())
    }

    /// Its reply to TYPE, or `other` if weft cannot tell that. `placeholder` if its copy has another type than the key.
    pub(crate) fn type_name(&self) -> &'static str {
        let Some(copy) = &self.copy else { return "none" };
        if self.is_opaque {
            return "placeholder";
        }
        let Some(partial_copy) = &self.partial_copy else {
            return copy.dump().and_then(|payload| dump::format(payload)?.type_name()).unwrap_or("other");
        };
        match partial_copy.kind {
            ValueType::String => "string",
            ValueType::List => "list",
            ValueType::Hash => "hash",
            ValueType::Set => "set",
            ValueType::SortedSet => "zset",
            ValueType::Stream => "stream",
            ValueType::Any | ValueType::Other => "placeholder",
        }
    }

    /// The memory that its value takes at its shard.
    pub(crate) fn memory(&self) -> usize {
        self.partial_copy.as_ref().map_or_else(|| self.copy.as_ref().map_or(0, Image::memory), |partial_copy| partial_copy.bytes as usize)
    }
}

/// A value, and when it expires.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Image {
    pub content: Content,
    /// Milliseconds since 1970; 0 is never.
    pub expires_ms: i64,
}

/// How a value travels.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Content {
    /// As DUMP returns it. Older servers refuse that.
    Dump(Bytes),
    /// As commands that build it (`values.lua`).
    Commands(Vec<Words>),
}

impl Content {
    /// The commands that build the value of `payload`, if there are any.
    pub(crate) fn spelt(payload: &Bytes) -> Option<Self> {
        let value = dump::Content::read(payload).ok()?;
        // A transaction's commands reach a shard in one request anyway, and SET needs no right to APPEND.
        if let Some(text) = value.as_string() {
            return Some(Self::Commands(vec![vec!["SET".into(), text.clone()]]));
        }
        let mut commands = value.commands(&Bytes::new()).ok()?;
        commands.iter_mut().for_each(|words| drop(words.remove(key_position(&words[0]))));
        Some(Self::Commands(commands))
    }

    /// Reads the reply to DUMP, or what `values.lua` returns.
    pub(crate) fn of(value: &Value) -> Option<Self> {
        match value.items() {
            Some(commands) => {
                let command = |command| texts(command).filter(|words: &Words| words.len() > 1);
                commands.iter().map(command).collect::<Option<_>>().map(Self::Commands)
            }
            None => value.text().cloned().map(Self::Dump),
        }
    }
}

impl Image {
    /// `None` for a hash without fields, which no server restores. Valkey's COPY makes one of a hash whose fields have all expired.
    pub(crate) fn new(content: Content, expires_ms: i64) -> Option<Self> {
        let is_empty = match &content {
            Content::Dump(payload) => dump::is_empty_hash(payload),
            Content::Commands(commands) => commands.is_empty(),
        };
        (!is_empty).then_some(Self { content, expires_ms })
    }

    /// Reads a `value` as [`Content::of`] does, and the reply to a PEXPIRETIME after it.
    pub(crate) fn of(value: &Value, expires: &Bytes) -> Result<Option<Self>, ExecError> {
        let content = match value {
            Value::Error(text) => return Err(ExecError::Refused([b"-", &text[..], b"\r\n"].concat().into())),
            _ if expires.starts_with(b"-") => return Err(ExecError::Refused(expires.clone())),
            Value::Null => return Ok(None),
            _ => Content::of(value).ok_or(ExecError::Unreachable)?,
        };
        match integer(expires).ok_or(ExecError::Unreachable)? {
            // The key expired between the two commands.
            -2 => Ok(None),
            expires_ms => Ok(Self::new(content, expires_ms.max(0))),
        }
    }

    pub(crate) fn dump(&self) -> Option<&Bytes> {
        if let Content::Dump(payload) = &self.content { Some(payload) } else { None }
    }

    /// The arguments of its commands that are called `name`.
    pub(crate) fn arguments<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a [Bytes]> {
        let commands = if let Content::Commands(commands) = &self.content { &commands[..] } else { &[] };
        commands.iter().filter(move |words| words[0] == name).map(|words| &words[1..])
    }

    /// Its size in a server's memory. A DUMP is compressed, so that may be ninety times its [`bytes`](Self::bytes).
    pub(crate) fn memory(&self) -> usize {
        self.dump().map_or_else(|| self.bytes(), dump::memory)
    }

    /// Its size in weft's memory.
    pub(crate) fn bytes(&self) -> usize {
        match &self.content {
            Content::Dump(payload) => payload.len(),
            Content::Commands(commands) => commands.iter().flatten().map(|word| size_of::<Bytes>() + word.len()).sum(),
        }
    }

    /// An XGROUP HELP for each XSETID and XGROUP CREATE among its commands. A backup or a migration knows of these only by a server's
    /// counts, and subtracts weft's own (`crates/ops/src/copier/streams.rs`).
    pub(crate) fn tally(&self) -> impl Iterator<Item = Request> {
        let shaping = self.arguments("XSETID").chain(self.arguments("XGROUP").filter(|words| words[0] == "CREATE"));
        shaping.map(|_| Request::new(&["XGROUP", "HELP"]))
    }

    /// The requests that give it to `key`, whatever that has held.
    pub(crate) fn requests(&self, key: &[u8]) -> Vec<Request> {
        let expires = self.expires_ms.to_string();
        match &self.content {
            Content::Dump(payload) => vec![Request::new(&[b"RESTORE", key, expires.as_bytes(), payload, b"REPLACE", b"ABSTTL"])],
            Content::Commands(commands) => {
                let expiry = (self.expires_ms > 0).then(|| Request::new(&[b"PEXPIREAT", key, expires.as_bytes()]));
                let building = commands.iter().map(|words| with_key(words, key));
                [Request::new(&[b"UNLINK", key])].into_iter().chain(building).chain(expiry).collect()
            }
        }
    }
}

/// The request of `words` for `key`.
pub(crate) fn with_key(words: &[impl AsRef<[u8]>], key: &[u8]) -> Request {
    let mut words = Vec::from_iter(words.iter().map(AsRef::as_ref));
    words.insert(key_position(words[0]), key);
    Request::new(&words)
}

fn key_position(command: &[u8]) -> usize {
    if command == b"XGROUP" { 2 } else { 1 }
}

/// From this size in a server's memory on, weft takes care that no server holds a value twice, or without room for it.
pub(crate) const HEAVY_BYTES: usize = 4 << 20;

/// The elements of `array`, if all are strings.
pub(crate) fn texts(array: &Value) -> Option<Words> {
    array.items()?.iter().map(|word| word.text().cloned()).collect()
}

/// Whether two images certainly hold the same value.
pub(crate) fn is_same(one: Option<&Image>, other: Option<&Image>) -> bool {
    match (one, other) {
        (Some(one), Some(other)) if let Some((own, others)) = one.dump().zip(other.dump()) => {
            one.expires_ms == other.expires_ms && dump::is_same(own, others)
        }
        _ => one == other,
    }
}

/// `request`, whose one key is that of `item`.
pub(crate) fn on_key(item: &Item, request: Request) -> Result<Routed, ExecError> {
    let (spec, mut keys) = (command::lookup(&request).map_err(|_| ExecError::Unreachable)?, Keys::new());
    command::keys(spec, &request, &mut keys).map_err(|_| ExecError::Unreachable)?;
    Ok(Routed { spec, request, place: item.place, keys, reach: Reach::Keys })
}

/// The number in an integer reply.
pub(crate) fn integer(frame: &Bytes) -> Option<i64> {
    Value::parse(frame).ok()?.integer()
}

/// `number` as an argument.
pub(crate) fn digits(number: impl ToString) -> Bytes {
    number.to_string().into()
}

/// Up to this size in its server's memory, a value costs less to copy than a second run would.
pub(crate) const SMALL_BYTES_DEFAULT: i64 = 8 * 1024;
