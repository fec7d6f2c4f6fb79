//! commit: *prepared → committed*. The participant runs its batch, keeps the replies and releases the locks, all in one step.
//!
//! Commit may be sent any number of times: a committed participant answers the replies of the one execution. If a script cannot run the
//! batch correctly, the script returns the batch instead. The committing proxy, be it the coordinator or a resolver, then runs it natively.
//! If a full memory refuses that, the script is told to run it.

use bytes::Bytes;
use weft_redis::resp::{Pieces, Request, Value, elements};

use super::answer::{self, Said};
use super::bundle::SLOT_BYTES;
use super::fields::{Fields, VALUES_MAX};
use super::packed::Packed;
use super::script::Locks;
use super::{Batch, Command, KeyLock, LockMode, Participant, Refusal, Script, State, Terms, TxnId, batch, internal_keys};

/// The coordinator's commit of one participant, or of a bundle of slots at one shard. Each batch comes with its offset in the record, so
/// `lua/commit.lua` need not parse that. No command may be native. The script refuses while a slot moves key by key.
pub fn request(terms: &Terms, parts: &[(&Batch, usize)], is_bundle: bool) -> Pieces {
    let (first, _) = parts[0];
    // The rights may have changed since prepare. An MSET needs only those that a probe checks, which costs less than declared keys.
    let is_probed = !is_bundle && first.is_one_set() && first.keys.len() <= VALUES_MAX / 2;
    let (declared, probed) = first.keys.split_at(if is_probed { 1 } else { first.keys.len() });
    let size = SLOT_BYTES * parts.len();
    let mut call = if is_bundle {
        Script::Commits.begin(0, parts.len(), size)
    } else {
        Script::Commit.declaring(declared, declared.is_empty().then_some(&first.participant), 1, size)
    };
    let mut fields = Fields::default();
    for (number, &(batch, offset)) in parts.iter().enumerate() {
        fields.number((offset + batch.packed_len()) as u64).number(offset as u64).text(batch::proto(terms.proto));
        match batch.positions(offset).next() {
            Some([count, _]) if Command::staged_len(&batch.commands) == 1 => fields.number(count.into()).nil(),
            _ => fields.nil().positions(batch.positions(offset)),
        };
        let is_set = batch.has_only_sets() && terms.kept_reply_bytes_max >= PACKED_OK_BYTES;
        fields.flag(is_set).flag(false).number(terms.kept_reply_bytes_max.into());
        match number {
            0 => fields.probe(probed),
            _ => fields.nil(),
        };
        fields.release(terms.tid, &batch.participant, &batch.keys, false).write(&mut call);
    }
    call.finish()
}

/// The commit at `participant` that knows only the `keys` of the record, and declares all that it uses. Resolvers send it, and so does a
/// coordinator after a refusal. With `all`, the script also runs a batch that should run natively, if it can run all of its commands.
pub fn from_record(tid: TxnId, participant: &Participant, keys: &[KeyLock], kept_reply_bytes_max: u32, all: bool) -> Pieces {
    let mut call = Script::Commit.declaring_all(tid, participant, keys, Locks::Own, 1);
    let mut fields = Fields::default();
    // The script finds the first five in the record.
    fields.nil().nil().nil().nil().nil().flag(false).flag(all).number(kept_reply_bytes_max.into()).probe([]);
    fields.release(tid, participant, keys, true).write(&mut call);
    call.finish()
}

/// What a record needs to keep a lone OK.
const PACKED_OK_BYTES: u32 = 8;

/// A participant's answer to commit.
#[derive(Clone, Debug)]
pub enum Answer {
    /// The state after the step; `Committed` is a success.
    Found(State),
    /// It is prepared, and its batch has to run natively, with [`native_closing`].
    Native(Left),
}

/// A batch that the script left to be run natively.
#[derive(Clone, Debug)]
pub struct Left {
    /// The commands.
    pub commands: Vec<Request>,
    /// The record's text between its time and its batch.
    pub about: Bytes,
}

/// Reads the answer. `commands` are those of the batch, if they are known. They bring the replies into the form that the client expects.
pub fn answer(frame: &Bytes, commands: &[Command]) -> Result<Answer, Refusal> {
    if let Some(reply) = lone_reply(frame) {
        return Ok(Answer::Found(State::Committed(Some(vec![reply])).restored(commands)));
    }
    if let Some(replies) = frame.strip_prefix(DONE) {
        return Ok(Answer::Found(State::Committed(elements(&frame.slice_ref(replies))?).restored(commands)));
    }
    match answer::read(frame)? {
        Said::Locked(_) => Err(Refusal::malformed()),
        Said::Word(word, rest) if word == "native" => {
            let [batch, about] = &rest[..] else { return Err(Refusal::malformed()) };
            let (batch, about) = (Value::parse(batch)?, Value::parse(about)?);
            let commands = batch.items().and_then(|commands| commands.iter().map(unpacked).collect());
            let left = commands.zip(about.text().cloned()).map(|(commands, about)| Left { commands, about });
            left.map(Answer::Native).ok_or_else(Refusal::malformed)
        }
        Said::Word(word, rest) => State::of(&word, &rest).map(|state| Answer::Found(state.restored(commands))),
    }
}

/// The reply in a short answer. A server writes one string ten times as fast as two arrays. So the word `committed` stands for a lone OK,
/// and a lone integer follows that word in msgpack.
fn lone_reply(frame: &Bytes) -> Option<Bytes> {
    match &frame[..] {
        b"$9\r\ncommitted\r\n" => Some(Bytes::from_static(b"+OK\r\n")),
        [b'$', _, _, text @ ..] => {
            let packed = text.strip_prefix(b"\r\ncommitted\r\n")?.strip_suffix(b"\r\n")?;
            let Packed::Number(number) = Packed::read(&mut frame.slice_ref(packed), b"")? else { return None };
            Some([b":", itoa::Buffer::new().format(number).as_bytes(), b"\r\n"].concat().into())
        }
        _ => None,
    }
}

/// The beginning of the answer for other replies: `Committed`. The replies follow.
const DONE: &[u8] = b"*2\r\n$9\r\ncommitted\r\n";

/// A command of a batch as the scripts store it: its kind, then its arguments.
fn unpacked(command: &Value) -> Option<Request> {
    let (_kind, args) = command.items()?.split_first()?;
    let args: Vec<&Bytes> = args.iter().map(Value::text).collect::<Option<_>>()?;
    (!args.is_empty()).then(|| Request::new(&args))
}

/// The closing step as plain commands, for a batch that must run natively. They go into the MULTI before the batch's commands, on a
/// connection that watches the record and has seen it prepared. They leave a `committed` record without replies.
pub fn native_closing(tid: TxnId, participant: &Participant, keys: &[KeyLock], committed: &[u8]) -> Vec<Request> {
    let name = tid.to_string();
    let mut closing = vec![
        Request::new(&[b"MSET", &internal_keys::record(participant, tid)[..], committed]),
        Request::new(&[b"SREM", &internal_keys::lock_set(participant)[..], name.as_bytes()]),
    ];
    closing.extend(keys.iter().map(|lock| match lock.mode {
        LockMode::Shared => Request::new(&[b"HDEL", &internal_keys::shared_lock(participant, &lock.key)[..], name.as_bytes()]),
        LockMode::Exclusive | LockMode::ExclusiveAbsent => {
            Request::new(&[b"DEL", &internal_keys::exclusive_lock(participant, &lock.key)[..]])
        }
    }));
    closing
}

/// Enters the record in the record index, after the EXEC of the closing step. Inside the MULTI, a slot that moves key by key would prevent
/// the commit.
pub fn listing(tid: TxnId, participant: &Participant) -> Request {
    Request::new(&[b"SADD", &internal_keys::record_index(participant)[..], tid.name().as_bytes()])
}

/// [`listing`] for the sweeper, which has seen the record a round trip ago. The coordinator or a flush may have deleted it since.
pub fn late_listing(tid: TxnId, participant: &Participant) -> Request {
    Script::Enlist.call(&[internal_keys::record(participant, tid), internal_keys::record_index(participant)], &[tid.name().as_bytes()])
}

/// What a resolver sends before commit, so that a flush keeps the record for the coordinator.
pub fn resolving(tid: TxnId, participant: &Participant) -> Request {
    Script::Resolving.call(&[internal_keys::resolved(participant)], &[tid.name().as_bytes()])
}

impl State {
    /// The state with the client's replies, if the batch had `commands`. If the replies do not match the commands, it has none.
    pub(crate) fn restored(self, commands: &[Command]) -> Self {
        match self {
            Self::Committed(Some(replies)) if !commands.is_empty() => Self::Committed(Command::restore_all(commands, replies)),
            other => other,
        }
    }
}
