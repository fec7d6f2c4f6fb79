//! Sends several scripts of one hold in one request, so that they share its framing (protocol §7).
//!
//! The scripts have no key in common, so none has to await another's baton. Each request is sent once. A link that it leaves out has changed
//! nothing, and the caller sends it in a chain of its own, which handles locks, redirects, refusals and missing scripts.

use bytes::Bytes;
use weft_redis::resp::{EXEC, FrameWriter, MULTI, Proto, Request};
use weft_shards::topology::OutputLimit;
use weft_shards::upstream::{UpstreamError, call_by, needs_own_conn, overflow};

use super::{CLIENT_MARK, Guarded, Link};
use crate::one_phase::native_replies;
use crate::outcome::ExecError;
use crate::protocol::fields::Fields;
use crate::protocol::internal_keys::{self, LOCK_SET, SHARED};
use crate::protocol::lua_text::ARGUMENTS;
use crate::protocol::{Batch, Participant, TxnId, migration_guard};
use crate::shards::Shards;
use crate::shards::target::Attempt;

/// Whether [`run_scripts`] takes `link`. A script that may not write could not stop the others after a large reply. One that reads
/// the clock needs a MULTI of its own.
pub fn is_script(link: &Link) -> bool {
    link.script.is_some() && link.writes && !link.reads_clock && link.commands.len() == 1
}

/// Runs proven scripts of one participant. Returns `None` for each that has not run, or no entry at all if none has.
///
/// # Errors
/// [`ExecError::OutcomeUnknown`] if any of them may have run.
pub async fn run_scripts(shards: &Shards, links: &[&Link], holder: TxnId, proto: Proto) -> Result<Vec<Option<Bytes>>, ExecError> {
    let commands = links.iter().map(|link| &link.commands[0]);
    let Ok(batch) = shards.batch_of(links[0].commands[0].place, commands, &[], proto) else { return Ok(Vec::new()) };
    let Some(target) = shards.target(&batch.participant, None) else { return Ok(Vec::new()) };
    let token = format!("{:016x}", fastrand::u64(..));
    let checked = checked_names(&batch, holder);
    let mut out = Vec::with_capacity(CALL_BYTES * (1 + links.len()));
    let role_check = target.node().role_check();
    let frames = if links.len() == 1 {
        write_call(&mut out, links[0], None, guard_fields(&token).packed(&checked).flag(true));
        1
    } else {
        write_multi(&mut out, links, &batch.participant, &checked, &token)
    };
    let out = Bytes::from(out);
    let needs_multi = frames > 1 || role_check.is_some();
    let lacks_multi = needs_multi && shards.refuse_without_multi(&batch.participant).is_err();
    if lacks_multi || needs_own_conn(std::slice::from_ref(&out)) || overflow::limit() == OutputLimit::Tight {
        return Ok(Vec::new());
    }

    let conn = target.node().chains(target.place.db, proto);
    // The guard keeps line breaks out of the reply of a proven script, so it needs no delimiter.
    let sent = call_by(&conn, frames as u32, false, |sink| {
        let write = |buffer: &mut Vec<u8>| buffer.extend_from_slice(&out);
        match role_check {
            // A single script shares its MULTI with those of other clients, as a direct call does. Otherwise the opener checks the role.
            Some(check) if frames == 1 => conn.send_in_multi(sink, 0, check, write),
            _ => conn.send(sink, 0, frames as u32, write),
        };
    });
    let executed = match sent.replies().await {
        Ok(Some(replies)) if frames == 1 => Attempt::Done(replies),
        // The scripts follow MULTI and the opener, and EXEC is no element of its reply.
        Ok(Some(replies)) => native_replies(&replies, frames - 3),
        Ok(None) | Err(UpstreamError::NotSent) => return Ok(Vec::new()),
        Err(UpstreamError::MaybeApplied) => return Err(ExecError::OutcomeUnknown),
    };
    match executed {
        Attempt::Done(replies) => Ok(links.iter().zip(&replies).map(|(link, reply)| script(link).read(reply, &token).ok()).collect()),
        Attempt::Failed(error) if error.may_be_applied() => Err(error),
        Attempt::Failed(_) | Attempt::Locked(_) | Attempt::Redirected(_) => Ok(Vec::new()),
    }
}

/// The lock set, the `holder` that it must have, and the shared locks that must not exist.
fn checked_names(batch: &Batch, holder: TxnId) -> Fields {
    let mut names = Fields::default();
    names.name(&batch.participant, LOCK_SET, b"").text(holder.name().as_bytes());
    for lock in batch.keys.iter().filter(|lock| lock.is_exclusive()) {
        names.name(&batch.participant, SHARED, &lock.key);
    }
    names
}

/// Appends a MULTI in which the [`OPENER`] checks the hold for all `links`. Returns the number of its requests.
///
/// The links run only while the baton exists. One with a large reply deletes it, so that the common reply fits in memory.
fn write_multi(out: &mut Vec<u8>, links: &[&Link], at: &Participant, checked: &Fields, token: &str) -> usize {
    let baton = internal_keys::baton(at);
    out.extend_from_slice(&MULTI);
    out.extend_from_slice(Request::new(&[b"EVAL", OPENER, b"1", &baton, checked.bytes(), token.as_bytes()]).bytes());
    let mut fields = guard_fields(token);
    // The guard has no locks and no holder to check. It awaits the token and passes nothing on, but may end the chain.
    fields.flag(false).flag(false).text(token.as_bytes()).flag(false).flag(false).flag(false).flag(true);
    for link in links {
        write_call(out, link, Some(&baton), &fields);
    }
    let reminder = migration_guard::reminder(at);
    if let Some(reminder) = &reminder {
        out.extend_from_slice(reminder.bytes());
    }
    out.extend_from_slice(Request::new(&[b"DEL", &baton[..]]).bytes());
    out.extend_from_slice(&EXEC);
    4 + links.len() + usize::from(reminder.is_some())
}

/// The first fields for `guard.lua`.
fn guard_fields(token: &str) -> Fields {
    let mut fields = Fields::default();
    fields.text(token.as_bytes()).text(CLIENT_MARK.as_bytes());
    fields
}

fn write_call(out: &mut Vec<u8>, link: &Link, baton: Option<&[u8]>, fields: &Fields) {
    let command = &link.commands[0];
    let guard_keys = usize::from(baton.is_some());
    FrameWriter::append(out, |call| {
        call.begin(command.request.argc() + guard_keys + 1);
        call.arg(b"EVALSHA");
        call.arg(script(link).digest.as_bytes());
        call.number((command.keys.len() + guard_keys) as u64);
        for word in command.key_names().chain(baton).chain(command.request.args_from(ARGUMENTS + command.keys.len())) {
            call.arg(word);
        }
        call.arg(fields.bytes());
    });
}

fn script(link: &Link) -> &Guarded {
    let Some(script) = &link.script else { unreachable!("the caller has checked `is_script`") };
    script
}

/// Sets the baton if the [`checked_names`] are in order. It goes as a text, so that no server can lack it. A replica refuses it, and so does
/// a server whose memory is full.
const OPENER: &[u8] = b"#!lua\nlocal call, names = redis.pcall, { cmsgpack.unpack(ARGV[1]) } \
    if call('SISMEMBER', names[1], names[2]) == 1 and call('EXISTS', unpack(names, 3)) == 0 then call('SET', KEYS[1], ARGV[2]) end";

/// The approximate size of a call with one key.
const CALL_BYTES: usize = 256;
