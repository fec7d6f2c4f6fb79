//! The pop of a blocked client at one participant: a [guarded] command with a deadline.

use bytes::Bytes;
use weft_redis::resp::{Proto, Request, Value, elements};

use super::fields::Fields;
use super::{Batch, Script, Terms, batch, guarded, internal_keys, memory, record};

/// How the script runs its command.
#[derive(Clone, Copy)]
pub(crate) struct Call {
    /// The positions of the command's first and last key among its words.
    pub(crate) keys: (u32, u32),
    pub(crate) checks_locks: bool,
    pub(crate) proto: Proto,
    pub(crate) purpose: Purpose,
}

/// What the command is for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    Take,
    /// It pushes back what a pop has taken, also if the memory is full. If it creates the key, that gets its former expiry.
    GiveBack {
        expiry_ms: Option<u64>,
    },
}

/// The script, and its call, that runs the one command of `batch` unless the shard's clock is past `due_ms`. With the terms of a
/// `receipt`, it keeps its answer in a record, and a late call gets that answer again.
pub(crate) fn request(batch: &Batch, due_ms: u64, call: Call, receipt: Option<&Terms>) -> (Script, Request) {
    let mut keys = vec![internal_keys::lock_set(&batch.participant)];
    if call.checks_locks {
        keys.extend(guarded::locks(&batch.participant, &batch.keys));
    }
    let mut head = Fields::default();
    head.number(keys.len() as u64).text(batch::proto(call.proto)).number(due_ms);
    head.number(FIRST_WORD + u64::from(call.keys.0)).number(FIRST_WORD + u64::from(call.keys.1));
    let former_expiry_ms = match call.purpose {
        Purpose::Take => None,
        Purpose::GiveBack { expiry_ms } => expiry_ms,
    };
    head.number(former_expiry_ms.unwrap_or(0));
    match receipt {
        Some(terms) => head.list(2).text(&internal_keys::record(&batch.participant, terms.tid)).text(&record::about(terms, batch, "")),
        None => head.flag(false),
    };
    head.conditions(&batch.conditions);
    keys.extend(batch.keys.iter().map(|lock| lock.key.clone()));

    let command = &batch.commands[0];
    let argc = command.request.argc().to_string();
    let mut args = vec![head.bytes(), argc.as_bytes(), command.kind.letter()];
    args.extend(command.request.args_from(0));
    let script = if call.purpose != Purpose::Take || memory::needs_no_memory(batch) { Script::PopFull } else { Script::Pop };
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

/// Divides `answer` into that of a [guarded] command, and the expiry that the key had before it.
pub(crate) fn split_expiry(answer: Bytes) -> (Bytes, Option<u64>) {
    if answer.starts_with(b"*2\r\n*")
        && let Ok(Some(parts)) = elements(&answer)
        && let [replies, expiry] = &parts[..]
        && let Ok(Value::Integer(expiry_ms)) = Value::parse(expiry)
    {
        return (replies.clone(), u64::try_from(expiry_ms).ok());
    }
    (answer, None)
}

/// The position of the command's name in ARGV.
const FIRST_WORD: u64 = 4;
