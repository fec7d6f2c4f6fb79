//! A participant's share of a transaction: the commands, and the keys that they need.

use std::hash::{Hash, Hasher};

use bytes::{BufMut, Bytes, BytesMut};
use smallvec::SmallVec;
use weft_metrics::Joined;
use weft_redis::command;
use weft_redis::resp::{FrameWriter, Proto, Request};

use super::script::SCRIPT_ARGS_MAX;
use super::{Condition, Participant, native_reply};

/// How a transaction holds a key between prepare and commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum LockMode {
    /// It has read or watches the key: no other transaction writes it.
    Shared,
    /// It will write the key: no other transaction reads or writes it.
    Exclusive,
    /// `Exclusive`, of a key that prepare has found absent. Only operators see the difference.
    ExclusiveAbsent,
}

impl LockMode {
    fn letter(self) -> u8 {
        match self {
            Self::Shared => b's',
            Self::Exclusive => b'x',
            Self::ExclusiveAbsent => b'n',
        }
    }

    fn from_letter(letter: u8) -> Option<Self> {
        [Self::Shared, Self::Exclusive, Self::ExclusiveAbsent].into_iter().find(|mode| mode.letter() == letter)
    }
}

/// A key and its lock mode.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyLock {
    /// The user's key.
    pub key: Bytes,
    /// The lock mode.
    pub mode: LockMode,
}

impl KeyLock {
    /// `keys` in the order that scripts use: exclusive ones first.
    pub(super) fn exclusive_first(keys: &[Self]) -> impl Iterator<Item = &Self> + Clone {
        keys.iter().filter(|lock| lock.is_exclusive()).chain(keys.iter().filter(|lock| !lock.is_exclusive()))
    }

    /// Whether no other transaction may read the key.
    pub fn is_exclusive(&self) -> bool {
        self.mode != LockMode::Shared
    }

    /// The letters of the modes of `keys`, in the order of [`exclusive_first`](Self::exclusive_first), as records and scripts hold them.
    pub(crate) fn modes(keys: &[Self]) -> SmallVec<u8, 16> {
        Self::exclusive_first(keys).map(|lock| lock.mode.letter()).collect()
    }

    /// Rebuilds the locks from the keys and the mode letters of a record.
    pub fn zip(keys: Vec<Bytes>, modes: &[u8]) -> Option<Vec<Self>> {
        if keys.len() != modes.len() {
            return None;
        }
        keys.into_iter().zip(modes).map(|(key, letter)| Some(Self { key, mode: LockMode::from_letter(*letter)? })).collect()
    }
}

/// How a script reads an integer reply again when a Lua number cannot hold all its digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ReRead {
    /// `GET` of the command's first argument (INCRBY).
    String,
    /// `HGET` of its first and second (HINCRBY).
    HashField,
}

/// How a script treats a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Kind {
    /// It runs, and its reply survives Lua.
    Plain,
    /// As `Plain`, and it may run although memory is full, whatever the server's flags for the command say.
    Lean,
    /// As `Plain`, and an MSET of its arguments has the same effect: a SET without options, or an MSET.
    Set,
    /// It runs, and answers an integer that may lie beyond ±2^53.
    WideInteger(ReRead),
    /// It cannot run in a script, or its reply would differ: the proxy that commits runs it natively, in the client's protocol.
    Native(Proto),
}

/// A command of a batch.
#[derive(Clone, Debug)]
pub struct Command {
    /// The command itself.
    pub request: Request,
    /// How the scripts treat it.
    pub kind: Kind,
}

impl Kind {
    /// The client's reply to `request`, for the one that a script returned. An integer that Lua could not hold came as a string.
    pub(super) fn restore(self, request: &Request, reply: Bytes) -> Bytes {
        if let Self::Native(proto) = self {
            return native_reply::restore(request, proto, reply);
        }
        if !matches!(self, Self::WideInteger(_)) || !reply.starts_with(b"$") {
            return native_reply::with_own_null(request, reply);
        }
        let digits = reply.split(|byte| *byte == b'\n').nth(1).unwrap_or_default();
        let mut integer = BytesMut::with_capacity(digits.len() + 2);
        integer.put_u8(b':');
        integer.put_slice(digits);
        integer.put_u8(b'\n');
        integer.freeze()
    }

    /// The letter that the scripts use for it.
    pub(super) fn letter(self) -> &'static [u8] {
        match self {
            Self::Plain | Self::Lean | Self::Set => b".",
            Self::WideInteger(ReRead::String) => b"s",
            Self::WideInteger(ReRead::HashField) => b"h",
            Self::Native(_) => b"n",
        }
    }
}

impl Command {
    /// `commands` as they are staged. If one of them must run natively, no neighbours are joined.
    fn staged(commands: &[Self]) -> impl Iterator<Item = StagedCommand<'_>> {
        let is_native = commands.iter().any(|command| matches!(command.kind, Kind::Native(_)));
        let mut left = commands;
        std::iter::from_fn(move || {
            let (first, others) = left.split_first()?;
            if others.is_empty() {
                left = others;
                return Some(StagedCommand::One(first));
            }
            let mut words = first.words();
            let joins = |next: &&Self| {
                words += next.words();
                !is_native && first.kind == Kind::Set && next.kind == Kind::Set && words <= WORDS_MAX
            };
            let (alike, behind) = left.split_at(1 + others.iter().take_while(joins).count());
            left = behind;
            Some(if let [one] = alike { StagedCommand::One(one) } else { StagedCommand::Sets(alike) })
        })
    }

    /// The number of its arguments without the name.
    fn words(&self) -> usize {
        self.request.argc() - 1
    }

    /// The number of staged commands that `commands` become.
    pub(crate) fn staged_len(commands: &[Self]) -> usize {
        Self::staged(commands).count()
    }

    /// Counts those of `commands` that are staged as MSETs.
    pub(crate) fn joined(commands: &[Self]) -> Joined {
        let joined = |staged| if let StagedCommand::Sets(sets) = staged { Self::joined_as_one(sets) } else { Joined::default() };
        Self::staged(commands).map(joined).sum()
    }

    /// The count for `sets`, carried out as one MSET.
    pub(crate) fn joined_as_one(sets: &[Self]) -> Joined {
        // The others are SETs, whose name is shorter.
        let msets = sets.iter().filter(|set| set.request.arg(0).len() == MSET.len()).count() as u64;
        Joined { sets: sets.len() as u64 - msets, msets, given: 1 }
    }

    /// The client's replies to `commands`, from the replies to the staged commands; `None` if some are missing.
    pub(super) fn restore_all(commands: &[Self], mut replies: Vec<Bytes>) -> Option<Vec<Bytes>> {
        if let ([command], [reply]) = (commands, &mut replies[..]) {
            *reply = command.restore(std::mem::take(reply));
            return Some(replies);
        }
        let mut restored = Vec::with_capacity(commands.len());
        // Prepare may have staged revivals before the commands.
        let revivals = if replies.len() > 1 { replies.len().checked_sub(Self::staged_len(commands))? } else { 0 };
        let mut replies = replies.into_iter().skip(revivals);
        for staged in Self::staged(commands) {
            let reply = replies.next()?;
            match staged {
                StagedCommand::One(command) => restored.push(command.restore(reply)),
                StagedCommand::Sets(sets) => restored.extend(std::iter::repeat_n(reply, sets.len())),
            }
        }
        Some(restored)
    }

    /// The client's reply for the one that a script returned.
    pub(crate) fn restore(&self, reply: Bytes) -> Bytes {
        self.kind.restore(&self.request, reply)
    }
}

impl PartialEq for Command {
    fn eq(&self, other: &Self) -> bool {
        self.request.bytes() == other.request.bytes() && self.kind == other.kind
    }
}

impl Eq for Command {}

impl Hash for Command {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.request.bytes().hash(state);
    }
}

/// A participant's share of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Batch {
    /// The participant.
    pub participant: Participant,
    /// Every key of the commands, and every watched key, once each.
    pub keys: Vec<KeyLock>,
    /// In the client's order. Empty if the keys are only watched.
    pub commands: Vec<Command>,
    /// What must hold before the commands. `keys` has their keys too.
    pub conditions: Vec<Condition>,
}

impl Batch {
    /// A batch without conditions.
    pub fn new(participant: Participant, keys: Vec<KeyLock>, commands: Vec<Command>) -> Self {
        Self { participant, keys, commands, conditions: Vec::new() }
    }

    /// Whether a command must run natively.
    #[inline]
    pub(crate) fn is_native(&self) -> bool {
        self.commands.iter().any(|command| matches!(command.kind, Kind::Native(_)))
    }

    /// Whether all commands are SETs without options, or MSETs.
    pub(crate) fn has_only_sets(&self) -> bool {
        self.commands.iter().all(|command| command.kind == Kind::Set)
    }

    /// Whether each command only adds to a counter or a list. Such a command replaces no value, and its reply tells the value before it.
    pub(crate) fn only_adds(&self) -> bool {
        const NAMES: [&str; 7] = ["INCR", "DECR", "INCRBY", "DECRBY", "HINCRBY", "LPUSH", "RPUSH"];
        self.commands.iter().all(|command| NAMES.iter().any(|name| name.as_bytes().eq_ignore_ascii_case(command.request.arg(0))))
    }

    /// Writes the commands as an argument or a part of one, as the record stores them: msgpack, an array of arrays of kind and arguments.
    pub(crate) fn write(&self, out: &mut FrameWriter) {
        out.copy(&array(Command::staged(&self.commands).count()));
        Command::staged(&self.commands).for_each(|staged| staged.write(out));
    }

    /// The positions of the staged commands in a text where the batch begins at `batch_at`.
    pub(super) fn positions(&self, batch_at: usize) -> Positions {
        let mut positions = Positions::new();
        let mut command_at = batch_at + ARRAY_BYTES;
        for staged in Command::staged(&self.commands) {
            let word_count = staged.argc().min(SCRIPT_ARGS_MAX) as u32;
            let offset = (command_at + ARRAY_BYTES + KIND_BYTES) as u32;
            positions.push(Position { word_count, offset });
            command_at += staged.packed_len();
        }
        positions
    }

    /// Those of its `positions` whose command differs from all earlier ones.
    pub(super) fn first_of_each_command(&self, positions: &[Position]) -> Positions {
        let mut names = SmallVec::<&str, 8>::new();
        let mut firsts = Positions::new();
        for (staged, position) in Command::staged(&self.commands).zip(positions) {
            let name = staged.name();
            if !names.contains(&name) {
                names.push(name);
                firsts.push(*position);
            }
        }
        firsts
    }

    /// Whether it is staged as one SET without options, or as one MSET.
    pub(crate) fn is_one_set(&self) -> bool {
        self.has_only_sets() && Command::staged_len(&self.commands) == 1
    }

    /// How many bytes [`write`](Self::write) will write.
    pub(crate) fn packed_len(&self) -> usize {
        ARRAY_BYTES + Command::staged(&self.commands).map(|staged| staged.packed_len()).sum::<usize>()
    }
}

/// Where the words of a staged command are. With it, a script passes them straight from the record to the server.
#[derive(Clone, Copy, Debug)]
pub(super) struct Position {
    pub(super) word_count: u32,
    pub(super) offset: u32,
}

pub(super) type Positions = SmallVec<Position, 4>;

/// One command, or neighbours that are staged as one.
#[derive(Clone, Copy, Debug)]
enum StagedCommand<'a> {
    /// As it is.
    One(&'a Command),
    /// SETs without options and MSETs, as one MSET: calling a command costs a script more than a SET costs the server.
    Sets(&'a [Command]),
}

impl StagedCommand<'_> {
    /// Its name in the command table.
    fn name(&self) -> &'static str {
        match self {
            Self::One(one) => command::lookup(&one.request).map_or("", |spec| spec.name),
            Self::Sets(_) => "mset",
        }
    }

    fn argc(&self) -> usize {
        match self {
            Self::One(command) => command.request.argc(),
            Self::Sets(sets) => 1 + sets.iter().map(Command::words).sum::<usize>(),
        }
    }

    fn packed_len(&self) -> usize {
        let string = |text: &[u8]| text.len() + if text.len() < STR_BYTES_MIN { 1 } else { 5 };
        let strings = |request: &Request, from| request.args_from(from).map(string).sum::<usize>();
        ARRAY_BYTES
            + match self {
                Self::One(Command { request, kind }) => string(kind.letter()) + strings(request, 0),
                Self::Sets(sets) => {
                    string(Kind::Plain.letter()) + string(MSET) + sets.iter().map(|set| strings(&set.request, 1)).sum::<usize>()
                }
            }
    }

    fn write(&self, out: &mut FrameWriter) {
        let string = |out: &mut FrameWriter, text: &[u8]| string(text, |part| out.copy(part));
        let strings = |out: &mut FrameWriter, request: &Request, from| {
            for index in from..request.argc() {
                string_head(request.arg(index).len(), |head| out.copy(head));
                out.share(request, index);
            }
        };
        out.copy(&array(1 + self.argc()));
        match self {
            Self::One(Command { request, kind }) => {
                string(out, kind.letter());
                strings(out, request, 0);
            }
            Self::Sets(sets) => {
                string(out, Kind::Plain.letter());
                string(out, MSET);
                sets.iter().for_each(|set| strings(out, &set.request, 1));
            }
        }
    }
}

const MSET: &[u8] = b"MSET";

/// The packed sizes of the head of an array, and of a command's kind.
const ARRAY_BYTES: usize = 5;
const KIND_BYTES: usize = 2;

/// The maximum number of keys and values in one joined MSET: Lua passes on some 8,000 arguments.
const WORDS_MAX: usize = 2048;

/// The argument that tells a script the RESP version of its commands' replies.
pub(crate) fn proto(proto: Proto) -> &'static [u8] {
    match proto {
        Proto::Resp2 => b"2",
        Proto::Resp3 => b"3",
    }
}

/// The head of a msgpack array, `array 32`: short forms would save little.
pub(crate) fn array(len: usize) -> [u8; 5] {
    let [a, b, c, d] = (len as u32).to_be_bytes();
    [0xdd, a, b, c, d]
}

/// A msgpack string.
pub(crate) fn string(text: &[u8], mut write: impl FnMut(&[u8])) {
    string_head(text.len(), &mut write);
    write(text);
}

/// The head of a msgpack string, `fixstr` or `str 32`.
#[inline(always)]
pub(super) fn string_head(len: usize, write: impl FnOnce(&[u8])) {
    let [a, b, c, d] = (len as u32).to_be_bytes();
    if len < STR_BYTES_MIN { write(&[0xa0 | d]) } else { write(&[0xdb, a, b, c, d]) }
}

/// The shortest string that is not a `fixstr`.
const STR_BYTES_MIN: usize = 32;

#[cfg(test)]
mod tests {
    use weft_redis::resp::Frame as _;

    use super::*;

    #[test]
    fn a_wide_integer_comes_back_as_an_integer() {
        let command = Command { request: Request::new(&["INCR", "k"]), kind: Kind::WideInteger(ReRead::String) };
        assert_eq!(command.restore(Bytes::from_static(b"$16\r\n9007199254740993\r\n")), ":9007199254740993\r\n");
        assert_eq!(command.restore(Bytes::from_static(b":5\r\n")), ":5\r\n");
        assert_eq!(command.restore(Bytes::from_static(b"-WRONGTYPE x\r\n")), "-WRONGTYPE x\r\n");
        let exact = Command { kind: Kind::Plain, ..command };
        assert_eq!(exact.restore(Bytes::from_static(b"$1\r\n5\r\n")), "$1\r\n5\r\n");
    }

    #[test]
    fn a_batch_is_packed_as_msgpack() {
        let participant = Participant::Shard { name: "a".into(), db: 0 };
        let command = Command { request: Request::new(&["GET", "k"]), kind: Kind::Plain };
        let long = Command { request: Request::new(&["GET", &"k".repeat(32)]), kind: Kind::Native(Proto::Resp2) };
        let batch = Batch::new(participant, vec![], vec![command, long]);
        let mut out = FrameWriter::new(1, 0);
        out.arg_of(batch.packed_len(), |arg| batch.write(arg));
        let mut packed = b"\xdd\0\0\0\x02\xdd\0\0\0\x03\xa1.\xa3GET\xa1k\xdd\0\0\0\x03\xa1n\xa3GET\xdb\0\0\0\x20".to_vec();
        packed.extend([b'k'; 32]);
        assert_eq!(Request::new(&[packed]).bytes(), &out.finish().pieces().concat());
    }
}
