//! The subcommands of CLIENT, except LIST and KILL.

use std::time::Duration;

use bytes::Bytes;
use weft_redis::resp::{ReplyWriter, error_reply};

use super::{Call, LocalOutcome, integer};
use crate::blocking::waiters::Release;
use crate::clients::pause::PauseMode;
use crate::clients::state::{Label, ReplyMode};
use crate::clients::tracking_options::{self, TrackingRequest};

/// `CLIENT ID`.
pub(super) fn id(mut call: Call<'_>) -> LocalOutcome {
    let id = call.client.id() as i64;
    call.reply().integer(id);
    LocalOutcome::Replied
}

/// `CLIENT GETNAME`.
pub(super) fn name(mut call: Call<'_>) -> LocalOutcome {
    let name = call.client.labels().name.clone();
    if name.is_empty() {
        call.reply().null();
    } else {
        call.reply().bulk(&name);
    }
    LocalOutcome::Replied
}

/// `CLIENT SETNAME name`.
pub(super) fn set_name(mut call: Call<'_>) -> LocalOutcome {
    set_label(&mut call, 2, Label::Name, error_reply::CLIENT_NAME)
}

/// `CLIENT SETINFO LIB-NAME|LIB-VER value`.
pub(super) fn set_info(mut call: Call<'_>) -> LocalOutcome {
    let attribute = call.arg(2);
    let Some(&(attribute, label)) = ATTRIBUTES.iter().find(|(name, _)| attribute.eq_ignore_ascii_case(name.as_bytes())) else {
        let text = error_reply::client_attribute(attribute);
        return call.error(&text);
    };
    set_label(&mut call, 3, label, &error_reply::client_attribute_value(attribute))
}

const ATTRIBUTES: &[(&str, Label)] = &[("lib-name", Label::LibName), ("lib-ver", Label::LibVer)];

/// Sets the client's label to the argument at `index`, or answers `refusal`. The value is copied, because a slice would keep the read
/// buffer alive.
fn set_label(call: &mut Call<'_>, index: usize, label: Label, refusal: &str) -> LocalOutcome {
    if !is_label(call.arg(index)) {
        return call.error(refusal);
    }
    let value = Bytes::copy_from_slice(call.arg(index));
    call.client.set_label(label, value);
    call.ok()
}

/// Whether `text` fits into a line of CLIENT LIST without breaking it: `!` to `~` only.
pub(super) fn is_label(text: &[u8]) -> bool {
    text.iter().all(u8::is_ascii_graphic)
}

/// `CLIENT INFO`.
pub(super) fn info(mut call: Call<'_>) -> LocalOutcome {
    let line = call.client.line(call.context.now);
    call.reply().verbatim("txt", &line);
    LocalOutcome::Replied
}

/// `CLIENT REPLY ON|OFF|SKIP`: only ON is answered.
pub(super) fn reply_mode(mut call: Call<'_>) -> LocalOutcome {
    let mode = call.arg(2);
    if mode.eq_ignore_ascii_case(b"on") {
        call.client.reply_mode = ReplyMode::On;
        return call.ok();
    }
    if mode.eq_ignore_ascii_case(b"off") {
        call.client.reply_mode = ReplyMode::Off;
    } else if !mode.eq_ignore_ascii_case(b"skip") {
        return call.error(error_reply::SYNTAX);
    } else if call.client.reply_mode != ReplyMode::Off {
        call.client.reply_mode = ReplyMode::SkipNext;
    }
    LocalOutcome::Replied
}

/// `CLIENT UNBLOCK id [TIMEOUT|ERROR]`: 1 if that client waited.
pub(super) fn unblock(mut call: Call<'_>) -> LocalOutcome {
    let request = call.request;
    let how = match request.args_from(3).next() {
        None => Release::TimedOut,
        Some(word) if word.eq_ignore_ascii_case(b"timeout") => Release::TimedOut,
        Some(word) if word.eq_ignore_ascii_case(b"error") => Release::Error,
        Some(_) => return call.error(error_reply::UNBLOCK_REASON),
    };
    let Some(id) = integer(call.arg(2)) else { return call.error(error_reply::NOT_AN_INTEGER) };
    let released = u64::try_from(id).is_ok_and(|id| call.context.waiting.release(id, how));
    call.reply().integer(i64::from(released));
    LocalOutcome::Replied
}

/// `CLIENT PAUSE milliseconds [WRITE|ALL]`: pauses the clients of this process.
pub(super) fn pause(mut call: Call<'_>) -> LocalOutcome {
    let request = call.request;
    let mode = match request.args_from(3).next() {
        None => PauseMode::All,
        Some(word) if word.eq_ignore_ascii_case(b"all") => PauseMode::All,
        Some(word) if word.eq_ignore_ascii_case(b"write") => PauseMode::Writes,
        Some(_) => return call.error(error_reply::PAUSE_MODE),
    };
    let Some(milliseconds) = integer(call.arg(2)) else { return call.error(error_reply::TIMEOUT_NOT_AN_INTEGER) };
    let Ok(milliseconds) = u64::try_from(milliseconds) else { return call.error(error_reply::TIMEOUT_NEGATIVE) };
    let Some(end) = tokio::time::Instant::now().checked_add(Duration::from_millis(milliseconds)) else {
        return call.error(error_reply::TIMEOUT_NOT_AN_INTEGER);
    };
    call.context.clients.pause().begin(mode, end);
    call.ok()
}

/// `CLIENT UNPAUSE`.
pub(super) fn unpause(mut call: Call<'_>) -> LocalOutcome {
    call.context.clients.pause().end();
    call.ok()
}

/// `CLIENT NO-EVICT ON|OFF`. weft disconnects no client to free memory. It only stores and shows the flag.
pub(super) fn no_evict(mut call: Call<'_>) -> LocalOutcome {
    switch(&mut call, |call, on| call.client.profile.no_evict = on)
}

/// `CLIENT NO-TOUCH ON|OFF`. Connections to the shards are shared, so keys are touched all the same. weft only stores and shows the flag.
pub(super) fn no_touch(mut call: Call<'_>) -> LocalOutcome {
    switch(&mut call, |call, on| call.client.profile.no_touch = on)
}

/// `CLIENT TRACKING ON|OFF …`
pub(super) fn tracking(mut call: Call<'_>) -> LocalOutcome {
    match TrackingRequest::read(call.request, call.client, |id| call.context.clients.is_connected(id)) {
        Ok(wish) => LocalOutcome::Tracking(wish),
        Err(text) => call.error(&text),
    }
}

/// `CLIENT CACHING YES|NO`: concerns the next command, or the next transaction.
pub(super) fn caching(mut call: Call<'_>) -> LocalOutcome {
    match tracking_options::caching(call.request.arg(2), call.client.profile.tracking.as_mut()) {
        Ok(()) => call.ok(),
        Err(text) => call.error(text),
    }
}

/// `CLIENT TRACKINGINFO`.
pub(super) fn tracking_info(call: Call<'_>) -> LocalOutcome {
    tracking_options::describe(call.client, &mut ReplyWriter::new(call.out, call.client.proto()));
    LocalOutcome::Replied
}

/// `CLIENT GETREDIR`: the client that gets this client's invalidations.
pub(super) fn redirection(mut call: Call<'_>) -> LocalOutcome {
    let id = tracking_options::redirection(call.client.profile.tracking.as_ref());
    call.reply().integer(id);
    LocalOutcome::Replied
}

fn switch(call: &mut Call<'_>, set: fn(&mut Call<'_>, bool)) -> LocalOutcome {
    let on = match call.arg(2) {
        word if word.eq_ignore_ascii_case(b"on") => true,
        word if word.eq_ignore_ascii_case(b"off") => false,
        _ => return call.error(error_reply::SYNTAX),
    };
    set(call, on);
    call.ok()
}
