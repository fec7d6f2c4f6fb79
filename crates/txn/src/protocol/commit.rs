//! commit: *prepared → committed*. The participant runs its batch, keeps the replies and releases the locks, all in one step.
//!
//! Commit may be sent any number of times: a committed participant answers the replies of the one execution. If a script cannot run the
//! batch correctly, the script returns the batch instead. The committing proxy, be it the coordinator or a resolver, then runs it natively.
//! If a full memory refuses that, the script is told to run it.

use bytes::Bytes;
use weft_redis::resp::{FrameWriter, Pieces, Proto, Request, Value, elements};

use super::answer::{self, Said};
use super::batch::{Position, Positions};
use super::bundle::SLOT_BYTES;
use super::fields::{Fields, VALUES_MAX};
use super::lock_fields::Release;
use super::packed::Packed;
use super::prepare::Keys;
use super::script::Locks;
use super::{Batch, Command, KeyLock, LockMode, Participant, Refusal, Script, State, Terms, TxnId, batch, internal_keys};

/// The coordinator's commit of one participant, whose record has `batch` at the offset `batch_at`. No command may be native. The script
/// refuses while a slot moves key by key.
pub fn request(terms: &Terms, batch: &Batch, batch_at: usize) -> Pieces {
    // The rights may have changed since prepare. An MSET needs only those that `mset_args` checks, which costs less than declared keys.
    let is_checked_as_mset = batch.is_one_set() && batch.keys.len() <= VALUES_MAX / 2;
    let declared_count = if is_checked_as_mset { 1 } else { batch.keys.len() };
    let (declared, undeclared) = batch.keys.split_at(declared_count);
    let lock_set_at = declared.is_empty().then_some(&batch.participant);

    let mut call = Script::Commit.declaring(declared, lock_set_at, 1, SLOT_BYTES);
    Parameters::of_coordinator(terms, batch, batch_at, undeclared, Keys::Declared).write(&mut call);
    call.finish()
}

/// The same for a bundle of slots at one shard, each with the offset of its batch.
pub fn bundle(terms: &Terms, slots: &[(&Batch, usize)]) -> Pieces {
    let mut call = Script::Commits.begin(0, slots.len(), SLOT_BYTES * slots.len());
    for &(batch, batch_at) in slots {
        Parameters::of_coordinator(terms, batch, batch_at, &[], Keys::Undeclared).write(&mut call);
    }
    call.finish()
}

/// The commit at `participant` that knows only the `keys` of the record, and declares all that it uses. Resolvers send it, and so does a
/// coordinator after a refusal. With `runs_native`, the script also runs a native batch, if it can run all of its commands.
pub fn from_record(tid: TxnId, participant: &Participant, keys: &[KeyLock], kept_max: u32, runs_native: bool) -> Pieces {
    let way = if runs_native { CommitWay::Force } else { CommitWay::Decode };
    let parameters = Parameters {
        plan: CommitPlan { way, kept_max, layout: None },
        mset_args: &[],
        release: Release { tid, participant, keys, are_declared: true },
    };
    let mut call = Script::Commit.declaring_all(tid, participant, keys, Locks::Own, 1);
    parameters.write(&mut call);
    call.finish()
}

/// The parameters of the function `commit` in `lua/commit.lua`.
struct Parameters<'a> {
    plan: CommitPlan,
    /// Undeclared keys for which the script checks the right to MSET.
    mset_args: &'a [KeyLock],
    release: Release<'a>,
}

impl<'a> Parameters<'a> {
    fn of_coordinator(terms: &Terms, batch: &'a Batch, batch_at: usize, mset_args: &'a [KeyLock], keys: Keys) -> Self {
        let kept_max = terms.kept_reply_bytes_max;
        let positions = batch.positions(batch_at);
        let way = match positions.len() {
            1 if batch.has_only_sets() && kept_max >= PACKED_OK_BYTES => CommitWay::Set,
            1 => CommitWay::One,
            _ => CommitWay::Each,
        };
        // The server checks the rights to declared keys by itself, so one question serves all calls of a command.
        let asked = match keys {
            _ if positions.len() < 2 => Positions::new(),
            Keys::Declared => batch.first_of_each_command(&positions).into_iter().skip(1).collect(),
            Keys::Undeclared => positions.iter().copied().skip(1).collect(),
        };
        let layout = Layout { length: batch_at + batch.packed_len(), batch_at, proto: terms.proto, positions, asked };
        let release = Release { tid: terms.tid, participant: &batch.participant, keys: &batch.keys, are_declared: false };
        Self { plan: CommitPlan { way, kept_max, layout: Some(layout) }, mset_args, release }
    }

    fn write(&self, call: &mut FrameWriter) {
        let mut fields = Fields::default();
        fields.packed(&self.plan.fields());
        fields.mset_args(self.mset_args);
        self.release.pack(&mut fields);
        fields.write(call);
    }
}

/// How the script finds and runs the commands.
struct CommitPlan {
    way: CommitWay,
    /// The most bytes of replies that the record keeps.
    kept_max: u32,
    layout: Option<Layout>,
}

impl CommitPlan {
    fn fields(&self) -> Fields {
        let mut fields = Fields::default();
        fields.text(self.way.name());
        fields.number(self.kept_max.into());
        if let Some(Layout { length, batch_at, proto, positions, asked }) = &self.layout {
            fields.number(*length as u64);
            fields.number(*batch_at as u64);
            fields.text(batch::proto(*proto));
            // The script gets either `word_count` or `positions`.
            match positions[..] {
                [Position { word_count, .. }] => fields.number(word_count.into()),
                _ => fields.nil().positions(Some(positions)),
            };
            if !asked.is_empty() {
                fields.positions(Some(asked));
            }
        }
        fields
    }
}

/// Chooses the function of `lua/lib/staged.lua` that runs the commands.
#[derive(Clone, Copy)]
enum CommitWay {
    /// A lone SET without options, or a lone MSET.
    Set,
    /// Any other lone command.
    One,
    /// Several commands, or none.
    Each,
    /// The script decodes the record. It returns a batch that should run natively.
    Decode,
    /// It decodes the record, and runs such a batch too.
    Force,
}

impl CommitWay {
    fn name(self) -> &'static [u8] {
        match self {
            Self::Set => b"set",
            Self::One => b"one",
            Self::Each => b"each",
            Self::Decode => b"decode",
            Self::Force => b"force",
        }
    }
}

/// What the coordinator knows of a record, so that the script need not decode it.
struct Layout {
    /// The length of the record. If it differs, prepare has added revivals, and the script decodes the record after all.
    length: usize,
    /// The offset of the batch.
    batch_at: usize,
    /// The RESP version of the replies.
    proto: Proto,
    positions: Positions,
    /// The commands whose rights the script asks for before it runs any. The first command finds that out by running.
    asked: Positions,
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
            let packed = text.strip_circumfix(b"\r\ncommitted\r\n", b"\r\n")?;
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
