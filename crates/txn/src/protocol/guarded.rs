//! guarded: runs commands of one participant in one step, unless another transaction's lock blocks them.
//!
//! It serves writes and transactions of a single participant that cannot go with [others](super::runs). Nothing is staged. After a lost reply it
//! is unknown whether the commands ran, and they are never sent again.

use bytes::Bytes;
use weft_redis::resp::{Pieces, Proto, Request, elements};

use super::fields::Fields;
use super::internal_keys::{EXCLUSIVE, PROBE, SHARED, write};
use super::script::SCRIPT_ARGS_MAX;
use super::{Batch, Command, KeyLock, Kind, LockMode, Locked, Participant, Refusal, Script, Unmet, answer, batch, internal_keys, memory};

/// A participant's answer to a guarded batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The commands ran: their replies, one frame each.
    Done(Vec<Bytes>),
    /// A lock blocks the commands; nothing ran.
    Locked(Locked),
    /// A condition does not hold; nothing ran.
    Unmet(Unmet),
}

/// The request that runs `batch` under guard.
pub fn request(batch: &Batch, proto: Proto) -> Request {
    request_by(Script::Guarded, locks(&batch.participant, &batch.keys), batch, proto)
}

/// The same for a full memory, if the commands need none.
pub fn request_though_full(batch: &Batch, proto: Proto) -> Request {
    request_by(Script::GuardedFull, locks(&batch.participant, &batch.keys), batch, proto)
}

/// The call of `script` for `batch`, for which these `locks` must be free.
pub(crate) fn request_by(script: Script, locks: Vec<Bytes>, batch: &Batch, proto: Proto) -> Request {
    let (Batch { keys, commands, conditions, .. }, mut declared) = (batch, locks);
    let (mut head, counts) = (fields(declared.len(), commands.len(), proto), argcs(commands));
    head.flag(false).conditions(conditions);
    declared.extend(keys.iter().map(|lock| lock.key.clone()));
    let mut args: Vec<&[u8]> = vec![head.bytes()];
    push_commands(&mut args, commands, &counts);
    script.call(&declared, &args)
}

/// The call, without keys, for `commands` that form `links` of a chain, each given by its length and whether it writes. It may run only the
/// first links.
pub(crate) fn request_of_links(commands: &[Command], links: impl ExactSizeIterator<Item = (usize, bool)>, proto: Proto) -> Request {
    let mut head = Fields::default();
    head.number(0).list(2 * links.len());
    for (length, writes) in links {
        head.number(length as u64).flag(writes);
    }
    head.text(batch::proto(proto));
    let counts = argcs(commands);
    let mut args: Vec<&[u8]> = vec![head.bytes()];
    push_commands(&mut args, commands, &counts);
    let keys: [Bytes; 0] = [];
    Script::Guarded.call(&keys, &args)
}

/// The script, and its call, that runs the one command of `batch` over `keys`, if its slot is in the move that `mark` names; see
/// `one_phase/migrating.rs`.
pub(crate) fn migrating(batch: &Batch, keys: &[&[u8]], mark: &[u8], proto: Proto) -> (Script, Request) {
    let (at, command) = (&batch.participant, &batch.commands[0]);
    let script = if memory::needs_no_memory(batch) { Script::MigratingFull } else { Script::Migrating };
    let absent = [internal_keys::replication_probe(at), internal_keys::shared_lock(at, internal_keys::PREFIX)];
    let mut args = vec![mark, &absent[0], &absent[1], batch::proto(proto), command.kind.letter()];
    args.extend(command.request.args_from(0));
    (script, script.call(keys, &args))
}

/// The locks that must be free for commands over `keys`: readers check the exclusive one only, writers check both.
pub fn locks(participant: &Participant, keys: &[KeyLock]) -> Vec<Bytes> {
    let mut locks = Vec::with_capacity(3 * keys.len());
    for KeyLock { key, mode } in keys {
        locks.push(internal_keys::exclusive_lock(participant, key));
        match mode {
            LockMode::Shared => {}
            LockMode::Exclusive | LockMode::ExclusiveAbsent => locks.push(internal_keys::shared_lock(participant, key)),
        }
    }
    locks
}

/// The shared locks on the keys that `batch` writes. Only [`protect`](super::protect) takes them beside an exclusive one.
pub(crate) fn shares(batch: &Batch) -> impl Iterator<Item = Bytes> {
    batch.keys.iter().filter(|lock| lock.is_exclusive()).map(|lock| internal_keys::shared_lock(&batch.participant, &lock.key))
}

/// Reads the answer; `commands` are those that were sent.
pub fn answer(frame: &Bytes, commands: &[Command]) -> Result<Answer, Refusal> {
    if let Some(locked) = answer::error_or_lock(frame)? {
        return Ok(Answer::Locked(locked));
    }
    if let Some(unmet) = Unmet::of(frame) {
        return Ok(Answer::Unmet(unmet));
    }
    let replies = elements(frame)?.filter(|replies| replies.len() == commands.len());
    let replies = replies.ok_or_else(Refusal::malformed)?;
    Ok(Answer::Done(replies.into_iter().zip(commands).map(|(reply, command)| command.restore(reply)).collect()))
}

/// The request that runs `batch` under guard inside EXEC, on a connection that watches keys. [`protect`](super::protect) follows it.
///
/// A refusal by the server consumes the watch. So this calls the script for a full memory at once, if the commands need no memory.
pub fn watching(batch: &Batch, proto: Proto, by_text: bool) -> Pieces {
    let Batch { participant: at, keys, commands, conditions } = batch;
    let locks = keys.len() + keys.iter().filter(|lock| lock.is_exclusive()).count();
    let mset = mset_argc(commands);
    let args = mset.map_or_else(|| commands.iter().map(|command| 2 + command.request.argc()).sum(), |argc| 2 + argc);
    let size = NAMES_BYTES * keys.len() + commands.iter().map(|command| command.request.bytes().len()).sum::<usize>();
    let script = if memory::needs_no_memory(batch) { Script::GuardedFull } else { Script::Guarded };
    let mut call = script.begin_by(by_text, locks + keys.len(), 1 + args, size);
    keys.iter().for_each(|lock| write(&mut call, at, EXCLUSIVE, &lock.key));
    keys.iter().filter(|lock| lock.is_exclusive()).for_each(|lock| write(&mut call, at, SHARED, &lock.key));
    keys.iter().for_each(|lock| call.arg(&lock.key));
    call.arg(fields(locks, mset.map_or(commands.len(), |_| 1), proto).name(at, PROBE, b"").conditions(conditions).bytes());
    if let Some(argc) = mset {
        call.number(argc as u64);
        call.arg(Kind::Set.letter());
        call.arg(b"MSET");
        commands.iter().flat_map(|command| command.request.args_from(1)).for_each(|arg| call.arg(arg));
        return call.finish();
    }
    for command in commands {
        call.number(command.request.argc() as u64);
        call.arg(command.kind.letter());
        command.request.args_from(0).for_each(|arg| call.arg(arg));
    }
    call.finish()
}

/// The number of words of the one MSET as which [`watching`] sends `commands`, if they are several SETs.
pub(crate) fn mset_argc(commands: &[Command]) -> Option<usize> {
    let argc = commands.iter().try_fold(1, |argc, command| (command.kind == Kind::Set).then(|| argc + command.request.argc() - 1));
    argc.filter(|argc| commands.len() > 1 && *argc <= SCRIPT_ARGS_MAX)
}

/// Reads the answer to [`watching`]; `commands` are those of its batch.
pub fn watching_answer(frame: &Bytes, commands: &[Command]) -> Result<Answer, Refusal> {
    let sent = if mset_argc(commands).is_some() { &commands[..1] } else { commands };
    match answer(frame, sent)? {
        Answer::Done(replies) if sent.len() < commands.len() => Ok(Answer::Done(vec![replies[0].clone(); commands.len()])),
        answer => Ok(answer),
    }
}

fn fields(locks: usize, commands: usize, proto: Proto) -> Fields {
    let mut fields = Fields::default();
    fields.number(locks as u64).number(commands as u64).text(batch::proto(proto));
    fields
}

fn argcs(commands: &[Command]) -> Vec<String> {
    commands.iter().map(|command| command.request.argc().to_string()).collect()
}

fn push_commands<'a>(args: &mut Vec<&'a [u8]>, commands: &'a [Command], counts: &'a [String]) {
    for (command, argc) in commands.iter().zip(counts) {
        args.extend([argc.as_bytes(), command.kind.letter()]);
        args.extend(command.request.args_from(0));
    }
}

/// Room for the names of a usual key and of its locks.
const NAMES_BYTES: usize = 192;
