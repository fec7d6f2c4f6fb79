//! What COMMAND says about EXEC. A shard answers COMMAND, but weft checks the conditions of EXEC itself, whatever the shard's version.
//!
//! So weft describes them as Valkey 9.2 does.

use bytes::Bytes;
use weft_redis::command;
use weft_redis::resp::{Proto, ReplyWriter, Request, elements, error_reply};

use super::{Call, LocalOutcome};

/// `COMMAND GETKEYS` and `COMMAND GETKEYSANDFLAGS`. A shard answers for all but an EXEC with conditions.
pub(super) fn keys(mut call: Call<'_>) -> LocalOutcome {
    if !call.arg(2).eq_ignore_ascii_case(b"exec") || call.request.argc() == 3 {
        return LocalOutcome::NotLocal;
    }
    let has_flags = call.arg(1).eq_ignore_ascii_case(b"getkeysandflags");
    let exec = Request::new(&Vec::from_iter(call.args_from(2)));
    let Some(conditions) = command::conditions(&exec) else { return call.error(error_reply::INVALID_ARGUMENTS) };
    let mut reply = call.reply();
    reply.array(conditions.len());
    for (key, _) in conditions {
        if has_flags {
            reply.array(2);
            reply.bulk(exec.arg(key));
            flags(&mut reply, KEY_FLAGS);
        } else {
            reply.bulk(exec.arg(key));
        }
    }
    LocalOutcome::Replied
}

/// A shard's reply to COMMAND or COMMAND INFO, with conditions in the row of EXEC.
pub(crate) fn with_conditions(reply: Bytes, proto: Proto) -> Bytes {
    let Ok(Some(rows)) = elements(&reply) else { return reply };
    let mut out = Vec::with_capacity(reply.len());
    ReplyWriter::new(&mut out, proto).array(rows.len());
    for row in rows {
        if row.starts_with(EXEC_WITHOUT_ARGUMENTS) {
            exec_row(&mut ReplyWriter::new(&mut out, proto));
        } else {
            out.extend_from_slice(&row);
        }
    }
    out.into()
}

fn exec_row(reply: &mut ReplyWriter<'_>) {
    reply.array(10);
    reply.bulk(b"exec");
    reply.integer(-1);
    flags(reply, &["noscript", "loading", "stale", "skip_slowlog", "no_mandatory_keys", "movablekeys"]);
    // The first key, the last key and the step.
    for _ in 0..3 {
        reply.integer(0);
    }
    flags(reply, &["@slow", "@transaction"]);
    // No tips, one key specification, and no subcommands.
    reply.set(0);
    reply.set(1);
    key_spec(reply);
    reply.set(0);
}

/// Tells clients to ask COMMAND GETKEYS.
fn key_spec(reply: &mut ReplyWriter<'_>) {
    reply.map(3);
    reply.bulk(b"flags");
    flags(reply, KEY_FLAGS);
    for step in ["begin_search", "find_keys"] {
        reply.bulk(step.as_bytes());
        reply.map(2);
        reply.bulk(b"type");
        reply.bulk(b"unknown");
        reply.bulk(b"spec");
        reply.map(0);
    }
}

fn flags(reply: &mut ReplyWriter<'_>, names: &[&str]) {
    reply.set(names.len());
    for name in names {
        reply.simple(name);
    }
}

const KEY_FLAGS: &[&str] = &["RO", "access"];

/// How the row begins at a server that knows no conditions.
const EXEC_WITHOUT_ARGUMENTS: &[u8] = b"*10\r\n$4\r\nexec\r\n:1\r\n";
