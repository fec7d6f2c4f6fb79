//! The pop of a blocked client at one participant: a [guarded] command with a deadline.

use bytes::Bytes;
use weft_redis::resp::{Proto, Request, Value};

use super::fields::Fields;
use super::{Batch, Script, batch, guarded, internal_keys, memory};

/// The script, and its call, that runs the one command of `batch` unless the shard's clock is past `due_ms`.
pub(crate) fn request(batch: &Batch, due_ms: u64, checks_locks: bool, proto: Proto) -> (Script, Request) {
    let mut keys = vec![internal_keys::lock_set(&batch.participant)];
    if checks_locks {
        keys.extend(guarded::locks(&batch.participant, &batch.keys));
    }
    let mut head = Fields::default();
    head.number(keys.len() as u64).text(batch::proto(proto)).number(due_ms).conditions(&batch.conditions);
    keys.extend(batch.keys.iter().map(|lock| lock.key.clone()));

    let command = &batch.commands[0];
    let argc = command.request.argc().to_string();
    let mut args = vec![head.bytes(), argc.as_bytes(), command.kind.letter()];
    args.extend(command.request.args_from(0));
    let script = if memory::needs_no_memory(batch) { Script::PopFull } else { Script::Pop };
    (script, script.call(&keys, &args))
}

/// The shard's time in milliseconds since 1970, if `answer` says that the pop was late.
pub(crate) fn late_at(answer: &Bytes) -> Option<u64> {
    if !answer.starts_with(b"$") {
        return None;
    }
    let time = Value::parse(answer).ok()?;
    str::from_utf8(time.text()?).ok()?.parse().ok()
}
